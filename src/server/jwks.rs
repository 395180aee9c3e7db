//! Fetches the JWT issuer's keys periodically, and on demand when no known key has signed a JWT.
//!
//! Invariants: fetches are at least [`FETCH_INTERVAL_MIN`] apart, whatever callers send, and a failed fetch
//! keeps the previous keys.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use bbq_auth::Authenticator;
use bbq_auth::jwt::{JwtSettings, KeyRequests, KeySet, is_safe_url};
use bbq_os::files::{self, Content, Origin};
use bbq_os::text_file;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use ureq::Agent;
use ureq::tls::{Certificate, TlsConfig};

use super::proxy_rules::proxy_for;

const NO_USABLE_KEY: &str = "the set has no public key for signatures with RSA of 2048 bits or more, P-256, P-384 or Ed25519 (jwt.keys)";
/// The minimum time between fetches. A key file is reread at this interval.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(3);
/// The maximum time between fetches. A key that the issuer has withdrawn stays valid for at most this long.
const FETCH_INTERVAL_MAX: Duration = Duration::from_secs(300);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// Checks the local files at startup. An unreachable issuer does not prevent the server from starting.
pub(super) fn check_local_files(settings: &JwtSettings) -> anyhow::Result<()> {
    if settings.has_key_file() {
        ensure!(!fetch(settings)?.is_empty(), "{}: {NO_USABLE_KEY}", settings.keys);
    } else if settings.ca.is_some() {
        build_agent(settings)?;
    }
    Ok(())
}

/// Keeps the keys up to date. Never returns.
pub(super) async fn refresh_keys(
    settings: JwtSettings,
    authenticator: Arc<Authenticator>,
    mut requests: KeyRequests,
) {
    let mut waiting_calls = Vec::<tokio::sync::oneshot::Sender<()>>::new();
    let mut last_error = None;
    while let Some(jwts) = &authenticator.jwts {
        let settings_copy = settings.clone();
        let fetched =
            spawn_blocking(move || fetch(&settings_copy)).await.unwrap_or_else(|panic| Err(panic.into()));
        let installed = fetched.context("keeping any previous ones").and_then(|keys| {
            let is_usable = !keys.is_empty();
            // Also without a usable key, because the issuer has withdrawn the previous ones.
            jwts.set_keys(keys);
            ensure!(is_usable, "every JWT is refused: {NO_USABLE_KEY}");
            Ok(())
        });
        match installed {
            Ok(()) => {
                for call in waiting_calls.drain(..) {
                    _ = call.send(());
                }
                if last_error.take().is_some() {
                    tracing::info!("fetching the JWT keys succeeded again");
                }
            }
            Err(error) => {
                waiting_calls.clear();
                metrics::counter!("bbq_jwt_key_fetches_failed_total").increment(1);
                let error = format!("{error:#}");
                if last_error.replace(error.clone()).as_ref() != Some(&error) {
                    tracing::warn!(error, "cannot fetch the JWT keys");
                }
            }
        }
        sleep(FETCH_INTERVAL_MIN).await;
        let should_fetch_now = settings.has_key_file() || last_error.is_some();
        _ = timeout(
            if should_fetch_now { Duration::ZERO } else { FETCH_INTERVAL_MAX },
            requests.recv_many(&mut waiting_calls, usize::MAX),
        )
        .await;
    }
}

/// Blocks the thread while it reads or downloads the keys.
fn fetch(settings: &JwtSettings) -> anyhow::Result<KeySet> {
    let mut source = settings.keys.clone();
    let jwks = if settings.has_key_file() {
        files::verify(source.as_ref(), Origin::Explicit, Content::Settings).context("jwt.keys")?;
        text_file::read(source.as_ref()).with_context(|| format!("cannot read {source} (jwt.keys)"))?
    } else {
        let agent = build_agent(settings)?;
        if source.is_empty() {
            source = discover(&agent, &settings.issuer)?;
        }
        let token =
            settings.keys_token_file.as_deref().map(read_token).transpose().context("jwt.keys_token_file")?;
        download(&agent, &source, token.as_deref())?
    };
    KeySet::parse(jwks.as_bytes()).with_context(|| format!("{source} is not a JWKS (jwt.keys)"))
}

/// Finds the JWKS URL with OpenID Connect discovery.
fn discover(agent: &Agent, issuer: &str) -> anyhow::Result<String> {
    let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
    let document: serde_json::Value = serde_json::from_str(&download(agent, &url, None)?).unwrap_or_default();
    let jwks_uri = document["jwks_uri"].as_str().filter(|jwks_uri| is_safe_url(jwks_uri));
    Ok(jwks_uri.with_context(|| format!("{url} has no https URL in jwks_uri; set jwt.keys"))?.to_owned())
}

fn read_token(file: &Path) -> anyhow::Result<String> {
    files::verify(file, Origin::Explicit, Content::Secret)?;
    Ok(text_file::read(file).with_context(|| format!("cannot read {}", file.display()))?.trim().to_owned())
}

fn download(agent: &Agent, url: &str, token: Option<&str>) -> anyhow::Result<String> {
    let proxy = proxy_for(&url.parse()?, |name| std::env::var(name).ok())?;
    let route = proxy.as_ref().map_or_default(|it| format!(" through the proxy {}:{}", it.host(), it.port()));
    let mut request = agent.get(url).config().proxy(proxy).build();
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let mut response =
        request.call().map_err(|error| anyhow!("{url}{route}: {error}; {}", remedy(&error)))?;
    ensure!(
        response.status().is_success(),
        "{url} returned {}; redirects are not followed (jwt.keys)",
        response.status()
    );
    let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec();
    let body = body.with_context(|| url.to_owned())?;
    Ok(text_file::decode(&body).with_context(|| url.to_owned())?.to_owned())
}

fn remedy(error: &ureq::Error) -> &'static str {
    match error {
        ureq::Error::StatusCode(401 | 403) => {
            "if the issuer wants a token for its keys, set jwt.keys_token_file"
        }
        ureq::Error::Io(cause)
            if let Some(inner) = cause.get_ref()
                && inner.is::<rustls::Error>() =>
        {
            "jwt.ca must name the CA that has signed the issuer's certificate"
        }
        _ => "check jwt.issuer and jwt.keys, and any https_proxy and no_proxy",
    }
}

fn build_agent(settings: &JwtSettings) -> anyhow::Result<Agent> {
    let roots = match &settings.ca {
        Some(file) => {
            files::verify(file, Origin::Explicit, Content::Settings).context("jwt.ca")?;
            bbq_transport::tls::read_certificates(file).context("jwt.ca")?
        }
        None => rustls_native_certs::load_native_certs().certs,
    };
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(bbq_http3::crypto_provider())
        .root_certs(roots.iter().map(|root| Certificate::from_der(root).to_owned()).into());
    // A redirect could lead to a URL without TLS.
    let config = Agent::config_builder().tls_config(tls.build()).max_redirects(0);
    Ok(config.timeout_global(Some(FETCH_TIMEOUT)).build().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_refusal_and_an_unknown_ca_get_their_setting() {
        let forbidding = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let plain = format!("http://{}/", forbidding.local_addr().unwrap());
        let router = axum::Router::new().fallback(async || http::StatusCode::FORBIDDEN);
        tokio::spawn(bbq_transport::http1::serve(forbidding, router.clone(), Default::default()));

        let [own, other] = ["own", "other"].map(bbq_harness::authority::CertificateAuthority::new);
        other.issue("issuer.pem", "127.0.0.1", bbq_harness::authority::HOUR);
        let pem = std::fs::read(other.path("issuer.pem")).unwrap();
        let identity = tonic::transport::Identity::from_pem(&pem, &pem);
        let tls = tonic::transport::ServerTlsConfig::new().identity(identity);
        let incoming = tonic::transport::server::TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let secure = format!("https://{}/", incoming.local_addr().unwrap());
        let server = tonic::transport::Server::builder().tls_config(tls).unwrap().add_routes(router.into());
        tokio::spawn(server.serve_with_incoming(incoming));

        for (url, setting) in [(plain, "jwt.keys_token_file"), (secure, "jwt.ca")] {
            let settings = JwtSettings { ca: Some(own.path("ca.pem")), ..JwtSettings::default() };
            let request = build_agent(&settings).unwrap().get(&url).config().proxy(None).build();
            let error = spawn_blocking(|| request.call().unwrap_err()).await.unwrap();
            assert!(remedy(&error).contains(setting), "{error}");
        }
    }
}
