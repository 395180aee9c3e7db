//! `bbq backup` of a server under load, and `bbq restore`.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bbq_client::{Client, Error, Message, PageRequest, proto};
use bbq_harness::command::Cli;
use bbq_harness::{Server, Setup, eventually, within};
use prost_types::Timestamp;
use proto::{Permission, QueueSettings};
use rustix::process::Signal;
use serde_json::Value;
use tokio::task::JoinHandle;

/// Publishes to two queues and acks from one until `stop` is set. Returns the confirmed and the acked bodies.
fn load(client: Client, stop: Arc<AtomicBool>) -> JoinHandle<(HashSet<String>, HashSet<String>)> {
    tokio::spawn(async move {
        let mut confirmed = HashSet::new();
        let mut acked = HashSet::new();
        for n in 0.. {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            for queue in ["kept", "drained"] {
                let bodies: Vec<_> =
                    (0..20).map(|m| format!("{queue}-{n}-{m}-{}", "x".repeat(2000))).collect();
                client
                    .publish_all(queue, bodies.iter().map(|body| Message::new(body.clone())).collect())
                    .await
                    .unwrap();
                confirmed.extend(bodies);
            }
            for delivery in client.receive("drained", 20, Duration::ZERO, None).await.unwrap() {
                let body = String::from_utf8(delivery.body().to_vec()).unwrap();
                delivery.ack().await.unwrap();
                acked.insert(body);
            }
        }
        (confirmed, acked)
    })
}

/// The permission bits of `file`.
fn mode(file: &Path) -> u32 {
    fs::metadata(file).unwrap().permissions().mode() & 0o777
}

async fn bodies(client: &Client, queue: &str) -> Vec<String> {
    let mut bodies = Vec::new();
    let mut token = String::new();
    loop {
        let page = PageRequest { size: 1000, token };
        let page = client.peek(queue, proto::MessageState::Unspecified, page).await.unwrap();
        let body =
            |peeked: proto::PeekedMessage| String::from_utf8(peeked.message.unwrap().body.to_vec()).unwrap();
        bodies.extend(page.items.into_iter().map(body));
        token = page.next_page_token;
        if token.is_empty() {
            return bodies;
        }
    }
}

/// The backup holds every unacked message that was confirmed before it began, nothing that was never
/// published, and usable leases.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_under_load_holds_all_that_was_confirmed_before_it() {
    // Frequent checkpoints, so that some overlap the backup.
    let server = Server::start_with(&["--set", "store.checkpoint_interval_ms=50"]).await;
    let client = server.client().await;
    for queue in ["kept", "drained", "held"] {
        client.create_queue(queue, QueueSettings::default()).await.unwrap();
    }
    for body in ["by a call", "by a stream"] {
        client.publish("held", Message::new(body)).await.unwrap();
    }
    let hour = Some(Duration::from_secs(3600));
    let held = client.receive("held", 1, Duration::ZERO, hour).await.unwrap().remove(0);
    let mut stream = client.subscribe("held").start().await.unwrap();
    let streamed = within("the other one", stream.next()).await.unwrap().unwrap();
    let before: Vec<_> = (0..200).map(|n| format!("before-{n}-{}", "y".repeat(9000))).collect();
    client.publish_all("kept", before.iter().map(|body| Message::new(body.clone())).collect()).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let loads = [load(client.clone(), Arc::clone(&stop)), load(server.client().await, Arc::clone(&stop))];

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup.bbq");
    let data = directory.path().join("restored");
    let file_text = file.to_str().unwrap();
    let data_text = data.to_str().unwrap();
    let summary = server.run(&["backup", file_text, "--json"]).await.json().remove(0);
    stop.store(true, Ordering::Relaxed);
    let mut confirmed = HashSet::new();
    let mut acked = HashSet::new();
    for load in loads {
        let (more_confirmed, more_acked) = within("the load", load).await.unwrap();
        confirmed.extend(more_confirmed);
        acked.extend(more_acked);
    }
    assert_eq!(summary["bytes"].as_u64().unwrap(), fs::metadata(&file).unwrap().len());
    assert_eq!(mode(&file), 0o600, "a backup contains every message, so it must be private");
    let again = server.run(&["backup", file_text]).await.error_line();
    assert!(again.contains("already exists"), "{again}");

    let restored = Cli::new(&["restore", file_text, "--data-dir", data_text, "--json"]).run().await.json();
    assert_eq!(
        (&restored[0]["applied_index"], &restored[0]["rows"]),
        (&summary["applied_index"], &summary["rows"])
    );
    let error = Cli::new(&["restore", file_text, "--data-dir", data_text]).run().await.error_line();
    assert!(error.contains("not empty"), "{error}");
    let mut second = Setup::at(&data).args(&["--set", "broker.session_grace_ms=0"]).start().await;
    let client = second.client().await;
    let kept = bodies(&client, "kept").await;
    assert_eq!(kept[..200], before);
    let kept: HashSet<_> = kept.into_iter().collect();
    let drained: HashSet<_> = bodies(&client, "drained").await.into_iter().collect();
    let known = |body: &String| confirmed.contains(body) || before.contains(body);
    assert!(kept.iter().chain(&drained).all(known), "something was never published");
    assert!(drained.iter().all(|body| body.starts_with("drained")), "a message is in another queue");

    // With no session grace period, the stream's lease has ended. The lease from Receive is still valid.
    second.until_counts("held", 1, 1).await;
    assert_eq!(client.ack("held", &[held.receipt()]).await.unwrap(), []);
    let stale = client.ack("held", &[streamed.receipt()]).await.unwrap();
    assert_eq!(stale, [], "the message was not redelivered, so the ack still counts");
    client.publish("kept", Message::new("more")).await.unwrap();
    assert!(second.stop().await.success());
    drop(stream);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_needs_the_admin_permission() {
    let server = Server::start().await;
    let admin = server.client().await;
    let grants = vec![proto::Grant { permission: Permission::Manage.into(), queue_pattern: String::new() }];
    let (_, secret) = admin.create_token("t", grants, None).await.unwrap();
    let profile = server.profile_of(Some(&secret), bbq_client::Transport::Http3);
    let client = within("connecting", Client::connect(profile)).await.unwrap();
    let outcome = async { client.backup().await?.next().await }.await;
    assert!(matches!(outcome, Err(Error::PermissionDenied(_))), "{outcome:?}");
}

/// Concurrent backups would pin dead chunks for as long as the slower one takes.
#[tokio::test(flavor = "multi_thread")]
async fn only_one_backup_runs_at_a_time() {
    let server = Server::start().await;
    let client = server.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    for _ in 0..40 {
        client.publish("q", Message::new(vec![7; 1 << 20])).await.unwrap();
    }
    let mut first = client.backup().await.unwrap();
    within("a chunk", first.next()).await.unwrap().unwrap();
    let second = async { client.backup().await?.next().await }.await.unwrap_err();
    assert_eq!(second.reason(), Some("BACKUP_RUNNING"), "{second:?}");
    drop(first);
    eventually("the first backup has ended", async || {
        async { client.backup().await?.next().await }.await.ok().map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_backup_leaves_no_file() {
    let mut server = Server::start().await;
    let client = server.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("b");
    let missing = server.run(&["backup", directory.path().join("no/b").to_str().unwrap()]).await.error_line();
    assert!(missing.contains("cannot create"), "{missing}");
    let piped = server.cli(&["backup", "-"]).current_dir(directory.path()).run().await.error_line();
    assert!(piped.contains("name a file"), "{piped}");
    server.kill().await;
    let mut backup = server.cli(&["backup", file.to_str().unwrap()]).spawn();
    backup.signal(Signal::TERM);
    assert_ne!(backup.wait().await.code(), Some(0));
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_backup_file_is_rejected_with_the_offset() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    // Another file with a similar name must not pass on its permissions.
    fs::write(path("good.partial"), "").unwrap();
    fs::set_permissions(path("good.partial"), fs::Permissions::from_mode(0o644)).unwrap();
    server.run(&["backup", &path("good")]).await.ok();
    assert_eq!(mode(Path::new(&path("good"))), 0o600);
    let good = fs::read(path("good")).unwrap();
    fs::write(path("cut"), &good[..good.len() - 37]).unwrap();
    fs::write(path("other"), "something else").unwrap();
    let restore = async |file: &str| {
        Cli::new(&["restore", &path(file), "--data-dir", &path("data")]).run().await.error_line()
    };
    let truncated = restore("cut").await;
    assert!(truncated.contains("damaged at byte") && truncated.contains("without a trailer"), "{truncated}");
    assert!(restore("other").await.contains("is not a bbq backup"));
    fs::create_dir(path("folder")).unwrap();
    assert!(restore("folder").await.contains("is a directory or a pipe"));
    let missing = restore("missing").await;
    assert!(missing.contains("missing"), "{missing}");
    assert_eq!(missing.matches("No such file").count(), 1, "the cause is repeated: {missing}");
    assert!(!directory.path().join("data").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_server_starts_in_place_of_an_interrupted_restore() {
    for temporary in [".data.restoring", "data/.restoring"] {
        let setup = Setup::new();
        fs::create_dir_all(setup.data().with_file_name(temporary)).unwrap();
        let output = setup.run().await;
        assert_eq!(output.code, Some(1), "{}", output.stderr);
        assert!(
            output.stderr.contains("repeat it") && output.stderr.contains(temporary),
            "{}",
            output.stderr
        );
    }
}

/// Backs up a schedule of each policy, lets several of their times pass, and restores with `flags`.
async fn assert_restored_schedules_miss_times(server: &Server, flags: &[&str]) {
    let policies = [("shop/once", "fire-once", 1), ("shop/skip", "skip", 0)];
    for (name, policy, _) in policies {
        server.run(&["queue", "create", name]).await.ok();
        let create = ["schedule", "create", name, "--cron", "* * * * * *", "--queue", name];
        server.cli(&create).args(&["--missed", policy, "--missed-after", "1s"]).run().await.ok();
    }
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup.bbq");
    let data = directory.path().join("restored");
    let file_text = file.to_str().unwrap();
    let data_text = data.to_str().unwrap();
    server.run(&["backup", file_text]).await.ok();
    #[expect(clippy::disallowed_methods, reason = "schedules follow the wall clock")]
    let now = || Timestamp::from(SystemTime::now()).seconds;
    // At least two times lie between the backup and `cutoff`. All will be later than `missed_after`.
    let cutoff = now() + 2;
    eventually("missed times", async || (now() >= cutoff + 2).then_some(())).await;
    Cli::new(&["restore", file_text, "--data-dir", data_text]).args(flags).run().await.ok();

    let restored = Setup::at(&data).start().await;
    let client = restored.client().await;
    let seconds = |time: &Value| time.as_str().unwrap().parse::<Timestamp>().unwrap().seconds;
    let scheduled_at = |message: &Value| seconds(&message["attributes"]["bbq-scheduled-at"]);
    for (name, _, expected) in policies {
        let messages = eventually("the schedule fires again", async || {
            let peeked = restored.run(&["peek", name, "--count", "1000", "--json"]).await.json();
            peeked.iter().any(|it| scheduled_at(it) > cutoff).then_some(peeked)
        })
        .await;
        let late =
            messages.iter().filter(|it| scheduled_at(it) <= cutoff && seconds(&it["published_at"]) > cutoff);
        assert_eq!(late.count(), expected, "{messages:?}");
        assert!(client.get_schedule(name).await.unwrap().skipped > 0, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_schedules_treat_the_times_since_the_backup_as_missed() {
    assert_restored_schedules_miss_times(&Server::start().await, &[]).await;
}

/// Step 3 of "Moving a namespace" in `docs/operations/scaling.md`.
#[tokio::test(flavor = "multi_thread")]
async fn schedules_move_to_a_new_cluster_with_their_namespace() {
    let server = Setup::new().admitting().start().await;
    // The first peer turns the server into a cluster.
    let _follower = Setup::new().joining(&server).start().await;
    assert_restored_schedules_miss_times(&server, &["--force-new-cluster", "--keep-tokens"]).await;
}
