//! Tests of the checks for purges and for rejected settlements.

use super::*;

fn purging(scenario: Scenario) -> Scenario {
    scenario.event(Event::Purging { queue: JOBS })
}

/// Confirms the purge at client time `at`.
fn purged(scenario: Scenario, at: u64) -> Scenario {
    scenario.event(Event::Purged { queue: JOBS, at })
}

#[test]
fn purge_removes_only_messages_that_were_stored() {
    let purging = || scenario().published().event(Event::Purging { queue: JOBS });
    let purged = Event::Purged { queue: JOBS, at: 0 };
    purging().event(purged.clone()).assert_valid();
    purging().event(purged).publishing(JOBS, 2).confirmed(JOBS, 2).assert_only(Anomaly::Lost);
    // An indeterminate purge may take effect until the server goes down.
    purging().publishing(JOBS, 2).confirmed(JOBS, 2).assert_valid();
    purging().event(Event::Down).publishing(JOBS, 2).confirmed(JOBS, 2).assert_only(Anomaly::Lost);
    let other = scenario().publishing(FIFO, 1).confirmed(FIFO, 1).event(Event::Purging { queue: JOBS });
    other.assert_only(Anomaly::Lost);
}

#[test]
fn purge_forgets_deduplication_ids() {
    let stored_again = Event::Confirmed { queue: JOBS, id: Id(1), sequence: 2 };
    purged(purging(scenario().published()), 0).event(stored_again.clone()).assert_valid();
    purged(purging(scenario()), 0).published().event(stored_again).assert_includes(Anomaly::DuplicatePublish);
}

#[test]
fn expiry_forgets_a_deduplication_id() {
    let options = MessageOptions { expires: Some(0), ..MessageOptions::default() };
    let expired = scenario().publishing_with(JOBS, 1, options).confirmed(JOBS, 1);
    expired.event(Event::Confirmed { queue: JOBS, id: Id(1), sequence: 2 }).assert_valid();
}

/// Call 1 holds the only message from server time 0 on.
fn held() -> Scenario {
    deliver_at(filled(JOBS, 1), 1, JOBS, 1, 1, 0)
}

#[test]
fn purge_keeps_leased_messages() {
    purged(purging(held()), 1000).assert_only(Anomaly::Lost);
    purged(purging(held()), 1000).nack(JOBS, 1, 1).assert_only(Anomaly::Lost);
    let requeued = purged(purging(held()), 1000).nack(JOBS, 1, 1);
    deliver_at(requeued, 2, JOBS, 1, 2, 2000).ack(JOBS, 1, 2).assert_valid();
    purged(purging(held()), 1000).ack(JOBS, 1, 1).assert_valid();
    // An indeterminate purge may have taken effect after the lease ended.
    purging(held()).event(Event::Down).assert_valid();
}

#[test]
fn purge_may_remove_a_message_whose_lease_may_have_ended() {
    // The message was nacked before the purge, or concurrently.
    purged(purging(held().nack(JOBS, 1, 1)), 1000).assert_valid();
    purged(purging(held()).nack(JOBS, 1, 1), 1000).assert_valid();
    let nacking = Event::Settling { lease: lease(1, 1), verdict: Verdict::Nack };
    purged(purging(held().event(nacking)), 1000).assert_valid();
    // Its stream ended, or its lease expired.
    purged(purging(held().ended(1)), 1000).assert_valid();
    purged(purging(held()), MINUTE - CLOCK_SLACK).assert_valid();
    purged(purging(held()), MINUTE - CLOCK_SLACK - 1).assert_only(Anomaly::Lost);
    // A delivery recorded after the purge was invoked doesn't prove a lease throughout the purge.
    let late = purged(deliver_at(purging(filled(JOBS, 1)), 1, JOBS, 1, 1, 0), 1000);
    late.assert_valid();
    // A second purge removes the message after its nack.
    purged(purging(purged(purging(held()), 1000).nack(JOBS, 1, 1)), 2000).assert_valid();
}

#[test]
fn purged_message_is_not_delivered() {
    let after = |scenario: Scenario, call, attempt, granted| {
        let scenario = scenario.event(opened(3, JOBS));
        deliver_at(scenario, call, JOBS, 1, attempt, granted).ack(JOBS, 1, attempt)
    };
    let waiting = || purged(purging(filled(JOBS, 1)), 1000);
    // A call opened before the purge may have got its lease before the purge.
    after(waiting(), 1, 1, 1000 + CLOCK_SLACK).assert_valid();
    after(waiting(), 1, 1, 1000 + CLOCK_SLACK + 1).assert_only(Anomaly::DeliveredAfterPurge);
    after(waiting(), 3, 1, 0).assert_only(Anomaly::DeliveredAfterPurge);
    // Not even after a restart.
    after(waiting().event(Event::Down), 3, 1, 0).assert_only(Anomaly::DeliveredAfterPurge);
    // The message may have had an unobserved lease during the purge.
    after(waiting(), 3, 2, 0).assert_valid();
    // It was nacked before the purge, so the purge removed it.
    let requeued = || purged(purging(held().nack(JOBS, 1, 1)), 1000);
    after(requeued(), 3, 2, 2000).assert_only(Anomaly::DeliveredAfterPurge);
    // The purge may have preceded the nack.
    after(purged(purging(held()).nack(JOBS, 1, 1), 1000), 3, 2, 2000).assert_valid();
    // It was confirmed after the purge was invoked, or the purge is indeterminate.
    let late = purging(scenario().publishing(JOBS, 1).event(opened(1, JOBS))).confirmed(JOBS, 1);
    after(purged(late, 1000), 3, 1, 0).assert_valid();
    after(purging(filled(JOBS, 1)).event(Event::Down), 3, 1, 0).assert_valid();
}

#[test]
fn valid_receipt_must_be_accepted() {
    let failed = |scenario: Scenario, verdict, when| {
        let settling = Event::Settling { lease: lease(1, 1), verdict };
        let settled = Event::Settled { lease: lease(1, 1), verdict, outcome: Outcome::Fail, at: when };
        scenario.event(settling).event(settled)
    };
    let rest = |scenario: Scenario| deliver_at(scenario.ended(1), 2, JOBS, 1, 2, 2000).ack(JOBS, 1, 2);
    for verdict in [Verdict::Ack, Verdict::Nack] {
        rest(failed(held(), verdict, 1000)).assert_only(Anomaly::ValidReceiptRejected);
        rest(failed(held(), verdict, MINUTE)).assert_valid();
        rest(failed(held().ended(1), verdict, 1000)).assert_valid();
        let purged = failed(purged(purging(held()), 500), verdict, 1000);
        rest(purged).assert_only(Anomaly::ValidReceiptRejected);
    }
    // An indeterminate ack or an earlier nack may have ended the lease.
    let acking = Event::Settling { lease: lease(1, 1), verdict: Verdict::Ack };
    failed(held().event(acking), Verdict::Nack, 1000).assert_valid();
    rest(failed(held().nack(JOBS, 1, 1), Verdict::Ack, 1000)).assert_valid();
    // A transaction fails as a whole.
    let together = Event::Atomic { publishes: Vec::new(), acks: vec![lease(1, 1)] };
    rest(failed(held().event(together), Verdict::Ack, 1000)).assert_valid();
}
