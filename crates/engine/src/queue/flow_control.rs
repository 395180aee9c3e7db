//! Applies a queue's rate limit and circuit breaker to its leases. The rules themselves are those of
//! [`RateLimit`](bbq_types::RateLimit) and [`Circuit`].

use bbq_types::{
    Circuit, CircuitState, DeliveryState, EndedAttempt, OpenCircuit, QueueSettings, Sequence, Timestamp,
};

use super::Queue;
use crate::leases::latest_lease;
use crate::outcome::{Effects, GrantedLease};

/// Why a queue grants no lease now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Throttle {
    pub cause: ThrottleCause,
    /// When that ends by itself. The end of a probe's lease can end it earlier.
    pub until: Timestamp,
}

/// The mechanism behind a [`Throttle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

    /// The message that is leased as a probe.
    #[must_use]
    pub fn leased_probe(&self) -> Option<Sequence> {
        self.record
            .circuit
            .open?
            .probe
            .filter(|&probe| self.delivery_state(probe).and_then(DeliveryState::lease).is_some())
    }

    /// When an open circuit allows the next lease. `None` unless the circuit is open.
    fn next_probe_at(&self, now: Timestamp) -> Option<Timestamp> {
        let open = self.record.circuit.open?;
        let times_out_at = open.opened_at.after(self.settings().circuit_breaker?.max_open);
        let at =
            if self.leased_probe().is_some() { times_out_at } else { open.next_probe_at.min(times_out_at) };
        (now < times_out_at).then_some(at)
    }

    /// The number of leases that the rate limit and the circuit breaker allow at `now`.
    #[must_use]
    pub fn lease_allowance(&self, now: Timestamp) -> u64 {
        let by_rate = self
            .settings()
            .rate_limit
            .map_or(u64::MAX, |limit| limit.allowance(self.record.arrival_time, now));
        by_rate.min(self.next_probe_at(now).map_or(u64::MAX, |at| u64::from(at <= now)))
    }

    /// `None` if [`Self::lease_allowance`] is above zero.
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
            self.record.circuit.on_lease(breaker, last.sequence, last.attempt, now);
        }
    }

    /// Tells the circuit breaker that a message is about to be acked.
    pub(crate) fn record_ack(&mut self, sequence: Sequence, now: Timestamp, effects: &mut Effects) {
        let Some(breaker) = self.settings().circuit_breaker else { return };
        let Some(attempt) = self.delivery_state(sequence).and_then(|state| ended_attempt(sequence, state))
        else {
            return;
        };
        let was_open = self.record.circuit.open.is_some();
        self.record.circuit.on_ack(breaker, attempt, now);
        if was_open && self.record.circuit.open.is_none() {
            effects.circuit_changes.push((self.record.id, CircuitState::Closed));
        }
    }

    /// Tells the circuit breaker that a leased message has failed. Returns whether the failure is excused.
    pub(crate) fn record_failure(
        &mut self,
        sequence: Sequence,
        now: Timestamp,
        effects: &mut Effects,
    ) -> bool {
        let Some(breaker) = self.settings().circuit_breaker else { return false };
        // A consumer that keeps the order has not tried a message behind an unfinished one. Counting those
        // would let one bad message open the circuit, and then be its only probe.
        if self.blocked_by(sequence, None).is_some() {
            return true;
        }
        let Some(state) = self.tracked.get(&sequence) else { return false };
        let Some(attempt) = ended_attempt(sequence, state) else { return false };
        // The failures that lead up to an opening must not make dead letters either. The ready messages go
        // first and decide the matter, so one more chance per message is enough.
        let may_be_spared = state.uncounted == 0 && state.counted_attempts() == self.settings().max_attempts;
        let was_open = self.record.circuit.open.is_some();
        let is_excused = self.record.circuit.on_failure(breaker, attempt, now);
        if !was_open && self.record.circuit.open.is_some() {
            effects.circuit_changes.push((self.record.id, CircuitState::Open));
        }
        is_excused || may_be_spared && self.record.circuit.failures > 0 && self.depth().ready > 0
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
        if let Some(open) = self.record.circuit.open.as_mut().filter(|_| is_resumed) {
            *open = OpenCircuit::at(now);
        }
    }
}

fn ended_attempt(sequence: Sequence, state: &DeliveryState) -> Option<EndedAttempt> {
    let started_at = latest_lease(state)?.granted_at;
    let previous_failure_at = state.last_failure().map(|failure| failure.at);
    Some(EndedAttempt { sequence, started_at, previous_failure_at })
}
