//! Messages that were deleted before anybody got them.
//!
//! A lane knows where it begins and how many messages it has, so they stay in it until the queue passes them. Nobody gets them, and they count for
//! nothing. Each takes some 30 bytes.
//!
//! Always true: they are untracked, and what their lane has includes them.

use std::collections::BTreeMap;

use bbq_types::{Change, DeliveryState, DeliveryStatus, Priority, Sequence, SubQueue};

use super::Queue;

/// The deleted messages of one queue that are still in their lanes.
#[derive(Debug, Default, Hash)]
pub(super) struct Deleted {
    sizes: BTreeMap<(Priority, Sequence), u32>,
    pub(super) bytes: u64,
}

impl Deleted {
    pub(super) fn len(&self) -> usize {
        self.sizes.len()
    }

    pub(super) fn has(&self, priority: Priority, sequence: Sequence) -> bool {
        !self.sizes.is_empty() && self.sizes.contains_key(&(priority, sequence))
    }

    /// How many of a priority come before a message.
    pub(super) fn before(&self, priority: Priority, sequence: Sequence) -> u64 {
        if self.sizes.is_empty() {
            return 0;
        }
        self.sizes.range((priority, Sequence(0))..(priority, sequence)).count() as u64
    }

    fn from(&self, priority: Priority, first: Sequence) -> impl Iterator<Item = (Sequence, u32)> {
        let range = (priority, first)..=(priority, Sequence(u64::MAX));
        self.sizes.range(range).map(|(&(_, sequence), &size)| (sequence, size))
    }
}

impl Queue {
    /// Whether a message of that priority was deleted before anybody got it, and is still in its lane.
    #[must_use]
    pub fn is_deleted(&self, priority: Priority, sequence: Sequence) -> bool {
        self.tombstones.has(priority, sequence)
    }

    /// Such messages of a priority, from `first` on.
    pub fn deleted_from(&self, priority: Priority, first: Sequence) -> impl Iterator<Item = Sequence> {
        self.tombstones.from(priority, first).map(|(sequence, _)| sequence)
    }

    /// How many there are of all priorities.
    #[must_use]
    pub fn deleted_count(&self) -> usize {
        self.tombstones.len()
    }

    /// Their bytes.
    #[must_use]
    pub fn deleted_bytes(&self) -> u64 {
        self.tombstones.bytes
    }

    /// Deletes an untracked message. What is to be kept of it until the queue passes it.
    pub(crate) fn delete(&mut self, priority: Priority, sequence: Sequence, size: u32) -> DeliveryState {
        self.restore_deleted(priority, sequence, size);
        self.record.sub_queues.mark_tracked(sequence);
        DeliveryState::unleased(size, SubQueue::of(priority), DeliveryStatus::Deleted)
    }

    /// Takes in what a store kept of a deleted message, unless a purge went past it since.
    pub(super) fn restore_deleted(&mut self, priority: Priority, sequence: Sequence, size: u32) {
        if sequence >= self.sub_queue(priority).cursor {
            self.tombstones.sizes.insert((priority, sequence), size);
            self.tombstones.bytes += u64::from(size);
        }
    }

    /// Lets go of the deleted messages of a priority up to one, which may be one of them.
    pub(crate) fn skip_tombstones(&mut self, priority: Priority, last: Sequence) -> Vec<Change> {
        if self.tombstones.sizes.is_empty() {
            return Vec::new();
        }
        let up_to = self.tombstones.from(priority, Sequence(0)).take_while(|&(sequence, _)| sequence <= last);
        let up_to: Vec<_> = up_to.collect();
        let mut gone = Vec::with_capacity(up_to.len());
        for (sequence, size) in up_to {
            self.tombstones.sizes.remove(&(priority, sequence));
            self.tombstones.bytes -= u64::from(size);
            self.record.sub_queues.get_mut(priority).advance(sequence, size);
            gone.push(Change::Settled { queue: self.record.id, sub_queue: SubQueue::of(priority), sequence });
        }
        gone
    }

    /// In a queue with one order, the first message from one on that was not deleted.
    pub(super) fn first_not_deleted(&self, from: Sequence) -> Sequence {
        let deleted = self.deleted_from(Priority::default(), from);
        let run = deleted.zip(from.0..).take_while(|(sequence, expected)| sequence.0 == *expected);
        from.plus(run.count() as u64)
    }

    /// Lets go of all of them at once. The store does the same when it hears of the purge.
    pub(super) fn purge_deleted(&mut self) {
        self.tombstones = Deleted::default();
    }

    /// Checks what must always be true of them.
    pub(super) fn verify_deleted(&self) {
        let Deleted { sizes, bytes } = &self.tombstones;
        assert_eq!(
            *bytes,
            sizes.values().map(|&size| u64::from(size)).sum::<u64>(),
            "bytes are the sum of sizes"
        );
        for &(priority, sequence) in sizes.keys() {
            let sub_queue = self.sub_queue(priority);
            assert!(
                (sub_queue.cursor..self.record.next_sequence).contains(&sequence),
                "{sequence} is not in its lane"
            );
            assert!(self.delivery_state(sequence).is_none(), "{sequence} is deleted and tracked");
        }
        for priority in Priority::descending() {
            let count = self.deleted_from(priority, Sequence(0)).count() as u64;
            assert!(count <= self.sub_queue(priority).messages, "a lane has what was deleted in it");
        }
    }
}
