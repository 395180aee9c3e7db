//! The rules of `docs/flow-control.md`, as the model of a queue applies them: the rate limit and the
//! circuit breaker.
//!
//! A restart changes neither the rate limit's history nor the circuit. Times are in milliseconds since the
//! start of the run.

use bbq_types::{CircuitBreaker, CircuitState, QueueName, RateLimit};

use super::Log;

/// How much closer together deliveries may be than the rate allows, because the earlier one was late.
const RATE_LATENESS_MS: u64 = 50;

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
}

/// The state of a circuit breaker.
pub struct Circuit {
    breaker: CircuitBreaker,
    /// The failures since the last ack that count towards an opening: the sequence and the time of each.
    failures: Vec<(u64, u64)>,
    /// The lead of the new messages' successes over their failures.
    lead: u32,
    opened_at: Option<u64>,
    /// The sequence and the time of the latest probe.
    probe: Option<(u64, u64)>,
    /// When an ack last closed the circuit.
    closed_at: u64,
}

impl Circuit {
    pub fn new(breaker: CircuitBreaker) -> Self {
        let failures = Vec::new();
        Self { breaker, failures, lead: 0, opened_at: None, probe: None, closed_at: 0 }
    }

    pub fn state(&self, now: u64) -> CircuitState {
        match self.opened_at {
            None => CircuitState::Closed,
            Some(at) if now < at + self.breaker.max_open.0 => CircuitState::Open,
            Some(_) => CircuitState::TimedOut,
        }
    }

    /// Enters the end of a pause, with which `max_open` starts again.
    pub fn resume(&mut self, now: u64) {
        (self.opened_at, self.probe) = (self.opened_at.map(|_| now), None);
    }

    /// Whether failures are adding up to an opening.
    pub fn is_counting(&self) -> bool {
        !self.failures.is_empty()
    }

    /// The message that was last delivered as a probe.
    pub fn probe(&self) -> Option<u64> {
        self.probe.map(|(sequence, _)| sequence)
    }

    /// The latest time for the next probe, provided that the last one has ended.
    pub fn probe_due(&self) -> u64 {
        self.probe.map_or(0, |(_, at)| at + self.breaker.max_probe_interval.0)
    }

    /// The times at which a delivery may become due.
    pub fn deadlines(&self) -> impl Iterator<Item = u64> {
        self.opened_at.into_iter().flat_map(|at| [self.probe_due(), at + self.breaker.max_open.0])
    }

    pub fn record_probe(&mut self, sequence: u64, log: &mut Log) {
        log.count("probes");
        self.probe = Some((sequence, log.now));
    }

    /// Enters a nack, an expired lease or a timeout. Returns whether it is excused, and so uses no attempt.
    pub fn fail(&mut self, name: &QueueName, attempt: Attempt, log: &mut Log) -> bool {
        let now = log.now;
        if attempt.failed_at.is_none() {
            self.lead = self.lead.saturating_sub(1);
        }
        match self.state(now) {
            CircuitState::Open => return true,
            CircuitState::TimedOut => {
                log.count("failures after max_open");
                return false;
            }
            // The attempt began during the outage.
            CircuitState::Closed if attempt.started < self.closed_at => return true,
            CircuitState::Closed => {}
        }
        let first = self.failures.first().map_or(u64::MAX, |&(_, at)| at);
        let is_new = self.failures.iter().all(|&(sequence, _)| sequence != attempt.sequence);
        // While new messages mostly succeed, one that fails again is taken to be bad.
        if is_new && attempt.failed_at.is_none_or(|at| self.lead < self.breaker.failures && at < first) {
            self.failures.push((attempt.sequence, now));
        } else {
            log.count("failures of bad messages");
        }
        if self.failures.len() as u64 >= self.breaker.failures.into() {
            log.note("circuits opened", format_args!("{name}, by {:?}", self.failures));
            let lead = if attempt.failed_at.is_some() { self.lead } else { 0 };
            *self = Self { opened_at: Some(now), lead, ..Self::new(self.breaker) };
        }
        self.opened_at.is_some()
    }

    pub fn ack(&mut self, name: &QueueName, attempt: Attempt, log: &mut Log) {
        if self.state(log.now) == CircuitState::Open {
            let is_probe = self.probe() == Some(attempt.sequence) || Some(attempt.started) > self.opened_at;
            if !is_probe {
                return log.count("acks from before an opening");
            }
            log.note("circuits closed", format_args!("{name}, by {}", attempt.sequence));
            self.closed_at = log.now;
        }
        self.failures.clear();
        (self.opened_at, self.probe) = (None, None);
        let is_retry = attempt.failed_at.is_some_and(|at| at <= attempt.started);
        self.lead = if is_retry { 0 } else { (self.lead + 1).min(2 * self.breaker.failures) };
    }
}
