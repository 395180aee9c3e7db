//! Retries, dead-letter queues and redrive.

use std::time::Duration;

use bbq_client::{Client, Message, Nack, Profile, Transport, proto};
use serde_json::json;
use tonic::Code;

use crate::support::raw::{Raw, expect_status};
use crate::support::{Server, eventually, within};

/// Starts a server where `jobs` dead-letters to `dead` after two attempts.
async fn server() -> Server {
    let server = Server::start().await;
    server.run(&["queue", "create", "dead"]).await.ok();
    let create = ["queue", "create", "jobs", "--max-attempts", "2", "--dead-letter-queue", "dead"];
    server.run(&create).await.ok();
    server
}

async fn queue_stats(client: &Client, queue: &str) -> proto::QueueStats {
    client.get_queue(queue).await.unwrap().stats.unwrap()
}

/// Leases and nacks all ready messages, and returns how many there were.
async fn nack_all(client: &Client, queue: &str, options: &Nack) -> usize {
    let held = within("receiving", client.receive(queue, 1000, Duration::ZERO, None)).await.unwrap();
    let receipts: Vec<_> = held.iter().map(|delivery| delivery.receipt().to_owned()).collect();
    if !receipts.is_empty() {
        assert_eq!(client.nack(queue, &receipts, options).await.unwrap(), []);
    }
    receipts.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_out_of_attempts_is_dead_lettered_and_can_be_redriven() {
    let server = server().await;
    let client = server.client().await;
    server.run(&["publish", "jobs", "--attr", "kind=a", "one", "two"]).await.ok();
    assert_eq!(nack_all(&client, "jobs", &Nack::new()).await, 2);
    assert_eq!(nack_all(&client, "jobs", &Nack::new()).await, 2);
    assert_eq!((queue_stats(&client, "jobs").await.ready, queue_stats(&client, "jobs").await.dead), (0, 0));
    let dead_letters = server.run(&["peek", "dead", "--json"]).await.json();
    assert_eq!(dead_letters.len(), 2);
    assert_eq!(
        dead_letters[1]["attributes"],
        json!({
            "kind": "a", "bbq-dead-letter-queue": "jobs", "bbq-dead-letter-reason": "max_attempts",
            "bbq-dead-letter-attempts": "2", "bbq-dead-letter-sequence": "2",
        })
    );
    assert_eq!(dead_letters[1]["body"], "two");
    let moved = server.run(&["redrive", "dead", "--count", "1", "--json"]).await.json();
    assert_eq!(moved, [json!({"queue": "dead", "moved": 1})]);
    assert_eq!((queue_stats(&client, "dead").await.ready, queue_stats(&client, "jobs").await.ready), (1, 1));
    let redriven_message = server.run(&["peek", "jobs", "--json"]).await.json().remove(0);
    assert_eq!(
        (&redriven_message["body"], &redriven_message["attributes"]),
        (&json!("one"), &json!({"kind": "a"}))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_can_dead_letter_with_a_reason_after_a_restart() {
    let mut server = server().await;
    server.run(&["publish", "jobs", "a", "b", "c"]).await.ok();
    // After the restart, the bodies are only on disk.
    assert!(server.stop().await.success());
    let server = server.restart().await;
    let client = server.client().await;
    let poison = Nack::dead_letter("poison");
    while queue_stats(&client, "jobs").await.ready > 0 {
        nack_all(&client, "jobs", &poison).await;
    }
    let dead_letters = server.run(&["subscribe", "dead", "--count", "3", "--json"]).await.json();
    let reasons = dead_letters.iter().map(|entry| &entry["attributes"]["bbq-dead-letter-reason"]);
    assert!(reasons.eq([&json!("poison"), &json!("poison"), &json!("poison")]), "{dead_letters:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_dead_letters_survive_a_kill() {
    let mut server = Server::start().await;
    let create = ["queue", "create", "jobs", "--max-attempts", "1", "--dead-letter-queue", "dead"];
    server.run(&create).await.ok();
    server.run(&["publish", "jobs", "a", "b"]).await.ok();
    let client = server.client().await;
    assert_eq!(nack_all(&client, "jobs", &Nack::new()).await, 2);
    assert_eq!(queue_stats(&client, "jobs").await.dead, 2, "they wait for the dead-letter queue to exist");
    let states = server.run(&["peek", "jobs", "--state", "dead", "--json"]).await.json();
    assert_eq!(states.len(), 2);
    server.kill().await;
    let server = server.restart().await;
    server.run(&["queue", "create", "dead"]).await.ok();
    assert_eq!(server.run(&["subscribe", "dead", "--count", "2"]).await.ok(), "a\nb\n");
    let client = server.client().await;
    assert_eq!(queue_stats(&client, "jobs").await.dead, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nacked_message_waits_for_its_retry_delay() {
    let server = Server::start().await;
    let create = ["queue", "create", "jobs", "--retry-initial", "1h", "--retry-multiplier", "2", "--json"];
    let created = server.run(&create).await.json().remove(0);
    let backoff = json!({"initial": "1h", "multiplier": 2.0, "max": "12h"});
    assert_eq!(created["settings"]["retry_backoff"], backoff);
    server.run(&["publish", "jobs", "a", "b"]).await.ok();
    let client = server.client().await;
    let held = client.receive("jobs", 2, Duration::ZERO, None).await.unwrap();
    let receipt = |at: usize| [held[at].receipt().to_owned()];
    client.nack("jobs", &receipt(0), &Nack::new()).await.unwrap();
    client.nack("jobs", &receipt(1), &Nack::after(Duration::from_millis(1))).await.unwrap();
    let again = server.run(&["subscribe", "jobs", "--count", "1", "--json"]).await.json().remove(0);
    assert_eq!((&again["body"], &again["attempt"]), (&json!("b"), &json!(2)));
    let stats = queue_stats(&client, "jobs").await;
    assert_eq!((stats.ready, stats.delayed, stats.leased), (0, 1, 0));
    let delayed = server.run(&["peek", "jobs", "--state", "delayed", "--json"]).await.json();
    assert_eq!(delayed[0]["body"], "a");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_queue_cannot_form_a_cycle_or_be_deleted_while_in_use() {
    let server = server().await;
    let error = server.run(&["queue", "update", "dead", "--dead-letter-queue", "jobs"]).await.error_line();
    assert!(error.contains("dead -> jobs -> dead"), "{error}");
    let error = server.run(&["queue", "delete", "dead"]).await.error_line();
    assert!(error.contains("jobs") && error.contains("bbq queue update"), "{error}");
    let mut raw = Raw::connect(&server).await;
    let delete = proto::DeleteQueueRequest { name: "dead".to_owned() };
    let (code, reason, ..) = expect_status(raw.admin.delete_queue(delete).await);
    assert_eq!((code, reason.as_str()), (Code::FailedPrecondition, "QUEUE_IN_USE"));
    server.run(&["queue", "update", "jobs", "--dead-letter-queue", ""]).await.ok();
    server.run(&["queue", "delete", "dead"]).await.ok();
}

/// Without a dead-letter queue, pending dead letters would stay forever.
#[tokio::test(flavor = "multi_thread")]
async fn the_dead_letter_queue_cannot_be_unset_while_dead_letters_are_pending() {
    let server = server().await;
    server
        .run(&["queue", "create", "early", "--max-attempts", "1", "--dead-letter-queue", "later"])
        .await
        .ok();
    let client = server.client().await;
    client.publish("early", "a").await.unwrap();
    assert_eq!(nack_all(&client, "early", &Nack::new()).await, 1);
    let without = ["queue", "update", "early", "--dead-letter-queue", ""];
    let error = server.run(&without).await.error_line();
    assert!(error.contains("has dead messages (1)") && error.contains("bbq queue create later"), "{error}");
    server.run(&["queue", "update", "early", "--max-attempts", "2"]).await.ok();
    server.run(&["queue", "create", "later"]).await.ok();
    eventually("the move", async || (queue_stats(&client, "later").await.ready == 1).then_some(())).await;
    server.run(&without).await.ok();
}

/// A redrive respects the target's limits and reports how many messages it moved.
#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_stops_when_the_target_is_full() {
    let server = server().await;
    let client = server.client().await;
    client.publish_all("jobs", ["a", "b", "c"].map(Into::into).into()).await.unwrap();
    assert_eq!(nack_all(&client, "jobs", &Nack::dead_letter("")).await, 3);
    server.run(&["queue", "update", "jobs", "--max-messages", "2"]).await.ok();
    let redrive = ["redrive", "dead"];
    let error = server.run(&redrive).await.error_line();
    let expected =
        "2 messages were moved: queue jobs is full: it holds 2 messages, the publish adds 1 message";
    assert!(error.contains(expected), "{error}");
    assert_eq!((queue_stats(&client, "dead").await.ready, queue_stats(&client, "jobs").await.ready), (1, 2));
    assert_eq!(server.run(&["subscribe", "jobs", "--count", "1"]).await.ok(), "a\n");
    server.run(&redrive).await.ok();
    assert_eq!(server.run(&["subscribe", "jobs", "--count", "2"]).await.ok(), "b\nc\n");
    // The byte limit, with a message that can never fit.
    server.run(&["queue", "create", "tight", "--max-bytes", "10"]).await.ok();
    server.run(&["publish", "dead", &"x".repeat(20)]).await.ok();
    let error = server.run(&["redrive", "dead", "--target", "tight"]).await.error_line();
    assert!(error.contains("more than the queue's limit of 10 bytes"), "{error}");
    assert_eq!((queue_stats(&client, "dead").await.ready, queue_stats(&client, "tight").await.ready), (1, 0));
    // A target that drops its oldest messages accepts everything.
    server.run(&["queue", "update", "tight", "--overflow", "drop-oldest"]).await.ok();
    server.run(&["redrive", "dead", "--target", "tight"]).await.ok();
    assert_eq!((queue_stats(&client, "dead").await.ready, queue_stats(&client, "tight").await.ready), (0, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_can_select_by_source_queue() {
    let server = server().await;
    server.run(&["queue", "create", "other", "--dead-letter-queue", "dead"]).await.ok();
    let client = server.client().await;
    for n in 0..300 {
        let queue = if n % 2 == 0 { "jobs" } else { "other" };
        client.publish(queue, n.to_string()).await.unwrap();
        nack_all(&client, queue, &Nack::dead_letter("")).await;
    }
    server.run(&["publish", "dead", "own"]).await.ok();
    let redriven = server.run(&["redrive", "dead", "--source", "other", "--json"]).await;
    assert!(redriven.stderr.contains("150 from jobs, excluded by --source other"), "{redriven:?}");
    assert_eq!(redriven.json(), [json!({"queue": "dead", "moved": 150, "left": 151})]);
    assert_eq!(
        (queue_stats(&client, "dead").await.ready, queue_stats(&client, "other").await.ready),
        (151, 150)
    );
    let moved = server.run(&["redrive", "dead", "--target", "other", "--json"]).await.json();
    assert_eq!(moved[0]["moved"], 151, "with a target, directly published messages move too");
    assert_eq!(queue_stats(&client, "other").await.ready, 301);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_explains_why_messages_were_skipped() {
    let server = server().await;
    let client = server.client().await;
    server.run(&["publish", "dead", "held"]).await.ok();
    let hour = Some(Duration::from_secs(3600));
    let held = within("one", client.receive("dead", 1, Duration::ZERO, hour)).await.unwrap();
    assert_eq!(held.len(), 1);
    client.publish("jobs", "from one that goes").await.unwrap();
    nack_all(&client, "jobs", &Nack::dead_letter("")).await;
    server.run(&["queue", "delete", "jobs"]).await.ok();
    server.run(&["publish", "dead", "own", "own too"]).await.ok();
    let output = server.run(&["redrive", "dead"]).await;
    let expected = "\
4 messages were left there:
  1 leased or delayed; redrive again when they are ready
  2 published there directly; --target QUEUE moves them
  1 from jobs, which is gone; --target QUEUE moves them elsewhere, or create it again
";
    assert_eq!((output.code, output.stderr.as_str()), (Some(0), expected));
    assert_eq!(output.stdout, "0 messages moved out of dead\n");
    drop(held);
}

/// A redrive scans the whole queue in steps, and other calls are served between them.
#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_finds_one_message_behind_many_skipped_ones() {
    const SKIPPED: u64 = 110_000;
    let server = server().await;
    server.run(&["queue", "create", "other"]).await.ok();
    let client = server.client().await;
    for _ in 0..SKIPPED / 10_000 {
        client.publish_all("dead", vec!["own".into(); 10_000]).await.unwrap();
    }
    assert_eq!(redrive(&client, "nothing", async || {}).await, 0);
    client.publish("jobs", "failed").await.unwrap();
    assert_eq!(nack_all(&client, "jobs", &Nack::dead_letter("")).await, 1);

    let mut others = 0;
    let moved = redrive(&client, "jobs", async || {
        others += 1;
        if others % 100 == 1 {
            client.publish("other", "meanwhile").await.unwrap();
        }
    });
    assert_eq!(moved.await, 1);
    assert!(others >= SKIPPED / 256, "{others} steps are too few to let other calls interleave");
    assert_eq!(
        (queue_stats(&client, "dead").await.ready, queue_stats(&client, "jobs").await.ready),
        (SKIPPED, 1)
    );
    // The skipped messages keep their order.
    let mut first = Vec::new();
    while first.len() < 1000 {
        // A response may be short when the rest must be read from disk.
        let more =
            within("receiving", client.receive("dead", 1000, Duration::from_secs(1), None)).await.unwrap();
        first.extend(more.iter().map(bbq_client::Delivery::sequence));
    }
    assert!(first.iter().copied().eq(1..=u64::try_from(first.len()).unwrap()), "{first:?}");
}

/// Redrives the messages that came from `source` and returns how many moved.
async fn redrive(client: &Client, source: &str, mut meanwhile: impl AsyncFnMut()) -> u64 {
    let request = proto::RedriveMessagesRequest {
        queue: "dead".to_owned(),
        source_queue: source.to_owned(),
        ..proto::RedriveMessagesRequest::default()
    };
    let mut responses = client.redrive(request).await.unwrap();
    let mut moved = 0;
    while let Some(progress) = within("progress", responses.next()).await.unwrap() {
        moved = progress.moved;
        meanwhile().await;
    }
    moved
}

/// Acks asynchronously and "crashes" at the poison message by dropping the runtime with its unsent acks.
/// Returns whether that was the message's last attempt.
fn consume_until_poison(profile: Profile) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(within("the poison", async {
        let client = Client::connect(profile).await.unwrap();
        let mut jobs = client.subscribe("keyed").concurrency(1).start().await.unwrap();
        loop {
            let job = jobs.next().await.unwrap().unwrap();
            if job.body().as_ref() == b"poison" {
                return job.last_attempt();
            }
            job.ack_later();
        }
    }))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_poison_message_does_not_dead_letter_finished_messages() {
    let server = server().await;
    let settings = ["--ordering", "by-key", "--max-attempts", "2", "--dead-letter-queue", "dead"];
    server.run(&[&["queue", "create", "keyed"], &settings[..]].concat()).await.ok();
    let client = server.client().await;
    for body in ["a", "b", "c", "poison"] {
        client.publish("keyed", Message::new(body).ordering_key(body)).await.unwrap();
    }
    let profile = Profile { transport: Transport::Http2, ..server.profile() };
    for _ in 0..20 {
        let profile = profile.clone();
        let was_last = tokio::task::spawn_blocking(|| consume_until_poison(profile)).await.unwrap();
        eventually("the crash is noticed", async || {
            (queue_stats(&client, "keyed").await.leased == 0).then_some(())
        })
        .await;
        if was_last {
            break;
        }
    }
    server.until_counts("keyed", 0, 0).await;
    let first = server.run(&["subscribe", "dead", "--count", "1", "--json"]).await.json();
    assert_eq!(first[0]["body"], "poison");
}
