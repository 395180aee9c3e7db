//! Messages that go to another queue: dead-lettered, or redriven. Settled here and stored there, or neither.
//!
//! A move of [`MoveKind::Chosen`] leaves all others where they are. Earlier versions took messages in the order of the queue: an untracked one
//! that stayed while others behind it went was stepped over, and known one by one from then on.

use bbq_types::{
    Change, DeliveryState, DeliveryStatus, MessageRef, MoveEntry, MoveKind, MoveTarget, OrderingKey,
    Priority, QueueId, SubQueue,
};

use super::outcome::{Effects, Outcome};
use super::{Engine, Queue};

impl Engine {
    pub(super) fn relocate(
        &mut self,
        id: QueueId,
        which: MoveKind,
        messages: Vec<MoveEntry>,
        effects: &mut Effects,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        self.dirty.insert(id);
        let mut moved = 0;
        for MoveEntry { sequence, size, priority, key, target: to } in messages {
            let picked = MessageRef { sequence, size, priority };
            let Some(to) = to.filter(|to| to.queue != id && self.queues.contains_key(&to.queue)) else {
                if which == MoveKind::Ready {
                    self.step_over(id, picked, key, effects);
                }
                continue;
            };
            if let Some(sub_queue) = self.leave(id, which, picked, effects) {
                self.arrive(to, sub_queue.priority(), effects);
                moved += 1;
            }
        }
        Outcome::Moved { messages: moved }
    }

    /// Takes a message out of its queue and its lane, if it is still one of those that may be moved.
    fn leave(
        &mut self,
        id: QueueId,
        which: MoveKind,
        picked: MessageRef,
        effects: &mut Effects,
    ) -> Option<SubQueue> {
        let MessageRef { sequence, priority, .. } = picked;
        let queue = self.queues.get(&id)?;
        if let Some(delivery_state) = queue.delivery_state(sequence) {
            let sub_queue = delivery_state.sub_queue;
            let may = match which {
                MoveKind::Dead => delivery_state.is_dead(),
                MoveKind::Ready | MoveKind::Selected => delivery_state.is_ready(),
            };
            if may {
                self.settle(id, sequence, effects);
            }
            return may.then_some(sub_queue);
        }
        let sub_queue = SubQueue::of(priority);
        match which {
            MoveKind::Dead => return None,
            MoveKind::Selected => return self.delete_message(id, picked, effects).then_some(sub_queue),
            MoveKind::Ready => {}
        }
        if !self.advance(id, picked, effects) {
            self.queues.get_mut(&id)?.unblock(sequence)?;
            self.blocked -= 1;
        }
        effects.changes.push(Change::Settled { queue: id, sub_queue, sequence });
        Some(sub_queue)
    }

    /// A message keeps its priority, unless all of its new queue are of one.
    fn arrive(
        &mut self,
        MoveTarget { queue: id, content }: MoveTarget,
        priority: Priority,
        effects: &mut Effects,
    ) {
        let now = self.record.now;
        let Some(queue) = self.queues.get_mut(&id) else { return };
        let sub_queue = queue.sub_queue_for(priority);
        let sub_queues = if sub_queue == SubQueue::default() { Vec::new() } else { vec![(0, sub_queue)] };
        let messages = vec![content];
        let first = queue.publish(&messages, &sub_queues);
        self.dirty.insert(id);
        effects.changes.push(Change::Stored { queue: id, first, published_at: now, messages, sub_queues });
    }

    fn step_over(
        &mut self,
        id: QueueId,
        picked: MessageRef,
        key: Option<OrderingKey>,
        effects: &mut Effects,
    ) {
        let MessageRef { sequence, size, priority } = picked;
        if self.advance(id, picked, effects) {
            let key = key.filter(|_| self.queues.get(&id).is_some_and(Queue::is_by_key));
            let delivery_state = DeliveryState {
                key,
                ..DeliveryState::unleased(size, SubQueue::of(priority), DeliveryStatus::Ready)
            };
            self.put(id, sequence, delivery_state, effects);
        }
    }
}
