//! Connection limits. Every connection holds a slot, and the listeners for applications share their slots. When
//! none is free, a listener evicts (closes) a connection to admit a new one.
//!
//! At first, a slot counts against the peer's address, and its connection can be evicted. The first
//! authenticated call pins the slot: it then counts against the name of the call's access token, and is
//! exempt from eviction. The address or token name is called the slot's owner. `bbq_limits` chooses which
//! connection to evict.
//!
//! Until that call, the connection also holds an [`UnauthenticatedSlot`] and has a deadline.
//!
//! Invariant: the limit is never exceeded. A new connection waits until the evicted one has closed.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bbq_limits::{ShareExhausted, Slot, Slots, WindowOwner};
use bbq_types::{MemoryBudget, Owner};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::unauthenticated::{UnauthenticatedSlot, UnauthenticatedSlots};

/// The number of connections that each authenticated owner may always pin, even beyond its fair share of the
/// slots.
const MIN_PER_OWNER: u64 = 4;

/// The slots for the connections of one or several listeners. Clones share the slots.
#[derive(Clone)]
pub struct ConnectionSlots {
    slots: Slots<Owner, CancellationToken>,
    free_permits: Arc<Semaphore>,
    capacity: usize,
}

/// The slot of one connection. Dropping it frees the slot.
pub struct ConnectionSlot {
    slot: Slot<Owner, CancellationToken>,
    eviction: CancellationToken,
    pin: PinState,
    unauthenticated: Mutex<Option<UnauthenticatedSlot>>,
    /// The first caller that authenticated on the connection.
    owner: WindowOwner,
    /// Cancelled when `owner` is set.
    authenticated: CancellationToken,
    /// The number of [`WatchGuard`]s.
    watches: watch::Sender<usize>,
    _permit: Option<OwnedSemaphorePermit>,
}

/// Keeps an unauthenticated connection open beyond its deadline until it is dropped.
pub struct WatchGuard(Arc<ConnectionSlot>);

/// Whether a slot is pinned, and until when.
#[derive(Default)]
struct PinState {
    /// Whether the slot is pinned. This is an atomic, so that each call can check it without taking a lock.
    is_pinned: AtomicBool,
    /// Notified when the slot is pinned.
    pinned: Notify,
    /// Signalled (by cancelling it) when the access token that pinned the slot expires or is revoked.
    unpin_signal: Mutex<Option<CancellationToken>>,
}

impl ConnectionSlots {
    /// Creates `capacity` slots.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        let capacity = capacity.clamp(1, Semaphore::MAX_PERMITS);
        let slots = Slots::new(u64::try_from(capacity).unwrap_or(u64::MAX), MIN_PER_OWNER);
        Self { slots, free_permits: Arc::new(Semaphore::new(capacity)), capacity }
    }

    /// How many connections a server may have within `budget`.
    ///
    /// From 256 MiB on, one caller's half is enough for a thousand workers. Those need more than a small budget's
    /// share for connections, and use what the other shares leave free.
    #[must_use]
    pub fn capacity_for(budget: MemoryBudget) -> usize {
        let for_workers = (budget.connections() / (12 << 10)).min(2304);
        usize::try_from((budget.connections() / (32 << 10)).clamp(for_workers, 1 << 16)).unwrap_or(usize::MAX)
    }

    #[must_use]
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Acquires a slot for a connection from `address`, waiting for an evicted connection to close if
    /// necessary. Returns `None` if all slots are pinned. Cancel safe, but an eviction is not undone.
    pub async fn acquire(&self, address: Option<SocketAddr>) -> Option<ConnectionSlot> {
        self.acquire_with(address, CancellationToken::new()).await
    }

    /// Like [`Self::acquire`], but first waits for a slot of `stage`, so that a flood evicts unauthenticated
    /// connections rather than other connections.
    pub(super) async fn acquire_unauthenticated(
        &self,
        address: Option<SocketAddr>,
        stage: &UnauthenticatedSlots,
    ) -> Option<ConnectionSlot> {
        let eviction = CancellationToken::new();
        let unauthenticated = stage.acquire(address, eviction.clone()).await?;
        let slot = self.acquire_with(address, eviction).await?;
        *slot.lock_unauthenticated() = Some(unauthenticated);
        Some(slot)
    }

    async fn acquire_with(
        &self,
        address: Option<SocketAddr>,
        eviction: CancellationToken,
    ) -> Option<ConnectionSlot> {
        let owner = Owner::from_address(address);
        let (slot, victim) = match self.slots.admit(&owner, eviction.clone()) {
            Ok(admitted) => admitted,
            Err(ShareExhausted { limit, .. }) => {
                tracing::debug!(%owner, "connection refused: all {limit} slots in use");
                return None;
            }
        };
        if let Some(victim) = victim {
            victim.cancel();
        }
        let permit = Arc::clone(&self.free_permits).acquire_owned().await.ok();
        Some(ConnectionSlot {
            slot,
            eviction,
            pin: PinState::default(),
            unauthenticated: Mutex::default(),
            owner: WindowOwner::default(),
            authenticated: CancellationToken::new(),
            watches: watch::Sender::new(0),
            _permit: permit,
        })
    }
}

impl ConnectionSlot {
    /// Resolves when the connection must close. While it waits, it unpins the slot if the access token that
    /// pinned it expires or is revoked. Cancel safe.
    pub(super) async fn evicted(&self) {
        loop {
            tokio::select! {
                () = self.eviction.cancelled() => return,
                () = self.pin.expired() => {
                    self.pin.is_pinned.store(false, Ordering::Relaxed);
                    self.slot.unpin();
                }
            }
        }
    }

    /// Moves an unauthenticated connection on to the next stage of its handshake, and waits for one of that
    /// stage's slots.
    pub(super) async fn advance_to(&self, stage: &UnauthenticatedSlots, address: Option<SocketAddr>) {
        match stage.acquire(address, self.eviction.clone()).await {
            Some(next) => self.replace_unauthenticated(Some(next)),
            None => self.eviction.cancel(),
        }
    }

    fn replace_unauthenticated(&self, next: Option<UnauthenticatedSlot>) {
        let passed = std::mem::replace(&mut *self.lock_unauthenticated(), next);
        if let Some(passed) = passed {
            passed.pass();
        }
    }

    fn lock_unauthenticated(&self) -> MutexGuard<'_, Option<UnauthenticatedSlot>> {
        self.unauthenticated.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lifts the limits on unauthenticated connections, because `owner` has authenticated on the connection.
    /// Its windows are charged to the first such owner.
    pub fn authenticate(&self, owner: &Owner) {
        if !self.is_authenticated() && self.owner.set(owner.clone()).is_ok() {
            self.replace_unauthenticated(None);
            self.authenticated.cancel();
        }
    }

    /// Whether the connection has authenticated.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.owner.get().is_some()
    }

    /// Resolves once the connection has authenticated.
    pub(super) fn authenticated(&self) -> impl Future<Output = ()> + Send + use<> {
        self.authenticated.clone().cancelled_owned()
    }

    pub(super) fn owner(&self) -> WindowOwner {
        Arc::clone(&self.owner)
    }

    /// Resolves if the connection has not authenticated after `timeout`, as soon as it has no [`WatchGuard`].
    /// The connection must then be drained, so that an idle client reconnects for its next call.
    pub(super) async fn overdue(&self, timeout: Duration) {
        // Boxed, so that an authenticated connection does not keep the memory.
        let deadline = Box::pin(self.authenticated.run_until_cancelled(async {
            sleep(timeout).await;
            _ = self.watches.subscribe().wait_for(|watches| *watches == 0).await;
        }));
        if deadline.await.is_none() {
            std::future::pending::<()>().await;
        }
    }

    /// Registers a long-lived call that needs no token, such as a health watch. Up to half of the
    /// unauthenticated connections are also exempt from eviction while they have one.
    #[must_use]
    pub fn watch(self: &Arc<Self>) -> WatchGuard {
        self.watches.send_modify(|watches| {
            *watches += 1;
            for slot in self.lock_unauthenticated().iter() {
                slot.protect();
            }
        });
        WatchGuard(Arc::clone(self))
    }

    /// When cancelled, the connection is evicted.
    pub(super) fn eviction_token(&self) -> CancellationToken {
        self.eviction.clone()
    }

    pub(super) fn is_pinned(&self) -> bool {
        self.pin.is_pinned.load(Ordering::Relaxed)
    }

    /// How many slots `owner` has pinned, or 0 if this one is pinned already.
    #[must_use]
    pub fn other_pins_of(&self, owner: &Owner) -> u64 {
        if self.is_pinned() { 0 } else { self.slot.pins_of(owner) }
    }

    /// Adds the slot to a request's extensions, so that the auth layer can pin it. Skipped if already pinned.
    pub(super) fn insert_into(self: &Arc<Self>, extensions: &mut http::Extensions) {
        if !self.is_pinned() {
            extensions.insert(Arc::clone(self));
        }
    }

    /// Authenticates the connection, exempts it from eviction and counts it against `owner`, until
    /// `unpin_signal` is cancelled. Does nothing if the slot is already pinned.
    ///
    /// # Errors
    /// If `owner` already holds its fair share of the slots. The connection stays open, but can be evicted.
    pub fn pin(&self, owner: &Owner, unpin_signal: CancellationToken) -> Result<(), ShareExhausted> {
        if self.is_pinned() {
            return Ok(());
        }
        if let Some(victim) = self.slot.pin(owner)? {
            victim.cancel();
        }
        *self.pin.unpin_signal.lock().unwrap_or_else(PoisonError::into_inner) = Some(unpin_signal);
        self.pin.is_pinned.store(true, Ordering::Relaxed);
        self.pin.pinned.notify_one();
        self.authenticate(owner);
        Ok(())
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.0.watches.send_modify(|watches| {
            *watches -= 1;
            if *watches == 0 {
                for slot in self.0.lock_unauthenticated().iter() {
                    slot.unprotect();
                }
            }
        });
    }
}

impl PinState {
    /// Resolves when the access token that pinned the slot expires or is revoked. Cancel safe.
    async fn expired(&self) {
        loop {
            let unpin_signal = self.unpin_signal.lock().unwrap_or_else(PoisonError::into_inner).clone();
            if let Some(unpin_signal) = unpin_signal {
                unpin_signal.cancelled().await;
                *self.unpin_signal.lock().unwrap_or_else(PoisonError::into_inner) = None;
                return;
            }
            self.pinned.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn address(host: u8) -> Option<SocketAddr> {
        Some(SocketAddr::from(([192, 0, 2, host], 1)))
    }

    #[tokio::test]
    async fn a_new_connection_evicts_the_oldest_and_waits_for_its_slot() {
        let slots = ConnectionSlots::new(2);
        let first = slots.acquire(address(1)).await.unwrap();
        let second = slots.acquire(address(2)).await.unwrap();
        let mut third = Box::pin(slots.acquire(address(1)));
        assert!((&mut third).now_or_never().is_none(), "no slot is free yet");
        assert!(first.eviction.is_cancelled() && !second.eviction.is_cancelled());
        drop(first);
        let third = third.await.unwrap();
        drop(second);
        let fourth = slots.acquire(address(3)).await.unwrap();
        assert!(!third.eviction.is_cancelled(), "a slot was free");
        drop((third, fourth));
        assert_eq!(slots.free_permits.available_permits(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_unauthenticated_connection_without_a_watch_becomes_overdue() {
        let slots = ConnectionSlots::new(8);
        let stage = UnauthenticatedSlots::new(8);
        let timeout = Duration::from_secs(20);
        let is_overdue = async |slot: &ConnectionSlot| {
            tokio::time::timeout(2 * timeout, slot.overdue(timeout)).await.is_ok()
        };
        let slot = Arc::new(slots.acquire_unauthenticated(address(1), &stage).await.unwrap());
        let watch = slot.watch();
        assert!(!is_overdue(&slot).await);
        drop(watch);
        assert!(is_overdue(&slot).await);
        slot.authenticate(&Owner::Token("shop".into()));
        assert!(!is_overdue(&slot).await);
    }

    #[test]
    fn one_caller_can_have_a_thousand_connections_in_256_mib() {
        let limit = ConnectionSlots::capacity_for(MemoryBudget::new(256 << 20));
        assert!((limit - limit / 16) / 2 > 1000, "{limit}");
    }

    #[tokio::test]
    async fn a_connection_is_pinned_while_its_token_is_valid() {
        let slots = ConnectionSlots::new(1);
        let first = slots.acquire(address(1)).await.unwrap();
        let token = CancellationToken::new();
        first.pin(&Owner::Token("shop".into()), token.clone()).unwrap();
        assert!(slots.acquire(address(2)).await.is_none());
        assert!(first.evicted().now_or_never().is_none());
        token.cancel();
        assert!(first.evicted().now_or_never().is_none(), "unpinned, but not evicted");
        let second = slots.acquire(address(2));
        let first = async move { first.evicted().await };
        assert!(tokio::join!(second, first).0.is_some());
    }
}
