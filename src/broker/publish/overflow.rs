//! The DROP_OLDEST overflow policy: chooses the messages to drop so that a publish fits into a full queue.
//!
//! `Command::Drop` lists each message with its size, because the engine does not know the sizes of
//! *untracked* (never yet dispatched) messages. If a size is only on disk, the publish waits until it has
//! been read.

use std::collections::{BTreeMap, HashMap};

use bbq_engine::{Engine, Queue, Removals};
use bbq_types::{Command, Excess, MessageRef, Priority, QueueId, Sequence, SubQueue, SubQueueId};

use crate::broker::batch::Batch;
use crate::broker::events::{BrokerEvent, DiskRead};
use crate::broker::state::State;

/// The maximum number of messages that are dropped from a queue in one step of the event loop, if the drop
/// can be split.
const TRIM_MAX: usize = 4096;
/// The minimum number of message sizes that one read fetches.
const SIZES_READ_MIN: usize = 512;
/// The maximum number of message sizes that one read fetches. A cached size takes 12 bytes.
const SIZES_READ_MAX: usize = 65_536;

/// What must happen before a publish fits into a queue.
pub(crate) enum DropPlan {
    /// Nothing is dropped: the publish either fits or can never fit.
    None,
    /// Drop these messages in the same entry as the publish.
    DropNow(Vec<MessageRef>),
    /// Drop these messages now and retry the publish later; more may have to be dropped.
    TrimAndRetry(Vec<MessageRef>),
    /// Read message sizes from disk, and retry. The fields are the sub-queue, the first sequence number, and
    /// the approximate number of sizes to read.
    ReadSizes(SubQueueId, Sequence, usize),
}

/// The messages chosen for dropping so far.
struct DropSelection {
    candidates: Vec<MessageRef>,
    /// How far the queue would still be over its limits.
    excess: Excess,
    /// The maximum number of messages to choose in this step.
    limit: usize,
}

impl DropSelection {
    /// Adds a message. Returns `true` once enough have been chosen, or the limit for this step is reached.
    fn push(&mut self, sequence: Sequence, size: u32, priority: Priority) -> bool {
        self.candidates.push(MessageRef { sequence, size, priority });
        self.excess = self.excess.without_message(size);
        self.excess.is_zero() || self.candidates.len() >= self.limit
    }
}

/// Chooses the messages to drop so that a publish of `messages` and `bytes` fits, assuming that the messages
/// in `acked` are removed too. The lowest priority is dropped first, and within it the oldest message. A
/// queue that is already over its limits is first trimmed to those limits, over several steps if necessary.
pub(crate) fn plan_drops(
    state: &State,
    sizes: &SizeCache,
    queue: &Queue,
    acked: &Removals,
    messages: u64,
    bytes: u64,
) -> DropPlan {
    let (current_excess, excess) = (queue.excess(acked, 0, 0), queue.excess(acked, messages, bytes));
    if excess.is_zero() || !queue.record().settings.limits().excess(messages, bytes).is_zero() {
        return DropPlan::None;
    }
    // One large message can displace many small ones. Split the drop into steps only if the queue certainly
    // has enough droppable messages; otherwise messages could be dropped for a publish that will never fit.
    let sub_queues = &queue.record().sub_queues;
    let (deleted_messages, deleted_bytes) = (queue.deleted_count() as u64, queue.deleted_bytes());
    let has_enough = sub_queues.messages() - deleted_messages >= excess.messages
        && sub_queues.bytes() - deleted_bytes >= excess.bytes;
    let (excess, limit) = match current_excess.is_zero() {
        true => (excess, if has_enough { TRIM_MAX } else { usize::MAX }),
        false => (current_excess, TRIM_MAX),
    };
    match choose_messages(state, sizes, queue, acked, DropSelection { candidates: Vec::new(), excess, limit })
    {
        Ok(selection) if current_excess.is_zero() && selection.excess.is_zero() => {
            DropPlan::DropNow(selection.candidates)
        }
        Ok(selection) => DropPlan::TrimAndRetry(selection.candidates),
        Err(plan) => plan,
    }
}

/// Chooses messages from all priorities. Fails if sizes must be read first, or if there are too few messages.
fn choose_messages(
    state: &State,
    sizes: &SizeCache,
    queue: &Queue,
    acked: &Removals,
    mut selection: DropSelection,
) -> Result<DropSelection, DropPlan> {
    for priority in queue.ready_priorities().rev() {
        let size = |sequence| queue.delivery_state(sequence).map_or(0, |delivery_state| delivery_state.size);
        let is_not_acked = |sequence: &Sequence| !acked.sequences.contains(sequence);
        let requeued = queue.requeued_of(priority).filter(is_not_acked);
        let requeued = requeued.map(|sequence| (sequence, size(sequence)));
        for (sequence, size) in requeued.chain(queue.blocked_heads()) {
            if selection.push(sequence, size, priority) {
                return Ok(selection);
            }
        }
        match choose_untracked(state, sizes, queue, priority, &mut selection) {
            Some(DropPlan::ReadSizes(sub_queue, from, count)) => {
                return Err(DropPlan::ReadSizes(sub_queue, from, count));
            }
            Some(_) => return Ok(selection),
            None => {}
        }
    }
    Err(DropPlan::None)
}

/// Adds the untracked messages of one priority to `selection`. Returns `ReadSizes` if sizes must be read
/// first, an empty `DropNow` once the selection is complete, and `None` if more messages are needed.
fn choose_untracked(
    state: &State,
    sizes: &SizeCache,
    queue: &Queue,
    priority: Priority,
    selection: &mut DropSelection,
) -> Option<DropPlan> {
    let record = queue.sub_queue(priority);
    let sub_queue = SubQueueId::new(queue.record().id, SubQueue::of(priority));
    let (mut from, cold_end) = (record.cursor, state.store().cold_end(sub_queue));
    while record.messages > 0 && from < cold_end {
        let Some((sequence, size)) = sizes.first_from(sub_queue, from) else {
            let messages = usize::try_from(selection.excess.messages).unwrap_or(SIZES_READ_MAX);
            return Some(DropPlan::ReadSizes(
                sub_queue,
                from,
                messages.clamp(SIZES_READ_MIN, SIZES_READ_MAX),
            ));
        };
        if !queue.is_deleted(priority, sequence) && selection.push(sequence, size, priority) {
            return Some(DropPlan::DropNow(Vec::new()));
        }
        from = sequence.next();
    }
    if record.messages > 0 {
        let hot = state.store().hot_from(sub_queue, from);
        for message in hot.filter(|message| !queue.is_deleted(priority, message.sequence)) {
            if selection.push(message.sequence, message.content.size(), priority) {
                return Some(DropPlan::DropNow(Vec::new()));
            }
        }
    }
    None
}

pub(crate) fn drop_oldest(state: &mut State, batch: &mut Batch, queue: QueueId, candidates: Vec<MessageRef>) {
    metrics::counter!("bbq_messages_dropped_total", "reason" => "overflow")
        .increment(candidates.len() as u64);
    state.apply(batch, Command::Drop { queue, candidates });
    state.schedule_mut().schedule_dispatch(queue);
}

/// Starts the trim or the read that a publish must wait for. Both end in an event that retries the publish.
pub(crate) fn start_trim_or_read(state: &mut State, batch: &mut Batch, queue: QueueId, plan: DropPlan) {
    match plan {
        DropPlan::None | DropPlan::DropNow(_) => {}
        DropPlan::TrimAndRetry(candidates) => {
            drop_oldest(state, batch, queue, candidates);
            batch.post_event(BrokerEvent::Trimmed(queue));
        }
        DropPlan::ReadSizes(sub_queue, from, count) => {
            batch.start_read(DiskRead::Sizes { sub_queue, from, count });
        }
    }
}

/// A cache of the sizes of on-disk messages, by sub-queue.
#[derive(Default)]
pub(crate) struct SizeCache(HashMap<SubQueueId, SizeRange>);

/// The sizes of all untracked messages of a sub-queue in `from..until`.
struct SizeRange {
    from: Sequence,
    until: Sequence,
    sizes: BTreeMap<Sequence, u32>,
}

impl SizeCache {
    /// The first message at or after `from` with its size, if the cache covers `from`.
    pub(crate) fn first_from(&self, sub_queue: SubQueueId, from: Sequence) -> Option<(Sequence, u32)> {
        let range = self.0.get(&sub_queue).filter(|range| (range.from..range.until).contains(&from))?;
        range.sizes.range(from..).next().map(|(&sequence, &size)| (sequence, size))
    }

    /// Caches the sizes of consecutive messages starting at `from`.
    pub(crate) fn insert(&mut self, sub_queue: SubQueueId, from: Sequence, sizes: Vec<(Sequence, u32)>) {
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
    pub(crate) fn evict_consumed(&mut self, engine: &Engine) {
        self.0.retain(|sub_queue, range| {
            let Some(queue) = engine.queue(sub_queue.queue) else { return false };
            let cursor = queue.sub_queue(sub_queue.sub_queue.priority()).cursor;
            range.sizes = range.sizes.split_off(&cursor);
            !range.sizes.is_empty()
        });
    }
}
