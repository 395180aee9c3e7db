//! A queue's `max_in_flight`: the limit on its leases across all consumers.

use crate::tests::interpreter::check;

#[test]
fn streams_and_receive_calls_share_the_limit_of_their_queue() {
    check(
        "queue q in-flight:3
         publish q a b c d e
         receive q 2 -> a#1 b#1
         join q s
         delivered q -> s:c#1
         receive q 9 -> none
         ack any a#1
         delivered q -> s:d#1
         depth q     -> 1 ready 3 leased",
    );
}

#[test]
fn every_end_of_a_lease_wakes_a_waiting_consumer() {
    for end in [
        "ack a#1",
        "nack a#1",
        "nack dead a#1",
        "nack unstarted a#1",
        "snooze 5s a#1",
        "transact ack a#1 publish q c -> ?",
        "remove q a -> ?",
        "release q s",
        "release q s uncounted",
        "advance 10s",
    ] {
        check(&format!(
            "queue q in-flight:1 10s
             publish q a
             join q s 1 messages
             delivered q -> s:a#1
             publish q b!5
             join q t
             delivered q -> none
             {end}
             leased q b  -> 1
             leased q a  -> 0"
        ));
    }
}

#[test]
fn a_cancelled_job_counts_until_its_lease_ends() {
    check(
        "queue q in-flight:1 600s
         publish q a*x b
         receive q 9 -> a#1
         join q s
         cancel q x  -> requested
         delivered q -> none
         advance 30s
         delivered q -> s:b#1",
    );
}

#[test]
fn a_replacement_that_waits_for_its_predecessor_does_not_count() {
    check(
        "queue q in-flight:2
         publish q a*x
         receive q   -> a#1
         publish q b**x
         publish q c d
         join q s
         delivered q -> s:c#1",
    );
}

#[test]
fn a_lapsed_lease_is_taken_back_only_below_the_limit_of_its_queue() {
    for late_call in ["extend 9s a#1", "resume q t%x a#1"] {
        check(&format!(
            "queue q in-flight:1 backoff:60s:1000:60s
             publish q a
             lease q 1s by s%x -> a#1
             publish q b!5 c
             advance 1s
             receive q 9       -> b#1
             {late_call}       -> expired
             ack b#1
             {late_call}
             receive q 9       -> none"
        ));
    }
}

#[test]
fn a_late_ack_counts_at_the_limit_and_makes_no_room() {
    check(
        "queue q in-flight:1 backoff:60s:1000:60s
         publish q a b c
         receive q 1s -> a#1
         advance 1s
         receive q 9  -> b#1
         ack a#1
         receive q 9  -> none
         depth q      -> 1 ready 1 leased",
    );
}

#[test]
fn leases_that_survive_a_restart_still_count() {
    check(
        "queue q in-flight:2
         publish q a b c d
         lease q by s%x    -> a#1
         receive q 9       -> b#1
         restart grace:15s -> 0 released
         join q u
         resume q t%x a#1
         delivered q       -> none
         ack b#1
         delivered q       -> u:c#1",
    );
}

#[test]
fn a_changed_limit_applies_at_once_and_ends_no_lease() {
    check(
        "queue q in-flight:1
         publish q m{1..9}
         join q s
         update q in-flight:3
         delivered q -> s:m{1..3}#1
         update q in-flight:1
         extend 9s m{1..3}#1
         ack m1#1 m2#1
         delivered q -> none
         ack m3#1
         delivered q -> s:m4#1
         update q in-flight:0
         leased q m  -> 6",
    );
}

#[test]
fn a_worker_of_a_limited_queue_holds_only_what_it_can_start() {
    check(
        "queue q in-flight:3
         publish q a b c d
         join q s 1 concurrent
         join q t 8 concurrent
         delivered q -> s:a#1 t:b#1 t:c#1",
    );
}

#[test]
fn priorities_and_fairness_keys_decide_who_is_next() {
    check(
        "queue q in-flight:1
         publish q h{1..50}&h a&a urgent!5
         receive q 9 -> urgent#1
         ack urgent#1
         serve q 4 a",
    );
}

#[test]
fn the_limits_of_the_queue_and_of_its_keys_both_hold() {
    check(
        "queue q in-flight:3 per-key:1
         publish q h{1..5}&h
         join q s
         publish q x{1..5}
         leased q h -> 1
         leased q x -> 2",
    );
}

#[test]
fn messages_behind_their_ordering_key_do_not_count() {
    check(
        "queue q by-key in-flight:2
         publish q a1@a a2@a b@b c@c
         join q s
         delivered q -> s:a1#1 s:b#1
         ack b#1
         delivered q -> s:c#1
         ack a1#1
         delivered q -> s:a2#1",
    );
}

#[test]
fn a_limited_fifo_queue_delivers_one_message_at_a_time() {
    check(
        "queue q fifo in-flight:2
         publish q a b c
         receive q 9 -> a#1
         ack a#1
         receive q 9 -> b#1",
    );
}

#[test]
fn a_suspect_counts_only_while_it_is_leased() {
    check(
        "queue q in-flight:2
         publish q a b
         lease q 2 by w%w -> ?
         release q w%w
         lease q 2 by w%w -> ?
         release q w%w
         join q s
         publish q c
         delivered q      -> s:a#3 s:c#1
         join q t
         delivered q      -> none
         ack c#1
         delivered q      -> t:b#3",
    );
}
