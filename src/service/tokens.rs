//! Creates, rotates and revokes tokens.
//!
//! `bbq_auth` plans each change against its table, and the broker commits it to the log.
//!
//! Invariant: a change returns only once it is committed, and in effect on this node.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bbq_api::reason::Reason;
use bbq_api::status::InvalidField;
use bbq_auth::Authenticator;
use bbq_auth::identity::Grant;
use bbq_auth::tokens::{
    CreateError, Holder, Plan, RevokeError, RotateError, Secret, SubjectPattern, Token, TokenTable,
};
use bbq_broker::{BrokerError, Handle, wall_clock};
use tonic::Status;

use super::caller::Permission;
use super::validate::{UnsettledClock, settled_clock};

/// The tokens, during one leadership term.
pub struct Tokens {
    authenticator: Arc<Authenticator>,
    writer: TokenWriter,
    ttl_max: Option<Duration>,
}

/// A newly created token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewToken {
    pub token: Token,
    /// The bearer secret or the secret access key; empty for client certificates and JWTs.
    pub secret: String,
    /// Empty unless the token is an access key.
    pub access_key_id: String,
}

/// How the holder of a token proves it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenKind {
    Bearer,
    /// A client certificate or a JWT.
    For(Holder),
    /// An access key for the SQS endpoint.
    Sqs {
        namespace: String,
    },
}

impl Tokens {
    /// `ttl_max` is the longest and the default lifetime of a secret. Zero means no limit.
    #[must_use]
    pub fn new(authenticator: Arc<Authenticator>, broker: Handle, ttl_max: Duration) -> Self {
        let writer = TokenWriter::new(Arc::clone(&authenticator.table), broker);
        Self { authenticator, writer, ttl_max: Some(ttl_max).filter(|max| !max.is_zero()) }
    }

    pub(super) fn authenticator(&self) -> &Authenticator {
        &self.authenticator
    }

    /// All tokens, ordered by ID.
    pub(super) fn list(&self) -> Vec<Token> {
        self.authenticator.table.list()
    }

    pub(super) async fn create(
        &self,
        name: &str,
        grants: Vec<Grant>,
        time_to_live: Option<Duration>,
        kind: TokenKind,
    ) -> Result<NewToken, TokenError> {
        if grants.iter().any(|grant| grant.permission == Permission::Read) {
            self.writer.broker.require_version("the READ permission", Permission::READ_SINCE).await?;
        }
        let TokenKind::For(holder) = kind else {
            let time_to_live = self.lifetime(time_to_live)?;
            let plan = |table: &TokenTable| {
                let plan = match &kind {
                    TokenKind::Sqs { namespace } => table.plan_create_access_key(
                        namespace,
                        name,
                        grants,
                        time_to_live,
                        self.settled_now()?,
                    ),
                    _ => table.plan_create(name, grants, time_to_live, self.settled_now()?),
                };
                plan.map_err(|error| create_error(&error))
            };
            return self.writer.commit(plan).await.map(to_new_token);
        };
        if matches!(holder, Holder::Subject(_)) {
            self.writer.broker.require_version("jwt_subject", SubjectPattern::SINCE).await?;
        }
        let plan = |table: &TokenTable| {
            let plan = table.plan_create_for(holder, name, grants, time_to_live, self.settled_now()?);
            plan.map_err(|error| create_error(&error))
        };
        let token = self.writer.commit(plan).await?;
        Ok(NewToken { token, secret: String::new(), access_key_id: String::new() })
    }

    /// Creates a replacement for token `id`, which then expires after `overlap`.
    pub(super) async fn rotate(&self, id: &str, overlap: Duration) -> Result<NewToken, TokenError> {
        let plan = move |table: &TokenTable| {
            table.plan_rotate(id, overlap, self.ttl_max, self.settled_now()?).map_err(|error| match error {
                RotateError::NotFound => TokenError::NotFound(id.to_owned()),
                RotateError::NoSecret | RotateError::Replaced(_) => {
                    TokenError::Invalid { field: "id", problem: error.to_string() }
                }
                RotateError::Create(error) => create_error(&error),
            })
        };
        self.writer.commit(plan).await.map(to_new_token)
    }

    pub(super) async fn revoke(&self, id: &str) -> Result<(), TokenError> {
        let plan = |table: &TokenTable| {
            table.plan_revoke(id, self.now()).map_err(|error| match error {
                RevokeError::NotFound { id } => TokenError::NotFound(id),
                RevokeError::LastAdmin { id } => TokenError::LastAdmin(id),
            })
        };
        self.writer.commit(plan).await
    }

    /// The time for a new token. A briefly wrong clock must not set an expiry or evict a token.
    fn settled_now(&self) -> Result<SystemTime, TokenError> {
        let now = self.now();
        settled_clock(self.writer.broker.clock())?;
        Ok(now)
    }

    fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.writer.broker.clock().steady_wall().0)
    }

    /// Applies the maximum lifetime, which is also the default, to a requested lifetime.
    fn lifetime(&self, requested: Option<Duration>) -> Result<Option<Duration>, TokenError> {
        match requested.zip(self.ttl_max).filter(|(requested, max)| requested > max) {
            None => Ok(requested.or(self.ttl_max)),
            Some((requested, max)) => {
                let [requested, max] = [requested, max].map(humantime::format_duration);
                let problem = format!("is {requested}, the limit is {max} (auth.token_ttl_max_ms)");
                Err(TokenError::Invalid { field: "time_to_live", problem })
            }
        }
    }
}

/// Commits changes of the token table through the broker of one leadership term.
pub(crate) struct TokenWriter {
    table: Arc<TokenTable>,
    broker: Handle,
    is_limited: bool,
}

impl TokenWriter {
    /// Also brings `table` up to date, so that a new leader never authenticates with stale tokens.
    pub(crate) fn new(table: Arc<TokenTable>, broker: Handle) -> Self {
        table.update(broker.tokens());
        Self { table, broker, is_limited: true }
    }

    /// Waives the limit on the tokens' memory.
    pub(crate) fn without_limit(self) -> Self {
        Self { is_limited: false, ..self }
    }

    /// Plans a change against the current tokens, and returns once it is committed and in the table.
    pub(crate) async fn commit<T, E: From<TokenError>>(
        &self,
        plan: impl FnOnce(&TokenTable) -> Result<Plan<T>, E>,
    ) -> Result<T, E> {
        let lock = self.table.lock_changes().await;
        let Plan { changes, result } = plan(&self.table)?;
        let table = Arc::clone(&self.table);
        let broker = self.broker.clone();
        let is_limited = self.is_limited;
        // A task of its own holds the lock. Otherwise a caller that gives up would let the next change be
        // planned against tokens that are about to change, and could bring back a revoked one.
        let committed = tokio::spawn(async move {
            let committed = if is_limited {
                broker.change_tokens(changes).await
            } else {
                broker.force_tokens(changes).await
            };
            table.update(broker.tokens());
            drop(lock);
            committed.map_err(|error| match error {
                BrokerError::TooManyTokens { .. } => TokenError::TooMany(error.to_string()),
                _ => TokenError::Store(error.to_string()),
            })
        });
        committed.await.unwrap_or_else(|error| Err(TokenError::Store(error.to_string())))?;
        Ok(result)
    }
}

/// The machine's wall clock as a `SystemTime`.
pub(crate) fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(wall_clock().0)
}

/// The reason a token operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("there is no token {0}; ListTokens (`bbq token list`) lists the IDs")]
    NotFound(String),
    #[error("token {0} is the last admin token; create another before you revoke it")]
    LastAdmin(String),
    #[error("{field}: {problem}")]
    Invalid {
        /// The protobuf field name.
        field: &'static str,
        problem: String,
    },
    /// The token limit has been reached.
    #[error("{0}")]
    TooMany(String),
    #[error("the token change may not have been stored: {0}")]
    Store(String),
    #[error(transparent)]
    Clock(#[from] UnsettledClock),
    #[error(transparent)]
    Broker(#[from] BrokerError),
}

impl From<TokenError> for Status {
    fn from(error: TokenError) -> Self {
        let message = error.to_string();
        match error {
            TokenError::NotFound(id) => Reason::TokenNotFound.error(message).with("token", id).into(),
            TokenError::LastAdmin(id) => Reason::LastAdminToken.error(message).with("token", id).into(),
            TokenError::Invalid { field, problem } => InvalidField::new(field, problem).into(),
            TokenError::TooMany(_) => Reason::TooManyTokens.status(message),
            TokenError::Store(_) => Reason::TokenNotStored.status(message),
            TokenError::Clock(error) => error.into(),
            TokenError::Broker(error) => error.into(),
        }
    }
}

fn to_new_token((token, secret): (Token, Secret)) -> NewToken {
    let (secret, access_key_id) = match &token.access_key {
        Some(key) => (key.secret(secret.expose()), secret.expose().to_owned()),
        None => (secret.expose().to_owned(), String::new()),
    };
    NewToken { token, secret, access_key_id }
}

fn create_error(error: &CreateError) -> TokenError {
    let problem = error.to_string();
    match error {
        CreateError::Name { .. } => TokenError::Invalid { field: "name", problem },
        CreateError::Grants { .. } => TokenError::Invalid { field: "grants", problem },
        CreateError::TimeToLive { .. } => TokenError::Invalid { field: "time_to_live", problem },
        CreateError::Secret => TokenError::Invalid { field: "secret", problem },
        CreateError::TooMany => TokenError::TooMany(problem),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use prost::Message as _;

    use super::*;
    use crate::service::proto;
    use crate::service::validate::clock_for_deliver_at;

    #[tokio::test(start_paused = true)]
    async fn an_unsettled_clock_refuses_new_tokens_and_deliver_at_but_no_revocation() {
        let directory = tempfile::tempdir().unwrap();
        let config = crate::config::Config::default();
        let opened = bbq_store::open(directory.path(), &config.store).unwrap();
        let wall_us = Arc::new(AtomicU64::new(1_780_000_000_000_000));
        let shared_us = Arc::clone(&wall_us);
        let wall = Box::new(move || shared_us.load(Ordering::Relaxed));
        let (handle, _broker) = bbq_broker::start_with_clock(wall, opened, config.broker).unwrap();
        let authenticator = Arc::new(Authenticator { table: Arc::default(), jwts: None, clock: now });
        let tokens = Tokens::new(authenticator, handle.clone(), Duration::ZERO);
        let publish = |deliver_at| {
            let message = proto::Message { deliver_at, ..Default::default() }.encode_to_vec();
            let request = proto::PublishRequest { messages: vec![message.into()], ..Default::default() };
            clock_for_deliver_at(handle.clock(), &[request])
        };
        let deliver_at = Some(prost_types::Timestamp::default());
        assert_eq!(publish(deliver_at), Ok(()));

        wall_us.fetch_add(3_600_000_000, Ordering::Relaxed);
        assert_eq!((publish(None), publish(deliver_at)), (Ok(()), Err(UnsettledClock)));
        let refused = Err(TokenError::Clock(UnsettledClock));
        assert_eq!(tokens.create("a", Vec::new(), None, TokenKind::Bearer).await, refused);
        assert_eq!(tokens.rotate("a", Duration::ZERO).await, refused);
        assert_eq!(tokens.revoke("a").await, Err(TokenError::NotFound("a".into())));
    }
}
