//! The problems of each queue in the last minutes, so that `explain` can name a cause that has left no
//! trace in the queue: a worker that has crashed, or a message that has died.
//!
//! The record is local to the leader, and nothing but explanations depends on it.
//!
//! Invariant: it holds at most twice [`GENERATION_EVENTS_MAX`] entries, however many queues there are.

use std::collections::BTreeMap;
use std::sync::Arc;

use bbq_engine::{FailedAttempt, FailureKind};
use bbq_types::{Consumer, Failure, Millis, QueueId, Sequence, Timestamp};

use super::removals::RemovalReason;

/// How long a generation collects events. An event is remembered for one to two times as long.
const GENERATION: Millis = Millis::seconds(5 * 60);
/// The number of entries at which a generation ends early.
const GENERATION_EVENTS_MAX: usize = 1024;

/// Something that has happened in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueueEvent {
    /// An attempt on a message has failed.
    Failed { kind: FailureKind, sequence: Sequence, failure: Failure },
    /// A consumer's stream has ended.
    ConsumerLeft(Arc<Consumer>),
    /// A message has moved to the dead-letter queue.
    DeadLettered,
    /// A message was removed without an ack.
    Removed(RemovalReason),
}

/// The events that are counted together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    ConsumerLeft,
    Failed(FailureKind),
    DeadLettered,
    Removed(RemovalReason),
}

impl QueueEvent {
    fn kind(&self) -> Kind {
        match self {
            Self::Failed { kind, .. } => Kind::Failed(*kind),
            Self::ConsumerLeft(_) => Kind::ConsumerLeft,
            Self::DeadLettered => Kind::DeadLettered,
            Self::Removed(reason) => Kind::Removed(*reason),
        }
    }
}

impl From<&FailedAttempt> for QueueEvent {
    fn from(FailedAttempt { kind, sequence, failure, .. }: &FailedAttempt) -> Self {
        Self::Failed { kind: *kind, sequence: *sequence, failure: failure.clone() }
    }
}

/// The recent events of one kind in one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentEvent {
    pub count: u64,
    pub last: QueueEvent,
    pub last_at: Timestamp,
    /// The queue's [`Activity::acked`](crate::Activity::acked) at that time.
    pub(crate) acked: u64,
}

/// A queue's recent events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecentPast {
    /// One for each kind, oldest first.
    pub events: Vec<RecentEvent>,
    /// The queue's [`Activity::acked`](crate::Activity::acked) now.
    acked: u64,
}

impl RecentPast {
    /// The events that no ack has followed, latest first. Only those can be the reason why nothing runs.
    pub fn since_last_ack(&self) -> impl Iterator<Item = &RecentEvent> {
        self.events.iter().rev().filter(|event| event.acked == self.acked)
    }

    /// The kind of the latest failure, unless an ack has followed it.
    #[must_use]
    pub fn last_failure(&self) -> Option<FailureKind> {
        self.since_last_ack().find_map(|event| match event.last {
            QueueEvent::Failed { kind, .. } => Some(kind),
            _ => None,
        })
    }
}

type Generation = BTreeMap<(QueueId, Kind), RecentEvent>;

/// The recent events of all queues, in two generations.
#[derive(Debug, Default)]
pub(crate) struct RecentEvents {
    current: Generation,
    current_since: Timestamp,
    previous: Generation,
}

impl RecentEvents {
    pub(crate) fn record(&mut self, queue: QueueId, mut event: RecentEvent) {
        if event.last_at >= self.current_since.after(GENERATION)
            || self.current.len() >= GENERATION_EVENTS_MAX
        {
            self.previous = std::mem::take(&mut self.current);
            self.current_since = event.last_at;
        }
        let key = (queue, event.last.kind());
        event.count += self.current.get(&key).map_or(0, |earlier| earlier.count);
        self.current.insert(key, event);
    }

    /// The events of `queue`, which has had `acked` acks so far.
    pub(crate) fn of_queue(&self, queue: QueueId, acked: u64, now: Timestamp) -> RecentPast {
        let mut merged = BTreeMap::<Kind, RecentEvent>::new();
        for generation in [&self.previous, &self.current] {
            let entries =
                generation.range((queue, Kind::ConsumerLeft)..).take_while(|(key, _)| key.0 == queue);
            for (&(_, kind), event) in entries.filter(|(_, it)| now.since(it.last_at).0 < 2 * GENERATION.0) {
                let count = event.count + merged.get(&kind).map_or(0, |earlier| earlier.count);
                merged.insert(kind, RecentEvent { count, ..event.clone() });
            }
        }
        let mut events: Vec<_> = merged.into_values().collect();
        // The sort is stable, and `Kind` lists causes before their effects.
        events.sort_by_key(|event| event.last_at);
        RecentPast { events, acked }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dead_letter(last_at: Timestamp) -> RecentEvent {
        RecentEvent { count: 1, last: QueueEvent::DeadLettered, last_at, acked: 0 }
    }

    #[test]
    fn events_are_counted_across_two_generations_and_then_forgotten() {
        let mut recent = RecentEvents::default();
        let minute = |number: u64| Timestamp(number * 60_000);
        for number in [1, 2, 6] {
            recent.record(QueueId(1), dead_letter(minute(number)));
        }
        let count = |queue, now| recent.of_queue(QueueId(queue), 0, now).events.first().map(|it| it.count);
        assert_eq!(count(1, minute(7)), Some(3));
        assert_eq!(count(0, minute(7)), None);
        assert_eq!(count(1, minute(12)), Some(1));
        assert_eq!(count(1, minute(16)), None);
    }

    #[test]
    fn an_event_that_an_ack_has_followed_is_no_cause() {
        let mut recent = RecentEvents::default();
        recent.record(QueueId(1), dead_letter(Timestamp(1)));
        let causes = |acked| recent.of_queue(QueueId(1), acked, Timestamp(2)).since_last_ack().count();
        assert_eq!(causes(0), 1);
        assert_eq!(causes(1), 0);
    }

    #[test]
    fn the_record_stays_bounded_however_many_queues_have_events() {
        let mut recent = RecentEvents::default();
        (0..10_000).for_each(|queue| recent.record(QueueId(queue), dead_letter(Timestamp(1))));
        assert!(recent.current.len() + recent.previous.len() <= 2 * GENERATION_EVENTS_MAX);
        assert_eq!(recent.of_queue(QueueId(9_999), 0, Timestamp(1)).events.len(), 1);
    }
}
