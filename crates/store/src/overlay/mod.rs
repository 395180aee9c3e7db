//! The overlay: what happened to messages since a checkpoint froze the state.
//!
//! Always true:
//! - a message that was stored and settled within one overlay has left no trace in it;
//! - what an overlay says about a message hides what older layers say.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{
    Change, Content, DeduplicationId, DeliveryState, QueueId, Sequence, StoredMessage, SubQueue, SubQueueId,
    Timestamp,
};

use super::codec::length;
use super::disposal::drop_in_background;

/// The memory overhead of a message, and the whole size of a track. Both are rough measurements, on the safe side.
const MESSAGE_COST: u64 = 64;
const TRACK_COST: u64 = 200;
/// The memory size of a remembered id.
const ID_COST: u64 = 100;
const RUN_MAX: usize = 512;
/// More messages than this are freed on a thread of their own.
const DISPOSED_MIN: usize = 50_000;

/// A change to a message that is in this overlay or in an older layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Delta {
    Tracked(DeliveryState),
    Settled,
}

/// The result of looking up a message in an overlay.
pub(super) enum Found {
    Here(StoredMessage),
    Gone,
    /// Nothing: an older layer may know.
    Unknown,
}

/// Neighbours in their lane that were stored in this overlay. Mostly there is no gap between their numbers.
#[derive(Debug, Default)]
struct MessageRun {
    messages: Vec<RunSlot>,
    live: usize,
}

/// A place in a run.
#[derive(Debug)]
struct RunSlot {
    /// How much its number is more than the run's first.
    offset: u32,
    published_at: Timestamp,
    /// `None` once it is gone.
    content: Option<Content>,
}

/// The messages from `from` up to, but not including, `until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) from: Sequence,
    pub(super) until: Sequence,
}

/// The changes to one lane.
#[derive(Debug, Default)]
pub(super) struct LaneOverlay {
    runs: BTreeMap<Sequence, MessageRun>,
    pub(super) deltas: BTreeMap<Sequence, Delta>,
    pub(super) purged: Vec<Span>,
    /// The first message stored since the overlay began: older layers know none from here on.
    pub(super) stored_first: Option<Sequence>,
    /// The last message stored since the overlay began, gone or not.
    pub(super) stored_last: Option<Sequence>,
}

/// All that happened.
#[derive(Debug, Default)]
pub(super) struct Overlay {
    pub(super) sub_queues: BTreeMap<SubQueueId, LaneOverlay>,
    /// Queues that are gone. Nothing else is known of them.
    pub(super) deleted: BTreeSet<QueueId>,
    /// Deduplication ids that queues began to remember.
    pub(super) ids: BTreeMap<(QueueId, Sequence), (DeduplicationId, Timestamp)>,
    bytes: u64,
    tracked: u64,
}

impl Overlay {
    /// Memory that it takes, roughly.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.saturating_add(self.tracked * TRACK_COST).saturating_add(length(self.ids.len()) * ID_COST)
    }

    /// Messages of which it knows more than that they were stored.
    pub(super) fn tracked(&self) -> u64 {
        self.tracked
    }

    /// The same for one queue.
    pub(super) fn tracked_of(&self, queue: QueueId) -> u64 {
        let sub_queues =
            SubQueue::all().filter_map(|sub_queue| self.sub_queues.get(&SubQueueId::new(queue, sub_queue)));
        sub_queues.map(|sub_queue| length(sub_queue.deltas.len())).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sub_queues.is_empty() && self.deleted.is_empty()
    }

    pub(super) fn apply(&mut self, change: Change) {
        match change {
            Change::Stored { queue, first, published_at, messages, sub_queues } => {
                self.store(queue, first, published_at, messages, &sub_queues);
            }
            Change::Tracked { queue, sequence, delivery_state } => {
                let overlay =
                    self.sub_queues.entry(SubQueueId::new(queue, delivery_state.sub_queue)).or_default();
                if overlay.deltas.insert(sequence, Delta::Tracked(delivery_state)).is_none() {
                    self.tracked += 1;
                }
            }
            Change::Settled { queue, sub_queue, sequence } => {
                let overlay = self.sub_queues.entry(SubQueueId::new(queue, sub_queue)).or_default();
                if let Some(freed) = overlay.remove(sequence) {
                    self.bytes -= freed;
                    self.tracked -= u64::from(overlay.deltas.remove(&sequence).is_some());
                } else if overlay.deltas.insert(sequence, Delta::Settled).is_none() {
                    self.tracked += 1;
                }
            }
            Change::Purged { queue, sub_queue, from, until } => {
                let overlay = self.sub_queues.entry(SubQueueId::new(queue, sub_queue)).or_default();
                let (freed, untracked) = overlay.purge(Span { from, until });
                self.bytes -= freed;
                self.tracked -= untracked;
            }
            Change::DeduplicationIdAdded { queue, sequence, id, at } => {
                self.ids.insert((queue, sequence), (id, at));
            }
            Change::Deleted { queue } => self.delete(queue),
        }
    }

    /// Messages go to their lanes, neighbours in one lane together.
    fn store(
        &mut self,
        queue: QueueId,
        first: Sequence,
        published_at: Timestamp,
        messages: Vec<Content>,
        sub_queues: &[(u32, SubQueue)],
    ) {
        if sub_queues.is_empty() {
            let overlay = self.sub_queues.entry(queue.into()).or_default();
            for (place, content) in (0..).zip(messages) {
                self.bytes += overlay.store(first.plus(place), published_at, content);
            }
            return;
        }
        let mut others = sub_queues.iter().copied().peekable();
        for (place, content) in (0..).zip(messages) {
            let other = others.next_if(|&(at, _)| u64::from(at) == place);
            let sub_queue = other.map_or(SubQueue::default(), |(_, sub_queue)| sub_queue);
            let overlay = self.sub_queues.entry(SubQueueId::new(queue, sub_queue)).or_default();
            self.bytes += overlay.store(first.plus(place), published_at, content);
        }
    }

    fn delete(&mut self, queue: QueueId) {
        for sub_queue in SubQueue::all() {
            let Some(before) = self.sub_queues.remove(&SubQueueId::new(queue, sub_queue)) else { continue };
            self.bytes -= before.runs.values().map(MessageRun::bytes).sum::<u64>();
            self.tracked -= length(before.deltas.len());
            if before.deltas.len() + before.runs.len() * RUN_MAX > DISPOSED_MIN {
                drop_in_background(before);
            }
        }
        let ids = (queue, Sequence(0))..=(queue, Sequence(u64::MAX));
        let ids: Vec<_> = self.ids.range(ids).map(|(&key, _)| key).collect();
        ids.iter().for_each(|key| _ = self.ids.remove(key));
        self.deleted.insert(queue);
    }

    pub(super) fn find(&self, sub_queue: SubQueueId, sequence: Sequence) -> Found {
        if self.deleted.contains(&sub_queue.queue) {
            return Found::Gone;
        }
        self.sub_queues.get(&sub_queue).map_or(Found::Unknown, |overlay| overlay.find(sequence))
    }

    /// The messages of a lane that were stored here and are still here, in order from `from` on.
    pub(super) fn messages_from(
        &self,
        sub_queue: SubQueueId,
        from: Sequence,
    ) -> impl Iterator<Item = StoredMessage> {
        self.sub_queues.get(&sub_queue).into_iter().flat_map(move |overlay| overlay.messages_from(from))
    }
}

impl LaneOverlay {
    /// Takes a message in; the memory that it takes.
    fn store(&mut self, sequence: Sequence, published_at: Timestamp, content: Content) -> u64 {
        let bytes = cost(&content);
        let (run, offset) = self.run_at(sequence);
        run.messages.push(RunSlot { offset, published_at, content: Some(content) });
        run.live += 1;
        self.stored_first.get_or_insert(sequence);
        self.stored_last = Some(sequence);
        bytes
    }

    /// The run whose next message is `sequence`, and its offset there.
    fn run_at(&mut self, sequence: Sequence) -> (&mut MessageRun, u32) {
        let (first, offset) = match self.runs.last_key_value() {
            Some((&first, run)) if run.messages.len() < RUN_MAX => {
                match u32::try_from(sequence.0 - first.0) {
                    Ok(offset) => (first, offset),
                    Err(_) => (sequence, 0),
                }
            }
            _ => (sequence, 0),
        };
        (self.runs.entry(first).or_default(), offset)
    }

    /// Takes a message out; the memory that it took, if it was there.
    fn remove(&mut self, sequence: Sequence) -> Option<u64> {
        let (&first, run) = self.runs.range_mut(..=sequence).next_back()?;
        let at = run.find(first, sequence)?;
        let content = run.messages.get_mut(at)?.content.take()?;
        run.live -= 1;
        if run.live == 0 {
            self.runs.remove(&first);
        }
        Some(cost(&content))
    }

    /// Takes out what is untracked of a span: the memory that it took, and how many messages of it were known to be deleted.
    fn purge(&mut self, span: Span) -> (u64, u64) {
        // An untracked message has a delta only if it was deleted.
        let mut deleted = self.deltas.split_off(&span.from);
        self.deltas.append(&mut deleted.split_off(&span.until));
        let count = length(deleted.len());
        if deleted.len() > DISPOSED_MIN {
            drop_in_background(deleted);
        }
        let mut whole = self.runs.split_off(&span.from);
        let mut freed = 0;
        // Runs go as they are, but for the one where the span begins, and any that go on behind it.
        if whole.last_key_value().is_some_and(|(&first, run)| run.end(first) > span.until) {
            self.runs.append(&mut whole);
        }
        freed += whole.values().map(MessageRun::bytes).sum::<u64>();
        if whole.len() * RUN_MAX > DISPOSED_MIN {
            drop_in_background(whole);
        }
        let gone: Vec<_> = self
            .messages_from(span.from)
            .map(|message| message.sequence)
            .take_while(|&sequence| sequence < span.until)
            .collect();
        freed += gone.into_iter().filter_map(|sequence| self.remove(sequence)).sum::<u64>();
        match self.purged.last_mut() {
            Some(last) if last.until == span.from => last.until = span.until,
            _ => self.purged.push(span),
        }
        (freed, count)
    }

    fn find(&self, sequence: Sequence) -> Found {
        if self.deltas.get(&sequence) == Some(&Delta::Settled) {
            return Found::Gone;
        }
        if let Some(message) = self.message(sequence) {
            return Found::Here(message);
        }
        // A message that was stored in this overlay and is now missing is gone.
        let stored = self.stored_first.is_some_and(|first| sequence >= first);
        let purged = self.purged.iter().any(|span| (span.from..span.until).contains(&sequence));
        if stored || purged { Found::Gone } else { Found::Unknown }
    }

    fn message(&self, sequence: Sequence) -> Option<StoredMessage> {
        let (&first, run) = self.runs.range(..=sequence).next_back()?;
        run.messages.get(run.find(first, sequence)?)?.message(first)
    }

    /// The messages that were stored here and are still here, in order.
    pub(super) fn messages(&self) -> impl Iterator<Item = StoredMessage> {
        self.messages_from(Sequence(0))
    }

    /// The same, from `from` on.
    fn messages_from(&self, from: Sequence) -> impl Iterator<Item = StoredMessage> {
        let start = self.runs.range(..=from).next_back().map_or(from, |(&first, _)| first);
        self.runs.range(start..).flat_map(move |(&first, run)| {
            let begin = match from.0.checked_sub(first.0) {
                Some(offset) => run.messages.partition_point(|slot| u64::from(slot.offset) < offset),
                None => 0,
            };
            run.messages.iter().skip(begin).filter_map(move |slot| slot.message(first))
        })
    }
}

impl MessageRun {
    /// Memory that its messages take.
    fn bytes(&self) -> u64 {
        self.messages.iter().filter_map(|slot| slot.content.as_ref()).map(cost).sum()
    }

    /// The sequence after the run's last message.
    fn end(&self, first: Sequence) -> Sequence {
        self.messages.last().map_or(first, |slot| first.plus(u64::from(slot.offset)).next())
    }

    /// Where a message is, or was.
    fn find(&self, first: Sequence, sequence: Sequence) -> Option<usize> {
        let offset = u32::try_from(sequence.0.checked_sub(first.0)?).ok()?;
        let guess = usize::try_from(offset).ok()?;
        if self.messages.get(guess).is_some_and(|slot| slot.offset == offset) {
            return Some(guess);
        }
        self.messages.binary_search_by_key(&offset, |slot| slot.offset).ok()
    }
}

impl RunSlot {
    fn message(&self, first: Sequence) -> Option<StoredMessage> {
        let content = self.content.clone()?;
        let sequence = first.plus(u64::from(self.offset));
        Some(StoredMessage { sequence, published_at: self.published_at, content })
    }
}

fn cost(content: &Content) -> u64 {
    u64::from(content.size()) + MESSAGE_COST
}

#[cfg(test)]
mod tests;
