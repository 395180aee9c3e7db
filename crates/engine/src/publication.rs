//! Publications: acks and messages over several queues, all of them or none.
//!
//! Only what was done is remembered. What was refused left no trace, and is tried anew.

use std::collections::BTreeMap;

use bbq_types::{
    CallId, Claim, Content, Copies, Few, Publication, Published, QueueId, StoredCopies, Timestamp,
    Transaction,
};

use super::duplicate::Sifted;
use super::outcome::{Effects, Outcome, Recalled, Stale, Unpublished};
use super::publishing::Removals;
use super::{Engine, Queue};

/// The messages that leave each queue before new ones come in.
type FreedByQueue = BTreeMap<QueueId, Removals>;

impl Engine {
    /// Returns the answer to a call that is a repeat, or can't be told from one.
    #[must_use]
    pub fn recall(&self, id: &CallId, now: Timestamp) -> Option<Recalled> {
        match id {
            CallId::Producer(call) => self.producers.recall(call),
            CallId::Transaction(id) => self.transactions.recall(id, now),
        }
    }

    /// The first of some claims that settles nothing. One whose message is gone is among them: who else settled it may have
    /// published what this publication would.
    #[must_use]
    pub fn stale(&self, acks: &[(QueueId, Vec<Claim>)]) -> Option<Stale> {
        for (ack, (queue, claims)) in acks.iter().enumerate() {
            for (claim, &claimed) in claims.iter().enumerate() {
                if let Err(why) = self.stand(*queue, claimed) {
                    return Some(Stale { ack, claim, why });
                }
            }
        }
        None
    }

    /// The messages that these acks remove from each queue.
    #[must_use]
    pub fn freed(&self, acks: &[(QueueId, Vec<Claim>)]) -> BTreeMap<QueueId, Removals> {
        let mut freed = FreedByQueue::new();
        for (id, claims) in acks {
            let track =
                |claim: &Claim| self.queues.get(id).and_then(|queue: &Queue| queue.track(claim.sequence));
            for claim in claims {
                let leaving = freed.entry(*id).or_default();
                if let Some(track) = track(claim)
                    && leaving.sequences.insert(claim.sequence)
                {
                    leaving.messages += 1;
                    leaving.bytes += u64::from(track.size);
                }
            }
        }
        freed
    }

    /// Finds the duplicates of a publication at `now`, in each of its queues.
    ///
    /// # Errors
    /// A queue does not exist, or the publication lacks messages that a queue should get.
    pub fn sift_all(
        &self,
        publication: &Publication,
        now: Timestamp,
    ) -> Result<Vec<(&Queue, Sifted)>, Unpublished> {
        let shares = publication.shares().ok_or(Unpublished::NoQueue)?;
        let sift = |(id, messages): (QueueId, Vec<Content>)| {
            let queue = self.queues.get(&id).ok_or(Unpublished::NoQueue)?;
            Ok((queue, queue.sift(&messages, now)))
        };
        shares.into_iter().map(sift).collect()
    }

    /// Whether every queue takes what it is to get, once what is freed has gone.
    fn takes(&self, publication: &Publication, freed: &FreedByQueue) -> Result<(), Unpublished> {
        let none = Removals::default();
        let has_room = |queue: &Queue, messages: u64, bytes: u64| {
            let id = queue.record().id;
            let full = queue.full(freed.get(&id).unwrap_or(&none), messages, bytes);
            full.map_or(Ok(()), |full| Err(Unpublished::Full(id, full)))
        };
        if !publication.is_plain() {
            let shares = self.sift_all(publication, self.record.now)?;
            let mut new = shares.iter().filter(|(_, sifted)| sifted.messages > 0);
            return new.try_for_each(|(queue, sifted)| has_room(queue, sifted.messages, sifted.bytes));
        }
        // It may go to thousands of queues: without a copy of anything.
        let taken = publication.sized().try_for_each(|(copies, bytes)| {
            let queue = self.queues.get(&copies.queue).ok_or(Unpublished::NoQueue)?;
            has_room(queue, copies.count.into(), bytes.ok_or(Unpublished::NoQueue)?)
        });
        // A queue that is gone counts before one that is full, whichever comes first.
        let is_there = |copies: &Copies| self.queues.contains_key(&copies.queue);
        if taken.is_err() && !publication.copies.iter().all(is_there) {
            Err(Unpublished::NoQueue)
        } else {
            taken
        }
    }

    fn check(&self, publication: &Publication) -> Result<(), Unpublished> {
        let Publication { id, acks, .. } = publication;
        if let Some(recalled) = id.as_ref().and_then(|id| self.recall(id, self.record.now)) {
            return Err(Unpublished::Recalled(recalled));
        }
        if let Some(stale) = self.stale(acks) {
            return Err(Unpublished::Stale(stale));
        }
        self.takes(publication, &self.freed(acks))
    }

    /// Does all of it, unless a part of it can't be done.
    pub(super) fn publish(&mut self, publication: Publication, effects: &mut Effects) -> Outcome {
        if let Err(why) = self.check(&publication) {
            return Outcome::Unpublished(why);
        }
        let Publication { id, acks, messages, copies } = publication;
        for (queue, claims) in acks {
            for Claim { sequence, .. } in claims {
                self.settle(queue, sequence, effects);
            }
        }
        let published = self.spread(messages, &copies, effects);
        match id {
            Some(CallId::Producer(call)) => {
                self.producers.remember(call, StoredCopies::new(&copies, &published), self.record.now);
            }
            Some(CallId::Transaction(id)) => {
                let transaction = Transaction::new(id, self.record.now, &copies, &published);
                self.transactions.remember(transaction, self.record.now);
            }
            None => {}
        }
        Outcome::Published(published)
    }

    /// Stores what every queue takes.
    fn spread(
        &mut self,
        mut messages: Vec<Content>,
        copies: &[Copies],
        effects: &mut Effects,
    ) -> Few<Published> {
        let mut published = Few::with_capacity(copies.len());
        for (place, one) in copies.iter().enumerate() {
            let own = one.of(&messages).expect("every queue takes what it is to get");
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
