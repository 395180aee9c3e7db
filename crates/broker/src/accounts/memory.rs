//! The division of the memory for state into pools, and of each pool between namespaces. Amounts are in bytes.
//!
//! Each [`Pool`] has a *reserve* that no other pool may use. Beyond its reserve, a pool may use what is
//! neither used by nor reserved for the others. Messages that can be paged out belong to no pool, because the
//! pager bounds them.
//!
//! Invariant: a pool's limit is never below its reserve, even if others have exceeded theirs. They can,
//! because a nack is never refused, and because a server may restart with less memory.

use std::ops::{Index, IndexMut};

use bbq_engine::{BLOCKED_BYTES, Footprint, StateMemory};
use bbq_types::RETAINED_BYTES_MAX;

use crate::settings::BrokerSettings;

/// The memory that the broker keeps for a connected consumer.
const CONSUMER_BYTES: u64 = 1024;

/// The largest reserve for the look-ahead. One queue may use 3/4 * 15/16 of it, for 100,000 blocked messages.
const LOOK_AHEAD_RESERVE_MAX: u64 = (100_000 * BLOCKED_BYTES * 64).div_ceil(45);

/// A kind of state with a limit of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    /// Leased messages, and the streams and calls that hold them.
    Leases,
    /// Blocked messages, the waiting retries of ordered queues, and the rates of fairness keys.
    LookAhead,
    /// The records of pages, and of the publishes that a queue's `delay` holds back.
    Pages,
    Tombstones,
    /// Queues, topics, schedules, tokens, retained results and connected consumers.
    Stored,
}

impl Pool {
    pub(super) const ALL: [Self; 5] =
        [Self::Leases, Self::LookAhead, Self::Pages, Self::Tombstones, Self::Stored];

    /// The pool's reserve, if all state may take `total`.
    fn reserve(self, total: u64) -> u64 {
        match self {
            Self::Leases => total / 6,
            Self::LookAhead => (total / 10 * 3).min(LOOK_AHEAD_RESERVE_MAX),
            Self::Pages => total / 16,
            Self::Tombstones => total / 64,
            Self::Stored => 0,
        }
    }

    /// A description of the pool's contents, for error messages.
    pub(super) fn contents(self) -> &'static str {
        match self {
            Self::Leases => "leased messages",
            Self::LookAhead => "blocked messages and the retries of ordered queues",
            Self::Pages => "the index of the waiting messages on disk",
            Self::Tombstones => "the records of deleted messages",
            Self::Stored => "queues, topics and schedules",
        }
    }
}

/// An amount for each pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PoolBytes([u64; Pool::ALL.len()]);

impl PoolBytes {
    pub(super) fn from_fn(bytes: impl Fn(Pool) -> u64) -> Self {
        Self(Pool::ALL.map(bytes))
    }
}

impl From<Footprint> for PoolBytes {
    fn from(footprint: Footprint) -> Self {
        Self::from_fn(|pool| match pool {
            Pool::Leases => footprint.leased,
            Pool::LookAhead => footprint.look_ahead,
            Pool::Pages => footprint.pages + footprint.delayed_runs,
            Pool::Tombstones => footprint.tombstones,
            Pool::Stored => footprint.queue,
        })
    }
}

impl Index<Pool> for PoolBytes {
    type Output = u64;

    fn index(&self, pool: Pool) -> &u64 {
        &self.0[pool as usize]
    }
}

impl IndexMut<Pool> for PoolBytes {
    fn index_mut(&mut self, pool: Pool) -> &mut u64 {
        &mut self.0[pool as usize]
    }
}

/// The use of all pools by all namespaces.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pools {
    total: u64,
    /// See [`BrokerSettings::tracked_bytes_max`].
    tracked_bytes_max: u64,
    used: PoolBytes,
    /// The part of [`Pool::Leases`] that belongs to no queue.
    lease_owners: u64,
    /// The part of [`Pool::Stored`] that can be evicted.
    retained_results: u64,
}

impl Pools {
    pub(super) fn new(settings: &BrokerSettings) -> Self {
        Self {
            total: settings.state_bytes,
            tracked_bytes_max: settings.tracked_bytes_max,
            used: PoolBytes::default(),
            lease_owners: 0,
            retained_results: 0,
        }
    }

    pub(super) fn set_use(&mut self, memory: StateMemory, consumers: usize) {
        let StateMemory { queues, topics, retained_results, opaque_rows, lease_owners } = memory;
        self.used = queues.into();
        self.used[Pool::Leases] += lease_owners;
        self.used[Pool::Stored] +=
            topics + retained_results + opaque_rows + consumers as u64 * CONSUMER_BYTES;
        self.lease_owners = lease_owners;
        self.retained_results = retained_results;
    }

    fn limit(&self, pool: Pool) -> u64 {
        let others = Pool::ALL.into_iter().filter(|&other| other != pool);
        let taken = others.map(|other| self.used[other].max(other.reserve(self.total))).sum();
        let limit = self.total.saturating_sub(taken).max(pool.reserve(self.total));
        match pool {
            Pool::Leases => limit.min(self.tracked_bytes_max.saturating_add(self.lease_owners)),
            Pool::LookAhead | Pool::Tombstones => limit.min(self.tracked_bytes_max),
            Pool::Pages | Pool::Stored => limit,
        }
    }

    /// How much more of `pool` all namespaces together may use.
    pub(super) fn free(&self, pool: Pool) -> u64 {
        self.limit(pool).saturating_sub(self.used[pool])
    }

    /// How much more of `pool` a namespace may use that holds `own`. It may hold three times as much as stays
    /// free, so a lone namespace gets three quarters.
    pub(super) fn remaining(&self, pool: Pool, own: u64) -> u64 {
        self.free(pool).saturating_mul(3).saturating_sub(own) / 4
    }

    /// The memory for retained results, which give way to other state because they can be evicted. It changes
    /// in coarse steps, because each change is logged.
    pub(super) fn retained_results_limit(&self) -> u64 {
        let step = (self.total / 16).max(1);
        let room = self.limit(Pool::Stored).saturating_sub(self.used[Pool::Stored] - self.retained_results);
        (room - room % step).max(step).min(RETAINED_BYTES_MAX)
    }
}

/// The memory that a namespace gets which has the server to itself. `docs/reference/limits.md` is generated from it.
#[derive(Clone, Copy, Debug)]
pub struct LoneNamespace(Pools);

impl LoneNamespace {
    #[must_use]
    pub fn new(settings: &BrokerSettings) -> Self {
        Self(Pools::new(settings))
    }

    /// Its share of `pool` while the other pools are empty.
    #[must_use]
    pub fn share(&self, pool: Pool) -> u64 {
        self.0.remaining(pool, 0)
    }

    /// Its share of `pool` while the other pools are full.
    #[must_use]
    pub fn reserved_share(&self, pool: Pool) -> u64 {
        let used = PoolBytes::from_fn(|other| if other == pool { 0 } else { self.0.total });
        Pools { used, ..self.0 }.remaining(pool, 0)
    }

    /// The memory for the retained results of all callers.
    #[must_use]
    pub fn retained_results_limit(&self) -> u64 {
        self.0.retained_results_limit()
    }
}

#[cfg(test)]
mod tests {
    use bbq_types::{MemoryBudget, remaining_queue_share};

    use super::*;

    fn pools(mebibytes: u64) -> Pools {
        let mut settings = BrokerSettings::default();
        settings.fit(MemoryBudget::new(mebibytes << 20));
        Pools::new(&settings)
    }

    #[test]
    fn a_pool_keeps_its_reserve_whatever_the_others_use() {
        for pool in Pool::ALL {
            let mut pools = pools(256);
            pools.used = PoolBytes::from_fn(|other| if other == pool { 0 } else { pools.total });
            assert_eq!(pools.free(pool), pool.reserve(pools.total), "{pool:?}");
        }
    }

    #[test]
    fn pools_that_are_filled_one_after_the_other_stay_within_the_total() {
        for first in 0..Pool::ALL.len() {
            let mut pools = pools(256);
            for pool in Pool::ALL.into_iter().cycle().skip(first).take(Pool::ALL.len()) {
                pools.used[pool] += pools.free(pool);
            }
            assert_eq!(pools.used.0.iter().sum::<u64>(), pools.total);
        }
    }

    /// `docs/reference/limits.md` follows the code. This test keeps its figures from falling unnoticed.
    #[test]
    fn one_queue_can_block_the_documented_number_of_messages() {
        for (mebibytes, alone, at_least) in
            [(128, 83_000, 33_000), (256, 194_000, 77_000), (1024, 860_000, 100_000)]
        {
            let mut pools = pools(mebibytes);
            let blocked =
                |pools: Pools| remaining_queue_share(pools.remaining(Pool::LookAhead, 0), 0) / BLOCKED_BYTES;
            assert!(blocked(pools) >= alone, "{}", blocked(pools));
            pools.used[Pool::Stored] = pools.total;
            assert!(blocked(pools) >= at_least, "{}", blocked(pools));
        }
    }
}
