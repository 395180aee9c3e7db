//! A semaphore that keeps a fair share of its permits for each *owner*, the caller that a permit is charged
//! to. See [`FairShare`] for the rule.
//!
//! Invariants:
//! - Dropping a [`Permit`] releases everything it holds.
//! - A waiter queues behind earlier waiters of the same owner, never behind other owners. Waiting is
//!   therefore backpressure on that owner alone.

use std::collections::VecDeque;
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bbq_types::FairShare;
use tokio::sync::oneshot;

/// A semaphore that keeps a fair share for each owner `K`. Clones share the permits.
#[derive(Clone, Debug)]
pub struct FairSemaphore<K: Eq + Hash + Clone>(Arc<Mutex<State<K>>>);

/// An amount that one owner has acquired from a [`FairSemaphore`]. Released on drop.
#[derive(Debug)]
pub struct Permit<K: Eq + Hash + Clone> {
    semaphore: FairSemaphore<K>,
    owner: K,
    amount: u64,
}

/// The owner has used up its fair share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShareExhausted {
    /// The amount that this owner holds.
    pub held: u64,
    /// The limit for all owners together.
    pub limit: u64,
}

/// The semaphore or queue was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Closed;

#[derive(Debug)]
struct State<K: Eq + Hash + Clone> {
    shares: FairShare<K>,
    /// One FIFO queue per waiting owner. The owners are served round-robin.
    waiters: VecDeque<(K, VecDeque<Waiter<K>>)>,
    closed: bool,
}

#[derive(Debug)]
struct Waiter<K: Eq + Hash + Clone> {
    amount: u64,
    sender: oneshot::Sender<Permit<K>>,
}

impl<K: Eq + Hash + Clone> FairSemaphore<K> {
    /// Creates a semaphore with the limit and the per-owner minimum of `shares`.
    #[must_use]
    pub fn new(shares: FairShare<K>) -> Self {
        Self(Arc::new(Mutex::new(State { shares, waiters: VecDeque::new(), closed: false })))
    }

    /// Returns a permit that holds nothing yet, for use with [`Permit::grow`].
    #[must_use]
    pub fn empty_permit(&self, owner: K) -> Permit<K> {
        self.new_permit(owner, 0)
    }

    /// Acquires `amount` for `owner` without waiting.
    ///
    /// # Errors
    /// If that would exceed the owner's fair share.
    pub fn try_acquire(&self, owner: &K, amount: u64) -> Result<Permit<K>, ShareExhausted> {
        let mut permit = self.empty_permit(owner.clone());
        permit.grow(amount).map(|()| permit)
    }

    /// Acquires one permit unless `owner` already holds `cap`. The fair share does not apply.
    #[must_use]
    pub fn try_acquire_capped(&self, owner: &K, cap: u64) -> Option<Permit<K>> {
        let mut state = self.lock();
        (state.shares.held_by(owner) < cap).then(|| {
            state.shares.add(owner.clone(), 1);
            self.new_permit(owner.clone(), 1)
        })
    }

    /// Acquires `amount` if [`Self::acquire`] would not have to wait for it.
    pub fn try_acquire_in_turn(&self, owner: &K, amount: u64) -> Option<Permit<K>> {
        let mut state = self.lock();
        if state.waiters_index(owner).is_some() || !state.try_charge(owner, amount) {
            return None;
        }
        Some(self.new_permit(owner.clone(), amount))
    }

    /// The amount that `owner` holds, and the limit.
    pub fn usage(&self, owner: &K) -> ShareExhausted {
        let shares = &self.lock().shares;
        ShareExhausted { held: shares.held_by(owner), limit: shares.limit() }
    }

    /// Waits until `owner` may have `amount`, which is clamped to the limit. Cancel safe.
    pub async fn acquire(&self, owner: &K, amount: u64) -> Result<Permit<K>, Closed> {
        let receiver = {
            let mut state = self.lock();
            if state.closed {
                return Err(Closed);
            }
            let amount = amount.min(state.shares.limit());
            let index = state.waiters_index(owner);
            if index.is_none() && state.try_charge(owner, amount) {
                return Ok(self.new_permit(owner.clone(), amount));
            }
            let (sender, receiver) = oneshot::channel();
            let waiter = Waiter { amount, sender };
            match index {
                Some(index) => state.waiters[index].1.push_back(waiter),
                None => state.waiters.push_back((owner.clone(), [waiter].into())),
            }
            receiver
        };
        receiver.await.map_err(|_| Closed)
    }

    /// Makes all pending and future calls of [`Self::acquire`] fail.
    pub fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        state.waiters.clear();
    }

    fn new_permit(&self, owner: K, amount: u64) -> Permit<K> {
        Permit { semaphore: self.clone(), owner, amount }
    }

    fn lock(&self) -> MutexGuard<'_, State<K>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Eq + Hash + Clone> State<K> {
    /// The index of `owner`'s queue of waiters. A queue that has only cancelled waiters is removed.
    fn waiters_index(&mut self, owner: &K) -> Option<usize> {
        let index = self.waiters.iter().position(|(other, _)| other == owner)?;
        let queue = &mut self.waiters[index].1;
        while queue.pop_front_if(|waiter| waiter.sender.is_closed()).is_some() {}
        if queue.is_empty() {
            self.waiters.remove(index);
            return None;
        }
        Some(index)
    }

    /// Charges `amount` to `owner` if it fits. An owner that holds nothing may take all that is free. Without
    /// that exception, a request for more than half the limit would wait forever.
    fn try_charge(&mut self, owner: &K, amount: u64) -> bool {
        let free = self.shares.limit().saturating_sub(self.shares.held());
        if self.shares.held_by(owner) == 0 && amount <= free {
            self.shares.add(owner.clone(), amount);
            return true;
        }
        self.shares.try_acquire(owner.clone(), amount)
    }

    /// Admits the first waiter that fits, trying each owner once. Discards cancelled waiters.
    fn admit_next_waiter(&mut self) -> Option<(K, Waiter<K>)> {
        for _ in 0..self.waiters.len() {
            let (owner, mut queue) = self.waiters.pop_front()?;
            while queue.pop_front_if(|waiter| waiter.sender.is_closed()).is_some() {}
            let admitted = queue.pop_front_if(|waiter| self.try_charge(&owner, waiter.amount));
            if !queue.is_empty() {
                self.waiters.push_back((owner.clone(), queue));
            }
            if let Some(waiter) = admitted {
                return Some((owner, waiter));
            }
        }
        None
    }
}

impl<K: Eq + Hash + Clone> Permit<K> {
    /// Acquires `amount` more without waiting.
    ///
    /// # Errors
    /// If that would exceed the owner's fair share. The permit keeps what it had.
    pub fn grow(&mut self, amount: u64) -> Result<(), ShareExhausted> {
        let shares = &mut self.semaphore.lock().shares;
        if !shares.try_acquire(self.owner.clone(), amount) {
            return Err(ShareExhausted { held: shares.held_by(&self.owner), limit: shares.limit() });
        }
        self.amount += amount;
        Ok(())
    }

    /// Releases what the permit holds beyond `amount`.
    pub fn shrink_to(&mut self, amount: u64) {
        let surplus = self.amount.saturating_sub(amount);
        self.amount -= surplus;
        drop(self.semaphore.new_permit(self.owner.clone(), surplus));
    }

    #[must_use]
    pub fn owner(&self) -> &K {
        &self.owner
    }
}

impl<K: Eq + Hash + Clone> Drop for Permit<K> {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }
        let mut state = self.semaphore.lock();
        state.shares.release(&self.owner, self.amount);
        while let Some((owner, Waiter { amount, sender })) = state.admit_next_waiter() {
            // Unlock before sending: if the waiter was cancelled just now, the new permit is dropped here,
            // and dropping it takes the lock.
            drop(state);
            let _ = sender.send(self.semaphore.new_permit(owner, amount));
            state = self.semaphore.lock();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn semaphore(limit: u64) -> FairSemaphore<&'static str> {
        FairSemaphore::new(FairShare::new(limit))
    }

    #[test]
    fn dropping_a_permit_releases_it() {
        let semaphore = semaphore(10);
        let mut permit = semaphore.try_acquire(&"a", 3).unwrap();
        permit.grow(2).unwrap();
        assert_eq!(permit.grow(1), Err(ShareExhausted { held: 5, limit: 10 }));
        assert_eq!(semaphore.try_acquire(&"a", 1).unwrap_err(), ShareExhausted { held: 5, limit: 10 });
        let other = semaphore.try_acquire(&"b", 2).unwrap();
        drop(permit);
        assert_eq!(semaphore.lock().shares.held(), 2);
        drop(other);
        assert_eq!(semaphore.lock().shares.held(), 0);
    }

    #[tokio::test]
    async fn a_greedy_owner_does_not_make_others_wait() {
        let semaphore = semaphore(100);
        let mut held = Vec::new();
        while let Some(permit) = semaphore.acquire(&"greedy", 10).now_or_never() {
            held.push(permit.unwrap());
        }
        assert_eq!(held.len(), 5);
        let modest = semaphore.acquire(&"modest", 50).now_or_never().expect("half is still free").unwrap();
        let mut next = Box::pin(semaphore.acquire(&"greedy", 10));
        assert!((&mut next).now_or_never().is_none());
        drop(modest);
        held.clear();
        assert!(next.await.is_ok(), "the waiter is admitted once permits are released");
        assert_eq!(semaphore.lock().shares.held(), 0, "permits leaked");
    }

    #[tokio::test]
    async fn a_cancelled_waiter_holds_no_permits() {
        let semaphore = semaphore(2);
        let held = semaphore.acquire(&"a", 2).await.unwrap();
        assert!(semaphore.acquire(&"b", 1).now_or_never().is_none());
        let mut last = Box::pin(semaphore.acquire(&"a", 1));
        assert!((&mut last).now_or_never().is_none());
        drop(held);
        assert!(last.await.is_ok());
        assert_eq!(semaphore.lock().shares.held(), 0);
    }

    #[tokio::test]
    async fn closing_fails_pending_and_later_acquires() {
        let semaphore = semaphore(1);
        let held = semaphore.acquire(&"a", 1).await.unwrap();
        let mut pending = Box::pin(semaphore.acquire(&"b", 1));
        assert!((&mut pending).now_or_never().is_none());
        semaphore.close();
        assert!(pending.await.is_err() && semaphore.acquire(&"a", 1).await.is_err());
        drop(held);
    }
}
