//! The token table. A caller authenticates with a token's secret, with a client certificate or a JWT that matches
//! the token's pattern, or with a signature made with its access key.
//!
//! The table never reads a clock; callers pass the time. An expired token is rejected like an unknown one.
//!
//! The tokens are rows of the replicated state, and the table is an index of the committed rows. It does no
//! I/O: a `plan_` method validates a change and returns the rows to write, and the server commits them.
//!
//! Invariant: only [`TokenTable::update`] changes the table, so a change takes effect after its commit.

mod access_key;
mod entry;
mod holder;
mod row;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, SystemTime};

pub use access_key::{AccessKey, Secret, SigningKey};
use bbq_types::{CertificateNames, RowChange, RowTable, SignedBy};
use entry::{SecretHash, TokenEntry, TokenLookup, TokensById};
pub use entry::{Token, token_id_of};
pub(crate) use holder::SUBJECT_BYTES_MAX;
pub use holder::{Holder, InvalidSubjectPattern, SubjectPattern};
use tokio::sync::{OwnedMutexGuard, watch};

use crate::identity::{Grant, Identity};

/// The maximum number of tokens.
pub const TOKENS_MAX: usize = 10_000;
/// The maximum length of a token name, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// The maximum number of grants per token. Every call scans them.
pub const GRANTS_MAX: usize = 100;

/// A validated change that has not been committed yet.
#[derive(Debug)]
#[must_use]
pub struct Plan<T> {
    /// The rows to write, atomically.
    pub changes: Vec<RowChange>,
    /// The response to the caller after the commit.
    pub result: T,
}

/// The committed tokens. Empty until the first [`update`](Self::update).
#[derive(Debug, Default)]
pub struct TokenTable {
    /// The rows that `tokens` was built from. The lock serializes updates without blocking lookups.
    rows: Mutex<RowTable>,
    tokens: RwLock<TokenLookup>,
    change_lock: Arc<tokio::sync::Mutex<()>>,
}

impl TokenTable {
    /// Brings the table up to date with the committed rows, and aborts the streams of deleted tokens.
    ///
    /// Does nothing if the channel is closed, because its node has stopped, and the table may already hold
    /// the newer rows of the node that replaced it.
    pub fn update(&self, committed: &watch::Receiver<RowTable>) {
        let mut old_rows = self.rows.lock().unwrap_or_else(PoisonError::into_inner);
        // Read the rows under the lock, so that a slow caller cannot install older ones over newer ones.
        let rows = committed.borrow().clone();
        if committed.has_changed().is_err() || rows.is_clone_of(&old_rows) {
            return;
        }
        let written = rows.unshared_with(&old_rows).filter(|&(id, row)| old_rows.get(id) != Some(row));
        let deleted = old_rows.unshared_with(&rows).filter(|(id, _)| rows.get(id).is_none());
        // Decode first, because lookups wait for the write lock.
        let changes: Vec<_> = written
            .map(|(id, row)| (id, self.entry_for(id, row)))
            .chain(deleted.map(|(id, _)| (id, None)))
            .collect();
        let mut revoked = Vec::new();
        let mut tokens = self.tokens.write().unwrap_or_else(PoisonError::into_inner);
        for (id, entry) in changes {
            let old = tokens.remove(id);
            revoked.extend(old.filter(|old| entry.as_ref().is_none_or(|entry| entry.hash != old.hash)));
            if let Some(entry) = entry {
                tokens.insert(id.clone(), entry);
            }
        }
        drop(tokens);
        *old_rows = rows;
        for entry in revoked {
            entry.identity().revoke();
        }
    }

    /// The entry for a new or changed row. A token that keeps its secret keeps its identity.
    fn entry_for(&self, id: &str, row: &[u8]) -> Option<Arc<TokenEntry>> {
        let Some((token, hash)) = row::decode(id, row) else {
            tracing::error!(id, "cannot decode a token, so it is refused; check this node's version");
            return None;
        };
        Some(match self.read().by_id.get(id) {
            Some(old) if old.hash == hash => old.with_token(token),
            _ => Arc::new(TokenEntry::new(token, hash)),
        })
    }

    /// Keeps the table up to date until the channel closes.
    pub async fn follow(&self, mut committed: watch::Receiver<RowTable>) {
        self.update(&committed);
        while committed.changed().await.is_ok() {
            self.update(&committed);
        }
    }

    /// Serializes changes. A plan is only valid if this lock is held from before the planning until the table
    /// has been updated.
    pub async fn lock_changes(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.change_lock).lock_owned().await
    }

    /// Finds the identity for a secret, if its token is valid at `now`.
    #[must_use]
    pub fn authenticate(&self, secret: &str, now: SystemTime) -> Option<Arc<Identity>> {
        let entry = Arc::clone(self.read().by_id.get(token_id_of(secret)?)?);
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
        Some(self.find_holder(names.patterns().map(Holder::Certificate), now)?.record_use(now))
    }

    /// Likewise for the subject of a verified JWT.
    pub(crate) fn authenticate_subject(&self, subject: &str, now: SystemTime) -> Option<Arc<Identity>> {
        Some(self.find_holder(SubjectPattern::matching(subject).map(Holder::Subject), now)?.record_use(now))
    }

    /// Like [`Self::authenticate_subject`], but does not record a use of the token.
    pub(crate) fn find_subject(&self, subject: &str, now: SystemTime) -> Option<Arc<Identity>> {
        Some(self.find_holder(SubjectPattern::matching(subject).map(Holder::Subject), now)?.identity())
    }

    fn find_holder(&self, holders: impl Iterator<Item = Holder>, now: SystemTime) -> Option<Arc<TokenEntry>> {
        let tokens = self.read();
        let mut candidates =
            holders.filter_map(|holder| tokens.by_holder.get(&holder)).flat_map(BTreeMap::values);
        candidates.find(|entry| entry.is_valid(now)).cloned()
    }

    /// Finds the key with which to verify a signature, if the token of `access_key_id` is valid at `now`.
    #[must_use]
    pub fn signing_key(&self, access_key_id: &str, now: SystemTime) -> Option<SigningKey> {
        let entry = Arc::clone(self.read().by_id.get(&access_key::token_id_of(access_key_id)?)?);
        let key = entry.token.access_key.as_ref()?;
        (entry.hash.as_ref()?.verify(access_key_id) && entry.is_valid(now)).then(|| SigningKey {
            identity: entry.identity(),
            namespace: key.namespace.clone(),
            secret: Secret(key.secret(access_key_id)),
        })
    }

    /// Whether `access_key_id` is well formed and names a token that this table does not have. On a follower,
    /// that token may be about to arrive.
    #[must_use]
    pub fn lacks_token_of(&self, access_key_id: &str) -> bool {
        access_key::token_id_of(access_key_id).is_some_and(|id| !self.read().by_id.contains_key(&id))
    }

    /// Finds the identity for a request whose signature a node has verified.
    #[must_use]
    pub fn authenticate_signer(&self, SignedBy(id): &SignedBy, now: SystemTime) -> Option<Arc<Identity>> {
        let entry = Arc::clone(self.read().by_id.get(&**id)?);
        (entry.token.access_key.is_some() && entry.is_valid(now)).then(|| entry.record_use(now))
    }

    /// Plans a new token. A `time_to_live` of `None` means that it never expires.
    pub fn plan_create(
        &self,
        name: &str,
        grants: Vec<Grant>,
        time_to_live: Option<Duration>,
        now: SystemTime,
    ) -> Result<Plan<(Token, Secret)>, CreateError> {
        let mut plan = new_token(&self.read().by_id, name, grants, time_to_live, now)?;
        let (token, secret) = &plan.result;
        plan.changes.push(row::put(token, Some(&SecretHash::of(&secret.0))));
        Ok(plan)
    }

    /// Plans a token that never expires, even in a full table. Evicts nothing.
    pub fn plan_create_beyond_limit(
        &self,
        name: &str,
        grants: Vec<Grant>,
        now: SystemTime,
    ) -> Result<Plan<(Token, Secret)>, CreateError> {
        let (_, secret) = entry::generate(|id| self.contains(id));
        Self::default().plan_import(&secret, name, grants, now)
    }

    /// Plans a token that never expires, with a secret that the operator has chosen.
    pub fn plan_import(
        &self,
        secret: &str,
        name: &str,
        grants: Vec<Grant>,
        now: SystemTime,
    ) -> Result<Plan<(Token, Secret)>, CreateError> {
        let id = token_id_of(secret).ok_or(CreateError::Secret)?.to_owned();
        let Plan { mut changes, result: (token, _) } =
            new_token(&self.read().by_id, name, grants, None, now)?;
        let token = Token { id, ..token };
        changes.push(row::put(&token, Some(&SecretHash::of(secret))));
        Ok(Plan { changes, result: (token, Secret(secret.to_owned())) })
    }

    /// Plans a token without a secret, for the callers that match `holder`.
    pub fn plan_create_for(
        &self,
        holder: Holder,
        name: &str,
        grants: Vec<Grant>,
        time_to_live: Option<Duration>,
        now: SystemTime,
    ) -> Result<Plan<Token>, CreateError> {
        let Plan { mut changes, result: (token, _) } =
            new_token(&self.read().by_id, name, grants, time_to_live, now)?;
        let token = Token { holder: Some(holder), ..token };
        changes.push(row::put(&token, None));
        Ok(Plan { changes, result: token })
    }

    /// Plans a token with an access key for `namespace`. The result has the access key ID.
    pub fn plan_create_access_key(
        &self,
        namespace: &str,
        name: &str,
        grants: Vec<Grant>,
        time_to_live: Option<Duration>,
        now: SystemTime,
    ) -> Result<Plan<(Token, Secret)>, CreateError> {
        let Plan { mut changes, result: (token, _) } =
            new_token(&self.read().by_id, name, grants, time_to_live, now)?;
        let (key, access_key_id) = AccessKey::generate(&token.id, namespace);
        let token = Token { access_key: Some(key), ..token };
        changes.push(row::put(&token, Some(&SecretHash::of(&access_key_id))));
        Ok(Plan { changes, result: (token, Secret(access_key_id)) })
    }

    /// Plans a replacement for token `id`, which then expires after `overlap`.
    ///
    /// The replacement has the same lifetime as the old token. That lifetime is capped at `ttl_max`, unless
    /// the old token is the last admin token.
    pub fn plan_rotate(
        &self,
        id: &str,
        overlap: Duration,
        ttl_max: Option<Duration>,
        now: SystemTime,
    ) -> Result<Plan<(Token, Secret)>, RotateError> {
        let old = self.read().by_id.get(id).cloned().ok_or(RotateError::NotFound)?;
        let Token { name, grants, created_at, expires_at, replaced_by, .. } = &old.token;
        if old.hash.is_none() {
            return Err(RotateError::NoSecret);
        }
        if let Some(replacement_id) = replaced_by {
            return Err(RotateError::Replaced(replacement_id.clone()));
        }
        let lifetime = expires_at.and_then(|expiry| expiry.duration_since(*created_at).ok());
        let ttl_max = if is_last_admin(&self.read().by_id, &old, now) { None } else { ttl_max };
        let grants = grants.clone();
        let lifetime = lifetime.into_iter().chain(ttl_max).min();
        let mut plan = match &old.token.access_key {
            Some(key) => self.plan_create_access_key(&key.namespace, name, grants, lifetime, now)?,
            None => self.plan_create(name, grants, lifetime, now)?,
        };
        let overlap_end = now.checked_add(overlap).map(row::truncate_to_milliseconds);
        let replaced = Token {
            expires_at: overlap_end.into_iter().chain(*expires_at).min(),
            replaced_by: Some(plan.result.0.id.clone()),
            ..old.token.clone()
        };
        // This goes first, so that an expired token that the plan evicts stays evicted.
        plan.changes.insert(0, row::put(&replaced, old.hash.as_ref()));
        Ok(plan)
    }

    /// Plans the deletion of a token.
    pub fn plan_revoke(&self, id: &str, now: SystemTime) -> Result<Plan<()>, RevokeError> {
        let tokens = self.read();
        let entry = tokens.by_id.get(id).ok_or_else(|| RevokeError::NotFound { id: id.to_owned() })?;
        if is_last_admin(&tokens.by_id, entry, now) {
            return Err(RevokeError::LastAdmin { id: id.to_owned() });
        }
        Ok(Plan { changes: vec![row::delete(id)], result: () })
    }

    /// The IDs of the tokens that were used after the time in their row.
    #[must_use]
    pub fn ids_with_unsaved_use(&self) -> Vec<String> {
        let tokens = self.read();
        let used = tokens.by_id.iter().filter(|(_, entry)| entry.token_with_last_use() != entry.token);
        used.map(|(id, _)| id.clone()).collect()
    }

    /// Plans to save the last-use times of those of the tokens `ids` that still exist.
    pub fn plan_save_last_use(&self, ids: &[String]) -> Plan<()> {
        let tokens = self.read();
        let entries = ids.iter().filter_map(|id| tokens.by_id.get(id));
        let changes = entries.map(|entry| row::put(&entry.token_with_last_use(), entry.hash.as_ref()));
        Plan { changes: changes.collect(), result: () }
    }

    /// Aborts the streams of expired tokens. Must be called periodically.
    pub fn abort_expired(&self, now: SystemTime) {
        for entry in self.read().by_id.values().filter(|entry| !entry.is_valid(now)) {
            entry.expire();
        }
    }

    /// How many tokens expire soon, and either have no replacement or are still in use.
    #[must_use]
    pub fn count_expiring(&self, now: SystemTime) -> u32 {
        self.read().by_id.values().map(|entry| u32::from(entry.is_expiring(now))).sum()
    }

    /// Returns all tokens ordered by ID, including expired ones.
    #[must_use]
    pub fn list(&self) -> Vec<Token> {
        self.read().by_id.values().map(|entry| entry.token_with_last_use()).collect()
    }

    /// The token `id`, expired or not.
    #[must_use]
    pub fn get(&self, id: &str) -> Option<Token> {
        self.read().by_id.get(id).map(|entry| entry.token_with_last_use())
    }

    /// Whether the token `id` exists, expired or not.
    #[must_use]
    pub fn contains(&self, id: &str) -> bool {
        self.read().by_id.contains_key(id)
    }

    /// Whether a valid admin token with a secret exists.
    #[must_use]
    pub fn has_admin(&self, now: SystemTime) -> bool {
        self.read().by_id.values().any(|entry| entry.is_usable_admin(now))
    }

    fn read(&self) -> RwLockReadGuard<'_, TokenLookup> {
        self.tokens.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Validates and builds a token. The plan does not write it yet, but evicts the expired tokens if the table
/// is full.
fn new_token(
    tokens: &TokensById,
    name: &str,
    grants: Vec<Grant>,
    time_to_live: Option<Duration>,
    now: SystemTime,
) -> Result<Plan<(Token, Secret)>, CreateError> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(CreateError::Name { length: name.len() });
    }
    if grants.is_empty() || grants.len() > GRANTS_MAX {
        return Err(CreateError::Grants { count: grants.len() });
    }
    let created_at = row::truncate_to_milliseconds(now);
    let expiry_after = |time_to_live| {
        row::expiry_time(created_at, time_to_live).ok_or(CreateError::TimeToLive { time_to_live })
    };
    let expires_at = time_to_live.map(expiry_after).transpose()?;
    let mut changes = Vec::new();
    if tokens.len() >= TOKENS_MAX {
        changes
            .extend(tokens.iter().filter(|(_, entry)| !entry.is_valid(now)).map(|(id, _)| row::delete(id)));
    }
    if tokens.len() - changes.len() >= TOKENS_MAX {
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
        holder: None,
        last_used_at: None,
        replaced_by: None,
        access_key: None,
    };
    Ok(Plan { changes, result: (token, Secret(secret)) })
}

/// Whether removing `entry` would leave no admin token, now or once the others expire.
fn is_last_admin(tokens: &TokensById, entry: &TokenEntry, now: SystemTime) -> bool {
    let mut others =
        tokens.values().filter(|other| other.token.id != entry.token.id && other.is_usable_admin(now));
    // If `entry` never expires, another admin token counts only if it never expires either.
    entry.is_usable_admin(now)
        && !others.any(|other| entry.token.expires_at.is_some() || other.token.expires_at.is_none())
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
    #[error("a secret is `bbq_`, 12 lower-case hexadecimal digits, `_` and 43 random characters")]
    Secret,
    #[error("the limit of {TOKENS_MAX} tokens is reached; revoke some with `bbq token revoke`")]
    TooMany,
}

/// An error revoking a token.
#[derive(Debug, thiserror::Error)]
pub enum RevokeError {
    #[error("no token {id:?}; `bbq token list` shows the token IDs")]
    NotFound { id: String },
    /// Without this token, nobody could create tokens any more.
    #[error("token {id} is the last ADMIN token that never expires; create another before revoking it")]
    LastAdmin { id: String },
}

/// An error rotating a token.
#[derive(Debug, thiserror::Error)]
pub enum RotateError {
    #[error("there is no such token; `bbq token list` shows the token IDs")]
    NotFound,
    #[error("this token is for client certificates or JWTs, and has no secret; renew those instead")]
    NoSecret,
    #[error("this token was already replaced by token {0}; rotate the replacement instead")]
    Replaced(String),
    /// The replacement cannot be created.
    #[error(transparent)]
    Create(#[from] CreateError),
}

#[cfg(any(test, feature = "test-util"))]
impl TokenTable {
    /// Makes a plan take effect without a log.
    pub fn commit<T>(&self, plan: Plan<T>) -> T {
        let mut rows = self.rows.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for change in plan.changes {
            rows.apply(change);
        }
        let (_sender, committed) = watch::channel(rows);
        self.update(&committed);
        plan.result
    }
}

#[cfg(test)]
mod tests;
