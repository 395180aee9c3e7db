//! Shares of something bounded that several owners use.
//!
//! An owner may hold at most as much as is left free. So some is always left for the next owner, and a single one can use
//! half of it.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;

/// How much each owner holds of something bounded.
#[derive(Clone, Debug)]
pub struct FairShare<K> {
    limit: u64,
    /// The amount that each owner is guaranteed, however much others hold.
    minimum: u64,
    held: u64,
    /// Only owners that hold something.
    owners: HashMap<K, u64>,
}

/// Nobody holds anything, and there is no limit.
impl<K> Default for FairShare<K> {
    fn default() -> Self {
        Self { limit: u64::MAX, minimum: 0, held: 0, owners: HashMap::new() }
    }
}

impl<K: Eq + Hash> FairShare<K> {
    /// Nobody holds anything of `limit` yet.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        Self { limit, minimum: 0, held: 0, owners: HashMap::new() }
    }

    /// Each owner may hold `least` whatever others do, also beyond the limit: for owners that are few and known.
    #[must_use]
    pub fn with_minimum(self, least: u64) -> Self {
        Self { minimum: least, ..self }
    }

    /// How much all owners may hold together.
    #[must_use]
    pub fn limit(&self) -> u64 {
        self.limit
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
        let own = self.held_by(owner);
        remaining_share(self.limit, self.held, own).max(self.minimum.saturating_sub(own))
    }

    /// Gives an owner `amount` more if it may have so much; says whether it did.
    pub fn try_acquire(&mut self, owner: K, amount: u64) -> bool {
        let fits = amount <= self.remaining_for(&owner);
        if fits {
            self.add(owner, amount);
        }
        fits
    }

    /// Counts `amount` more for an owner that has it already, whether it may or not.
    pub fn add(&mut self, owner: K, amount: u64) {
        if amount > 0 {
            self.held += amount;
            *self.owners.entry(owner).or_default() += amount;
        }
    }

    /// An owner gives `amount` back.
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

/// How much more an owner that holds `own` may take, if all owners together hold `held` of `limit`.
#[must_use]
pub fn remaining_share(limit: u64, held: u64, own: u64) -> u64 {
    let free = limit.saturating_sub(held);
    // Each unit that it takes makes one less free.
    free.saturating_sub(own).div_ceil(2)
}

/// How much of the `room` of an owner one of its queues may take that holds `own` already: it leaves a sixteenth to the others.
#[must_use]
pub fn remaining_queue_share(room: u64, own: u64) -> u64 {
    room.saturating_mul(15).saturating_sub(own).div_ceil(16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_owner_takes_half_and_the_next_finds_room() {
        let mut shares = FairShare::new(100);
        while shares.try_acquire("greedy", 1) {}
        assert_eq!(shares.held_by("greedy"), 50);
        while shares.try_acquire("second", 1) {}
        assert_eq!(shares.held_by("second"), 25);
        assert!(shares.try_acquire("third", 12), "some is always left");
        assert!(!shares.try_acquire("greedy", 1));
    }

    #[test]
    fn one_queue_takes_nearly_all_that_its_owner_may_and_leaves_room_to_the_next() {
        let (limit, mut queues) = (3200, [0_u64; 3]);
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
        assert_eq!(remaining_queue_share(1, 0), 1, "the last can be had");
    }

    #[test]
    fn one_large_request_takes_no_more_than_many_small_ones() {
        let mut shares = FairShare::new(100);
        assert!(!shares.try_acquire("greedy", 51));
        assert!(shares.try_acquire("greedy", 50));
    }

    #[test]
    fn many_owners_together_keep_nobody_out() {
        let mut shares = FairShare::new(100).with_minimum(2);
        for owner in 0..50 {
            while shares.try_acquire(owner, 1) {}
        }
        assert!(shares.try_acquire(99, 1) && shares.try_acquire(99, 1) && !shares.try_acquire(99, 1));
    }

    #[test]
    fn a_single_place_can_be_had() {
        assert!(FairShare::new(1).try_acquire("one", 1));
    }

    #[test]
    fn what_is_given_back_is_free_and_leaves_nothing_behind() {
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
