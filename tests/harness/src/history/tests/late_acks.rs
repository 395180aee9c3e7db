//! An ack of a message that no longer exists succeeds with any receipt. These tests check that the checker
//! accepts this explanation only if the message in question can have been gone.

use super::*;

/// When the ack of attempt 1 returns. Its lease ended at `MINUTE`.
const ACKED_AT: u64 = 3 * MINUTE;

impl Scenario {
    /// Opens streams 1 and 2, and delivers attempt 1 of message 1 to the first.
    fn first_attempt(self, queue: Queue) -> Self {
        self.deliver(1, queue, 1).event(opened(2, queue))
    }

    fn late_ack(self, queue: Queue) -> Self {
        let lease = Lease { queue, sequence: 1, attempt: 1 };
        let response = Event::Settled { lease, verdict: Verdict::Ack, outcome: Outcome::Ok, at: ACKED_AT };
        self.event(Event::Settling { lease, verdict: Verdict::Ack }).event(response)
    }

    fn second_attempt(self, queue: Queue, granted: u64) -> Self {
        deliver_at(self, 2, queue, 1, 2, granted)
    }

    /// Publishes enough to fill `CAPPED` on top of one message.
    fn overflow(self) -> Self {
        self.publishing(CAPPED, 2).publishing(CAPPED, 3)
    }

    fn purge_at(self, at: u64) -> Self {
        self.event(Event::Purging { queue: JOBS }).event(Event::Purged { queue: JOBS, at })
    }
}

fn held(queue: Queue) -> Scenario {
    scenario().publishing(queue, 1).confirmed(queue, 1).first_attempt(queue)
}

fn held_until_expiry(queue: Queue, expires: u64) -> Scenario {
    let options = MessageOptions { key: Some(1), expires: Some(expires), ..MessageOptions::default() };
    scenario().publishing_with(queue, 1, options).confirmed(queue, 1).first_attempt(queue)
}

/// Asserts that the ack is reported whether attempt 2 arrives before or after it.
#[track_caller]
fn assert_reported(queue: Queue, granted: u64, start: impl Fn() -> Scenario) {
    start().late_ack(queue).second_attempt(queue, granted).assert_only(Anomaly::DeliveredAfterAck);
    start().second_attempt(queue, granted).late_ack(queue).assert_only(Anomaly::StaleReceiptAccepted);
}

/// Asserts that the ack is excused if attempt 2 had ended by then, and only then.
#[track_caller]
fn assert_excused_unless_leased(queue: Queue, start: impl Fn() -> Scenario) {
    start().late_ack(queue).second_attempt(queue, MINUTE).assert_valid();
    start().second_attempt(queue, MINUTE).late_ack(queue).assert_valid();
    assert_reported(queue, ACKED_AT, start);
}

#[test]
fn the_settings_of_a_queue_excuse_no_attempt_after_an_ack() {
    for queue in [JOBS, RETRIED, FIFO_RETRIED, CAPPED] {
        assert_reported(queue, MINUTE, || held(queue));
        held(queue)
            .ack(queue, 1, 1)
            .deliver_attempt(1, queue, 1, 2)
            .assert_includes(Anomaly::DeliveredAfterAck);
    }
}

#[test]
fn a_move_excuses_only_the_message_that_moved() {
    assert_reported(RETRIED, MINUTE, || held(RETRIED).publishing(RETRIED, 2).consume(3, DEAD, 2));
    let dead_letter = || scenario().publishing(RETRIED, 1).first_attempt(DEAD);
    assert_reported(DEAD, MINUTE, dead_letter);
    assert_excused_unless_leased(DEAD, || dead_letter().consume(3, REDRIVEN, 1));
}

#[test]
fn an_overflow_excuses_only_a_message_that_was_in_the_queue() {
    assert_excused_unless_leased(CAPPED, || held(CAPPED).overflow());
    let overflowed_later = held(CAPPED).late_ack(CAPPED).overflow().publishing(CAPPED, 4);
    overflowed_later.second_attempt(CAPPED, MINUTE).assert_only(Anomaly::DeliveredAfterAck);
    assert_reported(CAPPED, MINUTE, || {
        let emptied = scenario().overflow().publishing(CAPPED, 4).consume(3, CAPPED, 3).consume(3, CAPPED, 4);
        emptied.publishing(CAPPED, 1).first_attempt(CAPPED)
    });
}

#[test]
fn a_purge_excuses_only_a_message_that_it_can_have_removed() {
    assert_excused_unless_leased(JOBS, || held(JOBS).purge_at(ACKED_AT));
    // Attempt 1 was leased throughout the purge.
    assert_reported(JOBS, MINUTE, || held(JOBS).purge_at(0));
}

#[test]
fn a_time_to_live_excuses_only_a_message_that_was_deleted_by_it() {
    assert_excused_unless_leased(JOBS, || held_until_expiry(JOBS, 2 * MINUTE));
    assert_reported(JOBS, MINUTE, || held_until_expiry(JOBS, 60 * MINUTE));
    // The message would have shown up in the dead-letter queue.
    assert_reported(RETRIED, MINUTE, || held_until_expiry(RETRIED, 2 * MINUTE));
}

#[test]
fn nothing_excuses_a_lease_that_began_after_the_ack() {
    let acked = || held_until_expiry(JOBS, 2 * MINUTE).ended(2).late_ack(JOBS);
    acked().second_attempt(JOBS, ACKED_AT + 1000).assert_only(Anomaly::DeliveredAfterAck);
    deliver_at(acked().stream(3), 3, JOBS, 1, 2, MINUTE).assert_only(Anomaly::DeliveredAfterAck);
}

/// Seen in a cluster: the ack and attempt 3 were both in transit while that lease ended and the message expired.
#[test]
fn an_attempt_may_arrive_after_the_ack_of_its_expired_message() {
    let acked = held_until_expiry(KEYED, 2 * MINUTE).late_ack(KEYED);
    deliver_at(acked, 2, KEYED, 1, 3, MINUTE + 1000).assert_valid();
}
