//! Whose turn it is: what a pause, an order and a single active consumer leave of «whoever has credit».
//!
//! A BY_KEY queue has an order for each key, and any number of holders: see `keys`. In a FIFO queue what is leased was granted in order and to one holder, so it is the first that is alive, and only that
//! holder may get the next.

use bbq_types::{Epoch, HolderId, Lease, Ordering, OrderingKey, Priority, Sequence};

use super::Queue;
use crate::holders::holder_key;

/// The consumers that may get the next message of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// Any consumer with credit.
    Anyone,
    /// Nobody but this holder.
    Only(Epoch, HolderId),
    /// Nobody, until something else happens.
    Nobody,
}

impl Queue {
    /// Whether it is one order for all messages.
    #[must_use]
    pub fn in_order(&self) -> bool {
        match self.record.settings.ordering {
            Ordering::Unordered | Ordering::ByKey => false,
            Ordering::Fifo => true,
        }
    }

    /// Whether a message may wait while those behind it go. Where there is an order, it would hold them up.
    #[must_use]
    pub fn takes_delays(&self) -> bool {
        match self.record.settings.ordering {
            Ordering::Unordered => true,
            Ordering::Fifo | Ordering::ByKey => false,
        }
    }

    /// Whether it is one order for the messages of each ordering key.
    #[must_use]
    pub fn by_key(&self) -> bool {
        match self.record.settings.ordering {
            Ordering::Unordered | Ordering::Fifo => false,
            Ordering::ByKey => true,
        }
    }

    /// Whether there is any order: then all messages are of one priority.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        self.in_order() || self.by_key()
    }

    #[must_use]
    pub fn turn(&self) -> Turn {
        if self.settings().paused {
            return Turn::Nobody;
        }
        if !self.in_order() {
            return Turn::Anyone;
        }
        match self.holder() {
            Some((epoch, holder)) => Turn::Only(epoch, holder),
            None => Turn::Anyone,
        }
    }

    /// In a FIFO queue, the first message that waits for its time: those behind it wait, too.
    #[must_use]
    pub fn barrier(&self) -> Option<Sequence> {
        self.delayed().next().filter(|_| self.in_order())
    }

    /// In a FIFO queue, where all is of one priority and without gaps, the message that goes next.
    #[must_use]
    pub fn first(&self) -> Option<Sequence> {
        let lane = self.lane(Priority::default());
        let returned = self.returned().map(|(_, sequence)| sequence).next();
        let untracked =
            (lane.messages > self.deleted.len() as u64).then(|| self.first_not_deleted(lane.frontier));
        let first = returned.or(untracked)?;
        self.barrier().is_none_or(|barrier| first < barrier).then_some(first)
    }

    /// Whether a message may be granted for this lease now. Its key counts if it is untracked.
    pub(crate) fn may_go(&self, sequence: Sequence, key: Option<OrderingKey>, lease: &Lease) -> bool {
        if self.settings().paused {
            return false;
        }
        match self.settings().ordering {
            Ordering::Unordered => true,
            Ordering::Fifo => {
                self.first() == Some(sequence)
                    && self.holder().is_none_or(|holder| holder == holder_key(lease))
            }
            Ordering::ByKey => {
                let key = self.key_of(sequence).or(key);
                match key.map_or(Turn::Anyone, |key| self.turn_of(key, sequence)) {
                    Turn::Anyone => true,
                    Turn::Only(epoch, holder) => (epoch, holder) == holder_key(lease),
                    Turn::Nobody => false,
                }
            }
        }
    }

    /// The order that a message belongs to, if any. A FIFO queue has a single order.
    pub(crate) fn order_of(&self, sequence: Sequence) -> Option<Option<OrderingKey>> {
        match self.settings().ordering {
            Ordering::Unordered => None,
            Ordering::Fifo => Some(None),
            Ordering::ByKey => self.key_of(sequence).map(Some),
        }
    }

    /// The messages that were leased after this one and have to go back with it.
    pub(crate) fn leased_after(&self, sequence: Sequence) -> Vec<Sequence> {
        match self.settings().ordering {
            Ordering::Unordered => Vec::new(),
            Ordering::Fifo => self.leased_from(sequence.next()).collect(),
            Ordering::ByKey => {
                self.key_of(sequence).map_or_else(Vec::new, |key| self.leased_behind(key, sequence))
            }
        }
    }

    /// Where there is an order, the message that has to be settled before another one goes. The key counts if the other one is untracked.
    #[must_use]
    pub fn in_front_of(&self, sequence: Sequence, key: Option<OrderingKey>) -> Option<Sequence> {
        let first = match self.settings().ordering {
            Ordering::Unordered => None,
            Ordering::Fifo => self.leased_from(Sequence(0)).next().into_iter().chain(self.barrier()).min(),
            Ordering::ByKey => self.first_of_key(self.key_of(sequence).or(key)?),
        };
        first.filter(|&first| first < sequence)
    }

    /// The holder of the leased messages in a FIFO queue.
    fn holder(&self) -> Option<(Epoch, HolderId)> {
        let first = self.leased_from(Sequence(0)).next()?;
        self.track(first)?.lease().map(holder_key)
    }

    /// Checks what must always be true of a FIFO queue.
    pub(crate) fn verify_order(&self) {
        if !self.in_order() {
            return;
        }
        let mut alive = self.tracked().filter(|(_, track)| !track.is_dead()).peekable();
        let holder = alive.peek().and_then(|(_, track)| track.lease().map(holder_key));
        let mut leased = alive.by_ref().map_while(|(_, track)| track.lease().map(holder_key));
        assert!(leased.all(|other| Some(other) == holder), "two hold messages of a FIFO queue");
        assert!(alive.all(|(_, track)| track.lease().is_none()), "a message is leased before its turn");
    }
}
