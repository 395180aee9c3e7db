//! The attempts that count when a consumer is gone, sessions that resume, and messages that go alone.

use super::script::check;

#[test]
fn only_what_a_consumer_was_working_on_counts_as_an_attempt() {
    check(
        "queue q tries:2
         publish q a b c
         lease q 3               -> a#1 b#1 c#1
         release q s only a
         uncounted a             -> 0
         uncounted b             -> 1
         uncounted c             -> 1
         lease q 3               -> b#2 c#2 a#2
         release q s only b c a
         depth q                 -> 2 ready 0 leased 2 bytes",
    );
}

/// It may be what killed the consumer, so no other message is with it when it is tried for the last time.
#[test]
fn the_last_attempt_after_a_consumer_vanished_is_made_alone() {
    check(
        "queue q tries:2
         publish q a b c
         lease q 2               -> a#1 b#1
         release q s only a
         join q t
         dispatch q              -> t:b#2
         ack b#2
         dispatch q              -> t:a#2
         dispatch q              -> none
         ack a#2
         dispatch q              -> t:c#1",
    );
}

#[test]
fn what_was_given_back_by_its_consumer_needs_nobody_for_itself() {
    check(
        "queue q tries:2
         publish q a b
         lease q                 -> a#1
         nack a#1
         join q t
         dispatch q              -> t:a#2 t:b#1",
    );
}

#[test]
fn a_session_keeps_what_it_still_has_and_the_rest_is_ready_at_once() {
    check(
        "queue q
         publish q a b c
         lease q 3 by s%x        -> a#1 b#1 c#1
         resume q t%x a#1 c#1
         depth q                 -> 1 ready 2 leased 3 bytes
         uncounted b             -> 1
         release q s%x           -> 0 released
         ack a#1
         release q t%x           -> 1 released
         resume q u%x c#1        -> expired",
    );
}

#[test]
fn a_session_is_waited_for_after_a_restart_and_others_are_not() {
    check(
        "queue q 5s
         publish q a b c
         lease q by s%x          -> a#1
         lease q by t            -> b#1
         receive q 1s by r       -> c#1
         restart waiting 10s     -> 1 released
         advance 6s
         depth q                 -> 2 ready 1 leased 3 bytes
         resume q u%x a#1@1
         extend 5s a#1@1
         ack a#1@1",
    );
}

#[test]
fn nobody_waits_for_a_session_for_ever() {
    check(
        "queue q 5s tries:1
         publish q a b
         lease q by s%x          -> a#1
         restart waiting 10s     -> 0 released
         advance 9s
         depth q                 -> 1 ready 1 leased 2 bytes
         advance 2s
         depth q                 -> 2 ready 0 leased 2 bytes
         uncounted a             -> 1
         lease q 2 by s%x        -> a#2 b#1
         restart waiting 10s     -> 0 released
         end sessions            -> 2 released",
    );
}

#[test]
fn what_another_session_holds_is_not_to_be_had() {
    check(
        "queue q
         publish q a b
         lease q 2 by s%x        -> a#1 b#1
         resume q t%y a#1        -> invalid
         resume q t%x a#2 b#1    -> invalid ok
         depth q                 -> 1 ready 1 leased 2 bytes",
    );
}

/// When a message goes back, those leased after it go back too, although the session still holds them.
#[test]
fn where_there_is_an_order_a_session_keeps_no_message_behind_one_that_goes_back() {
    check(
        "queue q fifo
         publish q a b c
         lease q 3 by s%x        -> a#1 b#1 c#1
         resume q t%x a#1 c#1    -> ok superseded
         ready q                 -> b#1 c#2",
    );
}
