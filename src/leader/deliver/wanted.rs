//! Chooses the messages to read ahead: those that consumers need next and that are only on disk.
//!
//! It changes nothing. It picks one kind at a time: returned messages before untracked ones, the highest priority first.

use bbq_engine::Queue;
use bbq_store::{Lookup, Store};
use bbq_types::{Priority, Sequence, SubQueue, SubQueueId};

use super::keyed;
use crate::leader::core::consumers::QueueConsumers;
use crate::leader::prefetch::read_ahead::{ReadAhead, Wanted};
use crate::leader::prefetch::walk;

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
) -> Option<Wanted> {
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
        if let Some(from) = walk::unread(store, queue, priority, ahead) {
            let sub_queue = SubQueue::of(priority);
            let until = store.cold_until(SubQueueId::new(queue.record().id, sub_queue));
            // Streams go on and on; a Receive takes what it wants and is gone, and what was read beyond that with it. What is
            // stepped over it does not get.
            let many = *streams > 0 || blocked;
            let messages = if many { READ_MAX } else { dispatch.free_messages().min(READ_MAX) };
            return Some(Wanted::Untracked { sub_queue, from, until, messages, bytes });
        }
    }
    None
}

/// In a BY_KEY queue: the messages on disk that may go, each with those of its key that may go with it.
fn heads(store: &Store, queue: &Queue, ahead: &ReadAhead, bytes: usize) -> Option<Wanted> {
    let (id, sub_queue) = (SubQueueId::from(queue.record().id), SubQueue::default());
    let cold = |&sequence: &Sequence| {
        matches!(store.lookup(id, sequence), Lookup::Cold) && ahead.get(sub_queue, sequence).is_none()
    };
    let mut sequences: Vec<_> = Vec::new();
    let mut size = 0;
    for head in queue.heads().filter(cold).take(keyed::COLD_MAX) {
        let (run, _) = queue.followers(head, keyed::RUN_MAX);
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
    (!sequences.is_empty()).then_some(Wanted::Returned { sub_queue, sequences })
}

/// Of one priority, what came back and is on disk: the first, and its neighbours in its lane.
fn returned(
    store: &Store,
    queue: &Queue,
    group: &QueueConsumers,
    priority: Priority,
    bytes: usize,
) -> Option<Wanted> {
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
    Some(Wanted::Returned { sub_queue, sequences })
}
