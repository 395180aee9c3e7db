//! Sessions: a consumer whose stream the server ended comes back for the messages that it still works on.
//!
//! A receipt stays what it was. Only the lease moves, to the new stream.
//!
//! Always true: after a consumer has come back, only its new stream holds messages of its session.

use std::collections::BTreeSet;

use bbq_types::{
    DeliveryState, DeliveryStatus, Epoch, Lease, LeaseOwner, LeaseOwnerId, LeaseRef, LeaseTerms, QueueId,
    ReceiptFailure, Sequence, SessionId,
};

use super::Engine;
use super::outcome::{Effects, Outcome, Resumed};
use super::requeue::RequeueCause;

impl Engine {
    /// Whether leases of sessions wait for consumers of earlier epochs.
    #[must_use]
    pub fn has_old_sessions(&self) -> bool {
        self.holders.stream_before(self.record.epoch, true).is_some()
    }

    /// Whether a session has messages of a queue.
    #[must_use]
    pub fn has_session(&self, queue: QueueId, session: SessionId) -> bool {
        self.holders.of_session(queue, session).next().is_some()
    }

    /// The stream of a session that has messages of a queue. It may have ended.
    #[must_use]
    pub fn any_session_owner(&self, queue: QueueId) -> Option<(Epoch, LeaseOwnerId)> {
        self.holders.any_session(queue)
    }

    /// Gives the messages that a session still has to its new stream, and all others that it held back to the queue.
    pub(super) fn resume(
        &mut self,
        id: QueueId,
        offer: &LeaseTerms,
        lease_refs: &[LeaseRef],
        effects: &mut Effects,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let session = offer.consumer.session;
        let is_valid = |lease_ref: &&LeaseRef| self.check_lease_ref(id, **lease_ref).is_ok();
        let mut wanted: Vec<_> =
            lease_refs.iter().filter(is_valid).map(|lease_ref| lease_ref.sequence).collect();
        wanted.sort_unstable();
        if let Some(session) = session {
            self.requeue_unwanted(id, session, &wanted, effects);
        }
        let mut resumed = Resumed::default();
        let mut seen = BTreeSet::new();
        for (place, lease_ref) in
            lease_refs.iter().enumerate().filter(|(_, lease_ref)| seen.insert(lease_ref.sequence))
        {
            match self
                .check_lease_ref(id, *lease_ref)
                .and_then(|_| self.move_lease(id, lease_ref.sequence, offer, effects))
            {
                Ok(size) => {
                    resumed.held.messages += 1;
                    resumed.held.bytes += u64::from(size);
                    resumed.kept.push(place);
                }
                Err(why) => resumed.failures.push((place, why)),
            }
        }
        Outcome::Resumed(resumed)
    }

    /// Gives back what a session holds besides the messages that it wants to keep. Nobody began to work on these.
    fn requeue_unwanted(
        &mut self,
        id: QueueId,
        session: SessionId,
        wanted: &[Sequence],
        effects: &mut Effects,
    ) {
        let holders: Vec<_> = self.holders.of_session(id, session).collect();
        for (epoch, lease_owner) in holders {
            let rest = self.holders.held(epoch, lease_owner, id);
            let rest: Vec<_> = rest.filter(|sequence| wanted.binary_search(sequence).is_err()).collect();
            // The last first: where there is an order, what was leased after one that goes back goes with it.
            for sequence in rest.into_iter().rev() {
                self.requeue(id, sequence, RequeueCause::Server, effects);
            }
        }
    }

    /// Binds the lease of a message to a new stream of the same session; the message's size.
    fn move_lease(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        offer: &LeaseTerms,
        effects: &mut Effects,
    ) -> Result<u32, ReceiptFailure> {
        let old = self.queues.get(&id).and_then(|queue| queue.delivery_state(sequence)).cloned();
        let old = old.ok_or(ReceiptFailure::Gone)?;
        let DeliveryStatus::Leased(lease) = &old.status else { return Err(ReceiptFailure::Expired) };
        if lease.consumer.session.is_none() || lease.consumer.session != offer.consumer.session {
            return Err(ReceiptFailure::Invalid);
        }
        let now = self.record.now;
        let lease = Lease {
            lease_owner: offer.lease_owner,
            epoch: self.record.epoch,
            granted_at: lease.granted_at,
            deadline: now.after(offer.duration),
            duration: offer.duration,
            consumer: offer.consumer.clone(),
        };
        self.unindex(id, sequence, &old);
        let size = old.size;
        self.put(id, sequence, DeliveryState { status: DeliveryStatus::Leased(lease), ..old }, effects);
        Ok(size)
    }

    /// The lease of a message would run out while its consumer may still come back: it lasts until nobody waits any more.
    pub(super) fn extend_to_grace_end(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        old: &DeliveryState,
        effects: &mut Effects,
    ) {
        self.unindex(id, sequence, old);
        let mut state = old.status.clone();
        if let DeliveryStatus::Leased(lease) = &mut state {
            lease.deadline = self.record.sessions_until;
        }
        self.put(id, sequence, DeliveryState { status: state, ..old.clone() }, effects);
    }

    /// Whether a lease waits for a consumer whose stream ended with an earlier epoch.
    pub(super) fn is_in_grace_period(&self, lease: &Lease) -> bool {
        let is_stream = matches!(lease.lease_owner, LeaseOwner::Stream(_));
        is_stream
            && lease.epoch < self.record.epoch
            && lease.consumer.session.is_some()
            && self.record.now < self.record.sessions_until
    }
}
