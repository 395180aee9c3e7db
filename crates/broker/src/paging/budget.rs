//! How much memory the resident waiting messages may take, and how the queues with consumers share it.

use std::collections::BTreeSet;

use bbq_engine::{Queue, TRACKED_BYTES};
use bbq_types::{Lane, LaneKind, QueueId};

use crate::state::State;

/// The bounds of a queue's slices together.
const SLICE_MIN: usize = 8;
const SLICE_MAX: usize = 2048;

/// Bounds on the memory of pageable messages, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Above this, messages are paged out.
    pub(super) threshold: u64,
    /// Below this, messages are paged in before they are due.
    pub(super) target: u64,
    /// Above this, even messages that are due soon are paged out.
    pub(super) ceiling: u64,
}

impl Limits {
    pub(super) fn of(state: &State) -> Self {
        let threshold = state.settings().paging_threshold_bytes;
        let target = threshold.max(state.settings().paging_target_bytes_min);
        Self { threshold, target, ceiling: target.saturating_add(target / 2) }
    }
}

/// The memory of all pageable messages, in bytes.
pub(crate) fn pageable_bytes(state: &State) -> u64 {
    state.engine().memory().queues.pageable
}

/// Whether pageable messages take more memory than they may.
pub(crate) fn is_over_ceiling(state: &State) -> bool {
    pageable_bytes(state) > Limits::of(state).ceiling
}

/// The queues that have lately kept ready messages resident for their consumers. They share that memory.
#[derive(Debug, Default)]
pub(super) struct ConsumedQueues {
    /// Since the latest checkpoint tick.
    current: BTreeSet<QueueId>,
    /// In the interval before.
    previous: BTreeSet<QueueId>,
}

impl ConsumedQueues {
    pub(super) fn insert(&mut self, queue: QueueId) {
        self.current.insert(queue);
    }

    pub(super) fn on_tick(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }

    /// Whether the queue has consumers, or had some a moment ago, as between two Receive calls.
    pub(super) fn contains(&self, state: &State, queue: &Queue) -> bool {
        let id = queue.record().id;
        !queue.settings().paused
            && (state.consumer_count(id) > 0 || self.current.contains(&id) || self.previous.contains(&id))
    }

    /// How many messages of `lane` are paged in at a time, once fewer than that are resident. So a lane holds at
    /// most two slices, and all lanes together about half of the target.
    pub(super) fn slice(&self, state: &State, queue: &Queue, lane: Lane) -> usize {
        let queues = self.current.len().max(self.previous.len()).max(1) as u64;
        let per_queue = Limits::of(state).target / (4 * TRACKED_BYTES) / queues;
        let per_queue = usize::try_from(per_queue).unwrap_or(usize::MAX).max(SLICE_MIN);
        // The memory follows the turns: a common lane gets as many as all key lanes together.
        let parts = match lane.kind {
            LaneKind::Common => queue.ready_lane_count().min(2 * queue.ready_priorities().count()),
            _ => queue.ready_lane_count(),
        };
        (per_queue / parts.max(1)).clamp(1, SLICE_MAX)
    }
}
