//! The in-memory token entries and their secrets.
//!
//! A secret has the form `bbq_<id>_<random>`: 12 hexadecimal digits that identify the token, and 256 random
//! bits as 43 characters of URL-safe base64. Only the SHA-256 of the whole string is stored. With that much
//! entropy, a slow password hash would add no security and would slow down every call.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use super::access_key::{AccessKey, ID_CHARACTERS};
use super::holder::Holder;
use crate::identity::{Grant, Identity};

/// The longest warning before a token expires.
const WARNING_MAX: Duration = Duration::from_secs(14 * 24 * 3600);
/// A token with at most this lifetime is meant to run out.
const SHORT_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// For how long after a call a rotated token counts as still in use.
const RECENT_USE: Duration = Duration::from_secs(300);

pub(super) type TokensById = BTreeMap<String, Arc<TokenEntry>>;
/// Tokens by their creation time and ID.
type NewestFirst = BTreeMap<(Reverse<SystemTime>, String), Arc<TokenEntry>>;

#[derive(Clone, Debug)]
pub(super) struct TokenEntry {
    /// The token as it is in the replicated state.
    pub(super) token: Token,
    pub(super) hash: Option<SecretHash>,
    /// The identity that the token's open streams watch.
    identity: Arc<Mutex<Arc<Identity>>>,
    /// The last use in seconds since the Unix epoch; 0 if this node has seen none after the saved one.
    last_use: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
pub(super) struct TokenLookup {
    pub(super) by_id: TokensById,
    pub(super) by_holder: HashMap<Holder, NewestFirst>,
}

impl TokenEntry {
    pub(super) fn new(token: Token, hash: Option<SecretHash>) -> Self {
        let identity = Arc::new(Mutex::new(new_identity(&token)));
        Self { token, hash, identity, last_use: Arc::default() }
    }

    /// The identity for a new call. An expiry ends only the calls that were open then, because the token is
    /// valid again if the clock was wrong. A revocation is final.
    pub(super) fn identity(&self) -> Arc<Identity> {
        let mut identity = self.lock_identity();
        if identity.has_expired() {
            *identity = new_identity(&self.token);
        }
        Arc::clone(&identity)
    }

    /// Aborts the open streams, because the token has expired.
    pub(super) fn expire(&self) {
        self.lock_identity().expire();
    }

    fn lock_identity(&self) -> MutexGuard<'_, Arc<Identity>> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the token's metadata but keeps its identity, which open streams watch for revocation.
    pub(super) fn with_token(&self, token: Token) -> Arc<Self> {
        // This node's last use has been saved, or another leader has saved a later one.
        if token.last_used_at != self.token.last_used_at && token.last_used_at >= self.unsaved_use() {
            self.last_use.store(0, Ordering::Relaxed);
        }
        Arc::new(Self { token, ..self.clone() })
    }

    pub(super) fn is_valid(&self, now: SystemTime) -> bool {
        self.token.expires_at.is_none_or(|expires_at| now < expires_at)
    }

    /// Whether the token expires soon, and somebody has to act before that.
    pub(super) fn is_expiring(&self, now: SystemTime) -> bool {
        if !self.is_valid(now) {
            return false;
        }
        let Some(expires_at) = self.token.expires_at else { return false };
        let remaining = expires_at.duration_since(now).unwrap_or_default();
        if self.token.replaced_by.is_some() {
            // Only a client that has not switched to the replacement is at risk.
            let last_use = self.unsaved_use().or(self.token.last_used_at).unwrap_or(UNIX_EPOCH);
            let is_in_use = now.duration_since(last_use).is_ok_and(|idle| idle < RECENT_USE);
            return is_in_use && remaining < WARNING_MAX;
        }
        let lifetime = expires_at.duration_since(self.token.created_at).unwrap_or_default();
        lifetime > SHORT_LIFETIME && remaining < WARNING_MAX.min(lifetime / 4)
    }

    /// Whether this is a valid admin token with a secret. A token for client certificates does not count,
    /// because there may be no client with a matching certificate.
    pub(super) fn is_usable_admin(&self, now: SystemTime) -> bool {
        self.lock_identity().is_admin()
            && self.hash.is_some()
            && self.token.access_key.is_none()
            && self.is_valid(now)
    }

    pub(super) fn record_use(&self, now: SystemTime) -> Arc<Identity> {
        self.last_use.store(now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(), Ordering::Relaxed);
        self.identity()
    }

    /// Returns the token with an up-to-date `last_used_at`, even if that time has not been saved yet.
    pub(super) fn token_with_last_use(&self) -> Token {
        // The maximum of the two would keep a time from a clock that was ahead.
        Token { last_used_at: self.unsaved_use().or(self.token.last_used_at), ..self.token.clone() }
    }

    fn unsaved_use(&self) -> Option<SystemTime> {
        let seconds = self.last_use.load(Ordering::Relaxed);
        (seconds > 0).then(|| UNIX_EPOCH + Duration::from_secs(seconds))
    }
}

fn new_identity(token: &Token) -> Arc<Identity> {
    Arc::new(Identity::new(token.id.clone(), token.name.clone(), token.grants.clone()))
}

impl TokenLookup {
    /// Adds a token whose `id` is not in the table.
    pub(super) fn insert(&mut self, id: String, entry: Arc<TokenEntry>) {
        if let Some(pattern) = &entry.token.holder {
            let entries = self.by_holder.entry(pattern.clone()).or_default();
            entries.insert((Reverse(entry.token.created_at), id.clone()), Arc::clone(&entry));
        }
        self.by_id.insert(id, entry);
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<Arc<TokenEntry>> {
        let (id, entry) = self.by_id.remove_entry(id)?;
        if let Some(pattern) = &entry.token.holder
            && let Some(entries) = self.by_holder.get_mut(pattern)
        {
            entries.remove(&(Reverse(entry.token.created_at), id));
            if entries.is_empty() {
                self.by_holder.remove(pattern);
            }
        }
        Some(entry)
    }
}

const PREFIX: &str = "bbq_";
const RANDOM_CHARACTERS: usize = 43;

/// The SHA-256 of a whole secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SecretHash(pub(super) [u8; 32]);

impl SecretHash {
    pub(super) fn of(secret: &str) -> Self {
        Self(Sha256::digest(secret.as_bytes()).into())
    }

    /// Compares in constant time.
    pub(super) fn verify(&self, secret: &str) -> bool {
        self.0.ct_eq(&Self::of(secret).0).into()
    }

    pub(super) fn to_hexadecimal(&self) -> String {
        hex::encode(self.0)
    }

    pub(super) fn from_hexadecimal(text: &str) -> Option<Self> {
        hex::FromHex::from_hex(text).ok().map(Self)
    }
}

/// Extracts the token ID from a well-formed secret.
pub fn token_id_of(secret: &str) -> Option<&str> {
    let (id, random) = secret.strip_prefix(PREFIX)?.split_once('_')?;
    (is_id(id) && random.len() == RANDOM_CHARACTERS).then_some(id)
}

pub(super) fn is_id(id: &str) -> bool {
    id.len() == ID_CHARACTERS && id.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
}

/// Generates an unused ID and a secret for it.
pub(super) fn generate(is_taken: impl Fn(&str) -> bool) -> (String, String) {
    loop {
        let id = hex::encode(rand::random::<[u8; ID_CHARACTERS / 2]>());
        if !is_taken(&id) {
            let random = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
            let secret = format!("{PREFIX}{id}_{random}");
            return (id, secret);
        }
    }
}

/// A token without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The unique ID. It is not secret.
    pub id: String,
    pub name: String,
    pub grants: Vec<Grant>,
    /// The creation time, in whole milliseconds.
    pub created_at: SystemTime,
    /// `None` if the token never expires.
    pub expires_at: Option<SystemTime>,
    /// The callers that the token applies to, if it has no secret.
    pub holder: Option<Holder>,
    /// When a call last used the token, in whole seconds.
    pub last_used_at: Option<SystemTime>,
    /// The ID of the replacement, if the token has been rotated.
    pub replaced_by: Option<String>,
    /// Set if the token signs SQS requests. It then has no bearer secret.
    pub access_key: Option<AccessKey>,
}
