//! Publications: acks and messages over several queues, all of them or none.
//!
//! Only what was done is remembered. What was refused left no trace, and is tried anew.

use std::collections::BTreeMap;

use bbq_types::{
    Content, Fanout, IdempotencyKey, LeaseRef, Publication, PublishResult, Published, QueueId, SmallList,
    Timestamp, Transaction,
};

use super::duplicate::Deduplicated;
use super::outcome::{Effects, Outcome, PriorResult, PublishError, StaleAck};
use super::publishing::Removals;
use super::{Engine, Queue};

/// The messages that leave each queue before new ones come in.
type FreedByQueue = BTreeMap<QueueId, Removals>;

impl Engine {
    /// Returns the answer to a call that is a repeat, or can't be told from one.
    #[must_use]
    pub fn prior_result(&self, id: &IdempotencyKey, now: Timestamp) -> Option<PriorResult> {
        match id {
            IdempotencyKey::Producer(call) => self.producers.recall(call),
            IdempotencyKey::Transaction(id) => self.transactions.recall(id, now),
        }
    }

    /// The first of some claims that settles nothing. One whose message is gone is among them: who else settled it may have
    /// published what this publication would.
    #[must_use]
    pub fn find_stale_ack(&self, acks: &[(QueueId, Vec<LeaseRef>)]) -> Option<StaleAck> {
        for (ack, (queue, lease_refs)) in acks.iter().enumerate() {
            for (lease_ref, &claimed) in lease_refs.iter().enumerate() {
                if let Err(why) = self.check_lease_ref(*queue, claimed) {
                    return Some(StaleAck { queue_index: ack, ref_index: lease_ref, reason: why });
                }
            }
        }
        None
    }

    /// The messages that these acks remove from each queue.
    #[must_use]
    pub fn removed_by_acks(&self, acks: &[(QueueId, Vec<LeaseRef>)]) -> BTreeMap<QueueId, Removals> {
        let mut freed = FreedByQueue::new();
        for (id, lease_refs) in acks {
            let delivery_state = |lease_ref: &LeaseRef| {
                self.queues.get(id).and_then(|queue: &Queue| queue.delivery_state(lease_ref.sequence))
            };
            for lease_ref in lease_refs {
                let leaving = freed.entry(*id).or_default();
                if let Some(delivery_state) = delivery_state(lease_ref)
                    && leaving.sequences.insert(lease_ref.sequence)
                {
                    leaving.messages += 1;
                    leaving.bytes += u64::from(delivery_state.size);
                }
            }
        }
        freed
    }

    /// Finds the duplicates of a publication at `now`, in each of its queues.
    ///
    /// # Errors
    /// A queue does not exist, or the publication lacks messages that a queue should get.
    pub fn deduplicate_all(
        &self,
        publication: &Publication,
        now: Timestamp,
    ) -> Result<Vec<(&Queue, Deduplicated)>, PublishError> {
        let shares = publication.messages_by_queue().ok_or(PublishError::NoQueue)?;
        let sift = |(id, messages): (QueueId, Vec<Content>)| {
            let queue = self.queues.get(&id).ok_or(PublishError::NoQueue)?;
            Ok((queue, queue.deduplicate(&messages, now)))
        };
        shares.into_iter().map(sift).collect()
    }

    /// Whether every queue takes what it is to get, once what is freed has gone.
    fn check_capacity(&self, publication: &Publication, freed: &FreedByQueue) -> Result<(), PublishError> {
        let none = Removals::default();
        let has_room = |queue: &Queue, messages: u64, bytes: u64| {
            let id = queue.record().id;
            let full = queue.exceeded_limit(freed.get(&id).unwrap_or(&none), messages, bytes);
            full.map_or(Ok(()), |full| Err(PublishError::Full(id, full)))
        };
        if !publication.is_simple() {
            let shares = self.deduplicate_all(publication, self.record.now)?;
            let mut new = shares.iter().filter(|(_, sifted)| sifted.messages > 0);
            return new.try_for_each(|(queue, sifted)| has_room(queue, sifted.messages, sifted.bytes));
        }
        // It may go to thousands of queues: without a copy of anything.
        let taken = publication.fanout_sizes().try_for_each(|(copies, bytes)| {
            let queue = self.queues.get(&copies.queue).ok_or(PublishError::NoQueue)?;
            has_room(queue, copies.count.into(), bytes.ok_or(PublishError::NoQueue)?)
        });
        // A queue that is gone counts before one that is full, whichever comes first.
        let is_there = |copies: &Fanout| self.queues.contains_key(&copies.queue);
        if taken.is_err() && !publication.fanouts.iter().all(is_there) {
            Err(PublishError::NoQueue)
        } else {
            taken
        }
    }

    fn check_publication(&self, publication: &Publication) -> Result<(), PublishError> {
        let Publication { id, acks, .. } = publication;
        if let Some(recalled) = id.as_ref().and_then(|id| self.prior_result(id, self.record.now)) {
            return Err(PublishError::Repeated(recalled));
        }
        if let Some(stale) = self.find_stale_ack(acks) {
            return Err(PublishError::Stale(stale));
        }
        self.check_capacity(publication, &self.removed_by_acks(acks))
    }

    /// Does all of it, unless a part of it can't be done.
    pub(super) fn publish(&mut self, publication: Publication, effects: &mut Effects) -> Outcome {
        if let Err(why) = self.check_publication(&publication) {
            return Outcome::PublishFailed(why);
        }
        let Publication { id, acks, messages, fanouts: copies } = publication;
        for (queue, lease_refs) in acks {
            for LeaseRef { sequence, .. } in lease_refs {
                self.settle(queue, sequence, effects);
            }
        }
        let published = self.fan_out(messages, &copies, effects);
        match id {
            Some(IdempotencyKey::Producer(call)) => {
                self.producers.remember(call, PublishResult::new(&copies, &published), self.record.now);
            }
            Some(IdempotencyKey::Transaction(id)) => {
                let transaction = Transaction::new(id, self.record.now, &copies, &published);
                self.transactions.remember(transaction, self.record.now);
            }
            None => {}
        }
        Outcome::Published(published)
    }

    /// Stores what every queue takes.
    fn fan_out(
        &mut self,
        mut messages: Vec<Content>,
        copies: &[Fanout],
        effects: &mut Effects,
    ) -> SmallList<Published> {
        let mut published = SmallList::with_capacity(copies.len());
        for (place, one) in copies.iter().enumerate() {
            let own = one.slice(&messages).expect("every queue takes what it is to get");
            // Mostly there is one queue, and it gets all of them.
            let own = match place + 1 == copies.len() && own.len() == messages.len() {
                true => std::mem::take(&mut messages),
                false => own.to_vec(),
            };
            published.extend(self.store(one.queue, own, effects));
        }
        published
    }
}
