//! The state database: the last checkpoint, stored in sled trees and blob files.
//!
//! `StateDb` holds the trees and offers typed lookups. These modules document their rows:
//!
//! ```text
//! tree                        layout
//! meta                        "state", "config": encoding::rows; "sum": state::checksums;
//!                             "redo": state::commit; "bodies": blobs; "memory": memory_use
//! queues, sweeps              encoding::rows, which also has the keys of chunks and pages
//! chunks, parts               encoding::chunk
//! acquired                    state::leases
//! records, paged_in           encoding::record
//! pages, page_records         encoding::page
//! page_bodies                 encoding::page_bodies
//! paged                       encoding::bitmap
//! topics, bindings            encoding::topic
//! producers                   encoding::producer
//! opaque_rows                 encoding::opaque_row
//! ids                         ids::tables
//! ```
//!
//! Invariant: there is one writer at a time (the checkpoint thread while the store is open). Readers are
//! concurrent.

pub(crate) mod blob_writer;
pub(crate) mod checksums;
pub(crate) mod commit;
pub(crate) mod compaction;
pub(crate) mod database;
pub(crate) mod leases;
mod open;
pub(crate) mod paged;
pub(crate) mod pages;
pub(crate) mod reader;
pub(crate) mod recovery;
pub(crate) mod shared;
pub(crate) mod snapshot;
pub(crate) mod sweep;

use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::{EngineRecord, LogId, QueueId, QueueRecord, Sequence, SubQueue, SubQueueId};
use sled::IVec;

use self::database::Database;
use crate::blobs::format::Pointer;
use crate::blobs::{self, BlobFiles};
use crate::directory::Directory;
use crate::encoding::record::{self, DeliveryStates};
use crate::encoding::rows::{self, ChunkKey, PageKey};
use crate::encoding::{Input, Malformed, chunk};
use crate::env::tree::{TransactionResult, TransactionalTree, Tree};
use crate::env::{KvStore, Spool, Threads};
use crate::error::{OpenError, ReadError};
use crate::event::DamageReporter;

/// The maximum number of bytes to write between two calls of `StateDb::flush`. sled itself writes several
/// times as much, and can deadlock if seven of its segments are in flight; see `database.rs`.
pub(crate) const BYTES_PER_FLUSH: usize = 4 << 20;
/// The maximum number of rows to remove between two calls of `StateDb::flush`. The limit is low because sled
/// rewrites the neighbours of each removed chunk.
pub(crate) const REMOVALS_PER_FLUSH: usize = 256;

/// The name of the tree that holds the [`leases`].
const LEASES_TREE: &str = "acquired";

/// The open trees and blob files.
#[derive(Debug)]
pub(crate) struct StateDb {
    pub(crate) meta: Tree,
    pub(crate) queues: Tree,
    pub(crate) chunks: Tree,
    pub(crate) records: Tree,
    pub(crate) acquired: Tree,
    pub(crate) parts: Tree,
    pub(crate) pages: Tree,
    pub(crate) page_bodies: Tree,
    pub(crate) page_records: Tree,
    pub(crate) paged: Tree,
    pub(crate) paged_in: Tree,
    pub(crate) sweeps: Tree,
    pub(crate) topics: Tree,
    pub(crate) bindings: Tree,
    pub(crate) producers: Tree,
    pub(crate) opaque_rows: Tree,
    pub(crate) ids: Tree,
    pub(crate) blobs: BlobFiles,
    pub(crate) threads: Arc<dyn Threads>,
    path: PathBuf,
    /// The database behind the trees. It is declared last, so that its lock outlives the trees.
    backend: Backend,
}

/// The storage behind the trees.
#[derive(Debug)]
enum Backend {
    Sled(Database),
    Custom(Arc<dyn KvStore>),
}

/// The key and extent of a stored chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkInfo {
    pub(crate) key: ChunkKey,
    pub(crate) last: Sequence,
    pub(crate) parts: u16,
    /// The number of messages in it, including settled ones.
    pub(crate) messages: usize,
}

impl ChunkInfo {
    pub(crate) fn sequences(&self) -> RangeInclusive<Sequence> {
        self.key.first..=self.last
    }

    /// Whether at least half of its messages are settled, if `live` of them are not.
    pub(crate) fn is_half_settled(&self, live: usize) -> bool {
        live <= self.messages / 2
    }
}

/// The cursor of a sub-queue and the next sequence of its queue.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SubQueueBounds {
    pub(crate) cursor: Sequence,
    pub(crate) next: Sequence,
}

impl SubQueueBounds {
    /// Every message of a delayed sub-queue has a delivery state, so its cursor is always at the end.
    pub(crate) fn of(record: &QueueRecord, sub_queue: SubQueue) -> Self {
        let next = record.end_of(sub_queue);
        if sub_queue == SubQueue::PAYLOADS {
            // They are needed until their whole chunk is removed.
            return Self { cursor: Sequence(0), next };
        }
        let cursor = record.sub_queues.get(sub_queue.priority()).cursor;
        Self { cursor: if sub_queue.is_delayed() { next } else { cursor }, next }
    }
}

impl StateDb {
    /// The data directory, or `None` in a custom environment.
    pub(crate) fn directory(&self) -> Option<Arc<Directory>> {
        match &self.backend {
            Backend::Sled(database) => Some(database.directory()),
            Backend::Custom(_) => None,
        }
    }

    /// Opens a sled tree by name, creating it if necessary.
    pub(crate) fn tree(&self, name: &str) -> Result<Tree, ReadError> {
        match &self.backend {
            Backend::Sled(database) => {
                database.tree(name).map_err(|error| ReadError::State(error.to_string()))
            }
            Backend::Custom(_) => Err(ReadError::State(format!("tree {name} is not in sled"))),
        }
    }

    /// All trees, sorted by name.
    pub(crate) fn trees(&self) -> Result<Vec<(String, Tree)>, ReadError> {
        let mut trees = match &self.backend {
            Backend::Sled(database) => database.trees()?,
            Backend::Custom(_) => {
                self.named_trees().map(|(name, tree)| (name.to_owned(), tree.clone())).to_vec()
            }
        };
        trees.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        Ok(trees)
    }

    fn named_trees(&self) -> [(&'static str, &Tree); 17] {
        [
            ("meta", &self.meta),
            ("queues", &self.queues),
            ("chunks", &self.chunks),
            ("records", &self.records),
            (LEASES_TREE, &self.acquired),
            ("parts", &self.parts),
            ("page_bodies", &self.page_bodies),
            ("pages", &self.pages),
            ("page_records", &self.page_records),
            ("paged", &self.paged),
            ("paged_in", &self.paged_in),
            ("sweeps", &self.sweeps),
            ("topics", &self.topics),
            ("bindings", &self.bindings),
            ("producers", &self.producers),
            ("opaque_rows", &self.opaque_rows),
            ("ids", &self.ids),
        ]
    }

    /// Creates a temporary file in the data directory. It is unlinked immediately, so a crash cannot leak it.
    pub(crate) fn spool(&self) -> io::Result<Box<dyn Spool>> {
        if let Backend::Custom(kv_store) = &self.backend {
            return kv_store.spool();
        }
        let path = self.path.with_file_name("backup.copy");
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
        fs::remove_file(&path)?;
        Ok(Box::new(file))
    }

    /// Waits for sled's pending writes. Call it at least once per `BYTES_PER_FLUSH` written, or sled can
    /// deadlock.
    pub(crate) fn flush(&self) -> Result<(), ReadError> {
        match &self.backend {
            Backend::Sled(database) => database.flush()?,
            Backend::Custom(kv_store) => kv_store.flush().map_err(sled::Error::from)?,
        }
        Ok(())
    }

    /// Makes all writes durable. Returns the number of files in sled's own `blobs/` directory.
    pub(crate) fn persist(&self) -> Result<u64, ReadError> {
        match &self.backend {
            Backend::Sled(database) => database.persist(),
            Backend::Custom(kv_store) => {
                kv_store.persist().map_err(sled::Error::from)?;
                Ok(0)
            }
        }
    }

    /// Converts a read error during startup into an `OpenError`.
    pub(crate) fn open_error(&self, error: &ReadError) -> OpenError {
        if let ReadError::BlobFile { file, offset, reason, .. } = error {
            return OpenError::Corrupt { file: file.clone(), offset: *offset, reason: (*reason).to_owned() };
        }
        OpenError::State { directory: self.path.clone(), reason: error.to_string() }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The last applied entry and the engine record of the checkpoint, or zeros if there is none yet.
    pub(crate) fn applied(&self) -> Result<(LogId, EngineRecord), ReadError> {
        let row = self.meta.get(rows::STATE_KEY)?;
        let decode = |row: IVec| {
            rows::decode_state(&row).map_err(|error| ReadError::Damaged(format!("meta: {error}")))
        };
        row.map_or(Ok(Default::default()), decode)
    }

    pub(crate) fn queue(&self, id: QueueId) -> Result<Option<QueueRecord>, ReadError> {
        let key = rows::queue_key(id);
        self.queues.get(key)?.map(|row| decode_queue_record(&key, &row)).transpose()
    }

    pub(crate) fn queue_records(&self) -> Result<Vec<QueueRecord>, ReadError> {
        self.queues
            .iter()
            .map(|row| row.map_err(ReadError::from).and_then(|(key, row)| decode_queue_record(&key, &row)))
            .collect()
    }

    /// `chunks`, `pages`, `page_bodies` or `parts`, depending on the length of `key`.
    pub(crate) fn tree_for_key(&self, key: &[u8]) -> &Tree {
        match key.len() {
            ChunkKey::BYTES => &self.chunks,
            PageKey::BYTES => &self.pages,
            PageKey::BODIES_BYTES => &self.page_bodies,
            _ => &self.parts,
        }
    }

    /// The rows that point into a blob file. It reads all rows, so it is only for a file whose index is damaged.
    pub(crate) fn search_pointers_into(&self, file: u64) -> Result<Vec<(IVec, Pointer)>, ReadError> {
        let mut pointers = Vec::new();
        for row in [&self.chunks, &self.parts, &self.pages, &self.page_bodies].into_iter().flatten() {
            let (key, row) = row?;
            let pointer = Pointer::decode(&key, &row).filter(|pointer| pointer.file == file);
            pointers.extend(pointer.map(|pointer| (key, pointer)));
        }
        Ok(pointers)
    }

    /// Resolves a row of a [`Self::tree_for_key`] to its value. Returns `None` if the row was removed
    /// concurrently.
    pub(crate) fn resolve_value(&self, key: &[u8], row: IVec) -> Result<Option<IVec>, ReadError> {
        self.blobs.resolve_value(self.tree_for_key(key), key, row)
    }

    /// Like [`Self::resolve_value`], but reports a damaged value and corrects it if its parity can. That is for
    /// readers who cannot wait for the repair.
    pub(crate) fn resolve_or_correct(
        &self,
        key: &[u8],
        row: IVec,
        damage: &DamageReporter,
    ) -> Result<Option<IVec>, ReadError> {
        let pointer = Pointer::decode(key, &row);
        self.resolve_value(key, row).or_else(|error| {
            let corrected = pointer.and_then(|pointer| self.blobs.correct(key, &pointer));
            // Only now, because the repair may delete the file.
            damage.report(&error);
            corrected.map(|value| Some(value.into())).ok_or(error)
        })
    }

    pub(crate) fn part(&self, chunk: ChunkKey, part: u16) -> Result<Option<IVec>, ReadError> {
        let key = chunk.part(part);
        self.parts.get(key)?.map_or(Ok(None), |row| self.resolve_value(&key, row))
    }

    /// Removes a row, and counts its value as garbage if it is in a blob file.
    pub(crate) fn remove(&self, tree: &Tree, key: &[u8]) -> Result<(), ReadError> {
        self.blobs.record_garbage(key, tree.remove(key)?);
        Ok(())
    }

    /// Removes a chunk and its parts within a transaction.
    pub(crate) fn remove_chunk(
        &self,
        [chunks, parts]: [&TransactionalTree<'_>; 2],
        chunk: ChunkInfo,
    ) -> TransactionResult {
        let key = chunk.key.encode();
        self.blobs.record_garbage(&key, chunks.remove(&key)?);
        for key in (0..chunk.parts).map(|part| chunk.key.part(part)) {
            self.blobs.record_garbage(&key, parts.remove(&key)?);
        }
        Ok(())
    }

    /// The highest blob file number in use, or 0 if none was ever written.
    pub(crate) fn last_blob_file(&self) -> Result<u64, ReadError> {
        self.meta_number(blobs::LAST_FILE_KEY)
    }

    /// See `Snapshot::config_index`.
    pub(crate) fn config_index(&self) -> Result<u64, ReadError> {
        self.meta_number(rows::CONFIG_INDEX_KEY)
    }

    /// The u64 in a row of `meta`, or 0 if there is no such row.
    fn meta_number(&self, key: &[u8]) -> Result<u64, ReadError> {
        let number = self.meta.get(key)?.map_or(Ok(0), |row| Input::new(&row).u64());
        number.map_err(|error| ReadError::Damaged(format!("meta: {error}")))
    }

    /// The last chunk of a sub-queue whose first sequence is at most `sequence`.
    pub(crate) fn chunk_at_or_before(
        &self,
        sub_queue: SubQueueId,
        sequence: Sequence,
    ) -> Result<Option<(ChunkKey, IVec)>, ReadError> {
        let start = ChunkKey::new(sub_queue, Sequence(0)).encode();
        let end = ChunkKey::new(sub_queue, sequence).encode();
        let Some(row) = self.chunks.range(start..=end).next_back() else { return Ok(None) };
        let (key, value) = row?;
        Ok(Some((chunk_key(&key)?, value)))
    }

    /// The chunks of a sub-queue whose first sequence is in `from..until`.
    pub(crate) fn chunks_between(
        &self,
        sub_queue: SubQueueId,
        from: Sequence,
        until: Sequence,
    ) -> impl Iterator<Item = Result<(ChunkKey, IVec), ReadError>> {
        let start = ChunkKey::new(sub_queue, from).encode();
        let end = ChunkKey::new(sub_queue, until.max(from)).encode();
        self.chunks.range(start..end).map(|row| {
            let (key, value) = row?;
            Ok((chunk_key(&key)?, value))
        })
    }

    /// Like `chunks_between`, but only the chunks that have a delivery record.
    pub(crate) fn chunks_with_records_between(
        &self,
        sub_queue: SubQueueId,
        from: Sequence,
        until: Sequence,
    ) -> impl Iterator<Item = Result<ChunkInfo, ReadError>> {
        let start = ChunkKey::new(sub_queue, from).encode();
        let end = ChunkKey::new(sub_queue, until.max(from)).encode();
        let first_pieces = self
            .records
            .range(start..end)
            .filter(move |row| row.as_ref().map_or(true, |(key, _)| key.len() == start.len()));
        first_pieces.filter_map(move |row| {
            let read = || {
                let key = chunk_key(&row?.0)?;
                self.chunks.get(key.encode())?.map(|value| chunk_info(key, &value)).transpose()
            };
            read().transpose()
        })
    }

    /// A chunk's delivery record and its piece count, which is 0 if there is no record.
    pub(crate) fn delivery_record(&self, key: ChunkKey) -> Result<(DeliveryStates, u16), ReadError> {
        read_delivery_record("records", &self.records, key)
    }
}

/// Joins the pieces of a delivery record in `tree`. Also returns their number, or 0 if there is no record.
fn read_delivery_record(
    name: &'static str,
    tree: &Tree,
    key: ChunkKey,
) -> Result<(DeliveryStates, u16), ReadError> {
    let mut states = DeliveryStates::new();
    let Some(value) = tree.get(key.encode())? else { return Ok((states, 0)) };
    let damaged = |malformed| corrupt(name, key, malformed);
    let pieces = record::decode(&value, key, &mut states).map_err(damaged)?;
    for piece in 1..pieces {
        let value = tree.get(key.part(piece))?;
        let value = value.ok_or(Malformed("a piece is missing")).map_err(damaged)?;
        record::decode(&value, key, &mut states).map_err(damaged)?;
    }
    Ok((states, pieces))
}

/// Reads a chunk's header from its row, without touching a blob file.
pub(crate) fn chunk_info(key: ChunkKey, row: &[u8]) -> Result<ChunkInfo, ReadError> {
    let pointer = Pointer::decode(&key.encode(), row);
    let value = pointer.as_ref().map_or(row, |pointer| &pointer.chunk_header);
    let chunk::ChunkExtent { last, parts } =
        chunk::extent(value).map_err(|malformed| corrupt("chunks", key, malformed))?;
    Ok(ChunkInfo { key, last, parts, messages: chunk::count(value) })
}

pub(crate) fn corrupt(tree: &'static str, key: ChunkKey, malformed: Malformed) -> ReadError {
    ReadError::Corrupt { tree, queue: key.sub_queue.queue.0, first: key.first.0, reason: malformed.0 }
}

pub(crate) fn chunk_key(key: &[u8]) -> Result<ChunkKey, ReadError> {
    ChunkKey::decode(key).map_err(invalid_key)
}

pub(crate) fn invalid_key(malformed: Malformed) -> ReadError {
    ReadError::Damaged(format!("invalid key: {malformed}"))
}

fn decode_queue_record(key: &[u8], row: &[u8]) -> Result<QueueRecord, ReadError> {
    rows::decode_queue(key, row).map_err(|error| ReadError::Damaged(format!("queues: {error}")))
}
