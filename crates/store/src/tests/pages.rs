//! Paged messages: what a checkpoint writes for them, when their disk space returns, and damage to pages.
//!
//! The seeded histories of the other tests page messages too, under crashes, faults and backups.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bbq_types::{Attempt, Command, Content, Epoch, LeaseRef, PageId, QueueId, Sequence, StoredMessage};

use super::backup;
use super::lifecycle::create;
use super::model::{Harness, delivery_state, options, random_below};
use super::removal::{cursor, finish_sweeps, store_all};
use crate::check::check;
use crate::directory::Directory;
use crate::encoding::bitmap;
use crate::encoding::rows::PageKey;
use crate::env::disk::OsEnv;
use crate::state::StateDb;
use crate::{StoreEvent, open, restore};

const QUEUE: QueueId = QueueId(0);
/// They fill 20 chunks.
const MESSAGES: u64 = 10_000;
/// The messages span two bitmaps, and so does one of the chunks.
const SEQUENCES: Range<u64> = bitmap::SPAN - 5000..bitmap::SPAN - 5000 + MESSAGES;

/// Four bytes, as `delivery_state` says.
fn body(sequence: u64) -> Content {
    Content(random_below(0, sequence, 0, u64::MAX).to_be_bytes()[..4].to_vec().into())
}

/// All sequences, in the order in which they are due.
fn shuffled() -> Vec<Sequence> {
    let mut sequences: Vec<_> = SEQUENCES.map(Sequence).collect();
    sequences.sort_by_cached_key(|sequence| random_below(0, sequence.0, 1, u64::MAX));
    sequences
}

/// A store with new messages.
fn published(path: &Path) -> Harness {
    let mut harness = Harness::open(path, 0);
    harness.push(&[create()]);
    harness.model.queues.get_mut(&QUEUE).unwrap().record.next_sequence = Sequence(SEQUENCES.start);
    store_all(&mut harness, SEQUENCES.map(body).collect());
    harness
}

/// Tracks all messages, and pages them out in the order of `sequences`.
fn page_out(harness: &mut Harness, sequences: Vec<Sequence>) {
    let tracked = SEQUENCES.map(|n| (Sequence(n), delivery_state(1)));
    harness.model.queues.get_mut(&QUEUE).unwrap().tracked.extend(tracked);
    cursor(harness, SEQUENCES.end);
    harness.push(&[Command::PageOut { queue: QUEUE, sequences }]);
}

/// A store whose messages are all paged out, though no checkpoint has seen that yet.
fn paged_out(path: &Path) -> Harness {
    let mut harness = published(path);
    page_out(&mut harness, shuffled());
    harness
}

fn page_in(harness: &mut Harness, sequences: &[Sequence]) {
    let mut sorted = sequences.to_vec();
    sorted.sort_unstable();
    let commands = harness.model.page_in_where(QUEUE, |entry| sorted.binary_search(&entry.sequence).is_ok());
    harness.push(&commands);
}

pub(super) fn settle(harness: &mut Harness, sequences: &[Sequence]) {
    page_in(harness, sequences);
    let lease_ref = |&sequence| LeaseRef { sequence, attempt: Attempt(1), epoch: Epoch(1) };
    harness.push(&[Command::Ack { queue: QUEUE, lease_refs: sequences.iter().map(lease_ref).collect() }]);
}

/// Several checkpoints, because a step of maintenance follows each.
fn checkpoint_and_reclaim(harness: &mut Harness) {
    for _ in 0..4 {
        harness.push(&[]);
        harness.checkpoint();
    }
}

/// The number of rows in each of these trees.
fn rows<const N: usize>(harness: &Harness, trees: [&str; N]) -> [usize; N] {
    let state = harness.store.shared.get().unwrap();
    trees.map(|name| state.tree(name).unwrap().len())
}

/// The sequences whose bodies the chunks hold.
fn stored(harness: &Harness) -> Vec<Sequence> {
    let messages =
        harness.store.reader().scan(QUEUE, (Sequence(0), Sequence(SEQUENCES.end)), usize::MAX, 1 << 30);
    let messages = messages.unwrap();
    assert!(messages.iter().all(|message| message.content == body(message.sequence.0)));
    messages.iter().map(|message| message.sequence).collect()
}

fn tracked(harness: &Harness) -> Vec<Sequence> {
    harness.model.queues[&QUEUE].tracked.keys().copied().collect()
}

/// Changes the state database of a closed store.
fn tamper<T>(path: &Path, change: impl FnOnce(&StateDb) -> T) -> T {
    let state = StateDb::open(Directory::open(Arc::new(OsEnv), path, 4 << 20).unwrap(), &options()).unwrap();
    change(&state)
}

fn damage(path: &Path) -> Vec<String> {
    check(path, |_, _| {}).unwrap().damage.items.into_iter().map(|finding| finding.problem).collect()
}

#[test]
fn paged_messages_need_no_row_per_chunk_even_while_scattered_ones_are_paged_in() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = paged_out(directory.path());
    harness.checkpoint();
    page_in(&mut harness, &shuffled()[..300]);
    harness.checkpoint();
    let trees = ["chunks", "records", "pages", "page_records", "paged", "paged_in"];
    assert_eq!(rows(&harness, trees), [20, 0, 20, 20, 2, 2]);
    let model = harness.model.clone();
    drop(harness);
    let report = check(directory.path(), |_, _| {}).unwrap();
    assert_eq!((report.damage.items, report.messages), (Vec::new(), MESSAGES));
    let opened = open(directory.path(), &options()).unwrap();
    assert_eq!((opened.snapshot.tracked.len(), opened.snapshot.pages.len()), (300, 20));
    assert_eq!(Harness::new(opened, 0).model, model);
}

#[test]
fn the_messages_of_a_scattered_page_are_copied_from_the_memtable_and_from_older_chunks() {
    for is_cold in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let mut harness = published(directory.path());
        if is_cold {
            harness.checkpoint();
        }
        page_out(&mut harness, shuffled());
        harness.checkpoint();
        let reader = harness.store.reader();
        let id = harness.model.pages.keys().nth(3).unwrap().1;
        let entries = reader.read_page(QUEUE, id).unwrap().unwrap();
        for indexes in [0..512, 0..1, 7..7, 470..480, 500..600] {
            let copies = reader.read_page_bodies((QUEUE, id), &entries, indexes.clone()).unwrap();
            let mut sequences: Vec<_> = (0..)
                .zip(&*entries)
                .filter(|(index, _)| indexes.contains(index))
                .map(|(_, it)| it.sequence)
                .collect();
            sequences.sort_unstable();
            let originals = reader.get_many(QUEUE, &sequences).unwrap().into_iter().flatten();
            let by_sequence = |message: StoredMessage| (message.sequence, message);
            let copies: BTreeMap<_, _> = copies.into_iter().map(by_sequence).collect();
            assert_eq!(copies, originals.map(by_sequence).collect(), "{indexes:?}");
        }
    }
}

#[test]
fn messages_that_are_due_in_publish_order_are_not_copied() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = published(directory.path());
    page_out(&mut harness, SEQUENCES.map(Sequence).collect());
    harness.checkpoint();
    assert_eq!(rows(&harness, ["pages", "page_bodies"]), [20, 0]);
}

#[test]
fn disk_space_returns_as_scattered_messages_are_settled() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = paged_out(directory.path());
    harness.checkpoint();
    let due = shuffled();
    settle(&mut harness, &due[..7000]);
    checkpoint_and_reclaim(&mut harness);
    assert_eq!(stored(&harness), tracked(&harness));
    assert_eq!(rows(&harness, ["pages", "page_bodies"]), [7, 13]);
    settle(&mut harness, &due[7000..]);
    checkpoint_and_reclaim(&mut harness);
    assert_eq!(rows(&harness, ["chunks", "records", "pages", "page_records", "paged", "paged_in"]), [0; 6]);
    assert_eq!(std::fs::read_dir(directory.path().join("bodies")).unwrap().count(), 0);
}

/// Otherwise each would count as a row of the transaction, and checkpoints would follow each other closely.
#[test]
fn scattered_changes_of_paged_messages_are_charged_per_bitmap() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = paged_out(directory.path());
    harness.checkpoint();
    settle(&mut harness, &shuffled()[..100]);
    assert!(harness.store.memtable_bytes() < 100 * 500, "{}", harness.store.memtable_bytes());
}

#[test]
fn page_that_is_emptied_before_a_checkpoint_is_never_written() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = paged_out(directory.path());
    assert!(harness.store.hot_page(QUEUE, PageId(0)).is_some());
    settle(&mut harness, &shuffled());
    assert!(harness.store.hot_page(QUEUE, PageId(0)).is_none());
    harness.begin_checkpoint();
    let written = std::iter::from_fn(|| harness.events.blocking_recv()).find_map(|event| {
        if let StoreEvent::Checkpointed { bytes, .. } = event { Some(bytes) } else { None }
    });
    assert_eq!(written, Some(0));
}

/// The backup pins the pages and the chunks. That turns the removal of dead chunks into a sweep, which must
/// pass over the chunks of paged messages.
#[test]
fn backup_keeps_what_is_settled_while_it_is_read_and_a_restart_reclaims_that() {
    let directory = tempfile::tempdir().unwrap();
    let [data, file, restored, crashed] =
        ["data", "backup", "restored", "crashed"].map(|name| directory.path().join(name));
    let mut harness = paged_out(&data);
    let backup = backup::begin(&mut harness);
    let pages = harness.model.pages.clone();
    let settled = shuffled()
        .into_iter()
        .enumerate()
        .filter(|&(rank, sequence)| rank < 7000 || sequence.0 >= SEQUENCES.start + 9000);
    settle(&mut harness, &settled.map(|(_, sequence)| sequence).collect::<Vec<_>>());
    checkpoint_and_reclaim(&mut harness);
    assert_eq!(rows(&harness, ["chunks", "pages", "page_records", "sweeps"]), [20, 20, 7, 1]);
    super::crash::copy(&data, &crashed);
    backup::read(backup, &file, || {});
    restore(&file, &restored, &options(), |_, _| {}).unwrap();
    assert_eq!(damage(&restored), [""; 0]);
    assert_eq!(Harness::open(&restored, 0).model.pages, pages);

    assert!(finish_sweeps(&crashed));
    let mut harness = Harness::open(&crashed, 0);
    checkpoint_and_reclaim(&mut harness);
    assert_eq!(rows(&harness, ["chunks", "pages", "sweeps"]), [18, 7, 0]);
    assert_eq!(stored(&harness), tracked(&harness));
}

#[test]
fn pages_of_an_abandoned_checkpoint_are_removed_by_the_rollback() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = paged_out(directory.path());
    harness.checkpoint();
    let kept = harness.last;
    harness.journal.commit(kept.index);
    page_in(&mut harness, &shuffled());
    page_out(&mut harness, shuffled());
    harness.synced();
    // The checkpoint writes the new pages, and then waits for a commit that never comes.
    harness.begin_checkpoint();
    harness.journal.truncate(kept);
    harness.store.roll_back();
    harness.until(|store| !store.is_rolling_back());
    assert_eq!(rows(&harness, ["pages", "page_records"]), [20, 20]);
    assert!(harness.store.reader().read_page(QUEUE, PageId(19)).unwrap().is_some());
    assert_eq!(harness.store.reader().read_page(QUEUE, PageId(20)).unwrap(), None);
}

#[test]
fn deleting_a_queue_removes_its_pages_and_bitmaps() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = paged_out(directory.path());
    harness.checkpoint();
    page_in(&mut harness, &shuffled()[..300]);
    harness.checkpoint();
    harness.push(&[Command::DeleteQueue { queue: QUEUE }]);
    harness.checkpoint();
    drop(harness);
    assert_eq!(damage(directory.path()), [""; 0]);
    finish_sweeps(directory.path());
    let harness = Harness::open(directory.path(), 0);
    assert_eq!(rows(&harness, ["chunks", "pages", "page_records", "paged", "paged_in"]), [0; 5]);
}

#[test]
fn missing_page_is_damage() {
    let directory = tempfile::tempdir().unwrap();
    paged_out(directory.path()).checkpoint();
    tamper(directory.path(), |state| {
        state.pages.remove(PageKey { queue: QUEUE, id: PageId(3) }.encode()).unwrap()
    });
    let problems = damage(directory.path());
    assert_eq!(problems[0], "the page has a record, but is not stored");
    assert!(
        problems[1].ends_with("mark 10000, the chunks hold 10000, and the pages describe 9488"),
        "{problems:?}"
    );
    let opened = open(directory.path(), &options()).unwrap();
    assert!(opened.store.reader().read_page(QUEUE, PageId(3)).unwrap_err().is_damage());
}

/// Without its bitmap, the messages would count as settled, and their chunks would be removed.
#[test]
fn missing_bitmap_or_page_record_prevents_a_start() {
    let bitmap = bitmap::key(QUEUE.into(), Sequence(SEQUENCES.start)).encode();
    let record = PageKey { queue: QUEUE, id: PageId(3) }.encode();
    for (tree, key) in [("paged", &bitmap[..]), ("page_records", &record)] {
        let directory = tempfile::tempdir().unwrap();
        paged_out(directory.path()).checkpoint();
        tamper(directory.path(), |state| state.tree(tree).unwrap().remove(key).unwrap().unwrap());
        let error = open(directory.path(), &options()).unwrap_err();
        assert!(error.to_string().contains("checksum mismatch"), "{tree}: {error}");
    }
}
