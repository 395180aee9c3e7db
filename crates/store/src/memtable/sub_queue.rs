//! A memtable's changes to one sub-queue: new messages, changed delivery states and purged ranges.
//!
//! New messages are kept in runs, and a run is freed with its last live message. Large collections are freed on a
//! background thread.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::sync::mpsc::{self, Sender};
use std::thread;

use bbq_types::{Content, DeliveryState, Sequence, StoredMessage, Timestamp};

use crate::encoding::to_u64;

/// A conservative estimate of the memory that a message uses in addition to its content.
pub(super) const MESSAGE_COST: u64 = 64;
/// Maximum number of messages in a `MessageRun`.
const RUN_MESSAGES_MAX: usize = 512;
/// The number of items above which a collection is freed on the background thread.
const BACKGROUND_DROP_MIN: usize = 50_000;

/// A change to the delivery state of a message in this memtable or in an older layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Delta {
    Tracked(DeliveryState),
    /// The delivery state has moved to a page.
    PagedOut,
    Settled,
}

/// The result of looking a message up in one memtable.
pub(crate) enum MemtableLookup {
    Present(StoredMessage),
    Gone,
    /// This memtable knows nothing about it; ask an older layer.
    Unknown,
}

/// Consecutive messages of a sub-queue. Their sequences usually have no gaps.
#[derive(Debug, Default)]
struct MessageRun {
    messages: Vec<RunSlot>,
    /// The number of slots that still hold a message.
    live: usize,
}

#[derive(Debug)]
struct RunSlot {
    /// Its sequence minus that of the run's first message.
    offset: u32,
    published_at: Timestamp,
    /// The message's content, or `None` once the message is settled or purged.
    content: Option<Content>,
}

/// The sequences `from..until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SequenceRange {
    pub(crate) from: Sequence,
    pub(crate) until: Sequence,
}

/// The changes to one sub-queue.
#[derive(Debug, Default)]
pub(crate) struct SubQueueChanges {
    /// New messages, keyed by the first sequence of each run.
    runs: BTreeMap<Sequence, MessageRun>,
    pub(crate) deltas: BTreeMap<Sequence, Delta>,
    pub(crate) purged: Vec<SequenceRange>,
    /// The first sequence published into this memtable. Older layers hold nothing from here on.
    pub(crate) first_published: Option<Sequence>,
    /// The last sequence published into this memtable, even if that message has been removed.
    pub(crate) last_published: Option<Sequence>,
}

impl SubQueueChanges {
    /// Appends a message and returns its memory cost.
    pub(super) fn append(&mut self, sequence: Sequence, published_at: Timestamp, content: Content) -> u64 {
        let bytes = memory_cost(&content);
        let (run, offset) = self.run_for_append(sequence);
        run.messages.push(RunSlot { offset, published_at, content: Some(content) });
        run.live += 1;
        self.first_published.get_or_insert(sequence);
        self.last_published = Some(sequence);
        bytes
    }

    /// The run to append `sequence` to, and the offset that it gets there.
    fn run_for_append(&mut self, sequence: Sequence) -> (&mut MessageRun, u32) {
        let (first, offset) = match self.runs.last_key_value() {
            Some((&first, run)) if run.messages.len() < RUN_MESSAGES_MAX => {
                match u32::try_from(sequence.0 - first.0) {
                    Ok(offset) => (first, offset),
                    Err(_) => (sequence, 0),
                }
            }
            _ => (sequence, 0),
        };
        (self.runs.entry(first).or_default(), offset)
    }

    /// Removes a message and returns its memory cost, or `None` if it is not in this memtable.
    pub(super) fn remove(&mut self, sequence: Sequence) -> Option<u64> {
        let (&first, run) = self.runs.range_mut(..=sequence).next_back()?;
        let at = run.find(first, sequence)?;
        let content = run.messages.get_mut(at)?.content.take()?;
        run.live -= 1;
        if run.live == 0 {
            self.runs.remove(&first);
        }
        Some(memory_cost(&content))
    }

    /// Removes the messages in `span` that have no delivery state. Returns the memory freed and the number
    /// of deltas removed.
    pub(super) fn purge(&mut self, span: SequenceRange) -> (u64, u64) {
        // The purged messages have no delivery state, so any delta in the span is a tombstone: it marks a
        // message that was deleted before delivery reached it.
        let mut tombstones = self.deltas.split_off(&span.from);
        self.deltas.append(&mut tombstones.split_off(&span.until));
        let removed_deltas = to_u64(tombstones.len());
        if tombstones.len() > BACKGROUND_DROP_MIN {
            drop_in_background(tombstones);
        }
        let mut removed_runs = self.runs.split_off(&span.from);
        let mut freed = 0;
        // Drop the runs that start in the span all at once, unless the last run extends past the span. The
        // messages that then remain in the span are removed one by one.
        if removed_runs.last_key_value().is_some_and(|(&first, run)| run.end(first) > span.until) {
            self.runs.append(&mut removed_runs);
        }
        freed += removed_runs.values().map(MessageRun::bytes).sum::<u64>();
        if removed_runs.len() * RUN_MESSAGES_MAX > BACKGROUND_DROP_MIN {
            drop_in_background(removed_runs);
        }
        let remaining_in_span: Vec<_> = self
            .messages_from(span.from)
            .map(|message| message.sequence)
            .take_while(|&sequence| sequence < span.until)
            .collect();
        freed += remaining_in_span.into_iter().filter_map(|sequence| self.remove(sequence)).sum::<u64>();
        match self.purged.last_mut() {
            Some(last) if last.until == span.from => last.until = span.until,
            _ => self.purged.push(span),
        }
        (freed, removed_deltas)
    }

    /// Drops all changes, and returns the memory cost of the messages.
    pub(super) fn discard(self) -> u64 {
        let freed = self.runs.values().map(MessageRun::bytes).sum();
        if self.deltas.len() + self.runs.len() * RUN_MESSAGES_MAX > BACKGROUND_DROP_MIN {
            drop_in_background(self);
        }
        freed
    }

    pub(super) fn find(&self, sequence: Sequence) -> MemtableLookup {
        if self.deltas.get(&sequence) == Some(&Delta::Settled) {
            return MemtableLookup::Gone;
        }
        if let Some(message) = self.message(sequence) {
            return MemtableLookup::Present(message);
        }
        // A message that was published into this memtable and is missing now has been removed.
        let was_published_here = self.first_published.is_some_and(|first| sequence >= first);
        let was_purged = self.purged.iter().any(|span| (span.from..span.until).contains(&sequence));
        if was_published_here || was_purged { MemtableLookup::Gone } else { MemtableLookup::Unknown }
    }

    fn message(&self, sequence: Sequence) -> Option<StoredMessage> {
        let (&first, run) = self.runs.range(..=sequence).next_back()?;
        run.messages.get(run.find(first, sequence)?)?.message(first)
    }

    /// The live messages in this memtable, in order.
    pub(crate) fn messages(&self) -> impl Iterator<Item = StoredMessage> {
        self.messages_from(Sequence(0))
    }

    pub(super) fn messages_from(&self, from: Sequence) -> impl Iterator<Item = StoredMessage> {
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
    /// The memory cost of its live messages.
    fn bytes(&self) -> u64 {
        self.messages.iter().filter_map(|slot| slot.content.as_ref()).map(memory_cost).sum()
    }

    /// The sequence after the run's last message.
    fn end(&self, first: Sequence) -> Sequence {
        self.messages.last().map_or(first, |slot| first.plus(u64::from(slot.offset)).next())
    }

    /// The index of a message's slot, even if the slot is empty now.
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

pub(super) fn memory_cost(content: &Content) -> u64 {
    u64::from(content.size()) + MESSAGE_COST
}

/// The channel to the thread that drops large values. The thread lives as long as the process.
static DROP_THREAD: LazyLock<Sender<Box<dyn Send>>> = LazyLock::new(|| {
    let (sender, receiver) = mpsc::channel();
    let spawn_result =
        thread::Builder::new().name("bbq-dispose".into()).spawn(move || receiver.iter().for_each(drop));
    if let Err(error) = spawn_result {
        // Without the thread, sending fails and the sender drops the value itself.
        tracing::debug!(%error, "cannot start the background drop thread");
    }
    sender
});

/// Drops a value on a background thread. Freeing millions of messages would stall the caller.
pub fn drop_in_background(value: impl Send + 'static) {
    let _ = DROP_THREAD.send(Box::new(value));
}
