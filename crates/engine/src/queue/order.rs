//! Whose turn it is: what a pause, an order and a single active consumer leave of «whoever has credit».
//!
//! A BY_KEY queue has an order for each key, and any number of holders: see `keys`. In a FIFO queue what is leased was granted in order and to one holder, so it is the first that is alive, and only that
//! holder may get the next.

use bbq_types::{Epoch, Lease, LeaseOwnerId, Ordering, OrderingKey, Priority, Sequence};

use super::Queue;
use crate::holders::owner_key;

/// The consumers that may get the next message of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eligibility {
    /// Any consumer with credit.
    Anyone,
    /// Nobody but this holder.
    Only(Epoch, LeaseOwnerId),
    /// Nobody, until something else happens.
    Nobody,
}

impl Queue {
    /// Whether it is one order for all messages.
    #[must_use]
    pub fn is_fifo(&self) -> bool {
        match self.record.settings.ordering {
            Ordering::Unordered | Ordering::ByKey => false,
            Ordering::Fifo => true,
        }
    }

    /// Whether a message may wait while those behind it go. Where there is an order, it would hold them up.
    #[must_use]
    pub fn supports_delays(&self) -> bool {
        match self.record.settings.ordering {
            Ordering::Unordered => true,
            Ordering::Fifo | Ordering::ByKey => false,
        }
    }

    /// Whether it is one order for the messages of each ordering key.
    #[must_use]
    pub fn is_by_key(&self) -> bool {
        match self.record.settings.ordering {
            Ordering::Unordered | Ordering::Fifo => false,
            Ordering::ByKey => true,
        }
    }

    /// Whether there is any order: then all messages are of one priority.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        self.is_fifo() || self.is_by_key()
    }

    #[must_use]
    pub fn eligibility(&self) -> Eligibility {
        if self.settings().paused {
            return Eligibility::Nobody;
        }
        if !self.is_fifo() {
            return Eligibility::Anyone;
        }
        match self.fifo_owner() {
            Some((epoch, lease_owner)) => Eligibility::Only(epoch, lease_owner),
            None => Eligibility::Anyone,
        }
    }

    /// In a FIFO queue, the first message that waits for its time: those behind it wait, too.
    #[must_use]
    pub fn fifo_barrier(&self) -> Option<Sequence> {
        self.delayed().next().filter(|_| self.is_fifo())
    }

    /// In a FIFO queue, where all is of one priority and without gaps, the message that goes next.
    #[must_use]
    pub fn fifo_head(&self) -> Option<Sequence> {
        let sub_queue = self.sub_queue(Priority::default());
        let returned = self.requeued().map(|(_, sequence)| sequence).next();
        let untracked = (sub_queue.messages > self.tombstones.len() as u64)
            .then(|| self.first_not_deleted(sub_queue.cursor));
        let first = returned.or(untracked)?;
        self.fifo_barrier().is_none_or(|barrier| first < barrier).then_some(first)
    }

    /// Whether a message may be granted for this lease now. Its key counts if it is untracked.
    pub(crate) fn may_lease(&self, sequence: Sequence, key: Option<OrderingKey>, lease: &Lease) -> bool {
        if self.settings().paused {
            return false;
        }
        match self.settings().ordering {
            Ordering::Unordered => true,
            Ordering::Fifo => {
                self.fifo_head() == Some(sequence)
                    && self.fifo_owner().is_none_or(|lease_owner| lease_owner == owner_key(lease))
            }
            Ordering::ByKey => {
                let key = self.key_of(sequence).or(key);
                match key.map_or(Eligibility::Anyone, |key| self.key_eligibility(key, sequence)) {
                    Eligibility::Anyone => true,
                    Eligibility::Only(epoch, lease_owner) => (epoch, lease_owner) == owner_key(lease),
                    Eligibility::Nobody => false,
                }
            }
        }
    }

    /// The order that a message belongs to, if any. A FIFO queue has a single order.
    pub(crate) fn ordering_group(&self, sequence: Sequence) -> Option<Option<OrderingKey>> {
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
                self.key_of(sequence).map_or_else(Vec::new, |key| self.leased_after_in_key(key, sequence))
            }
        }
    }

    /// Where there is an order, the message that has to be settled before another one goes. The key counts if the other one is untracked.
    #[must_use]
    pub fn blocked_by(&self, sequence: Sequence, key: Option<OrderingKey>) -> Option<Sequence> {
        let first = match self.settings().ordering {
            Ordering::Unordered => None,
            Ordering::Fifo => {
                self.leased_from(Sequence(0)).next().into_iter().chain(self.fifo_barrier()).min()
            }
            Ordering::ByKey => self.first_of_key(self.key_of(sequence).or(key)?),
        };
        first.filter(|&first| first < sequence)
    }

    /// The holder of the leased messages in a FIFO queue.
    fn fifo_owner(&self) -> Option<(Epoch, LeaseOwnerId)> {
        let first = self.leased_from(Sequence(0)).next()?;
        self.delivery_state(first)?.lease().map(owner_key)
    }

    /// Checks what must always be true of a FIFO queue.
    pub(crate) fn verify_order(&self) {
        if !self.is_fifo() {
            return;
        }
        let mut alive = self.tracked().filter(|(_, delivery_state)| !delivery_state.is_dead()).peekable();
        let lease_owner = alive.peek().and_then(|(_, delivery_state)| delivery_state.lease().map(owner_key));
        let mut leased =
            alive.by_ref().map_while(|(_, delivery_state)| delivery_state.lease().map(owner_key));
        assert!(leased.all(|other| Some(other) == lease_owner), "two hold messages of a FIFO queue");
        assert!(
            alive.all(|(_, delivery_state)| delivery_state.lease().is_none()),
            "a message is leased before its turn"
        );
    }
}
