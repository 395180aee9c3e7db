//! Blob files: their space overhead, garbage collection, chunk compaction, and detection of damage.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::{Change, Content, QueueId, Sequence, StoredMessage};

use super::lifecycle::create;
use super::model::{Harness, delivery_state, options};
use super::removal::{cursor, store, store_all};
use crate::check::check;
use crate::encoding::rows::ChunkKey;
use crate::env::FaultyDisk;
use crate::store::open_with_disk;
use crate::{StoreEvent, StoreOptions, open};

const QUEUE: QueueId = QueueId(0);
/// Too large for a chunk, so it is not compressed.
const BYTES: usize = 40_000;

fn opened(path: &Path) -> Harness {
    Harness::new(open(path, &StoreOptions { segment_bytes: 1 << 20, ..options() }).unwrap(), 0)
}

/// A store with 100 messages in four blob files.
fn filled(path: &Path) -> Harness {
    let mut harness = opened(path);
    harness.push(&[create()]);
    store(&mut harness, 100, BYTES);
    harness
}

fn files(path: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> =
        fs::read_dir(path.join("bodies")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// The total size of the blob files without their stripes, in units of `BYTES`.
fn size_in_messages(path: &Path) -> usize {
    let lengths = files(path).into_iter().map(|file| fs::read(file).unwrap().len());
    lengths.map(|length| length - (length / 2).min(32 << 10)).sum::<usize>() / BYTES
}

/// Acks all messages before `until` except `leased`, and waits for garbage collection. Consume at most 85
/// messages per call, or their removal becomes a sweep, which this does not wait for.
fn consume(harness: &mut Harness, until: u64, leased: &[u64]) {
    let lease =
        |&n| Change::Tracked { queue: QUEUE, sequence: Sequence(n), delivery_state: delivery_state(1) };
    harness.store.apply(leased.iter().map(lease));
    cursor(harness, until);
    harness.checkpoint();
    // The second checkpoint starts only after the garbage collection step that follows the first.
    harness.push(&[]);
    harness.checkpoint();
}

fn has(harness: &Harness, sequence: u64) -> bool {
    harness.read(QUEUE, Sequence(sequence)).is_some()
}

#[test]
fn backlog_is_written_once_and_its_files_are_deleted_when_consumed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let mut harness = filled(path);
    // Parity adds 1/64.
    assert_eq!((files(path).len(), size_in_messages(path)), (4, 101));
    assert!(fs::metadata(path.join("state/db")).unwrap().len() < 400_000);
    consume(&mut harness, 60, &[]);
    assert_eq!(files(path).len(), 2);
    consume(&mut harness, 101, &[]);
    assert_eq!(files(path).len(), 0);
}

#[test]
fn a_few_leased_messages_do_not_retain_their_files() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = filled(directory.path());
    consume(&mut harness, 60, &[3, 30]);
    consume(&mut harness, 101, &[70, 99]);
    assert_eq!(size_in_messages(directory.path()), 4);
    drop(harness);
    let harness = opened(directory.path());
    assert!([3, 30, 70, 99].into_iter().all(|sequence| has(&harness, sequence)));
}

/// 60 chunks of 16 messages that can't be compressed.
pub(super) fn filled_with_small_messages(path: &Path) -> Harness {
    let mut harness = opened(path);
    harness.push(&[create()]);
    let noise = |_| Content((0..2000).map(|_| rand::random::<u8>()).collect());
    store_all(&mut harness, (0..960).map(noise).collect());
    harness
}

fn every_twentieth() -> Vec<u64> {
    (5..=960).step_by(20).collect()
}

fn read_all(harness: &Harness, sequences: &[u64]) -> Vec<StoredMessage> {
    sequences.iter().map(|&sequence| harness.read(QUEUE, Sequence(sequence)).unwrap()).collect()
}

/// Runs several maintenance steps, one after each checkpoint.
fn run_maintenance(harness: &mut Harness) {
    for _ in 0..4 {
        harness.push(&[]);
        harness.checkpoint();
    }
}

#[test]
fn a_few_small_messages_do_not_keep_their_settled_neighbours() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let leased = every_twentieth();
    let mut harness = filled_with_small_messages(path);
    let before = read_all(&harness, &leased);
    consume(&mut harness, 961, &leased);
    run_maintenance(&mut harness);
    assert_eq!(size_in_messages(path), 2, "48 messages of 2,000 bytes are left");
    drop(harness);
    assert_eq!(read_all(&opened(path), &leased), before);
}

#[test]
fn compaction_keeps_undelivered_messages_next_to_a_leased_one() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = filled_with_small_messages(directory.path());
    consume(&mut harness, 16, &[3]);
    run_maintenance(&mut harness);
    assert!(has(&harness, 3) && has(&harness, 16));
}

#[test]
fn chunk_compaction_blocked_by_a_full_disk_resumes_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let disk = FaultyDisk::default();
    drop(filled_with_small_messages(path));
    let mut harness = Harness::new(open_with_disk(Arc::new(disk.clone()), path, &options()).unwrap(), 0);
    disk.set_free_bytes(options().reserve_bytes / 2);
    consume(&mut harness, 961, &every_twentieth());
    assert!(has(&harness, 6));
    drop(harness);
    run_maintenance(&mut opened(path));
    assert_eq!(size_in_messages(path), 2);
}

#[test]
fn a_backup_keeps_the_messages_that_are_settled_while_it_is_read() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = filled_with_small_messages(directory.path());
    let backup = crate::tests::backup::begin(&mut harness);
    consume(&mut harness, 961, &every_twentieth());
    run_maintenance(&mut harness);
    assert!((1..=960).all(|sequence| has(&harness, sequence)));
    drop(backup);
    run_maintenance(&mut harness);
    assert!(has(&harness, 5) && !has(&harness, 6));
}

#[test]
fn garbage_collection_blocked_by_a_full_disk_resumes_when_space_is_freed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let disk = FaultyDisk::default();
    drop(filled(path));
    let mut harness = Harness::new(open_with_disk(Arc::new(disk.clone()), path, &options()).unwrap(), 0);
    let first = files(path).remove(0);
    disk.set_free_bytes(options().reserve_bytes / 2);
    consume(&mut harness, 60, &[3]);
    assert!(first.exists());
    disk.set_free_bytes(1 << 40);
    consume(&mut harness, 60, &[]);
    assert!(!first.exists() && has(&harness, 3));
}

#[test]
fn reader_retries_a_pointer_whose_file_was_collected() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = filled(directory.path());
    let state = harness.store.shared.get().unwrap();
    let [moved, acked] = [3, 4].map(|sequence| {
        let key = ChunkKey::new(QUEUE, Sequence(sequence)).part(0);
        (key, state.parts.get(key).unwrap().unwrap())
    });
    let value = state.resolve_value(&moved.0, moved.1.clone()).unwrap().unwrap();
    consume(&mut harness, 60, &[3]);
    assert_eq!(state.resolve_value(&moved.0, moved.1).unwrap(), Some(value));
    assert_eq!(state.resolve_value(&acked.0, acked.1).unwrap(), None);
}

#[test]
fn startup_removes_torn_and_resurrected_files() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let mut harness = filled(path);
    let first = files(path).remove(0);
    let bytes = fs::read(&first).unwrap();
    consume(&mut harness, 60, &[]);
    drop(harness);
    let needed = files(path);
    fs::write(first, bytes).unwrap();
    fs::write(path.join("bodies/00000000000000000005.bodies"), "torn").unwrap();
    consume(&mut opened(path), 60, &[]);
    assert_eq!(files(path), needed);
}

#[test]
fn file_with_a_corrupt_index_is_reported_and_not_collected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    drop(filled(path));
    let newest = files(path).pop().unwrap();
    let mut bytes = fs::read(&newest).unwrap();
    bytes[..100].fill(0);
    fs::write(&newest, bytes).unwrap();
    assert!(check(path, |_, _| ()).unwrap().damage.items.iter().any(|finding| finding.file == newest));
    let mut harness = opened(path);
    let error = loop {
        if let StoreEvent::Damaged { error } | StoreEvent::BadValue { error } =
            harness.events.blocking_recv().unwrap()
        {
            break error;
        }
    };
    assert!(error.contains(newest.to_str().unwrap()), "{error}");
    consume(&mut harness, 1, &[]);
    assert!((1..=100).all(|sequence| has(&harness, sequence)));
}

#[test]
fn missing_file_is_reported_as_damage() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let harness = filled(path);
    let first = files(path).remove(0);
    fs::remove_file(&first).unwrap();
    let read = harness.store.reader().get_many(QUEUE, &[Sequence(1)]).unwrap_err().to_string();
    drop(harness);
    assert_eq!(check(path, |_, _| ()).unwrap().damage.items[0].file, first);
    for message in [read, open(path, &options()).unwrap_err().to_string()] {
        assert!(message.contains(first.to_str().unwrap()) && message.contains("missing"), "{message}");
    }
}

#[test]
fn stale_state_database_is_rejected_and_no_blob_file_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    drop(filled(path));
    crate::tests::crash::copy(&path.join("state"), &path.join("older"));
    consume(&mut opened(path), 60, &[3]);
    let moved = files(path);
    fs::remove_dir_all(path.join("state")).unwrap();
    fs::rename(path.join("older"), path.join("state")).unwrap();
    assert!(open(path, &options()).unwrap_err().to_string().contains("older than bodies/"));
    assert_eq!(files(path), moved);
}
