//! The store under a script, and a simple in-memory implementation that is built from the engine's changes.
//!
//! Invariants:
//! - An engine restored from the store has the same digest as the live engine.
//! - The store has the content of every message that exists, and of no other.

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::sync::Arc;

use bbq_engine::{Effects, Engine, Queue};
use bbq_store::Lookup;
use bbq_types::{
    Change, Command, DeduplicationId, DeliveryState, DeliveryStatus, DirtyRecords, EngineRecord, PageEntry,
    PageId, PageRecord, QueueId, Sequence, StoredMessage, SubQueue, SubQueueId, Timestamp,
};
use xxhash_rust::xxh3::Xxh3;

use crate::MessageSource;

/// The storage that a script's engine is restored from.
pub trait ScriptStore {
    /// Records one log entry and its effects.
    fn entry(&mut self, engine: &mut Engine, now: Timestamp, commands: &[Command], effects: &Effects);

    /// Restores the engine from storage alone.
    fn restart(&mut self) -> Engine;

    /// Reads a message.
    fn content(&mut self, sub_queue: SubQueueId, sequence: Sequence) -> Option<StoredMessage>;

    /// Reads a page that exists.
    fn page(&mut self, queue: QueueId, id: PageId) -> Arc<[PageEntry]>;

    /// All messages, in memory, for the dispatcher to read.
    fn messages(&self) -> &MemoryStore;

    /// Panics unless the stored state matches `engine`.
    fn verify(&mut self, engine: &Engine);
}

type StoredPage = (PageRecord, Arc<[PageEntry]>);

/// A store made of plain maps.
#[derive(Debug, Default)]
pub struct MemoryStore {
    record: EngineRecord,
    rows: DirtyRecords,
    tracked: BTreeMap<(QueueId, Sequence), DeliveryState>,
    messages: BTreeMap<(QueueId, Sequence), (SubQueue, StoredMessage)>,
    deduplication_ids: BTreeMap<(QueueId, Sequence), (DeduplicationId, Timestamp)>,
    pages: BTreeMap<(QueueId, PageId), StoredPage>,
}

/// A hash of the engine's replicated state.
pub fn digest(engine: &Engine) -> u64 {
    let mut hasher = Xxh3::new();
    engine.digest(&mut hasher);
    hasher.finish()
}

impl MemoryStore {
    fn change(&mut self, change: Change) {
        match change {
            Change::Stored { queue, first, published_at, messages, sub_queues } => {
                for (index, content) in (0_u32..).zip(messages) {
                    let sequence = first.plus(u64::from(index));
                    let message = StoredMessage { sequence, published_at, content };
                    let sub_queue = sub_queues
                        .iter()
                        .find(|&&(position, _)| position == index)
                        .map_or(SubQueue::default(), |entry| entry.1);
                    let previous = self.messages.insert((queue, sequence), (sub_queue, message));
                    assert_eq!(previous, None, "{sequence} is stored twice");
                }
            }
            Change::Tracked { queue, sequence, delivery_state } => {
                let sub_queue = self.messages.get(&(queue, sequence)).map(|&(sub_queue, _)| sub_queue);
                assert_eq!(
                    sub_queue,
                    Some(delivery_state.sub_queue),
                    "{sequence} is tracked, but gone or elsewhere"
                );
                self.tracked.insert((queue, sequence), delivery_state);
            }
            Change::Settled { queue, sub_queue, sequence } => {
                let message = self.messages.remove(&(queue, sequence));
                assert_eq!(
                    message.map(|(sub_queue, _)| sub_queue),
                    Some(sub_queue),
                    "{sequence} is settled twice"
                );
                self.tracked.remove(&(queue, sequence));
            }
            Change::Purged { queue, sub_queue, from, until } => {
                let range = self.messages.range((queue, from)..(queue, until));
                let purged: Vec<_> =
                    range.filter(|(_, (other, _))| *other == sub_queue).map(|(&key, _)| key).collect();
                for key in purged {
                    let delivery_state = self.tracked.remove(&key);
                    let deleted = delivery_state
                        .is_none_or(|delivery_state| delivery_state.status == DeliveryStatus::Deleted);
                    assert!(deleted, "{} is purged, but tracked", key.1);
                    self.messages.remove(&key);
                }
            }
            Change::PagedOut { queue, page, entries } => {
                for PageEntry { sequence, state } in entries.iter() {
                    assert_eq!(self.tracked.remove(&(queue, *sequence)).as_ref(), Some(state));
                }
                self.pages.insert((queue, page.id), (*page, entries));
            }
            Change::PageUpdated { queue, page } => {
                let (_, entries) = self.pages.remove(&(queue, page.id)).expect("the page exists");
                if !page.live.is_empty() {
                    self.pages.insert((queue, page.id), (*page, entries));
                }
            }
            Change::DeduplicationIdAdded { queue, sequence, id, at } => {
                let previous = self.deduplication_ids.insert((queue, sequence), (id, at));
                assert_eq!(previous, None, "{sequence} has two deduplication ids");
            }
            Change::Deleted { queue } => {
                self.deduplication_ids.retain(|&(id, _), _| id != queue);
                assert!(self.rows.queues.remove(&queue).is_some(), "{queue:?} is deleted twice");
                self.pages.retain(|&(id, _), _| id != queue);
                self.tracked.retain(|&(id, _), _| id != queue);
                self.messages.retain(|&(id, _), _| id != queue);
            }
        }
    }

    /// Applies the changes and dirty records of one entry.
    pub fn apply(&mut self, engine: EngineRecord, dirty: DirtyRecords, changes: &[Change]) {
        self.record = engine;
        for change in changes.iter().cloned() {
            self.change(change);
        }
        self.rows.merge(dirty);
    }

    /// The paged messages, with their current states.
    pub fn paged(&self) -> impl Iterator<Item = ((QueueId, Sequence), DeliveryState)> {
        self.pages.iter().flat_map(|(&(queue, _), (page, entries))| {
            page.live_entries(entries).map(move |(_, entry)| ((queue, entry.sequence), entry.state))
        })
    }

    fn restored(&self) -> Engine {
        let pages = self.pages.iter().map(|(&(queue, _), &(page, _))| (queue, page));
        self.restored_with(self.tracked.clone()).with_pages(pages)
    }

    /// The engine as it would be if no message had been paged out.
    pub fn restored_without_pages(&self) -> Engine {
        let mut tracked = self.tracked.clone();
        for (message, state) in self.paged() {
            assert_eq!(tracked.insert(message, state), None, "{message:?} has two delivery states");
        }
        self.restored_with(tracked)
    }

    fn restored_with(&self, tracked: BTreeMap<(QueueId, Sequence), DeliveryState>) -> Engine {
        let tracked = tracked.into_iter().map(|((id, sequence), state)| (id, sequence, state));
        let DirtyRecords { queues, topics, bindings, transactions, producers, opaque_rows } =
            self.rows.clone();
        let mut engine = Engine::restore(self.record, queues.into_values(), tracked)
            .with_topics(existing(topics), existing(bindings))
            .with_transactions(existing(transactions))
            .with_producers(existing(producers))
            .with_opaque_rows(existing(opaque_rows));
        for (&(queue, sequence), &(id, at)) in &self.deduplication_ids {
            if self.rows.queues[&queue].deduplication_start <= sequence {
                engine.restore_deduplication_id(queue, sequence, at, id);
            }
        }
        engine
    }
}

/// The rows that were not removed.
fn existing<K, V>(rows: BTreeMap<K, Option<V>>) -> impl Iterator<Item = (K, V)> {
    rows.into_iter().filter_map(|(key, value)| Some((key, value?)))
}

impl MessageSource for MemoryStore {
    fn lookup(&self, id: SubQueueId, sequence: Sequence) -> Lookup {
        let found =
            self.messages.get(&(id.queue, sequence)).filter(|(sub_queue, _)| *sub_queue == id.sub_queue);
        found.map_or(Lookup::Gone, |(_, message)| Lookup::Hot(message.clone()))
    }

    fn cold_end(&self, _: SubQueueId) -> Sequence {
        Sequence(0)
    }

    fn hot_from(&self, id: SubQueueId, from: Sequence) -> impl Iterator<Item = StoredMessage> {
        let later = self.messages.range((id.queue, from)..=(id.queue, Sequence(u64::MAX)));
        later
            .filter(move |(_, (sub_queue, _))| *sub_queue == id.sub_queue)
            .map(|(_, (_, message))| message.clone())
    }
}

impl ScriptStore for MemoryStore {
    fn entry(&mut self, engine: &mut Engine, _: Timestamp, _: &[Command], effects: &Effects) {
        self.apply(engine.record(), engine.take_dirty(), &effects.changes);
    }

    fn messages(&self) -> &Self {
        self
    }

    fn page(&mut self, queue: QueueId, id: PageId) -> Arc<[PageEntry]> {
        Arc::clone(&self.pages[&(queue, id)].1)
    }

    fn restart(&mut self) -> Engine {
        self.restored()
    }

    fn content(&mut self, sub_queue: SubQueueId, sequence: Sequence) -> Option<StoredMessage> {
        let (other, message) = self.messages.get(&(sub_queue.queue, sequence))?;
        assert_eq!(*other, sub_queue.sub_queue, "{sequence} is in another sub-queue");
        Some(message.clone())
    }

    fn verify(&mut self, engine: &Engine) {
        let restored = self.restored();
        restored.verify();
        assert_eq!(digest(&restored), digest(engine), "the restored engine differs");
        if !self.pages.is_empty() {
            let resident = self.restored_without_pages();
            assert!(resident.queues().map(Queue::depth).eq(engine.queues().map(Queue::depth)), "wrong depth");
        }
        let mut count = 0;
        for queue in engine.queues() {
            let id = queue.record().id;
            let mut bytes = 0;
            let mut deleted = 0;
            let paged = queue.pages().flat_map(|page| page.live_entries(&self.pages[&(id, page.id)].1));
            let paged: Vec<_> = paged.map(|(_, entry)| entry.sequence).collect();
            for (&(_, sequence), (sub_queue, message)) in
                self.messages.range((id, Sequence(0))..=(id, Sequence(u64::MAX)))
            {
                let exists = queue.delivery_state(sequence).is_some()
                    || paged.contains(&sequence)
                    || queue.is_blocked(sequence)
                    || queue.is_untracked(*sub_queue, sequence);
                count += 1;
                if queue.is_deleted(sub_queue.priority(), sequence) {
                    deleted += 1;
                    continue;
                }
                assert!(exists, "{sequence} is in the store but not in the queue");
                bytes += u64::from(message.content.size());
            }
            let depth = queue.depth();
            assert_eq!(depth.bytes, bytes, "wrong size total");
            let stored = self.messages.keys().filter(|&&(other, _)| other == id).count() as u64;
            assert_eq!(depth.messages() + deleted, stored, "wrong message count");
        }
        assert_eq!(count, self.messages.len(), "the store has messages of deleted queues");
    }
}
