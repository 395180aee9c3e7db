//! The CLI's commands and flags for messages with an id.

use bbq_harness::Server;
use serde_json::{Value, json};

use super::jobs::{fail, json, run};

async fn server_with_queue() -> Server {
    let server = Server::start().await;
    run(&server, "queue create q").await.ok();
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reminder_is_kept_moved_and_cancelled() {
    let server = server_with_queue().await;
    run(&server, "publish q first --id r --delay 400d").await.ok();
    let kept = run(&server, "publish q second --id r").await;
    assert!(kept.stderr.contains("nothing was stored"), "{kept:?}");
    assert_eq!(kept.ok(), "1 (a duplicate)\n");
    run(&server, "topic create t").await.ok();
    run(&server, "topic bind t q").await.ok();
    assert_eq!(run(&server, "publish --topic t second --id r").await.ok(), "q 1 (a duplicate)\n");
    assert_eq!(json(&server, "message show q r").await["state"], "scheduled");
    assert_eq!(run(&server, "message show q r --wait --timeout 10ms").await.code, Some(5));

    run(&server, "publish q third --id r --replace --at 2001-01-01T01:00:00+01:00").await.ok();
    let peeked = json(&server, "peek q").await;
    assert_eq!((&peeked["id"], &peeked["body"]), (&json!("r"), &json!("third")));
    assert_eq!(peeked["deliver_at"], "2001-01-01T00:00:00.000Z");

    assert_eq!(json(&server, "message cancel q r").await["cancel_result"], "cancelled");
    assert_eq!(run(&server, "message show q r --wait").await.code, Some(4));
    assert_eq!(run(&server, "outcomes q --json").await.json()[0]["state"], "cancelled");
    assert!(run(&server, "message show q other").await.error_line().contains("other"));
    for line in ["publish q a b --id r", "publish q a --replace", "publish q a --at 2030-01-01T00:00:00"] {
        assert_eq!(run(&server, line).await.code, Some(2), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_dropped_message_has_a_drop_reason() {
    let server = server_with_queue().await;
    run(&server, "publish q first --id r").await.ok();
    assert_eq!(json(&server, "message show q r").await["drop_reason"], Value::Null);
    run(&server, "message delete q 1").await.ok();
    assert_eq!(json(&server, "message show q r").await["drop_reason"], "deleted");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_output_of_a_command_becomes_the_result() {
    let server = server_with_queue().await;
    run(&server, "publish q 3 --id small").await.ok();
    run(&server, "publish q 200000 --id large").await.ok();
    run(&server, "publish q 2").await.ok();
    let mut watcher = server.cli(&["message", "show", "q", "small", "--watch"]).spawn();
    watcher.stdout.lines(1).await;
    let command = "printf %s $BBQ_MESSAGE_ID; head -c $(cat) /dev/zero | tr '\\0' x";
    let worker = server.run(&["subscribe", "q", "--count", "3", "--result", "--exec", command]).await;
    assert_eq!(worker.ok(), "xx", "only the output for the message without an id is printed");
    assert_eq!(watcher.wait().await.code(), Some(0));
    let changes = watcher.stdout.text();
    assert!(changes.starts_with("ready\n") && changes.ends_with("succeeded: smallxxx\n"), "{changes}");
    assert_eq!(json(&server, "message show q large --wait").await["result_dropped"], true);
    assert!(run(&server, "message cancel q small").await.error_line().contains("too late"));
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_a_message_kills_its_command() {
    let server = server_with_queue().await;
    run(&server, "publish q x --id a").await.ok();
    let args = ["subscribe", "q", "--count", "1", "--json", "--exec", "echo begun; sleep 600"];
    let mut worker = server.cli(&args).spawn();
    worker.stdout.lines(1).await;
    assert_eq!(json(&server, "message cancel q a").await["cancel_result"], "requested");
    assert_eq!(worker.wait().await.code(), Some(0));
    assert!(worker.stdout.text().contains(r#""outcome":"cancelled""#), "{}", worker.stdout.text());
    assert_eq!(json(&server, "message show q a").await["state"], "cancelled");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_is_run_now_unless_its_last_run_is_unfinished() {
    let server = server_with_queue().await;
    let created = json(&server, "schedule create s --cron @yearly --queue q --skip-unfinished").await;
    assert_eq!(created["id"], "schedule:s");
    assert_eq!(json(&server, "schedule run s").await["duplicate"], false);
    assert_eq!(json(&server, "schedule run s").await["duplicate"], true);
    run(&server, "schedule update s --replace").await.ok();
    assert_eq!(json(&server, "schedule run s").await["duplicate"], false);
    server.until_counts("q", 1, 0).await;
    let cleared = json(&server, "schedule update s --id=").await;
    assert_eq!((&cleared["id"], &cleared["replace"]), (&Value::Null, &Value::Null));
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_knows_skip_unfinished_and_the_default_retention() {
    let server = Server::start().await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("bbq.toml");
    let file = "[queues.q]\n[schedules.s]\ncron = '@yearly'\nqueue = 'q'\nskip_unfinished = true";
    std::fs::write(&path, file).unwrap();
    let apply = async |flag| server.run(&["apply", "--file", path.to_str().unwrap(), flag]).await.ok();
    assert!(apply("--yes").await.contains("id: schedule:s"));
    assert_eq!(apply("--prune").await, "= queue q\n= schedule s\n");
    run(&server, "queue update q --outcome-retention 90d").await.ok();
    assert!(apply("--prune").await.contains("outcome_retention: 90days -> 3days"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_says_that_a_newer_message_has_the_id() {
    let server = server_with_queue().await;
    run(&server, "publish q old --id a").await.ok();
    fail(&server, "broken", &["--dead-letter"]).await;
    server.until_counts("q.dead", 1, 0).await;
    run(&server, "publish q new --id a").await.ok();
    for command in ["redrive q", "redrive q 1", "failures q --retry"] {
        let output = run(&server, command).await;
        assert!(output.stderr.contains("a newer or unfinished message has the same id"), "{output:?}");
        assert_eq!(output.code, Some(1), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_is_explained_by_the_running_message_before_a_consumer_asks_for_it() {
    let server = server_with_queue().await;
    run(&server, "publish q old --id a").await.ok();
    run(&server, "receive q --wait 20s --lease-duration 1h").await.ok();
    run(&server, "publish q new --id a --replace").await.ok();
    let explanation = run(&server, "explain q 2").await.ok();
    assert!(explanation.contains("an older message with its id"), "{explanation}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kind_is_shown_from_the_schedule_to_the_outcome() {
    let server = server_with_queue().await;
    run(&server, "schedule create s --cron @yearly --queue q --kind report").await.ok();
    assert_eq!(json(&server, "schedule update s --id a").await["kind"], "report");
    run(&server, "schedule run s").await.ok();
    assert_eq!(json(&server, "peek q").await["kind"], "report");
    let delivery = json(&server, "receive q --max 1 --wait 20s").await;
    let lease = json(&server, "leases q").await;
    assert_eq!((&lease["kind"], &lease["id"]), (&json!("report"), &json!("a")));
    server.run(&["ack", "q", delivery["receipt"].as_str().unwrap()]).await.ok();
    assert_eq!(json(&server, "outcomes q").await["kind"], "report");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dead_jobs_of_one_kind_are_read_and_retried() {
    let server = server_with_queue().await;
    for kind in ["mail", "resize"] {
        run(&server, &format!("publish q arguments --kind {kind} --id {kind}-1")).await.ok();
        fail(&server, "broken", &["--dead-letter"]).await;
    }
    server.until_counts("q.dead", 2, 0).await;
    let group = json(&server, "failures q --kind resize").await;
    assert_eq!((&group["dead"], &group["examples"][0]["id"]), (&json!(1), &json!("resize-1")));
    let shown = json(&server, "message show q resize-1 --body").await;
    assert_eq!((&shown["kind"], &shown["body"]), (&json!("resize"), &json!("arguments")));
    assert_eq!(json(&server, "failures q --kind resize --retry").await["redriven"], 1);
    let worker = server.run(&["subscribe", "q", "--count", "1", "--exec", "echo $BBQ_KIND"]).await;
    assert_eq!(worker.ok(), "resize\n");
    assert_eq!(json(&server, "message show q resize-1 --wait --body").await["body"], Value::Null);
}
