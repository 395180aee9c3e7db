//! Authentication with JWTs from an external issuer, such as an OpenID Connect provider.
//!
//! This module does no I/O. When no known key has signed a JWT, it asks the server to refresh the keys through
//! [`KeyRequests`]. A signature is verified once, and the result is cached by the JWT's SHA-256.
//!
//! Invariants: a stream is aborted when its JWT expires or the issuer withdraws the signing key.

mod access;
mod claims;
mod keys;
mod settings;
mod signed;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use access::Access;
use bbq_api::rejection::{Rejection, SharedLimit};
use bbq_limits::FairSemaphore;
use bbq_types::{FairShare, Owner};
use keys::IssuerKey;
pub use keys::KeySet;
pub use settings::{JwtSettings, is_safe_url};
use sha2::{Digest as _, Sha256};
use signed::SignedJwt;
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::identity::Identity;
use crate::tokens::TokenTable;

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
    access: Access,
    expires_at: SystemTime,
    key: Arc<IssuerKey>,
}

impl JwtVerifier {
    /// Creates a verifier without keys; see [`Self::set_keys`].
    #[must_use]
    pub fn new(settings: JwtSettings) -> (Self, KeyRequests) {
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
    pub(super) fn cached_identity(
        &self,
        jwt: &str,
        table: &TokenTable,
        now: SystemTime,
    ) -> Result<Option<Arc<Identity>>, Rejection> {
        let hash: [u8; 32] = Sha256::digest(jwt).into();
        let mut cache = self.cache();
        let verified = cache.by_hash.get_mut(&hash).filter(|verified| now < verified.expires_at);
        verified.map(|verified| verified.access.identity(table, now)).transpose()
    }

    /// Verifies a JWT. Anyone can send forged JWTs, so they are verified one at a time to limit the CPU cost.
    pub(super) async fn verify(
        &self,
        jwt: &str,
        table: &TokenTable,
        owner: &Owner,
        clock: fn() -> SystemTime,
    ) -> Result<Arc<Identity>, Rejection> {
        let share_exceeded =
            |usage| Rejection::ShareExceeded { limit: SharedLimit::NEW_JWTS, owner: owner.clone(), usage };
        let permit = self.waiting_calls.try_acquire(owner, 1).map_err(share_exceeded)?;
        match self.verify_serially(jwt, table, clock).await {
            Err(Rejection::UnknownJwtKey) => drop(permit),
            result => return result,
        }
        // Fetching can take seconds, and the `key_requests` channel limits how many calls wait for it. The
        // permit was released above, so that JWTs with made-up key IDs cannot lock out valid ones.
        self.fetch_keys().await?;
        self.verify_serially(jwt, table, clock).await
    }

    async fn verify_serially(
        &self,
        jwt: &str,
        table: &TokenTable,
        clock: fn() -> SystemTime,
    ) -> Result<Arc<Identity>, Rejection> {
        let _permit = self.verification_lock.acquire().await;
        tokio::task::yield_now().await;
        self.authenticate(jwt, table, clock())
    }

    fn authenticate(
        &self,
        jwt: &str,
        table: &TokenTable,
        now: SystemTime,
    ) -> Result<Arc<Identity>, Rejection> {
        if let Some(identity) = self.cached_identity(jwt, table, now)? {
            return Ok(identity);
        }
        let (key, claims) = self.check_signature(jwt)?;
        let (access, expires_at) = claims::check(&claims, &self.settings, now).map_err(Rejection::BadJwt)?;

        let mut cache = self.cache();
        // The key may have been withdrawn during verification.
        if !cache.keys.contains(&key) {
            return Err(Rejection::UnknownJwtKey);
        }
        if cache.by_hash.len() >= cache.in_use_after_eviction + CACHE_MAX {
            cache.evict(|jwt| !jwt.access.is_in_use());
            cache.in_use_after_eviction = cache.by_hash.len();
        }
        let verified = VerifiedJwt { access, expires_at, key };
        cache.by_hash.entry(Sha256::digest(jwt).into()).or_insert(verified).access.identity(table, now)
    }

    /// Tries each key that fits. Returns the one that has signed the JWT, and the claims.
    fn check_signature(&self, jwt: &str) -> Result<(Arc<IssuerKey>, serde_json::Value), Rejection> {
        let jwt = SignedJwt::parse(jwt).ok_or_else(|| Rejection::BadJwt(signed::MALFORMED.to_owned()))?;
        let keys = self.cache().keys.candidates(jwt.key_id.as_deref());
        if let Some(verified) = keys.iter().find_map(|key| Some((Arc::clone(key), jwt.claims(key)?))) {
            return Ok(verified);
        }
        let is_named = jwt.key_id.is_some() && keys.iter().any(|key| key.id().is_some());
        if is_named && !keys.iter().any(|key| key.allows_algorithm(jwt.algorithm)) {
            return Err(Rejection::BadJwt(format!("its key is not for the algorithm {:?}", jwt.algorithm)));
        }
        // Its key may be a new one, also under an old `kid`.
        Err(Rejection::UnknownJwtKey)
    }

    /// Requests a key refresh and waits for it.
    async fn fetch_keys(&self) -> Result<(), Rejection> {
        let (request, fetched) = oneshot::channel();
        self.key_requests.try_send(request).map_err(|_| Rejection::JwtKeysUnavailable)?;
        fetched.await.map_err(|_| Rejection::JwtKeysUnavailable)
    }

    pub(super) fn abort_expired(&self, table: &TokenTable, now: SystemTime) {
        let mut cache = self.cache();
        cache.evict(|jwt| jwt.expires_at <= now);
        for jwt in cache.by_hash.values_mut() {
            jwt.access.expire_if_superseded(table, now);
        }
    }

    fn cache(&self) -> MutexGuard<'_, JwtCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl JwtCache {
    fn evict(&mut self, should_evict: impl Fn(&VerifiedJwt) -> bool) {
        for (_, jwt) in self.by_hash.extract_if(|_, jwt| should_evict(jwt)) {
            jwt.access.expire();
        }
    }
}
