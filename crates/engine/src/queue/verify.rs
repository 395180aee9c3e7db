//! Checks all invariants of a single queue. It rebuilds each set and compares it with the one that was kept.

use std::collections::BTreeSet;

use bbq_types::LaneRecord;

use super::{Queue, TrackedSet, key};

impl Queue {
    /// Checks every invariant of the queue; costs as much as is in flight in it. Panics if one does not hold.
    pub(crate) fn verify(&self) {
        let next = self.record.next_sequence;
        for (priority, lane) in self.record.lanes.descending() {
            let LaneRecord { frontier, messages, bytes } = lane;
            assert!(frontier.0 >= 1 && frontier <= next, "the frontier {frontier} is not in 1..={next}");
            assert!(messages <= next.0 - frontier.0, "{messages} messages from {frontier} to {next}");
            assert!(messages > 0 || bytes == 0, "no message of {priority:?}, but bytes of it");
        }
        let places = [
            (&self.returned, TrackedSet::Returned),
            (&self.delayed, TrackedSet::Delayed),
            (&self.dead, TrackedSet::Dead),
            (&self.leased, TrackedSet::Leased),
        ];
        for (set, place) in places {
            let tracked = self.tracked.iter().filter(|(_, track)| TrackedSet::of(track) == place);
            let expected: BTreeSet<_> = tracked
                .filter(|_| place != TrackedSet::Leased || self.is_ordered())
                .filter(|&(&sequence, track)| {
                    place != TrackedSet::Returned || self.is_head(sequence, track.key)
                })
                .map(|(&sequence, track)| key(sequence, track))
                .collect();
            assert!(*set == expected, "the set {place:?} is not what is in that state");
        }
        self.remembered.verify(self.record.remembered_from, next);
        let bytes = self.tracked.values().map(|track| u64::from(track.size)).sum::<u64>();
        assert_eq!(self.tracked_bytes, bytes, "bytes are the sum of sizes");
        for (&sequence, track) in &self.tracked {
            assert!(
                sequence.0 >= 1 && !self.is_untracked(track.lane, sequence),
                "{sequence} is tracked and untracked"
            );
            assert!(track.attempt.0 >= 1 || track.lease().is_none(), "a lease of {sequence} is no attempt");
            assert!(track.uncounted <= track.attempt.0, "{sequence} has more attempts uncounted than it had");
            let lasting = !self.at_most_once() || track.attempt.0 == 0;
            assert!(lasting, "{sequence} should have been gone when it was leased");
        }
        self.verify_deleted();
        self.verify_order();
        self.verify_keys();
    }
}
