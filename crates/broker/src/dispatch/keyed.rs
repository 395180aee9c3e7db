//! The dispatch pass for BY_KEY queues, where messages with the same ordering key are delivered in order.
//!
//! The pass assigns the *heads*: requeued or previously blocked messages that are now first for their
//! key. It also scans the *untracked* messages, which no pass has seen yet. If an earlier message with the
//! same key prevents delivery, the message is marked as *blocked* and skipped, so that it neither stalls
//! other keys nor is scanned again.

use std::collections::HashMap;

use bbq_engine::{Eligibility, Queue, ReadyClass};
use bbq_store::Lookup;
use bbq_types::{
    Epoch, Lane, LeaseOwnerId, MessageRef, OrderingKey, Priority, Sequence, StoredMessage, SubQueue,
    SubQueueId, Timestamp,
};

use super::RemainingCapacity;
use super::consumers::QueueConsumers;
use super::read_ahead::{COLD_HEADS_MAX, FOLLOWERS_MAX};
use super::ring::ConsumerRing;
use super::selector::ConsumerSelector;
use super::{MessageSource, PASS_MESSAGES_MAX, PassInput, PassPlan, WalkControl, WalkItem, walk_untracked};
use crate::maintenance::expiry::is_expired;

/// The working state of one pass.
struct KeyedPass<'a, S> {
    store: &'a S,
    queue: &'a Queue,
    epoch: Epoch,
    now: Timestamp,
    may_expire: bool,
    selector: ConsumerSelector,
    /// For each key seen in this pass, the consumer that got its latest message; `None` if the key is
    /// blocked.
    assigned: HashMap<OrderingKey, Option<LeaseOwnerId>>,
    /// How many more messages may be tracked or blocked. `blocked_messages` counts down during the pass.
    capacity: RemainingCapacity,
    pass: PassPlan,
}

/// Plans one pass over a BY_KEY queue.
pub(super) fn plan_pass(
    input: &PassInput<'_, impl MessageSource>,
    queue_consumers: &mut QueueConsumers,
) -> PassPlan {
    let PassInput { store, queue, epoch, now, capacity } = *input;
    let selector = ConsumerSelector::throttled(queue, epoch, now);
    let assigned = HashMap::new();
    let pass = PassPlan::default();
    let may_expire = queue.may_expire();
    let mut keyed = KeyedPass { store, queue, epoch, now, may_expire, selector, assigned, capacity, pass };
    for Lane { class, .. } in queue.lanes() {
        let flow = match class {
            ReadyClass::New => keyed.assign_untracked(queue_consumers),
            ReadyClass::Requeued | ReadyClass::Suspect | ReadyClass::Retry | ReadyClass::Keyed => {
                keyed.assign_heads(queue_consumers, class)
            }
        };
        if !keyed.pass.continues_after(class, flow) {
            break;
        }
    }
    keyed.pass
}

impl<S: MessageSource> KeyedPass<'_, S> {
    fn is_done(&self, ring: &ConsumerRing) -> bool {
        self.pass.len() >= PASS_MESSAGES_MAX || !self.selector.has_credit(ring)
    }

    fn assign_untracked(&mut self, queue_consumers: &mut QueueConsumers) -> WalkControl {
        let QueueConsumers { ring, read_ahead, .. } = queue_consumers;
        walk_untracked(self.store, self.queue, Priority::default(), read_ahead, |item| match item {
            WalkItem::Ready(_, message) => self.visit_untracked(ring, message),
            WalkItem::Cold | WalkItem::Paged => {
                self.pass.record_cold(ReadyClass::New);
                WalkControl::Stop
            }
        })
    }

    /// Assigns the heads of one class. Keys are independent, so a head that is on disk is left for a later
    /// pass.
    fn assign_heads(&mut self, queue_consumers: &mut QueueConsumers, class: ReadyClass) -> WalkControl {
        let mut cold_heads = Vec::new();
        for head in self.queue.ready_of(Priority::default(), class) {
            if self.is_done(&queue_consumers.ring) || cold_heads.len() == COLD_HEADS_MAX {
                return WalkControl::Stop;
            }
            if class == ReadyClass::Suspect && !self.selector.can_assign_suspect(&queue_consumers.ring, 0) {
                return WalkControl::SkipClass;
            }
            let Some(message) = self.find_in_memory(queue_consumers, head) else {
                cold_heads.push(head);
                self.pass.record_cold(class);
                continue;
            };
            let size = message.content.size();
            if !self.may_lease() {
                return WalkControl::Stop;
            }
            if self.has_expired(&message) {
                if self.expire(&message) == WalkControl::Stop {
                    return WalkControl::Stop;
                }
                // The next pass continues with the later messages of this key.
                self.pass.needs_another_pass = true;
                self.assigned.extend(self.queue.key_of(head).map(|key| (key, None)));
                continue;
            }
            let is_suspect = class == ReadyClass::Suspect;
            let lease_owner = match is_suspect {
                true => self.selector.assign_suspect(&mut queue_consumers.ring, head, size),
                false => {
                    self.selector.assign(&mut queue_consumers.ring, size, self.queue.last_failed_by(head))
                }
            };
            let Some(lease_owner) = lease_owner else { return WalkControl::after_refusal(class) };
            let key = self.queue.key_of(head);
            self.add(queue_consumers, lease_owner, key, message);
            if let Some(key) = key {
                let all_assigned =
                    !is_suspect && self.assign_followers(queue_consumers, lease_owner, key, head);
                self.assigned.insert(key, all_assigned.then_some(lease_owner));
            }
        }
        WalkControl::Continue
    }

    /// Assigns the messages queued behind `head` to the same consumer. Returns whether all of them were
    /// assigned.
    fn assign_followers(
        &mut self,
        queue_consumers: &mut QueueConsumers,
        lease_owner: LeaseOwnerId,
        key: OrderingKey,
        head: Sequence,
    ) -> bool {
        // A stream gets requeued messages as their turn comes. A Receive call would need one poll for each.
        let with_requeued = queue_consumers.ring.is_polling(lease_owner);
        let (followers, has_more) = self.queue.followers(head, FOLLOWERS_MAX, with_requeued);
        for follower in followers {
            let message = if self.pass.len() < PASS_MESSAGES_MAX {
                self.find_in_memory(queue_consumers, follower)
            } else {
                None
            };
            let Some(message) = message.filter(|message| !self.has_expired(message)) else { return false };
            if !self.may_lease()
                || !self.selector.assign_to(&mut queue_consumers.ring, lease_owner, message.content.size())
            {
                return false;
            }
            self.add(queue_consumers, lease_owner, Some(key), message);
        }
        !has_more
    }

    /// Whether there is memory for another lease.
    fn may_lease(&mut self) -> bool {
        self.queue.at_most_once() || !self.pass.is_at_tracked_limit(self.capacity)
    }

    fn has_expired(&self, message: &StoredMessage) -> bool {
        self.may_expire && is_expired(self.queue, message, self.now)
    }

    fn expire(&mut self, message: &StoredMessage) -> WalkControl {
        let sequence = message.sequence;
        let size = message.content.size();
        self.pass.expire(MessageRef { sequence, size, priority: Priority::default() })
    }

    fn add(
        &mut self,
        queue_consumers: &mut QueueConsumers,
        lease_owner: LeaseOwnerId,
        key: Option<OrderingKey>,
        message: StoredMessage,
    ) {
        queue_consumers.read_ahead.take(SubQueue::default(), message.sequence);
        self.pass.newly_tracked += 1;
        self.pass.add(Some(lease_owner), SubQueue::default(), key, message);
    }

    fn find_in_memory(&self, queue_consumers: &QueueConsumers, sequence: Sequence) -> Option<StoredMessage> {
        let sub_queue = SubQueue::default();
        match self.store.lookup(SubQueueId::new(self.queue.record().id, sub_queue), sequence) {
            Lookup::Hot(message) => Some(message),
            Lookup::Cold => queue_consumers.read_ahead.get(sub_queue, sequence).cloned(),
            Lookup::Gone => unreachable!("a ready message must be in the store"),
        }
    }

    /// Assigns the next untracked message, or blocks it if its key is busy.
    fn visit_untracked(&mut self, ring: &mut ConsumerRing, message: StoredMessage) -> WalkControl {
        if self.is_done(ring) {
            return WalkControl::Stop;
        }
        let priority = Priority::default();
        if self.queue.is_deleted(priority, message.sequence) {
            let sequence = message.sequence;
            let size = message.content.size();
            return self.pass.skip_tombstone(MessageRef { sequence, size, priority });
        }
        if !self.may_lease() {
            return WalkControl::Stop;
        }
        if self.has_expired(&message) {
            return self.expire(&message);
        }
        // The message may have to be blocked, or fail and wait as a retry. Both need room in the look-ahead.
        if self.capacity.blocked_messages == 0 {
            self.pass.hit_blocked_limit = true;
            return WalkControl::Stop;
        }
        let key = message.content.envelope().and_then(|envelope| envelope.key);
        let size = message.content.size();
        let lease_owner = match self.eligibility(key, message.sequence) {
            Eligibility::Anyone => match self.selector.assign(ring, size, None) {
                None => return WalkControl::Stop,
                lease_owner => lease_owner,
            },
            Eligibility::Only(epoch, lease_owner) => {
                let is_assigned = epoch == self.epoch && self.selector.assign_to(ring, lease_owner, size);
                is_assigned.then_some(lease_owner)
            }
            Eligibility::Nobody => None,
        };
        // At-most-once queues never block messages: without leases, a key does not stay busy.
        if lease_owner.is_none() && self.queue.at_most_once() {
            return WalkControl::Stop;
        }
        self.capacity.blocked_messages -= u64::from(lease_owner.is_none());
        self.pass.newly_tracked += usize::from(lease_owner.is_some());
        if let Some(key) = key {
            self.assigned.insert(key, lease_owner);
        }
        self.pass.add(lease_owner, SubQueue::default(), key, message);
        WalkControl::Continue
    }

    /// Which consumers may get an untracked message, taking this pass's assignments into account.
    fn eligibility(&self, key: Option<OrderingKey>, sequence: Sequence) -> Eligibility {
        let Some(key) = key else { return Eligibility::Anyone };
        match self.assigned.get(&key) {
            Some(Some(_)) if self.queue.at_most_once() => Eligibility::Anyone,
            Some(Some(lease_owner)) => Eligibility::Only(self.epoch, *lease_owner),
            Some(None) => Eligibility::Nobody,
            None => self.queue.key_eligibility(key, sequence),
        }
    }
}
