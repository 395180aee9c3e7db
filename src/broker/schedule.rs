//! The queues where a consumer may get a message: now, or once something has happened.

use std::collections::BTreeSet;
use std::ops::Bound;

use bbq_types::{QueueId, Timestamp};

#[derive(Debug, Default)]
pub(crate) struct ToDispatch {
    now: RoundRobin,
    /// With a consumer that gets nothing for some time.
    later: BTreeSet<QueueId>,
    /// That get nothing delivered until a checkpoint has made room.
    after_checkpoint: BTreeSet<QueueId>,
}

impl ToDispatch {
    pub(crate) fn insert(&mut self, queue: QueueId) {
        self.now.insert(queue);
    }

    pub(crate) fn wait_for_time(&mut self, queue: QueueId) {
        self.later.insert(queue);
    }

    pub(crate) fn wait_for_checkpoint(&mut self, queue: QueueId) {
        self.after_checkpoint.insert(queue);
    }

    /// Some time has passed. Consumers that got nothing for long enough get messages again.
    pub(crate) fn time_passed(&mut self) {
        self.now.extend(std::mem::take(&mut self.later));
    }

    pub(crate) fn checkpoint_ended(&mut self) {
        self.now.extend(std::mem::take(&mut self.after_checkpoint));
    }

    /// The queue whose turn it is.
    pub(crate) fn next(&mut self) -> Option<QueueId> {
        self.now.next()
    }

    pub(crate) fn len(&self) -> usize {
        self.now.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.now.is_empty()
    }
}

impl Extend<QueueId> for ToDispatch {
    fn extend<Q: IntoIterator<Item = QueueId>>(&mut self, queues: Q) {
        self.now.extend(queues);
    }
}

/// How often the log says that queues had to stop, at most.
const WARNING_MS: u64 = 60_000;
/// The most queues that are looked at in one step because there may be room again: less than a tenth of a millisecond's work.
const LOOKS: usize = 512;

/// Queues that had to stop.
#[derive(Debug, Default)]
pub(crate) struct StoppedQueues {
    /// They may have no more messages that are known one by one.
    pub(crate) to_track: WaitForRoom,
    /// They may have no more messages that wait behind others of their key.
    pub(crate) to_block: WaitForRoom,
}

/// Queues that wait for the same kind of room.
#[derive(Debug, Default)]
pub(crate) struct WaitForRoom {
    queues: RoundRobin,
    /// How many are still to be looked at.
    due: usize,
    warned: Option<Timestamp>,
}

impl WaitForRoom {
    /// A queue had to stop. Whether that is to be logged.
    pub(crate) fn stop(&mut self, queue: QueueId, now: Timestamp) -> bool {
        self.queues.insert(queue);
        let due = self.warned.is_none_or(|at| now.since(at).0 >= WARNING_MS);
        if due {
            self.warned = Some(now);
        }
        due
    }

    /// A queue may go on, or is gone. Whether it had stopped.
    pub(crate) fn take(&mut self, queue: QueueId) -> bool {
        self.queues.remove(queue)
    }

    /// There may be room for any of them.
    pub(crate) fn look_again(&mut self) {
        self.due = self.queues.len();
    }

    /// The next of them that have room, of those that are still to be looked at.
    pub(crate) fn wake(&mut self, has_room: impl Fn(QueueId) -> bool) -> Vec<QueueId> {
        let looks = self.due.min(LOOKS);
        self.due -= looks;
        let turns = (0..looks).map_while(|_| self.queues.next());
        let (awake, asleep): (Vec<_>, Vec<_>) = turns.partition(|&queue| has_room(queue));
        self.queues.extend(asleep);
        awake
    }

    /// Whether some of them are still to be looked at.
    pub(crate) fn is_due(&self) -> bool {
        self.due > 0
    }
}

/// Queues that wait for their turn.
#[derive(Debug, Default)]
pub(crate) struct RoundRobin {
    queues: BTreeSet<QueueId>,
    /// The queue that had the last turn.
    last: QueueId,
}

impl RoundRobin {
    /// Takes the queue behind the one that had the last turn, so that the first queues can't keep the others waiting.
    pub(crate) fn next(&mut self) -> Option<QueueId> {
        let behind = self.queues.range((Bound::Excluded(self.last), Bound::Unbounded)).next();
        self.last = behind.or_else(|| self.queues.first()).copied()?;
        self.queues.remove(&self.last);
        Some(self.last)
    }

    pub(crate) fn insert(&mut self, queue: QueueId) {
        self.queues.insert(queue);
    }

    /// Takes a queue out of its turn. Whether it waited.
    pub(crate) fn remove(&mut self, queue: QueueId) -> bool {
        self.queues.remove(&queue)
    }

    pub(crate) fn len(&self) -> usize {
        self.queues.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }
}

impl Extend<QueueId> for RoundRobin {
    fn extend<Q: IntoIterator<Item = QueueId>>(&mut self, queues: Q) {
        self.queues.extend(queues);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_go_on_in_turn_once_there_is_room_and_the_log_is_not_flooded() {
        let mut waiting = WaitForRoom::default();
        assert!(waiting.stop(QueueId(1), Timestamp(0)));
        assert!((2..=1000).all(|queue| !waiting.stop(QueueId(queue), Timestamp(1))));
        assert_eq!(waiting.wake(|_| true), [], "nothing went");
        waiting.look_again();
        assert_eq!(waiting.wake(|queue| queue.0 <= 1), [QueueId(1)]);
        assert_eq!((waiting.due, waiting.queues.len()), (488, 999));
        assert_eq!(waiting.wake(|queue| queue.0 < 514), [QueueId(513)]);
        assert_eq!((waiting.due, waiting.queues.len()), (0, 998));
        assert!(waiting.stop(QueueId(1), Timestamp(WARNING_MS)));
        assert!(waiting.take(QueueId(1)) && !waiting.take(QueueId(1)));
    }
}
