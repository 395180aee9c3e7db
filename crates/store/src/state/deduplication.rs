//! The `ids` tree: the deduplication ids of recently published messages.
//!
//! ```text
//! key     | queue u32 | sequence u64 |
//! value   | id: two u64 | published at u64 |
//! ```
//!
//! Rows are written ahead of the checkpoint's transaction. So a row at or after its queue's next sequence is
//! an orphan, left by a checkpoint that never committed. Rows before the queue's `deduplication_start` have
//! expired and are removed in batches.

use bbq_types::{DeduplicationId, QueueId, QueueRecord, Sequence, Timestamp};

use super::checksums::Checksums;
use super::recovery::DeduplicationEntry;
use super::{REMOVALS_PER_FLUSH, StateDb};
use crate::ReadError;
use crate::encoding::{Input, Malformed};
use crate::env::tree::Tree;

const TREE: &str = "ids";
/// The number of rows to write between two calls of `StateDb::flush`.
const INSERTS_PER_FLUSH: usize = 16 << 10;

fn key(queue: QueueId, sequence: Sequence) -> [u8; 12] {
    let mut key = [0; 12];
    key[..4].copy_from_slice(&queue.0.to_be_bytes());
    key[4..].copy_from_slice(&sequence.0.to_be_bytes());
    key
}

fn encode(id: DeduplicationId, published_at: Timestamp) -> [u8; 24] {
    let mut value = [0; 24];
    for (index, number) in [id.0[0], id.0[1], published_at.0].into_iter().enumerate() {
        value[index * 8..index * 8 + 8].copy_from_slice(&number.to_be_bytes());
    }
    value
}

pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<DeduplicationEntry, Malformed> {
    let mut input = Input::new(key);
    let queue = QueueId(input.u32()?);
    let sequence = Sequence(input.u64()?);
    input.finish()?;
    let mut input = Input::new(value);
    let id = DeduplicationId([input.u64()?, input.u64()?]);
    let published_at = Timestamp(input.u64()?);
    input.finish()?;
    Ok((queue, sequence, id, published_at))
}

/// Writes new ids ahead of the checkpoint's transaction.
pub(crate) fn write<'a>(
    state: &StateDb,
    ids: impl Iterator<Item = (&'a (QueueId, Sequence), &'a (DeduplicationId, Timestamp))>,
) -> Result<(), ReadError> {
    let mut rows = 0;
    for (&(queue, sequence), &(id, published_at)) in ids {
        state.ids.insert(key(queue, sequence), &encode(id, published_at))?;
        rows += 1;
        if rows % INSERTS_PER_FLUSH == 0 {
            state.flush()?;
        }
    }
    Ok(())
}

/// Adds a checkpoint's new and newly expired ids to `checksums`. Call it after `write`.
pub(crate) fn update_checksums<'a>(
    state: &StateDb,
    ids: impl Iterator<Item = (&'a (QueueId, Sequence), &'a (DeduplicationId, Timestamp))>,
    records: impl Iterator<Item = &'a QueueRecord>,
    checksums: &mut Checksums,
) -> Result<(), ReadError> {
    for (&(queue, sequence), &(id, published_at)) in ids {
        checksums.record_row_change(TREE, &key(queue, sequence), None, Some(&encode(id, published_at)));
    }
    if state.ids.is_empty() {
        return Ok(());
    }
    for record in records {
        let from = state.queue(record.id)?.map_or(Sequence(0), |old_record| old_record.deduplication_start);
        for row in state.ids.range(key(record.id, from)..key(record.id, record.deduplication_start.max(from)))
        {
            let (key, value) = row?;
            checksums.record_row_change(TREE, &key, Some(&value), None);
        }
    }
    Ok(())
}

/// Removes a queue's rows before `until`, in batches. Stops once `max_rows` is reached.
pub(crate) fn remove_before(
    state: &StateDb,
    queue: QueueId,
    until: Sequence,
    max_rows: usize,
) -> Result<(), ReadError> {
    let mut removed = 0;
    while removed < max_rows {
        let range = state.ids.range(key(queue, Sequence(0))..key(queue, until));
        let count = remove_batch(state, &state.ids, range.keys())?;
        if count == 0 {
            break;
        }
        removed += count;
    }
    Ok(())
}

/// Removes up to `REMOVALS_PER_FLUSH` rows and returns their number.
fn remove_batch(
    state: &StateDb,
    tree: &Tree,
    keys: impl Iterator<Item = sled::Result<sled::IVec>>,
) -> Result<usize, ReadError> {
    let keys = keys.take(REMOVALS_PER_FLUSH).collect::<Result<Vec<_>, _>>()?;
    let count = keys.len();
    for key in keys {
        tree.remove(key)?;
    }
    if count > 0 {
        state.flush()?;
    }
    Ok(count)
}

/// The contents of the `ids` tree.
#[derive(Default)]
pub(crate) struct LoadedIds {
    /// The live ids, ordered by queue and sequence.
    pub(crate) ids: Vec<DeduplicationEntry>,
    pub(crate) checksums: Checksums,
    /// The keys of orphaned and expired rows.
    stale_keys: Vec<sled::IVec>,
}

/// Reads the whole tree.
pub(crate) fn load(state: &StateDb, queues: &[QueueRecord]) -> Result<LoadedIds, ReadError> {
    let mut loaded = LoadedIds::default();
    for row in &state.ids {
        let (key, value) = row?;
        let entry =
            decode(&key, &value).map_err(|malformed| ReadError::Damaged(format!("ids: {malformed}")))?;
        let queue = queues.binary_search_by_key(&entry.0, |queue| queue.id).ok().map(|index| &queues[index]);
        match queue {
            Some(queue) if (queue.deduplication_start..queue.next_sequence).contains(&entry.1) => {
                loaded.ids.push(entry);
                loaded.checksums.record_row_change(TREE, &key, None, Some(&value));
            }
            Some(_) | None => loaded.stale_keys.push(key),
        }
    }
    Ok(loaded)
}

impl LoadedIds {
    /// Removes the orphaned and expired rows, and returns the live ids.
    pub(crate) fn remove_stale_rows(self, state: &StateDb) -> Result<Vec<DeduplicationEntry>, ReadError> {
        for keys in self.stale_keys.chunks(REMOVALS_PER_FLUSH) {
            remove_batch(state, &state.ids, keys.iter().cloned().map(Ok))?;
        }
        Ok(self.ids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_matches_golden_bytes_and_round_trips() {
        let key = key(QueueId(1), Sequence(2));
        let value = encode(DeduplicationId([3, 4]), Timestamp(5));
        assert_eq!(key, [0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(value, [0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 5]);
        let row = (QueueId(1), Sequence(2), DeduplicationId([3, 4]), Timestamp(5));
        assert_eq!(decode(&key, &value), Ok(row));
        assert!(decode(&key, &value[1..]).is_err() && decode(&key[1..], &value).is_err());
    }
}
