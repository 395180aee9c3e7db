//! Places of connections: how many may stand, whose they are, and which goes when there is none left.
//!
//! A connection counts for its address until its first call with a token, and for that token's name from then on. One without such
//! a call ends when a newcomer needs its place: see [`Slots`](bbq_types::Places).
//!
//! Always true: at most `taken_max` are taken. A newcomer waits until the one that ends for it is gone, which takes no longer than
//! a close.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bbq_types::Owner;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::limits::{ShareExhausted, Slot, Slots};

/// Connections that each token name may have however many others there are. One would do: calls share it.
const LEAST: u64 = 4;

/// All places of a listener, or of its handshakes.
#[derive(Clone)]
pub(super) struct ConnectionPlaces {
    places: Slots<Owner, CancellationToken>,
    free: Arc<Semaphore>,
    setting: &'static str,
}

/// A connection's place; free again when dropped.
pub struct ConnectionPlace {
    place: Slot<Owner, CancellationToken>,
    ended: CancellationToken,
    setting: &'static str,
    keeping: Keeping,
    _taken: Option<OwnedSemaphorePermit>,
}

/// The token for which a place is kept.
#[derive(Default)]
struct Keeping {
    /// A look at this spares each call a lock.
    is_kept: AtomicBool,
    begun: Notify,
    until: Mutex<Option<CancellationToken>>,
}

impl ConnectionPlaces {
    /// So many places, all free; `setting` is the configuration key that says so.
    pub(super) fn new(taken_max: usize, setting: &'static str) -> Self {
        let free = taken_max.clamp(1, Semaphore::MAX_PERMITS);
        let places = Slots::new(u64::try_from(free).unwrap_or(u64::MAX), LEAST);
        Self { places, free: Arc::new(Semaphore::new(free)), setting }
    }

    /// Takes one for a connection from this address. If it has to end another, it waits for that. None if all are kept. Cancel
    /// safe, but the other ends.
    pub(super) async fn take(&self, address: Option<SocketAddr>) -> Option<ConnectionPlace> {
        let (owner, ended) = (Owner::from_address(address), CancellationToken::new());
        let (place, loser) = match self.places.admit(&owner, ended.clone()) {
            Ok(entered) => entered,
            Err(ShareExhausted { limit, .. }) => {
                tracing::debug!(%owner, "no connection: all {limit} are in use ({})", self.setting);
                return None;
            }
        };
        if let Some(loser) = loser {
            loser.cancel();
        }
        let taken = Arc::clone(&self.free).acquire_owned().await.ok();
        Some(ConnectionPlace {
            place,
            ended,
            setting: self.setting,
            keeping: Keeping::default(),
            _taken: taken,
        })
    }
}

impl ConnectionPlace {
    /// Waits until a newcomer needs the place. Cancel safe.
    pub(super) async fn ended(&self) {
        loop {
            tokio::select! {
                () = self.ended.cancelled() => return,
                () = self.keeping.over() => {
                    self.keeping.is_kept.store(false, Ordering::Relaxed);
                    self.place.unpin();
                }
            }
        }
    }

    /// Cancelling this ends the connection.
    pub(super) fn end_signal(&self) -> CancellationToken {
        self.ended.clone()
    }

    /// Whether it is kept for a token.
    pub(super) fn is_kept(&self) -> bool {
        self.keeping.is_kept.load(Ordering::Relaxed)
    }

    /// Lets whoever authenticates a call keep the place, if that is still to be done.
    pub(super) fn insert_into(self: &Arc<Self>, extensions: &mut http::Extensions) {
        if !self.is_kept() {
            extensions.insert(Arc::clone(self));
        }
    }

    /// Keeps the place for a token, whose name it counts for, until the token has ended. The first one counts.
    ///
    /// # Errors
    /// If as many as may be are kept for that name; the connection goes on without the right to stay.
    pub fn keep(&self, owner: &Owner, until: CancellationToken) -> Result<(), ShareExhausted> {
        if self.is_kept() {
            return Ok(());
        }
        if let Some(loser) = self.place.pin(owner)? {
            loser.cancel();
        }
        *self.keeping.until.lock().unwrap_or_else(PoisonError::into_inner) = Some(until);
        self.keeping.is_kept.store(true, Ordering::Relaxed);
        self.keeping.begun.notify_one();
        Ok(())
    }

    /// The configuration key that says how many there may be.
    #[must_use]
    pub fn setting(&self) -> &'static str {
        self.setting
    }
}

impl Keeping {
    /// Waits until the token has ended. Cancel safe.
    async fn over(&self) {
        loop {
            let until = self.until.lock().unwrap_or_else(PoisonError::into_inner).clone();
            if let Some(until) = until {
                until.cancelled().await;
                *self.until.lock().unwrap_or_else(PoisonError::into_inner) = None;
                return;
            }
            self.begun.notified().await;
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
    async fn one_too_many_ends_the_oldest_and_waits_for_its_place() {
        let all = ConnectionPlaces::new(2, "connections_max");
        let first = all.take(address(1)).await.unwrap();
        let second = all.take(address(2)).await.unwrap();
        let mut third = Box::pin(all.take(address(1)));
        assert!((&mut third).now_or_never().is_none(), "there is no place yet");
        assert!(first.ended.is_cancelled() && !second.ended.is_cancelled());
        drop(first);
        let third = third.await.unwrap();
        drop(second);
        let fourth = all.take(address(3)).await.unwrap();
        assert!(!third.ended.is_cancelled(), "there was room");
        drop((third, fourth));
        assert_eq!(all.free.available_permits(), 2);
    }

    #[tokio::test]
    async fn a_connection_stays_for_as_long_as_its_token_is_good() {
        let all = ConnectionPlaces::new(1, "connections_max");
        let first = all.take(address(1)).await.unwrap();
        let token = CancellationToken::new();
        first.keep(&Owner::Token("shop".into()), token.clone()).unwrap();
        assert!(all.take(address(2)).await.is_none());
        assert!(first.ended().now_or_never().is_none());
        token.cancel();
        assert!(first.ended().now_or_never().is_none(), "nobody needs its place");
        let second = all.take(address(2));
        let first = async move { first.ended().await };
        assert!(tokio::join!(second, first).0.is_some());
    }
}
