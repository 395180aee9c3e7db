//! Reattempts: backoff, snoozes, attempt limits, dead letters, taking turns, and session resume.

use crate::tests::interpreter::check;

#[test]
fn a_nack_can_set_the_retry_delay() {
    check(
        "queue q
         publish q a b
         lease q 2 -> a#1 b#1
         nack after 5s a#1
         depth q   -> 0 ready 1 leased 1 delayed
         deadline  -> 5s
         lease q   -> none
         advance 4999ms
         lease q   -> none
         advance 1ms
         depth q   -> 1 ready 1 leased
         lease q   -> a#2
         nack after 0s a#2
         lease q   -> a#3",
    );
}

#[test]
fn backoff_grows_with_the_counted_attempts() {
    check(
        "queue q backoff:1s:2000:4s
         publish q a
         lease q               -> a#1
         nack a#1
         advance 999ms
         lease q               -> none
         advance 501ms
         lease q               -> a#2
         release q s uncounted -> 1 released
         lease q               -> a#3
         nack a#3
         advance 1999ms
         lease q               -> none
         advance 1001ms
         lease q 1s            -> a#4
         advance 1s
         advance 2666ms
         lease q               -> none
         advance 1334ms
         ready q               -> a#4",
    );
}

/// Another consumer may be able to process them right away.
#[test]
fn released_messages_skip_the_backoff() {
    check(
        "queue q backoff:10s:1000:10s
         publish q a
         lease q by s -> a#1
         release q s  -> 1 released
         lease q by t -> a#2",
    );
}

#[test]
fn an_ack_is_accepted_during_the_retry_delay() {
    check(
        "queue q
         publish q a b
         lease q 2     -> a#1 b#1
         nack after 5s a#1 b#1
         nack a#1      -> expired
         extend 5s a#1 -> expired
         ack a#1
         deadline      -> 5s
         purge q       -> 1 gone
         deadline      -> none",
    );
}

#[test]
fn a_retry_delay_survives_a_restart() {
    check(
        "queue q
         publish q a
         lease q          -> a#1
         nack after 5s a#1
         restart after 2s -> 0 released
         deadline         -> 3s
         advance 3s
         lease q          -> a#2",
    );
}

#[test]
fn a_queue_without_dead_letters_discards_a_message_after_its_last_attempt() {
    check(
        "queue q attempts:2
         publish q a b c
         lease q 3   -> a#1 b#1 c#1
         nack a#1 b#1 c#1
         join q t
         nack a#2 c#2
         release q t -> 1 released
         depth q     -> 0 ready 0 leased
         ack a#2     -> dead-lettered
         nack b#2    -> dead-lettered",
    );
}

#[test]
fn attempts_ended_by_the_server_do_not_count() {
    check(
        "queue q attempts:1
         publish q a
         lease q               -> a#1
         release q s uncounted -> 1 released
         lease q               -> a#2
         restart               -> 1 released
         lease q               -> a#3
         advance 30s
         depth q               -> 0 ready 0 leased",
    );
}

#[test]
fn failed_messages_go_to_the_dead_letter_queue() {
    check(
        "queue dead
         queue q attempts:1 dead:dead
         publish q a b c
         lease q 3    -> a#1 b#1 c#1
         nack a#1
         nack dead b#1
         depth q      -> 0 ready 1 leased
         reason a     -> max_attempts
         reason b     -> nack
         reason c     -> none
         lease q      -> none
         restart      -> 1 released
         depth q      -> 1 ready 0 leased
         lease dead 2 -> a'#1 b'#1
         nack dead a'#1
         depth dead   -> 0 ready 1 leased",
    );
}

#[test]
fn dead_messages_wait_until_their_dead_letter_queue_exists() {
    check(
        "queue q dead:dead
         publish q a
         lease q     -> a#1
         nack dead a#1
         advance 100s
         depth q     -> 0 ready 0 leased 1 dead
         queue dead
         ready dead  -> a'
         delete dead -> in-use
         update q dead:
         delete dead -> 1 gone",
    );
}

#[test]
fn dead_letter_queues_cannot_form_a_cycle() {
    check(
        "queue a dead:a  -> cycle
         queue a dead:b
         queue b dead:c
         queue c dead:a  -> cycle
         queue c
         update c dead:b -> cycle
         update c dead:c -> cycle
         delete a        -> 0 gone
         update c dead:a
         queue a dead:b  -> cycle",
    );
}

#[test]
fn a_redrive_returns_dead_letters_to_their_source() {
    check(
        "queue dead
         queue p dead:dead
         queue q dead:dead
         publish p a
         publish q b c
         publish dead own
         lease p         -> a#1
         lease q 2       -> b#1 c#1
         nack dead a#1
         nack dead b#1 c#1
         ready dead      -> own a' b' c'
         lease dead by s -> own#1
         redrive dead b' -> b''
         release dead s  -> 1 released
         ready dead      -> own#1 a' c'
         ready q         -> b''
         redrive dead    -> a'' c''
         ready dead      -> own#1
         ready p         -> a''
         ready q         -> b'' c''
         lease dead      -> own#2",
    );
}

/// This holds for the last attempt too.
#[test]
fn an_unstarted_attempt_does_not_count_and_skips_the_backoff() {
    check(
        "queue q backoff:10s:1000:10s attempts:1
         publish q a b
         lease q 2          -> a#1 b#1
         nack unstarted a#1
         uncounted a        -> 1
         lease q            -> a#2
         nack unstarted a#2 b#1
         uncounted a        -> 2
         ready q            -> a#2 b#1
         nack unstarted a#2 -> expired
         nack unstarted a#1 -> superseded
         lease q            -> a#3
         nack a#3
         depth q            -> 1 ready 0 leased",
    );
}

#[test]
fn unstarted_messages_are_requeued_in_order() {
    check(
        "queue q fifo attempts:1
         publish q a b c
         lease q 3   -> a#1 b#1 c#1
         nack unstarted b#1 c#1
         lease q     -> b#2
         nack unstarted a#1 b#2
         uncounted c -> 1
         ready q     -> a#1 b#2 c#1",
    );
}

#[test]
fn a_resume_keeps_the_listed_leases_and_requeues_the_others() {
    check(
        "queue q
         publish q a b c
         lease q 3 by s%x -> a#1 b#1 c#1
         resume q t%x a#1 c#1
         depth q          -> 1 ready 2 leased
         uncounted b      -> 1
         release q s%x    -> 0 released
         ack a#1
         release q t%x    -> 1 released",
    );
}

#[test]
fn only_streams_get_a_grace_period_after_a_restart() {
    check(
        "queue q 5s
         publish q a b c
         lease q by s%x    -> a#1
         join q t 1 messages
         receive q 1s by r -> c#1
         restart grace:10s -> 0 released
         advance 6s
         depth q           -> 1 ready 2 leased
         resume q u%x a#1@1
         extend 5s a#1@1
         ack a#1@1",
    );
}

#[test]
fn the_grace_period_ends() {
    check(
        "queue q 5s attempts:1
         publish q a b
         lease q by s%x    -> a#1
         restart grace:10s -> 0 released
         advance 9s
         depth q           -> 1 ready 1 leased
         advance 2s
         depth q           -> 2 ready 0 leased
         uncounted a       -> 1
         lease q 2 by s%x  -> a#2 b#1
         restart grace:10s -> 0 released
         advance 10s
         depth q           -> 2 ready 0 leased",
    );
}

#[test]
fn a_session_cannot_resume_the_leases_of_another() {
    check(
        "queue q
         publish q a b
         lease q 2 by s%x     -> a#1 b#1
         resume q t%y a#1     -> invalid
         resume q t%x a#2 b#1 -> invalid ok
         depth q              -> 1 ready 1 leased",
    );
}

#[test]
fn a_resume_cannot_keep_a_lease_behind_a_requeued_message_in_order() {
    check(
        "queue q fifo
         publish q a b c
         lease q 3 by s%x     -> a#1 b#1 c#1
         resume q t%x a#1 c#1 -> ok superseded
         ready q              -> b#1 c#2",
    );
}

#[test]
fn by_default_a_failed_message_waits_and_is_kept_after_25_attempts() {
    let fail =
        |attempt| format!("advance 3600s\n lease q -> a#{attempt}\n nack a#{attempt}\n lease q -> none\n");
    let attempts: String = (1..=25).map(fail).collect();
    for (ordering, reason) in [("unordered", "max_attempts"), ("fifo", "none"), ("by-key", "none")] {
        check(&format!("queue q {ordering} defaults\n publish q a\n {attempts} reason a -> {reason}"));
    }
}

#[test]
fn a_snooze_is_no_attempt_and_no_failure() {
    check(
        "queue q defaults attempts:1
         publish q a
         lease q     -> a#1
         snooze 5s a#1
         deadline    -> 5s
         failure a   -> none
         advance 5s
         lease q     -> a#2
         snooze 5s a#2
         uncounted a -> 2
         depth q     -> 0 ready 0 leased 1 delayed",
    );
}

#[test]
fn a_retry_can_wait_for_a_day() {
    check(
        "queue q 2s attempts:2
         publish q a
         lease q -> a#1
         nack after 86400s a#1
         advance 86399s
         lease q -> none
         advance 1s
         lease q -> a#2",
    );
}

#[test]
fn the_last_failure_stays_until_the_next_one() {
    check(
        "queue q
         publish q a
         lease q by s -> a#1
         nack a#1
         lease q by t -> a#2
         snooze 0s a#2
         restart      -> 0 released
         failure a    -> s: nacked without a reason
         join q t
         release q t
         failure a    -> t: the consumer's stream ended",
    );
}

#[test]
fn a_retry_goes_behind_the_messages_that_are_ready_and_before_later_ones() {
    for (ordering, messages, later) in [("unordered", "bad a b", "c"), ("by-key", "bad@x a@a b@b", "c@c")] {
        check(&format!(
            "queue q {ordering}
             publish q {messages}
             lease q -> bad#1
             advance 1ms
             nack bad#1
             advance 1ms
             publish q {later}
             lease q -> a#1
             lease q -> b#1
             lease q -> bad#2
             lease q -> c#1"
        ));
    }
}

#[test]
fn retries_are_delivered_in_the_order_in_which_they_became_ready() {
    check(
        "queue q
         publish q a b
         lease q 2 -> a#1 b#1
         nack b#1
         advance 1ms
         nack a#1
         lease q   -> b#2",
    );
}

#[test]
fn a_retry_waits_for_the_delayed_and_blocked_messages_that_were_ready_before_it() {
    check(
        "queue q
         publish q a b~1s c~3s
         lease q   -> a#1
         advance 2s
         nack a#1
         advance 1s
         lease q 9 -> b#1 a#2 c#1",
    );
    check(
        "queue q by-key
         publish q a1@a a2@a a3@a b1@b
         lease q by s -> a1#1
         lease q by t -> b1#1
         ack a1#1
         nack b1#1
         lease q by t -> a2#1
         lease q by u -> b1#2",
    );
}
