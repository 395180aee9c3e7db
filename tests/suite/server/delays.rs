//! Messages that are published with a delay, and queues that have one.

use std::time::Duration;

use bbq_client::proto::{self, publish_request::Target};
use bbq_harness::raw::{Raw, expect_status};
use bbq_harness::{Server, within};
use serde_json::Value;
use tonic::Code;

fn message(body: &'static str, seconds: i64) -> proto::Message {
    let delay = (seconds > 0).then_some(prost_types::Duration { seconds, nanos: 0 });
    proto::Message { body: bytes::Bytes::from_static(body.as_bytes()), delay, ..Default::default() }
}

fn request(target: Target, messages: Vec<proto::Message>) -> proto::PublishRequest {
    proto::PublishRequest { target: Some(target), messages, ..Default::default() }
}

fn queue(name: &str) -> Target {
    Target::Queue(name.to_owned())
}

/// Returns the ready and scheduled counts.
async fn counts(server: &Server, queue: &str) -> (Value, Value) {
    let shown = server.run(&["queue", "show", queue, "--json"]).await.json().remove(0);
    (shown["ready"].clone(), shown["scheduled"].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delay_survives_a_kill() {
    let mut server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    server.run(&["publish", "q", "late", "--delay", "1h", "--priority", "3"]).await.ok();
    server.run(&["publish", "q", "now"]).await.ok();
    assert_eq!(server.run(&["subscribe", "q", "--count", "1"]).await.ok(), "now\n");
    let published = tokio::time::Instant::now();
    server.run(&["publish", "q", "soon", "--delay", "1500ms"]).await.ok();
    server.kill().await;
    let mut server = server.restart().await;
    let soon = within("the delay", server.run(&["subscribe", "q", "--count", "1", "--json"])).await;
    let soon = soon.json().remove(0);
    assert_eq!((&soon["body"], &soon["attempt"]), (&"soon".into(), &1.into()));
    assert!(published.elapsed() >= Duration::from_millis(1500), "{soon}");
    let age = |field: &str| soon[field].as_str().unwrap().to_owned();
    assert!(age("published_at") < age("lease_expires_at"), "{soon}");
    // After the restart, the delayed message is only on disk.
    assert!(server.stop().await.success());
    let server = server.restart().await;
    assert_eq!(counts(&server, "q").await, (0.into(), 1.into()));
    let late = server.run(&["peek", "q", "--state", "scheduled", "--json"]).await.json().remove(0);
    assert_eq!((&late["body"], &late["attempts"]), (&"late".into(), &0.into()));
    let client = server.client().await;
    let none = client.receive("q", 1, Duration::ZERO, None).await.unwrap();
    assert!(none.is_empty(), "an hour has not passed");
    server.run(&["queue", "purge", "q"]).await.ok();
    assert_eq!(counts(&server, "q").await, (0.into(), 0.into()));
}

/// The timer alone must trigger the delivery: no other call wakes the server.
#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_consumer_gets_a_message_when_its_delay_ends() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    let client = server.client().await;
    let started = tokio::time::Instant::now();
    let delayed = bbq_client::Message::new("a").delay(Duration::from_millis(700));
    client.publish("q", delayed).await.unwrap();
    let got = client.receive("q", 1, Duration::from_secs(30), None).await.unwrap();
    assert_eq!(got[0].message().body, "a");
    assert!(started.elapsed() >= Duration::from_millis(600), "it came after {:?}", started.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delay_is_rejected_in_an_ordered_queue() {
    let server = Server::start().await;
    server.run(&["queue", "create", "line", "--ordering", "fifo"]).await.ok();
    server.run(&["queue", "create", "any"]).await.ok();
    let mut raw = Raw::connect(&server).await;
    let messages = || vec![message("a", 0), message("b", 5)];
    let transact = proto::TransactRequest {
        publishes: vec![request(queue("any"), messages()), request(queue("line"), messages())],
        ..Default::default()
    };
    for (code, reason, _, text) in [
        expect_status(raw.queues.publish(request(queue("line"), messages())).await),
        expect_status(raw.queues.transact(transact).await),
    ] {
        assert_eq!((code, reason.as_str()), (Code::InvalidArgument, "DELAY_NOT_SUPPORTED"));
        assert!(text.contains("queue line") && text.contains("UNORDERED"), "{text}");
    }
    assert_eq!(counts(&server, "any").await, (0.into(), 0.into()), "all or nothing");
    raw.queues.publish(request(queue("any"), messages())).await.unwrap();
    assert_eq!(counts(&server, "any").await, (1.into(), 1.into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_publish_to_a_topic_is_refused_if_a_bound_queue_cannot_delay_it() {
    let server = Server::start().await;
    server.run(&["topic", "create", "t"]).await.ok();
    for queue in [&["any"][..], &["line", "--ordering", "fifo"], &["short", "--time-to-live", "10ms"]] {
        server.run(&[&["queue", "create"], queue].concat()).await.ok();
        server.run(&["topic", "bind", "t", queue[0]]).await.ok();
    }
    let publish = ["publish", "--topic", "t", "--delay", "1h", "a"];
    for queue in ["line", "short"] {
        let error = server.run(&publish).await.error_line();
        assert!(error.contains(&format!("queue {queue} ")) && error.contains("delay"), "{error}");
        assert_eq!(counts(&server, "any").await, (0.into(), 0.into()));
        server.run(&["topic", "unbind", "t", queue]).await.ok();
    }
    server.run(&publish).await.ok();
    assert_eq!(counts(&server, "any").await, (0.into(), 1.into()));
}

/// The timer alone must trigger the delivery.
#[tokio::test(flavor = "multi_thread")]
async fn a_fifo_queue_with_a_delay_delivers_late_and_in_order() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q", "--ordering", "fifo", "--delay", "700ms"]).await.ok();
    let client = server.client().await;
    let started = tokio::time::Instant::now();
    client.publish("q", bbq_client::Message::new("a")).await.unwrap();
    let got = client.receive("q", 1, Duration::from_secs(30), None).await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(699), "it came after {:?}", started.elapsed());
    client.ack("q", &[got[0].receipt()]).await.unwrap();

    server.run(&["queue", "update", "q", "--delay", "1h"]).await.ok();
    server.run(&["publish", "q", "b", "c"]).await.ok();
    assert_eq!(counts(&server, "q").await, (0.into(), 2.into()));
    let text = server.run(&["explain", "q", "3"]).await.ok();
    assert!(text.contains("delays every message by 1h") && text.contains("all earlier messages"), "{text}");
    server.run(&["queue", "update", "q", "--delay", "0s"]).await.ok();
    server.run(&["publish", "q", "d"]).await.ok();
    assert_eq!(server.run(&["subscribe", "q", "--count", "3"]).await.ok(), "b\nc\nd\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_releases_only_selected_messages() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q", "--delay", "1h"]).await.ok();
    server.run(&["publish", "q", "a", "b", "c", "d"]).await.ok();
    server.run(&["publish", "q", "--delay", "2h", "own"]).await.ok();
    let output = server.run(&["message", "promote", "q", "1", "3", "5"]).await;
    assert!(output.code == Some(1) && output.stderr.contains("1 behind unselected"), "{output:?}");
    assert_eq!(counts(&server, "q").await, (2.into(), 3.into()));

    server.run(&["message", "delete", "q", "2"]).await.ok();
    assert_eq!(server.run(&["message", "promote", "q", "3", "4"]).await.ok(), "2 messages promoted\n");
}
