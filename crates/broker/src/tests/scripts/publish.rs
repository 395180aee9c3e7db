//! Publishing: size limits, deduplication, idempotent producers and transactions.
//!
//! A rejected publish must change nothing, and a retried one must be stored only once.
//!
//! `crate::tests::interpreter` documents the syntax. The message `a=x` has the deduplication id `x`, and the result
//! `c=a` means that `c` is a duplicate of `a`. `request p 5 3` is request 5 of producer `p`, whose first
//! unconfirmed request is 3.

use crate::tests::interpreter::check;

#[test]
fn a_full_queue_rejects_the_whole_publish() {
    check(
        "queue q max:3
         publish q a b
         publish q c d -> full
         depth q       -> 2 ready 0 leased
         publish q e
         publish q f   -> full
         lease q       -> a#1
         publish q f   -> full
         ack a#1
         publish q f
         ready q       -> b e f",
    );
}

#[test]
fn the_byte_limit_is_enforced() {
    check(
        "queue q bytes:10
         publish q a:4 b:6
         publish q c:3 -> full
         remove q a    -> 1 gone
         publish q c:5 -> full
         publish q c:4
         bytes q       -> 10",
    );
}

#[test]
fn overflow_drops_only_ready_messages() {
    check(
        "queue q max:4 drop-oldest
         publish q a b c d
         lease q 2 -> a#1 b#1
         nack b#1
         publish q e f
         ready q   -> d e f
         depth q   -> 3 ready 1 leased
         restart   -> 1 released
         ready q   -> a#1 d e f",
    );
}

#[test]
fn the_same_id_is_stored_once_within_the_window() {
    check(
        "queue q dedup:10s
         publish q a=x b=y
         advance 4s
         publish q c=x d   -> c=a
         publish q e=z f=z -> f=e
         lease q           -> a#1
         ack a#1
         publish q g=x     -> g=a
         restart           -> 0 released
         publish q h=y     -> h=b
         advance 6s
         publish q i=x j=z -> j=e
         publish q k=x     -> k=i
         publish q l=z     -> l=e
         ready q           -> b d e i",
    );
}

/// A retry of what was stored must not fail because the queue has become full.
#[test]
fn a_duplicate_is_accepted_by_a_full_queue() {
    check(
        "queue q max:2 dedup:10s
         publish q a=x b
         publish q c=x     -> c=a
         publish q d=y     -> full
         publish q e=x f=y -> full
         ack a#1           -> invalid
         lease q           -> a#1
         ack a#1
         publish q g=x h=y -> g=a",
    );
}

#[test]
fn a_queue_without_a_window_rejects_deduplication_ids() {
    check(
        "queue q
         publish q a=x    -> unsupported
         topic t
         bind t q -
         send t k a=x b=x -> unsupported
         drop t
         delete q         -> 0 gone
         queue q dedup:10s
         publish q c=x
         delete q         -> 1 gone
         queue q dedup:10s
         publish q d=x
         publish q e=x    -> e=d",
    );
}

#[test]
fn a_retried_publish_is_stored_once() {
    check(
        "queue q
         request p 1 1 publish q a b -> ok
         request p 1 1 publish q a b -> repeat a b
         restart                     -> 0 released
         request p 1 1 publish q a b -> repeat a b
         lease q 2                   -> a#1 b#1
         ack a#1 b#1
         request p 1 1 publish q a b -> repeat a b
         ready q                     -> none",
    );
}

#[test]
fn a_retried_topic_publish_is_not_routed_again() {
    check(
        "queue q
         queue r
         queue s
         topic t
         bind t q #
         bind t r #
         request p 1 1 send t k a -> a.q a.r
         bind t s #
         request p 1 1 send t k a -> repeat a.q a.r
         ready s                  -> none",
    );
}

#[test]
fn requests_may_arrive_in_any_order() {
    check(
        "queue q
         request p 3 1 publish q c -> ok
         request p 1 1 publish q a -> ok
         request p 2 1 publish q b -> ok
         request p 1 1 publish q a -> repeat a
         request p 2 1 publish q b -> repeat b
         request p 3 1 publish q c -> repeat c
         request p 5 3 publish q e -> ok
         request p 4 2 publish q d -> ok
         request p 2 1 publish q b -> too-old
         request p 3 1 publish q c -> repeat c
         ready q                   -> c a b e d",
    );
}

/// The producer gave up on it, and may have published it again under a new sequence.
#[test]
fn a_request_below_the_first_unconfirmed_sequence_is_rejected() {
    check(
        "queue q
         request p 2 2 publish q b -> ok
         request p 1 1 publish q a -> too-old
         ready q                   -> b",
    );
}

#[test]
fn a_rejected_request_leaves_no_trace() {
    check(
        "queue q max:1
         publish q x
         request p 2 2 publish q b -> full
         purge q                   -> 1 gone
         request p 1 1 publish q a -> ok
         purge q                   -> 1 gone
         request p 2 2 publish q b -> ok
         request p 2 2 publish q b -> repeat b
         request p 1 1 publish q a -> too-old",
    );
}

/// This happens when a process forks and both keep the producer id.
#[test]
fn reusing_a_request_sequence_is_rejected() {
    check(
        "queue q
         request p 1 1 publish q a -> ok
         request p 1 1 publish q b -> reused
         ready q                   -> a",
    );
}

#[test]
fn request_sequences_are_per_owner_and_producer() {
    check(
        "queue q
         request p 1 1 publish q a     -> ok
         request r 1 1 publish q b     -> ok
         request you/p 1 1 publish q c -> ok
         request p 1 1 publish q a     -> repeat a
         request you/p 1 1 publish q c -> repeat c
         ready q                       -> a b c",
    );
}

#[test]
fn a_retry_reports_the_same_duplicates() {
    check(
        "queue q dedup:10s
         publish q a=x
         request p 1 1 publish q b=x c -> b=a
         request p 1 1 publish q b=x c -> repeat a c",
    );
}

#[test]
fn an_idle_producer_is_pruned_after_ten_minutes() {
    check(
        "queue q
         request p 1 1 publish q a -> ok
         advance 540s
         request r 1 1 publish q b -> ok
         advance 59s
         request p 1 1 publish q a -> repeat a
         advance 6s
         request r 1 1 publish q b -> repeat b
         request p 1 1 publish q c -> ok
         ready q                   -> a b c",
    );
}

#[test]
fn a_transaction_acks_and_publishes_in_one_step() {
    check(
        "queue in
         queue out
         topic t
         bind t out #
         bind t in done.#
         publish in a b
         lease in 2                                       -> a#1 b#1
         transact ack a#1 publish out c d send t done e   -> c.out d.out e.in e.out
         ready out                                        -> c.out d.out e.out
         ready in                                         -> e.in
         depth in                                         -> 1 ready 1 leased
         transact ack b#1                                 -> none
         transact publish in f                            -> f.in
         restart                                          -> 0 released
         ready in                                         -> e.in f.in",
    );
}

#[test]
fn one_stale_receipt_aborts_the_transaction() {
    check(
        "queue in
         queue out
         publish in a b
         lease in 2 1s                            -> a#1 b#1
         advance 1s
         publish in c
         lease in                                 -> a#2
         transact ack b#1 ack a#1 publish out x   -> stale a#1 superseded
         ready out                                -> none
         ready in                                 -> b#1 c
         transact ack c#1 publish out x           -> stale c#1 invalid
         transact ack b#1 ack a#2 publish out y   -> y.out
         transact ack a#2 publish out z           -> stale a#2 gone
         ready out                                -> y.out
         ready in                                 -> c",
    );
}

/// Unlike a plain ack, it must fail: the consumer that settled the message may have published already.
#[test]
fn acking_a_removed_message_aborts_the_transaction() {
    check(
        "queue in
         queue out
         publish in a
         lease in                         -> a#1
         ack a#1
         transact ack a#1 publish out x   -> stale a#1 gone
         ready out                        -> none",
    );
}

#[test]
fn a_receipt_may_be_named_twice() {
    check(
        "queue q
         publish q a
         lease q                                    -> a#1
         transact ack a#1 a#1 ack a#1 publish q b   -> b.q
         depth q                                    -> 1 ready 0 leased",
    );
}

#[test]
fn acks_free_space_for_the_publishes_of_their_transaction() {
    check(
        "queue in max:2
         queue out max:1
         publish in a b
         publish out x
         lease in 2                        -> a#1 b#1
         transact ack a#1 publish out c    -> full
         depth in                          -> 0 ready 2 leased
         transact ack a#1 publish in c     -> c.in
         transact ack b#1 publish in d e   -> full
         transact ack b#1 publish in d     -> d.in
         depth in                          -> 2 ready 0 leased",
    );
}

#[test]
fn a_retried_transaction_returns_its_original_result() {
    check(
        "queue in
         queue out
         publish in a
         lease in                                       -> a#1
         request p 1 1 transact ack a#1 publish out b c -> b.out c.out
         request p 1 1 transact ack a#1 publish out b c -> repeat b.out c.out
         restart                                        -> 0 released
         request p 1 1 transact ack a#1 publish out b c -> repeat b.out c.out
         request p 1 1 transact ack a#1 publish out d   -> reused
         purge out                                      -> 2 gone
         advance 599s
         request p 1 1 transact ack a#1 publish out b c -> repeat b.out c.out
         advance 6s
         request p 1 1 transact ack a#1 publish out b c -> stale a#1 gone",
    );
}

#[test]
fn a_retried_transaction_that_only_acks_succeeds() {
    check(
        "queue q
         publish q a
         lease q                        -> a#1
         request p 1 1 transact ack a#1 -> none
         request p 1 1 transact ack a#1 -> repeat none",
    );
}

#[test]
fn transactions_and_publishes_share_their_sequence_numbers() {
    check(
        "queue q
         request p 1 1 transact publish q a -> a.q
         request p 1 1 publish q b          -> reused
         request p 2 2 publish q b          -> ok
         request p 1 1 transact publish q a -> too-old",
    );
}

#[test]
fn a_rejected_transaction_can_be_retried() {
    check(
        "queue q max:1
         publish q a
         request p 1 1 transact publish q b -> full
         purge q                            -> 1 gone
         request p 1 1 transact publish q b -> b.q
         request p 1 1 transact publish q b -> repeat b.q",
    );
}

#[test]
fn a_deleted_queue_aborts_the_transaction() {
    check(
        "queue in
         queue out
         publish in a
         lease in                         -> a#1
         delete out                       -> 0 gone
         transact ack a#1 publish out b   -> no-queue
         depth in                         -> 0 ready 1 leased",
    );
}
