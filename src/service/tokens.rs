//! Tokens as the service sees them. The server says where they are kept.

use std::sync::Arc;

use bbq_types::{CertificatePattern, Duration, Permission, WallTime};
use futures_util::future::BoxFuture;

/// One permission on some queues: a name, or a prefix followed by `*`; empty for all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenGrant {
    pub permission: Permission,
    /// The pattern of the queues that the grant applies to.
    pub queues: String,
}

/// The permissions of a caller.
pub trait Authority: Send + Sync {
    /// Whether the caller may do this to this queue; `None` for what concerns no single queue.
    fn allows(&self, permission: Permission, queue: Option<&str>) -> bool;
    fn grants(&self) -> Vec<TokenGrant>;
    /// How the caller is called, for error messages.
    fn name(&self) -> &str;
    /// Whether its streams end because its time is over.
    fn has_expired(&self) -> bool;
}

/// A token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenRecord {
    /// Names the token; not secret.
    pub id: String,
    /// The name that its creator gave it.
    pub name: String,
    pub grants: Vec<TokenGrant>,
    /// When it was made.
    pub created_at: WallTime,
    /// When it ends, if ever.
    pub expires_at: Option<WallTime>,
    /// The client certificates that it is for.
    pub certificate: Option<CertificatePattern>,
    /// When a call last began with it.
    pub last_used_at: Option<WallTime>,
}

/// A token that was just made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewToken {
    pub token: TokenRecord,
    /// The secret that a caller sends. The server never stores it.
    pub secret: String,
}

/// Why a token could not be made or revoked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("there is no token {0}; ListTokens (`bbq token list`) shows the ids")]
    NotFound(String),
    /// It is the last one that may do everything.
    #[error("token {0} is the last with admin permission; create another before you revoke it")]
    LastAdmin(String),
    #[error("grant {place}: {problem}")]
    Pattern {
        /// The index of the grant, from 0.
        place: usize,
        problem: String,
    },
    #[error("{field}: {problem}")]
    Invalid {
        /// The field's name on the wire.
        field: &'static str,
        problem: String,
    },
    /// There are as many as there may be.
    #[error("{0}")]
    TooMany(String),
    #[error("the token could not be stored: {0}")]
    Store(String),
}

/// Where tokens are kept. Calls may block on a small file.
pub trait Tokens: Send + Sync {
    /// Makes a token.
    ///
    /// # Errors
    /// If it can't be stored.
    fn create(
        &self,
        name: &str,
        grants: &[TokenGrant],
        lasts: Option<Duration>,
        certificate: Option<CertificatePattern>,
    ) -> Result<NewToken, TokenError>;
    /// Makes a token like this one, which ends after `overlap`.
    ///
    /// # Errors
    /// If there is no such token, it has no secret or a successor, or the change can't be stored.
    fn rotate(&self, id: &str, overlap: Duration) -> Result<NewToken, TokenError>;
    /// The permissions for this secret. `None` if it is unknown, expired or revoked.
    fn bearer<'a>(&'a self, secret: &'a str) -> BoxFuture<'a, Option<Arc<dyn Authority>>>;
    /// All tokens, by id.
    fn list(&self) -> Vec<TokenRecord>;
    /// Ends a token: calls that begin from now on are refused.
    ///
    /// # Errors
    /// If there is no such token, it is the last admin's, or the change can't be stored.
    fn revoke(&self, id: &str) -> Result<(), TokenError>;
}
