//! The CLI: what each command does, and the shape of its `--json` output.

use bbq_client::Transport;
use bbq_harness::command::Cli;
use bbq_harness::process::Process;
use bbq_harness::{Server, eventually, within};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

async fn server_with_queue() -> Server {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    server
}

async fn show_queue(server: &Server) -> Value {
    server.run(&["queue", "show", "q", "--json"]).await.json().remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn server_limits_and_queue_descriptions_are_shown() {
    let server = Server::start().await;
    let info = server.run(&["info", "--json"]).await.json().remove(0);
    assert_eq!((&info["version"], &info["grants"]), (&json!(env!("CARGO_PKG_VERSION")), &json!(["admin"])));
    assert_eq!((&info["batch_items"], &info["message_bytes"]), (&json!(10_000), &json!(4000 << 10)));
    let text = server.run(&["info"]).await.ok();
    assert!(text.contains("message_bytes           3.91 MiB"), "{text}");

    server.run(&["queue", "create", "q", "--description", "resized images"]).await.ok();
    assert_eq!(show_queue(&server).await["settings"]["description"], "resized images");
    server.run(&["queue", "update", "q", "--description", ""]).await.ok();
    assert_eq!(show_queue(&server).await["settings"]["description"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_is_created_shown_listed_purged_and_deleted() {
    let server = Server::start().await;
    let settings = ["--delivery", "at-most-once", "--durability", "buffered", "--lease-duration", "90s"];
    let create = [&["queue", "create", "team/q", "--json"], settings.as_slice()].concat();
    let created = server.run(&create).await.json().remove(0);
    assert_eq!(created["name"], "team/q");
    let expected = json!({
        "ordering": "unordered", "delivery": "at-most-once", "durability": "buffered",
        "lease_duration": "1m 30s", "overflow": "reject", "max_attempts": 0,
        "retry_backoff": {"initial": "0s"}, "outcome_retention": "3days",
    });
    for (key, value) in created["settings"].as_object().unwrap() {
        assert_eq!(Some(value), expected.get(key), "{key}");
    }
    assert_eq!(created["settings"]["delivery"], "at-most-once");
    assert!(created["created_at"].as_str().unwrap().ends_with('Z'), "{created}");

    server.run(&create).await.ok();
    let error = server.run(&["queue", "create", "team/q"]).await.error_line();
    assert!(error.contains("team/q") && error.contains("other settings"), "{error}");

    server.run(&["queue", "create", "other"]).await.ok();
    server.run(&["publish", "other", "a", "b"]).await.ok();
    let names = |list: Vec<Value>| list.iter().map(|queue| queue["name"].clone()).collect::<Vec<_>>();
    assert_eq!(names(server.run(&["queue", "list", "--json"]).await.json()), ["other", "team/q"]);
    assert_eq!(names(server.run(&["queue", "list", "team/", "--json"]).await.json()), ["team/q"]);
    let other = server.run(&["queue", "show", "other", "--json"]).await.json().remove(0);
    assert_eq!((&other["ready"], &other["leased"], &other["scheduled"]), (&json!(2), &json!(0), &json!(0)));
    assert!(other["bytes"].as_u64().unwrap() >= 2 && other["oldest_published_at"].is_string(), "{other}");

    let purged = server.run(&["queue", "purge", "other", "--json"]).await.json();
    assert_eq!(purged, [json!({"queue": "other", "purged": 2})]);
    assert_eq!(
        server.run(&["queue", "delete", "other", "--json"]).await.json(),
        [json!({"deleted": "other"})]
    );
    assert_eq!(names(server.run(&["queue", "list", "--json"]).await.json()), ["team/q"]);
    let table = server.run(&["queue", "list"]).await.ok();
    assert!(table.starts_with("NAME") && table.contains("team/q"), "{table}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_keeps_leased_messages() {
    let server = server_with_queue().await;
    server.run(&["publish", "q", "a", "b", "c"]).await.ok();
    let held = server.run(&["receive", "q", "--json"]).await.json().remove(0);
    assert_eq!(server.run(&["queue", "purge", "q", "--json"]).await.json()[0]["purged"], 2);
    let queue = show_queue(&server).await;
    assert_eq!((&queue["ready"], &queue["leased"]), (&json!(0), &json!(1)));
    server.run(&["ack", "q", held["receipt"].as_str().unwrap()]).await.ok();
    assert_eq!(show_queue(&server).await["leased"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_come_from_arguments_lines_files_and_standard_input() {
    let server = server_with_queue().await;
    let published = server.run(&["publish", "q", "one", "two", "--json"]).await.json();
    let one = |sequence: u64| json!({"queue": "q", "sequence": sequence, "duplicate": false});
    assert_eq!(published, [one(1), one(2)]);
    assert_eq!(server.cli(&["publish", "q"]).stdin("whole\ninput").run().await.ok(), "3\n");
    let lines = server
        .cli(&["publish", "q", "--lines", "-", "--json"])
        .stdin("\u{feff}a\r\nb\n\nc\nlast")
        .run()
        .await
        .json();
    assert_eq!(
        (&lines[0]["published"], &lines[0]["first_sequence"], &lines[0]["last_sequence"]),
        (&json!(4), &json!(4), &json!(7))
    );
    let path = server.data().join("lines");
    std::fs::write(&path, "from a file\n").unwrap();
    server.run(&["publish", "q", "--lines", path.to_str().unwrap()]).await.ok();
    server.run(&["publish", "q", "again", "--count", "3", "--attr", "kind=x=y", "--attr", "n=1"]).await.ok();
    let bodies = server.run(&["subscribe", "q", "--count", "11"]).await.ok();
    let expected = "one\ntwo\nwhole\ninput\na\nb\nc\nlast\nfrom a file\nagain\nagain\nagain\n";
    let sorted = |text: &str| {
        let mut lines = text.lines().map(ToOwned::to_owned).collect::<Vec<_>>();
        lines.sort();
        lines
    };
    assert_eq!(sorted(&bodies), sorted(expected));
    assert_eq!(show_queue(&server).await["leased"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delivery_shows_every_field() {
    let server = server_with_queue().await;
    server.run(&["publish", "q", "grün", "--attr", "kind=a=b"]).await.ok();
    server.cli(&["publish", "q"]).stdin(vec![0xff, 0x00]).run().await.ok();
    let deliveries = server.run(&["receive", "q", "--max", "2", "--ack", "--json"]).await.json();
    for (index, delivery) in deliveries.iter().enumerate() {
        assert_eq!((&delivery["queue"], &delivery["attempt"]), (&json!("q"), &json!(1)));
        assert_eq!(delivery["sequence"], index + 1);
        for key in ["receipt", "published_at", "lease_expires_at"] {
            assert!(delivery[key].is_string(), "{key} of {delivery}");
        }
    }
    assert_eq!(
        (&deliveries[0]["body"], &deliveries[0]["attributes"]),
        (&json!("grün"), &json!({"kind": "a=b"}))
    );
    assert_eq!((&deliveries[1]["body_base64"], deliveries[1].get("body")), (&json!("/wA="), None));
    server.until_counts("q", 0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_fails_gets_the_message_again() {
    let server = server_with_queue().await;
    server.run(&["publish", "q", "hello", "--attr", "content-type=text"]).await.ok();
    let directory = tempfile::tempdir().unwrap();
    let seen = directory.path().join("seen");
    let command = format!(
        "echo \"$BBQ_QUEUE $BBQ_SEQUENCE $BBQ_ATTEMPT $BBQ_ATTR_CONTENT_TYPE $(cat)\" >> {}; \
         test \"$BBQ_ATTEMPT\" = 2",
        seen.display()
    );
    let output = server.run(&["subscribe", "q", "--exec", &command, "--count", "2", "--json"]).await;
    assert!(output.stderr.contains("message 1") && output.stderr.contains("nacked"), "{output:?}");
    let outcome = |attempt: u32, outcome: &str, code: i32| {
        json!({
            "queue": "q", "sequence": 1, "attempt": attempt, "outcome": outcome, "exit_code": code,
        })
    };
    assert_eq!(output.json(), [outcome(1, "nacked", 1), outcome(2, "acked", 0)]);
    assert_eq!(std::fs::read_to_string(seen).unwrap(), "q 1 1 text hello\nq 1 2 text hello\n");
    server.until_counts("q", 0, 0).await;
}

/// Several workers share a queue. A failed message is redelivered to any of them, and each succeeds once.
#[tokio::test(flavor = "multi_thread")]
async fn workers_in_parallel_repeat_only_what_failed() {
    let server = server_with_queue().await;
    let directory = tempfile::tempdir().unwrap();
    let done = directory.path().join("done");
    // Every odd message fails at its first attempt.
    let command = format!(
        "test $((BBQ_SEQUENCE % 2)) = 0 || test \"$BBQ_ATTEMPT\" -gt 1 || exit 1; \
         echo \"$BBQ_SEQUENCE\" >> {}",
        done.display()
    );
    let workers = [(); 3].map(|()| server.cli(&["subscribe", "q", "--exec", &command]).spawn());
    server.run(&["publish", "q", "x", "--count", "12"]).await.ok();
    server.until_counts("q", 0, 0).await;
    let text = eventually("12 messages done", async || {
        let text = std::fs::read_to_string(&done).unwrap_or_default();
        (text.lines().count() >= 12).then_some(text)
    })
    .await;
    let mut sequences = text.lines().map(|line| line.parse::<u32>().unwrap()).collect::<Vec<_>>();
    sequences.sort_unstable();
    assert_eq!(sequences, (1..=12).collect::<Vec<_>>());
    for mut worker in workers {
        worker.signal(Signal::TERM);
        assert_eq!(worker.wait().await.code(), Some(0));
    }
}

async fn spawn_holder(server: &Server, args: &[&str]) -> Process {
    let argv = [&["subscribe", "q", "--no-ack", "--name", "holder", "--json"], args].concat();
    let process = server.cli(&argv).spawn();
    process.stdout.lines(2).await;
    process
}

#[tokio::test(flavor = "multi_thread")]
async fn unacked_messages_are_requeued_when_the_subscriber_exits() {
    let server = server_with_queue().await;
    server.run(&["publish", "q", "a", "b"]).await.ok();
    for (args, transport, signal) in
        [(&[][..], "h3", Signal::TERM), (&["--http2"], "h2", Signal::INT), (&["--http2"], "h2", Signal::KILL)]
    {
        let mut holder = spawn_holder(&server, args).await;
        let leases = server.run(&["leases", "q", "--json"]).await.json();
        assert_eq!(leases.len(), 2);
        for lease in leases {
            assert_eq!((&lease["consumer_name"], &lease["transport"]), (&json!("holder"), &json!(transport)));
            assert_eq!(lease["via"], "stream");
            assert!(lease["peer"].as_str().unwrap().starts_with("127.0.0.1:"), "{lease}");
            assert!(lease["leased_at"].is_string() && lease["expires_at"].is_string(), "{lease}");
        }
        let table = server.run(&["leases", "q"]).await.ok();
        assert!(table.contains("holder") && table.contains("TRANSPORT"), "{table}");
        holder.signal(signal);
        let ended = holder.wait().await;
        assert_eq!(ended.code(), (signal != Signal::KILL).then_some(0));
        server.until_counts("q", 2, 0).await;
    }
    let again = server.run(&["receive", "q", "--json", "--ack"]).await.json();
    // A graceful stop counts no attempt, nor does the first crash of a consumer with several messages.
    assert_eq!((&again[0]["sequence"], &again[0]["attempt"]), (&json!(1), &json!(1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_settle_from_another_process() {
    let server = server_with_queue().await;
    server.run(&["publish", "q", "a", "b", "c"]).await.ok();
    let taken = server.run(&["receive", "q", "--max", "3", "--json"]).await.json();
    let receipt = |index: usize| taken[index]["receipt"].as_str().unwrap();
    let outcome = |receipt: &str, outcome: &str| json!({"receipt": receipt, "outcome": outcome});
    let acked = server.run(&["ack", "q", receipt(0), "--json"]).await.json();
    assert_eq!(acked, [outcome(receipt(0), "acked")]);
    let nacked = server.run(&["nack", "q", receipt(1), "--json", "--http2"]).await.json();
    assert_eq!(nacked, [outcome(receipt(1), "nacked")]);
    let before = server.run(&["leases", "q", "--json"]).await.json();
    let extended = server.run(&["extend", "q", receipt(2), "--lease-duration", "5m", "--json"]).await.json();
    assert_eq!(extended, [outcome(receipt(2), "extended")]);
    let after = server.run(&["leases", "q", "--json"]).await.json();
    assert_eq!((before.len(), after.len()), (1, 1));
    let expires = |leases: &[Value]| leases[0]["expires_at"].as_str().unwrap().to_owned();
    assert!(expires(&after) > expires(&before), "{after:?}");
    assert_eq!((&after[0]["via"], &after[0]["sequence"]), (&json!("receive"), &json!(3)));
    server.until_counts("q", 1, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snooze_uses_no_attempt_and_the_ack_of_a_dead_letter_fails() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q", "--max-attempts", "1"]).await.ok();
    server.run(&["publish", "q", "a"]).await.ok();
    let receive = async |lease: &str| {
        let args = ["receive", "q", "--wait", "60s", "--lease-duration", lease, "--json"];
        let delivery = server.run(&args).await.json().remove(0);
        assert_eq!(delivery["attempt"], 1);
        delivery["receipt"].as_str().unwrap().to_owned()
    };
    let first = receive("1h").await;
    let snoozed = server.run(&["nack", "q", &first, "--snooze", "--delay", "100ms"]).await.ok();
    assert_eq!(snoozed, format!("{first} snoozed\n"));
    let second = receive("1s").await;
    server.until_counts("q", 0, 0).await;
    let late = server.run(&["ack", "q", &second]).await;
    assert_eq!((late.code, &late.stdout), (Some(1), &format!("{second} dead_lettered\n")));
    assert!(late.stderr.contains("has become a dead letter"), "{late:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peek_shows_every_state_and_changes_nothing() {
    let server = server_with_queue().await;
    server.run(&["publish", "q", "a", "b", "c", "--attr", "k=v"]).await.ok();
    server.run(&["receive", "q"]).await.ok();
    let all = server.run(&["peek", "q", "--json"]).await.json();
    let states = all.iter().map(|message| (&message["sequence"], &message["state"], &message["attempts"]));
    let expected = [(1, "leased", 1), (2, "ready", 0), (3, "ready", 0)]
        .map(|(s, state, a)| (json!(s), json!(state), json!(a)));
    assert!(states.eq(expected.iter().map(|(s, state, a)| (s, state, a))), "{all:?}");
    assert_eq!((&all[0]["body"], &all[0]["attributes"]["k"]), (&json!("a"), &json!("v")));
    let sequences =
        |list: Vec<Value>| list.iter().map(|m| m["sequence"].as_u64().unwrap()).collect::<Vec<_>>();
    assert_eq!(sequences(server.run(&["peek", "q", "--state", "ready", "--json"]).await.json()), [2, 3]);
    assert_eq!(sequences(server.run(&["peek", "q", "--state", "leased", "--json"]).await.json()), [1]);
    assert_eq!(sequences(server.run(&["peek", "q", "--count", "2", "--json"]).await.json()), [1, 2]);
    for state in ["scheduled", "retrying", "blocked"] {
        assert_eq!(sequences(server.run(&["peek", "q", "--state", state, "--json"]).await.json()), [0; 0]);
    }
    server.until_counts("q", 2, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_queue_ends_its_subscribers() {
    let server = server_with_queue().await;
    server.run(&["publish", "q", "a"]).await.ok();
    for transport in [&[][..], &["--http2"]] {
        server.run(&["queue", "create", "q"]).await.ok();
        server.run(&["publish", "q", "a"]).await.ok();
        let mut subscriber = server.cli(&[&["subscribe", "q"], transport].concat()).spawn();
        subscriber.stdout.lines(1).await;
        server.run(&["queue", "delete", "q"]).await.ok();
        assert_eq!(subscriber.wait().await.code(), Some(1));
        let stderr = subscriber.stderr.text();
        assert!(
            stderr.lines().last().unwrap().starts_with("error: ") && stderr.contains("queue q"),
            "{stderr}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_created_listed_and_revoked() {
    let server = server_with_queue().await;
    let grants = ["--grant", "publish:q", "--grant", "consume:team/*", "--ttl", "1h"];
    let create = [&["token", "create", "worker", "--json"], grants.as_slice()].concat();
    let created = server.run(&create).await.json().remove(0);
    let id = created["id"].as_str().unwrap();
    let secret = created["secret"].as_str().unwrap();
    assert_eq!(
        (&created["name"], &created["grants"]),
        (&json!("worker"), &json!(["publish:q", "consume:team/*"]))
    );
    assert!(created["expires_at"].as_str() > created["created_at"].as_str(), "{created}");
    let list = server.run(&["token", "list", "--json"]).await.json();
    let mut names = list.iter().map(|token| token["name"].as_str().unwrap()).collect::<Vec<_>>();
    names.sort_unstable();
    assert_eq!(names, ["admin", "worker"]);
    assert!(!list.iter().any(|token| token.get("secret").is_some()));

    let worker = server.profile_of(Some(secret), Transport::Auto);
    let path = server.data().join("worker.toml");
    worker.save(&path).unwrap();
    Cli::new(&["publish", "q", "x"]).profile(&path).run().await.ok();
    assert_eq!(
        server.run(&["token", "revoke", id, "--json"]).await.json(),
        [json!({"revoked": id, "schedules": []})]
    );
    let error = Cli::new(&["publish", "q", "x"]).profile(&path).run().await.error_line();
    assert!(error.contains("unknown, expired or revoked"), "{error}");
    let admin = list.iter().find(|token| token["name"] == "admin").unwrap()["id"].as_str().unwrap();
    let error = server.run(&["token", "revoke", admin]).await.error_line();
    assert!(error.contains("is the last admin token"), "{error}");
    let error = server.run(&["token", "revoke", "nobody"]).await.error_line();
    assert!(error.contains("nobody") && error.contains("token list"), "{error}");
}

/// `bbq subscribe | head -1` must not be an error.
#[tokio::test(flavor = "multi_thread")]
async fn a_closed_stdout_ends_a_command_quietly() {
    let server = server_with_queue().await;
    server.run(&["publish", "q", "x", "--count", "100"]).await.ok();
    let mut command = bbq_harness::bbq();
    command.args(["--profile", server.profile_path().to_str().unwrap(), "subscribe", "q"]);
    command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().unwrap();
    let mut stdout = child.stdout.take().unwrap();
    let mut first = [0; 2];
    within("a line", stdout.read_exact(&mut first)).await.unwrap();
    assert_eq!(&first, b"x\n");
    drop(stdout);
    server.run(&["publish", "q", "y"]).await.ok();
    let ended = within("the exit", child.wait_with_output()).await.unwrap();
    assert_eq!((ended.status.code(), String::from_utf8(ended.stderr).unwrap().as_str()), (Some(0), ""));
    // Messages that it received but could not print are requeued.
    until_requeued(&server).await;
}

async fn until_requeued(server: &Server) {
    let client = server.client().await;
    eventually("nothing is leased", async || {
        let stats = client.get_queue("q").await.unwrap().stats.unwrap();
        (stats.leased == 0 && stats.ready >= 1).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_queue_list_is_paginated() {
    let server = Server::start().await;
    let client = server.client().await;
    let names = (0..1100).map(|n| format!("many/q{n:04}")).collect::<Vec<_>>();
    // In groups, so that no call waits behind all the others.
    for group in names.chunks(50) {
        let creating =
            group.iter().map(|name| client.create_queue(name, bbq_client::proto::QueueSettings::default()));
        futures_util::future::try_join_all(creating).await.unwrap();
    }
    let listed = server.run(&["queue", "list", "--json"]).await.json();
    assert_eq!(listed.iter().map(|queue| queue["name"].as_str().unwrap()).collect::<Vec<_>>(), names);
    let mut token = String::new();
    let mut pages = Vec::new();
    loop {
        let page = client.list_queues("many/q0", bbq_client::PageRequest { size: 400, token }).await.unwrap();
        pages.push(page.items.len());
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    assert_eq!(pages, [400, 400, 200]);
}

/// Otherwise all but the first message would be dropped as duplicates and still reported as published.
#[tokio::test(flavor = "multi_thread")]
async fn a_deduplication_id_is_rejected_for_several_messages() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q", "--deduplication-window", "1h"]).await.ok();
    server.run(&["topic", "create", "t", "--discard-unroutable"]).await.ok();
    for argv in [
        &["publish", "q", "a", "b"][..],
        &["publish", "q", "a", "--count", "2"],
        &["publish", "--topic", "t", "a", "b"],
        &["publish", "--topic", "t", "a", "--count", "2"],
    ] {
        let output = server.run(&[argv, &["--dedup-id", "x"]].concat()).await;
        assert_eq!(output.code, Some(2), "{argv:?}: {output:?}");
        assert!(output.stderr.contains("publish each with its own id"), "{output:?}");
    }
    assert_eq!(show_queue(&server).await["ready"], 0);
    server.run(&["publish", "--topic", "t", "a", "--dedup-id", "x"]).await.ok();
    assert_eq!(server.run(&["publish", "q", "a", "--dedup-id", "x"]).await.ok(), "1\n");
    assert_eq!(server.run(&["publish", "q", "a", "--dedup-id", "x"]).await.ok(), "1 (a duplicate)\n");
}

/// The server replaces the backoff as a whole, so the CLI fills in the fields that were not given.
#[tokio::test(flavor = "multi_thread")]
async fn a_partial_backoff_update_keeps_the_other_fields() {
    let server = Server::start().await;
    let backoff = ["--retry-initial", "1s", "--retry-multiplier", "3", "--retry-max", "10s"];
    server.run(&[&["queue", "create", "q"][..], &backoff].concat()).await.ok();
    for (argv, expected) in [
        (&["--retry-initial", "2s"][..], json!({"initial": "2s", "multiplier": 3.0, "max": "10s"})),
        (&["--retry-multiplier", "4"], json!({"initial": "2s", "multiplier": 4.0, "max": "10s"})),
        (&["--retry-max", "1m"], json!({"initial": "2s", "multiplier": 4.0, "max": "1m"})),
        (&["--max-attempts", "7"], json!({"initial": "2s", "multiplier": 4.0, "max": "1m"})),
        (&["--retry-initial", "0s"], json!({"initial": "0s"})),
        (&["--retry-multiplier", "3"], json!({"initial": "1s", "multiplier": 3.0, "max": "1h"})),
    ] {
        server.run(&[&["queue", "update", "q"], argv].concat()).await.ok();
        assert_eq!(show_queue(&server).await["settings"]["retry_backoff"], expected, "{argv:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn completions_are_printed_for_each_shell_and_work_in_bash() {
    for shell in ["zsh", "fish", "elvish", "powershell"] {
        let script = Cli::new(&["completions", shell]).run().await.ok();
        assert!(script.contains("lease-duration"), "{shell}: {script}");
    }
    let script = Cli::new(&["completions", "bash"]).run().await.ok();
    let complete = "COMP_WORDS=(bbq queue cr); COMP_CWORD=2; _bbq bbq cr queue; echo \"${COMPREPLY[@]}\"\n";
    let mut bash = Process::spawn(tokio::process::Command::new("bash"));
    bash.write(format!("{script}\n{complete}").as_bytes()).await;
    assert_eq!(bash.stdout.lines(1).await, ["create"]);
}
