//! The KEDA external scaler. KEDA sends the token in the trigger's metadata, not in a header.

use std::time::Duration;

use bbq_client::proto::{Grant, Permission, QueueSettings};
use bbq_harness::pages::tool;
use bbq_harness::{Server, eventually, within};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::task::JoinSet;

const HOUR: Duration = Duration::from_secs(3600);

/// Calls the scaler as KEDA does, and returns the responses or the error.
async fn call_scaler(server: &Server, method: &str, request: &Value) -> Result<Vec<Value>, String> {
    let mut command = Command::new(tool("grpcurl"));
    command.arg("-cacert").arg(server.data().join("ca.pem"));
    command.arg("-import-path").arg(bbq_harness::root().join("src/service/autoscaler"));
    command.args(["-proto", "autoscaler.proto"]);
    command.args(["-max-time", "3", "-d", &request.to_string(), &server.address.to_string()]);
    command.arg(format!("externalscaler.ExternalScaler/{method}"));
    let output = within("a response", command.output()).await.unwrap();
    let responses: Vec<Value> =
        serde_json::Deserializer::from_slice(&output.stdout).into_iter().map(Result::unwrap).collect();
    if responses.is_empty() { Err(String::from_utf8(output.stderr).unwrap()) } else { Ok(responses) }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scaler_counts_ready_and_leased_messages() {
    let server = Server::start().await;
    let client = server.client().await;
    client.create_queue("jobs", QueueSettings::default()).await.unwrap();
    let grant =
        |queues: &str| Grant { permission: Permission::Consume.into(), queue_pattern: queues.to_owned() };
    let (token, secret) = client.create_token("scaler", vec![grant("jobs")], None).await.unwrap();
    let trigger = |queue: &str, secret: &str| {
        let metadata = json!({ "queue": queue, "tokenFromEnv": secret, "messagesPerWorker": "2" });
        json!({ "name": "worker", "scalerMetadata": metadata })
    };
    let jobs = trigger("jobs", &secret);
    let measure = json!({ "scaledObjectRef": jobs, "metricName": "messages" });
    assert_eq!(
        call_scaler(&server, "IsActive", &jobs).await.unwrap(),
        [json!({})],
        "an empty queue is inactive"
    );
    call_scaler(&server, "IsActive", &trigger("jobs", &format!("{secret}\n"))).await.unwrap();
    let spec = call_scaler(&server, "GetMetricSpec", &jobs).await.unwrap();
    assert_eq!(
        spec[0]["metricSpecs"],
        json!([{ "metricName": "messages", "targetSize": "2", "targetSizeFloat": 2 }])
    );

    for n in 0..3 {
        client.publish("jobs", n.to_string()).await.unwrap();
    }
    // A leased message still counts, so that its worker is not scaled away.
    let held = client.receive("jobs", 1, Duration::from_secs(5), None).await.unwrap();
    assert_eq!(call_scaler(&server, "IsActive", &jobs).await.unwrap(), [json!({ "result": true })]);
    assert_eq!(call_scaler(&server, "StreamIsActive", &jobs).await.unwrap(), [json!({ "result": true })]);
    let measured = call_scaler(&server, "GetMetrics", &measure).await.unwrap();
    assert_eq!(measured[0]["metricValues"][0]["metricValue"], "3");
    drop(held);

    for (trigger, expected) in [
        (trigger("other", &secret), "lacks the permission"),
        (trigger("jobs", "bbq_no_such"), "has no valid token"),
        (trigger("", &secret), "scalerMetadata.queue"),
        (json!({}), "has no valid token"),
    ] {
        let error = call_scaler(&server, "IsActive", &trigger).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    client.revoke_token(&token.id).await.unwrap();
    assert!(call_scaler(&server, "GetMetrics", &measure).await.unwrap_err().contains("has no valid token"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_asks_for_no_more_workers_than_its_max_in_flight() {
    let server = Server::start().await;
    let client = server.client().await;
    client.ensure_queue("jobs").max_in_flight(2).await.unwrap();
    for _ in 0..7 {
        client.publish("jobs", "m").await.unwrap();
    }
    let secret = server.run(&["token", "create", "scaler", "--grant", "consume:jobs"]).await.ok();
    let metadata = json!({ "queue": "jobs", "token": secret.trim(), "messagesPerWorker": "3" });
    let request = json!({ "scaledObjectRef": { "scalerMetadata": metadata }, "metricName": "messages" });
    let measured = call_scaler(&server, "GetMetrics", &request).await.unwrap();
    assert_eq!(measured[0]["metricValues"][0]["metricValue"], "6");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_asks_only_for_workers_that_its_settings_can_keep_busy() {
    let server = Server::start().await;
    let client = server.client().await;
    let secret = server.run(&["token", "create", "scaler", "--grant", "consume"]).await.ok();
    let workers = async |queue: &str| {
        let metadata = json!({ "queue": queue, "token": secret.trim(), "messagesPerWorker": "1" });
        let request = json!({ "scaledObjectRef": { "scalerMetadata": metadata }, "metricName": "messages" });
        let measured = call_scaler(&server, "GetMetrics", &request).await.unwrap();
        measured[0]["metricValues"][0]["metricValue"].as_str().unwrap().parse::<u64>().unwrap()
    };
    // The workers that are asked for without a lease, and with three.
    for (queue, flags, expected) in [
        ("plain", &[][..], [40, 40]),
        ("fifo", &["--ordering", "fifo"], [1, 1]),
        ("single", &["--single-active-consumer"], [1, 1]),
        ("by-key", &["--ordering", "by-key"], [1, 6]),
        ("per-key", &["--max-in-flight-per-key", "2"], [1, 6]),
        ("rate", &["--rate", "1/h", "--burst", "3"], [1, 6]),
        ("both", &["--max-in-flight-per-key", "2", "--max-in-flight", "4"], [1, 4]),
    ] {
        server.run(&[&["queue", "create", queue], flags].concat()).await.ok();
        client.publish_all(queue, vec![bbq_client::Message::new("m"); 40]).await.unwrap();
        let idle = workers(queue).await;
        let _held = client.receive(queue, 3, Duration::from_secs(5), Some(HOUR)).await.unwrap();
        assert_eq!([idle, workers(queue).await], expected, "{queue}");
    }

    // Four consumers wait beside the three leases, so one spare worker is enough.
    let mut waiting = JoinSet::new();
    for _ in 0..4 {
        let client = client.clone();
        waiting.spawn(async move { client.receive("rate", 1, Duration::from_secs(60), None).await });
    }
    eventually("the consumers wait", async || (workers("rate").await == 4).then_some(())).await;

    // The empty receive finds that all other messages wait behind the three keys. They still count as work.
    server.run(&["queue", "create", "keys", "--ordering", "by-key"]).await.ok();
    let keyed = (0..40).map(|index| bbq_client::Message::new("m").ordering_key(format!("k{}", index % 3)));
    client.publish_all("keys", keyed.collect::<Vec<_>>()).await.unwrap();
    // One call for three messages would take them all from one key.
    let mut held = Vec::new();
    for _ in 0..3 {
        held.extend(client.receive("keys", 1, Duration::from_secs(5), Some(HOUR)).await.unwrap());
    }
    assert!(client.receive("keys", 1, Duration::ZERO, None).await.unwrap().is_empty());
    assert_eq!(workers("keys").await, 6);

    server.run(&["queue", "create", "failing", "--circuit-breaker", "1"]).await.ok();
    client.publish_all("failing", vec![bbq_client::Message::new("m"); 40]).await.unwrap();
    assert_eq!(workers("failing").await, 40);
    let held = client.receive("failing", 1, Duration::from_secs(5), None).await.unwrap();
    client.nack("failing", &[held[0].receipt()], &bbq_client::Nack::default()).await.unwrap();
    assert_eq!(workers("failing").await, 1, "an open circuit delivers only probes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_queue_asks_for_no_workers() {
    let server = Server::start().await;
    let client = server.client().await;
    client.create_queue("jobs", QueueSettings::default()).await.unwrap();
    client.publish("jobs", "m").await.unwrap();
    let secret = server.run(&["token", "create", "scaler", "--grant", "consume:jobs"]).await.ok();
    let metadata = json!({ "queue": "jobs", "token": secret.trim(), "secondsPerWorker": "1" });
    let is_positive = async |metric: &str| {
        let request = json!({ "scaledObjectRef": { "scalerMetadata": metadata }, "metricName": metric });
        let measured = call_scaler(&server, "GetMetrics", &request).await.unwrap();
        // Protobuf's JSON omits a zero.
        measured[0]["metricValues"][0].get("metricValue").is_some()
    };
    let age = "oldest-message-seconds";
    eventually("the message is a second old", async || is_positive(age).await.then_some(())).await;

    for (command, expected) in [("pause", false), ("resume", true)] {
        server.run(&["queue", command, "jobs"]).await.ok();
        for metric in ["messages", age] {
            assert_eq!(is_positive(metric).await, expected, "{metric} after {command}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scaler_follows_the_grants_for_a_default_dead_letter_queue() {
    let server = Server::start().await;
    let client = server.client().await;
    client.create_queue("jobs", QueueSettings::default()).await.unwrap();
    client.publish("jobs", "m").await.unwrap();
    let held = client.receive("jobs", 1, Duration::from_secs(30), None).await.unwrap();
    client.nack("jobs", &[held[0].receipt()], &bbq_client::Nack::dead_letter("")).await.unwrap();
    eventually("the queue exists", async || client.get_queue("jobs.dead").await.ok()).await;
    let is_active = async |grant: &str| {
        let secret = server.run(&["token", "create", "scaler", "--grant", grant]).await.ok();
        let trigger = json!({ "scalerMetadata": { "queue": "jobs.dead", "token": secret.trim() } });
        call_scaler(&server, "IsActive", &trigger).await
    };
    assert!(is_active("consume:jobs").await.is_ok());
    assert!(is_active("consume:jobs.*").await.unwrap_err().contains("lacks the permission"));
}
