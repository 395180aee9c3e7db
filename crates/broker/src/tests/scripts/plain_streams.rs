//! Streams without a session, as a client that was generated from the proto files opens them.

use crate::batch::CHUNK_MESSAGES;
use crate::tests::interpreter::check;

#[test]
fn an_open_stream_keeps_its_lease_for_thirty_minutes() {
    check(
        "queue q
         publish q a
         join q s 1 messages
         advance 1799s
         depth q   -> 0 ready 1 leased
         advance 1s
         failure a -> s: the lease expired",
    );
}

#[test]
fn a_setting_of_the_queue_replaces_the_thirty_minutes() {
    for (setting, lease) in [("30s", "30s"), ("timeout:45s", "45s"), ("timeout:7200s 5s", "5s")] {
        check(&format!(
            "queue q {setting}
             publish q a
             join q s
             deadline -> {lease}"
        ));
    }
}

#[test]
fn a_processing_timeout_can_lengthen_the_lease() {
    check(
        "queue q timeout:86400s
         publish q a
         join q s
         advance 86390s
         deadline -> 10s",
    );
}

#[test]
fn sessions_and_receive_calls_keep_their_short_lease() {
    for take in ["lease q", "receive q"] {
        check(&format!(
            "queue q timeout:600s
             publish q a
             {take}   -> a#1
             deadline -> 30s"
        ));
    }
}

#[test]
fn the_end_of_a_stream_counts_only_for_a_message_that_it_held_alone() {
    check(
        "queue q attempts:1 keep-dead
         publish q a b
         join q s 2 messages
         release q s -> 2 released
         ready q     -> a#1 b#1
         join q s 1 messages
         release q s -> 1 released
         reason a    -> max_attempts
         ready q     -> b#1",
    );
}

#[test]
fn a_message_that_keeps_crashing_its_consumer_lets_the_others_pass() {
    check(
        "queue q defaults
         publish q killer good
         join q s 1 messages
         release q s
         join q s 1 messages
         release q s
         join q s 1 messages
         release q s
         join q s 1 messages
         leased q good  -> 1
         crashes killer -> 3",
    );
}

#[test]
fn nothing_brings_an_at_most_once_message_back_and_the_backlog_stays() {
    for (end, ready) in [
        ("ack a#1", "c"),
        ("nack a#1", "c"),
        ("nack unstarted a#1", "c"),
        ("snooze 0s a#1", "c"),
        ("advance 30s\n advance 11s", "c"),
        ("release q s", "b c"),
        ("release q s uncounted", "b c"),
        ("restart", "b c"),
    ] {
        check(&format!(
            "queue q at-most-once 30s
             publish q a b c
             join q s 1 messages
             delivered q -> s:a#1
             ready q     -> b c
             {end}
             ready q     -> {ready}"
        ));
    }
}

#[test]
fn at_most_once_messages_of_one_key_do_not_overlap() {
    check(
        "queue q by-key at-most-once
         publish q a1@a a2@a
         join q s 4 concurrent
         delivered q -> s:a1#1
         nack a1#1
         delivered q -> s:a2#1",
    );
}

#[test]
fn the_only_lease_of_the_last_chunk_was_not_alone() {
    let count = CHUNK_MESSAGES + 1;
    check(&format!(
        "queue q attempts:1
         publish q a{{1..{count}}}
         join q s {count} messages
         release q s
         depth q -> {count} ready 0 leased"
    ));
}

#[test]
fn a_job_that_overruns_its_timeout_costs_no_other_job_an_attempt() {
    check(
        "queue q timeout:2s attempts:1 keep-dead
         publish q slow a b
         join q s 1 messages
         advance 2s
         advance 60s
         delivered q -> s:slow#1
         reason slow -> max_attempts
         ready q     -> a b
         join q s 1 messages
         delivered q -> s:a#1",
    );
}

#[test]
fn a_timeout_does_not_end_a_stream_that_runs_other_jobs() {
    check(
        "queue q timeout:2s attempts:1
         publish q slow
         join q s 2 messages
         advance 1s
         publish q a b
         advance 1s
         delivered q -> s:slow#1 s:a#1 s:b#1",
    );
}
