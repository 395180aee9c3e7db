//! Messages that go to another queue: dead-lettered, or redriven. Settled here and stored there, or neither.
//!
//! A move of [`Moving::Chosen`] leaves all others where they are. Earlier versions took messages in the order of the queue: an untracked one
//! that stayed while others behind it went was stepped over, and known one by one from then on.

use bbq_types::{
    Change, Dropped, Lane, Moved, MovedContent, Moving, OrderingKey, Priority, QueueId, Track, TrackState,
};

use super::outcome::{Effects, Outcome};
use super::{Engine, Queue};

impl Engine {
    pub(super) fn relocate(
        &mut self,
        id: QueueId,
        which: Moving,
        messages: Vec<Moved>,
        effects: &mut Effects,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        self.dirty.insert(id);
        let mut moved = 0;
        for Moved { sequence, size, priority, key, to } in messages {
            let picked = Dropped { sequence, size, priority };
            let Some(to) = to.filter(|to| to.queue != id && self.queues.contains_key(&to.queue)) else {
                if which == Moving::Ready {
                    self.step_over(id, picked, key, effects);
                }
                continue;
            };
            if let Some(lane) = self.leave(id, which, picked, effects) {
                self.arrive(to, lane.priority(), effects);
                moved += 1;
            }
        }
        Outcome::Moved { messages: moved }
    }

    /// Takes a message out of its queue and its lane, if it is still one of those that may be moved.
    fn leave(&mut self, id: QueueId, which: Moving, picked: Dropped, effects: &mut Effects) -> Option<Lane> {
        let Dropped { sequence, priority, .. } = picked;
        let queue = self.queues.get(&id)?;
        if let Some(track) = queue.track(sequence) {
            let lane = track.lane;
            let may = match which {
                Moving::Dead => track.is_dead(),
                Moving::Ready | Moving::Chosen => track.is_ready(),
            };
            if may {
                self.settle(id, sequence, effects);
            }
            return may.then_some(lane);
        }
        let lane = Lane::of(priority);
        match which {
            Moving::Dead => return None,
            Moving::Chosen => return self.delete_message(id, picked, effects).then_some(lane),
            Moving::Ready => {}
        }
        if !self.advance(id, picked, effects) {
            self.queues.get_mut(&id)?.unblock(sequence)?;
            self.blocked -= 1;
        }
        effects.changes.push(Change::Settled { queue: id, lane, sequence });
        Some(lane)
    }

    /// A message keeps its priority, unless all of its new queue are of one.
    fn arrive(
        &mut self,
        MovedContent { queue: id, content }: MovedContent,
        priority: Priority,
        effects: &mut Effects,
    ) {
        let now = self.record.now;
        let Some(queue) = self.queues.get_mut(&id) else { return };
        let lane = queue.lane_for(priority);
        let lanes = if lane == Lane::default() { Vec::new() } else { vec![(0, lane)] };
        let messages = vec![content];
        let first = queue.publish(&messages, &lanes);
        self.dirty.insert(id);
        effects.changes.push(Change::Stored { queue: id, first, published_at: now, messages, lanes });
    }

    fn step_over(&mut self, id: QueueId, picked: Dropped, key: Option<OrderingKey>, effects: &mut Effects) {
        let Dropped { sequence, size, priority } = picked;
        if self.advance(id, picked, effects) {
            let key = key.filter(|_| self.queues.get(&id).is_some_and(Queue::by_key));
            let track = Track { key, ..Track::unleased(size, Lane::of(priority), TrackState::Ready) };
            self.put(id, sequence, track, effects);
        }
    }
}
