//! Compaction of the state database, at startup and at runtime, including crashes and I/O errors at every
//! step.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bbq_types::{QueueId, Sequence};

use super::crash::copy;
use super::faults::wait_until_idle;
use super::model::{self, Harness, expected};
use super::scaled;
use crate::check::check;
use crate::directory::Directory;
use crate::env::disk::OsEnv;
use crate::env::{FaultyDisk, Operation};
use crate::state::StateDb;
use crate::state::compaction::{CopyLimits, are_equal, copy_rows, estimate_live_bytes};
use crate::store::open_with_disk;
use crate::{OpenError, Reader, StoreOptions, open};

const SEED: u64 = 11;
const ENTRIES: u64 = 900;

/// Inline values are the quickest way to grow sled's file.
fn options() -> StoreOptions {
    StoreOptions { disable_blob_files: true, ..model::options() }
}

fn compacting() -> StoreOptions {
    StoreOptions { compaction_bytes: 1 << 20, ..options() }
}

fn size(path: &Path) -> u64 {
    fs::metadata(path.join("state/db")).unwrap().blocks() * 512
}

/// Builds a database that is mostly garbage, with some entries after its last checkpoint.
fn fill_with_garbage(path: &Path) {
    let mut harness = Harness::new(open(path, &options()).unwrap(), SEED);
    for entry in 1..=ENTRIES {
        harness.step();
        if entry % 40 == 0 {
            harness.checkpoint();
        }
    }
    harness.synced();
}

/// Opens the store, checks it against the model and writes to it. Returns the bytes that compaction freed.
fn verify(path: &Path, options: &StoreOptions) -> Option<u64> {
    let mut harness = Harness::new(open(path, options).unwrap(), SEED);
    assert_eq!(harness.model, expected(SEED, harness.last.index));
    assert!(harness.last.index >= ENTRIES);
    harness.check();
    harness.step();
    harness.checkpoint();
    harness.check();
    // Reopening adds to the file, so a database that was compact already can grow.
    harness.store.compacted().map(|compacted| compacted.before.saturating_sub(compacted.after))
}

fn leftover_directories(path: &Path) -> [bool; 2] {
    ["state.next", "state.old"].map(|name| path.join(name).exists())
}

#[test]
fn mostly_dead_database_is_compacted_at_startup() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    fill_with_garbage(path);
    let before = size(path);
    assert_eq!(verify(path, &options()), None, "below the size threshold");
    assert!(verify(path, &compacting()).unwrap() > 0);
    assert!(size(path) < before / 2, "{} bytes of {before}", size(path));
    assert_eq!(leftover_directories(path), [false; 2]);
    verify(path, &compacting());
    let report = check(path, |_, _| ()).unwrap();
    assert_eq!(report.damage.items, []);
}

#[test]
fn blob_files_survive_a_compaction() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    fill_with_garbage(path);
    let mut harness = Harness::open(path, SEED);
    (0..100).for_each(|_| harness.step());
    harness.checkpoint();
    drop(harness);
    assert!(fs::read_dir(path.join("bodies")).unwrap().count() > 0);
    assert!(verify(path, &StoreOptions { disable_blob_files: false, ..compacting() }).is_some());
    assert_eq!(check(path, |_, _| ()).unwrap().damage.items, []);
}

#[test]
fn mostly_live_database_is_not_compacted() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let mut harness = Harness::new(open(path, &options()).unwrap(), SEED);
    harness.push(&[crate::tests::lifecycle::create()]);
    for round in 0..30 {
        harness.push(&[crate::tests::lifecycle::publish(1 + round * 300, 300)]);
    }
    harness.checkpoint();
    drop(harness);
    let opened = open(path, &compacting()).unwrap();
    assert_eq!(opened.store.compacted(), None);
}

#[test]
fn a_backlog_in_blob_files_does_not_rule_a_compaction_out() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), SEED);
    harness.push(&[crate::tests::lifecycle::create(), crate::tests::lifecycle::publish(1, 1000)]);
    harness.checkpoint();
    let state = harness.store.shared.get().unwrap();
    let bytes = state.queue_records().unwrap()[0].sub_queues.bytes() - 1;
    assert!(estimate_live_bytes(&state, &CopyLimits { bytes, rows: 10_000 }).unwrap().is_some());
}

/// A missing, extra or changed row in a copy is detected, for any row of any tree.
#[test]
fn verification_detects_a_single_differing_row() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path();
    fill_with_garbage(path);
    let directory = Directory::open(Arc::new(OsEnv), path, options().sled_segment_bytes).unwrap();
    let state = StateDb::open(Arc::clone(&directory), &options()).unwrap();
    let next = path.join("state.next");
    fs::create_dir(&next).unwrap();
    let copy = StateDb::open_at(directory, &next, &options()).unwrap();
    copy_rows(&state, &copy, u64::MAX).unwrap();
    assert!(are_equal(&state, &copy).unwrap());
    let mut trees = 0;
    for (name, tree) in copy.trees().unwrap() {
        let rows = tree.iter().collect::<Result<Vec<_>, _>>().unwrap();
        trees += usize::from(!rows.is_empty());
        for (key, value) in [rows.first(), rows.last()].into_iter().flatten() {
            tree.remove(key).unwrap();
            assert!(!are_equal(&state, &copy).unwrap(), "{name}: a row is missing");
            let mut other = value.to_vec();
            other.push(0);
            tree.insert(key, other).unwrap();
            assert!(!are_equal(&state, &copy).unwrap(), "{name}: a row differs");
            tree.insert(key, value).unwrap();
            let behind = [key, &[0][..]].concat();
            tree.insert(&behind, value).unwrap();
            assert!(!are_equal(&state, &copy).unwrap(), "{name}: an extra row");
            tree.remove(&behind).unwrap();
            assert!(are_equal(&state, &copy).unwrap(), "{name}");
        }
    }
    assert!(trees >= 3, "{trees} trees have rows");
}

/// Data directories as a crash during or after each compaction step leaves them.
fn crash_states(home: &Path) -> Vec<(&'static str, PathBuf)> {
    let original = home.join("whole");
    fill_with_garbage(&original);
    let compacted = home.join("compacted");
    copy(&original, &compacted);
    drop(open(&compacted, &compacting()).unwrap());
    let make = |name: &'static str, build: &dyn Fn(&Path)| {
        let path = home.join(name);
        copy(&original, &path);
        build(&path);
        (name, path)
    };
    let next = |path: &Path| copy(&compacted.join("state"), &path.join("state.next"));
    let rename = |path: &Path, from: &str, to: &str| fs::rename(path.join(from), path.join(to)).unwrap();
    vec![
        make("1 begun", &|path| fs::create_dir(path.join("state.next")).unwrap()),
        make("1 half", &|path| {
            next(path);
            let db = fs::OpenOptions::new().write(true).open(path.join("state.next/db")).unwrap();
            db.set_len(100_000).unwrap();
        }),
        make("1 done", &|path| next(path)),
        make("2 done", &|path| {
            next(path);
            rename(path, "state", "state.old");
        }),
        make("3 done", &|path| {
            next(path);
            rename(path, "state", "state.old");
            rename(path, "state.next", "state");
        }),
        make("4 half", &|path| {
            next(path);
            rename(path, "state", "state.old");
            rename(path, "state.next", "state");
            fs::remove_file(path.join("state.old/db")).unwrap();
        }),
    ]
}

#[test]
fn crash_at_any_step_recovers() {
    let home = tempfile::tempdir().unwrap();
    for (name, path) in crash_states(home.path()) {
        for again in [options(), compacting()] {
            let copied = home.path().join("copied");
            copy(&path, &copied);
            let report = check(&copied, |_, _| ()).unwrap();
            assert_eq!(report.damage.items, [], "{name}");
            fs::remove_dir_all(&copied).unwrap();
            copy(&path, &copied);
            verify(&copied, &again);
            assert_eq!(leftover_directories(&copied), [false; 2], "{name}");
            fs::remove_dir_all(&copied).unwrap();
        }
    }
}

/// Fails one disk operation per run. Before the renames, startup continues without compacting; after them,
/// it fails and the next startup recovers.
#[test]
fn io_error_during_startup_compaction_loses_nothing() {
    let home = tempfile::tempdir().unwrap();
    let original = home.path().join("whole");
    fill_with_garbage(&original);
    let mut failed_opens = 0;
    let mut continued = 0;
    let mut compacted = 0;
    for at in (0..).step_by(scaled(2, 1)) {
        let path = home.path().join("data");
        copy(&original, &path);
        let faulty = FaultyDisk::failing_after(at);
        let outcome = open_with_disk(Arc::new(faulty.clone()), &path, &compacting()).map(|opened| {
            let done = opened.store.compacted().is_some();
            drop(opened);
            done
        });
        let failed = faulty.failed_operation();
        match outcome {
            Err(OpenError::Io { error, .. }) => {
                assert!(error.to_string().contains("Input/output"));
                failed_opens += 1;
            }
            Err(OpenError::State { reason, .. }) => {
                assert!(reason.contains("Input/output"), "{reason}");
                failed_opens += 1;
            }
            Err(other) => panic!("{failed:?}: {other}"),
            Ok(true) => compacted += 1,
            Ok(false) => continued += 1,
        }
        verify(&path, &options());
        assert_eq!(leftover_directories(&path), [false; 2], "{failed:?}");
        fs::remove_dir_all(&path).unwrap();
        if failed.is_none() {
            break;
        }
        assert!(matches!(failed, Some((operation, _)) if operation != Operation::Remove || failed_opens > 0));
    }
    let has_every_outcome = failed_opens > scaled(0, 3) && continued > scaled(0, 1) && compacted > 0;
    assert!(has_every_outcome, "{failed_opens}, {continued}, {compacted}");
}

fn frequent_compaction() -> StoreOptions {
    StoreOptions { compaction_interval_ms: 10, ..compacting() }
}

/// Reads in a loop until `stop` is set, and returns the number of reads.
fn read_in_a_loop(reader: &Reader, stop: &AtomicBool) -> usize {
    let mut reads = 0;
    while !stop.load(Ordering::Relaxed) {
        reader.scan_sizes(QueueId(1), (Sequence(1), Sequence(u64::MAX)), 50).unwrap();
        reads += 1;
    }
    reads
}

fn has_sweeps(harness: &Harness) -> bool {
    harness.store.shared.get().is_ok_and(|state| !state.sweeps.is_empty())
}

/// Appends entries with a checkpoint after every 40. Returns the error if the store fails.
fn run_entries(harness: &mut Harness, entries: u64) -> Option<String> {
    for entry in 1..=entries {
        harness.step();
        // A compaction waits for the sweeps. Each checkpoint advances them, however busy the machine is.
        let mut is_due = entry % 40 == 0;
        while is_due {
            harness.begin_checkpoint();
            if let Some(error) = wait_until_idle(harness) {
                return Some(error);
            }
            is_due = has_sweeps(harness);
        }
    }
    None
}

#[test]
fn runtime_compaction_is_invisible_to_readers() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let mut harness = Harness::new(open(path, &frequent_compaction()).unwrap(), SEED);
    let stop = Arc::new(AtomicBool::new(false));
    let reader = harness.store.reader();
    let until = Arc::clone(&stop);
    let reads = std::thread::spawn(move || read_in_a_loop(&reader, &until));
    while harness.last.index < ENTRIES || harness.compacted < 3 {
        assert!(harness.last.index < 10 * ENTRIES, "only {} compactions", harness.compacted);
        assert_eq!(run_entries(&mut harness, 40), None);
        harness.check();
    }
    stop.store(true, Ordering::Relaxed);
    assert!(reads.join().unwrap() > 0);
    harness.synced();
    drop(harness);
    assert_eq!(leftover_directories(path), [false; 2]);
    verify(path, &options());
}

#[test]
fn idle_store_is_compacted() {
    let directory = tempfile::tempdir().unwrap();
    let options = StoreOptions { compaction_interval_ms: 5000, ..compacting() };
    let mut harness = Harness::new(open(directory.path(), &options).unwrap(), SEED);
    assert_eq!(run_entries(&mut harness, ENTRIES), None);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let compacted = async {
        while harness.compacted == 0 {
            let event = harness.events.recv().await.unwrap();
            harness.handle(&event);
        }
    };
    runtime
        .block_on(async { tokio::time::timeout(std::time::Duration::from_secs(60), compacted).await })
        .unwrap();
}

#[test]
fn stuck_reader_cancels_the_swap() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let faulty = FaultyDisk::default();
    let opened = open_with_disk(Arc::new(faulty.clone()), path, &frequent_compaction()).unwrap();
    let mut harness = Harness::new(opened, SEED);
    let reading = harness.store.shared.get().unwrap();
    let tried = || faulty.operations().iter().any(|(_, path)| path.ends_with("state.next"));
    while !tried() {
        assert!(harness.last.index < 10 * ENTRIES, "compaction never started");
        assert_eq!(run_entries(&mut harness, 40), None);
    }
    assert_eq!(run_entries(&mut harness, 80), None);
    assert_eq!(harness.compacted, 0);
    harness.check();
    let last = harness.last.index;
    // Waits for the last attempt to end.
    drop(harness);
    assert_eq!(leftover_directories(path), [false; 2]);
    drop(reading);
    assert_eq!(Harness::new(open(path, &options()).unwrap(), SEED).model, expected(SEED, last));
}

/// Fails each directory fsync in turn. The store either keeps its old files or stops, and a restart recovers
/// everything.
#[test]
fn io_error_during_runtime_compaction_loses_nothing() {
    let home = tempfile::tempdir().unwrap();
    let start = FaultyDisk::default();
    drop(
        open_with_disk(Arc::new(start.clone()), &home.path().join("start/data"), &frequent_compaction())
            .unwrap(),
    );
    let mut ended = 0;
    let targets = [("state.next", 3), ("blobs", 2), ("data", 4), ("state", 2)];
    for (name, at) in targets.into_iter().flat_map(|(name, targets)| (0..targets).map(move |at| (name, at))) {
        let path = home.path().join(format!("{name}-{at}/data"));
        let before = start
            .operations()
            .iter()
            .filter(|(of, path)| *of == Operation::SyncDirectory && path.ends_with(name))
            .count();
        let faulty = FaultyDisk::failing_to_sync(name, before + at);
        let opened = open_with_disk(Arc::new(faulty.clone()), &path, &frequent_compaction()).unwrap();
        let mut harness = Harness::new(opened, SEED);
        let mut error = None;
        while error.is_none() && faulty.failed_operation().is_none() {
            assert!(harness.last.index < 10 * ENTRIES, "{name} {at}: the fault was never injected");
            error = run_entries(&mut harness, 40);
        }
        error = error.or_else(|| run_entries(&mut harness, 80));
        let durable = harness.journal.durable_index();
        drop(harness);
        if let Some(error) = &error {
            assert!(error.contains("Input/output"), "{error}");
            assert_ne!(name, "state.next", "a failure while copying must not be fatal");
            ended += 1;
        }
        let harness = Harness::new(open(&path, &options()).unwrap(), SEED);
        assert!(harness.last.index >= durable, "{name} {at}: {} of {durable}", harness.last.index);
        assert_eq!(harness.model, expected(SEED, harness.last.index));
        harness.check();
        assert_eq!(leftover_directories(&path), [false; 2], "{name} {at}");
        println!("{name} {at}: {error:?}");
    }
    assert!(ended > 2, "{ended}");
}

/// A nearly full disk has no space for the copy, so compaction deletes the spare file to make some.
#[test]
fn compaction_on_a_full_disk_uses_the_space_of_the_spare_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let faulty = FaultyDisk::default();
    // Compaction needs this much headroom. With less, the disk monitor would delete the spare file anyway.
    let free = 2 * options().sled_segment_bytes;
    let options =
        StoreOptions { reserve_bytes: 4 * free, compaction_bytes: 1 << 40, ..frequent_compaction() };
    let mut harness = Harness::new(open_with_disk(Arc::new(faulty.clone()), path, &options).unwrap(), SEED);
    let spare = path.join("spare");
    assert_eq!(std::fs::metadata(&spare).unwrap().len(), options.reserve_bytes);
    faulty.set_free_bytes(free);
    while harness.compacted == 0 {
        assert!(harness.last.index < 10 * ENTRIES, "it never compacts");
        // A compaction that has started finishes before the next checkpoint does.
        let is_spare_deleted = !spare.exists();
        assert_eq!(run_entries(&mut harness, 40), None);
        assert!(
            !is_spare_deleted || harness.compacted > 0,
            "the spare file was deleted, but nothing was compacted"
        );
    }
    assert!(!spare.exists(), "the spare file must stay deleted while space is low");
    harness.check();
}
