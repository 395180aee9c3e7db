//! Connection limits. Every connection holds one of its listener's slots. When none is free, the listener
//! evicts (closes) a connection to admit a new one.
//!
//! At first, a slot counts against the peer's address, and its connection can be evicted. The first
//! authenticated call pins the slot: it then counts against the name of the call's access token, and is
//! exempt from eviction. The address or token name is called the slot's owner. `crate::limits` chooses which
//! connection to evict.
//!
//! Invariant: the limit is never exceeded. A new connection waits until the evicted one has closed.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bbq_types::Owner;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::limits::{ShareExhausted, Slot, Slots};

/// The number of connections that each authenticated owner may always pin, even beyond its fair share of the
/// slots.
const MIN_PER_OWNER: u64 = 4;

/// The slots for a listener's connections, or for its handshakes.
#[derive(Clone)]
pub(super) struct ConnectionSlots {
    slots: Slots<Owner, CancellationToken>,
    free_permits: Arc<Semaphore>,
    setting: &'static str,
}

/// The slot of one connection. Dropping it frees the slot.
pub struct ConnectionSlot {
    slot: Slot<Owner, CancellationToken>,
    eviction: CancellationToken,
    setting: &'static str,
    pin: PinState,
    _permit: Option<OwnedSemaphorePermit>,
}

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
    /// Creates `capacity` slots. `setting` is the configuration key of the limit, for messages.
    pub(super) fn new(capacity: usize, setting: &'static str) -> Self {
        let capacity = capacity.clamp(1, Semaphore::MAX_PERMITS);
        let slots = Slots::new(u64::try_from(capacity).unwrap_or(u64::MAX), MIN_PER_OWNER);
        Self { slots, free_permits: Arc::new(Semaphore::new(capacity)), setting }
    }

    /// Acquires a slot for a connection from `address`, waiting for an evicted connection to close if
    /// necessary. Returns `None` if all slots are pinned. Cancel safe, but an eviction is not undone.
    pub(super) async fn acquire(&self, address: Option<SocketAddr>) -> Option<ConnectionSlot> {
        let (owner, eviction) = (Owner::from_address(address), CancellationToken::new());
        let (slot, victim) = match self.slots.admit(&owner, eviction.clone()) {
            Ok(admitted) => admitted,
            Err(ShareExhausted { limit, .. }) => {
                tracing::debug!(%owner, "connection refused: all {limit} slots in use ({})", self.setting);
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
            setting: self.setting,
            pin: PinState::default(),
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

    /// When cancelled, the connection is evicted.
    pub(super) fn eviction_token(&self) -> CancellationToken {
        self.eviction.clone()
    }

    pub(super) fn is_pinned(&self) -> bool {
        self.pin.is_pinned.load(Ordering::Relaxed)
    }

    /// Adds the slot to a request's extensions, so that the auth layer can pin it. Skipped if already pinned.
    pub(super) fn insert_into(self: &Arc<Self>, extensions: &mut http::Extensions) {
        if !self.is_pinned() {
            extensions.insert(Arc::clone(self));
        }
    }

    /// Exempts the slot from eviction and counts it against `owner`, until `unpin_signal` is cancelled. Does
    /// nothing if the slot is already pinned.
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
        Ok(())
    }

    /// The configuration key of the limit.
    #[must_use]
    pub fn setting(&self) -> &'static str {
        self.setting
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
        let slots = ConnectionSlots::new(2, "connections_max");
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

    #[tokio::test]
    async fn a_connection_is_pinned_while_its_token_is_valid() {
        let slots = ConnectionSlots::new(1, "connections_max");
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
