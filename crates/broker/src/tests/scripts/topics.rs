//! Topics: a message goes once to every queue that has a matching binding.
//!
//! In a result, `a.q` is the copy of message `a` in queue `q`.

use crate::tests::interpreter::check;

#[test]
fn deleting_a_topic_deletes_its_bindings() {
    check(
        "queue q
         topic t
         topic t
         bind t q a
         bind t q a
         send t a x   -> x.q
         drop t
         send t a x   -> no-topic
         bind t q a   -> no-topic
         unbind t q a -> no-topic
         drop t       -> no-topic
         topic t
         send t a y   -> unroutable
         delete q     -> 1 gone",
    );
}

#[test]
fn a_star_matches_one_word_and_a_hash_any_number() {
    check(
        "queue one
         queue any
         queue all
         topic t
         bind t one orders.*.created
         bind t any orders.#
         bind t all -
         send t orders.eu.created a  -> a.one a.any a.all
         send t orders.created b     -> b.any b.all
         send t orders c             -> c.any c.all
         send t orders.a.b.created d -> d.any d.all
         send t other e              -> e.all
         send t - f                  -> f.all
         ready any                   -> a.any b.any c.any d.any",
    );
}

#[test]
fn a_queue_that_is_bound_twice_gets_a_message_once() {
    check(
        "queue q
         topic t
         bind t q a.*
         bind t q *.b
         bind t q # +k=v
         send t a.b +k=v x -> x.q
         unbind t q a.*
         unbind t q *.b
         send t a.b +k=v y -> y.q
         send t a.b z      -> unroutable
         ready q           -> x.q y.q",
    );
}

#[test]
fn pattern_and_attributes_must_both_match() {
    check(
        "queue q
         topic t
         bind t q a.# +color=red +size=large
         send t a.b +color=red +size=large +n=1 x -> x.q
         send t a.b +color=red y                  -> unroutable
         send t a.b +color=red +size=small y      -> unroutable
         send t b +color=red +size=large y        -> unroutable
         unbind t q a.# +color=red                -> no-binding
         unbind t q a.# +size=large +color=red
         unbind t q a.# +size=large +color=red    -> no-binding",
    );
}

#[test]
fn a_topic_binds_only_queues_of_its_namespace() {
    check(
        "queue q
         queue team/q
         topic team/t
         bind team/t q - -> no-queue
         bind team/t team/q -
         send team/t a x -> x.team/q",
    );
}

#[test]
fn a_bound_queue_cannot_be_deleted() {
    check(
        "queue q
         topic t
         topic u
         bind t q a
         bind u q a
         delete q   -> bound to t
         unbind t q a
         delete q   -> bound to u
         restart    -> 0 released
         delete q   -> bound to u
         drop u
         delete q   -> 0 gone
         bind t q a -> no-queue",
    );
}

#[test]
fn topics_and_bindings_survive_a_restart() {
    check(
        "queue q
         queue r
         topic t
         bind t q a
         bind t r b +k=v
         bind t r c
         unbind t q a
         restart               -> 0 released
         send t a x            -> unroutable
         send t b +k=v y z:100 -> y.r z.r
         bind t r c
         bind t q a
         send t a x            -> x.q
         topic t",
    );
}

#[test]
fn a_recreated_queue_has_no_bindings() {
    check(
        "queue q
         topic t
         bind t q a
         unbind t q a
         delete q   -> 0 gone
         queue q
         send t a x -> unroutable",
    );
}

#[test]
fn one_full_queue_rejects_the_whole_topic_publish() {
    check(
        "queue small max:2
         queue large
         topic t
         bind t small a.#
         bind t large #
         send t a x y -> x.small y.small x.large y.large
         send t a z   -> full
         ready large  -> x.large y.large
         send t b z   -> z.large
         lease small  -> x.small#1
         send t a v   -> full
         ack x.small#1
         send t a w   -> w.small w.large",
    );
}

#[test]
fn each_queue_deduplicates_independently() {
    check(
        "queue q dedup:10s max:2
         queue r dedup:1s
         topic t
         bind t q #
         bind t r # +k=v
         send t a x=1          -> x.q
         send t a +k=v y=1 z=1 -> y.q=x.q z.q=x.q y.r z.r=y.r
         send t a +k=v v=2     -> v.q v.r
         send t a w=2          -> w.q=v.q
         send t a u=3          -> full
         restart               -> 0 released
         send t a s=1          -> s.q=x.q
         depth q               -> 2 ready 0 leased",
    );
}

#[test]
fn a_message_that_matches_no_binding_is_refused_unless_the_topic_discards_it() {
    check(
        "queue q
         topic t
         bind t q a
         send t b x                      -> unroutable
         each send t b x y               -> x:UNROUTABLE y:UNROUTABLE
         transact send t a x send t b y  -> unroutable
         depth q                         -> 0 ready 0 leased
         topic t discard
         restart                         -> 0 released
         send t b x                      -> none
         each send t b x y               -> none
         transact send t a x send t b y  -> x.q
         topic t refuse
         send t b x                      -> unroutable
         topic t discard
         drop t
         topic t
         send t b x                      -> unroutable",
    );
}

#[test]
fn an_option_is_honoured_by_every_queue_that_gets_a_copy_or_the_message_is_refused() {
    check(
        "queue plain ttl:60s
         queue fifo fifo
         queue keyed by-key dedup:10s
         topic t
         bind t plain plain.#
         bind t fifo #.fifo
         bind t keyed #.keyed.#
         send t plain.fifo a~10s         -> unsupported
         send t plain.fifo a!1           -> unsupported
         send t plain.fifo a&k           -> unsupported
         send t plain.keyed a=1          -> unsupported
         send t plain.keyed a@k          -> unsupported
         send t plain a~60s              -> would-expire
         depth plain                     -> 0 ready 0 leased
         send t plain a!1&k~10s          -> a.plain
         send t keyed.fifo b@k           -> b.fifo b.keyed
         each send t plain.fifo c d~1s e -> c.plain e.plain c.fifo e.fifo d:DELAY_NOT_SUPPORTED",
    );
}
