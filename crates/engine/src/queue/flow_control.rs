//! Applies a queue's `max_in_flight`, rate limit and circuit breaker to its leases. The last two follow the rules of
//! [`RateLimit`](bbq_types::RateLimit) and [`Circuit`].

use bbq_types::{
    Circuit, CircuitState, Consumer, DeliveryState, EndedAttempt, FailureCost, OpenCircuit, QueueSettings,
    Sequence, Timestamp,
};

use super::state::Queue;
use crate::index::latest_lease;
use crate::outcome::{Effects, GrantedLease};

/// Why a queue grants no lease now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Throttle {
    pub cause: ThrottleCause,
    /// When that ends by itself. The end of a probe's lease can end it earlier.
    pub until: Timestamp,
}

/// The mechanism behind a [`Throttle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ThrottleCause {
    RateLimit,
    OpenCircuit,
}

impl Queue {
    /// `None` if the queue has no circuit breaker.
    #[must_use]
    pub fn circuit_state(&self, now: Timestamp) -> Option<CircuitState> {
        Some(self.record.circuit.state(self.settings().circuit_breaker?, now))
    }

    /// The consumer that failed a resident message's latest attempt. `None` once the message has been snoozed since:
    /// the consumer that failed may be the only one that can run the message.
    #[must_use]
    pub fn last_failed_by(&self, sequence: Sequence) -> Option<&Consumer> {
        let state = self.delivery_state(sequence).filter(|state| state.is_retry())?;
        Some(&state.last_failure()?.consumer)
    }

    /// The message that is leased as the latest probe.
    #[must_use]
    pub fn leased_probe(&self) -> Option<Sequence> {
        self.record
            .circuit
            .open?
            .probe
            .filter(|&probe| self.delivery_state(probe).and_then(DeliveryState::lease).is_some())
    }

    /// When an open circuit allows the next lease. `None` unless the circuit is open or half-open.
    fn next_probe_at(&self, now: Timestamp) -> Option<Timestamp> {
        let open = self.record.circuit.open?;
        let breaker = self.settings().circuit_breaker?;
        let times_out_at = open.opened_at.after(breaker.max_open);
        let probe = open.probe.and_then(|probe| self.delivery_state(probe)?.lease());
        let at = probe.map_or(open.next_probe_at, |lease| lease.granted_at.after(breaker.probe_timeout()));
        (now < times_out_at).then_some(at.min(times_out_at))
    }

    /// How many more leases `max_in_flight` allows. After it was lowered, the queue may be above it.
    fn in_flight_allowance(&self) -> u64 {
        let Some(limit) = self.settings().max_in_flight else { return u64::MAX };
        u64::from(limit.get()).saturating_sub(self.depth().leased)
    }

    /// Whether `max_in_flight` allows no further lease.
    #[must_use]
    pub fn is_at_in_flight_limit(&self) -> bool {
        self.in_flight_allowance() == 0
    }

    /// The number of leases that `max_in_flight`, the rate limit and the circuit breaker allow at `now`.
    #[must_use]
    pub fn lease_allowance(&self, now: Timestamp) -> u64 {
        let by_rate = self
            .settings()
            .rate_limit
            .map_or(u64::MAX, |limit| limit.allowance(self.record.arrival_time, now));
        let by_circuit = self.next_probe_at(now).map_or(u64::MAX, |at| u64::from(at <= now));
        by_rate.min(by_circuit).min(self.in_flight_allowance())
    }

    /// `None` if the rate limit and the circuit breaker allow a lease.
    #[must_use]
    pub fn throttle(&self, now: Timestamp) -> Option<Throttle> {
        let by_rate = self.settings().rate_limit.map(|limit| limit.next_allowed_at(self.record.arrival_time));
        let throttle = |cause, until: Option<Timestamp>| {
            Some(Throttle { cause, until: until.filter(|&until| until > now)? })
        };
        throttle(ThrottleCause::OpenCircuit, self.next_probe_at(now))
            .or_else(|| throttle(ThrottleCause::RateLimit, by_rate))
    }

    /// Counts the leases of one command.
    pub(crate) fn record_leases(&mut self, granted: &[GrantedLease], now: Timestamp) {
        let Some(last) = granted.last() else { return };
        if let Some(limit) = self.settings().rate_limit {
            self.record.arrival_time = limit.after(self.record.arrival_time, now, granted.len() as u64);
        }
        if let Some(breaker) = self.settings().circuit_breaker {
            self.record.circuit.on_lease(breaker, last.sequence, now);
        }
    }

    /// Tells the circuit breaker that a message is about to be acked.
    pub(crate) fn record_ack(&mut self, sequence: Sequence, now: Timestamp, effects: &mut Effects) {
        let Some(breaker) = self.settings().circuit_breaker else { return };
        let Some(attempt) = self.ended_attempt(sequence) else { return };
        let was_open = self.record.circuit.open.is_some();
        self.record.circuit.on_ack(breaker, attempt, now);
        if was_open && self.record.circuit.open.is_none() {
            effects.circuit_changes.push((self.record.id, CircuitState::Closed));
        }
    }

    /// Tells the circuit breaker that a leased message has failed.
    pub(crate) fn record_failure(
        &mut self,
        sequence: Sequence,
        now: Timestamp,
        effects: &mut Effects,
    ) -> FailureCost {
        let Some(breaker) = self.settings().circuit_breaker else { return FailureCost::Attempt };
        // A consumer that keeps the order has not tried a message behind an unfinished one. Counting those
        // would let one bad message open the circuit, and then be its only probe.
        if self.blocked_by(sequence, None).is_some() {
            return FailureCost::NOTHING;
        }
        let Some(attempt) = self.ended_attempt(sequence) else { return FailureCost::Attempt };
        let was_open = self.record.circuit.open.is_some();
        let cost = self.record.circuit.on_failure(breaker, attempt, now);
        if !was_open && self.record.circuit.open.is_some() {
            effects.circuit_changes.push((self.record.id, CircuitState::Open));
        }
        cost
    }

    fn ended_attempt(&self, sequence: Sequence) -> Option<EndedAttempt> {
        let state = self.delivery_state(sequence)?;
        let max_attempts = self.settings().max_attempts;
        Some(EndedAttempt {
            sequence,
            started_at: latest_lease(state)?.granted_at,
            previous_failure_at: state.last_failure().map(|failure| failure.at),
            is_last: max_attempts > 0 && state.counted_attempts() >= max_attempts,
            has_uncounted: state.uncounted > 0,
        })
    }

    /// Carries the state over to `settings`, which are about to replace the queue's.
    pub(super) fn adapt_flow_control(&mut self, settings: &QueueSettings, now: Timestamp) {
        let arrival_time = settings.rate_limit.map(|limit| limit.adopt(self.record.arrival_time, now));
        self.record.arrival_time = arrival_time.unwrap_or_default();
        if settings.circuit_breaker != self.settings().circuit_breaker {
            self.record.circuit = Circuit::default();
        }
        // A paused queue sends no probes, so the pause says nothing about the outage.
        let is_resumed = self.settings().paused && !settings.paused;
        if is_resumed && let Some(breaker) = settings.circuit_breaker {
            let circuit = &mut self.record.circuit;
            if circuit.open.is_some() {
                circuit.open = Some(OpenCircuit::at(breaker, now));
            }
            circuit.failing_since = None;
        }
    }
}
