//! Sharing a limited resource: the fair-share rule, and the quotas that operators configure.
//!
//! Usage is charged to an *owner*, usually a caller. An owner may take more only while its total stays at or
//! below the amount that is left free afterwards. A single owner can therefore use half of the limit, a
//! second owner a quarter, and so on. The rule needs no configuration per owner.

use std::borrow::Borrow;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

use serde::{Deserialize, Serialize};

/// Accounts for a limited resource per owner `K` and enforces the fair-share rule.
#[derive(Clone, Debug)]
pub struct FairShare<K> {
    limit: u64,
    /// The amount that each owner is guaranteed, however much others hold.
    minimum: u64,
    held: u64,
    /// The amount that each owner holds. Owners that hold nothing have no entry.
    owners: HashMap<K, u64>,
}

/// The default has no limit, and only counts usage.
impl<K> Default for FairShare<K> {
    fn default() -> Self {
        Self { limit: u64::MAX, minimum: 0, held: 0, owners: HashMap::new() }
    }
}

impl<K: Eq + Hash> FairShare<K> {
    /// Shares `limit` units, all initially free.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        Self { limit, minimum: 0, held: 0, owners: HashMap::new() }
    }

    /// Guarantees each owner `minimum`, even beyond the limit. Only safe if the set of owners is bounded.
    #[must_use]
    pub fn with_minimum(self, minimum: u64) -> Self {
        Self { minimum, ..self }
    }

    /// How much all owners may hold together.
    #[must_use]
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Changes the limit. Owners keep their current usage, even above the new limit.
    pub fn set_limit(&mut self, limit: u64) {
        self.limit = limit;
    }

    /// How much all owners hold together.
    #[must_use]
    pub fn held(&self) -> u64 {
        self.held
    }

    /// How much an owner holds.
    #[must_use]
    pub fn held_by<Q: Eq + Hash + ?Sized>(&self, owner: &Q) -> u64
    where
        K: Borrow<Q>,
    {
        self.owners.get(owner).copied().unwrap_or(0)
    }

    /// The owners that hold something, each with its amount.
    pub fn owners(&self) -> impl Iterator<Item = (&K, u64)> {
        self.owners.iter().map(|(owner, &held)| (owner, held))
    }

    /// How much more an owner may take.
    #[must_use]
    pub fn remaining_for<Q: Eq + Hash + ?Sized>(&self, owner: &Q) -> u64
    where
        K: Borrow<Q>,
    {
        let held_by_owner = self.held_by(owner);
        remaining_share(self.limit, self.held, held_by_owner).max(self.minimum.saturating_sub(held_by_owner))
    }

    /// Charges `amount` to `owner` if it fits in the owner's share, and returns whether it did.
    pub fn try_acquire(&mut self, owner: K, amount: u64) -> bool {
        let fits = amount <= self.remaining_for(&owner);
        if fits {
            self.add(owner, amount);
        }
        fits
    }

    /// Charges `amount` to `owner` without checking the limit.
    pub fn add(&mut self, owner: K, amount: u64) {
        if amount > 0 {
            self.held += amount;
            *self.owners.entry(owner).or_default() += amount;
        }
    }

    /// Releases `amount`, or all that `owner` holds if that is less.
    pub fn release<Q: Eq + Hash + ?Sized>(&mut self, owner: &Q, amount: u64)
    where
        K: Borrow<Q>,
    {
        let Some(held) = self.owners.get_mut(owner) else { return };
        let amount = amount.min(*held);
        *held -= amount;
        self.held -= amount;
        if *held == 0 {
            self.owners.remove(owner);
        }
    }
}

/// How much more of `limit` an owner may take. `held_by_all` includes `held_by_owner`.
#[must_use]
pub fn remaining_share(limit: u64, held_by_all: u64, held_by_owner: u64) -> u64 {
    let free = limit.saturating_sub(held_by_all);
    // Each unit taken raises the owner's amount by one and lowers `free` by one, so the gap between the two
    // shrinks by two.
    free.saturating_sub(held_by_owner).div_ceil(2)
}

/// How much more one queue may take. It may hold at most 15/16 of `remaining + held_by_queue`, which leaves
/// some of the owner's share for its other queues.
#[must_use]
pub fn remaining_queue_share(remaining: u64, held_by_queue: u64) -> u64 {
    remaining.saturating_mul(15).saturating_sub(held_by_queue).div_ceil(16)
}

/// The configuration key of the default quota, which applies to every namespace or caller that has no quota
/// of its own.
pub const DEFAULT_QUOTA_KEY: &str = "*";

/// The quotas by namespace, the part of a queue name before `/`.
pub type NamespaceQuotas = BTreeMap<String, NamespaceQuota>;
/// The quotas by token name.
pub type TokenQuotas = BTreeMap<String, TokenQuota>;

/// An operator's limits on all queues of a namespace together. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NamespaceQuota {
    /// The maximum number of queues, including dead-letter queues.
    pub queues: Option<u64>,
    /// The maximum number of messages, in any state.
    pub messages: Option<u64>,
    /// The maximum total size of the messages, counted like a queue's `max_bytes`.
    pub bytes: Option<u64>,
}

/// An operator's limits on the concurrent calls of one caller, identified by token name. `None` means no
/// limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TokenQuota {
    /// The maximum number of concurrent calls other than streams.
    pub calls: Option<u64>,
    /// The maximum number of concurrent subscriptions, long polls and other long-lived calls.
    pub streams: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_owner_gets_half_and_the_next_a_quarter() {
        let mut shares = FairShare::new(100);
        while shares.try_acquire("greedy", 1) {}
        assert_eq!(shares.held_by("greedy"), 50);
        while shares.try_acquire("second", 1) {}
        assert_eq!(shares.held_by("second"), 25);
        assert!(shares.try_acquire("third", 12), "some is always left");
        assert!(!shares.try_acquire("greedy", 1));
    }

    #[test]
    fn one_queue_leaves_a_sixteenth_of_its_owners_share() {
        let limit = 3200;
        let mut queues = [0_u64; 3];
        for queue in 0..3 {
            while remaining_queue_share(
                remaining_share(limit, queues.iter().sum(), queues.iter().sum()),
                queues[queue],
            ) > 0
            {
                queues[queue] += 1;
            }
        }
        assert_eq!(queues, [1500, 94, 6]);
        assert_eq!(remaining_queue_share(1, 0), 1, "the last unit is available");
    }

    #[test]
    fn one_large_request_takes_no_more_than_many_small_ones() {
        let mut shares = FairShare::new(100);
        assert!(!shares.try_acquire("greedy", 51));
        assert!(shares.try_acquire("greedy", 50));
    }

    #[test]
    fn the_minimum_is_available_when_the_limit_is_exhausted() {
        let mut shares = FairShare::new(100).with_minimum(2);
        for owner in 0..50 {
            while shares.try_acquire(owner, 1) {}
        }
        assert!(shares.try_acquire(99, 1) && shares.try_acquire(99, 1) && !shares.try_acquire(99, 1));
    }

    #[test]
    fn a_limit_of_one_can_be_acquired() {
        assert!(FairShare::new(1).try_acquire("one", 1));
    }

    #[test]
    fn releasing_everything_removes_the_owner() {
        let mut shares = FairShare::new(10);
        assert!(shares.try_acquire("a", 5));
        shares.release("a", 9);
        assert_eq!((shares.held(), shares.owners.len()), (0, 0));
    }

    #[test]
    fn an_owner_over_its_share_gets_nothing_more() {
        let mut shares = FairShare::new(10);
        shares.add("a", 20);
        assert_eq!((shares.remaining_for("a"), shares.remaining_for("b")), (0, 0));
    }
}
