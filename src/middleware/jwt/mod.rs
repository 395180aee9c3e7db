//! JWTs: tokens that an issuer signs, such as an OpenID Connect provider.
//!
//! It does no I/O and reads no clock. Somebody else fetches the issuer's keys, and is asked to when a JWT names an unknown one.
//! A signature is checked once; after that, the JWT is known by its hash.
//!
//! Always true: a stream ends when its JWT expires, or when the issuer withdraws the key.

mod claims;
mod keys;
mod settings;
mod signature;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use bbq_types::{FairShare, Owner};
use keys::IssuerKey;
pub use keys::KeySet;
pub use settings::{JwtSettings, is_safe_url};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::identity::Identity;
use super::refusal::{Refusal, SharedLimit};
use crate::limits::FairSemaphore;

/// So many JWTs are remembered besides those of open calls, which `limits.calls` bounds.
const KNOWN_MAX: usize = 10_000;
/// Calls that may wait for their JWT to be checked, shared by address. Others are told to try again.
const WAITING_MAX: usize = 512;

/// Calls that wait for the keys to be fetched. Dropping one tells it that the fetch failed.
pub type KeyRequests = mpsc::Receiver<oneshot::Sender<()>>;

/// Knows the keys of one issuer, and the JWTs in use.
pub struct Jwts {
    settings: JwtSettings,
    known: Mutex<KnownJwts>,
    waiting: FairSemaphore<Owner>,
    turn: Semaphore,
    requests: mpsc::Sender<oneshot::Sender<()>>,
}

#[derive(Default)]
struct KnownJwts {
    keys: KeySet,
    by_hash: HashMap<[u8; 32], Verified>,
    /// How many were in use when the others were last forgotten.
    in_use: usize,
}

struct Verified {
    identity: Arc<Identity>,
    ends_at: SystemTime,
    key: Arc<IssuerKey>,
}

impl Jwts {
    /// Has no keys yet.
    #[must_use]
    pub fn new(settings: JwtSettings) -> (Self, KeyRequests) {
        signature::install();
        let (requests, asked) = mpsc::channel(WAITING_MAX);
        let waiting = FairSemaphore::new(FairShare::new(WAITING_MAX as u64));
        (Self { settings, known: Mutex::default(), waiting, turn: Semaphore::new(1), requests }, asked)
    }

    /// From now on, only these keys count.
    pub fn set_keys(&self, keys: KeySet) {
        let mut known = self.known();
        if known.keys != keys {
            known.forget(|jwt| !keys.contains(&jwt.key));
            known.keys = keys;
        }
    }

    /// The bearer of a JWT that was checked before.
    pub(super) fn recall(&self, jwt: &str, now: SystemTime) -> Option<Arc<Identity>> {
        let hash: [u8; 32] = Sha256::digest(jwt).into();
        self.known()
            .by_hash
            .get(&hash)
            .filter(|known| now < known.ends_at)
            .map(|known| Arc::clone(&known.identity))
    }

    /// Anybody can send a forged JWT. So they are checked one at a time, and everything else runs in between.
    pub(super) async fn check(
        &self,
        jwt: &str,
        from: &Owner,
        clock: fn() -> SystemTime,
    ) -> Result<Arc<Identity>, Refusal> {
        let no_share = |room| Refusal::NoShare { of: SharedLimit::NEW_JWTS, owner: from.clone(), room };
        let waits = self.waiting.try_acquire(from, 1).map_err(no_share)?;
        match self.in_turn(jwt, clock).await {
            Err(Refusal::UnknownKey) => drop(waits),
            checked => return checked,
        }
        // This takes seconds, and has a bound of its own. Made-up key ids must not keep out JWTs with known ones.
        self.fetch_keys().await?;
        self.in_turn(jwt, clock).await
    }

    async fn in_turn(&self, jwt: &str, clock: fn() -> SystemTime) -> Result<Arc<Identity>, Refusal> {
        let _turn = self.turn.acquire().await;
        tokio::task::yield_now().await;
        self.authenticate(jwt, clock())
    }

    fn authenticate(&self, jwt: &str, now: SystemTime) -> Result<Arc<Identity>, Refusal> {
        if let Some(known) = self.recall(jwt, now) {
            return Ok(known);
        }
        let header =
            jsonwebtoken::decode_header(jwt).map_err(|_| Refusal::BadJwt(claims::MALFORMED.to_owned()))?;
        let key = self.known().keys.find(header.kid.as_deref()).ok_or(Refusal::UnknownKey)?;
        let (identity, ends_at) =
            claims::verify(jwt, &key, header.alg, &self.settings, now).map_err(Refusal::BadJwt)?;

        let mut known = self.known();
        // It may have been withdrawn meanwhile.
        if !known.keys.contains(&key) {
            return Err(Refusal::UnknownKey);
        }
        if known.by_hash.len() >= known.in_use + KNOWN_MAX {
            known.forget(|jwt| Arc::strong_count(&jwt.identity) == 1 && !jwt.identity.ended.is_awaited());
            known.in_use = known.by_hash.len();
        }
        let verified = Verified { identity: Arc::new(identity), ends_at, key };
        Ok(Arc::clone(&known.by_hash.entry(Sha256::digest(jwt).into()).or_insert(verified).identity))
    }

    /// Waits for a fetch that begins after now.
    async fn fetch_keys(&self) -> Result<(), Refusal> {
        let (request, fetched) = oneshot::channel();
        self.requests.try_send(request).map_err(|_| Refusal::NoKeys)?;
        fetched.await.map_err(|_| Refusal::NoKeys)
    }

    pub(super) fn end_expired(&self, now: SystemTime) {
        self.known().forget(|jwt| jwt.ends_at <= now);
    }

    fn known(&self) -> MutexGuard<'_, KnownJwts> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl KnownJwts {
    fn forget(&mut self, goes: impl Fn(&Verified) -> bool) {
        self.by_hash.extract_if(|_, jwt| goes(jwt)).for_each(|(_, jwt)| jwt.identity.expire());
    }
}
