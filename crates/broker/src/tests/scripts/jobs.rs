//! Messages with an id: keeping, replacing and cancelling them, and their outcomes.

use crate::tests::interpreter::check;

#[test]
fn an_id_is_taken_until_its_message_has_finished() {
    check(
        "queue q
         publish q a*x b*x -> b=a
         job q x           -> a ready
         receive q         -> a#1
         publish q c*x     -> c=a
         job q x           -> a running
         nack after 5s a#1
         restart           -> ?
         job q x           -> a retrying
         publish q d*x     -> d=a
         advance 5s
         receive q         -> a#2
         complete a#2 42
         complete a#2 43
         restart           -> ?
         job q x           -> a acked 42
         publish q e*x
         job q x           -> e ready
         job q y           -> unknown",
    );
}

#[test]
fn a_replacement_takes_the_place_of_a_waiting_message_in_any_state() {
    check(
        "queue q
         publish q a*x b~60s*y c*z
         receive q   -> a#1
         nack after 60s a#1
         job q y     -> b scheduled
         publish q d**x e**y f~9s**z g**x
         depth q     -> 2 ready 0 leased 1 delayed
         advance 60s
         lease q 9   -> all of e#1 f#1 g#1
         outcomes q  -> d:replaced c:replaced b:replaced a:replaced",
    );
}

#[test]
fn a_replacement_needs_no_room_in_a_full_queue() {
    check(
        "queue q max:2
         publish q a*x b*y
         publish q c**x
         publish q d**z               -> full
         each publish q e**y f**z g*x -> e.q g.q=c f:QUEUE_FULL
         ready q                      -> c e.q",
    );
}

#[test]
fn one_successor_waits_until_the_running_message_has_ended() {
    check(
        "queue q
         publish q a*x
         receive q   -> a#1
         publish q b**x
         publish q c**x d
         receive q 9 -> d#1
         job q x     -> c ready
         depth q     -> 0 ready 2 leased 1 blocked
         restart     -> ?
         advance 9s
         receive q 9 -> none
         depth q     -> 0 ready 2 leased 1 blocked
         ack a#1
         depth q     -> 1 ready 1 leased
         receive q 9 -> c#1
         outcomes q  -> a:acked b:replaced",
    );
}

#[test]
fn a_replacement_keeps_the_exact_place_of_a_ready_message() {
    check(
        "queue q
         publish q a b*x c
         advance 1s
         publish q d e**x
         restart   -> ?
         advance 1s
         publish q f g**x
         lease q 9 -> a#1 g#1 c#1 d#1 f#1",
    );
}

#[test]
fn drop_oldest_drops_a_replacement_at_the_place_that_it_has_kept() {
    check(
        "queue q max:4 drop-oldest
         publish q a b*x c
         publish q d**x
         publish q e f
         ready q   -> c d e f
         publish q g
         lease q 9 -> c#1 e#1 f#1 g#1",
    );
}

#[test]
fn a_replacement_with_a_delay_or_another_priority_goes_to_the_end() {
    check(
        "queue q
         publish q a*x b*y c!1 d
         advance 1s
         publish q e~1s**x f!1**y
         advance 1s
         lease q 9 -> c#1 f#1 d#1 e#1",
    );
}

#[test]
fn a_cancelled_lease_ends_at_its_deadline_however_it_is_extended() {
    check(
        "queue q 600s
         publish q a*x
         receive q  -> a#1
         cancel q x -> requested
         advance 20s
         cancel q x -> requested
         publish q b*x
         extend 600s a#1
         restart    -> ?
         advance 9s
         receive q  -> none
         advance 1s
         receive q  -> b#1
         outcomes q -> a:cancelled",
    );
}

#[test]
fn an_id_returns_to_the_running_message_however_its_successor_is_removed() {
    check(
        "queue q 600s retention:5s
         publish q a*x b*y c*z
         receive q 3 -> a#1 b#1 c#1
         publish q d**x e^1s**y f**z
         restart     -> ?
         remove q d  -> 1 gone
         advance 1s
         purge q     -> 1 gone
         advance 60s
         complete a#1 1
         complete b#1 2
         complete c#1 3
         restart     -> ?
         job q x     -> a acked 1
         job q y     -> b acked 2
         job q z     -> c acked 3",
    );
}

#[test]
fn after_the_retention_a_redrive_still_moves_only_the_newest_version() {
    check(
        "queue d
         queue q dead:d retention:5s
         publish q a*x b*y c*z
         receive q 3 -> a#1 b#1 c#1
         nack dead a#1 b#1 c#1
         publish q e*x f*y
         receive q 2 -> e#1 f#1
         nack dead e#1
         ack f#1
         advance 60s
         restart     -> ?
         advance 60s
         job q x     -> e deadlettered
         job q z     -> c deadlettered
         ready d     -> a' b' c' e'
         remove d c' -> 1 gone
         job q z     -> unknown
         redrive d   -> e''",
    );
}

#[test]
fn a_longer_retention_brings_no_expired_id_back() {
    check(
        "queue q retention:1s dedup:1s
         publish q a=1*x b*y
         receive q -> a#1
         ack a#1
         purge q   -> 1 gone
         advance 1s
         update q retention:600s dedup:600s
         job q x   -> unknown
         job q y   -> unknown
         publish q c=1",
    );
}

#[test]
fn a_replaced_message_gets_no_further_attempt() {
    check(
        "queue d
         queue q 10s dead:d
         publish q a*x b*y c*z
         receive q 3 -> a#1 b#1 c#1
         publish q e**x f**y g**z
         nack a#1
         nack dead b#1
         advance 10s
         receive q 9 -> e#1 f#1 g#1
         ready d     -> none
         outcomes q  -> c:replaced b:replaced a:replaced",
    );
}

#[test]
fn a_successor_waits_in_an_ordered_queue_and_keeps_its_place() {
    check(
        "queue f fifo
         publish f a*x
         join f s
         publish f b**x c
         delivered f -> s:a#1
         ack a#1
         delivered f -> s:b#1 s:c#1
         queue k by-key
         publish k d@1*x
         join k s
         publish k e@2**x g@2 h@3
         delivered k -> s:d#1 s:h#1
         ack d#1
         delivered k -> s:e#1 s:g#1",
    );
}

#[test]
fn a_cancellation_says_what_it_has_done() {
    check(
        "queue q
         publish q a*w b*x c*y d~60s*z
         receive q 2 -> a#1 b#1
         cancel q y  -> cancelled
         cancel q y  -> cancelled
         cancel q z  -> cancelled
         cancel q w  -> requested
         cancel q x  -> requested
         cancel q v  -> unknown
         restart     -> ?
         job q w     -> a stopping
         complete a#1 42
         nack b#1
         job q w     -> a acked 42
         job q x     -> b cancelled
         cancel q w  -> toolate
         depth q     -> 0 ready 0 leased",
    );
}

#[test]
fn an_id_has_not_finished_while_an_older_message_with_it_runs() {
    check(
        "queue q
         publish q a*x
         receive q  -> a#1
         publish q b**x
         cancel q x -> requested
         job q x    -> a stopping
         complete a#1 42
         job q x    -> a acked 42
         outcomes q -> all of a:acked b:cancelled",
    );
}

#[test]
fn an_id_that_a_transaction_frees_counts_against_a_full_queue() {
    check(
        "queue q max:2
         publish q a*x p
         receive q                                  -> a#1
         transact ack a#1 publish q b*x publish q c -> full
         job q x                                    -> a running",
    );
}

#[test]
fn a_publish_after_a_cancellation_is_stored_and_waits() {
    check(
        "queue q 600s retention:1s
         publish q a*x
         receive q  -> a#1
         cancel q x -> requested
         publish q b*x
         cancel q x -> requested
         advance 20s
         job q x    -> a stopping
         publish q c*x
         receive q  -> none
         nack a#1
         receive q  -> c#1",
    );
}

#[test]
fn every_removal_leaves_its_outcome() {
    check(
        "queue q max:5 drop-oldest
         publish q a*a b^1s*b c*c d*d e~9s*e
         publish q f*f
         advance 1s
         remove q d -> 1 gone
         receive q  -> c#1
         nack dead c#1
         purge q    -> 2 gone
         publish q g
         restart    -> ?
         job q a    -> a overflow
         job q b    -> b expired
         job q c    -> c discarded
         job q d    -> d deleted
         job q e    -> e purged
         job q f    -> f purged
         publish q h*f",
    );
}

#[test]
fn an_outcome_is_forgotten_after_the_retention_and_a_waiting_message_never() {
    check(
        "queue q retention:10s
         publish q a*x b~9000s*y
         receive q  -> a#1
         ack a#1
         advance 9s
         job q x    -> a acked
         advance 1s
         job q x    -> unknown
         outcomes q -> none
         advance 600s
         restart    -> ?
         job q y    -> b scheduled",
    );
}

#[test]
fn a_redrive_brings_the_id_back_unless_a_newer_message_has_it() {
    check(
        "queue d
         queue q dead:d
         publish q a*x b*y c*z
         receive q 3   -> a#1 b#1 c#1
         nack dead a#1 b#1 c#1
         job q x       -> a deadlettered
         job d x       -> unknown
         publish q e*y f*z
         receive q     -> e#1
         ack e#1
         redrive d     -> a''
         job q x       -> a'' ready
         ready d       -> b' c'
         publish q g*x -> g=a''",
    );
}

#[test]
fn a_pending_dead_letter_is_redriven_with_its_id_unless_a_newer_message_has_had_it() {
    check(
        "queue q dead:missing
         publish q a*x b*y c*z
         receive q 3   -> a#1 b#1 c#1
         nack dead a#1 b#1 c#1
         publish q e*y f*z
         receive q     -> e#1
         ack e#1
         redrive q     -> a'
         restart       -> ?
         job q x       -> a' ready
         depth q       -> 2 ready 0 leased 2 dead
         publish q g*x -> g=a'",
    );
}

#[test]
fn a_transaction_can_ack_a_message_and_publish_the_next_with_its_id() {
    check(
        "queue q
         publish q p a~1s*x r
         advance 1s
         lease q 3                                    -> all of p#1 a#1 r#1
         publish q s
         transact ack a#1 publish q b*x publish q c*x -> b.q c.q=b.q
         job q x                                      -> b.q ready
         ready q                                      -> s b.q",
    );
}

#[test]
fn each_queue_of_a_topic_has_its_own_ids() {
    check(
        "queue q
         queue r
         topic t
         bind t q #
         bind t r #
         publish q a*x
         restart       -> ?
         send t k b*x  -> b.q=a b.r
         send t k c**x -> c.q c.r
         ready q       -> c.q",
    );
}

#[test]
fn a_repeated_publish_does_not_replace_a_newer_message() {
    check(
        "queue q dedup:600s
         publish q a=1**x
         publish q b=2**x
         publish q c=1**x -> c=a
         ready q          -> b",
    );
}
