//! Transactions: acks and publishes over several queues, all of it or nothing.

use super::script::check;

#[test]
fn what_is_consumed_goes_and_what_was_made_of_it_comes_in_one_step() {
    check(
        "queue in
         queue out
         topic t
         bind t out #
         bind t in done.#
         publish in a b
         lease in 2                 -> a#1 b#1
         transact - ack a#1 publish out c d send t done e -> c.out d.out e.in e.out
         ready out                  -> c.out d.out e.out
         ready in                   -> e.in
         depth in                   -> 1 ready 1 leased 2 bytes
         transact - ack b#1         -> none
         freed                      -> s:1
         transact - publish in f    -> f.in
         restart                    -> 0 released
         ready in                   -> e.in f.in",
    );
}

#[test]
fn one_stale_receipt_aborts_all() {
    check(
        "queue in
         queue out
         publish in a b c
         lease in 2 1s     -> a#1 b#1
         advance 1s
         lease in          -> a#2
         transact - ack b#1 ack a#1 publish out x -> stale a#1 superseded
         ready out         -> none
         ready in          -> b#1 c
         transact - ack c#1 publish out x         -> stale c#1 invalid
         transact - ack b#1 ack a#2 publish out y -> y.out
         transact - ack a#2 publish out z         -> stale a#2 gone
         ready out         -> y.out
         ready in          -> c",
    );
}

/// The consumer that settled the message may have published already. So a transaction fails here, unlike a plain ack.
#[test]
fn a_message_that_is_gone_aborts() {
    check(
        "queue in
         queue out
         publish in a
         lease in   -> a#1
         ack a#1
         transact - ack a#1 publish out x -> stale a#1 gone
         ready out  -> none",
    );
}

#[test]
fn a_receipt_may_be_named_twice() {
    check(
        "queue q
         publish q a
         lease q   -> a#1
         transact - ack a#1 a#1 ack a#1 publish q b -> b.q
         depth q   -> 1 ready 0 leased 1 bytes",
    );
}

#[test]
fn a_full_queue_aborts_all_and_what_is_acked_makes_room() {
    check(
        "queue in max:2
         queue out max:1
         publish in a b
         publish out x
         lease in 2                     -> a#1 b#1
         transact - ack a#1 publish out c -> full
         depth in                       -> 0 ready 2 leased 2 bytes
         transact - ack a#1 publish in c  -> c.in
         transact - ack b#1 publish in d e -> full
         transact - ack b#1 publish in d  -> d.in
         depth in                       -> 2 ready 0 leased 2 bytes",
    );
}

#[test]
fn the_same_id_gives_the_first_outcome_again() {
    check(
        "queue in
         queue out
         publish in a
         lease in       -> a#1
         transact x ack a#1 publish out b c -> b.out c.out
         transact x ack a#1 publish out b c -> again b.out c.out
         restart        -> 0 released
         transact x ack a#1 publish out b c -> again b.out c.out
         transact x ack a#1 publish out d   -> other
         purge out      -> 2 gone
         wait 3599s
         transact x ack a#1 publish out b c -> again b.out c.out
         wait 1s
         transact x ack a#1 publish out b c -> stale a#1 gone
         transact x publish out d           -> d.out
         transact x publish out d           -> again d.out
         ready out      -> d.out",
    );
}

#[test]
fn what_was_refused_is_not_remembered() {
    check(
        "queue q max:1
         publish q a
         transact x publish q b -> full
         purge q                -> 1 gone
         transact x publish q b -> b.q
         transact x publish q b -> again b.q",
    );
}

#[test]
fn a_queue_that_is_gone_aborts() {
    check(
        "queue in
         queue out
         publish in a
         lease in  -> a#1
         delete out -> 0 gone
         transact x ack a#1 publish out b -> no-queue
         depth in  -> 0 ready 1 leased 1 bytes",
    );
}
