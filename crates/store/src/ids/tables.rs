//! The tree `ids`. For each queue and kind of id, it has three [`BlockMap`]s and a row with their size.
//!
//! ```text
//! prefix   | table u8 | queue u32 | kind u8 |
//!
//! table       key                                   value
//! 0 size      (a single row)                        bytes u64
//! 1 hashes    hash                                  the sequence of the newest message with the id
//! 2 records   sequence                              IdRecord
//! 3 log       time u56 | sequence u64 | tag u8      nothing, or the end of a purged range
//! ```
//!
//! The *log* lists the records in the order in which they expire: a deduplication id by its publish time, and a
//! message id by the time of its outcome. A tag above 0 stands for the messages of priority `tag - 1` that a purge has
//! removed from that sequence on. Values are encoded with postcard.

use std::collections::BTreeMap;

use bbq_types::{IdKey, IdKind, IdRecord, Priority, QueueId, Sequence, Timestamp};

use super::blocks::{self, BlockMap, Prefix, damaged};
use crate::ReadError;
use crate::encoding::{Input, Malformed, derived, to_u64};
use crate::state::StateDb;

const SIZE: u8 = 0;
const HASHES: u8 = 1;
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

/// What an [`IdSet`] holds on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdUsage {
    /// The size of its rows. sled takes about twice as much.
    pub bytes: u64,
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

    pub(super) fn size_key(self) -> Prefix {
        self.prefix(SIZE)
    }

    /// Its blocks are small, because nearly every new id rewrites one.
    pub(super) fn hashes(self, state: &StateDb) -> BlockMap<'_> {
        BlockMap { tree: &state.ids, prefix: self.prefix(HASHES), block_bytes: 1024 }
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

    pub(super) fn stored_bytes(self, state: &StateDb) -> Result<u64, ReadError> {
        state.ids.get(self.size_key())?.map_or(Ok(0), |row| Input::new(&row).u64().map_err(damaged))
    }

    /// `None` if the set has no rows.
    pub(super) fn usage(self, state: &StateDb) -> Result<Option<IdUsage>, ReadError> {
        let bytes @ 1.. = self.stored_bytes(state)? else { return Ok(None) };
        let oldest = self.log(state).first_from(0, 1)?.pop().map(|(key, _)| LogKey(key).time());
        let expires_at = match state.queue(self.queue)? {
            Some(queue) => oldest.map(|oldest| queue.id_expires_at(self.kind, oldest)),
            // Rows that were written ahead of a new queue's first checkpoint are not those of a deleted queue.
            None => (self.queue < state.applied()?.1.next_queue).then_some(Timestamp(0)),
        };
        Ok(Some(IdUsage { bytes, oldest, expires_at }))
    }
}

/// The record of the newest message with an id.
pub(crate) fn find(state: &StateDb, key: IdKey) -> Result<Option<IdRecord>, ReadError> {
    let set = IdSet::from(key);
    let Some(sequence) = set.hashes(state).get(u128::from_be_bytes(key.hash.0))? else { return Ok(None) };
    let record = set.record(state, derived::decode(&sequence).map_err(damaged)?)?;
    Ok(record.filter(|record| record.hash == key.hash))
}

pub(crate) fn load_usages(state: &StateDb) -> Result<IdUsages, ReadError> {
    let mut usages = IdUsages::new();
    for key in state.ids.range([SIZE]..[SIZE + 1]).keys() {
        let prefix = Prefix::try_from(&*key?).map_err(|_| Malformed("the key has the wrong length"));
        let set = prefix.and_then(IdSet::from_prefix).map_err(damaged)?;
        usages.extend(set.usage(state)?.map(|usage| (set, usage)));
    }
    Ok(usages)
}

/// Decodes a row, and returns its set and what it adds to the set's size. A row of sizes counts negatively.
pub(crate) fn check_row(key: &[u8], value: &[u8]) -> Result<(IdSet, u64), Malformed> {
    if let Ok(prefix @ [SIZE, ..]) = Prefix::try_from(key) {
        return Ok((IdSet::from_prefix(prefix)?, Input::new(value).u64()?.wrapping_neg()));
    }
    let (prefix, _, entries) = blocks::decode(key, value)?;
    for (_, value) in &entries {
        match prefix[0] {
            HASHES => _ = derived::decode::<Sequence>(value)?,
            RECORDS => _ = derived::decode::<IdRecord>(value)?,
            LOG => _ = derived::decode::<Option<Sequence>>(value)?,
            _ => return Err(Malformed("unknown table")),
        }
    }
    Ok((IdSet::from_prefix(prefix)?, to_u64(key.len() + value.len())))
}

/// Reads every row, and fails if one is malformed, or if a set's rows don't add up to its size.
pub(crate) fn verify(state: &StateDb) -> Result<(), ReadError> {
    let mut differences = BTreeMap::<IdSet, u64>::new();
    for row in &state.ids {
        let (key, value) = row?;
        let (set, bytes) = check_row(&key, &value).map_err(damaged)?;
        let difference = differences.entry(set).or_default();
        *difference = difference.wrapping_add(bytes);
    }
    match differences.into_iter().find(|&(_, difference)| difference != 0) {
        Some((set, _)) => {
            Err(ReadError::Damaged(format!("ids of queue {}: rows are missing or modified", set.queue.0)))
        }
        None => Ok(()),
    }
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
