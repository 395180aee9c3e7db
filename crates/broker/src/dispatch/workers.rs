//! Throttles the workers of a queue that only fail, so that they don't use up the attempts of good messages.
//!
//! A *worker* is the process behind one or more consumers (see [`WorkerId`]). If it fails [`FAILURES_MIN`] times
//! in a row while another worker is healthy, it is *throttled*: it leaves the retries to the healthy ones. If those
//! were different messages, it is also *paced*: it gets one message per pause. A stream that lets a lease expire
//! is paced too, because it may be dead. A success ends all that, and so does enough time without a failure.
//! This state is local to the leader.
//!
//! Invariants:
//! - Failures throttle nobody unless a healthy worker is present. If all fail, the messages may be at fault.
//! - A throttled worker accepts any message after at most [`PAUSE_MAX`] plus [`RETRY_WAIT`].

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bbq_engine::EndedLease;
use bbq_types::{LeaseOwnerId, Millis, Sequence, Timestamp, WorkerId};

/// The failures in a row from which a worker is not healthy. With more, it could use three attempts of a message.
const FAILURES_MIN: u32 = 2;
const PAUSE_MIN: Millis = Millis(10);
/// Also the pause after an expired lease. Both HTTP/2 and HTTP/3 detect a dead peer within this time.
pub(super) const PAUSE_MAX: Millis = Millis::seconds(11);
/// Pacing lasts until the next message has had the time to fail like the last one, and this much longer.
const PACING_MARGIN: Millis = Millis::seconds(5);
/// The most time that pacing allows for that failure. A worker that fails more slowly takes few messages anyway.
const TIME_TO_FAIL_MAX: Millis = Millis::seconds(60);
/// How long after its pause a throttled worker leaves the failures of throttled workers to the healthy ones.
const RETRY_WAIT: Millis = Millis::seconds(30);
/// How long a polling worker that holds nothing counts as present between two calls.
const POLL_GAP: Millis = Millis::seconds(1);
/// How long a worker without a consumer is remembered at most.
const ABSENCE_MAX: Millis = Millis::seconds(15 * 60);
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
    /// The workers that have a streak, by its `forget_at`.
    streaks: BTreeSet<(Timestamp, WorkerId)>,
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
    streak: Option<Streak>,
    /// When its last Receive call or lease ended. `None` if it has never polled.
    polled_at: Option<Timestamp>,
    changed_at: Timestamp,
}

/// A worker's recent failures since its last success.
#[derive(Clone, Copy, Debug)]
struct Streak {
    failures: u32,
    last_message: Sequence,
    forget_at: Timestamp,
}

impl Worker {
    /// Until when the worker can be expected to take messages. `None` unless it is healthy.
    fn healthy_until(&self) -> Option<Timestamp> {
        if self.streak.is_some_and(|streak| streak.failures >= FAILURES_MIN) {
            None
        } else if self.consumers.is_empty() {
            Some(self.polled_at?.after(if self.received > 0 { ABSENCE_MAX } else { POLL_GAP }))
        } else {
            Some(Timestamp(u64::MAX))
        }
    }

    /// Whether anything is lost if the worker is forgotten while it has no consumer.
    fn is_worth_keeping(&self, now: Timestamp) -> bool {
        (self.streak.is_some() || self.received > 0) && now < self.changed_at.after(ABSENCE_MAX)
    }
}

#[derive(Clone, Copy, Debug)]
struct Throttle {
    cause: Cause,
    /// The length of the current pause.
    pause: Millis,
    /// No pause lasts beyond this time.
    paced_until: Timestamp,
    /// The end of the current pause.
    until: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Failures,
    ExpiredLease,
}

impl Throttle {
    /// A throttle that does not pace its worker yet.
    fn new(cause: Cause, pause: Millis, now: Timestamp) -> Self {
        Self { cause, pause, paced_until: now, until: now }
    }

    /// Starts a pause after `failure`, and paces the worker until it could have failed again.
    fn paced_after(self, failure: &EndedLease, now: Timestamp) -> Self {
        let until = self.until.max(now.after(self.pause));
        let paced_until = until.after(failure.held_for.min(TIME_TO_FAIL_MAX)).after(PACING_MARGIN);
        Self { until, paced_until, ..self }
    }

    /// Starts the pause after a delivery, which is twice as long as the last.
    fn after_delivery(self, now: Timestamp) -> Self {
        let pause = Millis(2 * self.pause.0).min(PAUSE_MAX);
        Self { pause, until: now.after(pause).min(self.paced_until), ..self }
    }
}

impl Workers {
    /// Advances the time, and forgets the failures that are too old to say anything about their workers.
    pub(super) fn set_time(&mut self, now: Timestamp) {
        self.now = self.now.max(now);
        while let Some(&(_, id)) = self.streaks.first().filter(|&&(at, _)| at <= self.now) {
            self.forget_failures(id);
        }
    }

    pub(super) fn on_join(&mut self, id: WorkerId, consumer: LeaseOwnerId) {
        self.sweep();
        self.update(id, |worker| _ = worker.consumers.insert(consumer));
        self.on_alive(id);
    }

    /// Records that a worker has connected or sent a heartbeat, so it is not dead.
    pub(super) fn on_alive(&mut self, id: WorkerId) {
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
        if let Some(throttle) = self.pacing(id) {
            self.set_throttle(id, Some(throttle.after_delivery(self.now)));
        }
    }

    /// Makes a worker healthy again, as after a success.
    pub(super) fn forget_failures(&mut self, id: WorkerId) {
        if self.by_id.get(&id).is_some_and(|worker| worker.streak.is_some()) {
            self.update(id, |worker| worker.streak = None);
        }
        self.set_throttle(id, None);
    }

    /// Records a nack, a processing timeout, or the expiry of a lease from a Receive call.
    pub(super) fn on_failure(&mut self, id: WorkerId, failure: &EndedLease) {
        let streak = self.by_id.get(&id).and_then(|worker| worker.streak);
        let failures = streak.map_or(1, |streak| streak.failures.saturating_add(1));
        let last_message = failure.receipt.sequence;
        let mut throttle = match self.pacing(id) {
            Some(throttle) => Throttle { cause: Cause::Failures, ..throttle },
            None => Throttle::new(Cause::Failures, PAUSE_MIN, self.now),
        };
        // If the same message fails again, that may be its own fault, and other messages need not wait.
        if streak.is_some_and(|streak| streak.last_message != last_message) {
            throttle = throttle.paced_after(failure, self.now);
        }
        let forget_at = throttle.paced_until.after(RETRY_WAIT);
        self.update(id, |worker| worker.streak = Some(Streak { failures, last_message, forget_at }));
        self.set_throttle(id, (failures >= FAILURES_MIN && self.has_healthy()).then_some(throttle));
    }

    /// Records that a stream has let its lease on a message expire.
    pub(super) fn on_expiry(&mut self, id: WorkerId, expired: &EndedLease) {
        let sequence = expired.receipt.sequence;
        let mut throttle =
            Throttle::new(Cause::ExpiredLease, PAUSE_MAX, self.now).paced_after(expired, self.now);
        // Leases that expire one after the other don't prolong the pause.
        if let Some(current) = self.pacing(id).filter(|current| current.cause == Cause::ExpiredLease) {
            throttle.until = current.until;
        }
        let forget_at = throttle.paced_until.after(RETRY_WAIT);
        let streak = Streak { failures: FAILURES_MIN, last_message: sequence, forget_at };
        self.update(id, |worker| worker.streak = Some(streak));
        self.set_throttle(id, Some(throttle));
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

    /// The worker's throttle, if that still paces it.
    fn pacing(&self, id: WorkerId) -> Option<Throttle> {
        self.throttles.get(&id).copied().filter(|throttle| self.now < throttle.paced_until)
    }

    pub(super) fn is_paced(&self, id: WorkerId, now: Timestamp) -> bool {
        self.throttles.get(&id).is_some_and(|throttle| now < throttle.paced_until)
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

    /// Changes a worker, and keeps `healthy` and `streaks` in step.
    fn update(&mut self, id: WorkerId, change: impl FnOnce(&mut Worker)) {
        let worker = self.by_id.entry(id).or_default();
        let before = worker.healthy_until();
        if let Some(streak) = worker.streak {
            self.streaks.remove(&(streak.forget_at, id));
        }
        change(worker);
        self.streaks.extend(worker.streak.map(|streak| (streak.forget_at, id)));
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
            self.forget_failures(id);
            if let Some(until) = self.by_id.remove(&id).and_then(|worker| worker.healthy_until()) {
                self.healthy.remove(&(until, id));
            }
        }
        self.sweep_at = 2 * self.by_id.len() + 8;
    }
}

#[cfg(test)]
pub(super) mod tests {
    use bbq_engine::LeaseEnd;
    use bbq_types::{Attempt, Epoch, QueueId, Receipt};

    use super::*;

    pub(crate) fn ended_lease(consumer: u64, sequence: u64, end: LeaseEnd) -> EndedLease {
        EndedLease {
            receipt: Receipt {
                queue: QueueId(0),
                sequence: Sequence(sequence),
                attempt: Attempt(1),
                epoch: Epoch(1),
            },
            lease_owner: LeaseOwnerId(consumer),
            receiver: None,
            end,
            size: 1,
            held_for: Millis(1),
            was_in_crash: false,
        }
    }

    #[test]
    fn workers_that_come_and_go_do_not_grow_the_table() {
        let mut workers = Workers::default();
        workers.on_join(WorkerId::of("healthy"), LeaseOwnerId(0));
        for number in 1..20_000 {
            let id = WorkerId::of(number);
            workers.on_join(id, LeaseOwnerId(number));
            workers.on_leave(id, LeaseOwnerId(number), Some(3));
            for sequence in 0..number % 3 {
                workers.on_failure(id, &ended_lease(number, sequence, LeaseEnd::Failed));
            }
        }
        let sizes = [
            workers.by_id.len(),
            workers.healthy.len(),
            workers.throttles.len(),
            workers.timers.len(),
            workers.streaks.len(),
        ];
        assert!(sizes.iter().all(|&size| size <= 3 * ABSENT_MAX), "{sizes:?}");
    }
}
