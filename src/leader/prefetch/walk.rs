//! Walking through what is ready in a queue, lane by lane, through memory and what was read from disk.
//!
//! Messages of a lane that are in the state files come before those that are in memory. Where the next one of them was not read
//! yet, the walk ends: it must not step over a message.

use bbq_engine::Queue;
use bbq_store::{Lookup, Store};
use bbq_types::{Priority, Sequence, StoredMessage, SubQueue, SubQueueId};

use super::read_ahead::ReadAhead;

/// One step of a walk over a queue.
pub(crate) enum Step {
    /// A message that is ready.
    Ready(SubQueue, StoredMessage),
    /// A message that was not read yet.
    Cold,
    /// The next message goes alone.
    Alone,
}

/// Tells a walk how to continue after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Go {
    On,
    Stop,
    /// The message that goes alone waits, and the walk continues with the others.
    Past,
}

/// Walks through what is ready of one priority, in the order of delivery, until it is told to stop, or told so by what it met.
pub(crate) fn through(
    (store, queue, priority): (&Store, &Queue, Priority),
    ahead: &mut ReadAhead,
    mut step: impl FnMut(Step) -> Go,
) -> Go {
    let id = queue.record().id;
    for sequence in queue.requeued_of(priority) {
        if queue.needs_isolation(sequence) {
            match step(Step::Alone) {
                Go::On => {}
                Go::Stop => return Go::Stop,
                // They are the last of what came back.
                Go::Past => break,
            }
        }
        let sub_queue = queue
            .delivery_state(sequence)
            .map_or(SubQueue::of(priority), |delivery_state| delivery_state.sub_queue);
        let found = match store.lookup(SubQueueId::new(id, sub_queue), sequence) {
            Lookup::Hot(message) => Some(message),
            Lookup::Cold => ahead.get(sub_queue, sequence).cloned(),
            Lookup::Gone => unreachable!("a ready message is in the store"),
        };
        let Some(message) = found else { return step(Step::Cold) };
        if step(Step::Ready(sub_queue, message)) == Go::Stop {
            return Go::Stop;
        }
        ahead.take(sub_queue, sequence);
    }
    untracked((store, queue, priority), ahead, step)
}

/// Walks through what is untracked of one priority.
pub(crate) fn untracked(
    (store, queue, priority): (&Store, &Queue, Priority),
    ahead: &mut ReadAhead,
    mut step: impl FnMut(Step) -> Go,
) -> Go {
    let record = queue.sub_queue(priority);
    let (sub_queue, mut left, mut from) = (SubQueue::of(priority), record.messages, record.cursor);
    let id = SubQueueId::new(queue.record().id, sub_queue);
    let cold_until = store.cold_until(id);
    while left > 0 && from < cold_until {
        let Some(message) = ahead.next(sub_queue, from).cloned() else { return step(Step::Cold) };
        let sequence = message.sequence;
        if step(Step::Ready(sub_queue, message)) == Go::Stop {
            return Go::Stop;
        }
        ahead.take(sub_queue, sequence);
        from = sequence.next();
        left -= 1;
    }
    if left == 0 {
        return Go::On;
    }
    for message in store.hot_from(id, from) {
        if step(Step::Ready(sub_queue, message)) == Go::Stop {
            return Go::Stop;
        }
        left -= 1;
    }
    assert!(left == 0, "{left} messages of {id:?} are neither in memory nor in a state file");
    Go::On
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
    let cold_until = store.cold_until(SubQueueId::new(queue.record().id, sub_queue));
    (record.messages > 0 && from < cold_until).then_some(from)
}
