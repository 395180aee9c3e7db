//! Tests of which producer calls the engine remembers, and for how long.

use bbq_types::{
    Command, DirtyRecords, Duration, Fanout, PRODUCER_RETENTION, PRODUCERS_BYTES_MAX, ProducerId,
    ProducerName, ProducerRequest, PublishResult, Published, QueueId, Sequence, Timestamp,
};

use crate::producers::Producers;
use crate::{Engine, PriorResult};

fn call(owner: &str, id: u64, number: u64, first_open: u64) -> ProducerRequest {
    let producer = ProducerName { owner: owner.into(), id: ProducerId([id, 0]) };
    ProducerRequest {
        producer,
        request_sequence: number,
        first_unconfirmed_sequence: first_open,
        request_hash: 0,
    }
}

fn stored() -> PublishResult {
    let published = Published { first: Sequence(1), duplicates: Vec::new() };
    PublishResult::new(&[Fanout { queue: QueueId(0), from: 0, count: 1 }], &[published])
}

/// As the engine does it.
fn publish(all: &mut Producers, call: ProducerRequest, now: u64) -> Option<PriorResult> {
    let recalled = all.recall(&call);
    if recalled.is_none() {
        all.remember(call, stored(), Timestamp(now));
    }
    recalled
}

#[test]
fn who_makes_too_much_forgets_its_own_oldest_and_stores_nothing_twice() {
    let mut all = Producers::new(2 << 20);
    assert_eq!(publish(&mut all, call("shop", 0, 1, 1), 1), None);
    for stranger in ["a", "b", "c"] {
        (0..2000).for_each(|id| assert_eq!(publish(&mut all, call(stranger, id, 1, 1), id), None));
        all.verify();
    }
    assert_eq!(all.recall(&call("shop", 0, 1, 1)), Some(PriorResult::Completed(stored())));
    assert_eq!(all.recall(&call("c", 1999, 1, 1)), Some(PriorResult::Completed(stored())));
    assert_eq!(all.recall(&call("c", 0, 1, 1)), Some(PriorResult::OutcomeUnknown));
    assert_eq!(all.recall(&call("c", 0, 2, 2)), None, "new calls are taken");
}

#[test]
fn an_owner_with_more_producers_than_fit_gets_no_new_ones_until_old_ones_are_forgotten() {
    let mut all = Producers::new(1 << 20);
    let refused = (0..).find(|&id| publish(&mut all, call("a", id, 1, 1), id).is_some()).unwrap();
    assert!(matches!(all.recall(&call("a", refused, 1, 1)), Some(PriorResult::TooManyProducers(_))));
    all.verify();
    for id in 0..refused {
        assert!(all.recall(&call("a", id, 1, 1)).is_some(), "call 1 of producer {id} would be stored twice");
    }
    assert_eq!(publish(&mut all, call("a", 0, 2, 2), refused), None, "those that are known go on");
    assert_eq!(publish(&mut all, call("b", 0, 1, 1), refused), None, "and so do others");
    all.forget_old(Timestamp(refused + PRODUCER_RETENTION.0), 10);
    assert_eq!(publish(&mut all, call("a", refused, 1, 1), refused), None);
    all.verify();
}

#[test]
fn an_application_that_is_alone_may_start_200_000_producers_in_ten_minutes() {
    let mut all = Producers::default();
    all.remember(call("a-token-with-a-name", 1, 1, 1), stored(), Timestamp(1));
    assert!(PRODUCERS_BYTES_MAX / 2 / all.bytes() >= 200_000, "{} bytes each", all.bytes());
}

#[test]
fn a_call_that_came_and_went_between_two_checkpoints_is_never_written() {
    let mut all = Producers::default();
    (1..=1000).for_each(|number| _ = publish(&mut all, call("a", 1, number, number), number));
    let mut dirty = DirtyRecords::default();
    all.take_dirty(&mut dirty);
    let kept: Vec<_> = dirty.producers.values().flatten().collect();
    assert_eq!((kept.len(), kept[0].requests.len()), (1, 1));
    let mut dirty = DirtyRecords::default();
    all.take_dirty(&mut dirty);
    assert_eq!(dirty, DirtyRecords::default(), "what has not changed is not written again");
}

#[test]
fn those_whose_time_is_over_go_though_nobody_makes_another_call() {
    let mut engine = Engine::default();
    let mut all = Producers::default();
    (0..10).for_each(|id| _ = publish(&mut all, call("a", id, 1, 1), 1));
    let mut dirty = DirtyRecords::default();
    all.take_dirty(&mut dirty);
    engine =
        engine.with_producers(dirty.producers.into_iter().filter_map(|(name, kept)| Some((name, kept?))));
    let late = Timestamp(1).after(PRODUCER_RETENTION);
    assert!(!engine.needs_pruning(Timestamp(late.0 - 1)) && engine.needs_pruning(late));
    engine.apply(late, Command::Prune { limit: 64 }, &mut Default::default());
    assert_eq!(engine.take_dirty().producers.len(), 4, "a command forgets only so many");
    engine.apply(late.after(Duration(1)), Command::Prune { limit: 1000 }, &mut Default::default());
    assert!(!engine.needs_pruning(late));
    engine.verify();
}
