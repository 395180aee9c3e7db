//! Publish delays and time to live.
//!
//! A dispatch pass expires the messages that it reaches. The `expire` lines stand for the background scan,
//! which `broker::tests::expiry` covers.

use crate::interpreter::check;

#[test]
fn a_delayed_message_is_delivered_before_untracked_ones_once_due() {
    check(
        "queue q
         publish q a~10s b c~5s
         depth q   -> 1 ready 0 leased 21 bytes 2 delayed
         deadline  -> 5s
         lease q 9 -> b#1
         advance 4999ms
         lease q   -> none
         advance 1ms
         publish q d
         ready q   -> c#0 d
         advance 5s
         ready q   -> c#0 a#0 d
         lease q 9 -> c#1 a#1 d#1
         ack a#1 b#1 c#1 d#1
         depth q   -> 0 ready 0 leased 0 bytes",
    );
}

#[test]
fn a_delayed_message_keeps_its_priority() {
    check(
        "queue q
         publish q a!3~1s b!3 c!5 d~1s e
         ready q   -> c b e
         advance 1s
         ready q   -> c a#0 b d#0 e
         lease q 2 -> c#1 a#1
         restart   -> 2 released
         ready q   -> c#1 a#1 b d#0 e",
    );
}

/// Downtime counts towards the delay.
#[test]
fn a_delay_survives_a_restart() {
    check(
        "queue q
         publish q a~10s b~1s
         restart   -> 0 released
         deadline  -> 1s
         advance 5s
         ready q   -> b#0
         restart   -> 0 released
         ready q   -> b#0
         wait 5s
         timers 1  -> 1 expired
         lease q 2 -> b#1 a#1",
    );
}

#[test]
fn a_delayed_message_has_no_valid_receipt_before_its_first_lease() {
    check(
        "queue q
         publish q a b~1s
         ack b#1    -> invalid
         nack b#0@0 -> invalid
         advance 1s
         ack b#1    -> invalid
         lease q    -> b#1
         ack b#1
         nack b#1   -> gone
         ack b#1
         lease q    -> a#1
         ack a#1",
    );
}

#[test]
fn a_delayed_message_is_retried_and_dead_lettered_like_any_other() {
    check(
        "queue d
         queue q attempts:2 dead:d backoff:2s:1000:2s
         publish q a!4~1s b
         advance 1s
         lease q       -> a#1
         nack a#1
         deadline      -> 2s
         advance 2s
         lease q       -> a#2
         nack a#2
         reason a      -> max_attempts
         restart       -> 0 released
         dead-letter q -> a'
         publish d c!5 e!3
         ready d       -> c a' e",
    );
}

#[test]
fn purge_and_delete_remove_delayed_messages() {
    check(
        "queue q
         publish q a~1s b c~2s
         advance 1s
         purge q  -> 3 gone
         deadline -> none
         publish q d~1s e
         lease q  -> e#1
         delete q -> 2 gone
         deadline -> none",
    );
}

#[test]
fn a_delayed_message_can_be_dropped_once_it_is_ready() {
    check(
        "queue q
         publish q a~1s b c
         drop q a   -> 0 gone
         advance 1s
         drop q a b -> 2 gone
         ready q    -> c
         restart    -> 0 released
         ready q    -> c",
    );
}

#[test]
fn a_delayed_message_counts_towards_the_limits() {
    check(
        "queue q max:2
         publish q a~1s b~2s
         publish q c -> full
         advance 1s
         lease q     -> a#1
         publish q c -> full
         ack a#1
         publish q c
         ready q     -> c",
    );
}

#[test]
fn a_duplicate_does_not_change_the_delay() {
    check(
        "queue q dedup:10s
         publish q a~5s=x
         publish q b=x c~1s=y d~9s=y -> b=a d=c
         depth q                     -> 0 ready 0 leased 52 bytes 2 delayed
         advance 1s
         ready q                     -> c#0",
    );
}

#[test]
fn an_at_most_once_message_can_be_delayed() {
    check(
        "queue q at-most-once
         publish q a~1s b
         lease q 2 -> b#1
         advance 1s
         lease q 2 -> a#1
         restart   -> 0 released
         depth q   -> 0 ready 0 leased 0 bytes",
    );
}

#[test]
fn delays_apply_to_topic_publishes_and_transactions() {
    check(
        "queue p
         queue q
         topic t
         bind t p -
         bind t q -
         send t a m~2s n             -> m.p n.p m.q n.q
         transact - publish p x~1s y -> x.p y.p
         ready p                     -> n.p y.p
         advance 1s
         ready p                     -> x.p#0 n.p y.p
         advance 1s
         ready p                     -> x.p#0 m.p#0 n.p y.p
         ready q                     -> m.q#0 n.q",
    );
}

/// A delay would hold up later messages. The broker rejects it, unless it comes through a topic.
#[test]
fn an_ordered_queue_ignores_delays() {
    check(
        "queue q fifo
         publish q a~5s b
         ready q   -> a b
         lease q 2 -> a#1 b#1",
    );
}

#[test]
fn the_cursor_skips_delayed_messages() {
    check(
        "queue q
         publish q a b~5s c
         grant q c   -> none
         grant q b   -> none
         grant q a c -> a#1 c#1
         publish q d
         advance 5s
         grant q d b -> d#1 b#1",
    );
}

#[test]
fn an_expired_message_is_removed_instead_of_delivered() {
    check(
        "queue q ttl:10s
         publish q a b
         wait 4s
         publish q c
         expire q -> none
         lease q  -> a#1
         wait 6s
         depth q  -> 2 ready 1 leased 3 bytes
         lease q  -> c#1
         depth q  -> 0 ready 2 leased 2 bytes
         restart  -> 2 released
         expire q -> a
         wait 4s
         expire q -> c
         depth q  -> 0 ready 0 leased 0 bytes",
    );
}

#[test]
fn a_message_does_not_expire_while_it_is_leased() {
    check(
        "queue q 30s ttl:5s
         publish q a b
         lease q 2 -> a#1 b#1
         advance 20s
         expire q  -> none
         ack a#1
         nack b#1
         depth q   -> 1 ready 0 leased 1 bytes
         lease q   -> none
         depth q   -> 0 ready 0 leased 0 bytes
         ack b#1
         nack b#1  -> gone",
    );
}

#[test]
fn an_ack_with_a_superseded_receipt_succeeds_once_the_message_has_expired() {
    check(
        "queue q by-key 1s ttl:1500ms
         publish q a@k
         lease q  -> a#1
         advance 1s
         lease q  -> a#2
         ack a#1  -> superseded
         advance 1s
         lease q  -> none
         depth q  -> 0 ready 0 leased 0 bytes
         ack a#1
         nack a#1 -> gone",
    );
}

#[test]
fn the_shorter_time_to_live_applies() {
    check(
        "queue q ttl:10s
         publish q a^3s b^30s c
         wait 3s
         expire q -> a
         wait 7s
         expire q -> b c",
    );
}

#[test]
fn an_expired_message_ends_a_delivery_and_is_removed_before_the_next() {
    check(
        "queue q
         publish q a b^1s c
         wait 1s
         expire q  -> none
         lease q 3 -> a#1
         expire q  -> b
         lease q 3 -> c#1
         depth q   -> 0 ready 2 leased 2 bytes",
    );
}

#[test]
fn each_priority_and_the_requeued_messages_expire_independently() {
    check(
        "queue q
         publish q a!5^1s b!5 c^2s d
         lease q 2 -> a#1 b#1
         nack a#1 b#1
         publish q e!5^2s
         wait 1s
         expire q  -> a
         wait 1s
         expire q  -> e c
         ready q   -> b#1 d",
    );
}

#[test]
fn an_expired_message_is_dead_lettered_with_a_fresh_time_to_live() {
    check(
        "queue d ttl:8s
         queue q ttl:5s dead:d dead-expired
         publish q a!3 b^2s
         lease q       -> a#1
         wait 2s
         nack a#1
         expire q      -> b
         reason b      -> time_to_live
         ack b#1       -> dead-lettered
         dead-letter q -> b'
         wait 3s
         expire q      -> a
         restart       -> 0 released
         reason a      -> time_to_live
         dead-letter q -> a'
         expire d      -> none
         wait 5s
         expire d      -> b'
         wait 3s
         expire d      -> a'",
    );
}

#[test]
fn a_fifo_queue_continues_after_an_expired_message() {
    check(
        "queue q fifo
         publish q a b^1s c
         lease q      -> a#1
         wait 1s
         lease q by t -> none
         expire q     -> b
         lease q by t -> none
         lease q      -> c#1
         nack a#1
         ready q      -> a#1 c#2
         publish q d^1s
         wait 1s
         lease q 3    -> a#2 c#3
         expire q     -> d",
    );
}

#[test]
fn time_to_live_runs_during_delays_and_pauses() {
    check(
        "queue q ttl:5s paused
         publish q a b~4s
         wait 4s
         timers 1 -> 1 expired
         ready q  -> b#0 a
         expire q -> none
         wait 1s
         expire q -> b a
         publish q c~1s
         update q ttl:1s
         advance 1s
         expire q -> c",
    );
}

#[test]
fn a_changed_time_to_live_applies_to_existing_messages() {
    check(
        "queue q
         publish q a
         wait 60s
         expire q -> none
         update q ttl:61s
         expire q -> none
         update q ttl:60s
         expire q -> a
         publish q b
         update q ttl:0s
         wait 60s
         lease q  -> b#1",
    );
}

#[test]
fn an_at_most_once_message_expires_too() {
    check(
        "queue d
         queue q at-most-once dead:d ttl:1s dead-expired
         publish q a b~500ms
         advance 1s
         lease q 2     -> none
         reason a      -> time_to_live
         reason b      -> time_to_live
         restart       -> 0 released
         dead-letter q -> a' b'
         publish q c
         lease q       -> c#1",
    );
}

#[test]
fn expiry_frees_space() {
    check(
        "queue q max:1 ttl:1s
         publish q a
         publish q b -> full
         wait 1s
         expire q    -> a
         publish q c",
    );
}

#[test]
fn a_duplicate_does_not_set_a_time_to_live() {
    check(
        "queue q dedup:10s
         publish q a=x b
         publish q c^1s=x -> c=a
         wait 1s
         expire q         -> none
         ready q          -> a b",
    );
}

#[test]
fn a_dispatch_pass_expires_the_messages_that_it_reaches() {
    check(
        "queue q
         join q s
         publish q a^1s b c^1s d
         wait 1s
         dispatch q -> expired:a s:b#1 expired:c s:d#1",
    );
}

#[test]
fn a_blocked_message_that_has_expired_is_not_delivered() {
    check(
        "queue q by-key
         publish q a1@a a2@a^1s a3@a
         lease q by s   -> a1#1
         lease q by t   -> none
         ack a1#1
         wait 1s
         lease q 9 by t -> a3#1",
    );
}

#[test]
fn a_message_expires_during_a_backoff_or_snooze_but_not_during_a_lease() {
    check(
        "queue q fifo
         publish q a b c
         receive q 3    -> a#1 b#1 c#1
         nack after 60s a#1
         snooze 60s b#1
         expire q a b c -> 2 gone
         ack c#1
         deadline       -> none
         publish q d
         lease q        -> d#1",
    );
}

#[test]
fn a_blocked_message_expires_in_the_middle_of_its_key() {
    check(
        "queue d
         queue q by-key dead:d dead-expired
         publish q a1@a a2@a a3@a a4@a
         lease q by s   -> a1#1
         lease q by t   -> none
         nack after 60s a1#1
         expire q a3    -> 1 gone
         restart        -> 0 released
         expire q a1    -> 1 gone
         lease q 9 by t -> a2#1 a4#1
         dead-letter q  -> a1' a3'",
    );
}

#[test]
fn an_expired_message_is_deleted_although_the_queue_keeps_dead_letters() {
    check(
        "queue d
         queue q dead:d ttl:1s
         publish q a
         wait 1s
         expire q -> a
         depth q  -> 0 ready 0 leased 0 bytes",
    );
}
