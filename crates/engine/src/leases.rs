//! The life cycle of a lease: grant, ack, nack, extend, expiry, release and session resume.
//!
//! Invariants:
//! - Only the receipt of the latest attempt is accepted. An ack is still accepted after the lease has
//!   expired, as long as the message was not leased again.
//! - In a FIFO queue or within an ordering key, requeueing a message revokes the leases of all later
//!   messages. Their consumer must not ack or nack them before the earlier message is redelivered.
//! - After a session resumes, only its new stream holds the session's leases. Receipts stay valid.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeSet;
use std::sync::Arc;

use bbq_types::{
    Attempt, Change, CountedAttempts, DeliveryState, DeliveryStatus, Duration, Epoch, Lease, LeaseCandidate,
    LeaseOwner, LeaseOwnerId, LeaseRef, LeaseTerms, QueueId, QueueSettings, REASON_MAX_ATTEMPTS, REASON_NACK,
    Receipt, ReceiptFailure, Retry, RetryBackoff, Sequence, SessionId, SubQueue, Timestamp,
};

use super::index::{OwnerKey, owner_key};
use super::outcome::{Effects, EndedLease, GrantedLease, LeaseEnd, Outcome, Resumed};
use super::{Engine, Queue};

/// Whether the lease of a message's latest attempt is still running.
pub(super) enum LeaseStatus {
    Active,
    /// The lease has ended, or its deadline has passed and its timer has yet to fire.
    Expired,
}

impl Engine {
    pub(super) fn grant_leases(
        &mut self,
        id: QueueId,
        all_terms: &[LeaseTerms],
        candidates: &[LeaseCandidate],
        effects: &mut Effects,
    ) -> Outcome {
        let (now, epoch) = (self.record.now, self.record.epoch);
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        let (blocked_before, tracked_before) = (queue.blocked_count(), queue.tracked_count());
        let mut granted = Vec::with_capacity(candidates.len());
        let first_new_change = effects.changes.len();
        for &candidate in candidates {
            let sequence = candidate.sequence;
            let Some(index) = candidate.terms_index else {
                let blocked_state = block_candidate(queue, candidate, effects);
                effects.changes.extend(blocked_state.map(|state| Change::Tracked {
                    queue: id,
                    sequence,
                    delivery_state: state,
                }));
                continue;
            };
            let terms = usize::try_from(index).ok().and_then(|index| all_terms.get(index));
            let state = terms
                .and_then(|terms| start_attempt(queue, candidate, new_lease(terms, now, epoch), effects));
            let Some(state) = state else { continue };
            let DeliveryState { attempt, .. } = state;
            granted.push(GrantedLease { sequence, attempt, counted_attempts: state.counted_attempts() });
            if queue.at_most_once() {
                if queue.remove(sequence).is_some_and(|state| state.sub_queue.is_delayed()) {
                    self.scheduled_count -= 1;
                }
                effects.changes.push(Change::Settled { queue: id, sub_queue: state.sub_queue, sequence });
            } else {
                queue.set_delivery_state(sequence, state.clone());
                effects.changes.push(Change::Tracked { queue: id, sequence, delivery_state: state });
            }
        }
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
        self.for_each_lease(id, lease_refs, 0..lease_refs.len(), Ok(()), |engine, sequence, _| {
            engine.settle(id, sequence, effects);
            Ok(())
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
        // In an ordered queue, nack the last message first. Requeueing a message revokes the leases of later
        // messages, which would make their receipts fail.
        let is_ordered = self.queues.get(&id).is_some_and(Queue::is_ordered);
        let mut indexes: Vec<_> = (0..lease_refs.len()).collect();
        if is_ordered {
            indexes.sort_by_key(|&index| Reverse(lease_refs[index].sequence));
        }
        self.for_each_lease(id, lease_refs, indexes, Err(ReceiptFailure::Gone), |engine, sequence, status| {
            let cause = RequeueCause::Nack(retry, reason);
            match status {
                LeaseStatus::Active => _ = engine.requeue(id, sequence, cause, effects),
                // An unstarted attempt does not count, even if its deadline has already passed.
                LeaseStatus::Expired if retry == Retry::Unstarted => {
                    if engine.requeue(id, sequence, cause, effects) == 0 {
                        return Err(ReceiptFailure::Expired);
                    }
                }
                LeaseStatus::Expired => return Err(ReceiptFailure::Expired),
            }
            Ok(())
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
        let (indexes, if_gone) = (0..lease_refs.len(), Err(ReceiptFailure::Gone));
        self.for_each_lease(id, lease_refs, indexes, if_gone, |engine, sequence, status| match status {
            LeaseStatus::Active => engine.extend_lease(id, sequence, now, duration, effects),
            LeaseStatus::Expired => Err(ReceiptFailure::Expired),
        })
    }

    pub(super) fn release(
        &mut self,
        id: QueueId,
        lease_owner: LeaseOwnerId,
        counted: &CountedAttempts,
        limit: u32,
        effects: &mut Effects,
    ) -> Outcome {
        let key = (self.record.epoch, lease_owner, id);
        Outcome::Requeued { messages: self.requeue_leases_of(key, counted, limit, effects) }
    }

    /// Releases up to `limit` leases held by streams of earlier epochs (from before a restart or leader
    /// change), and returns how many ended.
    pub(super) fn release_old_streams(
        &mut self,
        limit: u32,
        with_session: bool,
        effects: &mut Effects,
    ) -> u64 {
        let mut ended_leases = 0;
        while ended_leases < u64::from(limit)
            && let Some(key @ (.., queue)) = self.lease_owners.any_old_stream(self.record.epoch, with_session)
        {
            let budget = u64::from(limit) - ended_leases;
            let budget = u32::try_from(budget).unwrap_or(u32::MAX);
            if self.queues.contains_key(&queue) {
                ended_leases += self.requeue_leases_of(key, &CountedAttempts::None, budget, effects);
            } else {
                self.lease_owners.remove_stream(key);
            }
        }
        ended_leases
    }

    /// Requeues up to `limit` of an owner's messages, and returns how many leases ended.
    fn requeue_leases_of(
        &mut self,
        (epoch, lease_owner, id): OwnerKey,
        counted: &CountedAttempts,
        limit: u32,
        effects: &mut Effects,
    ) -> u64 {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let leased = || self.lease_owners.leased_sequences(epoch, lease_owner, id);
        if self.queues.get(&id).is_some_and(Queue::is_ordered) && leased().nth(limit).is_some() {
            // If there are more leases than `limit`, revoke the last ones, so that the messages that stay
            // leased are still the first ones in delivery order.
            let last_leases: Vec<_> = leased().rev().take(limit).collect();
            last_leases.iter().for_each(|&sequence| self.revoke(id, sequence, effects));
            return last_leases.len() as u64;
        }
        // Within an ordering group, the consumer can only have started on the first message.
        let mut started_groups = BTreeSet::new();
        let mut ended_leases = 0;
        for sequence in leased().take(limit).collect::<Vec<_>>() {
            let group = self.queues.get(&id).and_then(|queue| queue.ordering_group(sequence));
            let is_first_in_group = group.is_none_or(|group| started_groups.insert(group));
            let cause = if is_first_in_group && counted.counts(sequence) {
                RequeueCause::Release
            } else {
                RequeueCause::Server
            };
            ended_leases += self.requeue(id, sequence, cause, effects);
        }
        ended_leases
    }

    pub(super) fn fire_timers(&mut self, limit: u32, effects: &mut Effects) -> Outcome {
        let mut messages = 0;
        while messages < u64::from(limit)
            && let Some((queue, sequence)) = self.timers.first_due(self.record.now)
        {
            messages += self.fire_timer(queue, sequence, effects);
        }
        Outcome::Requeued { messages }
    }

    /// Removes a message that has been dealt with, for example by an ack.
    pub(super) fn settle(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) {
        self.remove_tracked(id, sequence, LeaseEnd::Settled, effects);
    }

    /// Removes a tracked message. If it is leased, `end` is reported as the reason the lease ended.
    pub(super) fn remove_tracked(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        end: LeaseEnd,
        effects: &mut Effects,
    ) {
        let Some(state) = self.queues.get_mut(&id).and_then(|queue| queue.remove(sequence)) else {
            return;
        };
        self.tracked_count -= 1;
        self.scheduled_count -= usize::from(state.sub_queue.is_delayed());
        self.remove_from_indexes(id, sequence, &state);
        self.report_lease_end(id, sequence, &state, end, effects);
        effects.changes.push(Change::Settled { queue: id, sub_queue: state.sub_queue, sequence });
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
        let mut state = queue.delivery_state(sequence).cloned().ok_or(ReceiptFailure::Gone)?;
        let DeliveryStatus::Leased(lease) = &mut state.status else {
            return Err(ReceiptFailure::Expired);
        };
        self.timers.remove(lease.deadline, id, sequence);
        lease.deadline = now.after(duration);
        self.timers.insert(lease.deadline, id, sequence);
        queue.set_delivery_state(sequence, state.clone());
        effects.changes.push(Change::Tracked { queue: id, sequence, delivery_state: state });
        Ok(())
    }

    /// Validates the `lease_refs` in the order of `indexes`, calls `action` on the valid ones, and collects
    /// the failures. `if_gone` is the result for a message that no longer exists.
    fn for_each_lease(
        &mut self,
        id: QueueId,
        lease_refs: &[LeaseRef],
        indexes: impl IntoIterator<Item = usize>,
        if_gone: Result<(), ReceiptFailure>,
        mut action: impl FnMut(&mut Self, Sequence, LeaseStatus) -> Result<(), ReceiptFailure>,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let mut failures = Vec::new();
        for index in indexes {
            let lease_ref = lease_refs[index];
            let status = self.check_lease_ref(id, lease_ref);
            let result = match status {
                Ok(status) => action(self, lease_ref.sequence, status),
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
    pub(super) fn check_lease_ref(
        &self,
        id: QueueId,
        lease_ref: LeaseRef,
    ) -> Result<LeaseStatus, ReceiptFailure> {
        let queue = self.queues.get(&id).ok_or(ReceiptFailure::Gone)?;
        if lease_ref.attempt.0 == 0 || lease_ref.sequence.0 == 0 || lease_ref.epoch > self.record.epoch {
            return Err(ReceiptFailure::Invalid);
        }
        let Some(state) = queue.delivery_state(lease_ref.sequence).filter(|state| !state.is_dead()) else {
            let may_have_been_leased = lease_ref.sequence < queue.record().sub_queues.high_water_mark;
            return Err(if may_have_been_leased { ReceiptFailure::Gone } else { ReceiptFailure::Invalid });
        };
        match lease_ref.attempt.cmp(&state.attempt) {
            Ordering::Less if lease_ref.epoch > state.epoch => Err(ReceiptFailure::Invalid),
            Ordering::Less => Err(ReceiptFailure::Superseded),
            Ordering::Greater => Err(ReceiptFailure::Invalid),
            Ordering::Equal if lease_ref.epoch != state.epoch => Err(ReceiptFailure::Invalid),
            Ordering::Equal => match &state.status {
                DeliveryStatus::Leased(lease) if lease.deadline > self.record.now => Ok(LeaseStatus::Active),
                DeliveryStatus::Leased(_)
                | DeliveryStatus::Ready
                | DeliveryStatus::Delayed { .. }
                | DeliveryStatus::Blocked
                | DeliveryStatus::Deleted
                | DeliveryStatus::Dead { .. } => Ok(LeaseStatus::Expired),
            },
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
        let Some((epoch, lease_owner)) = state.lease().map(owner_key) else { return };
        if epoch == self.record.epoch {
            let receipt = Receipt { queue, sequence, attempt: state.attempt, epoch: state.epoch };
            effects.ended_leases.push(EndedLease { receipt, lease_owner, end, size: state.size });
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
            }
            DeliveryStatus::Delayed { until } => self.timers.insert(*until, id, sequence),
            DeliveryStatus::Ready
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
            | DeliveryStatus::Blocked
            | DeliveryStatus::Deleted
            | DeliveryStatus::Dead { .. } => return,
        };
        self.timers.remove(lease.deadline, id, sequence);
        self.lease_owners.remove(lease, id, sequence);
    }
}

fn new_lease(terms: &LeaseTerms, granted_at: Timestamp, epoch: Epoch) -> Lease {
    Lease {
        lease_owner: terms.lease_owner,
        epoch,
        granted_at,
        deadline: granted_at.after(terms.duration),
        duration: terms.duration,
        consumer: Arc::clone(&terms.consumer),
    }
}

/// Starts the next attempt on `candidate`. `None` if the message is not available to this lease's owner.
fn start_attempt(
    queue: &mut Queue,
    candidate: LeaseCandidate,
    lease: Lease,
    effects: &mut Effects,
) -> Option<DeliveryState> {
    let mut key = candidate.key.filter(|_| queue.is_by_key());
    if !queue.may_lease(candidate.sequence, key, &lease)
        || queue.is_deleted(candidate.priority, candidate.sequence)
    {
        return None;
    }
    let (mut uncounted, mut suspect) = (0, false);
    let (attempt, size, sub_queue) = if queue.is_next_untracked(candidate.priority, candidate.sequence) {
        effects.changes.extend(queue.advance_cursor(candidate.priority, candidate.sequence, candidate.size));
        (Attempt(1), candidate.size, SubQueue::of(candidate.priority))
    } else if let Some((blocked_key, size)) = queue.unblock(candidate.sequence) {
        key = Some(blocked_key);
        (Attempt(1), size, SubQueue::default())
    } else {
        let state = queue.delivery_state(candidate.sequence).filter(|state| state.is_ready())?;
        (key, uncounted, suspect) = (state.key, state.uncounted, state.suspect);
        (Attempt(state.attempt.0.checked_add(1)?), state.size, state.sub_queue)
    };
    let (epoch, status) = (lease.epoch, DeliveryStatus::Leased(lease));
    Some(DeliveryState { attempt, uncounted, suspect, epoch, size, sub_queue, key, status })
}

/// Moves the cursor past `candidate` and records it as blocked. `None` if it is not next in its sub-queue.
fn block_candidate(
    queue: &mut Queue,
    candidate: LeaseCandidate,
    effects: &mut Effects,
) -> Option<DeliveryState> {
    let LeaseCandidate { sequence, size, priority, .. } = candidate;
    let key = candidate.key.filter(|_| queue.is_by_key() && !queue.at_most_once())?;
    if !queue.is_next_untracked(priority, sequence) || queue.is_deleted(priority, sequence) {
        return None;
    }
    effects.changes.extend(queue.advance_cursor(priority, sequence, size));
    queue.block(sequence, size, key);
    Some(DeliveryState {
        key: Some(key),
        ..DeliveryState::unleased(size, SubQueue::of(priority), DeliveryStatus::Blocked)
    })
}

/// Why a lease ends without an ack.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequeueCause<'a> {
    /// The consumer nacked the message, with a reason that may be empty.
    Nack(Retry, &'a Arc<str>),
    /// The lease expired.
    Deadline,
    /// The consumer's stream ended.
    Release,
    /// The server ended the lease, so the attempt does not count.
    Server,
}

impl RequeueCause<'_> {
    fn counts_as_attempt(self) -> bool {
        match self {
            Self::Nack(Retry::Backoff | Retry::After(_) | Retry::Never, _)
            | Self::Deadline
            | Self::Release => true,
            Self::Nack(Retry::Unstarted, _) | Self::Server => false,
        }
    }

    /// Whether the consumer started the message and never responded. The message may have crashed the
    /// consumer, so it is marked as `suspect`.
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
    /// Ends a message's lease, if any, and returns how many leases ended, including revoked ones.
    pub(super) fn requeue(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        cause: RequeueCause<'_>,
        effects: &mut Effects,
    ) -> u64 {
        let Some(queue) = self.queues.get(&id) else { return 0 };
        let Some(old) = queue.delivery_state(sequence).filter(|state| state.lease().is_some()).cloned()
        else {
            return 0;
        };
        let uncounted = old.uncounted + u32::from(!cause.counts_as_attempt());
        let attempts = old.attempt.0.saturating_sub(uncounted);
        let status = status_after_requeue(queue.settings(), attempts, cause, self.record.now);
        let is_dead = matches!(status, DeliveryStatus::Dead { .. });
        let suspect = old.suspect || cause.is_abandoned() && !queue.is_ordered();
        if is_dead && queue.settings().dead_letter_queue.is_none() {
            self.remove_tracked(id, sequence, cause.lease_end(), effects);
            effects.dropped += 1;
            return 1;
        }
        self.remove_from_indexes(id, sequence, &old);
        self.report_lease_end(id, sequence, &old, cause.lease_end(), effects);
        self.set_delivery_state(id, sequence, DeliveryState { uncounted, suspect, status, ..old }, effects);
        if is_dead { 1 } else { 1 + self.revoke_later_leases(id, sequence, effects) }
    }

    /// Revokes the leases after `sequence` in its ordering group, and returns how many there were.
    fn revoke_later_leases(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) -> u64 {
        let later = self.queues.get(&id).map_or_else(Vec::new, |queue| queue.leased_after(sequence));
        later.iter().for_each(|&later| self.revoke(id, later, effects));
        later.len() as u64
    }

    /// Ends a lease and invalidates its receipt by skipping an attempt number. Neither the revoked attempt
    /// nor the skipped one counts.
    pub(super) fn revoke(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) {
        let old = self.queues.get(&id).and_then(|queue| queue.delivery_state(sequence)).cloned();
        let Some(old) = old else { return };
        self.remove_from_indexes(id, sequence, &old);
        self.report_lease_end(id, sequence, &old, LeaseEnd::Revoked, effects);
        let attempt = Attempt(old.attempt.0.saturating_add(1));
        let uncounted = old.uncounted.saturating_add(2);
        self.set_delivery_state(
            id,
            sequence,
            DeliveryState { attempt, uncounted, status: DeliveryStatus::Ready, ..old },
            effects,
        );
    }

    /// Ends a message's lease or delay, and returns how many messages were affected.
    pub(super) fn fire_timer(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) -> u64 {
        let state = self.queues.get(&id).and_then(|queue| queue.delivery_state(sequence)).cloned();
        let Some(state) = state else { return 0 };
        let Some(lease) = state.lease() else {
            self.remove_from_indexes(id, sequence, &state);
            self.set_delivery_state(
                id,
                sequence,
                DeliveryState { status: DeliveryStatus::Ready, ..state },
                effects,
            );
            return 1;
        };
        if self.is_in_grace_period(lease) {
            self.extend_to_grace_end(id, sequence, &state, effects);
            return 1;
        }
        // A stream of an earlier epoch had no chance to extend its lease, so the attempt does not count.
        let is_old_stream =
            matches!(lease.lease_owner, LeaseOwner::Stream(_)) && lease.epoch < self.record.epoch;
        self.requeue(
            id,
            sequence,
            if is_old_stream { RequeueCause::Server } else { RequeueCause::Deadline },
            effects,
        )
    }
}

/// The status of a message whose lease just ended, after `attempts` counted attempts.
fn status_after_requeue(
    settings: &QueueSettings,
    attempts: u32,
    cause: RequeueCause<'_>,
    now: Timestamp,
) -> DeliveryStatus {
    let is_last_attempt = settings.max_attempts > 0 && attempts >= settings.max_attempts;
    let dead_status = |reason: &str, default: &str| DeliveryStatus::Dead {
        reason: if reason.is_empty() { default.into() } else { reason.into() },
    };
    let delayed_status = |delay| {
        let until = now.after(delay);
        if until > now { DeliveryStatus::Delayed { until } } else { DeliveryStatus::Ready }
    };
    let backoff_status = |backoff: Option<RetryBackoff>| {
        backoff.map_or(DeliveryStatus::Ready, |backoff| delayed_status(backoff.delay(attempts)))
    };
    match cause {
        RequeueCause::Nack(Retry::Unstarted, _) => DeliveryStatus::Ready,
        RequeueCause::Nack(Retry::Never, reason) => dead_status(reason, REASON_NACK),
        RequeueCause::Nack(_, reason) if is_last_attempt => dead_status(reason, REASON_MAX_ATTEMPTS),
        RequeueCause::Deadline | RequeueCause::Release if is_last_attempt => {
            dead_status("", REASON_MAX_ATTEMPTS)
        }
        RequeueCause::Nack(Retry::After(delay), _) => delayed_status(delay),
        RequeueCause::Nack(Retry::Backoff, _) | RequeueCause::Deadline => {
            backoff_status(settings.retry_backoff)
        }
        RequeueCause::Release | RequeueCause::Server => DeliveryStatus::Ready,
    }
}

impl Engine {
    /// Whether sessions of earlier epochs still hold leases.
    #[must_use]
    pub fn has_old_sessions(&self) -> bool {
        self.lease_owners.any_old_stream(self.record.epoch, true).is_some()
    }

    /// Whether `session` holds leases in `queue`.
    #[must_use]
    pub fn has_session(&self, queue: QueueId, session: SessionId) -> bool {
        self.lease_owners.owners_of_session(queue, session).next().is_some()
    }

    /// Any stream that holds session leases in `queue`. The stream itself may have ended.
    #[must_use]
    pub fn any_session_owner(&self, queue: QueueId) -> Option<(Epoch, LeaseOwnerId)> {
        self.lease_owners.any_session_owner(queue)
    }

    /// Transfers the listed leases of a session to its new stream, and requeues the session's other messages.
    pub(super) fn resume(
        &mut self,
        id: QueueId,
        terms: &LeaseTerms,
        lease_refs: &[LeaseRef],
        effects: &mut Effects,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let session = terms.consumer.session;
        let is_valid = |lease_ref: &&LeaseRef| self.check_lease_ref(id, **lease_ref).is_ok();
        let mut listed: Vec<_> =
            lease_refs.iter().filter(is_valid).map(|lease_ref| lease_ref.sequence).collect();
        listed.sort_unstable();
        if let Some(session) = session {
            self.requeue_unlisted(id, session, &listed, effects);
        }
        let mut resumed = Resumed::default();
        let mut seen = BTreeSet::new();
        for (index, lease_ref) in
            lease_refs.iter().enumerate().filter(|(_, lease_ref)| seen.insert(lease_ref.sequence))
        {
            match self
                .check_lease_ref(id, *lease_ref)
                .and_then(|_| self.transfer_lease(id, lease_ref.sequence, terms, effects))
            {
                Ok(size) => {
                    resumed.kept_credit.messages += 1;
                    resumed.kept_credit.bytes += u64::from(size);
                    resumed.kept.push(index);
                }
                Err(failure) => resumed.failures.push((index, failure)),
            }
        }
        Outcome::Resumed(resumed)
    }

    /// Requeues the session's messages that are not in `listed`. The consumer never started them.
    fn requeue_unlisted(
        &mut self,
        id: QueueId,
        session: SessionId,
        listed: &[Sequence],
        effects: &mut Effects,
    ) {
        let owners: Vec<_> = self.lease_owners.owners_of_session(id, session).collect();
        for (epoch, lease_owner) in owners {
            let unlisted = self.lease_owners.leased_sequences(epoch, lease_owner, id);
            let unlisted: Vec<_> =
                unlisted.filter(|sequence| listed.binary_search(sequence).is_err()).collect();
            // Last message first, because requeueing revokes the later leases of the ordering group.
            for sequence in unlisted.into_iter().rev() {
                self.requeue(id, sequence, RequeueCause::Server, effects);
            }
        }
    }

    /// Transfers a lease to a new stream of the same session, and returns the message's size.
    fn transfer_lease(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        terms: &LeaseTerms,
        effects: &mut Effects,
    ) -> Result<u32, ReceiptFailure> {
        let old = self.queues.get(&id).and_then(|queue| queue.delivery_state(sequence)).cloned();
        let old = old.ok_or(ReceiptFailure::Gone)?;
        let DeliveryStatus::Leased(lease) = &old.status else { return Err(ReceiptFailure::Expired) };
        if lease.consumer.session.is_none() || lease.consumer.session != terms.consumer.session {
            return Err(ReceiptFailure::Invalid);
        }
        let now = self.record.now;
        let lease = Lease {
            lease_owner: terms.lease_owner,
            epoch: self.record.epoch,
            granted_at: lease.granted_at,
            deadline: now.after(terms.duration),
            duration: terms.duration,
            consumer: terms.consumer.clone(),
        };
        self.remove_from_indexes(id, sequence, &old);
        let size = old.size;
        self.set_delivery_state(
            id,
            sequence,
            DeliveryState { status: DeliveryStatus::Leased(lease), ..old },
            effects,
        );
        Ok(size)
    }

    /// Extends an expiring session lease to the end of the grace period.
    pub(super) fn extend_to_grace_end(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        old: &DeliveryState,
        effects: &mut Effects,
    ) {
        self.remove_from_indexes(id, sequence, old);
        let mut status = old.status.clone();
        if let DeliveryStatus::Leased(lease) = &mut status {
            lease.deadline = self.record.sessions_until;
        }
        self.set_delivery_state(id, sequence, DeliveryState { status, ..old.clone() }, effects);
    }

    /// Whether the lease belongs to a session of an earlier epoch that may still resume.
    pub(super) fn is_in_grace_period(&self, lease: &Lease) -> bool {
        let is_stream = matches!(lease.lease_owner, LeaseOwner::Stream(_));
        is_stream
            && lease.epoch < self.record.epoch
            && lease.consumer.session.is_some()
            && self.record.now < self.record.sessions_until
    }
}
