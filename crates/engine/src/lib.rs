//! The queue engine: what every command does to every queue.
//!
//! Pure: the time arrives with the command. It never awaits, logs, reads a clock, draws randomness or sees a body.
//! The same commands give the same state, bit for bit.
//!
//! Always true:
//! - a message is in exactly one of untracked (at or past its lane's frontier), returned, delayed, leased, blocked, dead,
//!   gone;
//! - a timer stands if and only if its message is leased or delayed;
//! - dead-letter queues form no circle;
//! - memory follows what was tracked and is not settled, never the backlog.

mod catalog;
mod duplicate;
mod holders;
mod leases;
mod outcome;
mod producers;
mod publication;
mod publishing;
mod queue;
mod relocation;
mod requeue;
mod routing;
mod sessions;
mod single_messages;
mod timer;
mod topic;
mod transactions;
mod verify;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::ops::Bound;

use bbq_types::{
    Command, DeliveryState, DirtyRecords, Duration, EngineRecord, Epoch, LeaseOwner, LeaseOwnerId, QueueId,
    QueueName, QueueRecord, Sequence, Timestamp,
};
pub use duplicate::Deduplicated;
use holders::LeaseOwners;
pub use outcome::{
    Created, Effects, EndedLease, GrantedLease, LeaseEnd, Outcome, PriorResult, PublishError, Resumed,
    StaleAck, TopicOutcome, Updated,
};
use producers::Producers;
pub use publishing::Removals;
pub use queue::{Depth, Eligibility, Queue};
use timer::Timers;
use topic::Topics;
pub use topic::{COMPARISONS_MAX, RouteBudget, RouteError, Topic};
use transactions::Transactions;

/// Holders of deleted queues that each command forgets, at most.
const HOLDERS_TIDIED: usize = 256;

/// All queues and what is in flight in them.
#[derive(Debug, Default)]
pub struct Engine {
    record: EngineRecord,
    queues: BTreeMap<QueueId, Queue>,
    names: BTreeMap<QueueName, QueueId>,
    timers: Timers,
    holders: LeaseOwners,
    /// The queues that name a queue as their dead-letter queue, which need not be there.
    dead_letter_sources: BTreeMap<QueueName, BTreeSet<QueueId>>,
    topics: Topics,
    transactions: Transactions,
    producers: Producers,
    dirty: BTreeSet<QueueId>,
    /// How many deduplication ids all queues remember, and when each queue is to forget its first.
    deduplication_ids: usize,
    prune_schedule: BTreeSet<(Timestamp, QueueId)>,
    /// How many messages that were published with a delay are in all queues, waiting or not.
    scheduled: usize,
    /// How many messages of all queues are blocked.
    blocked: u64,
    tracked: usize,
    garbage: Vec<Garbage>,
}

/// The memory of a deleted queue. Dropping it is slow if many messages were in flight, so drop it where nobody waits.
pub type Garbage = Box<dyn Any + Send + Sync>;

impl Engine {
    /// The engine as it was when `record`, `queues` and `tracked` were taken from it.
    #[must_use]
    pub fn restore(
        record: EngineRecord,
        queues: impl IntoIterator<Item = QueueRecord>,
        tracked: impl IntoIterator<Item = (QueueId, Sequence, DeliveryState)>,
    ) -> Self {
        let mut engine = Self { record, ..Self::default() };
        for queue in queues {
            engine.names.insert(queue.name.clone(), queue.id);
            engine.update_dead_letter_index(queue.id, None, queue.settings.dead_letter_queue.clone());
            engine.queues.insert(queue.id, Queue::new(queue));
        }
        for (id, sequence, delivery_state) in tracked {
            if engine.queues.contains_key(&id) {
                engine.index(id, sequence, &delivery_state);
                engine.scheduled += usize::from(delivery_state.sub_queue.is_delayed());
                engine.queues.entry(id).and_modify(|queue| queue.restore(sequence, delivery_state));
            }
        }
        engine.blocked = engine.queues.values().map(Queue::blocked_count).sum();
        engine.tracked = engine.queues.values().map(Queue::tracked_count).sum();
        engine
    }

    /// The engine's stored state, apart from its queues.
    #[must_use]
    pub fn record(&self) -> EngineRecord {
        self.record
    }

    /// A queue by its id.
    #[must_use]
    pub fn queue(&self, id: QueueId) -> Option<&Queue> {
        self.queues.get(&id)
    }

    /// A queue by its name.
    #[must_use]
    pub fn queue_by_name(&self, name: &QueueName) -> Option<&Queue> {
        self.names.get(name).and_then(|id| self.queues.get(id))
    }

    /// Queues by name, from `first` on, which need not be a name.
    pub fn queues_from(&self, first: &str) -> impl Iterator<Item = &Queue> {
        let named = self.names.range::<str, _>((Bound::Included(first), Bound::Unbounded));
        named.filter_map(|(_, id)| self.queues.get(id))
    }

    /// How many messages of all queues are blocked.
    #[must_use]
    pub fn blocked_count(&self) -> u64 {
        self.blocked
    }

    /// How many messages of all queues are known one by one: leased, ready after that, delayed, or dead.
    #[must_use]
    pub fn tracked_count(&self) -> usize {
        self.tracked
    }

    /// How many topics and bindings there are together.
    #[must_use]
    pub fn topic_entries(&self) -> usize {
        self.topics.len()
    }

    /// How many queues there are.
    #[must_use]
    pub fn queue_count(&self) -> usize {
        self.queues.len()
    }

    /// Whether streams of earlier epochs still hold something that waits for nobody: see `Command::EndStreams`.
    #[must_use]
    pub fn has_old_streams(&self) -> bool {
        self.holders.stream_before(self.record.epoch, false).is_some()
    }

    /// Takes the memory of the queues that were deleted since the last call.
    pub fn take_garbage(&mut self) -> Vec<Garbage> {
        std::mem::take(&mut self.garbage)
    }

    /// All queues, by id.
    pub fn queues(&self) -> impl Iterator<Item = &Queue> {
        self.queues.values()
    }

    /// The queue and the kind of a holder, if it holds any leases.
    #[must_use]
    pub fn find_lease_owner(&self, lease_owner: LeaseOwnerId) -> Option<(QueueId, LeaseOwner)> {
        self.holders.find(self.record.epoch, lease_owner).filter(|(queue, _)| self.queues.contains_key(queue))
    }

    /// Messages whose lease or delay is over at `now`, queue by queue.
    pub fn due_timers(&self, now: Timestamp) -> impl Iterator<Item = (QueueId, Sequence)> {
        self.timers.all_due(now)
    }

    /// When the first lease or delay ends, if any stands.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.timers.first()
    }

    /// How many messages that were published with a delay are in all queues, waiting or not. Each is known one by one.
    #[must_use]
    pub fn scheduled_count(&self) -> usize {
        self.scheduled
    }

    /// Takes the changes since the last call, except those to messages.
    pub fn take_dirty(&mut self) -> DirtyRecords {
        let dirty = std::mem::take(&mut self.dirty);
        let queues = dirty.iter().filter_map(|id| self.queues.get(id));
        let mut dirty: DirtyRecords = queues.map(|queue| queue.record().clone()).collect();
        self.topics.take_dirty(&mut dirty);
        self.transactions.take_dirty(&mut dirty);
        self.producers.take_dirty(&mut dirty);
        dirty
    }

    /// Feeds the whole state to `hasher`: equal states give equal hashes.
    pub fn digest(&self, hasher: &mut impl Hasher) {
        self.record.hash(hasher);
        for queue in self.queues.values() {
            queue.hash(hasher);
        }
        self.topics.hash(hasher);
        self.transactions.hash(hasher);
        self.producers.hash(hasher);
    }

    /// Does what `command` says, at `now`, and adds what came of it to `effects`. `now` must not go back.
    ///
    /// # Panics
    /// If `now` is before the time of an earlier command: the journal would not replay to the same state.
    pub fn apply(&mut self, now: Timestamp, command: Command, effects: &mut Effects) -> Outcome {
        assert!(now >= self.record.now, "time went back from {:?} to {now:?}", self.record.now);
        self.record.now = now;
        self.holders.tidy(HOLDERS_TIDIED);
        match command {
            Command::StartEpoch { limit, grace } => self.start_epoch(limit, grace, effects),
            Command::ReleaseOldStreams { limit, sessions } => {
                Outcome::Requeued { messages: self.release_old_streams(limit, sessions, effects) }
            }
            Command::Resume { queue, terms: offer, lease_refs } => {
                self.resume(queue, &offer, &lease_refs, effects)
            }
            Command::CreateQueue { name, settings } => self.create(name, settings, now),
            Command::DeleteQueue { queue } => self.delete(queue, effects),
            Command::PurgeQueue { queue } => self.purge(queue, effects),
            Command::PurgeUntracked { queue } => self.purge_untracked(queue, effects),
            Command::PurgeTracked { queue, from, until, limit } => {
                self.purge_tracked(queue, (from, until), limit, effects)
            }
            Command::Publish(publication) => self.publish(publication, effects),
            Command::Drop { queue, candidates } => self.drop_messages(queue, &candidates, effects),
            Command::DeleteMessages { queue, candidates } => {
                self.delete_messages(queue, &candidates, effects)
            }
            Command::Promote { queue, sequences } => self.promote(queue, &sequences, effects),
            Command::Expire { queue, candidates } => self.expire(queue, &candidates, effects),
            Command::Prune { limit } => self.prune(limit, effects),
            Command::SetClock { offset } => {
                self.record.clock_offset = offset;
                Outcome::ClockSet
            }
            Command::Lease { queue, terms: offers, candidates } => {
                self.grant(queue, &offers, &candidates, effects)
            }
            Command::Ack { queue, lease_refs } => self.ack(queue, &lease_refs, effects),
            Command::Nack { queue, lease_refs, retry, reason } => {
                self.nack(queue, &lease_refs, retry, &reason, effects)
            }
            Command::Extend { queue, lease_refs, duration } => {
                self.extend(queue, &lease_refs, duration, effects)
            }
            Command::Release { queue, lease_owner, counted: charged, limit } => {
                self.release(queue, lease_owner, &charged, limit, effects)
            }
            Command::FireTimers { limit } => self.fire_timers(limit, effects),
            Command::UpdateQueue { queue, settings } => self.update(queue, settings),
            Command::Move { queue, kind: which, messages } => self.relocate(queue, which, messages, effects),
            Command::Topic(command) => self.change_topic(command, now),
        }
    }

    fn start_epoch(&mut self, limit: u32, grace: Duration, effects: &mut Effects) -> Outcome {
        let epoch = self.record.epoch.0.checked_add(1).expect("fewer than 2^32 starts");
        self.record.epoch = Epoch(epoch);
        let waits = grace > Duration::default();
        self.record.sessions_until = if waits { self.record.now.after(grace) } else { Timestamp::default() };
        let released = self.release_old_streams(limit, false, effects);
        Outcome::Started { epoch: self.record.epoch, released }
    }
}

#[cfg(test)]
mod tests;
