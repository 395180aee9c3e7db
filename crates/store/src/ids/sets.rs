//! The sets that the index is divided into, their sizes, and the positions in their logs.
//!
//! The memtable, the store's events and its owner use these without reading the disk. [`tables`](super::tables)
//! maps a set to its rows.

use std::collections::BTreeMap;

use bbq_types::{ExpiryKey, IdKey, IdKind, Priority, QueueId, Sequence, Timestamp};

/// The ids of one kind in one queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdSet {
    pub queue: QueueId,
    pub kind: IdKind,
}

impl IdSet {
    /// The sets of all kinds.
    #[must_use]
    pub fn of_queue(queue: QueueId) -> [Self; 3] {
        IdKind::ALL.map(|kind| Self { queue, kind })
    }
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
    /// The size of its outcomes for the budget, including those that have expired and are not removed yet.
    pub outcome_bytes: u64,
    /// The first entry of its log.
    pub oldest: Option<LogKey>,
    /// When a checkpoint next has something to remove.
    pub expires_at: Option<Timestamp>,
}

/// The sets that have rows.
pub type IdUsages = BTreeMap<IdSet, IdUsage>;

/// A position in the order of outcomes. Its text form is a page token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogKey(pub u128);

impl From<LogKey> for ExpiryKey {
    fn from(key: LogKey) -> Self {
        Self { at: key.time(), sequence: key.sequence() }
    }
}

impl LogKey {
    /// After every outcome.
    pub const END: Self = Self(u128::MAX);

    /// The position of the outcome of message `sequence`, which has finished at `at`.
    #[must_use]
    pub fn new(at: Timestamp, sequence: Sequence) -> Self {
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
