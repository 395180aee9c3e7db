//! Commits a checkpoint's rows atomically, in sled transactions of bounded size.
//!
//! sled keeps a copy of a page for each row of a transaction, and blocks readers meanwhile. The rows that
//! don't fit into one transaction are therefore first written to a redo log in `meta`. The transaction that
//! commits the checkpoint adds a marker, and further transactions move the rows from the log to their trees.
//!
//! ```text
//! key                 value
//! "redo"              | next u64 | end u64 |      the marker: the pieces that remain to be applied
//! "redo", piece u64   | row | row | ... |
//! row                 | index in TREES u8 | key | 0, or 1 and the value |      with varint length prefixes
//! ```
//!
//! A piece ends with a row, unless it would then be too large for sled. The next piece continues that row.
//!
//! Invariant: there is no redo log outside [`commit`], because opening the database applies a log that has a
//! marker, and discards any other.

use sled::transaction::TransactionError;

use super::checksums::Checksums;
use super::{BYTES_PER_FLUSH, LEASES_TREE, REMOVALS_PER_FLUSH, StateDb};
use crate::encoding::chunk::VALUE_BYTES_MAX;
use crate::encoding::record::{self, DeliveryStates};
use crate::encoding::rows::ChunkKey;
use crate::encoding::{Input, Malformed, put_bytes, read_flag};
use crate::env::tree::{self, TransactionResult, TransactionalTree};
use crate::error::ReadError;

/// The trees that a checkpoint writes rows to. `queues` follows those of its messages, because deleting a
/// queue's row also deletes the checksums of its other rows. The redo log refers to a tree by its index.
const TREES: [&str; 11] = [
    "sweeps",
    "topics",
    "bindings",
    "producers",
    "opaque_rows",
    "records",
    "page_records",
    "paged",
    "paged_in",
    LEASES_TREE,
    "queues",
];
const MARKER_KEY: &[u8] = b"redo";
/// The exclusive upper bound of the keys that start with `MARKER_KEY`.
const KEYS_END: &[u8] = b"redp";
/// A piece ends at this size, because sled rewrites a value whenever its neighbours change.
const PIECE_BYTES: usize = 4096;
/// A transaction that applies the log takes pieces until it has this many rows, or `BATCH_BYTES`.
const BATCH_ROWS: usize = 1024;
const BATCH_BYTES: usize = 512 << 10;

/// Writes to one tree. A `None` value deletes the key.
pub(crate) type RowWrites = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// Plans to replace a delivery record of `old_count` pieces. Empty `states` delete the record.
pub(crate) fn put_record(writes: &mut RowWrites, key: ChunkKey, states: &DeliveryStates, old_count: u16) {
    let pieces = if states.is_empty() { Vec::new() } else { record::encode(key.first, states) };
    let piece_key = |piece: u16| if piece == 0 { key.encode().to_vec() } else { key.part(piece).to_vec() };
    let count = u16::try_from(pieces.len()).expect("a record has few messages");
    writes.extend((0..).map(piece_key).zip(pieces.into_iter().map(Some)));
    writes.extend((count..old_count).map(|piece| (piece_key(piece), None)));
}

/// The writes of a checkpoint.
pub(crate) struct Writes<'a> {
    /// In the order of `TREES`.
    pub(crate) rows: [&'a RowWrites; TREES.len()],
    /// Makes the few other writes, to `meta`, `chunks` and `parts`.
    pub(crate) others: &'a dyn Fn([&TransactionalTree<'_>; 3]) -> TransactionResult,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Row<'a> {
    /// An index into `TREES`.
    tree: u8,
    key: &'a [u8],
    value: Option<&'a [u8]>,
}

/// Commits `writes`, with at most `rows_max` rows in the first transaction. After a crash, the reopened
/// database has all of them or none. Concurrent readers may see a part.
pub(crate) fn commit(state: &StateDb, writes: &Writes<'_>, rows_max: usize) -> Result<(), ReadError> {
    let pieces = commit_with_log(state, writes, rows_max)?;
    apply_log(state, 0, pieces)
}

/// Commits `writes`, but leaves the rows beyond `rows_max` in the log. Returns the number of its pieces.
fn commit_with_log(state: &StateDb, writes: &Writes<'_>, rows_max: usize) -> Result<u64, ReadError> {
    let mut rows = (0..).zip(writes.rows).flat_map(|(tree, rows)| {
        rows.iter().map(move |(key, value)| Row { tree, key, value: value.as_deref() })
    });
    let first_rows: Vec<_> = rows.by_ref().take(rows_max).collect();
    let pieces = write_log(state, rows)?;
    transact(state, &first_rows, |[meta, chunks, parts]| {
        if pieces > 0 {
            meta.insert(MARKER_KEY, encode_marker(0, pieces))?;
        }
        (writes.others)([meta, chunks, parts])
    })?;
    Ok(pieces)
}

/// Completes or discards the commit that a crash has interrupted, if there is one.
pub(super) fn recover(state: &StateDb) -> Result<(), ReadError> {
    if let Some(marker) = state.meta.get(MARKER_KEY)? {
        let mut input = Input::new(&marker);
        apply_log(state, input.u64().map_err(damaged)?, input.u64().map_err(damaged)?)?;
    }
    loop {
        let keys = state.meta.range(MARKER_KEY..KEYS_END).keys().take(REMOVALS_PER_FLUSH);
        let keys = keys.collect::<Result<Vec<_>, _>>()?;
        if keys.is_empty() {
            return Ok(());
        }
        keys.iter().try_for_each(|key| state.meta.remove(key).map(drop))?;
        state.flush()?;
    }
}

/// Returns the number of pieces.
fn write_log<'a>(state: &StateDb, rows: impl Iterator<Item = Row<'a>>) -> Result<u64, ReadError> {
    let mut rows = rows.peekable();
    let mut piece = Vec::new();
    let mut pieces = 0;
    let mut unflushed_bytes = 0;
    while let Some(row) = rows.next() {
        encode_row(&mut piece, row);
        let is_last = rows.peek().is_none();
        if piece.len() >= PIECE_BYTES || is_last {
            for value in piece.chunks(VALUE_BYTES_MAX) {
                state.meta.insert(piece_key(pieces), value)?;
                pieces += 1;
            }
            unflushed_bytes += piece.len();
            piece.clear();
        }
        if unflushed_bytes >= BYTES_PER_FLUSH / 4 || is_last {
            state.flush()?;
            unflushed_bytes = 0;
        }
    }
    Ok(pieces)
}

/// Applies and removes the pieces `next..end`, and with the last one the marker.
fn apply_log(state: &StateDb, mut next: u64, end: u64) -> Result<(), ReadError> {
    while next < end {
        // Each transaction starts new write buffers in sled.
        state.flush()?;
        let first = next;
        let mut batch = Vec::new();
        let mut row_count = 0;
        // The length of the part of `batch` whose rows are complete and counted.
        let mut counted = 0;
        while next < end && row_count < BATCH_ROWS && counted < BATCH_BYTES {
            let piece = state.meta.get(piece_key(next))?;
            let piece = piece.ok_or(Malformed("a piece is missing")).map_err(damaged)?;
            batch.extend_from_slice(&piece);
            next += 1;
            // This fails if the next piece continues a row. Damage is reported when the whole batch is decoded.
            if let Ok(rows) = decode_rows(&batch[counted..]) {
                row_count += rows.len();
                counted = batch.len();
            }
        }
        transact(state, &decode_rows(&batch).map_err(damaged)?, |[meta, ..]| {
            (first..next).try_for_each(|piece| meta.remove(piece_key(piece)).map(drop))?;
            if next < end {
                meta.insert(MARKER_KEY, encode_marker(next, end))?;
            } else {
                meta.remove(MARKER_KEY)?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Runs one transaction: writes `rows`, updates the checksums by them, and calls `others`.
fn transact(
    state: &StateDb,
    rows: &[Row<'_>],
    others: impl Fn([&TransactionalTree<'_>; 3]) -> TransactionResult,
) -> Result<(), ReadError> {
    let trees = [
        &state.meta,
        &state.chunks,
        &state.parts,
        // The rest are in the order of `TREES`.
        &state.sweeps,
        &state.topics,
        &state.bindings,
        &state.producers,
        &state.opaque_rows,
        &state.records,
        &state.page_records,
        &state.paged,
        &state.paged_in,
        &state.acquired,
        &state.queues,
    ];
    let result = tree::transaction(trees, |[meta, chunks, parts, trees @ ..]| {
        let mut checksums = Checksums::default();
        for &Row { tree, key, value } in rows {
            let name = TREES[usize::from(tree)];
            let tree = &trees[usize::from(tree)];
            let old = match value {
                Some(value) => tree.insert(key, value)?,
                None => tree.remove(key)?,
            };
            // Sweeps update their rows outside of these transactions, so no checksum covers them.
            if name != "sweeps" {
                checksums.record_row_change(name, key, old.as_deref(), value);
            }
        }
        checksums.write(&meta)?;
        others([&meta, &chunks, &parts])
    });
    result.map_err(|error| match error {
        TransactionError::Abort(()) => ReadError::State("the sled transaction was aborted".to_owned()),
        TransactionError::Storage(error) => error.into(),
    })
}

fn piece_key(piece: u64) -> Vec<u8> {
    [MARKER_KEY, &piece.to_be_bytes()].concat()
}

fn encode_marker(next: u64, end: u64) -> Vec<u8> {
    [next, end].map(u64::to_be_bytes).concat()
}

fn encode_row(out: &mut Vec<u8>, row: Row<'_>) {
    out.push(row.tree);
    put_bytes(out, row.key);
    out.push(u8::from(row.value.is_some()));
    if let Some(value) = row.value {
        put_bytes(out, value);
    }
}

fn decode_rows(bytes: &[u8]) -> Result<Vec<Row<'_>>, Malformed> {
    let mut input = Input::new(bytes);
    let mut rows = Vec::new();
    while !input.is_empty() {
        let tree = input.u8()?;
        if usize::from(tree) >= TREES.len() {
            return Err(Malformed("unknown tree"));
        }
        let key = &bytes[input.byte_string()?];
        let value = if read_flag(&mut input)? { Some(&bytes[input.byte_string()?]) } else { None };
        rows.push(Row { tree, key, value });
    }
    Ok(rows)
}

fn damaged(malformed: Malformed) -> ReadError {
    ReadError::Damaged(format!("meta: redo log: {malformed}"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::StoreOptions;
    use crate::directory::Directory;
    use crate::env::disk::OsEnv;
    use crate::state::checksums;

    const ROWS: usize = 3 * BATCH_ROWS;

    fn open(path: &Path) -> StateDb {
        let options = StoreOptions::default();
        let directory = Directory::open(Arc::new(OsEnv), path, options.sled_segment_bytes).unwrap();
        let state = StateDb::open(directory, &options).unwrap();
        checksums::verify(&state, &[]).unwrap();
        state
    }

    /// Gives `write` `ROWS` rows of `topics`, and returns how many of them a reopened database has.
    fn rows_after(write: impl Fn(&StateDb, &Writes<'_>)) -> usize {
        let directory = tempfile::tempdir().unwrap();
        let topics: RowWrites = (0..ROWS).map(|row| (row.to_be_bytes().to_vec(), Some(vec![7; 9]))).collect();
        let none = RowWrites::new();
        let rows = TREES.map(|name| if name == "topics" { &topics } else { &none });
        let writes = Writes { rows, others: &|_| Ok(()) };
        write(&open(directory.path()), &writes);
        let state = open(directory.path());
        assert!(state.meta.range(MARKER_KEY..KEYS_END).next().is_none());
        state.topics.len()
    }

    #[test]
    fn rows_match_golden_bytes_and_round_trip() {
        let rows = [Row { tree: 6, key: b"k", value: Some(b"vw") }, Row { tree: 9, key: b"q", value: None }];
        let mut piece = Vec::new();
        rows.iter().for_each(|&row| encode_row(&mut piece, row));
        assert_eq!(piece, b"\x06\x01k\x01\x02vw\x09\x01q\x00");
        assert_eq!(decode_rows(&piece), Ok(rows.to_vec()));
        assert!(decode_rows(b"\x0b\x01q\x00").is_err());
    }

    #[test]
    fn a_commit_larger_than_a_transaction_leaves_no_log() {
        let rows = rows_after(|state, writes| {
            commit(state, writes, 10).unwrap();
            assert!(state.meta.range(MARKER_KEY..KEYS_END).next().is_none());
        });
        assert_eq!(rows, ROWS);
    }

    #[test]
    fn a_commit_that_is_interrupted_after_its_first_transaction_is_completed() {
        let rows = rows_after(|state, writes| {
            commit_with_log(state, writes, 10).unwrap();
            assert_eq!(state.topics.len(), 10);
        });
        assert_eq!(rows, ROWS);
    }

    #[test]
    fn rows_of_the_largest_size_are_logged_in_pieces_that_sled_may_hold() {
        let directory = tempfile::tempdir().unwrap();
        let state = open(directory.path());
        let value = vec![7; VALUE_BYTES_MAX];
        // More than one transaction's worth, so that a batch must not end between the pieces of a row.
        let keys: Vec<_> = (0..2 * BATCH_BYTES / VALUE_BYTES_MAX).map(usize::to_be_bytes).collect();
        let rows = keys.iter().map(|key| Row { tree: 1, key, value: Some(&value) });
        let pieces = write_log(&state, rows).unwrap();
        for piece in 0..pieces {
            assert!(state.meta.get(piece_key(piece)).unwrap().unwrap().len() <= VALUE_BYTES_MAX);
        }
        apply_log(&state, 0, pieces).unwrap();
        for key in keys {
            assert_eq!(state.topics.get(key).unwrap().as_deref(), Some(&value[..]));
        }
    }

    #[test]
    fn a_log_without_its_first_transaction_is_discarded() {
        let rows = rows_after(|state, _| {
            let row = Row { tree: 1, key: b"topic", value: Some(b"value") };
            assert_eq!(write_log(state, std::iter::once(row)).unwrap(), 1);
        });
        assert_eq!(rows, 0);
    }
}
