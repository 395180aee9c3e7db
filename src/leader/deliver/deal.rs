//! A deal: one pass over the ready messages of a queue, which asks `dispatch` for a consumer for each.

use std::collections::HashMap;

use bbq_engine::Queue;
use bbq_store::Store;
use bbq_types::{
    Epoch, LeaseCandidate, LeaseOwnerId, MessageRef, OrderingKey, StoredMessage, SubQueue, Timestamp,
};

use crate::leader::core::consumers::QueueConsumers;
use crate::leader::dispatch::Dealer;
use crate::leader::prefetch::walk::{self, Go, Step};
use crate::leader::upkeep::expiry::is_over;

/// The most messages that one pass hands out, so that an entry stays small.
pub(crate) const PICKS_MAX: usize = 2048;

/// The result of one pass over a queue.
#[derive(Default)]
pub(crate) struct Deal {
    /// The consumers that get messages.
    pub(crate) takers: Vec<LeaseOwnerId>,
    places: HashMap<LeaseOwnerId, u32>,
    /// The messages in order, each with the index of its consumer in `takers`.
    pub(crate) candidates: Vec<LeaseCandidate>,
    pub(crate) messages: Vec<StoredMessage>,
    /// Expired messages that were found before the first pick.
    pub(crate) over: Vec<MessageRef>,
    /// An expired message was found behind others, which have to go first.
    pub(crate) again: bool,
    /// How many deleted messages were met behind others.
    deleted: usize,
    /// Something ready was met that is on disk.
    pub(crate) cold: bool,
    /// Messages among these that become known one by one, and whether there was no room for one more.
    pub(crate) fresh: usize,
    pub(crate) no_room_to_track: bool,
    /// There was no room for one more blocked message.
    pub(crate) no_room_to_block: bool,
}

impl Deal {
    pub(crate) fn len(&self) -> usize {
        self.candidates.len()
    }

    /// Whether there is no room for one more message that is known one by one.
    pub(crate) fn has_no_room(&mut self, most: usize) -> bool {
        self.no_room_to_track = self.fresh >= most;
        self.no_room_to_track
    }

    /// A message is not handed out, because its time is over. It can go only once those before it have.
    pub(crate) fn expire(&mut self, pick: MessageRef) -> Go {
        if !self.candidates.is_empty() || self.over.len() >= PICKS_MAX {
            self.again = true;
            return Go::Stop;
        }
        self.over.push(pick);
        Go::On
    }

    /// A deleted message is not handed out. It goes by itself if it is in front, or else with the next one that is handed out.
    pub(crate) fn pass(&mut self, pick: MessageRef) -> Go {
        if self.candidates.is_empty() {
            return self.expire(pick);
        }
        self.deleted += 1;
        self.again = self.deleted >= PICKS_MAX;
        if self.again { Go::Stop } else { Go::On }
    }

    /// To a holder, or to nobody: then it is blocked.
    pub(crate) fn give(
        &mut self,
        lease_owner: Option<LeaseOwnerId>,
        sub_queue: SubQueue,
        key: Option<OrderingKey>,
        message: StoredMessage,
    ) {
        let offer = lease_owner.map(|lease_owner| {
            let next = u32::try_from(self.takers.len()).expect("no more takers than picks");
            let offer = *self.places.entry(lease_owner).or_insert(next);
            if offer == next {
                self.takers.push(lease_owner);
            }
            offer
        });
        let (sequence, size, priority) = (message.sequence, message.content.size(), sub_queue.priority());
        self.candidates.push(LeaseCandidate { sequence, size, terms_index: offer, priority, key });
        self.messages.push(message);
    }
}

/// One pass over a queue, after which at most `most` more messages are known one by one.
pub(crate) fn deal(
    store: &Store,
    queue: &Queue,
    (epoch, now): (Epoch, Timestamp),
    most: usize,
    group: &mut QueueConsumers,
) -> Deal {
    let mut deal = Deal::default();
    let lasts = !queue.at_most_once();
    let QueueConsumers { dispatch, ahead, .. } = group;
    let mut dealer = Dealer::new(queue, epoch);
    let (barrier, expires) = (queue.fifo_barrier(), queue.may_expire());
    for priority in queue.ready_priorities() {
        let go = walk::through((store, queue, priority), ahead, |step| {
            if deal.candidates.len() >= PICKS_MAX || !dealer.hungry(dispatch) {
                return Go::Stop;
            }
            let (sub_queue, message) = match step {
                Step::Ready(sub_queue, message) => (sub_queue, message),
                Step::Alone if dealer.has_idle(dispatch, now) => return Go::On,
                Step::Alone => return Go::Past,
                Step::Cold => {
                    deal.cold = true;
                    return Go::Stop;
                }
            };
            if barrier.is_some_and(|barrier| message.sequence >= barrier) {
                return Go::Stop;
            }
            let size = message.content.size();
            if queue.is_deleted(priority, message.sequence) {
                return deal.pass(MessageRef { sequence: message.sequence, size, priority });
            }
            let fresh = lasts && queue.is_untracked(sub_queue, message.sequence);
            if fresh && deal.has_no_room(most) {
                return Go::Stop;
            }
            if expires && is_over(queue, &message, now) {
                deal.fresh += usize::from(fresh);
                return deal.expire(MessageRef { sequence: message.sequence, size, priority });
            }
            let lease_owner = if queue.needs_isolation(message.sequence) {
                dealer.deal_alone(dispatch, size)
            } else {
                dealer.deal(dispatch, size)
            };
            let Some(lease_owner) = lease_owner else { return Go::Stop };
            deal.fresh += usize::from(fresh);
            deal.give(Some(lease_owner), sub_queue, None, message);
            Go::On
        });
        if go == Go::Stop {
            break;
        }
    }
    deal
}
