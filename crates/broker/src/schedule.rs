//! The queues that have work to do, so that the broker task never has to scan all queues.
//!
//! Queues are served round-robin. A queue that has reached a memory limit is *parked*: it is set aside, and
//! is rechecked when capacity may have been freed. The two limits are on *tracked* messages, whose delivery
//! state is kept in memory, and on *blocked* messages, which wait behind an earlier message with the same
//! ordering key. Scheduling a queue that turns out to have no work is harmless.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;

use bbq_types::{Lane, QueueId, Timestamp};

/// The minimum interval between two warnings about parked queues.
const WARNING_INTERVAL_MS: u64 = 60_000;
/// The maximum number of parked queues that are rechecked in one iteration of the broker's event loop.
/// Rechecking that many takes under 0.1 ms.
const RECHECKS_MAX: usize = 512;

/// The queues that wait for the dispatcher, for dead-lettering or for the pager.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    /// Queues to dispatch as soon as possible.
    to_dispatch: RoundRobinSet,
    /// Queues to dispatch at the next checkpoint tick.
    awaiting_tick: BTreeSet<QueueId>,
    /// Queues that their rate limit or open circuit holds back, by the time at which that ends.
    throttled: BTreeSet<(Timestamp, QueueId)>,
    /// The time of each queue in `throttled`.
    throttled_until: HashMap<QueueId, Timestamp>,
    /// Queues that cannot lease until a checkpoint has flushed the memtable.
    awaiting_checkpoint: BTreeSet<QueueId>,
    /// Queues that have used up their share of the memory for tracked messages.
    parked_at_tracked_limit: ParkedQueues,
    /// Queues that have used up their share of the memory for blocked messages.
    parked_at_blocked_limit: ParkedQueues,
    /// Queues with dead messages to move.
    to_dead_letter: RoundRobinSet,
    /// Queues that may have gained messages that can be paged out.
    pageable_changes: RoundRobinSet,
    /// The lanes with paged messages that consumers have reached.
    paged_lanes: BTreeSet<(QueueId, Lane)>,
    /// The lane that the pager served last.
    last_paged_lane: Option<(QueueId, Lane)>,
}

impl Schedule {
    /// Schedules a queue for the dispatcher, which also updates its expiry scan.
    pub(crate) fn schedule_dispatch(&mut self, queue: QueueId) {
        self.to_dispatch.insert(queue);
    }

    pub(crate) fn schedule_dispatch_after_tick(&mut self, queue: QueueId) {
        self.awaiting_tick.insert(queue);
    }

    pub(crate) fn schedule_dispatch_after_checkpoint(&mut self, queue: QueueId) {
        self.awaiting_checkpoint.insert(queue);
    }

    /// Schedules a queue for `at`, instead of any time given earlier. `None` only cancels that.
    pub(crate) fn schedule_dispatch_at(&mut self, queue: QueueId, at: Option<Timestamp>) {
        if !self.throttled.is_empty()
            && let Some(old) = self.throttled_until.remove(&queue)
        {
            self.throttled.remove(&(old, queue));
        }
        if let Some(at) = at {
            self.throttled_until.insert(queue, at);
            self.throttled.insert((at, queue));
        }
    }

    /// When [`Self::fire_timers`] next has work.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.throttled.first().map(|&(at, _)| at)
    }

    pub(crate) fn fire_timers(&mut self, now: Timestamp) {
        while let Some(&(_, queue)) = self.throttled.first().filter(|&&(at, _)| at <= now) {
            self.schedule_dispatch_at(queue, None);
            self.schedule_dispatch(queue);
        }
    }

    pub(crate) fn on_tick(&mut self) {
        self.to_dispatch.queues.extend(std::mem::take(&mut self.awaiting_tick));
    }

    pub(crate) fn on_checkpoint_done(&mut self) {
        self.to_dispatch.queues.extend(std::mem::take(&mut self.awaiting_checkpoint));
    }

    /// Removes the next queue to dispatch.
    pub(crate) fn pop_queue_to_dispatch(&mut self) -> Option<QueueId> {
        self.to_dispatch.pop_next()
    }

    pub(crate) fn pending_dispatch_count(&self) -> usize {
        self.to_dispatch.queues.len()
    }

    /// Whether any queue is scheduled for dispatch, or is parked and due for a recheck.
    pub(crate) fn has_dispatch_work(&self) -> bool {
        self.pending_dispatch_count() > 0
            || self.parked_at_tracked_limit.pending_rechecks > 0
            || self.parked_at_blocked_limit.pending_rechecks > 0
    }

    /// Parks a queue until the number of tracked messages falls. Returns whether to log a warning.
    pub(crate) fn park_at_tracked_limit(&mut self, queue: QueueId, now: Timestamp) -> bool {
        self.parked_at_tracked_limit.park(queue, now)
    }

    /// Parks a queue until the number of blocked messages falls. Returns whether to log a warning.
    pub(crate) fn park_at_blocked_limit(&mut self, queue: QueueId, now: Timestamp) -> bool {
        self.parked_at_blocked_limit.park(queue, now)
    }

    /// Records that `queue` may now have fewer tracked messages. Unparks it, and returns whether it was
    /// parked.
    pub(crate) fn on_tracked_capacity_freed(&mut self, queue: QueueId) -> bool {
        self.parked_at_tracked_limit.unpark(queue)
    }

    /// Records that the state takes less memory now, so that all parked queues are rechecked.
    pub(crate) fn on_memory_freed(&mut self) {
        self.parked_at_tracked_limit.mark_all_for_recheck();
        self.parked_at_blocked_limit.mark_all_for_recheck();
    }

    /// Rechecks some parked queues, and schedules those that have capacity again.
    pub(crate) fn schedule_parked_with_capacity(
        &mut self,
        has_tracked_capacity: impl Fn(QueueId) -> bool,
        has_blocked_capacity: impl Fn(QueueId) -> bool,
    ) {
        self.to_dispatch
            .queues
            .extend(self.parked_at_tracked_limit.unpark_with_capacity(has_tracked_capacity));
        self.to_dispatch
            .queues
            .extend(self.parked_at_blocked_limit.unpark_with_capacity(has_blocked_capacity));
    }

    /// Schedules a queue to have its dead messages moved.
    pub(crate) fn schedule_dead_lettering(&mut self, queue: QueueId) {
        self.to_dead_letter.insert(queue);
    }

    pub(crate) fn pop_queue_to_dead_letter(&mut self) -> Option<QueueId> {
        self.to_dead_letter.pop_next()
    }

    /// Records that a queue may have gained messages that can be paged out, or has been deleted.
    pub(crate) fn on_pageable_changed(&mut self, queue: QueueId) {
        self.pageable_changes.insert(queue);
    }

    pub(crate) fn pop_pageable_change(&mut self) -> Option<QueueId> {
        self.pageable_changes.pop_next()
    }

    pub(crate) fn has_pageable_changes(&self) -> bool {
        !self.pageable_changes.is_empty()
    }

    /// Asks the pager to keep a lane supplied with resident messages. It then schedules the queue again.
    pub(crate) fn schedule_page_in(&mut self, queue: QueueId, lane: Lane) {
        self.paged_lanes.insert((queue, lane));
    }

    /// Removes the first lane after the one served last, wrapping around.
    pub(crate) fn pop_paged_lane(&mut self) -> Option<(QueueId, Lane)> {
        let start = self.last_paged_lane.map_or(Bound::Unbounded, Bound::Excluded);
        let next = *self.paged_lanes.range((start, Bound::Unbounded)).next().or(self.paged_lanes.first())?;
        self.paged_lanes.remove(&next);
        self.last_paged_lane = Some(next);
        Some(next)
    }

    pub(crate) fn has_paged_lanes(&self) -> bool {
        !self.paged_lanes.is_empty()
    }

    pub(crate) fn pending_dead_lettering_count(&self) -> usize {
        self.to_dead_letter.queues.len()
    }
}

/// The queues that are parked at one limit.
#[derive(Debug, Default)]
struct ParkedQueues {
    parked: RoundRobinSet,
    /// How many parked queues have not been rechecked since capacity was last freed.
    pending_rechecks: usize,
    warned_at: Option<Timestamp>,
}

impl ParkedQueues {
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

    fn mark_all_for_recheck(&mut self) {
        self.pending_rechecks = self.parked.queues.len();
    }

    /// Rechecks the next queues, and unparks those that have capacity.
    fn unpark_with_capacity(&mut self, has_capacity: impl Fn(QueueId) -> bool) -> Vec<QueueId> {
        let count = self.pending_rechecks.min(RECHECKS_MAX);
        self.pending_rechecks -= count;
        let queues = (0..count).map_while(|_| self.parked.pop_next());
        let (unparked, still_parked): (Vec<_>, Vec<_>) = queues.partition(|&queue| has_capacity(queue));
        self.parked.queues.extend(still_parked);
        unparked
    }
}

/// A set of queues that are served in cyclic id order, so that low ids cannot starve high ones.
#[derive(Debug, Default)]
pub(crate) struct RoundRobinSet {
    queues: BTreeSet<QueueId>,
    /// The queue that was served last.
    last_served: QueueId,
}

impl RoundRobinSet {
    pub(crate) fn insert(&mut self, queue: QueueId) {
        self.queues.insert(queue);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Removes the first queue after the one served last, wrapping around.
    pub(crate) fn pop_next(&mut self) -> Option<QueueId> {
        let after = self.queues.range((Bound::Excluded(self.last_served), Bound::Unbounded)).next();
        self.last_served = after.or_else(|| self.queues.first()).copied()?;
        self.queues.remove(&self.last_served);
        Some(self.last_served)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parked_queues_are_rechecked_in_turn_and_warnings_are_rate_limited() {
        let mut queues = ParkedQueues::default();
        assert!(queues.park(QueueId(1), Timestamp(0)));
        assert!((2..=1000).all(|queue| !queues.park(QueueId(queue), Timestamp(1))));
        assert_eq!(queues.unpark_with_capacity(|_| true), [], "no capacity was freed");
        queues.mark_all_for_recheck();
        assert_eq!(queues.unpark_with_capacity(|queue| queue.0 <= 1), [QueueId(1)]);
        assert_eq!((queues.pending_rechecks, queues.parked.queues.len()), (488, 999));
        assert_eq!(queues.unpark_with_capacity(|queue| queue.0 < 514), [QueueId(513)]);
        assert_eq!((queues.pending_rechecks, queues.parked.queues.len()), (0, 998));
        assert!(queues.park(QueueId(1), Timestamp(WARNING_INTERVAL_MS)));
        assert!(queues.unpark(QueueId(1)) && !queues.unpark(QueueId(1)));
    }
}
