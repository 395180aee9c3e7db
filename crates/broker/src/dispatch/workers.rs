//! Throttles the workers of a queue that only fail, so that they don't use up the attempts of good messages.
//!
//! A *worker* is the process behind one or more consumers (see [`WorkerId`]). A *throttled* worker gets one
//! message per pause, and its first success ends that. It is throttled if it fails [`FAILURES_MIN`] times in a
//! row while another worker is healthy, or if its stream lets a lease expire, because then it may be dead.
//! This state is local to the leader.
//!
//! Invariants:
//! - Failures throttle nobody unless a healthy worker is present. If all fail, the messages may be at fault.
//! - A throttled worker accepts any message after at most [`PAUSE_MAX`] plus [`RETRY_WAIT`].

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bbq_types::{Duration, LeaseOwnerId, Sequence, Timestamp, WorkerId};

/// The failures in a row from which a worker is not healthy. With more, it could use three attempts of a message.
const FAILURES_MIN: u32 = 2;
const PAUSE_MIN: Duration = Duration(10);
/// Also the pause after an expired lease. Both HTTP/2 and HTTP/3 detect a dead peer within this time.
pub(super) const PAUSE_MAX: Duration = Duration::seconds(11);
/// How long after its pause a throttled worker leaves the failures of throttled workers to the healthy ones.
const RETRY_WAIT: Duration = Duration::seconds(30);
/// How long a polling worker that holds nothing counts as present between two calls.
const POLL_GAP: Duration = Duration::seconds(1);
/// How long a worker without a consumer is remembered at most.
const ABSENCE_MAX: Duration = Duration::seconds(15 * 60);
/// The most workers without a consumer that are kept when the table is swept.
const ABSENT_MAX: usize = 1024;
/// The most expired leases that are remembered in case a late ack arrives.
const EXPIRED_MAX: usize = 4096;

/// The health of one queue's workers.
#[derive(Debug, Default)]
pub(super) struct Workers {
    by_id: HashMap<WorkerId, Worker>,
    /// The healthy workers, by the time until which they count as present.
    healthy: BTreeSet<(Timestamp, WorkerId)>,
    throttles: BTreeMap<WorkerId, Throttle>,
    /// When each throttled worker next accepts more.
    timers: BTreeSet<(Timestamp, WorkerId)>,
    /// The messages whose leases expired, with the workers that held them.
    expired: BTreeMap<Sequence, WorkerId>,
    /// The consumers that may have regained credit, until the ring takes them.
    woken: Vec<LeaseOwnerId>,
    /// The size of `by_id` at which absent workers are swept out.
    sweep_at: usize,
    now: Timestamp,
}

#[derive(Debug, Default)]
struct Worker {
    consumers: BTreeSet<LeaseOwnerId>,
    /// The leases that it holds from Receive calls.
    received: u32,
    /// Its failures since its last success.
    failures: u32,
    /// When its last Receive call or lease ended. `None` if it has never polled.
    polled_at: Option<Timestamp>,
    changed_at: Timestamp,
}

impl Worker {
    /// Until when the worker can be expected to take messages. `None` unless it is healthy.
    fn healthy_until(&self) -> Option<Timestamp> {
        if self.failures >= FAILURES_MIN {
            None
        } else if self.consumers.is_empty() {
            Some(self.polled_at?.after(if self.received > 0 { ABSENCE_MAX } else { POLL_GAP }))
        } else {
            Some(Timestamp(u64::MAX))
        }
    }

    /// Whether anything is lost if the worker is forgotten while it has no consumer.
    fn is_worth_keeping(&self, now: Timestamp) -> bool {
        (self.failures > 0 || self.received > 0) && now < self.changed_at.after(ABSENCE_MAX)
    }
}

#[derive(Clone, Copy, Debug)]
struct Throttle {
    cause: Cause,
    since: Timestamp,
    /// The end of the current pause.
    until: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Failures,
    ExpiredLease,
}

impl Throttle {
    /// Starts the next pause. It is as long as the throttle has lasted, so pauses double.
    fn paused_at(self, now: Timestamp) -> Self {
        Self { until: self.until.max(now.after(now.since(self.since).clamp(PAUSE_MIN, PAUSE_MAX))), ..self }
    }
}

impl Workers {
    pub(super) fn set_time(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
    }

    pub(super) fn on_join(&mut self, id: WorkerId, consumer: LeaseOwnerId) {
        self.sweep();
        self.update(id, |worker| _ = worker.consumers.insert(consumer));
        // A worker that connects is not dead.
        if self.throttles.get(&id).is_some_and(|throttle| throttle.cause == Cause::ExpiredLease) {
            self.set_throttle(id, None);
        }
    }

    /// Records that a consumer has left. `received` is how many messages it got, if it was a Receive call.
    pub(super) fn on_leave(&mut self, id: WorkerId, consumer: LeaseOwnerId, received: Option<u32>) {
        let now = self.now;
        self.update(id, |worker| {
            worker.consumers.remove(&consumer);
            if let Some(received) = received {
                worker.received = worker.received.saturating_add(received);
                worker.polled_at = Some(now);
            }
        });
    }

    /// Records that a lease from a Receive call has ended, in whatever way.
    pub(super) fn on_received_lease_ended(&mut self, id: WorkerId) {
        let now = self.now;
        self.update(id, |worker| {
            worker.received = worker.received.saturating_sub(1);
            worker.polled_at = Some(now);
        });
    }

    pub(super) fn on_delivery(&mut self, id: WorkerId) {
        if let Some(throttle) = self.throttles.get(&id) {
            self.set_throttle(id, Some(throttle.paused_at(self.now)));
        }
    }

    pub(super) fn on_success(&mut self, id: WorkerId) {
        if self.by_id.get(&id).is_some_and(|worker| worker.failures > 0) {
            self.update(id, |worker| worker.failures = 0);
        }
        self.set_throttle(id, None);
    }

    /// Records a nack, a processing timeout, or the expiry of a lease from a Receive call.
    pub(super) fn on_failure(&mut self, id: WorkerId) {
        self.update(id, |worker| worker.failures = worker.failures.saturating_add(1));
        let is_failing = self.by_id.get(&id).is_some_and(|worker| worker.failures >= FAILURES_MIN);
        let throttle = (is_failing && self.has_healthy()).then(|| {
            let since = self.throttles.get(&id).map_or(self.now, |throttle| throttle.since);
            Throttle { cause: Cause::Failures, since, until: self.now }.paused_at(self.now)
        });
        self.set_throttle(id, throttle);
    }

    /// Records that a stream has let its lease on a message expire.
    pub(super) fn on_expiry(&mut self, id: WorkerId, sequence: Sequence) {
        self.update(id, |worker| worker.failures = worker.failures.max(FAILURES_MIN));
        // Leases that expire one after the other don't prolong the pause.
        if self.throttles.get(&id).is_none_or(|throttle| throttle.cause != Cause::ExpiredLease) {
            let until = self.now.after(PAUSE_MAX);
            self.set_throttle(id, Some(Throttle { cause: Cause::ExpiredLease, since: self.now, until }));
        }
        self.expired.insert(sequence, id);
        if self.expired.len() > EXPIRED_MAX {
            self.expired.pop_first();
        }
    }

    /// Forgets the expired lease on a message, and returns the worker that held it.
    pub(super) fn take_expired(&mut self, sequence: Sequence) -> Option<WorkerId> {
        self.expired.remove(&sequence)
    }

    /// The end of the worker's pause, which may have passed. `None` unless it is throttled.
    pub(super) fn throttled_until(&self, id: WorkerId) -> Option<Timestamp> {
        self.throttles.get(&id).map(|throttle| throttle.until)
    }

    pub(super) fn is_paused(&self, id: WorkerId) -> bool {
        self.throttled_until(id).is_some_and(|until| self.now < until)
    }

    /// Whether the worker leaves a message that a throttled worker has failed to the healthy ones.
    pub(super) fn leaves_retries(&self, id: WorkerId) -> bool {
        self.throttled_until(id).is_some_and(|until| self.now < until.after(RETRY_WAIT)) && self.has_healthy()
    }

    /// When a throttled worker next accepts more than it does now.
    pub(super) fn next_step(&self, id: WorkerId) -> Option<Timestamp> {
        let until = self.throttled_until(id)?;
        [until, until.after(RETRY_WAIT)].into_iter().find(|&at| self.now < at)
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        let &(timer, _) = self.timers.first()?;
        let last_healthy_gone_at = self.healthy.last().map(|&(at, _)| at).filter(|&at| self.now < at);
        Some(last_healthy_gone_at.map_or(timer, |at| at.min(timer)))
    }

    /// Ends the pauses that are over, and the throttles for failures if no healthy worker is left.
    pub(super) fn fire_timers(&mut self) {
        while let Some(&(at, id)) = self.timers.first().filter(|&&(at, _)| at <= self.now) {
            self.timers.remove(&(at, id));
            self.timers.extend(self.next_step(id).map(|at| (at, id)));
            self.wake(id);
        }
        if !self.has_healthy() {
            let failing = self.throttles.iter().filter(|(_, throttle)| throttle.cause == Cause::Failures);
            for id in failing.map(|(&id, _)| id).collect::<Vec<_>>() {
                self.set_throttle(id, None);
            }
        }
    }

    /// Takes the consumers that may have regained credit.
    pub(super) fn take_woken(&mut self) -> Vec<LeaseOwnerId> {
        std::mem::take(&mut self.woken)
    }

    /// Whether the table is needed although the queue has no consumers, as between two Receive calls.
    pub(super) fn is_worth_keeping(&self) -> bool {
        self.by_id.values().any(|worker| worker.is_worth_keeping(self.now))
    }

    fn has_healthy(&self) -> bool {
        self.healthy.last().is_some_and(|&(until, _)| self.now < until)
    }

    /// Changes a worker, and keeps `healthy` in step.
    fn update(&mut self, id: WorkerId, change: impl FnOnce(&mut Worker)) {
        let worker = self.by_id.entry(id).or_default();
        let before = worker.healthy_until();
        change(worker);
        worker.changed_at = self.now;
        let after = worker.healthy_until();
        if before != after {
            if let Some(until) = before {
                self.healthy.remove(&(until, id));
            }
            self.healthy.extend(after.map(|until| (until, id)));
        }
    }

    /// Replaces a worker's throttle, and keeps `timers` in step.
    fn set_throttle(&mut self, id: WorkerId, throttle: Option<Throttle>) {
        let old = self.throttles.remove(&id);
        if let Some(old) = old {
            self.timers.remove(&(old.until, id));
            self.timers.remove(&(old.until.after(RETRY_WAIT), id));
        }
        if let Some(throttle) = throttle {
            self.throttles.insert(id, throttle);
            self.timers.insert((throttle.until, id));
        } else if old.is_some() {
            self.wake(id);
            if self.throttles.is_empty() {
                self.expired.clear();
            }
        }
    }

    fn wake(&mut self, id: WorkerId) {
        self.woken.extend(self.by_id.get(&id).into_iter().flat_map(|worker| &worker.consumers));
    }

    /// Forgets absent workers each time the table has doubled, which bounds it at constant amortized cost.
    fn sweep(&mut self) {
        if self.by_id.len() < self.sweep_at {
            return;
        }
        let now = self.now;
        let mut absent: Vec<_> =
            self.by_id.iter().filter(|(_, worker)| worker.consumers.is_empty()).collect();
        absent.sort_unstable_by_key(|&(&id, worker)| (std::cmp::Reverse(worker.changed_at), id));
        let is_kept = |rank, worker: &Worker| {
            rank < ABSENT_MAX && (worker.is_worth_keeping(now) || worker.healthy_until() > Some(now))
        };
        let forgotten = absent.into_iter().enumerate().filter(|&(rank, (_, worker))| !is_kept(rank, worker));
        for id in forgotten.map(|(_, (&id, _))| id).collect::<Vec<_>>() {
            self.set_throttle(id, None);
            if let Some(until) = self.by_id.remove(&id).and_then(|worker| worker.healthy_until()) {
                self.healthy.remove(&(until, id));
            }
        }
        self.sweep_at = 2 * self.by_id.len() + 8;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_that_come_and_go_do_not_grow_the_table() {
        let mut workers = Workers::default();
        workers.on_join(WorkerId::of("healthy"), LeaseOwnerId(0));
        for number in 1..20_000 {
            let id = WorkerId::of(number);
            workers.on_join(id, LeaseOwnerId(number));
            workers.on_leave(id, LeaseOwnerId(number), Some(3));
            (0..number % 3).for_each(|_| workers.on_failure(id));
        }
        let sizes =
            [workers.by_id.len(), workers.healthy.len(), workers.throttles.len(), workers.timers.len()];
        assert!(sizes.iter().all(|&size| size <= 3 * ABSENT_MAX), "{sizes:?}");
    }
}
