use bbq_types::{Attempt, DeliveryState, DeliveryStatus, Epoch};
use bytes::Bytes;

use super::sub_queue::MESSAGE_COST;
use super::*;

const QUEUE: QueueId = QueueId(1);

fn stored(first: u64, count: usize) -> Change {
    let messages = vec![Content(Bytes::from_static(b"body")); count];
    Change::Stored {
        queue: QUEUE,
        first: Sequence(first),
        published_at: Timestamp(9),
        messages,
        sub_queues: Vec::new(),
    }
}

fn tracked(sequence: u64) -> Change {
    let attempt = Attempt(1);
    let epoch = Epoch(1);
    let sub_queue = SubQueue::default();
    let delivery_state =
        DeliveryState { attempt, epoch, ..DeliveryState::unleased(4, sub_queue, DeliveryStatus::Ready) };
    Change::Tracked { queue: QUEUE, sequence: Sequence(sequence), delivery_state }
}

fn settled(sequence: u64) -> Change {
    Change::Settled { queue: QUEUE, sub_queue: SubQueue::default(), sequence: Sequence(sequence) }
}

fn purged(from: u64, until: u64) -> Change {
    Change::Purged {
        queue: QUEUE,
        sub_queue: SubQueue::default(),
        from: Sequence(from),
        until: Sequence(until),
    }
}

fn memtable(changes: impl IntoIterator<Item = Change>) -> Memtable {
    let mut memtable = Memtable::default();
    changes.into_iter().for_each(|change| memtable.apply(change));
    memtable
}

/// One letter per sequence from 0: `h` for present, `g` for gone, `.` for unknown.
fn lookups(memtable: &Memtable, until: u64) -> String {
    let letter = |sequence| match memtable.find(QUEUE.into(), Sequence(sequence)) {
        MemtableLookup::Present(message) => {
            assert_eq!((message.sequence, message.published_at), (Sequence(sequence), Timestamp(9)));
            'h'
        }
        MemtableLookup::Gone => 'g',
        MemtableLookup::Unknown => '.',
    };
    (0..until).map(letter).collect()
}

#[test]
fn message_is_present_until_it_is_settled() {
    let memtable = memtable([stored(3, 3), stored(6, 1), tracked(4), settled(4), settled(6)]);
    assert_eq!(lookups(&memtable, 7), "...hghg");
}

#[test]
fn message_published_and_settled_leaves_no_trace() {
    let memtable = memtable([stored(3, 2), tracked(3), tracked(4), settled(3), settled(4)]);
    assert_eq!((memtable.bytes(), memtable.delta_count()), (0, 0));
    assert_eq!(memtable.sub_queues[&QUEUE.into()].messages().count(), 0);
    assert!(memtable.sub_queues[&QUEUE.into()].deltas.is_empty());
}

#[test]
fn settling_shadows_a_message_in_an_older_layer() {
    let memtable = memtable([tracked(1), settled(1), settled(2), tracked(3)]);
    assert_eq!(lookups(&memtable, 4), ".gg.");
    assert_eq!(memtable.delta_count(), 3);
}

#[test]
fn a_purge_hides_its_span_in_every_layer() {
    let memtable = memtable([stored(5, 1000), purged(2, 8), purged(8, 900)]);
    assert_eq!(lookups(&memtable, 10), "..gggggggg");
    assert_eq!(lookups(&memtable, 901).chars().rev().take(2).collect::<String>(), "hg");
    assert_eq!(memtable.sub_queues[&QUEUE.into()].messages().count(), 105);
    assert_eq!(memtable.sub_queues[&QUEUE.into()].purged.len(), 1, "adjacent spans are merged");
}

#[test]
fn a_deleted_queue_is_gone_and_frees_its_memory() {
    let memtable = memtable([stored(1, 5), tracked(2), Change::Deleted { queue: QUEUE }]);
    assert_eq!(lookups(&memtable, 3), "ggg");
    assert_eq!((memtable.bytes(), memtable.delta_count()), (0, 0));
}

#[test]
fn memory_is_counted_up_and_down() {
    let mut memtable = memtable([stored(1, 2), stored(3, 1)]);
    assert_eq!(memtable.bytes(), 3 * (4 + MESSAGE_COST));
    memtable.apply(tracked(1));
    assert_eq!(memtable.bytes(), 3 * (4 + MESSAGE_COST) + DELTA_COST);
    memtable.apply(settled(1));
    memtable.apply(purged(2, 3));
    assert_eq!(memtable.bytes(), 4 + MESSAGE_COST);
    assert_eq!(
        memtable.sub_queues[&QUEUE.into()].messages().map(|message| message.sequence.0).collect::<Vec<_>>(),
        [3]
    );
}

/// Consecutive messages of one sub-queue need not have consecutive sequences.
#[test]
fn interleaved_sub_queues_are_kept_apart() {
    let sub_queue = SubQueue::of(bbq_types::Priority::MAX);
    let messages = vec![Content(Bytes::from_static(b"body")); 6];
    let sub_queues = vec![(1, sub_queue), (4, sub_queue)];
    let first = Sequence(10);
    let published_at = Timestamp(9);
    let mut memtable = memtable([Change::Stored { queue: QUEUE, first, published_at, messages, sub_queues }]);
    let of = |memtable: &Memtable, sub_queue: SubQueue, from| {
        let found = memtable.messages_from(SubQueueId::new(QUEUE, sub_queue), Sequence(from));
        found.map(|message| message.sequence.0).collect::<Vec<_>>()
    };
    assert_eq!(of(&memtable, SubQueue::default(), 0), [10, 12, 13, 15]);
    assert_eq!((of(&memtable, sub_queue, 0), of(&memtable, sub_queue, 12)), (vec![11, 14], vec![14]));
    assert!(matches!(
        memtable.find(SubQueueId::new(QUEUE, sub_queue), Sequence(14)),
        MemtableLookup::Present(_)
    ));
    memtable.apply(Change::Settled { queue: QUEUE, sub_queue, sequence: Sequence(11) });
    memtable.apply(purged(10, 13));
    assert_eq!(
        (of(&memtable, SubQueue::default(), 0), of(&memtable, sub_queue, 0)),
        (vec![13, 15], vec![14])
    );
}

#[test]
fn settled_messages_count_while_a_neighbour_keeps_their_buffer() {
    let mut memtable = memtable([stored(1, 100)]);
    let full = memtable.usage();
    (1..100).for_each(|sequence| memtable.apply(settled(sequence)));
    assert_eq!(memtable.usage(), full);
    memtable.apply(settled(100));
    assert_eq!(full.bytes() - memtable.usage().bytes(), 100 * (4 + MESSAGE_COST));
}

#[test]
fn scattered_changes_of_stored_messages_cost_more_than_consecutive_ones() {
    let cost = |step: u64| memtable((0..1000).map(|number| tracked(number * step))).usage().delivery_bytes;
    assert!(cost(1000) > 5 * cost(1));
}
