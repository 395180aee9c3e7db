//! The division of the share of `memory` for the broker's state. All amounts are in bytes.
//!
//! *Standing* state is what publishers and admins ask for: queues, topics, deduplication ids, resident
//! delayed messages, retained results and tokens. *Delivery* state is what consuming needs: leases, the
//! retries of ordered queues, dead and blocked messages, and tombstones. The records of *pages* stand for the
//! delayed messages on disk. Each kind may use what the others leave free.
//!
//! Invariant: a quarter is kept for delivery state and a twelfth for pages, so consumers and publishers of
//! delayed messages go on however many queues and ids there are.

use std::fmt;

use bbq_engine::StateMemory;
use bbq_types::{RETAINED_BYTES_MAX, remaining_queue_share, remaining_share};

use super::settings::BrokerSettings;
use crate::limits::LargestHoldings;

/// The memory that the broker keeps for a connected consumer.
const CONSUMER_BYTES: u64 = 1024;

/// The use of the share at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateShare {
    limit: u64,
    /// See [`BrokerSettings::tracked_bytes_max`].
    tracked_limit: u64,
    standing: u64,
    /// The part of `standing` that the pager bounds.
    pageable: u64,
    pages: u64,
    /// Tracked and blocked messages: the delivery state that is charged to callers.
    tracked: u64,
    /// The rest of the delivery state.
    lease_owners: u64,
    retained_results: u64,
}

/// A caller has used up its part of the share. All amounts are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateExhausted {
    /// The memory that is charged to the caller.
    pub own: u64,
    /// The memory of all callers together.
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
            standing: memory.total() - tracked - lease_owners - queues.pages
                + consumers as u64 * CONSUMER_BYTES,
            pageable: queues.pageable,
            pages: queues.pages,
            tracked,
            lease_owners,
            retained_results,
        }
    }

    pub(crate) fn held(self) -> u64 {
        self.standing + self.pages + self.tracked + self.lease_owners
    }

    /// The room for standing state and pages together.
    fn publishers_limit(self) -> u64 {
        self.limit.saturating_sub((self.tracked + self.lease_owners).max(self.limit / 4))
    }

    fn standing_limit(self) -> u64 {
        // Resident messages make way for the records of their pages.
        let reserve = (self.limit / 12).saturating_sub(self.pageable);
        self.publishers_limit().saturating_sub(self.pages.max(reserve))
    }

    /// How much more standing state all callers together may add.
    pub(crate) fn standing_free(self) -> u64 {
        self.standing_limit().saturating_sub(self.standing)
    }

    /// How much more standing state a caller that holds `own` may add. It may hold three times as much as
    /// stays free. As with every fair share, a lone caller thus gets half of the whole.
    pub(crate) fn standing_remaining(self, own: u64) -> u64 {
        self.standing_free().saturating_mul(3).saturating_sub(own) / 4
    }

    /// The share after `bytes` of standing state are added.
    pub(crate) fn with_standing(self, bytes: u64) -> Self {
        Self { standing: self.standing + bytes, ..self }
    }

    fn pages_limit(self) -> u64 {
        self.publishers_limit().saturating_sub(self.standing).max(self.limit / 12)
    }

    /// How many more bytes of page records a caller may add whose queues have `own`. By the same rule as
    /// [`Self::standing_remaining`].
    pub(crate) fn pages_remaining(self, own: u64) -> u64 {
        self.pages_limit().saturating_sub(self.pages).saturating_mul(3).saturating_sub(own) / 4
    }

    /// The share after `bytes` of page records are added.
    pub(crate) fn with_pages(self, bytes: u64) -> Self {
        Self { pages: self.pages + bytes, ..self }
    }

    /// Whether queues with a `delay` may record more publishes. They may use the room that is kept for pages.
    pub(crate) fn has_room_for_delayed_runs(self) -> bool {
        self.standing - self.pageable + self.pages < self.limit - self.limit / 4
    }

    fn tracked_limit(self) -> u64 {
        let delivery_limit = self.limit.saturating_sub(self.standing + self.pages).max(self.limit / 4);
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

    /// Like [`Self::exhausted`], but all amounts are those of page records.
    pub(crate) fn pages_exhausted(self, own: u64) -> StateExhausted {
        StateExhausted { own, held: self.pages, limit: self.pages_limit() }
    }

    /// How near the callers that hold most are to being refused, from 0 to 1.
    #[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
    pub(crate) fn used_ratio(self, LargestHoldings { standing, pages, tracked }: LargestHoldings) -> f64 {
        // The refusal comes soonest if the caller holds everything in one queue.
        let ratio = |own: u64, remaining: u64| {
            own as f64 / own.saturating_add(remaining_queue_share(remaining, own)).max(1) as f64
        };
        ratio(standing, self.standing_remaining(standing))
            .max(ratio(pages, self.pages_remaining(pages)))
            .max(ratio(tracked, remaining_share(self.tracked_limit(), self.tracked, tracked)))
            .max((self.held() as f64 / self.limit.max(1) as f64).min(1.0))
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
    fn a_lone_caller_gets_half_and_all_together_leave_room_for_consumers_and_pages() {
        let mut standing = share(0, 0).standing_remaining(0);
        assert_eq!((standing, share(standing, 0).standing_remaining(standing)), (LIMIT / 2, 0));
        for _ in 0..100 {
            standing += share(standing, 0).standing_remaining(0);
        }
        assert!((LIMIT / 3 * 2 - 1..=LIMIT / 3 * 2).contains(&standing));
        assert!(share(standing, 0).has_room_for_delayed_runs());
        assert_eq!(share(2 * LIMIT, 0).pages_remaining(0), LIMIT / 16);
        assert_eq!(share(2 * LIMIT, 0).delivery_free(), LIMIT / 4, "also if the budget has been lowered");
    }

    #[test]
    fn the_used_ratio_is_one_when_a_caller_has_no_room_left() {
        let none = LargestHoldings::default();
        let standing = |own| share(own, 0).used_ratio(LargestHoldings { standing: own, ..none });
        assert!(standing(0) <= 0.0 && (0.5..0.6).contains(&standing(LIMIT / 4)));
        assert!(standing(LIMIT / 2 / 16 * 15) >= 1.0);
        assert!(share(0, LIMIT / 2).used_ratio(LargestHoldings { tracked: LIMIT / 2, ..none }) >= 1.0);
        let pages = share(0, 0).pages_remaining(0);
        assert!(share(0, 0).with_pages(pages).used_ratio(LargestHoldings { pages, ..none }) >= 1.0);
    }

    #[test]
    fn each_kind_of_state_may_use_what_the_other_leaves_free() {
        assert_eq!(share(1000, 0).delivery_free(), LIMIT - 1000);
        assert_eq!(share(1000, LIMIT / 2).standing_free(), LIMIT / 2 - LIMIT / 12 - 1000);
        assert_eq!(share(0, 0).pages_remaining(0), LIMIT / 16 * 9);
        assert!(share(LIMIT / 2, 0).retained_results_limit() <= LIMIT / 4);
    }
}
