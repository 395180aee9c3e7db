//! Adapts the middleware's token table and identities to the service's traits, commits its changes through
//! the broker, and runs the background tasks that expire tokens and save their last-use times.

use std::sync::Arc;
use std::time::{Duration as StdDuration, SystemTime, UNIX_EPOCH};

use bbq_auth::Authenticator;
use bbq_auth::identity::{self, Grant, Identity, QueuePattern};
use bbq_auth::jwt::JwtVerifier;
use bbq_auth::tokens::{CreateError, Plan, RevokeError, RotateError, Secret, Token, TokenTable};
use bbq_broker::{BrokerError, Handle, wall_clock};
use bbq_types::{Duration, Owner, Permission, WallTime};
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::jwks;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::service::{
    NewToken, Principal, TokenError, TokenGrant, TokenKind, TokenRecord, TokenReply, TokenStore,
};

/// Implements the service's token store, and enforces `auth.token_ttl_max_ms`.
pub(super) struct TableTokenStore {
    authenticator: Arc<Authenticator>,
    writer: TokenWriter,
    ttl_max: Option<StdDuration>,
}

/// Commits changes of the token table through the broker of one leadership term.
pub(super) struct TokenWriter {
    table: Arc<TokenTable>,
    broker: Handle,
}

impl TokenWriter {
    /// Also brings `table` up to date, so that a new leader never authenticates with stale tokens.
    pub(super) fn new(table: Arc<TokenTable>, broker: Handle) -> Self {
        table.update(broker.tokens());
        Self { table, broker }
    }

    /// Plans a change against the current tokens, and returns once it is committed and in the table.
    pub(super) async fn commit<T, E: From<TokenError>>(
        &self,
        plan: impl FnOnce(&TokenTable) -> Result<Plan<T>, E>,
    ) -> Result<T, E> {
        let lock = self.table.lock_changes().await;
        let Plan { changes, result } = plan(&self.table)?;
        let table = Arc::clone(&self.table);
        let broker = self.broker.clone();
        // A task of its own holds the lock. Otherwise a caller that gives up would let the next change be
        // planned against tokens that are about to change, and could bring back a revoked one.
        let committed = tokio::spawn(async move {
            let committed = broker.change_tokens(changes).await;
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

/// Presents a middleware identity to the service.
pub(super) struct IdentityPrincipal(pub(super) Arc<Identity>);

impl Principal for IdentityPrincipal {
    fn allows(&self, permission: Permission, queue: Option<&str>) -> bool {
        queue.map_or_else(|| self.0.is_admin(), |queue| self.0.allows(permission, queue))
    }

    fn grants(&self) -> Vec<TokenGrant> {
        self.0.grants.iter().map(to_token_grant).collect()
    }

    fn id(&self) -> &str {
        &self.0.token_id
    }

    fn name(&self) -> &str {
        &self.0.name
    }

    fn has_expired(&self) -> bool {
        self.0.has_expired()
    }
}

/// The broker's wall clock as a `SystemTime`.
pub(super) fn now() -> SystemTime {
    UNIX_EPOCH + StdDuration::from_millis(wall_clock().0)
}

/// How often to check for expired tokens, so that their streams end within a second.
const EXPIRY_INTERVAL: StdDuration = StdDuration::from_millis(500);
/// How often the tokens' last-use times are saved.
const SAVE_LAST_USE_INTERVAL: StdDuration = StdDuration::from_secs(3600);
/// How long saving the last-use times may delay a shutdown.
const SAVE_LAST_USE_TIMEOUT: StdDuration = StdDuration::from_secs(5);
/// How many last-use times go into one log entry. A revocation waits for at most one such entry.
const LAST_USES_PER_ENTRY: usize = 100;

/// Creates the authenticator, and spawns the tasks that refresh JWT keys and abort expired streams.
pub(super) fn start_authenticator(
    config: &Config,
    table: Arc<TokenTable>,
    tasks: &mut JoinSet<()>,
) -> Arc<Authenticator> {
    let (jwts, requests) =
        (!config.jwt.issuer.is_empty()).then(|| JwtVerifier::new(config.jwt.clone())).unzip();
    let authenticator = Arc::new(Authenticator { table, jwts, clock: now });
    if let Some(requests) = requests {
        tasks.spawn(jwks::refresh_keys(config.jwt.clone(), Arc::clone(&authenticator), requests));
    }
    let task_authenticator = Arc::clone(&authenticator);
    tasks.spawn(async move {
        loop {
            sleep(EXPIRY_INTERVAL).await;
            task_authenticator.abort_expired();
        }
    });
    authenticator
}

pub(super) async fn save_last_use_hourly(table: Arc<TokenTable>, cluster: Arc<Cluster>) {
    loop {
        sleep(SAVE_LAST_USE_INTERVAL).await;
        save_last_use(&table, &cluster).await;
    }
}

/// Saves the last-use times on the leader, which sees every call and is the only node that changes tokens.
pub(super) async fn save_last_use(table: &Arc<TokenTable>, cluster: &Cluster) {
    let Some(broker) = cluster.broker_handle() else { return };
    let writer = TokenWriter::new(Arc::clone(table), broker);
    let saved = timeout(SAVE_LAST_USE_TIMEOUT, async {
        let ids = table.ids_with_unsaved_use();
        for ids in ids.chunks(LAST_USES_PER_ENTRY) {
            writer.commit(|table| anyhow::Ok(table.plan_save_last_use(ids))).await?;
        }
        anyhow::Ok(())
    });
    if let Err(error) = saved.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        tracing::info!(%error, "cannot save the last-use times of tokens");
    }
}

impl TableTokenStore {
    pub(super) fn new(config: &Config, authenticator: Arc<Authenticator>, broker: Handle) -> Self {
        let ttl_max = Some(StdDuration::from_millis(config.auth.token_ttl_max_ms));
        let writer = TokenWriter::new(Arc::clone(&authenticator.table), broker);
        Self { authenticator, writer, ttl_max: ttl_max.filter(|max| !max.is_zero()) }
    }

    /// Applies the maximum lifetime, which is also the default, to a requested lifetime.
    fn lifetime(&self, requested: Option<StdDuration>) -> Result<Option<StdDuration>, TokenError> {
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

impl TokenStore for TableTokenStore {
    fn create<'a>(
        &'a self,
        name: &'a str,
        grants: &'a [TokenGrant],
        time_to_live: Option<Duration>,
        kind: TokenKind,
    ) -> TokenReply<'a, NewToken> {
        Box::pin(async move {
            let grants = grants.iter().enumerate().map(into_grant).collect::<Result<Vec<_>, _>>()?;
            let time_to_live = time_to_live.map(Into::into);
            let TokenKind::Certificate(pattern) = kind else {
                let time_to_live = self.lifetime(time_to_live)?;
                let plan = |table: &TokenTable| {
                    let plan = match &kind {
                        TokenKind::Sqs { namespace } => {
                            table.plan_create_access_key(namespace, name, grants, time_to_live, now())
                        }
                        _ => table.plan_create(name, grants, time_to_live, now()),
                    };
                    plan.map_err(|error| create_error(&error))
                };
                return self.writer.commit(plan).await.map(to_new_token);
            };
            let plan = |table: &TokenTable| {
                let plan = table.plan_create_for_certificate(pattern, name, grants, time_to_live, now());
                plan.map_err(|error| create_error(&error))
            };
            let token = self.writer.commit(plan).await?;
            Ok(NewToken { token: to_record(token), secret: String::new(), access_key_id: String::new() })
        })
    }

    fn rotate<'a>(&'a self, id: &'a str, overlap: Duration) -> TokenReply<'a, NewToken> {
        let plan = move |table: &TokenTable| {
            table.plan_rotate(id, overlap.into(), self.ttl_max, now()).map_err(|error| match error {
                RotateError::NotFound => TokenError::NotFound(id.to_owned()),
                RotateError::NoSecret | RotateError::Replaced(_) => {
                    TokenError::Invalid { field: "id", problem: error.to_string() }
                }
                RotateError::Create(error) => create_error(&error),
            })
        };
        Box::pin(async move { self.writer.commit(plan).await.map(to_new_token) })
    }

    fn authenticate<'a>(&'a self, secret: &'a str) -> BoxFuture<'a, Option<Arc<dyn Principal>>> {
        Box::pin(async {
            let identity = self
                .authenticator
                .verify(self.authenticator.identify_bearer(secret).ok()?, &Owner::Token("KEDA".into()))
                .await;
            Some(Arc::new(IdentityPrincipal(identity.ok()?)) as _)
        })
    }

    fn list(&self) -> Vec<TokenRecord> {
        self.authenticator.table.list().into_iter().map(to_record).collect()
    }

    fn revoke<'a>(&'a self, id: &'a str) -> TokenReply<'a, ()> {
        Box::pin(self.writer.commit(move |table| {
            table.plan_revoke(id, now()).map_err(|error| match error {
                RevokeError::NotFound { id } => TokenError::NotFound(id),
                RevokeError::LastAdmin { id } => TokenError::LastAdmin(id),
            })
        }))
    }
}

fn to_new_token((token, secret): (Token, Secret)) -> NewToken {
    let (secret, access_key_id) = match &token.access_key {
        Some(key) => (key.secret(secret.expose()), secret.expose().to_owned()),
        None => (secret.expose().to_owned(), String::new()),
    };
    NewToken { token: to_record(token), secret, access_key_id }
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

fn into_grant((index, grant): (usize, &TokenGrant)) -> Result<Grant, TokenError> {
    let queues: QueuePattern = grant
        .queues
        .parse()
        .map_err(|error: identity::PatternError| TokenError::Pattern { index, problem: error.to_string() })?;
    Ok(Grant { permission: grant.permission, queues })
}

pub(super) fn to_token_grant(grant: &Grant) -> TokenGrant {
    TokenGrant { permission: grant.permission, queues: grant.queues.to_string() }
}

fn to_record(token: Token) -> TokenRecord {
    TokenRecord {
        id: token.id,
        name: token.name,
        grants: token.grants.iter().map(to_token_grant).collect(),
        created_at: to_wall_time(token.created_at),
        expires_at: token.expires_at.map(to_wall_time),
        certificate: token.certificate,
        last_used_at: token.last_used_at.map(to_wall_time),
        sqs_namespace: token.access_key.map(|key| key.namespace),
    }
}

fn to_wall_time(at: SystemTime) -> WallTime {
    let since_epoch = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}
