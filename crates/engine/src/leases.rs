//! Leases: how they begin, move and end.
//!
//! A receipt is a fencing token. Only the latest attempt's receipt settles a message; an ack, and only an ack, that
//! comes after its lease ended still counts as long as nobody else got the message.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;
use std::sync::Arc;

use bbq_types::{
    Attempt, Change, CountedAttempts, DeliveryState, DeliveryStatus, Duration, Epoch, Lease, LeaseCandidate,
    LeaseOwnerId, LeaseRef, LeaseTerms, QueueId, Receipt, ReceiptFailure, Retry, Sequence, SubQueue,
    Timestamp,
};

use super::holders::owner_key;
use super::outcome::{Effects, EndedLease, GrantedLease, LeaseEnd, Outcome};
use super::requeue::RequeueCause;
use super::{Engine, Queue};

/// The state of a claim that may still settle its message.
pub(super) enum ClaimState {
    /// It holds the message.
    Leased,
    /// It held the message last, and nobody has got it since: the lease ended, or its deadline has come and only the
    /// `Expire` that says so has not.
    Over,
}

impl Engine {
    pub(super) fn grant(
        &mut self,
        id: QueueId,
        offers: &[LeaseTerms],
        candidates: &[LeaseCandidate],
        effects: &mut Effects,
    ) -> Outcome {
        let (now, epoch) = (self.record.now, self.record.epoch);
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        let (blocked, tracked) = (queue.blocked_count(), queue.tracked_count());
        let mut granted = Vec::with_capacity(candidates.len());
        let before = effects.changes.len();
        for &pick in candidates {
            let sequence = pick.sequence;
            let Some(place) = pick.terms_index else {
                let blocked = block(queue, pick, effects);
                effects.changes.extend(blocked.map(|delivery_state| Change::Tracked {
                    queue: id,
                    sequence,
                    delivery_state,
                }));
                continue;
            };
            let offer = usize::try_from(place).ok().and_then(|place| offers.get(place));
            let delivery_state = offer.and_then(|offer| take(queue, pick, lease(offer, now, epoch), effects));
            let Some(delivery_state) = delivery_state else { continue };
            let DeliveryState { attempt, .. } = delivery_state;
            granted.push(GrantedLease { sequence, attempt, counted: delivery_state.counted_attempts() });
            if queue.at_most_once() {
                if queue.remove(sequence).is_some_and(|delivery_state| delivery_state.sub_queue.is_delayed())
                {
                    self.scheduled -= 1;
                }
                effects.changes.push(Change::Settled {
                    queue: id,
                    sub_queue: delivery_state.sub_queue,
                    sequence,
                });
            } else {
                queue.put(sequence, delivery_state.clone());
                effects.changes.push(Change::Tracked { queue: id, sequence, delivery_state });
            }
        }
        self.blocked = self.blocked + queue.blocked_count() - blocked;
        self.tracked = self.tracked + queue.tracked_count() - tracked;
        self.dirty.insert(id);
        for change in &effects.changes[before..] {
            if let Change::Tracked { sequence, delivery_state, .. } = change {
                self.index(id, *sequence, delivery_state);
            }
        }
        Outcome::Leased(granted)
    }

    pub(super) fn ack(&mut self, id: QueueId, lease_refs: &[LeaseRef], effects: &mut Effects) -> Outcome {
        self.lease_ref(id, lease_refs, 0..lease_refs.len(), |engine, sequence, _| match engine {
            Acting::On(engine) => {
                engine.settle(id, sequence, effects);
                Ok(())
            }
            Acting::Gone => Ok(()),
        })
    }

    pub(super) fn nack(
        &mut self,
        id: QueueId,
        lease_refs: &[LeaseRef],
        retry: Retry,
        reason: &Arc<str>,
        effects: &mut Effects,
    ) -> Outcome {
        // Where there is an order the last goes first, because what was leased after one that goes back goes with it.
        let in_order = self.queues.get(&id).is_some_and(Queue::is_ordered);
        let mut places: Vec<_> = (0..lease_refs.len()).collect();
        if in_order {
            places.sort_by_key(|&place| Reverse(lease_refs[place].sequence));
        }
        self.lease_ref(id, lease_refs, places, |engine, sequence, standing| match (engine, standing) {
            (Acting::On(engine), ClaimState::Leased) => {
                engine.requeue(id, sequence, RequeueCause::Nack(retry, reason), effects);
                Ok(())
            }
            // Nobody began it, so it matters little whether its deadline has come.
            (Acting::On(engine), ClaimState::Over) if retry == Retry::Unstarted => {
                let ended = engine.requeue(id, sequence, RequeueCause::Nack(retry, reason), effects);
                if ended > 0 { Ok(()) } else { Err(ReceiptFailure::Expired) }
            }
            (Acting::On(_), ClaimState::Over) => Err(ReceiptFailure::Expired),
            (Acting::Gone, _) => Err(ReceiptFailure::Gone),
        })
    }

    pub(super) fn extend(
        &mut self,
        id: QueueId,
        lease_refs: &[LeaseRef],
        duration: Duration,
        effects: &mut Effects,
    ) -> Outcome {
        let now = self.record.now;
        self.lease_ref(id, lease_refs, 0..lease_refs.len(), |engine, sequence, standing| {
            match (engine, standing) {
                (Acting::On(engine), ClaimState::Leased) => {
                    engine.extend_lease(id, sequence, now, duration, effects)
                }
                (Acting::On(_), ClaimState::Over) => Err(ReceiptFailure::Expired),
                (Acting::Gone, _) => Err(ReceiptFailure::Gone),
            }
        })
    }

    pub(super) fn release(
        &mut self,
        id: QueueId,
        lease_owner: LeaseOwnerId,
        charged: &CountedAttempts,
        limit: u32,
        effects: &mut Effects,
    ) -> Outcome {
        let of = (self.record.epoch, lease_owner, id);
        Outcome::Requeued { messages: self.requeue_leases_of(of, charged, limit, effects) }
    }

    /// Ends leases of streams that died with an earlier epoch, of those with sessions if nobody waits for them; how many.
    pub(super) fn release_old_streams(&mut self, limit: u32, sessions: bool, effects: &mut Effects) -> u64 {
        let mut messages = 0;
        while messages < u64::from(limit)
            && let Some(of) = self.holders.stream_before(self.record.epoch, sessions)
        {
            let left = u64::from(limit) - messages;
            let left = u32::try_from(left).unwrap_or(u32::MAX);
            if self.queues.contains_key(&of.2) {
                messages += self.requeue_leases_of(of, &CountedAttempts::None, left, effects);
            } else {
                self.holders.forget_stream(of);
            }
        }
        messages
    }

    /// Gives back what a holder has in a queue, the first `limit` messages of it; how many leases ended.
    fn requeue_leases_of(
        &mut self,
        (epoch, lease_owner, id): (Epoch, LeaseOwnerId, QueueId),
        charged: &CountedAttempts,
        limit: u32,
        effects: &mut Effects,
    ) -> u64 {
        let most = usize::try_from(limit).unwrap_or(usize::MAX);
        let held = || self.holders.held(epoch, lease_owner, id);
        if self.queues.get(&id).is_some_and(Queue::is_ordered) && held().nth(most).is_some() {
            // From the back, so that what is still leased stays the beginning of its order.
            let last: Vec<_> = held().rev().take(most).collect();
            last.iter().for_each(|&sequence| self.revoke(id, sequence, effects));
            return last.len() as u64;
        }
        // The consumer can't have begun work on any message after the first of an order.
        let mut begun = BTreeSet::new();
        let mut messages = 0;
        for sequence in held().take(most).collect::<Vec<_>>() {
            let order = self.queues.get(&id).and_then(|queue| queue.ordering_group(sequence));
            let first = order.is_none_or(|order| begun.insert(order));
            let ending =
                if first && charged.counts(sequence) { RequeueCause::Release } else { RequeueCause::Server };
            messages += self.requeue(id, sequence, ending, effects);
        }
        messages
    }

    pub(super) fn fire_timers(&mut self, limit: u32, effects: &mut Effects) -> Outcome {
        let mut messages = 0;
        while messages < u64::from(limit)
            && let Some((queue, sequence)) = self.timers.due(self.record.now)
        {
            messages += self.fire_timer(queue, sequence, effects);
        }
        Outcome::Requeued { messages }
    }

    pub(super) fn settle(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) {
        self.remove(id, sequence, LeaseEnd::Settled, effects);
    }

    /// Takes a tracked message out of its queue. If a consumer holds it, `end` says how that ended.
    pub(super) fn remove(&mut self, id: QueueId, sequence: Sequence, end: LeaseEnd, effects: &mut Effects) {
        let Some(delivery_state) = self.queues.get_mut(&id).and_then(|queue| queue.remove(sequence)) else {
            return;
        };
        self.tracked -= 1;
        self.scheduled -= usize::from(delivery_state.sub_queue.is_delayed());
        self.unindex(id, sequence, &delivery_state);
        self.report_lease_end(id, (sequence, &delivery_state), end, effects);
        effects.changes.push(Change::Settled { queue: id, sub_queue: delivery_state.sub_queue, sequence });
    }

    fn extend_lease(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        now: Timestamp,
        duration: Duration,
        effects: &mut Effects,
    ) -> Result<(), ReceiptFailure> {
        let queue = self.queues.get_mut(&id).ok_or(ReceiptFailure::Gone)?;
        let mut delivery_state = queue.delivery_state(sequence).cloned().ok_or(ReceiptFailure::Gone)?;
        let DeliveryStatus::Leased(lease) = &mut delivery_state.status else {
            return Err(ReceiptFailure::Expired);
        };
        self.timers.remove(lease.deadline, id, sequence);
        lease.deadline = now.after(duration);
        self.timers.insert(lease.deadline, id, sequence);
        queue.put(sequence, delivery_state.clone());
        effects.changes.push(Change::Tracked { queue: id, sequence, delivery_state });
        Ok(())
    }

    /// Checks each claim, in the order of `places`, and lets `act` do what it may; collects why it may not.
    fn lease_ref(
        &mut self,
        id: QueueId,
        lease_refs: &[LeaseRef],
        places: impl IntoIterator<Item = usize>,
        mut act: impl FnMut(Acting<'_>, Sequence, ClaimState) -> Result<(), ReceiptFailure>,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let mut failures = Vec::new();
        for place in places {
            let lease_ref = lease_refs[place];
            let standing = self.check_lease_ref(id, lease_ref);
            let done = match standing {
                Ok(standing) => act(Acting::On(self), lease_ref.sequence, standing),
                Err(ReceiptFailure::Gone) => act(Acting::Gone, lease_ref.sequence, ClaimState::Over),
                Err(failure) => Err(failure),
            };
            if let Err(failure) = done {
                failures.push((place, failure));
            }
        }
        failures.sort_unstable_by_key(|&(place, _)| place);
        Outcome::ReceiptsApplied(failures)
    }

    /// Checks whether a claim may still settle its message.
    pub(super) fn check_lease_ref(
        &self,
        id: QueueId,
        lease_ref: LeaseRef,
    ) -> Result<ClaimState, ReceiptFailure> {
        let queue = self.queues.get(&id).ok_or(ReceiptFailure::Gone)?;
        if lease_ref.attempt.0 == 0 || lease_ref.sequence.0 == 0 || lease_ref.epoch > self.record.epoch {
            return Err(ReceiptFailure::Invalid);
        }
        let Some(delivery_state) =
            queue.delivery_state(lease_ref.sequence).filter(|delivery_state| !delivery_state.is_dead())
        else {
            let granted = lease_ref.sequence < queue.record().sub_queues.high_water_mark;
            return Err(if granted { ReceiptFailure::Gone } else { ReceiptFailure::Invalid });
        };
        match lease_ref.attempt.cmp(&delivery_state.attempt) {
            Ordering::Less if lease_ref.epoch > delivery_state.epoch => Err(ReceiptFailure::Invalid),
            Ordering::Less => Err(ReceiptFailure::Superseded),
            Ordering::Greater => Err(ReceiptFailure::Invalid),
            Ordering::Equal if lease_ref.epoch != delivery_state.epoch => Err(ReceiptFailure::Invalid),
            Ordering::Equal => match &delivery_state.status {
                DeliveryStatus::Leased(lease) if lease.deadline > self.record.now => Ok(ClaimState::Leased),
                DeliveryStatus::Leased(_)
                | DeliveryStatus::Ready
                | DeliveryStatus::Delayed { .. }
                | DeliveryStatus::Blocked
                | DeliveryStatus::Deleted
                | DeliveryStatus::Dead { .. } => Ok(ClaimState::Over),
            },
        }
    }

    /// Credit of an earlier epoch went with its consumers.
    pub(super) fn report_lease_end(
        &self,
        queue: QueueId,
        (sequence, delivery_state): (Sequence, &DeliveryState),
        end: LeaseEnd,
        effects: &mut Effects,
    ) {
        let Some((epoch, lease_owner)) = delivery_state.lease().map(owner_key) else { return };
        if epoch == self.record.epoch {
            let receipt =
                Receipt { queue, sequence, attempt: delivery_state.attempt, epoch: delivery_state.epoch };
            effects.ended_leases.push(EndedLease { receipt, lease_owner, end, size: delivery_state.size });
        }
    }

    /// Keeps a message's new delivery state, in every index and for the store.
    pub(super) fn put(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        delivery_state: DeliveryState,
        effects: &mut Effects,
    ) {
        self.index(id, sequence, &delivery_state);
        if let Some(queue) = self.queues.get_mut(&id) {
            let before = queue.tracked_count();
            queue.put(sequence, delivery_state.clone());
            self.tracked += queue.tracked_count() - before;
        }
        effects.changes.push(Change::Tracked { queue: id, sequence, delivery_state });
    }

    pub(super) fn index(&mut self, id: QueueId, sequence: Sequence, delivery_state: &DeliveryState) {
        match &delivery_state.status {
            DeliveryStatus::Leased(lease) => {
                self.timers.insert(lease.deadline, id, sequence);
                self.holders.insert(lease, id, sequence);
            }
            DeliveryStatus::Delayed { until } => self.timers.insert(*until, id, sequence),
            DeliveryStatus::Ready
            | DeliveryStatus::Blocked
            | DeliveryStatus::Deleted
            | DeliveryStatus::Dead { .. } => {}
        }
    }

    pub(super) fn unindex(&mut self, id: QueueId, sequence: Sequence, delivery_state: &DeliveryState) {
        let lease = match &delivery_state.status {
            DeliveryStatus::Leased(lease) => lease,
            DeliveryStatus::Delayed { until } => return self.timers.remove(*until, id, sequence),
            DeliveryStatus::Ready
            | DeliveryStatus::Blocked
            | DeliveryStatus::Deleted
            | DeliveryStatus::Dead { .. } => return,
        };
        self.timers.remove(lease.deadline, id, sequence);
        self.holders.remove(lease, id, sequence);
    }
}

/// Tells an action whether its message still exists.
enum Acting<'a> {
    /// The message is there.
    On(&'a mut Engine),
    /// The message is gone.
    Gone,
}

/// The lease that an offer gives now.
fn lease(offer: &LeaseTerms, since: Timestamp, epoch: Epoch) -> Lease {
    Lease {
        lease_owner: offer.lease_owner,
        epoch,
        granted_at: since,
        deadline: since.after(offer.duration),
        duration: offer.duration,
        consumer: Arc::clone(&offer.consumer),
    }
}

/// Takes a picked message for its next attempt, if it can still be had.
fn take(
    queue: &mut Queue,
    pick: LeaseCandidate,
    lease: Lease,
    effects: &mut Effects,
) -> Option<DeliveryState> {
    let mut key = pick.key.filter(|_| queue.is_by_key());
    if !queue.may_lease(pick.sequence, key, &lease) || queue.is_deleted(pick.priority, pick.sequence) {
        return None;
    }
    let (mut uncounted, mut suspect) = (0, false);
    let (attempt, size, sub_queue) = if queue.is_next(pick.priority, pick.sequence) {
        effects.changes.extend(queue.advance(pick.priority, pick.sequence, pick.size));
        (Attempt(1), pick.size, SubQueue::of(pick.priority))
    } else if let Some((own, size)) = queue.unblock(pick.sequence) {
        key = Some(own);
        (Attempt(1), size, SubQueue::default())
    } else {
        let delivery_state =
            queue.delivery_state(pick.sequence).filter(|delivery_state| delivery_state.is_ready())?;
        (key, uncounted, suspect) = (delivery_state.key, delivery_state.uncounted, delivery_state.suspect);
        (Attempt(delivery_state.attempt.0.checked_add(1)?), delivery_state.size, delivery_state.sub_queue)
    };
    let (epoch, state) = (lease.epoch, DeliveryStatus::Leased(lease));
    Some(DeliveryState { attempt, uncounted, suspect, epoch, size, sub_queue, key, status: state })
}

/// Steps over a picked message whose key has to wait, if it is the next of its lane.
fn block(queue: &mut Queue, pick: LeaseCandidate, effects: &mut Effects) -> Option<DeliveryState> {
    let LeaseCandidate { sequence, size, priority, .. } = pick;
    let key = pick.key.filter(|_| queue.is_by_key() && !queue.at_most_once())?;
    if !queue.is_next(priority, sequence) || queue.is_deleted(priority, sequence) {
        return None;
    }
    effects.changes.extend(queue.advance(priority, sequence, size));
    queue.block(sequence, size, key);
    Some(DeliveryState {
        key: Some(key),
        ..DeliveryState::unleased(size, SubQueue::of(priority), DeliveryStatus::Blocked)
    })
}
