//! Tokens in memory, ready to be looked up by each call.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bbq_types::CertificatePattern;

use super::super::identity::Identity;
use super::Token;
use super::secret::SecretHash;

/// By id.
pub(super) type TokensById = BTreeMap<String, Arc<TokenEntry>>;

#[derive(Clone, Debug)]
pub(super) struct TokenEntry {
    /// As the file has it.
    pub(super) token: Token,
    pub(super) hash: Option<SecretHash>,
    pub(super) identity: Arc<Identity>,
    /// Seconds since the Unix epoch; 0 if it was not used since the start.
    last_use: Arc<AtomicU64>,
}

#[derive(Debug)]
pub(super) struct TokenLookup {
    pub(super) by_id: TokensById,
    /// The newest first.
    pub(super) by_certificate: HashMap<CertificatePattern, Vec<Arc<TokenEntry>>>,
}

impl TokenEntry {
    pub(super) fn new(token: Token, hash: Option<SecretHash>) -> Self {
        let identity = Arc::new(Identity::new(token.id.clone(), token.name.clone(), token.grants.clone()));
        Self { token, hash, identity, last_use: Arc::default() }
    }

    /// With other dates. The identity stays, or its streams would never learn that it has ended.
    pub(super) fn with(&self, token: Token) -> Arc<Self> {
        Arc::new(Self { token, ..self.clone() })
    }

    pub(super) fn is_valid(&self, now: SystemTime) -> bool {
        self.token.expires_at.is_none_or(|end| now < end)
    }

    /// Only one with a secret counts: nobody may have a fitting certificate.
    pub(super) fn is_admin(&self, now: SystemTime) -> bool {
        self.identity.is_admin() && self.hash.is_some() && self.is_valid(now)
    }

    pub(super) fn used(&self, now: SystemTime) -> Arc<Identity> {
        self.last_use.store(now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(), Ordering::Relaxed);
        Arc::clone(&self.identity)
    }

    /// With its last use, saved or not.
    pub(super) fn shown(&self) -> Token {
        let seconds = self.last_use.load(Ordering::Relaxed);
        let unsaved = (seconds > 0).then(|| UNIX_EPOCH + Duration::from_secs(seconds));
        Token { last_used_at: self.token.last_used_at.max(unsaved), ..self.token.clone() }
    }
}

impl TokenLookup {
    pub(super) fn new(by_id: TokensById) -> Self {
        let mut by_certificate: HashMap<_, Vec<_>> = HashMap::new();
        for entry in by_id.values() {
            if let Some(pattern) = &entry.token.certificate {
                by_certificate.entry(pattern.clone()).or_default().push(Arc::clone(entry));
            }
        }
        by_certificate
            .values_mut()
            .for_each(|same| same.sort_by_key(|entry| Reverse(entry.token.created_at)));
        Self { by_id, by_certificate }
    }
}
