//! Independent publishes: each message is stored or refused as if it had been published alone.
//!
//! A result lists the stored copies, and then each refused message with its reason.

use crate::tests::interpreter::check;

#[test]
fn a_queue_takes_as_many_messages_as_fit() {
    check(
        "queue q max:3
         each publish q a b   -> a.q b.q
         each publish q c d e -> c.q d:QUEUE_FULL e:QUEUE_FULL
         each publish q f     -> f:QUEUE_FULL
         ready q              -> a.q b.q c.q
         each publish r g     -> no-queue
         each send t k g      -> no-topic",
    );
}

#[test]
fn a_smaller_message_passes_one_that_does_not_fit_except_in_a_fifo_queue() {
    check(
        "queue any bytes:100
         queue line fifo bytes:100
         each publish any a:50 b:60 c:10  -> a.any c.any b:QUEUE_FULL
         each publish line a:50 b:60 c:10 -> a.line b:QUEUE_FULL c:QUEUE_FULL",
    );
}

#[test]
fn an_unsupported_message_does_not_hold_up_a_fifo_queue() {
    check(
        "queue q fifo
         each publish q a b~5s c!3 d -> a.q d.q b:DELAY_NOT_SUPPORTED c:PRIORITY_NOT_SUPPORTED",
    );
}

#[test]
fn a_refused_message_refuses_the_later_ones_of_its_key() {
    check(
        "queue q by-key bytes:200
         each publish q a@x b!3@x c@x d@y -> a.q d.q b:PRIORITY_NOT_SUPPORTED c:EARLIER_MESSAGE_REFUSED
         each publish q e:190@x f@x g@y   -> g.q e:QUEUE_FULL f:QUEUE_FULL",
    );
}

#[test]
fn a_publish_that_stops_at_a_refusal_stores_a_prefix() {
    check(
        "queue line fifo
         queue any bytes:100
         prefix publish line a b!3 c d~5s    -> a.line b:PRIORITY_NOT_SUPPORTED c:EARLIER_MESSAGE_REFUSED d:EARLIER_MESSAGE_REFUSED
         prefix publish any e:50 f:60 g:10   -> e.any f:QUEUE_FULL g:EARLIER_MESSAGE_REFUSED
         prefix publish any h:10 i:10        -> h.any i.any
         ready line                          -> a.line",
    );
}

#[test]
fn a_duplicate_needs_no_room_and_a_refused_message_has_no_duplicates() {
    check(
        "queue q fifo max:2 dedup:10s
         publish q a=x
         each publish q b=y c=z d=x e=y f=z -> b.q d.q=a e.q=b.q c:QUEUE_FULL f:QUEUE_FULL
         purge q                            -> 2 gone
         each publish q g=z                 -> g.q",
    );
}

#[test]
fn a_message_to_a_topic_is_stored_in_all_of_its_queues_or_in_none() {
    check(
        "queue q
         queue small bytes:100
         topic t
         bind t q k
         bind t small k
         each send t k a:50 b:60 c:10 -> a.q c.q a.small c.small b:QUEUE_FULL
         each send t k d:60           -> d:QUEUE_FULL
         ready q                      -> a.q c.q",
    );
}

#[test]
fn a_retry_gets_the_same_refusals_although_there_is_room_by_then() {
    check(
        "queue q bytes:100
         request p 1 1 each publish q a:50 b:60 c:10 -> a.q c.q b:QUEUE_FULL
         purge q                                     -> 2 gone
         request p 1 1 each publish q a:50 b:60 c:10 -> repeat a.q c.q b:QUEUE_FULL
         restart                                     -> 0 released
         request p 1 1 each publish q a:50 b:60 c:10 -> repeat a.q c.q b:QUEUE_FULL
         depth q                                     -> 0 ready 0 leased",
    );
}

#[test]
fn a_late_copy_of_a_request_that_stored_nothing_stores_nothing() {
    check(
        "queue q max:1
         topic t discard
         publish q a
         request p 1 1 each publish q b -> b:QUEUE_FULL
         request p 2 1 each send t k c  -> none
         purge q                        -> 1 gone
         bind t q k
         restart                        -> 0 released
         request p 1 1 each publish q b -> repeat b:QUEUE_FULL
         request p 2 1 each send t k c  -> repeat none
         depth q                        -> 0 ready 0 leased",
    );
}
