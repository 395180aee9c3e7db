//! A disk without room: publishers are told, everybody else goes on, and it is over when there is room again. If somebody else takes the
//! last of it, the server ends and says why, and what was confirmed comes back.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bbq_client::{Client, Error, Message, Transport, proto};
use tempfile::TempDir;

use crate::support::{Server, Setup, eventually, within};

/// Small files and a small reserve, so that the server fits on a small disk.
const SMALL: [&str; 8] = [
    "--set",
    "store.segment_bytes=1048576",
    "--set",
    "store.sled_segment_bytes=4194304",
    "--set",
    "store.reserve_bytes=16777216",
    "--set",
    "store.checkpoint_journal_bytes=2097152",
];
/// No checkpoints, so that the journal fills the disk.
const NO_CHECKPOINTS: [&str; 4] =
    ["--set", "store.checkpoint_interval_ms=3600000", "--set", "store.checkpoint_journal_bytes=1073741824"];

/// How much room there is.
const ROOM_MIB: u64 = 96;
/// How large a file may be where that is limited.
const FILE_MIB: u64 = 12;

/// A file system of its own, with little room.
struct Small(TempDir);

impl Small {
    /// Nothing without the right to mount; then the broker's own tests, where the disk lies about its room, have to do.
    fn new() -> Option<Self> {
        let directory = tempfile::Builder::new().prefix("bbq-small-").tempdir().unwrap();
        let size = format!("size={ROOM_MIB}m,mode=700");
        let mount =
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(directory.path()).output();
        mount.is_ok_and(|output| output.status.success()).then_some(Self(directory))
    }

    fn data(&self) -> PathBuf {
        self.0.path().join("data")
    }

    fn setup(&self) -> Setup {
        Setup::at(&self.data()).args(&SMALL)
    }

    /// Somebody else takes all that is left.
    fn fill(&self) {
        let mut file = File::options().create(true).append(true).open(self.ballast()).unwrap();
        let some = vec![b'x'; 1 << 16];
        while file.write(&some).is_ok() {}
    }

    /// And gives it back.
    fn free(&self) {
        std::fs::remove_file(self.ballast()).unwrap();
    }

    fn ballast(&self) -> PathBuf {
        self.0.path().join("ballast")
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        // Lazily: a failing test may leave a server that has not quite ended.
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).output();
    }
}

/// Message `number`, of a size that fills the disk soon, and that nothing can compress.
fn message(number: u64) -> Message {
    let mut body = format!("{number}.").into_bytes();
    body.extend((0..100_000_u64).map(|at| ((at * 2_654_435_761 + number) >> 13).to_le_bytes()[0]));
    Message::new(body)
}

/// Publishes one message after the other until that fails; says how many were confirmed, and the failure.
async fn publish_until_refused(client: &Client, from: u64) -> (u64, Error) {
    for number in from..from + 10_000 {
        if let Err(error) = client.publish("q", message(number)).await {
            return (number - from, error);
        }
    }
    panic!("the disk is not as small as it should be");
}

/// Takes so many messages and acks them; their first is `from`.
async fn take(client: &Client, from: u64, count: u64) {
    let mut seen = from;
    while seen < from + count {
        let mut taken = client.receive("q", 1, Duration::from_secs(10), None).await.unwrap();
        let Some(delivery) = taken.pop() else { panic!("{seen} were there, and no more") };
        assert!(delivery.body().starts_with(format!("{seen}.").as_bytes()), "message {seen} is another");
        seen += 1;
        delivery.ack().await.unwrap();
    }
}

fn is_low(error: &Error) -> bool {
    error.reason() == Some("DISK_LOW")
}

async fn start(setup: Setup) -> (Server, Client) {
    let server = setup.start().await;
    // TCP says at once when nobody is there any more.
    let client = server.client_over(Transport::Http2).await;
    (server, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_fills_up_refuses_publishes_until_there_is_room() {
    let Some(small) = Small::new() else { return };
    let (server, client) = start(small.setup()).await;
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    let mut next = 0;
    for round in 0..3 {
        let (confirmed, error) = within("a full disk", publish_until_refused(&client, next)).await;
        assert!(is_low(&error), "round {round}: {error:?}\n{}", server.log());
        assert!(error.to_string().contains("store.reserve_bytes"), "{error}");
        assert!(confirmed > 50, "round {round}: only {confirmed} were confirmed: {error}");
        // All but the last go to their consumer, and the last is purged.
        within("what is there", take(&client, next, confirmed - 1)).await;
        assert_eq!(client.purge_queue("q").await.unwrap(), 1);
        next += confirmed;
        eventually("there is room again", async || {
            let done = client.publish("q", message(next)).await;
            assert!(done.is_ok() || done.as_ref().is_err_and(is_low), "{done:?}\n{}", server.log());
            done.ok()
        })
        .await;
        next += 1;
        take(&client, next - 1, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_somebody_else_filled_can_be_started_on_and_emptied() {
    let Some(small) = Small::new() else { return };
    let (mut server, client) = start(small.setup()).await;
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    for number in 0..100 {
        client.publish("q", message(number)).await.unwrap();
    }
    server.kill().await;
    small.fill();

    let (server, client) = start(small.setup()).await;
    let refused = client.publish("q", message(100)).await.unwrap_err();
    assert!(is_low(&refused), "{refused:?}");
    let (_, metrics) = server.get("/metrics").await;
    assert!(metrics.contains("bbq_publishes_refused 1"), "{metrics}");
    within("what is there", take(&client, 0, 60)).await;
    assert_eq!(client.purge_queue("q").await.unwrap(), 40);
    small.free();
    eventually("there is room again", async || client.publish("q", message(100)).await.ok()).await;
    assert!(!server.log().contains("ERROR"), "{}", server.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_finds_no_room_at_all_says_that_the_disk_is_full() {
    let Some(small) = Small::new() else { return };
    let (mut server, client) = start(small.setup()).await;
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    for number in 0..100 {
        client.publish("q", message(number)).await.unwrap();
    }
    server.kill().await;
    std::fs::remove_file(small.data().join("spare")).unwrap();
    small.fill();

    let ended = small.setup().run().await;
    assert_eq!(ended.code, Some(1), "{}", ended.stderr);
    assert!(ended.stderr.contains("The disk is full; nothing is damaged"), "{}", ended.stderr);
    assert!(!ended.stderr.contains("Restore a backup"), "{}", ended.stderr);
    small.free();
    let (_server, client) = start(small.setup()).await;
    within("what is there", take(&client, 0, 100)).await;
}

/// A directory where no file may be larger than `FILE_MIB`: writes fail there that nobody saw coming.
fn limited(data: &Path, checkpoints: &[&str]) -> Setup {
    // In units of 512 bytes; the signal that would kill at the limit is ignored, so that the write fails.
    let limit = format!("trap '' XFSZ; ulimit -f {}; exec \"$@\"", FILE_MIB << 11);
    let small = ["--set", "store.reserve_bytes=1048576"];
    Setup::at(data).args(&SMALL).args(&small).args(checkpoints).wrapper(&["sh", "-c", &limit, "sh"])
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap();
    assert!(copied.success());
}

/// Writes until that fails, and looks what is there.
async fn a_write_that_fails_ends_the_server_and_loses_nothing(checkpoints: &[&str], culprit: &str) {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let (mut server, client) = start(limited(&data, checkpoints)).await;
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    let mut confirmed = 0;
    let error = loop {
        // What one call brings is one journal entry, in one file.
        let done = if confirmed == 100 {
            let large = (0..=FILE_MIB).map(|_| Message::new(vec![b'.'; 1 << 20])).collect();
            client.publish_all("q", large).await.map(drop)
        } else {
            client.publish("q", message(confirmed)).await.map(drop)
        };
        match done {
            Ok(()) => confirmed += 1,
            Err(error) => break error,
        }
    };
    assert!(confirmed > 20, "only {confirmed} were confirmed: {error}");
    // The client tries again until its deadline, and finds nobody.
    let gone = matches!(&error, Error::Unavailable(_) | Error::Connect { .. } | Error::DeadlineExceeded(_));
    assert!(gone, "{error:?}");

    assert_eq!(server.process.ended().await.code(), Some(1));
    let log = server.log();
    let why = log.lines().last().unwrap();
    assert!(why.starts_with("error: "), "{log}");
    assert!(why.contains("File too large") && why.contains(culprit), "{why}");
    assert!(!log.contains("panicked"), "{log}");

    // The directory moves to a disk that takes larger files.
    let large = tempfile::tempdir().unwrap();
    copy(&data, large.path());
    let (_server, client) = start(Setup::at(&large.path().join("data")).args(&SMALL)).await;
    let stats = client.get_queue("q").await.unwrap().stats.unwrap();
    // What was refused may have reached the disk; what was confirmed must have.
    assert!(stats.ready >= confirmed, "{confirmed} were confirmed: {stats:?}");
    take(&client, 0, confirmed).await;
    client.publish("q", "there is room again").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_journal_that_can_not_be_written_loses_nothing_that_was_confirmed() {
    a_write_that_fails_ends_the_server_and_loses_nothing(&NO_CHECKPOINTS, "journal").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_that_can_not_be_written_loses_nothing_that_was_confirmed() {
    a_write_that_fails_ends_the_server_and_loses_nothing(&[], "data").await;
}
