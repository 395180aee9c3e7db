//! A queue remembers deduplication ids, so that a message that is published twice is stored once.
//!
//! Ids are kept in sequence order, which is also time order. So the id in front is always forgotten first.
//!
//! An expired id has no effect, whether it is forgotten or not. Forgetting it only frees memory.
//!
//! Always true: every known id is in that order, at its latest message.

use std::collections::HashMap;

use bbq_types::{Content, DeduplicationId, Duration, QueueId, Sequence, SubQueue, Timestamp};

use super::{Effects, Engine, Outcome, Queue};

/// A transaction, and a producer, takes as long to forget as so many ids.
const TRANSACTION_IDS: usize = 16;

/// A publish with its duplicates left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deduplicated {
    /// How many messages are to be stored.
    pub messages: u64,
    pub bytes: u64,
    /// The places of duplicates, in ascending order, with the message that is there.
    pub duplicates: Vec<(u32, Sequence)>,
    /// Ids to remember, and of which message.
    pub new_ids: Vec<(Sequence, DeduplicationId)>,
    /// The places of stored messages that are in another lane than that of priority 0.
    pub sub_queues: Vec<(u32, SubQueue)>,
    /// The places of stored messages that wait, and how long.
    pub delays: Vec<(u32, Duration)>,
    /// The place of the last stored message with a time to live of its own.
    pub last_with_ttl: Option<u32>,
}

impl Queue {
    /// Finds the duplicates in a publish at `now`, message by message.
    pub(super) fn deduplicate(&self, messages: &[Content], now: Timestamp) -> Deduplicated {
        let window = self.record().settings.deduplication_window;
        let next = self.next_sequence();
        let mut sifted = Deduplicated {
            messages: messages.len() as u64,
            bytes: messages.iter().map(|content| u64::from(content.size())).sum(),
            ..Deduplicated::default()
        };
        let mut here: HashMap<DeduplicationId, Sequence> = HashMap::new();
        for (place, content) in (0_u32..).zip(messages) {
            let Some(envelope) = content.envelope() else { continue };
            let stored = place.saturating_sub(u32::try_from(sifted.duplicates.len()).unwrap_or(place));
            if let Some(id) = envelope.deduplication.filter(|_| window > Duration::default()) {
                let known = self.deduplication.find(id, window, now).or_else(|| here.get(&id).copied());
                if let Some(first) = known {
                    sifted.duplicates.push((place, first));
                    sifted.messages -= 1;
                    sifted.bytes -= u64::from(content.size());
                    continue;
                }
                let sequence = next.plus(u64::from(stored));
                here.insert(id, sequence);
                sifted.new_ids.push((sequence, id));
            }
            if envelope.time_to_live.is_some() {
                sifted.last_with_ttl = Some(stored);
            }
            let waits = self.supports_delays() && envelope.delay > Duration::default();
            if waits {
                sifted.delays.push((stored, envelope.delay));
            }
            let priority = envelope.priority;
            let sub_queue = if waits { SubQueue::delayed(priority) } else { self.sub_queue_for(priority) };
            if sub_queue != SubQueue::default() {
                sifted.sub_queues.push((stored, sub_queue));
            }
        }
        sifted
    }

    /// How many deduplication ids it remembers.
    #[must_use]
    pub fn deduplication_ids(&self) -> usize {
        self.deduplication.len()
    }

    /// Forgets up to `limit` ids whose time is over; how many.
    pub(super) fn prune_ids(&mut self, now: Timestamp, limit: usize) -> usize {
        let window = self.record().settings.deduplication_window;
        let count = self.deduplication.forget(window, now, limit);
        if count > 0 {
            let first = self.deduplication.first();
            self.forgotten_before(first.unwrap_or(self.next_sequence()));
        }
        count
    }
}

impl Engine {
    /// How many deduplication ids all queues remember.
    #[must_use]
    pub fn deduplication_ids(&self) -> usize {
        self.deduplication_ids
    }

    /// Whether ids, transactions or producers wait to be forgotten: see `Command::Forget`.
    #[must_use]
    pub fn needs_pruning(&self, now: Timestamp) -> bool {
        self.prune_schedule.first().is_some_and(|&(at, _)| at <= now)
            || self.transactions.is_due(now)
            || self.producers.is_due(now)
    }

    /// The first id of a queue may be another one, or is to be forgotten at another time.
    pub(super) fn schedule_pruning(&mut self, id: QueueId) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        let due = queue.deduplication.due(queue.record().settings.deduplication_window);
        let noted = std::mem::replace(&mut queue.deduplication.noted, due);
        if noted != due {
            self.prune_schedule.extend(due.map(|at| (at, id)));
            noted.map(|at| self.prune_schedule.remove(&(at, id)));
        }
    }

    /// Remembers an id that was kept in a store. They come in the order of their sequences.
    pub fn restore_deduplication_id(
        &mut self,
        queue: QueueId,
        sequence: Sequence,
        at: Timestamp,
        id: DeduplicationId,
    ) {
        let Some(of) = self.queues.get_mut(&queue) else { return };
        of.deduplication.insert(sequence, at, id);
        self.deduplication_ids += 1;
        if of.deduplication.len() == 1 {
            self.schedule_pruning(queue);
        }
    }

    pub(super) fn prune(&mut self, limit: u32, effects: &mut Effects) -> Outcome {
        let (now, mut left) = (self.record.now, usize::try_from(limit).unwrap_or(usize::MAX));
        self.transactions.forget_old(now, left / TRANSACTION_IDS);
        self.producers.forget_old(now, left / TRANSACTION_IDS);
        while left > 0
            && let Some(&(_, id)) = self.prune_schedule.first().filter(|&&(at, _)| at <= now)
        {
            let count = self.queues.get_mut(&id).map_or(0, |queue| queue.prune_ids(now, left));
            self.dirty.insert(id);
            self.deduplication_ids -= count;
            effects.pruned_queues.push(id);
            left -= count;
            self.schedule_pruning(id);
        }
        Outcome::Pruned
    }
}
