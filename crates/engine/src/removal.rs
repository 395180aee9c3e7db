//! Removing and moving messages other than by an ack: purge, overflow, expiry, deletion, dead-lettering and
//! redrive (moving messages back out of a dead-letter queue). Also makes delayed messages ready on request.
//!
//! A command lists *candidates*, the messages that the broker selected before the command was logged. The
//! engine rechecks each candidate and skips it if its state has changed since.
//!
//! A message is *tracked* if it has a delivery state. The *untracked* messages of a priority start at its
//! *cursor*. Deleting an untracked message leaves a *tombstone* until the cursor passes it.
//!
//! Invariant: a move removes a message from its source and stores it in its target, or does neither.

use std::ops::Range;
use std::sync::Arc;

use bbq_types::{
    Change, DelayCause, DeliveryState, DeliveryStatus, FairnessKey, HOLDS_SINCE, IdClaim, IdHolder, Location,
    MessageRef, MoveEntry, MoveKind, MoveTarget, OrderingKey, OutcomeKind, Priority, QueueId,
    REASON_DISK_DAMAGE, REASON_TIME_TO_LIVE, Sequence, SubQueue, TakenIds, Timestamp,
};

use crate::engine::Engine;
use crate::outcome::{Effects, LeaseEnd, Outcome, SettledMessage};
use crate::publish::initial_state;
use crate::queue::{Arrival, OpenedLanes, Queue};

/// Where a moved message waits in its target.
#[derive(Clone, Copy)]
enum TargetLane {
    Common,
    /// As if it had been published.
    OfKey,
    Redrive,
}

impl Engine {
    pub(super) fn delete_messages(
        &mut self,
        id: QueueId,
        candidates: &[MessageRef],
        kind: OutcomeKind,
        effects: &mut Effects,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let mut messages = 0;
        for &candidate in candidates {
            messages += u64::from(self.delete_message(id, candidate, kind, effects));
        }
        self.dirty_queues.insert(id);
        Outcome::Dropped { messages }
    }

    /// Reports the removal of a message that `take_ready` or the like has taken out of its queue.
    fn finish(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        state: &DeliveryState,
        kind: OutcomeKind,
        effects: &mut Effects,
    ) {
        effects.settle(SettledMessage { queue: id, sub_queue: state.sub_queue, sequence });
        self.report_outcome(id, sequence, kind, Some(state), effects);
    }

    /// Deletes a message in any state, and returns whether it existed.
    pub(super) fn delete_message(
        &mut self,
        id: QueueId,
        candidate: MessageRef,
        kind: OutcomeKind,
        effects: &mut Effects,
    ) -> bool {
        let MessageRef { sequence, size, priority } = candidate;
        let Some(queue) = self.queues.get_mut(&id) else { return false };
        if queue.delivery_state(sequence).is_some() {
            self.remove_tracked(id, sequence, kind, LeaseEnd::Deleted, effects);
            return true;
        }
        if queue.remove_blocked(sequence).is_some() {
            self.blocked_count -= 1;
            effects.settle(SettledMessage { queue: id, sub_queue: SubQueue::default(), sequence });
            self.report_outcome(id, sequence, kind, None, effects);
            return true;
        }
        if !queue.is_untracked(SubQueue::of(priority), sequence) {
            return false;
        }
        let state = queue.delete(priority, sequence, size);
        self.tracked_count += 1;
        effects.changes.push(Change::Tracked { queue: id, sequence, delivery_state: state });
        self.report_outcome(id, sequence, kind, None, effects);
        true
    }

    pub(super) fn promote(&mut self, id: QueueId, sequences: &[Sequence], effects: &mut Effects) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        let is_held_back = |&sequence: &Sequence| {
            queue.is_held_back(sequence)
                && sequence < queue.next_sequence()
                && queue.delivery_state(sequence).is_none()
        };
        let mut messages = 0;
        if let Some(last) = sequences.iter().copied().filter(is_held_back).max() {
            self.end_queue_delay(id, effects, |queue| messages = queue.end_delays_through(last));
        }
        for &sequence in sequences {
            let state = self.queues.get(&id).and_then(|queue| queue.delivery_state(sequence));
            if state.is_some_and(|state| matches!(state.status, DeliveryStatus::Delayed { .. })) {
                messages += self.fire_timer(id, sequence, effects);
                self.move_retry_to_redrive_lane(id, sequence, effects);
            }
        }
        Outcome::Requeued { messages }
    }

    /// Whether a queue keeps the messages that an operator retries apart, so that they take turns with new work.
    fn has_redrive_lanes(&self, id: QueueId) -> bool {
        self.version() >= HOLDS_SINCE && self.queues.get(&id).is_some_and(Queue::has_key_lanes)
    }

    fn move_retry_to_redrive_lane(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) {
        let retry = self.delivery_state(id, sequence).filter(|state| state.is_retry() && !state.is_suspect());
        if self.has_redrive_lanes(id)
            && let Some(state) = retry.cloned()
        {
            let lane_key = Some(FairnessKey::redrive_lane(state.lane_key));
            self.set_delivery_state(id, sequence, DeliveryState { lane_key, ..state }, effects);
        }
    }

    pub(super) fn reschedule(
        &mut self,
        id: QueueId,
        due_times: Vec<(Sequence, Timestamp)>,
        effects: &mut Effects,
    ) -> Outcome {
        for (sequence, until) in due_times {
            let state = self.delivery_state(id, sequence).filter(|state| state.is_awaiting_first_attempt());
            if let Some(state) = state.cloned() {
                self.remove_from_indexes(id, sequence, &state);
                let status = DeliveryStatus::Delayed { until };
                self.set_delivery_state(id, sequence, DeliveryState { status, ..state }, effects);
            }
        }
        Outcome::Rescheduled
    }

    /// Runs `end`, which makes messages ready that the queue's `delay` has held back, and reports that.
    pub(super) fn end_queue_delay(
        &mut self,
        id: QueueId,
        effects: &mut Effects,
        end: impl FnOnce(&mut Queue),
    ) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        end(queue);
        queue.update_delay_timer(&mut self.timers);
        self.dirty_queues.insert(id);
        self.recount(id);
        effects.queues_with_ended_delays.push(id);
    }

    /// Advances the cursor past `candidate` if it is the next untracked message, and returns whether it was.
    pub(super) fn advance_cursor(
        &mut self,
        id: QueueId,
        candidate: MessageRef,
        effects: &mut Effects,
    ) -> bool {
        let MessageRef { sequence, size, priority } = candidate;
        let is_next_untracked = |queue: &Queue| {
            queue.is_next_untracked(priority, sequence) && !queue.is_deleted(priority, sequence)
        };
        let Some(queue) = self.queues.get_mut(&id).filter(|queue| is_next_untracked(queue)) else {
            return false;
        };
        let tombstones_before = queue.deleted_count();
        effects.settle_all(queue.advance_cursor(priority, sequence, size));
        self.tracked_count -= tombstones_before - queue.deleted_count();
        true
    }

    /// Returns whether `candidate` has a tombstone, and advances the cursor past it if it is next.
    pub(super) fn skip_tombstone(
        &mut self,
        id: QueueId,
        candidate: MessageRef,
        effects: &mut Effects,
    ) -> bool {
        let MessageRef { sequence, priority, .. } = candidate;
        let Some(queue) = self.queues.get_mut(&id) else { return false };
        if !queue.is_deleted(priority, sequence) {
            return false;
        }
        if queue.is_next_untracked(priority, sequence) {
            let tombstones_before = queue.deleted_count();
            effects.settle_all(queue.skip_tombstones(priority, sequence));
            self.tracked_count -= tombstones_before - queue.deleted_count();
        }
        true
    }

    pub(super) fn purge(&mut self, id: QueueId, effects: &mut Effects) -> Outcome {
        let untracked = self.purge_untracked(id, effects);
        let all = Sequence(0)..Sequence(u64::MAX);
        match (untracked, self.purge_tracked(id, all, u32::MAX, effects)) {
            (Outcome::Purged { messages }, Outcome::PurgedPart { messages: tracked, .. }) => {
                Outcome::Purged { messages: messages + tracked }
            }
            _ => Outcome::NoQueue,
        }
    }

    /// Removes all untracked messages, at a cost that does not depend on their number.
    pub(super) fn purge_untracked(&mut self, id: QueueId, effects: &mut Effects) -> Outcome {
        self.report_purge(id, effects);
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        let tombstones = queue.deleted_count();
        let messages = queue.record().sub_queues.messages() - tombstones as u64;
        queue.purge_untracked(effects);
        queue.update_delay_timer(&mut self.timers);
        self.tracked_count -= tombstones;
        self.dirty_queues.insert(id);
        self.recount(id);
        Outcome::Purged { messages }
    }

    /// Scans up to `limit` tracked or blocked messages in `range` and removes the unleased ones.
    pub(super) fn purge_tracked(
        &mut self,
        id: QueueId,
        range: Range<Sequence>,
        limit: u32,
        effects: &mut Effects,
    ) -> Outcome {
        let Some(queue) = self.queues.get_mut(&id) else { return Outcome::NoQueue };
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let (unleased, next) = queue.scan_unleased(range, limit);
        for &sequence in &unleased {
            let blocked = self.queues.get_mut(&id).and_then(|queue| queue.unblock(sequence));
            if blocked.is_some() {
                self.blocked_count -= 1;
                effects.settle(SettledMessage { queue: id, sub_queue: SubQueue::default(), sequence });
                self.report_outcome(id, sequence, OutcomeKind::Purged, None, effects);
            } else {
                self.settle(id, sequence, OutcomeKind::Purged, effects);
            }
        }
        self.dirty_queues.insert(id);
        Outcome::PurgedPart { messages: unleased.len() as u64, next }
    }

    /// Drops the candidates that are still ready.
    pub(super) fn drop_messages(
        &mut self,
        id: QueueId,
        candidates: &[MessageRef],
        effects: &mut Effects,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let mut messages = 0;
        for &candidate in candidates {
            if let Some(state) = self.take_ready(id, candidate, effects) {
                self.finish(id, candidate.sequence, &state, OutcomeKind::Overflow, effects);
                messages += 1;
            }
        }
        self.dirty_queues.insert(id);
        Outcome::Dropped { messages }
    }

    /// Removes the candidates that are still waiting, or marks them dead if the queue asks for that.
    /// The broker decides which messages have expired, because the engine does not know their publish times.
    pub(super) fn expire(
        &mut self,
        id: QueueId,
        candidates: &[MessageRef],
        effects: &mut Effects,
    ) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        let reason = queue.settings().dead_letter_expired.then(|| Arc::from(REASON_TIME_TO_LIVE));
        let mut messages = 0;
        for &candidate in candidates {
            let sequence = candidate.sequence;
            let Some(state) = self.take_waiting(id, candidate, effects) else { continue };
            messages += 1;
            match &reason {
                Some(reason) => {
                    let status = DeliveryStatus::Dead { reason: Arc::clone(reason) };
                    self.set_delivery_state(id, sequence, DeliveryState { status, ..state }, effects);
                }
                None => self.finish(id, sequence, &state, OutcomeKind::Expired, effects),
            }
        }
        self.dirty_queues.insert(id);
        Outcome::Expired { messages }
    }

    /// Marks the candidates dead that are still waiting.
    pub(super) fn dead_letter_lost(
        &mut self,
        id: QueueId,
        candidates: &[MessageRef],
        effects: &mut Effects,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let status = DeliveryStatus::Dead { reason: Arc::from(REASON_DISK_DAMAGE) };
        let mut messages = 0;
        for &candidate in candidates {
            let Some(state) = self.take_waiting(id, candidate, effects) else { continue };
            let state = DeliveryState { status: status.clone(), ..state };
            self.set_delivery_state(id, candidate.sequence, state, effects);

            messages += 1;
        }
        self.dirty_queues.insert(id);
        Outcome::Dropped { messages }
    }

    /// Like [`Self::take_ready`], but also removes a delayed message, and a blocked one at any position.
    fn take_waiting(
        &mut self,
        id: QueueId,
        candidate: MessageRef,
        effects: &mut Effects,
    ) -> Option<DeliveryState> {
        let sequence = candidate.sequence;
        let queue = self.queues.get_mut(&id)?;
        if let Some(size) = queue.remove_blocked(sequence) {
            self.blocked_count -= 1;
            return Some(DeliveryState::unleased(size, SubQueue::default(), DeliveryStatus::Ready));
        }
        let status = queue.delivery_state(sequence).map(|state| &state.status);
        if !matches!(status, Some(DeliveryStatus::Delayed { .. } | DeliveryStatus::Successor)) {
            return self.take_ready(id, candidate, effects);
        }
        let state = queue.remove(sequence)?;
        self.remove_from_indexes(id, sequence, &state);
        self.tracked_count -= 1;
        Some(state)
    }

    /// Removes a ready message and returns its state. If the message was already deleted, this moves the
    /// cursor past its tombstone where possible and returns `None`.
    fn take_ready(
        &mut self,
        id: QueueId,
        candidate: MessageRef,
        effects: &mut Effects,
    ) -> Option<DeliveryState> {
        let MessageRef { sequence, size, priority } = candidate;
        if self.skip_tombstone(id, candidate, effects) {
            return None;
        }
        if self.advance_cursor(id, candidate, effects) {
            return Some(DeliveryState::unleased(size, SubQueue::of(priority), DeliveryStatus::Ready));
        }
        let queue = self.queues.get_mut(&id)?;
        if let Some((_, size)) = queue.unblock(sequence) {
            self.blocked_count -= 1;
            return Some(DeliveryState::unleased(size, SubQueue::default(), DeliveryStatus::Ready));
        }
        queue.delivery_state(sequence).filter(|state| state.is_ready())?;
        let state = queue.remove(sequence)?;
        self.tracked_count -= 1;
        Some(state)
    }

    pub(super) fn move_messages(
        &mut self,
        id: QueueId,
        kind: MoveKind,
        messages: Vec<MoveEntry>,
        effects: &mut Effects,
    ) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        self.dirty_queues.insert(id);
        let holds_dead_letters = self.queues.get(&id).is_some_and(|queue| self.is_dead_letter_queue(queue));
        let mut moved = 0;
        for MoveEntry { sequence, size, priority, key, target } in messages {
            let message = MessageRef { sequence, size, priority };
            let is_valid = |target: &MoveTarget| {
                self.queues.contains_key(&target.queue) && (target.queue != id || kind == MoveKind::Selected)
            };
            let Some(target) = target.filter(is_valid) else {
                // The message stays in its place.
                if kind == MoveKind::Ready {
                    self.skip_and_track(id, message, key, effects);
                }
                continue;
            };
            // A scheduled message must not run early. A backoff ends, because the attempts start anew.
            let state = self.queues.get(&id).and_then(|queue| queue.delivery_state(sequence));
            let scheduled_for = state.and_then(|state| match state.status {
                DeliveryStatus::Delayed { until } if state.delay_cause() == Some(DelayCause::Scheduled) => {
                    Some(until)
                }
                _ => None,
            });
            let is_dead_letter = holds_dead_letters || state.is_some_and(DeliveryState::is_dead);
            let lane = match kind {
                // A dead-letter queue is rarely consumed, so lanes would only cost memory there.
                MoveKind::Dead => TargetLane::Common,
                MoveKind::Selected if is_dead_letter && self.has_redrive_lanes(target.queue) => {
                    TargetLane::Redrive
                }
                MoveKind::Selected | MoveKind::Ready | MoveKind::Expired => TargetLane::OfKey,
            };
            if let Some(sub_queue) = self.take_for_move(id, kind, message, effects) {
                let claim = target.content.envelope().and_then(|envelope| Some(envelope.id?.claim));
                let location = self.store_moved(target, sub_queue.priority(), scheduled_for, lane, effects);
                if claim == Some(IdClaim::DeadLetter)
                    && let Some(location) = location
                {
                    self.link_dead_letter(id, sequence, location, effects);
                }
                moved += 1;
            }
        }
        Outcome::Moved { messages: moved }
    }

    /// Removes a message if `kind` still allows it, and returns its sub-queue.
    fn take_for_move(
        &mut self,
        id: QueueId,
        kind: MoveKind,
        message: MessageRef,
        effects: &mut Effects,
    ) -> Option<SubQueue> {
        let MessageRef { sequence, priority, .. } = message;
        let outcome = if kind == MoveKind::Expired { OutcomeKind::DeadLettered } else { OutcomeKind::Moved };
        let queue = self.queues.get(&id)?;
        if let Some(state) = queue.delivery_state(sequence) {
            let sub_queue = state.sub_queue;
            let is_allowed = match kind {
                MoveKind::Dead => state.is_dead(),
                MoveKind::Ready | MoveKind::Expired => state.is_ready(),
                MoveKind::Selected => state.lease().is_none(),
            };
            if is_allowed {
                self.settle(id, sequence, outcome, effects);
            }
            return is_allowed.then_some(sub_queue);
        }
        let sub_queue = SubQueue::of(priority);
        match kind {
            MoveKind::Dead => return None,
            MoveKind::Selected | MoveKind::Expired => {
                return self.delete_message(id, message, outcome, effects).then_some(sub_queue);
            }
            MoveKind::Ready => {}
        }
        if !self.advance_cursor(id, message, effects) {
            self.queues.get_mut(&id)?.unblock(sequence)?;
            self.blocked_count -= 1;
        }
        effects.settle(SettledMessage { queue: id, sub_queue, sequence });
        self.report_outcome(id, sequence, outcome, None, effects);
        Some(sub_queue)
    }

    /// Stores a moved message. It keeps its priority and its scheduled time unless the target queue is ordered.
    fn store_moved(
        &mut self,
        MoveTarget { queue: id, content }: MoveTarget,
        priority: Priority,
        scheduled_for: Option<Timestamp>,
        lane: TargetLane,
        effects: &mut Effects,
    ) -> Option<Location> {
        let now = self.record.now;
        let version = self.version();
        let queue = self.queues.get_mut(&id)?;
        let scheduled_for = if queue.is_ordered() { None } else { scheduled_for };
        let ready_at = now.after(queue.settings().delay).max(scheduled_for.unwrap_or(now));
        let key = content.fairness_key().filter(|_| queue.has_key_lanes());
        let lane_key = match (lane, key) {
            (TargetLane::Redrive, key) => Some(FairnessKey::redrive_lane(key)),
            (TargetLane::OfKey, Some(key)) => {
                let arrival = Arrival { priority, key, wait: ready_at.since(now) };
                queue.choose_lane(version, arrival, &mut OpenedLanes::default())
            }
            (TargetLane::OfKey | TargetLane::Common, _) => None,
        };
        let is_tracked = lane_key.is_some() || scheduled_for.is_some();
        let state = is_tracked.then(|| initial_state(&content, priority, lane_key, ready_at, now));
        let sub_queue = state.as_ref().map_or_else(|| queue.sub_queue_for(priority), |state| state.sub_queue);
        let sub_queues = if sub_queue == SubQueue::default() { Vec::new() } else { vec![(0, sub_queue)] };
        let messages = vec![content.clone()];
        let first = queue.publish(&messages, &sub_queues, now);
        queue.update_delay_timer(&mut self.timers);
        self.dirty_queues.insert(id);
        effects.changes.push(Change::Stored { queue: id, first, published_at: now, messages, sub_queues });
        if let Some(state) = state {
            self.set_delivery_state(id, first, state, effects);
        }
        // The leader moves no message whose id is taken in the target.
        let holder = IdHolder::new(first, &content, sub_queue, now);
        self.take_ids(id, &content, holder, &mut TakenIds::new(), effects);
        Some(Location { queue: id, holder })
    }

    /// Advances the cursor past a message that stays in the queue, which makes it tracked and ready.
    fn skip_and_track(
        &mut self,
        id: QueueId,
        message: MessageRef,
        key: Option<OrderingKey>,
        effects: &mut Effects,
    ) {
        let MessageRef { sequence, size, priority } = message;
        if self.advance_cursor(id, message, effects) {
            let key = if self.queues.get(&id).is_some_and(Queue::is_by_key) { key } else { None };
            let state = DeliveryState {
                key,
                ..DeliveryState::unleased(size, SubQueue::of(priority), DeliveryStatus::Ready)
            };
            self.set_delivery_state(id, sequence, state, effects);
        }
    }
}
