//! The overflow policies, for messages that arrive at a queue's `max_messages` or `max_bytes`.
//!
//! A REJECT queue refuses them; see `Queue::rejection`. A DROP_OLDEST queue stores them, however they arrive,
//! and is then *trimmed*: its ready messages are dropped, lowest priority first and oldest first. That
//! usually happens in the same log entry. It takes longer if there are many, or if their sizes must be read
//! from disk: `Command::Drop` lists the sizes, because the engine does not know those of untracked messages.
//! Paged messages are read and dropped a page at a time, in the order in which they would be delivered.
//!
//! Invariants:
//! - A queue loses no more than came in, so lowering a limit deletes nothing.
//! - The only ready message is never dropped, so a queue that is full of leased messages keeps the newest
//!   one.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use bbq_engine::{Engine, Outcome, Queue, Removals};
use bbq_types::{
    Command, Content, Excess, Lane, LimitExceeded, LimitUnit, MessageRef, Overflow, PageId, PageRecord,
    Position, Priority, QueueId, ReadyClass, Sequence, SubQueue, SubQueueId,
};

use super::batch::Batch;
use super::error::Stopped;
use super::events::{DiskRead, SizesRead};
use super::paging::{Operation, PageContents};
use super::removals::RemovalReason;
use super::schedule::RoundRobinSet;
use super::state::State;

/// The maximum number of messages that one command drops.
const TRIM_MAX: usize = 2048;
/// The minimum number of message sizes that one read fetches.
const SIZES_READ_MIN: usize = 512;
/// The maximum number of message sizes that one read fetches. A cached size takes 12 bytes.
const SIZES_READ_MAX: usize = 65_536;

/// The messages that one move has assigned to a queue so far.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    messages: u64,
    bytes: u64,
}

impl Incoming {
    /// Counts one more message, or returns the limit of `queue` that it would exceed.
    pub(crate) fn try_add(&mut self, queue: &Queue, size: u32) -> Result<(), LimitExceeded> {
        let Self { messages, bytes } = &*self;
        let size = u64::from(size);
        let Some(exceeded) = queue.exceeded_limit(&Removals::default(), messages + 1, bytes + size) else {
            *self = Self { messages: messages + 1, bytes: bytes + size };
            return Ok(());
        };
        let (assigned, incoming) = match exceeded.unit {
            LimitUnit::Messages => (*messages, 1),
            LimitUnit::Bytes => (*bytes, size),
        };
        Err(LimitExceeded { current: exceeded.current + assigned, incoming, ..exceeded })
    }
}

/// Estimates how many messages and bytes `queue` will drop if it gets `messages` and `bytes` after the
/// `acked` messages have left. The estimate assumes messages of average size, and never exceeds what comes
/// in.
pub(crate) fn estimate_drops(queue: &Queue, acked: &Removals, messages: u64, bytes: u64) -> Excess {
    let incoming = Excess { messages, bytes };
    let excess = queue.excess(acked, messages, bytes).at_most(incoming);
    if excess.is_zero() {
        return excess;
    }
    let depth = queue.depth();
    let average_size = ((depth.bytes + bytes) / (depth.messages() + messages).max(1)).max(1);
    let count = excess.messages.max(excess.bytes.div_ceil(average_size));
    let count = count.min((droppable_count(queue) + messages).saturating_sub(1));
    Excess { messages: count, bytes: count.saturating_mul(average_size) }.at_most(incoming)
}

/// How much each DROP_OLDEST queue has yet to drop for the messages that it has accepted.
#[derive(Debug, Default)]
pub(crate) struct PendingDrops {
    amounts: HashMap<QueueId, Excess>,
    /// The queues in `amounts` that do not wait for a read.
    due: RoundRobinSet,
}

impl PendingDrops {
    /// Records that `messages` were just stored in `queue`.
    pub(crate) fn on_stored(&mut self, queue: &Queue, messages: &[Content]) {
        if queue.settings().overflow != Overflow::DropOldest {
            return;
        }
        let id = queue.record().id;
        let mut amount = self.amounts.remove(&id).unwrap_or_default();
        amount.messages += messages.len() as u64;
        amount.bytes += messages.iter().map(|content| u64::from(content.size())).sum::<u64>();
        self.insert(id, amount.at_most(current_excess(queue)));
    }

    fn insert(&mut self, queue: QueueId, amount: Excess) {
        if !amount.is_zero() {
            self.amounts.insert(queue, amount);
            self.due.insert(queue);
        }
    }

    pub(crate) fn contains(&self, queue: QueueId) -> bool {
        !self.amounts.is_empty() && self.amounts.contains_key(&queue)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.amounts.is_empty()
    }

    /// Whether [`Trimmer::trim`] has work.
    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }
}

/// The ready messages, and those that the queue's `delay` holds back. Without the latter, a queue with a
/// `delay` would have no limit.
fn droppable_count(queue: &Queue) -> u64 {
    queue.depth().ready + queue.held_back_count()
}

/// How far a DROP_OLDEST queue is over its limits. Zero for a REJECT queue.
fn current_excess(queue: &Queue) -> Excess {
    match queue.settings().overflow {
        Overflow::DropOldest => queue.excess(&Removals::default(), 0, 0),
        Overflow::Reject => Excess::default(),
    }
}

/// Removes the messages that [`PendingDrops`] has recorded as excess.
#[derive(Default)]
pub(crate) struct Trimmer {
    sizes: SizeCache,
    /// The queues that wait for a read of sizes or of a page.
    reading: HashSet<QueueId>,
    /// The pages that queues wait for. The first is being read.
    awaited_pages: VecDeque<(QueueId, PageId)>,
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

enum Needed {
    Sizes(DiskRead),
    Page(PageId),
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
    /// Drops messages until the batch's budget is used up.
    pub(crate) fn trim(&mut self, state: &mut State, batch: &mut Batch) {
        while batch.has_budget()
            && let Some(id) = state.pending_drops_mut().due.pop_next()
        {
            if !self.reading.contains(&id) {
                self.trim_queue(state, batch, id);
            }
        }
    }

    fn trim_queue(&mut self, state: &mut State, batch: &mut Batch, id: QueueId) {
        let Some(amount) = state.pending_drops_mut().amounts.remove(&id) else { return };
        let Some(queue) = state.engine().queue(id) else { return };
        let DropSelection { candidates, excess, read, .. } = self.choose(state, queue, amount);
        let mut dropped = 0;
        if !candidates.is_empty()
            && let Outcome::Dropped { messages } = state.apply(batch, Command::Drop { queue: id, candidates })
        {
            dropped = messages;
            state.record_removal(batch.now, id, RemovalReason::Overflow, messages);
            state.schedule_mut().schedule_dispatch(id);
        }
        if let Some(read) = read {
            self.reading.insert(id);
            state.pending_drops_mut().amounts.insert(id, excess);
            match read {
                Needed::Sizes(read) => batch.start_read(read),
                Needed::Page(page) => {
                    self.awaited_pages.push_back((id, page));
                    if self.awaited_pages.len() == 1 {
                        self.read_next_page(batch);
                    }
                }
            }
        } else if dropped > 0 {
            state.pending_drops_mut().insert(id, excess);
        }
    }

    /// Chooses up to `amount` of ready messages, as far as the queue is still over its limits.
    fn choose(&self, state: &State, queue: &Queue, amount: Excess) -> DropSelection {
        let droppable = usize::try_from(droppable_count(queue).saturating_sub(1)).unwrap_or(usize::MAX);
        let excess = amount.at_most(current_excess(queue));
        let limit = droppable.min(TRIM_MAX);
        let mut selection = DropSelection { candidates: Vec::new(), excess, limit, read: None };
        for priority in queue.ready_priorities().rev() {
            let size = |sequence| queue.delivery_state(sequence).map_or(0, |state| state.size);
            let page = first_ready_page(queue, priority);
            let requeued =
                queue.requeued_of(priority).take_while(|&sequence| precedes(queue, sequence, page));
            let requeued = requeued.map(|sequence| (sequence, size(sequence)));
            for (sequence, size) in requeued.chain(queue.blocked_heads()) {
                if selection.is_complete() {
                    return selection;
                }
                selection.push(sequence, size, priority);
            }
            if let Some(page) = page.filter(|_| !selection.is_complete()) {
                selection.read = Some(Needed::Page(page.id));
            }
            self.choose_untracked(state, queue, priority, &mut selection);
        }
        selection
    }

    /// Adds the untracked messages of one priority to `selection`.
    fn choose_untracked(
        &self,
        state: &State,
        queue: &Queue,
        priority: Priority,
        selection: &mut DropSelection,
    ) {
        let record = queue.sub_queue(priority);
        if record.messages == 0 {
            return;
        }
        let sub_queue = SubQueueId::new(queue.record().id, SubQueue::of(priority));
        let mut from = record.cursor;
        let cold_end = state.store().cold_end(sub_queue);
        while from < cold_end && !selection.is_complete() {
            let Some((sequence, size)) = self.sizes.first_from(sub_queue, from) else {
                let count = usize::try_from(selection.excess.messages).unwrap_or(SIZES_READ_MAX);
                let count = count.clamp(SIZES_READ_MIN, SIZES_READ_MAX);
                selection.read = Some(Needed::Sizes(DiskRead::Sizes { sub_queue, from, count }));
                return;
            };
            if !queue.is_deleted(priority, sequence) {
                selection.push(sequence, size, priority);
            }
            from = sequence.next();
        }
        if selection.is_complete() {
            return;
        }
        for message in state.store().hot_from(sub_queue, from) {
            if !queue.is_deleted(priority, message.sequence) {
                selection.push(message.sequence, message.content.size(), priority);
            }
            if selection.is_complete() {
                return;
            }
        }
    }

    fn read_next_page(&self, batch: &mut Batch) {
        if let Some(&(queue, page)) = self.awaited_pages.front() {
            batch.start_read(DiskRead::OperationPages {
                operation: Operation::Trim,
                queue,
                pages: vec![page],
            });
        }
    }

    /// Pages in the messages of a page that are due, and continues the trim before they can be paged out
    /// again.
    pub(crate) fn on_page_read(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        id: QueueId,
        pages: &[PageContents],
    ) {
        let now = batch.now;
        for page in pages {
            page.page_in(state, batch, |entry| entry.due() <= now);
        }
        self.awaited_pages.pop_front();
        self.read_next_page(batch);
        self.reading.remove(&id);
        self.trim_queue(state, batch, id);
    }

    /// Caches message sizes that were read from disk, so that the trim that needed them can continue.
    pub(crate) fn on_sizes_read(&mut self, state: &mut State, read: SizesRead) -> Result<(), Stopped> {
        let SizesRead { sub_queue, from, sizes } = read;
        let sizes = sizes?;
        let id = sub_queue.queue;
        let queue = state.engine().queue(id);
        if sizes.is_empty() && queue.is_some_and(|queue| queue.is_untracked(sub_queue.sub_queue, from)) {
            return Err(Stopped::missing_message(id, from));
        }
        self.sizes.insert(sub_queue, from, sizes);
        self.sizes.evict_consumed(state.engine());
        self.reading.remove(&id);
        state.pending_drops_mut().due.insert(id);
        Ok(())
    }
}

/// The page whose ready messages are dropped first among those of `priority`.
fn first_ready_page(queue: &Queue, priority: Priority) -> Option<&PageRecord> {
    let classes = [ReadyClass::Requeued, ReadyClass::Suspect, ReadyClass::Retry, ReadyClass::Keyed];
    classes.into_iter().find_map(|class| queue.ready_pages(Lane { priority, class }).next())
}

/// Whether a resident message that is ready may be dropped without reading `page`.
fn precedes(queue: &Queue, sequence: Sequence, page: Option<&PageRecord>) -> bool {
    page.is_none_or(|page| {
        let place = queue.delivery_state(sequence).map(|it| (ReadyClass::of(it), Position::of(sequence, it)));
        place <= Some((page.class, page.summary.last_ready))
    })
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
