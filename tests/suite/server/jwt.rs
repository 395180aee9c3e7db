//! JWTs from an OpenID Connect provider that rotates its keys and is sometimes down.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bbq_client::proto;
use bbq_harness::issuer::JwtIssuer;
use bbq_harness::raw::{Raw, channel, expect_status};
use bbq_harness::{Server, Setup, within};
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::Instant;

#[derive(Default)]
struct Provider {
    jwks: Mutex<String>,
    fetches: AtomicU64,
}

/// Serves discovery and keys, and returns the issuer URL.
async fn serve(provider: Arc<Provider>) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let discovery = json!({ "jwks_uri": format!("{url}/keys") }).to_string();
    let keys = async move || {
        provider.fetches.fetch_add(1, Ordering::Relaxed);
        provider.jwks.lock().unwrap().clone()
    };
    let router = axum::Router::new()
        .route("/.well-known/openid-configuration", axum::routing::get(discovery))
        .route("/keys", axum::routing::get(keys));
    tokio::spawn(bbq_transport::http1::serve(listener, router, Default::default()));
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_works_immediately_and_unknown_keys_do_not_flood_the_issuer() {
    let provider = Arc::<Provider>::default();
    let started = Instant::now();
    let url = serve(Arc::clone(&provider)).await;
    let server = Server::start_with(&[&format!("--set=jwt.issuer={url}"), "--set=jwt.audience=bbq"]).await;
    let channel = channel(&server).await;
    let whoami = async |issuer: &JwtIssuer| {
        let mut admin = Raw::over(&channel, &issuer.sign(&json!({ "iss": url }))).admin;
        match within("a response", admin.get_server(proto::GetServerRequest {})).await {
            Ok(response) => response.into_inner().token_name,
            error => expect_status(error).1,
        }
    };
    let [first, second, unknown] = ["1", "2", "3"].map(JwtIssuer::new);
    *provider.jwks.lock().unwrap() = first.jwks();
    assert_eq!(whoami(&first).await, "jwt:mail");

    *provider.jwks.lock().unwrap() = "down for maintenance".to_owned();
    assert_eq!(whoami(&second).await, "JWT_KEYS_UNAVAILABLE");
    assert_eq!(whoami(&first).await, "jwt:mail");

    *provider.jwks.lock().unwrap() = second.jwks();
    let (flood, honest) = tokio::join!(join_all((0..200).map(|_| whoami(&unknown))), whoami(&second));
    assert!(honest == "jwt:mail" && flood.iter().all(|reason| reason == "BAD_TOKEN"), "{honest} {flood:?}");
    assert_eq!(whoami(&first).await, "BAD_TOKEN");
    assert!(provider.fetches.load(Ordering::Relaxed) <= 1 + started.elapsed().as_secs() / 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn insecure_auth_settings_are_rejected() {
    for (settings, expected) in [
        (&["jwt.issuer=https://a"][..], "jwt.audience"),
        (&["jwt.issuer=a", "jwt.audience=b", "jwt.keys=http://example.com/keys"], "https URL"),
        (&["jwt.issuer=a", "jwt.audience=b", "jwt.keys=nowhere.json"], "nowhere.json"),
        (&["tls.client_auth=required"], "tls.client_ca"),
        (&["auth.proxies=[*]"], "is not a valid proxy"),
    ] {
        let setup = settings.iter().fold(Setup::new(), |setup, setting| setup.args(&["--set", setting]));
        let error = setup.run().await.error_line();
        assert!(error.contains(expected), "{error}");
    }
}
