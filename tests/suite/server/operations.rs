//! Health, readiness, metrics, logs, reflection and certificate reloading.

use std::collections::BTreeSet;
use std::path::Path;

use bbq_client::proto::QueueSettings;
use bbq_client::{Pem, Profile, Transport};
use bbq_harness::raw::channel;
use bbq_harness::{Server, Setup, eventually, within};
use rustix::process::Signal;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus};

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_serves_is_healthy_and_ready() {
    let server = Server::start().await;
    assert_eq!(server.get("/healthz").await, (200, "ok\n".to_owned()));
    assert_eq!(server.get("/readyz").await, (200, "ready\n".to_owned()));
    assert_eq!(server.get("/").await.0, 404);
    let mut health = HealthClient::new(channel(&server).await);
    let reply = health.check(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(reply.status(), ServingStatus::Serving);
}

/// A draining server fails its readiness check first, and finishes the calls in progress.
#[tokio::test(flavor = "multi_thread")]
async fn a_draining_server_is_alive_but_not_ready() {
    let mut server = Server::start_with(&["--set", "drain_timeout_ms=60000"]).await;
    let client = server.client_over(Transport::Http2).await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    let mut health = HealthClient::new(channel(&server).await);
    let mut watch = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    let first = within("the first status", watch.message()).await.unwrap().unwrap();
    assert_eq!(first.status(), ServingStatus::Serving);
    // A call with an incomplete request keeps the drain from finishing.
    let (finish_upload, upload) = tokio::sync::oneshot::channel::<()>();
    let uploading =
        tokio::spawn(slow_receive(channel(&server).await, server.profile().token.unwrap(), upload));
    eventually("the call is open", async || {
        let (_, metrics) = server.get("/metrics").await;
        metrics.lines().any(|line| line == "bbq_streams{transport=\"h2\"} 2").then_some(())
    })
    .await;
    server.signal(Signal::TERM);
    let (status, body_text) = eventually("not ready", async || {
        let reply = server.get("/readyz").await;
        (reply.0 != 200).then_some(reply)
    })
    .await;
    assert_eq!((status, body_text.as_str()), (503, "draining\n"));
    // A wrapper forwards the signal too, which must not end the drain.
    server.signal(Signal::TERM);
    assert_eq!(server.get("/healthz").await.0, 200);
    let last = within("the last status", watch.message()).await.unwrap().unwrap();
    assert_eq!(last.status(), ServingStatus::NotServing);
    drop(watch);
    finish_upload.send(()).unwrap();
    within("the open call", uploading).await.unwrap();
    assert_eq!(server.process.wait().await.code(), Some(0));
    let log = server.log();
    assert!(!log.contains("aborting calls"), "{log}");
    assert!(log.contains("draining") && log.contains("stopped after a final checkpoint"), "{log}");
}

/// Makes a Receive call whose request is completed only when `upload` fires.
async fn slow_receive(
    channel: tonic::transport::Channel,
    token: String,
    upload: tokio::sync::oneshot::Receiver<()>,
) {
    use http_body_util::{BodyExt as _, StreamBody};
    use prost::Message as _;
    use tower::ServiceExt as _;

    let request = bbq_client::proto::ReceiveRequest { queue: "q".to_owned(), ..Default::default() };
    let encoded = request.encode_to_vec();
    let length = u32::try_from(encoded.len()).unwrap();
    let parts = [[&[0][..], &length.to_be_bytes()].concat(), encoded];
    let (sender, frames) = tokio::sync::mpsc::channel(2);
    let body = StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(frames));
    let request = http::Request::post("/bbq.v1.QueueService/Receive")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("authorization", format!("Bearer {token}"))
        .body(tonic::body::Body::new(body))
        .unwrap();
    let [first, second] = parts.map(|part| http_body::Frame::data(bytes::Bytes::from(part)));
    sender.send(Ok::<_, tonic::Status>(first)).await.unwrap();
    let pending = tokio::spawn(channel.oneshot(request));
    upload.await.unwrap();
    sender.send(Ok(second)).await.unwrap();
    drop(sender);
    let response = pending.await.unwrap().unwrap();
    let (head, body) = response.into_parts();
    let trailers = body.collect().await.unwrap().trailers().cloned().unwrap_or_default();
    let status = head.headers.get("grpc-status").or(trailers.get("grpc-status")).cloned();
    // The call must end with a gRPC status, not with a broken connection.
    assert!(status.is_some_and(|status| status == "0" || status == "14"));
}

/// Validates a sample line in the Prometheus text format and returns the metric name.
fn sample(line: &str) -> &str {
    let (series, value) = line.rsplit_once(' ').unwrap_or_else(|| panic!("no value: {line}"));
    assert!(value.parse::<f64>().is_ok() || ["+Inf", "-Inf", "NaN"].contains(&value), "{line}");
    let name = series.split('{').next().unwrap();
    assert!(name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_'), "{line}");
    if let Some(labels) = series.strip_prefix(name).filter(|labels| !labels.is_empty()) {
        assert!(labels.starts_with('{') && labels.ends_with("\"}"), "{line}");
    }
    name
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_count_what_happened() {
    let server = Server::start_with(&["--set", "store.checkpoint_interval_ms=50"]).await;
    for transport in [Transport::Http3, Transport::Http2] {
        let client = server.client_over(transport).await;
        client.create_queue("q", QueueSettings::default()).await.unwrap();
        client.publish_all("q", vec!["a".into(), "b".into(), "c".into()]).await.unwrap();
        let mut subscription = client.subscribe("q").start().await.unwrap();
        let delivery = within("a delivery", subscription.next()).await.unwrap().unwrap();
        delivery.nack().await.unwrap();
        for _ in 0..3 {
            let delivery = within("a delivery", subscription.next()).await.unwrap().unwrap();
            delivery.ack().await.unwrap();
        }
        subscription.close().await;
    }
    // Gauges are updated at checkpoints, so wait for the last one.
    let text = eventually("the queue is empty in the metrics", async || {
        let (status, text) = server.get("/metrics").await;
        assert_eq!(status, 200);
        (text.contains("bbq_queue_ready{queue=\"q\"} 0") && text.contains("bbq_messages_leased 0"))
            .then_some(text)
    })
    .await;
    let names: BTreeSet<&str> =
        text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(sample).collect();
    for line in text.lines().filter(|line| line.starts_with('#')) {
        assert!(line.starts_with("# HELP ") || line.starts_with("# TYPE "), "{line}");
    }
    for name in [
        "bbq_build_info",
        "bbq_connections",
        "bbq_connections_total",
        "bbq_streams",
        "bbq_queues",
        "bbq_consumers",
        "bbq_messages_ready",
        "bbq_messages_leased",
        "bbq_messages_bytes",
        "bbq_queue_ready",
        "bbq_queue_leased",
        "bbq_queue_bytes",
        "bbq_messages_published_total",
        "bbq_messages_delivered_total",
        "bbq_messages_redelivered_total",
        "bbq_messages_settled_total",
        "bbq_commits_total",
        "bbq_commit_bytes_bucket",
        "bbq_commit_seconds_count",
        "bbq_checkpoints_total",
        "bbq_checkpoint_seconds_sum",
        "bbq_journal_bytes",
        "bbq_memtable_bytes",
        "bbq_disk_free_bytes",
        "bbq_publishes_refused",
        "bbq_calls_total",
        "bbq_calls_in_flight",
        "bbq_call_duration_seconds_count",
    ] {
        assert!(names.contains(name), "{name} is not among {names:#?}");
    }
    let value = |series: &str| {
        let line =
            text.lines().find(|line| line.starts_with(series)).unwrap_or_else(|| panic!("no {series}"));
        line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()
    };
    assert!((value("bbq_messages_published_total") - 6.0).abs() < 0.5);
    assert!((value("bbq_messages_settled_total{outcome=\"ack\"}") - 6.0).abs() < 0.5, "{text}");
    assert!((value("bbq_messages_redelivered_total") - 2.0).abs() < 0.5);
    assert!(value("bbq_connections_total{transport=\"h3\"}") >= 1.0);
    assert!(value("bbq_connections_total{transport=\"h2\"}") >= 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_are_json_lines_without_a_terminal() {
    let mut server = Server::start().await;
    assert_eq!(server.stop().await.code(), Some(0));
    let log = server.log();
    assert!(log.lines().count() >= 3, "{log}");
    for line in log.lines() {
        let line: serde_json::Value =
            serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        for key in ["timestamp", "level", "message", "target"] {
            assert!(line[key].is_string(), "{key} of {line}");
        }
    }
    assert!(!log.contains(&server.profile().token.unwrap()), "the log holds a token");
    let setup = server.restart_setup().args(&["--log-format", "human", "--log-level", "error"]);
    drop(server);
    let mut quiet = setup.start().await;
    quiet.stop().await;
    assert_eq!(quiet.log(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_debug_level_logs_every_call() {
    let mut server = Server::start_with(&["--log-level", "warn,bbq=debug"]).await;
    let client = server.client().await;
    for _ in 0..30 {
        client.get_queue("missing").await.unwrap_err();
    }
    client.close().await;
    server.stop().await;
    let log = server.log();
    let calls = log.lines().filter(|line| line.contains("call ended") && line.contains("GetQueue"));
    assert_eq!(calls.count(), 30, "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_of_both_versions_lists_the_services() {
    use tonic_reflection::pb::{v1, v1alpha};

    let server = Server::start().await;
    let channel = channel(&server).await;
    let expected = ["bbq.v1.AdminService", "bbq.v1.QueueService", "grpc.health.v1.Health"];

    let query = v1::ServerReflectionRequest {
        message_request: Some(v1::server_reflection_request::MessageRequest::ListServices(String::new())),
        ..Default::default()
    };
    let mut client = v1::server_reflection_client::ServerReflectionClient::new(channel.clone());
    let mut replies = client.server_reflection_info(tokio_stream::iter([query])).await.unwrap().into_inner();
    let reply = within("a response", replies.message()).await.unwrap().unwrap().message_response.unwrap();
    let v1::server_reflection_response::MessageResponse::ListServicesResponse(listed) = reply else {
        panic!("{reply:?}")
    };
    let names = listed.service.into_iter().map(|service| service.name).collect::<Vec<_>>();
    assert!(expected.iter().all(|name| names.iter().any(|found| found == name)), "{names:?}");

    let query = v1alpha::ServerReflectionRequest {
        message_request: Some(
            v1alpha::server_reflection_request::MessageRequest::ListServices(String::new()),
        ),
        ..Default::default()
    };
    let mut client = v1alpha::server_reflection_client::ServerReflectionClient::new(channel);
    let mut replies = client.server_reflection_info(tokio_stream::iter([query])).await.unwrap().into_inner();
    let reply = within("a response", replies.message()).await.unwrap().unwrap().message_response.unwrap();
    let v1alpha::server_reflection_response::MessageResponse::ListServicesResponse(listed) = reply else {
        panic!("{reply:?}")
    };
    let names = listed.service.into_iter().map(|service| service.name).collect::<Vec<_>>();
    assert!(expected.iter().all(|name| names.iter().any(|found| found == name)), "{names:?}");
}

/// Writes a self-signed certificate and its key to `directory`, and returns the certificate for clients to
/// trust.
fn install(directory: &Path) -> Pem {
    let generated = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(directory.join("tls.key"), generated.signing_key.serialize_pem()).unwrap();
    std::fs::write(directory.join("tls.pem"), generated.cert.pem()).unwrap();
    Pem::Inline(generated.cert.pem())
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_reloads_the_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let old = install(directory.path());
    let set = |key: &str, file: &str| format!("{key}={}", directory.path().join(file).display());
    let certificate = set("tls.certificate", "tls.pem");
    let key = set("tls.key", "tls.key");
    let server = Setup::new().args(&["--set", &certificate, "--set", &key]).start().await;
    let trusting = |ca: &Pem, transport| Profile { ca: Some(ca.clone()), transport, ..server.profile() };
    let connects = async |ca: &Pem, transport| {
        let client = within("connecting", bbq_client::Client::connect(trusting(ca, transport))).await?;
        client.all_queues("").await.map(drop)
    };
    let transports = [Transport::Http3, Transport::Http2];
    for transport in transports {
        connects(&old, transport).await.unwrap();
    }
    let existing = bbq_client::Client::connect(trusting(&old, Transport::Http3)).await.unwrap();

    let new = install(directory.path());
    server.signal(Signal::HUP);
    server.process.stderr.contains("certificate reloaded").await;
    for transport in transports {
        connects(&new, transport).await.unwrap();
        assert!(matches!(connects(&old, transport).await, Err(bbq_client::Error::Certificate { .. })));
    }
    // Existing connections are unaffected.
    existing.all_queues("").await.unwrap();

    // A renewal is also noticed without a signal.
    let newest = install(directory.path());
    eventually("the reload", async || connects(&newest, Transport::Http2).await.ok()).await;
    let new = newest;

    // An invalid file is ignored.
    std::fs::write(directory.path().join("tls.pem"), "nonsense").unwrap();
    server.signal(Signal::HUP);
    server.process.stderr.contains("certificate not reloaded").await;
    for transport in transports {
        connects(&new, transport).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_generated_certificate_is_never_presented_and_is_written_again() {
    let server = Server::start().await;
    let path = server.data().join("server.pem");
    let mut damaged = std::fs::read_to_string(&path).unwrap();
    // Damage the signature, so that the certificate still parses and matches its key.
    let offset = damaged.find("\n-----END").unwrap() - 10;
    let other = if damaged[offset..].starts_with('A') { "B" } else { "A" };
    damaged.replace_range(offset..=offset, other);
    std::fs::write(&path, &damaged).unwrap();
    server.signal(Signal::HUP);
    server.process.stderr.contains("certificate reloaded").await;
    for transport in [Transport::Http3, Transport::Http2] {
        server.client_over(transport).await.all_queues("").await.unwrap();
    }
    server.process.stderr.contains("server.pem: has no valid signature by the current CA").await;
    assert_ne!(std::fs::read_to_string(&path).unwrap(), damaged);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_and_sigint_both_shut_down_gracefully() {
    for signal in [Signal::TERM, Signal::INT] {
        let mut server = Server::start().await;
        let subscriber = server.client().await;
        subscriber.create_queue("q", QueueSettings::default()).await.unwrap();
        let _subscription = subscriber.subscribe("q").start().await.unwrap();
        server.signal(signal);
        assert_eq!(server.process.wait().await.code(), Some(0));
        assert!(!server.log().contains("ERROR"), "{}", server.log());
    }
}

/// The plaintext listener serves the same queues, and its peers are listed as h2c.
#[tokio::test(flavor = "multi_thread")]
async fn the_unix_socket_serves_the_same_queues() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("bbq.sock");
    let listen = format!("plaintext.listen=unix:{}", socket.display());
    let server = Server::start_with(&["--set", &listen]).await;
    let profile =
        Profile { token: server.profile().token, ..Profile::new(format!("unix:{}", socket.display())) };
    let client = within("connecting", bbq_client::Client::connect(profile)).await.unwrap();
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    client.publish("q", "x").await.unwrap();
    let _taken = client.receive("q", 1, std::time::Duration::ZERO, None).await.unwrap();
    let leases = server.run(&["leases", "q", "--json"]).await.json();
    assert_eq!((&leases[0]["transport"], &leases[0]["peer"]), (&"h2c".into(), &"unix".into()));
}

/// No stream may outlive its call on a connection that stays open.
#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_calls_leak_no_streams() {
    let server = Server::start().await;
    for transport in [Transport::Http3, Transport::Http2] {
        let client = server.client_over(transport).await;
        client.create_queue("q", QueueSettings::default()).await.unwrap();
        let mut publishing = tokio::task::JoinSet::new();
        for _ in 0..10 {
            let client = client.clone();
            publishing.spawn(async move {
                for _ in 0..50 {
                    client.publish("q", vec![b'x'; 20_000]).await.unwrap();
                }
            });
        }
        within("500 calls", publishing.join_all()).await;
        eventually("no call is left", async || {
            let (_, metrics) = server.get("/metrics").await;
            let mut counts = metrics.lines().filter(|line| line.starts_with("bbq_streams{"));
            counts.all(|line| line.ends_with(" 0")).then_some(())
        })
        .await;
    }
    assert_eq!(server.client().await.get_queue("q").await.unwrap().stats.unwrap().ready, 1000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_of_an_unknown_service_says_so_and_ends_with_the_server() {
    let mut server = Server::start().await;
    let request = HealthCheckRequest { service: "absent".into() };
    let mut watch = HealthClient::new(channel(&server).await).watch(request).await.unwrap().into_inner();
    let first = within("the first status", watch.message()).await.unwrap().unwrap();
    assert_eq!(first.status(), ServingStatus::ServiceUnknown);
    server.stop().await;
    assert_eq!(within("the end", watch.message()).await.unwrap(), None);
}
