//! Dead chunks are removed, by the checkpoint or by a sweep, and live ones never are.

use std::sync::Arc;

use bbq_types::{
    Change, Content, DeliveryState, DeliveryStatus, Publication, QueueId, Sequence, StoredMessage, SubQueue,
    Timestamp,
};
use bytes::Bytes;

use super::lifecycle::{create, publish};
use super::model::{Harness, content, delivery_state, options, set_frontier};
use crate::directory::Directory;
use crate::encoding::chunk;
use crate::encoding::rows::{self, ChunkKey};
use crate::env::disk::OsEnv;
use crate::env::tree;
use crate::inspect::inspect;
use crate::state::StateDb;
use crate::state::checksums::Checksums;

const QUEUE: QueueId = QueueId(0);

/// Stores `count` messages of `size` bytes in one checkpoint.
pub(super) fn store(harness: &mut Harness, count: u64, size: usize) {
    store_all(harness, vec![Content(Bytes::from(vec![1; size])); usize::try_from(count).unwrap()]);
}

pub(super) fn store_all(harness: &mut Harness, messages: Vec<Content>) {
    let record = &mut harness.model.queues.get_mut(&QUEUE).unwrap().record;
    let first = record.next_sequence;
    record.next_sequence = first.plus(messages.len().try_into().unwrap());
    harness.store.apply([Change::Stored {
        queue: QUEUE,
        first,
        published_at: Timestamp(1),
        messages,
        sub_queues: Vec::new(),
    }]);
    harness.push(&[]);
    harness.dirty_all();
    harness.checkpoint();
}

pub(super) fn cursor(harness: &mut Harness, cursor: u64) {
    let record = &mut harness.model.queues.get_mut(&QUEUE).unwrap().record;
    set_frontier(record, Sequence(cursor));
    harness.push(&[]);
    harness.dirty_all();
}

#[test]
fn chunk_is_removed_when_its_last_message_is_settled() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    store(&mut harness, 3, 10_000);
    store(&mut harness, 3, 100_000);
    let tracked =
        |n| Change::Tracked { queue: QUEUE, sequence: Sequence(n), delivery_state: delivery_state(1) };
    let settled = |n| Change::Settled { queue: QUEUE, sub_queue: SubQueue::default(), sequence: Sequence(n) };
    harness.store.apply([tracked(1), tracked(2), settled(2), settled(3), tracked(4), settled(5)]);
    cursor(&mut harness, 6);
    harness.checkpoint();
    let has = |harness: &Harness, n| harness.read(QUEUE, Sequence(n)).is_some();
    assert!(has(&harness, 1) && has(&harness, 4) && has(&harness, 6));
    assert!(!has(&harness, 5), "a single-message chunk is removed with its message");
    harness.store.apply([settled(1)]);
    harness.push(&[]);
    harness.checkpoint();
    assert!(!has(&harness, 1) && has(&harness, 4) && has(&harness, 6));
    harness.store.apply([settled(4), settled(6)]);
    cursor(&mut harness, 7);
    harness.checkpoint();
    drop(harness);
    let inspection = inspect(directory.path()).unwrap();
    assert_eq!(inspection.queues, []);
    assert_eq!((inspection.parts, inspection.snapshot.tracked.len(), inspection.sweeps), (0, 0, 0));
}

fn chunks(harness: &Harness) -> usize {
    let all = (1..100).map(Sequence).collect::<Vec<_>>();
    let found = harness.store.reader().get_many(QUEUE, &all).unwrap();
    found.iter().flatten().count()
}

#[test]
fn chunk_is_kept_while_the_cursor_is_in_it() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    store(&mut harness, 3, 10);
    harness.store.apply((1..3).map(|n| Change::Settled {
        queue: QUEUE,
        sub_queue: SubQueue::default(),
        sequence: Sequence(n),
    }));
    cursor(&mut harness, 3);
    harness.checkpoint();
    assert_eq!(chunks(&harness), 3, "message 3 is alive, and its chunk with it");
    harness.store.apply([Change::Purged {
        queue: QUEUE,
        sub_queue: SubQueue::default(),
        from: Sequence(3),
        until: Sequence(4),
    }]);
    cursor(&mut harness, 4);
    harness.checkpoint();
    assert_eq!(chunks(&harness), 0, "the chunk is removed once the cursor has passed it");
}

/// A purge can end in the middle of a chunk.
#[test]
fn sweep_keeps_a_chunk_that_extends_past_its_range() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    store(&mut harness, 20_000, 100);
    harness.store.apply([Change::Purged {
        queue: QUEUE,
        sub_queue: SubQueue::default(),
        from: Sequence(1),
        until: Sequence(19_990),
    }]);
    cursor(&mut harness, 19_990);
    harness.checkpoint();
    drop(harness);
    finish_sweeps(directory.path());
    let mut harness = Harness::open(directory.path(), 0);
    assert_eq!(
        harness
            .store
            .reader()
            .scan(QUEUE, (Sequence(19_990), Sequence(u64::MAX)), 100, 1 << 20)
            .unwrap()
            .len(),
        11
    );
    harness.store.apply([Change::Purged {
        queue: QUEUE,
        sub_queue: SubQueue::default(),
        from: Sequence(19_990),
        until: Sequence(20_001),
    }]);
    cursor(&mut harness, 20_001);
    harness.checkpoint();
    drop(harness);
    assert_eq!(inspect(directory.path()).unwrap().queues, []);
}

/// Simulates a kill after a checkpoint wrote its chunks, but before its transaction.
#[test]
fn orphaned_chunks_are_removed_at_startup() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    harness.push(&[publish(1, 5)]);
    harness.checkpoint();
    drop(harness);
    let state =
        StateDb::open(Directory::open(Arc::new(OsEnv), directory.path(), 4 << 20).unwrap(), &options())
            .unwrap();
    let stray = |queue: u32, first: u64| {
        let content = Content(Bytes::from(vec![9; 70_000]));
        let message = StoredMessage { sequence: Sequence(first), published_at: Timestamp(1), content };
        let (value, parts) = chunk::encode_large(&message);
        let key = ChunkKey::new(QueueId(queue), Sequence(first));
        state.chunks.insert(key.encode(), value).unwrap();
        (0..).zip(parts).for_each(|(n, part)| state.parts.insert(key.part(n), part).unwrap());
    };
    stray(0, 6);
    stray(0, 200);
    stray(3, 1);
    // Parts are written before their chunk, so they can be orphaned on their own.
    state.parts.insert(ChunkKey::new(QueueId(7), Sequence(1)).part(0), vec![1]).unwrap();
    state.persist().unwrap();
    drop(state);
    let harness = Harness::open(directory.path(), 0);
    harness.check();
    assert_eq!(harness.store.reader().get_many(QUEUE, &[Sequence(6)]).unwrap(), [None]);
    drop(harness);
    let inspection = inspect(directory.path()).unwrap();
    assert_eq!(inspection.queues.len(), 1);
    assert_eq!(inspection.queues[0].messages, 5);
    let large = (1..=5).filter(|n| content(QUEUE, Sequence(*n)).0.len() > 30_000).count();
    assert_eq!(usize::try_from(inspection.parts).unwrap().min(1), large.min(1));
}

/// Interrupts the sweeps with a few restarts, then waits for them. Returns whether there were any.
pub(super) fn finish_sweeps(path: &std::path::Path) -> bool {
    let were_any = inspect(path).unwrap().sweeps > 0;
    (0..3).for_each(|_| drop(Harness::open(path, 0)));
    let harness = Harness::open(path, 0);
    for _ in 0..12_000 {
        if harness.store.shared.get().unwrap().sweeps.is_empty() {
            return were_any;
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    panic!("the sweeps did not finish");
}

#[test]
fn a_large_purge_is_swept_through_restarts_and_leaves_the_rest() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    store(&mut harness, 20_000, 1000);
    let tracked =
        |n| Change::Tracked { queue: QUEUE, sequence: Sequence(n), delivery_state: delivery_state(1) };
    harness.store.apply([tracked(1), tracked(40)]);
    // A message deleted before the purge has a record, but must still be removed.
    let deleted = DeliveryState { status: DeliveryStatus::Deleted, ..delivery_state(0) };
    harness.store.apply([Change::Tracked {
        queue: QUEUE,
        sequence: Sequence(9000),
        delivery_state: deleted,
    }]);
    cursor(&mut harness, 41);
    harness.checkpoint();
    harness.store.apply([Change::Purged {
        queue: QUEUE,
        sub_queue: SubQueue::default(),
        from: Sequence(41),
        until: Sequence(20_001),
    }]);
    cursor(&mut harness, 20_001);
    store(&mut harness, 10, 1000);
    drop(harness);
    finish_sweeps(directory.path());
    let inspection = inspect(directory.path()).unwrap();
    assert!(inspection.queues[0].chunks <= 3, "{:?}", inspection.queues);
    assert_eq!(inspection.snapshot.tracked.len(), 2);
    drop(inspection);
    let harness = Harness::open(directory.path(), 0);
    let reader = harness.store.reader();
    let kept =
        reader.get_many(QUEUE, &[Sequence(1), Sequence(40), Sequence(5000), Sequence(20_001)]).unwrap();
    assert_eq!(kept.iter().map(Option::is_some).collect::<Vec<_>>(), [true, true, false, true]);
    assert_eq!(reader.scan(QUEUE, (Sequence(20_001), Sequence(u64::MAX)), 100, 1 << 20).unwrap().len(), 10);
}

#[test]
fn many_dead_chunks_are_swept() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    store(&mut harness, 1200, 100_000);
    harness.store.apply([Change::Tracked {
        queue: QUEUE,
        sequence: Sequence(700),
        delivery_state: delivery_state(1),
    }]);
    cursor(&mut harness, 1199);
    harness.checkpoint();
    drop(harness);
    finish_sweeps(directory.path());
    let inspection = inspect(directory.path()).unwrap();
    assert_eq!((inspection.queues[0].chunks, inspection.parts), (3, 12));
    assert_eq!(inspection.snapshot.tracked.len(), 1);
}

#[test]
fn deleting_a_queue_removes_only_its_own_data() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    store(&mut harness, 6000, 1000);
    store(&mut harness, 2, 100_000);
    harness.store.apply([Change::Tracked {
        queue: QUEUE,
        sequence: Sequence(1),
        delivery_state: delivery_state(1),
    }]);
    cursor(&mut harness, 2);
    harness.push(&[create()]);
    let queue = QueueId(1);
    let publication = Publication::to(queue, vec![content(queue, Sequence(1))]);
    harness.push(&[bbq_types::Command::Publish(publication)]);
    harness.checkpoint();
    harness.push(&[bbq_types::Command::DeleteQueue { queue: QUEUE }]);
    harness.checkpoint();
    harness.check();
    drop(harness);
    finish_sweeps(directory.path());
    let inspection = inspect(directory.path()).unwrap();
    assert_eq!(inspection.queues.iter().map(|queue| queue.queue).collect::<Vec<_>>(), [queue]);
    assert_eq!(
        (inspection.snapshot.queues.len(), inspection.snapshot.tracked.len(), inspection.parts),
        (1, 0, 0)
    );
}

/// The checkpoint thread finds its next request, the one to stop, as soon as the checkpoint is done.
#[test]
fn a_sweep_advances_although_the_checkpoint_thread_is_never_idle() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    store(&mut harness, 100, 1000);
    harness.push(&[bbq_types::Command::DeleteQueue { queue: QUEUE }]);
    harness.synced();
    harness.begin_checkpoint();
    drop(harness);
    let directory = Directory::open(Arc::new(OsEnv), directory.path(), 4 << 20).unwrap();
    let state = StateDb::open(directory, &options()).unwrap();
    assert!(state.queues.is_empty(), "the checkpoint must have finished");
    assert!(state.chunks.is_empty());
}

/// Simulates a kill after the transaction that scheduled a sweep, before its first step.
#[test]
fn pending_sweep_runs_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    store(&mut harness, 3000, 1000);
    drop(harness);
    let state = Arc::new(
        StateDb::open(Directory::open(Arc::new(OsEnv), directory.path(), 4 << 20).unwrap(), &options())
            .unwrap(),
    );
    let row = state.queues.get(rows::queue_key(QUEUE)).unwrap();
    state.queues.remove(rows::queue_key(QUEUE)).unwrap();
    state
        .sweeps
        .insert(rows::sweep_key(QUEUE, Sequence(0)), &rows::encode_sweep_end(Sequence(u64::MAX)))
        .unwrap();
    let mut checksums = Checksums::default();
    checksums.record_row_change("queues", &rows::queue_key(QUEUE), row.as_deref(), None);
    tree::transaction([&state.meta], |[meta]| checksums.write(&meta)).unwrap();
    state.persist().unwrap();
    drop(state);
    assert!(finish_sweeps(directory.path()));
    assert_eq!(inspect(directory.path()).unwrap().queues, []);
}
