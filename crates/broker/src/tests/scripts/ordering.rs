//! `FIFO` and `BY_KEY` queues.
//!
//! In `a1@a`, `a1` is the label and `a` the ordering key. The envelope with the key takes 18 bytes.

use crate::tests::interpreter::{check, check_unpaged};

#[test]
fn a_message_waits_for_the_previous_one() {
    check(
        "queue q fifo
         publish q a b c
         lease q by s -> a#1
         lease q by t -> none
         ack a#1
         lease q by t -> b#1
         lease q by s -> none
         lease q by t -> c#1
         ack c#1
         publish q d
         lease q by s -> none
         ack b#1
         lease q by s -> d#1",
    );
}

#[test]
fn a_nack_revokes_all_later_leases() {
    check(
        "queue q fifo attempts:2
         publish q a b c d
         lease q 3      -> a#1 b#1 c#1
         ack a#1
         nack b#1
         ready q        -> b#1 c#2 d
         ack c#1        -> superseded
         nack c#1       -> superseded
         extend 5s c#1  -> superseded
         lease q 3 by t -> b#2 c#3 d#1
         uncounted b    -> 0
         uncounted c    -> 2
         ack c#1        -> superseded
         ack b#2
         nack c#3
         lease q 2 by t -> c#4 d#3",
    );
}

#[test]
fn messages_nacked_together_are_not_revoked() {
    check(
        "queue q fifo
         publish q a b c
         lease q 3 -> a#1 b#1 c#1
         nack a#1 b#1
         ready q   -> a#1 b#1 c#2",
    );
}

#[test]
fn an_expired_lease_revokes_all_later_leases() {
    check(
        "queue q fifo
         publish q a b c
         lease q 3 60s -> a#1 b#1 c#1
         extend 30s a#1
         advance 30s
         ready q       -> a#1 b#2 c#2
         deadline      -> none
         ack a#1
         ack b#1       -> superseded",
    );
}

/// The consumer can only have started on the first of its messages.
#[test]
fn a_closed_stream_uses_an_attempt_of_its_first_message_only() {
    check(
        "queue q fifo attempts:1
         publish q a b c
         join q s 3 messages
         delivered q  -> s:a#1 s:b#1 s:c#1
         ack a#1
         release q s  -> 2 released
         depth q      -> 1 ready 0 leased
         lease q by t -> c#2",
    );
}

#[test]
fn a_delayed_message_blocks_later_ones() {
    check(
        "queue q fifo
         publish q a b
         lease q   -> a#1
         nack after 5s a#1
         lease q   -> none
         advance 5s
         lease q 2 -> a#2 b#1",
    );
}

#[test]
fn messages_behind_one_that_dies_of_an_expired_lease_are_not_charged() {
    check(
        "queue q fifo attempts:1 keep-dead
         publish q a b c
         lease q 3 1s -> a#1 b#1 c#1
         advance 1s
         depth q      -> 2 ready 0 leased
         reason a     -> max_attempts",
    );
}

#[test]
fn a_dead_message_blocks_nothing() {
    check(
        "queue q fifo dead:dead
         publish q a b c
         lease q 2 by s -> a#1 b#1
         nack dead a#1
         depth q        -> 1 ready 1 leased 1 dead
         lease q by t   -> none
         ack b#1
         lease q by t   -> c#1",
    );
}

#[test]
fn order_survives_a_restart() {
    check(
        "queue q fifo
         publish q a b c
         lease q 2      -> a#1 b#1
         restart        -> 2 released
         ready q        -> a#1 b#2 c
         ack b#1        -> superseded
         receive q by r -> a#2
         restart        -> 0 released
         lease q        -> none
         ack a#2
         lease q 2      -> b#3 c#1",
    );
}

#[test]
fn one_consumer_gets_consecutive_messages_while_the_others_wait() {
    check(
        "queue q fifo
         join q s 2 messages
         join q t 9 messages
         publish q a b c
         delivered q -> s:a#1 s:b#1
         delivered q -> none
         ack a#1
         delivered q -> s:c#1
         ack b#1 c#1
         publish q d
         delivered q -> t:d#1
         release q t -> 1 released
         delivered q -> s:d#2",
    );
}

#[test]
fn at_most_once_delivery_is_in_order() {
    check(
        "queue q fifo at-most-once
         publish q a b c
         receive q by s   -> a#1
         receive q 2 by t -> b#1 c#1",
    );
}

#[test]
fn a_busy_key_does_not_block_other_keys() {
    check(
        "queue q by-key
         publish q a1@a a2@a b1@b x
         lease q by s   -> a1#1
         lease q 2 by t -> b1#1 x#1
         depth q        -> 0 ready 3 leased 1 blocked
         lease q by t   -> none
         ack a1#1
         ready q        -> a2
         lease q by t   -> a2#1",
    );
}

/// In one batch or in several, as long as it holds all earlier messages of the key.
#[test]
fn the_owner_of_a_key_may_lease_more_of_it() {
    check(
        "queue q by-key
         publish q a1@a a2@a a3@a
         lease q 2 by s -> a1#1 a2#1
         lease q by t   -> none
         depth q        -> 0 ready 2 leased 1 blocked
         ack a1#1 a2#1
         publish q a4@a
         lease q 5 by t -> a3#1 a4#1",
    );
}

#[test]
fn a_nack_revokes_the_later_leases_of_its_key() {
    check(
        "queue q by-key
         publish q a1@a a2@a b1@b a3@a
         lease q 4 by s -> a1#1 a2#1 b1#1 a3#1
         nack a1#1
         depth q        -> 1 ready 1 leased 2 blocked
         ack a2#1       -> superseded
         ack b1#1
         uncounted a2   -> 2
         lease q by t   -> a1#2
         lease q by s   -> none
         ack a1#2
         lease q 2 by s -> a2#3
         lease q 2 by s -> none
         lease q by t   -> none",
    );
}

#[test]
fn a_retry_delay_holds_up_only_its_own_key() {
    check(
        "queue q by-key
         publish q a1@a a2@a b1@b b2@b
         lease q by s   -> a1#1
         nack after 5s a1#1
         lease q 9 by s -> b1#1 b2#1
         depth q        -> 0 ready 2 leased 1 delayed 1 blocked
         advance 5s
         ready q        -> a1#1
         lease q 9 by t -> a1#2 a2#1
         nack a2#1
         ack a1#2
         lease q 9 by s -> a2#2",
    );
}

#[test]
fn expiry_and_release_preserve_key_order() {
    check(
        "queue q by-key attempts:1
         publish q a1@a a2@a b1@b b2@b
         join q s
         delivered q      -> s:a1#1 s:a2#1 s:b1#1 s:b2#1
         release q s      -> 4 released
         lease q 30s by t -> a1#2
         lease q 60s by u -> b1#2
         lease q by v     -> none
         advance 30s
         lease q 9 by v   -> a2#3",
    );
}

#[test]
fn a_dead_message_unblocks_its_key() {
    check(
        "queue q by-key attempts:2 dead:d
         publish q a1@a a2@a
         lease q by s -> a1#1
         nack a1#1
         lease q by s -> a1#2
         nack a1#2
         reason a1    -> max_attempts
         lease q by t -> a2#1
         queue d by-key
         ready d      -> a1'
         lease d by s -> a1'#1",
    );
}

#[test]
fn blocked_messages_survive_a_restart_and_can_be_purged() {
    check(
        "queue q by-key
         publish q a1@a a2@a a3@a b1@b
         receive q by r -> a1#1
         lease q by s   -> b1#1
         restart        -> 1 released
         depth q        -> 1 ready 1 leased 2 blocked
         lease q 9 by s -> b1#2
         ack a1#1
         lease q 1 by s -> a2#1
         purge q        -> 1 gone
         depth q        -> 0 ready 2 leased
         publish q a4@a
         ack a2#1
         lease q by t   -> a4#1",
    );
}

#[test]
fn dropping_the_head_of_a_key_unblocks_the_next_message() {
    check(
        "queue q by-key max:3 drop-oldest
         publish q a1@a a2@a a3@a
         lease q by s -> a1#1
         lease q by t -> none
         ack a1#1
         publish q b1@b c1@c
         ready q      -> a3 b1 c1
         lease q by t -> a3#1",
    );
}

#[test]
fn an_at_most_once_queue_blocks_nothing() {
    check(
        "queue q by-key at-most-once
         publish q a1@a a2@a b1@b
         receive q by s   -> a1#1
         receive q 2 by t -> a2#1 b1#1",
    );
}

#[test]
fn a_pending_dead_letter_is_redriven_to_the_end_of_its_key() {
    check(
        "queue q by-key dead:missing
         publish q a@k b@k
         lease q by s -> a#1
         nack dead a#1
         redrive q    -> a'
         lease q by s -> b#1
         lease q by t -> none
         ack b#1
         lease q by t -> a'#1",
    );
}

#[test]
fn a_message_skipped_by_a_redrive_stays_first_of_its_key() {
    check(
        "queue d by-key
         queue q by-key dead:d
         publish d k1@k k2@k
         publish q a@k
         lease q        -> a#1
         nack dead a#1
         redrive d      -> a''
         lease d 9 by s -> k1#1 k2#1",
    );
}

#[test]
fn a_dispatch_keeps_each_key_with_one_consumer() {
    check(
        "queue q by-key
         join q s 2 messages
         join q t 2 messages
         publish q a1@a b1@b a2@a a3@a b2@b
         delivered q -> s:a1#1 s:a2#1 t:b1#1 t:b2#1
         ack b1#1 b2#1
         delivered q -> none
         ack a1#1 a2#1
         delivered q -> s:a3#1",
    );
}

#[test]
fn an_expired_message_is_skipped_within_its_key() {
    check(
        "queue q by-key ttl:60s
         publish q a1@a a2@a^1s a3@a
         lease q by s   -> a1#1
         lease q by t   -> none
         ack a1#1
         advance 1s
         lease q 9 by t -> a3#1
         depth q        -> 0 ready 1 leased",
    );
}

#[test]
fn a_receive_keeps_a_later_lease_when_an_earlier_message_returns() {
    for (ordering, key) in [("fifo", ""), ("by-key", "@a")] {
        check(&format!(
            "queue q {ordering}
             publish q a1{key} a2{key} a3{key}
             receive q 2 30s by r -> a1#1 a2#1
             extend 600s a2#1
             advance 30s
             receive q 9 by v     -> none
             restart              -> 0 released
             lease q 9            -> none
             ack a2#1
             receive q by w       -> a1#2"
        ));
    }
}

#[test]
fn the_returned_messages_of_a_key_are_received_together_up_to_one_that_still_waits() {
    check(
        "queue q by-key
         publish q a1@a a2@a a3@a a4@a
         receive q 3 1s by r -> a1#1 a2#1 a3#1
         advance 1s
         receive q 9 1s by v -> a1#2 a2#2 a3#2 a4#1
         snooze 9s a3#2
         advance 1s
         receive q 9 by w    -> a1#3 a2#3",
    );
}

#[test]
fn late_calls_of_a_receive_count_in_any_order_until_its_group_is_leased_again() {
    for (ordering, key) in [("fifo", ""), ("by-key", "@a")] {
        check(&format!(
            "queue q {ordering}
             publish q a1{key} a2{key}
             receive q 2 1s by r -> a1#1 a2#1
             advance 1s
             extend 1s a2#1 a1#1
             advance 1s
             receive q by v      -> a1#2
             extend 1s a2#1      -> expired"
        ));
    }
}

#[test]
fn a_stream_takes_no_lease_back_while_a_receive_holds_a_later_message() {
    for (ordering, key) in [("fifo", ""), ("by-key", "@a")] {
        check(&format!(
            "queue q {ordering}
             publish q a1{key} a2{key}
             receive q 2 1s by r -> a1#1 a2#1
             advance 1s
             lease q 1 1s by s%x -> a1#2
             advance 1s
             extend 9s a2#1
             extend 9s a1#2      -> expired
             resume q t%x a1#2   -> expired"
        ));
    }
}

#[test]
fn a_stream_takes_a_lease_back_only_if_it_holds_the_earlier_messages() {
    check(
        "queue q fifo
         publish q a b
         lease q 2 9s by s -> a#1 b#1
         extend 1s b#1
         advance 1s
         extend 1s b#1
         advance 1s
         nack a#1
         extend 1s b#1     -> expired",
    );
}

#[test]
fn a_snooze_keeps_the_order() {
    check(
        "queue q fifo attempts:1
         publish q a b
         lease q 2 -> a#1 b#1
         snooze 5s a#1
         lease q   -> none
         advance 5s
         lease q 2 -> a#2 b#3",
    );
}

#[test]
fn a_receive_is_filled_from_one_key_before_the_next() {
    check(
        "queue q by-key
         publish q a1@a b1@b c1@c a2@a b2@b c2@c a3@a b3@b c3@c d1@d c4@c
         receive q 3 by r -> a1#1 a2#1 a3#1
         receive q 4 by v -> b1#1 b2#1 c1#1 b3#1
         receive q 9 by w -> d1#1
         ack c1#1
         receive q 9 by w -> c2#1 c3#1 c4#1",
    );
}

#[test]
fn a_receive_blocks_nothing_if_its_keys_have_no_further_messages() {
    check(
        "queue q by-key
         publish q a@a b@b c1@c c2@c
         receive q 2 by r -> a#1 b#1
         depth q          -> 2 ready 2 leased",
    );
}

#[test]
fn the_search_for_a_key_passes_removed_messages_and_ends_at_one_without_a_key() {
    for (message, then, received) in
        [("x@a", "remove q x", "a2#1"), ("x@a^1s", "advance 1s", "a2#1"), ("x", "advance 1s", "b1#1")]
    {
        check(&format!(
            "queue q by-key ttl:60s
             publish q a1@a b1@b {message} a2@a
             {then}
             receive q 2 by r -> a1#1 {received}"
        ));
    }
}

#[test]
fn the_search_for_a_key_is_bounded() {
    check(
        "queue q by-key
         publish q a1@a b{1..999}@b a2@a
         receive q 2 by r -> a1#1 b1#1",
    );
}

#[test]
fn a_message_that_has_overtaken_a_retry_lets_no_further_ones_overtake_it() {
    check_unpaged(
        "queue q by-key
         publish q r@r a1@a
         receive q by r   -> r#1
         advance 1s
         nack r#1
         advance 1s
         publish q b1@b a2@a c1@c b2@b
         receive q 2 by v -> a1#1 a2#1
         receive q 2 by w -> b1#1 r#2",
    );
}

#[test]
fn a_retry_is_received_with_the_messages_that_its_key_has_got_before_and_since() {
    check(
        "queue q by-key
         publish q a1@a
         receive q 1s by r -> a1#1
         publish q a2@a
         advance 1s
         publish q b1@b a3@a
         receive q 3 by v  -> a1#2 a2#1 a3#1
         receive q 3 by w  -> b1#1",
    );
}
