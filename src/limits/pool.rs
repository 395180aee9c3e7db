//! Something bounded that several owners take from at the same time, each at most its share.
//!
//! Always true: what a [`Share`] holds is free again when it is dropped.

use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bbq_types::Shares;

/// Something bounded. Clones are the same one.
#[derive(Clone, Debug)]
pub struct Pool<K>(Arc<Mutex<Shares<K>>>);

/// An owner's share of a pool.
#[derive(Debug)]
pub struct Share<K: Eq + Hash> {
    pool: Pool<K>,
    owner: K,
    amount: u64,
}

/// An owner gets no more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoRoom {
    /// How much it holds.
    pub held: u64,
    /// How much all owners may hold together.
    pub limit: u64,
}

impl<K: Eq + Hash> Pool<K> {
    /// Owners take from this.
    #[must_use]
    pub fn new(shares: Shares<K>) -> Self {
        Self(Arc::new(Mutex::new(shares)))
    }

    fn lock(&self) -> MutexGuard<'_, Shares<K>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Eq + Hash + Clone> Pool<K> {
    /// Creates an empty share for an owner.
    #[must_use]
    pub fn share(&self, owner: K) -> Share<K> {
        Share { pool: self.clone(), owner, amount: 0 }
    }

    /// Gives an owner `amount` more, if that is within its share.
    ///
    /// # Errors
    /// If it is not.
    pub fn take(&self, owner: &K, amount: u64) -> Result<Share<K>, NoRoom> {
        let mut share = self.share(owner.clone());
        share.grow(amount).map(|()| share)
    }

    /// Gives an owner one more, unless it has `most`. Other owners don't count.
    #[must_use]
    pub fn take_one_of(&self, owner: &K, most: u64) -> Option<Share<K>> {
        let mut shares = self.lock();
        (shares.held_by(owner) < most).then(|| {
            shares.add(owner.clone(), 1);
            Share { pool: self.clone(), owner: owner.clone(), amount: 1 }
        })
    }
}

impl<K: Eq + Hash + Clone> Share<K> {
    /// Takes `amount` more, if that is within the owner's share.
    ///
    /// # Errors
    /// If it is not; what was held before is held on.
    pub fn grow(&mut self, amount: u64) -> Result<(), NoRoom> {
        let mut shares = self.pool.lock();
        if !shares.take(self.owner.clone(), amount) {
            return Err(NoRoom { held: shares.held_by(&self.owner), limit: shares.limit() });
        }
        drop(shares);
        self.amount += amount;
        Ok(())
    }
}

impl<K: Eq + Hash> Share<K> {
    #[must_use]
    pub fn owner(&self) -> &K {
        &self.owner
    }
}

impl<K: Eq + Hash> Drop for Share<K> {
    fn drop(&mut self) {
        if self.amount > 0 {
            self.pool.lock().give_back(&self.owner, self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_free_again_when_it_is_dropped() {
        let pool = Pool::new(Shares::new(10));
        let mut share = pool.take(&"a", 3).unwrap();
        share.grow(2).unwrap();
        assert_eq!(share.grow(1), Err(NoRoom { held: 5, limit: 10 }));
        assert_eq!(pool.take(&"a", 1).unwrap_err(), NoRoom { held: 5, limit: 10 });
        let other = pool.take(&"b", 2).unwrap();
        drop(share);
        assert_eq!(pool.lock().held(), 2);
        drop(other);
        assert_eq!(pool.lock().held(), 0);
    }
}
