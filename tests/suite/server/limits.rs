//! Queue limits with both overflow policies, and deduplication.

use bbq_client::proto::{self, publish_request::Target};
use bbq_harness::Server;
use bbq_harness::raw::{Raw, expect_status};
use serde_json::json;
use tonic::Code;

fn request(bodies: &[&'static str], id: &str) -> proto::PublishRequest {
    let message = |body: &&'static str| proto::Message {
        body: bytes::Bytes::from_static(body.as_bytes()),
        deduplication_id: id.to_owned(),
        ..Default::default()
    };
    proto::PublishRequest {
        target: Some(Target::Queue("q".to_owned())),
        messages: bodies.iter().map(message).collect(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_rejects_a_publish_and_names_the_remedy() {
    let server = Server::start().await;
    let create = ["queue", "create", "q", "--max-messages", "2", "--json"];
    let created = server.run(&create).await.json().remove(0);
    assert_eq!(
        (&created["settings"]["max_messages"], &created["settings"]["overflow"]),
        (&json!(2), &json!("reject"))
    );
    let mut raw = Raw::connect(&server).await;
    raw.queues.publish(request(&["a"], "")).await.unwrap();
    let (code, reason, _, message) = expect_status(raw.queues.publish(request(&["b", "c"], "")).await);
    assert_eq!((code, reason.as_str()), (Code::ResourceExhausted, "QUEUE_FULL"));
    assert!(message.contains("max_messages") && message.contains("DROP_OLDEST"), "{message}");
    let too_large = expect_status(raw.queues.publish(request(&["b", "c", "d"], "")).await).3;
    assert!(
        too_large.contains("has 3 messages, more than the queue's limit of 2 messages (max_messages)"),
        "{too_large}"
    );
    raw.queues.publish(request(&["b"], "")).await.unwrap();
    assert_eq!(server.run(&["subscribe", "q", "--count", "2"]).await.ok(), "a\nb\n");
    raw.queues.publish(request(&["c"], "")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_oldest_works_across_a_restart() {
    let mut server = Server::start().await;
    server.run(&["queue", "create", "q", "--max-messages", "3", "--overflow", "drop-oldest"]).await.ok();
    server.run(&["publish", "q", "more than fit", "a", "b", "c"]).await.ok();
    server.run(&["publish", "q", "d"]).await.ok();
    server.kill().await;
    let server = server.restart().await;
    server.run(&["publish", "q", "e"]).await.ok();
    let shown = server.run(&["queue", "show", "q", "--json"]).await.json().remove(0);
    assert_eq!(shown["ready"], 3);
    assert_eq!(server.run(&["subscribe", "q", "--count", "3"]).await.ok(), "c\nd\ne\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn deduplication_survives_a_kill() {
    let mut server = Server::start().await;
    let create = ["queue", "create", "q", "--deduplication-window", "1h", "--json"];
    let created = server.run(&create).await.json().remove(0);
    assert_eq!(created["settings"]["deduplication_window"], "1h");
    let mut raw = Raw::connect(&server).await;
    let results = raw.queues.publish(request(&["a", "b"], "x")).await.unwrap().into_inner().results;
    let seen: Vec<_> = results.iter().map(|result| (result.sequence, result.duplicate)).collect();
    assert_eq!(seen, [(1, false), (1, true)], "within one request");
    server.kill().await;
    let server = server.restart().await;
    let publish = ["publish", "q", "c", "--dedup-id", "x", "--json"];
    let again = server.run(&publish).await.json().remove(0);
    assert_eq!(again, json!({"queue": "q", "sequence": 1, "duplicate": true}));
    assert_eq!(server.run(&["subscribe", "q", "--count", "1"]).await.ok(), "a\n");
    assert_eq!(
        server.run(&publish).await.json()[0]["duplicate"],
        true,
        "an acked message is still deduplicated"
    );
    server.run(&["queue", "create", "plain"]).await.ok();
    let error = server.run(&["publish", "plain", "c", "--dedup-id", "x"]).await.error_line();
    assert!(error.contains("deduplication_window"), "{error}");
}
