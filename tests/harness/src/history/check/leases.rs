//! Checks of leases: a message has one holder at a time, and its attempt numbers increase.
//!
//! Clients don't observe the end of a lease directly. The checker therefore reports an anomaly only if
//! nothing in the history (a nack, the deadline, the end of a stream, a revocation) can have ended it.

use super::super::{Anomaly, CallId, CallKind, Delivered, Durability, Lease, Queue};
use super::calls::CallSpan;
use super::ordering::Group;
use super::{CLOCK_SLACK, Checker};

/// A lease that a consumer observed.
#[derive(Clone)]
pub(super) struct ObservedLease {
    pub(super) attempt: u32,
    epoch: u32,
    pub(super) call: CallId,
    /// When the lease began, in milliseconds of the server's clock.
    pub(super) granted: u64,
    /// The earliest possible deadline: in server time, or in client time once `extended`.
    pub(super) until: u64,
    pub(super) extended: bool,
    /// A deadline that may have passed before a late extension restored the lease.
    lapsed: Option<u64>,
    pub(super) index: usize,
    /// The event from which on a nack may have taken effect.
    pub(super) nacked: Option<usize>,
    /// The event that confirmed the nack.
    pub(super) requeued: Option<usize>,
    /// The client times at which a nack or an ack was confirmed.
    pub(super) nacked_by: Option<u64>,
    pub(super) acked_by: Option<u64>,
}

impl ObservedLease {
    pub(super) fn new(index: usize, delivered: &Delivered, open: &CallSpan) -> Self {
        let Delivered { lease, epoch, call, until, .. } = *delivered;
        Self {
            attempt: lease.attempt,
            epoch,
            call,
            granted: until.saturating_sub(open.lease),
            until,
            extended: false,
            lapsed: None,
            index,
            nacked: None,
            requeued: None,
            nacked_by: None,
            acked_by: None,
        }
    }

    pub(super) fn extending(&mut self, until: u64) {
        self.until = self.until.min(until);
        self.extended = true;
    }

    /// The extension to `until` was confirmed at client time `at`.
    pub(super) fn extended(&mut self, until: u64, at: u64) {
        if at + CLOCK_SLACK >= self.until {
            self.lapsed.get_or_insert(self.until);
        }
        self.until = until;
    }

    fn may_have_lapsed(&self, by: u64) -> bool {
        self.lapsed.is_some_and(|lapsed| by + CLOCK_SLACK >= lapsed)
    }

    /// Whether the lease may have reached a deadline by server time `by`, even if it was restored afterwards.
    pub(super) fn may_have_run_out(&self, by: u64) -> bool {
        let settled_by = self.acked_by.or(self.nacked_by);
        let was_settled_in_time = settled_by.is_some_and(|time| time + CLOCK_SLACK < self.until);
        self.may_have_lapsed(by) || self.may_have_expired(by) && !was_settled_in_time
    }

    /// Whether the lease may have expired by server time `by`.
    pub(super) fn may_have_expired(&self, by: u64) -> bool {
        let slack = if self.extended { CLOCK_SLACK } else { 0 };
        by + slack >= self.until
    }

    /// Whether the lease had certainly ended before server time `by`.
    fn had_certainly_ended(&self, by: u64) -> bool {
        !self.extended && self.until < by || self.was_certainly_requeued(by)
    }

    /// Whether a nack had certainly taken effect before server time `by`. A passed deadline proves nothing,
    /// because resuming a stream renews its leases.
    pub(super) fn was_certainly_requeued(&self, by: u64) -> bool {
        self.nacked_by.is_some_and(|time| time + CLOCK_SLACK < by)
    }
}

/// When a client learned that an operation had taken effect.
#[derive(Clone, Copy)]
pub(super) struct Response {
    pub(super) index: usize,
    /// In client time.
    pub(super) at: u64,
}

/// The first successful ack of a message, after which the message no longer exists.
pub(super) struct ConfirmedAck {
    pub(super) response: Response,
    /// The highest attempt for which an ack had been invoked by then.
    pub(super) last_attempt: u32,
}

impl Checker {
    /// Whether `observed` was certainly granted after `response`, as its call or its time shows.
    pub(super) fn began_after(&self, observed: &ObservedLease, response: Response) -> bool {
        self.calls.get(observed.call).index > response.index || observed.granted > response.at + CLOCK_SLACK
    }

    /// Whether the message of `lease` may have been removed before an ack, which then succeeds with any
    /// receipt. That needs a cause that applies to this message. Its last lease must also have ended, because
    /// only an ack removes a leased message. `new` is a lease that is not recorded yet.
    pub(super) fn may_accept_any_receipt(
        &self,
        Lease { queue, sequence, .. }: Lease,
        new: Option<&ObservedLease>,
        ack: Response,
    ) -> bool {
        let by = ack.at + CLOCK_SLACK;
        let has_cause = self.may_be_gone(queue, sequence, ack.index, by)
            || self.may_be_dropped(queue, sequence, ack.index);
        let leases = self.messages[&(queue, sequence)].observed.iter().chain(new);
        let may_be_over = |last: &ObservedLease| self.may_have_ended((queue, sequence), last, ack.index, by);
        has_cause && leases.max_by_key(|observed| observed.attempt).is_none_or(may_be_over)
    }

    /// Checks a delivery against the message's other attempts. It may be recorded after a later attempt, but
    /// only if its call was opened before that one was recorded.
    pub(super) fn check_lease(&mut self, index: usize, lease: Lease, new: &ObservedLease, sent: usize) {
        let Lease { queue, sequence, attempt } = lease;
        let Some(message) = self.messages.get(&(queue, sequence)) else { return };
        let opened = self.calls.get(new.call).index;
        let mut anomalies = Vec::new();
        if let Some(ack) = &message.first_ack
            && attempt > ack.last_attempt
            && (self.began_after(new, ack.response)
                || !self.may_accept_any_receipt(lease, Some(new), ack.response))
        {
            anomalies.push(Anomaly::DeliveredAfterAck);
        }
        if message.observed.iter().any(|observed| observed.attempt == attempt) {
            anomalies.push(Anomaly::DuplicateAttempt);
        }
        let earlier = message.observed.iter().filter(|observed| observed.attempt < attempt);
        let earlier = earlier.max_by_key(|observed| observed.attempt).cloned();
        let later = message.observed.iter().filter(|observed| observed.attempt > attempt);
        let later = later.min_by_key(|observed| observed.attempt).cloned();
        let overtaken =
            message.observed.iter().any(|observed| observed.attempt > attempt && observed.index < opened);
        // An unobserved attempt went to a call that ended, or expired in transit. In an ordered queue, a
        // revocation can add one more for each call, and a client skips deliveries that a nack revoked.
        let unobserved = attempt - 1 - earlier.as_ref().map_or(0, |earlier| earlier.attempt);
        let since = earlier.as_ref().map_or(sent, |earlier| sent.max(self.calls.get(earlier.call).index));
        let group = message.id.and_then(|id| self.group(queue, id));
        let nacks = || group.map_or(0, |group| self.ordering.count_nacks_before(group, sequence, since));
        let limit = || 2 * (self.calls.count_active(queue, since, index) + nacks());
        if overtaken
            || unobserved > 0 && usize::try_from(unobserved).is_ok_and(|unobserved| unobserved > limit())
        {
            anomalies.push(Anomaly::ImpossibleAttempt);
        }
        let requeued = earlier.as_ref().filter(|earlier| unobserved == 0 && earlier.nacked_by.is_some());
        let backoff = self.models[queue].backoff;
        if requeued.zip(backoff).is_some_and(|(earlier, backoff)| new.granted < earlier.granted + backoff) {
            anomalies.push(Anomaly::DeliveredEarly);
        }
        let was_free = earlier.is_none_or(|earlier| self.may_precede(lease, &earlier, new));
        if !was_free || later.is_some_and(|later| !self.may_precede(lease, new, &later)) {
            anomalies.push(Anomaly::OverlappingLeases);
        }
        for anomaly in anomalies {
            self.report(anomaly, queue, sequence, index);
        }
    }

    /// Whether `observed` may have ended before `later` was granted.
    fn may_precede(&mut self, lease: Lease, observed: &ObservedLease, later: &ObservedLease) -> bool {
        let call = self.calls.get(observed.call);
        let with_server = later.epoch > observed.epoch && !call.has_grace;
        let with_call = call.kind == CallKind::Stream && (call.ended.is_some() || with_server);
        let spans_clock_step = self.last_clock_step > Some(observed.index.min(later.index));
        let slack = if spans_clock_step { CLOCK_SLACK } else { 0 };
        observed.nacked.is_some()
            || with_call
            || observed.may_have_expired(later.granted + slack)
            || self.may_be_revoked(lease, observed, later)
    }

    /// Whether `observed` may have ended before event `before` and server time `by`.
    pub(super) fn may_have_ended(
        &self,
        (queue, sequence): (Queue, u64),
        observed: &ObservedLease,
        before: usize,
        by: u64,
    ) -> bool {
        let nacked = |observed: &ObservedLease| observed.nacked.is_some_and(|nacked| nacked < before);
        let may_have_revoked = |first: &ObservedLease| {
            !first.had_certainly_ended(observed.granted) && (nacked(first) || first.may_have_run_out(by))
        };
        let group = self.revocation_group((queue, sequence), observed);
        let predecessors = group.map_or(&[][..], |group| self.ordering.delivered_to(group, observed.call));
        let mut predecessors = predecessors.iter().filter(|(first, _)| *first < sequence);
        nacked(observed)
            || observed.may_have_expired(by)
            || self.calls.get(observed.call).may_have_released_before(before)
            || predecessors.any(|(first, attempt)| {
                let all = &self.messages[&(queue, *first)].observed;
                all.iter().any(|observed| observed.attempt == *attempt && may_have_revoked(observed))
            })
    }

    /// The group in which a requeue revokes `observed`. The leases of a Receive call are never revoked.
    fn revocation_group(&self, (queue, sequence): (Queue, u64), observed: &ObservedLease) -> Option<Group> {
        let id = self.messages.get(&(queue, sequence))?.id?;
        self.group(queue, id).filter(|_| self.calls.get(observed.call).kind == CallKind::Stream)
    }

    /// Whether a rejected settlement had a valid receipt. Any other attempt's ack may have invalidated it.
    pub(super) fn had_valid_receipt(&self, index: usize, lease: Lease, when: u64) -> bool {
        let Lease { queue, sequence, attempt } = lease;
        let Some(message) = self.messages.get(&(queue, sequence)) else { return false };
        let Some(observed) = message.observed.iter().find(|observed| observed.attempt == attempt) else {
            return false;
        };
        let others = message.acks.keys().any(|other| *other != attempt)
            || message.observed.iter().any(|other| other.attempt > attempt);
        // One bad receipt fails a whole transaction.
        let atomic_operations = || self.atomic_operations.iter().any(|(_, acks)| acks.contains(&lease));
        self.models[queue].durability == Durability::Synced
            && !others
            && !self.may_have_ended((queue, sequence), observed, index, when + CLOCK_SLACK)
            && !atomic_operations()
    }

    /// Whether `observed` may have been revoked because an earlier message of its group, leased to the same
    /// call, was requeued. Each such requeue revokes at most one lease of each later message.
    fn may_be_revoked(&mut self, lease: Lease, observed: &ObservedLease, later: &ObservedLease) -> bool {
        let Lease { queue, sequence, .. } = lease;
        let Some(group) = self.revocation_group((queue, sequence), observed) else { return false };
        let before = self.ordering.delivered_to(group, observed.call).to_vec();
        before.into_iter().filter(|(before, _)| *before < sequence).any(|(before, attempt)| {
            let message = &self.messages[&(queue, before)];
            let Some(first) = message.observed.iter().find(|observed| observed.attempt == attempt) else {
                return false;
            };
            let ran_out = first.may_have_run_out(later.granted);
            // A lease that an extension has restored can end a second time.
            let ends = 1 + usize::from(ran_out && first.extended);
            let revoked = (sequence, observed.attempt);
            first.index < observed.index
                && (first.nacked.is_some() || ran_out)
                && self.ordering.attribute_revocation(queue, (before, attempt), ends, revoked)
        })
    }
}
