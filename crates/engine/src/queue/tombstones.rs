//! Deleting a message from the middle of a sub-queue.
//!
//! Invariant: a tombstone lies between its sub-queue's cursor and the queue's next sequence.

use bbq_types::{DeliveryState, DeliveryStatus, Priority, Sequence, SubQueue};

use super::indexes::Tombstones;
use super::state::Queue;
use crate::outcome::SettledMessage;

impl Queue {
    /// Whether the message has a tombstone.
    #[must_use]
    pub fn is_deleted(&self, priority: Priority, sequence: Sequence) -> bool {
        self.tombstones.contains(priority, sequence)
    }

    /// The tombstones of `priority`, starting at `first`.
    pub fn deleted_from(&self, priority: Priority, first: Sequence) -> impl Iterator<Item = Sequence> {
        self.tombstones.iter_from(priority, first).map(|(sequence, _)| sequence)
    }

    /// The last tombstone of `priority`.
    #[must_use]
    pub fn last_deleted(&self, priority: Priority) -> Option<Sequence> {
        let range = (priority, Sequence(0))..=(priority, Sequence(u64::MAX));
        self.tombstones.sizes.range(range).next_back().map(|(&(_, sequence), _)| sequence)
    }

    /// The number of tombstones.
    #[must_use]
    pub fn deleted_count(&self) -> usize {
        self.tombstones.len()
    }

    /// The total size of the messages with a tombstone.
    #[must_use]
    pub fn deleted_bytes(&self) -> u64 {
        self.tombstones.bytes
    }

    /// Deletes an untracked message and returns its tombstone for the store.
    pub(crate) fn delete(&mut self, priority: Priority, sequence: Sequence, size: u32) -> DeliveryState {
        self.insert_tombstone(priority, sequence, size);
        self.uncount_held_back(sequence);
        self.record.sub_queues.raise_high_water_mark(sequence);
        DeliveryState::unleased(size, SubQueue::of(priority), DeliveryStatus::Deleted)
    }

    /// Adds a tombstone, unless a purge has already moved the cursor past it.
    pub(super) fn insert_tombstone(&mut self, priority: Priority, sequence: Sequence, size: u32) {
        if sequence >= self.sub_queue(priority).cursor {
            self.tombstones.sizes.insert((priority, sequence), size);
            self.tombstones.bytes += u64::from(size);
        }
    }

    /// Advances the cursor past the tombstones of `priority` up to and including `last`.
    pub(crate) fn skip_tombstones(&mut self, priority: Priority, last: Sequence) -> Vec<SettledMessage> {
        if self.tombstones.sizes.is_empty() {
            return Vec::new();
        }
        let skipped =
            self.tombstones.iter_from(priority, Sequence(0)).take_while(|&(sequence, _)| sequence <= last);
        let skipped: Vec<_> = skipped.collect();
        let mut settled = Vec::with_capacity(skipped.len());
        for (sequence, size) in skipped {
            self.tombstones.sizes.remove(&(priority, sequence));
            self.tombstones.bytes -= u64::from(size);
            self.record.sub_queues.get_mut(priority).advance_cursor(sequence, size);
            let queue = self.record.id;
            let sub_queue = SubQueue::of(priority);
            settled.push(SettledMessage { queue, sub_queue, sequence });
        }
        settled
    }

    /// The first message at or after `from` without a tombstone. Only valid in a FIFO queue.
    pub(super) fn first_not_deleted(&self, from: Sequence) -> Sequence {
        let deleted = self.deleted_from(Priority::default(), from);
        let consecutive_tombstones =
            deleted.zip(from.0..).take_while(|(sequence, expected)| sequence.0 == *expected);
        from.plus(consecutive_tombstones.count() as u64)
    }

    /// Discards all tombstones. The store does the same when it sees [`Change::Purged`](bbq_types::Change::Purged).
    pub(super) fn clear_tombstones(&mut self) {
        self.tombstones = Tombstones::default();
    }

    pub(super) fn verify_tombstones(&self) {
        let Tombstones { sizes, bytes } = &self.tombstones;
        assert_eq!(
            *bytes,
            sizes.values().map(|&size| u64::from(size)).sum::<u64>(),
            "wrong tombstone size total"
        );
        for &(priority, sequence) in sizes.keys() {
            let sub_queue = self.sub_queue(priority);
            assert!(
                (sub_queue.cursor..self.record.next_sequence).contains(&sequence),
                "tombstone {sequence} is outside its sub-queue"
            );
            assert!(self.delivery_state(sequence).is_none(), "{sequence} is deleted and tracked");
        }
        for priority in Priority::descending() {
            let count = self.deleted_from(priority, Sequence(0)).count() as u64;
            assert!(count <= self.sub_queue(priority).messages, "more tombstones than untracked messages");
        }
    }
}
