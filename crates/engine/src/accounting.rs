//! Keeps the memory estimate of each queue, and their total, up to date. The costs per item are in `memory`.
//!
//! Invariant: after each command, the engine's total is the sum of the queues' [`Footprint`]s.

use bbq_types::{DeliveryState, DeliveryStatus, QueueId};

use crate::engine::Engine;
use crate::memory::{
    BLOCKED_BYTES, DELAYED_RUN_BYTES, ERROR_NOTE_BYTES, FAILED_CONSUMER_BYTES, Footprint, INDEX_ROOTS_BYTES,
    LANE_BYTES, LEASE_OWNER_BYTES, PAGE_RECORD_BYTES, PAGE_ROOTS_BYTES, SCHEDULED_BYTES, SHORT_TEXT_BYTES,
    StateMemory, TOMBSTONE_BYTES, TRACKED_BYTES, queue_bytes,
};
use crate::outcome::Effects;
use crate::queue::Queue;

impl Queue {
    /// The footprint of a resident message in `state`.
    #[must_use]
    pub fn footprint_of(&self, state: &DeliveryState) -> Footprint {
        let excess = |text: &str| text.len().saturating_sub(SHORT_TEXT_BYTES) as u64;
        let failure = state.last_failure().map_or(0, |failure| {
            FAILED_CONSUMER_BYTES + failure.consumer.name.len() as u64 + excess(&failure.error)
        });
        let failure = failure + state.notes().map_or(0, |notes| notes.bytes(ERROR_NOTE_BYTES) as u64);
        let reason = if let DeliveryStatus::Dead { reason } = &state.status { excess(reason) } else { 0 };
        if self.is_pageable(state) {
            let base =
                if state.attempt.0 == 0 && state.history.is_none() { SCHEDULED_BYTES } else { TRACKED_BYTES };
            return Footprint { pageable: base + failure + reason, ..Footprint::default() };
        }
        let bytes = TRACKED_BYTES + failure;
        if state.lease().is_some() {
            Footprint { leased: bytes, ..Footprint::default() }
        } else {
            Footprint { look_ahead: bytes, ..Footprint::default() }
        }
    }

    /// The memory that the queue takes. Takes constant time.
    #[must_use]
    pub fn footprint(&self) -> Footprint {
        let index_roots = if self.tracked_count() > 0 { INDEX_ROOTS_BYTES } else { 0 };
        let pages = self.page_count() as u64;
        self.tracked_footprint.plus(Footprint {
            queue: queue_bytes(self.record())
                + index_roots
                + self.key_lane_count() as u64 * LANE_BYTES
                + self.holds_bytes(),
            pageable: 0,
            pages: if pages > 0 { PAGE_ROOTS_BYTES + pages * PAGE_RECORD_BYTES } else { 0 },
            retry_page_count: self.paged().pages_with_receipts,
            delayed_runs: self.record().delayed_runs.len() as u64 * DELAYED_RUN_BYTES,
            leased: 0,
            tombstones: self.deleted_count() as u64 * TOMBSTONE_BYTES,
            look_ahead: self.blocked_count() * BLOCKED_BYTES + self.rates_bytes(),
        })
    }
}

impl Engine {
    /// The memory that the state takes, in bytes. Takes constant time.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.memory().total()
    }

    /// [`Self::memory_bytes`], by what the memory is used for.
    #[must_use]
    pub fn memory(&self) -> StateMemory {
        StateMemory {
            queues: self.footprint,
            topics: self.topics.memory_bytes(),
            retained_results: self.producers.bytes(),
            opaque_rows: self.opaque_rows.memory_bytes(),
            lease_owners: self.lease_owners.len() as u64 * LEASE_OWNER_BYTES,
        }
    }

    /// Updates the total after a queue has changed.
    pub(super) fn recount(&mut self, id: QueueId) {
        if let Some(recounted) = &mut self.recounted {
            recounted.push(id);
        }
        if let Some(queue) = self.queues.get_mut(&id) {
            let footprint = queue.footprint();
            let before = std::mem::replace(&mut queue.counted_footprint, footprint);
            self.footprint = self.footprint.plus(footprint).minus(before);
        }
    }

    /// Updates the total for the queues of `effects.changes[first..]`.
    pub(super) fn recount_changed(&mut self, effects: &Effects, first: usize) {
        let mut last = None;
        for id in effects.changes[first..].iter().map(bbq_types::Change::queue) {
            if last.replace(id) != Some(id) {
                self.recount(id);
            }
        }
    }

    pub(super) fn verify_memory(&self) {
        let mut total = Footprint::default();
        for queue in self.queues.values() {
            let messages = queue.tracked().map(|(_, state)| queue.footprint_of(state));
            let messages = messages.fold(Footprint::default(), Footprint::plus);
            assert_eq!(queue.tracked_footprint, messages, "wrong footprint of tracked messages");
            assert_eq!(queue.counted_footprint, queue.footprint(), "a queue was not recounted");
            total = total.plus(queue.footprint());
        }
        assert_eq!(self.footprint, total, "wrong total footprint");
    }
}
