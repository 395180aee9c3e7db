//! Read-ahead: buffers the messages that a queue's consumers need next and that are only on disk.
//!
//! Delayed messages are read shortly before they are due, so that a slow read does not make them late. The
//! pager supplies those that the store has copied beside their page.
//!
//! Invariants:
//! - A queue has at most one read in flight.
//! - The untracked (never yet dispatched) messages of one priority are buffered as a *run*: a range of
//!   sequence numbers without gaps.
//! - The [`TotalReadAheadBytes`] counter equals the bytes that all queues have buffered or reserved.
//! - That total exceeds its limit only by the few reads in flight, each of which fetches at least one
//!   message whatever its size. See [`Readers`].

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bbq_engine::{Queue, ReadyClass};
use bbq_store::{Lookup, Store};
use bbq_types::{
    DeliveryState, DeliveryStatus, Duration, Lane, Priority, QueueId, Sequence, StoredMessage, SubQueue,
    SubQueueId, Timestamp,
};

use super::consumers::QueueConsumers;
use super::fair::next_in_turn;
use super::{ColdMessages, MessageSource};
use crate::events::{ReadKind, ReadRequest};
use crate::paging::LOOKAHEAD;

/// The bytes that all queues together have buffered or reserved.
type TotalReadAheadBytes = Arc<AtomicUsize>;

/// The memory of a buffered message in addition to its content.
pub(super) const MESSAGE_BYTES: usize = 96;
/// The part of the limit that allows one more read in flight: the default size of the largest message.
const BYTES_PER_READ: usize = 4 << 20;
/// How many buffered messages may be checked for staleness for each dispatch, and for each message read.
const CHECKS_PER_DISPATCH: usize = 16;
const CHECKS_PER_MESSAGE: usize = 4;

/// Divides the memory for read-ahead between the queues that read from disk.
#[derive(Default)]
pub(super) struct Readers {
    total_bytes: TotalReadAheadBytes,
    /// The queues that have a buffer or want one.
    active: BTreeSet<QueueId>,
    reads_in_flight: usize,
    /// The queues whose consumers wait until a read may start.
    waiting: VecDeque<QueueId>,
    /// How many of `waiting` to schedule, because reads have finished.
    wakeups: usize,
}

/// Why a queue wants to read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadNeed {
    /// A consumer could take a message that is on disk.
    Demand,
    /// The buffer is running low.
    Prefetch,
}

impl Readers {
    pub(super) fn new_buffer(&self) -> ReadAhead {
        ReadAhead::new(Arc::clone(&self.total_bytes))
    }

    /// Counts `queue` among those that read, and returns its part of `limit`.
    pub(super) fn join(&mut self, queue: QueueId, limit: usize) -> usize {
        self.active.insert(queue);
        self.share(limit)
    }

    fn share(&self, limit: usize) -> usize {
        limit / 2 / self.active.len().max(1)
    }

    /// The most that one buffer grows to. It is refilled by its share when half of that is left.
    pub(super) fn buffer_max(&self, limit: usize) -> usize {
        self.share(limit) / 2 * 3
    }

    /// Whether `buffer` takes more than half of the most that it may grow to.
    pub(super) fn is_half_full(&self, buffer: &ReadAhead, limit: usize) -> bool {
        buffer.memory > self.buffer_max(limit) / 2
    }

    pub(super) fn remove(&mut self, queue: QueueId) {
        self.active.remove(&queue);
    }

    /// Whether `queue` may start a read now. If not, and a consumer needs the read, the queue is scheduled
    /// later. To make room for such a read, oversized buffers of other queues are discarded.
    pub(super) fn admit(
        &mut self,
        queues: &mut HashMap<QueueId, QueueConsumers>,
        queue: QueueId,
        need: ReadNeed,
        limit: usize,
    ) -> bool {
        let is_full = |readers: &Self| readers.total_bytes.load(Ordering::Relaxed) > limit;
        let has_slot = self.reads_in_flight < (limit / BYTES_PER_READ).clamp(2, 16);
        if need == ReadNeed::Prefetch {
            return has_slot && !is_full(self) && self.waiting.is_empty();
        }
        if has_slot && is_full(self) {
            let share = self.join(queue, limit);
            for other in self.active.iter().filter(|&&other| other != queue) {
                queues.entry(*other).and_modify(|other| other.read_ahead.discard_if_above(share));
            }
        }
        if has_slot && (!is_full(self) || self.reads_in_flight == 0) {
            return true;
        }
        if let Some(QueueConsumers { read_ahead, .. }) = queues.get_mut(&queue)
            && !std::mem::replace(&mut read_ahead.is_waiting, true)
        {
            self.waiting.push_back(queue);
        }
        false
    }

    pub(super) fn on_read_started(&mut self) {
        self.reads_in_flight += 1;
    }

    pub(super) fn on_read_finished(&mut self) {
        self.reads_in_flight -= 1;
        // A queue that is woken may not read after all, so wake one more.
        self.wakeups = self.waiting.len().min(self.wakeups + 2);
    }

    pub(super) fn has_queue_to_wake(&self) -> bool {
        !self.waiting.is_empty() && (self.wakeups > 0 || self.reads_in_flight == 0)
    }

    /// Takes the waiting queues that may be able to read now.
    pub(super) fn take_queues_to_wake(
        &mut self,
        queues: &mut HashMap<QueueId, QueueConsumers>,
    ) -> Vec<QueueId> {
        let count = std::mem::take(&mut self.wakeups).max(usize::from(self.reads_in_flight == 0));
        let woken: Vec<_> = self.waiting.drain(..count.min(self.waiting.len())).collect();
        for &queue in &woken {
            queues.entry(queue).and_modify(|queue| queue.read_ahead.is_waiting = false);
        }
        woken
    }
}

/// The read-ahead buffer of one queue.
#[derive(Default)]
pub(crate) struct ReadAhead {
    buffer: BTreeMap<(SubQueue, Sequence), StoredMessage>,
    /// For each sub-queue, the range within which every untracked message is buffered.
    runs: BTreeMap<SubQueue, Range<Sequence>>,
    bytes: usize,
    /// The number of reads started so far.
    reads_started: u64,
    /// The bytes reserved for the read in flight, if there is one.
    reserved_bytes: Option<usize>,
    total_bytes: TotalReadAheadBytes,
    /// The buffer's part of `total_bytes`.
    memory: usize,
    /// Whether the queue is in `Readers::waiting`.
    is_waiting: bool,
    /// Whether no pass has seen the result of the last read yet.
    is_fresh: bool,
    /// How many buffered messages may be checked for staleness now.
    check_credit: usize,
    /// When to look again for messages that are due soon.
    next_due_scan: Timestamp,
}

impl ReadAhead {
    fn new(total_bytes: TotalReadAheadBytes) -> Self {
        Self {
            buffer: BTreeMap::new(),
            runs: BTreeMap::new(),
            bytes: 0,
            reads_started: 0,
            reserved_bytes: None,
            total_bytes,
            memory: 0,
            is_waiting: false,
            is_fresh: false,
            check_credit: 0,
            next_due_scan: Timestamp(0),
        }
    }

    /// Removes a message from the buffer.
    pub(crate) fn take(&mut self, sub_queue: SubQueue, sequence: Sequence) -> Option<StoredMessage> {
        if self.buffer.is_empty() {
            return None;
        }
        let message = self.buffer.remove(&(sub_queue, sequence))?;
        self.set_bytes(self.bytes - message.content.0.len());
        // Shrink the run, so that the message is read again if it is needed again.
        if let Some(run) = self.runs.get_mut(&sub_queue).filter(|run| run.contains(&sequence)) {
            run.start = sequence.next();
        }
        Some(message)
    }

    pub(crate) fn get(&self, sub_queue: SubQueue, sequence: Sequence) -> Option<&StoredMessage> {
        self.buffer.get(&(sub_queue, sequence))
    }

    /// The sub-queue's first buffered message at or after `from`.
    pub(crate) fn first_from(&self, sub_queue: SubQueue, from: Sequence) -> Option<&StoredMessage> {
        let mut later = self.buffer.range((sub_queue, from)..=(sub_queue, Sequence(u64::MAX)));
        later.next().map(|(_, message)| message)
    }

    /// The sub-queue's first untracked message at or after `from`, if it is buffered.
    pub(crate) fn first_untracked_from(&self, sub_queue: SubQueue, from: Sequence) -> Option<&StoredMessage> {
        let run = self.runs.get(&sub_queue).filter(|run| run.contains(&from))?;
        self.buffer.range((sub_queue, from)..(sub_queue, run.end)).next().map(|(_, message)| message)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn message_count(&self) -> usize {
        self.buffer.len()
    }

    pub(crate) fn is_read_in_flight(&self) -> bool {
        self.reserved_bytes.is_some()
    }

    /// Whether a read is in flight, or waits to start.
    pub(super) fn is_read_pending(&self) -> bool {
        self.is_read_in_flight() || self.is_waiting
    }

    pub(super) fn on_pass_finished(&mut self) {
        self.is_fresh = false;
        self.check_credit = self.check_credit.saturating_add(CHECKS_PER_DISPATCH);
    }

    /// Empties a buffer that takes more than `memory` bytes, unless its consumers have had no chance at it.
    fn discard_if_above(&mut self, memory: usize) {
        if self.memory > memory && !self.is_fresh {
            (self.buffer, self.runs) = Default::default();
            self.set_bytes(0);
        }
    }

    /// The end of the buffered run that contains `from`, or `from` itself if there is none.
    pub(crate) fn end_of_run(&self, sub_queue: SubQueue, from: Sequence) -> Sequence {
        self.runs.get(&sub_queue).filter(|run| run.contains(&from)).map_or(from, |run| run.end)
    }

    /// The number of reads started so far.
    pub(crate) fn reads_started(&self) -> u64 {
        self.reads_started
    }

    /// Records the start of a read, and reserves `bytes` for its result.
    pub(crate) fn on_read_started(&mut self, bytes: usize) {
        self.reads_started += 1;
        self.reserved_bytes = Some(bytes);
        self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Buffers the result of a read that started at `first`.
    pub(crate) fn on_read_finished(
        &mut self,
        sub_queue: SubQueue,
        first: Sequence,
        kind: ReadKind,
        messages: Vec<StoredMessage>,
    ) {
        self.release_reservation();
        self.is_fresh = true;
        self.check_credit = self.check_credit.saturating_add(CHECKS_PER_MESSAGE * messages.len());
        if let (ReadKind::Untracked, Some(last)) = (kind, messages.last()) {
            let end = last.sequence.next();
            match self.runs.get_mut(&sub_queue) {
                Some(run) if run.end == first && run.start <= first => run.end = end,
                Some(_) | None => _ = self.runs.insert(sub_queue, first..end),
            }
        }
        messages.into_iter().for_each(|message| self.insert(sub_queue, message));
    }

    /// Buffers those of `messages` that wait in `queue` and are not paged, while this buffer takes less than
    /// `memory_max` bytes and all buffers less than `total_max`.
    pub(super) fn add_resident(
        &mut self,
        queue: &Queue,
        messages: Vec<StoredMessage>,
        memory_max: usize,
        total_max: usize,
    ) {
        for message in messages {
            if self.memory >= memory_max || self.total_bytes.load(Ordering::Relaxed) >= total_max {
                break;
            }
            if let Some(state) = queue.delivery_state(message.sequence).filter(|it| queue.is_pageable(it)) {
                self.check_credit = self.check_credit.saturating_add(1);
                self.insert(state.sub_queue, message);
            }
        }
    }

    fn insert(&mut self, sub_queue: SubQueue, message: StoredMessage) {
        let size = message.content.0.len();
        let old = self.buffer.insert((sub_queue, message.sequence), message);
        self.set_bytes(self.bytes + size - old.map_or(0, |old| old.content.0.len()));
    }

    /// Drops the messages that `queue` will not deliver soon, and above `bytes_max` those that wait for their
    /// key. That takes a lookup for each tracked message, so an unordered queue does it only now and then.
    pub(super) fn drop_stale(&mut self, queue: &Queue, now: Timestamp, bytes_max: usize) {
        let has_surplus = || queue.depth().messages() < self.buffer.len() as u64;
        if self.buffer.is_empty()
            || self.check_credit < self.buffer.len() && !queue.is_ordered() && !has_surplus()
        {
            return;
        }
        self.check_credit = 0;
        let is_within_limit = self.bytes <= bytes_max;
        let lanes = queue.lanes().filter(|lane| lane.class == ReadyClass::Keyed && !is_within_limit);
        let in_turn: BTreeSet<_> =
            lanes.flat_map(|lane| next_in_turn(queue, lane, REQUEUED_READ_MAX)).collect();
        let is_wanted = |sequence, state: &DeliveryState| match state.status {
            _ if state.backlog_key.is_some() && !is_within_limit => in_turn.contains(&sequence),
            DeliveryStatus::Delayed { until } => !queue.is_ordered() && until <= now.after(LOOKAHEAD),
            _ => state.is_ready(),
        };
        // The head of a key stays even above the limit. The next read would fetch it again, without end.
        let keep = |sequence| {
            queue.delivery_state(sequence).is_some_and(|state| is_wanted(sequence, state))
                || queue.is_blocked(sequence) && (is_within_limit || !queue.waits_for_key(sequence))
        };
        for sub_queue in SubQueue::all() {
            let cursor = queue.sub_queue(sub_queue.priority()).cursor;
            let tracked_end = if sub_queue.is_delayed() { Sequence(u64::MAX) } else { cursor };
            let range = (sub_queue, Sequence(0))..(sub_queue, tracked_end);
            let stale = self.buffer.range(range).map(|(&(_, sequence), _)| sequence);
            let stale: Vec<_> = stale.filter(|&sequence| !keep(sequence)).collect();
            for sequence in stale {
                self.take(sub_queue, sequence);
            }
        }
    }

    fn set_bytes(&mut self, bytes: usize) {
        let memory = bytes + self.buffer.len() * MESSAGE_BYTES;
        self.total_bytes.fetch_add(memory, Ordering::Relaxed);
        self.total_bytes.fetch_sub(self.memory, Ordering::Relaxed);
        (self.bytes, self.memory) = (bytes, memory);
    }

    fn release_reservation(&mut self) {
        self.total_bytes.fetch_sub(self.reserved_bytes.take().unwrap_or(0), Ordering::Relaxed);
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.release_reservation();
        self.total_bytes.fetch_sub(self.memory, Ordering::Relaxed);
    }
}

/// In a BY_KEY queue, the maximum number of messages that are assigned together with the head (first message)
/// of their key.
pub(super) const FOLLOWERS_MAX: usize = 64;
/// The maximum number of on-disk heads that one pass considers, which is enough to fill the next read.
pub(super) const COLD_HEADS_MAX: usize = 256;
/// The maximum number of requeued messages that one read fetches.
const REQUEUED_READ_MAX: usize = 512;
/// The number of requeued messages that a read may fetch even for a smaller Receive call. Some may have
/// expired.
const REQUEUED_READ_MIN: usize = 32;
/// How far into a lane messages are read ahead.
const REQUEUED_SCAN_MAX: usize = 2 * REQUEUED_READ_MAX;
/// A lane is not read ahead while the message at this index is in memory. That keeps reads large, and spares
/// most dispatches the scan.
const REQUEUED_LOW_WATER: usize = REQUEUED_READ_MAX / 2;
/// A delayed message is read this long before it is due. The pager has brought it back by then.
const DUE_SOON: Duration = Duration(750);
/// The pause between two scans for messages that are due soon.
const DUE_SCAN_PAUSE: Duration = Duration(25);
/// The pause after such a scan has found all messages in memory.
const EMPTY_SCAN_PAUSE: Duration = Duration(200);
/// The maximum number of messages that such a scan looks at.
const DUE_SCAN_MAX: usize = 8192;
/// The maximum number of untracked messages that one read fetches. The byte limit applies as well.
const UNTRACKED_READ_MAX: usize = 4096;

/// A tracked message that is only on disk.
pub(super) struct Unread {
    sub_queue: SubQueue,
    sequence: Sequence,
    size: u32,
}

impl ReadAhead {
    /// Describes a tracked message, unless it is in memory.
    fn unread(&self, store: &impl MessageSource, queue: &Queue, sequence: Sequence) -> Option<Unread> {
        let &DeliveryState { sub_queue, size, .. } = queue.delivery_state(sequence)?;
        let is_unread = self.get(sub_queue, sequence).is_none()
            && matches!(store.lookup(SubQueueId::new(queue.record().id, sub_queue), sequence), Lookup::Cold);
        is_unread.then_some(Unread { sub_queue, sequence, size })
    }

    /// The unread messages that are due soon, by priority and due time. Empty between two scans, and if the
    /// queue has a backlog, which needs the buffer more.
    pub(super) fn scan_due_soon(
        &mut self,
        store: &impl MessageSource,
        queue: &Queue,
        now: Timestamp,
    ) -> Vec<Unread> {
        if now < self.next_due_scan
            || queue.delayed().next().is_none()
            || queue.is_ordered()
            || queue.settings().paused
            || queue.depth().ready > REQUEUED_SCAN_MAX as u64
        {
            return Vec::new();
        }
        let id = queue.record().id;
        let cold_end =
            SubQueue::all().map(|it| store.cold_end(SubQueueId::new(id, it))).max().unwrap_or_default();
        let due_soon = |priority| {
            queue.delayed_from(priority, Timestamp(0)).take_while(move |&(due, _)| due <= now.after(DUE_SOON))
        };
        let unread: Vec<_> = Priority::descending()
            .flat_map(due_soon)
            .take(DUE_SCAN_MAX)
            .filter(|&(_, sequence)| sequence < cold_end)
            .filter_map(|(_, sequence)| self.unread(store, queue, sequence))
            .take(REQUEUED_READ_MAX)
            .collect();
        self.next_due_scan = now.after(if unread.is_empty() { EMPTY_SCAN_PAUSE } else { DUE_SCAN_PAUSE });
        unread
    }

    /// Chooses the next read of ready messages, if any, in the order of a dispatch pass. `cold` is what the
    /// last pass has met. The read is limited to about `bytes` and `messages()`.
    pub(super) fn plan_next_read(
        &self,
        store: &Store,
        queue: &Queue,
        cold: ColdMessages,
        bytes: usize,
        messages: impl Fn() -> usize,
    ) -> Option<ReadRequest> {
        let plan = |lane @ Lane { priority, class }| match class {
            ReadyClass::Suspect if cold != ColdMessages::WithSuspect => None,
            ReadyClass::New => {
                let from = untracked_read_start(store, queue, priority, self)?;
                let sub_queue = SubQueue::of(priority);
                let until = store.cold_end(SubQueueId::new(queue.record().id, sub_queue));
                let messages = messages().min(UNTRACKED_READ_MAX);
                Some(ReadRequest::Untracked { sub_queue, from, until, messages, bytes })
            }
            ReadyClass::Keyed => {
                let next = next_in_turn(queue, lane, REQUEUED_READ_MAX);
                let is_in_memory = |&sequence| self.unread(store, queue, sequence).is_none();
                if cold == ColdMessages::None && next.get(REQUEUED_LOW_WATER).is_some_and(is_in_memory) {
                    return None;
                }
                plan_tracked_read(
                    next.into_iter().filter_map(|sequence| self.unread(store, queue, sequence)),
                    bytes,
                    &messages,
                )
            }
            _ if queue.is_by_key() => plan_heads_read(store, queue, self, class, bytes),
            _ => {
                let low_water = || queue.ready_of(priority, class).nth(REQUEUED_LOW_WATER);
                let is_in_memory = |sequence| self.unread(store, queue, sequence).is_none();
                if cold == ColdMessages::None && low_water().is_some_and(is_in_memory) {
                    return None;
                }
                let count = queue.page_barrier(lane).map_or(REQUEUED_SCAN_MAX, |last| {
                    queue.ready_through(lane, last).take(REQUEUED_SCAN_MAX).count()
                });
                let ready = queue.ready_of(priority, class).take(count);
                plan_tracked_read(
                    ready.filter_map(|sequence| self.unread(store, queue, sequence)),
                    bytes,
                    &messages,
                )
            }
        };
        queue.lanes().find_map(plan)
    }
}

/// Plans a read of a BY_KEY queue's on-disk heads, and of the messages that may be assigned with each head.
fn plan_heads_read(
    store: &Store,
    queue: &Queue,
    read_ahead: &ReadAhead,
    class: ReadyClass,
    bytes: usize,
) -> Option<ReadRequest> {
    let id = SubQueueId::from(queue.record().id);
    let sub_queue = SubQueue::default();
    let needs_read = |&sequence: &Sequence| {
        matches!(store.lookup(id, sequence), Lookup::Cold) && read_ahead.get(sub_queue, sequence).is_none()
    };
    let mut sequences: Vec<_> = Vec::new();
    let mut size = 0;
    for head in queue.ready_of(Priority::default(), class).filter(needs_read).take(COLD_HEADS_MAX) {
        let (followers, _) = queue.followers(head, FOLLOWERS_MAX, true);
        for sequence in std::iter::once(head).chain(followers.into_iter().filter(needs_read)) {
            let tracked_size = queue.delivery_state(sequence).map(|delivery_state| delivery_state.size);
            let message_size =
                tracked_size.or_else(|| queue.blocked_from(sequence).next().map(|(_, size, _)| size));
            size += usize::try_from(message_size.unwrap_or(0)).unwrap_or(usize::MAX);
            // Always read at least one message, however large.
            if sequences.len() == REQUEUED_READ_MAX || (size > bytes && !sequences.is_empty()) {
                break;
            }
            sequences.push(sequence);
        }
    }
    sequences.sort_unstable();
    (!sequences.is_empty()).then_some(ReadRequest::Tracked { sub_queue, sequences })
}

/// Plans a read of the first of `unread`, and of the others in its sub-queue. The read is limited to about
/// `bytes` and `messages()`.
pub(super) fn plan_tracked_read(
    unread: impl IntoIterator<Item = Unread>,
    bytes: usize,
    messages: impl Fn() -> usize,
) -> Option<ReadRequest> {
    let mut unread = unread.into_iter().peekable();
    let sub_queue = unread.peek()?.sub_queue;
    let count = messages().clamp(REQUEUED_READ_MIN, REQUEUED_READ_MAX);
    let mut size = 0;
    let mut sequences = Vec::new();
    for message in unread.filter(|message| message.sub_queue == sub_queue).take(count) {
        size += usize::try_from(message.size).unwrap_or(usize::MAX);
        // Always read at least one message, however large.
        if size > bytes && !sequences.is_empty() {
            break;
        }
        sequences.push(message.sequence);
    }
    sequences.sort_unstable();
    Some(ReadRequest::Tracked { sub_queue, sequences })
}

/// Where the next read of a priority's untracked messages starts, or `None` if no ready ones remain on disk.
fn untracked_read_start(
    store: &Store,
    queue: &Queue,
    priority: Priority,
    read_ahead: &ReadAhead,
) -> Option<Sequence> {
    let record = queue.sub_queue(priority);
    let sub_queue = SubQueue::of(priority);
    let from = read_ahead.end_of_run(sub_queue, record.cursor);
    let cold_end = store.cold_end(SubQueueId::new(queue.record().id, sub_queue));
    (record.messages > 0 && from < cold_end && !queue.is_held_back(from)).then_some(from)
}
