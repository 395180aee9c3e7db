//! The life cycle of a lease, and which receipts are accepted.
//!
//! A receipt is a fencing token: only that of the latest attempt can settle a message.

use crate::tests::interpreter::{check, check_unpaged};

#[test]
fn a_message_is_published_leased_and_acked() {
    check(
        "queue q
         depth q  -> 0 ready 0 leased
         lease q  -> none
         publish q a:10
         bytes q  -> 10
         depth q  -> 1 ready 0 leased
         lease q  -> a#1
         depth q  -> 0 ready 1 leased
         lease q  -> none
         bytes q  -> 10
         ack a#1
         bytes q  -> 0
         depth q  -> 0 ready 0 leased
         deadline -> none
         advance 100s
         lease q  -> none",
    );
}

#[test]
fn messages_are_delivered_in_publish_order() {
    check(
        "queue q
         publish q a b
         publish q c
         ready q   -> a b c
         lease q 2 -> a#1 b#1
         lease q 9 -> c#1",
    );
}

#[test]
fn an_expired_lease_is_redelivered() {
    check(
        "queue q
         publish q a
         lease q 30s  -> a#1
         deadline     -> 30s
         advance 29s
         lease q by t -> none
         advance 999ms
         lease q by t -> none
         advance 1ms
         deadline     -> none
         lease q by t -> a#2
         ack a#1      -> superseded
         ack a#2",
    );
}

#[test]
fn the_consumer_can_override_the_lease_duration() {
    check(
        "queue q 5s
         publish q a b
         lease q         -> a#1
         deadline        -> 5s
         lease q 2s by t -> b#1
         deadline        -> 2s
         advance 2s
         deadline        -> 3s
         ready q         -> b#1",
    );
}

#[test]
fn without_a_backoff_a_nacked_message_is_ready_immediately() {
    check_unpaged(
        "queue q
         publish q a b c
         lease q   -> a#1
         nack a#1
         deadline  -> none
         depth q   -> 3 ready 0 leased
         ready q   -> a#1 b c
         lease q 2 -> a#2 b#1
         advance 1ms
         nack b#1
         advance 1ms
         nack a#2
         lease q 3 -> c#1 b#2 a#3",
    );
}

#[test]
fn a_closed_stream_requeues_its_messages_in_order() {
    check(
        "queue q
         publish q a b c d e f
         lease q by s   -> a#1
         lease q by t   -> b#1
         lease q 3 by s -> c#1 d#1 e#1
         ack d#1
         release q s    -> 3 released
         ready q        -> a#1 c#1 e#1 f
         lease q 9 by u -> a#2 c#2 e#2 f#1
         depth q        -> 0 ready 5 leased
         release q s    -> 0 released
         ack b#1",
    );
}

#[test]
fn a_release_affects_only_one_queue_and_one_owner() {
    check(
        "queue q
         queue p
         publish q a
         publish p b
         lease q by s -> a#1
         lease p by s -> b#1
         release q s  -> 1 released
         ready q      -> a#1
         ready p      -> none
         release p t  -> 0 released
         release p s  -> 1 released",
    );
}

#[test]
fn an_extension_moves_the_deadline_both_ways() {
    check(
        "queue q
         publish q a b
         lease q 30s -> a#1
         advance 10s
         extend 30s a#1
         deadline    -> 30s
         advance 29s
         ready q     -> b
         extend 2s a#1
         deadline    -> 2s
         advance 2s
         ready q     -> a#1 b
         lease q 2   -> b#1 a#2
         extend 10s a#2 b#1
         deadline    -> 10s",
    );
}

#[test]
fn each_lease_increments_the_attempt() {
    check(
        "queue q
         publish q a
         lease q 1s            -> a#1
         advance 1s
         lease q               -> a#2
         nack a#2
         join q t
         delivered q           -> t:a#3
         release q t           -> 1 released
         lease q               -> a#4
         release q s uncounted -> 1 released
         receive q             -> a#5",
    );
}

#[test]
fn without_a_session_only_attempts_ended_by_the_server_are_uncounted() {
    check(
        "queue q
         publish q a
         uncounted a           -> none
         lease q 1s            -> a#1
         advance 1s
         lease q               -> a#2
         nack a#2
         join q t
         release q t           -> 1 released
         uncounted a           -> 0
         join q t
         release q t uncounted -> 1 released
         uncounted a           -> 1
         join q t
         delivered q           -> t:a#5
         uncounted a           -> 1
         restart               -> 1 released
         uncounted a           -> 2
         receive q             -> a#6
         restart               -> 0 released
         uncounted a           -> 2",
    );
}

#[test]
fn an_at_most_once_message_is_removed_on_delivery() {
    check(
        "queue q at-most-once
         publish q a:3 b:4
         receive q   -> a#1
         depth q     -> 1 ready 0 leased
         deadline    -> none
         ack a#1     -> gone
         nack a#1    -> gone
         release q s -> 0 released
         bytes q     -> 4
         restart     -> 0 released
         receive q 9 -> b#1
         receive q   -> none
         depth q     -> 0 ready 0 leased",
    );
}

#[test]
fn a_late_ack_is_accepted_until_the_message_is_leased_again() {
    check(
        "queue q
         publish q a b
         lease q 2 1s -> a#1 b#1
         advance 5s
         ready q      -> a#1 b#1
         ack a#1
         ready q      -> b#1
         lease q      -> b#2
         ack b#1      -> superseded
         depth q      -> 0 ready 1 leased",
    );
}

#[test]
fn an_ack_is_accepted_after_a_nack_or_a_release() {
    check(
        "queue q
         publish q a b
         lease q 2   -> a#1 b#1
         nack a#1
         ack a#1
         release q s -> 1 released
         ack b#1
         depth q     -> 0 ready 0 leased",
    );
}

#[test]
fn an_old_receipt_is_superseded_for_every_command() {
    check(
        "queue q
         publish q a
         lease q       -> a#1
         nack a#1
         lease q       -> a#2
         ack a#1       -> superseded
         nack a#1      -> superseded
         extend 9s a#1 -> superseded
         nack a#2
         ack a#1       -> superseded
         ack a#2",
    );
}

#[test]
fn only_an_ack_succeeds_on_a_removed_message() {
    check(
        "queue q
         publish q a
         lease q       -> a#1
         ack a#1
         ack a#1
         nack a#1      -> gone
         extend 9s a#1 -> gone
         depth q       -> 0 ready 0 leased",
    );
}

#[test]
fn one_command_may_name_a_message_twice() {
    check(
        "queue q
         publish q a b
         lease q 2    -> a#1 b#1
         ack a#1 a#1
         nack b#1 b#1 -> ok expired
         ready q      -> b#1",
    );
}

#[test]
fn each_receipt_of_a_command_has_its_own_result() {
    check(
        "queue q
         publish q a b c d
         lease q 3                -> a#1 b#1 c#1
         ack a#1
         nack b#1
         lease q                  -> b#2
         advance 1ms
         nack a#1 b#1 c#1 d#1 b#2 -> gone superseded ok invalid ok
         lease q 9                -> d#1 b#3 c#2",
    );
}

#[test]
fn a_receipt_that_was_never_issued_is_invalid() {
    check(
        "queue q
         publish q a b
         ack a#1       -> invalid
         lease q       -> a#1
         ack a#2       -> invalid
         nack a#2      -> invalid
         extend 9s a#2 -> invalid
         ack a#1@0     -> invalid
         ack a#1@2     -> invalid
         ack a#0       -> invalid
         ack b#1       -> invalid
         ack q/3#1     -> invalid
         ack q/0#1     -> invalid
         ack q/0#0     -> invalid
         nack a#1
         nack a#2      -> invalid
         depth q       -> 2 ready 0 leased",
    );
}

#[test]
fn a_receipt_from_a_future_epoch_is_invalid() {
    check(
        "queue q
         publish q a b
         lease q   -> a#1
         ack a#1
         ack a#1@2 -> invalid
         ack a#0   -> invalid
         lease q   -> b#1
         nack b#1
         lease q   -> b#2
         ack b#1@2 -> invalid
         ack b#1@1 -> superseded",
    );
}

#[test]
fn a_receipt_of_a_deleted_queue_settles_nothing() {
    check(
        "queue q
         publish q a
         lease q       -> a#1
         delete q      -> 1 gone
         ack a#1       -> no-queue
         nack a#1      -> no-queue
         extend 9s a#1 -> no-queue",
    );
}

#[test]
fn an_ack_of_any_attempt_removes_a_message_that_was_leased_again() {
    check(
        "queue q
         publish q a b
         receive q 2 2s by r -> a#1 b#1
         advance 2s
         receive q 2 2s by v -> a#2 b#2
         ack a#1             -> superseded
         ack any a#0 a#3     -> invalid invalid
         ack any a#1
         ack a#2
         nack after 60s b#2
         depth q             -> 0 ready 0 leased 1 delayed
         ack any b#1
         depth q             -> 0 ready 0 leased",
    );
}

#[test]
fn an_ack_of_any_attempt_reaches_neither_into_another_epoch_nor_into_an_ordered_queue() {
    for (queue, key, pause) in
        [("q", "", "restart after 2s"), ("q fifo", "", "advance 2s"), ("q by-key", "@k", "advance 2s")]
    {
        check(&format!(
            "queue {queue}
             publish q a{key}
             receive q 2s by r -> a#1
             {pause}
             receive q by v    -> a#2
             ack any a#1       -> superseded
             depth q           -> 0 ready 1 leased"
        ));
    }
}
