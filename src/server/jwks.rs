//! Fetches the keys of the JWT issuer: now and then, and when a call has an unknown key id.
//!
//! Always true: no caller makes the server ask more often than [`PAUSE`] allows. While a fetch fails, the old keys stay.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use ureq::Agent;
use ureq::tls::{Certificate, TlsConfig};

use crate::middleware::authenticator::Authenticator;
use crate::middleware::jwt::{JwtSettings, KeyRequests, KeySet, is_safe_url};

/// The least time between two fetches. A file is read this often.
const PAUSE: Duration = Duration::from_secs(3);
/// The most. A key that the issuer has withdrawn counts for so long.
const REFRESH: Duration = Duration::from_secs(300);
const FETCH_MAX: Duration = Duration::from_secs(5);
const BYTES_MAX: u64 = 1 << 20;

/// A wrong file keeps the server from starting. An issuer that is down does not.
pub(super) fn check(settings: &JwtSettings) -> anyhow::Result<()> {
    if settings.has_key_file() {
        ensure!(
            !fetch(settings)?.is_empty(),
            "{} has no public key for signatures (jwt.keys)",
            settings.keys
        );
    } else if settings.ca.is_some() {
        agent(settings)?;
    }
    Ok(())
}

/// Keeps the keys up to date. Never returns.
pub(super) async fn follow(
    settings: JwtSettings,
    authenticator: Arc<Authenticator>,
    mut requests: KeyRequests,
) {
    let (mut waiting, mut last_error) = (Vec::<tokio::sync::oneshot::Sender<()>>::new(), None);
    while let Some(jwts) = &authenticator.jwts {
        let own = settings.clone();
        match spawn_blocking(move || fetch(&own)).await.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(keys) => {
                jwts.set_keys(keys);
                waiting.drain(..).for_each(|call| _ = call.send(()));
                if last_error.take().is_some() {
                    tracing::info!("the keys for JWTs are fetched again");
                }
            }
            Err(error) => {
                waiting.clear();
                metrics::counter!("bbq_jwt_key_fetches_failed_total").increment(1);
                let error = format!("{error:#}");
                if last_error.replace(error.clone()).as_ref() != Some(&error) {
                    tracing::warn!(error, "the keys for JWTs were not fetched; any earlier ones stay in use");
                }
            }
        }
        sleep(PAUSE).await;
        let is_due = settings.has_key_file() || last_error.is_some();
        _ = timeout(
            if is_due { Duration::ZERO } else { REFRESH },
            requests.recv_many(&mut waiting, usize::MAX),
        )
        .await;
    }
}

/// Blocks the thread while it reads or downloads the keys.
fn fetch(settings: &JwtSettings) -> anyhow::Result<KeySet> {
    let mut source = settings.keys.clone();
    let jwks = if settings.has_key_file() {
        std::fs::read(&source).with_context(|| format!("{source} can't be read (jwt.keys)"))?
    } else {
        let agent = agent(settings)?;
        if source.is_empty() {
            source = discover(&agent, &settings.issuer)?;
        }
        get(&agent, &source)?
    };
    KeySet::parse(&jwks).with_context(|| format!("{source} is no JWKS (jwt.keys)"))
}

/// Where an OpenID Connect provider has its keys.
fn discover(agent: &Agent, issuer: &str) -> anyhow::Result<String> {
    let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
    let found: serde_json::Value = serde_json::from_slice(&get(agent, &url)?).unwrap_or_default();
    let keys = found["jwks_uri"].as_str().filter(|keys| is_safe_url(keys));
    Ok(keys.with_context(|| format!("{url} has no https URL in jwks_uri; set jwt.keys"))?.to_owned())
}

fn get(agent: &Agent, url: &str) -> anyhow::Result<Vec<u8>> {
    let mut request = agent.get(url).config();
    if !url.starts_with("https:") {
        // Without TLS it must not leave this machine.
        request = request.proxy(None);
    }
    let mut response = request.build().call().with_context(|| url.to_owned())?;
    ensure!(
        response.status().is_success(),
        "{url} answers {}; give the final URL (jwt.keys)",
        response.status()
    );
    response.body_mut().with_config().limit(BYTES_MAX).read_to_vec().with_context(|| url.to_owned())
}

fn agent(settings: &JwtSettings) -> anyhow::Result<Agent> {
    let roots = match &settings.ca {
        Some(file) => {
            let roots = rustls_native_certs::load_certs_from_paths(Some(file), None).certs;
            ensure!(!roots.is_empty(), "{} can't be read, or holds no certificate (jwt.ca)", file.display());
            roots
        }
        None => rustls_native_certs::load_native_certs().certs,
    };
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .root_certs(roots.iter().map(|root| Certificate::from_der(root).to_owned()).into());
    // A redirect could lead to a URL without TLS.
    let config = Agent::config_builder().tls_config(tls.build()).max_redirects(0);
    Ok(config.timeout_global(Some(FETCH_MAX)).build().into())
}
