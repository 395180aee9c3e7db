//! Checks the order within an ordering group: a FIFO queue, or one key of a `BY_KEY` queue.
//!
//! A message can leave its group without an ack: it runs out of attempts, expires or is purged. That happens
//! only while it is not leased, and no client observes when. So the checker assumes the earliest possible
//! moment, unless the message is delivered again.

use std::collections::{BTreeSet, HashMap};

use super::super::{Anomaly, CallId, Id, Lease, Order, Queue};
use super::leases::ObservedLease;
use super::{CLOCK_SLACK, Checker};

/// An ordering group: a queue, and the key if the queue orders by key.
pub(super) type Group = (Queue, Option<u64>);

/// A sequence and an attempt number.
type Attempt = (u64, u32);

#[derive(Default)]
pub(super) struct Groups {
    unsettled: HashMap<Group, BTreeSet<u64>>,
    /// The deliveries of each group to each call, in order.
    by_call: HashMap<(Group, CallId), Vec<Attempt>>,
    /// For a requeued attempt and a later message: the attempts of that message which were revoked.
    revoked: HashMap<(Queue, Attempt, u64), BTreeSet<u32>>,
    /// The event index and the sequence of each nack.
    nacks: HashMap<Group, Vec<(usize, u64)>>,
    deliveries: Vec<Delivery>,
}

/// A delivery and its unsettled predecessors, checked at the end when all leases are known.
struct Delivery {
    queue: Queue,
    sequence: u64,
    observed: ObservedLease,
    before: Vec<u64>,
}

impl Groups {
    pub(super) fn insert(&mut self, group: Group, sequence: u64) {
        self.unsettled.entry(group).or_default().insert(sequence);
    }

    /// The unsettled predecessors of a message. Sequences are assigned in publish order.
    fn before(&self, group: Group, sequence: u64) -> Vec<u64> {
        self.unsettled.get(&group).map_or_else(Vec::new, |all| all.range(..sequence).copied().collect())
    }

    fn remove(&mut self, group: Group, sequence: u64) {
        self.unsettled.entry(group).or_default().remove(&sequence);
    }

    fn delivered(&mut self, group: Group, sequence: u64, observed: &ObservedLease, before: Vec<u64>) {
        if !before.is_empty() {
            self.deliveries.push(Delivery { queue: group.0, sequence, observed: observed.clone(), before });
        }
        self.by_call.entry((group, observed.call)).or_default().push((sequence, observed.attempt));
    }

    pub(super) fn delivered_to(&self, group: Group, call: CallId) -> &[Attempt] {
        self.by_call.get(&(group, call)).map_or(&[], Vec::as_slice)
    }

    /// Counts the nacks of the messages before `sequence`, from event `since` on.
    pub(super) fn count_nacks_before(&self, group: Group, sequence: u64, since: usize) -> usize {
        let nacks = self.nacks.get(&group).into_iter().flatten().rev();
        nacks.take_while(|(index, _)| *index >= since).filter(|(_, nacked)| *nacked < sequence).count()
    }

    /// Attributes the revocation of `attempt` to `first`, whose lease may have ended `ends` times. Returns
    /// false if `first` already explains that many revocations of the same message.
    pub(super) fn attribute_revocation(
        &mut self,
        queue: Queue,
        first: Attempt,
        ends: usize,
        (sequence, attempt): Attempt,
    ) -> bool {
        let revoked = self.revoked.entry((queue, first, sequence)).or_default();
        revoked.contains(&attempt) || revoked.len() < ends && revoked.insert(attempt)
    }
}

impl Checker {
    /// The ordering group of a message, if it has one.
    pub(super) fn group(&self, queue: Queue, id: Id) -> Option<Group> {
        match self.models[queue].order {
            Order::Any => None,
            Order::Fifo => Some((queue, None)),
            Order::ByKey => {
                let key = self.sent.get(&(queue, id)).and_then(|sent| sent.options.key);
                key.map(|key| (queue, Some(key)))
            }
        }
    }

    fn group_of(&mut self, lease: Lease) -> Option<Group> {
        let id = self.message(lease).id;
        id.and_then(|id| self.group(lease.queue, id))
    }

    pub(super) fn leave_group(&mut self, lease: Lease) {
        if let Some(group) = self.group_of(lease) {
            self.ordering.remove(group, lease.sequence);
        }
    }

    pub(super) fn record_group_nack(&mut self, index: usize, lease: Lease) {
        if let Some(group) = self.group_of(lease) {
            self.ordering.nacks.entry(group).or_default().push((index, lease.sequence));
        }
    }

    pub(super) fn rejoin_group(&mut self, lease: Lease) {
        if let Some(group) = self.group_of(lease) {
            self.ordering.insert(group, lease.sequence);
        }
    }

    /// Records a delivery. Forgets predecessors that may have left and that no later event mentions.
    pub(super) fn record_group_delivery(&mut self, group: Group, sequence: u64, observed: &ObservedLease) {
        let (left, before): (Vec<_>, Vec<_>) =
            self.ordering.before(group, sequence).into_iter().partition(|before| {
                let last = self.last.get(&(group.0, *before));
                last.is_none_or(|last| *last < observed.index)
                    && self.may_have_left(group.0, *before, observed)
            });
        left.into_iter().for_each(|left| self.ordering.remove(group, left));
        self.ordering.delivered(group, sequence, observed, before);
    }

    /// At each delivery, every predecessor must have been leased to the same call or have left the group.
    pub(super) fn check_ordering(&mut self) {
        for Delivery { queue, sequence, observed, before } in std::mem::take(&mut self.ordering.deliveries) {
            let passed = |before: &u64| {
                self.held_by_same_call(queue, *before, &observed)
                    || self.may_have_left(queue, *before, &observed)
            };
            if !before.iter().all(passed) {
                self.report(Anomaly::OutOfOrder, queue, sequence, observed.index);
            }
        }
    }

    /// Whether a message may have been removed without an ack before `when` was granted.
    fn may_have_left(&self, queue: Queue, sequence: u64, when: &ObservedLease) -> bool {
        let Some(message) = self.messages.get(&(queue, sequence)) else { return false };
        let ended = |observed: &ObservedLease| {
            observed.granted <= when.granted
                && self.may_have_ended((queue, sequence), observed, when.index, when.granted)
        };
        let last = message.observed.iter().max_by_key(|observed| observed.attempt);
        self.may_be_gone(queue, sequence, when.index, when.granted + CLOCK_SLACK) && last.is_none_or(ended)
    }

    fn held_by_same_call(&self, queue: Queue, before: u64, with: &ObservedLease) -> bool {
        let Some(message) = self.messages.get(&(queue, before)) else { return false };
        // Leases of the same millisecond have no order, so any of them may be the current one.
        let then = message.observed.iter().filter(|observed| observed.granted == with.granted);
        let last = message.observed.iter().filter(|observed| observed.granted < with.granted);
        let last = last.max_by_key(|observed| observed.attempt);
        let mut candidates = then.chain(last);
        candidates.any(|observed| {
            observed.call == with.call
                && observed.index < with.index
                && !observed.was_certainly_requeued(with.granted)
        })
    }
}
