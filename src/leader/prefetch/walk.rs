//! Walking through what is ready in a queue, lane by lane, through memory and what was read from disk.
//!
//! Messages of a lane that are in the state files come before those that are in memory. Where the next one of them was not read
//! yet, the walk ends: it must not step over a message.

use bbq_engine::Queue;
use bbq_store::{Lookup, Store};
use bbq_types::{Lane, LaneId, Priority, Sequence, StoredMessage};

use super::read_ahead::ReadAhead;

/// One step of a walk over a queue.
pub(crate) enum Step {
    /// A message that is ready.
    Ready(Lane, StoredMessage),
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
    for sequence in queue.returned_of(priority) {
        if queue.goes_alone(sequence) {
            match step(Step::Alone) {
                Go::On => {}
                Go::Stop => return Go::Stop,
                // They are the last of what came back.
                Go::Past => break,
            }
        }
        let lane = queue.track(sequence).map_or(Lane::of(priority), |track| track.lane);
        let found = match store.lookup(LaneId::new(id, lane), sequence) {
            Lookup::Hot(message) => Some(message),
            Lookup::Cold => ahead.get(lane, sequence).cloned(),
            Lookup::Gone => unreachable!("a ready message is in the store"),
        };
        let Some(message) = found else { return step(Step::Cold) };
        if step(Step::Ready(lane, message)) == Go::Stop {
            return Go::Stop;
        }
        ahead.take(lane, sequence);
    }
    untracked((store, queue, priority), ahead, step)
}

/// Walks through what is untracked of one priority.
pub(crate) fn untracked(
    (store, queue, priority): (&Store, &Queue, Priority),
    ahead: &mut ReadAhead,
    mut step: impl FnMut(Step) -> Go,
) -> Go {
    let record = queue.lane(priority);
    let (lane, mut left, mut from) = (Lane::of(priority), record.messages, record.frontier);
    let id = LaneId::new(queue.record().id, lane);
    let cold_until = store.cold_until(id);
    while left > 0 && from < cold_until {
        let Some(message) = ahead.next(lane, from).cloned() else { return step(Step::Cold) };
        let sequence = message.sequence;
        if step(Step::Ready(lane, message)) == Go::Stop {
            return Go::Stop;
        }
        ahead.take(lane, sequence);
        from = sequence.next();
        left -= 1;
    }
    if left == 0 {
        return Go::On;
    }
    for message in store.hot_from(id, from) {
        if step(Step::Ready(lane, message)) == Go::Stop {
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
    let record = queue.lane(priority);
    let lane = Lane::of(priority);
    let from = ahead.end_of_run(lane, record.frontier);
    let cold_until = store.cold_until(LaneId::new(queue.record().id, lane));
    (record.messages > 0 && from < cold_until).then_some(from)
}
