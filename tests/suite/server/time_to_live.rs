//! Time to live, per queue and per message.

use std::time::Duration;

use bbq_harness::Server;
use bbq_harness::waiting::eventually;
use serde_json::{Value, json};

async fn show_queue(server: &Server, queue: &str) -> Value {
    server.run(&["queue", "show", queue, "--json"]).await.json().remove(0)
}

async fn until_empty(server: &Server, queue: &str) {
    let label = format!("{queue} to be empty");
    eventually(&label, async || (show_queue(server, queue).await["ready"] == 0).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_message_is_dead_lettered_with_the_reason() {
    let server = Server::start().await;
    server.run(&["queue", "create", "dead"]).await.ok();
    let create = ["queue", "create", "jobs", "--time-to-live", "1h", "--dead-letter-queue", "dead"];
    let created =
        server.run(&[&create[..], &["--dead-letter-expired", "--json"]].concat()).await.json().remove(0);
    assert_eq!(created["settings"]["time_to_live"], "1h");
    server.run(&["publish", "jobs", "short", "--ttl", "50ms", "--attr", "kind=a"]).await.ok();
    server.run(&["publish", "jobs", "long"]).await.ok();
    let dead_letter = server.run(&["subscribe", "dead", "--count", "1", "--json"]).await.json().remove(0);
    assert_eq!(dead_letter["body"], "short");
    assert_eq!(
        dead_letter["attributes"],
        json!({
            "kind": "a", "bbq-dead-letter-queue": "jobs", "bbq-dead-letter-reason": "time_to_live",
            "bbq-dead-letter-attempts": "0", "bbq-dead-letter-sequence": "1",
        })
    );
    assert_eq!(server.run(&["subscribe", "jobs", "--count", "1"]).await.ok(), "long\n");
    let (_, metrics) = server.get("/metrics").await;
    assert!(metrics.lines().any(|line| line == "bbq_messages_expired_total 1"), "{metrics}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_message_that_cannot_become_a_dead_letter_is_reported() {
    let server = Server::start().await;
    server.run(&["queue", "create", "full", "--max-messages", "1"]).await.ok();
    server.run(&["publish", "full", "old"]).await.ok();
    for (queue, target, cause) in [("a", "full", "is full"), ("b", "missing", "does not exist")] {
        server
            .run(&["queue", "create", queue, "--dead-letter-expired", "--dead-letter-queue", target])
            .await
            .ok();
        server.run(&["publish", queue, "stays"]).await.ok();
        server.run(&["publish", queue, "expires", "--ttl", "1ms"]).await.ok();
        let warning = format!("cannot become dead letters: the dead-letter queue {target} {cause}");
        server.process.stderr.contains(&warning).await;
    }
}

/// A new time to live also applies to messages that are already in the queue.
#[tokio::test(flavor = "multi_thread")]
async fn a_time_to_live_can_be_set_and_unset_on_a_queue_in_use() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    server.run(&["publish", "q", "a", "b"]).await.ok();
    server.run(&["queue", "update", "q", "--time-to-live", "10ms", "--yes"]).await.ok();
    until_empty(&server, "q").await;
    server.run(&["queue", "update", "q", "--time-to-live", "0s"]).await.ok();
    assert_eq!(show_queue(&server, "q").await["settings"]["time_to_live"], Value::Null);
    server.run(&["publish", "q", "c"]).await.ok();
    assert_eq!(server.run(&["subscribe", "q", "--count", "1"]).await.ok(), "c\n");
}

/// Covers both a kill and a graceful stop, after which the bodies are only on disk.
#[tokio::test(flavor = "multi_thread")]
async fn messages_expire_while_the_server_is_down() {
    let mut server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    server.run(&["queue", "create", "line", "--ordering", "fifo"]).await.ok();
    for queue in ["q", "line"] {
        server.run(&["publish", queue, "first", "--ttl", "1s"]).await.ok();
        server.run(&["publish", queue, "second", "--ttl", "1s"]).await.ok();
        server.run(&["publish", queue, "last", "--ttl", "1h"]).await.ok();
    }
    server.kill().await;
    let mut server = server.restart().await;
    server.run(&["publish", "q", "third", "--ttl", "1s"]).await.ok();
    assert!(server.stop().await.success());
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let server = server.restart().await;
    for queue in ["q", "line"] {
        assert_eq!(server.run(&["subscribe", queue, "--count", "1"]).await.ok(), "last\n");
        until_empty(&server, queue).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_has_room_once_the_messages_behind_the_first_have_expired() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q", "--max-messages", "10"]).await.ok();
    server.run(&["publish", "q", "stays"]).await.ok();
    server.run(&[&["publish", "q", "--ttl", "1s"][..], &["goes"; 9]].concat()).await.ok();
    eventually("room", async || (show_queue(&server, "q").await["ready"] == 1).then_some(())).await;
    server.run(&[&["publish", "q"][..], &["new"; 9]].concat()).await.ok();
    assert_eq!(server.run(&["subscribe", "q", "--count", "2"]).await.ok(), "stays\nnew\n");
}
