use super::kept_free::KEPT_FREE;
use super::silence::SILENT;
use super::*;

fn credit(messages: u32, bytes: u64) -> Credit {
    Credit { messages, bytes }
}

fn join(dispatch: &mut Dispatch, id: u64, credit: Credit) -> Arc<Unsent> {
    let unsent = Arc::new(Unsent::default());
    dispatch.join(LeaseOwnerId(id), credit, Credit::default(), Arc::clone(&unsent));
    unsent
}

fn takes(dispatch: &mut Dispatch, size: u32) -> Option<u64> {
    dispatch.take(size).map(|lease_owner| lease_owner.0)
}

#[test]
fn messages_go_round_robin() {
    let mut dispatch = Dispatch::default();
    for id in 1..=3 {
        join(&mut dispatch, id, credit(2, 100));
    }
    let order: Vec<_> = std::iter::from_fn(|| dispatch.take(1)).map(|lease_owner| lease_owner.0).collect();
    assert_eq!(order, [1, 2, 3, 1, 2, 3]);
    assert!(!dispatch.hungry(Among::All));
    dispatch.untaken(LeaseOwnerId(2), 1);
    assert_eq!(dispatch.take(1), Some(LeaseOwnerId(2)));
}

#[test]
fn one_message_always_fits_and_a_full_consumer_blocks_nobody() {
    let mut dispatch = Dispatch::default();
    join(&mut dispatch, 1, credit(10, 5));
    join(&mut dispatch, 2, credit(10, 100));
    assert_eq!(dispatch.take(50), Some(LeaseOwnerId(1)));
    assert_eq!(dispatch.take(50), Some(LeaseOwnerId(2)));
    assert_eq!(dispatch.take(50), Some(LeaseOwnerId(2)));
    assert_eq!(dispatch.take(50), None);
    dispatch.untaken(LeaseOwnerId(1), 50);
    assert_eq!(dispatch.take(50), Some(LeaseOwnerId(1)));
}

#[test]
fn one_that_let_a_lease_run_out_gets_nothing_and_then_one_at_a_time_until_it_settles_one() {
    let mut dispatch = Dispatch::default();
    let unsent = join(&mut dispatch, 1, credit(3, 100));
    while dispatch.take(1).is_some() {}
    let _ = unsent.sent(credit(3, 3));
    (0..3).for_each(|at| dispatch.ran_out(LeaseOwnerId(1), (Sequence(at), 1), Timestamp(0)));
    dispatch.pass_time(Timestamp(SILENT.0 - 1));
    assert_eq!(dispatch.take(1), None, "it may be dead");
    assert!(dispatch.waits_for_time() && !dispatch.has_idle(Among::All, Timestamp(0)));
    dispatch.pass_time(Timestamp(SILENT.0));
    assert_eq!((dispatch.take(1), dispatch.take(1)), (Some(LeaseOwnerId(1)), None));
    let _ = unsent.sent(credit(1, 1));
    dispatch.settled(LeaseOwnerId(1), 1);
    let order: Vec<_> = std::iter::from_fn(|| dispatch.take(1)).collect();
    assert_eq!(order.len(), 3);
}

#[test]
fn a_consumer_that_closes_gets_nothing_however_much_it_settles() {
    let mut dispatch = Dispatch::default();
    dispatch.join(LeaseOwnerId(1), credit(0, 0), credit(2, 2), Arc::default());
    dispatch.settled(LeaseOwnerId(1), 1);
    dispatch.ran_out(LeaseOwnerId(1), (Sequence(9), 1), Timestamp(0));
    dispatch.pass_time(Timestamp(SILENT.0));
    for among in [Among::All, Among::Oldest, Among::Holder(LeaseOwnerId(1))] {
        assert!(!dispatch.hungry(among) && !dispatch.has_idle(among, Timestamp(0)));
        assert_eq!(dispatch.take_among(among, 1), None);
        assert_eq!(dispatch.take_alone(among, 1), None);
    }
    assert_eq!(dispatch.free_messages(), 0);
}

#[test]
fn one_that_left_gets_nothing() {
    let mut dispatch = Dispatch::default();
    join(&mut dispatch, 1, credit(1, 1));
    dispatch.leave(LeaseOwnerId(1));
    assert_eq!(dispatch.take(1), None);
    assert!(dispatch.is_empty());
}

#[test]
fn the_oldest_takes_all_and_the_next_takes_over() {
    let mut dispatch = Dispatch::default();
    for id in [7, 3, 5] {
        join(&mut dispatch, id, credit(2, 100));
    }
    let take =
        |dispatch: &mut Dispatch| dispatch.take_among(Among::Oldest, 1).map(|lease_owner| lease_owner.0);
    assert_eq!([take(&mut dispatch), take(&mut dispatch), take(&mut dispatch)], [Some(7), Some(7), None]);
    assert!(!dispatch.hungry(Among::Oldest) && dispatch.hungry(Among::Holder(LeaseOwnerId(5))));
    dispatch.untaken(LeaseOwnerId(7), 1);
    assert_eq!(take(&mut dispatch), Some(7));
    dispatch.leave(LeaseOwnerId(7));
    assert_eq!(take(&mut dispatch), Some(3));
    assert_eq!(dispatch.take_among(Among::Holder(LeaseOwnerId(7)), 1), None);
}

#[test]
fn coming_and_going_leaves_nothing_behind() {
    let mut dispatch = Dispatch::default();
    for id in 0..10_000 {
        join(&mut dispatch, id, credit(1, 1));
        dispatch.leave(LeaseOwnerId(id));
    }
    assert!(dispatch.ring.len() <= 65, "{}", dispatch.ring.len());
    assert!(dispatch.arrivals.is_empty());
}

/// The large message goes to another; the small ones behind it come to whoever has room for them, in turn.
#[test]
fn who_had_no_room_for_a_large_message_gets_a_smaller_one() {
    let mut dispatch = Dispatch::default();
    join(&mut dispatch, 1, credit(10, 10));
    assert_eq!(takes(&mut dispatch, 6), Some(1));
    assert_eq!(takes(&mut dispatch, 5), None);
    assert!(dispatch.hungry(Among::All));
    assert_eq!(takes(&mut dispatch, 1), Some(1));
    join(&mut dispatch, 2, credit(10, 100));
    assert_eq!(takes(&mut dispatch, 50), Some(2));
    let turns: Vec<_> = std::iter::from_fn(|| takes(&mut dispatch, 1)).take(5).collect();
    assert_eq!(turns, [2, 1, 2, 1, 2]);
}

/// Counted in steps, not in time: the ring and the tight ones are all that `take` walks through.
#[test]
fn ten_thousand_with_little_room_do_not_make_each_message_slow() {
    let mut dispatch = Dispatch::default();
    for id in 0..10_000 {
        join(&mut dispatch, id, credit(10, 10));
    }
    for _ in 0..10_000 {
        assert!(dispatch.take(5).is_some());
    }
    assert_eq!(dispatch.take(6), None);
    assert_eq!((dispatch.ring.len(), dispatch.tight.len()), (0, 10_000));
    for _ in 0..100 {
        assert!(dispatch.take(1).is_some());
        assert!(dispatch.ring.len() <= 1, "one came back for one message");
        assert_eq!(dispatch.take(6), None);
    }
}

#[test]
fn who_gets_a_message_alone_holds_nothing_else_until_it_is_settled() {
    let mut dispatch = Dispatch::default();
    let unsent = join(&mut dispatch, 1, credit(3, 100));
    join(&mut dispatch, 2, credit(3, 100));
    assert_eq!([takes(&mut dispatch, 1), takes(&mut dispatch, 1)], [Some(1), Some(2)]);
    assert!(!dispatch.has_idle(Among::All, Timestamp(0)), "both are busy, and the first is kept free");
    let others: Vec<_> = std::iter::from_fn(|| takes(&mut dispatch, 1)).collect();
    assert_eq!(others, [2, 2]);
    let _ = unsent.sent(credit(1, 1));
    dispatch.settled(LeaseOwnerId(1), 1);
    assert_eq!(takes(&mut dispatch, 1), None, "it is kept free");
    assert!(dispatch.has_idle(Among::All, Timestamp(0)));
    assert_eq!(dispatch.take_alone(Among::All, 1), Some(LeaseOwnerId(1)));
    assert_eq!(takes(&mut dispatch, 1), None, "it has one that goes alone");
    let _ = unsent.sent(credit(1, 1));
    dispatch.settled(LeaseOwnerId(1), 1);
    assert_eq!(takes(&mut dispatch, 1), Some(1));
}

#[test]
fn one_that_does_not_become_free_in_time_gets_messages_again() {
    let mut dispatch = Dispatch::default();
    join(&mut dispatch, 1, credit(3, 100));
    assert_eq!(takes(&mut dispatch, 1), Some(1));
    assert!(!dispatch.has_idle(Among::All, Timestamp(0)));
    dispatch.pass_time(Timestamp(KEPT_FREE.0 - 1));
    assert_eq!(takes(&mut dispatch, 1), None);
    dispatch.pass_time(Timestamp(KEPT_FREE.0));
    assert!(!dispatch.has_idle(Among::All, Timestamp(KEPT_FREE.0)), "and is left alone for a while");
    assert_eq!(takes(&mut dispatch, 1), Some(1));
}

#[test]
fn one_that_acks_too_late_is_not_dead() {
    let mut dispatch = Dispatch::default();
    let unsent = join(&mut dispatch, 1, credit(3, 100));
    while dispatch.take(1).is_some() {}
    let _ = unsent.sent(credit(3, 3));
    (0..3).for_each(|at| dispatch.ran_out(LeaseOwnerId(1), (Sequence(at), 1), Timestamp(0)));
    assert_eq!(dispatch.acked(Sequence(7)), None);
    assert_eq!(dispatch.take(1), None);
    assert_eq!(dispatch.acked(Sequence(1)), Some(LeaseOwnerId(1)));
    assert_eq!(dispatch.take(1), Some(LeaseOwnerId(1)));
}

#[test]
fn one_that_works_on_several_at_once_gets_one_of_each_order() {
    let mut dispatch = Dispatch::default();
    for (id, at_once) in [(1, false), (2, true)] {
        join(&mut dispatch, id, credit(3, 100));
        if at_once {
            dispatch.works_at_once(LeaseOwnerId(id));
        }
        let lease_owner = Among::Holder(LeaseOwnerId(id));
        assert_eq!(dispatch.hungry(lease_owner), !at_once);
        assert_eq!(dispatch.take_among(lease_owner, 1).is_some(), !at_once);
    }
    assert_eq!([takes(&mut dispatch, 1), takes(&mut dispatch, 1)], [Some(1), Some(2)], "others go on");
}

#[test]
fn what_the_transport_has_not_taken_counts_as_well_as_what_is_held() {
    let mut dispatch = Dispatch::default();
    let unsent = join(&mut dispatch, 1, credit(2, 100));
    assert_eq!([takes(&mut dispatch, 1), takes(&mut dispatch, 1)], [Some(1); 2]);
    dispatch.freed(LeaseOwnerId(1), 1);
    dispatch.freed(LeaseOwnerId(1), 1);
    assert_eq!(takes(&mut dispatch, 1), None, "both wait in memory");
    assert!(!dispatch.hungry(Among::Oldest));
    assert!(unsent.sent(credit(1, 1)), "the broker waits for that");
    assert!(!unsent.sent(credit(1, 1)), "it was told");
    dispatch.again(LeaseOwnerId(1));
    assert_eq!(takes(&mut dispatch, 1), Some(1));
}
