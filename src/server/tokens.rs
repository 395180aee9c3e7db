//! The token table of the middleware, as the service asks for it.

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
use crate::middleware::authenticator::Authenticator;
use crate::middleware::identity::{self, Grant, Identity, QueuePattern};
use crate::middleware::jwt::Jwts;
use crate::middleware::tokens::{CreateError, RevokeError, RotateError, Secret, Token, TokenTable};
use crate::service::{Authority, NewToken, TokenError, TokenGrant, TokenRecord, Tokens};

/// The table behind the service.
pub(super) struct ServedTokens {
    known: Arc<Authenticator>,
    life_max: Option<StdDuration>,
}

/// The permissions of a token's bearer.
pub(super) struct Bearer(pub(super) Arc<Identity>);

impl Authority for Bearer {
    fn allows(&self, permission: Permission, queue: Option<&str>) -> bool {
        queue.map_or_else(|| self.0.is_admin(), |queue| self.0.allows(permission, queue))
    }

    fn grants(&self) -> Vec<TokenGrant> {
        self.0.grants.iter().map(shown).collect()
    }

    fn name(&self) -> &str {
        &self.0.name
    }

    fn has_expired(&self) -> bool {
        self.0.has_expired()
    }
}

/// The wall clock, as the table wants it.
pub(super) fn now() -> SystemTime {
    UNIX_EPOCH + StdDuration::from_millis(wall_clock().0)
}

/// How often expired tokens are looked for: their streams end within a second.
const EXPIRY_INTERVAL: StdDuration = StdDuration::from_millis(500);
/// How often the last uses of tokens are saved.
const USES_INTERVAL: StdDuration = StdDuration::from_secs(3600);

/// Knows the callers. Its tasks fetch keys and end the streams of expired tokens.
pub(super) fn authenticator(
    config: &Config,
    table: Arc<TokenTable>,
    tasks: &mut JoinSet<()>,
) -> Arc<Authenticator> {
    let (jwts, requests) = (!config.jwt.issuer.is_empty()).then(|| Jwts::new(config.jwt.clone())).unzip();
    let authenticator = Arc::new(Authenticator { table, jwts, clock: now });
    if let Some(requests) = requests {
        tasks.spawn(jwks::follow(config.jwt.clone(), Arc::clone(&authenticator), requests));
    }
    let expiring = Arc::clone(&authenticator);
    tasks.spawn(async move {
        loop {
            sleep(EXPIRY_INTERVAL).await;
            expiring.end_expired();
        }
    });
    authenticator
}

pub(super) async fn save_uses_hourly(table: Arc<TokenTable>, cluster: Arc<Cluster>) {
    loop {
        sleep(USES_INTERVAL).await;
        save_uses(&table, &cluster).await;
    }
}

/// Only the leader sees all calls, and only it may change tokens.
pub(super) async fn save_uses(table: &Arc<TokenTable>, cluster: &Cluster) {
    let table = Arc::clone(table);
    if cluster.handle().is_some()
        && let Ok(Err(error)) = spawn_blocking(move || table.save_uses()).await
    {
        tracing::info!(%error, "the last uses of tokens were not saved");
    }
}

impl ServedTokens {
    pub(super) fn new(config: &Config, known: Arc<Authenticator>) -> Self {
        let life_max = Some(StdDuration::from_millis(config.auth.token_ttl_max_ms));
        Self { known, life_max: life_max.filter(|most| !most.is_zero()) }
    }

    /// How long a new secret lasts.
    fn life(&self, asked: Option<StdDuration>) -> Result<Option<StdDuration>, TokenError> {
        match asked.zip(self.life_max).filter(|(asked, most)| asked > most) {
            None => Ok(asked.or(self.life_max)),
            Some((asked, most)) => {
                let [asked, most] = [asked, most].map(humantime::format_duration);
                let problem = format!("it is {asked}, the limit is {most} (auth.token_ttl_max_ms)");
                Err(TokenError::Invalid { field: "time_to_live", problem })
            }
        }
    }
}

impl Tokens for ServedTokens {
    fn create(
        &self,
        name: &str,
        grants: &[TokenGrant],
        lasts: Option<Duration>,
        certificate: Option<CertificatePattern>,
    ) -> Result<NewToken, TokenError> {
        let grants = grants.iter().enumerate().map(into_grant).collect::<Result<Vec<_>, _>>()?;
        let (table, lasts) = (&self.known.table, lasts.map(Into::into));
        let made = match certificate {
            None => table.create(name, grants, self.life(lasts)?, now()).map(with_secret),
            Some(pattern) => {
                let made = table.create_for(pattern, name, grants, lasts, now());
                made.map(|token| NewToken { token: record(token), secret: String::new() })
            }
        };
        made.map_err(|error| not_made(&error))
    }

    fn rotate(&self, id: &str, overlap: Duration) -> Result<NewToken, TokenError> {
        let rotated = self.known.table.rotate(id, overlap.into(), self.life_max, now());
        rotated.map(with_secret).map_err(|error| match error {
            RotateError::NotFound => TokenError::NotFound(id.to_owned()),
            RotateError::NoSecret | RotateError::Replaced(_) => {
                TokenError::Invalid { field: "id", problem: error.to_string() }
            }
            RotateError::Create(error) => not_made(&error),
        })
    }

    fn bearer<'a>(&'a self, secret: &'a str) -> BoxFuture<'a, Option<Arc<dyn Authority>>> {
        Box::pin(async {
            let identity =
                self.known.check(self.known.bearer(secret).ok()?, &Owner::Token("KEDA".into())).await;
            Some(Arc::new(Bearer(identity.ok()?)) as _)
        })
    }

    fn list(&self) -> Vec<TokenRecord> {
        self.known.table.list().into_iter().map(record).collect()
    }

    fn revoke(&self, id: &str) -> Result<(), TokenError> {
        self.known.table.revoke(id, now()).map_err(|error| match error {
            RevokeError::NotFound { id } => TokenError::NotFound(id),
            RevokeError::LastAdmin { id } => TokenError::LastAdmin(id),
            RevokeError::Write { .. } => TokenError::Store(error.to_string()),
        })
    }
}

fn with_secret((token, secret): (Token, Secret)) -> NewToken {
    NewToken { token: record(token), secret: secret.expose().to_owned() }
}

fn not_made(error: &CreateError) -> TokenError {
    let problem = error.to_string();
    match error {
        CreateError::Name { .. } => TokenError::Invalid { field: "name", problem },
        CreateError::Grants { .. } => TokenError::Invalid { field: "grants", problem },
        CreateError::TimeToLive { .. } => TokenError::Invalid { field: "time_to_live", problem },
        CreateError::TooMany => TokenError::TooMany(problem),
        CreateError::Write { .. } => TokenError::Store(problem),
    }
}

fn into_grant((place, grant): (usize, &TokenGrant)) -> Result<Grant, TokenError> {
    let queues: QueuePattern = grant
        .queues
        .parse()
        .map_err(|error: identity::PatternError| TokenError::Pattern { place, problem: error.to_string() })?;
    Ok(Grant { permission: grant.permission, queues })
}

/// A grant as the service has it.
pub(super) fn shown(grant: &Grant) -> TokenGrant {
    TokenGrant { permission: grant.permission, queues: grant.queues.to_string() }
}

fn record(token: Token) -> TokenRecord {
    TokenRecord {
        id: token.id,
        name: token.name,
        grants: token.grants.iter().map(shown).collect(),
        created_at: timestamp(token.created_at),
        expires_at: token.expires_at.map(timestamp),
        certificate: token.certificate,
        last_used_at: token.last_used_at.map(timestamp),
    }
}

fn timestamp(at: SystemTime) -> WallTime {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
