//! The same while the store is open: entries, checkpoints and readers go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bbq_types::{QueueId, Sequence};

use super::{ENTRIES, SEED, compacting, left, options, verify};
use crate::env::{FaultyDisk, Operation};
use crate::opening::open_with_disk;
use crate::tests::faults::settle;
use crate::tests::model::{Harness, expected};
use crate::{Reader, StoreOptions, open};

fn at_once() -> StoreOptions {
    StoreOptions { compaction_interval_ms: 10, ..compacting() }
}

/// Reads, again and again.
fn read_on(reader: &Reader, enough: &AtomicBool) -> usize {
    let mut reads = 0;
    while !enough.load(Ordering::Relaxed) {
        reader.scan_sizes(QueueId(1), (Sequence(1), Sequence(u64::MAX)), 50).unwrap();
        reads += 1;
    }
    reads
}

/// Entries and checkpoints; what failed, if anything did.
fn live(harness: &mut Harness, entries: u64) -> Option<String> {
    for entry in 1..=entries {
        harness.step();
        if entry % 40 == 0 {
            harness.begin_checkpoint();
            if let Some(what) = settle(harness) {
                return Some(what);
            }
        }
    }
    None
}

#[test]
fn a_running_store_gives_room_back_and_nobody_misses_a_message() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let mut harness = Harness::of(open(path, &at_once()).unwrap(), SEED);
    let enough = Arc::new(AtomicBool::new(false));
    let (reader, until) = (harness.store.reader(), Arc::clone(&enough));
    let reads = std::thread::spawn(move || read_on(&reader, &until));
    while harness.last.index < ENTRIES {
        assert_eq!(live(&mut harness, 40), None);
        harness.check();
    }
    enough.store(true, Ordering::Relaxed);
    assert!(reads.join().unwrap() > 0);
    assert!(harness.compacted > 2, "{}", harness.compacted);
    harness.synced();
    drop(harness);
    assert_eq!(left(path), [false; 2]);
    verify(path, &options());
}

#[test]
fn an_idle_store_gives_room_back() {
    let directory = tempfile::tempdir().unwrap();
    let options = StoreOptions { compaction_interval_ms: 5000, ..compacting() };
    let mut harness = Harness::of(open(directory.path(), &options).unwrap(), SEED);
    assert_eq!(live(&mut harness, ENTRIES), None);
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

/// A reader that is in the middle of something keeps its files, and the store goes on with them.
#[test]
fn a_read_that_does_not_end_keeps_the_files() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let watched = FaultyDisk::default();
    let opened = open_with_disk(Arc::new(watched.clone()), path, &at_once()).unwrap();
    let mut harness = Harness::of(opened, SEED);
    let reading = harness.store.current.get().unwrap();
    let tried = || watched.operations().iter().any(|(_, path)| path.ends_with("state.next"));
    while !tried() {
        assert!(harness.last.index < 10 * ENTRIES, "it does not come to that");
        assert_eq!(live(&mut harness, 40), None);
    }
    assert_eq!(live(&mut harness, 80), None);
    assert_eq!(harness.compacted, 0);
    harness.check();
    let last = harness.last.index;
    // The last try ends.
    drop(harness);
    assert_eq!(left(path), [false; 2]);
    drop(reading);
    assert_eq!(Harness::of(open(path, &options()).unwrap(), SEED).model, expected(SEED, last));
}

/// Each fsync of a directory on the way fails once: the store goes on with what it has, or ends, and the next start has everything.
#[test]
fn a_disk_that_refuses_meanwhile_loses_nothing() {
    let home = tempfile::tempdir().unwrap();
    let start = FaultyDisk::default();
    drop(open_with_disk(Arc::new(start.clone()), &home.path().join("start/data"), &at_once()).unwrap());
    let mut ended = 0;
    let places = [("state.next", 3), ("blobs", 2), ("data", 4), ("state", 2)];
    for (name, at) in places.into_iter().flat_map(|(name, places)| (0..places).map(move |at| (name, at))) {
        let path = home.path().join(format!("{name}-{at}/data"));
        let before = start
            .operations()
            .iter()
            .filter(|(of, path)| *of == Operation::SyncDirectory && path.ends_with(name))
            .count();
        let watched = FaultyDisk::failing_to_sync(name, before + at);
        let opened = open_with_disk(Arc::new(watched.clone()), &path, &at_once()).unwrap();
        let mut harness = Harness::of(opened, SEED);
        let mut what = None;
        while what.is_none() && watched.failed_operation().is_none() {
            assert!(harness.last.index < 10 * ENTRIES, "{name} {at}: it does not come to that");
            what = live(&mut harness, 40);
        }
        what = what.or_else(|| live(&mut harness, 80));
        let durable = harness.journal.durable_index();
        drop(harness);
        if let Some(what) = &what {
            assert!(what.contains("Input/output"), "{what}");
            assert_ne!(name, "state.next", "what is only copied can be left");
            ended += 1;
        }
        let harness = Harness::of(open(&path, &options()).unwrap(), SEED);
        assert!(harness.last.index >= durable, "{name} {at}: {} of {durable}", harness.last.index);
        assert_eq!(harness.model, expected(SEED, harness.last.index));
        harness.check();
        assert_eq!(left(&path), [false; 2], "{name} {at}");
        println!("{name} {at}: {what:?}");
    }
    assert!(ended > 2, "{ended}");
}

/// Nothing lives, but a disk that is nearly full has no room beside the files in use: the copy gets that of the spare file.
#[test]
fn a_full_disk_lends_the_spare_file_to_the_copy() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let watched = FaultyDisk::default();
    // The copy has to leave that much free. With less than that, the spare file would go anyway.
    let free = 2 * options().sled_segment_bytes;
    let options = StoreOptions { reserve_bytes: 4 * free, compaction_bytes: 1 << 40, ..at_once() };
    let mut harness = Harness::of(open_with_disk(Arc::new(watched.clone()), path, &options).unwrap(), SEED);
    let spare = path.join("spare");
    assert_eq!(std::fs::metadata(&spare).unwrap().len(), options.reserve_bytes);
    watched.set_free_bytes(free);
    while harness.compacted == 0 {
        assert!(harness.last.index < 10 * ENTRIES, "it never compacts");
        // A copy that has begun ends before the next checkpoint does.
        let is_lent = !spare.exists();
        assert_eq!(live(&mut harness, 40), None);
        assert!(!is_lent || harness.compacted > 0, "it was lent in vain");
    }
    assert!(!spare.exists(), "it is made again once there is room");
    harness.check();
}
