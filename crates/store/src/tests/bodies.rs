//! Body files take little more room than their messages, give it back, and never go while a message needs them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::{Change, Content, QueueId, Sequence, StoredMessage};

use super::lifecycle::create;
use super::model::{Harness, delivery_state, options};
use super::removal::{cursor, store, store_all};
use crate::check::check;
use crate::env::FaultyDisk;
use crate::keys::ChunkKey;
use crate::opening::open_with_disk;
use crate::{StoreOptions, open};

const QUEUE: QueueId = QueueId(0);
/// Too large for a chunk, so it is not compressed.
const BYTES: usize = 40_000;

fn opened(path: &Path) -> Harness {
    Harness::of(open(path, &StoreOptions { segment_bytes: 1 << 20, ..options() }).unwrap(), 0)
}

/// 100 messages in four files.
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

/// How many messages would fit into the files.
fn room(path: &Path) -> usize {
    files(path).iter().map(|file| fs::read(file).unwrap().len()).sum::<usize>() / BYTES
}

/// All messages before `until` are acked, but for the leased ones. Returns when the files are cleaned.
/// It takes 85 messages at most: more would be left to a sweep, which nobody waits for.
fn consume(harness: &mut Harness, until: u64, leased: &[u64]) {
    let lease =
        |&n| Change::Tracked { queue: QUEUE, sequence: Sequence(n), delivery_state: delivery_state(1) };
    harness.store.apply(leased.iter().map(lease));
    cursor(harness, until);
    harness.checkpoint();
    // It begins after the cleaning that follows the one before.
    harness.push(&[]);
    harness.checkpoint();
}

fn has(harness: &Harness, sequence: u64) -> bool {
    harness.read(QUEUE, Sequence(sequence)).is_some()
}

#[test]
fn a_backlog_is_written_once_and_its_files_go_with_it() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let mut harness = filled(path);
    assert_eq!((files(path).len(), room(path)), (4, 100));
    assert!(fs::metadata(path.join("state/db")).unwrap().len() < 400_000);
    consume(&mut harness, 60, &[]);
    assert_eq!(files(path).len(), 2);
    consume(&mut harness, 101, &[]);
    assert_eq!(files(path).len(), 0);
}

#[test]
fn a_few_leased_messages_keep_no_file() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = filled(directory.path());
    consume(&mut harness, 60, &[3, 30]);
    consume(&mut harness, 101, &[70, 99]);
    assert_eq!(room(directory.path()), 4);
    drop(harness);
    let harness = opened(directory.path());
    assert!([3, 30, 70, 99].into_iter().all(|sequence| has(&harness, sequence)));
}

/// 60 chunks of 16 messages that can't be compressed.
fn filled_with_small_ones(path: &Path) -> Harness {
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

/// Each checkpoint is followed by a step of cleaning, and begins after the one before.
fn clean(harness: &mut Harness) {
    for _ in 0..4 {
        harness.push(&[]);
        harness.checkpoint();
    }
}

#[test]
fn a_few_small_messages_do_not_keep_their_settled_neighbours() {
    let directory = tempfile::tempdir().unwrap();
    let (path, leased) = (directory.path(), every_twentieth());
    let mut harness = filled_with_small_ones(path);
    let before = read_all(&harness, &leased);
    consume(&mut harness, 961, &leased);
    clean(&mut harness);
    assert_eq!(room(path), 2, "48 messages of 2,000 bytes are left");
    drop(harness);
    assert_eq!(read_all(&opened(path), &leased), before);
}

#[test]
fn messages_that_were_never_delivered_stay_beside_a_leased_one() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = filled_with_small_ones(directory.path());
    consume(&mut harness, 16, &[3]);
    clean(&mut harness);
    assert!(has(&harness, 3) && has(&harness, 16));
}

#[test]
fn settled_neighbours_that_a_full_disk_kept_go_after_a_start() {
    let directory = tempfile::tempdir().unwrap();
    let (path, disk) = (directory.path(), FaultyDisk::default());
    drop(filled_with_small_ones(path));
    let mut harness = Harness::of(open_with_disk(Arc::new(disk.clone()), path, &options()).unwrap(), 0);
    disk.set_free_bytes(options().reserve_bytes / 2);
    consume(&mut harness, 961, &every_twentieth());
    assert!(has(&harness, 6));
    drop(harness);
    clean(&mut opened(path));
    assert_eq!(room(path), 2);
}

#[test]
fn a_backup_keeps_the_messages_that_are_settled_while_it_is_read() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = filled_with_small_ones(directory.path());
    let backup = super::backup::begin(&mut harness);
    consume(&mut harness, 961, &every_twentieth());
    clean(&mut harness);
    assert!((1..=960).all(|sequence| has(&harness, sequence)));
    drop(backup);
    clean(&mut harness);
    assert!(has(&harness, 5) && !has(&harness, 6));
}

#[test]
fn files_that_a_full_disk_kept_go_once_there_is_room() {
    let directory = tempfile::tempdir().unwrap();
    let (path, disk) = (directory.path(), FaultyDisk::default());
    drop(filled(path));
    let mut harness = Harness::of(open_with_disk(Arc::new(disk.clone()), path, &options()).unwrap(), 0);
    let first = files(path).remove(0);
    disk.set_free_bytes(options().reserve_bytes / 2);
    consume(&mut harness, 60, &[3]);
    assert!(first.exists());
    disk.set_free_bytes(1 << 40);
    consume(&mut harness, 60, &[]);
    assert!(!first.exists() && has(&harness, 3));
}

#[test]
fn a_reader_that_found_a_row_before_its_file_went_looks_again() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = filled(directory.path());
    let state = harness.store.current.get().unwrap();
    let [moved, acked] = [3, 4].map(|sequence| {
        let key = ChunkKey::new(QUEUE, Sequence(sequence)).part(0);
        (key, state.parts.get(key).unwrap().unwrap())
    });
    let value = state.value(&moved.0, moved.1.clone()).unwrap().unwrap();
    consume(&mut harness, 60, &[3]);
    assert_eq!(state.value(&moved.0, moved.1).unwrap(), Some(value));
    assert_eq!(state.value(&acked.0, acked.1).unwrap(), None);
}

#[test]
fn a_start_removes_files_that_a_power_cut_left_or_brought_back() {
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
fn a_file_with_damaged_keys_is_not_taken_for_an_unused_one() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    drop(filled(path));
    let newest = files(path).pop().unwrap();
    let mut bytes = fs::read(&newest).unwrap();
    bytes[..100].fill(0);
    fs::write(&newest, bytes).unwrap();
    assert!(check(path, |_, _| ()).unwrap().leftovers.items.iter().any(|finding| finding.file == newest));
    let mut harness = opened(path);
    consume(&mut harness, 1, &[]);
    assert!((1..=100).all(|sequence| has(&harness, sequence)));
}

#[test]
fn a_missing_file_is_damage_and_no_acked_message() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let harness = filled(path);
    let first = files(path).remove(0);
    fs::remove_file(&first).unwrap();
    let read = harness.store.reader().get_many(QUEUE, &[Sequence(1)]).unwrap_err().to_string();
    drop(harness);
    assert_eq!(check(path, |_, _| ()).unwrap().damage.items[0].file, first);
    for said in [read, open(path, &options()).unwrap_err().to_string()] {
        assert!(said.contains(first.to_str().unwrap()) && said.contains("missing"), "{said}");
    }
}

#[test]
fn a_start_with_older_state_files_is_refused_and_removes_no_body() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    drop(filled(path));
    super::crash::copy(&path.join("state"), &path.join("older"));
    consume(&mut opened(path), 60, &[3]);
    let moved = files(path);
    fs::remove_dir_all(path.join("state")).unwrap();
    fs::rename(path.join("older"), path.join("state")).unwrap();
    assert!(open(path, &options()).unwrap_err().to_string().contains("older than bodies/"));
    assert_eq!(files(path), moved);
}

#[test]
fn a_start_upgrades_format_2_and_a_check_does_not() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let mut harness =
        Harness::of(open(path, &StoreOptions { bodies_in_sled: true, ..options() }).unwrap(), 0);
    harness.push(&[create()]);
    store(&mut harness, 100, BYTES);
    drop(harness);
    fs::remove_dir(path.join("bodies")).unwrap();
    let format = || fs::read_to_string(path.join("FORMAT")).unwrap();
    let new = format();
    fs::write(path.join("FORMAT"), new.replace("format 3", "format 2")).unwrap();
    check(path, |_, _| ()).unwrap();
    assert!(format().starts_with("bbq format 2 "));
    let mut harness = opened(path);
    store(&mut harness, 10, BYTES);
    assert_eq!((format(), room(path)), (new, 10));
    assert!((1..=110).all(|sequence| has(&harness, sequence)));
}
