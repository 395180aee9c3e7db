//! JWTs of an OpenID Connect provider whose keys change, and which is down at times.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bbq_client::proto;
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::Instant;

use crate::support::issuer::JwtIssuer;
use crate::support::raw::{Raw, channel, refusal};
use crate::support::{Server, Setup, within};

#[derive(Default)]
struct Provider {
    jwks: Mutex<String>,
    fetches: AtomicU64,
}

/// Its URL.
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
    tokio::spawn(bbq::transport::http1::serve(listener, router, Default::default()));
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_counts_at_once_and_made_up_ones_do_not_flood_the_issuer() {
    let (provider, begun) = (Arc::<Provider>::default(), Instant::now());
    let url = serve(Arc::clone(&provider)).await;
    let server = Server::start_with(&[&format!("--set=jwt.issuer={url}"), "--set=jwt.audience=bbq"]).await;
    let channel = channel(&server).await;
    let who = async |issuer: &JwtIssuer| {
        let mut admin = Raw::over(&channel, &issuer.sign(&json!({ "iss": url }))).admin;
        match within("an answer", admin.get_server(proto::GetServerRequest {})).await {
            Ok(answer) => answer.into_inner().token_name,
            refused => refusal(refused).1,
        }
    };
    let [first, second, made_up] = ["1", "2", "3"].map(JwtIssuer::new);
    *provider.jwks.lock().unwrap() = first.jwks();
    assert_eq!(who(&first).await, "jwt:mail");

    *provider.jwks.lock().unwrap() = "down for maintenance".to_owned();
    assert_eq!(who(&second).await, "JWT_KEYS_UNAVAILABLE");
    assert_eq!(who(&first).await, "jwt:mail");

    *provider.jwks.lock().unwrap() = second.jwks();
    let (flood, honest) = tokio::join!(join_all((0..200).map(|_| who(&made_up))), who(&second));
    assert!(honest == "jwt:mail" && flood.iter().all(|reason| reason == "BAD_TOKEN"), "{honest} {flood:?}");
    assert_eq!(who(&first).await, "BAD_TOKEN");
    assert!(provider.fetches.load(Ordering::Relaxed) <= 1 + begun.elapsed().as_secs() / 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_would_let_strangers_in_are_refused() {
    for (settings, named) in [
        (&["jwt.issuer=https://a"][..], "jwt.audience"),
        (&["jwt.issuer=a", "jwt.audience=b", "jwt.keys=http://example.com/keys"], "https URL"),
        (&["jwt.issuer=a", "jwt.audience=b", "jwt.keys=nowhere.json"], "nowhere.json"),
        (&["tls.client_auth=required"], "tls.client_ca"),
        (&["auth.proxies=[*]"], "is not a valid proxy"),
    ] {
        let setup = settings.iter().fold(Setup::new(), |setup, setting| setup.args(&["--set", setting]));
        let refused = setup.run().await.refused();
        assert!(refused.contains(named), "{refused}");
    }
}
