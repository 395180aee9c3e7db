//! Restarts, handovers and deploys of workers, as plain streams see them.

use crate::batch::CHUNK_MESSAGES;
use crate::tests::interpreter::check;

/// The ways in which the server ends the stream `s`.
const SERVER_ENDS: [&str; 3] = ["release q s uncounted", "restart", "restart after 3600s"];

#[test]
fn a_lease_in_its_grace_keeps_its_place_and_can_be_acked() {
    for settings in ["fifo", "by-key", "fifo at-most-once", "in-flight:1", "single"] {
        let key = if settings == "by-key" { "@k" } else { "" };
        for end in SERVER_ENDS {
            check(&format!(
                "restart grace:15s
                 queue q {settings}
                 publish q a{key} b{key}
                 join q s 1 messages
                 delivered q -> s:a#1
                 {end}       -> 0 released
                 join q t 1 messages
                 advance 14s
                 delivered q -> none
                 ack a#1
                 delivered q -> t:b#1"
            ));
        }
    }
}

#[test]
fn the_end_of_the_grace_uses_no_attempt() {
    for end in SERVER_ENDS {
        check(&format!(
            "restart grace:15s
             queue q fifo attempts:1
             publish q a b
             join q s 1 messages
             {end}
             join q t 1 messages
             advance 15s
             delivered q -> t:a#2
             failure a   -> none"
        ));
    }
}

#[test]
fn a_lease_in_its_grace_can_be_extended_and_nacked() {
    for end in SERVER_ENDS {
        check(&format!(
            "restart grace:15s
             queue q attempts:1 keep-dead
             publish q a
             join q s
             delivered q -> s:a#1
             {end}
             extend 60s a#1
             advance 59s
             depth q  -> 0 ready 1 leased
             nack a#1
             reason a -> max_attempts"
        ));
    }
}

#[test]
fn a_consumer_that_ends_its_own_stream_gets_no_grace() {
    check(
        "restart grace:15s
         queue q
         publish q a
         join q s
         release q s -> 1 released
         crashes a   -> 1",
    );
}

#[test]
fn every_chunk_of_leases_gets_its_grace_before_any_expires() {
    let count = 2 * CHUNK_MESSAGES + 1;
    check(&format!(
        "queue q 5s
         publish q a{{1..{count}}}
         join q s 700 messages
         join q t 700 messages
         restart after 60s grace:15s -> 0 released
         advance 15s
         depth q -> {count} ready 0 leased"
    ));
}

#[test]
fn a_consumer_that_leaves_gets_no_further_message() {
    for settings in ["attempts:1", "at-most-once", "fifo attempts:1", "single attempts:1"] {
        for settle in ["ack", "nack"] {
            check(&format!(
                "queue q {settings}
                 publish q a b
                 join q s 1 messages
                 delivered q -> s:a#1
                 leave a#1
                 {settle} a#1
                 streams q   -> none
                 join q t 1 messages
                 delivered q -> t:b#1"
            ));
        }
    }
}

#[test]
fn a_leaving_stream_ends_with_its_last_lease() {
    for last in ["ack b#1", "nack unstarted b#1", "advance 30s"] {
        check(&format!(
            "queue q 30s
             publish q a b c
             join q s 2 messages
             delivered q -> s:a#1 s:b#1
             leave a#1
             ack a#1
             streams q   -> s
             {last}
             streams q   -> none
             delivered q -> none"
        ));
    }
}

#[test]
fn a_superseded_receipt_does_not_end_the_stream_of_the_next_attempt() {
    check(
        "queue q
         publish q a b
         join q s 1 messages
         delivered q -> s:a#1
         release q s
         join q t 1 messages
         delivered q -> t:a#2
         leave a#1
         ack a#2
         delivered q -> t:b#1",
    );
}

#[test]
fn no_lease_begins_or_expires_during_a_handover() {
    check(
        "queue q 1s attempts:1
         publish q a b
         join q s 1 messages
         delivered q -> s:a#1
         suspend
         advance 3s
         ack a#1
         receive q   -> none
         delivered q -> none
         unsuspend
         delivered q -> s:b#1",
    );
}
