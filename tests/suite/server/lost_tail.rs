//! A single server notices that its journal has lost confirmed entries, as in a copy that was interrupted.

use std::path::Path;

use bbq_client::proto::QueueSettings;
use bbq_harness::cluster::files;
use bbq_harness::{Cli, Server, Setup};

/// A killed server whose three messages are only in its journal, each in an entry of its own.
async fn killed_server() -> Server {
    let mut server = Server::start_with(&["--set", "store.checkpoint_interval_ms=3600000"]).await;
    let client = server.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    for body in ["a", "b", "c"] {
        client.publish("q", body).await.unwrap();
    }
    server.kill().await;
    server
}

fn cut_last_record(data: &Path) {
    let (segment, records) = files::last_records(data);
    files::cut(&segment, records.last().unwrap().start);
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_the_check_nor_a_start_accepts_a_journal_without_its_end() {
    let server = killed_server().await;
    let damages: [fn(&Path); 4] = [
        cut_last_record,
        files::flip_last_record,
        |data| files::remove(&files::last_records(data).0),
        // A copy in the order of the names ends before the mark too.
        |data| {
            cut_last_record(data);
            files::remove(&data.join("journal/mark"));
        },
    ];
    for damage in damages {
        let directory = tempfile::tempdir().unwrap();
        let copy = directory.path().join("copy");
        files::copy(&server.data(), &copy);
        damage(&copy);
        let check = Cli::new(&["check", copy.to_str().unwrap()]).run().await;
        assert_eq!(check.code, Some(1), "{}", check.stdout);
        assert!(check.stdout.contains("lost its last entries"), "{}", check.stdout);
        let start = Setup::at(&copy).run().await;
        assert_eq!(start.code, Some(1), "{}", start.stderr);
        assert!(start.stderr.contains("bbq salvage"), "{}", start.stderr);
    }
}

/// Salvages and restores `data`, which must leave `ready` messages. Returns what the salvage has printed.
async fn salvage(data: &Path, ready: u64) -> String {
    let directory = tempfile::tempdir().unwrap();
    let [backup, restored] = ["backup", "restored"].map(|name| directory.path().join(name));
    let [data, backup, target] = [data, &backup, &restored].map(|path| path.display().to_string());
    let printed = Cli::new(&["salvage", &data, &backup]).run().await.ok();
    Cli::new(&["restore", &backup, "--data-dir", &target]).run().await.ok();
    Setup::at(&restored).start().await.until_counts("q", ready, 0).await;
    printed
}

#[tokio::test(flavor = "multi_thread")]
async fn a_salvage_keeps_the_entries_before_the_cut_and_counts_the_others() {
    let server = killed_server().await;
    cut_last_record(&server.data());
    let printed = salvage(&server.data(), 2).await;
    assert!(printed.contains("left out: 1. The journal has lost its end"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_salvage_keeps_the_checkpoint_if_the_whole_journal_is_gone() {
    let mut server = killed_server().await.restart().await;
    assert!(server.stop().await.success());
    for file in std::fs::read_dir(server.data().join("journal")).unwrap() {
        files::remove(&file.unwrap().path());
    }
    let printed = salvage(&server.data(), 3).await;
    assert!(printed.contains("an unknown number of further entries may be lost"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_a_crash_has_torn_is_no_damage() {
    let server = killed_server().await;
    files::tear_next_record(&server.data());
    server.restart().await.until_counts("q", 3, 0).await;
}
