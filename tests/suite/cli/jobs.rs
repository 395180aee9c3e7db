//! The CLI's commands for flow control, schedules, failures and workers.

use bbq_client::proto::ScheduleSpec;
use bbq_client::{Client, Error, Profile, Transport};
use bbq_harness::command::Output;
use bbq_harness::{Cli, Server, eventually, within};
use serde_json::{Value, json};

/// Runs a command line whose arguments contain no spaces.
pub(super) async fn run(server: &Server, line: &str) -> Output {
    server.run(&line.split(' ').collect::<Vec<_>>()).await
}

/// The only JSON line that the command prints.
pub(super) async fn json(server: &Server, line: &str) -> Value {
    let [only] = run(server, &format!("{line} --json")).await.json().try_into().unwrap();
    only
}

/// Receives the next message of `q`, and nacks it with `flags`.
pub(super) async fn fail(server: &Server, reason: &str, flags: &[&str]) {
    let delivery = json(server, "receive q --max 1 --wait 20s").await;
    let nack = ["nack", "q", delivery["receipt"].as_str().unwrap(), "--reason", reason];
    server.cli(&nack).args(flags).run().await.ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn max_in_flight_is_set_and_removed_but_not_for_at_most_once() {
    let server = Server::start().await;
    let error = run(&server, "queue create q --delivery at-most-once --max-in-flight 2").await.error_line();
    assert!(error.contains("which of its jobs are still running"), "{error}");
    run(&server, "queue create q --max-in-flight 2").await.ok();
    assert_eq!(json(&server, "queue show q").await["settings"]["max_in_flight"], 2);
    assert!(json(&server, "queue update q --max-in-flight 0").await["settings"]["max_in_flight"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn updating_a_part_of_a_rate_limit_or_a_circuit_breaker_keeps_the_rest() {
    let server = Server::start().await;
    let error = run(&server, "queue create q --burst 3").await.error_line();
    assert!(error.contains("--rate 5/s"), "{error}");
    run(&server, "queue create q --rate 10/15m --circuit-breaker 5 --max-in-flight-per-key 2").await.ok();
    let update =
        async |flags: &str| json(&server, &format!("queue update q {flags}")).await["settings"].take();

    let settings = update("--burst 3 --max-open 5m").await;
    assert_eq!(settings["rate_limit"], json!({"messages": 10, "period": "15m", "burst": 3}));
    assert_eq!(
        settings["circuit_breaker"],
        json!({"failures": 5, "max_probe_interval": "1s", "max_open": "5m"})
    );
    update("--rate 100/m --circuit-breaker 7").await;
    let text = run(&server, "queue show q").await.ok().split_whitespace().collect::<Vec<_>>().join(" ");
    let expected =
        "rate 100/m burst 3 max_in_flight_per_key 2 circuit_breaker 7 max_probe_interval 1s max_open 5m";
    assert!(text.contains(expected), "{text}");

    let settings = update("--rate none --circuit-breaker none").await;
    assert!(settings["rate_limit"].is_null() && settings["circuit_breaker"].is_null(), "{settings}");
    let error = run(&server, "queue update q --max-open 1m").await.error_line();
    assert!(error.contains("--circuit-breaker 5"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_circuit_is_shown() {
    let server = Server::start().await;
    run(&server, "queue create q --circuit-breaker 1").await.ok();
    run(&server, "publish q x").await.ok();
    fail(&server, "down", &[]).await;
    assert_eq!(json(&server, "queue show q").await["circuit_state"], "open");
    assert!(run(&server, "queue show q").await.stderr.contains("`bbq failures q`"));
    for line in ["queue list", "queue watch --count 1"] {
        assert!(run(&server, line).await.ok().contains("circuit open"), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fairness_key_reaches_tables_json_and_commands() {
    let server = Server::start().await;
    run(&server, "queue create q").await.ok();
    run(&server, "publish q x --fairness-key acme").await.ok();
    assert_eq!(json(&server, "peek q").await["fairness_key"], "acme");
    assert!(run(&server, "peek q").await.ok().contains("acme"));
    fail(&server, "down", &["--delay", "0s"]).await;
    assert_eq!(json(&server, "failures q --search acme").await["summary"], "down");
    let printed = server.run(&["subscribe", "q", "--count", "1", "--exec", "echo $BBQ_FAIRNESS_KEY"]).await;
    assert_eq!(printed.ok(), "acme\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_is_created_changed_paused_and_deleted() {
    let server = Server::start().await;
    run(&server, "queue create q").await.ok();
    let create = "schedule create s --cron @yearly --time-zone Asia/Tokyo --queue q --body one --attr k=v";
    let times = |text: String| text.lines().filter(|line| line.ends_with("T00:00:00+09:00")).count();
    assert_eq!(times(run(&server, create).await.ok()), 3);
    assert_eq!(times(run(&server, "schedule update s --body two").await.ok()), 3);
    let shown = json(&server, "schedule show s").await;
    assert_eq!((&shown["body"], &shown["attributes"]), (&json!("two"), &json!({"k": "v"})));
    assert_eq!(json(&server, "schedule update s --no-attrs").await["attributes"], Value::Null);
    assert!(run(&server, "schedule update s").await.error_line().contains("nothing to change"));
    let error = run(&server, "schedule update s --time-zone Mars/Olympus").await.error_line();
    assert!(error.contains("time_zone"), "{error}");

    assert!(run(&server, "schedule pause s").await.ok().contains("`bbq schedule resume s`"));
    assert!(run(&server, "schedule list").await.ok().contains("paused"));
    assert_eq!(times(run(&server, "schedule resume s").await.ok()), 3);
    assert_eq!(json(&server, "schedule list --queue q").await["name"], "s");
    assert_eq!(json(&server, "schedule delete s").await, json!({"deleted": "s"}));
    assert!(run(&server, "schedule list").await.stderr.contains("no schedules"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_keeps_firing_after_its_creators_token_is_revoked() {
    let server = Server::start().await;
    run(&server, "queue create q").await.ok();
    let token = json(&server, "token create creator --grant manage").await;
    let profile = server.profile_of(Some(token["secret"].as_str().unwrap()), Transport::Http2);
    let creator = within("connecting", Client::connect(profile)).await.unwrap();
    creator.create_schedule("s", ScheduleSpec::new("* * * * * *", "q")).await.unwrap();
    server.run(&["token", "revoke", token["id"].as_str().unwrap()]).await.ok();
    let refused = creator.get_schedule("s").await;
    assert!(matches!(refused, Err(Error::Unauthenticated(_))), "{refused:?}");

    let ready = async || json(&server, "queue show q").await["ready"].as_u64().unwrap();
    let before = ready().await;
    eventually("two more messages", async || (ready().await >= before + 2).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_whose_queue_is_full_is_shown_as_failing() {
    let server = Server::start().await;
    run(&server, "queue create q --max-messages 1").await.ok();
    let create = ["schedule", "create", "s", "--cron", "* * * * * *", "--queue", "q"];
    server.cli(&create).args(&["--missed", "skip", "--missed-after", "1s"]).run().await.ok();
    let listed = eventually("a problem and a skipped time", async || {
        let listed = run(&server, "schedule list").await;
        (listed.stderr.contains("cannot publish") && listed.stderr.contains("has skipped")).then_some(listed)
    })
    .await;
    assert!(listed.stdout.contains("FAILING") && listed.stdout.contains("SKIPPED"), "{listed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_are_grouped_searched_retried_and_deleted() {
    let server = Server::start().await;
    run(&server, "queue create q").await.ok();
    run(&server, "publish q one two three").await.ok();
    fail(&server, "timeout after 30 s\nat send", &["--delay", "1h"]).await;
    fail(&server, "timeout after 31 s\nat send", &["--dead-letter"]).await;
    fail(&server, "no such address", &["--delay", "1h"]).await;
    let groups = eventually("the dead letter", async || {
        let groups = run(&server, "failures q --json").await.json();
        let has_moved = run(&server, "peek q.dead").await.stdout.contains("two");
        (has_moved && groups.len() == 2 && groups[0]["dead"] == 1).then_some(groups)
    })
    .await;
    assert_eq!(groups[0]["retrying"], 1);
    assert_eq!(json(&server, "failures q --state dead").await["dead"], 1);
    for ambiguous in ["failures q 1 --delete", "message delete q 1 --failed"] {
        let error = run(&server, ambiguous).await.error_line();
        assert!(error.contains("--source q") && error.contains("`bbq message delete q NUMBER`"), "{error}");
    }
    let table = run(&server, "peek q.dead").await.ok();
    assert!(table.contains("dead letter") && !table.contains("ready"), "{table}");
    assert_eq!(json(&server, "peek q.dead").await["dead_letter"]["source_queue"], "q");

    assert!(run(&server, "failures q.dead").await.stderr.contains("`bbq failures q`"));

    let id = groups[0]["id"].as_str().unwrap();
    assert!(run(&server, "failures q").await.ok().contains(id));
    let details = run(&server, &format!("failures q --group {id}")).await.ok();
    assert!(details.contains("timeout after 31 s\n    at send") && !details.contains("address"), "{details}");
    assert_eq!(json(&server, "failures q --search THREE").await["summary"], "no such address");

    assert_eq!(run(&server, &format!("peek q --failed --group {id} --json")).await.json().len(), 2);
    let retried = json(&server, &format!("failures q --group {id} --retry")).await;
    assert_eq!(retried, json!({"queue": "q", "promoted": 1, "redriven": 1}));
    assert_eq!(run(&server, "failures q --search address --delete").await.ok(), "1 message deleted\n");
    server.until_counts("q", 2, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_are_listed_with_what_they_hold() {
    let server = Server::start().await;
    let client = server.client().await;
    for queue in ["busy", "idle"] {
        client.ensure_queue(queue).await.unwrap();
    }
    client.publish("busy", "x").await.unwrap();
    let mut busy = client.with_consumer_name("mailer").subscribe("busy").start().await.unwrap();
    let _held = busy.next().await.unwrap().unwrap();
    let _idle = client.subscribe("idle").start().await.unwrap();
    eventually("both workers", async || {
        (run(&server, "workers --json").await.json().len() == 2).then_some(())
    })
    .await;
    let worker = json(&server, "workers busy").await;
    assert_eq!((&worker["consumer_name"], &worker["sequences"]), (&json!("mailer"), &json!([1])));
    assert_eq!(json(&server, "workers idle").await["leased"], 0);
    assert!(run(&server, "workers").await.ok().contains("mailer"));
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_says_whether_a_topic_routes_a_message() {
    let server = Server::start().await;
    for line in ["queue create q", "topic create t", "topic bind t q --pattern eu.# --attr kind=order"] {
        run(&server, line).await.ok();
    }
    for (flags, is_routed) in
        [("eu.de --attribute kind=order", true), ("us --attr kind=order", false), ("eu.de", false)]
    {
        let explained = json(&server, &format!("explain --topic t --routing-key {flags}")).await;
        assert_eq!(explained["blocked_reason"] != "unroutable", is_routed, "{flags}: {explained}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_the_cause_and_not_the_load() {
    let server = Server::start().await;
    let explain = async |arguments: &str, reason: &str, text: &str| {
        let explained = json(&server, &format!("explain {arguments}")).await;
        assert_eq!(explained["blocked_reason"], reason, "{explained}");
        assert!(explained.to_string().contains(text), "{explained}");
    };
    for line in ["queue create q --max-attempts 2", "publish q bad"] {
        run(&server, line).await.ok();
    }
    fail(&server, "boom", &[]).await;
    let retry = json(&server, "receive q --max 1 --wait 20s").await;
    explain("q 1", "leased", "Fix the handler").await;
    run(&server, &format!("nack q {} --reason boom", retry["receipt"].as_str().unwrap())).await.ok();
    explain("q 1", "gone", "1 message moved to the dead-letter queue").await;
    explain("q", "dead_lettered", "bbq failures q").await;

    for line in [
        "queue update q --max-messages 3 --rate 1/h",
        "publish q low",
        "publish q high --priority 5",
        "publish q high --priority 5",
    ] {
        run(&server, line).await.ok();
    }
    explain("q", "full", "max_messages is 3").await;
    json(&server, "receive q --max 1 --wait 20s").await;
    let client = server.client().await;
    let _waiting = client.subscribe("q").start().await.unwrap();
    eventually("the worker", async || run(&server, "workers q --json").await.json().pop()).await;
    explain("q 2", "priority", "now of priority 5").await;
    explain("q 4", "rate_limit", "1 per 1h").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_warns_of_dead_letters_that_the_token_may_not_see() {
    let server = Server::start().await;
    for line in ["queue create theirs", "queue create q --dead-letter-queue theirs"] {
        run(&server, line).await.ok();
    }
    assert!(!run(&server, "failures q").await.stderr.contains("warning"));
    let token = json(&server, "token create narrow --grant manage:q").await["secret"].take();
    let directory = tempfile::tempdir().unwrap();
    let token = token.as_str().map(Into::into);
    let profile = directory.path().join("narrow.toml");
    Profile { token, ..server.profile() }.save(&profile).unwrap();
    let stderr = Cli::new(&["failures", "q"]).profile(&profile).run().await.stderr;
    assert!(stderr.contains("don't cover theirs"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_is_explained_by_its_id_in_every_state() {
    let server = Server::start().await;
    run(&server, "queue create q").await.ok();
    run(&server, "publish q first --id 2").await.ok();
    run(&server, "publish q second --id 1 --delay 1h").await.ok();
    assert_eq!(json(&server, "explain q --id 1").await["blocked_reason"], "scheduled");
    assert_eq!(json(&server, "explain q --id 2").await["blocked_reason"], "no_consumer");

    fail(&server, "no such mailbox\n  at send", &["--dead-letter"]).await;
    let has_moved = async || run(&server, "peek q.dead").await.stdout.contains("first").then_some(());
    eventually("the dead letter", has_moved).await;
    let dead = run(&server, "explain q --id 2").await.ok();
    assert!(dead.contains("its state is dead. The last error was \"no such mailbox\"."), "{dead}");
    assert!(dead.contains("`bbq redrive q`"), "{dead}");

    run(&server, "message cancel q 1").await.ok();
    assert_eq!(
        run(&server, "explain q --id 1").await.ok(),
        "The job has finished, and its state is cancelled.\n"
    );
    assert!(run(&server, "explain q mail-17").await.stderr.contains("pass a job's id with --id"));
    assert!(run(&server, "explain q --id mail-17").await.error_line().contains("mail-17"));
}
