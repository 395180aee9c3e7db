//! The commands of an incident: finding, pausing and throttling one kind or one customer, and tracing a job.

use std::time::Duration;

use bbq_client::{Message, Nack};
use bbq_harness::server::Setup;
use bbq_harness::{Cli, Server};
use serde_json::{Value, json};

use super::jobs::{fail, json, run};

/// The sorted bodies of the messages of `q` that can be received now.
async fn receive_all(server: &Server) -> Vec<String> {
    let rows = run(server, "receive q --max 100 --wait 300ms --ack --json").await.json();
    let mut bodies: Vec<_> = rows.iter().map(|row| row["body"].as_str().unwrap().to_owned()).collect();
    bodies.sort();
    bodies
}

/// Receives and acks the next message of `q`.
async fn next_body(server: &Server) -> Value {
    json(server, "receive q --max 1 --wait 20s --ack").await["body"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_is_named_by_the_job_by_explain_and_by_the_counts() {
    let server = Server::start().await;
    run(&server, "queue create q").await.ok();
    run(&server, "publish q held --kind mail:send --id m-1").await.ok();
    run(&server, "publish q flows --kind hook").await.ok();
    let typo = run(&server, "queue pause q --kind mail").await;
    assert!(typo.stderr.contains("no message of q has this kind") && typo.stderr.contains("mail:send"));
    run(&server, "queue resume q --kind mail").await.ok();

    run(&server, "queue pause q --kind mail:send").await.ok();
    assert_eq!(next_body(&server).await, "flows");
    assert!(receive_all(&server).await.is_empty());
    let status = json(&server, "message show q m-1").await;
    assert_eq!((&status["pause"]["kind"], &status["attempts"]), (&json!("mail:send"), &json!(0)));
    for line in ["explain q", "explain q 1"] {
        let text = run(&server, line).await.ok();
        assert!(text.contains(r#"kind "mail:send" was paused"#), "{line}: {text}");
    }
    let queue = json(&server, "queue show q").await;
    assert_eq!((&queue["paused_groups"], &queue["paused_messages"]), (&json!(1), &json!(1)));
    let resumed = run(&server, "queue resume q").await;
    assert!(resumed.stderr.contains(r#"kind "mail:send" is paused"#), "{}", resumed.stderr);

    run(&server, "queue resume q --kind mail:send").await.ok();
    assert!(json(&server, "message show q m-1").await["pause"].is_null());
    assert_eq!(next_body(&server).await, "held");

    run(&server, "publish q odd --fairness-key a\tb").await.ok();
    run(&server, "queue pause q --fairness-key a\tb").await.ok();
    let text = run(&server, "explain q 3").await.ok();
    assert!(text.contains(r"bbq queue resume q --fairness-key=$'a\tb'"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_that_cannot_work_is_refused_with_a_remedy() {
    let server = Server::start().await;
    run(&server, "queue create q").await.ok();
    run(&server, "queue create ordered --ordering by-key").await.ok();
    for (line, expected) in [
        ("queue pause ordered --kind mail", "whole queue"),
        ("queue update ordered --rate-per-key 1/s", "rate_limit_per_key"),
        ("queue throttle q 5/s", "--kind or --fairness-key"),
        ("queue pause q --kind mail --for 400d", "365"),
    ] {
        let error = run(&server, line).await.error_line();
        assert!(error.contains(expected), "{line}: {error}");
    }
    let client = server.client().await;
    let pause = |number: usize| bbq_client::proto::UpdateHoldRequest {
        queue: "q".into(),
        kind: number.to_string(),
        paused: Some(true),
        ..Default::default()
    };
    for number in 0..100 {
        client.update_hold(pause(number)).await.unwrap();
    }
    let error = client.update_hold(pause(100)).await.unwrap_err().to_string();
    assert!(error.contains("limit of 100 paused or throttled kinds"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pauses_and_rates_hold_through_a_kill_and_a_restore() {
    let mut server = Server::start().await;
    run(&server, "queue create q --rate-per-key 1/h").await.ok();
    run(&server, "queue pause q --kind paused").await.ok();
    run(&server, "queue throttle q 1/h --kind slow").await.ok();
    run(&server, "publish q p --kind paused").await.ok();
    run(&server, "publish q s1 s2 --kind slow").await.ok();
    run(&server, "publish q k1 k2 --fairness-key k").await.ok();
    let mut first = [next_body(&server).await, next_body(&server).await];
    first.sort_by_key(Value::to_string);
    assert_eq!(first, ["k1", "s1"]);

    server.kill().await;
    let server = server.restart().await;
    assert!(receive_all(&server).await.is_empty());

    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup");
    let backup = backup.to_str().unwrap();
    server.run(&["backup", backup]).await.ok();
    let setup = Setup::new();
    Cli::new(&["restore", backup, "--data-dir", setup.data().to_str().unwrap()]).run().await.ok();
    let restored = setup.start().await;
    assert!(receive_all(&restored).await.is_empty());
    for (release, body) in [
        ("queue resume q --kind paused", "p"),
        ("queue throttle q none --kind slow", "s2"),
        ("queue update q --rate-per-key none", "k2"),
    ] {
        run(&restored, release).await.ok();
        assert_eq!(next_body(&restored).await, body);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_backlogs_are_counted_or_estimated_with_their_oldest_job() {
    let server = Server::start().await;
    let client = server.client().await;
    run(&server, "queue create q").await.ok();
    run(&server, "publish q old --kind hook --fairness-key flood --id first").await.ok();
    run(&server, "publish q a b --kind mail --fairness-key small").await.ok();
    run(&server, "publish q later --kind mail --delay 1h").await.ok();
    let flood = Message::new("x").kind("hook").fairness_key("flood");
    client.publish_all("q", vec![flood.clone(); 9]).await.unwrap();
    let rows = run(&server, "backlog q --json").await.json();
    let shown =
        |row: &Value| ["kind", "fairness_key", "ready", "scheduled", "oldest_id"].map(|it| row[it].clone());
    let expected = json!([
        ["hook", null, 10, 0, "first"],
        ["mail", null, 2, 1, null],
        [null, "flood", 10, 0, "first"],
        [null, "small", 2, 0, null],
    ]);
    assert_eq!(json!(rows.iter().map(shown).collect::<Vec<_>>()), expected);
    assert!(rows.iter().all(|row| row["estimated"] == false));

    let mixed = [flood.clone(), flood.clone(), flood, Message::new("x").kind("mail")];
    for _ in 0..4 {
        client.publish_all("q", mixed.iter().cycle().take(5000).cloned().collect::<Vec<_>>()).await.unwrap();
    }
    let rows = run(&server, "backlog q --json").await.json();
    for (row, exact) in rows.iter().zip([15_010, 5002]) {
        assert!(row["estimated"] == true && row["ready"].as_u64().unwrap().abs_diff(exact) < 500, "{row}");
    }
    assert_eq!(rows[0]["oldest_id"], "first");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_job_keeps_its_first_error_and_is_retried_with_a_corrected_body() {
    let server = Server::start().await;
    run(&server, "queue create q --max-attempts 3").await.ok();
    run(&server, "publish q wrong --id j --kind mail --fairness-key k --priority 3 --attr a=b").await.ok();
    for error in ["the cause\n  at line 1", "already sent", "already sent again"] {
        fail(&server, error, &["--delay", "1ms"]).await;
    }
    server.until_counts("q.dead", 1, 0).await;
    let errors = |row: &Value| {
        json!(row["earlier_errors"].as_array().unwrap().iter().map(|it| &it["error"]).collect::<Vec<_>>())
    };
    for line in ["message show q j", "peek q.dead"] {
        assert_eq!(errors(&json(&server, line).await), json!(["the cause", "already sent"]), "{line}");
    }

    let error = run(&server, "redrive q --body right").await.error_line();
    assert!(error.contains("--id"), "{error}");
    run(&server, "redrive q --id j --body right").await.ok();
    let job = json(&server, "peek q").await;
    let fields = ["body", "id", "kind", "fairness_key", "priority", "attributes"].map(|it| job[it].clone());
    assert_eq!(json!(fields), json!(["right", "j", "mail", "k", 3, {"a": "b"}]));
    assert_eq!(json(&server, "message show q j").await["state"], "ready");
    assert_eq!(run(&server, "redrive q --id j --body again").await.code, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_waits_for_another_worker_shows_with_its_reason() {
    let server = Server::start().await;
    let client = server.client().await;
    run(&server, "queue create q").await.ok();
    run(&server, "publish q new --id j --kind mail").await.ok();
    let received = client.receive("q", 1, Duration::from_secs(20), None).await.unwrap();
    let mut snooze = Nack::snooze(Duration::from_secs(3600));
    snooze.reason = "unknown field `locale`".into();
    client.nack("q", &[received[0].receipt()], &snooze).await.unwrap();

    for line in ["failures q", "explain q", "explain q 1", "message show q j"] {
        let text = run(&server, line).await.ok();
        assert!(text.contains("unknown field `locale`"), "{line}: {text}");
    }
    assert_eq!(json(&server, "message show q j").await["attempts"], 0);
    assert_eq!(json(&server, "backlog q").await["retrying"], 1);
    let metric =
        async || server.metric(r#"bbq_queue_unhandled_total{queue="q"}"#).await.filter(|&it| it > 0.0);
    bbq_harness::eventually("the metric", metric).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_grant_shows_everything_and_changes_nothing() {
    let server = Server::start().await;
    run(&server, "queue create q").await.ok();
    run(&server, "publish q secret --id j --kind mail:send").await.ok();
    fail(&server, "down", &["--dead-letter"]).await;
    server.until_counts("q.dead", 1, 0).await;
    run(&server, "schedule create mail:send --cron @yearly --queue q").await.ok();
    let token = run(&server, "token create on-call --grant read:q").await.ok();
    let as_reader = async |line: &str| {
        let cli = Cli::new(&line.split(' ').collect::<Vec<_>>()).env("BBQ_TOKEN", token.trim());
        cli.env("BBQ_PROFILE", server.profile_path().to_str().unwrap()).run().await
    };
    for (line, expected) in [
        ("failures q", "down"),
        ("peek q.dead", "secret"),
        ("message show q j", "dead"),
        ("outcomes q", "mail:send"),
        ("schedule list", "mail:send"),
        ("schedule show mail:send", "@yearly"),
        ("explain q", "q"),
        ("backlog q.dead", "mail:send"),
        ("workers q", ""),
    ] {
        let text = as_reader(line).await.ok();
        assert!(text.contains(expected), "{line}: {text}");
    }
    for line in [
        "redrive q",
        "failures q --delete --yes",
        "message cancel q j",
        "queue pause q --kind mail:send",
        "schedule run mail:send",
        "publish q x",
        "receive q",
    ] {
        assert_ne!(as_reader(line).await.code, Some(0), "{line}");
    }
    server.until_counts("q.dead", 1, 0).await;
    server.until_counts("q", 0, 0).await;
}
