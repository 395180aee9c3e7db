//! Tests of the checker itself, on short hand-written histories.
//!
//! Each anomaly has a history that shows it, usually next to a similar one that is valid.

mod late_acks;
mod ordering;
mod purges;

use super::*;

const JOBS: Queue = "jobs";
const AT_MOST_ONCE: Queue = "at-most-once";
const BUFFERED: Queue = "buffered";
const FIFO: Queue = "fifo";
const KEYED: Queue = "keyed";
const RETRIED: Queue = "retried";
const DEAD: Queue = "dead";
const REDRIVEN: Queue = "redriven";
const CAPPED: Queue = "capped";
const BOUNDED: Queue = "bounded";
const SINGLE: Queue = "single";
const BACKOFF: Queue = "backoff";
const FIFO_RETRIED: Queue = "fifo-retried";
const FIFO_DEAD: Queue = "fifo-dead";

/// The lease duration of all calls.
const MINUTE: u64 = 60_000;

/// A builder for short histories.
struct Scenario(History);

fn scenario() -> Scenario {
    let plain = QueueModel::DEFAULT;
    Scenario(History::new([
        (JOBS, plain),
        (RETRIED, QueueModel { max_attempts: Some(2), ..plain }),
        (AT_MOST_ONCE, QueueModel { mode: Mode::AtMostOnce, ..plain }),
        (BUFFERED, QueueModel { durability: Durability::Buffered, ..plain }),
        (FIFO, QueueModel { order: Order::Fifo, ..plain }),
        (KEYED, QueueModel { order: Order::ByKey, ..plain }),
        (DEAD, QueueModel { dead_letters_of: Some(RETRIED), ..plain }),
        (REDRIVEN, QueueModel { redriven_from: Some(DEAD), ..plain }),
        (CAPPED, QueueModel { drop_oldest_at: Some(2), ..plain }),
        (BOUNDED, QueueModel { reject_at: Some(2), ..plain }),
        (SINGLE, QueueModel { single_active_consumer: true, ..plain }),
        (BACKOFF, QueueModel { backoff: Some(200), ..plain }),
        (FIFO_RETRIED, QueueModel { order: Order::Fifo, max_attempts: Some(2), ..plain }),
        (FIFO_DEAD, QueueModel { dead_letters_of: Some(FIFO_RETRIED), ..plain }),
    ]))
}

fn opened(call: u64, queue: Queue) -> Event {
    Event::Opened { call: CallId(call), queue, kind: CallKind::Stream, lease: MINUTE }
}

fn lease(sequence: u64, attempt: u32) -> Lease {
    Lease { queue: JOBS, sequence, attempt }
}

impl Scenario {
    fn event(self, event: Event) -> Self {
        self.0.record(event);
        self
    }

    /// Invokes the publish of a message whose content is its id.
    fn publishing(self, queue: Queue, id: u64) -> Self {
        self.publishing_with(queue, id, MessageOptions::default())
    }

    fn publishing_with(self, queue: Queue, id: u64, options: MessageOptions) -> Self {
        self.event(Event::Publishing { queue, id: Id(id), content: id, options })
    }

    fn confirmed(self, queue: Queue, id: u64) -> Self {
        self.event(Event::Confirmed { queue, id: Id(id), sequence: id })
    }

    /// Message 1 of `jobs`, sent and confirmed.
    fn published(self) -> Self {
        self.publishing(JOBS, 1).confirmed(JOBS, 1)
    }

    fn opened(self, call: u64, kind: CallKind) -> Self {
        self.event(Event::Opened { call: CallId(call), queue: JOBS, kind, lease: MINUTE })
    }

    fn stream(self, call: u64) -> Self {
        self.opened(call, CallKind::Stream)
    }

    fn ended(self, call: u64) -> Self {
        self.event(Event::Ended { call: CallId(call) })
    }

    fn deliver_with(self, change: impl FnOnce(&mut Delivered)) -> Self {
        let mut delivered = Delivered {
            lease: lease(1, 1),
            epoch: 1,
            call: CallId(1),
            dead_letter: None,
            id: Some(Id(1)),
            content: 1,
            until: MINUTE,
            at: 0,
        };
        change(&mut delivered);
        self.event(Event::Delivered(delivered))
    }

    /// Delivers message 1 of `jobs`.
    fn delivered(self, call: u64, attempt: u32) -> Self {
        self.deliver_with(|delivered| {
            delivered.call = CallId(call);
            delivered.lease = lease(1, attempt);
        })
    }

    /// Delivers a message of the at-most-once queue.
    fn deliver_once(self, id: u64) -> Self {
        self.deliver_with(|delivered| {
            delivered.lease = Lease { queue: AT_MOST_ONCE, sequence: id, attempt: 1 };
            delivered.id = Some(Id(id));
            delivered.content = id;
            (delivered.epoch, delivered.until) = (0, 0);
        })
    }

    /// Delivers a message and acks it.
    fn consume(self, call: u64, queue: Queue, id: u64) -> Self {
        self.deliver(call, queue, id).ack(queue, id, 1)
    }

    fn deliver(self, call: u64, queue: Queue, id: u64) -> Self {
        self.deliver_attempt(call, queue, id, 1)
    }

    fn deliver_attempt(self, call: u64, queue: Queue, id: u64, attempt: u32) -> Self {
        let open = Event::Opened { call: CallId(call), queue, kind: CallKind::Stream, lease: MINUTE };
        let scenario =
            if self.0.count(|event| matches!(event, Event::Opened { call: known, .. } if known.0 == call))
                == 0
            {
                self.event(open)
            } else {
                self
            };
        scenario.deliver_with(|delivered| {
            delivered.call = CallId(call);
            delivered.lease = Lease { queue, sequence: id, attempt };
            (delivered.id, delivered.content) = (Some(Id(id)), id);
        })
    }

    fn ack(self, queue: Queue, id: u64, attempt: u32) -> Self {
        let lease = Lease { queue, sequence: id, attempt };
        self.event(Event::Settling { lease, verdict: Verdict::Ack }).event(Event::Settled {
            lease,
            verdict: Verdict::Ack,
            outcome: Outcome::Ok,
            at: 0,
        })
    }

    fn nack(self, queue: Queue, id: u64, attempt: u32) -> Self {
        let lease = Lease { queue, sequence: id, attempt };
        let verdict = Verdict::Nack;
        let settled = Event::Settled { lease, verdict, outcome: Outcome::Ok, at: 0 };
        self.event(Event::Settling { lease, verdict }).event(settled)
    }

    fn settling(self, attempt: u32, verdict: Verdict) -> Self {
        self.event(Event::Settling { lease: lease(1, attempt), verdict })
    }

    fn settled(self, attempt: u32, verdict: Verdict, outcome: Outcome) -> Self {
        self.event(Event::Settled { lease: lease(1, attempt), verdict, outcome, at: 0 })
    }

    fn acked(self, attempt: u32) -> Self {
        self.settling(attempt, Verdict::Ack).settled(attempt, Verdict::Ack, Outcome::Ok)
    }

    fn nacked(self, attempt: u32) -> Self {
        self.settling(attempt, Verdict::Nack).settled(attempt, Verdict::Nack, Outcome::Ok)
    }

    #[track_caller]
    fn assert_valid(&self) {
        assert_eq!(self.0.check(), []);
    }

    /// Asserts that `anomaly` is among the anomalies found.
    #[track_caller]
    fn assert_includes(&self, anomaly: Anomaly) {
        let found = self.0.check();
        assert!(found.iter().any(|violation| violation.anomaly == anomaly), "{found:?}");
    }

    #[track_caller]
    fn assert_only(&self, anomaly: Anomaly) {
        let found: Vec<_> = self.0.check().iter().map(|violation| violation.anomaly).collect();
        assert_eq!(found, [anomaly]);
    }
}

#[test]
fn publish_deliver_ack_is_valid() {
    scenario().published().stream(1).delivered(1, 1).acked(1).assert_valid();
    scenario().published().stream(1).delivered(1, 1).nacked(1).delivered(1, 2).acked(2).assert_valid();
    scenario().publishing(AT_MOST_ONCE, 1).stream(1).deliver_once(1).assert_valid();
}

#[test]
fn confirmed_message_that_is_never_delivered_is_lost() {
    scenario().published().assert_only(Anomaly::Lost);
    scenario().publishing(JOBS, 1).assert_valid();
}

#[test]
fn nacked_message_that_is_never_redelivered_is_lost() {
    let nacked = || scenario().publishing(JOBS, 1).stream(1).delivered(1, 1).nacked(1);
    nacked().assert_only(Anomaly::Lost);
    nacked().delivered(1, 2).acked(2).assert_valid();
}

#[test]
fn failed_ack_does_not_remove_the_message() {
    let acking = || scenario().published().stream(1).delivered(1, 1).settling(1, Verdict::Ack);
    // The ack may fail because its stream has ended.
    acking().ended(1).settled(1, Verdict::Ack, Outcome::Fail).assert_only(Anomaly::Lost);
    // An indeterminate ack may or may not have removed the message.
    acking().assert_valid();
    acking().ended(1).stream(2).delivered(2, 2).acked(2).assert_valid();
}

#[test]
fn a_message_that_is_skipped_in_a_drain_is_lost() {
    let at_most_once = || {
        (1..=4)
            .fold(scenario(), |scenario, id| {
                scenario.publishing(AT_MOST_ONCE, id).confirmed(AT_MOST_ONCE, id)
            })
            .stream(1)
    };
    let consume = |scenario: Scenario| scenario.event(opened(1, AT_MOST_ONCE));
    let draining = |scenario: Scenario, depth| scenario.event(Event::Draining { queue: AT_MOST_ONCE, depth });
    let lost = |scenario: Scenario| draining(consume(scenario), 3);
    lost(at_most_once()).deliver_once(2).deliver_once(4).assert_only(Anomaly::Skipped);
    lost(at_most_once()).deliver_once(2).deliver_once(3).assert_only(Anomaly::Skipped);
    // Only messages before the drain's first may have been lost with a consumer.
    lost(at_most_once()).deliver_once(2).deliver_once(3).deliver_once(4).assert_valid();
    draining(consume(at_most_once()).deliver_once(2), 2).deliver_once(3).deliver_once(4).assert_valid();
    // A returned message comes before those that others have taken meanwhile, but none may go missing.
    let returned =
        |depth| draining(consume(at_most_once().event(Event::AtMostOnceLeased)).deliver_once(3), depth);
    returned(2).deliver_once(2).deliver_once(4).assert_valid();
    returned(3).deliver_once(2).deliver_once(4).assert_only(Anomaly::Skipped);
    // The drain must deliver as many messages as the server reported.
    draining(consume(at_most_once()), 4)
        .deliver_once(2)
        .deliver_once(3)
        .deliver_once(4)
        .assert_only(Anomaly::Skipped);
    draining(consume(at_most_once()), 4).assert_only(Anomaly::Skipped);
    draining(consume(at_most_once()), 0).assert_valid();
    // Without an earlier call, the first message can't have been lost with a consumer.
    let found = draining(at_most_once(), 3).deliver_once(2).deliver_once(3).deliver_once(4).0.check();
    assert_eq!(
        found.iter().map(|one| (one.anomaly, one.sequence)).collect::<Vec<_>>(),
        [(Anomaly::Skipped, 1)]
    );
}

#[test]
fn unpublished_message_is_unexpected() {
    scenario().stream(1).delivered(1, 1).assert_only(Anomaly::Unexpected);
    scenario()
        .published()
        .stream(1)
        .delivered(1, 1)
        .acked(1)
        .deliver_with(|garbled| garbled.id = None)
        .assert_only(Anomaly::Unexpected);
}

#[test]
fn changed_content_is_corruption() {
    let altered = scenario().published().stream(1).deliver_with(|delivered| delivered.content = 2);
    altered.acked(1).assert_only(Anomaly::Corrupted);
    let attributes = |value: &str| HashMap::from([("kind".to_owned(), value.to_owned())]);
    assert_eq!(content(b"a", &attributes("b")), content(b"a", &attributes("b")));
    assert_ne!(content(b"a", &attributes("b")), content(b"a", &attributes("c")));
    assert_ne!(content(b"a", &attributes("b")), content(b"b", &attributes("b")));
}

#[test]
fn failed_publish_stores_nothing() {
    let failed = scenario().publishing(JOBS, 1).event(Event::PublishFailed { id: Id(1) });
    failed.stream(1).delivered(1, 1).acked(1).assert_only(Anomaly::FailedPublishDelivered);
}

#[test]
fn a_publish_stores_a_message_once() {
    let twice = scenario()
        .published()
        .stream(1)
        .delivered(1, 1)
        .acked(1)
        .deliver_with(|again| again.lease = lease(2, 1));
    let ack = Event::Settling { lease: lease(2, 1), verdict: Verdict::Ack };
    twice.event(ack).assert_only(Anomaly::DuplicatePublish);
}

#[test]
fn sequence_is_not_reused() {
    let again = scenario().published().publishing(JOBS, 2);
    let again = again.event(Event::Confirmed { queue: JOBS, id: Id(2), sequence: 1 });
    again.stream(1).delivered(1, 1).acked(1).assert_only(Anomaly::SequenceReused);
}

#[test]
fn acked_message_is_not_redelivered() {
    let acked = || scenario().published().stream(1).stream(2).delivered(1, 1).acked(1).ended(1);
    acked().delivered(2, 2).assert_only(Anomaly::DeliveredAfterAck);
}

#[test]
fn an_attempt_from_before_the_ack_may_be_seen_late() {
    let late = scenario().published().stream(1).stream(2).deliver_with(|second| {
        (second.lease, second.call, second.until) = (lease(1, 2), CallId(2), MINUTE + 1);
    });
    late.acked(2).deliver_with(|first| (first.until, first.at) = (1, MINUTE)).assert_valid();
}

#[test]
fn an_at_most_once_queue_delivers_once() {
    scenario()
        .publishing(AT_MOST_ONCE, 1)
        .stream(1)
        .deliver_once(1)
        .deliver_once(1)
        .assert_only(Anomaly::DuplicateDelivery);
}

#[test]
fn a_message_has_one_holder() {
    let held = || scenario().published().stream(1).delivered(1, 1).stream(2);
    held().delivered(2, 2).acked(2).assert_only(Anomaly::OverlappingLeases);
    held().ended(1).delivered(2, 2).acked(2).assert_valid();
    held().settling(1, Verdict::Nack).delivered(2, 2).acked(2).assert_valid();
    let later = |scenario: Scenario, at| {
        scenario.deliver_with(|second| {
            (second.call, second.lease, second.until) = (CallId(2), lease(1, 2), at + MINUTE);
        })
    };
    later(held(), MINUTE - 1).acked(2).assert_only(Anomaly::OverlappingLeases);
    later(held(), MINUTE).acked(2).assert_valid();
}

#[test]
fn only_a_clock_step_between_two_leases_makes_their_times_inexact() {
    let hold =
        |scenario: Scenario| scenario.published().opened(1, CallKind::Receive).delivered(1, 1).stream(2);
    let early_by = |scenario: Scenario, ms| {
        let until = 2 * MINUTE - ms;
        scenario.deliver_with(|it| (it.call, it.lease, it.until) = (CallId(2), lease(1, 2), until)).acked(2)
    };
    let stepped = || hold(scenario()).event(Event::ClockStepped);
    early_by(stepped(), 26).assert_valid();
    early_by(stepped(), CLOCK_SLACK + 1).assert_only(Anomaly::OverlappingLeases);
    early_by(hold(scenario().event(Event::ClockStepped)), 1).assert_only(Anomaly::OverlappingLeases);
}

#[test]
fn a_restart_ends_the_leases_of_streams_and_no_others() {
    let after = |kind| {
        let held = scenario().published().opened(1, kind).delivered(1, 1).stream(2);
        held.deliver_with(|second| (second.call, second.lease, second.epoch) = (CallId(2), lease(1, 2), 2))
            .acked(2)
    };
    after(CallKind::Stream).assert_valid();
    after(CallKind::Receive).assert_only(Anomaly::OverlappingLeases);
}

#[test]
fn confirmed_extension_prolongs_the_lease() {
    let extending = |until| {
        scenario().published().stream(1).delivered(1, 1).event(Event::Extending { lease: lease(1, 1), until })
    };
    let consume = |scenario: Scenario| {
        scenario
            .stream(2)
            .deliver_with(|second| {
                (second.call, second.lease, second.until) = (CallId(2), lease(1, 2), 3 * MINUTE);
            })
            .acked(2)
    };
    let extended = |until| extending(until).event(Event::Extended { lease: lease(1, 1), until, at: 0 });
    consume(extended(3 * MINUTE)).assert_only(Anomaly::OverlappingLeases);
    // The new deadline is in client time, so the clock slack applies.
    consume(extended(2 * MINUTE + CLOCK_SLACK + 1)).assert_only(Anomaly::OverlappingLeases);
    consume(extended(2 * MINUTE + CLOCK_SLACK)).assert_valid();
    // After an indeterminate extension, the old deadline may still apply.
    consume(extending(3 * MINUTE)).assert_valid();
}

#[test]
fn attempts_never_repeat() {
    let twice = scenario().published().stream(1).stream(2).delivered(1, 1).ended(1).delivered(2, 1);
    twice.acked(1).assert_only(Anomaly::DuplicateAttempt);
}

#[test]
fn attempts_rise() {
    let second = || scenario().published().stream(1).stream(2).delivered(2, 2);
    let fallen =
        second().nacked(2).stream(3).deliver_with(|first| (first.call, first.until) = (CallId(3), 0));
    fallen.acked(2).assert_only(Anomaly::ImpossibleAttempt);
    second().deliver_with(|late| late.until = 0).acked(2).assert_valid();
    second().delivered(1, 1).acked(2).assert_only(Anomaly::OverlappingLeases);
}

#[test]
fn a_superseded_receipt_settles_nothing() {
    let superseded = || scenario().published().stream(1).delivered(1, 1).ended(1).stream(2).delivered(2, 2);
    superseded().acked(1).assert_only(Anomaly::StaleReceiptAccepted);
    superseded().nacked(1).acked(2).assert_only(Anomaly::StaleReceiptAccepted);
    // Acking a removed message succeeds.
    superseded().acked(2).acked(1).assert_valid();
}

#[test]
fn power_cut_loses_only_undelivered_messages_of_buffered_queues() {
    scenario().published().event(Event::PowerCut).assert_only(Anomaly::Lost);
    let buffered = || scenario().publishing(BUFFERED, 1).confirmed(BUFFERED, 1);
    buffered().assert_only(Anomaly::Lost);
    buffered().event(Event::PowerCut).assert_valid();
    let again = |scenario: Scenario| {
        let again = Event::Confirmed { queue: BUFFERED, id: Id(2), sequence: 1 };
        scenario.publishing(BUFFERED, 2).event(again).event(Event::PowerCut)
    };
    again(buffered().event(Event::PowerCut)).assert_valid();
    again(buffered()).assert_only(Anomaly::SequenceReused);
    let lease = Lease { queue: BUFFERED, sequence: 1, attempt: 1 };
    let consume = buffered().stream(1).deliver_with(|delivered| delivered.lease = lease);
    consume.event(Event::PowerCut).assert_only(Anomaly::Lost);
}

/// All queues share one journal, so a durable publish makes all earlier confirmed ones durable.
#[test]
fn power_cut_loses_only_the_latest_buffered_publishes() {
    let buffered = |scenario: Scenario| scenario.publishing(BUFFERED, 1).confirmed(BUFFERED, 1);
    let after = |scenario: Scenario| {
        scenario.event(Event::PowerCut).stream(7).deliver_with(|job| {
            (job.lease, job.call, job.id, job.content) = (lease(2, 1), CallId(7), Some(Id(2)), 2);
        })
    };
    let acked = |scenario: Scenario| after(scenario).ack(JOBS, 2, 1);
    acked(buffered(scenario()).publishing(JOBS, 2).confirmed(JOBS, 2)).assert_only(Anomaly::Lost);
    // The synced publish was concurrent, or is indeterminate.
    acked(buffered(scenario().publishing(JOBS, 2)).confirmed(JOBS, 2)).assert_valid();
    acked(buffered(scenario()).publishing(JOBS, 2)).assert_valid();
    // A later buffered publish proves nothing.
    buffered(scenario()).publishing(BUFFERED, 2).confirmed(BUFFERED, 2).event(Event::PowerCut).assert_valid();
}

/// A stream may continue on the next leader, and may have been leased messages that it never received.
#[test]
fn leader_change_ends_leases_but_streams_may_continue() {
    let changed = || scenario().published().stream(1).delivered(1, 1).event(Event::LeaderChanged);
    changed()
        .stream(2)
        .deliver_with(|next| (next.call, next.lease, next.epoch) = (CallId(2), lease(1, 2), 2))
        .acked(2)
        .assert_valid();
    let unseen = |event| scenario().stream(1).event(event).published().delivered(1, 2).acked(2);
    unseen(Event::LeaderChanged).assert_valid();
    unseen(Event::Down).assert_only(Anomaly::ImpossibleAttempt);
}

#[test]
fn only_concurrent_calls_explain_unobserved_attempts() {
    let before =
        || (1..=9).fold(scenario(), |scenario, call| scenario.stream(call).event(Event::Down)).published();
    before().stream(10).delivered(10, 3).acked(3).assert_valid();
    before().stream(10).delivered(10, 4).acked(4).assert_only(Anomaly::ImpossibleAttempt);
    let between = || scenario().published().stream(1).delivered(1, 1).event(Event::Down).stream(2).stream(3);
    between()
        .deliver_with(|fifth| (fifth.call, fifth.lease, fifth.epoch) = (CallId(3), lease(1, 8), 2))
        .acked(8)
        .assert_valid();
    between()
        .deliver_with(|late| (late.call, late.lease, late.epoch) = (CallId(3), lease(1, 9), 2))
        .acked(9)
        .assert_only(Anomaly::ImpossibleAttempt);
    // A call that has returned is leased nothing more.
    let again = |attempt| {
        let answered = scenario().published().stream(1).opened(2, CallKind::Receive);
        let first = answered.event(Event::Returned { call: CallId(2) }).stream(3).delivered(3, 1).nacked(1);
        first.delivered(3, attempt).acked(attempt)
    };
    again(6).assert_valid();
    again(7).assert_only(Anomaly::ImpossibleAttempt);
}

#[test]
fn attempt_number_cannot_exceed_what_calls_explain() {
    scenario().published().stream(1).delivered(1, 3).acked(3).assert_valid();
    scenario().published().stream(1).delivered(1, 4).acked(4).assert_only(Anomaly::ImpossibleAttempt);
}

#[test]
fn dead_letter_is_only_in_the_dead_letter_queue() {
    let moved = || scenario().publishing(RETRIED, 1).confirmed(RETRIED, 1).deliver(1, RETRIED, 1);
    moved().assert_only(Anomaly::Lost);
    moved().consume(2, DEAD, 1).assert_valid();
    moved().deliver(2, DEAD, 1).assert_only(Anomaly::Lost);
    let ended = || moved().event(Event::Ended { call: CallId(1) });
    ended().consume(2, DEAD, 1).deliver_attempt(3, RETRIED, 1, 2).assert_only(Anomaly::DeliveredAfterMove);
    scenario()
        .published()
        .stream(1)
        .delivered(1, 1)
        .acked(1)
        .consume(2, DEAD, 7)
        .assert_only(Anomaly::Unexpected);
    ended().consume(2, DEAD, 1).ack(RETRIED, 1, 1).assert_only(Anomaly::AckedDeadLetter);
    ended().ack(RETRIED, 1, 1).consume(2, DEAD, 1).assert_only(Anomaly::AckedDeadLetter);
}

#[test]
fn only_a_full_queue_drops_messages() {
    let capped = |count| {
        (1..=count).fold(scenario(), |scenario, id| scenario.publishing(CAPPED, id)).confirmed(CAPPED, 1)
    };
    capped(2).assert_only(Anomaly::Lost);
    capped(3).assert_valid();
    // One publish beyond the capacity drops at most one message.
    capped(3).confirmed(CAPPED, 2).assert_only(Anomaly::Lost);
    capped(4).confirmed(CAPPED, 2).assert_valid();
    // Acked messages and failed publishes don't count against the capacity.
    let settled = |more| {
        let first = scenario().publishing(CAPPED, 9).confirmed(CAPPED, 9).consume(1, CAPPED, 9);
        (1..=more).fold(first, |scenario, id| scenario.publishing(CAPPED, id)).confirmed(CAPPED, 1)
    };
    settled(2).assert_only(Anomaly::Lost);
    settled(3).assert_valid();
    capped(3).event(Event::PublishFailed { id: Id(3) }).assert_only(Anomaly::Lost);
}

#[test]
fn only_expired_messages_may_be_missing() {
    let options = |expires| MessageOptions { expires: Some(expires), ..MessageOptions::default() };
    let expiring = |expires| scenario().publishing_with(JOBS, 1, options(expires)).confirmed(JOBS, 1);
    let drained = |scenario: Scenario, at| {
        scenario.event(Event::Draining { queue: JOBS, depth: 0 }).event(Event::Drained { queue: JOBS, at })
    };
    let hour = 60 * MINUTE;
    drained(expiring(hour), hour).assert_valid();
    drained(expiring(hour), MINUTE).assert_only(Anomaly::Lost);
    // A later drain of another queue says nothing about this one.
    let other = drained(expiring(hour), MINUTE).event(Event::Drained { queue: FIFO, at: 2 * hour });
    other.assert_only(Anomaly::Lost);
    drained(expiring(hour + CLOCK_SLACK), hour).assert_valid();
    expiring(hour).assert_only(Anomaly::Lost);
}

#[test]
fn topic_publishes_and_transactions_are_atomic() {
    let publishes = [JOBS, FIFO].map(|queue| Publish { queue, id: Id(1) }).to_vec();
    let topic = || {
        let together = Event::Atomic { publishes: publishes.clone(), acks: Vec::new() };
        scenario().event(together).publishing(JOBS, 1).publishing(FIFO, 1)
    };
    topic().assert_valid();
    topic().consume(1, JOBS, 1).consume(2, FIFO, 1).assert_valid();
    topic().consume(1, JOBS, 1).assert_only(Anomaly::NotAtomic);

    let lease = Lease { queue: BUFFERED, sequence: 9, attempt: 1 };
    let transaction = || {
        let buffered = scenario().publishing(BUFFERED, 9).confirmed(BUFFERED, 9).deliver(1, BUFFERED, 9);
        let together =
            Event::Atomic { publishes: vec![Publish { queue: JOBS, id: Id(1) }], acks: vec![lease] };
        buffered.event(together).publishing(JOBS, 1).event(Event::Settling { lease, verdict: Verdict::Ack })
    };
    let done = Event::Settled { lease, verdict: Verdict::Ack, outcome: Outcome::Ok, at: 0 };
    transaction().consume(2, JOBS, 1).assert_valid();
    let requeued = transaction().event(done).event(Event::Ended { call: CallId(1) });
    requeued.deliver_attempt(3, BUFFERED, 9, 2).ack(BUFFERED, 9, 2).assert_includes(Anomaly::NotAtomic);
    // The publish had no effect, so neither had the ack, and the message must be redelivered.
    transaction().assert_only(Anomaly::Lost);
    transaction()
        .event(Event::Ended { call: CallId(1) })
        .deliver_attempt(3, BUFFERED, 9, 2)
        .ack(BUFFERED, 9, 2)
        .assert_valid();
    let requeued = transaction().event(Event::Ended { call: CallId(1) }).consume(2, JOBS, 1);
    requeued.deliver_attempt(3, BUFFERED, 9, 2).ack(BUFFERED, 9, 2).assert_only(Anomaly::NotAtomic);
}

#[test]
fn message_from_another_queue_is_unexpected() {
    scenario().publishing(FIFO, 1).stream(1).delivered(1, 1).acked(1).assert_only(Anomaly::Unexpected);
}

/// Delivers a message to an open call, with a lease granted at server time `granted`.
fn deliver_at(scenario: Scenario, call: u64, queue: Queue, id: u64, attempt: u32, granted: u64) -> Scenario {
    scenario.deliver_with(|delivered| {
        delivered.call = CallId(call);
        delivered.lease = Lease { queue, sequence: id, attempt };
        (delivered.id, delivered.content, delivered.until) = (Some(Id(id)), id, granted + MINUTE);
    })
}

fn filled(queue: Queue, count: u64) -> Scenario {
    let scenario =
        (1..=count).fold(scenario(), |scenario, id| scenario.publishing(queue, id).confirmed(queue, id));
    scenario.event(opened(1, queue)).event(opened(2, queue))
}

#[test]
fn paused_queue_delivers_nothing() {
    let paused = || filled(JOBS, 1).event(Event::Paused { queue: JOBS, at: 1000 });
    let granted = |scenario: Scenario, when| deliver_at(scenario, 1, JOBS, 1, 1, when).ack(JOBS, 1, 1);
    granted(paused(), 1000 + CLOCK_SLACK + 1).assert_only(Anomaly::DeliveredWhilePaused);
    granted(paused(), 1000).assert_valid();
    let resuming = |when| paused().event(Event::Resuming { queue: JOBS, at: when });
    granted(resuming(2000), 2000).assert_valid();
    granted(resuming(2000), 2000 - CLOCK_SLACK - 1).assert_only(Anomaly::DeliveredWhilePaused);
}

#[test]
fn the_highest_priority_comes_first_in_a_drain() {
    let prioritized = |scenario: Scenario, id, priority| {
        scenario
            .publishing_with(JOBS, id, MessageOptions { priority, ..MessageOptions::default() })
            .confirmed(JOBS, id)
    };
    let drained = |first, second| {
        let scenario = prioritized(prioritized(scenario(), 1, first), 2, second).event(opened(1, JOBS));
        let draining = scenario.event(Event::Draining { queue: JOBS, depth: 2 });
        deliver_at(deliver_at(draining, 1, JOBS, 1, 1, 0), 1, JOBS, 2, 1, 0).ack(JOBS, 1, 1).ack(JOBS, 2, 1)
    };
    drained(5, 5).assert_valid();
    drained(5, 4).assert_valid();
    drained(4, 5).assert_only(Anomaly::PriorityInversion);
}

#[test]
fn single_active_consumers_do_not_overlap() {
    let acked = |scenario: Scenario| scenario.ack(SINGLE, 1, 1).ack(SINGLE, 2, 1).ack(SINGLE, 3, 1);
    let three = |calls: [u64; 3]| {
        (1..).zip(calls).fold(filled(SINGLE, 3), |scenario, (id, call)| {
            deliver_at(scenario, call, SINGLE, id, 1, 10 * id)
        })
    };
    acked(three([1, 1, 2])).assert_valid();
    acked(three([1, 2, 2])).assert_valid();
    acked(three([1, 2, 1])).assert_only(Anomaly::ConcurrentConsumers);
    // Call 1 lets its first lease expire, yields to call 2, and becomes active again.
    let stalled = deliver_at(deliver_at(filled(SINGLE, 3), 1, SINGLE, 1, 1, 0), 1, SINGLE, 2, 1, MINUTE / 2);
    let replaced = deliver_at(stalled.ack(SINGLE, 2, 1), 2, SINGLE, 1, 2, MINUTE).ack(SINGLE, 1, 2);
    deliver_at(replaced, 1, SINGLE, 3, 1, MINUTE + 1).ack(SINGLE, 3, 1).assert_valid();
}

#[test]
fn nacked_message_waits_for_its_backoff() {
    let again = |when| {
        let requeued = deliver_at(filled(BACKOFF, 1), 1, BACKOFF, 1, 1, 0).nack(BACKOFF, 1, 1);
        deliver_at(requeued, 2, BACKOFF, 1, 2, when).ack(BACKOFF, 1, 2)
    };
    again(200).assert_valid();
    again(199).assert_only(Anomaly::DeliveredEarly);
}

#[test]
fn delayed_message_waits_for_its_delay() {
    let late = |when| {
        let options = MessageOptions { not_before: Some(1000 + CLOCK_SLACK), ..MessageOptions::default() };
        let scenario = scenario().publishing_with(JOBS, 1, options).event(opened(1, JOBS));
        deliver_at(scenario, 1, JOBS, 1, 1, when).ack(JOBS, 1, 1)
    };
    late(1000).assert_valid();
    late(999).assert_only(Anomaly::DeliveredEarly);
}

#[test]
fn reported_depth_is_within_capacity() {
    let bounded = |depth| scenario().event(Event::Draining { queue: BOUNDED, depth });
    bounded(2).assert_valid();
    bounded(3).assert_only(Anomaly::CapacityExceeded);
}

/// A message is certainly stored if it is confirmed and no ack of it was invoked.
#[test]
fn stored_messages_are_within_capacity() {
    let two = || filled(BOUNDED, 2);
    let third = |scenario: Scenario| scenario.publishing(BOUNDED, 3).confirmed(BOUNDED, 3);
    let consume = |scenario: Scenario| {
        (1..=3).fold(scenario, |scenario, id| scenario.deliver(1, BOUNDED, id).ack(BOUNDED, id, 1))
    };
    consume(third(two())).assert_only(Anomaly::CapacityExceeded);
    third(two().consume(1, BOUNDED, 1)).consume(1, BOUNDED, 2).consume(1, BOUNDED, 3).assert_valid();
    // An indeterminate ack may have freed capacity.
    let lease = Lease { queue: BOUNDED, sequence: 1, attempt: 1 };
    let acking = Event::Settling { lease, verdict: Verdict::Ack };
    let freed = || third(two().deliver(1, BOUNDED, 1).event(acking.clone()));
    freed().consume(1, BOUNDED, 2).consume(1, BOUNDED, 3).assert_valid();
    // A failed ack has not.
    let failed = Event::Settled { lease, verdict: Verdict::Ack, outcome: Outcome::Fail, at: 2 * MINUTE };
    let requeued = freed().event(failed).deliver_attempt(2, BOUNDED, 1, 2).ack(BOUNDED, 1, 2);
    requeued.consume(1, BOUNDED, 2).consume(1, BOUNDED, 3).assert_includes(Anomaly::CapacityExceeded);
}

#[test]
fn higher_priority_is_delivered_first() {
    let prioritized = |scenario: Scenario, id, priority| {
        scenario
            .publishing_with(JOBS, id, MessageOptions { priority, ..MessageOptions::default() })
            .confirmed(JOBS, id)
    };
    let two = |first, second| prioritized(prioritized(scenario(), 1, first), 2, second);
    let open = |scenario: Scenario| scenario.event(opened(1, JOBS));
    let consume = |scenario: Scenario, first, second| {
        let scenario = deliver_at(deliver_at(scenario, 1, JOBS, 1, 1, first), 1, JOBS, 2, 1, second);
        scenario.ack(JOBS, 1, 1).ack(JOBS, 2, 1)
    };
    consume(open(two(4, 5)), 11, 10).assert_valid();
    consume(open(two(5, 5)), 10, 11).assert_valid();
    consume(open(two(4, 5)), 10, 10).assert_valid();
    consume(open(two(4, 5)), 10, 11).assert_only(Anomaly::PriorityInversion);
    // The higher priority may have been confirmed after the first lease.
    consume(prioritized(open(prioritized(scenario(), 1, 4)), 2, 5), 10, 11).assert_valid();
    // A nacked message may still have been delayed.
    let requeued = deliver_at(open(two(4, 5)), 1, JOBS, 2, 1, 9).nack(JOBS, 2, 1);
    deliver_at(deliver_at(requeued, 1, JOBS, 1, 1, 10), 1, JOBS, 2, 2, 11)
        .ack(JOBS, 1, 1)
        .ack(JOBS, 2, 2)
        .assert_valid();
}

#[test]
fn a_killed_process_holds_nothing() {
    let first = first_id(3);
    let held = || scenario().published().stream(first + 1).delivered(first + 1, 1).stream(2);
    held().event(Event::Killing { process: 3 }).delivered(2, 2).acked(2).assert_valid();
    held()
        .event(Event::Killing { process: 2 })
        .delivered(2, 2)
        .acked(2)
        .assert_only(Anomaly::OverlappingLeases);
}

#[test]
fn a_backup_has_what_was_confirmed_before_it_and_nothing_else() {
    let backing_up = |scenario: Scenario| scenario.event(Event::BackingUp { backup_id: 7 });
    let check_backup = |scenario: Scenario, found: &[(Queue, u64)]| {
        let scenario = scenario.event(Event::BackedUp { backup_id: 7 });
        let found = found.iter().map(|&(queue, id)| RestoredMessage {
            queue,
            sequence: id,
            id: Some(Id(id)),
            content: id,
        });
        let found: Vec<_> = found.collect();
        let violations = backup::compare(&scenario.0.models, &scenario.0.events(), 7, &found);
        violations.into_iter().map(|violation| violation.anomaly).collect::<Vec<_>>()
    };
    let with = |change: fn(&mut RestoredMessage)| {
        let mut found = RestoredMessage { queue: JOBS, sequence: 1, id: Some(Id(1)), content: 1 };
        change(&mut found);
        let scenario = backing_up(scenario().published()).event(Event::BackedUp { backup_id: 7 });
        backup::compare(&scenario.0.models, &scenario.0.events(), 7, &[found]).len()
    };
    assert_eq!(check_backup(backing_up(scenario().published()), &[(JOBS, 1)]), []);
    assert_eq!(check_backup(backing_up(scenario().published()), &[]), [Anomaly::Lost]);
    // Unconfirmed at the start of the backup, or acked during it: the message is optional.
    assert_eq!(check_backup(backing_up(scenario().publishing(JOBS, 1)).confirmed(JOBS, 1), &[]), []);
    let settled = || backing_up(scenario().published().stream(1).delivered(1, 1)).acked(1);
    assert_eq!(check_backup(settled(), &[]), []);
    assert_eq!(check_backup(settled(), &[(JOBS, 1)]), []);
    let gone = || backing_up(scenario().published().stream(1).delivered(1, 1).acked(1));
    assert_eq!(check_backup(gone(), &[]), []);
    assert_eq!(check_backup(gone(), &[(JOBS, 1)]), [Anomaly::DeliveredAfterAck]);
    // A message missing from its queue must be in the dead-letter queue.
    let retried = || backing_up(scenario().publishing(RETRIED, 1).confirmed(RETRIED, 1));
    assert_eq!(check_backup(retried(), &[]), [Anomaly::Lost]);
    assert_eq!(check_backup(retried(), &[(DEAD, 1)]), []);
    assert_eq!(
        check_backup(backing_up(scenario().published()), &[(JOBS, 1), (JOBS, 2)]),
        [Anomaly::Unexpected]
    );
    assert_eq!(
        check_backup(backing_up(scenario().published()), &[(JOBS, 1), (JOBS, 1)]),
        [Anomaly::SequenceReused]
    );
    assert_eq!(with(|_| ()), 0);
    assert_eq!(with(|found| found.content = 2), 2);
}

#[test]
fn history_file_round_trips_and_skips_torn_lines() {
    let path = std::env::temp_dir().join(format!("bbq-history-{}", std::process::id()));
    let file = History::shared([(JOBS, QueueModel::DEFAULT)], 3, &path);
    let options = MessageOptions { key: Some(7), expires: Some(u64::MAX), not_before: Some(5), priority: 9 };
    file.record(Event::Publishing { queue: JOBS, id: Id(1), content: u64::MAX, options });
    std::io::Write::write_all(&mut std::fs::File::options().append(true).open(&path).unwrap(), b"\n{\"Sen")
        .unwrap();
    let call = file.open(JOBS, CallKind::Receive, 5);
    let publish = Publish { queue: JOBS, id: Id(1) };
    file.record_all([Event::Atomic { publishes: vec![publish], acks: vec![lease(1, 1)] }, Event::PowerCut]);
    let text: Vec<_> = file.events().iter().map(|event| format!("{event:?}")).collect();
    std::fs::remove_file(&path).unwrap();
    let expected = [
        Event::Publishing { queue: JOBS, id: Id(1), content: u64::MAX, options },
        Event::Opened { call, queue: JOBS, kind: CallKind::Receive, lease: 5 },
        Event::Atomic { publishes: vec![publish], acks: vec![lease(1, 1)] },
        Event::PowerCut,
    ];
    assert_eq!(call, CallId(first_id(3)));
    assert_eq!(text, expected.iter().map(|event| format!("{event:?}")).collect::<Vec<_>>());
}

#[test]
fn redriven_message_is_only_in_the_target_queue() {
    let dead = || scenario().publishing(RETRIED, 1).confirmed(RETRIED, 1).deliver(1, DEAD, 1);
    let left = || dead().event(Event::Ended { call: CallId(1) });
    left().assert_only(Anomaly::Lost);
    left().consume(2, REDRIVEN, 1).assert_valid();
    left().deliver(2, REDRIVEN, 1).assert_only(Anomaly::Lost);
    left()
        .consume(2, REDRIVEN, 1)
        .deliver_attempt(3, DEAD, 1, 2)
        .ack(DEAD, 1, 2)
        .assert_only(Anomaly::DeliveredAfterMove);
    left().consume(2, REDRIVEN, 1).deliver_attempt(3, RETRIED, 1, 1).assert_only(Anomaly::DeliveredAfterMove);
    // The message was never published to the original queue.
    scenario().publishing(DEAD, 1).consume(2, REDRIVEN, 1).assert_only(Anomaly::Unexpected);
}

#[test]
fn a_restart_ends_no_lease_that_has_a_grace() {
    let held = || scenario().event(Event::GraceOutlastsLeases).published().stream(1).delivered(1, 1);
    let redelivered = |held: Scenario, granted: u64| {
        let again = held.event(Event::Down).stream(2).deliver_with(|delivered| {
            delivered.call = CallId(2);
            delivered.lease = lease(1, 2);
            delivered.epoch = 2;
            delivered.until = granted + MINUTE;
        });
        again.ack(JOBS, 1, 2)
    };
    redelivered(held(), MINUTE - 1).assert_only(Anomaly::OverlappingLeases);
    redelivered(held(), MINUTE).assert_valid();
    redelivered(held().ended(1), 1).assert_valid();
}
