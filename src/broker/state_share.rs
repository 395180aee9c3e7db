//! How the share of `memory` for the broker's state is divided, in bytes.
//!
//! *Standing* state is what publishers and admins ask for: queues, topics, deduplication ids, delayed
//! messages, retained results and tokens. *Delivery* state is what consuming needs: leases, the retries of
//! ordered queues, dead and blocked messages, and tombstones. Each may use what the other leaves free.
//!
//! Invariant: standing state cannot take the last quarter, so consumers go on however full the rest is.

use std::fmt;

use bbq_engine::StateMemory;
use bbq_types::{RETAINED_BYTES_MAX, remaining_queue_share, remaining_share};

use super::settings::BrokerSettings;

/// What the broker keeps for a connected consumer.
const CONSUMER_BYTES: u64 = 1024;

/// The use of the share at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateShare {
    limit: u64,
    /// See [`BrokerSettings::tracked_bytes_max`].
    tracked_limit: u64,
    standing: u64,
    /// Tracked and blocked messages: the delivery state that is charged to callers.
    tracked: u64,
    /// The rest of the delivery state.
    lease_owners: u64,
    retained_results: u64,
}

/// A caller has used up its part of the share. All amounts are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateExhausted {
    /// What is charged to the caller.
    pub own: u64,
    /// What all callers hold.
    pub held: u64,
    /// The size of the share.
    pub limit: u64,
}

impl StateShare {
    pub(crate) fn new(settings: &BrokerSettings, memory: StateMemory, consumers: usize) -> Self {
        let StateMemory { queues, lease_owners, retained_results, .. } = memory;
        let tracked = queues.tracked + queues.blocked;
        Self {
            limit: settings.state_bytes,
            tracked_limit: settings.tracked_bytes_max,
            standing: memory.total() - tracked - lease_owners + consumers as u64 * CONSUMER_BYTES,
            tracked,
            lease_owners,
            retained_results,
        }
    }

    pub(crate) fn limit(self) -> u64 {
        self.limit
    }

    pub(crate) fn held(self) -> u64 {
        self.standing + self.tracked + self.lease_owners
    }

    fn standing_limit(self) -> u64 {
        self.limit.saturating_sub((self.tracked + self.lease_owners).max(self.limit / 4))
    }

    /// How much more standing state all callers together may add.
    pub(crate) fn standing_free(self) -> u64 {
        self.standing_limit().saturating_sub(self.standing)
    }

    /// How much more standing state a caller that holds `own` may add. It may hold twice as much as stays
    /// free. As with every fair share, a lone caller thus gets half of the whole.
    pub(crate) fn standing_remaining(self, own: u64) -> u64 {
        self.standing_free().saturating_mul(2).saturating_sub(own) / 3
    }

    /// The share after `bytes` of standing state are added.
    pub(crate) fn with_standing(self, bytes: u64) -> Self {
        Self { standing: self.standing + bytes, ..self }
    }

    fn tracked_limit(self) -> u64 {
        let delivery_limit = self.limit.saturating_sub(self.standing).max(self.limit / 4);
        delivery_limit.saturating_sub(self.lease_owners).min(self.tracked_limit)
    }

    /// How much more delivery state all callers together may add.
    pub(crate) fn delivery_free(self) -> u64 {
        self.tracked_limit().saturating_sub(self.tracked)
    }

    /// How much more delivery state a queue that holds `in_queue` may add, if its caller holds `own`.
    pub(crate) fn delivery_remaining(self, own: u64, in_queue: u64) -> u64 {
        remaining_queue_share(remaining_share(self.tracked_limit(), self.tracked, own), in_queue)
    }

    /// The memory for retained results, which give way to other state because they can be evicted. It changes
    /// in coarse steps, because each change is logged.
    pub(crate) fn retained_results_limit(self) -> u64 {
        let step = (self.limit / 16).max(1);
        let room = self.standing_limit().saturating_sub(self.standing - self.retained_results);
        (room - room % step).max(step).min(RETAINED_BYTES_MAX)
    }

    pub(crate) fn exhausted(self, own: u64) -> StateExhausted {
        StateExhausted { own, held: self.held(), limit: self.limit }
    }
}

impl fmt::Display for StateExhausted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [own, held, limit] = [self.own, self.held, self.limit].map(super::error::format_mebibytes);
        write!(
            f,
            "queues, topics, deduplication ids and tracked messages take {held} of the {limit} that the \
             setting `memory` gives them, and {own} are yours"
        )
    }
}

#[cfg(test)]
mod tests {
    use bbq_engine::Footprint;

    use super::*;

    const LIMIT: u64 = 1_200_000;

    fn share(standing: u64, tracked: u64) -> StateShare {
        let queues = Footprint { queue: standing, tracked, ..Footprint::default() };
        let settings = BrokerSettings { state_bytes: LIMIT, ..BrokerSettings::default() };
        StateShare::new(&settings, StateMemory { queues, ..StateMemory::default() }, 0)
    }

    #[test]
    fn a_lone_caller_gets_half_and_all_together_leave_a_quarter_to_consumers() {
        let mut standing = share(0, 0).standing_remaining(0);
        assert_eq!((standing, share(standing, 0).standing_remaining(standing)), (LIMIT / 2, 0));
        for _ in 0..100 {
            standing += share(standing, 0).standing_remaining(0);
        }
        assert!((LIMIT / 4 * 3 - 1..=LIMIT / 4 * 3).contains(&standing));
        assert_eq!(share(2 * LIMIT, 0).delivery_free(), LIMIT / 4, "also if the budget has been lowered");
    }

    #[test]
    fn each_kind_of_state_may_use_what_the_other_leaves_free() {
        assert_eq!(share(1000, 0).delivery_free(), LIMIT - 1000);
        assert_eq!(share(1000, LIMIT / 2).standing_free(), LIMIT / 2 - 1000);
        assert!(share(LIMIT / 2, 0).retained_results_limit() <= LIMIT / 4);
    }
}
