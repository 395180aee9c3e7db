//! The server's memory budget, and how it is divided.
//!
//! Every buffer, window, cache and counted thing takes its size from one of the shares of a [`MemoryBudget`].
//!
//! Invariant: the process's fixed cost and all shares add up to less than the budget. The rest is left for
//! the allocator's fragmentation and for the kernel's buffers.

const MIB: u64 = 1 << 20;

/// The memory that the process needs whatever its load: code, thread stacks and the runtime.
const FIXED_BYTES: u64 = 32 * MIB;

/// The percentage of the divisible memory that goes to [`MemoryBudget::state`].
const STATE_PERCENT: u64 = 20;

/// Lowers `limit` to `most`, but not below 1.
pub fn cap<T: Copy + Ord + TryFrom<u64>>(limit: &mut T, most: u64) {
    if let Ok(most) = T::try_from(most.max(1)) {
        *limit = most.min(*limit);
    }
}

/// The memory that a server may use. All amounts are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemoryBudget(u64);

impl MemoryBudget {
    /// The smallest budget, in which a message of the default maximum size can still pass every stage.
    pub const MIN: Self = Self(128 * MIB);

    /// A budget of `bytes`, or [`Self::MIN`] if that is more.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        Self(bytes).max(Self::MIN)
    }

    /// The smallest budget, in whole MiB, whose [`Self::state`] is at least `bytes`.
    #[must_use]
    pub fn for_state(bytes: u64) -> Self {
        let total = bytes.div_ceil(STATE_PERCENT).saturating_mul(100).saturating_add(FIXED_BYTES);
        Self::new(total.div_ceil(MIB).saturating_mul(MIB))
    }

    #[must_use]
    pub fn total(self) -> u64 {
        self.0
    }

    /// For connections and calls, with their flow-control windows and send buffers.
    #[must_use]
    pub fn connections(self) -> u64 {
        self.share(12)
    }

    /// For requests, from their first byte until their log entry is committed.
    #[must_use]
    pub fn requests(self) -> u64 {
        self.share(20)
    }

    /// For the changes that no checkpoint has saved yet.
    #[must_use]
    pub fn memtable(self) -> u64 {
        self.share(14)
    }

    /// For sled, and for the buffers of the journal, checkpoints, backups and the scrub.
    #[must_use]
    pub fn store(self) -> u64 {
        self.share(14)
    }

    /// For the log entries that await their commit, the Raft log's cache, the messages between nodes, and snapshots.
    #[must_use]
    pub fn replication(self) -> u64 {
        self.share(6)
    }

    /// For messages on their way to consumers: read ahead, or leased and not sent yet.
    #[must_use]
    pub fn deliveries(self) -> u64 {
        self.share(8)
    }

    /// For what the broker keeps for each queue, binding and tracked message.
    #[must_use]
    pub fn state(self) -> u64 {
        self.share(STATE_PERCENT)
    }

    fn share(self, percent: u64) -> u64 {
        (self.0 - FIXED_BYTES) / 100 * percent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_fit_into_the_budget() {
        for bytes in [0, 256 * MIB, 2048 * MIB, u64::MAX] {
            let budget = MemoryBudget::new(bytes);
            let shares = [
                budget.connections(),
                budget.requests(),
                budget.memtable(),
                budget.store(),
                budget.replication(),
                budget.deliveries(),
                budget.state(),
            ];
            assert!(FIXED_BYTES + shares.iter().sum::<u64>() < budget.total());
        }
    }

    #[test]
    fn the_budget_for_a_state_holds_it_and_one_mib_less_does_not() {
        let state = 100 * MIB + 1;
        let budget = MemoryBudget::for_state(state);
        assert!(budget.state() >= state);
        assert!(MemoryBudget::new(budget.total() - MIB).state() < state);
    }
}
