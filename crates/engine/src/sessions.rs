//! Releasing, detaching and resuming the leases of a stream that ends.
//!
//! If a consumer without a session ends its stream, its leases are *released* at once. Otherwise they are
//! *detached*: they keep running, at most for a short wait, and a new stream of the same session can *resume*
//! them. Streams also end with their epoch (at a restart or leader change), and then no attempt counts.
//!
//! Invariant: after a session resumes, only its new stream holds the session's leases. Receipts stay valid.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{
    Epoch, Lease, LeaseOwner, LeaseOwnerId, LeaseRef, LeaseTerms, Millis, OnExpiry, QueueId, ReceiptFailure,
    Sequence, SessionId, StreamEnd,
};

use crate::engine::Engine;
use crate::index::{OwnerKey, latest_lease};
use crate::leases::new_lease;
use crate::outcome::{Effects, Outcome, Resumed};
use crate::queue::Queue;
use crate::requeue::RequeueCause;

/// A position among the leases of earlier epochs' plain streams; see [`Engine::old_plain_leases`].
#[derive(Clone, Copy, Debug)]
pub struct LeaseCursor(OwnerKey, Sequence);

impl LeaseCursor {
    /// The position before all leases.
    pub const START: Self = Self((Epoch(0), LeaseOwnerId(0), QueueId(0)), Sequence(0));
}

impl Engine {
    /// Lists up to `limit` leases that plain streams of earlier epochs hold, by queue. Also returns where the next
    /// page begins, unless this one is the last.
    #[must_use]
    pub fn old_plain_leases(
        &self,
        LeaseCursor(owner, sequence): LeaseCursor,
        limit: usize,
    ) -> (BTreeMap<QueueId, Vec<LeaseRef>>, Option<LeaseCursor>) {
        let mut leases = self.lease_owners.old_plain_leases(self.record.epoch, (owner, sequence));
        let mut page = BTreeMap::<_, Vec<_>>::new();
        for ((.., queue), sequence) in leases.by_ref().take(limit) {
            // The owners of a deleted queue are removed lazily.
            if let Some(state) = self.delivery_state(queue, sequence) {
                let lease_ref = LeaseRef { sequence, attempt: state.attempt, epoch: state.epoch };
                page.entry(queue).or_default().push(lease_ref);
            }
        }
        (page, leases.next().map(|(owner, sequence)| LeaseCursor(owner, sequence)))
    }

    /// The stream of the current epoch that holds the lease of `lease_ref`, or held it until it expired.
    #[must_use]
    pub fn stream_of_lease(&self, queue: QueueId, lease_ref: LeaseRef) -> Option<LeaseOwnerId> {
        self.check_lease_ref(queue, lease_ref).ok()?;
        let lease = latest_lease(self.delivery_state(queue, lease_ref.sequence)?)?;
        match lease.lease_owner {
            LeaseOwner::Stream(stream) if lease.epoch == self.record.epoch => Some(stream),
            LeaseOwner::Stream(_) | LeaseOwner::Receive(_) => None,
        }
    }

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

    /// Whether a stream of the current epoch has a session and holds leases in `queue`.
    #[must_use]
    pub fn is_session_owner(&self, queue: QueueId, lease_owner: LeaseOwnerId) -> bool {
        self.lease_owners.is_session((self.record.epoch, lease_owner, queue))
    }

    /// The leases that a stream of the current epoch holds in `queue`, in sequence order.
    pub fn stream_leases(
        &self,
        queue: QueueId,
        stream: LeaseOwnerId,
    ) -> impl Iterator<Item = (LeaseRef, &Lease)> {
        self.lease_owners.leased_sequences(self.record.epoch, stream, queue).filter_map(move |sequence| {
            let state = self.delivery_state(queue, sequence)?;
            Some((LeaseRef { sequence, attempt: state.attempt, epoch: state.epoch }, state.lease()?))
        })
    }

    /// Whether an owner of the current epoch may have started on more than one of its messages.
    #[must_use]
    pub fn may_run_several(&self, queue: QueueId, lease_owner: LeaseOwnerId) -> bool {
        let leases = self.leases_of((self.record.epoch, lease_owner, queue));
        leases.filter(|&(_, may_have_started)| may_have_started).nth(1).is_some()
    }

    /// Any stream that holds leases in `queue`. The stream itself may have ended.
    #[must_use]
    pub fn any_stream_owner(&self, queue: QueueId) -> Option<(Epoch, LeaseOwnerId)> {
        self.lease_owners.any_stream_owner(queue)
    }

    pub(super) fn release(
        &mut self,
        id: QueueId,
        lease_owner: LeaseOwnerId,
        end: StreamEnd,
        limit: u32,
        effects: &mut Effects,
    ) -> Outcome {
        let key = (self.record.epoch, lease_owner, id);
        Outcome::Requeued { messages: self.requeue_leases_of(key, end, limit, effects) }
    }

    /// Releases up to `limit` leases held by streams of earlier epochs, and returns how many ended.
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
            let budget = u32::try_from(u64::from(limit) - ended_leases).unwrap_or(u32::MAX);
            if self.queues.contains_key(&queue) {
                ended_leases += self.requeue_leases_of(key, StreamEnd::Server, budget, effects);
            } else {
                self.lease_owners.remove_stream(key);
            }
        }
        ended_leases
    }

    /// Requeues up to `limit` of an owner's messages, and returns how many leases ended.
    fn requeue_leases_of(&mut self, key: OwnerKey, end: StreamEnd, limit: u32, effects: &mut Effects) -> u64 {
        let (epoch, lease_owner, id) = key;
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let leased = || self.lease_owners.leased_sequences(epoch, lease_owner, id);
        if self.queues.get(&id).is_some_and(Queue::is_ordered) && leased().nth(limit).is_some() {
            // If there are more leases than `limit`, revoke the last ones, so that the messages that stay
            // leased are still the first ones in delivery order.
            let last_leases: Vec<_> = leased().rev().take(limit).collect();
            for &sequence in &last_leases {
                self.revoke(id, sequence, effects);
            }
            return last_leases.len() as u64;
        }
        let leases: Vec<_> = self.leases_of(key).take(limit).collect();
        let requeue = |(sequence, may_have_started)| {
            let cause = RequeueCause::from(if may_have_started { end.into() } else { OnExpiry::Requeue });
            self.requeue(id, sequence, cause, effects)
        };
        leases.into_iter().map(requeue).sum()
    }

    /// An owner's messages in sequence order, each with whether its consumer may have started on it. Within
    /// an ordering group, that is only the first message.
    fn leases_of(&self, (epoch, lease_owner, id): OwnerKey) -> impl Iterator<Item = (Sequence, bool)> {
        let queue = self.queues.get(&id);
        let mut seen_groups = BTreeSet::new();
        self.lease_owners.leased_sequences(epoch, lease_owner, id).map(move |sequence| {
            let group = queue.and_then(|queue| queue.ordering_group(sequence));
            (sequence, group.is_none_or(|group| seen_groups.insert(group)))
        })
    }

    /// Shortens up to `limit` leases of an ended stream to `wait`, and records what their expiry will mean.
    /// Skips the leases that an earlier command has detached.
    pub(super) fn detach(
        &mut self,
        (id, lease_owner): (QueueId, LeaseOwnerId),
        end: StreamEnd,
        wait: Millis,
        limit: u32,
        effects: &mut Effects,
    ) -> Outcome {
        let mut leases: Vec<_> = self.leases_of((self.record.epoch, lease_owner, id)).collect();
        leases.retain(|&(sequence, _)| {
            let lease = self.delivery_state(id, sequence).and_then(|state| state.lease());
            lease.is_some_and(|lease| lease.on_expiry == OnExpiry::Count)
        });
        leases.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
        let until = self.record.now.after(wait);
        for &(sequence, may_have_started) in &leases {
            self.update_lease(id, sequence, effects, |_, lease| {
                lease.deadline = lease.deadline.min(until);
                lease.on_expiry = if may_have_started { end.into() } else { OnExpiry::Requeue };
            });
        }
        Outcome::Detached { messages: leases.len() as u64 }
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
        if let Some(session) = terms.consumer.session {
            let valid = lease_refs.iter().filter(|&&lease_ref| self.check_lease_ref(id, lease_ref).is_ok());
            self.requeue_unlisted(id, session, &valid.map(|lease_ref| lease_ref.sequence).collect(), effects);
        }
        // In sequence order, because a lease in an ordering group is restored only after the one before it.
        let mut listed: Vec<_> = lease_refs.iter().copied().enumerate().collect();
        listed.sort_by_key(|(_, lease_ref)| lease_ref.sequence);
        let mut resumed = Resumed::default();
        let mut kept = BTreeSet::new();
        for (index, lease_ref) in listed {
            let checked = self.check_lease_ref(id, lease_ref);
            if checked.is_ok() && !kept.insert(lease_ref.sequence) {
                continue;
            }
            match checked.and_then(|()| self.transfer_lease(id, lease_ref.sequence, terms, effects)) {
                Ok(size) => {
                    resumed.kept_credit.messages += 1;
                    resumed.kept_credit.bytes += u64::from(size);
                }
                Err(failure) => resumed.failures.push((index, failure)),
            }
        }
        resumed.failures.sort_unstable_by_key(|&(index, _)| index);
        Outcome::Resumed(resumed)
    }

    /// Requeues the session's messages that are not in `listed`, without counting an attempt.
    fn requeue_unlisted(
        &mut self,
        id: QueueId,
        session: SessionId,
        listed: &BTreeSet<Sequence>,
        effects: &mut Effects,
    ) {
        let owners: Vec<_> = self.lease_owners.owners_of_session(id, session).collect();
        for (epoch, lease_owner) in owners {
            let leased = self.lease_owners.leased_sequences(epoch, lease_owner, id);
            let unlisted: Vec<_> = leased.filter(|sequence| !listed.contains(sequence)).collect();
            // Last message first, because requeueing revokes the later leases of the ordering group.
            for sequence in unlisted.into_iter().rev() {
                self.requeue(id, sequence, RequeueCause::Returned, effects);
            }
        }
    }

    /// Gives a running or lapsed lease to a new stream of the same session, and returns the message's size.
    fn transfer_lease(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        terms: &LeaseTerms,
        effects: &mut Effects,
    ) -> Result<u32, ReceiptFailure> {
        let queue = self.queues.get(&id).ok_or(ReceiptFailure::Gone)?;
        let state = queue.delivery_state(sequence).ok_or(ReceiptFailure::Gone)?;
        let old = latest_lease(state).ok_or(ReceiptFailure::Expired)?;
        if old.consumer.session.is_none() || old.consumer.session != terms.consumer.session {
            return Err(ReceiptFailure::Invalid);
        }
        let now = self.record.now;
        let size = state.size;
        let lease = Lease {
            granted_at: old.granted_at,
            fairness_key: old.fairness_key,
            is_final: old.is_final,
            deadline: queue.settings().lease_deadline(old.granted_at, now, terms.duration),
            ..new_lease(queue.settings(), terms, now, self.record.epoch)
        };
        if state.lease().is_some() {
            self.update_lease(id, sequence, effects, |_, old| *old = lease);
        } else {
            self.check_processing_time(id, sequence)?;
            self.restore_lease(id, sequence, lease, effects)?;
        }
        Ok(size)
    }
}
