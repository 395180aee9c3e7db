//! Deletes or brings forward single messages that a caller chose.
//!
//! A message that was never delivered has no entry of its own. It stays in its lane until the queue passes it.

use bbq_types::{Change, Dropped, Lane, QueueId, Sequence, TrackState};

use super::outcome::{Effects, LeaseEnd, Outcome};
use super::{Engine, Queue};

impl Engine {
    pub(super) fn delete_messages(
        &mut self,
        id: QueueId,
        picks: &[Dropped],
        effects: &mut Effects,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let deleted = picks.iter().filter(|&&pick| self.delete_message(id, pick, effects)).count();
        self.dirty.insert(id);
        Outcome::Dropped { messages: deleted as u64 }
    }

    /// Takes a message out of its queue, wherever it is. Whether it was there.
    pub(super) fn delete_message(&mut self, id: QueueId, pick: Dropped, effects: &mut Effects) -> bool {
        let Dropped { sequence, size, priority } = pick;
        let Some(queue) = self.queues.get_mut(&id) else { return false };
        if queue.track(sequence).is_some() {
            self.remove(id, sequence, LeaseEnd::Deleted, effects);
            return true;
        }
        if queue.remove_blocked(sequence) {
            self.blocked -= 1;
            effects.changes.push(Change::Settled { queue: id, lane: Lane::default(), sequence });
            return true;
        }
        if !queue.is_untracked(Lane::of(priority), sequence) {
            return false;
        }
        let track = queue.delete(priority, sequence, size);
        self.tracked += 1;
        effects.changes.push(Change::Tracked { queue: id, sequence, track });
        true
    }

    pub(super) fn bring_forward(
        &mut self,
        id: QueueId,
        sequences: &[Sequence],
        effects: &mut Effects,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let mut messages = 0;
        for &sequence in sequences {
            let track = self.queues.get(&id).and_then(|queue| queue.track(sequence));
            if track.is_some_and(|track| matches!(track.state, TrackState::Delayed { .. })) {
                messages += self.time_out(id, sequence, effects);
            }
        }
        Outcome::Returned { messages }
    }

    /// Takes the next untracked message of a lane out of it. Whether it was the next.
    pub(super) fn advance(&mut self, id: QueueId, pick: Dropped, effects: &mut Effects) -> bool {
        let Dropped { sequence, size, priority } = pick;
        let is_next =
            |queue: &Queue| queue.is_next(priority, sequence) && !queue.is_deleted(priority, sequence);
        let Some(queue) = self.queues.get_mut(&id).filter(|queue| is_next(queue)) else { return false };
        let before = queue.deleted_count();
        effects.changes.extend(queue.advance(priority, sequence, size));
        self.tracked -= before - queue.deleted_count();
        true
    }

    /// Lets go of a deleted message that is in front of its lane. Whether it was deleted.
    pub(super) fn pass_deleted(&mut self, id: QueueId, pick: Dropped, effects: &mut Effects) -> bool {
        let Dropped { sequence, priority, .. } = pick;
        let Some(queue) = self.queues.get_mut(&id) else { return false };
        if !queue.is_deleted(priority, sequence) {
            return false;
        }
        if queue.is_next(priority, sequence) {
            let before = queue.deleted_count();
            effects.changes.extend(queue.pass_deleted(priority, sequence));
            self.tracked -= before - queue.deleted_count();
        }
        true
    }
}
