//! Power cuts and disk errors under a real server with load. Everything confirmed must stay true.
//!
//! The data directory is on a FUSE file system that loses unsynced data at random.
//! `BBQ_POWERLOSS_ROUNDS` sets the number of power cuts. `BBQ_POWERLOSS_SEED` repeats a run, as far as timing
//! allows.

mod cluster;
pub mod disk;
mod fault;
mod file;
pub mod mount;
pub mod run;
mod sled_sync;

use std::os::unix::fs::FileExt as _;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use bbq_harness::process::has_panicked;
use bbq_harness::workload::Tally;
use bbq_harness::{Setup, env_number, is_acceptance, jobs, scaled};
use disk::Disk;
use fault::{Bug, Call, Fault, FileKind};
use fuser::Errno;
use futures_util::FutureExt as _;
use mount::Mounted;
use run::{ROUNDS_PER_RUN, Run, is_a_finding};

/// Seeds that once exposed a bug in the checker.
const REGRESSION_SEEDS: [u64; 1] = [1031];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmed_results_survive_power_cuts() {
    for seed in REGRESSION_SEEDS.into_iter().filter(|_| is_acceptance()) {
        Run::new(seed, Bug::None).rounds(2).await;
    }
    let total = env_number("BBQ_POWERLOSS_ROUNDS").unwrap_or(scaled(3, ROUNDS_PER_RUN));
    let mut rounds = total;
    let seed = env_number("BBQ_POWERLOSS_SEED");
    let mut seed = seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let mut tally = Tally::default();
    while rounds > 0 {
        let count = rounds.min(ROUNDS_PER_RUN);
        eprintln!("BBQ_POWERLOSS_SEED={seed} BBQ_POWERLOSS_ROUNDS={count}");
        let mut run = Run::new(seed, Bug::None);
        run.rounds(count).await;
        run.jobs.add_to(&mut tally);
        run.rig.add_to(&mut tally);
        rounds -= count;
        seed += 1;
    }
    assert!(tally.count("confirmed") > 0, "there was no load");
    jobs::assert_exercised(&tally, total);
}

/// A planted bug must be caught within this many runs.
const RUNS_MAX: u64 = 20;

/// Asserts that some run fails with `bug`, which shows that the harness can detect a missing fsync.
async fn assert_caught(bug: Bug) {
    for seed in 0..RUNS_MAX {
        let run = async move { Run::new(seed, bug).rounds(3).await };
        let Err(panic) = AssertUnwindSafe(run).catch_unwind().await else { continue };
        let text = panic.downcast_ref::<String>().map_or("", String::as_str);
        let shown: String = text.lines().take(2).collect();
        // A failure for another reason, such as a server reading damaged data under load, proves nothing.
        if is_a_finding(text) {
            eprintln!("{bug:?} was found by run {seed}: {shown}");
            return;
        }
        eprintln!("run {seed} with {bug:?} ended without a finding: {shown}");
    }
    panic!("{RUNS_MAX} runs found nothing wrong with {bug:?}");
}

/// A broken harness, a slow machine or a server panic must not count as catching the planted bug.
#[test]
fn a_harness_failure_is_not_a_finding() {
    let damaged = "error: /a/journal is damaged at byte 0: it begins with entry 171";
    let found = [
        format!("the server does not start: {damaged}"),
        "the server does not start: error: state in /a: no such row".to_owned(),
        "a replay differs: \"entry 5 left a, its replay b\"".to_owned(),
        "a deleted queue reappeared: [Queue { name: \"scratch\" }]".to_owned(),
        "2 violations, the first of them:\nNothingIsLost".to_owned(),
    ];
    assert!(found.iter().all(|text| is_a_finding(text)));
    let failures = [
        "the server does not start: error: could not listen on 127.0.0.1:1",
        "the server does not start: thread 'main' panicked at src/main.rs",
        "called `Result::unwrap()` on an `Err` value: Unavailable",
        damaged,
        "",
    ];
    assert!(!failures.iter().any(|text| is_a_finding(text)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_state_file_sync_is_caught() {
    assert_caught(Bug::StateNotSynced).await;
}

/// Under steady load the journal recycles segments by renaming, and may never create or remove one.
const REUSE: Call = Call::Rename;

/// Asserts that under this fault the server exits with a clear error, loses nothing, and can restart.
async fn assert_fault_stops_server(
    calls: &'static [Call],
    file_kind: FileKind,
    error: Errno,
    expected: &str,
) {
    let mut run = Run::new(u64::from(rand::random::<u32>()), Bug::None);
    for after in scaled(vec![20], vec![0, 20]) {
        run.round_with_fault(Fault { calls, file_kind, after, error }, expected).await;
    }
    run.rounds(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_journal_sync_error_stops_the_server() {
    assert_fault_stops_server(&[Call::Sync], FileKind::Journal, Errno::EIO, "Input/output error").await;
}

const EACH_CALL: [&[Call]; 6] =
    [&[Call::Write], &[Call::Resize], &[Call::Sync], &[Call::Create], &[Call::Rename], &[Call::Remove]];

/// sled syncs when it is closed, and unwraps the result. A compaction closes it too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_failed_fsync_makes_a_stopping_server_panic() {
    for after in 0..100 {
        let directory = tempfile::tempdir().unwrap();
        let mounted = Mounted::new(Disk::default(), directory.path()).unwrap();
        let mut server = Setup::at(&directory.path().join("data")).start().await;
        mounted.disk().faults.push(Fault {
            calls: &[Call::Sync],
            file_kind: FileKind::State,
            after,
            error: Errno::EIO,
        });
        server.stop().await;
        assert!(!has_panicked(&server.log()), "after {after} fsyncs: {}", server.log());
        if mounted.disk().counters.faults == 0 {
            return assert!(after > 0, "shutdown must sync the state files");
        }
    }
    panic!("shutdown takes over 100 fsyncs");
}

/// Tests the harness: after a failed fsync, the page cache returns the lost data until it is dropped.
#[test]
fn the_page_cache_can_hold_data_that_is_not_on_disk() {
    let directory = tempfile::tempdir().unwrap();
    let mounted = Mounted::new(Disk::default(), directory.path()).unwrap();
    let path = directory.path().join("db");
    let file = std::fs::File::create(&path).unwrap();
    file.write_all_at(&[1; 12_288], 0).unwrap();
    file.sync_data().unwrap();
    file.write_all_at(&[2; 8192], 0).unwrap();
    let file_kind = FileKind::State;
    let error = Errno::EIO;
    mounted.disk().faults.push(Fault { calls: &[Call::Sync], file_kind, after: 0, error });
    file.sync_data().unwrap_err();
    mounted.disk().faults.clear();
    drop(file);
    let shown = || std::fs::read(&path).unwrap();
    assert_eq!(shown()[4096..], [[2; 4096], [1; 4096]].concat());
    let file = std::fs::File::open(&path).unwrap();
    file.sync_all().unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    assert_eq!(shown(), [1; 12_288]);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_missing_journal_sync_is_caught() {
        assert_caught(Bug::JournalNotSynced).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn purging_the_journal_too_early_is_caught() {
        assert_caught(Bug::PurgedTooEarly).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_journal_write_error_stops_the_server() {
        assert_fault_stops_server(&[Call::Write], FileKind::Journal, Errno::EIO, "Input/output error").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_full_disk_for_the_journal_stops_the_server() {
        assert_fault_stops_server(&[Call::Resize, REUSE], FileKind::Journal, Errno::ENOSPC, "No space left")
            .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_state_file_write_error_stops_the_server() {
        assert_fault_stops_server(&[Call::Write], FileKind::State, Errno::EIO, "Input/output error").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_state_file_sync_error_stops_the_server() {
        assert_fault_stops_server(&[Call::Sync], FileKind::State, Errno::EIO, "Input/output error").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_full_disk_for_the_state_files_stops_the_server() {
        assert_fault_stops_server(
            &[Call::Write, Call::Resize],
            FileKind::State,
            Errno::ENOSPC,
            "No space left",
        )
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_body_file_sync_error_stops_the_server() {
        assert_fault_stops_server(&[Call::Sync], FileKind::Bodies, Errno::EIO, "Input/output error").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_full_disk_for_body_files_stops_the_server() {
        assert_fault_stops_server(&[Call::Write], FileKind::Bodies, Errno::ENOSPC, "No space left").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_directory_sync_error_stops_the_server() {
        assert_fault_stops_server(&[Call::Sync], FileKind::Directory, Errno::EIO, "Input/output error").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_error_creating_a_segment_stops_the_server() {
        assert_fault_stops_server(&[Call::Create, REUSE], FileKind::Journal, Errno::ENOSPC, "No space left")
            .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_error_removing_a_segment_stops_the_server() {
        assert_fault_stops_server(
            &[Call::Remove, REUSE],
            FileKind::Journal,
            Errno::EIO,
            "Input/output error",
        )
        .await;
    }

    /// The server reports any I/O error during startup, and the next startup finds all data.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_error_during_startup_loses_no_data() {
        let mut run = Run::new(u64::from(rand::random::<u32>()), Bug::None);
        run.round().await;
        let mut triggered = 0;
        for file_kind in
            [FileKind::Journal, FileKind::State, FileKind::Snapshot, FileKind::Directory, FileKind::Other]
        {
            for calls in EACH_CALL {
                let fault = Fault { calls, file_kind, after: 0, error: Errno::EIO };
                triggered += u32::from(run.start_with_fault(fault).await);
            }
        }
        assert!(triggered >= 5, "only {triggered} faults were triggered");
        run.rounds(1).await;
    }

    /// A slow disk slows everything down and breaks nothing.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn slow_syncs_cause_no_errors() {
        let mut run = Run::new(1, Bug::None);
        run.slow = Duration::from_millis(150);
        run.undisturbed(5).await;
    }
}
