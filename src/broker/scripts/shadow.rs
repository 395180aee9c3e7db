//! A model of the store: plain maps, built from the changes alone.
//!
//! Always true: an engine restored from it equals the engine that it was built from.
//! It has the content of every message that exists, and of no other.

use std::collections::BTreeMap;
use std::hash::Hasher;

use bbq_engine::{Effects, Engine};
use bbq_types::{
    Change, Command, DeduplicationId, DeliveryState, DeliveryStatus, DirtyRecords, EngineRecord, QueueId,
    Sequence, StoredMessage, SubQueue, SubQueueId, Timestamp,
};
use xxhash_rust::xxh3::Xxh3;

/// Where a script keeps what must outlive its engine.
pub trait Keep {
    /// Keeps one entry: what was commanded, and what came of it.
    fn entry(&mut self, engine: &mut Engine, now: Timestamp, commands: &[Command], effects: &Effects);

    /// The engine as it was after the latest entry. What is not kept is lost.
    fn restart(&mut self) -> Engine;

    /// A message that is in that lane.
    fn content(&mut self, sub_queue: SubQueueId, sequence: Sequence) -> Option<StoredMessage>;

    /// Checks that all is kept that makes up `engine`; panics if it is not.
    fn verify(&mut self, engine: &Engine);
}

/// The simplest store.
#[derive(Debug, Default)]
pub struct Shadow {
    record: EngineRecord,
    rows: DirtyRecords,
    tracked: BTreeMap<(QueueId, Sequence), DeliveryState>,
    messages: BTreeMap<(QueueId, Sequence), (SubQueue, StoredMessage)>,
    remembered: BTreeMap<(QueueId, Sequence), (DeduplicationId, Timestamp)>,
}

/// One number for the whole state of an engine.
pub fn digest(engine: &Engine) -> u64 {
    let mut hasher = Xxh3::new();
    engine.digest(&mut hasher);
    hasher.finish()
}

impl Shadow {
    fn change(&mut self, change: Change) {
        match change {
            Change::Stored { queue, first, published_at, messages, sub_queues } => {
                for (place, content) in (0_u32..).zip(messages) {
                    let sequence = first.plus(u64::from(place));
                    let message = StoredMessage { sequence, published_at, content };
                    let sub_queue = sub_queues
                        .iter()
                        .find(|&&(at, _)| at == place)
                        .map_or(SubQueue::default(), |it| it.1);
                    let twice = self.messages.insert((queue, sequence), (sub_queue, message));
                    assert_eq!(twice, None, "{sequence} is stored twice");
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
                let of_lane =
                    |&(&(of, at), &(it, _)): &(&(QueueId, Sequence), &(SubQueue, StoredMessage))| {
                        of == queue && it == sub_queue && (from..until).contains(&at)
                    };
                let gone: Vec<_> = self.messages.iter().filter(of_lane).map(|(&key, _)| key).collect();
                for key in gone {
                    let delivery_state = self.tracked.remove(&key);
                    let deleted = delivery_state
                        .is_none_or(|delivery_state| delivery_state.status == DeliveryStatus::Deleted);
                    assert!(deleted, "{} is purged, but tracked", key.1);
                    self.messages.remove(&key);
                }
            }
            Change::DeduplicationIdAdded { queue, sequence, id, at } => {
                let twice = self.remembered.insert((queue, sequence), (id, at));
                assert_eq!(twice, None, "{sequence} is remembered twice");
            }
            Change::Deleted { queue } => {
                self.remembered.retain(|&(id, _), _| id != queue);
                assert!(self.rows.queues.remove(&queue).is_some(), "{queue:?} is deleted twice");
                self.tracked.retain(|&(id, _), _| id != queue);
                self.messages.retain(|&(id, _), _| id != queue);
            }
        }
    }

    /// Keeps what an entry changed: messages, and what else there is.
    pub fn keep(&mut self, engine: EngineRecord, dirty: DirtyRecords, changes: &[Change]) {
        self.record = engine;
        for change in changes.iter().cloned() {
            self.change(change);
        }
        self.rows.merge(dirty);
    }

    fn restored(&self) -> Engine {
        let tracked = self
            .tracked
            .iter()
            .map(|(&(id, sequence), delivery_state)| (id, sequence, delivery_state.clone()));
        let DirtyRecords { queues, topics, bindings, transactions, producers } = self.rows.clone();
        let mut engine = Engine::restore(self.record, queues.into_values(), tracked)
            .with_topics(there(topics), there(bindings))
            .with_transactions(there(transactions))
            .with_producers(there(producers));
        for (&(queue, sequence), &(id, at)) in &self.remembered {
            if self.rows.queues[&queue].deduplication_start <= sequence {
                engine.restore_deduplication_id(queue, sequence, at, id);
            }
        }
        engine
    }
}

/// The rows that were not deleted.
fn there<K, V>(rows: BTreeMap<K, Option<V>>) -> impl Iterator<Item = (K, V)> {
    rows.into_iter().filter_map(|(key, value)| Some((key, value?)))
}

impl Keep for Shadow {
    fn entry(&mut self, engine: &mut Engine, _: Timestamp, _: &[Command], effects: &Effects) {
        self.keep(engine.record(), engine.take_dirty(), &effects.changes);
    }

    fn restart(&mut self) -> Engine {
        self.restored()
    }

    fn content(&mut self, sub_queue: SubQueueId, sequence: Sequence) -> Option<StoredMessage> {
        let (of, message) = self.messages.get(&(sub_queue.queue, sequence))?;
        assert_eq!(*of, sub_queue.sub_queue, "{sequence} is in another lane");
        Some(message.clone())
    }

    fn verify(&mut self, engine: &Engine) {
        let restored = self.restored();
        restored.verify();
        assert_eq!(digest(&restored), digest(engine), "restored, it is another engine");
        let mut count = 0;
        for queue in engine.queues() {
            let id = queue.record().id;
            let (mut bytes, mut deleted) = (0, 0);
            for (&(_, sequence), (sub_queue, message)) in
                self.messages.range((id, Sequence(0))..=(id, Sequence(u64::MAX)))
            {
                let there = queue.delivery_state(sequence).is_some()
                    || queue.is_blocked(sequence)
                    || queue.is_untracked(*sub_queue, sequence);
                count += 1;
                if queue.is_deleted(sub_queue.priority(), sequence) {
                    deleted += 1;
                    continue;
                }
                assert!(there, "{sequence} is kept, but not in the queue");
                bytes += u64::from(message.content.size());
            }
            let depth = queue.depth();
            assert_eq!(depth.bytes, bytes, "bytes are the sum of sizes");
            let kept = self.messages.keys().filter(|&&(of, _)| of == id).count() as u64;
            assert_eq!(depth.messages() + deleted, kept, "the messages kept are not those in the queue");
        }
        assert_eq!(count, self.messages.len(), "messages are kept of queues that are gone");
    }
}
