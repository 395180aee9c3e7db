//! Fuzzing support for backups: restores arbitrary bytes into memory, then runs recovery and `check` on the
//! result.
//!
//! A fuzzer cannot guess checksums, so `repair_checksums` recomputes them. That lets its input reach the code
//! behind the checksum verification.

use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bbq_types::{ClusterVersion, LogId, Sequence, SubQueue, SubQueueId, WallTime};

use super::file::{BLOCK_HEADER_BYTES, BackupHeader, Block, BlockBuilder, Decoder, Encoder, HEADER_BYTES};
use super::restore::{advance_epoch, insert_block};
use crate::check;
use crate::encoding::chunk;
use crate::encoding::rows::Seed;
use crate::env::disk::OsEnv;
use crate::env::{Env, KvStore, Row, RowChange, Spool};
use crate::error::ReadError;
use crate::state::blob_writer::BlobWriter;
use crate::state::reader::Reader;
use crate::state::shared::SharedStateDb;
use crate::state::snapshot::Snapshot;
use crate::state::{StateDb, checksums, recovery};

/// Which checksums `repair_checksums` recomputes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairLevel {
    /// The checksums of the header, the blocks and the trailer.
    File,
    /// Also the checksums inside row values. The per-tree checksum rows are dropped, so that recovery
    /// rebuilds them.
    Rows,
}

/// An in-memory `KvStore`.
#[derive(Debug, Default)]
struct MemoryKvStore(Mutex<Trees>);

/// Rows by tree name and key.
type Trees = BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Restores `file` into memory and returns the number of readable messages, or `None` if any step fails.
///
/// Panics if recovery or a read fails although `check` reports no damage.
pub(crate) fn restore(file: &[u8]) -> Option<usize> {
    let mut decoder = Decoder::new(file).ok()?;
    let kv_store = Arc::new(MemoryKvStore::default());
    let os_env = Arc::new(OsEnv);
    let env = Env {
        disk: os_env.clone(),
        journal: PathBuf::new(),
        blobs: PathBuf::new(),
        kv: kv_store,
        threads: os_env,
    };
    let state = StateDb::with_env(&env).ok()?;
    // With this file size, all values stay inline and no blob file is written.
    let mut writer = BlobWriter::inline(&state);
    while let Some(block) = decoder.next().ok()? {
        insert_block(&state, &mut writer, block).ok()?;
    }
    writer.flush().ok()?;
    advance_epoch(&state, 1).ok()?;
    let check_result = check::check_rows(&state);
    let read_result = count_messages(Arc::new(state));
    if let Err(error) = &read_result {
        assert!(!error.to_string().contains("panic in the state database"), "{error}");
        let is_reported = check_result.map_or(true, |report| report.damage.count > 0);
        assert!(is_reported, "check reports no damage, but reading failed: {error}");
    }
    read_result.ok()
}

/// Recovers the state as at startup, then reads all messages and returns their count.
fn count_messages(state: Arc<StateDb>) -> Result<usize, ReadError> {
    let Snapshot { queues, tracked, pages, .. } = recovery::recover(&state)?.0.snapshot;
    let reader = Reader::new(Arc::new(SharedStateDb::new(state)));
    let mut messages = 0;
    for queue in &queues {
        for sub_queue in SubQueue::all() {
            let sub_queue = SubQueueId::new(queue.id, sub_queue);
            let all = (Sequence(0), queue.next_sequence);
            messages += reader.scan(sub_queue, all, 1000, 1 << 20)?.len();
            reader.scan_sizes(sub_queue, all, 1000)?;
        }
    }
    for (queue, sequence, delivery_state) in tracked {
        reader.get_many(SubQueueId::new(queue, delivery_state.sub_queue), &[sequence])?;
    }
    for (queue, page) in pages {
        reader.read_page(queue, page.id)?;
    }
    Ok(messages)
}

/// Re-encodes the rows of `bytes` as a backup file with valid checksums.
pub(crate) fn repair_checksums(bytes: &[u8], level: RepairLevel) -> Vec<u8> {
    let mut encoder = Encoder::default();
    let mut file = encoder.header(BackupHeader {
        version: ClusterVersion::NEWEST,
        created_at: WallTime(0),
        applied: LogId::default(),
        cluster_id: 0,
    });
    let mut rest = bytes.get(HEADER_BYTES..).unwrap_or_default();
    while let Some(length) = rest.first_chunk().map(|length| u32::from_be_bytes(*length)) {
        let end = usize::try_from(length).unwrap_or(usize::MAX).saturating_add(8);
        let Some(payload) = rest.get(BLOCK_HEADER_BYTES..end.min(rest.len())) else { break };
        rest = &rest[end.min(rest.len())..];
        // Skips the trailer and undecodable blocks.
        let Ok(Block { tree, rows }) = Block::decode(payload) else { continue };
        let mut repaired = BlockBuilder::new(&tree);
        for (key, value) in rows {
            match level {
                RepairLevel::File => repaired.push(&key, &value),
                RepairLevel::Rows if tree == "meta" && checksums::is_checksum_key(&key) => {}
                RepairLevel::Rows => repaired.push(&key, &repair_value(&tree, &key, value)),
            }
        }
        file.extend(encoder.block(&repaired));
    }
    file.extend(encoder.trailer());
    file
}

/// Passes the tree, key and value of each row to `alter`, and returns a backup of the changed values whose checksums
/// and header all match. `None` if `file` is not a valid backup.
#[cfg(feature = "fuzzing")]
pub fn alter_backup(file: &[u8], mut alter: impl FnMut(&str, &[u8], &mut Vec<u8>)) -> Option<Vec<u8>> {
    use crate::encoding::rows::{STATE_KEY, decode_state};

    const SUMMED_TREES: [&str; 10] = [
        "queues",
        "topics",
        "bindings",
        "producers",
        "opaque_rows",
        "records",
        "acquired",
        "page_records",
        "paged",
        "paged_in",
    ];
    let mut decoder = Decoder::new(file).ok()?;
    let mut header = decoder.header;
    let mut deltas = checksums::Checksums::default();
    let mut altered_rows = Vec::new();
    while let Some(Block { tree, rows }) = decoder.next().ok()? {
        for (key, old) in rows {
            let mut value = old.clone();
            alter(&tree, &key, &mut value);
            if value != old {
                // The value may begin with a checksum of its own.
                value = repair_value(&tree, &key, value);
            }
            if SUMMED_TREES.contains(&tree.as_str()) {
                // A row of `meta` has a checksum over this tree.
                deltas.record_row_change(&tree, &key, Some(&old), Some(&value));
            } else if tree == "meta" && key == STATE_KEY {
                // The header repeats the last applied entry.
                header.applied = decode_state(&value).map_or(header.applied, |(applied, _)| applied);
            }
            altered_rows.push((tree.clone(), key, value));
        }
    }
    let mut encoder = Encoder::default();
    let mut altered = encoder.header(header);
    for (tree, key, mut value) in altered_rows {
        if tree == "meta" {
            // The deltas are complete only now.
            deltas.add_to_row(&key, &mut value);
        }
        let mut block = BlockBuilder::new(&tree);
        block.push(&key, &value);
        altered.extend(encoder.block(&block));
    }
    altered.extend(encoder.trailer());
    Some(altered)
}

/// Like [`alter_backup`], for the last applied entry and the engine's record.
#[cfg(feature = "fuzzing")]
pub fn alter_backup_state(
    file: &[u8],
    alter: fn(&mut LogId, &mut bbq_types::EngineRecord),
) -> Option<Vec<u8>> {
    use crate::encoding::rows::{STATE_KEY, decode_state, encode_state};

    alter_backup(file, |tree, key, value| {
        if tree == "meta"
            && key == STATE_KEY
            && let Ok((mut applied, mut engine)) = decode_state(value)
        {
            alter(&mut applied, &mut engine);
            *value = encode_state(applied, engine);
        }
    })
}

/// Recomputes the leading checksum of a value, in the trees whose values have one.
fn repair_value(tree: &str, key: &[u8], value: Vec<u8>) -> Vec<u8> {
    match (tree, Seed::of_key(key), value.get(8..)) {
        (
            "chunks" | "parts" | "records" | "acquired" | "pages" | "paged" | "paged_in",
            Ok(seed),
            Some(content),
        ) => chunk::with_checksum(content, seed),
        _ => value,
    }
}

impl MemoryKvStore {
    fn lock_trees(&self) -> MutexGuard<'_, Trees> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first or last row within the bounds. Unlike `BTreeMap::range`, accepts an inverted range.
    fn first_or_last_row(
        &self,
        tree: &str,
        (from, to): (Bound<&[u8]>, Bound<&[u8]>),
        take_last: bool,
    ) -> Option<Row> {
        let rows = self.lock_trees();
        let rows = rows.get(tree)?;
        let is_before_end = |key: &Vec<u8>| match to {
            Bound::Included(to) => key.as_slice() <= to,
            Bound::Excluded(to) => key.as_slice() < to,
            Bound::Unbounded => true,
        };
        let mut in_range =
            rows.range::<[u8], _>((from, Bound::Unbounded)).take_while(|(key, _)| is_before_end(key));
        let row = if take_last { in_range.last() } else { in_range.next() };
        row.map(|(key, value)| (key.clone(), value.clone()))
    }
}

impl KvStore for MemoryKvStore {
    fn get(&self, tree: &str, key: &[u8]) -> Option<Vec<u8>> {
        self.lock_trees().get(tree)?.get(key).cloned()
    }

    fn first(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Option<Row> {
        self.first_or_last_row(tree, bounds, false)
    }

    fn last(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Option<Row> {
        self.first_or_last_row(tree, bounds, true)
    }

    fn write_batch(&self, changes: Vec<RowChange>) -> io::Result<()> {
        let mut rows = self.lock_trees();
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
