//! A queue's rate limit and circuit breaker: their settings, their state, and the rules that change it.
//!
//! Both states are part of the queue's record, so neither a restart nor a new leader grants a fresh burst or
//! closes a circuit. All arithmetic is on integers, so every replica computes the same.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::Sequence;
use crate::time::{Millis, Timestamp};

const NANOS_PER_MILLI: u128 = 1_000_000;

/// A limit on the rate of deliveries, enforced by the generic cell rate algorithm (ITU-T I.371, annex A).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RateLimit {
    /// The deliveries per `period`: 1 to [`Self::MESSAGES_MAX`].
    pub messages: u32,
    /// 1 s to 30 days.
    pub period: Millis,
    /// The deliveries that are allowed at once after an idle time: 1 to [`Self::MESSAGES_MAX`].
    pub burst: u32,
}

/// When the next delivery would be due if all were evenly spaced, in nanoseconds of the engine's clock. The
/// algorithm calls this the theoretical arrival time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ArrivalTime(pub u64);

impl ArrivalTime {
    /// Whether every limit treats this state like none at all, from `now` on.
    #[must_use]
    pub fn has_passed(self, now: Timestamp) -> bool {
        u128::from(self.0) + nanos(Timestamp(RateLimit::LATENESS_MAX.0)) < nanos(now)
    }

    fn saturating_from(nanos: u128) -> Self {
        Self(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

impl RateLimit {
    /// The largest `messages` and `burst`.
    pub const MESSAGES_MAX: u32 = 1_000_000;
    /// The longest time in which a burst may be earned back. It keeps an [`ArrivalTime`] within its range.
    pub const REFILL_MAX: Millis = Millis::seconds(365 * 24 * 60 * 60);
    /// A delivery that is late by at most this much does not delay the following ones. Otherwise every late
    /// timer would lower the rate.
    pub const LATENESS_MAX: Millis = Millis(50);

    /// The time per delivery, in nanoseconds.
    fn interval(self) -> u128 {
        (u128::from(self.period.0) * NANOS_PER_MILLI).div_ceil(self.messages.max(1).into()).max(1)
    }

    /// How far ahead of even spacing the deliveries may be, in nanoseconds.
    fn tolerance(self) -> u128 {
        self.interval() * u128::from(self.burst.saturating_sub(1))
    }

    /// The time in which a whole burst is earned back.
    #[must_use]
    pub fn refill_time(self) -> Millis {
        Millis(u64::try_from(self.interval() * u128::from(self.burst) / NANOS_PER_MILLI).unwrap_or(u64::MAX))
    }

    /// `arrival` in nanoseconds, or `now` if the queue has been idle.
    fn caught_up(arrival: ArrivalTime, now: Timestamp) -> u128 {
        if arrival.has_passed(now) { nanos(now) } else { arrival.0.into() }
    }

    /// The number of deliveries that are allowed at `now`.
    #[must_use]
    pub fn allowance(self, arrival: ArrivalTime, now: Timestamp) -> u64 {
        let headroom = (nanos(now) + self.tolerance()).checked_sub(Self::caught_up(arrival, now));
        headroom.map_or(0, |headroom| u64::try_from(headroom / self.interval() + 1).unwrap_or(u64::MAX))
    }

    /// The state after `count` deliveries at `now`.
    #[must_use]
    pub fn after(self, arrival: ArrivalTime, now: Timestamp, count: u64) -> ArrivalTime {
        ArrivalTime::saturating_from(Self::caught_up(arrival, now) + self.interval() * u128::from(count))
    }

    /// The earliest time at which a delivery is allowed.
    #[must_use]
    pub fn next_allowed_at(self, arrival: ArrivalTime) -> Timestamp {
        let at = u128::from(arrival.0).saturating_sub(self.tolerance()).div_ceil(NANOS_PER_MILLI);
        Timestamp(u64::try_from(at).unwrap_or(u64::MAX))
    }

    /// Carries a state over from another limit, so that the next delivery waits one interval at most.
    #[must_use]
    pub fn adopt(self, arrival: ArrivalTime, now: Timestamp) -> ArrivalTime {
        arrival.min(ArrivalTime::saturating_from(nanos(now) + self.tolerance() + self.interval()))
    }
}

fn nanos(at: Timestamp) -> u128 {
    u128::from(at.0) * NANOS_PER_MILLI
}

/// Formats as, for example, `5 per 1s`.
impl fmt::Display for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} per {}", self.messages, self.period)
    }
}

/// The settings of a circuit breaker (Nygard, *Release It!*, "Stability Patterns").
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CircuitBreaker {
    /// The number of different messages that must fail in a row: 1 to [`Self::FAILURES_MAX`].
    pub failures: u32,
    /// The longest pause between a failed probe and the next one.
    pub max_probe_interval: Millis,
    /// The longest outage in which no message becomes a dead letter.
    pub max_open: Millis,
}

impl CircuitBreaker {
    /// The largest `failures`.
    pub const FAILURES_MAX: u32 = 10_000;
    /// The pause before the first probe, unless `max_probe_interval` is shorter.
    pub const FIRST_PAUSE: Millis = Millis(100);
    const PROBE_TIMEOUT_MIN: Millis = Millis::seconds(5);

    /// A breaker with the default times.
    #[must_use]
    pub fn new(failures: u32) -> Self {
        Self { failures, max_probe_interval: Millis::seconds(1), max_open: Millis::seconds(60 * 60) }
    }

    /// How long the circuit waits for the result of a probe before it sends another.
    #[must_use]
    pub fn probe_timeout(self) -> Millis {
        self.max_probe_interval.max(Self::PROBE_TIMEOUT_MIN)
    }

    /// The end of a pause that starts at `now`. It is as long as the circuit has been open, so pauses double.
    fn pause_end(self, opened_at: Timestamp, now: Timestamp) -> Timestamp {
        now.after(now.since(opened_at).max(Self::FIRST_PAUSE).min(self.max_probe_interval))
    }
}

/// The effect that a circuit breaker has at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CircuitState {
    /// Messages are delivered as usual.
    Closed,
    /// Nothing is delivered until the next probe is due. Failures use no attempts.
    Open,
    /// A probe has been delivered, and has not failed yet. Failures use no attempts.
    HalfOpen,
    /// The circuit was open for `max_open`, and the breaker is off until a message is acked.
    TimedOut,
}

/// The state of a circuit breaker.
///
/// An outage and bad messages look alike until another message succeeds. So only a success, or `max_open`
/// without one, lets a message use its last attempt, whether or not the circuit has opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Circuit {
    /// The failures since the last ack that count towards opening.
    pub failures: u32,
    /// The time of the last of those, or else of the first other failure since the last ack.
    pub failing_since: Option<Timestamp>,
    /// The latest start of an attempt that was acked. The time of the ack would prove nothing, because a job can
    /// finish after an outage has begun.
    pub succeeded_at: Timestamp,
    /// How long the last acked attempt took.
    pub succeeded_in: Millis,
    /// Whether the last acked message had failed before.
    pub has_retry_succeeded: bool,
    /// When a probe last closed the circuit.
    pub closed_at: Timestamp,
    pub open: Option<OpenCircuit>,
}

/// The part of a [`Circuit`] that exists from its opening until it closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OpenCircuit {
    pub opened_at: Timestamp,
    /// The latest probe, until it fails.
    pub probe: Option<Sequence>,
    /// The end of the current pause.
    pub next_probe_at: Timestamp,
}

impl OpenCircuit {
    /// A circuit that opens at `now`.
    #[must_use]
    pub fn at(breaker: CircuitBreaker, now: Timestamp) -> Self {
        Self { opened_at: now, probe: None, next_probe_at: breaker.pause_end(now, now) }
    }
}

/// An attempt that has ended, as a circuit breaker sees it.
#[derive(Clone, Copy, Debug)]
pub struct EndedAttempt {
    pub sequence: Sequence,
    pub started_at: Timestamp,
    /// When the message last failed. That is after `started_at` if this attempt's lease had lapsed.
    pub previous_failure_at: Option<Timestamp>,
    /// Whether the message becomes a dead letter if this attempt fails and counts.
    pub is_last: bool,
    /// Whether an earlier attempt did not count.
    pub has_uncounted: bool,
}

/// The cost of a failure to its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCost {
    /// It uses an attempt.
    Attempt,
    /// It uses no attempt, and the retry waits at least this long.
    Wait(Millis),
}

impl FailureCost {
    /// The failure uses no attempt, and is retried as usual.
    pub const NOTHING: Self = Self::Wait(Millis(0));
}

impl Circuit {
    #[must_use]
    pub fn state(&self, breaker: CircuitBreaker, now: Timestamp) -> CircuitState {
        match self.open {
            None => CircuitState::Closed,
            Some(open) if now >= open.opened_at.after(breaker.max_open) => CircuitState::TimedOut,
            Some(open) if open.probe.is_some() => CircuitState::HalfOpen,
            Some(_) => CircuitState::Open,
        }
    }

    /// Records a lease. Unless the circuit is closed, it is a probe.
    pub fn on_lease(&mut self, breaker: CircuitBreaker, sequence: Sequence, now: Timestamp) {
        if let Some(open) = &mut self.open {
            // A probe that is snoozed or given back says nothing about the outage, so the shortest pause follows.
            open.next_probe_at = breaker.pause_end(now, now);
            open.probe = Some(sequence);
        }
    }

    /// Records a nack, an expired lease or a processing timeout.
    pub fn on_failure(
        &mut self,
        breaker: CircuitBreaker,
        attempt: EndedAttempt,
        now: Timestamp,
    ) -> FailureCost {
        if self.state(breaker, now) == CircuitState::TimedOut {
            return FailureCost::Attempt;
        }
        if let Some(open) = &mut self.open {
            if open.probe.take_if(|probe| *probe == attempt.sequence).is_some() {
                open.next_probe_at = breaker.pause_end(open.opened_at, now);
            }
            return FailureCost::NOTHING;
        }
        // The attempt began before the last outage was over.
        if attempt.started_at < self.closed_at {
            return FailureCost::NOTHING;
        }

        // Retries don't count towards opening, or the same bad messages would open the circuit again and again.
        // After a retry has succeeded they count once each, because failing again may then be a second outage.
        let has_another_succeeded = attempt.previous_failure_at.is_some_and(|at| at < self.succeeded_at);
        if attempt.previous_failure_at.is_none() || self.has_retry_succeeded && has_another_succeeded {
            self.failures += 1;
            self.failing_since = Some(now);
        }
        if self.failures >= breaker.failures {
            self.open = Some(OpenCircuit::at(breaker, now));
            return FailureCost::NOTHING;
        }

        // The first failure of an outage follows a success too, so the last attempt is repeated at least once.
        let is_message_at_fault = has_another_succeeded && attempt.has_uncounted;
        let failing_for = now.since(*self.failing_since.get_or_insert(now));
        if !attempt.is_last || is_message_at_fault || failing_for >= breaker.max_open {
            return FailureCost::Attempt;
        }
        // The backoff no longer grows, because it follows the counted attempts. This wait takes its place.
        let backoff = Millis(failing_for.0 / 4).max(CircuitBreaker::FIRST_PAUSE);
        // Another job must be able to start and succeed before the repeat, or that could never count.
        let two_jobs = Millis(self.succeeded_in.0.saturating_mul(2)).min(breaker.max_open);
        FailureCost::Wait(backoff.max(two_jobs))
    }

    /// Records an ack.
    pub fn on_ack(&mut self, breaker: CircuitBreaker, attempt: EndedAttempt, now: Timestamp) {
        if let Some(open) = self.open
            && self.state(breaker, now) != CircuitState::TimedOut
        {
            // An attempt that began before the circuit opened says nothing about the outage.
            if attempt.started_at <= open.opened_at {
                return;
            }
            self.closed_at = now;
        }
        *self = Self {
            succeeded_at: self.succeeded_at.max(attempt.started_at),
            succeeded_in: now.since(attempt.started_at),
            has_retry_succeeded: attempt.previous_failure_at.is_some_and(|at| at <= attempt.started_at),
            closed_at: self.closed_at,
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000_000;

    /// The times of the deliveries to a consumer that asks at each of `times`, and takes all that it may.
    fn deliveries(limit: RateLimit, times: impl Iterator<Item = u64>) -> Vec<u64> {
        let mut arrival = ArrivalTime::default();
        let mut delivered = Vec::new();
        for time in times {
            let now = Timestamp(START + time);
            let count = limit.allowance(arrival, now);
            assert_eq!(count > 0, limit.next_allowed_at(arrival) <= now);
            if count > 0 {
                arrival = limit.after(arrival, now, count);
                delivered.extend((0..count).map(|_| time));
            }
        }
        delivered
    }

    fn per_second(messages: u32, burst: u32) -> RateLimit {
        RateLimit { messages, period: Millis::seconds(1), burst }
    }

    #[test]
    fn deliveries_are_evenly_spaced_after_the_burst() {
        assert_eq!(deliveries(per_second(5, 1), 0..1000), [0, 200, 400, 600, 800]);
        assert_eq!(deliveries(per_second(5, 3), 0..500), [0, 0, 0, 200, 400]);
    }

    #[test]
    fn an_idle_time_earns_no_more_than_the_burst() {
        assert_eq!(deliveries(per_second(5, 2), [0, 60_000].into_iter()), [0, 0, 60_000, 60_000]);
    }

    #[test]
    fn late_timers_do_not_lower_the_rate() {
        assert_eq!(deliveries(per_second(100, 1), (0..=63_000).step_by(7)).len(), 6301);
        assert_eq!(deliveries(per_second(30_000, 1), 0..=1000).len(), 30_000);
    }

    #[test]
    fn a_raised_limit_does_not_wait_for_the_old_one() {
        let hourly = RateLimit { period: Millis::seconds(3600), ..per_second(1, 1) };
        let now = Timestamp(START);
        let arrival = per_second(10, 1).adopt(hourly.after(ArrivalTime::default(), now, 1), now);
        assert_eq!(per_second(10, 1).next_allowed_at(arrival), Timestamp(START + 100));
    }

    /// A breaker of three failures, driven one millisecond at a time.
    #[derive(Default)]
    struct Rig {
        circuit: Circuit,
        now: u64,
        /// Whether every attempt is the last, as with a `max_attempts` of 1.
        is_last: bool,
        failed_at: std::collections::HashMap<u64, Timestamp>,
    }

    impl Rig {
        fn start(&mut self, message: u64) -> EndedAttempt {
            self.now += 1;
            let sequence = Sequence(message);
            let started_at = Timestamp(self.now);
            self.circuit.on_lease(CircuitBreaker::new(3), sequence, started_at);
            let previous_failure_at = self.failed_at.get(&message).copied();
            let has_uncounted = previous_failure_at.is_some();
            EndedAttempt { sequence, started_at, previous_failure_at, is_last: self.is_last, has_uncounted }
        }

        /// Fails each message in turn, and returns which failures were excused.
        fn fail<const N: usize>(&mut self, messages: [u64; N]) -> [bool; N] {
            messages.map(|message| {
                let attempt = self.start(message);
                self.failed_at.insert(message, attempt.started_at);
                self.circuit.on_failure(CircuitBreaker::new(3), attempt, attempt.started_at)
                    != FailureCost::Attempt
            })
        }

        fn ack(&mut self, message: u64) {
            let attempt = self.start(message);
            self.circuit.on_ack(CircuitBreaker::new(3), attempt, attempt.started_at);
        }

        fn state(&self) -> CircuitState {
            self.circuit.state(CircuitBreaker::new(3), Timestamp(self.now))
        }
    }

    #[test]
    fn only_different_messages_without_an_ack_between_them_open_the_circuit() {
        let mut rig = Rig::default();
        assert_eq!(rig.fail([1, 1, 1, 2, 2]), [false; 5]);
        rig.ack(2);
        assert_eq!(rig.fail([1, 1, 3, 4, 5]), [false, false, false, true, true]);
        assert_eq!(rig.state(), CircuitState::Open);
        rig.start(6);
        assert_eq!(rig.state(), CircuitState::HalfOpen);
    }

    #[test]
    fn only_a_probe_that_fails_is_followed_by_a_long_pause() {
        let mut rig = Rig::default();
        rig.fail([1, 2, 3]);
        rig.now += 60_000;
        let pause = |rig: &Rig| rig.circuit.open.unwrap().next_probe_at.since(Timestamp(rig.now));
        rig.start(4);
        assert_eq!(pause(&rig), CircuitBreaker::FIRST_PAUSE);
        rig.fail([5]);
        assert_eq!(pause(&rig), Millis::seconds(1));
    }

    #[test]
    fn messages_that_fail_again_after_a_new_one_succeeded_use_their_attempts() {
        let mut rig = Rig::default();
        rig.fail([1, 2, 3, 4]);
        rig.ack(5);
        assert_eq!(rig.fail([1, 2, 3, 4, 1, 2, 3, 4]), [false; 8]);
    }

    #[test]
    fn a_second_outage_opens_the_circuit_although_its_messages_have_failed_before() {
        let mut rig = Rig::default();
        rig.fail([1, 2, 3, 4]);
        rig.ack(4);
        assert_eq!(rig.fail([1, 2, 3]), [false, false, true]);
    }

    #[test]
    fn an_attempt_that_spans_a_change_of_the_circuit_neither_closes_it_nor_counts() {
        let mut rig = Rig::default();
        let breaker = CircuitBreaker::new(3);
        let succeeds = rig.start(8);
        let fails = rig.start(9);
        rig.fail([1, 2, 3]);
        rig.circuit.on_ack(breaker, succeeds, Timestamp(rig.now));
        assert_eq!(rig.state(), CircuitState::Open);
        rig.ack(4);
        assert_eq!(rig.circuit.on_failure(breaker, fails, Timestamp(rig.now)), FailureCost::NOTHING);
    }

    #[test]
    fn the_last_attempt_is_used_only_once_a_later_attempt_has_succeeded() {
        let mut rig = Rig { is_last: true, ..Rig::default() };
        let earlier = rig.start(8);
        assert_eq!(rig.fail([1, 1]), [true; 2]);
        rig.circuit.on_ack(CircuitBreaker::new(3), earlier, Timestamp(rig.now));
        assert_eq!(rig.fail([1]), [true]);
        rig.ack(9);
        assert_eq!(rig.fail([1]), [false]);
    }

    #[test]
    fn a_lone_message_uses_its_last_attempt_after_max_open_and_the_next_is_protected_again() {
        let mut rig = Rig { is_last: true, ..Rig::default() };
        rig.fail([1]);
        rig.now += CircuitBreaker::new(3).max_open.0;
        assert_eq!(rig.fail([1, 2, 2]), [false, true, true]);
    }

    #[test]
    fn the_pauses_between_probes_double_up_to_the_limit() {
        let mut rig = Rig::default();
        rig.fail([1, 2, 3]);
        let pauses = [4, 5, 6, 7, 8, 9].map(|message| {
            let pause = rig.circuit.open.unwrap().next_probe_at.0 - rig.now;
            rig.now += pause - 1;
            rig.fail([message]);
            pause
        });
        assert_eq!(pauses, [100, 100, 200, 400, 800, 1000]);
    }

    #[test]
    fn after_max_open_failures_count_until_the_next_ack() {
        let mut rig = Rig::default();
        rig.fail([1, 2, 3]);
        rig.now += CircuitBreaker::new(3).max_open.0;
        assert_eq!((rig.fail([4, 5, 6, 7]), rig.state()), ([false; 4], CircuitState::TimedOut));
        rig.ack(8);
        assert_eq!(rig.fail([9, 10, 11]), [false, false, true]);
    }
}
