//! The trees of a backup, as sorted maps that stay in the file.
//!
//! Memory holds the first key of each block, and the block of each tree that was read last.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

use bbq_store::{BackupInfo, BlockFile};
use bbq_types::ClusterVersion;
use bytes::Bytes;

use crate::error::{Error, Result};
use crate::format::Header;

/// The trees that a conversion reads, and then those that hold only copies or removed data.
const TREES: &str = "meta queues labels topics bindings tokens schedules opaque_rows transactions producers ids \
    chunks parts records paged paged_in pages page_records page_bodies sweeps";

/// A key and its value.
pub(crate) type Row = (Bytes, Bytes);

/// A verified backup of an early format.
pub struct Archive {
    pub(crate) header: Header,
    file: BlockFile,
    trees: BTreeMap<String, Tree>,
}

#[derive(Default)]
struct Tree {
    /// The first key and the file offset of each block.
    blocks: Vec<(Vec<u8>, u64)>,
    last_key: Vec<u8>,
    /// The rows of the block at a file offset.
    cached: RefCell<Option<(u64, Rc<[Row]>)>>,
}

impl Archive {
    /// Reads and verifies the whole file. Calls `progress` with the bytes read. Blocking.
    ///
    /// # Errors
    /// If the file cannot be read, is cut or is damaged.
    pub fn open(path: &Path, header: Header, progress: &mut dyn FnMut(u64)) -> Result<Self> {
        let mut trees = BTreeMap::<String, Tree>::new();
        let mut bad_tree = None;
        let file = BlockFile::scan(path, &header.bytes, |offset, block| {
            progress(offset);
            let (Some((first, _)), Some((last, _))) = (block.rows.first(), block.rows.last()) else { return };
            let tree = trees.entry(block.tree.clone()).or_default();
            let is_sorted = tree.last_key < *first && block.rows.is_sorted_by(|a, b| a.0 < b.0);
            if !is_sorted || !TREES.split(' ').any(|name| name == block.tree) {
                bad_tree = Some(block.tree.clone());
            }
            tree.blocks.push((first.clone(), offset));
            tree.last_key.clone_from(last);
        })?;
        match bad_tree {
            Some(name) => Err(Error::Malformed(format!("its tree {name:?} is unknown or out of order"))),
            None => Ok(Self { header, file, trees }),
        }
    }

    /// The summary of the file. Its version is the one that a conversion writes.
    #[must_use]
    pub fn info(&self) -> BackupInfo {
        let Header { applied, created_at, .. } = self.header;
        let BlockFile { rows, bytes, .. } = self.file;
        BackupInfo { version: ClusterVersion::NEWEST, applied, created_at, rows, bytes }
    }

    /// The rows whose keys start with `prefix`, in key order.
    pub(crate) fn rows<'a>(&'a self, tree: &str, prefix: &[u8]) -> Rows<'a> {
        self.rows_from(tree, prefix, prefix)
    }

    /// Like [`Self::rows`], but without the keys below `from`.
    pub(crate) fn rows_from<'a>(&'a self, tree: &str, prefix: &[u8], from: &[u8]) -> Rows<'a> {
        let tree = self.trees.get(tree).filter(|tree| *tree.last_key >= *from);
        let later_blocks = tree.map_or(0, |tree| tree.blocks.partition_point(|(first, _)| **first <= *from));
        Rows {
            file: &self.file,
            tree,
            prefix: prefix.to_vec(),
            from: from.to_vec(),
            next_block: later_blocks.saturating_sub(1),
            block: None,
        }
    }

    /// The value of the first row whose key starts with `key`.
    pub(crate) fn get(&self, tree: &str, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.rows(tree, key).next().transpose()?.map(|(_, value)| value))
    }
}

/// The result of [`Archive::rows`].
pub(crate) struct Rows<'a> {
    file: &'a BlockFile,
    /// `None` at the end.
    tree: Option<&'a Tree>,
    prefix: Vec<u8>,
    from: Vec<u8>,
    next_block: usize,
    /// The current block, and the index of its next row.
    block: Option<(Rc<[Row]>, usize)>,
}

impl Rows<'_> {
    fn advance(&mut self) -> Result<Option<Row>> {
        let Some(tree) = self.tree.take() else { return Ok(None) };
        loop {
            if let Some((rows, index)) = &mut self.block
                && let Some(row) = rows.get(*index)
            {
                *index += 1;
                self.tree = row.0.starts_with(&self.prefix).then_some(tree);
                return Ok(self.tree.map(|_| row.clone()));
            }
            let may_match =
                |(first, _): &&(Vec<u8>, u64)| *first <= self.from || first.starts_with(&self.prefix);
            let Some(&(_, offset)) = tree.blocks.get(self.next_block).filter(may_match) else {
                return Ok(None);
            };
            let rows = tree.block_at(self.file, offset)?;
            let start = rows.partition_point(|(key, _)| *key < self.from);
            self.block = Some((rows, start));
            self.next_block += 1;
        }
    }
}

impl Iterator for Rows<'_> {
    type Item = Result<Row>;

    fn next(&mut self) -> Option<Result<Row>> {
        self.advance().transpose()
    }
}

impl Tree {
    fn block_at(&self, file: &BlockFile, offset: u64) -> Result<Rc<[Row]>> {
        let mut cached = self.cached.borrow_mut();
        if let Some((_, rows)) = cached.as_ref().filter(|(other, _)| *other == offset) {
            return Ok(Rc::clone(rows));
        }
        let rows =
            file.read(offset)?.rows.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        Ok(Rc::clone(&cached.insert((offset, rows)).1))
    }
}
