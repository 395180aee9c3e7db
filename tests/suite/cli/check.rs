//! `bbq check` on stopped data directories: intact ones pass, damage is reported, and a damaged body is never
//! delivered.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bbq_client::{Client, Message, proto};
use bbq_harness::command::{Cli, Output};
use bbq_harness::{Server, eventually, within};
use proto::QueueSettings;
use serde_json::Value;

/// Incompressible bytes that occur nowhere else.
fn pattern(length: usize) -> Vec<u8> {
    let mut state = 0x1234_5678_9abc_def1_u64;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()[3]
    };
    std::iter::repeat_with(next).take(length).collect()
}

async fn check(data: &Path) -> Output {
    Cli::new(&["check", data.to_str().unwrap(), "--json"]).run().await
}

/// Parses the output into the findings and the summary.
fn records(output: &Output) -> (Vec<Value>, Value) {
    let mut records: Vec<Value> =
        output.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let summary = records.pop().unwrap();
    assert_eq!(summary["kind"], "summary");
    (records, summary)
}

/// Creates queues and messages of every kind and state. Returns the number of messages left.
async fn fill(client: &Client) -> u64 {
    let dead = QueueSettings::default();
    client.create_queue("dead", dead).await.unwrap();
    let window = Some(prost_types::Duration { seconds: 3600, nanos: 0 });
    let retried = QueueSettings {
        dead_letter_queue: "dead".to_owned(),
        max_attempts: Some(1),
        deduplication_window: window,
        ..Default::default()
    };
    client.create_queue("mixed", retried).await.unwrap();
    let fifo = QueueSettings { ordering: proto::Ordering::Fifo.into(), ..Default::default() };
    client.create_queue("ordered", fifo).await.unwrap();
    client.create_queue("gone", QueueSettings::default()).await.unwrap();
    client.create_topic("news").await.unwrap();
    let binding = |queue: &str| proto::Binding { queue: queue.to_owned(), ..Default::default() };
    client.create_binding("news", binding("ordered")).await.unwrap();
    let mixed = (0..200_u32).map(|n| {
        let message = Message::new(format!("message {n} {}", "x".repeat(500)));
        message.priority(n % 10).deduplication_id(n.to_string())
    });
    for batch in mixed.collect::<Vec<_>>().chunks(20) {
        client.publish_all("mixed", batch.to_vec()).await.unwrap();
        client.publish_all("ordered", vec![Message::new("in order"); batch.len()]).await.unwrap();
        client.publish_all("gone", vec![Message::new("not for long"); batch.len()]).await.unwrap();
    }
    client.publish("ordered", Message::new(pattern(300_000))).await.unwrap();
    client.delete_queue("gone").await.unwrap();
    let hour = Some(Duration::from_secs(3600));
    let mut taken = Vec::new();
    while taken.len() < 60 {
        let left = 60 - u32::try_from(taken.len()).unwrap();
        taken.extend(client.receive("mixed", left, Duration::from_secs(1), hour).await.unwrap());
    }
    for (n, delivery) in taken.into_iter().enumerate() {
        match n % 3 {
            0 => delivery.ack().await.unwrap(),
            // `max_attempts` is 1, so these are dead-lettered.
            1 => delivery.nack().await.unwrap(),
            _ => {}
        }
    }
    180 + 201
}

#[tokio::test(flavor = "multi_thread")]
async fn an_intact_directory_passes_after_a_kill_and_after_a_stop() {
    let mut server = Server::start_with(&["--set", "store.checkpoint_interval_ms=100"]).await;
    let client = server.client().await;
    let messages = fill(&client).await;
    let used = Cli::new(&["check", server.data().to_str().unwrap()]).run().await.error_line();
    assert!(used.contains("in use by process"), "{used}");
    server.kill().await;
    let killed = check(&server.data()).await;
    let (findings, summary) = records(&killed);
    assert_eq!((killed.code, &summary["damage"]), (Some(0), &0.into()), "{findings:?}");

    let mut server = server.restart().await;
    assert!(server.stop().await.success());
    let stopped = check(&server.data()).await;
    let (findings, summary) = records(&stopped);
    assert_eq!((stopped.code, &summary["damage"]), (Some(0), &0.into()), "{findings:?}");
    assert_eq!((&summary["queues"], &summary["messages"]), (&3.into(), &messages.into()), "{summary}");
    assert_eq!(summary["applied_index"], summary["last_index"]);
    // The check has not altered the data.
    let server = server.restart().await;
    let client = server.client().await;
    assert_eq!(client.get_queue("ordered").await.unwrap().stats.unwrap().ready, 201);
    let file = server.data().join("FORMAT");
    let empty = tempfile::tempdir().unwrap();
    for (path, expected) in [
        (Path::new("/nowhere"), "does not exist"),
        (&file, "is not a directory"),
        (empty.path(), "is not a data directory (it has no FORMAT file)"),
    ] {
        let displayed = path.to_str().unwrap();
        let error = Cli::new(&["check", displayed]).run().await.error_line();
        let fragments = [displayed, expected, "pass the data directory of a stopped server"];
        assert!(fragments.iter().all(|fragment| error.contains(fragment)), "{error}");
    }
}

/// Flips one bit at the offset that `find` returns, and returns that offset.
fn flip(file: &Path, find: impl Fn(&[u8]) -> usize) -> usize {
    let mut bytes = fs::read(file).unwrap();
    let at = find(&bytes);
    bytes[at] ^= 4;
    fs::write(file, bytes).unwrap();
    at
}

fn only_file(directory: &Path, pattern: &str) -> std::path::PathBuf {
    let mut files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    files.find(|path| path.to_string_lossy().contains(pattern)).unwrap()
}

/// The check reports the damage, and a server that reads the body sets the message aside.
#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_body_is_reported_and_never_delivered() {
    let mut server = Server::start().await;
    let client = server.client().await;
    client.create_queue("large", QueueSettings::default()).await.unwrap();
    let mark = |n: u64| format!("the middle of body {n:02}").into_bytes();
    let body = |n: u64| {
        let half = pattern(100_000).repeat(15);
        [&*half, &mark(n), &half].concat()
    };
    for n in 1..=12 {
        client.publish("large", Message::new(body(n))).await.unwrap();
    }
    assert!(server.stop().await.success());
    // Restart so that sled writes a snapshot. Otherwise recovery could fall back to an earlier checkpoint and
    // replay the journal.
    let mut server = server.restart().await;
    assert!(server.stop().await.success());
    let file = server.data().join("bodies/00000000000000000001.bodies");
    let bytes = fs::read(&file).unwrap();
    let first = mark(1);
    let position = (0..bytes.len())
        .find(|at| bytes[*at..].starts_with(&first))
        .expect("large bodies are stored verbatim");
    // Two bits so far apart are more than the value's parity corrects, and the third defeats the file's parity.
    for distance in [0, 1000, 10 * (32 << 10)] {
        flip(&file, |_| position + distance);
    }

    let output = check(&server.data()).await;
    let (findings, summary) = records(&output);
    assert_eq!((output.code, findings.is_empty()), (Some(1), false), "{output:?}");
    let text = findings[0].to_string();
    for fragment in ["1.bodies", "byte ", "queue large", "dead letters"] {
        assert!(text.contains(fragment), "{fragment:?} is not in {text}");
    }
    assert!(summary["damage"].as_u64().unwrap() > 0 && output.stderr.contains("is damaged in"), "{output:?}");

    // Startup does not read bodies, because ten million of them would take minutes.
    let server = server.restart().await;
    let client = server.client().await;
    for sequence in 2..=12 {
        let taken =
            within("a response", client.receive("large", 1, Duration::from_secs(20), None)).await.unwrap();
        assert!(taken[0].sequence() == sequence && *taken[0].body() == body(sequence), "message {sequence}");
    }
    assert!(server.log().contains("1.bodies is damaged at byte"), "{}", server.log());
    let dead = eventually("a dead letter", async || {
        client.receive("large.dead", 1, Duration::ZERO, None).await.ok()?.pop()
    });
    assert_eq!(dead.await.message().attributes["bbq-dead-letter-sequence"], "1");
}

/// Damage to a file that startup reads fails the start with one line that names the file.
#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_prevents_startup() {
    let mut server = Server::start_with(&["--set", "store.segment_bytes=1048576"]).await;
    let client = server.client().await;
    fill(&client).await;
    assert!(server.stop().await.success());
    // Each start writes a snapshot of the previous run's state.
    let mut server = server.restart().await;
    server.kill().await;
    let data = server.data();
    let journal = only_file(&data.join("journal"), ".seg");
    // Test the snapshot first, because sled may write a new one whenever it opens.
    let cases = [
        (only_file(&data.join("state"), "snap."), 7),
        (data.join("state/conf"), 3),
        (data.join("FORMAT"), 5),
        (data.join("ca.key"), 300),
        (journal.clone(), 20),
        (journal, 2000),
    ];
    for (file, at) in cases {
        let before = fs::read(&file).unwrap();
        flip(&file, |_| at);
        let displayed = file.to_str().unwrap();
        let output = check(&data).await;
        let (findings, _) = records(&output);
        assert_eq!(output.code, Some(1), "{displayed}: {output:?}");
        let finding = findings.iter().find(|finding| finding["file"] == displayed);
        let advice =
            finding.unwrap_or_else(|| panic!("{displayed}: {findings:?}"))["advice"].as_str().unwrap();
        let error = server.restart_setup().run().await.error_line();
        assert!(error.contains(displayed), "{displayed}: {error}");
        if file.parent() == Some(&data) && !displayed.ends_with("FORMAT") {
            assert!(error.contains(advice) && advice.contains("restore your own copy"), "{error}");
        }
        fs::write(&file, before).unwrap();
    }
    // These are derived from `ca.key`, so the next start repairs them.
    for name in ["server.key", "server.pem", "ca.pem"] {
        flip(&data.join(name), |_| 100);
        let (findings, _) = records(&check(&data).await);
        assert!(findings.iter().any(|it| it["file"] == data.join(name).to_str().unwrap()), "{findings:?}");
    }
    let server = server.restart().await;
    assert_eq!(server.client().await.get_queue("ordered").await.unwrap().stats.unwrap().ready, 201);
}

/// Recovery truncates a torn tail, and logs the file, the offset and where the bytes were saved.
#[tokio::test(flavor = "multi_thread")]
async fn a_torn_tail_is_reported() {
    let mut server = Server::start_with(&["--set", "store.checkpoint_interval_ms=3600000"]).await;
    let client = server.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    // A power cut leaves a mark that is older than the write that it tears.
    let mark_path = server.data().join("journal/mark");
    let mark = std::fs::read(&mark_path).unwrap();
    client.publish("q", Message::new("last words")).await.unwrap();
    server.kill().await;
    std::fs::write(mark_path, mark).unwrap();
    let journal = only_file(&server.data().join("journal"), ".seg");
    let at = flip(&journal, |bytes| memchr::memmem::find(bytes, b"last words").unwrap());
    let output = check(&server.data()).await;
    let (findings, _) = records(&output);
    assert_eq!(output.code, Some(0), "nothing shows that the entry was confirmed: {output:?}");
    let torn = findings.iter().find(|finding| finding["file"] == journal.to_str().unwrap()).unwrap();
    let offset: usize = torn["location"].as_str().unwrap().strip_prefix("byte ").unwrap().parse().unwrap();
    assert!(offset < at && at - offset < 200, "{torn}");
    let server = server.restart().await;
    for fragment in [
        "incomplete tail of the journal",
        journal.to_str().unwrap(),
        &format!("\"offset\":{offset},"),
        "torn-",
    ] {
        server.process.stderr.contains(fragment).await;
    }
}

/// Appends an entry that only a bug could write: its time goes back. Returns its index.
fn forge_entry(data: &Path) -> u64 {
    let mut opened = bbq_store::open(data, &bbq_store::StoreOptions::default()).unwrap();
    let mut entry = bbq_store::EntryBuilder::new(bbq_types::Timestamp(1));
    entry.push(&bbq_types::Command::Prune { limit: 1 });
    let id = opened.journal.last_id().next();
    opened.journal.append_payload(id, entry.into_payload(), bbq_store::NotifyOn::Durable);
    while !matches!(opened.events.blocking_recv().unwrap(), bbq_store::StoreEvent::Durable { .. }) {}
    id.index
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_that_cannot_be_applied_is_reported_and_the_state_before_it_is_saved() {
    let mut server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    server.run(&["publish", "q", "confirmed"]).await.ok();
    server.kill().await;
    let data = server.data();
    let index = tokio::task::block_in_place(|| forge_entry(&data));

    let error = Cli::new(&[
        "serve",
        "--listen=127.0.0.1:0",
        "--operations-listen=127.0.0.1:0",
        "--set=web.listen=off",
        "--data-dir",
        data.to_str().unwrap(),
    ])
    .run()
    .await;
    assert!(
        error.stderr.contains(&format!("entry {index} ")) && error.stderr.contains("bbq salvage"),
        "{error:?}"
    );
    let scratch = tempfile::tempdir().unwrap();
    let [file, restored] = ["saved", "restored"].map(|name| scratch.path().join(name).display().to_string());
    let saved = Cli::new(&["salvage", data.to_str().unwrap(), &file]).run().await.ok();
    assert!(saved.contains("left out: 1."), "{saved}");
    let (findings, _) = records(&check(&data).await);
    assert!(findings.iter().any(|it| it["location"] == format!("entry {index}")), "{findings:?}");

    Cli::new(&["restore", &file, "--data-dir", &restored]).run().await.ok();
    let restored = bbq_harness::Setup::at(Path::new(&restored)).start().await;
    assert_eq!(restored.run(&["subscribe", "q", "--count", "1"]).await.ok().trim(), "confirmed");
}
