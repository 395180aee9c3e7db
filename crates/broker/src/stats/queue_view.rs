//! One queue's settings, depth and activity, as requests and watches report them.

use bbq_engine::{Depth, Footprint, Queue};
use bbq_types::{QueueRecord, Timestamp};

use super::activity::Activity;

/// A snapshot of a queue's settings and depth.
#[derive(Clone, Debug)]
pub struct QueueView {
    pub record: QueueRecord,
    pub depth: Depth,
    /// The memory that the queue takes.
    pub footprint: Footprint,
    /// The number of Subscribe streams and pending Receive calls.
    pub consumers: u64,
    pub activity: Activity,
    /// Whether the server created the queue for dead letters, or another queue names it for that.
    pub is_dead_letter_queue: bool,
    /// The number of fairness keys that have a lane of their own.
    pub waiting_keys: u64,
    pub holds: HoldCounts,
    /// Whether messages of the queue are damaged on this node's disk, and have not been repaired yet.
    pub has_damage: bool,
}

/// The totals of a queue's holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HoldCounts {
    /// The kinds and keys that are paused.
    pub pauses: u32,
    /// The kinds and keys that have a rate of their own.
    pub rates: u32,
    /// See [`Queue::paused_count`].
    pub paused_messages: u64,
}

impl HoldCounts {
    pub(crate) fn of(queue: &Queue, now: Timestamp) -> Self {
        let mut counts = Self { paused_messages: queue.paused_count(now), ..Self::default() };
        for (_, hold) in queue.holds() {
            counts.pauses += u32::from(hold.pause_at(now).is_some());
            counts.rates += u32::from(hold.rate.is_some());
        }
        counts
    }
}

/// A queue's circuit breaker, with the state that it had at its last change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CircuitView {
    pub breaker: bbq_types::CircuitBreaker,
    pub circuit: bbq_types::Circuit,
}

impl CircuitView {
    /// `None` if the queue has no circuit breaker.
    #[must_use]
    pub fn of(record: &QueueRecord) -> Option<Self> {
        Some(Self { breaker: record.settings.circuit_breaker?, circuit: record.circuit })
    }
}
