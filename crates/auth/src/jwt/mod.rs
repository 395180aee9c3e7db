//! Authentication with JWTs from an external issuer, such as an OpenID Connect provider.
//!
//! This module does no I/O. When a JWT names an unknown key, it asks the server to refresh the keys through
//! [`KeyRequests`]. A signature is verified once, and the result is cached by the JWT's SHA-256.
//!
//! Invariants: a stream is aborted when its JWT expires or the issuer withdraws the signing key.

mod claims;
mod keys;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use bbq_api::rejection::{Rejection, SharedLimit};
use bbq_limits::FairSemaphore;
use bbq_types::{FairShare, Owner};
use keys::IssuerKey;
pub use keys::KeySet;
pub use settings::{JwtSettings, is_safe_url};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::identity::Identity;

/// The maximum number of cached JWTs, excluding those that calls in flight use (those are bounded too).
const CACHE_MAX: usize = 10_000;
/// The maximum number of calls that may wait for verification. Each client address gets a fair share.
const WAITING_MAX: usize = 512;

/// Requests to refresh the keys. Send `()` on success, or drop the sender to report a failure.
pub type KeyRequests = mpsc::Receiver<oneshot::Sender<()>>;

/// Holds one issuer's keys and the cache of verified JWTs.
pub struct JwtVerifier {
    settings: JwtSettings,
    cache: Mutex<JwtCache>,
    waiting_calls: FairSemaphore<Owner>,
    verification_lock: Semaphore,
    key_requests: mpsc::Sender<oneshot::Sender<()>>,
}

#[derive(Default)]
struct JwtCache {
    keys: KeySet,
    by_hash: HashMap<[u8; 32], VerifiedJwt>,
    /// The number of entries that survived the last eviction because they were in use.
    in_use_after_eviction: usize,
}

struct VerifiedJwt {
    identity: Arc<Identity>,
    expires_at: SystemTime,
    key: Arc<IssuerKey>,
}

impl JwtVerifier {
    /// Creates a verifier without keys; see [`Self::set_keys`].
    #[must_use]
    pub fn new(settings: JwtSettings) -> (Self, KeyRequests) {
        keys::install_crypto_provider();
        let (key_requests, receiver) = mpsc::channel(WAITING_MAX);
        let waiting_calls = FairSemaphore::new(FairShare::new(WAITING_MAX as u64));
        (
            Self {
                settings,
                cache: Mutex::default(),
                waiting_calls,
                verification_lock: Semaphore::new(1),
                key_requests,
            },
            receiver,
        )
    }

    /// Replaces the keys, and aborts the streams of JWTs whose key was removed.
    pub fn set_keys(&self, keys: KeySet) {
        let mut cache = self.cache();
        if cache.keys != keys {
            cache.evict(|jwt| !keys.contains(&jwt.key));
            cache.keys = keys;
        }
    }

    /// Returns the identity of a JWT that is cached and has not expired.
    pub(super) fn cached_identity(&self, jwt: &str, now: SystemTime) -> Option<Arc<Identity>> {
        let hash: [u8; 32] = Sha256::digest(jwt).into();
        self.cache()
            .by_hash
            .get(&hash)
            .filter(|verified| now < verified.expires_at)
            .map(|verified| Arc::clone(&verified.identity))
    }

    /// Verifies a JWT. Anyone can send forged JWTs, so they are verified one at a time to limit the CPU cost.
    pub(super) async fn verify(
        &self,
        jwt: &str,
        owner: &Owner,
        clock: fn() -> SystemTime,
    ) -> Result<Arc<Identity>, Rejection> {
        let share_exceeded =
            |usage| Rejection::ShareExceeded { limit: SharedLimit::NEW_JWTS, owner: owner.clone(), usage };
        let permit = self.waiting_calls.try_acquire(owner, 1).map_err(share_exceeded)?;
        match self.verify_serially(jwt, clock).await {
            Err(Rejection::UnknownJwtKey) => drop(permit),
            result => return result,
        }
        // Fetching can take seconds, and the `key_requests` channel limits how many calls wait for it. The
        // permit was released above, so that JWTs with made-up key IDs cannot lock out valid ones.
        self.fetch_keys().await?;
        self.verify_serially(jwt, clock).await
    }

    async fn verify_serially(
        &self,
        jwt: &str,
        clock: fn() -> SystemTime,
    ) -> Result<Arc<Identity>, Rejection> {
        let _permit = self.verification_lock.acquire().await;
        tokio::task::yield_now().await;
        self.authenticate(jwt, clock())
    }

    fn authenticate(&self, jwt: &str, now: SystemTime) -> Result<Arc<Identity>, Rejection> {
        if let Some(identity) = self.cached_identity(jwt, now) {
            return Ok(identity);
        }
        let header =
            jsonwebtoken::decode_header(jwt).map_err(|_| Rejection::BadJwt(claims::MALFORMED.to_owned()))?;
        let key = self.cache().keys.find(header.kid.as_deref()).ok_or(Rejection::UnknownJwtKey)?;
        let (identity, expires_at) =
            claims::verify(jwt, &key, header.alg, &self.settings, now).map_err(Rejection::BadJwt)?;

        let mut cache = self.cache();
        // The key may have been withdrawn during verification.
        if !cache.keys.contains(&key) {
            return Err(Rejection::UnknownJwtKey);
        }
        if cache.by_hash.len() >= cache.in_use_after_eviction + CACHE_MAX {
            cache
                .evict(|jwt| Arc::strong_count(&jwt.identity) == 1 && !jwt.identity.abort_signal.is_in_use());
            cache.in_use_after_eviction = cache.by_hash.len();
        }
        let verified = VerifiedJwt { identity: Arc::new(identity), expires_at, key };
        Ok(Arc::clone(&cache.by_hash.entry(Sha256::digest(jwt).into()).or_insert(verified).identity))
    }

    /// Requests a key refresh and waits for it.
    async fn fetch_keys(&self) -> Result<(), Rejection> {
        let (request, fetched) = oneshot::channel();
        self.key_requests.try_send(request).map_err(|_| Rejection::JwtKeysUnavailable)?;
        fetched.await.map_err(|_| Rejection::JwtKeysUnavailable)
    }

    pub(super) fn abort_expired(&self, now: SystemTime) {
        self.cache().evict(|jwt| jwt.expires_at <= now);
    }

    fn cache(&self) -> MutexGuard<'_, JwtCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl JwtCache {
    fn evict(&mut self, should_evict: impl Fn(&VerifiedJwt) -> bool) {
        for (_, jwt) in self.by_hash.extract_if(|_, jwt| should_evict(jwt)) {
            jwt.identity.expire();
        }
    }
}
