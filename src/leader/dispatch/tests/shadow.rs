//! A model of the store: plain maps, built from the changes alone.
//!
//! Always true: an engine restored from it equals the engine that it was built from.
//! It has the content of every message that exists, and of no other.

use std::collections::BTreeMap;
use std::hash::Hasher;

use bbq_engine::{Effects, Engine};
use bbq_types::{
    Change, Command, DeduplicationId, Dirty, EngineRecord, Lane, LaneId, QueueId, Sequence, StoredMessage,
    Timestamp, Track, TrackState,
};
use xxhash_rust::xxh3::Xxh3;

/// Where a script keeps what must outlive its engine.
pub trait Keep {
    /// Keeps one entry: what was commanded, and what came of it.
    fn entry(&mut self, engine: &mut Engine, now: Timestamp, commands: &[Command], effects: &Effects);

    /// The engine as it was after the latest entry. What is not kept is lost.
    fn restart(&mut self) -> Engine;

    /// A message that is in that lane.
    fn content(&mut self, lane: LaneId, sequence: Sequence) -> Option<StoredMessage>;

    /// Checks that all is kept that makes up `engine`; panics if it is not.
    fn verify(&mut self, engine: &Engine);
}

/// The simplest store.
#[derive(Debug, Default)]
pub struct Shadow {
    record: EngineRecord,
    rows: Dirty,
    tracked: BTreeMap<(QueueId, Sequence), Track>,
    messages: BTreeMap<(QueueId, Sequence), (Lane, StoredMessage)>,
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
            Change::Stored { queue, first, published_at, messages, lanes } => {
                for (place, content) in (0_u32..).zip(messages) {
                    let sequence = first.plus(u64::from(place));
                    let message = StoredMessage { sequence, published_at, content };
                    let lane = lanes.iter().find(|&&(at, _)| at == place).map_or(Lane::default(), |it| it.1);
                    let twice = self.messages.insert((queue, sequence), (lane, message));
                    assert_eq!(twice, None, "{sequence} is stored twice");
                }
            }
            Change::Tracked { queue, sequence, track } => {
                let lane = self.messages.get(&(queue, sequence)).map(|&(lane, _)| lane);
                assert_eq!(lane, Some(track.lane), "{sequence} is tracked, but gone or elsewhere");
                self.tracked.insert((queue, sequence), track);
            }
            Change::Settled { queue, lane, sequence } => {
                let message = self.messages.remove(&(queue, sequence));
                assert_eq!(message.map(|(lane, _)| lane), Some(lane), "{sequence} is settled twice");
                self.tracked.remove(&(queue, sequence));
            }
            Change::Purged { queue, lane, from, until } => {
                let of_lane = |&(&(of, at), &(it, _)): &(&(QueueId, Sequence), &(Lane, StoredMessage))| {
                    of == queue && it == lane && (from..until).contains(&at)
                };
                let gone: Vec<_> = self.messages.iter().filter(of_lane).map(|(&key, _)| key).collect();
                for key in gone {
                    let track = self.tracked.remove(&key);
                    let deleted = track.is_none_or(|track| track.state == TrackState::Deleted);
                    assert!(deleted, "{} is purged, but tracked", key.1);
                    self.messages.remove(&key);
                }
            }
            Change::Remembered { queue, sequence, id, at } => {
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
    pub fn keep(&mut self, engine: EngineRecord, dirty: Dirty, changes: &[Change]) {
        self.record = engine;
        for change in changes.iter().cloned() {
            self.change(change);
        }
        self.rows.absorb(dirty);
    }

    fn restored(&self) -> Engine {
        let tracked = self.tracked.iter().map(|(&(id, sequence), track)| (id, sequence, track.clone()));
        let Dirty { queues, topics, bindings, transactions, producers } = self.rows.clone();
        let mut engine = Engine::restore(self.record, queues.into_values(), tracked)
            .with_topics(there(topics), there(bindings))
            .with_transactions(there(transactions))
            .with_producers(there(producers));
        for (&(queue, sequence), &(id, at)) in &self.remembered {
            if self.rows.queues[&queue].remembered_from <= sequence {
                engine.remember(queue, sequence, at, id);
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

    fn content(&mut self, lane: LaneId, sequence: Sequence) -> Option<StoredMessage> {
        let (of, message) = self.messages.get(&(lane.queue, sequence))?;
        assert_eq!(*of, lane.lane, "{sequence} is in another lane");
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
            for (&(_, sequence), (lane, message)) in
                self.messages.range((id, Sequence(0))..=(id, Sequence(u64::MAX)))
            {
                let there = queue.track(sequence).is_some()
                    || queue.is_blocked(sequence)
                    || queue.is_untracked(*lane, sequence);
                count += 1;
                if queue.is_deleted(lane.priority(), sequence) {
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
