//! Applies a queue's settings to the choice of a consumer.
//!
//! The [`ConsumerRing`] knows who has credit. The selector knows who may get the queue's next message, which
//! can change with each message that a pass assigns.

use std::collections::BTreeSet;

use bbq_engine::{CrashScope, Eligibility, Engine, Queue};
use bbq_types::{Consumer, LeaseOwnerId, Timestamp};

use super::ring::{ConsumerRing, EligibleConsumers};

/// Applies a queue's ordering and flow control to its [`ConsumerRing`] for the duration of one pass.
pub struct ConsumerSelector<'a> {
    engine: &'a Engine,
    /// The consumers that this pass has given a suspect, which the engine does not know yet.
    given_suspect: BTreeSet<LeaseOwnerId>,
    /// `None` if no consumer is eligible.
    candidates: Option<EligibleConsumers>,
    /// Whether the consumer that gets one message must also get the following ones.
    is_fifo: bool,
    /// How many more messages the queue's `max_in_flight`, the rate limit and the circuit breaker allow.
    allowance: u64,
}

impl<'a> ConsumerSelector<'a> {
    /// A selector that assigns no more than the queue's flow control allows at `now`.
    #[must_use]
    pub fn new(engine: &'a Engine, queue: &Queue, now: Timestamp) -> Self {
        let epoch = engine.record().epoch;
        let candidates = match queue.eligibility() {
            Eligibility::Anyone if queue.settings().single_active_consumer => Some(EligibleConsumers::Active),
            Eligibility::Anyone => Some(EligibleConsumers::All),
            Eligibility::Only(lease_epoch, lease_owner) if lease_epoch == epoch => {
                Some(EligibleConsumers::Only(lease_owner))
            }
            Eligibility::Only(..) | Eligibility::Nobody => None,
        };
        Self {
            engine,
            given_suspect: BTreeSet::new(),
            candidates,
            is_fifo: queue.is_fifo(),
            allowance: queue.lease_allowance(now),
        }
    }

    /// Whether the worker of a consumer holds a suspect, in this queue or another.
    fn holds_suspect(&self, ring: &ConsumerRing, lease_owner: LeaseOwnerId) -> bool {
        let session = ring.slot(lease_owner).and_then(|slot| slot.session);
        let scope = CrashScope::new(session, self.engine.record().epoch, lease_owner);
        self.given_suspect.contains(&lease_owner) || self.engine.leased_suspects().has_any_in(scope)
    }

    fn eligible(&self) -> Option<EligibleConsumers> {
        if self.allowance > 0 { self.candidates } else { None }
    }

    /// Whether an eligible consumer may have credit for another message.
    #[must_use]
    pub fn has_credit(&self, ring: &ConsumerRing) -> bool {
        self.eligible().is_some_and(|candidates| ring.has_credit(candidates))
    }

    /// Assigns a message of `size` bytes to one specific consumer. Returns `false` if that consumer cannot
    /// take the message.
    #[must_use]
    pub fn assign_to(&mut self, ring: &mut ConsumerRing, lease_owner: LeaseOwnerId, size: u32) -> bool {
        self.eligible().is_some()
            && self.assign_among(ring, EligibleConsumers::Only(lease_owner), size, None).is_some()
    }

    /// Whether an eligible consumer can take a suspect of `size` bytes.
    #[must_use]
    pub fn can_assign_suspect(&self, ring: &ConsumerRing, size: u32) -> bool {
        self.eligible().is_some_and(|candidates| {
            ring.find_for_suspect(candidates, size, |ring, id| self.holds_suspect(ring, id)).is_some()
        })
    }

    /// Assigns a suspect of `size` bytes to an eligible consumer. In a FIFO queue, nothing may follow it.
    pub fn assign_suspect(&mut self, ring: &mut ConsumerRing, size: u32) -> Option<LeaseOwnerId> {
        let lease_owner =
            ring.assign_suspect(self.eligible()?, size, |ring, id| self.holds_suspect(ring, id))?;
        self.given_suspect.insert(lease_owner);
        self.allowance -= 1;
        if self.is_fifo {
            self.candidates = None;
        }
        Some(lease_owner)
    }

    /// Assigns the next message, of `size` bytes, to an eligible consumer. `previous` is the consumer of its
    /// last failure. That never makes the message wait while a consumer that is not throttled can take it.
    pub fn assign(
        &mut self,
        ring: &mut ConsumerRing,
        size: u32,
        previous: Option<&Consumer>,
    ) -> Option<LeaseOwnerId> {
        let lease_owner = self.assign_among(ring, self.eligible()?, size, previous)?;
        if self.is_fifo {
            self.candidates = Some(EligibleConsumers::Only(lease_owner));
        }
        Some(lease_owner)
    }

    fn assign_among(
        &mut self,
        ring: &mut ConsumerRing,
        candidates: EligibleConsumers,
        size: u32,
        previous: Option<&Consumer>,
    ) -> Option<LeaseOwnerId> {
        let lease_owner = ring.assign_among(candidates, size, previous)?;
        self.allowance -= 1;
        Some(lease_owner)
    }
}
