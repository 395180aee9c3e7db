//! Operations on single messages: explain, delete, promote and redrive.

use std::time::Duration;

use bbq_client::{Nack, proto};
use bbq_harness::raw::Raw;
use bbq_harness::{Server, eventually, within};
use serde_json::Value;

/// Returns the sequences in the queue.
async fn sequences(server: &Server, queue: &str) -> Vec<Value> {
    let peeked = server.run(&["peek", queue, "--count", "100", "--json"]).await.json();
    peeked.into_iter().map(|message| message["sequence"].clone()).collect()
}

async fn explain(server: &Server, args: &[&str]) -> (String, String) {
    let response = server.run(&[&["explain"], args, &["--json"]].concat()).await.json().remove(0);
    let text = |key: &str| response[key].as_str().unwrap_or_default().to_owned();
    (text("blocked_reason"), format!("{} {}", text("explanation"), text("advice")))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_is_deleted_in_any_state() {
    let mut server = Server::start().await;
    server.run(&["queue", "create", "jobs"]).await.ok();
    server.run(&["publish", "jobs", "a", "b", "c", "d"]).await.ok();
    server.run(&["publish", "jobs", "--attr", "kind=old", "e", "f"]).await.ok();
    let client = server.client().await;
    let held = client.receive("jobs", 1, Duration::ZERO, None).await.unwrap();
    let deleted = server.run(&["message", "delete", "jobs", "1", "3", "99"]).await;
    assert_eq!((deleted.code, deleted.stdout.as_str()), (Some(1), "2 messages deleted\n"));
    assert!(deleted.stderr.contains("jobs has no message 99"), "{deleted:?}");
    let rejected = client.nack("jobs", &[held[0].receipt().to_owned()], &Nack::new()).await.unwrap();
    assert_eq!(rejected.len(), 1, "the consumer cannot nack a deleted message");
    let deleted = server.run(&["message", "delete", "jobs", "--attr", "kind=old", "--json"]).await.json();
    assert_eq!(deleted[0]["deleted"], 2);
    assert_eq!(sequences(&server, "jobs").await, [2, 4]);
    drop(client);

    assert!(server.stop().await.success());
    let server = server.restart().await;
    assert_eq!(sequences(&server, "jobs").await, [2, 4], "deletions survive a restart");
    assert_eq!(server.run(&["subscribe", "jobs", "--count", "2"]).await.ok(), "b\nd\n");
    let rejected = server.run(&["message", "delete", "jobs"]).await.error_line();
    assert!(rejected.contains("PurgeQueue"), "sequences or a filter are required: {rejected}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_message_is_promoted_and_a_dead_letter_is_redriven() {
    let server = Server::start().await;
    server.run(&["queue", "create", "dead"]).await.ok();
    server.run(&["queue", "create", "jobs", "--dead-letter-queue", "dead"]).await.ok();
    server.run(&["publish", "jobs", "--delay", "1h", "later"]).await.ok();
    let (blocked_reason, text) = explain(&server, &["jobs", "1"]).await;
    assert_eq!(blocked_reason, "scheduled");
    assert!(text.contains("bbq message promote jobs 1"), "{text}");
    server.run(&["message", "promote", "jobs", "1"]).await.ok();
    assert_eq!(server.run(&["subscribe", "jobs", "--count", "1"]).await.ok(), "later\n");

    server.run(&["publish", "jobs", "a", "b", "c"]).await.ok();
    let client = server.client().await;
    for delivery in within("receiving", client.receive("jobs", 3, Duration::ZERO, None)).await.unwrap() {
        let receipt = [delivery.receipt().to_owned()];
        client.nack("jobs", &receipt, &Nack::dead_letter("broken")).await.unwrap();
    }
    let moved = server.run(&["redrive", "dead", "2", "--json"]).await.json().remove(0);
    assert_eq!(moved["moved"], 1);
    assert_eq!(sequences(&server, "dead").await, [1, 3]);
    assert_eq!(server.run(&["subscribe", "jobs", "--count", "1"]).await.ok(), "b\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_whose_key_has_become_free_is_ready_also_if_it_is_selected_by_number() {
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs", "--ordering=by-key", "--retry-initial=1h"]).await.ok();
    server.run(&["publish", "jobs", "--key", "ann", "a1", "a2", "a3"]).await.ok();
    server.run(&["publish", "jobs", "--key", "bob", "b1"]).await.ok();
    let client = server.client().await;
    // To reach b1, delivery skips a2 and a3.
    for _ in 0..2 {
        let held = client.receive("jobs", 1, Duration::from_secs(30), None).await.unwrap();
        client.nack("jobs", &[held[0].receipt().to_owned()], &Nack::new()).await.unwrap();
    }
    for (sequence, state) in [("1", "retrying"), ("3", "blocked"), ("2", "ready")] {
        server.run(&["message", "delete", "jobs", sequence, "--state", state]).await.ok();
    }
    assert_eq!(sequences(&server, "jobs").await, [4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_the_blocked_reason() {
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs", "--ordering", "by-key"]).await.ok();
    assert_eq!(explain(&server, &["jobs"]).await.0, "empty");
    server.run(&["publish", "jobs", "--key", "ann", "a1", "a2"]).await.ok();
    server.run(&["publish", "jobs", "--key", "bob", "b1"]).await.ok();
    assert_eq!(explain(&server, &["jobs"]).await.0, "no_consumer");
    assert_eq!(explain(&server, &["jobs", "9"]).await.0, "gone");

    let client = server.client().await.with_consumer_name("worker-7");
    assert_eq!(client.receive("jobs", 1, Duration::ZERO, None).await.unwrap().len(), 1);
    let (blocked_reason, text) = explain(&server, &["jobs", "1"]).await;
    assert_eq!(blocked_reason, "leased");
    assert!(text.contains("worker-7"), "{text}");
    let (blocked_reason, text) = explain(&server, &["jobs", "2"]).await;
    assert_eq!(blocked_reason, "order");
    assert!(text.contains("Message 1 is leased to worker-7"), "{text}");

    server.run(&["queue", "pause", "jobs"]).await.ok();
    let (blocked_reason, text) = explain(&server, &["jobs", "3"]).await;
    assert_eq!(blocked_reason, "paused");
    assert!(text.contains("bbq queue resume jobs"), "{text}");
    let selector = proto::MessageSelector { failed: true, ..Default::default() };
    let request =
        proto::DeleteMessagesRequest { queue: "jobs".into(), selector: Some(selector), ..Default::default() };
    let error = client.delete_messages(request).await.unwrap_err().to_string();
    assert!(error.contains("PurgeQueue"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_shows_the_failure_that_holds_up_a_message_or_a_queue() {
    let server = Server::start().await;
    let client = server.client().await.with_consumer_name("worker-7");
    for ordering in ["unordered", "fifo", "by-key"] {
        server
            .run(&["queue", "create", ordering, "--ordering", ordering, "--retry-initial", "1h"])
            .await
            .ok();
        let key: &[&str] = if ordering == "by-key" { &["--key", "k"] } else { &[] };
        let bodies: &[&str] = if ordering == "unordered" { &["a"] } else { &["a", "b"] };
        server.run(&[&["publish", ordering], key, bodies].concat()).await.ok();
        let mut raw = Raw::connect(&server).await;
        let taken = client.receive(ordering, 1, Duration::ZERO, None).await.unwrap();
        let queue = ordering.to_owned();
        let receipts = vec![taken[0].receipt().to_owned()];
        let nack =
            proto::NackRequest { queue, receipts, reason: "no such user".into(), ..Default::default() };
        raw.queues.nack(nack).await.unwrap();
        assert!(client.receive(ordering, 1, Duration::ZERO, None).await.unwrap().is_empty());
        for args in [&[ordering][..], &[ordering, "1"], &[ordering, &bodies.len().to_string()]] {
            let (_, text) = explain(&server, args).await;
            for part in ["Message 1 last failed", "on worker-7", "\"no such user\"", "will be retried"] {
                assert!(text.contains(part), "{args:?}: {text}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_show_the_first_line_of_a_failure_and_details_show_all() {
    let server = Server::start().await;
    let client = server.client().await;
    server.run(&["queue", "create", "q", "--retry-initial", "1h"]).await.ok();
    server.run(&["publish", "q", "retried", "dead"]).await.ok();
    for dead_letter in [false, true] {
        let job = client.receive("q", 1, Duration::ZERO, None).await.unwrap().remove(0);
        let reason = "KeyError: 'sku'\n  at price\u{1b}\n\tat order".to_owned();
        job.nack_with(bbq_client::Nack { dead_letter, reason, ..Default::default() }).await.unwrap();
    }
    bbq_harness::eventually("the dead letter has moved", async || {
        client.get_queue("q.dead").await.ok()?.stats.filter(|stats| stats.ready == 1)
    })
    .await;
    for list in [["peek", "q"], ["peek", "q.dead"], ["explain", "q"]] {
        let text = server.run(&list).await.ok();
        assert!(text.contains("KeyError: 'sku'") && !text.contains("at price"), "{list:?}: {text}");
    }
    for details in [["peek", "q", "--failures"], ["peek", "q.dead", "--failures"], ["explain", "q", "1"]] {
        let text = server.run(&details).await.ok();
        let trace = "\n      at price\\u{1b}\n        at order\n";
        assert!(text.contains("KeyError: 'sku'") && text.contains(trace), "{details:?}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_the_later_lease_that_a_message_waits_for() {
    let server = Server::start().await;
    let client = server.client().await;
    for (ordering, key) in [("fifo", &[][..]), ("by-key", &["--key", "k"])] {
        server
            .run(&["queue", "create", ordering, "--ordering", ordering, "--retry-initial", "0s"])
            .await
            .ok();
        server.run(&[&["publish", ordering, "a", "b"], key].concat()).await.ok();
        let lease = Some(Duration::from_secs(3600));
        let taken = client.receive(ordering, 2, Duration::ZERO, lease).await.unwrap();
        client.nack(ordering, &[taken[0].receipt()], &Nack::new()).await.unwrap();
        assert_eq!(explain(&server, &[ordering, "1"]).await.0, "order");
        for args in [&[ordering][..], &[ordering, "1"]] {
            let (_, text) = explain(&server, args).await;
            assert!(text.contains("waits for message 2"), "{args:?}: {text}");
        }
    }
}

/// Subscribes with a session of its own, and returns the stream once it has delivered `count` messages.
async fn hold(server: &Server, session: &str, count: usize) -> tonic::Streaming<proto::SubscribeResponse> {
    let queue = "jobs".to_owned();
    let session = session.to_owned();
    let request = proto::SubscribeRequest { queue, session, max_in_flight: 9, ..Default::default() };
    let mut stream = Raw::connect(server).await.queues.subscribe(request).await.unwrap().into_inner();
    let mut delivered = 0;
    while delivered < count {
        delivered += within("a delivery", stream.message()).await.unwrap().unwrap().deliveries.len();
    }
    stream
}

async fn until_explained(server: &Server, args: &[&str], part: &str) -> String {
    eventually(part, async || {
        let (blocked_reason, text) = explain(server, args).await;
        text.contains(part).then_some(blocked_reason)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_says_that_a_lease_waits_for_its_disconnected_consumer() {
    let server = Server::start_with(&["--set", "broker.session_reconnect_ms=600000"]).await;
    server.run(&["queue", "create", "jobs", "--lease-duration", "1h"]).await.ok();
    server.run(&["publish", "jobs", "a"]).await.ok();
    let stream = hold(&server, "s", 1).await;
    assert!(explain(&server, &["jobs", "1"]).await.1.contains("unless it is extended"));
    drop(stream);
    assert_eq!(until_explained(&server, &["jobs", "1"], "has disconnected").await, "leased");
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_says_that_a_suspect_waits_for_a_consumer_without_one() {
    let server = Server::start_with(&["--set", "broker.session_reconnect_ms=1"]).await;
    server.run(&["queue", "create", "jobs", "--lease-duration", "1h", "--retry-initial", "0s"]).await.ok();
    server.run(&["publish", "jobs", "a", "b"]).await.ok();
    for session in ["s", "t"] {
        drop(hold(&server, session, 2).await);
        until_explained(&server, &["jobs", "2"], "has no consumers").await;
    }
    let _stream = hold(&server, "u", 1).await;
    for args in [&["jobs"][..], &["jobs", "2"]] {
        let (blocked_reason, text) = explain(&server, args).await;
        assert_eq!(blocked_reason, "busy", "{text}");
        assert!(text.contains("Message 2 is suspected of crashing consumers: 2"), "{text}");
        assert!(text.contains("one holds message 1."), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purged_message_can_be_published_again_with_its_deduplication_id() {
    let mut server = Server::start().await;
    server.run(&["queue", "create", "jobs", "--deduplication-window", "1h"]).await.ok();
    server.run(&["publish", "jobs", "--dedup-id", "x", "a"]).await.ok();
    server.run(&["queue", "purge", "jobs"]).await.ok();
    assert!(server.stop().await.success());
    let server = server.restart().await;
    for body in ["b", "c"] {
        server.run(&["publish", "jobs", "--dedup-id", "x", body]).await.ok();
    }
    assert_eq!(sequences(&server, "jobs").await, [2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_message_ages_only_once_it_is_ready() {
    let server = Server::start().await;
    let client = server.client().await;
    let oldest = async || client.get_queue("jobs").await.unwrap().stats.unwrap().oldest_published_at;
    server.run(&["queue", "create", "jobs"]).await.ok();
    server.run(&["publish", "jobs", "--delay=1h", "later"]).await.ok();
    assert_eq!(oldest().await, None);
    server.run(&["publish", "jobs", "--delay=1s", "soon"]).await.ok();
    let since = eventually("the message is ready", oldest).await;
    let ready = client.peek("jobs", proto::MessageState::Ready, Default::default()).await.unwrap();
    assert!(since.seconds > ready.items[0].published_at.unwrap().seconds, "the delay does not count as age");
    eventually("the metric shows the age", async || {
        let metrics = server.get("/metrics").await.1;
        let age = metrics.lines().find(|line| line.starts_with("bbq_queue_oldest_message_age_seconds{"))?;
        (!age.ends_with(" 0")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_message_is_retrying_and_a_snoozed_or_delayed_one_is_scheduled() {
    let server = Server::start().await;
    let client = server.client().await;
    let stats = async || client.get_queue("jobs").await.unwrap().stats.unwrap();
    let hour = Duration::from_secs(3600);
    server.run(&["queue", "create", "jobs"]).await.ok();
    server.run(&["publish", "jobs", "snoozed", "failed"]).await.ok();
    server.run(&["publish", "jobs", "--delay=1h", "later"]).await.ok();
    let held = client.receive("jobs", 2, Duration::ZERO, Some(hour)).await.unwrap();
    client.nack("jobs", &[held[0].receipt()], &Nack::snooze(hour)).await.unwrap();
    assert_eq!(stats().await.oldest_published_at, None, "a scheduled message has no age");
    client.nack("jobs", &[held[1].receipt()], &Nack::after(hour)).await.unwrap();
    let stats = stats().await;
    assert_eq!((stats.scheduled, stats.retrying, stats.oldest_published_at.is_some()), (2, 1, true));
    for (state, expected) in [("scheduled", &[1, 3][..]), ("retrying", &[2])] {
        let peeked = server.run(&["peek", "jobs", "--state", state, "--json"]).await.json();
        let found: Vec<_> = peeked.iter().map(|message| message["sequence"].clone()).collect();
        assert_eq!(found, expected, "{state}");
        assert_eq!(explain(&server, &["jobs", &expected[0].to_string()]).await.0, state);
    }
}
