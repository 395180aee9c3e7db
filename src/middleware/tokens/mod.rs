//! Tokens: which exist, and who has them. A caller shows a token's secret, or a client certificate that the token is for.
//!
//! A secret reads `bbq_<id>_<43 characters>`: the id finds the token, the rest is 256 random bits. Only the SHA-256 of the
//! whole text is kept; a slow password hash would add nothing to so much randomness and cost every call. Hashes are
//! compared in constant time.
//!
//! Always true: what [`TokenTable::create`] and [`TokenTable::revoke`] returned is in the file, synced, before it counts.
//! It never reads a clock; time is an argument. A token whose time is over is as good as gone.

mod entry;
mod error;
mod file;
mod secret;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, SystemTime};

use bbq_types::{CertificateNames, CertificatePattern};
use entry::{TokenEntry, TokenLookup, TokensById};
pub use error::{CreateError, RevokeError, RotateError, TokenFileError};
use secret::SecretHash;

use super::identity::{Grant, Identity};

/// How many tokens there may be; each costs a few hundred bytes of memory and of every change to the file.
pub const TOKENS_MAX: usize = 10_000;
/// The longest name, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// How many grants a token may have; each is looked at on every call.
pub const GRANTS_MAX: usize = 100;

/// A token without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// Names the token; not secret.
    pub id: String,
    /// The name that its creator gave it.
    pub name: String,
    pub grants: Vec<Grant>,
    /// When it was made, in whole milliseconds.
    pub created_at: SystemTime,
    /// When it ends; nothing if never.
    pub expires_at: Option<SystemTime>,
    /// The client certificates that it is for. Then it has no secret.
    pub certificate: Option<CertificatePattern>,
    /// When a call last began with it, in whole seconds.
    pub last_used_at: Option<SystemTime>,
    /// The id of the token that a rotation made of it.
    pub replaced_by: Option<String>,
}

/// The secret that a caller sends. It is shown once and never printed by `{:?}`.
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

/// All tokens of a server, in memory and in their file.
#[derive(Debug)]
pub struct TokenTable {
    path: PathBuf,
    /// Held while the file is written, so that changes happen one after the other and lookups never wait for a disk.
    writing: Mutex<()>,
    tokens: RwLock<TokenLookup>,
    share: OnceLock<Replicate>,
}

/// Tells others of what the file will say, before it does. Blocks.
pub struct Replicate(pub Tell);

/// Takes all that the file will say.
pub type Tell = Box<dyn Fn(&[u8]) -> io::Result<()> + Send + Sync>;

impl fmt::Debug for Replicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Share(..)")
    }
}

impl TokenTable {
    /// Reads the tokens in this file; there are none if it does not exist. Blocks.
    pub fn open(path: &Path) -> Result<Self, TokenFileError> {
        let tokens = file::read(path)?;
        Ok(Self {
            path: path.to_owned(),
            writing: Mutex::new(()),
            tokens: RwLock::new(TokenLookup::new(tokens)),
            share: OnceLock::new(),
        })
    }

    /// From now on, no change counts that others were not told of.
    pub fn share(&self, share: Replicate) {
        _ = self.share.set(share);
    }

    /// The table, serialized as in the token file.
    ///
    /// # Errors
    /// If serializing fails.
    pub fn contents(&self) -> io::Result<Vec<u8>> {
        file::contents(&self.snapshot())
    }

    /// Others changed the tokens. They count even if the file can't be written. Blocks.
    pub fn adopt(&self, contents: &[u8]) -> Result<(), TokenFileError> {
        let corrupt = |reason| TokenFileError::Corrupt { path: self.path.clone(), reason };
        let mut tokens = file::parse(contents).map_err(corrupt)?;
        let (_writing, before) = self.begin_change();
        if tokens.values().map(|entry| &entry.token).eq(before.values().map(|entry| &entry.token)) {
            return Ok(());
        }
        for (id, entry) in &before {
            match tokens.get_mut(id) {
                Some(known) if known.hash == entry.hash => *known = entry.with(known.token.clone()),
                Some(_) | None => entry.identity.revoke(),
            }
        }
        self.set(tokens.clone());
        file::write(&self.path, &tokens)
            .map_err(|error| TokenFileError::Read { path: self.path.clone(), error })
    }

    /// Finds the identity for a secret, if its token is valid at `now`.
    #[must_use]
    pub fn authenticate(&self, secret: &str, now: SystemTime) -> Option<Arc<Identity>> {
        let entry = Arc::clone(self.read().by_id.get(secret::id_of(secret)?)?);
        (entry.hash.as_ref()?.is_of(secret) && entry.is_valid(now)).then(|| entry.used(now))
    }

    /// Finds the identity for a verified certificate's names. The narrowest pattern wins, and among its tokens the newest.
    #[must_use]
    pub fn recognise(&self, names: &CertificateNames, now: SystemTime) -> Option<Arc<Identity>> {
        let tokens = self.read();
        let mut found = names.patterns().filter_map(|pattern| tokens.by_certificate.get(&pattern)).flatten();
        found.find(|entry| entry.is_valid(now)).map(|entry| entry.used(now))
    }

    /// Makes a token that lasts for `time_to_live`, or for ever. Blocks until it is on disk.
    pub fn create(
        &self,
        name: &str,
        grants: Vec<Grant>,
        time_to_live: Option<Duration>,
        now: SystemTime,
    ) -> Result<(Token, Secret), CreateError> {
        self.create_once_kept(name, grants, time_to_live, now, |_| Ok(()))
    }

    /// The same, once `keep` has put the secret where it is found again: a stop in between must not leave a token that nobody has.
    pub fn create_once_kept(
        &self,
        name: &str,
        grants: Vec<Grant>,
        time_to_live: Option<Duration>,
        now: SystemTime,
        keep: impl FnOnce(&str) -> io::Result<()>,
    ) -> Result<(Token, Secret), CreateError> {
        let (_writing, mut tokens) = self.begin_change();
        let (token, secret) = draft(&mut tokens, name, grants, time_to_live, now)?;
        keep(&secret.0).map_err(|error| CreateError::Write { path: self.path.clone(), error })?;
        self.add(tokens, &token, Some(&secret)).map(|()| (token, secret))
    }

    /// Makes a token without a secret, for clients with certain certificates. Blocks until it is on disk.
    pub fn create_for(
        &self,
        certificate: CertificatePattern,
        name: &str,
        grants: Vec<Grant>,
        time_to_live: Option<Duration>,
        now: SystemTime,
    ) -> Result<Token, CreateError> {
        let (_writing, mut tokens) = self.begin_change();
        let (token, _) = draft(&mut tokens, name, grants, time_to_live, now)?;
        let token = Token { certificate: Some(certificate), ..token };
        self.add(tokens, &token, None).map(|()| token)
    }

    /// Makes a token like this one, which lasts as long or for `life_max`. The old one ends after `overlap`. Blocks until both are on disk.
    pub fn rotate(
        &self,
        id: &str,
        overlap: Duration,
        life_max: Option<Duration>,
        now: SystemTime,
    ) -> Result<(Token, Secret), RotateError> {
        let (_writing, mut tokens) = self.begin_change();
        let old = Arc::clone(tokens.get(id).ok_or(RotateError::NotFound)?);
        let Token { name, grants, created_at, expires_at, replaced_by, .. } = &old.token;
        if old.hash.is_none() {
            return Err(RotateError::NoSecret);
        }
        if let Some(next) = replaced_by {
            return Err(RotateError::Replaced(next.clone()));
        }
        let life = expires_at.and_then(|end| end.duration_since(*created_at).ok());
        let life_max = life_max.filter(|_| !is_last_admin(&tokens, &old, now));
        let (token, secret) =
            draft(&mut tokens, name, grants.clone(), life.into_iter().chain(life_max).min(), now)?;
        let end = now.checked_add(overlap).map(file::whole_milliseconds);
        let (expires_at, replaced_by) = (end.into_iter().chain(*expires_at).min(), Some(token.id.clone()));
        tokens.insert(id.to_owned(), old.with(Token { expires_at, replaced_by, ..old.token.clone() }));
        self.add(tokens, &token, Some(&secret))?;
        Ok((token, secret))
    }

    /// Ends a token, for the streams that it has open too. Blocks until that is on disk.
    pub fn revoke(&self, id: &str, now: SystemTime) -> Result<(), RevokeError> {
        let (_writing, mut tokens) = self.begin_change();
        let Some(entry) = tokens.remove(id) else { return Err(RevokeError::NotFound { id: id.to_owned() }) };
        if is_last_admin(&tokens, &entry, now) {
            return Err(RevokeError::LastAdmin { id: id.to_owned() });
        }
        self.commit(tokens).map_err(|error| RevokeError::Write { path: self.path.clone(), error })?;
        entry.identity.revoke();
        Ok(())
    }

    /// Saves when each token was used last, if that has changed. Blocks.
    pub fn save_uses(&self) -> io::Result<()> {
        let (_writing, tokens) = self.begin_change();
        if tokens.values().all(|entry| entry.shown() == entry.token) {
            return Ok(());
        }
        self.commit(tokens.into_iter().map(|(id, entry)| (id, entry.with(entry.shown()))).collect())
    }

    /// Ends the streams of tokens whose time is over. To be called now and then.
    pub fn end_expired(&self, now: SystemTime) {
        self.read()
            .by_id
            .values()
            .filter(|entry| !entry.is_valid(now))
            .for_each(|entry| entry.identity.expire());
    }

    /// All tokens by id, those whose time is over too.
    #[must_use]
    pub fn list(&self) -> Vec<Token> {
        self.read().by_id.values().map(|entry| entry.shown()).collect()
    }

    /// Whether anyone with a secret could make a token at this time.
    #[must_use]
    pub fn has_admin(&self, now: SystemTime) -> bool {
        self.read().by_id.values().any(|entry| entry.is_admin(now))
    }

    fn read(&self) -> RwLockReadGuard<'_, TokenLookup> {
        self.tokens.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn snapshot(&self) -> TokensById {
        self.read().by_id.clone()
    }

    fn begin_change(&self) -> (MutexGuard<'_, ()>, TokensById) {
        (self.writing.lock().unwrap_or_else(PoisonError::into_inner), self.snapshot())
    }

    fn add(&self, mut tokens: TokensById, token: &Token, secret: Option<&Secret>) -> Result<(), CreateError> {
        let hash = secret.map(|secret| SecretHash::of(&secret.0));
        tokens.insert(token.id.clone(), Arc::new(TokenEntry::new(token.clone(), hash)));
        self.commit(tokens).map_err(|error| CreateError::Write { path: self.path.clone(), error })
    }

    fn commit(&self, tokens: TokensById) -> io::Result<()> {
        if let Some(Replicate(share)) = self.share.get() {
            share(&file::contents(&tokens)?)?;
        }
        file::write(&self.path, &tokens)?;
        self.set(tokens);
        Ok(())
    }

    fn set(&self, tokens: TokensById) {
        let tokens = TokenLookup::new(tokens);
        *self.tokens.write().unwrap_or_else(PoisonError::into_inner) = tokens;
    }
}

/// A token that is not among `tokens` yet. Expired ones go if it needs their room.
fn draft(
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
    let created_at = file::whole_milliseconds(now);
    let end =
        |time_to_live| file::end(created_at, time_to_live).ok_or(CreateError::TimeToLive { time_to_live });
    let expires_at = time_to_live.map(end).transpose()?;
    if tokens.len() >= TOKENS_MAX {
        tokens.extract_if(.., |_, entry| !entry.is_valid(now)).for_each(|(_, entry)| entry.identity.expire());
    }
    if tokens.len() >= TOKENS_MAX {
        return Err(CreateError::TooMany);
    }
    let (id, secret) = secret::draw(|id| tokens.contains_key(id));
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

/// Whether nobody could make tokens without this one, now or later.
fn is_last_admin(tokens: &TokensById, entry: &TokenEntry, now: SystemTime) -> bool {
    let mut others = tokens.values().filter(|other| other.token.id != entry.token.id && other.is_admin(now));
    // A token that ends would only put off the day on which nobody is left.
    entry.is_admin(now)
        && !others.any(|other| entry.token.expires_at.is_some() || other.token.expires_at.is_none())
}

#[cfg(test)]
mod tests;
