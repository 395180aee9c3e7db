//! The indexes of messages without a resident delivery state: those that are paged out, blocked behind
//! their ordering key, or deleted while untracked.
//!
//! The rules and invariants are in `pages`, `ordering` and `tombstones`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};

use bbq_types::{LaneKind, OrderingKey, PageId, PageKind, PageRecord, Priority, Sequence};

use super::age::{self, AgeKey};
use crate::boxed_map::BoxedMap;

/// The pages of a queue.
#[derive(Debug, Default)]
pub(super) struct Pages {
    pub(super) records: BoxedMap<PageId, PageRecord>,
    /// The oldest entries of each page.
    pub(super) by_age: BTreeSet<AgeKey>,
    /// See [`PageRecord::is_small`].
    pub(super) small: BTreeSet<(PageKind, PageId)>,
    pub(super) totals: PagedTotals,
}

impl Pages {
    pub(super) fn insert(&mut self, page: PageRecord) {
        self.by_age.extend(age::keys_of_page(&page));
        if page.is_small {
            self.small.insert((page.kind(), page.id));
        }
        let [ready, delayed] = self.totals.counters_of(&page);
        *ready += page.ready_count();
        *delayed += page.delayed_count();
        self.totals.bytes += page.bytes;
        self.totals.pages_with_receipts += u64::from(page.has_receipts);
        self.records.insert(page.id, page);
    }

    pub(super) fn remove(&mut self, id: PageId) -> Option<PageRecord> {
        let page = self.records.remove(&id)?;
        for key in age::keys_of_page(&page) {
            self.by_age.remove(&key);
        }
        self.small.remove(&(page.kind(), id));
        let [ready, delayed] = self.totals.counters_of(&page);
        *ready -= page.ready_count();
        *delayed -= page.delayed_count();
        self.totals.bytes -= page.bytes;
        self.totals.pages_with_receipts -= u64::from(page.has_receipts);
        Some(page)
    }
}

impl Hash for Pages {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.records.hash(state);
    }
}

/// The paged messages of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PagedTotals {
    pub ready: u64,
    pub scheduled: u64,
    pub retrying: u64,
    pub dead: u64,
    /// The total size of the messages.
    pub bytes: u64,
    /// The number of pages with [`PageRecord::has_receipts`].
    pub pages_with_receipts: u64,
}

impl PagedTotals {
    /// The totals that count the ready entries of `page`, and its delayed ones.
    fn counters_of(&mut self, page: &PageRecord) -> [&mut u64; 2] {
        [
            if page.lane == LaneKind::Dead { &mut self.dead } else { &mut self.ready },
            if page.is_retry { &mut self.retrying } else { &mut self.scheduled },
        ]
    }
}

/// The index of a `BY_KEY` queue. Takes about 100 bytes per blocked message and 200 per key.
#[derive(Debug, Default)]
pub(super) struct OrderingKeys {
    pub(super) groups: BTreeMap<OrderingKey, KeyGroup>,
    /// The key and size of each blocked message.
    pub(super) blocked: BTreeMap<Sequence, (OrderingKey, u32)>,
    pub(super) blocked_bytes: u64,
    /// The blocked messages that have become the head of their key, and can be delivered.
    pub(super) blocked_heads: BTreeSet<Sequence>,
}

impl OrderingKeys {
    pub(crate) fn blocked_bytes(&self) -> u64 {
        self.blocked_bytes
    }

    pub(crate) fn blocked_count(&self) -> u64 {
        self.blocked.len() as u64
    }

    pub(crate) fn blocked_head_count(&self) -> u64 {
        self.blocked_heads.len() as u64
    }
}

impl Hash for OrderingKeys {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // The other fields are derived from this one and the tracked messages.
        self.blocked.hash(state);
    }
}

/// The tracked and blocked messages of one key, excluding dead ones.
#[derive(Debug, Default)]
pub(super) struct KeyGroup {
    /// Leased, ready or delayed messages, sorted. Usually only a few.
    pub(super) tracked: Vec<Sequence>,
    pub(super) blocked: VecDeque<Sequence>,
    /// How many of the tracked messages are leased.
    pub(super) leased: u32,
    pub(super) head: Option<Sequence>,
}

impl KeyGroup {
    pub(super) fn is_empty(&self) -> bool {
        self.tracked.is_empty() && self.blocked.is_empty()
    }

    pub(super) fn tracked_before(&self, sequence: Sequence) -> &[Sequence] {
        &self.tracked[..self.tracked.partition_point(|&other| other < sequence)]
    }
}

/// The messages that were deleted while untracked. Each takes about 30 bytes.
///
/// A sub-queue is only a cursor and counters, so a message cannot be removed from its middle. The deleted
/// message stays in the sub-queue's counters until the cursor passes it. Its *tombstone* keeps it from being
/// delivered or counted in the depth.
#[derive(Debug, Default, Hash)]
pub(super) struct Tombstones {
    pub(super) sizes: BTreeMap<(Priority, Sequence), u32>,
    pub(super) bytes: u64,
}

impl Tombstones {
    pub(super) fn len(&self) -> usize {
        self.sizes.len()
    }

    pub(super) fn contains(&self, priority: Priority, sequence: Sequence) -> bool {
        !self.sizes.is_empty() && self.sizes.contains_key(&(priority, sequence))
    }

    /// The number of tombstones of `priority` before `sequence`.
    pub(super) fn count_before(&self, priority: Priority, sequence: Sequence) -> u64 {
        if self.sizes.is_empty() {
            return 0;
        }
        self.sizes.range((priority, Sequence(0))..(priority, sequence)).count() as u64
    }

    pub(super) fn iter_from(
        &self,
        priority: Priority,
        first: Sequence,
    ) -> impl Iterator<Item = (Sequence, u32)> {
        let range = (priority, first)..=(priority, Sequence(u64::MAX));
        self.sizes.range(range).map(|(&(_, sequence), &size)| (sequence, size))
    }
}
