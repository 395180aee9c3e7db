//! The tree `ids`. It has three [`BlockMap`]s for each queue and kind of id, and the levels of [`hashes`].
//!
//! ```text
//! table       prefix                        key                                 value
//! hashes      | 1 | 0 u32 | level u8 |      hash, mixed with queue and kind     HashEntry
//! records     | 2 | queue u32 | kind u8 |   sequence                            IdRecord
//! log         | 3 | queue u32 | kind u8 |   time u56 | sequence u64 | tag u8    LogEntry
//! purges      | 4 | queue u32 | kind u8 |   priority u64 | last sequence u64    PurgedRange
//! ```
//!
//! The *log* lists the records in the order in which they expire: a deduplication id by its publish time, and a
//! message id by the time of its outcome. A tag above 0 stands for the messages of priority `tag - 1` that a purge has
//! removed from that sequence on. Values are encoded with postcard.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{IdKey, IdKind, IdRecord, Priority, PurgedRange, QueueId, Sequence, Timestamp};
use serde::{Deserialize, Serialize};

use super::blocks::{self, BlockMap, MapSize, Prefix, SIZES, damaged};
use super::hashes::{self, HASHES, HashEntry};
use super::sets::{IdSet, IdUsage, IdUsages, LogKey};
use crate::encoding::{Malformed, derived, to_u64};
use crate::error::ReadError;
use crate::state::StateDb;

const RECORDS: u8 = 2;
const LOG: u8 = 3;
const PURGES: u8 = 4;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct LogEntry {
    /// The size of its outcomes for the budget.
    pub(super) outcome_bytes: u64,
    /// The exclusive end of a purged range.
    pub(super) purged_until: Option<Sequence>,
}

fn outcome_bytes_of(log_entry: &[u8]) -> u64 {
    derived::decode(log_entry).map_or(0, |entry: LogEntry| entry.outcome_bytes)
}

/// The key in `purges` of a range that ends before `until`.
pub(super) fn purge_key(priority: Priority, until: Sequence) -> u128 {
    u128::from(priority.number()) << 64 | u128::from(until.0.saturating_sub(1))
}

impl IdSet {
    fn prefix(self, table: u8) -> Prefix {
        let [a, b, c, d] = self.queue.0.to_be_bytes();
        [table, a, b, c, d, self.kind as u8]
    }

    fn from_prefix([_, a, b, c, d, kind]: Prefix) -> Result<Self, Malformed> {
        Ok(Self { queue: QueueId(u32::from_be_bytes([a, b, c, d])), kind: derived::decode(&[kind])? })
    }

    pub(super) fn records(self, state: &StateDb) -> BlockMap<'_> {
        BlockMap { tree: &state.ids, prefix: self.prefix(RECORDS), block_bytes: 4096, weigh: |_| 0 }
    }

    pub(super) fn log(self, state: &StateDb) -> BlockMap<'_> {
        BlockMap { tree: &state.ids, prefix: self.prefix(LOG), block_bytes: 4096, weigh: outcome_bytes_of }
    }

    pub(super) fn purges(self, state: &StateDb) -> BlockMap<'_> {
        BlockMap { prefix: self.prefix(PURGES), ..self.records(state) }
    }

    /// The key in `hashes` of one of the set's records. `None` if they are never looked up.
    pub(super) fn hash_key(self, record: &IdRecord) -> Option<u128> {
        let Self { queue, kind } = self;
        (kind != IdKind::DeadLetter).then(|| hashes::key_of(IdKey { queue, kind, hash: record.hash }))
    }

    pub(super) fn oldest(self, state: &StateDb) -> Result<Option<LogKey>, ReadError> {
        Ok(self.log(state).entries_from(0).next().transpose()?.map(|(key, _)| LogKey(key)))
    }

    pub(super) fn record(self, state: &StateDb, sequence: Sequence) -> Result<Option<IdRecord>, ReadError> {
        let value = self.records(state).get(sequence.0.into())?;
        value.map(|value| derived::decode(&value).map_err(damaged)).transpose()
    }

    /// `None` if the set has no rows.
    pub(super) fn usage(self, state: &StateDb) -> Result<Option<IdUsage>, ReadError> {
        let records = self.records(state).size()?;
        let log = self.log(state).size()?;
        let bytes = records.bytes + records.entries * hashes::ENTRY_BYTES + log.bytes;
        if bytes == 0 {
            return Ok(None);
        }
        let oldest = self.oldest(state)?;
        let expires_at = match state.queue(self.queue)? {
            Some(queue) => oldest.map(|oldest| queue.id_expires_at(self.kind, oldest.into())),
            // Rows that were written ahead of a new queue's first checkpoint are not those of a deleted queue.
            None => (self.queue < state.applied()?.1.next_queue).then_some(Timestamp(0)),
        };
        Ok(Some(IdUsage { bytes, ids: records.entries, outcome_bytes: log.weight, oldest, expires_at }))
    }
}

/// The record of the message `sequence`, if that has the id `key`. A purged message gets its outcome.
pub(super) fn find(state: &StateDb, key: IdKey, sequence: Sequence) -> Result<Option<IdRecord>, ReadError> {
    let set = IdSet::from(key);
    let Some(mut record) = set.record(state, sequence)?.filter(|record| record.hash == key.hash) else {
        return Ok(None);
    };
    let from = purge_key(record.holder.sub_queue.priority(), sequence.next());
    if record.outcome.is_none()
        && key.kind == IdKind::Message
        && let Some(entry) = set.purges(state).entries_from(from).next()
    {
        record.outcome =
            derived::decode::<PurgedRange>(&entry?.1).map_err(damaged)?.outcome_of(record.holder);
    }
    Ok(Some(record))
}

/// Reads the usages of `sets` again.
pub(super) fn refresh_usages(
    state: &StateDb,
    usages: &mut IdUsages,
    sets: impl IntoIterator<Item = IdSet>,
) -> Result<(), ReadError> {
    for set in sets {
        usages.remove(&set);
        usages.extend(set.usage(state)?.map(|usage| (set, usage)));
    }
    Ok(())
}

pub(crate) fn load_usages(state: &StateDb) -> Result<IdUsages, ReadError> {
    let mut sets = BTreeSet::new();
    for key in state.ids.range([SIZES, RECORDS]..[SIZES, LOG + 1]).keys() {
        sets.insert(prefix_in_size_key(&key?).and_then(IdSet::from_prefix).map_err(damaged)?);
    }
    let mut usages = IdUsages::new();
    refresh_usages(state, &mut usages, sets)?;
    Ok(usages)
}

fn prefix_in_size_key(key: &[u8]) -> Result<Prefix, Malformed> {
    key.get(1..).and_then(|prefix| prefix.try_into().ok()).ok_or(Malformed("the key has the wrong length"))
}

/// Decodes a row. Returns its map, and the size of the whole map or of this block.
pub(crate) fn check_row(key: &[u8], value: &[u8]) -> Result<(Prefix, MapSize), Malformed> {
    if key.first() == Some(&SIZES) {
        return Ok((prefix_in_size_key(key)?, derived::decode(value)?));
    }
    let (prefix, _, entries) = blocks::decode(key, value)?;
    let mut weight = 0_u64;
    for (_, value) in &entries {
        match prefix[0] {
            HASHES => _ = derived::decode::<HashEntry>(value)?,
            RECORDS => _ = derived::decode::<IdRecord>(value)?,
            LOG => weight = weight.saturating_add(derived::decode::<LogEntry>(value)?.outcome_bytes),
            PURGES => _ = derived::decode::<PurgedRange>(value)?,
            _ => return Err(Malformed("unknown table")),
        }
    }
    Ok((prefix, MapSize { bytes: to_u64(key.len() + value.len()), entries: to_u64(entries.len()), weight }))
}

/// Reads every row, and fails if one is malformed, or if a map's blocks don't add up to its size.
pub(crate) fn verify(state: &StateDb) -> Result<(), ReadError> {
    let mut recorded = BTreeMap::new();
    let mut counted = BTreeMap::<Prefix, MapSize>::new();
    for row in &state.ids {
        let (key, value) = row?;
        let (prefix, size) = check_row(&key, &value).map_err(damaged)?;
        let total = counted.entry(prefix).or_default();
        if key[0] == SIZES {
            recorded.insert(prefix, size);
        } else {
            total.bytes += size.bytes;
            total.entries += size.entries;
            total.weight = total.weight.saturating_add(size.weight);
        }
    }
    let owner = match counted.into_iter().find(|(prefix, size)| recorded.get(prefix) != Some(size)) {
        None => return Ok(()),
        Some(([HASHES, ..], _)) => "all queues".to_owned(),
        Some((prefix, _)) => format!("queue {}", IdSet::from_prefix(prefix).map_err(damaged)?.queue.0),
    };
    Err(ReadError::Damaged(format!("ids of {owner}: rows are missing or modified")))
}

#[cfg(test)]
mod tests {
    use bbq_types::{
        AckResult, IdHash, IdHolder, Location, MessageOutcome, Millis, OutcomeKind, PayloadPosition,
        PublisherId, SubQueue,
    };

    use super::*;

    #[test]
    fn keys_and_records_match_golden_bytes() {
        let set = IdSet { queue: QueueId(258), kind: IdKind::Deduplication };
        assert_eq!(set.prefix(LOG), [3, 0, 0, 1, 2, 1]);
        let key = LogKey::of_purge(Timestamp(1), Sequence(2), Priority::MAX);
        assert_eq!(key.0.to_be_bytes(), [0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 10]);
        assert_eq!(
            (key.time(), key.sequence(), key.purged_priority()),
            (Timestamp(1), Sequence(2), Some(Priority::MAX))
        );
        let holder = IdHolder {
            sequence: Sequence(4),
            size: 5,
            sub_queue: SubQueue::default(),
            stored_at: Timestamp(9),
            fairness_key: Some(10.into()),
        };
        let outcome = MessageOutcome {
            kind: OutcomeKind::DeadLettered,
            at: Timestamp(6),
            attempts: 7,
            ran_for: Some(Millis(8)),
            error: Some("e".into()),
            error_position: Some(PayloadPosition(11)),
            result: AckResult::Dropped,
            result_position: Some(PayloadPosition(12)),
            dead_letter: Some(Box::new(Location { queue: QueueId(13), holder })),
        };
        let record = IdRecord {
            hash: IdHash([1; 16]),
            text: "i".to_owned(),
            publisher: PublisherId([2; 8]),
            published_at: Timestamp(3),
            holder,
            kind: "k".to_owned(),
            reclaimed_from: Some(Sequence(14)),
            outcome: Some(outcome),
        };
        let golden: &[&[u8]] = &[
            &[94],     // length
            &[10, 16], // hash
            &[1; 16],
            &[18, 2, 1, 105], // text
            &[26, 2, 1, 107], // kind
            &[34, 8],         // publisher
            &[2; 8],
            &[42, 1, 3],                        // published_at
            &[50, 6, 4, 5, 0, 9, 1, 10],        // holder
            &[58, 2, 1, 14],                    // reclaimed_from
            &[66, 41],                          // outcome
            &[1, 39],                           // Some, length
            &[10, 1, 1],                        // outcome.kind
            &[18, 1, 6],                        // outcome.at
            &[26, 1, 7],                        // outcome.attempts
            &[34, 2, 1, 8],                     // outcome.ran_for
            &[42, 3, 1, 1, 101],                // outcome.error
            &[50, 2, 1, 11],                    // outcome.error_position
            &[58, 1, 2],                        // outcome.result
            &[66, 2, 1, 12],                    // outcome.result_position
            &[74, 8, 1, 13, 4, 5, 0, 9, 1, 10], // outcome.dead_letter
        ];
        assert_eq!(derived::encode(&record), golden.concat());
        assert_eq!(derived::decode(&golden.concat()), Ok(record));
        assert_eq!(
            derived::encode(&LogEntry { outcome_bytes: 2, purged_until: Some(Sequence(3)) }),
            [2, 1, 3]
        );
        let range = PurgedRange {
            priority: Priority::MAX,
            sequences: Sequence(1)..Sequence(4),
            messages: 2,
            at: Timestamp(5),
        };
        assert_eq!(derived::encode(&range), [9, 1, 4, 2, 5]);
        assert_eq!(purge_key(range.priority, range.sequences.end), 9 << 64 | 3);
    }

    #[test]
    fn an_acked_job_takes_no_more_than_the_budget_charges() {
        let now = Timestamp(2_000_000_000_000);
        let holder = IdHolder {
            sequence: Sequence(1 << 40),
            size: 1 << 20,
            sub_queue: SubQueue::default(),
            stored_at: now,
            fairness_key: Some(bbq_types::FairnessKey::MAX),
        };
        let outcome = MessageOutcome {
            attempts: 1,
            ran_for: Some(Millis(60_000)),
            result: AckResult::Kept(bytes::Bytes::new()),
            result_position: Some(PayloadPosition::first_at(now)),
            ..MessageOutcome::new(OutcomeKind::Acked, None, now)
        };
        let record = IdRecord {
            text: "i".to_owned(),
            outcome: Some(outcome),
            ..IdRecord::new(IdHash([1; 16]), holder)
        };
        let values = [
            derived::encode(&record),
            derived::encode(&HashEntry::of(&record)),
            derived::encode(&LogEntry { outcome_bytes: 1000, purged_until: None }),
        ];
        // In its block, each value follows a key and a length.
        let bytes: usize = values.iter().map(|value| size_of::<u128>() + 1 + value.len()).sum();
        assert!(bytes as u64 <= bbq_types::OUTCOME_OVERHEAD_BYTES, "{bytes} bytes");
    }
}
