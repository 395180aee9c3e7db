//! Bulk deletions ask on a terminal. Elsewhere, those that are a side effect need `--yes`.

use bbq_harness::Server;
use bbq_harness::command::Output;
use serde_json::Value;

use super::terminal::run_on_terminal;

async fn run(server: &Server, line: &str) -> Output {
    server.run(&line.split(' ').collect::<Vec<_>>()).await
}

async fn show(server: &Server) -> Value {
    run(server, "queue show q --json").await.json().remove(0)
}

/// Gives `q` three failed messages and a leased one.
async fn fill(server: &Server) {
    run(server, "queue delete q").await;
    run(server, "queue create q").await.ok();
    run(server, "publish q a b c d --kind mail").await.ok();
    let received = run(server, "receive q --max 4 --lease-duration 1h --json").await.json();
    let receipts: Vec<_> = received[..3].iter().map(|it| it["receipt"].as_str().unwrap()).collect();
    run(server, &format!("nack q {} --delay 1h", receipts.join(" "))).await.ok();
}

async fn until_deleted(server: &Server) {
    let client = server.client().await;
    bbq_harness::eventually("a deletion", async || {
        let retrying = client.get_queue("q").await.map_or(0, |queue| queue.stats.unwrap().retrying);
        (retrying < 3).then_some(())
    })
    .await;
}

const NAMED: [(&str, &str); 5] = [
    ("queue purge q", "3 messages"),
    ("queue delete q", "4 messages"),
    ("message delete q --kind mail", "4 messages"),
    ("message delete q 1 2", "2 messages"),
    ("failures q --kind mail --delete", "3 messages"),
];

#[tokio::test(flavor = "multi_thread")]
async fn on_a_terminal_a_bulk_deletion_asks_with_the_count() {
    let server = Server::start().await;
    for (line, count) in NAMED.into_iter().chain([("queue update q --time-to-live 1ms", "3 messages")]) {
        fill(&server).await;
        let before = show(&server).await;
        let (code, shown) = run_on_terminal(&server, line, "\n").await;
        assert!(
            code == Some(1) && shown.contains(&format!("deletes {count} of queue q; go ahead?")),
            "{shown}"
        );
        assert_eq!(show(&server).await, before, "{line}");
        assert_eq!(run_on_terminal(&server, line, "y\n").await.0, Some(0), "{line}");
        until_deleted(&server).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_terminal_is_not_asked_after_yes_about_one_message_or_about_none() {
    let server = Server::start().await;
    fill(&server).await;
    for line in
        ["message delete q 4", "message delete q --kind other", "queue purge q --yes", "queue purge q"]
    {
        let (code, shown) = run_on_terminal(&server, line, "n\n").await;
        assert!(code == Some(0) && !shown.contains("[y/N]"), "{line}: {shown}");
    }
    assert_eq!(run(&server, "peek q --json").await.ok(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_terminal_a_command_that_is_named_for_deleting_goes_ahead() {
    let server = Server::start().await;
    for (line, _) in NAMED {
        fill(&server).await;
        run(&server, line).await.ok();
        until_deleted(&server).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_terminal_a_setting_that_deletes_needs_yes() {
    let server = Server::start().await;
    run(&server, "queue create q --dead-letter-queue missing").await.ok();
    run(&server, "publish q done --id 1").await.ok();
    run(&server, "subscribe q --count 1").await.ok();
    run(&server, "publish q dead").await.ok();
    run(&server, "subscribe q --count 1 --exec false").await.ok();
    let receipt = run(&server, "receive q --wait 60s --json").await.json().remove(0)["receipt"].clone();
    run(&server, &format!("nack q {} --dead-letter", receipt.as_str().unwrap())).await.ok();
    run(&server, "publish q a b c").await.ok();
    run(&server, "publish q later --delay 2h").await.ok();
    let before = show(&server).await;
    for (flags, keys, effect) in [
        ("--time-to-live 30s", "time_to_live = '30s'", "deletes 4 messages"),
        // The delayed message would expire before it is due.
        ("--time-to-live 1h", "time_to_live = '1h'", "deletes 1 message of"),
        (
            "--discard-dead-letters --dead-letter-queue=",
            "discard_dead_letters = true\ndead_letter_queue = ''",
            "deletes 1 message of",
        ),
        ("--outcome-retention 30s", "outcome_retention = '30s'", "deletes 1 outcome of"),
        (
            "--overflow drop-oldest --max-messages 2",
            "overflow = 'drop-oldest'\nmax_messages = 2",
            "drop 3 messages",
        ),
        (
            "--overflow drop-oldest --max-bytes 1",
            "overflow = 'drop-oldest'\nmax_bytes = 1",
            "drop 5 messages",
        ),
    ] {
        let update = run(&server, &format!("queue update q {flags}")).await;
        let apply = server.cli(&["apply", "-f", "-"]).stdin(format!("[queues.q]\n{keys}\n")).run().await;
        for error in [update.error_line(), apply.error_line()] {
            assert!(error.contains(effect) && error.contains("add --yes"), "{flags}: {error}");
        }
        assert_eq!(show(&server).await, before, "{flags}");
    }
    for harmless in ["--max-messages 2", "--time-to-live 3h", "--time-to-live 1h --dead-letter-expired"] {
        run(&server, &format!("queue update q {harmless}")).await.ok();
    }
    let keep_no_more = "queue update q --dead-letter-expired=false";
    assert!(run(&server, keep_no_more).await.error_line().contains("deletes 1 message of"));
    run(&server, &format!("{keep_no_more} --yes")).await.ok();
    // A longer time to live deletes nothing that the shorter one would keep.
    run(&server, "queue update q --time-to-live 90m").await.ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_asks_only_on_a_terminal() {
    let server = Server::start().await;
    run(&server, "queue create q").await.ok();
    for name in ["a", "b"] {
        run(&server, &format!("schedule create {name} --cron @yearly --queue q")).await.ok();
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "[queues.q]\n").unwrap();
    let prune = format!("apply --prune -f {}", file.path().display());
    let (code, shown) = run_on_terminal(&server, &prune, "n\n").await;
    assert!(code == Some(1) && shown.contains("deletes 2 schedules; go ahead?"), "{shown}");
    assert_eq!(run(&server, "schedule list --json").await.json().len(), 2);
    run(&server, &prune).await.ok();
    assert_eq!(run(&server, "schedule list --json").await.ok(), "");
}
