//! Checks all invariants of a single queue. It rebuilds each set and compares it with the one that was kept.

use std::collections::BTreeSet;

use bbq_types::SubQueueRecord;

use super::{Queue, TrackedSet, key};

impl Queue {
    /// Checks every invariant of the queue; costs as much as is in flight in it. Panics if one does not hold.
    pub(crate) fn verify(&self) {
        let next = self.record.next_sequence;
        for (priority, sub_queue) in self.record.sub_queues.descending() {
            let SubQueueRecord { cursor, messages, bytes } = sub_queue;
            assert!(cursor.0 >= 1 && cursor <= next, "the frontier {cursor} is not in 1..={next}");
            assert!(messages <= next.0 - cursor.0, "{messages} messages from {cursor} to {next}");
            assert!(messages > 0 || bytes == 0, "no message of {priority:?}, but bytes of it");
        }
        let places = [
            (&self.requeued, TrackedSet::Requeued),
            (&self.delayed, TrackedSet::Delayed),
            (&self.dead, TrackedSet::Dead),
            (&self.leased, TrackedSet::Leased),
        ];
        for (set, place) in places {
            let tracked =
                self.tracked.iter().filter(|(_, delivery_state)| TrackedSet::of(delivery_state) == place);
            let expected: BTreeSet<_> = tracked
                .filter(|_| place != TrackedSet::Leased || self.is_ordered())
                .filter(|&(&sequence, delivery_state)| {
                    place != TrackedSet::Requeued || self.is_head(sequence, delivery_state.key)
                })
                .map(|(&sequence, delivery_state)| key(sequence, delivery_state))
                .collect();
            assert!(*set == expected, "the set {place:?} is not what is in that state");
        }
        self.deduplication.verify(self.record.deduplication_start, next);
        let bytes = self.tracked.values().map(|delivery_state| u64::from(delivery_state.size)).sum::<u64>();
        assert_eq!(self.tracked_bytes, bytes, "bytes are the sum of sizes");
        for (&sequence, delivery_state) in &self.tracked {
            assert!(
                sequence.0 >= 1 && !self.is_untracked(delivery_state.sub_queue, sequence),
                "{sequence} is tracked and untracked"
            );
            assert!(
                delivery_state.attempt.0 >= 1 || delivery_state.lease().is_none(),
                "a lease of {sequence} is no attempt"
            );
            assert!(
                delivery_state.uncounted <= delivery_state.attempt.0,
                "{sequence} has more attempts uncounted than it had"
            );
            let lasting = !self.at_most_once() || delivery_state.attempt.0 == 0;
            assert!(lasting, "{sequence} should have been gone when it was leased");
        }
        self.verify_deleted();
        self.verify_order();
        self.verify_keys();
    }
}
