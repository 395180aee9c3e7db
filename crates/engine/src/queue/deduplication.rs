//! The deduplication ids of one queue.
//!
//! A duplicate is confirmed with the sequence of the original, which is only honest if the original is still
//! there or was dealt with. So an id is *forgotten* when its message is deleted without an ack, and by a
//! purge. A forgotten id stays in memory until its window ends; the queue's record lists its sequence.
//!
//! Invariants:
//! - `entries` is sorted by sequence, and therefore by time, so ids expire from the front.
//! - `sequence_by_id` maps each id to the latest message in `entries` that has it.

use std::collections::{HashMap, VecDeque};
use std::hash::{Hash, Hasher};

use bbq_types::{DeduplicationId, Duration, Sequence, SequenceSet, Timestamp};

use super::Queue;

/// The maximum number of ranges in a record's `forgotten_ids`, which bounds the queue's row in the store. At
/// the limit, an id that would need a range of its own stays in force.
const FORGOTTEN_RANGES_MAX: usize = 1024;

/// The deduplication ids that one queue retains. Each id takes 60 to 120 bytes, depending on how full the two
/// collections are.
#[derive(Debug, Default)]
pub(crate) struct DeduplicationIds {
    sequence_by_id: HashMap<DeduplicationId, Sequence>,
    /// The sequence, publish time and id of each message that has an id.
    entries: VecDeque<(Sequence, Timestamp, DeduplicationId)>,
    /// The time under which this queue is listed in the engine's `prune_schedule`.
    pub(crate) prune_at: Option<Timestamp>,
}

impl DeduplicationIds {
    /// The message with the oldest id.
    pub(crate) fn oldest_sequence(&self) -> Option<Sequence> {
        self.entries.front().map(|&(sequence, ..)| sequence)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn insert(&mut self, sequence: Sequence, at: Timestamp, id: DeduplicationId) {
        self.sequence_by_id.insert(id, sequence);
        self.entries.push_back((sequence, at, id));
    }

    /// The message that has `id`, unless the id has expired.
    pub(crate) fn find(&self, id: DeduplicationId, window: Duration, now: Timestamp) -> Option<Sequence> {
        let &sequence = self.sequence_by_id.get(&id)?;
        self.entries.get(self.index_of(sequence)?).filter(|(_, at, _)| at.after(window) > now)?;
        Some(sequence)
    }

    /// The position of a message in `entries`, if it has an id.
    fn index_of(&self, sequence: Sequence) -> Option<usize> {
        self.entries.binary_search_by_key(&sequence, |&(sequence, ..)| sequence).ok()
    }

    /// When the oldest id expires.
    pub(crate) fn next_expiry(&self, window: Duration) -> Option<Timestamp> {
        self.entries.front().map(|&(_, at, _)| at.after(window))
    }

    /// Removes up to `limit` expired ids and returns how many it removed.
    pub(crate) fn prune(&mut self, window: Duration, now: Timestamp, limit: usize) -> usize {
        let mut count = 0;
        while count < limit && self.next_expiry(window).is_some_and(|at| at <= now) {
            let Some((sequence, _, id)) = self.entries.pop_front() else { break };
            // A later message may have reused the id after it expired.
            if self.sequence_by_id.get(&id) == Some(&sequence) {
                self.sequence_by_id.remove(&id);
            }
            count += 1;
        }
        // Release memory after a burst.
        if count > 0 && self.entries.len() <= self.entries.capacity() / 3 {
            self.entries.shrink_to(self.entries.len() * 3 / 2);
            self.sequence_by_id.shrink_to(self.entries.len() * 3 / 2);
        }
        count
    }

    /// Panics if an invariant is broken or a sequence is outside `from..next`.
    pub(crate) fn verify(&self, from: Sequence, next: Sequence) {
        assert!(self.sequence_by_id.len() <= self.entries.len(), "more ids than entries");
        assert_eq!(self.prune_at.is_some(), !self.entries.is_empty(), "`prune_at` is out of date");
        for (id, sequence) in &self.sequence_by_id {
            let index = self.entries.binary_search_by_key(sequence, |&(sequence, ..)| sequence);
            let found = index.is_ok_and(|index| self.entries[index].2 == *id);
            assert!(found, "the id of {sequence} is missing from `entries`");
        }
        let in_range = self.entries.iter().all(|(sequence, ..)| (from..next).contains(sequence));
        assert!(in_range, "an id belongs to a pruned or unassigned sequence");
        let mut pairs = self.entries.iter().zip(self.entries.iter().skip(1));
        assert!(pairs.all(|(a, b)| a.0 < b.0 && a.1 <= b.1), "ids are out of order");
    }
}

impl Queue {
    /// The message that makes another one with `id` a duplicate.
    pub(crate) fn find_original(&self, id: DeduplicationId, now: Timestamp) -> Option<Sequence> {
        let sequence = self.deduplication.find(id, self.settings().deduplication_window, now)?;
        // A purge in steps forgets the ids first, and a message may be leased before its step comes.
        let exists = || self.tracked.contains_key(&sequence) || self.is_blocked(sequence);
        (!self.record.forgotten_ids.contains(sequence) || exists()).then_some(sequence)
    }

    /// Forgets the id of a message that is deleted without having been processed, if it has one.
    pub(crate) fn forget_id_of(&mut self, sequence: Sequence) {
        let Some(index) = self.deduplication.index_of(sequence) else { return };
        // Including the preceding messages without an id lets the range join its neighbour.
        let previous = index.checked_sub(1).and_then(|index| self.deduplication.entries.get(index));
        let range = previous.map_or(sequence, |&(previous, ..)| previous.next())..sequence.next();
        let forgotten = &mut self.record.forgotten_ids;
        if forgotten.ranges().len() < FORGOTTEN_RANGES_MAX || forgotten.touches(&range) {
            forgotten.insert(range);
        }
    }

    /// Forgets all ids except those of leased messages, which survive a purge.
    pub(crate) fn forget_unleased_ids(&mut self) {
        let Some(mut start) = self.deduplication.oldest_sequence() else { return };
        let mut forgotten = SequenceSet::default();
        for (&sequence, state) in self.tracked.range(start..) {
            if state.lease().is_some()
                && self.deduplication.index_of(sequence).is_some()
                && forgotten.ranges().len() + 1 < FORGOTTEN_RANGES_MAX
            {
                forgotten.insert(start..sequence);
                start = sequence.next();
            }
        }
        forgotten.insert(start..self.record.next_sequence);
        self.record.forgotten_ids = forgotten;
    }

    /// Records that the ids of the messages before `first` have been pruned.
    pub(crate) fn set_deduplication_start(&mut self, first: Sequence) {
        self.record.deduplication_start = first;
        while self.record.forgotten_ids.ranges().next().is_some_and(|(_, end)| end <= first) {
            self.record.forgotten_ids.pop_first_range();
        }
    }
}

impl Hash for DeduplicationIds {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.entries.hash(state);
    }
}
