//! Adapts the middleware's token table and identities to the service's traits, and runs the background tasks
//! that expire tokens and save their last-use times.

use std::sync::Arc;
use std::time::{Duration as StdDuration, SystemTime, UNIX_EPOCH};

use bbq_types::{CertificatePattern, Duration, Owner, Permission, WallTime};
use futures_util::future::BoxFuture;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::jwks;
use crate::broker::wall_clock;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::middleware::auth::Authenticator;
use crate::middleware::identity::{self, Grant, Identity, QueuePattern};
use crate::middleware::jwt::JwtVerifier;
use crate::middleware::tokens::{CreateError, RevokeError, RotateError, Secret, Token, TokenTable};
use crate::service::{NewToken, Principal, TokenError, TokenGrant, TokenRecord, TokenStore};

/// Implements the service's token store, and enforces `auth.token_ttl_max_ms`.
pub(super) struct TableTokenStore {
    authenticator: Arc<Authenticator>,
    ttl_max: Option<StdDuration>,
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
    let table = Arc::clone(table);
    if cluster.broker_handle().is_some()
        && let Ok(Err(error)) = spawn_blocking(move || table.save_last_use()).await
    {
        tracing::info!(%error, "cannot save the last-use times of tokens");
    }
}

impl TableTokenStore {
    pub(super) fn new(config: &Config, authenticator: Arc<Authenticator>) -> Self {
        let ttl_max = Some(StdDuration::from_millis(config.auth.token_ttl_max_ms));
        Self { authenticator, ttl_max: ttl_max.filter(|max| !max.is_zero()) }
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
    fn create(
        &self,
        name: &str,
        grants: &[TokenGrant],
        time_to_live: Option<Duration>,
        certificate: Option<CertificatePattern>,
    ) -> Result<NewToken, TokenError> {
        let grants = grants.iter().enumerate().map(into_grant).collect::<Result<Vec<_>, _>>()?;
        let (table, time_to_live) = (&self.authenticator.table, time_to_live.map(Into::into));
        let created = match certificate {
            None => table.create(name, grants, self.lifetime(time_to_live)?, now()).map(to_new_token),
            Some(pattern) => {
                let created = table.create_for_certificate(pattern, name, grants, time_to_live, now());
                created.map(|token| NewToken { token: to_record(token), secret: String::new() })
            }
        };
        created.map_err(|error| create_error(&error))
    }

    fn rotate(&self, id: &str, overlap: Duration) -> Result<NewToken, TokenError> {
        let rotated = self.authenticator.table.rotate(id, overlap.into(), self.ttl_max, now());
        rotated.map(to_new_token).map_err(|error| match error {
            RotateError::NotFound => TokenError::NotFound(id.to_owned()),
            RotateError::NoSecret | RotateError::Replaced(_) => {
                TokenError::Invalid { field: "id", problem: error.to_string() }
            }
            RotateError::Create(error) => create_error(&error),
        })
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

    fn revoke(&self, id: &str) -> Result<(), TokenError> {
        self.authenticator.table.revoke(id, now()).map_err(|error| match error {
            RevokeError::NotFound { id } => TokenError::NotFound(id),
            RevokeError::LastAdmin { id } => TokenError::LastAdmin(id),
            RevokeError::Write { .. } => TokenError::Store(error.to_string()),
        })
    }
}

fn to_new_token((token, secret): (Token, Secret)) -> NewToken {
    NewToken { token: to_record(token), secret: secret.expose().to_owned() }
}

fn create_error(error: &CreateError) -> TokenError {
    let problem = error.to_string();
    match error {
        CreateError::Name { .. } => TokenError::Invalid { field: "name", problem },
        CreateError::Grants { .. } => TokenError::Invalid { field: "grants", problem },
        CreateError::TimeToLive { .. } => TokenError::Invalid { field: "time_to_live", problem },
        CreateError::TooMany => TokenError::TooMany(problem),
        CreateError::Write { .. } => TokenError::Store(problem),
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
    }
}

fn to_wall_time(at: SystemTime) -> WallTime {
    let since_epoch = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}
