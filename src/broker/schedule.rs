//! The queues that have work to do, so that the broker task never has to scan all queues.
//!
//! Queues are served round-robin. A queue that has reached a memory limit is *throttled*: it is parked until
//! capacity may have been freed. Scheduling a queue that turns out to have no work is harmless.

use std::collections::BTreeSet;
use std::ops::Bound;

use bbq_types::{QueueId, Timestamp};

/// The minimum interval between two warnings about throttled queues.
const WARNING_INTERVAL_MS: u64 = 60_000;
/// The most throttled queues that one step rechecks, which takes under 0.1 ms.
const RECHECKS_MAX: usize = 512;

/// The queues that wait for the dispatcher or for dead-lettering.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    /// Queues to dispatch as soon as possible.
    ready: RoundRobin,
    /// Queues with a suspended or reserved consumer (see `dispatch::ring`), to dispatch at the next tick.
    after_tick: BTreeSet<QueueId>,
    /// Queues that cannot lease until a checkpoint has flushed the memtable.
    after_checkpoint: BTreeSet<QueueId>,
    /// Queues that have used up their share of `broker.tracked_messages_max`.
    tracked_limit: Throttled,
    /// Queues that have used up their share of `broker.blocked_messages_max`.
    blocked_limit: Throttled,
    /// Queues with dead messages to move.
    dead_letters: RoundRobin,
}

impl Schedule {
    /// Schedules a queue for the dispatcher, which also checks it for expired messages.
    pub(crate) fn dispatch(&mut self, queue: QueueId) {
        self.ready.insert(queue);
    }

    pub(crate) fn dispatch_after_tick(&mut self, queue: QueueId) {
        self.after_tick.insert(queue);
    }

    pub(crate) fn dispatch_after_checkpoint(&mut self, queue: QueueId) {
        self.after_checkpoint.insert(queue);
    }

    pub(crate) fn on_tick(&mut self) {
        self.ready.queues.extend(std::mem::take(&mut self.after_tick));
    }

    pub(crate) fn on_checkpoint_done(&mut self) {
        self.ready.queues.extend(std::mem::take(&mut self.after_checkpoint));
    }

    /// Removes the next queue to dispatch.
    pub(crate) fn next_ready(&mut self) -> Option<QueueId> {
        self.ready.next()
    }

    pub(crate) fn ready_len(&self) -> usize {
        self.ready.queues.len()
    }

    /// Whether any queue is ready, or is throttled and due for a recheck.
    pub(crate) fn has_dispatch_work(&self) -> bool {
        self.ready_len() > 0
            || self.tracked_limit.pending_rechecks > 0
            || self.blocked_limit.pending_rechecks > 0
    }

    /// Parks a queue until tracked messages are released. Returns whether to log a warning.
    pub(crate) fn throttle_tracked(&mut self, queue: QueueId, now: Timestamp) -> bool {
        self.tracked_limit.park(queue, now)
    }

    /// Parks a queue until blocked messages are released. Returns whether to log a warning.
    pub(crate) fn throttle_blocked(&mut self, queue: QueueId, now: Timestamp) -> bool {
        self.blocked_limit.park(queue, now)
    }

    /// Records that `queue` may have stopped tracking a message, which frees capacity for all queues. Unparks
    /// `queue`, and returns whether it was parked.
    pub(crate) fn on_untracked(&mut self, queue: QueueId) -> bool {
        self.tracked_limit.recheck_all();
        self.tracked_limit.unpark(queue)
    }

    /// Notes that fewer messages are blocked now.
    pub(crate) fn on_unblocked(&mut self) {
        self.blocked_limit.recheck_all();
    }

    /// Rechecks some throttled queues, and schedules those that have capacity again.
    pub(crate) fn wake_throttled(
        &mut self,
        may_track: impl Fn(QueueId) -> bool,
        may_block: impl Fn(QueueId) -> bool,
    ) {
        self.ready.queues.extend(self.tracked_limit.wake(may_track));
        self.ready.queues.extend(self.blocked_limit.wake(may_block));
    }

    /// Schedules a queue to have its dead messages moved.
    pub(crate) fn dead_letter(&mut self, queue: QueueId) {
        self.dead_letters.insert(queue);
    }

    pub(crate) fn next_dead_letter(&mut self) -> Option<QueueId> {
        self.dead_letters.next()
    }

    pub(crate) fn dead_letter_len(&self) -> usize {
        self.dead_letters.queues.len()
    }
}

/// The queues that are parked on one limit.
#[derive(Debug, Default)]
struct Throttled {
    parked: RoundRobin,
    /// How many parked queues have not been rechecked since capacity was last freed.
    pending_rechecks: usize,
    warned_at: Option<Timestamp>,
}

impl Throttled {
    /// Parks a queue. Returns whether to log a warning.
    fn park(&mut self, queue: QueueId, now: Timestamp) -> bool {
        self.parked.insert(queue);
        let should_warn = self.warned_at.is_none_or(|at| now.since(at).0 >= WARNING_INTERVAL_MS);
        if should_warn {
            self.warned_at = Some(now);
        }
        should_warn
    }

    fn unpark(&mut self, queue: QueueId) -> bool {
        self.parked.queues.remove(&queue)
    }

    fn recheck_all(&mut self) {
        self.pending_rechecks = self.parked.queues.len();
    }

    /// Rechecks the next queues, and unparks those that have capacity.
    fn wake(&mut self, has_capacity: impl Fn(QueueId) -> bool) -> Vec<QueueId> {
        let count = self.pending_rechecks.min(RECHECKS_MAX);
        self.pending_rechecks -= count;
        let queues = (0..count).map_while(|_| self.parked.next());
        let (woken, still_parked): (Vec<_>, Vec<_>) = queues.partition(|&queue| has_capacity(queue));
        self.parked.queues.extend(still_parked);
        woken
    }
}

/// A set of queues that are served in cyclic id order, so that low ids cannot starve high ones.
#[derive(Debug, Default)]
pub(crate) struct RoundRobin {
    queues: BTreeSet<QueueId>,
    /// The queue that was served last.
    last: QueueId,
}

impl RoundRobin {
    pub(crate) fn insert(&mut self, queue: QueueId) {
        self.queues.insert(queue);
    }

    /// Removes the first queue after the one served last, wrapping around.
    pub(crate) fn next(&mut self) -> Option<QueueId> {
        let after = self.queues.range((Bound::Excluded(self.last), Bound::Unbounded)).next();
        self.last = after.or_else(|| self.queues.first()).copied()?;
        self.queues.remove(&self.last);
        Some(self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttled_queues_wake_in_turn_and_warnings_are_rate_limited() {
        let mut throttled = Throttled::default();
        assert!(throttled.park(QueueId(1), Timestamp(0)));
        assert!((2..=1000).all(|queue| !throttled.park(QueueId(queue), Timestamp(1))));
        assert_eq!(throttled.wake(|_| true), [], "no capacity was freed");
        throttled.recheck_all();
        assert_eq!(throttled.wake(|queue| queue.0 <= 1), [QueueId(1)]);
        assert_eq!((throttled.pending_rechecks, throttled.parked.queues.len()), (488, 999));
        assert_eq!(throttled.wake(|queue| queue.0 < 514), [QueueId(513)]);
        assert_eq!((throttled.pending_rechecks, throttled.parked.queues.len()), (0, 998));
        assert!(throttled.park(QueueId(1), Timestamp(WARNING_INTERVAL_MS)));
        assert!(throttled.unpark(QueueId(1)) && !throttled.unpark(QueueId(1)));
    }
}
