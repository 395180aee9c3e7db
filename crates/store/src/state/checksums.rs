//! Checksums over whole trees, which let startup detect missing or stale rows.
//!
//! sled detects a corrupt page, but may treat the rest of its log as a torn tail and open with older pages.
//! So every checkpoint's transaction updates these rows of `meta`:
//!
//! ```text
//! key                value   meaning
//! "sum"              u64     checksum of queues, topics, bindings, producers and opaque_rows
//! "sum", queue u32   u64     checksum of the queue's rows in records, acquired, page_records, paged and paged_in;
//!                            omitted if 0
//! ```
//!
//! A checksum is the wrapping sum of the XXH3-64 of each row (length-prefixed tree name, length-prefixed key,
//! value), so it can be updated incrementally.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{QueueId, QueueRecord};
use xxhash_rust::xxh3::xxh3_64;

use super::{LEASES_TREE, StateDb, invalid_key};
use crate::encoding::{Input, put_bytes, rows};
use crate::env::tree::{TransactionResult, TransactionalTree};
use crate::error::ReadError;

const SUM_KEY: &[u8] = b"sum";
/// The exclusive upper bound of the keys that start with `SUM_KEY`.
const SUM_KEYS_END: &[u8] = b"sun";
const RECORDS_TREE: &str = "records";

/// Either checksums or deltas to add to them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checksums {
    /// The checksum of the trees `queues`, `topics`, `bindings`, `producers` and `opaque_rows`.
    metadata: u64,
    records: BTreeMap<QueueId, u64>,

    /// Deleted queues, whose checksum rows are removed.
    deleted_queues: BTreeSet<QueueId>,
}

impl Checksums {
    /// Accounts for a row changing from `old` to `new`, where `None` means absent.
    pub(crate) fn record_row_change(
        &mut self,
        tree: &str,
        key: &[u8],
        old: Option<&[u8]>,
        new: Option<&[u8]>,
    ) {
        let hash = |value: Option<&[u8]>| value.map_or(0, |value| hash_row(tree, key, value));
        let delta = hash(new).wrapping_sub(hash(old));
        let Some(queue) = key.first_chunk().map(|id| QueueId(u32::from_be_bytes(*id))) else {
            self.metadata = self.metadata.wrapping_add(delta);
            return;
        };
        if matches!(tree, RECORDS_TREE | LEASES_TREE | "page_records" | "paged" | "paged_in") {
            let sum = self.records.entry(queue).or_default();
            *sum = sum.wrapping_add(delta);
            return;
        }
        self.metadata = self.metadata.wrapping_add(delta);
        if tree == "queues" && new.is_none() {
            self.deleted_queues.insert(queue);
        }
    }

    /// Adds these deltas to the `value` of a row of `meta`, if that row is a checksum.
    #[cfg(feature = "fuzzing")]
    pub(crate) fn add_to_row(&self, key: &[u8], value: &mut Vec<u8>) {
        let of_queue = self.records.iter().find(|(queue, _)| per_queue_key(**queue) == key);
        let delta = if key == SUM_KEY { Some(self.metadata) } else { of_queue.map(|(_, delta)| *delta) };
        if let Some(delta) = delta {
            *value = decode_checksum(value).wrapping_add(delta).to_be_bytes().to_vec();
        }
    }

    /// Adds these deltas to the rows of `meta`, in the transaction that changes the covered rows.
    pub(crate) fn write(&self, meta: &TransactionalTree<'_>) -> TransactionResult {
        let stored_plus = |key: &[u8], delta: u64| -> TransactionResult<u64> {
            let stored = meta.get(key)?.map_or(0, |value| decode_checksum(&value));
            Ok(stored.wrapping_add(delta))
        };
        meta.insert(SUM_KEY, stored_plus(SUM_KEY, self.metadata)?.to_be_bytes().to_vec())?;
        for (&queue, &delta) in &self.records {
            let key = per_queue_key(queue);
            match stored_plus(&key, delta)? {
                0 => meta.remove(key)?,
                sum => meta.insert(key, sum.to_be_bytes().to_vec())?,
            };
        }
        for &queue in &self.deleted_queues {
            meta.remove(per_queue_key(queue))?;
        }
        Ok(())
    }
}

/// Whether a key of `meta` belongs to a checksum.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn is_checksum_key(key: &[u8]) -> bool {
    key.starts_with(SUM_KEY)
}

fn per_queue_key(queue: QueueId) -> Vec<u8> {
    [SUM_KEY, &rows::queue_key(queue)].concat()
}

/// Decodes a stored checksum. A value of the wrong length decodes as 0.
fn decode_checksum(value: &[u8]) -> u64 {
    value.try_into().map_or(0, u64::from_be_bytes)
}

fn hash_row(tree: &str, key: &[u8], value: &[u8]) -> u64 {
    let mut row = Vec::with_capacity(tree.len() + key.len() + value.len() + 4);
    put_bytes(&mut row, tree.as_bytes());
    put_bytes(&mut row, key);
    row.extend_from_slice(value);
    xxh3_64(&row)
}

/// Compares all rows with the stored checksums. A new database has no checksum rows yet and gets them here.
pub(crate) fn verify(state: &StateDb, queues: &[QueueRecord]) -> Result<(), ReadError> {
    let mut computed = Checksums::default();
    let StateDb { topics, bindings, producers, .. } = state;
    let trees = [
        ("queues", &state.queues),
        ("topics", topics),
        ("bindings", bindings),
        ("producers", producers),
        ("opaque_rows", &state.opaque_rows),
    ];
    for (name, tree) in trees {
        for row in tree {
            let (key, value) = row?;
            computed.record_row_change(name, &key, None, Some(&value));
        }
    }
    let per_queue_trees = [
        (RECORDS_TREE, &state.records),
        (LEASES_TREE, &state.acquired),
        ("page_records", &state.page_records),
        ("paged", &state.paged),
        ("paged_in", &state.paged_in),
    ];
    for (name, tree) in per_queue_trees {
        for row in tree {
            let (key, value) = row?;
            let queue = Input::new(&key).u32().map_err(invalid_key)?;
            // The rows of a deleted queue are awaiting a sweep.
            if queues.binary_search_by_key(&QueueId(queue), |record| record.id).is_ok() {
                computed.record_row_change(name, &key, None, Some(&value));
            }
        }
    }
    computed.records.retain(|_, sum| *sum != 0);

    let Some(stored) = state.meta.get(SUM_KEY)? else { return initialize(state, &computed) };
    if decode_checksum(&stored) != computed.metadata {
        return Err(mismatch_error("queues, topics, bindings, producers and opaque_rows"));
    }
    let stored = load_per_queue(state)?;
    // Take the keys of both sides, because a queue may have lost all its rows, or its checksum.
    let mut queues = stored.keys().chain(computed.records.keys());
    match queues.find(|queue| stored.get(queue) != computed.records.get(queue)) {
        Some(queue) => Err(mismatch_error(&format!(
            "records, acquired, page_records, paged and paged_in of queue {}",
            queue.0
        ))),
        None => Ok(()),
    }
}

fn mismatch_error(description: &str) -> ReadError {
    ReadError::Damaged(format!(
        "{description}: checksum mismatch; rows are missing, modified, or older than the last checkpoint"
    ))
}

fn load_per_queue(state: &StateDb) -> Result<BTreeMap<QueueId, u64>, ReadError> {
    let mut checksums = BTreeMap::new();
    for row in state.meta.range(SUM_KEY..SUM_KEYS_END) {
        let (key, value) = row?;
        if let Ok(queue) = <[u8; 4]>::try_from(&key[SUM_KEY.len()..]) {
            checksums.insert(QueueId(u32::from_be_bytes(queue)), decode_checksum(&value));
        }
    }
    Ok(checksums)
}

/// Writes all checksum rows. `SUM_KEY` goes last, because it marks the others as valid.
fn initialize(state: &StateDb, checksums: &Checksums) -> Result<(), ReadError> {
    // `SUM_KEY` would declare stale checksums valid too.
    for queue in load_per_queue(state)?.into_keys() {
        state.meta.remove(per_queue_key(queue))?;
    }
    for (&queue, sum) in &checksums.records {
        state.meta.insert(per_queue_key(queue), &sum.to_be_bytes())?;
    }
    state.meta.insert(SUM_KEY, &checksums.metadata.to_be_bytes())?;
    Ok(())
}
