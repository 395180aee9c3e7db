//! Starts the authenticator, and the background tasks that expire tokens and save their last-use times.

use std::sync::Arc;
use std::time::Duration;

use bbq_auth::Authenticator;
use bbq_auth::jwt::JwtVerifier;
use bbq_auth::tokens::TokenTable;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::jwks;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::service::tokens::{TokenWriter, now};

/// How often to check for expired tokens, so that their streams end within a second.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often the tokens' last-use times are saved.
const SAVE_LAST_USE_INTERVAL: Duration = Duration::from_secs(3600);
/// How long saving the last-use times may delay a shutdown.
const SAVE_LAST_USE_TIMEOUT: Duration = Duration::from_secs(5);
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
            let expiring = task_authenticator.table.count_expiring(now());
            metrics::gauge!("bbq_tokens_expiring").set(f64::from(expiring));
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
