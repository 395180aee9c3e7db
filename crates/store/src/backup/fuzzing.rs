//! Backup files by the byte, and what is made of them: a state in memory, read as a start and a check read it.
//!
//! A fuzzer makes no checksums, so they are made right here, from the innermost to the file's own: it is the restore and
//! what comes after it that has to hold.

use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bbq_types::{LogId, Sequence, SubQueue, SubQueueId, WallTime};

use super::file::{BLOCK_BYTES, BackupHeader, Block, BlockRows, Decoder, Encoder, HEADER_BYTES};
use super::restore::{adopt, insert};
use crate::body_writer::BodyWriter;
use crate::current::Current;
use crate::env::{Env, KvStore, OsEnv, Row, RowChange, Spool};
use crate::keys::ChunkKey;
use crate::reader::Reader;
use crate::state::State;
use crate::{ReadError, check, chunk, sums};
use crate::{Snapshot, recovery};

/// The level at which checksums are repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Right {
    /// The file: header, blocks, trailer.
    File,
    /// The file, the checksums in its rows, and the sums over them.
    Rows,
}

/// Rows in memory.
#[derive(Debug, Default)]
struct Memory(Mutex<Trees>);

/// By name, and then by key.
type Trees = BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Restores a file into memory, as far as it can be read, and reads what came of it; how many messages that were. What a start
/// or a delivery refuses, a check must name.
pub(crate) fn restore(file: &[u8]) -> Option<usize> {
    let mut decoder = Decoder::new(file).ok()?;
    let rows = Arc::new(Memory::default());
    let machine = Arc::new(OsEnv);
    let host = Env {
        disk: machine.clone(),
        journal: PathBuf::new(),
        blobs: PathBuf::new(),
        kv: rows,
        threads: machine,
    };
    let state = State::on(&host).ok()?;
    // No file is ever full enough to be written.
    let mut writer = BodyWriter::new(&state, usize::MAX);
    while let Some(block) = decoder.next().ok()? {
        insert(&state, &mut writer, block).ok()?;
    }
    writer.flush().ok()?;
    adopt(&state, 1).ok()?;
    let checked = check::rows(&state);
    let read = read(Arc::new(state));
    if let Err(error) = &read {
        assert!(!error.to_string().contains("reading them failed"), "{error}");
        let named = checked.map_or(true, |report| report.damage.count > 0);
        assert!(named, "a check finds nothing, but: {error}");
    }
    read.ok()
}

/// Recovers the state as a start does, then reads all messages and returns their count.
fn read(state: Arc<State>) -> Result<usize, ReadError> {
    let Snapshot { queues, tracked, .. } = recovery::recover(&state)?.0.snapshot;
    let reader = Reader::new(Arc::new(Current::new(state)));
    let mut messages = 0;
    for queue in &queues {
        for sub_queue in SubQueue::all() {
            let (sub_queue, all) = (SubQueueId::new(queue.id, sub_queue), (Sequence(0), queue.next_sequence));
            messages += reader.scan(sub_queue, all, 1000, 1 << 20)?.len();
            reader.scan_sizes(sub_queue, all, 1000)?;
        }
    }
    for (queue, sequence, delivery_state) in tracked {
        reader.get_many(SubQueueId::new(queue, delivery_state.sub_queue), &[sequence])?;
    }
    Ok(messages)
}

/// The rows of a file, whatever its checksums say, in a file whose checksums are right.
pub(crate) fn righted(bytes: &[u8], right: Right) -> Vec<u8> {
    let mut encoder = Encoder::default();
    let mut file = encoder.header(BackupHeader { made_at: WallTime(0), applied: LogId::default() });
    let mut rest = bytes.get(HEADER_BYTES..).unwrap_or_default();
    while let Some(length) = rest.first_chunk().map(|length| u32::from_be_bytes(*length)) {
        let end = usize::try_from(length).unwrap_or(usize::MAX).saturating_add(8);
        let Some(payload) = rest.get(BLOCK_BYTES..end.min(rest.len())) else { break };
        rest = &rest[end.min(rest.len())..];
        // The trailer is no such block.
        let Ok(Block { tree, rows }) = Block::decode(payload) else { continue };
        let mut righted = BlockRows::of(&tree);
        for (key, value) in rows {
            match right {
                Right::File => righted.push(&key, &value),
                Right::Rows if tree == "meta" && sums::is_one(&key) => {}
                Right::Rows => righted.push(&key, &checked(&tree, &key, value)),
            }
        }
        file.extend(encoder.block(&righted));
    }
    file.extend(encoder.trailer());
    file
}

/// A row's value with the checksum that it should begin with, if its tree has checksums.
fn checked(tree: &str, key: &[u8], value: Vec<u8>) -> Vec<u8> {
    match (tree, ChunkKey::decode(key), value.get(8..)) {
        ("chunks" | "parts" | "records", Ok(key), Some(content)) => chunk::checked(content, key.first),
        _ => value,
    }
}

impl Memory {
    fn rows(&self) -> MutexGuard<'_, Trees> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first or the last row within bounds, which may leave nothing between them.
    fn within(&self, tree: &str, (from, to): (Bound<&[u8]>, Bound<&[u8]>), last: bool) -> Option<Row> {
        let rows = self.rows();
        let rows = rows.get(tree)?;
        let fits = |key: &Vec<u8>| match to {
            Bound::Included(to) => key.as_slice() <= to,
            Bound::Excluded(to) => key.as_slice() < to,
            Bound::Unbounded => true,
        };
        let mut fitting = rows.range::<[u8], _>((from, Bound::Unbounded)).take_while(|(key, _)| fits(key));
        let row = if last { fitting.last() } else { fitting.next() };
        row.map(|(key, value)| (key.clone(), value.clone()))
    }
}

impl KvStore for Memory {
    fn get(&self, tree: &str, key: &[u8]) -> Option<Vec<u8>> {
        self.rows().get(tree)?.get(key).cloned()
    }

    fn first(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Option<Row> {
        self.within(tree, bounds, false)
    }

    fn last(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Option<Row> {
        self.within(tree, bounds, true)
    }

    fn write_batch(&self, changes: Vec<RowChange>) -> io::Result<()> {
        let mut rows = self.rows();
        for RowChange { tree, key, value } in changes {
            let tree = rows.entry(tree.to_owned()).or_default();
            match value {
                Some(value) => _ = tree.insert(key, value),
                None => _ = tree.remove(&key),
            }
        }
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }

    fn persist(&self) -> io::Result<()> {
        Ok(())
    }

    fn spool(&self) -> io::Result<Box<dyn Spool>> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }
}
