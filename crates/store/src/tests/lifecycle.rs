//! Opening and validating a directory, lookups across the layers, checkpoints and backpressure.

use std::fs;

use bbq_types::{
    Change, ClusterVersion, Command, Content, EngineRecord, Publication, QueueId, Sequence, SubQueue,
    Timestamp,
};
use bytes::Bytes;

use super::model::{Harness, content, delivery_state, options, set_frontier};
use crate::inspect::inspect;
use crate::{Lookup, OpenError, Pressure, Snapshot, StoreEvent, StoreOptions, open};

const QUEUE: QueueId = QueueId(0);

pub(super) fn create() -> Command {
    Command::CreateQueue { name: "q".parse().unwrap(), settings: Default::default() }
}

pub(super) fn publish(first: u64, count: u64) -> Command {
    let messages = (first..first + count).map(|n| content(QUEUE, Sequence(n))).collect();
    Command::Publish(Publication::to(QUEUE, messages))
}

fn hot(harness: &Harness, sequence: u64) -> bool {
    matches!(harness.store.lookup(QUEUE, Sequence(sequence)), Lookup::Hot(_))
}

#[test]
fn an_empty_directory_becomes_a_store() {
    let directory = tempfile::tempdir().unwrap();
    for path in [directory.path().to_owned(), directory.path().join("a/b/c")] {
        let opened = open(&path, &options()).unwrap();
        assert_eq!(opened.snapshot, Snapshot::default());
        assert_eq!(opened.replay.count(), 0);
        drop(opened.store);
        assert!(fs::read_to_string(path.join("FORMAT")).unwrap().starts_with("bbq format 18 "));
        fs::remove_dir_all(&path).unwrap();
    }
}

/// A kill during startup may leave a partial sled snapshot, which sled would mistake for a complete one.
#[test]
fn partial_sled_snapshot_does_not_prevent_opening() {
    let directory = tempfile::tempdir().unwrap();
    drop(open(directory.path(), &options()).unwrap());
    for part in [&b""[..], b"half of a snapshot, and more of it than a checksum"] {
        let path = directory.path().join("state").join("snap.7FFFFFFFFFFFFFFF.generating");
        fs::write(&path, part).unwrap();
        drop(open(directory.path(), &options()).unwrap());
        assert!(!path.exists());
    }
}

#[test]
fn second_open_reports_the_pid_of_the_lock_holder() {
    let directory = tempfile::tempdir().unwrap();
    let first = open(directory.path(), &options()).unwrap();
    let Err(error) = open(directory.path(), &options()) else { panic!("opened twice") };
    let OpenError::Locked { pid, .. } = &error else { panic!("{error}") };
    assert_eq!(*pid, std::process::id().to_string());
    assert!(error.to_string().contains(&directory.path().display().to_string()), "{error}");
    drop(first);
    open(directory.path(), &options()).unwrap();
}

#[test]
fn foreign_directory_or_unsupported_format_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    fs::write(path.join("holiday.jpg"), b"x").unwrap();
    let Err(OpenError::ForeignDirectory { found, .. }) = open(path, &options()) else { panic!("opened") };
    assert_eq!(found, "holiday.jpg");
    for other in [1, ClusterVersion::BASELINE.0 - 1, ClusterVersion::NEWEST.0 + 1].map(ClusterVersion) {
        fs::write(path.join("FORMAT"), format!("bbq format {other} shards 3\n")).unwrap();
        let Err(OpenError::UnsupportedFormat { found, .. }) = open(path, &options()) else {
            panic!("opened")
        };
        assert_eq!(found, other);
    }
    fs::write(
        path.join("FORMAT"),
        format!("bbq format 99 crc32 {:08x}\n", crc32fast::hash(b"bbq format 99")),
    )
    .unwrap();
    assert!(matches!(
        open(path, &options()),
        Err(OpenError::UnsupportedFormat { found: ClusterVersion(99), .. })
    ));
    fs::write(path.join("FORMAT"), "something\n").unwrap();
    let Err(OpenError::Corrupt { .. }) = open(path, &options()) else { panic!("opened") };
    assert!(!path.join("state").exists(), "nothing was created");
}

#[test]
fn a_directory_with_only_lost_and_found_is_empty() {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("lost+found")).unwrap();
    crate::init_directory(directory.path(), &options()).unwrap();
    assert!(!crate::has_data(directory.path()));
    open(directory.path(), &options()).unwrap();
}

#[test]
fn interrupted_first_start_is_retried() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("LOCK"), "12\n").unwrap();
    fs::write(directory.path().join("FORMAT.new"), "bbq for").unwrap();
    open(directory.path(), &options()).unwrap();
}

#[test]
fn out_of_range_option_is_rejected_by_name() {
    let directory = tempfile::tempdir().unwrap();
    let tiny = StoreOptions { segment_bytes: 1, ..options() };
    let Err(error) = open(directory.path(), &tiny) else { panic!("opened") };
    assert_eq!(error.to_string(), "store.segment_bytes is 1, it must be 65536 to 1073741824");
    let odd = StoreOptions { sled_segment_bytes: 5 << 20, ..options() };
    assert!(matches!(
        open(directory.path(), &odd),
        Err(OpenError::Options { field: "sled_segment_bytes", .. })
    ));
}

#[test]
fn sled_segment_size_is_fixed_at_creation() {
    let directory = tempfile::tempdir().unwrap();
    drop(open(directory.path(), &options()).unwrap());
    let other = StoreOptions { sled_segment_bytes: 16 << 20, ..options() };
    open(directory.path(), &other).unwrap();
}

#[test]
fn reads_go_through_active_frozen_and_state_in_this_order() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    harness.push(&[publish(1, 4)]);
    assert!(hot(&harness, 1), "in the active memtable");
    harness.begin_checkpoint();
    assert!(hot(&harness, 1), "in the frozen memtable");
    harness.store.apply([Change::Settled {
        queue: QUEUE,
        sub_queue: SubQueue::default(),
        sequence: Sequence(2),
    }]);
    assert_eq!(
        harness.store.lookup(QUEUE, Sequence(2)),
        Lookup::Gone,
        "the active memtable shadows the frozen one"
    );
    harness.until(|store| !store.checkpoint_running());
    assert_eq!(harness.store.lookup(QUEUE, Sequence(1)), Lookup::Cold);
    assert_eq!(harness.store.lookup(QUEUE, Sequence(2)), Lookup::Gone, "and the state database");
    assert_eq!(
        harness.store.reader().scan(QUEUE, (Sequence(1), Sequence(u64::MAX)), 99, 9_999_999).unwrap().len(),
        4
    );
    let tracked = Change::Tracked { queue: QUEUE, sequence: Sequence(3), delivery_state: delivery_state(1) };
    harness.store.apply([tracked]);
    assert_eq!(
        harness.store.lookup(QUEUE, Sequence(3)),
        Lookup::Cold,
        "a delivery state does not make a message hot"
    );
    harness.store.apply([Change::Purged {
        queue: QUEUE,
        sub_queue: SubQueue::default(),
        from: Sequence(4),
        until: Sequence(5),
    }]);
    assert_eq!(harness.store.lookup(QUEUE, Sequence(4)), Lookup::Gone);
    harness.store.apply([Change::Deleted { queue: QUEUE }]);
    assert_eq!(harness.store.lookup(QUEUE, Sequence(1)), Lookup::Gone);
}

#[test]
fn checkpoint_round_trips() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 5);
    for _ in 0..400 {
        harness.step();
    }
    harness.checkpoint();
    harness.check();
    let model = harness.model.clone();
    let last = harness.last;
    drop(harness);
    let inspection = inspect(directory.path()).unwrap();
    assert_eq!(inspection.snapshot.applied, last);
    assert_eq!(inspection.journal.bytes, 0);
    let tracked: usize = model.queues.values().map(|queue| queue.tracked.len()).sum();
    assert!(tracked > 0);
    let paged: u64 = inspection.snapshot.pages.iter().map(|(_, page)| page.live.count()).sum();
    assert!(paged > 0);
    assert_eq!(inspection.snapshot.tracked.len() + usize::try_from(paged).unwrap(), tracked);
    assert!(inspection.queues.iter().any(|queue| queue.records > 0));
    drop(inspection);
    let harness = Harness::open(directory.path(), 5);
    assert_eq!(harness.model, model);
    harness.check();
}

#[test]
fn short_lived_messages_never_reach_the_state_database() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    harness.push(&[publish(1, 100)]);
    for sequence in (1..=100).map(Sequence) {
        harness.store.apply([Change::Settled { queue: QUEUE, sub_queue: SubQueue::default(), sequence }]);
    }
    set_frontier(&mut harness.model.queues.get_mut(&QUEUE).unwrap().record, Sequence(101));
    harness.dirty_all();
    harness.begin_checkpoint();
    let mut stored = None;
    while harness.store.checkpoint_running() {
        let event = harness.events.blocking_recv().unwrap();
        harness.store.handle(&event);
        if let StoreEvent::Checkpointed { messages, chunks, sled_blobs: blobs, .. } = event {
            stored = Some((messages, chunks, blobs));
        }
    }
    assert_eq!(stored, Some((0, 0, 0)));
}

#[test]
fn single_publishes_are_packed_together() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    let small = |_| Content(Bytes::from_static(b"small"));
    for n in 1..=1000 {
        let messages: Vec<Content> = (0..1).map(small).collect();
        let change = Change::Stored {
            queue: QUEUE,
            first: Sequence(n),
            published_at: Timestamp(1),
            messages,
            sub_queues: Vec::new(),
        };
        harness.store.apply([change]);
    }
    let record = &mut harness.model.queues.get_mut(&QUEUE).unwrap().record;
    record.next_sequence = Sequence(1001);
    harness.dirty_all();
    harness.checkpoint();
    assert_eq!(
        harness.store.reader().scan(QUEUE, (Sequence(1), Sequence(u64::MAX)), 2000, 1 << 20).unwrap().len(),
        1000
    );
    drop(harness);
    let inspection = inspect(directory.path()).unwrap();
    assert_eq!((inspection.queues[0].chunks, inspection.queues[0].messages), (2, 1000));
}

#[test]
fn a_message_of_4_mib_reads_back() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    let body: Bytes = (0..4_u32 << 20).map(|n| (n % 251).to_le_bytes()[0]).collect::<Vec<u8>>().into();
    let messages = vec![content(QUEUE, Sequence(1)), Content(body.clone()), content(QUEUE, Sequence(3))];
    harness.push(&[Command::Publish(Publication::to(QUEUE, messages))]);
    harness.synced();
    drop(harness);
    let mut harness = Harness::open(directory.path(), 0);
    assert_eq!(harness.read(QUEUE, Sequence(2)).unwrap().content.0, body, "from the journal");
    harness.checkpoint();
    assert_eq!(harness.read(QUEUE, Sequence(2)).unwrap().content.0, body, "from the state database");
    let reader = harness.store.reader();
    assert_eq!(
        reader.scan(QUEUE, (Sequence(1), Sequence(u64::MAX)), 9, 100).unwrap().len(),
        1,
        "bytes are bounded"
    );
    assert_eq!(
        reader.scan(QUEUE, (Sequence(2), Sequence(u64::MAX)), 9, 100).unwrap().len(),
        1,
        "but one always fits"
    );
    assert_eq!(
        reader.scan(QUEUE, (Sequence(1), Sequence(u64::MAX)), 2, 8 << 20).unwrap().len(),
        2,
        "messages are bounded"
    );
    assert_eq!(reader.scan(QUEUE, (Sequence(1), Sequence(u64::MAX)), 9, 8 << 20).unwrap().len(), 3);
    assert_eq!(reader.scan(QUEUE, (Sequence(4), Sequence(u64::MAX)), 9, 8 << 20).unwrap(), []);
    let named = reader.get_many(QUEUE, &[Sequence(3), Sequence(9), Sequence(2)]).unwrap();
    assert_eq!(named.iter().map(Option::is_some).collect::<Vec<_>>(), [true, false, true]);
}

#[test]
fn backpressure_stops_publishes_before_leases() {
    let directory = tempfile::tempdir().unwrap();
    let small = StoreOptions {
        memtable_publish_bytes_max: 1 << 20,
        memtable_lease_bytes_max: 2 << 20,
        memtable_tracked_max: 3,
        ..options()
    };
    let mut opened = open(directory.path(), &small).unwrap();
    let store = &mut opened.store;
    let mut stored = |first: u64| {
        let messages = vec![Content(Bytes::from(vec![0; 400 << 10]))];
        store.apply([Change::Stored {
            queue: QUEUE,
            first: Sequence(first),
            published_at: Timestamp(1),
            messages,
            sub_queues: Vec::new(),
        }]);
        (store.pressure(), store.checkpoint_due())
    };
    assert_eq!(stored(1), (Pressure::None, true));
    assert_eq!(stored(2), (Pressure::None, true));
    assert_eq!(stored(3), (Pressure::Publishers, true));
    assert_eq!((4..7).map(stored).last(), Some((Pressure::Publishers, true)), "publishes stop no lease");
    assert!(!opened.store.is_checkpoint_lagging());
    for sequence in (1..7).map(Sequence) {
        opened.store.apply([Change::Settled { queue: QUEUE, sub_queue: SubQueue::default(), sequence }]);
    }
    assert_eq!((opened.store.pressure(), opened.store.checkpoint_due()), (Pressure::None, false));
    let settle = |n| Change::Settled { queue: QUEUE, sub_queue: SubQueue::default(), sequence: Sequence(n) };
    opened.store.apply((100..103).map(settle));
    assert!(opened.store.checkpoint_due(), "many settlements make a checkpoint due");
    assert!(!opened.store.is_checkpoint_lagging());
    opened.store.apply((103..105).map(settle));
    assert!(opened.store.is_checkpoint_lagging(), "background work pauses first");
    assert_eq!(opened.store.pressure(), Pressure::None);
    opened.store.apply((105..107).map(settle));
    assert_eq!(opened.store.pressure(), Pressure::Leases);
}

#[test]
fn leases_wait_once_their_own_changes_fill_the_memtable() {
    let directory = tempfile::tempdir().unwrap();
    let small =
        StoreOptions { memtable_publish_bytes_max: 1 << 20, memtable_lease_bytes_max: 2 << 20, ..options() };
    let store =
        &mut open(directory.path(), &StoreOptions { memtable_tracked_max: 10_000, ..small }).unwrap().store;
    let settled = |n: u64| Change::Settled {
        queue: QUEUE,
        sub_queue: SubQueue::default(),
        sequence: Sequence(n << 10),
    };
    store.apply((0..1000).map(settled));
    assert_eq!(store.pressure(), Pressure::Publishers);
    store.apply((1000..2000).map(settled));
    assert_eq!(store.pressure(), Pressure::Leases);
}

/// One queue has used more than half of the tracked-message budget.
#[test]
fn queue_with_many_leases_leaves_budget_for_others() {
    let directory = tempfile::tempdir().unwrap();
    let small = StoreOptions { memtable_tracked_max: 4, ..options() };
    let store = &mut open(directory.path(), &small).unwrap().store;
    let settled = |n| Change::Settled { queue: QUEUE, sub_queue: SubQueue::default(), sequence: Sequence(n) };
    store.apply((0..5).map(settled));
    assert!(store.may_lease(QUEUE));
    store.apply((5..8).map(settled));
    assert!(!store.may_lease(QUEUE), "it waits for a checkpoint");
    assert!(store.may_lease(QueueId(7)), "others don't");
    store.begin_checkpoint(
        bbq_types::LogId::default(),
        EngineRecord::default(),
        bbq_types::DirtyRecords::default(),
    );
    assert!(!store.may_lease(QUEUE), "the checkpoint has not finished");
}

/// An engine bug must fail the checkpoint instead of losing messages.
#[test]
fn a_checkpoint_without_its_queue_record_fails() {
    let directory = tempfile::tempdir().unwrap();
    let mut harness = Harness::open(directory.path(), 0);
    harness.push(&[create()]);
    harness.push(&[publish(1, 1)]);
    harness.store.begin_checkpoint(harness.last, EngineRecord::default(), bbq_types::DirtyRecords::default());
    let failed = loop {
        match harness.events.blocking_recv().unwrap() {
            StoreEvent::Failed { error: what } => break what,
            StoreEvent::Checkpointed { .. } => panic!("the checkpoint succeeded"),
            StoreEvent::Written { .. }
            | StoreEvent::Durable { .. }
            | StoreEvent::Truncated { .. }
            | StoreEvent::RolledBack(_)
            | StoreEvent::Scrubbed { .. }
            | StoreEvent::Damaged { .. }
            | StoreEvent::BadValue { .. }
            | StoreEvent::Compacted(_)
            | StoreEvent::DiskChecked(_) => {}
        }
    };
    assert!(failed.contains("queue 0 has changes but no record"), "{failed}");
}
