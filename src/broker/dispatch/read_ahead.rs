//! Read-ahead: the next messages of a queue that lie on disk, fetched by a reader of their own.
//!
//! One read at a time for a queue. What was fetched and is no longer wanted (acked late, purged) is dropped when it is
//! met.
//!
//! Always true: what was read of a lane has no gap in it; the shared total is what all queues have fetched, and what is being fetched for them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bbq_engine::Queue;
use bbq_store::{Lookup, Store};
use bbq_types::{Priority, Sequence, StoredMessage, SubQueue, SubQueueId};

use super::consumers::QueueConsumers;
use super::keyed::{COLD_MAX, RUN_MAX};
use crate::broker::events::{ReadKind, ReadRequest};

/// Bytes that all queues together have fetched or are fetching.
pub(crate) type Total = Arc<AtomicUsize>;

/// The messages that were read ahead for one queue.
#[derive(Default)]
pub(crate) struct ReadAhead {
    fetched: BTreeMap<(SubQueue, Sequence), StoredMessage>,
    /// From where to where everything untracked of a lane was fetched.
    runs: BTreeMap<SubQueue, Range<Sequence>>,
    bytes: usize,
    /// How many reads have begun.
    reads: u64,
    /// The bytes reserved for the running read.
    reserved: Option<usize>,
    total: Total,
}

impl ReadAhead {
    pub(crate) fn new(total: Total) -> Self {
        Self { fetched: BTreeMap::new(), runs: BTreeMap::new(), bytes: 0, reads: 0, reserved: None, total }
    }

    /// Takes a message that was fetched.
    pub(crate) fn take(&mut self, sub_queue: SubQueue, sequence: Sequence) -> Option<StoredMessage> {
        if self.bytes == 0 {
            return None;
        }
        let message = self.fetched.remove(&(sub_queue, sequence))?;
        self.count(self.bytes - message.content.0.len());
        // Should it be wanted again, it has to be read again.
        if let Some(run) = self.runs.get_mut(&sub_queue).filter(|run| run.contains(&sequence)) {
            run.start = sequence.next();
        }
        Some(message)
    }

    /// Looks at a message that was fetched.
    pub(crate) fn get(&self, sub_queue: SubQueue, sequence: Sequence) -> Option<&StoredMessage> {
        self.fetched.get(&(sub_queue, sequence))
    }

    /// The first untracked message of a lane from `from` on, if it was fetched.
    pub(crate) fn next(&self, sub_queue: SubQueue, from: Sequence) -> Option<&StoredMessage> {
        let run = self.runs.get(&sub_queue).filter(|run| run.contains(&from))?;
        self.fetched.range((sub_queue, from)..(sub_queue, run.end)).next().map(|(_, message)| message)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.reserved.is_some()
    }

    /// Where what was fetched of a lane ends, if everything from `from` up to there was; else `from`.
    pub(crate) fn end_of_run(&self, sub_queue: SubQueue, from: Sequence) -> Sequence {
        self.runs.get(&sub_queue).filter(|run| run.contains(&from)).map_or(from, |run| run.end)
    }

    /// How many reads have begun.
    pub(crate) fn reads(&self) -> u64 {
        self.reads
    }

    /// A read has begun that brings about so many bytes.
    pub(crate) fn started(&mut self, bytes: usize) {
        self.reads += 1;
        self.reserved = Some(bytes);
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    /// A read of a lane from `first` on has ended.
    pub(crate) fn finished(
        &mut self,
        sub_queue: SubQueue,
        first: Sequence,
        kind: ReadKind,
        messages: Vec<StoredMessage>,
    ) {
        self.give_up_reserve();
        if let (ReadKind::Untracked, Some(last)) = (kind, messages.last()) {
            let end = last.sequence.next();
            match self.runs.get_mut(&sub_queue) {
                Some(run) if run.end == first && run.start <= first => run.end = end,
                Some(_) | None => _ = self.runs.insert(sub_queue, first..end),
            }
        }
        for message in messages {
            let size = message.content.0.len();
            let old = self.fetched.insert((sub_queue, message.sequence), message);
            self.count(self.bytes + size - old.map_or(0, |old| old.content.0.len()));
        }
    }

    /// Forgets what is no longer wanted: what was fetched of a lane before `first` of it, but for what is in `keep`.
    pub(crate) fn forget(&mut self, first: impl Fn(SubQueue) -> Sequence, keep: impl Fn(Sequence) -> bool) {
        for sub_queue in SubQueue::all() {
            let range = (sub_queue, Sequence(0))..(sub_queue, first(sub_queue));
            let stale = self.fetched.range(range).map(|(&(_, sequence), _)| sequence);
            let stale: Vec<_> = stale.filter(|&sequence| !keep(sequence)).collect();
            for sequence in stale {
                self.take(sub_queue, sequence);
            }
        }
    }

    fn count(&mut self, bytes: usize) {
        self.total.fetch_add(bytes, Ordering::Relaxed);
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
        self.bytes = bytes;
    }

    fn give_up_reserve(&mut self) {
        self.total.fetch_sub(self.reserved.take().unwrap_or(0), Ordering::Relaxed);
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.give_up_reserve();
        self.count(0);
    }
}

/// The most messages that came back which one read fetches.
const RETURNED_MAX: usize = 256;
/// The most messages that one read fetches ahead: they are small, or the bytes bound them.
const READ_MAX: usize = 4096;

/// The next read, if a message that will be needed is on disk.
pub(crate) fn wanted(
    store: &Store,
    queue: &Queue,
    group: &QueueConsumers,
    bytes: usize,
    blocked: bool,
) -> Option<ReadRequest> {
    let QueueConsumers { ahead, dispatch, streams, .. } = group;
    if queue.is_by_key()
        && let Some(heads) = heads(store, queue, ahead, bytes)
    {
        return Some(heads);
    }
    for priority in queue.ready_priorities() {
        if let Some(returned) = returned(store, queue, group, priority, bytes) {
            return Some(returned);
        }
        if let Some(from) = unread(store, queue, priority, ahead) {
            let sub_queue = SubQueue::of(priority);
            let until = store.cold_end(SubQueueId::new(queue.record().id, sub_queue));
            // Streams go on and on; a Receive takes what it wants and is gone, and what was read beyond that with it. What is
            // stepped over it does not get.
            let many = *streams > 0 || blocked;
            let messages = if many { READ_MAX } else { dispatch.free_messages().min(READ_MAX) };
            return Some(ReadRequest::Untracked { sub_queue, from, until, messages, bytes });
        }
    }
    None
}

/// In a BY_KEY queue: the messages on disk that may go, each with those of its key that may go with it.
fn heads(store: &Store, queue: &Queue, ahead: &ReadAhead, bytes: usize) -> Option<ReadRequest> {
    let (id, sub_queue) = (SubQueueId::from(queue.record().id), SubQueue::default());
    let cold = |&sequence: &Sequence| {
        matches!(store.lookup(id, sequence), Lookup::Cold) && ahead.get(sub_queue, sequence).is_none()
    };
    let mut sequences: Vec<_> = Vec::new();
    let mut size = 0;
    for head in queue.heads().filter(cold).take(COLD_MAX) {
        let (run, _) = queue.followers(head, RUN_MAX);
        for sequence in std::iter::once(head).chain(run.into_iter().filter(cold)) {
            let tracked = queue.delivery_state(sequence).map(|delivery_state| delivery_state.size);
            let own = tracked.or_else(|| queue.blocked_from(sequence).next().map(|(_, size, _)| size));
            size += usize::try_from(own.unwrap_or(0)).unwrap_or(usize::MAX);
            // One in any case, however large.
            if sequences.len() == RETURNED_MAX || (size > bytes && !sequences.is_empty()) {
                break;
            }
            sequences.push(sequence);
        }
    }
    sequences.sort_unstable();
    (!sequences.is_empty()).then_some(ReadRequest::Returned { sub_queue, sequences })
}

/// Of one priority, what came back and is on disk: the first, and its neighbours in its lane.
fn returned(
    store: &Store,
    queue: &Queue,
    group: &QueueConsumers,
    priority: Priority,
    bytes: usize,
) -> Option<ReadRequest> {
    let QueueConsumers { ahead, dispatch, .. } = group;
    let id = queue.record().id;
    // A message that goes alone is read only once a consumer is idle.
    let may_go = |sequence: &Sequence| !queue.needs_isolation(*sequence) || dispatch.is_one_idle();
    let tracks = queue
        .requeued_of(priority)
        .take_while(may_go)
        .filter_map(|sequence| Some((sequence, queue.delivery_state(sequence)?)));
    let mut cold = tracks
        .filter(|&(sequence, delivery_state)| {
            matches!(store.lookup(SubQueueId::new(id, delivery_state.sub_queue), sequence), Lookup::Cold)
                && ahead.get(delivery_state.sub_queue, sequence).is_none()
        })
        .peekable();
    let sub_queue = cold.peek()?.1.sub_queue;
    let mut size = 0;
    let mut sequences = Vec::new();
    for (sequence, delivery_state) in
        cold.take_while(|(_, delivery_state)| delivery_state.sub_queue == sub_queue).take(RETURNED_MAX)
    {
        size += usize::try_from(delivery_state.size).unwrap_or(usize::MAX);
        // One in any case, however large.
        if size > bytes && !sequences.is_empty() {
            break;
        }
        sequences.push(sequence);
    }
    Some(ReadRequest::Returned { sub_queue, sequences })
}

/// The first message of a lane that is to be read: behind what was read, if that begins where the lane does.
pub(crate) fn unread(
    store: &Store,
    queue: &Queue,
    priority: Priority,
    ahead: &ReadAhead,
) -> Option<Sequence> {
    let record = queue.sub_queue(priority);
    let sub_queue = SubQueue::of(priority);
    let from = ahead.end_of_run(sub_queue, record.cursor);
    let cold_end = store.cold_end(SubQueueId::new(queue.record().id, sub_queue));
    (record.messages > 0 && from < cold_end).then_some(from)
}
