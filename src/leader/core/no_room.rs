//! Queues that had to stop, because they or their token name hold their share of something that is bounded for all queues.
//!
//! They take turns to go on once there is room again, and nothing looks at the others.

use bbq_types::{QueueId, Timestamp};

use super::turns::Turns;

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
    queues: Turns,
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
