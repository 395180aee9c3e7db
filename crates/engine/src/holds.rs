//! The commands for holds and rates, which change a queue's state in `queue::holds` and mark its rows for the next
//! checkpoint.
//!
//! Invariant: `Engine::held_queues` lists the queues that have such rows.

use bbq_types::{FairnessKey, Hold, HoldRow, Lane, QueueId, RowKey, Timestamp};

use crate::engine::Engine;
use crate::outcome::Outcome;
use crate::queue::Queue;

impl Engine {
    pub(super) fn set_hold(&mut self, id: QueueId, name: FairnessKey, hold: Hold) -> Outcome {
        let now = self.record.now;
        self.change_holds(id, |queue| queue.set_hold(name, hold, now))
    }

    pub(super) fn charge_rates(&mut self, id: QueueId, groups: &[FairnessKey]) -> Outcome {
        let now = self.record.now;
        self.change_holds(id, |queue| {
            groups.iter().filter_map(|&name| queue.charge_rate(name, now)).collect()
        })
    }

    pub(super) fn has_stale_holds(&self, now: Timestamp) -> bool {
        self.held_queues.iter().filter_map(|id| self.queues.get(id)).any(|queue| queue.has_stale_holds(now))
    }

    pub(super) fn prune_holds(&mut self) {
        let now = self.record.now;
        for id in self.held_queues.clone() {
            if self.queues.get(&id).is_some_and(|queue| queue.has_stale_holds(now)) {
                self.change_holds(id, |queue| queue.prune_holds(now));
            }
        }
    }

    /// Runs `change`, which returns the rows that it has changed.
    pub(super) fn change_holds(
        &mut self,
        id: QueueId,
        change: impl FnOnce(&mut Queue) -> Vec<HoldRow>,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        for row in change(queue) {
            self.opaque_rows.mark_dirty(RowKey::of_holds(id, row));
        }
        if queue.hold_rows().next().is_some() {
            self.held_queues.insert(id);
        } else {
            self.held_queues.remove(&id);
        }
        self.recount(id);
        Outcome::RowsChanged
    }

    /// Takes lanes out of their queue's turns until the given times. Like the order of turns, this only guides the
    /// dispatcher: it is no command, and no command's result depends on it.
    pub fn put_lanes_to_sleep(&mut self, id: QueueId, lanes: &[(Lane, Timestamp)]) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        for &(lane, until) in lanes {
            queue.put_lane_to_sleep(lane, until);
        }
    }

    /// Ends the sleeps of [`Self::put_lanes_to_sleep`] that are over at `now`.
    pub fn wake_lanes(&mut self, id: QueueId, now: Timestamp) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.wake_lanes(now);
        }
    }
}
