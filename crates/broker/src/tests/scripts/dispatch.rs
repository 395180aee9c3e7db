//! Dispatch: consumer credit, round-robin and priorities.
//!
//! `crate::tests::interpreter` documents the syntax. `a:6` is a message of 6 bytes, `a!9` has priority 9, and
//! `s:a#1` is the first delivery of `a`, to stream `s`.
//! The last two tests check the script interpreter itself.

use crate::tests::interpreter::check;

#[test]
fn messages_go_round_robin() {
    check(
        "queue q
         join q s
         join q t
         join q u
         publish q a b c d
         delivered q -> s:a#1 s:d#1 t:b#1 u:c#1
         publish q e
         delivered q -> t:e#1
         delivered q -> none",
    );
}

#[test]
fn message_credit_is_enforced() {
    check(
        "queue q
         join q s 2 messages
         publish q a b c d e
         delivered q -> s:a#1 s:b#1
         delivered q -> none
         ack b#1
         delivered q -> s:c#1
         nack a#1
         delivered q -> s:a#2
         extend 9s a#2
         delivered q -> none
         ack a#2
         delivered q -> s:d#1",
    );
}

#[test]
fn byte_credit_is_enforced() {
    check(
        "queue q
         join q s 10 bytes
         publish q a:6 b:4 c:3
         delivered q -> s:a#1 s:b#1
         ack b#1
         delivered q -> s:c#1",
    );
}

#[test]
fn one_message_always_fits() {
    check(
        "queue q
         join q s 10 bytes
         publish q a:50 b:50
         delivered q -> s:a#1
         ack a#1
         delivered q -> s:b#1",
    );
}

#[test]
fn a_slow_consumer_does_not_block_others() {
    check(
        "queue q
         join q slow 1 messages
         join q fast 3 messages
         publish q a b c d e
         delivered q -> fast:b#1 fast:c#1 fast:d#1 slow:a#1
         ack b#1
         delivered q -> fast:e#1",
    );
}

#[test]
fn released_messages_are_dispatched_first() {
    check(
        "queue q
         join q s 2 messages
         join q t 2 messages
         publish q a b c d
         delivered q    -> s:a#1 s:c#1 t:b#1 t:d#1
         publish q e
         release q s    -> 2 released
         lease q 3 by u -> a#2 c#2 e#1",
    );
}

#[test]
fn a_late_ack_returns_credit_only_once() {
    check(
        "queue q backoff:60s:1000:60s
         join q s 1 messages
         publish q a
         delivered q -> s:a#1
         advance 30s
         ack a#1
         publish q b c
         delivered q -> s:b#1",
    );
}

#[test]
fn higher_priorities_are_delivered_first() {
    check(
        "queue q
         publish q a b!5 c!9 d!5 e
         lease q 2 -> c#1 b#1
         publish q f!9
         depth q   -> 4 ready 2 leased
         lease q 9 -> f#1 d#1 a#1 e#1",
    );
}

#[test]
fn a_requeued_message_goes_first_only_within_its_priority() {
    check(
        "queue q
         publish q a!3 b!3 c d!7
         lease q 4 -> d#1 a#1 b#1 c#1
         publish q e!3 f g!7
         nack c#1 b#1 a#1
         restart   -> 1 released
         lease q 9 -> d#2 g#1 a#2 b#2 e#1 c#2 f#1",
    );
}

#[test]
fn a_drained_priority_resumes_at_its_next_message() {
    check(
        "queue q
         publish q a!9
         lease q   -> a#1
         ack a#1
         publish q b c d!9 e
         lease q   -> d#1
         lease q 2 -> b#1 c#1
         publish q f!9 g
         lease q 9 -> f#1 e#1 g#1
         ack d#1 b#1 c#1",
    );
}

#[test]
fn a_purge_covers_all_priorities() {
    check(
        "queue q
         publish q a b!1 c!2 d!1
         lease q   -> c#1
         purge q   -> 3 gone
         depth q   -> 0 ready 1 leased
         publish q e!1 f
         ready q   -> e f
         nack c#1
         lease q 9 -> c#2 e#1 f#1",
    );
}

/// Leasing `c` raises the high-water mark past `a`, but not past `d`. Below the mark, the engine cannot tell
/// a receipt that was never issued, such as `a#1`, from that of a removed message.
#[test]
fn receipts_below_the_high_water_mark_count_as_gone() {
    check(
        "queue q
         publish q a b c!9 d
         lease q  -> c#1
         ack c#1
         nack a#1 -> gone
         ack a#1
         nack d#1 -> invalid
         ready q  -> a b d",
    );
}

#[test]
fn priorities_apply_to_at_most_once_queues() {
    check(
        "queue q at-most-once
         publish q a b!4 c!4
         receive q 2 -> b#1 c#1
         depth q     -> 1 ready 0 leased
         restart     -> 0 released
         receive q   -> a#1",
    );
}

#[test]
fn overflow_drops_the_lowest_priority_first() {
    check(
        "queue q max:3 drop-oldest
         publish q a!9 b c!9
         publish q d!9
         ready q -> a c d
         publish q e!9
         ready q -> c d e",
    );
}

#[test]
#[should_panic(expected = "`lease q -> b#1` gave a#1")]
fn a_wrong_expectation_fails_the_script() {
    check(
        "queue q
         publish q a
         lease q -> b#1",
    );
}

#[test]
#[should_panic(expected = "`ack a#1` gave superseded")]
fn an_unexpected_failure_fails_the_script() {
    check(
        "queue q
         publish q a
         lease q -> a#1
         nack a#1
         lease q -> a#2
         ack a#1",
    );
}
