//! Crashes: sessions that do not return, and how the message that caused them is narrowed down.
//!
//! `release q s%x` is a crash of session `x`, unless the script lets the broker wait with `reconnect:`.

use crate::tests::interpreter::check;

/// Lines in which two consumers in a row lease `count` messages of `q` and crash. That makes them suspects.
fn two_crashes(count: usize) -> String {
    format!("lease q {count} by w%w -> ?\n release q w%w\n").repeat(2)
}

#[test]
fn one_crash_costs_nothing_and_delays_nothing() {
    check(
        "restart reconnect:3s
         queue q defaults attempts:1
         publish q a b c
         lease q 2 by s%x -> a#1 b#1
         release q s%x    -> 0 released
         advance 2999ms
         depth q          -> 1 ready 2 leased
         advance 1ms
         crashes a        -> 1
         uncounted a      -> 1
         failure a        -> s%x: the consumer disconnected and did not return
         lease q 3 by t   -> a#2 b#2 c#1",
    );
}

#[test]
fn a_crash_counts_for_the_only_message_that_the_session_held() {
    check(
        "queue q attempts:1 keep-dead
         publish q a
         lease q by s%x -> a#1
         release q s%x
         reason a       -> max_attempts",
    );
}

#[test]
fn a_consumer_holds_one_suspect_beside_its_other_messages() {
    check(&format!(
        "queue q
         publish q a b c d e
         {}
         join q s
         delivered q -> s:a#3 s:d#1 s:e#1
         join q t
         delivered q -> t:b#3
         ack d#1 e#1
         delivered q -> none
         ack a#3
         delivered q -> s:c#3",
        two_crashes(3)
    ));
}

#[test]
fn a_busy_consumer_gets_a_suspect_without_being_drained() {
    check(&format!(
        "queue q
         publish q long a b
         lease q by s   -> long#1
         {}
         publish q c
         lease q 9 by s -> all of a#3 c#1",
        two_crashes(2)
    ));
}

#[test]
fn only_the_suspect_is_charged_for_a_crash_and_waits_for_its_backoff() {
    check(&format!(
        "queue q attempts:2 backoff:5s:1000:5s keep-dead
         publish q killer a b c
         {}
         ack a#2
         lease q 9 by s%x -> killer#3 b#1 c#1
         release q s%x
         uncounted killer -> 2
         uncounted b      -> 1
         ready q          -> b#1 c#1
         advance 5s
         lease q 9 by t%y -> all of killer#4 b#2 c#2
         release q t%y
         reason killer    -> max_attempts
         uncounted b      -> 2
         ready q          -> b#2 c#2",
        two_crashes(2)
    ));
}

#[test]
fn a_nack_or_a_snooze_clears_the_suspicion_and_an_unstarted_return_does_not() {
    check(&format!(
        "queue q
         publish q a b c
         {}
         lease q by s -> a#3
         lease q by t -> b#3
         lease q by u -> c#3
         nack a#3
         snooze 0s b#3
         nack unstarted c#3
         crashes a    -> 0
         crashes b    -> 0
         crashes c    -> 2",
        two_crashes(3)
    ));
}

#[test]
fn nothing_of_the_same_order_is_leased_behind_a_suspect() {
    check(&format!(
        "queue q fifo
         publish q a b
         {}
         crashes b      -> 0
         lease q 9 by s -> a#3
         ack a#3
         lease q 9 by s -> b#5",
        two_crashes(2)
    ));
    check(&format!(
        "queue q by-key
         publish q a1@a b1@b
         {}
         publish q a2@a c1@c
         lease q 9 by s -> ?
         leased q a     -> 1
         leased q c     -> 1
         lease q 9 by t -> b1#3",
        two_crashes(2)
    ));
}

#[test]
fn a_crash_is_held_only_against_the_first_message_of_each_key() {
    check(
        "queue q by-key
         publish q a1@a a2@a b1@b
         lease q 3 by s%x -> a1#1 a2#1 b1#1
         release q s%x
         crashes a1       -> 1
         crashes a2       -> 0
         crashes b1       -> 1
         failure a2       -> none",
    );
}

#[test]
fn a_suspect_takes_turns_with_new_messages() {
    check(&format!(
        "queue q
         publish q killer a b
         {}
         ack a#2
         lease q by s%x -> killer#3
         release q s%x
         lease q by s%x -> b#1
         release q s%x
         lease q by s%x -> killer#4",
        two_crashes(2)
    ));
}

#[test]
fn suspicion_survives_a_restart() {
    check(&format!(
        "queue q
         publish q a b
         {}
         restart   -> 0 released
         lease q 2 -> a#3",
        two_crashes(2)
    ));
}

#[test]
fn a_restart_during_the_wait_is_no_crash() {
    check(
        "restart reconnect:3s
         queue q attempts:1
         publish q a
         lease q by s%x    -> a#1
         release q s%x
         restart grace:15s -> 0 released
         advance 14s
         depth q           -> 0 ready 1 leased
         advance 1s
         crashes a         -> 0
         ready q           -> a#1",
    );
}

#[test]
fn a_stream_that_the_server_ended_is_no_crash() {
    check(
        "restart grace:15s
         queue q defaults attempts:1
         publish q a
         lease q by s%x          -> a#1
         release q s%x uncounted -> 0 released
         advance 15s
         crashes a               -> 0
         failure a               -> none
         ready q                 -> a#1",
    );
}

#[test]
fn a_wait_never_lengthens_a_lease() {
    check(
        "restart reconnect:600s
         queue q 30s
         publish q a
         lease q by s%x -> a#1
         release q s%x
         deadline       -> 30s",
    );
}

#[test]
fn a_session_that_reconnects_three_times_stays_on_its_first_attempt() {
    let reconnect =
        |from: &str, to: &str| format!("release q {from}\n advance 2s\n resume q {to} a#1\n advance 9s");
    check(&format!(
        "restart reconnect:3s
         queue q 600s attempts:3
         publish q a
         lease q by s%x -> a#1
         {}
         {}
         {}
         crashes a      -> 0
         uncounted a    -> 0
         lease q by v   -> none
         ack a#1",
        reconnect("s%x", "t%x"),
        reconnect("t%x", "u%x"),
        reconnect("u%x", "w%x"),
    ));
}

#[test]
fn a_session_that_returns_after_the_wait_gets_back_what_nobody_else_got_and_pays_nothing() {
    check(
        "restart reconnect:3s
         queue q
         publish q a b
         lease q 2 by s%x     -> a#1 b#1
         release q s%x
         advance 9s
         lease q by rival     -> a#2
         resume q t%x a#1 b#1 -> superseded ok
         crashes b            -> 0
         uncounted b          -> 0
         failure b            -> none
         deadline             -> 30s
         lease q by rival     -> none",
    );
}

#[test]
fn a_session_that_returns_after_a_restart_and_its_grace_period_gets_its_messages_back() {
    check(
        "queue q fifo
         publish q a b
         lease q by s%x   -> a#1
         restart          -> 1 released
         resume q t%x a#1
         uncounted a      -> 0
         lease q by rival -> none
         lease q by t%x   -> b#1",
    );
}

#[test]
fn a_session_that_leaves_returns_its_messages_at_once_and_uncounted() {
    check(
        "queue q defaults attempts:1
         publish q a b
         lease q 2 by s%x -> a#1 b#1
         resume q t%x
         ready q          -> a#1 b#1
         crashes a        -> 0
         extend 9s a#1    -> expired",
    );
}

#[test]
fn a_crash_is_one_event_for_all_queues_of_a_worker() {
    for wait in ["0s", "3s"] {
        check(&format!(
            "restart reconnect:{wait}
             queue p attempts:1
             queue q attempts:1
             publish p report
             publish q image
             join p w%x
             join q w%x
             release p w%x
             release q w%x
             advance 3s
             ready p -> report#1
             ready q -> image#1"
        ));
    }
}

#[test]
fn a_message_is_alone_if_the_other_queues_of_its_worker_are_idle() {
    for (first, second) in [("p", "q"), ("q", "p")] {
        check(&format!(
            "queue p
             queue q attempts:1 keep-dead
             publish q image
             join p w%x
             join q w%x
             release {first} w%x
             release {second} w%x
             reason image -> max_attempts"
        ));
    }
}

#[test]
fn a_worker_holds_one_suspect_in_all_its_queues() {
    let crash = "join p v%v\n join q v%v\n release p v%v\n release q v%v";
    for end in ["ack report#3", "delete p", "remove p report"] {
        check(&format!(
            "queue p
             queue q
             publish p report
             publish q image
             {crash}
             {crash}
             join p w%x
             join q w%x
             delivered p -> w%x:report#3
             delivered q -> none
             {end}
             delivered q -> w%x:image#3"
        ));
    }
}
