//! Dealing by ordering key: one pass over a BY_KEY queue.
//!
//! First come the messages whose key's turn it is and that were stepped over or came back, then the lane. A message in the
//! lane whose key has to wait is blocked, so that it stalls nobody else; it is met once, and known by its number from then on.

use std::collections::HashMap;

use bbq_engine::{Eligibility, Queue};
use bbq_store::Lookup;
use bbq_types::{
    Epoch, LeaseOwnerId, MessageRef, OrderingKey, Priority, Sequence, StoredMessage, SubQueue, SubQueueId,
    Timestamp,
};

use super::consumers::QueueConsumers;
use super::ring::{ConsumerRing, Selector};
use super::{DispatchPass, Flow, MessageSource, PICKS_MAX, Step, walk_untracked};
use crate::broker::maintenance::expiry::is_over;

/// The most messages of one key that follow its first within a pass.
pub(crate) const RUN_MAX: usize = 64;
/// The most heads on disk that a pass looks at: enough for the next read.
pub(crate) const COLD_MAX: usize = 256;

/// A pass under way.
struct Pass<'a, S> {
    store: &'a S,
    queue: &'a Queue,
    epoch: Epoch,
    now: Timestamp,
    expires: bool,
    dealer: Selector,
    /// Whom the latest message of a key went to in this pass; nobody, if one was blocked.
    dealt: HashMap<OrderingKey, Option<LeaseOwnerId>>,
    /// How many messages may be blocked, and how many more may be known one by one besides.
    room: u64,
    most: usize,
    deal: DispatchPass,
}

/// One pass over a queue, in which at most `room` messages are blocked, and after which at most `most` more are known one by one.
pub(crate) fn deal(
    store: &impl MessageSource,
    queue: &Queue,
    (epoch, now): (Epoch, Timestamp),
    (room, most): (u64, usize),
    group: &mut QueueConsumers,
) -> DispatchPass {
    let (dealer, dealt, deal) = (Selector::new(queue, epoch), HashMap::new(), DispatchPass::default());
    let expires = queue.may_expire();
    let mut pass = Pass { store, queue, epoch, now, expires, dealer, dealt, room, most, deal };
    if pass.heads(group) == Flow::On {
        let QueueConsumers { dispatch, ahead, .. } = group;
        walk_untracked((store, queue, Priority::default()), ahead, |step| match step {
            Step::Ready(_, message) => pass.meet(dispatch, message),
            Step::Cold => {
                pass.deal.cold = true;
                Flow::Stop
            }
            Step::Alone => unreachable!("where there is an order nothing goes alone"),
        });
    }
    pass.deal
}

impl<S: MessageSource> Pass<'_, S> {
    fn is_over(&self, dispatch: &ConsumerRing) -> bool {
        self.deal.len() >= PICKS_MAX || !self.dealer.hungry(dispatch)
    }

    /// Deals what is not untracked. Keys don't wait for each other: what is on disk is left for the next pass.
    fn heads(&mut self, group: &mut QueueConsumers) -> Flow {
        let mut cold = Vec::new();
        for head in self.queue.heads() {
            if self.is_over(&group.dispatch) || cold.len() == COLD_MAX {
                return Flow::Stop;
            }
            let Some(message) = self.find(group, head) else {
                cold.push(head);
                self.deal.cold = true;
                continue;
            };
            let size = message.content.size();
            if !self.has_room(head) {
                return Flow::Stop;
            }
            if self.has_expired(&message) {
                if self.expire(&message) == Flow::Stop {
                    return Flow::Stop;
                }
                // The next round looks at the later messages of this key.
                self.deal.again = true;
                self.dealt.extend(self.queue.key_of(head).map(|key| (key, None)));
                continue;
            }
            let Some(lease_owner) = self.dealer.deal(&mut group.dispatch, size) else { return Flow::Stop };
            let key = self.queue.key_of(head);
            self.give(group, lease_owner, key, message);
            if let Some(key) = key {
                let all = self.follow(group, lease_owner, key, head);
                self.dealt.insert(key, all.then_some(lease_owner));
            }
        }
        Flow::On
    }

    /// Deals to the same holder what comes behind the head of a key; whether that was all of the key but what is in the lane.
    fn follow(
        &mut self,
        group: &mut QueueConsumers,
        lease_owner: LeaseOwnerId,
        key: OrderingKey,
        head: Sequence,
    ) -> bool {
        let (run, more) = self.queue.followers(head, RUN_MAX);
        for next in run {
            let message = if self.deal.len() < PICKS_MAX { self.find(group, next) } else { None };
            let Some(message) = message.filter(|message| !self.has_expired(message)) else { return false };
            if !self.has_room(next)
                || !self.dealer.deal_to(&mut group.dispatch, lease_owner, message.content.size())
            {
                return false;
            }
            self.give(group, lease_owner, Some(key), message);
        }
        !more
    }

    /// Whether a message may be known one by one, if it is not.
    fn has_room(&mut self, sequence: Sequence) -> bool {
        let lasts = !self.queue.at_most_once();
        self.queue.delivery_state(sequence).is_some() || !lasts || !self.deal.has_no_room(self.most)
    }

    /// Whether the time of a message is over.
    fn has_expired(&self, message: &StoredMessage) -> bool {
        self.expires && is_over(self.queue, message, self.now)
    }

    fn expire(&mut self, message: &StoredMessage) -> Flow {
        let (sequence, size) = (message.sequence, message.content.size());
        self.deal.expire(MessageRef { sequence, size, priority: Priority::default() })
    }

    fn give(
        &mut self,
        group: &mut QueueConsumers,
        lease_owner: LeaseOwnerId,
        key: Option<OrderingKey>,
        message: StoredMessage,
    ) {
        group.ahead.take(SubQueue::default(), message.sequence);
        self.deal.fresh += usize::from(self.queue.delivery_state(message.sequence).is_none());
        self.deal.give(Some(lease_owner), SubQueue::default(), key, message);
    }

    fn find(&self, group: &QueueConsumers, sequence: Sequence) -> Option<StoredMessage> {
        let sub_queue = SubQueue::default();
        match self.store.lookup(SubQueueId::new(self.queue.record().id, sub_queue), sequence) {
            Lookup::Hot(message) => Some(message),
            Lookup::Cold => group.ahead.get(sub_queue, sequence).cloned(),
            Lookup::Gone => unreachable!("a ready message is in the store"),
        }
    }

    /// Deals or parks the next message of the lane.
    fn meet(&mut self, dispatch: &mut ConsumerRing, message: StoredMessage) -> Flow {
        if self.is_over(dispatch) {
            return Flow::Stop;
        }
        let priority = Priority::default();
        if self.queue.is_deleted(priority, message.sequence) {
            let (sequence, size) = (message.sequence, message.content.size());
            return self.deal.pass(MessageRef { sequence, size, priority });
        }
        if !self.has_room(message.sequence) {
            return Flow::Stop;
        }
        if self.has_expired(&message) {
            return self.expire(&message);
        }
        let key = message.content.envelope().and_then(|envelope| envelope.key);
        let size = message.content.size();
        let lease_owner = match self.turn(key, message.sequence) {
            Eligibility::Anyone => match self.dealer.deal(dispatch, size) {
                None => return Flow::Stop,
                lease_owner => lease_owner,
            },
            Eligibility::Only(epoch, lease_owner) => {
                let may = epoch == self.epoch && self.dealer.deal_to(dispatch, lease_owner, size);
                may.then_some(lease_owner)
            }
            Eligibility::Nobody => None,
        };
        // At most once, nothing is blocked, as nothing is in anybody's hands for long.
        if lease_owner.is_none() && (self.queue.at_most_once() || self.room == 0) {
            self.deal.no_room_to_block = !self.queue.at_most_once();
            return Flow::Stop;
        }
        self.room -= u64::from(lease_owner.is_none());
        self.deal.fresh += usize::from(lease_owner.is_some());
        if let Some(key) = key {
            self.dealt.insert(key, lease_owner);
        }
        self.deal.give(lease_owner, SubQueue::default(), key, message);
        Flow::On
    }

    /// Decides which consumer may get an untracked message, given everything dealt in this pass.
    fn turn(&self, key: Option<OrderingKey>, sequence: Sequence) -> Eligibility {
        let Some(key) = key else { return Eligibility::Anyone };
        match self.dealt.get(&key) {
            Some(Some(_)) if self.queue.at_most_once() => Eligibility::Anyone,
            Some(Some(lease_owner)) => Eligibility::Only(self.epoch, *lease_owner),
            Some(None) => Eligibility::Nobody,
            None => self.queue.key_eligibility(key, sequence),
        }
    }
}
