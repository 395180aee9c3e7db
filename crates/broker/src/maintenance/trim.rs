//! Trims DROP_OLDEST queues: drops their ready messages, lowest priority first and oldest first.
//!
//! That usually happens in the log entry that overfilled the queue. It takes longer if there are many, or if
//! their sizes must be read from disk: `Command::Drop` lists the sizes, because the engine does not know those
//! of untracked messages.
//!
//! Invariants:
//! - A queue loses no more than came in, so lowering a limit deletes nothing.
//! - The only ready message is never dropped, so a queue that is full of leased messages keeps the newest one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::ops::Range;

use bbq_engine::{Engine, Outcome, Queue, Removals};
use bbq_types::{
    Command, Excess, Lane, LaneKind, MessageRef, Overflow, Priority, QueueId, Sequence, SubQueue, SubQueueId,
};

use crate::batch::Batch;
use crate::error::Stopped;
use crate::overflow::droppable_count;
use crate::paging::{Fetch, Fetched, Selection};
use crate::reads::{Pending, QueueRead, ReadSlot, ReadStatus};
use crate::state::State;
use crate::stats::removals::RemovalReason;
use crate::waits::{Wake, Work};

/// The maximum number of messages that one command drops.
const TRIM_MAX: usize = 2048;
/// The fewest paged messages that are fetched at once.
const FETCH_MIN: usize = 64;
/// The minimum number of message sizes that one read fetches.
const SIZES_READ_MIN: usize = 512;
/// The maximum number of message sizes that one read fetches. A cached size takes 12 bytes.
const SIZES_READ_MAX: usize = 65_536;

#[derive(Default)]
pub(crate) struct Trimmer {
    /// How much each queue has yet to drop for the messages that it has accepted.
    owed: HashMap<QueueId, Excess>,
    sizes: SizeCache,
    read: ReadSlot<Read>,
}

enum Read {
    States(Fetch),
    Sizes { sub_queue: SubQueueId, from: Sequence, pending: Pending<Vec<(Sequence, u32)>> },
}

impl QueueRead for Read {
    fn status(&self) -> ReadStatus {
        match self {
            Self::States(fetch) => fetch.status(),
            Self::Sizes { pending, .. } => pending.status(),
        }
    }
}

/// The data that must be read before more messages can be chosen.
enum Needed {
    States { lane: Lane, count: usize },
    Sizes { sub_queue: SubQueueId, from: Sequence, count: usize },
}

fn excess_messages(excess: Excess) -> usize {
    usize::try_from(excess.messages).unwrap_or(usize::MAX)
}

/// Adds the tracked and blocked messages of one priority to `selection`, oldest first across their lanes.
/// Before each, `choose_older` adds the untracked messages with a sequence below its rank. So a replacement
/// is as old as the message whose place it has taken.
fn choose_tracked(
    queue: &Queue,
    priority: Priority,
    selection: &mut DropSelection,
    mut choose_older: impl FnMut(Sequence, &mut DropSelection),
) {
    let lanes =
        queue.lanes().filter(|lane| lane.priority == priority && matches!(lane.kind, LaneKind::Key(_)));
    let lanes = lanes.chain([LaneKind::Common, LaneKind::Suspects].map(|kind| Lane { priority, kind }));
    let mut lanes: Vec<_> = lanes.map(|lane| (lane, queue.next_in(lane).peekable())).collect();
    let head = |(lane, resident): &mut (Lane, std::iter::Peekable<_>)| {
        Option::<&_>::copied(resident.peek()).or_else(|| queue.next_on_disk(*lane))
    };
    let mut heads: BinaryHeap<_> = lanes
        .iter_mut()
        .enumerate()
        .filter_map(|(index, lane)| Some(Reverse((head(lane)?, index))))
        .collect();
    while !selection.is_complete()
        && let Some(Reverse((next, index))) = heads.pop()
    {
        choose_older(next.rank, selection);
        if selection.is_complete() {
            return;
        }
        let (lane, resident) = &mut lanes[index];
        let Some(position) = resident.next() else {
            selection.read =
                Some(Needed::States { lane: *lane, count: excess_messages(selection.excess).max(FETCH_MIN) });
            return;
        };
        let blocked_size = || queue.blocked_from(position.sequence).next().map_or(0, |(_, size, _)| size);
        let size = queue.delivery_state(position.sequence).map_or_else(blocked_size, |state| state.size);
        selection.push(position.sequence, size, priority);
        heads.extend(head(&mut lanes[index]).map(|head| Reverse((head, index))));
    }
}

/// How far a DROP_OLDEST queue is over its limits. Zero for a REJECT queue.
fn current_excess(queue: &Queue) -> Excess {
    match queue.settings().overflow {
        Overflow::DropOldest => queue.excess(&Removals::default(), 0, 0),
        Overflow::Reject => Excess::default(),
    }
}

/// The messages chosen for dropping so far.
struct DropSelection {
    candidates: Vec<MessageRef>,
    /// The excess that remains after the candidates are dropped.
    excess: Excess,
    /// The maximum number of candidates.
    limit: usize,
    /// The read that is needed before more messages can be chosen.
    read: Option<Needed>,
}

impl DropSelection {
    fn is_complete(&self) -> bool {
        self.excess.is_zero() || self.candidates.len() >= self.limit || self.read.is_some()
    }

    fn push(&mut self, sequence: Sequence, size: u32, priority: Priority) {
        self.candidates.push(MessageRef { sequence, size, priority });
        self.excess = self.excess.without_message(size);
    }
}

impl Trimmer {
    /// Takes over what the queues have stored since the last call.
    fn collect(&mut self, state: &mut State) {
        for (id, stored) in state.take_inflow() {
            let Some(queue) = state.engine().queue(id) else { continue };
            let before = self.owed.remove(&id).unwrap_or_default();
            let amount =
                Excess { messages: before.messages + stored.messages, bytes: before.bytes + stored.bytes };
            let amount = amount.at_most(current_excess(queue));
            if !amount.is_zero() {
                self.owed.insert(id, amount);
                state.waits_mut().make_runnable(Work::Trim, id);
            }
        }
    }

    /// Whether a queue has yet to drop messages for those that it has accepted.
    pub(crate) fn is_pending(&mut self, state: &mut State, queue: QueueId) -> bool {
        self.collect(state);
        self.owed.contains_key(&queue)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.owed.is_empty()
    }

    /// Whether [`Self::run`] has work.
    pub(crate) fn has_work(&self, state: &State) -> bool {
        self.read.has_work(state.waits(), Work::Trim)
            || state.waits().runnable_count(Work::Trim) > 0
            || state.has_inflow()
    }

    /// Drops messages until the batch's budget is used up.
    ///
    /// # Errors
    /// If a message is missing from the disk.
    pub(crate) fn run(&mut self, state: &mut State, batch: &mut Batch) -> Result<(), Stopped> {
        self.collect(state);
        if let Some(id) = self.finish_read(state, batch)? {
            // At once, before the messages can be paged out again. Its next read waits for its turn.
            self.drop_excess(state, batch, id);
        }
        if self.read.is_free() {
            state.waits_mut().wake_one(Work::Trim, Wake::ReadSlot);
        }
        while batch.has_budget()
            && let Some(id) = state.waits_mut().next_runnable(Work::Trim)
        {
            self.trim(state, batch, id)?;
        }
        Ok(())
    }

    /// Returns the queue whose read has finished.
    fn finish_read(&mut self, state: &mut State, batch: &mut Batch) -> Result<Option<QueueId>, Stopped> {
        let Some((id, mut read)) = self.read.take_finished() else { return Ok(None) };
        match &mut read {
            Read::States(fetch) => {
                if matches!(fetch.step(state, batch)?, Fetched::Waiting) {
                    self.read.insert(id, read);
                    return Ok(None);
                }
            }
            &mut Read::Sizes { sub_queue, from, ref pending } => {
                let Some(sizes) = pending.take() else { return Ok(None) };
                let queue = state.engine().queue(id);
                if sizes.is_empty()
                    && queue.is_some_and(|queue| queue.is_untracked(sub_queue.sub_queue, from))
                {
                    return Err(Stopped::missing_message(id, from));
                }
                self.sizes.insert(sub_queue, from, sizes);
                self.sizes.evict_consumed(state.engine());
            }
        }

        Ok(Some(id))
    }

    /// Drops what can be chosen without a read, and returns what the queue must read to go on.
    fn drop_excess(&mut self, state: &mut State, batch: &mut Batch, id: QueueId) -> Option<Needed> {
        let amount = self.owed.remove(&id)?;
        let DropSelection { candidates, excess, read, .. } =
            self.choose(state, state.engine().queue(id)?, amount);
        let mut dropped = 0;
        if !candidates.is_empty()
            && let Outcome::Dropped { messages } = state.apply(batch, Command::Drop { queue: id, candidates })
        {
            dropped = messages;
            state.record_removal(batch.now, id, RemovalReason::Overflow, messages);
        }
        if !excess.is_zero() && (dropped > 0 || read.is_some()) {
            self.owed.insert(id, excess);
            state.waits_mut().make_runnable(Work::Trim, id);
        }
        read
    }

    fn trim(&mut self, state: &mut State, batch: &mut Batch, id: QueueId) -> Result<(), Stopped> {
        let Some(needed) = self.drop_excess(state, batch, id) else { return Ok(()) };
        state.waits_mut().finish(Work::Trim, id);
        match needed {
            // The end of that read makes the queue runnable.
            _ if self.read.has_read_of(id) => {}
            _ if !self.read.is_free() => state.waits_mut().block(Work::Trim, id, Wake::ReadSlot),
            Needed::Sizes { sub_queue, from, count } => {
                let until = state.store().cold_end(sub_queue);
                let pending = batch.read(move |reader| reader.scan_sizes(sub_queue, (from, until), count));
                self.read.insert(id, Read::Sizes { sub_queue, from, pending });
            }
            Needed::States { lane, count } => {
                let mut fetch = Fetch::new(id, Selection::Next(lane, count));
                fetch.step(state, batch)?;
                self.read.insert(id, Read::States(fetch));
            }
        }
        Ok(())
    }

    /// Chooses up to `amount` of ready messages, as far as the queue is still over its limits.
    fn choose(&self, state: &State, queue: &Queue, amount: Excess) -> DropSelection {
        let droppable = usize::try_from(droppable_count(queue).saturating_sub(1)).unwrap_or(usize::MAX);
        let excess = amount.at_most(current_excess(queue));
        let limit = droppable.min(TRIM_MAX);
        let mut selection = DropSelection { candidates: Vec::new(), excess, limit, read: None };
        for priority in queue.ready_priorities().rev() {
            let mut from = queue.sub_queue(priority).cursor;
            let mut choose_older = |until: Sequence, selection: &mut DropSelection| {
                if from < until {
                    self.choose_untracked(state, queue, priority, from..until, selection);
                    from = until;
                }
            };
            choose_tracked(queue, priority, &mut selection, &mut choose_older);
            choose_older(queue.next_sequence(), &mut selection);
        }
        selection
    }

    /// Adds the untracked messages of one priority in `range` to `selection`.
    fn choose_untracked(
        &self,
        state: &State,
        queue: &Queue,
        priority: Priority,
        range: Range<Sequence>,
        selection: &mut DropSelection,
    ) {
        if queue.sub_queue(priority).messages == 0 {
            return;
        }
        let sub_queue = SubQueueId::new(queue.record().id, SubQueue::of(priority));
        let mut from = range.start;
        let cold_end = state.store().cold_end(sub_queue);
        // The oldest messages are on disk. Dropping them takes only their sizes, not their bodies.
        while from < cold_end.min(range.end) && !selection.is_complete() {
            let Some((sequence, size)) = self.sizes.first_from(sub_queue, from) else {
                // The sizes read so far are used up. Going on to the memtable would drop newer messages
                // first.
                let count = excess_messages(selection.excess).clamp(SIZES_READ_MIN, SIZES_READ_MAX);
                selection.read = Some(Needed::Sizes { sub_queue, from, count });
                return;
            };
            if sequence >= range.end {
                return;
            }
            // A tombstone no longer counts against the queue's limits.
            if !queue.is_deleted(priority, sequence) {
                selection.push(sequence, size, priority);
            }
            from = sequence.next();
        }
        if selection.is_complete() || from >= range.end {
            return;
        }
        // The messages on disk were not enough.
        for message in state.store().hot_from(sub_queue, from).take_while(|it| it.sequence < range.end) {
            if !queue.is_deleted(priority, message.sequence) {
                selection.push(message.sequence, message.content.size(), priority);
            }
            if selection.is_complete() {
                return;
            }
        }
    }
}

/// A cache of the sizes of on-disk messages, by sub-queue.
#[derive(Default)]
struct SizeCache(HashMap<SubQueueId, SizeRange>);

/// The sizes of all untracked messages of a sub-queue in `from..until`.
struct SizeRange {
    from: Sequence,
    until: Sequence,
    sizes: BTreeMap<Sequence, u32>,
}

impl SizeCache {
    /// The first message at or after `from` with its size, if the cache covers `from`.
    fn first_from(&self, sub_queue: SubQueueId, from: Sequence) -> Option<(Sequence, u32)> {
        let range = self.0.get(&sub_queue).filter(|range| (range.from..range.until).contains(&from))?;
        range.sizes.range(from..).next().map(|(&sequence, &size)| (sequence, size))
    }

    /// Caches the sizes of consecutive messages starting at `from`.
    fn insert(&mut self, sub_queue: SubQueueId, from: Sequence, sizes: Vec<(Sequence, u32)>) {
        let until = sizes.last().map_or(from, |&(last, _)| last.next());
        match self.0.get_mut(&sub_queue) {
            Some(range) if range.until == from => {
                range.until = until;
                range.sizes.extend(sizes);
            }
            Some(_) | None => {
                self.0.insert(sub_queue, SizeRange { from, until, sizes: sizes.into_iter().collect() });
            }
        }
    }

    /// Evicts the sizes of the messages that are no longer untracked.
    fn evict_consumed(&mut self, engine: &Engine) {
        self.0.retain(|sub_queue, range| {
            let Some(queue) = engine.queue(sub_queue.queue) else { return false };
            let cursor = queue.sub_queue(sub_queue.sub_queue.priority()).cursor;
            range.sizes = range.sizes.split_off(&cursor);
            !range.sizes.is_empty()
        });
    }
}
