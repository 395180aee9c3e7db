//! Deletes or brings forward single messages that a caller chose.
//!
//! A message that was never delivered has no entry of its own. It stays in its lane until the queue passes it.

use bbq_types::{Change, DeliveryStatus, MessageRef, QueueId, Sequence, SubQueue};

use super::outcome::{Effects, LeaseEnd, Outcome};
use super::{Engine, Queue};

impl Engine {
    pub(super) fn delete_messages(
        &mut self,
        id: QueueId,
        candidates: &[MessageRef],
        effects: &mut Effects,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let deleted = candidates.iter().filter(|&&pick| self.delete_message(id, pick, effects)).count();
        self.dirty.insert(id);
        Outcome::Dropped { messages: deleted as u64 }
    }

    /// Takes a message out of its queue, wherever it is. Whether it was there.
    pub(super) fn delete_message(&mut self, id: QueueId, pick: MessageRef, effects: &mut Effects) -> bool {
        let MessageRef { sequence, size, priority } = pick;
        let Some(queue) = self.queues.get_mut(&id) else { return false };
        if queue.delivery_state(sequence).is_some() {
            self.remove(id, sequence, LeaseEnd::Deleted, effects);
            return true;
        }
        if queue.remove_blocked(sequence) {
            self.blocked -= 1;
            effects.changes.push(Change::Settled { queue: id, sub_queue: SubQueue::default(), sequence });
            return true;
        }
        if !queue.is_untracked(SubQueue::of(priority), sequence) {
            return false;
        }
        let delivery_state = queue.delete(priority, sequence, size);
        self.tracked += 1;
        effects.changes.push(Change::Tracked { queue: id, sequence, delivery_state });
        true
    }

    pub(super) fn promote(&mut self, id: QueueId, sequences: &[Sequence], effects: &mut Effects) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let mut messages = 0;
        for &sequence in sequences {
            let delivery_state = self.queues.get(&id).and_then(|queue| queue.delivery_state(sequence));
            if delivery_state
                .is_some_and(|delivery_state| matches!(delivery_state.status, DeliveryStatus::Delayed { .. }))
            {
                messages += self.fire_timer(id, sequence, effects);
            }
        }
        Outcome::Requeued { messages }
    }

    /// Takes the next untracked message of a lane out of it. Whether it was the next.
    pub(super) fn advance(&mut self, id: QueueId, pick: MessageRef, effects: &mut Effects) -> bool {
        let MessageRef { sequence, size, priority } = pick;
        let is_next =
            |queue: &Queue| queue.is_next(priority, sequence) && !queue.is_deleted(priority, sequence);
        let Some(queue) = self.queues.get_mut(&id).filter(|queue| is_next(queue)) else { return false };
        let before = queue.deleted_count();
        effects.changes.extend(queue.advance(priority, sequence, size));
        self.tracked -= before - queue.deleted_count();
        true
    }

    /// Lets go of a deleted message that is in front of its lane. Whether it was deleted.
    pub(super) fn skip_tombstone(&mut self, id: QueueId, pick: MessageRef, effects: &mut Effects) -> bool {
        let MessageRef { sequence, priority, .. } = pick;
        let Some(queue) = self.queues.get_mut(&id) else { return false };
        if !queue.is_deleted(priority, sequence) {
            return false;
        }
        if queue.is_next(priority, sequence) {
            let before = queue.deleted_count();
            effects.changes.extend(queue.skip_tombstones(priority, sequence));
            self.tracked -= before - queue.deleted_count();
        }
        true
    }
}
