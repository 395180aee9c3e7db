//! Pauses and rates of one kind or one fairness key, and redrives that hold up no new work.
//!
//! In `a%mail&k`, `a` is the label, `mail` the kind and `k` the fairness key.

use crate::tests::interpreter::check;

#[test]
fn a_paused_kind_waits_without_using_an_attempt_while_the_others_flow() {
    check(
        "queue q attempts:1
         publish q a%mail b%hook c%mail&k d
         hold q %mail paused
         publish q e%mail*x f%hook&k
         receive q 10 -> all of b#1 d#1 f#1
         ack b#1 d#1 f#1
         holds q -> %mail:3
         job q x -> e ready
         advance 1000s
         receive q 10 -> none
         hold q %mail resumed
         holds q -> none
         receive q 10 -> all of a#1 c#1 e#1",
    );
}

#[test]
fn a_paused_key_waits_while_the_others_flow() {
    check(
        "queue q
         publish q a&k b&other c
         hold q &k paused
         publish q d%mail&k e%mail
         join q s
         delivered q -> all of s:b#1 s:c#1 s:e#1
         holds q -> &k:2
         hold q &k resumed
         delivered q -> all of s:a#1 s:d#1",
    );
}

#[test]
fn a_pause_for_a_time_ends_by_itself_also_after_a_restart() {
    check(
        "queue q
         publish q a%mail b&k
         hold q %mail paused 10s
         hold q &k paused 20s
         receive q 10 -> none
         restart after 5s
         join q s
         advance 4999ms
         delivered q -> none
         advance 1ms
         delivered q -> s:a#1
         advance 9999ms
         delivered q -> none
         advance 1ms
         delivered q -> s:b#1
         holds q -> none",
    );
}

#[test]
fn a_paused_job_can_be_cancelled_replaced_and_expire() {
    check(
        "queue q
         hold q %mail paused
         publish q a%mail*x b%mail*y c%mail^5s
         receive q 10 -> none
         cancel q x -> cancelled
         publish q d%mail**y
         advance 30s
         receive q 10 -> none
         hold q %mail resumed
         receive q 10 -> d#1",
    );
}

#[test]
fn a_replacement_waits_only_for_its_own_kind() {
    check(
        "queue q
         hold q %mail paused
         publish q a%mail*x b%mail*y c%mail&k*z
         receive q 10 -> none
         publish q d%hook**x e%mail**y f&k**z
         receive q 10 -> all of d#1 f#1
         holds q -> %mail:1",
    );
}

#[test]
fn a_pause_ends_no_lease_but_holds_the_retry_and_a_delayed_job() {
    check(
        "queue q
         publish q a%mail b%mail c%mail~2s
         receive q 2 -> a#1 b#1
         hold q %mail paused
         ack a#1
         nack b#1
         advance 2s
         receive q 10 -> none
         hold q %mail resumed
         receive q 10 -> all of b#2 c#1",
    );
}

#[test]
fn a_paused_kind_of_a_higher_priority_holds_up_no_lower_one() {
    check(
        "queue q
         hold q %mail paused
         publish q a{1..50}%mail!9 b
         receive q -> b#1",
    );
}

#[test]
fn a_job_waits_until_both_its_kind_and_its_key_are_resumed() {
    check(
        "queue q
         publish q a%mail&k b%mail&j c%hook&k
         hold q %mail paused
         hold q &k paused
         receive q 10 -> none
         hold q %mail resumed
         receive q 10 -> b#1
         hold q %mail paused
         hold q &k resumed
         receive q 10 -> c#1
         hold q %mail resumed
         receive q 10 -> a#1",
    );
}

#[test]
fn a_kind_that_is_paused_next_does_not_hold_the_jobs_of_the_last_one() {
    check(
        "queue q
         publish q a{1..3}%mail b%hook
         hold q %mail paused
         receive q 10 -> b#1
         hold q %mail resumed
         hold q %hook paused
         restart
         receive q 10 -> a1#1 a2#1 a3#1",
    );
}

#[test]
fn a_resumed_backlog_takes_turns_with_new_work() {
    check(
        "queue q
         hold q %mail paused
         publish q m{1..200}%mail
         receive q -> none
         hold q %mail resumed
         publish q a
         serve q 30 a",
    );
}

#[test]
fn the_rate_of_a_kind_holds_across_consumers_and_a_restart() {
    check(
        "queue q
         hold q %mail 2/10s
         publish q m{1..5}%mail a
         receive q 10 by r -> all of m1#1 m2#1 a#1
         receive q 10 by s -> none
         restart
         receive q 10 -> none
         advance 5s
         receive q 10 -> m3#1
         hold q %mail unlimited
         receive q 10 -> m4#1 m5#1",
    );
}

#[test]
fn each_key_has_its_own_rate_which_a_hold_replaces() {
    check(
        "queue q key-rate:1/10s
         hold q &big 3/30s
         publish q a{1..2}&a b{1..2}&b c{1..4}&big x{1..2}
         join q s
         delivered q -> all of s:a1#1 s:b1#1 s:c1#1 s:c2#1 s:c3#1 s:x1#1 s:x2#1
         advance 9s
         delivered q -> none
         advance 1s
         delivered q -> all of s:a2#1 s:b2#1 s:c4#1",
    );
}

#[test]
fn a_successor_that_must_wait_uses_none_of_its_keys_rate() {
    check(
        "queue q 600s key-rate:1/10s
         publish q a&k*x
         join q s
         delivered q -> s:a#1
         advance 10s
         publish q b&k**x c&k
         delivered q -> s:c#1",
    );
}

#[test]
fn a_retry_counts_against_the_rate_of_its_key_until_the_rate_is_removed() {
    check(
        "queue q key-rate:1/10s
         publish q a&k
         receive q -> a#1
         nack a#1
         restart
         join q s
         delivered q -> none
         update q key-rate:
         delivered q -> s:a#2",
    );
}

#[test]
fn an_idle_key_saves_up_no_more_than_its_burst() {
    check(
        "queue q key-rate:2/2s
         publish q a&k
         receive q -> a#1
         ack a#1
         advance 1000s
         publish q b{1..5}&k
         receive q 10 -> b1#1 b2#1",
    );
}

#[test]
fn a_job_needs_the_rates_of_both_its_kind_and_its_key() {
    check(
        "queue q key-rate:1/10s
         hold q %mail 1/2s
         publish q a{1..2}%mail&a
         join q s
         delivered q -> s:a1#1
         advance 2s
         delivered q -> none
         publish q b%mail&b
         delivered q -> s:b#1
         advance 8s
         delivered q -> s:a2#1",
    );
}

#[test]
fn a_throttled_key_with_a_backlog_holds_up_no_other_key() {
    check(
        "queue q key-rate:1/1000s
         publish q h{1..300}&h
         serve q 1 h1
         publish q a&a
         serve q 1 a",
    );
}

#[test]
fn an_ordered_queue_refuses_a_hold() {
    check(
        "queue f fifo
         hold f %mail paused -> unsupported
         queue k by-key
         hold k %mail 1/1s -> unsupported
         hold k %mail resumed",
    );
}

#[test]
fn a_purge_keeps_a_hold_and_a_deletion_ends_it() {
    check(
        "queue q
         hold q %mail paused
         publish q a%mail
         receive q -> none
         purge q -> 1 gone
         holds q -> %mail:0
         delete q
         queue q
         restart
         holds q -> none",
    );
}

#[test]
fn a_redrive_holds_up_no_new_work() {
    check(
        "queue d
         queue q dead:d
         publish q w{1..60}
         receive q 60 -> ?
         nack dead w{1..60}#1
         redrive d -> ?
         publish q a
         serve q 10 a",
    );
}

#[test]
fn a_redrive_of_a_throttled_kind_takes_turns_with_its_new_jobs() {
    check(
        "queue d
         queue q dead:d
         publish q w{1..6}%mail&k
         receive q 6 -> w{1..6}#1
         nack dead w{1..6}#1
         hold q %mail 1/1s
         redrive d -> ?
         serve q 10
         publish q a%mail&k
         receive q -> none
         advance 1s
         join q s
         advance 1s
         leased q a -> 1",
    );
}

#[test]
fn promoted_retries_hold_up_no_new_work() {
    check(
        "queue q
         publish q w{1..60}
         receive q 60 -> ?
         nack after 100s w{1..60}#1
         promote q w{1..60} -> 60 promoted
         advance 1ms
         publish q a
         serve q 10 a",
    );
}
