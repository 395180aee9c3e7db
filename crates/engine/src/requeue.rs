//! Decides the state of a message whose lease ends without an ack: ready, delayed, dead, or dropped.
//!
//! Always true: within an order, a message that goes back takes along all that were leased after it.
//! From then on their consumer can't settle them, because the earlier message is redelivered first.

use std::sync::Arc;

use bbq_types::{
    Attempt, DeliveryState, DeliveryStatus, LeaseOwner, QueueId, QueueSettings, REASON_MAX_ATTEMPTS,
    REASON_NACK, Retry, RetryBackoff, Sequence, Timestamp,
};

use super::Engine;
use super::outcome::{Effects, LeaseEnd};

/// How a lease ends.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequeueCause<'a> {
    /// Its consumer gave the message back, and may have said why.
    Nack(Retry, &'a Arc<str>),
    /// Its deadline came.
    Deadline,
    /// Its consumer's stream ended.
    Release,
    /// The server ended it; the attempt does not count.
    Server,
}

impl RequeueCause<'_> {
    fn counts(self) -> bool {
        match self {
            Self::Nack(Retry::Backoff | Retry::After(_) | Retry::Never, _)
            | Self::Deadline
            | Self::Release => true,
            Self::Nack(Retry::Unstarted, _) | Self::Server => false,
        }
    }

    /// Whether the consumer said nothing, although it had begun to work on the message.
    fn is_abandoned(self) -> bool {
        match self {
            Self::Deadline | Self::Release => true,
            Self::Nack(..) | Self::Server => false,
        }
    }

    fn lease_end(self) -> LeaseEnd {
        match self {
            Self::Nack(Retry::Unstarted, _) => LeaseEnd::Unstarted,
            Self::Nack(..) => LeaseEnd::Settled,
            Self::Deadline => LeaseEnd::Expired,
            Self::Release | Self::Server => LeaseEnd::Released,
        }
    }
}

impl Engine {
    /// Ends the lease of a message, if there is one; says how many leases ended.
    pub(super) fn requeue(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        ending: RequeueCause<'_>,
        effects: &mut Effects,
    ) -> u64 {
        let Some(queue) = self.queues.get(&id) else { return 0 };
        let Some(old) =
            queue.delivery_state(sequence).filter(|delivery_state| delivery_state.lease().is_some()).cloned()
        else {
            return 0;
        };
        let uncounted = old.uncounted + u32::from(!ending.counts());
        let attempts = old.attempt.0.saturating_sub(uncounted);
        let state = next(queue.settings(), attempts, ending, self.record.now);
        let dead = matches!(state, DeliveryStatus::Dead { .. });
        let suspect = old.suspect || ending.is_abandoned() && !queue.is_ordered();
        if dead && queue.settings().dead_letter_queue.is_none() {
            self.remove(id, sequence, ending.lease_end(), effects);
            effects.dropped += 1;
            return 1;
        }
        self.unindex(id, sequence, &old);
        self.report_lease_end(id, (sequence, &old), ending.lease_end(), effects);
        self.put(id, sequence, DeliveryState { uncounted, suspect, status: state, ..old }, effects);
        if dead { 1 } else { 1 + self.revoke_later_leases(id, sequence, effects) }
    }

    /// Where there is an order, ends all leases after `sequence` in it. The attempts don't count, and one more that nobody had makes their
    /// receipts stale.
    fn revoke_later_leases(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) -> u64 {
        let later = self.queues.get(&id).map_or_else(Vec::new, |queue| queue.leased_after(sequence));
        later.iter().for_each(|&later| self.revoke(id, later, effects));
        later.len() as u64
    }

    /// Ends the lease of a message that comes after another one of its order that goes back.
    pub(super) fn revoke(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) {
        let old = self.queues.get(&id).and_then(|queue| queue.delivery_state(sequence)).cloned();
        let Some(old) = old else { return };
        self.unindex(id, sequence, &old);
        self.report_lease_end(id, (sequence, &old), LeaseEnd::Revoked, effects);
        let attempt = Attempt(old.attempt.0.saturating_add(1));
        let uncounted = old.uncounted.saturating_add(2);
        self.put(
            id,
            sequence,
            DeliveryState { attempt, uncounted, status: DeliveryStatus::Ready, ..old },
            effects,
        );
    }

    /// A message's time has come: its lease ends, or its delay; says how many ended.
    pub(super) fn fire_timer(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) -> u64 {
        let delivery_state = self.queues.get(&id).and_then(|queue| queue.delivery_state(sequence)).cloned();
        let Some(delivery_state) = delivery_state else { return 0 };
        let Some(lease) = delivery_state.lease() else {
            self.unindex(id, sequence, &delivery_state);
            self.put(
                id,
                sequence,
                DeliveryState { status: DeliveryStatus::Ready, ..delivery_state },
                effects,
            );
            return 1;
        };
        if self.is_in_grace_period(lease) {
            self.extend_to_grace_end(id, sequence, &delivery_state, effects);
            return 1;
        }
        // While no server ran the consumer could not extend it.
        let is_old = matches!(lease.lease_owner, LeaseOwner::Stream(_)) && lease.epoch < self.record.epoch;
        self.requeue(
            id,
            sequence,
            if is_old { RequeueCause::Server } else { RequeueCause::Deadline },
            effects,
        )
    }
}

/// Where a message stands after so many attempts that count, the last of which ended now.
fn next(settings: &QueueSettings, attempts: u32, ending: RequeueCause<'_>, now: Timestamp) -> DeliveryStatus {
    let used_up = settings.max_attempts > 0 && attempts >= settings.max_attempts;
    let dead = |said: &str, standard: &str| DeliveryStatus::Dead {
        reason: if said.is_empty() { standard.into() } else { said.into() },
    };
    let after = |delay| {
        let until = now.after(delay);
        if until > now { DeliveryStatus::Delayed { until } } else { DeliveryStatus::Ready }
    };
    let backoff = |backoff: Option<RetryBackoff>| {
        backoff.map_or(DeliveryStatus::Ready, |backoff| after(backoff.delay(attempts)))
    };
    match ending {
        RequeueCause::Nack(Retry::Unstarted, _) => DeliveryStatus::Ready,
        RequeueCause::Nack(Retry::Never, said) => dead(said, REASON_NACK),
        RequeueCause::Nack(_, said) if used_up => dead(said, REASON_MAX_ATTEMPTS),
        RequeueCause::Deadline | RequeueCause::Release if used_up => dead("", REASON_MAX_ATTEMPTS),
        RequeueCause::Nack(Retry::After(delay), _) => after(delay),
        RequeueCause::Nack(Retry::Backoff, _) | RequeueCause::Deadline => backoff(settings.retry_backoff),
        RequeueCause::Release | RequeueCause::Server => DeliveryStatus::Ready,
    }
}
