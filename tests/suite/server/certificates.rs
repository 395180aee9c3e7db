//! Client certificates: authentication, revocation, expiry, and reloading without a signal.

use std::time::Duration;

use bbq_client::proto::admin_service_client::AdminServiceClient;
use bbq_client::{Client, Error, Pem, Profile, Transport, proto};
use bbq_harness::authority::{CertificateAuthority, HOUR};
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::raw::{Raw, channel, endpoint_with, expect_status};
use bbq_harness::{Cli, Server, Setup, eventually, within};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};

const TRANSPORTS: [Transport; 2] = [Transport::Http3, Transport::Http2];
const SENDER: &str = "spiffe://prod/ns/mail/sa/sender";

fn trusting(ca: &CertificateAuthority) -> Setup {
    Setup::new().args(&[&ca.set("tls.client_ca", "ca.pem"), &ca.set("tls.client_crl", "crl.pem")])
}

/// A server that presents a certificate from `ca` and requires one from its clients.
fn strict(ca: &CertificateAuthority) -> Setup {
    let [certificate, key] = ["tls.certificate", "tls.key"].map(|key| ca.set(key, "server"));
    trusting(ca).args(&[&certificate, &key, "--set=tls.client_auth=required"])
}

/// Starts a [`strict`] server and adds a client certificate to the admin's profile.
async fn start_strict(ca: &CertificateAuthority) -> Server {
    ca.issue("server", "127.0.0.1", HOUR);
    ca.issue("admin", "admin.example.com", HOUR);
    let server = strict(ca).args(&[&ca.set("audit.file", "audit.log")]).admitting().start().await;
    let profile = Profile { ca: Some(Pem::File(ca.path("ca.pem"))), ..server.profile() };
    ca.with_certificate("admin", profile).save(server.profile_path()).unwrap();
    allow_mail(&server).await;
    server
}

async fn allow_mail(server: &Server) {
    server
        .run(&["token", "create", "mail", "--for", "spiffe://prod/ns/mail/*", "--grant", "manage:mail*"])
        .await
        .ok();
}

/// Returns the name of the token that a new connection authenticates as.
async fn whoami(profile: &Profile) -> Result<String, Error> {
    let client = Client::connect_lazily(profile)?;
    Ok(within("a response", client.get_server()).await?.token_name)
}

fn list_of(ca: &CertificateAuthority) -> String {
    std::fs::read_to_string(ca.path("crl.pem")).unwrap()
}

async fn assert_rejected(profile: &Profile) {
    let error = whoami(profile).await.unwrap_err();
    assert!(error.to_string().contains("`client_certificate`"), "{:?}: {error:?}", profile.transport);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_authenticates_as_its_token_unless_a_secret_is_sent() {
    let [ca, foreign] = ["ours", "theirs"].map(CertificateAuthority::new);
    let server = trusting(&ca).start().await;
    allow_mail(&server).await;
    server.run(&["token", "create", "shop", "--for", "*.shop.example.com", "--grant", "publish"]).await.ok();
    foreign.issue("me", SENDER, HOUR);
    for transport in TRANSPORTS {
        let profile = |token| ca.with_certificate("me", server.profile_of(token, transport));
        ca.issue("me", "spiffe://prod/ns/mailer", HOUR);
        let error = whoami(&profile(None)).await.unwrap_err().to_string();
        assert!(error.contains("--for spiffe://prod/ns/mailer"), "{error}");
        ca.issue("me", "eu.shop.example.com", HOUR);
        assert_eq!(whoami(&profile(None)).await.unwrap(), "shop");
        ca.issue("me", SENDER, HOUR);
        assert_eq!(whoami(&profile(None)).await.unwrap(), "mail");
        assert_eq!(whoami(&profile(Some("wrong"))).await.unwrap_err().reason(), Some("BAD_TOKEN"));
        assert_rejected(&foreign.with_certificate("me", profile(None))).await;
    }
    assert_eq!(whoami(&ca.with_certificate("me", server.profile())).await.unwrap(), "admin");

    let off = trusting(&ca).args(&["--set=tls.client_auth=off"]).start().await;
    allow_mail(&off).await;
    let result = whoami(&ca.with_certificate("me", off.profile_of(None, Transport::Http2))).await;
    assert_eq!(result.unwrap_err().reason(), Some("NO_TOKEN"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_that_loses_trust_loses_its_connection_and_its_messages() {
    let [ca, next] = ["ours", "next"].map(CertificateAuthority::new);
    let server = trusting(&ca).start().await;
    allow_mail(&server).await;
    server.run(&["queue", "create", "mail"]).await.ok();
    server.run(&["publish", "mail", "hello"]).await.ok();
    next.issue("me", SENDER, HOUR);
    for (transport, is_revoked) in
        [(Transport::Http3, true), (Transport::Http2, true), (Transport::Http2, false)]
    {
        let serial = ca.issue("me", SENDER, HOUR);
        let profile = ca.with_certificate("me", server.profile_of(None, transport));
        let client = Client::connect(profile.clone()).await.unwrap();
        let mut stream = client.subscribe("mail").lease_duration(HOUR).start().await.unwrap();
        let _held = within("the message", stream.next()).await.unwrap().unwrap();
        if is_revoked {
            ca.revoke(&[serial]);
        } else {
            ca.write("crl.pem", &[&ca, &next].map(list_of).concat());
            ca.write("ca.pem", &next.pem());
        }
        server.until_counts("mail", 1, 0).await;
        assert_rejected(&profile).await;
    }
    let profile = next.with_certificate("me", server.profile_of(None, Transport::Http3));
    ca.write("ca.pem", "torn");
    server.process.stderr.contains("not reloaded").await;
    assert_eq!(server.metric("bbq_certificate_last_reload_successful").await, Some(0.0));
    assert_eq!(whoami(&profile).await.unwrap(), "mail");
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_rotate_under_load_without_a_failed_call() {
    const VALIDITY: Duration = Duration::from_secs(6);
    let ca = CertificateAuthority::new("ours");
    let server = start_strict(&ca).await;
    let admin = server.client().await;
    let done = CancellationToken::new();
    ca.issue("me", SENDER, VALIDITY);
    let work = async |transport, queue| {
        let client =
            Client::connect(ca.with_certificate("me", server.profile_of(None, transport))).await.unwrap();
        client.create_queue(queue, proto::QueueSettings::default()).await.unwrap();
        client.publish(queue, "a long job").await.unwrap();
        let mut stream = client.subscribe(queue).start().await.unwrap();
        let long = within("the long job", stream.next()).await.unwrap().unwrap();
        while !done.is_cancelled() {
            let sequence = client.publish(queue, "a short one").await.unwrap().sequence;
            let job = within("a job", stream.next()).await.unwrap().unwrap();
            assert_eq!(job.sequence(), sequence);
            job.ack().await.unwrap();
        }
        long.ack().await.unwrap();
    };
    let renew = async {
        let mut ticks = tokio::time::interval(VALIDITY / 10);
        while done.run_until_cancelled(ticks.tick()).await.is_some() {
            ca.issue("me", SENDER, VALIDITY);
            ca.issue("server", "127.0.0.1", HOUR);
        }
        ca.issue("me", SENDER, HOUR);
    };
    let watch = async {
        // Until each worker has held its long job on three connections.
        let mut seen = [("mail-3", Vec::new()), ("mail-2", Vec::new())];
        eventually("connections end with their certificates", async || {
            for (queue, peers) in &mut seen {
                let leases = admin.leases(queue, bbq_client::PageRequest::default()).await.ok()?;
                peers.extend(leases.items.into_iter().take(1).map(|lease| lease.peer));
                peers.dedup();
            }
            seen.iter().all(|(_, peers)| peers.len() >= 3).then_some(())
        })
        .await;
        server.process.stderr.contains("certificate reloaded").await;
        done.cancel();
    };
    tokio::join!(work(Transport::Http3, "mail-3"), work(Transport::Http2, "mail-2"), renew, watch);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_waits_for_a_late_renewal() {
    for transport in TRANSPORTS {
        let ca = CertificateAuthority::new("ours");
        ca.issue("me", SENDER, Duration::ZERO);
        let server = trusting(&ca).start().await;
        let profile = ca.with_certificate("me", Profile { transport, ..server.profile() });
        let was_rejected = async || {
            server.get("/metrics").await.1.contains("bbq_client_certificates_refused_total").then_some(())
        };
        let renew = async {
            eventually("it has expired", was_rejected).await;
            ca.issue("me", SENDER, HOUR);
        };
        let call = eventually("a call succeeds after a rejected handshake", async || {
            whoami(&profile).await.unwrap();
            was_rejected().await
        });
        tokio::join!(renew, call);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_uses_custom_certificates_and_authenticates_clients_on_every_node() {
    let ca = CertificateAuthority::new("ours");
    let mut leader = start_strict(&ca).await;
    let follower = strict(&ca).joining(&leader).start().await;
    ca.issue("me", SENDER, HOUR);
    for transport in TRANSPORTS {
        let admin = Profile { url: format!("https://{}", follower.address), transport, ..leader.profile() };
        assert_rejected(&Profile { client_certificate: None, client_key: None, ..admin.clone() }).await;
        ca.with_certificate("me", Profile { token: None, ..admin }).save(ca.path("me.toml")).unwrap();
        Cli::new(&["queue", "create", "mail"]).profile(&ca.path("me.toml")).run().await.ok();
    }
    eventually("each node has reported its free disk space", async || {
        let nodes = leader.run(&["cluster", "status", "--json"]).await.json();
        nodes.iter().all(|node| node["disk_free_bytes"].as_u64() > Some(0)).then_some(())
    })
    .await;
    assert!(leader.stop().await.success());
    let audit = std::fs::read_to_string(ca.path("audit.log")).unwrap();
    let last: serde_json::Value = serde_json::from_str(audit.lines().last().unwrap()).unwrap();
    assert_eq!([&last["token"], &last["certificate"], &last["call"]], ["mail", SENDER, "CreateQueue"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_forge_a_certificate_with_a_header() {
    let [leader_plaintext, follower_plaintext] = [(); 2].map(|()| non_ephemeral_address());
    let listening = |address| Setup::new().args(&[&format!("--set=plaintext.listen={address}")]);
    let leader =
        listening(leader_plaintext).args(&["--set=auth.proxies=[127.0.0.1]"]).admitting().start().await;
    allow_mail(&leader).await;
    // The follower trusts no proxy, but calls the leader from a trusted proxy's address.
    let follower = listening(follower_plaintext).joining(&leader).start().await;
    follower.until_following().await;
    let plaintext = |address| Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
    let call = async |channel: &Channel, header, value: &str| {
        let mut request = tonic::Request::new(proto::GetServerRequest {});
        request.metadata_mut().insert(header, format!("{value}{SENDER}").parse().unwrap());
        AdminServiceClient::new(channel.clone()).get_server(request).await
    };
    let trusted = plaintext(leader_plaintext);
    assert_eq!(call(&trusted, "x-forwarded-client-cert", "URI=").await.unwrap().get_ref().token_name, "mail");
    assert_eq!(expect_status(call(&trusted, "bbq-origin", ";;").await).1, "NO_TOKEN");
    // A sidecar that passes TLS through gives the client the trusted address.
    for untrusted in [channel(&leader).await, channel(&follower).await, plaintext(follower_plaintext)] {
        assert_eq!(expect_status(call(&untrusted, "x-forwarded-client-cert", "URI=").await).1, "NO_TOKEN");
        assert_eq!(expect_status(call(&untrusted, "bbq-origin", ";;").await).1, "NO_TOKEN");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_name_cannot_pass_for_another_one() {
    const OTHER: &str = "spiffe://prod/ns/shop/a";
    let ca = CertificateAuthority::new("ours");
    let proxies = ["--set=auth.proxies=[sets.example, appends.example+append]"];
    let server = trusting(&ca).args(&proxies).start().await;
    allow_mail(&server).await;
    server.run(&["token", "create", "pay", "--for", "pay.example", "--grant", "publish"]).await.ok();
    let connect_as = async |name| {
        ca.issue("me", name, HOUR);
        let pem = std::fs::read(ca.path("me")).unwrap();
        let tls = ClientTlsConfig::new().identity(Identity::from_pem(&pem, &pem));
        endpoint_with(&server, server.address, tls).connect().await.unwrap()
    };
    let [sets, appends] = [connect_as("sets.example").await, connect_as("appends.example").await];
    for (proxy, header, expected) in [
        (&sets, format!("Hash=ab;URI={SENDER}"), Ok("mail")),
        (&sets, format!(r#"[{{"uri":["{OTHER}"],"dns":["a.example","pay.example"]}}]"#), Ok("pay")),
        (&appends, format!("DNS=pay.example,Hash=ab;URI={SENDER}"), Ok("mail")),
        (&sets, format!("Hash=ab;URI={OTHER},URI={SENDER}"), Err("`+append`")),
        (&sets, format!("Hash=ab;URI={OTHER}!;URI={SENDER}"), Err("format: JSON")),
        (&sets, format!("Hash=ab;URI={OTHER};DNS=pay.example"), Err("no token matches")),
        (&sets, format!(r#"[{{"uri":["{OTHER},URI={SENDER}"]}}]"#), Err("has no SPIFFE ID")),
        (&sets, format!(r#"[{{"uri":["{SENDER}","{OTHER}"]}}]"#), Err("several SPIFFE IDs")),
    ] {
        let request = || {
            let mut request = tonic::Request::new(proto::GetServerRequest {});
            request.metadata_mut().insert("x-forwarded-client-cert", header.parse().unwrap());
            request
        };
        let result = AdminServiceClient::new(proxy.clone()).get_server(request()).await;
        match expected {
            Ok(name) => assert_eq!(result.unwrap().get_ref().token_name, name, "{header}"),
            Err(advice) => {
                let (_, reason, _, message) = expect_status(result);
                assert!(reason == "NO_TOKEN" && message.contains(advice), "{header}: {message}");
            }
        }
        let with_secret =
            Raw::over(proxy, &server.profile().token.unwrap()).admin.get_server(request()).await;
        assert_eq!(with_secret.unwrap().get_ref().token_name, "admin", "{header}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewed_ca_needs_its_own_revocation_list_and_leaves_the_old_one_in_use() {
    let [old, new] = ["ours", "ours"].map(CertificateAuthority::new);
    old.write("ca.pem", &(old.pem() + &new.pem()));
    old.revoke(&[old.issue("revoked", SENDER, HOUR)]);
    let server = trusting(&old).start().await;
    allow_mail(&server).await;
    let profile = |ca: &CertificateAuthority, file| {
        ca.with_certificate(file, server.profile_of(None, Transport::Http2))
    };
    for ca in [&old, &new] {
        ca.issue("me", SENDER, HOUR);
    }
    assert_rejected(&profile(&new, "me")).await;
    server.process.stderr.contains("tls.client_crl has no list that covers it").await;
    old.write("crl.pem", &format!("\u{feff}{}\u{feff}{}", list_of(&old), list_of(&new)));
    eventually("the new CA's client is served", async || whoami(&profile(&new, "me")).await.ok()).await;
    assert_eq!(whoami(&profile(&old, "me")).await.unwrap(), "mail");
    assert_rejected(&profile(&old, "revoked")).await;
}

/// A CA that expires `expires_at` seconds after the Unix epoch, and its key, as PEM.
fn expiring_ca(expires_at: u32) -> String {
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_after = time::OffsetDateTime::from_unix_timestamp(expires_at.into()).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    params.self_signed(&key).unwrap().pem() + &key.serialize_pem()
}

async fn expiry(server: &Server, kind: &str) -> Option<f64> {
    server.metric(&format!("bbq_certificate_expiry_timestamp_seconds{{kind=\"{kind}\"}}")).await
}

async fn until_expiry_is(server: &Server, kind: &str, expected: u32) {
    eventually("the expiry is exported", async || {
        (expiry(server, kind).await == Some(f64::from(expected))).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_expiry_of_the_operators_ca_is_exported() {
    const EXPIRES_AT: u32 = 4_000_000_000;
    let files = CertificateAuthority::new("ours");
    files.write("own", &expiring_ca(EXPIRES_AT));
    let server = Setup::new().args(&[&files.set("tls.ca_file", "own")]).start().await;
    until_expiry_is(&server, "ca", EXPIRES_AT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_earliest_expiry_in_a_chain_or_bundle_is_exported_after_a_reload() {
    const EXPIRED_AT: u32 = 1_000_000_000;
    let ca = CertificateAuthority::new("ours");
    let server = start_strict(&ca).await;
    for file in ["server", "ca.pem"] {
        ca.write(file, &(std::fs::read_to_string(ca.path(file)).unwrap() + &expiring_ca(EXPIRED_AT)));
    }
    until_expiry_is(&server, "server", EXPIRED_AT).await;
    until_expiry_is(&server, "client_ca", EXPIRED_AT).await;
    server.process.stderr.contains("the server's chain has expired").await;
    assert!(expiry(&server, "client_crl").await > Some(f64::from(EXPIRED_AT)));
    assert_eq!(expiry(&server, "ca").await, None, "the generated CA is not in use");
}
