//! The token table. A caller authenticates with a token's secret, or with a client certificate that matches
//! the token's pattern.
//!
//! The table never reads a clock; callers pass the time. An expired token is rejected like an unknown one.
//!
//! Invariants: a local change is replicated (in a cluster) and synced to the file before it takes effect.

mod entry;
mod file;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, SystemTime};

use bbq_types::{CertificateNames, CertificatePattern};
use entry::{SecretHash, TokenEntry, TokenLookup, TokensById};

use super::identity::{Grant, Identity};

/// The maximum number of tokens. Every change rewrites the file, at a few hundred bytes per token.
pub const TOKENS_MAX: usize = 10_000;
/// The maximum length of a token name, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// The maximum number of grants per token. Every call scans them.
pub const GRANTS_MAX: usize = 100;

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
    /// The client certificates that the token applies to. Such a token has no secret.
    pub certificate: Option<CertificatePattern>,
    /// When a call last used the token, in whole seconds.
    pub last_used_at: Option<SystemTime>,
    /// The ID of the replacement, if the token has been rotated.
    pub replaced_by: Option<String>,
}

/// A bearer secret. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// The text to send as `authorization: Bearer <text>`.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// All tokens of a server, in memory and on disk. Methods that change tokens block on I/O.
#[derive(Debug)]
pub struct TokenTable {
    path: PathBuf,
    /// Serializes changes. It is separate from `tokens` so that lookups never wait for the disk.
    change_lock: Mutex<()>,
    tokens: RwLock<TokenLookup>,
    replicate: OnceLock<Replicate>,
}

/// Replicates the new contents of the token file before they are written locally. It may block.
pub struct Replicate(pub ReplicateFn);

pub type ReplicateFn = Box<dyn Fn(&[u8]) -> io::Result<()> + Send + Sync>;

impl fmt::Debug for Replicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Replicate(..)")
    }
}

impl TokenTable {
    /// Loads the table. A missing file gives an empty table.
    pub fn open(path: &Path) -> Result<Self, TokenFileError> {
        let tokens = file::read(path)?;
        Ok(Self {
            path: path.to_owned(),
            change_lock: Mutex::new(()),
            tokens: RwLock::new(TokenLookup::new(tokens)),
            replicate: OnceLock::new(),
        })
    }

    /// Installs the replication hook. From then on, a change fails unless it has been replicated.
    pub fn set_replication(&self, replicate: Replicate) {
        _ = self.replicate.set(replicate);
    }

    /// The table, serialized as in the token file.
    ///
    /// # Errors
    /// If serializing fails.
    pub fn serialize(&self) -> io::Result<Vec<u8>> {
        file::serialize(&self.snapshot())
    }

    /// Replaces the tokens with the leader's. They take effect even if writing the local file fails.
    pub fn apply_replicated(&self, contents: &[u8]) -> Result<(), TokenFileError> {
        let corrupt = |reason| TokenFileError::Corrupt { path: self.path.clone(), reason };
        let mut tokens = file::parse(contents).map_err(corrupt)?;
        let (_change_guard, old_tokens) = self.begin_change();
        if tokens.values().map(|entry| &entry.token).eq(old_tokens.values().map(|entry| &entry.token)) {
            return Ok(());
        }
        for (id, entry) in &old_tokens {
            match tokens.get_mut(id) {
                Some(new_entry) if new_entry.hash == entry.hash => {
                    *new_entry = entry.with_token(new_entry.token.clone());
                }
                Some(_) | None => entry.identity.revoke(),
            }
        }
        self.set_lookup(tokens.clone());
        file::write(&self.path, &tokens)
            .map_err(|error| TokenFileError::Read { path: self.path.clone(), error })
    }

    /// Finds the identity for a secret, if its token is valid at `now`.
    #[must_use]
    pub fn authenticate(&self, secret: &str, now: SystemTime) -> Option<Arc<Identity>> {
        let entry = Arc::clone(self.read().by_id.get(entry::token_id_of(secret)?)?);
        (entry.hash.as_ref()?.verify(secret) && entry.is_valid(now)).then(|| entry.record_use(now))
    }

    /// Finds the identity for a verified certificate. If several tokens match, the one with the most specific
    /// pattern wins, and among those the newest.
    #[must_use]
    pub fn authenticate_certificate(
        &self,
        names: &CertificateNames,
        now: SystemTime,
    ) -> Option<Arc<Identity>> {
        let tokens = self.read();
        let mut candidates =
            names.patterns().filter_map(|pattern| tokens.by_certificate.get(&pattern)).flatten();
        candidates.find(|entry| entry.is_valid(now)).map(|entry| entry.record_use(now))
    }

    /// Creates a token. A `time_to_live` of `None` means that it never expires.
    pub fn create(
        &self,
        name: &str,
        grants: Vec<Grant>,
        time_to_live: Option<Duration>,
        now: SystemTime,
    ) -> Result<(Token, Secret), CreateError> {
        self.save_secret_then_create(name, grants, time_to_live, now, |_| Ok(()))
    }

    /// Like [`Self::create`], but calls `save_secret` first, so that a crash cannot leave a token whose
    /// secret is lost.
    pub fn save_secret_then_create(
        &self,
        name: &str,
        grants: Vec<Grant>,
        time_to_live: Option<Duration>,
        now: SystemTime,
        save_secret: impl FnOnce(&str) -> io::Result<()>,
    ) -> Result<(Token, Secret), CreateError> {
        let (_change_guard, mut tokens) = self.begin_change();
        let (token, secret) = new_token(&mut tokens, name, grants, time_to_live, now)?;
        save_secret(&secret.0).map_err(|error| CreateError::Write { path: self.path.clone(), error })?;
        self.add(tokens, &token, Some(&secret)).map(|()| (token, secret))
    }

    /// Creates a token without a secret, for clients whose certificate matches `certificate`.
    pub fn create_for_certificate(
        &self,
        certificate: CertificatePattern,
        name: &str,
        grants: Vec<Grant>,
        time_to_live: Option<Duration>,
        now: SystemTime,
    ) -> Result<Token, CreateError> {
        let (_change_guard, mut tokens) = self.begin_change();
        let (token, _) = new_token(&mut tokens, name, grants, time_to_live, now)?;
        let token = Token { certificate: Some(certificate), ..token };
        self.add(tokens, &token, None).map(|()| token)
    }

    /// Creates a replacement for token `id`, which then expires after `overlap`.
    ///
    /// The replacement has the same lifetime as the old token. That lifetime is capped at `ttl_max`, unless
    /// the old token is the last admin token.
    pub fn rotate(
        &self,
        id: &str,
        overlap: Duration,
        ttl_max: Option<Duration>,
        now: SystemTime,
    ) -> Result<(Token, Secret), RotateError> {
        let (_change_guard, mut tokens) = self.begin_change();
        let old = Arc::clone(tokens.get(id).ok_or(RotateError::NotFound)?);
        let Token { name, grants, created_at, expires_at, replaced_by, .. } = &old.token;
        if old.hash.is_none() {
            return Err(RotateError::NoSecret);
        }
        if let Some(replacement_id) = replaced_by {
            return Err(RotateError::Replaced(replacement_id.clone()));
        }
        let lifetime = expires_at.and_then(|expiry| expiry.duration_since(*created_at).ok());
        let ttl_max = ttl_max.filter(|_| !is_last_admin(&tokens, &old, now));
        let (token, secret) =
            new_token(&mut tokens, name, grants.clone(), lifetime.into_iter().chain(ttl_max).min(), now)?;
        let overlap_end = now.checked_add(overlap).map(file::truncate_to_milliseconds);
        let (expires_at, replaced_by) =
            (overlap_end.into_iter().chain(*expires_at).min(), Some(token.id.clone()));
        tokens.insert(id.to_owned(), old.with_token(Token { expires_at, replaced_by, ..old.token.clone() }));
        self.add(tokens, &token, Some(&secret))?;
        Ok((token, secret))
    }

    /// Deletes a token and aborts its open streams.
    pub fn revoke(&self, id: &str, now: SystemTime) -> Result<(), RevokeError> {
        let (_change_guard, mut tokens) = self.begin_change();
        let Some(entry) = tokens.remove(id) else { return Err(RevokeError::NotFound { id: id.to_owned() }) };
        if is_last_admin(&tokens, &entry, now) {
            return Err(RevokeError::LastAdmin { id: id.to_owned() });
        }
        self.commit(tokens).map_err(|error| RevokeError::Write { path: self.path.clone(), error })?;
        entry.identity.revoke();
        Ok(())
    }

    /// Persists the tokens' last-use times, if any has changed.
    pub fn save_last_use(&self) -> io::Result<()> {
        let (_change_guard, tokens) = self.begin_change();
        if tokens.values().all(|entry| entry.token_with_last_use() == entry.token) {
            return Ok(());
        }
        self.commit(
            tokens
                .into_iter()
                .map(|(id, entry)| (id, entry.with_token(entry.token_with_last_use())))
                .collect(),
        )
    }

    /// Aborts the streams of expired tokens. Must be called periodically.
    pub fn abort_expired(&self, now: SystemTime) {
        self.read()
            .by_id
            .values()
            .filter(|entry| !entry.is_valid(now))
            .for_each(|entry| entry.identity.expire());
    }

    /// Returns all tokens ordered by ID, including expired ones.
    #[must_use]
    pub fn list(&self) -> Vec<Token> {
        self.read().by_id.values().map(|entry| entry.token_with_last_use()).collect()
    }

    /// Whether a valid admin token with a secret exists.
    #[must_use]
    pub fn has_admin(&self, now: SystemTime) -> bool {
        self.read().by_id.values().any(|entry| entry.is_usable_admin(now))
    }

    fn read(&self) -> RwLockReadGuard<'_, TokenLookup> {
        self.tokens.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn snapshot(&self) -> TokensById {
        self.read().by_id.clone()
    }

    fn begin_change(&self) -> (MutexGuard<'_, ()>, TokensById) {
        (self.change_lock.lock().unwrap_or_else(PoisonError::into_inner), self.snapshot())
    }

    fn add(&self, mut tokens: TokensById, token: &Token, secret: Option<&Secret>) -> Result<(), CreateError> {
        let hash = secret.map(|secret| SecretHash::of(&secret.0));
        tokens.insert(token.id.clone(), Arc::new(TokenEntry::new(token.clone(), hash)));
        self.commit(tokens).map_err(|error| CreateError::Write { path: self.path.clone(), error })
    }

    fn commit(&self, tokens: TokensById) -> io::Result<()> {
        if let Some(Replicate(replicate)) = self.replicate.get() {
            replicate(&file::serialize(&tokens)?)?;
        }
        file::write(&self.path, &tokens)?;
        self.set_lookup(tokens);
        Ok(())
    }

    fn set_lookup(&self, tokens: TokensById) {
        let tokens = TokenLookup::new(tokens);
        *self.tokens.write().unwrap_or_else(PoisonError::into_inner) = tokens;
    }
}

/// Validates and builds a token without inserting it. Evicts expired tokens if the table is full.
fn new_token(
    tokens: &mut TokensById,
    name: &str,
    grants: Vec<Grant>,
    time_to_live: Option<Duration>,
    now: SystemTime,
) -> Result<(Token, Secret), CreateError> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(CreateError::Name { length: name.len() });
    }
    if grants.is_empty() || grants.len() > GRANTS_MAX {
        return Err(CreateError::Grants { count: grants.len() });
    }
    let created_at = file::truncate_to_milliseconds(now);
    let expiry_after = |time_to_live| {
        file::expiry_time(created_at, time_to_live).ok_or(CreateError::TimeToLive { time_to_live })
    };
    let expires_at = time_to_live.map(expiry_after).transpose()?;
    if tokens.len() >= TOKENS_MAX {
        tokens.extract_if(.., |_, entry| !entry.is_valid(now)).for_each(|(_, entry)| entry.identity.expire());
    }
    if tokens.len() >= TOKENS_MAX {
        return Err(CreateError::TooMany);
    }
    let (id, secret) = entry::generate(|id| tokens.contains_key(id));
    let name = name.to_owned();
    let token = Token {
        id,
        name,
        grants,
        created_at,
        expires_at,
        certificate: None,
        last_used_at: None,
        replaced_by: None,
    };
    Ok((token, Secret(secret)))
}

/// Whether removing `entry` would leave no admin token, now or once the others expire.
fn is_last_admin(tokens: &TokensById, entry: &TokenEntry, now: SystemTime) -> bool {
    let mut others =
        tokens.values().filter(|other| other.token.id != entry.token.id && other.is_usable_admin(now));
    // If `entry` never expires, another admin token counts only if it never expires either.
    entry.is_usable_admin(now)
        && !others.any(|other| entry.token.expires_at.is_some() || other.token.expires_at.is_none())
}

/// An error reading the token file.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    #[error("cannot read tokens from {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("{} is corrupt: {reason}; {}", path.display(), Self::ADVICE)]
    Corrupt { path: PathBuf, reason: String },
}

impl TokenFileError {
    /// Tells the operator how to recover.
    pub const ADVICE: &str = "change this file only with `bbq token`: restore it from a backup, or \
        move it and client.toml away, which invalidates all tokens; the next start creates an admin token";
}

/// An error creating a token.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    #[error("name is {length} bytes, it must be 1 to {NAME_BYTES_MAX}")]
    Name { length: usize },
    /// A token without grants allows nothing, and too many grants slow down every call.
    #[error("a token needs 1 to {GRANTS_MAX} grants, got {count}")]
    Grants { count: usize },
    #[error("time_to_live is {time_to_live:?}, it must be above 0 and end before the year 10000")]
    TimeToLive { time_to_live: Duration },
    #[error("the limit of {TOKENS_MAX} tokens is reached; revoke some with `bbq token revoke`")]
    TooMany,
    #[error("cannot write tokens to {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
}

/// An error revoking a token.
#[derive(Debug, thiserror::Error)]
pub enum RevokeError {
    #[error("no token {id:?}; `bbq token list` shows the token IDs")]
    NotFound { id: String },
    /// Without this token, nobody could create tokens any more.
    #[error("token {id} is the last ADMIN token that never expires; create another before revoking it")]
    LastAdmin { id: String },
    #[error("cannot write tokens to {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
}

/// An error rotating a token.
#[derive(Debug, thiserror::Error)]
pub enum RotateError {
    #[error("there is no such token; `bbq token list` shows the token IDs")]
    NotFound,
    #[error("this token is for client certificates and has no secret; renew the certificates instead")]
    NoSecret,
    #[error("this token was already replaced by token {0}; rotate the replacement instead")]
    Replaced(String),
    /// The replacement cannot be created.
    #[error(transparent)]
    Create(#[from] CreateError),
}

#[cfg(test)]
mod tests;
