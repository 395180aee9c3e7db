//! The queue setting `delay`.

use crate::tests::interpreter::check;

#[test]
fn no_message_is_delivered_before_the_delay_in_any_kind_of_queue() {
    for kind in ["unordered", "fifo", "by-key", "at-most-once"] {
        check(&format!(
            "queue q {kind} delay:1s
             publish q a b
             advance 400ms
             publish q c
             depth q   -> 0 ready 0 leased 3 delayed
             deadline  -> 600ms
             advance 599ms
             lease q 9 -> none
             restart   -> 0 released
             advance 1ms
             depth q   -> 2 ready 0 leased 1 delayed
             lease q 9 -> a#1 b#1
             advance 400ms
             lease q 9 -> c#1
             publish q d
             lease q 9 -> none"
        ));
    }
}

#[test]
fn a_higher_priority_that_is_held_back_does_not_stop_a_lower_one() {
    check(
        "queue q delay:1s
         publish q a
         advance 1s
         publish q b!9
         lease q 9 -> a#1
         advance 1s
         lease q 9 -> b#1",
    );
}

#[test]
fn a_retry_does_not_wait_for_the_delay_again() {
    check(
        "queue q fifo delay:10s
         publish q a
         advance 10s
         publish q b
         lease q 9 -> a#1
         nack a#1
         lease q 9 -> a#2",
    );
}

#[test]
fn a_shorter_delay_applies_to_waiting_messages_and_keeps_their_order() {
    check(
        "queue q fifo delay:60s
         publish q a
         advance 10s
         publish q b
         update q delay:5s
         publish q c
         ready q   -> a
         deadline  -> 5s
         update q delay:0s
         publish q d
         deadline  -> none
         lease q 9 -> a#1 b#1 c#1 d#1",
    );
}

#[test]
fn a_longer_delay_applies_to_waiting_messages_but_not_to_ready_ones() {
    check(
        "queue q fifo delay:1s
         publish q a
         advance 1s
         publish q b
         update q delay:60s
         advance 59s
         ready q -> a
         advance 1s
         ready q -> a b",
    );
}

#[test]
fn the_longer_of_a_messages_delay_and_the_queues_applies() {
    check(
        "queue q delay:5s
         publish q a~9s b~1s c
         advance 4999ms
         ready q   -> none
         advance 1ms
         ready q   -> b c
         advance 4s
         lease q 9 -> b#1 c#1 a#1",
    );
}

#[test]
fn the_delay_holds_on_every_way_in() {
    check(
        "queue d delay:2s
         queue q delay:1s dead:d
         topic t
         bind t q -
         send t x a             -> a.q
         transact publish q b   -> b.q
         ready q                -> none
         advance 1s
         lease q 9              -> a.q#1 b.q#1
         nack dead a.q#1
         depth d                -> 0 ready 0 leased 1 delayed
         advance 1s
         ready d                -> none
         advance 1s
         redrive d a.q'         -> a.q''
         ready q                -> none
         advance 1s
         ready q                -> a.q''",
    );
}

#[test]
fn promoting_a_message_ends_the_delay_of_the_earlier_ones_too() {
    check(
        "queue q fifo delay:60s
         publish q a
         advance 1s
         publish q b c d e
         remove q b  -> 1 gone
         promote q c -> 2 promoted
         promote q a -> 0 promoted
         restart     -> 0 released
         depth q     -> 2 ready 0 leased 2 delayed
         ready q     -> a c
         deadline    -> 60s
         promote q e -> 2 promoted
         deadline    -> none",
    );
}

#[test]
fn messages_that_are_held_back_can_be_removed() {
    check(
        "queue q delay:60s
         publish q a b c
         remove q b -> 1 gone
         depth q    -> 0 ready 0 leased 2 delayed
         purge q    -> 2 gone
         deadline   -> none
         publish q f
         delete q   -> 1 gone
         deadline   -> none",
    );
}

/// Publishes within a thousandth of the delay become ready together, at the time of the last one.
#[test]
fn a_message_is_at_most_a_thousandth_of_the_delay_late() {
    check(
        "queue q delay:100s
         publish q a
         advance 99ms
         publish q b
         advance 1ms
         publish q c
         advance 99998ms
         ready q -> none
         advance 1ms
         ready q -> a b",
    );
}
