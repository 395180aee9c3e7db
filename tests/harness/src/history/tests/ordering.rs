//! Tests of the ordering checks, including messages that leave their group without an ack.

use super::*;

#[test]
fn fifo_queue_delivers_its_head_first() {
    let fifo = || scenario().publishing(FIFO, 1).confirmed(FIFO, 1).publishing(FIFO, 2).confirmed(FIFO, 2);
    fifo().consume(1, FIFO, 1).consume(1, FIFO, 2).assert_valid();
    fifo().deliver(1, FIFO, 1).deliver(1, FIFO, 2).ack(FIFO, 1, 1).ack(FIFO, 2, 1).assert_valid();
    fifo().consume(1, FIFO, 2).consume(1, FIFO, 1).assert_only(Anomaly::OutOfOrder);
    fifo()
        .deliver(1, FIFO, 1)
        .deliver(2, FIFO, 2)
        .ack(FIFO, 1, 1)
        .ack(FIFO, 2, 1)
        .assert_only(Anomaly::OutOfOrder);
    // An indeterminate ack may have removed the head.
    let acking =
        Event::Settling { lease: Lease { queue: FIFO, sequence: 1, attempt: 1 }, verdict: Verdict::Ack };
    fifo().deliver(1, FIFO, 1).event(acking).consume(2, FIFO, 2).assert_valid();
}

#[test]
fn each_key_delivers_its_head_first() {
    let options = |key| MessageOptions { key: Some(key), ..MessageOptions::default() };
    let keyed = |key| {
        let first = scenario().publishing_with(KEYED, 1, options(1)).confirmed(KEYED, 1);
        first.publishing_with(KEYED, 2, options(key)).confirmed(KEYED, 2)
    };
    keyed(2).consume(1, KEYED, 2).consume(1, KEYED, 1).assert_valid();
    keyed(1).consume(1, KEYED, 1).consume(1, KEYED, 2).assert_valid();
    keyed(1).consume(1, KEYED, 2).consume(1, KEYED, 1).assert_only(Anomaly::OutOfOrder);
}

#[test]
fn requeue_revokes_later_leases_of_the_same_call() {
    let both = || {
        let fifo = scenario().publishing(FIFO, 1).confirmed(FIFO, 1).publishing(FIFO, 2).confirmed(FIFO, 2);
        fifo.deliver(1, FIFO, 1).deliver(1, FIFO, 2)
    };
    let requeued = |scenario: Scenario| {
        scenario.deliver_attempt(2, FIFO, 1, 2).deliver_attempt(2, FIFO, 2, 2).ack(FIFO, 1, 2).ack(FIFO, 2, 2)
    };
    let nack =
        Event::Settling { lease: Lease { queue: FIFO, sequence: 1, attempt: 1 }, verdict: Verdict::Nack };
    requeued(both().event(nack)).assert_valid();
    // Without the nack nothing ended the first lease, so nothing revoked the second.
    let found: Vec<_> = requeued(both()).0.check().iter().map(|violation| violation.anomaly).collect();
    assert_eq!(found, [Anomaly::OverlappingLeases, Anomaly::OverlappingLeases]);
}

#[test]
fn requeue_revokes_no_other_leases() {
    let three = |scenario: Scenario, queue| {
        (1..=3).fold(scenario, |scenario, id| scenario.publishing(queue, id).confirmed(queue, id))
    };
    let held = || (1..=3).fold(three(scenario(), FIFO), |scenario, id| scenario.deliver(1, FIFO, id));
    let all = |scenario: Scenario, attempts: [u32; 3]| {
        (1..).zip(attempts).fold(scenario, |scenario, (id, attempt)| scenario.ack(FIFO, id, attempt))
    };
    let again = |scenario: Scenario, call| {
        scenario.deliver_attempt(call, FIFO, 2, 2).deliver_attempt(call, FIFO, 3, 2)
    };
    all(again(held().nack(FIFO, 2, 1), 1), [1, 2, 2]).assert_valid();
    // A nack of the second message doesn't revoke the first.
    let first = again(held().nack(FIFO, 2, 1).deliver_attempt(2, FIFO, 1, 2), 2);
    all(first, [2, 2, 2]).assert_only(Anomaly::OverlappingLeases);
    // One nack explains only one revocation of the third message.
    let twice = again(held().nack(FIFO, 2, 1), 1).deliver_attempt(1, FIFO, 3, 3);
    all(twice, [1, 2, 3]).assert_only(Anomaly::OverlappingLeases);
    // A message with another key is not revoked.
    let keyed = |id| MessageOptions { key: Some(id % 2), ..MessageOptions::default() };
    let keys = (1..=2)
        .fold(scenario(), |scenario, id| scenario.publishing_with(KEYED, id, keyed(id)).confirmed(KEYED, id));
    let keys =
        keys.deliver(1, KEYED, 1).deliver(1, KEYED, 2).nack(KEYED, 1, 1).deliver_attempt(1, KEYED, 1, 2);
    let keys = keys.deliver_attempt(2, KEYED, 2, 2);
    keys.ack(KEYED, 1, 2).ack(KEYED, 2, 2).assert_only(Anomaly::OverlappingLeases);
}

#[test]
fn lease_expiry_revokes_later_leases() {
    let held = || deliver_at(deliver_at(filled(FIFO, 2), 1, FIFO, 1, 1, 0), 1, FIFO, 2, 1, MINUTE / 2);
    let acked = |scenario: Scenario| scenario.ack(FIFO, 1, 2).ack(FIFO, 2, 2);
    acked(deliver_at(deliver_at(held(), 2, FIFO, 1, 2, MINUTE), 2, FIFO, 2, 2, MINUTE)).assert_valid();
    let early = deliver_at(deliver_at(held(), 2, FIFO, 1, 2, MINUTE - 1), 2, FIFO, 2, 2, MINUTE - 1);
    let found: Vec<_> = acked(early).0.check().iter().map(|violation| violation.anomaly).collect();
    assert_eq!(found, [Anomaly::OverlappingLeases, Anomaly::OverlappingLeases]);
    // A lease that was acked in time doesn't expire.
    let settled = deliver_at(held().ack(FIFO, 1, 1), 2, FIFO, 2, 2, MINUTE);
    settled.ack(FIFO, 2, 2).assert_only(Anomaly::OverlappingLeases);
}

#[test]
fn late_extension_does_not_undo_a_revocation() {
    let extended = |at| {
        let lease = Lease { queue: FIFO, sequence: 1, attempt: 1 };
        let until = 3 * MINUTE;
        let held = deliver_at(deliver_at(filled(FIFO, 2), 1, FIFO, 1, 1, 0), 1, FIFO, 2, 1, MINUTE / 2);
        let held = held.event(Event::Extending { lease, until }).event(Event::Extended { lease, until, at });
        deliver_at(held, 1, FIFO, 2, 3, MINUTE + 1).ack(FIFO, 1, 1).ack(FIFO, 2, 3)
    };
    extended(MINUTE).assert_valid();
    extended(MINUTE / 2).assert_only(Anomaly::OverlappingLeases);
}

#[test]
fn requeue_does_not_revoke_the_leases_of_a_receive_call() {
    let receive = Event::Opened { call: CallId(3), queue: FIFO, kind: CallKind::Receive, lease: MINUTE };
    let requeued = filled(FIFO, 2).event(receive).deliver(3, FIFO, 1).deliver(3, FIFO, 2).nack(FIFO, 1, 1);
    let again = requeued.deliver_attempt(2, FIFO, 1, 2).deliver_attempt(2, FIFO, 2, 2);
    again.ack(FIFO, 1, 2).ack(FIFO, 2, 2).assert_only(Anomaly::OverlappingLeases);
}

/// Having held the predecessor earlier is not enough.
#[test]
fn call_must_hold_the_predecessor_at_the_time_of_delivery() {
    let requeued = || deliver_at(filled(FIFO, 2), 1, FIFO, 1, 1, 0).nack(FIFO, 1, 1);
    let acked = |scenario: Scenario, attempt| scenario.ack(FIFO, 1, attempt).ack(FIFO, 2, 1);
    // The predecessor was nacked and leased to another call.
    let other = deliver_at(requeued(), 2, FIFO, 1, 2, 1000);
    acked(deliver_at(other, 1, FIFO, 2, 1, 1001), 2).assert_only(Anomaly::OutOfOrder);
    // The same, recorded in the opposite order.
    let early = deliver_at(deliver_at(requeued(), 1, FIFO, 2, 1, 1001), 2, FIFO, 1, 2, 1000);
    acked(early, 2).assert_only(Anomaly::OutOfOrder);
    // The predecessor was nacked and is not leased.
    let nobody = deliver_at(requeued(), 1, FIFO, 2, 1, CLOCK_SLACK + 1);
    acked(deliver_at(nobody, 1, FIFO, 1, 2, 2000), 2).assert_only(Anomaly::OutOfOrder);
    // Its deadline had passed, but a resumed stream may have renewed the lease.
    let late = deliver_at(deliver_at(filled(FIFO, 2), 1, FIFO, 1, 1, 0), 1, FIFO, 2, 1, MINUTE + 1);
    acked(deliver_at(late, 1, FIFO, 1, 2, MINUTE + 2), 2).assert_valid();
    // The lease was granted while the call held the predecessor, but recorded late.
    let seen_late = deliver_at(deliver_at(requeued(), 2, FIFO, 1, 2, 1000), 1, FIFO, 2, 1, 0);
    let again = deliver_at(seen_late, 2, FIFO, 2, 2, 1000);
    again.ack(FIFO, 1, 2).ack(FIFO, 2, 2).assert_valid();
}

/// Two messages in a FIFO queue that dead-letters after two attempts. Calls 1 to 3 are open.
fn retried_fifo() -> Scenario {
    filled(FIFO_RETRIED, 2).event(opened(3, FIFO_RETRIED))
}

/// Call 1 gets both attempts of message 1, at times 0 and 1000, and nacks the first.
fn tried_twice() -> Scenario {
    deliver_at(
        deliver_at(retried_fifo(), 1, FIFO_RETRIED, 1, 1, 0).nack(FIFO_RETRIED, 1, 1),
        1,
        FIFO_RETRIED,
        1,
        2,
        1000,
    )
}

fn dead_lettered(scenario: Scenario) -> Scenario {
    scenario.consume(9, FIFO_DEAD, 1)
}

#[test]
fn dead_lettered_message_unblocks_its_group() {
    let second = |scenario: Scenario, granted| {
        deliver_at(scenario, 2, FIFO_RETRIED, 2, 1, granted).ack(FIFO_RETRIED, 2, 1)
    };
    dead_lettered(second(tried_twice().nack(FIFO_RETRIED, 1, 2), 2000)).assert_valid();
    // The last attempt may have been unobserved.
    dead_lettered(second(
        deliver_at(retried_fifo(), 1, FIFO_RETRIED, 1, 1, 0).nack(FIFO_RETRIED, 1, 1),
        2000,
    ))
    .assert_valid();
    // The last lease may have ended with its stream or at its deadline.
    dead_lettered(second(tried_twice().ended(1), 2000)).assert_valid();
    dead_lettered(second(tried_twice(), 1000 + MINUTE)).assert_valid();
    // The message may have been redelivered and dead-lettered without anyone observing it.
    dead_lettered(second(deliver_at(retried_fifo(), 1, FIFO_RETRIED, 1, 1, 0).ended(1), 2000)).assert_valid();
}

#[test]
fn leased_message_blocks_its_group_until_it_is_dead_lettered() {
    let second = |scenario: Scenario, granted| {
        deliver_at(scenario, 2, FIFO_RETRIED, 2, 1, granted).ack(FIFO_RETRIED, 2, 1)
    };
    dead_lettered(second(tried_twice(), 2000).nack(FIFO_RETRIED, 1, 2)).assert_only(Anomaly::OutOfOrder);
    dead_lettered(second(tried_twice(), 999 + MINUTE)).assert_only(Anomaly::OutOfOrder);
    // The call that holds it may get the next message.
    let nacking = Event::Settling {
        lease: Lease { queue: FIFO_RETRIED, sequence: 1, attempt: 2 },
        verdict: Verdict::Nack,
    };
    dead_lettered(
        deliver_at(tried_twice(), 1, FIFO_RETRIED, 2, 1, 2000).ack(FIFO_RETRIED, 2, 1).event(nacking),
    )
    .assert_valid();
    // Before its last attempt, the message was still in the queue.
    let early = deliver_at(
        deliver_at(retried_fifo(), 1, FIFO_RETRIED, 1, 1, 0).nack(FIFO_RETRIED, 1, 1),
        2,
        FIFO_RETRIED,
        2,
        1,
        500,
    );
    let early =
        deliver_at(early.ack(FIFO_RETRIED, 2, 1), 1, FIFO_RETRIED, 1, 2, 1000).nack(FIFO_RETRIED, 1, 2);
    dead_lettered(early).assert_only(Anomaly::OutOfOrder);
}

#[test]
fn message_that_left_its_group_must_be_in_the_dead_letter_queue() {
    let second =
        |scenario: Scenario| deliver_at(scenario, 2, FIFO_RETRIED, 2, 1, 2000).ack(FIFO_RETRIED, 2, 1);
    second(tried_twice().nack(FIFO_RETRIED, 1, 2)).assert_includes(Anomaly::OutOfOrder);
    // A message that is acked later never left.
    let requeued = deliver_at(tried_twice().nack(FIFO_RETRIED, 1, 2), 2, FIFO_RETRIED, 2, 1, 2000).ack(
        FIFO_RETRIED,
        2,
        1,
    );
    deliver_at(requeued, 3, FIFO_RETRIED, 1, 3, 3000)
        .ack(FIFO_RETRIED, 1, 3)
        .assert_only(Anomaly::OutOfOrder);
}

#[test]
fn order_holds_behind_a_dead_lettered_message() {
    let three = || {
        let scenario = (1..=3).fold(scenario(), |scenario, id| {
            scenario.publishing(FIFO_RETRIED, id).confirmed(FIFO_RETRIED, id)
        });
        let scenario = scenario.event(opened(1, FIFO_RETRIED)).event(opened(2, FIFO_RETRIED));
        deliver_at(
            deliver_at(scenario, 1, FIFO_RETRIED, 1, 1, 0).nack(FIFO_RETRIED, 1, 1),
            1,
            FIFO_RETRIED,
            1,
            2,
            1000,
        )
        .nack(FIFO_RETRIED, 1, 2)
    };
    let consume = |scenario: Scenario, id, granted| {
        deliver_at(scenario, 2, FIFO_RETRIED, id, 1, granted).ack(FIFO_RETRIED, id, 1)
    };
    dead_lettered(consume(consume(three(), 2, 2000), 3, 3000)).assert_valid();
    dead_lettered(consume(consume(three(), 3, 2000), 2, 3000)).assert_only(Anomaly::OutOfOrder);
}

#[test]
fn expired_message_unblocks_its_group() {
    let expiring = |queue, expires| {
        let options = MessageOptions { key: Some(1), expires: Some(expires), ..MessageOptions::default() };
        let scenario = scenario().publishing_with(queue, 1, options).confirmed(queue, 1);
        let scenario = scenario
            .publishing_with(queue, 2, MessageOptions { expires: None, ..options })
            .confirmed(queue, 2);
        scenario.event(opened(1, queue)).event(opened(2, queue))
    };
    let second =
        |scenario: Scenario, queue, granted| deliver_at(scenario, 2, queue, 2, 1, granted).ack(queue, 2, 1);
    for queue in [FIFO, KEYED] {
        let drained = |scenario: Scenario| scenario.event(Event::Drained { queue, at: 10 * MINUTE });
        drained(second(expiring(queue, 5000), queue, 5000)).assert_valid();
        drained(second(expiring(queue, 5000), queue, 5000 - CLOCK_SLACK)).assert_valid();
        drained(second(expiring(queue, 5000), queue, 4999 - CLOCK_SLACK)).assert_only(Anomaly::OutOfOrder);
        // A leased message doesn't expire.
        let held = || deliver_at(expiring(queue, 5000), 1, queue, 1, 1, 0);
        drained(second(held(), queue, 6000)).assert_only(Anomaly::OutOfOrder);
        drained(second(held().nack(queue, 1, 1), queue, 6000)).assert_valid();
        drained(second(held(), queue, MINUTE)).assert_valid();
        // It was delivered again, so it had not expired.
        let again = deliver_at(second(held().nack(queue, 1, 1), queue, 6000), 1, queue, 1, 2, 7000);
        drained(again.ack(queue, 1, 2)).assert_only(Anomaly::OutOfOrder);
    }
}

#[test]
fn expired_message_must_reach_the_dead_letter_queue() {
    let options = MessageOptions { expires: Some(5000), ..MessageOptions::default() };
    let expired = || scenario().publishing_with(FIFO_RETRIED, 1, options).confirmed(FIFO_RETRIED, 1);
    let drained =
        |scenario: Scenario| scenario.event(Event::Drained { queue: FIFO_RETRIED, at: 10 * MINUTE });
    drained(expired()).assert_only(Anomaly::Lost);
    dead_lettered(drained(expired())).assert_valid();
}

#[test]
fn dead_letter_needs_exhausted_attempts_or_expiry() {
    let options = MessageOptions { expires: Some(5000), ..MessageOptions::default() };
    let dead_letter = |reason: &str, attempts, granted| {
        let scenario = scenario()
            .publishing_with(FIFO_RETRIED, 1, options)
            .confirmed(FIFO_RETRIED, 1)
            .event(opened(1, FIFO_DEAD));
        let scenario = scenario.deliver_with(|delivered| {
            delivered.lease = Lease { queue: FIFO_DEAD, sequence: 1, attempt: 1 };
            delivered.dead_letter = Some(DeadLetterInfo { reason: reason.to_owned(), attempts });
            delivered.until = granted + MINUTE;
        });
        scenario.ack(FIFO_DEAD, 1, 1)
    };
    dead_letter("max_attempts", 2, 0).assert_valid();
    dead_letter("max_attempts", 1, 0).assert_only(Anomaly::PrematureDeadLetter);
    dead_letter("max_attempts", 3, 0).assert_only(Anomaly::PrematureDeadLetter);
    dead_letter("time_to_live", 1, 5000 - CLOCK_SLACK).assert_valid();
    dead_letter("time_to_live", 1, 4999 - CLOCK_SLACK).assert_only(Anomaly::PrematureDeadLetter);
    dead_letter("what the consumer said", 1, 0).assert_valid();
}
