//! The CLI's human-readable output: tables, details and hints.

use bbq_harness::Server;
use serde_json::json;

async fn server_with_queue() -> Server {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_shows_extra_columns_only_when_needed() {
    let server = server_with_queue().await;
    let header = async || server.run(&["queue", "list"]).await.ok().lines().next().unwrap().to_owned();
    let plain = header().await;
    assert_eq!(
        plain.split_whitespace().collect::<Vec<_>>(),
        ["NAME", "READY", "SCHEDULED", "RETRYING", "LEASED", "CONSUMERS", "SIZE"]
    );
    server.run(&["queue", "pause", "q"]).await.ok();
    assert!(server.run(&["queue", "list"]).await.ok().contains("paused"));
    assert!(server.run(&["queue", "watch", "--count", "1"]).await.ok().contains("paused"));
    let report = server.run(&["queue", "watch", "q", "--count", "1", "--json"]).await.json().remove(0);
    assert_eq!(report["queues"][0]["paused"], true);
    assert_eq!(server.run(&["queue", "resume", "q"]).await.ok(), "queue q was resumed\n");

    // One pending dead letter, and two messages blocked behind the head of their key.
    let create = ["queue", "create", "keyed", "--ordering", "by-key", "--dead-letter-queue", "none-yet"];
    server.run(&create).await.ok();
    for key in ["k", "k", "k", "other"] {
        server.run(&["publish", "keyed", "x", "--key", key]).await.ok();
    }
    let taken = server.run(&["receive", "keyed", "--max", "4", "--json"]).await.json();
    let receipt = |n: usize| taken[n]["receipt"].as_str().unwrap();
    server.run(&["nack", "keyed", receipt(taken.len() - 1), "--dead-letter"]).await.ok();
    let table = server.run(&["queue", "list"]).await.ok();
    assert!(table.lines().next().unwrap().contains("TO DLQ"), "{table}");
    assert!(table.lines().all(|line| line.chars().count() <= 80), "{table}");
}

/// Without the hint, the first page would look like the whole queue.
#[tokio::test(flavor = "multi_thread")]
async fn a_peek_prints_the_token_for_the_next_page() {
    let server = server_with_queue().await;
    server.run(&["publish", "q", "1", "22", "--count", "6"]).await.ok();
    let first = server.run(&["peek", "q"]).await;
    assert_eq!(first.stdout.lines().count(), 11, "{first:?}");
    let token = first.stderr.split_whitespace().skip_while(|&word| word != "--page-token").nth(1);
    let rest = server.run(&["peek", "q", "--json", "--page-token", token.unwrap()]).await;
    assert_eq!(rest.stderr, "");
    let sequences: Vec<_> = rest.json().iter().map(|message| message["sequence"].as_u64().unwrap()).collect();
    assert_eq!(sequences, [11, 12]);
    let ends_with = |end: &str| first.stdout.lines().any(|line| line.ends_with(end));
    assert!(ends_with("Z  1") && ends_with("Z  22"), "bodies are left-aligned: {first:?}");
    assert!(!first.stdout.contains("PRIORITY") && !first.stdout.contains("KEY"), "{first:?}");
    server.run(&["publish", "q", "urgent", "--priority", "7"]).await.ok();
    let table = server.run(&["peek", "q", "--count", "20"]).await.ok();
    assert!(table.lines().next().unwrap().contains("PRIORITY") && !table.contains("KEY"), "{table}");
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_show_starts_with_the_name_and_flattens_settings() {
    let server = Server::start().await;
    let create = ["queue", "create", "q", "--retry-initial", "1s", "--max-bytes", "1MiB", "--paused"];
    server.run(&create).await.ok();
    let text = server.run(&["queue", "show", "q"]).await.ok();
    let lines: Vec<_> = text.lines().collect();
    assert_eq!(lines[0], "name                    q");
    assert_eq!(lines[1], "paused                  true");
    assert!(
        lines.contains(&"retry_initial           1s") && lines.contains(&"max_bytes               1048576"),
        "{text}"
    );
    assert!(!text.contains('{'), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_are_listed_by_prefix() {
    let server = Server::start().await;
    for name in ["team/a", "b"] {
        server.run(&["topic", "create", name]).await.ok();
    }
    let listed = server.run(&["topic", "list", "team/", "--json"]).await.json();
    assert_eq!(listed, [json!({"topic": "team/a", "discard_unroutable": false})]);
    assert_eq!(server.run(&["topic", "list", "--json"]).await.json().len(), 2);
    let none = server.run(&["topic", "list", "x"]).await;
    assert_eq!(none.stderr, "no topic has a name that begins with x\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn counts_are_pluralized_correctly() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q", "--max-messages", "1"]).await.ok();
    server.run(&["publish", "q", "x"]).await.ok();
    let full = server.run(&["publish", "q", "x"]).await.error_line();
    assert!(full.contains("it holds 1 message, the publish adds 1 message"), "{full}");
    let error = server.cli(&["publish", "q", "--lines", "-"]).stdin("a\n").run().await.error_line();
    assert!(error.contains("0 stored, 1 not stored, 0 unknown"), "{error}");
    assert_eq!(server.run(&["queue", "purge", "q"]).await.ok(), "1 message removed from q\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_whose_wanted_state_already_holds_says_so_and_succeeds() {
    let server = Server::start().await;
    for (command, unchanged) in [
        ("queue create q", "already exists"),
        ("queue update q --max-attempts 3", "already had these settings"),
        ("queue pause q", "was already paused"),
        ("queue resume q", "was not paused"),
        ("topic create t", "already exists"),
        ("topic bind t q", "was already bound"),
        ("schedule create s --cron @yearly --queue q", "already exists"),
        ("schedule update s --body b", "already had these settings"),
        ("schedule pause s", "was already paused"),
        ("schedule resume s", "was not paused"),
    ] {
        let args: Vec<_> = command.split(' ').collect();
        assert!(!server.run(&args).await.ok().contains(unchanged), "{command}");
        assert!(server.run(&args).await.ok().contains(unchanged), "{command}");
    }
    server.run(&["publish", "q", "ready"]).await.ok();
    for (command, note) in [
        ("message delete q --attr a=b", "no message of q matches"),
        ("failures q --retry", "no message of q waits for a backoff"),
        ("queue update q --remove-label team", "had no label"),
    ] {
        let output = server.run(&command.split(' ').collect::<Vec<_>>()).await;
        assert!(output.code == Some(0) && output.stderr.contains(note), "{output:?}");
    }
    let skipped = server.run(&["message", "promote", "q", "1"]).await;
    assert!(
        skipped.code == Some(1) && skipped.stderr.contains("neither scheduled nor retrying"),
        "{skipped:?}"
    );
    let error = server.run(&["message", "promote", "q", "--state", "ready"]).await.error_line();
    assert!(error.contains("only scheduled and retrying"), "{error}");
}
