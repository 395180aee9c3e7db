//! Scripts about the end of a lease: calls that come late, processing timeouts, and a single active
//! consumer that lets its leases run out.

use crate::tests::interpreter::check;

#[test]
fn a_late_extension_restores_the_lease_and_refunds_the_attempt() {
    check(
        "queue q attempts:2 backoff:10s:1000:10s
         publish q a
         lease q 1s -> a#1
         advance 5s
         failure a  -> s: the lease expired
         extend 9s a#1
         depth q    -> 0 ready 1 leased
         failure a  -> none
         deadline   -> 9s
         advance 9s
         advance 10s
         lease q    -> a#2",
    );
}

#[test]
fn a_late_nack_replaces_the_expiry() {
    check(
        "queue q attempts:2 keep-dead
         publish q a b c
         lease q 3 1s -> a#1 b#1 c#1
         advance 1s
         nack after 7s a#1
         nack a#1     -> expired
         snooze 8s b#1
         nack dead c#1
         deadline     -> 7s
         uncounted a  -> 0
         uncounted b  -> 1
         reason c     -> nack",
    );
}

#[test]
fn a_restored_lease_uses_credit_again() {
    check(
        "queue q backoff:60s:1000:60s
         join q s 1 messages
         publish q a
         delivered q -> s:a#1
         advance 30s
         extend 9s a#1
         publish q b
         delivered q -> none
         ack a#1
         delivered q -> s:b#1",
    );
}

#[test]
fn a_lease_that_is_restored_after_a_restart_does_not_go_to_another_stream() {
    check(
        "queue q fifo
         publish q a b
         lease q by s%x -> a#1
         restart        -> 1 released
         extend 9s a#1
         join q t
         delivered q    -> none
         release q t    -> 0 released
         resume q u%x a#1
         lease q by u%x -> b#1",
    );
}

#[test]
fn a_receive_lease_that_is_restored_after_a_restart_uses_no_credit_of_another_stream() {
    check(
        "queue q backoff:60s:1000:60s
         publish q a
         receive q 1s by r -> a#1
         restart           -> 0 released
         join q s 1 messages
         advance 1s
         extend 9s a#1
         publish q b
         delivered q       -> s:b#1",
    );
}

#[test]
fn a_late_call_on_a_dead_letter_fails_and_says_so() {
    check(
        "queue dead
         queue q attempts:1 dead:dead
         publish q a b
         lease q 1s                     -> a#1
         lease q by t                   -> b#1
         advance 1s
         ack b#1
         ack a#1                        -> dead-lettered
         ready dead                     -> a'
         ack a#1 b#1                    -> dead-lettered ok
         restart                        -> 0 released
         ack a#1 b#1                    -> dead-lettered ok
         nack a#1                       -> dead-lettered
         extend 9s a#1                  -> dead-lettered
         transact ack a#1 publish q c   -> stale a#1 dead-lettered",
    );
}

#[test]
fn a_late_ack_of_a_discarded_dead_letter_fails_too() {
    check(
        "queue q attempts:1 dead:
         publish q a
         lease q 1s -> a#1
         advance 1s
         depth q    -> 0 ready 0 leased
         restart    -> 0 released
         ack a#1    -> dead-lettered",
    );
}

#[test]
fn a_processing_timeout_ends_a_lease_however_often_it_is_extended() {
    check(
        "queue q fifo 30s timeout:50s attempts:2 keep-dead
         publish q a b
         lease q 9      -> a#1
         advance 25s
         extend 30s a#1
         deadline       -> 25s
         advance 25s
         failure a      -> s: processing_timeout was exceeded
         extend 30s a#1 -> timed-out
         snooze 1s a#1  -> timed-out
         lease q 60s    -> a#2
         deadline       -> 50s
         advance 50s
         reason a       -> max_attempts
         lease q        -> b#1",
    );
}

#[test]
fn an_ack_after_the_processing_timeout_still_counts() {
    check(
        "queue q timeout:5s
         publish q a
         lease q -> a#1
         advance 5s
         ack a#1
         depth q -> 0 ready 0 leased",
    );
}

#[test]
fn reconnecting_does_not_restart_the_processing_timeout() {
    check(
        "queue q timeout:20s
         publish q a
         lease q by s%x   -> a#1
         advance 15s
         resume q t%x a#1
         deadline         -> 5s
         advance 5s
         resume q u%x a#1 -> timed-out",
    );
}

#[test]
fn a_consumer_gets_no_message_that_would_time_out_before_it_starts() {
    check(
        "queue q timeout:5s
         join q s 9 messages 2 concurrent
         publish q a b c d
         delivered q -> s:a#1 s:b#1
         ack a#1
         delivered q -> s:c#1
         update q timeout:0s
         delivered q -> s:d#1",
    );
}

#[test]
fn a_single_active_consumer_whose_leases_expire_yields() {
    check(
        "queue q single 2s
         join q s
         join q t
         publish q a b
         delivered q -> s:a#1 s:b#1
         advance 2s
         delivered q -> t:a#2 t:b#2
         ack a#2 b#2
         publish q c
         delivered q -> t:c#1",
    );
}

/// With new messages it would always hold one, and never give up the role.
#[test]
fn a_single_active_consumer_that_must_yield_gets_nothing_while_its_other_leases_run() {
    check(
        "queue q single timeout:2s
         join q s
         join q t
         publish q a
         delivered q -> s:a#1
         advance 1s
         publish q b
         delivered q -> s:b#1
         advance 1s
         delivered q -> none
         advance 1s
         delivered q -> t:a#2 t:b#2",
    );
}

#[test]
fn a_single_active_consumer_without_a_standby_keeps_the_role() {
    check(
        "queue q single timeout:2s
         join q s%x
         publish q a
         delivered q -> s%x:a#1
         advance 2s
         delivered q -> s%x:a#2",
    );
}

#[test]
fn a_replaced_single_active_consumer_cannot_take_its_lease_back() {
    check(
        "queue q single 2s
         join q s
         join q t 1 messages
         publish q a b
         delivered q   -> s:a#1 s:b#1
         advance 2s
         delivered q   -> t:a#2
         extend 9s b#1 -> expired",
    );
}

#[test]
fn a_standby_waits_for_a_disconnected_session() {
    check(
        "restart reconnect:3s
         queue q single
         join q s%x
         join q t
         publish q a
         delivered q -> s%x:a#1
         release q s%x
         publish q b
         delivered q -> none
         advance 3s
         delivered q -> t:a#2 t:b#1",
    );
}
