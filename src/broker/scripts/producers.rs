//! Producers that repeat their publishes: each is stored once.

use super::script::check;

#[test]
fn a_repeated_publish_is_stored_once_in_every_queue() {
    check(
        "queue q
         call p 1 1 publish q a b -> ok
         call p 1 1 publish q a b -> again a b
         restart                  -> 0 released
         call p 1 1 publish q a b -> again a b
         lease q 2                -> a#1 b#1
         ack a#1 b#1
         call p 1 1 publish q a b -> again a b
         ready q                  -> none",
    );
}

#[test]
fn a_repeated_publish_to_a_topic_goes_where_the_first_went() {
    check(
        "queue q
         queue r
         queue s
         topic t
         bind t q #
         bind t r #
         call p 1 1 send t k a -> a.q a.r
         bind t s #
         call p 1 1 send t k a -> again a.q a.r
         ready s               -> none",
    );
}

#[test]
fn calls_come_in_any_order() {
    check(
        "queue q
         call p 3 1 publish q c -> ok
         call p 1 1 publish q a -> ok
         call p 2 1 publish q b -> ok
         call p 1 1 publish q a -> again a
         call p 2 1 publish q b -> again b
         call p 3 1 publish q c -> again c
         call p 5 3 publish q e -> ok
         call p 4 2 publish q d -> ok
         call p 2 1 publish q b -> over
         call p 3 1 publish q c -> again c
         ready q                -> c a b e d",
    );
}

/// It was given up, and the producer may have published it anew.
#[test]
fn a_late_call_that_its_producer_gave_up_is_not_stored() {
    check(
        "queue q
         call p 2 2 publish q b -> ok
         call p 1 1 publish q a -> over
         ready q                -> b",
    );
}

#[test]
fn a_refused_publish_leaves_no_trace() {
    check(
        "queue q max:1
         publish q x
         call p 2 2 publish q b -> full
         purge q                -> 1 gone
         call p 1 1 publish q a -> ok
         purge q                -> 1 gone
         call p 2 2 publish q b -> ok
         call p 2 2 publish q b -> again b
         call p 1 1 publish q a -> over",
    );
}

/// A process that forks has the id of its parent.
#[test]
fn another_publish_under_the_same_number_is_a_mistake() {
    check(
        "queue q
         call p 1 1 publish q a -> ok
         call p 1 1 publish q b -> other
         ready q                -> a",
    );
}

#[test]
fn owners_and_producers_have_numbers_of_their_own() {
    check(
        "queue q
         call p 1 1 publish q a     -> ok
         call r 1 1 publish q b     -> ok
         call you/p 1 1 publish q c -> ok
         call p 1 1 publish q a     -> again a
         call you/p 1 1 publish q c -> again c
         ready q                    -> a b c",
    );
}

#[test]
fn duplicates_stay_duplicates() {
    check(
        "queue q dedup:10s
         publish q a=x
         call p 1 1 publish q b=x c -> b=a
         call p 1 1 publish q b=x c -> again a c",
    );
}

#[test]
fn a_silent_producer_is_forgotten_after_ten_minutes() {
    check(
        "queue q
         call p 1 1 publish q a -> ok
         wait 540s
         call r 1 1 publish q b -> ok
         wait 59s
         forget 10000
         call p 1 1 publish q a -> again a
         wait 2s
         forget 10000
         call r 1 1 publish q b -> again b
         call p 1 1 publish q c -> ok
         ready q                -> a b c",
    );
}
