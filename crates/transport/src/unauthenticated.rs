//! Limits on connections that have not made an authenticated call yet.
//!
//! Anybody can open one, so a listener keeps only a few ([`UnauthenticatedSlots`]), reads them slowly and in
//! small pieces (`h2::pacing`), and drains them at a deadline (`ConnectionSlot::overdue`).
//!
//! Invariants:
//! - A newcomer always gets a slot: it evicts the oldest unauthenticated connection of the address that has
//!   the most.
//! - Evictions are paced, so that a connection has a grace period to authenticate in. Otherwise a thousand
//!   workers that reconnect at once would evict each other.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bbq_limits::{Slot, Slots};
use bbq_types::{MemoryBudget, Owner};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// The bounds of the grace period. It doubles when a connection authenticates and halves when one is evicted,
/// so it is long for a crowd of clients, and short in a flood, where waiting would only delay the clients.
const GRACE_MIN_MS: u64 = 200;
const GRACE_MAX_MS: u64 = 1_000;
/// The lower bound while a connection's first bytes are awaited. A client sends those without a round trip,
/// and a flood of silent connections must leave the kernel's backlog quickly, or clients cannot enter it.
const FIRST_BYTES_GRACE_MIN_MS: u64 = 25;

/// How many unauthenticated connections a listener may have within `budget`.
pub(super) fn connections_max(budget: MemoryBudget) -> u64 {
    (budget.connections() / (512 << 10)).max(32)
}

/// The slots for a listener's unauthenticated connections, or for those at one stage of the handshake.
pub(super) struct UnauthenticatedSlots {
    slots: Slots<Owner, CancellationToken>,
    capacity: usize,
    free_permits: Arc<Semaphore>,
    /// The times of the last `capacity` admissions. Newcomers queue for the lock.
    admissions: Mutex<VecDeque<Instant>>,
    grace_ms: Arc<AtomicU64>,
    grace_min_ms: u64,
}

/// The slot of one unauthenticated connection. Dropping it frees the slot.
pub(super) struct UnauthenticatedSlot {
    slot: Slot<Owner, CancellationToken>,
    grace_ms: Arc<AtomicU64>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl UnauthenticatedSlots {
    pub(super) fn new(capacity: usize) -> Self {
        let capacity = capacity.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            slots: Slots::new(capacity as u64, 0),
            capacity,
            free_permits: Arc::new(Semaphore::new(capacity)),
            admissions: Mutex::default(),
            grace_ms: Arc::new(AtomicU64::new(GRACE_MAX_MS)),
            grace_min_ms: GRACE_MIN_MS,
        }
    }

    /// Slots for TCP connections whose first bytes have not arrived.
    pub(super) fn for_first_bytes(capacity: usize) -> Self {
        Self { grace_min_ms: FIRST_BYTES_GRACE_MIN_MS, ..Self::new(capacity) }
    }

    /// Waits for a slot for a connection from `address`, which must close when `eviction` is cancelled.
    /// Returns `None` only if the sole slot is protected. Cancel safe, but an eviction is not undone.
    pub(super) async fn acquire(
        &self,
        address: Option<SocketAddr>,
        eviction: CancellationToken,
    ) -> Option<UnauthenticatedSlot> {
        let mut admissions = self.admissions.lock().await;
        // If all slots are taken, the oldest unauthenticated connection came no later than the first of these
        // admissions.
        if admissions.len() == self.capacity
            && let Some(first) = admissions.front()
        {
            let grace = Duration::from_millis(self.grace_ms.load(Ordering::Relaxed));
            _ = timeout_at(*first + grace, self.free_permits.acquire()).await;
            admissions.pop_front();
        }
        admissions.push_back(Instant::now());
        let (slot, victim) = self.slots.admit(&Owner::from_address(address), eviction).ok()?;
        if let Some(victim) = victim {
            victim.cancel();
            scale_grace(&self.grace_ms, |ms| (ms / 2).max(self.grace_min_ms));
        }
        let permit = Arc::clone(&self.free_permits).acquire_owned().await.ok();
        Some(UnauthenticatedSlot { slot, grace_ms: Arc::clone(&self.grace_ms), _permit: permit })
    }

    /// Waits until the connections that are queued in [`Self::acquire`] now have their slots. Cancel safe.
    pub(super) async fn queue_passed(&self) {
        drop(self.admissions.lock().await);
    }
}

fn scale_grace(grace_ms: &AtomicU64, scale: impl FnOnce(u64) -> u64) {
    let scaled = scale(grace_ms.load(Ordering::Relaxed));
    grace_ms.store(scaled.min(GRACE_MAX_MS), Ordering::Relaxed);
}

impl UnauthenticatedSlot {
    /// Frees the slot of a connection that has passed this stage.
    pub(super) fn pass(self) {
        scale_grace(&self.grace_ms, |ms| ms * 2);
    }

    /// Exempts the slot from eviction, unless half of the slots are exempt already.
    pub(super) fn protect(&self) {
        _ = self.slot.pin(&Owner::Token("watchers".into()));
    }

    pub(super) fn unprotect(&self) {
        self.slot.unpin();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    fn address(host: u8) -> Option<SocketAddr> {
        Some(SocketAddr::from(([192, 0, 2, host], 1)))
    }

    /// A connection that takes `time` to authenticate. Returns whether it did before it was evicted.
    async fn visit(slots: &UnauthenticatedSlots, host: u8, time: Duration) -> bool {
        let eviction = CancellationToken::new();
        let slot = slots.acquire(address(host), eviction.clone()).await.unwrap();
        eviction.run_until_cancelled(sleep(time)).await.map(|()| slot.pass()).is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_of_slow_clients_waits_instead_of_evicting_each_other() {
        let slots = UnauthenticatedSlots::new(8);
        let crowd = (0..200).map(|_| visit(&slots, 1, Duration::from_millis(900)));
        assert!(join_all(crowd).await.into_iter().all(|has_passed| has_passed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_evicts_neither_a_quick_client_nor_one_from_another_address() {
        let slots = UnauthenticatedSlots::new(8);
        let quick = Duration::from_millis(GRACE_MIN_MS - 10);
        let slow = Duration::from_secs(60);
        let visits = (0..400).map(|number| match number {
            100 => visit(&slots, 1, quick),
            200 => visit(&slots, 2, slow),
            _ => visit(&slots, 1, slow),
        });
        let has_passed = join_all(visits).await;
        assert!(has_passed[100] && has_passed[200] && !has_passed[99]);
    }
}
