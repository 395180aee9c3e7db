//! An authenticated caller's identity and grants.
//!
//! Permission checks depend only on the grants. MANAGE includes PUBLISH and CONSUME on the same queues. ADMIN
//! includes everything on every queue, regardless of its pattern.

use std::fmt;
use std::str::FromStr;

use bbq_api::rejection::Rejection;
use bbq_types::Owner;
pub use bbq_types::Permission;
use serde::{Deserialize, Serialize};

use crate::signal::AbortSignal;

/// The queues that a grant applies to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum QueuePattern {
    /// Every queue. Written as an empty string or `*`.
    All,
    Exact(String),
    /// Queues whose name starts with the prefix. Written as `prefix*`.
    Prefix(String),
}

/// The reason a string is not a valid [`QueuePattern`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("queue pattern is {length} bytes, the limit is {}", QueuePattern::BYTES_MAX)]
    TooLong { length: usize },
    #[error(
        "queue pattern {pattern:?}: {character:?} is not allowed; use a queue name, or a prefix followed \
         by `*`"
    )]
    InvalidCharacter {
        pattern: String,
        /// The first invalid character.
        character: char,
    },
}

/// A permission on a set of queues.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    pub permission: Permission,
    pub queues: QueuePattern,
}

/// An authenticated caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The token ID. It is not secret.
    pub token_id: String,
    /// The token name.
    pub name: String,
    pub grants: Vec<Grant>,
    /// The key under which shared limits count this caller's usage. Tokens with the same name share it.
    pub owner: Owner,
    /// Fires when the token is revoked or expires.
    pub abort_signal: AbortSignal,
}

impl QueuePattern {
    /// The longest pattern: a namespace and a name of 128 bytes each, `/` and `*`.
    pub const BYTES_MAX: usize = 258;

    #[must_use]
    pub fn matches(&self, queue: &str) -> bool {
        match self {
            Self::All => true,
            Self::Exact(name) => name == queue,
            Self::Prefix(prefix) => queue.starts_with(prefix),
        }
    }
}

impl FromStr for QueuePattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        if text.len() > Self::BYTES_MAX {
            return Err(PatternError::TooLong { length: text.len() });
        }
        let (name, is_prefix) = text.strip_suffix('*').map_or((text, false), |prefix| (prefix, true));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
        if let Some(character) = name.chars().find(|&c| !is_allowed(c)) {
            return Err(PatternError::InvalidCharacter { pattern: text.to_owned(), character });
        }
        Ok(match (name, is_prefix) {
            ("", _) => Self::All,
            (prefix, true) => Self::Prefix(prefix.to_owned()),
            (name, false) => Self::Exact(name.to_owned()),
        })
    }
}

impl fmt::Display for QueuePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => Ok(()),
            Self::Exact(name) => f.write_str(name),
            Self::Prefix(prefix) => write!(f, "{prefix}*"),
        }
    }
}

impl TryFrom<String> for QueuePattern {
    type Error = PatternError;

    fn try_from(text: String) -> Result<Self, PatternError> {
        text.parse()
    }
}

impl From<QueuePattern> for String {
    fn from(pattern: QueuePattern) -> Self {
        pattern.to_string()
    }
}

impl Identity {
    #[must_use]
    pub fn new(token_id: String, name: String, grants: Vec<Grant>) -> Self {
        let owner = Owner::Token(name.as_str().into());
        Self { token_id, name, grants, owner, abort_signal: AbortSignal::default() }
    }

    /// Aborts the identity's streams with UNAUTHENTICATED.
    pub fn revoke(&self) {
        self.abort_signal.abort(Rejection::TokenRevoked { name: self.name.clone() });
    }

    /// Aborts the identity's streams with UNAVAILABLE, so that consumers reconnect with a fresh token.
    pub(super) fn expire(&self) {
        self.abort_signal.abort(Rejection::TokenExpired { name: self.name.clone() });
    }

    /// Whether the streams were aborted because the token expired.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        matches!(self.abort_signal.reason(), Some(Rejection::TokenExpired { .. }))
    }

    /// Whether the identity has `permission` on `queue`.
    #[must_use]
    pub fn allows(&self, permission: Permission, queue: &str) -> bool {
        self.is_admin()
            || self
                .grants
                .iter()
                .any(|grant| grant.permission.covers(permission) && grant.queues.matches(queue))
    }

    /// Whether the identity has `permission` on at least one queue.
    #[must_use]
    pub fn allows_on_any_queue(&self, permission: Permission) -> bool {
        self.grants.iter().any(|grant| grant.permission.covers(permission))
    }

    #[must_use]
    pub fn is_admin(&self) -> bool {
        self.grants.iter().any(|grant| grant.permission == Permission::Admin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bearer(grants: &[(Permission, &str)]) -> Identity {
        let grants = grants
            .iter()
            .map(|&(permission, queues)| Grant { permission, queues: queues.parse().unwrap() })
            .collect();
        Identity::new("1".into(), "test".into(), grants)
    }

    #[test]
    fn stronger_permissions_include_weaker_ones() {
        use Permission::{Admin, Consume, Manage, Publish};
        let all = [Publish, Consume, Manage, Admin];
        for (held, allowed) in [
            (Publish, vec![Publish]),
            (Consume, vec![Consume]),
            (Manage, vec![Publish, Consume, Manage]),
            (Admin, all.to_vec()),
        ] {
            let identity = bearer(&[(held, "")]);
            let found = all.into_iter().filter(|&p| identity.allows(p, "q")).collect::<Vec<_>>();
            assert_eq!(found, allowed, "{held:?}");
        }
    }

    #[test]
    fn a_grant_applies_only_to_matching_queues() {
        let identity = bearer(&[(Permission::Publish, "orders*"), (Permission::Consume, "team/jobs")]);
        assert!(identity.allows(Permission::Publish, "orders"));
        assert!(identity.allows(Permission::Publish, "orders.eu"));
        assert!(!identity.allows(Permission::Publish, "order"));
        assert!(!identity.allows(Permission::Publish, "my-orders"));
        assert!(!identity.allows(Permission::Consume, "orders"));
        assert!(identity.allows(Permission::Consume, "team/jobs"));
        assert!(!identity.allows(Permission::Consume, "team/jobs2"));
    }

    #[test]
    fn an_admin_grant_ignores_its_pattern() {
        assert!(bearer(&[(Permission::Admin, "a")]).allows(Permission::Publish, "b"));
    }

    #[test]
    fn patterns_round_trip() {
        for text in ["", "a", "a*", "team/*"] {
            assert_eq!(text.parse::<QueuePattern>().unwrap().to_string(), text);
        }
        assert_eq!("*".parse(), Ok(QueuePattern::All));
        for bad in ["a*b", "**", "a b", "ä", &"x".repeat(300)] {
            assert!(bad.parse::<QueuePattern>().is_err(), "{bad:?} was accepted");
        }
    }
}
