//! Dealing: one pass over a queue, whose order may leave the next message to one consumer alone.

use bbq_engine::{Eligibility, Queue};
use bbq_types::{Epoch, LeaseOwnerId, Timestamp};

use super::{Among, Dispatch};

/// Deals the messages of one pass over a queue, one after the other.
#[derive(Clone, Copy, Debug)]
pub struct Dealer {
    among: Option<Among>,
    /// The consumer that got a message gets the next one, too.
    in_order: bool,
    /// Dealt messages are gone at once, so no consumer holds them. Credit then limits only unsent messages.
    gone: bool,
}

impl Dealer {
    /// For a pass over `queue` in `epoch`.
    #[must_use]
    pub fn new(queue: &Queue, epoch: Epoch) -> Self {
        let among = match queue.eligibility() {
            Eligibility::Anyone if queue.settings().single_active_consumer => Some(Among::Oldest),
            Eligibility::Anyone => Some(Among::All),
            Eligibility::Only(of, lease_owner) if of == epoch => Some(Among::Holder(lease_owner)),
            Eligibility::Only(..) | Eligibility::Nobody => None,
        };
        let gone = queue.at_most_once();
        Self { among, in_order: queue.is_fifo() && !gone, gone }
    }

    /// Whether there is anyone to deal to.
    #[must_use]
    pub fn hungry(&self, dispatch: &Dispatch) -> bool {
        self.among.is_some_and(|among| dispatch.hungry(among))
    }

    /// Whether this holder gets a message of `size` bytes that nobody else may get; then it counts as held from now on.
    #[must_use]
    pub fn deal_to(self, dispatch: &mut Dispatch, lease_owner: LeaseOwnerId, size: u32) -> bool {
        self.among.is_some() && self.take(dispatch, Among::Holder(lease_owner), size).is_some()
    }

    /// Whether there is anyone who can take a message that goes alone.
    pub fn has_idle(&self, dispatch: &mut Dispatch, now: Timestamp) -> bool {
        self.among.is_some_and(|among| dispatch.has_idle(among, now))
    }

    /// Picks the consumer for a message of `size` bytes that goes alone.
    pub fn deal_alone(&self, dispatch: &mut Dispatch, size: u32) -> Option<LeaseOwnerId> {
        dispatch.take_alone(self.among?, size)
    }

    /// Picks the consumer for the next message, of `size` bytes. The message counts as held from now on.
    pub fn deal(&mut self, dispatch: &mut Dispatch, size: u32) -> Option<LeaseOwnerId> {
        let lease_owner = self.take(dispatch, self.among?, size)?;
        if self.in_order {
            self.among = Some(Among::Holder(lease_owner));
        }
        Some(lease_owner)
    }

    fn take(self, dispatch: &mut Dispatch, among: Among, size: u32) -> Option<LeaseOwnerId> {
        let lease_owner = dispatch.take_among(among, size)?;
        if self.gone {
            dispatch.freed(lease_owner, size);
        }
        Some(lease_owner)
    }
}
