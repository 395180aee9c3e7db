//! The tree `ids`. It has two [`BlockMap`]s for each queue and kind of id, and the levels of [`hashes`].
//!
//! ```text
//! table       prefix                        key                                 value
//! hashes      | 1 | 0 u32 | level u8 |      hash, mixed with queue and kind     HashEntry
//! records     | 2 | queue u32 | kind u8 |   sequence                            IdRecord
//! log         | 3 | queue u32 | kind u8 |   time u56 | sequence u64 | tag u8    nothing, or the end of a purged range
//! ```
//!
//! The *log* lists the records in the order in which they expire: a deduplication id by its publish time, and a
//! message id by the time of its outcome. A tag above 0 stands for the messages of priority `tag - 1` that a purge has
//! removed from that sequence on. Values are encoded with postcard.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{IdKey, IdKind, IdRecord, Priority, QueueId, Sequence, Timestamp};

use super::blocks::{self, BlockMap, MapSize, Prefix, SIZES, damaged};
use super::hashes::{self, HashEntry};
use crate::ReadError;
use crate::encoding::{Malformed, derived, to_u64};
use crate::state::StateDb;

pub(super) const HASHES: u8 = 1;
const RECORDS: u8 = 2;
const LOG: u8 = 3;

/// The ids of one kind in one queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdSet {
    pub queue: QueueId,
    pub kind: IdKind,
}

impl From<IdKey> for IdSet {
    fn from(IdKey { queue, kind, .. }: IdKey) -> Self {
        Self { queue, kind }
    }
}

/// The size and age of an [`IdSet`] on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdUsage {
    /// The size of its rows. sled takes about twice as much.
    pub bytes: u64,
    /// The number of records.
    pub ids: u64,
    /// The time of the oldest outcome, or of the oldest deduplication id.
    pub oldest: Option<Timestamp>,
    /// When a checkpoint next has something to remove.
    pub expires_at: Option<Timestamp>,
}

/// The sets that have rows.
pub type IdUsages = BTreeMap<IdSet, IdUsage>;

/// A position in the order of outcomes. Its text form is a page token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogKey(pub u128);

impl LogKey {
    /// After every outcome.
    pub const END: Self = Self(u128::MAX);

    pub(super) fn new(at: Timestamp, sequence: Sequence) -> Self {
        Self(u128::from(at.0) << 72 | u128::from(sequence.0) << 8)
    }

    pub(super) fn of_purge(at: Timestamp, from: Sequence, priority: Priority) -> Self {
        Self(Self::new(at, from).0 | u128::from(priority.number() + 1))
    }

    pub(super) fn time(self) -> Timestamp {
        Timestamp(bbq_types::split_u128(self.0 >> 72)[1])
    }

    pub(super) fn sequence(self) -> Sequence {
        Sequence(bbq_types::split_u128(self.0 >> 8)[1])
    }

    /// `None` if the key stands for a single record.
    pub(super) fn purged_priority(self) -> Option<Priority> {
        Priority::new(self.0.to_le_bytes()[0].checked_sub(1)?.into())
    }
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
        BlockMap { tree: &state.ids, prefix: self.prefix(RECORDS), block_bytes: 4096 }
    }

    pub(super) fn log(self, state: &StateDb) -> BlockMap<'_> {
        BlockMap { tree: &state.ids, prefix: self.prefix(LOG), block_bytes: 4096 }
    }

    pub(super) fn record(self, state: &StateDb, sequence: Sequence) -> Result<Option<IdRecord>, ReadError> {
        let value = self.records(state).get(sequence.0.into())?;
        value.map(|value| derived::decode(&value).map_err(damaged)).transpose()
    }

    /// `None` if the set has no rows.
    pub(super) fn usage(self, state: &StateDb) -> Result<Option<IdUsage>, ReadError> {
        let records = self.records(state).size()?;
        let bytes = records.bytes + records.entries * hashes::ENTRY_BYTES + self.log(state).size()?.bytes;
        if bytes == 0 {
            return Ok(None);
        }
        let oldest = self.log(state).entries_from(0).next().transpose()?.map(|(key, _)| LogKey(key).time());
        let expires_at = match state.queue(self.queue)? {
            Some(queue) => oldest.map(|oldest| queue.id_expires_at(self.kind, oldest)),
            // Rows that were written ahead of a new queue's first checkpoint are not those of a deleted queue.
            None => (self.queue < state.applied()?.1.next_queue).then_some(Timestamp(0)),
        };
        Ok(Some(IdUsage { bytes, ids: records.entries, oldest, expires_at }))
    }
}

/// The record of the newest message with an id.
pub(crate) fn find(state: &StateDb, key: IdKey) -> Result<Option<IdRecord>, ReadError> {
    let Some(sequence) = hashes::find(state, key)? else { return Ok(None) };
    let record = IdSet::from(key).record(state, sequence)?;
    Ok(record.filter(|record| record.hash == key.hash))
}

pub(crate) fn load_usages(state: &StateDb) -> Result<IdUsages, ReadError> {
    let mut sets = BTreeSet::new();
    for key in state.ids.range([SIZES, RECORDS]..[SIZES, LOG + 1]).keys() {
        sets.insert(prefix_in_size_key(&key?).and_then(IdSet::from_prefix).map_err(damaged)?);
    }
    let mut usages = IdUsages::new();
    for set in sets {
        usages.extend(set.usage(state)?.map(|usage| (set, usage)));
    }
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
    for (_, value) in &entries {
        match prefix[0] {
            HASHES => _ = derived::decode::<HashEntry>(value)?,
            RECORDS => _ = derived::decode::<IdRecord>(value)?,
            LOG => _ = derived::decode::<Option<Sequence>>(value)?,
            _ => return Err(Malformed("unknown table")),
        }
    }
    Ok((prefix, MapSize { bytes: to_u64(key.len() + value.len()), entries: to_u64(entries.len()) }))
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
        AckResult, Duration, IdHash, IdHolder, MessageOutcome, OutcomeKind, PublisherId, SubQueue,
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
        let outcome = MessageOutcome {
            kind: OutcomeKind::Acked,
            at: Timestamp(6),
            attempts: 7,
            ran_for: Some(Duration(8)),
            error: Some("e".into()),
            result: AckResult::Kept("r".into()),
        };
        let record = IdRecord {
            hash: IdHash([1; 16]),
            text: "i".to_owned(),
            publisher: PublisherId([2; 8]),
            published_at: Timestamp(3),
            holder: IdHolder { sequence: Sequence(4), size: 5, sub_queue: SubQueue::default() },
            outcome: Some(outcome),
        };
        let rest = [3, 4, 5, 0, 1, 0, 6, 7, 1, 8, 1, 1, b'e', 1, 1, b'r'];
        assert_eq!(derived::encode(&record), [&[1; 16][..], b"\x01i", &[2; 8], &rest].concat());
    }
}
