//! The rules of `docs/reference/flow-control.md`, as the model of a queue applies them: the rate limit and
//! the circuit breaker.
//!
//! A restart changes neither the rate limit's history nor the circuit. Times are in milliseconds since the
//! start of the run.

use bbq_types::{CircuitBreaker, CircuitState, QueueName, RateLimit};

use super::Log;

/// How much closer together deliveries may be than the rate allows, because the earlier one was late.
const RATE_LATENESS_MS: u64 = 50;
/// The shortest pause of a circuit, and the shortest wait before a last attempt is repeated.
const FIRST_PAUSE_MS: u64 = 100;
/// The shortest time that a circuit waits for the result of a probe.
const PROBE_TIMEOUT_MS: u64 = 5000;

/// The deliveries under one rate limit. It checks every window, instead of keeping the server's bucket.
pub struct RateHistory {
    limit: RateLimit,
    deliveries: Vec<u64>,
    /// When an update set the limit. The old one may have left nothing of the burst.
    updated_at: Option<u64>,
    /// From then on, the limit certainly allows a delivery.
    allowed_at: u64,
}

impl RateHistory {
    pub fn new(limit: RateLimit, updated_at: Option<u64>) -> Self {
        let mut history = Self { limit, deliveries: Vec::new(), updated_at, allowed_at: 0 };
        history.allowed_at = history.next_allowed();
        history
    }

    pub fn allowed_at(&self) -> u64 {
        self.allowed_at
    }

    /// The start of each window that ends now, and the number of deliveries in it.
    fn windows(&self) -> impl Iterator<Item = (u64, u64)> {
        self.deliveries.iter().rev().copied().zip(1..)
    }

    /// The shortest window that may have `count` deliveries.
    fn time_for(&self, count: u64) -> u64 {
        let RateLimit { messages, period, burst } = self.limit;
        (count.saturating_sub(burst.into()) * period.0).div_ceil(messages.into())
    }

    fn next_allowed(&self) -> u64 {
        let all = self.deliveries.len() as u64 + u64::from(self.limit.burst);
        let windows = self.windows().chain(self.updated_at.map(|at| (at, all)));
        let full = windows.filter(|&(_, count)| count >= self.limit.burst.into());
        // The server rounds the interval up.
        full.map(|(start, count)| start + self.time_for(count + 1) + 1).max().unwrap_or(0)
    }

    pub fn deliver(&mut self, which: &str, log: &mut Log) {
        let now = log.now;
        if self.deliveries.last() == Some(&now) {
            log.count("bursts");
        }
        self.deliveries.push(now);
        for (start, count) in self.windows() {
            assert!(
                self.time_for(count) <= now - start + RATE_LATENESS_MS,
                "{which} exceeds {:?}: {count} deliveries since {start}",
                self.limit
            );
        }
        self.allowed_at = self.next_allowed();
    }
}

/// An attempt that has ended.
#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    pub sequence: u64,
    pub started: u64,
    /// When the message last failed before, in any way.
    pub failed_at: Option<u64>,
    pub is_last: bool,
    /// Whether an earlier attempt did not count.
    pub has_uncounted: bool,
}

/// The state of a circuit breaker.
pub struct Circuit {
    breaker: CircuitBreaker,
    /// The messages whose failures since the last ack count towards an opening.
    failures: Vec<u64>,
    /// From then on, last attempts are spared for `max_open`.
    failing_since: Option<u64>,
    /// The latest start of an attempt that succeeded.
    succeeded_at: u64,
    /// How long the last attempt that succeeded took.
    succeeded_in: u64,
    has_retry_succeeded: bool,
    opened_at: Option<u64>,
    /// The latest probe, until it fails.
    probe: Option<u64>,
    pause_end: u64,
    /// When an ack last closed the circuit.
    closed_at: u64,
}

impl Circuit {
    pub fn new(breaker: CircuitBreaker) -> Self {
        Self {
            breaker,
            failures: Vec::new(),
            failing_since: None,
            succeeded_at: 0,
            succeeded_in: 0,
            has_retry_succeeded: false,
            opened_at: None,
            probe: None,
            pause_end: 0,
            closed_at: 0,
        }
    }

    pub fn state(&self, now: u64) -> CircuitState {
        match self.opened_at {
            None => CircuitState::Closed,
            Some(at) if now >= at + self.breaker.max_open.0 => CircuitState::TimedOut,
            Some(_) if self.probe.is_some() => CircuitState::HalfOpen,
            Some(_) => CircuitState::Open,
        }
    }

    /// Whether only probes are delivered.
    pub fn is_open(&self, now: u64) -> bool {
        matches!(self.state(now), CircuitState::Open | CircuitState::HalfOpen)
    }

    /// Enters the end of the queue's pause, with which `max_open` starts again.
    pub fn resume(&mut self, now: u64) {
        self.failing_since = None;
        if self.opened_at.is_some() {
            self.open(now);
        }
    }

    fn open(&mut self, now: u64) {
        self.opened_at = Some(now);
        self.probe = None;
        self.pause(now);
    }

    fn pause(&mut self, now: u64) {
        let open_for = now - self.opened_at.expect("the circuit is open");
        self.pause_end = now + open_for.max(FIRST_PAUSE_MS).min(self.breaker.max_probe_interval.0);
    }

    /// The message that was last delivered as a probe.
    pub fn probe(&self) -> Option<u64> {
        self.probe
    }

    /// When the next delivery is due, given since when the latest probe is leased, if it is.
    pub fn probe_due(&self, leased_since: Option<u64>) -> u64 {
        let timeout = self.breaker.max_probe_interval.0.max(PROBE_TIMEOUT_MS);
        leased_since.map_or(self.pause_end, |since| since + timeout)
    }

    pub fn times_out_at(&self) -> Option<u64> {
        self.opened_at.map(|at| at + self.breaker.max_open.0)
    }

    pub fn record_probe(&mut self, sequence: u64, log: &mut Log) {
        log.count("probes");
        self.probe = Some(sequence);
        self.pause_end = log.now + FIRST_PAUSE_MS.min(self.breaker.max_probe_interval.0);
    }

    /// Enters a nack, an expired lease or a timeout. If that uses no attempt, returns the shortest wait before
    /// the retry.
    pub fn fail(&mut self, name: &QueueName, attempt: Attempt, log: &mut Log) -> Option<u64> {
        let now = log.now;
        if self.state(now) == CircuitState::TimedOut {
            log.count("failures after max_open");
            return None;
        }
        if self.probe == Some(attempt.sequence) {
            self.probe = None;
            self.pause(now);
        }
        if self.is_open(now) || attempt.started < self.closed_at {
            return Some(0);
        }
        let has_another_succeeded = attempt.failed_at.is_some_and(|at| at < self.succeeded_at);
        if attempt.failed_at.is_none() || has_another_succeeded && self.has_retry_succeeded {
            assert!(!self.failures.contains(&attempt.sequence), "{name} counts {attempt:?} twice");
            self.failures.push(attempt.sequence);
            self.failing_since = Some(now);
        } else {
            log.count("failures of bad messages");
        }
        if self.failures.len() as u64 >= self.breaker.failures.into() {
            log.note("circuits opened", format_args!("{name}, by {:?}", self.failures));
            self.open(now);
            return Some(0);
        }
        let failing_for = now - *self.failing_since.get_or_insert(now);
        let may_be_outage =
            failing_for < self.breaker.max_open.0 && !(has_another_succeeded && attempt.has_uncounted);
        (attempt.is_last && may_be_outage).then(|| {
            log.note("spared", format_args!("{name} {}", attempt.sequence));
            (failing_for / 4).max(FIRST_PAUSE_MS).max(self.breaker.max_open.0.min(2 * self.succeeded_in))
        })
    }

    pub fn ack(&mut self, name: &QueueName, attempt: Attempt, log: &mut Log) {
        if self.is_open(log.now) {
            if Some(attempt.started) <= self.opened_at {
                return log.count("acks from before an opening");
            }
            log.note("circuits closed", format_args!("{name}, by {}", attempt.sequence));
            self.closed_at = log.now;
        }
        *self = Self {
            succeeded_at: self.succeeded_at.max(attempt.started),
            succeeded_in: log.now - attempt.started,
            has_retry_succeeded: attempt.failed_at.is_some_and(|at| at <= attempt.started),
            closed_at: self.closed_at,
            ..Self::new(self.breaker)
        };
    }
}
