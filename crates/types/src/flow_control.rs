//! A queue's rate limit and circuit breaker: their settings, their state, and the rules that change it.
//!
//! Both states are part of the queue's record, so neither a restart nor a new leader grants a fresh burst or
//! closes a circuit. All arithmetic is on integers, so every replica computes the same.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Attempt, Duration, Sequence, Timestamp};

const NANOS_PER_MILLI: u128 = 1_000_000;

/// A limit on the rate of deliveries, enforced by the generic cell rate algorithm (ITU-T I.371, annex A).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RateLimit {
    /// The deliveries per `period`: 1 to [`Self::MESSAGES_MAX`].
    pub messages: u32,
    /// 1 s to 30 days.
    pub period: Duration,
    /// The deliveries that are allowed at once after an idle time: 1 to [`Self::MESSAGES_MAX`].
    pub burst: u32,
}

/// When the next delivery would be due if all were evenly spaced, in nanoseconds of the engine's clock. The
/// algorithm calls this the theoretical arrival time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ArrivalTime(pub u64);

impl ArrivalTime {
    fn saturating_from(nanos: u128) -> Self {
        Self(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

impl RateLimit {
    /// The largest `messages` and `burst`.
    pub const MESSAGES_MAX: u32 = 1_000_000;
    /// The longest time in which a burst may be earned back. It keeps an [`ArrivalTime`] within its range.
    pub const REFILL_MAX: Duration = Duration::seconds(365 * 24 * 60 * 60);
    /// A delivery that is late by at most this much does not delay the following ones. Otherwise every late
    /// timer would lower the rate.
    pub const LATENESS_MAX: Duration = Duration(50);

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
    pub fn refill_time(self) -> Duration {
        Duration(
            u64::try_from(self.interval() * u128::from(self.burst) / NANOS_PER_MILLI).unwrap_or(u64::MAX),
        )
    }

    /// `arrival` in nanoseconds, or `now` if the queue has been idle.
    fn caught_up(arrival: ArrivalTime, now: Timestamp) -> u128 {
        let is_idle = u128::from(arrival.0) + nanos(Timestamp(Self::LATENESS_MAX.0)) < nanos(now);
        if is_idle { nanos(now) } else { arrival.0.into() }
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

/// The settings of a circuit breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CircuitBreaker {
    /// The number of different messages that must fail in a row: 1 to [`Self::FAILURES_MAX`].
    pub failures: u32,
    /// The longest time from one probe to the next.
    pub max_probe_interval: Duration,
    /// How long the circuit stays open at most.
    pub max_open: Duration,
}

impl CircuitBreaker {
    /// The largest `failures`.
    pub const FAILURES_MAX: u32 = 10_000;
    /// The circuit waits this fraction of the time that it has been open between two probes. A brief fault or
    /// a short run of bad messages thus costs little time, and a long outage few calls.
    const PROBES_PER_OPEN_TIME: u64 = 100;

    /// The longest pause after a probe with a message that was never tried. The next one may be the good one
    /// behind a long run of bad messages.
    const UNTRIED_PAUSE_MAX: Duration = Duration(10);

    /// A breaker with the default times.
    #[must_use]
    pub fn new(failures: u32) -> Self {
        Self { failures, max_probe_interval: Duration::seconds(1), max_open: Duration::seconds(60 * 60) }
    }
}

/// The effect that a circuit breaker has at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CircuitState {
    Closed,
    /// Only probes are delivered, and failures use no attempts.
    Open,
    /// The circuit was open for `max_open`, and has no effect until a message is acked.
    TimedOut,
}

/// The state of a circuit breaker.
///
/// An outage and a run of bad messages look alike until other messages succeed. One success proves little,
/// because a job may not need the service that is down. So new messages must succeed more often than they fail,
/// by the breaker's `failures`. Then a message that fails again is taken to be bad: its failure counts, and does
/// not open the circuit. That ends when a retry succeeds, which shows that failing is not the messages' fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Circuit {
    /// The number of different messages that have failed since the last ack. Zero while the circuit is open.
    pub failures: u32,
    /// When the first of them failed.
    pub first_failure_at: Timestamp,
    /// By how many the recent successes of new messages exceed their failures: 0 to twice the breaker's
    /// `failures`. It starts again when a new message opens the circuit, or a retry succeeds.
    pub successes: u32,
    /// When an ack last closed the circuit.
    pub closed_at: Timestamp,
    pub open: Option<OpenCircuit>,
}

/// The part of a [`Circuit`] that exists from its opening to the next ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OpenCircuit {
    pub opened_at: Timestamp,
    /// The message that was last leased as a probe.
    pub probe: Option<Sequence>,
    pub next_probe_at: Timestamp,
}

impl OpenCircuit {
    /// A circuit that opens at `now`, and may send a probe at once.
    #[must_use]
    pub fn at(now: Timestamp) -> Self {
        Self { opened_at: now, probe: None, next_probe_at: now }
    }
}

/// An attempt that has ended, as a circuit breaker sees it.
#[derive(Clone, Copy, Debug)]
pub struct EndedAttempt {
    pub sequence: Sequence,
    pub started_at: Timestamp,
    /// When the message last failed. That is after `started_at` if this attempt's lease had lapsed.
    pub previous_failure_at: Option<Timestamp>,
}

impl Circuit {
    #[must_use]
    pub fn state(&self, breaker: CircuitBreaker, now: Timestamp) -> CircuitState {
        match self.open {
            None => CircuitState::Closed,
            Some(open) if now < open.opened_at.after(breaker.max_open) => CircuitState::Open,
            Some(_) => CircuitState::TimedOut,
        }
    }

    /// Whether the latest attempts have failed, so that a message that was never tried tells most.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.failures > 0 || self.open.is_some()
    }

    /// Records a lease. While the circuit is open, it is a probe.
    pub fn on_lease(
        &mut self,
        breaker: CircuitBreaker,
        sequence: Sequence,
        attempt: Attempt,
        now: Timestamp,
    ) {
        if let Some(open) = &mut self.open {
            let pause = Duration(now.since(open.opened_at).0 / CircuitBreaker::PROBES_PER_OPEN_TIME);
            let pause =
                if attempt == Attempt(1) { pause.min(CircuitBreaker::UNTRIED_PAUSE_MAX) } else { pause };
            open.next_probe_at = now.after(pause.min(breaker.max_probe_interval));
            open.probe = Some(sequence);
        }
    }

    /// Records a failure, and returns whether an outage excuses it, so that it uses no attempt.
    pub fn on_failure(&mut self, breaker: CircuitBreaker, attempt: EndedAttempt, now: Timestamp) -> bool {
        let is_new = attempt.previous_failure_at.is_none();
        self.successes = self.successes.saturating_sub(is_new.into());
        match self.state(breaker, now) {
            CircuitState::Open => return true,
            CircuitState::TimedOut => return false,
            CircuitState::Closed if attempt.started_at < self.closed_at => return true,
            CircuitState::Closed => {}
        }
        let extends_run = attempt.previous_failure_at.is_none_or(|previous| {
            self.successes < breaker.failures && (self.failures == 0 || previous < self.first_failure_at)
        });
        if extends_run {
            if self.failures == 0 {
                self.first_failure_at = now;
            }
            self.failures += 1;
        }
        if self.failures >= breaker.failures {
            let successes = if is_new { 0 } else { self.successes };
            *self = Self { open: Some(OpenCircuit::at(now)), successes, ..Self::default() };
        }
        self.open.is_some()
    }

    /// Records an ack. An attempt that began before the circuit opened says nothing about the outage.
    pub fn on_ack(&mut self, breaker: CircuitBreaker, attempt: EndedAttempt, now: Timestamp) {
        if let Some(open) = self.open.filter(|_| self.state(breaker, now) == CircuitState::Open) {
            if open.probe != Some(attempt.sequence) && attempt.started_at <= open.opened_at {
                return;
            }
            self.closed_at = now;
        }
        (self.failures, self.open) = (0, None);
        let is_retry = attempt.previous_failure_at.is_some_and(|at| at <= attempt.started_at);
        let successes_max = breaker.failures.saturating_mul(2);
        self.successes = if is_retry { 0 } else { self.successes.saturating_add(1).min(successes_max) };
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
        RateLimit { messages, period: Duration::seconds(1), burst }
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
        let hourly = RateLimit { period: Duration::seconds(3600), ..per_second(1, 1) };
        let now = Timestamp(START);
        let arrival = per_second(10, 1).adopt(hourly.after(ArrivalTime::default(), now, 1), now);
        assert_eq!(per_second(10, 1).next_allowed_at(arrival), Timestamp(START + 100));
    }

    /// A breaker of three failures, driven one millisecond at a time.
    #[derive(Default)]
    struct Rig {
        circuit: Circuit,
        now: u64,
        failed_at: std::collections::HashMap<u64, Timestamp>,
    }

    impl Rig {
        fn start(&mut self, message: u64) -> EndedAttempt {
            self.now += 1;
            let sequence = Sequence(message);
            let started_at = Timestamp(self.now);
            let attempt = Attempt(1 + u32::from(self.failed_at.contains_key(&message)));
            self.circuit.on_lease(CircuitBreaker::new(3), sequence, attempt, started_at);
            EndedAttempt { sequence, started_at, previous_failure_at: self.failed_at.get(&message).copied() }
        }

        /// Fails each message in turn, and returns which failures were excused.
        fn fail<const N: usize>(&mut self, messages: [u64; N]) -> [bool; N] {
            messages.map(|message| {
                let attempt = self.start(message);
                self.failed_at.insert(message, attempt.started_at);
                self.circuit.on_failure(CircuitBreaker::new(3), attempt, attempt.started_at)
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
    }

    #[test]
    fn messages_that_fail_again_after_enough_new_ones_succeeded_use_their_attempts() {
        let mut rig = Rig::default();
        rig.fail([1, 2, 3, 4]);
        (5..8).for_each(|message| rig.ack(message));
        assert_eq!(rig.fail([1, 2, 3, 4]), [false; 4]);
    }

    #[test]
    fn a_few_jobs_that_succeed_during_an_outage_do_not_disarm_the_breaker() {
        let mut rig = Rig::default();
        rig.fail([1, 2, 3, 4]);
        for message in 5..20 {
            rig.ack(message);
            assert_eq!(rig.fail([1, 2, 3, 100 + message]), [false, false, true, true]);
        }
    }

    #[test]
    fn scattered_bad_messages_do_not_open_the_circuit_with_their_retries() {
        let mut rig = Rig::default();
        for bad in [10, 20, 30, 40] {
            (bad - 3..bad).for_each(|message| rig.ack(message));
            rig.fail([bad]);
        }
        assert_eq!(rig.fail([10, 20, 30, 40]), [false; 4]);
    }

    #[test]
    fn a_second_outage_opens_the_circuit_although_its_messages_have_failed_before() {
        let mut rig = Rig::default();
        rig.fail([1, 2, 3, 4]);
        (5..8).for_each(|message| rig.ack(message));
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
        assert!(rig.circuit.on_failure(breaker, fails, Timestamp(rig.now)));
    }

    #[test]
    fn probes_slow_down_only_once_every_message_has_been_tried() {
        let mut rig = Rig::default();
        rig.fail([1, 2, 3]);
        rig.now += 600_000;
        let pauses = [4, 4].map(|message| {
            rig.fail([message]);
            rig.circuit.open.unwrap().next_probe_at.0 - rig.now
        });
        assert_eq!(pauses, [10, 1000]);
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
