//! Backups whose rows were changed and whose checksums match: `bbq restore` refuses them, or the server works.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use bbq_client::proto::{QueueSettings, ScheduleSpec};
use bbq_harness::{Cli, Server, Setup};
use bbq_store::fuzzing::{alter_backup, alter_backup_state};
use bbq_types::{EngineRecord, LogId};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

/// A backup with a token, a schedule, and a queue `q` with ready, delayed and leased messages.
async fn sample_backup() -> Vec<u8> {
    let server = Server::start().await;
    let client = server.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    client.create_schedule("yearly", ScheduleSpec::new("0 0 29 2 *", "q")).await.unwrap();
    for body in ["leased", "ready"] {
        client.publish("q", body).await.unwrap();
    }
    server.run(&["publish", "q", "delayed", "--delay", "1h"]).await.ok();
    let _leased = client.receive("q", 1, Duration::ZERO, Some(Duration::from_secs(3600))).await.unwrap();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup");
    server.run(&["backup", file.to_str().unwrap()]).await.ok();
    fs::read(file).unwrap()
}

/// A data directory that `bbq restore` has made.
#[derive(Debug)]
struct Restored {
    data: PathBuf,
    _parent: TempDir,
}

/// Restores `backup`. A refusal must be one error, and leave nothing behind.
async fn restore(backup: &[u8], flags: &[&str]) -> Result<Restored, String> {
    let parent = tempfile::tempdir().unwrap();
    fs::write(parent.path().join("backup"), backup).unwrap();
    let command = Cli::new(&["restore", "backup", "--data-dir", "data", "--keep-tokens"]).args(flags);
    let output = command.current_dir(parent.path()).run().await;
    if output.code == Some(0) {
        return Ok(Restored { data: parent.path().join("data"), _parent: parent });
    }
    assert_only_the_backup_is_left(&parent);
    Err(output.error_line())
}

fn assert_only_the_backup_is_left(parent: &TempDir) {
    let names: Vec<_> =
        fs::read_dir(parent.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["backup"]);
}

async fn assert_serves(restored: &Restored) {
    assert!(!restored.data.join("scratch").exists(), "the trial's copy is left");
    let mut server = Setup::at(&restored.data).start().await;
    let client = server.client().await;
    // The alteration may have renamed or paused this queue, but reading it must not end the server.
    _ = client.receive("q", 10, Duration::ZERO, None).await;
    client.create_queue("new", QueueSettings::default()).await.unwrap();
    client.publish("new", "hello").await.unwrap();
    client.receive("new", 1, Duration::ZERO, None).await.unwrap().remove(0).ack().await.unwrap();
    assert!(server.stop().await.success());
}

/// Flips a bit, zeroes a byte, or replaces a byte with the largest varint of 32 or 64 bits.
fn alter_value(value: &mut Vec<u8>, rng: &mut StdRng) {
    let at = rng.random_range(0..value.len());
    let replacement = match rng.random_range(0..4_u8) {
        0 => vec![value[at] ^ (1 << rng.random_range(0..8_u8))],
        1 => vec![0],
        2 => vec![0xff, 0xff, 0xff, 0xff, 0x0f],
        _ => vec![0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
    };
    value.splice(at..=at, replacement);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_altered_backup_is_refused_or_serves() {
    let backup = sample_backup().await;
    let mut rows = Vec::new();
    let unchanged = alter_backup(&backup, |tree, key, value| {
        if !value.is_empty() {
            rows.push((tree.to_owned(), key.to_vec()));
        }
    });
    assert_serves(&restore(&unchanged.unwrap(), &[]).await.unwrap()).await;

    for (seed, (chosen_tree, chosen_key)) in (0..40).zip(rows.iter().cycle()) {
        println!("seed {seed}: tree {chosen_tree}, key {chosen_key:?}");
        let altered = alter_backup(&backup, |tree, key, value| {
            if tree == chosen_tree.as_str() && key == chosen_key.as_slice() {
                alter_value(value, &mut StdRng::seed_from_u64(seed));
            }
        });
        if let Ok(restored) = restore(&altered.unwrap(), &[]).await {
            assert_serves(&restored).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_with_impossible_counters_is_refused() {
    type Alteration = fn(&mut LogId, &mut EngineRecord);
    let cases: [(&str, Alteration); 7] = [
        ("cannot start", |applied, _| applied.index = u64::MAX),
        ("its term", |applied, _| applied.term = u64::MAX - 1),
        ("its epoch", |_, engine| engine.epoch.0 = u32::MAX),
        ("its next page id", |_, engine| engine.next_page.0 = u64::MAX),
        ("its time", |_, engine| engine.now.0 = u64::MAX / 2),
        ("its clock offset", |_, engine| engine.clock_offset.0 = i64::MIN),
        ("leased in the future", |_, engine| engine.now.0 = 1),
    ];
    let backup = sample_backup().await;
    for (expected, alter) in cases {
        let error = restore(&alter_backup_state(&backup, alter).unwrap(), &[]).await.unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_needs_more_memory_is_refused_with_the_amount() {
    let large = alter_backup(&sample_backup().await, |tree, key, value| {
        if tree == "meta" && key == b"memory" {
            // The size of the state, and the budget of the server that wrote it.
            *value = [1_u64 << 30, 1 << 30].map(u64::to_be_bytes).concat();
        }
    });
    let large = large.unwrap();
    let error = restore(&large, &["--memory", "256MiB"]).await.unwrap_err();
    assert!(error.contains("--memory 1024MiB"), "{error}");
    assert!(error.contains("--skip-trial-start"), "{error}");
    let config = tempfile::NamedTempFile::new().unwrap();
    fs::write(config.path(), "memory = '300MiB'").unwrap();
    let error = restore(&large, &["--config", config.path().to_str().unwrap()]).await.unwrap_err();
    assert!(error.contains("into 300 MiB"), "{error}");
    restore(&large, &["--memory", "1024MiB"]).await.unwrap();
    restore(&large, &["--memory", "256MiB", "--skip-trial-start"]).await.unwrap();
}
