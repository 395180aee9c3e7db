//! The calls of a consumer that holds or wants leases: grant, ack, nack and extend.
//!
//! `requeue` decides what happens when a lease ends without an ack, and `sessions` when a stream ends.
//!
//! Invariants:
//! - Only the receipt of the latest attempt is accepted.
//! - A call that comes after its lease has expired still counts, unless the message was leased again or has
//!   become a dead letter. In that case the call fails, and says which.
//! - No lease outlasts the queue's `processing_timeout`.

use std::cmp::{Ordering, Reverse};
use std::sync::Arc;

use bbq_types::{
    Attempt, Change, DeliveryState, DeliveryStatus, Epoch, ErrorNotes, History, LEASE_DEFAULT, Lane,
    LaneKind, LapsedLease, Lease, LeaseCandidate, LeaseOwner, LeaseOwnerId, LeaseRef, LeaseTerms, Millis,
    OnExpiry, OutcomeKind, QueueId, QueueSettings, Receipt, ReceiptFailure, Retry, Sequence, SubQueue,
    Timestamp,
};

use crate::engine::Engine;
use crate::index::{lapsed_lease, latest_lease, owner_key};
use crate::outcome::{Effects, EndedLease, GrantedLease, LeaseEnd, Outcome, RestoredLease, SettledMessage};
use crate::queue::Queue;
use crate::requeue::RequeueCause;

impl Engine {
    pub(super) fn grant_leases(
        &mut self,
        id: QueueId,
        all_terms: &[LeaseTerms],
        candidates: &[LeaseCandidate],
        effects: &mut Effects,
    ) -> Outcome {
        let now = self.record.now;
        let epoch = self.record.epoch;
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        let blocked_before = queue.blocked_count();
        let tracked_before = queue.tracked_count();
        let mut granted = Vec::with_capacity(candidates.len());
        let first_new_change = effects.changes.len();

        let allowance = queue.lease_allowance(now);
        for &candidate in candidates {
            let sequence = candidate.sequence;
            let Some(index) = candidate.terms_index else {
                // The dispatcher skips this message to reach later ones, because its key must wait.
                let blocked_state = match queue.is_ordered() {
                    true => block_candidate(queue, candidate, effects),
                    false => set_aside(queue, candidate, effects),
                };
                effects.changes.extend(blocked_state.map(|state| Change::Tracked {
                    queue: id,
                    sequence,
                    delivery_state: state,
                }));
                continue;
            };
            let terms = usize::try_from(index).ok().and_then(|index| all_terms.get(index));
            let state = if let Some(terms) = terms
                && (granted.len() as u64) < allowance
            {
                let fairness_key = if queue.is_ordered() { None } else { candidate.fairness_key };
                let lease = Lease { fairness_key, ..new_lease(queue.settings(), terms, now, epoch) };
                start_attempt(queue, candidate, lease, effects)
            } else {
                None
            };
            // The allowance is used up, or the message is not available to this lease owner.
            let Some(state) = state else { continue };
            // A successor is held instead of leased while the message that it replaces still runs.
            let state = self.withdrawn.hold_if_successor(id, sequence, &state).unwrap_or_else(|| {
                let counted_attempts = state.counted_attempts();
                granted.push(GrantedLease { sequence, attempt: state.attempt, counted_attempts });
                state
            });
            queue.set_delivery_state(sequence, state.clone());
            effects.changes.push(Change::Tracked { queue: id, sequence, delivery_state: state });
        }

        queue.record_leases(&granted, now);
        self.blocked_count = self.blocked_count + queue.blocked_count() - blocked_before;
        self.tracked_count = self.tracked_count + queue.tracked_count() - tracked_before;
        self.dirty_queues.insert(id);
        for change in &effects.changes[first_new_change..] {
            if let Change::Tracked { sequence, delivery_state: state, .. } = change {
                self.add_to_indexes(id, *sequence, state);
            }
        }
        Outcome::Leased(granted)
    }

    pub(super) fn ack(&mut self, id: QueueId, lease_refs: &[LeaseRef], effects: &mut Effects) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        let has_breaker = queue.settings().circuit_breaker.is_some();
        // In an at-most-once queue, an ack is the permission to start. Only one may succeed.
        let is_start = queue.at_most_once();
        let if_gone = if is_start { Err(ReceiptFailure::Gone) } else { Ok(()) };
        self.for_each_lease(id, lease_refs, 0..lease_refs.len(), if_gone, |engine, sequence| {
            if is_start {
                engine.check_may_start(id, sequence, effects)?;
            }
            if has_breaker {
                engine.record_ack(id, sequence, effects);
            }
            engine.settle(id, sequence, OutcomeKind::Acked, effects);
            Ok(())
        })
    }

    pub(super) fn start(&mut self, id: QueueId, lease_refs: &[LeaseRef], effects: &mut Effects) -> Outcome {
        let now = self.record.now;
        let is_at_most_once = self.queues.get(&id).is_some_and(Queue::at_most_once);
        let if_gone = Err(ReceiptFailure::Gone);
        self.for_each_lease(id, lease_refs, 0..lease_refs.len(), if_gone, |engine, sequence| {
            if is_at_most_once {
                engine.check_may_start(id, sequence, effects)?;
            }
            engine.renew(id, sequence, effects, |settings, lease| {
                lease.deadline =
                    lease.deadline.max(settings.lease_deadline(lease.granted_at, now, lease.duration));
                lease.is_final |= is_at_most_once;
            })
        })
    }

    /// Removes an at-most-once message that was cancelled before its consumer had the permission to start.
    fn check_may_start(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        effects: &mut Effects,
    ) -> Result<(), ReceiptFailure> {
        // The consumer of a final lease has that permission already.
        let must_not_start = |state: &DeliveryState| {
            state.is_cancelled() && !state.lease().is_some_and(|lease| lease.is_final)
        };
        if self.delivery_state(id, sequence).is_some_and(must_not_start) {
            self.settle(id, sequence, OutcomeKind::Cancelled, effects);
            return Err(ReceiptFailure::Gone);
        }
        Ok(())
    }

    /// Tells the queue's circuit breaker, if it has one, that a message is about to be acked.
    pub(super) fn record_ack(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.record_ack(sequence, self.record.now, effects);
        }
    }

    pub(super) fn nack(
        &mut self,
        id: QueueId,
        lease_refs: &[LeaseRef],
        retry: Retry,
        reason: &Arc<str>,
        effects: &mut Effects,
    ) -> Outcome {
        // In an ordered queue, nack the last message first. Requeueing a message revokes the leases of later
        // messages, which would make their receipts fail.
        let is_ordered = self.queues.get(&id).is_some_and(Queue::is_ordered);
        let mut indexes: Vec<_> = (0..lease_refs.len()).collect();
        if is_ordered {
            indexes.sort_by_key(|&index| Reverse(lease_refs[index].sequence));
        }
        self.for_each_lease(id, lease_refs, indexes, Err(ReceiptFailure::Gone), |engine, sequence| {
            // A message that was never started has not used up its processing time.
            if retry != Retry::Unstarted {
                engine.check_processing_time(id, sequence)?;
            }
            engine.hold_lease(id, sequence, effects)?;
            engine.requeue(id, sequence, RequeueCause::Nack(retry, reason), effects);
            Ok(())
        })
    }

    pub(super) fn extend(
        &mut self,
        id: QueueId,
        lease_refs: &[LeaseRef],
        duration: Option<Millis>,
        effects: &mut Effects,
    ) -> Outcome {
        let now = self.record.now;
        let indexes = 0..lease_refs.len();
        let if_gone = Err(ReceiptFailure::Gone);
        self.for_each_lease(id, lease_refs, indexes, if_gone, |engine, sequence| {
            engine.renew(id, sequence, effects, |settings, lease| {
                let default = if lease.is_of_plain_stream() { lease.duration } else { LEASE_DEFAULT };
                let duration = duration.or(settings.lease_duration).unwrap_or(default);
                lease.deadline = settings.lease_deadline(lease.granted_at, now, duration);
            })
        })
    }

    /// Changes the current or lapsed lease of a message on behalf of its consumer, who is thus known to be alive.
    fn renew(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        effects: &mut Effects,
        update: impl FnOnce(&QueueSettings, &mut Lease),
    ) -> Result<(), ReceiptFailure> {
        self.check_processing_time(id, sequence)?;
        self.hold_lease(id, sequence, effects)?;
        self.update_lease(id, sequence, effects, |settings, lease| {
            update(settings, lease);
            if matches!(lease.on_expiry, OnExpiry::Stall | OnExpiry::Unstarted) {
                lease.on_expiry = OnExpiry::Count;
            }
        });
        Ok(())
    }

    /// Fails if the message's current or lapsed lease began more than `processing_timeout` ago, or the deadline of
    /// its cancellation has passed.
    pub(super) fn check_processing_time(
        &self,
        id: QueueId,
        sequence: Sequence,
    ) -> Result<(), ReceiptFailure> {
        let deadline = self.queues.get(&id).and_then(|queue| {
            let state = queue.delivery_state(sequence)?;
            let timeout = queue.settings().processing_deadline(latest_lease(state)?.granted_at);
            timeout.into_iter().chain(state.cancel_deadline()).min()
        });
        if deadline.is_some_and(|at| at <= self.record.now) { Err(ReceiptFailure::TimedOut) } else { Ok(()) }
    }

    /// Makes sure that the message is leased, by restoring its lapsed lease if necessary.
    fn hold_lease(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        effects: &mut Effects,
    ) -> Result<(), ReceiptFailure> {
        let state = self.delivery_state(id, sequence).ok_or(ReceiptFailure::Gone)?;
        if state.lease().is_some() {
            return Ok(());
        }
        let mut lease = latest_lease(state).ok_or(ReceiptFailure::Expired)?.clone();
        if matches!(lease.lease_owner, LeaseOwner::Stream(_)) && lease.epoch < self.record.epoch {
            // The leases of earlier epochs' streams are being released, and this one must survive that.
            lease.lease_owner = LeaseOwner::Stream(orphan_id(owner_key(&lease)));
            (lease.epoch, lease.on_expiry) = (self.record.epoch, OnExpiry::Requeue);
        }
        self.restore_lease(id, sequence, lease, effects)
    }

    /// Replaces a message's lapsed lease by `lease`, and refunds what the lapse has cost the message. Fails
    /// if the queue's ordering or its single active consumer has moved on, or a limit on leases is used up.
    pub(super) fn restore_lease(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        lease: Lease,
        effects: &mut Effects,
    ) -> Result<(), ReceiptFailure> {
        let queue = self.queues.get(&id).ok_or(ReceiptFailure::Gone)?;
        let old = queue.delivery_state(sequence).ok_or(ReceiptFailure::Gone)?.clone();
        let &LapsedLease { was_counted, crashes_before, .. } =
            lapsed_lease(&old).ok_or(ReceiptFailure::Expired)?;
        let was_replaced = queue.settings().single_active_consumer && self.lease_owners.has_rival(id, &lease);
        if was_replaced || !queue.may_restore(sequence, &lease) {
            // Another consumer has become the active one, or the lease would break the queue's order.
            return Err(ReceiptFailure::Expired);
        }
        if queue.is_at_in_flight_limit() {
            // Another message has taken the place of this one.
            return Err(ReceiptFailure::Expired);
        }
        let (epoch, lease_owner) = owner_key(&lease);
        // A circuit breaker has seen the lapse, and would take a message without a failure for another one.
        let has_breaker = queue.settings().circuit_breaker.is_some();
        let last_failure =
            old.last_failure().filter(|failure| has_breaker || failure.at <= lease.granted_at).cloned();
        self.remove_from_indexes(id, sequence, &old);
        let state = DeliveryState {
            uncounted: old.uncounted.saturating_sub(u32::from(!was_counted)),
            history: History {
                crashes: crashes_before,
                is_retry: last_failure.is_some(),
                last_failure,
                notes: old.notes().cloned().map(Box::new),
                ..History::default()
            }
            .into_shared(),
            lane_key: None,
            ready_at: Timestamp(0),
            status: DeliveryStatus::Leased(lease),
            ..old
        };
        // Owner ids are reused in each epoch, so only a current one identifies a consumer.
        if epoch == self.record.epoch {
            let size = state.size;
            effects.restored_leases.push(RestoredLease { queue: id, sequence, lease_owner, size });
        }
        self.set_delivery_state(id, sequence, state, effects);
        Ok(())
    }

    /// Changes the lease of a message, if it has one.
    pub(super) fn update_lease(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        effects: &mut Effects,
        update: impl FnOnce(&QueueSettings, &mut Lease),
    ) {
        let Some(queue) = self.queues.get(&id) else { return };
        let Some(old) = queue.delivery_state(sequence).cloned() else { return };
        let Some(mut lease) = old.lease().cloned() else { return };
        update(queue.settings(), &mut lease);
        lease.deadline = old.cancel_deadline().map_or(lease.deadline, |at| at.min(lease.deadline));
        self.remove_from_indexes(id, sequence, &old);
        let state = DeliveryState { status: DeliveryStatus::Leased(lease), ..old };
        self.set_delivery_state(id, sequence, state, effects);
    }

    pub(super) fn delivery_state(&self, id: QueueId, sequence: Sequence) -> Option<&DeliveryState> {
        self.queues.get(&id)?.delivery_state(sequence)
    }

    /// Removes a message that has been dealt with, for example by an ack.
    pub(super) fn settle(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        kind: OutcomeKind,
        effects: &mut Effects,
    ) {
        self.remove_tracked(id, sequence, kind, LeaseEnd::Settled, effects);
    }

    /// Removes a tracked message. If it is leased, `end` is reported as the reason the lease ended.
    pub(super) fn remove_tracked(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        kind: OutcomeKind,
        end: LeaseEnd,
        effects: &mut Effects,
    ) {
        let Some(state) = self.queues.get_mut(&id).and_then(|queue| queue.remove(sequence)) else {
            return;
        };
        if state.is_dead() && state.attempt.0 > 0 {
            self.log_dead_letter(id, sequence);
        }
        self.tracked_count -= 1;
        self.remove_from_indexes(id, sequence, &state);
        self.report_lease_end(id, sequence, &state, end, effects);
        effects.settle(SettledMessage { queue: id, sub_queue: state.sub_queue, sequence });
        self.report_outcome(id, sequence, kind, Some(&state), effects);
        self.release_successor(id, &state, effects);
    }

    /// Records that a delivered message left the queue as a dead letter, so that a late ack fails.
    pub(super) fn log_dead_letter(&mut self, id: QueueId, sequence: Sequence) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.log_dead_letter(sequence);
            self.dirty_queues.insert(id);
        }
    }

    /// Validates the `lease_refs` in the order of `indexes`, calls `action` on the valid ones, and collects
    /// the failures. `if_gone` is the result for a message that no longer exists.
    fn for_each_lease(
        &mut self,
        id: QueueId,
        lease_refs: &[LeaseRef],
        indexes: impl IntoIterator<Item = usize>,
        if_gone: Result<(), ReceiptFailure>,
        mut action: impl FnMut(&mut Self, Sequence) -> Result<(), ReceiptFailure>,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let mut failures = Vec::new();
        for index in indexes {
            let lease_ref = lease_refs[index];
            let result = match self.check_lease_ref(id, lease_ref) {
                Ok(()) => action(self, lease_ref.sequence),
                Err(ReceiptFailure::Gone) => if_gone,
                Err(failure) => Err(failure),
            };
            if let Err(failure) = result {
                failures.push((index, failure));
            }
        }
        failures.sort_unstable_by_key(|&(index, _)| index);
        Outcome::ReceiptsApplied(failures)
    }

    /// Checks that `lease_ref` refers to the latest attempt of an existing message.
    pub(super) fn check_lease_ref(&self, id: QueueId, lease_ref: LeaseRef) -> Result<(), ReceiptFailure> {
        let queue = self.queues.get(&id).ok_or(ReceiptFailure::Gone)?;
        if lease_ref.attempt.0 == 0 || lease_ref.sequence.0 == 0 || lease_ref.epoch > self.record.epoch {
            return Err(ReceiptFailure::Invalid);
        }
        let record = queue.record();
        let state = match queue.delivery_state(lease_ref.sequence) {
            Some(state) if state.is_dead() => return Err(ReceiptFailure::DeadLettered),
            Some(state) => state,
            None if record.dead_letter_log.contains(lease_ref.sequence) => {
                return Err(ReceiptFailure::DeadLettered);
            }
            None if lease_ref.sequence < record.sub_queues.high_water_mark => {
                return Err(ReceiptFailure::Gone);
            }
            None => return Err(ReceiptFailure::Invalid),
        };
        match lease_ref.attempt.cmp(&state.attempt) {
            Ordering::Less if lease_ref.epoch > state.epoch => Err(ReceiptFailure::Invalid),
            Ordering::Less => Err(ReceiptFailure::Superseded),
            Ordering::Greater => Err(ReceiptFailure::Invalid),
            Ordering::Equal if lease_ref.epoch != state.epoch => Err(ReceiptFailure::Invalid),
            Ordering::Equal => Ok(()),
        }
    }

    /// Reports that a lease ended, so that its consumer regains credit. Consumers of earlier epochs are
    /// gone, so their leases are not reported.
    pub(super) fn report_lease_end(
        &self,
        queue: QueueId,
        sequence: Sequence,
        state: &DeliveryState,
        end: LeaseEnd,
        effects: &mut Effects,
    ) {
        let Some(lease) = state.lease() else { return };
        let (epoch, lease_owner) = owner_key(lease);
        if epoch == self.record.epoch {
            let receipt = Receipt { queue, sequence, attempt: state.attempt, epoch: state.epoch };
            effects.ended_leases.push(EndedLease {
                receipt,
                lease_owner,
                receiver: matches!(lease.lease_owner, LeaseOwner::Receive(_))
                    .then(|| lease.consumer.worker_id()),
                end,
                size: state.size,
                held_for: self.record.now.since(lease.granted_at),
                was_in_crash: state.history.as_ref().is_some_and(|history| history.crashes > 0),
            });
        }
    }

    /// Sets a message's delivery state, indexes it and reports it to the store. The caller must first pass
    /// the previous state to [`Self::remove_from_indexes`].
    pub(super) fn set_delivery_state(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        state: DeliveryState,
        effects: &mut Effects,
    ) {
        self.add_to_indexes(id, sequence, &state);
        if let Some(queue) = self.queues.get_mut(&id) {
            let tracked_before = queue.tracked_count();
            queue.set_delivery_state(sequence, state.clone());
            self.tracked_count += queue.tracked_count() - tracked_before;
        }
        effects.changes.push(Change::Tracked { queue: id, sequence, delivery_state: state });
    }

    pub(super) fn add_to_indexes(&mut self, id: QueueId, sequence: Sequence, state: &DeliveryState) {
        match &state.status {
            DeliveryStatus::Leased(lease) => {
                self.timers.insert(lease.deadline, id, sequence);
                self.lease_owners.insert(lease, id, sequence);
                self.leased_suspects.insert(id, sequence, state);
                self.withdrawn.insert(id, sequence, state);
            }
            DeliveryStatus::Delayed { until } => self.timers.insert(*until, id, sequence),
            DeliveryStatus::Ready
            | DeliveryStatus::Successor
            | DeliveryStatus::Blocked
            | DeliveryStatus::Deleted
            | DeliveryStatus::Dead { .. } => {}
        }
    }

    pub(super) fn remove_from_indexes(&mut self, id: QueueId, sequence: Sequence, state: &DeliveryState) {
        let lease = match &state.status {
            DeliveryStatus::Leased(lease) => lease,
            DeliveryStatus::Delayed { until } => return self.timers.remove(*until, id, sequence),
            DeliveryStatus::Ready
            | DeliveryStatus::Successor
            | DeliveryStatus::Blocked
            | DeliveryStatus::Deleted
            | DeliveryStatus::Dead { .. } => return,
        };
        self.timers.remove(lease.deadline, id, sequence);
        self.lease_owners.remove(lease, id, sequence);
        self.leased_suspects.remove(id, sequence, state);
        self.withdrawn.remove(id, state);
    }
}

pub(super) fn new_lease(settings: &QueueSettings, terms: &LeaseTerms, now: Timestamp, epoch: Epoch) -> Lease {
    Lease {
        lease_owner: terms.lease_owner,
        epoch,
        granted_at: now,
        deadline: settings.lease_deadline(now, now, terms.duration),
        duration: terms.duration,
        consumer: Arc::clone(&terms.consumer),
        on_expiry: OnExpiry::Count,
        fairness_key: None,
        is_final: terms.is_final,
    }
}

/// The id under which a stream of an earlier epoch holds leases in the current one. Ids start again in each
/// epoch, so its own id may now be that of another consumer. No counter reaches the highest bit.
fn orphan_id((epoch, id): (Epoch, LeaseOwnerId)) -> LeaseOwnerId {
    const ORPHAN: u64 = 1 << 63;
    if id.0 & ORPHAN == 0 { LeaseOwnerId(ORPHAN | (u64::from(epoch.0) << 40 ^ id.0)) } else { id }
}

/// Starts the next attempt on `candidate`. `None` if the message is not available to this lease's owner.
fn start_attempt(
    queue: &mut Queue,
    candidate: LeaseCandidate,
    lease: Lease,

    effects: &mut Effects,
) -> Option<DeliveryState> {
    let mut key = if queue.is_by_key() { candidate.key } else { None };
    if !queue.may_lease(candidate.sequence, key, &lease)
        || queue.is_deleted(candidate.priority, candidate.sequence)
    {
        // The queue's order forbids this lease, or the message has been deleted.
        return None;
    }
    let mut uncounted = 0;
    let mut history = History::default();
    let mut lane = Lane { priority: candidate.priority, kind: LaneKind::Common };
    let (attempt, size, sub_queue) = if queue.is_next_untracked(candidate.priority, candidate.sequence) {
        // A first delivery from the backlog, unless the queue's `delay` still holds the message back.
        if queue.is_held_back(candidate.sequence) {
            return None;
        }
        effects.settle_all(queue.advance_cursor(candidate.priority, candidate.sequence, candidate.size));
        (Attempt(1), candidate.size, SubQueue::of(candidate.priority))
    } else if let Some((blocked_key, size)) = queue.unblock(candidate.sequence) {
        // A first delivery of a message that was blocked behind its ordering key.
        key = Some(blocked_key);
        (Attempt(1), size, SubQueue::default())
    } else {
        // The message is already tracked: it was requeued, was delayed, or waited in a lane.
        let state = queue.delivery_state(candidate.sequence).filter(|state| state.is_ready())?;
        key = state.key;
        uncounted = state.uncounted;
        lane = Lane::of(state);
        history = state.history.as_deref().cloned().unwrap_or_default();
        (Attempt(state.attempt.0.checked_add(1)?), state.size, state.sub_queue)
    };
    let epoch = lease.epoch;
    let status = DeliveryStatus::Leased(lease);
    queue.end_turn_of(lane);
    let notes = history.notes.take().and_then(|notes| ErrorNotes { unhandled: None, ..*notes }.into_boxed());
    let history = History { lapsed: None, inherited_rank: None, notes, ..history }.into_shared();
    Some(DeliveryState {
        attempt,
        uncounted,
        history,
        epoch,
        size,
        sub_queue,
        key,
        lane_key: None,
        ready_at: Timestamp(0),
        status,
    })
}

/// Moves a ready message to another lane; see [`LeaseCandidate::terms_index`]. `None` if it is not ready, or
/// is untracked and not next in its sub-queue.
fn set_aside(queue: &mut Queue, candidate: LeaseCandidate, effects: &mut Effects) -> Option<DeliveryState> {
    let LeaseCandidate { sequence, size, priority, fairness_key, .. } = candidate;
    let state = match queue.delivery_state(sequence) {
        Some(state) => Some(state).filter(|state| state.is_ready())?.clone(),
        None => {
            take_untracked(queue, candidate, effects)?;
            DeliveryState::unleased(size, SubQueue::of(priority), DeliveryStatus::Ready)
        }
    };
    let state = DeliveryState { lane_key: fairness_key, ..state };
    queue.set_delivery_state(sequence, state.clone());
    Some(state)
}

/// Moves the cursor past `candidate`. `None` if it is not the next ready message of its sub-queue.
fn take_untracked(queue: &mut Queue, candidate: LeaseCandidate, effects: &mut Effects) -> Option<()> {
    let LeaseCandidate { sequence, size, priority, .. } = candidate;
    let is_next = queue.is_next_untracked(priority, sequence)
        && !queue.is_deleted(priority, sequence)
        && !queue.is_held_back(sequence);
    is_next.then(|| effects.settle_all(queue.advance_cursor(priority, sequence, size)))
}

/// Moves the cursor past `candidate` and records it as blocked. `None` if it is not next in its sub-queue.
fn block_candidate(
    queue: &mut Queue,
    candidate: LeaseCandidate,
    effects: &mut Effects,
) -> Option<DeliveryState> {
    let LeaseCandidate { sequence, size, priority, .. } = candidate;
    if !queue.is_by_key() {
        return None;
    }
    let key = candidate.key?;
    take_untracked(queue, candidate, effects)?;
    queue.block(sequence, size, key);
    Some(DeliveryState {
        key: Some(key),
        ..DeliveryState::unleased(size, SubQueue::of(priority), DeliveryStatus::Blocked)
    })
}
