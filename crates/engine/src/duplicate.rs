//! A queue remembers deduplication ids, so that a message that is published twice is stored once.
//!
//! Ids are kept in sequence order, which is also time order. So the id in front is always forgotten first.
//!
//! An expired id has no effect, whether it is forgotten or not. Forgetting it only frees memory.
//!
//! Always true: every known id is in that order, at its latest message.

use std::collections::HashMap;

use bbq_types::{Content, DeduplicationId, Duration, Lane, QueueId, Sequence, Timestamp};

use super::{Effects, Engine, Outcome, Queue};

/// A transaction, and a producer, takes as long to forget as so many ids.
const TRANSACTION_IDS: usize = 16;

/// A publish with its duplicates left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sifted {
    /// How many messages are to be stored.
    pub messages: u64,
    pub bytes: u64,
    /// The places of duplicates, in ascending order, with the message that is there.
    pub duplicates: Vec<(u32, Sequence)>,
    /// Ids to remember, and of which message.
    pub new: Vec<(Sequence, DeduplicationId)>,
    /// The places of stored messages that are in another lane than that of priority 0.
    pub lanes: Vec<(u32, Lane)>,
    /// The places of stored messages that wait, and how long.
    pub delays: Vec<(u32, Duration)>,
    /// The place of the last stored message with a time to live of its own.
    pub expiring: Option<u32>,
}

impl Queue {
    /// Finds the duplicates in a publish at `now`, message by message.
    pub(super) fn sift(&self, messages: &[Content], now: Timestamp) -> Sifted {
        let window = self.record().settings.deduplication_window;
        let next = self.next_sequence();
        let mut sifted = Sifted {
            messages: messages.len() as u64,
            bytes: messages.iter().map(|content| u64::from(content.size())).sum(),
            ..Sifted::default()
        };
        let mut here: HashMap<DeduplicationId, Sequence> = HashMap::new();
        for (place, content) in (0_u32..).zip(messages) {
            let Some(envelope) = content.envelope() else { continue };
            let stored = place.saturating_sub(u32::try_from(sifted.duplicates.len()).unwrap_or(place));
            if let Some(id) = envelope.deduplication.filter(|_| window > Duration::default()) {
                let known = self.remembered.find(id, window, now).or_else(|| here.get(&id).copied());
                if let Some(first) = known {
                    sifted.duplicates.push((place, first));
                    sifted.messages -= 1;
                    sifted.bytes -= u64::from(content.size());
                    continue;
                }
                let sequence = next.plus(u64::from(stored));
                here.insert(id, sequence);
                sifted.new.push((sequence, id));
            }
            if envelope.time_to_live.is_some() {
                sifted.expiring = Some(stored);
            }
            let waits = self.takes_delays() && envelope.delay > Duration::default();
            if waits {
                sifted.delays.push((stored, envelope.delay));
            }
            let priority = envelope.priority;
            let lane = if waits { Lane::delayed(priority) } else { self.lane_for(priority) };
            if lane != Lane::default() {
                sifted.lanes.push((stored, lane));
            }
        }
        sifted
    }

    /// How many deduplication ids it remembers.
    #[must_use]
    pub fn deduplication_ids(&self) -> usize {
        self.remembered.len()
    }

    /// Forgets up to `limit` ids whose time is over; how many.
    pub(super) fn forget(&mut self, now: Timestamp, limit: usize) -> usize {
        let window = self.record().settings.deduplication_window;
        let count = self.remembered.forget(window, now, limit);
        if count > 0 {
            let first = self.remembered.first();
            self.forgotten_before(first.unwrap_or(self.next_sequence()));
        }
        count
    }
}

impl Engine {
    /// How many deduplication ids all queues remember.
    #[must_use]
    pub fn deduplication_ids(&self) -> usize {
        self.remembered
    }

    /// Whether ids, transactions or producers wait to be forgotten: see `Command::Forget`.
    #[must_use]
    pub fn is_forgetful(&self, now: Timestamp) -> bool {
        self.forgetting.first().is_some_and(|&(at, _)| at <= now)
            || self.transactions.is_due(now)
            || self.producers.is_due(now)
    }

    /// The first id of a queue may be another one, or is to be forgotten at another time.
    pub(super) fn note_ids(&mut self, id: QueueId) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        let due = queue.remembered.due(queue.record().settings.deduplication_window);
        let noted = std::mem::replace(&mut queue.remembered.noted, due);
        if noted != due {
            self.forgetting.extend(due.map(|at| (at, id)));
            noted.map(|at| self.forgetting.remove(&(at, id)));
        }
    }

    /// Remembers an id that was kept in a store. They come in the order of their sequences.
    pub fn remember(&mut self, queue: QueueId, sequence: Sequence, at: Timestamp, id: DeduplicationId) {
        let Some(of) = self.queues.get_mut(&queue) else { return };
        of.remembered.insert(sequence, at, id);
        self.remembered += 1;
        if of.remembered.len() == 1 {
            self.note_ids(queue);
        }
    }

    pub(super) fn forget(&mut self, limit: u32, effects: &mut Effects) -> Outcome {
        let (now, mut left) = (self.record.now, usize::try_from(limit).unwrap_or(usize::MAX));
        self.transactions.forget_old(now, left / TRANSACTION_IDS);
        self.producers.forget_old(now, left / TRANSACTION_IDS);
        while left > 0
            && let Some(&(_, id)) = self.forgetting.first().filter(|&&(at, _)| at <= now)
        {
            let count = self.queues.get_mut(&id).map_or(0, |queue| queue.forget(now, left));
            self.dirty.insert(id);
            self.remembered -= count;
            effects.forgetful.push(id);
            left -= count;
            self.note_ids(id);
        }
        Outcome::Forgotten
    }
}
