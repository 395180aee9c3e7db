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
        (&["jwt.issuer=https://a", "jwt.audience=b", "jwt.keys_token_file=token"], "no other host"),
        (&["tls.client_auth=required"], "tls.client_ca"),
        (&["auth.proxies=[*]"], "is not a valid proxy"),
    ] {
        let setup = settings.iter().fold(Setup::new(), |setup, setting| setup.args(&["--set", setting]));
        let error = setup.run().await.error_line();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_account_gets_in_by_its_subject_until_its_token_is_revoked() {
    const SUBJECT: &str = "system:serviceaccount:mail:sender";
    let issuer = JwtIssuer::new("1");
    let jwks = issuer.jwks();
    // Like Kubernetes, it shows its keys only to a caller with a token.
    let keys = async move |headers: http::HeaderMap| {
        let is_allowed = headers.get("authorization").is_some_and(|value| value == "Bearer own-account");
        is_allowed.then_some(jwks).ok_or(http::StatusCode::FORBIDDEN)
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("--set=jwt.keys=http://{}/", listener.local_addr().unwrap());
    tokio::spawn(bbq_transport::http1::serve(
        listener,
        axum::Router::new().fallback(keys),
        Default::default(),
    ));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "own-account\n").unwrap();
    let token_file = format!("--set=jwt.keys_token_file={}", file.path().display());
    let mut server =
        Server::start_with(&["--set=jwt.issuer=issuer", "--set=jwt.audience=bbq", &url, &token_file]).await;
    server.client().await.ensure_queue("q").await.unwrap();
    let create = [
        "token",
        "create",
        "mail",
        "--grant",
        "consume:q",
        "--for",
        "jwt:system:serviceaccount:mail:*",
        "--json",
    ];
    let created = server.run(&create).await.json().remove(0);
    assert_eq!(created["for"], "jwt:system:serviceaccount:mail:*");
    server.stop().await;
    let server = server.restart_setup().start().await;

    let jwt = issuer.sign(&json!({ "sub": SUBJECT, "aud": ["bbq"], "bbq_grants": null }));
    let mut raw = Raw::over(&channel(&server).await, &jwt);
    let subscribe = || proto::SubscribeRequest { queue: "q".into(), ..Default::default() };
    let mut stream = raw.queues.subscribe(subscribe()).await.unwrap().into_inner();
    assert_eq!(
        raw.admin.get_server(proto::GetServerRequest {}).await.unwrap().into_inner().token_name,
        "mail"
    );
    server.run(&["token", "revoke", created["id"].as_str().unwrap()]).await.ok();
    let end = within("the end of the stream", async {
        while stream.message().await?.is_some() {}
        Ok(())
    });
    assert_eq!(expect_status(end.await).1, "TOKEN_REVOKED");
    assert!(raw.queues.subscribe(subscribe()).await.unwrap_err().message().contains(SUBJECT));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_for_a_subject_waits_for_version_23() {
    let server = Server::start_with(&["--set=cluster.max_version=22"]).await;
    let error =
        server.run(&["token", "create", "a", "--grant", "admin", "--for", "jwt:a"]).await.error_line();
    assert!(error.contains("needs cluster version 23"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_set_without_a_usable_key_is_logged_and_counted() {
    let provider = Arc::<Provider>::default();
    *provider.jwks.lock().unwrap() = json!({ "keys": [{ "kty": "oct", "k": "AAAA" }] }).to_string();
    let issuer = format!("--set=jwt.issuer={}", serve(provider).await);
    let server = Server::start_with(&[&issuer, "--set=jwt.audience=bbq"]).await;
    server.process.stderr.contains("every JWT is refused").await;
    assert!(server.metric("bbq_jwt_key_fetches_failed_total").await >= Some(1.0));
}
