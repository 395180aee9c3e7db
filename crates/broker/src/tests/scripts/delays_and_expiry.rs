//! Publish delays and time to live.
//!
//! An expired message is never delivered. When it stops counting is up to a paced sweep, which
//! `broker::tests::expiry` covers, so these scripts wait only for messages at the front of a queue.

use crate::tests::interpreter::check;

#[test]
fn a_delayed_message_takes_its_place_in_line_when_it_falls_due() {
    check(
        "queue q
         publish q a~10s b c~5s
         depth q   -> 1 ready 0 leased 2 delayed
         deadline  -> 5s
         lease q 9 -> b#1
         advance 4999ms
         lease q   -> none
         advance 1ms
         publish q d
         ready q   -> c d
         advance 5s
         ready q   -> a c d
         lease q 9 -> c#1 d#1 a#1
         ack a#1 b#1 c#1 d#1
         depth q   -> 0 ready 0 leased",
    );
}

#[test]
fn a_delayed_message_keeps_its_priority() {
    check(
        "queue q
         publish q a!3~1s b!3 c!5 d~1s e
         ready q   -> b c e
         advance 1s
         lease q 3 -> c#1 b#1 a#1
         restart   -> 3 released
         lease q   -> c#2
         lease q 2 -> all of a#2 b#2
         lease q 9 -> e#1 d#1",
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
         ready q   -> b
         restart   -> 0 released
         ready q   -> b
         advance 5s
         lease q 2 -> b#1 a#1",
    );
}

/// An ack of a paged message is answered like that of a removed one, but it must remove nothing.
#[test]
fn a_delayed_message_has_no_valid_receipt_before_its_first_lease() {
    check(
        "queue q
         publish q a b~1s
         ack b#1    -> ?
         nack b#0@0 -> invalid
         advance 1s
         ack b#1    -> ?
         depth q    -> 2 ready 0 leased
         lease q    -> a#1
         ack a#1
         lease q    -> b#1
         ack b#1
         nack b#1   -> gone
         ack b#1",
    );
}

#[test]
fn a_delayed_message_is_retried_and_dead_lettered_like_any_other() {
    check(
        "queue d
         queue q attempts:2 dead:d backoff:2s:1000:2s
         publish q a!4~1s b
         advance 1s
         lease q   -> a#1
         nack a#1
         deadline  -> 2s
         advance 2s
         lease q   -> a#2
         nack a#2
         reason a  -> max_attempts
         restart   -> 0 released
         ready d   -> a'
         publish d c!5 e!3
         lease d 3 -> c#1 a'#1 e#1",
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
        "queue q max:3 drop-oldest
         publish q a~1s b c
         publish q d
         ready q -> c d
         advance 1s
         publish q e f g
         ready q -> e f g
         restart -> 0 released
         ready q -> e f g",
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
         depth q                     -> 0 ready 0 leased 2 delayed
         advance 1s
         ready q                     -> c",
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
         restart   -> 2 released
         depth q   -> 0 ready 0 leased",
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
         transact publish p x~1s y   -> x.p y.p
         ready p                     -> n.p y.p
         advance 1s
         ready p                     -> n.p x.p y.p
         advance 1s
         lease p 9                   -> n.p#1 y.p#1 x.p#1 m.p#1
         lease q 9                   -> n.q#1 m.q#1",
    );
}

/// A delay would hold up later messages. The broker rejects it, also if it comes through a topic.
#[test]
fn an_ordered_queue_rejects_delays() {
    check(
        "queue q fifo
         topic t
         bind t q -
         publish q a~5s b -> unsupported
         send t k a~5s b  -> unsupported
         lease q 2        -> none",
    );
}

#[test]
fn an_expired_message_is_removed_instead_of_delivered() {
    check(
        "queue q ttl:10s
         publish q a b
         advance 4s
         publish q c
         lease q -> a#1
         advance 6s
         lease q -> c#1
         depth q -> 0 ready 2 leased
         restart -> 2 released
         advance 4s
         lease q -> none
         depth q -> 0 ready 0 leased",
    );
}

#[test]
fn a_message_does_not_expire_while_it_is_leased() {
    check(
        "queue q 30s ttl:5s
         publish q a b
         lease q 2 -> a#1 b#1
         advance 20s
         depth q   -> 0 ready 2 leased
         ack a#1
         nack b#1
         lease q   -> none
         depth q   -> 0 ready 0 leased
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
         depth q  -> 0 ready 0 leased
         ack a#1
         nack a#1 -> gone",
    );
}

#[test]
fn the_shorter_time_to_live_applies() {
    check(
        "queue q ttl:10s
         publish q a^3s b^30s c
         advance 3s
         ready q -> b c
         advance 7s
         ready q -> none",
    );
}

#[test]
fn an_expired_message_between_others_is_skipped() {
    check(
        "queue q
         publish q a b^1s c
         advance 1s
         lease q 3 -> a#1 c#1
         depth q   -> 0 ready 2 leased",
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
         advance 1s
         ready q   -> b#1 c d e
         advance 1s
         ready q   -> b#1 d",
    );
}

#[test]
fn an_expired_message_is_dead_lettered_with_a_fresh_time_to_live() {
    check(
        "queue d ttl:8s
         queue q ttl:5s dead:d dead-expired
         publish q a!3 b^2s
         lease q  -> a#1
         advance 2s
         nack a#1
         reason b -> time_to_live
         ready d  -> b'
         advance 3s
         restart  -> 0 released
         reason a -> time_to_live
         ready d  -> b' a'
         advance 5s
         ready d  -> a'
         advance 3s
         ready d  -> none",
    );
}

#[test]
fn a_fifo_queue_continues_after_an_expired_message() {
    check(
        "queue q fifo
         publish q a b^1s c
         lease q      -> a#1
         advance 1s
         lease q by t -> none
         lease q      -> c#1
         nack a#1
         ready q      -> a#1 c#2
         publish q d^1s
         advance 1s
         lease q 3    -> a#2 c#3
         depth q      -> 0 ready 2 leased",
    );
}

#[test]
fn time_to_live_runs_during_delays_and_pauses() {
    check(
        "queue q ttl:5s paused
         publish q a b~4s
         advance 4s
         ready q -> a b
         advance 1s
         ready q -> none
         publish q c~1s
         update q ttl:1s
         advance 1s
         depth q -> 0 ready 0 leased",
    );
}

#[test]
fn a_changed_time_to_live_applies_to_existing_messages() {
    check(
        "queue q
         publish q a
         advance 60s
         ready q -> a
         update q ttl:61s
         ready q -> a
         update q ttl:60s
         lease q -> none
         publish q b
         update q ttl:0s
         advance 60s
         lease q -> b#1",
    );
}

#[test]
fn an_at_most_once_message_expires_too() {
    check(
        "queue d
         queue q at-most-once dead:d ttl:1s dead-expired
         publish q a b~500ms
         advance 1s
         lease q 2 -> none
         reason a  -> time_to_live
         reason b  -> time_to_live
         restart   -> 0 released
         depth d   -> 2 ready 0 leased
         publish q c
         lease q   -> c#1",
    );
}

#[test]
fn expiry_frees_space() {
    check(
        "queue q max:1 ttl:1s
         publish q a
         publish q b -> full
         advance 1s
         publish q c",
    );
}

#[test]
fn a_duplicate_does_not_set_a_time_to_live() {
    check(
        "queue q dedup:10s
         publish q a=x b
         publish q c^1s=x -> c=a
         advance 1s
         ready q          -> a b",
    );
}

#[test]
fn a_dispatch_pass_expires_the_messages_that_it_reaches() {
    check(
        "queue q
         publish q a^1s b c^1s d
         advance 1s
         join q s
         delivered q -> s:b#1 s:d#1
         depth q     -> 0 ready 2 leased",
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
         advance 1s
         lease q 9 by t -> a3#1",
    );
}

#[test]
fn a_message_expires_during_a_backoff_or_snooze_but_not_during_a_lease() {
    check(
        "queue q fifo ttl:5s
         publish q a b c
         receive q 3 -> a#1 b#1 c#1
         nack after 60s a#1
         snooze 60s b#1
         advance 5s
         depth q     -> 0 ready 1 leased
         ack c#1
         deadline    -> none
         publish q d
         lease q     -> d#1",
    );
}

#[test]
fn a_blocked_message_expires_in_the_middle_of_its_key() {
    check(
        "queue d
         queue q by-key dead:d dead-expired
         publish q a1@a^2s a2@a a3@a^1s a4@a
         lease q by s   -> a1#1
         lease q by t   -> none
         nack after 60s a1#1
         advance 1s
         restart        -> 0 released
         advance 1s
         lease q 9 by t -> a2#1 a4#1
         reason a1      -> time_to_live
         reason a3      -> time_to_live",
    );
}

#[test]
fn an_expired_message_is_deleted_although_the_queue_keeps_dead_letters() {
    check(
        "queue d
         queue q dead:d ttl:1s
         publish q a
         advance 1s
         depth d -> 0 ready 0 leased
         depth q -> 0 ready 0 leased",
    );
}

#[test]
fn a_message_that_falls_due_does_not_overtake_one_that_was_ready_before() {
    check(
        "queue q
         publish q a
         publish q b~100ms
         advance 1s
         publish q c
         lease q 9 -> a#1 b#1 c#1",
    );
}

#[test]
fn jobs_that_keep_snoozing_themselves_starve_no_other() {
    check(
        "queue q
         publish q j{1..40} a
         lease q 40 -> j{1..40}#1
         snooze 100ms j{1..40}#1
         advance 1s
         publish q b
         lease q    -> a#1
         lease q 40 -> all of j{1..40}#2
         snooze 100ms j{1..40}#2
         advance 1s
         lease q    -> b#1
         lease q 40 -> all of j{1..40}#3",
    );
}
