//! Retries, dead-letter queues and redrive.

use std::time::Duration;

use bbq_client::{Client, Message, Nack, Profile, Transport, proto};
use bbq_harness::raw::{Raw, expect_status};
use bbq_harness::{Server, eventually, scaled, within};
use serde_json::json;
use tonic::Code;

/// Starts a server where `jobs` dead-letters to `dead` after two attempts.
async fn server() -> Server {
    let server = Server::start().await;
    server.run(&["queue", "create", "dead"]).await.ok();
    let create =
        ["queue", "create", "jobs", "--max-attempts=2", "--retry-initial=0s", "--dead-letter-queue=dead"];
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
    assert_eq!(
        (queue_stats(&client, "jobs").await.ready, queue_stats(&client, "jobs").await.dead_letter_pending),
        (0, 0)
    );
    let dead_letters = server.run(&["peek", "dead", "--json"]).await.json();
    assert_eq!(dead_letters.len(), 2);
    let failure = &dead_letters[1]["last_failure"];
    assert_eq!(
        (&dead_letters[1]["attempts"], &failure["error"]),
        (&json!(2), &json!("nacked without a reason"))
    );
    let mut attributes = dead_letters[1]["attributes"].clone();
    assert!(attributes["bbq-dead-letter-failed-at"].take().is_string() && failure["failed_at"].is_string());
    let earlier = &dead_letters[1]["earlier_errors"][0];
    let earlier = format!("{} nacked without a reason", earlier["failed_at"].as_str().unwrap());
    assert_eq!(
        attributes,
        json!({
            "kind": "a", "bbq-dead-letter-queue": "jobs", "bbq-dead-letter-reason": "max_attempts",
            "bbq-dead-letter-attempts": "2", "bbq-dead-letter-sequence": "2",
            "bbq-dead-letter-error": "nacked without a reason", "bbq-dead-letter-peer": failure["peer"],
            "bbq-dead-letter-failed-at": null, "bbq-dead-letter-consumer": failure["consumer_name"],
            "bbq-dead-letter-earlier-errors": earlier,
        })
    );
    assert_eq!(dead_letters[1]["body"], "two");
    let moved = server.run(&["redrive", "dead", "--count", "1", "--json"]).await.json();
    assert_eq!(moved, [json!({"queue": "dead", "moved": 1, "skipped": 0})]);
    assert_eq!((queue_stats(&client, "dead").await.ready, queue_stats(&client, "jobs").await.ready), (1, 1));
    let redriven_message = server.run(&["peek", "jobs", "--json"]).await.json().remove(0);
    assert_eq!(
        (&redriven_message["body"], &redriven_message["attributes"]),
        (&json!("one"), &json!({"kind": "a"}))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_of_all_queues_leaves_out_dead_letter_queues() {
    let server = server().await;
    let client = server.client().await;
    server.run(&["publish", "jobs", "a", "b"]).await.ok();
    nack_all(&client, "jobs", &Nack::dead_letter("poison")).await;
    server.run(&["publish", "jobs", "c"]).await.ok();
    server.until_counts("dead", 2, 0).await;
    for (queue, published, depth) in [("", 3, 1), ("dead", 2, 2)] {
        let intervals = client.stats_history(queue).await.unwrap().intervals;
        let total: u64 = intervals.iter().map(|interval| interval.published).sum();
        assert_eq!((total, intervals.last().unwrap().depth), (published, depth), "queue {queue:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_history_of_all_queues_follows_a_queue_into_and_out_of_the_dead_letter_role() {
    let server = server().await;
    let client = server.client().await;
    server.run(&["queue", "create", "parked"]).await.ok();
    server.run(&["publish", "parked", "a", "b"]).await.ok();
    let steps: [(&[&str], u64); 5] = [
        (&["queue", "create", "source"], 2),
        (&["queue", "update", "source", "--dead-letter-queue", "parked"], 0),
        (&["queue", "update", "source", "--dead-letter-queue", ""], 2),
        (&["queue", "create", "other", "--dead-letter-queue", "parked"], 0),
        (&["queue", "delete", "other"], 2),
    ];
    for (command, depth) in steps {
        server.run(command).await.ok();
        let intervals = client.stats_history("").await.unwrap().intervals;
        assert_eq!(intervals.last().unwrap().depth, depth, "after {command:?}");
    }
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
    assert_eq!(
        queue_stats(&client, "jobs").await.dead_letter_pending,
        2,
        "they wait for the dead-letter queue to exist"
    );
    let states = server.run(&["peek", "jobs", "--state", "dead", "--json"]).await.json();
    assert_eq!(states.len(), 2);
    server.kill().await;
    let server = server.restart().await;
    server.run(&["queue", "create", "dead"]).await.ok();
    assert_eq!(server.run(&["subscribe", "dead", "--count", "2"]).await.ok(), "a\nb\n");
    let client = server.client().await;
    assert_eq!(queue_stats(&client, "jobs").await.dead_letter_pending, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pending_dead_letter_is_redriven_with_fresh_attempts_although_its_queue_is_full() {
    let server = Server::start().await;
    let client = server.client().await;
    server.run(&["queue", "create", "jobs", "--max-messages=1", "--dead-letter-queue=missing"]).await.ok();
    server.run(&["publish", "jobs", "m"]).await.ok();
    for flags in [&["1", "--failed"][..], &["--failed"], &[]] {
        assert_eq!(nack_all(&client, "jobs", &Nack::dead_letter("")).await, 1);
        let output = server.run(&[&["redrive", "jobs"], flags].concat()).await.ok();
        assert_eq!(output, "1 message of jobs redriven\n");
        let page = client.peek("jobs", proto::MessageState::Unspecified, Default::default()).await.unwrap();
        let states: Vec<_> = page.items.iter().map(|peeked| (peeked.state(), peeked.attempts)).collect();
        assert_eq!(states, [(proto::MessageState::Ready, 0)], "{flags:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_selects_the_dead_letters_in_a_full_dead_letter_queue_and_those_that_wait_for_it() {
    let server = server().await;
    let client = server.client().await;
    server.run(&["queue", "update", "dead", "--max-messages=1"]).await.ok();
    for (action, ready) in
        [(&["message", "delete"][..], 1), (&["redrive"], 3), (&["redrive", "--state=dead"], 3)]
    {
        dead_letter(&client, "jobs", 1).await;
        client.publish("jobs", "pending").await.unwrap();
        assert_eq!(nack_all(&client, "jobs", &Nack::dead_letter("")).await, 1);
        client.publish("jobs", "healthy").await.unwrap();
        assert_eq!(server.run(&["peek", "jobs", "--source=jobs", "--json"]).await.json().len(), 2);

        server.run(&[action, &["jobs", "--source=jobs"]].concat()).await.ok();
        let stats = queue_stats(&client, "jobs").await;
        assert_eq!((stats.ready, stats.dead_letter_pending), (ready, 0), "{action:?}");
        assert_eq!(queue_stats(&client, "dead").await.ready, 0, "{action:?}");
        client.purge_queue("jobs").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_in_pages_takes_each_pending_dead_letter_and_each_backoff_once() {
    let server = Server::start().await;
    let client = server.client().await;
    server.run(&["queue", "create", "jobs", "--retry-initial=1h", "--dead-letter-queue=missing"]).await.ok();
    for nack in [Nack::dead_letter(""), Nack::new(), Nack::dead_letter(""), Nack::new()] {
        client.publish("jobs", "m").await.unwrap();
        assert_eq!(nack_all(&client, "jobs", &nack).await, 1);
    }
    let mut request = proto::RedriveMessagesRequest {
        queue: "jobs".to_owned(),
        selector: Some(proto::MessageSelector { failed: true, ..Default::default() }),
        max_messages: 2,
        ..Default::default()
    };
    for _ in 0..2 {
        let page = client.redrive_messages(request.clone()).await.unwrap();
        assert_eq!((page.moved, page.promoted, page.skipped.len()), (1, 1, 0));
        request.page_token = page.next_page_token;
    }
    assert_eq!(request.page_token, "");
    assert_eq!(queue_stats(&client, "jobs").await.ready, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_of_a_job_locates_its_pending_dead_letter() {
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs", "--dead-letter-queue=missing"]).await.ok();
    server.run(&["publish", "jobs", "m", "--id=a"]).await.ok();
    assert_eq!(nack_all(&server.client().await, "jobs", &Nack::dead_letter("")).await, 1);
    let mut raw = Raw::connect(&server).await;
    let request =
        proto::GetMessageRequest { queue: "jobs".to_owned(), id: "a".to_owned(), ..Default::default() };
    let response = raw.queues.get_message(request).await.unwrap().into_inner();
    assert_eq!((response.dead_letter_queue.as_str(), response.dead_letter_sequence), ("jobs", 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nacked_message_waits_for_its_retry_delay() {
    let server = Server::start().await;
    let create = ["queue", "create", "jobs", "--retry-initial", "1h", "--retry-multiplier", "2", "--json"];
    let created = server.run(&create).await.json().remove(0);
    let backoff = json!({"initial": "1h", "multiplier": 2.0, "max": "1h"});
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
    assert_eq!((stats.ready, stats.retrying, stats.leased), (0, 1, 0));
    let retrying = server.run(&["peek", "jobs", "--state", "retrying", "--json"]).await.json();
    assert_eq!(retrying[0]["body"], "a");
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

#[tokio::test(flavor = "multi_thread")]
async fn waiting_dead_letters_move_to_the_default_queue_once_no_other_is_named() {
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs", "--dead-letter-queue", "later"]).await.ok();
    let client = server.client().await;
    client.publish("jobs", "a").await.unwrap();
    assert_eq!(nack_all(&client, "jobs", &Nack::dead_letter("")).await, 1);
    server.process.stderr.contains("bbq queue create later").await;
    server.run(&["queue", "update", "jobs", "--dead-letter-queue", ""]).await.ok();
    eventually("the move", async || {
        (queue_stats(&client, "jobs").await.dead_letter_pending == 0).then_some(())
    })
    .await;
    assert_eq!(queue_stats(&client, "jobs.dead").await.ready, 1);
}

/// Publishes `count` messages, rejects them, and waits until they have left the queue.
async fn dead_letter(client: &Client, queue: &str, count: usize) {
    client.publish_all(queue, vec!["m".into(); count]).await.unwrap();
    reject_and_wait(client, queue).await;
}

async fn reject_and_wait(client: &Client, queue: &str) {
    eventually("the messages have moved", async || {
        nack_all(client, queue, &Nack::dead_letter("no good")).await;
        let stats = queue_stats(client, queue).await;
        (stats.ready + stats.dead_letter_pending == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_finds_the_dead_letters_of_a_queue_and_leaves_other_messages_alone() {
    let server = server().await;
    server.run(&["queue", "create", "other", "--dead-letter-queue", "dead"]).await.ok();
    server.run(&["queue", "create", "plain"]).await.ok();
    let client = server.client().await;
    client.publish("plain", "healthy").await.unwrap();
    let nothing = server.run(&["redrive", "plain"]).await.ok();
    assert_eq!(nothing, "0 messages moved: plain has no dead-letter queue yet\n");
    assert_eq!(client.purge_queue("plain").await.unwrap(), 1);

    for (queue, count) in [("jobs", 2), ("other", 3), ("plain", 4)] {
        dead_letter(&client, queue, count).await;
    }
    let moved = server.run(&["redrive", "jobs", "--json"]).await.json();
    assert_eq!(moved, [json!({"queue": "dead", "moved": 2, "skipped": 0})]);
    assert_eq!((queue_stats(&client, "jobs").await.ready, queue_stats(&client, "dead").await.ready), (2, 3));
    assert_eq!(server.run(&["redrive", "plain", "5"]).await.ok(), "1 message moved out of plain.dead\n");
    assert_eq!(server.run(&["redrive", "plain.dead"]).await.ok(), "3 messages moved out of plain.dead\n");
    assert_eq!(queue_stats(&client, "plain").await.ready, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_keeps_its_first_publish_time_through_a_redrive_and_a_second_death() {
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs"]).await.ok();
    let client = server.client().await;
    client.publish("jobs", "m").await.unwrap();
    let peek = async |queue| {
        let page = client.peek(queue, proto::MessageState::Unspecified, Default::default()).await;
        page.unwrap().items.remove(0)
    };
    let published_at = peek("jobs").await.published_at;
    for _ in 0..2 {
        reject_and_wait(&client, "jobs").await;
        let dead = peek("jobs.dead").await;
        assert_eq!((dead.published_at, dead.attempts), (published_at, 1));
        assert_eq!(dead.last_failure.unwrap().error, "no good");
        server.run(&["redrive", "jobs"]).await.ok();
        let redriven = peek("jobs").await;
        assert_eq!(
            (redriven.published_at, redriven.attempts, redriven.last_failure),
            (published_at, 0, None)
        );
    }
    let delivered = client.receive("jobs", 1, Duration::from_secs(30), None).await.unwrap();
    assert_eq!(delivered[0].published_at().map(prost_types::Timestamp::from), published_at);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_made_by_hand_under_the_default_name_gets_no_dead_letters_and_the_remedy_is_shown() {
    let server = Server::start().await;
    for queue in ["jobs", "jobs.dead"] {
        server.run(&["queue", "create", queue]).await.ok();
    }
    server.run(&["publish", "jobs", "secret"]).await.ok();
    let client = server.client().await;
    assert_eq!(nack_all(&client, "jobs", &Nack::dead_letter("")).await, 1);
    server.run(&["publish", "jobs", "healthy"]).await.ok();
    let remedy = "bbq queue update jobs --dead-letter-queue jobs.dead";
    server.process.stderr.contains(remedy).await;
    let explanation = server.run(&["explain", "jobs"]).await.ok();
    assert!(explanation.contains(remedy), "{explanation}");
    assert!(explanation.contains("`bbq queue update jobs --dead-letter-queue NAME`"), "{explanation}");
    let redrive = server.run(&["redrive", "jobs", "--kind", "other"]).await;
    assert!(redrive.stderr.contains("still holds 1 dead letter; `bbq explain jobs`"), "{redrive:?}");
    assert_eq!(
        (
            queue_stats(&client, "jobs").await.dead_letter_pending,
            queue_stats(&client, "jobs.dead").await.ready
        ),
        (1, 0)
    );
    server.run(&remedy.split(' ').skip(1).collect::<Vec<_>>()).await.ok();
    server.until_counts("jobs.dead", 1, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_consumer_or_update_has_the_server_create_the_default_queue() {
    let server = server().await;
    let client = server.client().await;
    for queue in ["a", "b", "c"] {
        server.run(&["queue", "create", queue]).await.ok();
    }
    for args in [["peek", "a.dead"], ["receive", "jobs.dead"], ["receive", "missing.dead"]] {
        let error = server.run(&args).await.error_line();
        assert!(error.contains("the server creates") && !error.contains("queue create"), "{error}");
    }
    assert!(client.receive("a.dead", 1, Duration::ZERO, None).await.unwrap().is_empty());
    let mut subscription = client.subscribe("b.dead").start().await.unwrap();
    server.run(&["queue", "update", "c.dead", "--max-messages=5", "--retry-initial=2s"]).await.ok();
    for queue in ["a", "b", "c"] {
        dead_letter(&client, queue, 1).await;
    }
    let delivery = within("the dead letter", subscription.next()).await.unwrap().unwrap();
    assert_eq!(delivery.body().as_ref(), b"m");
    assert_eq!(
        (queue_stats(&client, "a.dead").await.ready, queue_stats(&client, "c.dead").await.ready),
        (1, 1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn creating_a_queue_under_a_default_name_warns_unless_its_source_names_it() {
    let server = Server::start().await;
    server.run(&["queue", "create", "a"]).await.ok();
    server.run(&["queue", "create", "b", "--dead-letter-queue", "b.dead"]).await.ok();
    let output = server.run(&["queue", "create", "a.dead"]).await;
    assert!(output.code == Some(0) && output.stderr.contains("only if a names it"), "{output:?}");
    assert_eq!(server.run(&["queue", "create", "b.dead"]).await.stderr, "");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("queues.toml");
    let text = "[queues.'c.dead']\n[queues.'d.dead']\n[queues.d]\ndead_letter_queue = 'd.dead'\n";
    std::fs::write(&file, text).unwrap();
    let output = server.run(&["apply", "-f", file.to_str().unwrap()]).await;
    assert!(output.code == Some(0) && output.stderr.contains("only if c names it"), "{output:?}");
    assert!(!output.stderr.contains("d.dead"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_moves_dead_letters_that_died_again_in_their_order() {
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs"]).await.ok();
    let client = server.client().await;
    server.run(&["publish", "jobs", "a", "b"]).await.ok();
    reject_and_wait(&client, "jobs").await;
    assert_eq!(nack_all(&client, "jobs.dead", &Nack::dead_letter("")).await, 2);
    dead_letter(&client, "jobs", 1).await;
    assert_eq!(server.run(&["redrive", "jobs.dead", "1"]).await.stdout, "1 message moved out of jobs.dead\n");
    assert_eq!(server.run(&["redrive", "jobs"]).await.ok(), "2 messages moved out of jobs.dead\n");
    assert_eq!(server.run(&["subscribe", "jobs", "--count", "3"]).await.ok(), "a\nb\nm\n");
    assert_eq!(queue_stats(&client, "jobs.dead").await.dead_letter_pending, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_moves_or_mentions_the_dead_letters_that_are_left_in_the_default_queue() {
    let server = server().await;
    let client = server.client().await;
    server.run(&["queue", "create", "changed"]).await.ok();
    for queue in ["changed", "dead"] {
        dead_letter(&client, queue, 1).await;
    }
    server.run(&["queue", "update", "changed", "--dead-letter-queue", "dead"]).await.ok();
    for listing in [&["failures", "changed"][..], &["peek", "changed", "--failed"]] {
        let output = server.run(listing).await;
        assert!(output.stderr.contains("the dead letters in changed.dead are left out"), "{output:?}");
    }
    let output = server.run(&["redrive", "changed", "1"]).await;
    assert!(output.stderr.contains("`bbq redrive changed.dead --source changed` moves them"), "{output:?}");
    let moved = server.run(&["redrive", "changed"]).await.ok();
    assert_eq!(moved, "0 messages moved out of dead\n1 message moved out of changed.dead\n");
    let output = server.run(&["redrive", "dead"]).await;
    assert!(output.stderr.contains("`bbq redrive dead.dead --source dead` moves them"), "{output:?}");
    server.run(&["redrive", "dead.dead", "--source", "dead"]).await.ok();
    assert_eq!(
        (queue_stats(&client, "changed").await.ready, queue_stats(&client, "dead").await.ready),
        (1, 1)
    );
    assert_eq!(server.run(&["redrive", "changed"]).await.stderr, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_deduplication_id_of_a_redriven_message_outlasts_its_deletion_and_a_purge() {
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs", "--deduplication-window", "1h"]).await.ok();
    let client = server.client().await;
    let publish = ["publish", "jobs", "--dedup-id", "1", "m"];
    server.run(&publish).await.ok();
    reject_and_wait(&client, "jobs").await;
    server.run(&["redrive", "jobs"]).await.ok();
    server.run(&["message", "delete", "jobs", "2"]).await.ok();
    assert_eq!(server.run(&publish).await.code, Some(0));
    assert_eq!(queue_stats(&client, "jobs").await.ready, 0);
    assert_eq!(client.purge_queue("jobs").await.unwrap(), 0);
    assert_eq!(server.run(&publish).await.code, Some(0));
    assert_eq!(queue_stats(&client, "jobs").await.ready, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_call_scans_the_named_queue_and_says_how_to_reach_its_dead_letters() {
    let server = server().await;
    let client = server.client().await;
    dead_letter(&client, "jobs", 1).await;
    let mut request = proto::RedriveMessagesRequest { queue: "jobs".to_owned(), ..Default::default() };
    let page = client.redrive_messages(request.clone()).await.unwrap();
    assert_eq!((page.moved, page.queue.as_str()), (0, "jobs"));
    assert!(page.advice.contains("set selector.source_queue to jobs"), "{page:?}");

    request.selector = Some(proto::MessageSelector { source_queue: "jobs".to_owned(), ..Default::default() });
    let page = client.redrive_messages(request).await.unwrap();
    assert_eq!((page.moved, page.queue.as_str(), page.advice.as_str()), (1, "dead", ""));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_of_a_former_dead_letter_queue_asks_for_the_source() {
    let server = server().await;
    dead_letter(&server.client().await, "jobs", 1).await;
    server.run(&["queue", "update", "jobs", "--dead-letter-queue", ""]).await.ok();
    let output = server.run(&["redrive", "dead"]).await;
    assert!(
        output.code == Some(1) && output.stderr.contains("`bbq redrive dead --source jobs`"),
        "{output:?}"
    );
    assert_eq!(
        server.run(&["redrive", "dead", "--source", "jobs"]).await.ok(),
        "1 message moved out of dead\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_of_failures_succeeds_although_one_is_ready_already() {
    let server = server().await;
    let client = server.client().await;
    dead_letter(&client, "jobs", 1).await;
    client.publish("jobs", "ready again").await.unwrap();
    assert_eq!(nack_all(&client, "jobs", &Nack::new()).await, 1);
    server.until_counts("jobs", 1, 0).await;
    assert_eq!(server.run(&["redrive", "jobs", "--failed"]).await.ok(), "1 message moved out of dead\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_that_are_left_in_the_default_queue_are_selected_as_dead() {
    let server = server().await;
    let client = server.client().await;
    server.run(&["queue", "create", "changed"]).await.ok();
    dead_letter(&client, "changed", 1).await;
    server.run(&["queue", "update", "changed", "--dead-letter-queue", "dead"]).await.ok();
    for (state, moved) in [("ready", 0), ("dead", 1)] {
        server.run(&["redrive", "changed", "--failed", "--state", state]).await.ok();
        assert_eq!(queue_stats(&client, "changed").await.ready, moved, "{state}");
    }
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
        "2 messages were moved: the redrive stopped, because queue jobs is full: it holds 2 messages";
    assert!(error.contains(expected), "{error}");
    assert_eq!((queue_stats(&client, "dead").await.ready, queue_stats(&client, "jobs").await.ready), (1, 2));
    assert_eq!(server.run(&["subscribe", "jobs", "--count", "1"]).await.ok(), "a\n");
    server.run(&redrive).await.ok();
    assert_eq!(server.run(&["subscribe", "jobs", "--count", "2"]).await.ok(), "b\nc\n");
    // The byte limit, with a message that can never fit.
    server.run(&["queue", "create", "tight", "--max-bytes", "10"]).await.ok();
    server.run(&["publish", "dead", &"x".repeat(20)]).await.ok();
    let error = server.run(&["redrive", "dead", "--target", "tight"]).await.error_line();
    assert!(error.contains("its limit is 10 bytes (max_bytes)"), "{error}");
    assert_eq!((queue_stats(&client, "dead").await.ready, queue_stats(&client, "tight").await.ready), (1, 0));
    // A redrive costs no other messages, so it also stops at a target that drops its oldest ones.
    server.run(&["queue", "update", "tight", "--overflow", "drop-oldest"]).await.ok();
    let error = server.run(&["redrive", "dead", "--target", "tight"]).await.error_line();
    assert!(error.contains("too large for queue tight") && !error.contains("Consume"), "{error}");
    assert_eq!((queue_stats(&client, "dead").await.ready, queue_stats(&client, "tight").await.ready), (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_can_select_by_source_queue() {
    let server = server().await;
    server.run(&["queue", "create", "other", "--dead-letter-queue", "dead"]).await.ok();
    let client = server.client().await;
    for queue in ["jobs", "other"].repeat(10) {
        client.publish_all(queue, vec!["failed".into(); 15]).await.unwrap();
        assert_eq!(nack_all(&client, queue, &Nack::dead_letter("")).await, 15);
    }
    server.run(&["publish", "dead", "own"]).await.ok();
    let redriven = server.run(&["redrive", "dead", "--source", "other", "--json"]).await;
    assert_eq!(redriven.json(), [json!({"queue": "dead", "moved": 150, "skipped": 0})]);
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
    server.run(&["queue", "create", "other", "--dead-letter-queue", "dead"]).await.ok();
    server.run(&["publish", "dead", "own", "own too"]).await.ok();
    let output = server.run(&["redrive", "dead"]).await;
    let expected = "\
4 messages were skipped:
  1 taken by a consumer; try again when the lease has ended
  2 published there directly; --target QUEUE moves them
  1 from a queue that is gone; --target QUEUE moves them, or create it again
error: 4 messages were not moved
";
    assert_eq!((output.code, output.stderr.as_str()), (Some(1), expected));
    assert_eq!(output.stdout, "0 messages moved out of dead\n");
    drop(held);
}

/// A redrive scans the whole queue in steps, and other calls are served between them.
#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_finds_one_message_behind_many_skipped_ones() {
    let skipped: u64 = scaled(60_000, 110_000);
    let server = server().await;
    server.run(&["queue", "create", "other"]).await.ok();
    let client = server.client().await;
    for _ in 0..skipped / 10_000 {
        client.publish_all("dead", vec!["own".into(); 10_000]).await.unwrap();
    }
    assert_eq!(redrive(&client, "nothing", async || {}).await, 0);
    client.publish("jobs", "failed").await.unwrap();
    assert_eq!(nack_all(&client, "jobs", &Nack::dead_letter("")).await, 1);

    let mut others = 0;
    let moved = redrive(&client, "jobs", async || {
        others += 1;
        client.publish("other", "meanwhile").await.unwrap();
    });
    assert_eq!(moved.await, 1);
    assert!(others > skipped / 50_000, "{others} calls are too few for a bounded scan");
    assert_eq!(
        (queue_stats(&client, "dead").await.ready, queue_stats(&client, "jobs").await.ready),
        (skipped, 1)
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
    let mut request = proto::RedriveMessagesRequest {
        queue: "dead".to_owned(),
        selector: Some(proto::MessageSelector { source_queue: source.to_owned(), ..Default::default() }),
        ..Default::default()
    };
    let mut moved = 0;
    loop {
        let page = within("a page", client.redrive_messages(request.clone())).await.unwrap();
        moved += page.moved;
        meanwhile().await;
        if page.next_page_token.is_empty() {
            return moved;
        }
        request.page_token = page.next_page_token;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_ends_although_its_messages_die_again() {
    let server = server().await;
    let client = server.client().await;
    dead_letter(&client, "jobs", 3).await;
    let mut request =
        proto::RedriveMessagesRequest { queue: "dead".to_owned(), max_messages: 1, ..Default::default() };
    for left in [2, 1, 0] {
        let page = client.redrive_messages(request.clone()).await.unwrap();
        assert_eq!((page.moved, page.next_page_token.is_empty()), (1, left == 0));
        request.page_token = page.next_page_token;
        reject_and_wait(&client, "jobs").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_takes_retrying_blocked_and_scheduled_messages_and_runs_none_early() {
    let server = Server::start().await;
    let client = server.client().await;
    server.run(&["queue", "create", "keyed", "--ordering=by-key", "--retry-initial=1h"]).await.ok();
    for queue in ["old", "new"] {
        server.run(&["queue", "create", queue]).await.ok();
    }
    server.run(&["publish", "keyed", "--key", "k", "retrying"]).await.ok();
    assert_eq!(nack_all(&client, "keyed", &Nack::new()).await, 1);
    server.run(&["publish", "keyed", "--key", "k", "blocked"]).await.ok();
    assert_eq!(nack_all(&client, "keyed", &Nack::new()).await, 0);
    server.run(&["publish", "old", "--delay=1h", "later"]).await.ok();
    for queue in ["keyed", "old"] {
        server.run(&["redrive", queue, "--target", "new"]).await.ok();
    }
    let stats = queue_stats(&client, "new").await;
    assert_eq!((stats.ready, stats.scheduled), (2, 1));
    assert_eq!(server.run(&["subscribe", "new", "--count", "2"]).await.ok(), "retrying\nblocked\n");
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
    let settings =
        ["--ordering=by-key", "--max-attempts=2", "--retry-initial=0s", "--dead-letter-queue=dead"];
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

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_that_is_published_again_is_an_ordinary_message() {
    let server = server().await;
    let client = server.client().await;
    dead_letter(&client, "jobs", 1).await;
    let peek = async || client.peek("dead", proto::MessageState::Ready, Default::default()).await.unwrap();
    let received = peek().await.items.remove(0).message.unwrap();
    assert_eq!(received.attributes["bbq-dead-letter-queue"], "jobs");
    client.publish("dead", Message::from(received)).await.unwrap();
    let copy = peek().await.items.remove(1);
    assert!(copy.dead_letter.is_none() && copy.message.unwrap().attributes.is_empty());
    assert_eq!(redrive(&client, "jobs", async || {}).await, 1, "only the real dead letter moves");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_with_a_target_moves_the_messages_of_the_named_queue_unless_a_source_is_given() {
    let server = Server::start().await;
    let client = server.client().await;
    for queue in ["old", "new"] {
        server.run(&["queue", "create", queue]).await.ok();
    }
    dead_letter(&client, "old", 1).await;
    server.run(&["publish", "old", "a", "b"]).await.ok();
    let output = server.run(&["redrive", "old", "--target", "new"]).await;
    assert!(output.stderr.contains("`bbq redrive old.dead --source old --target new`"), "{output:?}");
    assert_eq!(output.ok(), "2 messages moved out of old\n");
    let dead_letters = server.run(&["redrive", "old", "--source", "old", "--target", "new"]).await.ok();
    assert_eq!(dead_letters, "1 message moved out of old.dead\n");
    let moved = server.run(&["peek", "new", "--json"]).await.json();
    assert_eq!(moved.iter().map(|it| &it["body"]).collect::<Vec<_>>(), ["a", "b", "m"]);

    for (args, problem) in [
        (&["old", "99"][..], "old.dead has no message 99"),
        (&["old.dead", "--source", "odl"], "there is no queue odl"),
    ] {
        let output = server.run(&[&["redrive"], args].concat()).await;
        assert!(output.code == Some(1) && output.stderr.contains(problem), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scheduled_message_stays_if_it_would_expire_in_the_target() {
    let server = Server::start().await;
    let client = server.client().await;
    server.run(&["queue", "create", "old", "--retry-initial=1h"]).await.ok();
    server.run(&["queue", "create", "new", "--time-to-live=20m"]).await.ok();
    client.publish("old", "retrying").await.unwrap();
    assert_eq!(nack_all(&client, "old", &Nack::new()).await, 1);
    for delay in ["--delay=1h", "--delay=10m"] {
        server.run(&["publish", "old", delay, "m"]).await.ok();
    }
    let output = server.run(&["redrive", "old", "--target", "new"]).await;
    assert_eq!(output.stdout, "2 messages moved out of old\n");
    assert!(output.stderr.contains("1 message was skipped:\n  1 delayed beyond"), "{output:?}");
    assert_eq!((output.code, queue_stats(&client, "old").await.scheduled), (Some(1), 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_of_failures_counts_retries_as_well_as_dead_letters() {
    let server = Server::start().await;
    let client = server.client().await;
    for queue in ["jobs", "other"] {
        server.run(&["queue", "create", queue, "--retry-initial=1h"]).await.ok();
    }
    dead_letter(&client, "jobs", 1).await;
    server.run(&["publish", "jobs", "a", "b", "c"]).await.ok();
    assert_eq!(nack_all(&client, "jobs", &Nack::new()).await, 3);
    let output = server.run(&["redrive", "jobs", "--failed", "--count=1"]).await.ok();
    assert_eq!(output, "0 messages moved out of jobs, 1 promoted\n");
    assert_eq!(queue_stats(&client, "jobs").await.retrying, 2);
    let output = server.run(&["redrive", "jobs", "--failed", "--target=other"]).await.ok();
    assert_eq!(output, "4 messages of jobs redriven\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_for_an_ambiguous_number_reaches_a_pending_dead_letter() {
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs", "--dead-letter-queue=missing"]).await.ok();
    server.run(&["publish", "jobs", "m"]).await.ok();
    assert_eq!(nack_all(&server.client().await, "jobs", &Nack::dead_letter("")).await, 1);
    let error = server.run(&["failures", "jobs", "1", "--retry"]).await.error_line();
    assert!(error.contains("`bbq redrive --failed jobs NUMBER`"), "{error}");
    assert_eq!(server.run(&["redrive", "--failed", "jobs", "1"]).await.ok(), "1 message of jobs redriven\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_channel_takes_the_smallest_and_the_largest_message_also_as_dead_letters() {
    let server = Server::start().await;
    let client = server.client().await;
    let queue = format!("{}/{}", "n".repeat(128), "q".repeat(128));
    let dead = format!("{}/dead", "n".repeat(128));
    client.ensure_queue(&dead).await.unwrap();
    server.run(&["queue", "create", &queue, "--dead-letter-queue", &dead]).await.ok();
    let limit = server.run(&["info", "--json"]).await.json()[0]["message_bytes"].as_u64().unwrap();
    let largest = proto::Message {
        body: vec![1; usize::try_from(limit).unwrap()].into(),
        attributes: (0..64).map(|n| (format!("{n:024}"), "v".repeat(1000))).collect(),
        id: "i".repeat(256),
        fairness_key: "f".repeat(256),
        kind: "k".repeat(128),
        ..Default::default()
    };
    let medium = proto::Message { body: vec![1; 200_000].into(), ..Default::default() };
    let mut queues = Raw::connect(&server).await.queues.max_decoding_message_size(4 << 20);
    let target = Some(proto::publish_request::Target::Queue(queue.clone()));
    let messages = vec![proto::Message::default(), medium.clone(), largest, medium];
    queues.publish(proto::PublishRequest { target, messages, ..Default::default() }).await.unwrap();
    for name in [&queue, &dead] {
        let mut receipts = Vec::new();
        while receipts.len() < 4 {
            let minute = Duration::from_secs(60).try_into().ok();
            let receive = proto::ReceiveRequest {
                queue: name.clone(),
                max_messages: 10,
                wait: minute,
                lease_duration: minute,
                ..Default::default()
            };
            let deliveries = queues.receive(receive).await.unwrap().into_inner().deliveries;
            assert!(!deliveries.is_empty() && deliveries.iter().all(|delivery| delivery.message.is_some()));
            receipts.extend(deliveries.into_iter().map(|delivery| delivery.receipt));
        }
        let action = proto::NackAction::DeadLetter.into();
        let nack = proto::NackRequest {
            queue: name.clone(),
            receipts,
            action,
            reason: "r".repeat(10_000),
            ..Default::default()
        };
        queues.nack(nack).await.unwrap();
    }
}
