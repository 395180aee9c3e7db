//! Publishing: what comes in, what is in already, and what must go to make room.

use std::collections::BTreeSet;
use std::sync::Arc;

use bbq_types::{
    Change, Content, DeliveryState, DeliveryStatus, Duration, Excess, LimitExceeded, LimitUnit, Limits,
    MessageRef, Published, QueueId, QueueRecord, REASON_TIME_TO_LIVE, Sequence, SubQueue, Timestamp,
};

use super::duplicate::Deduplicated;
use super::{Effects, Engine, Outcome, Queue};

/// Messages that leave a queue before new ones come in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Removals {
    pub messages: u64,
    pub bytes: u64,
    pub sequences: BTreeSet<Sequence>,
}

/// Ids that a publish forgets besides as many as it may bring: memory goes down even where nothing else asks for it.
const FORGET: usize = 16;

impl Queue {
    /// Whether any message may have to go by itself: its time comes to an end, or it was deleted. False costs nothing; true may be wrong of what is leased.
    #[must_use]
    pub fn may_expire(&self) -> bool {
        let QueueRecord { settings, sub_queues, message_ttl_end: expiring_before, .. } = self.record();
        let before = |sequence: Sequence| sequence < *expiring_before;
        settings.time_to_live > Duration::default()
            || self.deleted_count() > 0
            || (*expiring_before > Sequence(0)
                && (sub_queues.min_cursor().is_some_and(before)
                    || self.tracked().next().is_some_and(|(&first, _)| before(first))))
    }

    /// By how much so many messages and bytes more would be over the queue's limits, once others have gone.
    #[must_use]
    pub fn excess(&self, gone: &Removals, messages: u64, bytes: u64) -> Excess {
        let limits = self.record().settings.limits();
        if limits.messages == 0 && limits.bytes == 0 {
            return Excess::default();
        }
        let (held, held_bytes) = self.depth_after(gone);
        limits.excess(held + messages, held_bytes + bytes)
    }

    /// Messages and bytes that are there once others have gone.
    fn depth_after(&self, gone: &Removals) -> (u64, u64) {
        let depth = self.depth();
        (depth.messages().saturating_sub(gone.messages), depth.bytes.saturating_sub(gone.bytes))
    }

    /// Why so many messages and bytes more don't fit once others have gone, if they don't.
    #[must_use]
    pub fn exceeded_limit(&self, gone: &Removals, messages: u64, bytes: u64) -> Option<LimitExceeded> {
        let limits = self.record().settings.limits();
        if limits.messages == 0 && limits.bytes == 0 {
            return None;
        }
        let (held, held_bytes) = self.depth_after(gone);
        let Excess { messages: many, bytes: much } = self.excess(gone, messages, bytes);
        let Limits { overflow, .. } = limits;
        if many > 0 {
            let (measure, limit) = (LimitUnit::Messages, limits.messages);
            Some(LimitExceeded { unit: measure, current: held, incoming: messages, limit, overflow })
        } else if much > 0 {
            let (measure, limit) = (LimitUnit::Bytes, limits.bytes);
            Some(LimitExceeded { unit: measure, current: held_bytes, incoming: bytes, limit, overflow })
        } else {
            None
        }
    }
}

impl Engine {
    /// Stores messages in a queue that has room for them, and leaves out duplicates.
    pub(super) fn store(
        &mut self,
        id: QueueId,
        mut messages: Vec<Content>,
        effects: &mut Effects,
    ) -> Option<Published> {
        let now = self.record.now;
        let queue = self.queues.get_mut(&id)?;
        let Deduplicated { duplicates, new_ids: new, sub_queues, delays, last_with_ttl: expiring, .. } =
            queue.deduplicate(&messages, now);
        if !duplicates.is_empty() {
            let mut place = 0;
            messages.retain(|_| {
                place += 1;
                duplicates.binary_search_by_key(&(place - 1), |&(place, _)| place).is_err()
            });
        }
        if queue.deduplication_ids() + new.len() > 0 {
            let forgotten = queue.prune_ids(now, new.len() + FORGET);
            self.deduplication_ids -= forgotten;
            effects.pruned_queues.extend((forgotten > 0).then_some(id));
        }
        let first = queue.publish(&messages, &sub_queues);
        if let Some(place) = expiring {
            queue.note_message_ttl(first.plus(u64::from(place)));
        }
        self.dirty.insert(id);
        self.deduplication_ids += new.len();
        for (sequence, deduplication) in new {
            queue.deduplication.insert(sequence, now, deduplication);
            effects.changes.push(Change::DeduplicationIdAdded {
                queue: id,
                sequence,
                id: deduplication,
                at: now,
            });
        }
        self.schedule_pruning(id);
        let waiting = waiting(&messages, &sub_queues, &delays, now);
        if !messages.is_empty() {
            effects.changes.push(Change::Stored {
                queue: id,
                first,
                published_at: now,
                messages,
                sub_queues,
            });
        }
        self.scheduled += waiting.len();
        for (place, delivery_state) in waiting {
            self.put(id, first.plus(u64::from(place)), delivery_state, effects);
        }
        Some(Published { first, duplicates })
    }

    /// Takes messages that are ready. Those that are not are left alone.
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
        for &pick in candidates {
            if let Some(DeliveryState { sub_queue, .. }) = self.take_ready(id, pick, effects) {
                effects.changes.push(Change::Settled { queue: id, sub_queue, sequence: pick.sequence });
                messages += 1;
            }
        }
        self.dirty.insert(id);
        Outcome::Dropped { messages }
    }

    /// Takes messages that are ready and whose time is over, to be moved if there is a place for the dead. Those that are not
    /// ready are left alone; the time is the broker's to know.
    pub(super) fn expire(
        &mut self,
        id: QueueId,
        candidates: &[MessageRef],
        effects: &mut Effects,
    ) -> Outcome {
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        let reason = queue.settings().dead_letter_queue.is_some().then(|| Arc::from(REASON_TIME_TO_LIVE));
        let mut messages = 0;
        for &pick in candidates {
            let sequence = pick.sequence;
            let Some(delivery_state) = self.take_ready(id, pick, effects) else { continue };
            messages += 1;
            match &reason {
                Some(reason) => {
                    self.scheduled += usize::from(delivery_state.sub_queue.is_delayed());
                    let state = DeliveryStatus::Dead { reason: Arc::clone(reason) };
                    self.put(id, sequence, DeliveryState { status: state, ..delivery_state }, effects);
                }
                None => effects.changes.push(Change::Settled {
                    queue: id,
                    sub_queue: delivery_state.sub_queue,
                    sequence,
                }),
            }
        }
        self.dirty.insert(id);
        Outcome::Expired { messages }
    }

    /// Takes a message out of its queue if it is ready. One that was deleted is gone then.
    fn take_ready(&mut self, id: QueueId, pick: MessageRef, effects: &mut Effects) -> Option<DeliveryState> {
        let MessageRef { sequence, size, priority } = pick;
        if self.skip_tombstone(id, pick, effects) {
            return None;
        }
        if self.advance(id, pick, effects) {
            return Some(DeliveryState::unleased(size, SubQueue::of(priority), DeliveryStatus::Ready));
        }
        let queue = self.queues.get_mut(&id)?;
        if let Some((_, size)) = queue.unblock(sequence) {
            self.blocked -= 1;
            return Some(DeliveryState::unleased(size, SubQueue::default(), DeliveryStatus::Ready));
        }
        queue.delivery_state(sequence).filter(|delivery_state| delivery_state.is_ready())?;
        let delivery_state = queue.remove(sequence)?;
        self.tracked -= 1;
        self.scheduled -= usize::from(delivery_state.sub_queue.is_delayed());
        Some(delivery_state)
    }
}

/// The delivery state of those that wait, by their places.
fn waiting(
    messages: &[Content],
    sub_queues: &[(u32, SubQueue)],
    delays: &[(u32, Duration)],
    now: Timestamp,
) -> Vec<(u32, DeliveryState)> {
    let mut sub_queues = sub_queues.iter().filter(|(_, sub_queue)| sub_queue.is_delayed());
    let delivery_state = |&(place, delay): &(u32, Duration)| {
        let size = usize::try_from(place).ok().and_then(|place| messages.get(place))?.size();
        let (_, sub_queue) = *sub_queues.next().filter(|&&(at, _)| at == place)?;
        Some((
            place,
            DeliveryState::unleased(size, sub_queue, DeliveryStatus::Delayed { until: now.after(delay) }),
        ))
    };
    delays.iter().filter_map(delivery_state).collect()
}
