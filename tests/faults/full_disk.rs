//! A full disk: publishes are rejected until space is freed, while consumers continue. If a write fails
//! anyway, the server exits with the reason and loses nothing that was confirmed.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bbq_client::{Client, Error, Message, Transport, proto};
use bbq_harness::cluster::Cluster;
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::{Server, Setup, eventually, scaled, within};
use tempfile::TempDir;

/// Small files and a small reserve, so that the server fits on a small disk.
const SMALL: [&str; 8] = [
    "--set",
    "store.segment_bytes=1048576",
    "--set",
    "memory=256MiB",
    "--set",
    "store.reserve_bytes=16777216",
    "--set",
    "store.checkpoint_journal_bytes=2097152",
];
/// No checkpoints, so that the journal fills the disk.
const NO_CHECKPOINTS: [&str; 4] =
    ["--set", "store.checkpoint_interval_ms=3600000", "--set", "store.checkpoint_journal_bytes=1073741824"];
/// Free space is measured once per checkpoint interval.
const FREQUENT_CHECKPOINTS: &str = "store.checkpoint_interval_ms=100";

/// The size of the test file system.
const DISK_MIB: u64 = 96;
/// The file size limit in the tests that set one.
const FILE_MIB: u64 = 12;

/// A small tmpfs.
struct SmallDisk(TempDir);

impl SmallDisk {
    fn new() -> Self {
        let directory = tempfile::Builder::new().prefix("bbq-small-").tempdir().unwrap();
        let size = format!("size={DISK_MIB}m,mode=700");
        let mount =
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(directory.path()).output();
        let is_mounted = mount.as_ref().is_ok_and(|output| output.status.success());
        assert!(is_mounted, "cannot mount a tmpfs; run as root: {mount:?}");
        Self(directory)
    }

    fn data(&self) -> PathBuf {
        self.0.path().join("data")
    }

    fn setup(&self) -> Setup {
        Setup::at(&self.data()).args(&SMALL)
    }

    /// For [`start_cluster`].
    fn node_setup(&self) -> Setup {
        Setup::at(&self.data()).operations_listen(non_ephemeral_address())
    }

    /// Uses up the remaining space, as another process might.
    fn fill(&self) {
        let mut file = File::options().create(true).append(true).open(self.ballast()).unwrap();
        let block = vec![b'x'; 1 << 16];
        while file.write(&block).is_ok() {}
    }

    /// Leaves 4 MiB free: less than the reserve, but enough for writes to succeed.
    fn nearly_fill(&self) {
        const BYTES_LEFT: u64 = 4 << 20;
        let status = rustix::fs::statvfs(self.0.path()).unwrap();
        let ballast = vec![b'x'; usize::try_from(status.f_bavail * status.f_frsize - BYTES_LEFT).unwrap()];
        std::fs::write(self.ballast(), ballast).unwrap();
    }

    /// Undoes [`Self::fill`] and [`Self::nearly_fill`].
    fn free(&self) {
        std::fs::remove_file(self.ballast()).unwrap();
    }

    fn ballast(&self) -> PathBuf {
        self.0.path().join("ballast")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because a failing test may leave a server that is still exiting.
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).output();
    }
}

/// A large, incompressible message that starts with `number`.
fn message(number: u64) -> Message {
    let mut body = format!("{number}.").into_bytes();
    body.extend((0..100_000_u64).map(|at| ((at * 2_654_435_761 + number) >> 13).to_le_bytes()[0]));
    Message::new(body)
}

/// Publishes until a call fails. Returns the number of confirmed messages and the error.
async fn publish_until_error(client: &Client, from: u64) -> (u64, Error) {
    for number in from..from + 10_000 {
        if let Err(error) = client.publish("q", message(number)).await {
            return (number - from, error);
        }
    }
    panic!("the disk never filled up");
}

/// Receives and acks `count` messages, which must be numbered from `from`.
async fn consume(client: &Client, from: u64, count: u64) {
    let mut seen = from;
    while seen < from + count {
        let mut taken = client.receive("q", 1, Duration::from_secs(10), None).await.unwrap();
        let Some(delivery) = taken.pop() else { panic!("message {seen} is missing") };
        assert!(delivery.body().starts_with(format!("{seen}.").as_bytes()), "expected message {seen}");
        seen += 1;
        delivery.ack().await.unwrap();
    }
}

fn is_disk_low(error: &Error) -> bool {
    error.reason() == Some("DISK_LOW")
}

async fn start(setup: Setup) -> (Server, Client) {
    let server = setup.start().await;
    // Over TCP, a dead server is noticed immediately.
    let client = server.client_over(Transport::Http2).await;
    (server, client)
}

async fn start_cluster(setups: [Setup; 3]) -> Cluster {
    let settings: Vec<_> = SMALL.into_iter().filter(|&word| word != "--set").collect();
    Cluster::start_from(setups.into(), &[&settings[..], &[FREQUENT_CHECKPOINTS]].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn results_that_exceed_the_disk_fail_no_ack() {
    const JOBS: usize = 4_000;
    let small = SmallDisk::new();
    let (_server, client) = start(small.setup()).await;
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    let jobs = (0..JOBS).map(|number| Message::new("").id(number.to_string())).collect();
    client.publish_all("q", jobs).await.unwrap();
    let mut acked = 0;
    while acked < JOBS {
        let taken = client.receive("q", 50, Duration::from_secs(10), None).await.unwrap();
        assert!(!taken.is_empty(), "only {acked} jobs were delivered");
        acked += taken.len();
        let acks = taken.into_iter().map(|delivery| {
            let mut result = vec![0_u8; 16_000];
            rand::fill(&mut result[..]);
            delivery.set_result(result);
            delivery.ack()
        });
        futures_util::future::try_join_all(acks).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_rejects_publishes_until_space_is_freed() {
    let small = SmallDisk::new();
    let (server, client) = start(small.setup()).await;
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    let mut next = 0;
    for round in 0..scaled(1, 3) {
        let (confirmed, error) = within("a full disk", publish_until_error(&client, next)).await;
        assert!(is_disk_low(&error), "round {round}: {error:?}\n{}", server.log());
        assert!(error.to_string().contains("store.reserve_bytes"), "{error}");
        assert!(confirmed > 50, "round {round}: only {confirmed} were confirmed: {error}");
        // Consume all but the last message, and purge that one.
        within("consuming", consume(&client, next, confirmed - 1)).await;
        assert_eq!(client.purge_queue("q").await.unwrap(), 1);
        next += confirmed;
        eventually("publishes succeed again", async || {
            let result = client.publish("q", message(next)).await;
            assert!(
                result.is_ok() || result.as_ref().is_err_and(is_disk_low),
                "{result:?}\n{}",
                server.log()
            );
            result.ok()
        })
        .await;
        next += 1;
        consume(&client, next - 1, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_namespaces_backlog_leaves_room_for_the_others() {
    let small = SmallDisk::new();
    let (mut server, admin) = start(small.setup()).await;
    admin.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    admin.create_queue("other/q", proto::QueueSettings::default()).await.unwrap();
    let secret = server.run(&["token", "create", "hog", "--grant", "publish"]).await.ok();
    let hog = Client::connect_lazily(&server.profile_of(Some(secret.trim()), Transport::Http2)).unwrap();
    let (confirmed, error) = within("the share", publish_until_error(&hog, 0)).await;
    assert!(is_disk_low(&error) && error.to_string().contains("its share of the disk"), "{error}");
    drop(hog);

    server.kill().await;
    let (server, admin) = start(small.setup()).await;
    let held = eventually("a metric", async || server.metric("bbq_namespace_disk_bytes").await).await;
    assert!(held > 5e6, "{held} bytes for {confirmed} messages");
    let hog = Client::connect_lazily(&server.profile_of(Some(secret.trim()), Transport::Http2)).unwrap();
    for number in 0..20 {
        assert!(is_disk_low(&within("the share", publish_until_error(&hog, 0)).await.1));
        // A running checkpoint may use the last free space for a moment.
        eventually("another namespace publishes", async || {
            admin.publish("other/q", message(number)).await.ok()
        })
        .await;
    }
    admin.purge_queue("q").await.unwrap();
    eventually("the namespace publishes again", async || hog.publish("q", message(0)).await.ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_starts_and_can_be_drained_on_a_disk_that_another_process_filled() {
    let small = SmallDisk::new();
    let (mut server, client) = start(small.setup()).await;
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    for number in 0..100 {
        client.publish("q", message(number)).await.unwrap();
    }
    server.kill().await;
    small.fill();

    let (server, client) = start(small.setup()).await;
    let error = client.publish("q", message(100)).await.unwrap_err();
    assert!(is_disk_low(&error), "{error:?}");
    let (_, metrics) = server.get("/metrics").await;
    assert!(metrics.contains("bbq_publishes_refused 1"), "{metrics}");
    within("consuming", consume(&client, 0, 60)).await;
    assert_eq!(client.purge_queue("q").await.unwrap(), 40);
    small.free();
    eventually("publishes succeed again", async || client.publish("q", message(100)).await.ok()).await;
    assert!(!server.log().contains("ERROR"), "{}", server.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_its_spare_file_reports_a_full_disk() {
    let small = SmallDisk::new();
    let (mut server, client) = start(small.setup()).await;
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    for number in 0..100 {
        client.publish("q", message(number)).await.unwrap();
    }
    server.kill().await;
    std::fs::remove_file(small.data().join("spare")).unwrap();
    small.fill();

    let output = small.setup().run().await;
    assert_eq!(output.code, Some(1), "{}", output.stderr);
    assert!(output.stderr.contains("The disk is full; nothing is damaged"), "{}", output.stderr);
    assert!(!output.stderr.contains("restore a backup"), "{}", output.stderr);
    small.free();
    let (_server, client) = start(small.setup()).await;
    within("consuming", consume(&client, 0, 100)).await;
}

/// Limits files to `FILE_MIB`, which makes writes fail without warning from the disk monitor.
fn limited(data: &Path, checkpoints: &[&str]) -> Setup {
    // `ulimit -f` counts 512-byte blocks. SIGXFSZ is ignored so that the write fails instead of killing the
    // server.
    let limit = format!("trap '' XFSZ; ulimit -f {}; exec \"$@\"", FILE_MIB << 11);
    let small = ["--set", "store.reserve_bytes=1048576"];
    Setup::at(data).args(&SMALL).args(&small).args(checkpoints).wrapper(&["sh", "-c", &limit, "sh"])
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap();
    assert!(copied.success());
}

/// Publishes until a write fails, then checks the error and that no confirmed message is lost.
async fn check_failed_write(checkpoints: &[&str], culprit: &str) {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let (mut server, client) = start(limited(&data, checkpoints)).await;
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    let mut confirmed = 0;
    let error = loop {
        // One call is one journal entry in one file, so this call exceeds the limit.
        let result = if confirmed == 100 {
            let large = (0..=FILE_MIB).map(|_| Message::new(vec![b'.'; 1 << 20])).collect();
            client.publish_all("q", large).await.map(drop)
        } else {
            client.publish("q", message(confirmed)).await.map(drop)
        };
        match result {
            Ok(()) => confirmed += 1,
            Err(error) => break error,
        }
    };
    assert!(confirmed > 20, "only {confirmed} were confirmed: {error}");
    // The client retries until its deadline, but the server is not running.
    let gone = matches!(&error, Error::Unavailable(_) | Error::Connect { .. } | Error::DeadlineExceeded(_));
    assert!(gone, "{error:?}");

    assert_eq!(server.process.wait().await.code(), Some(1));
    let log = server.log();
    let last_line = log.lines().last().unwrap();
    assert!(last_line.starts_with("error: "), "{log}");
    assert!(last_line.contains("File too large") && last_line.contains(culprit), "{last_line}");
    assert!(!log.contains("panicked"), "{log}");

    // Move the directory to where larger files are allowed.
    let large = tempfile::tempdir().unwrap();
    copy(&data, large.path());
    let (_server, client) = start(Setup::at(&large.path().join("data")).args(&SMALL)).await;
    let stats = client.get_queue("q").await.unwrap().stats.unwrap();
    // A failed publish may have reached the disk; a confirmed one must have.
    assert!(stats.ready >= confirmed, "{confirmed} were confirmed: {stats:?}");
    consume(&client, 0, confirmed).await;
    client.publish("q", "there is room again").await.unwrap();
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_journal_write_loses_nothing_confirmed() {
        check_failed_write(&NO_CHECKPOINTS, "journal").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_checkpoint_write_loses_nothing_confirmed() {
        check_failed_write(&[], "data").await;
    }
}

/// Such a follower gets no entries, so it never learns of the purge from the log.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_with_a_nearly_full_disk_recovers_when_the_backlog_is_gone() {
    let disk = SmallDisk::new();
    let mut cluster = start_cluster([Cluster::new_setup(), Cluster::new_setup(), disk.node_setup()]).await;
    let client = cluster.admin();
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    for _ in 0..36 {
        let mut body = vec![0; 1 << 20];
        rand::fill(&mut body[..]);
        client.publish("q", body).await.unwrap();
    }
    cluster.until_caught_up(2).await;
    cluster.stop(2).await;
    disk.nearly_fill();
    cluster.restart(2).await;
    cluster
        .until_status("the disk is low", |status| cluster.find(status, 2).filter(|node| node.disk_low))
        .await;
    // A new leader doesn't even know where the follower's log ends.
    cluster.make_leader(1).await;

    client.purge_queue("q").await.unwrap();
    cluster.until_voter(2).await;
    eventually("the follower is ready", async || cluster.is_ready(2).await.then_some(())).await;
    cluster.kill(1).await;
    eventually("the other two serve", async || client.publish("q", "after").await.ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nearly_full_disk_evicts_no_outcome() {
    let disk = SmallDisk::new();
    let (server, client) = start(disk.setup().args(&["--set", FREQUENT_CHECKPOINTS])).await;
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    for number in 0..5 {
        client.publish("q", Message::new("").id(number.to_string())).await.unwrap();
    }
    disk.nearly_fill();
    let impatient = client.clone().with_deadline(Duration::from_secs(1));
    let is_refused = async || impatient.publish("q", "").await.is_err_and(|error| is_disk_low(&error));
    eventually("publishes are refused", async || is_refused().await.then_some(())).await;
    for number in 0..5 {
        client.cancel_message("q", &number.to_string()).await.unwrap();
        let bytes = Some(f64::from(201 * (number + 1)));
        eventually("a checkpoint", async || {
            (server.metric("bbq_outcome_bytes").await == bytes).then_some(())
        })
        .await;
    }
    assert_eq!(client.get_message("q", "0").await.unwrap().state(), proto::JobState::Cancelled);
}
