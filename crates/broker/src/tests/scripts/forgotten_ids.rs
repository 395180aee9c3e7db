//! Deduplication ids that stop counting, because their messages were removed without being processed.

use crate::tests::interpreter::check;

#[test]
fn a_purge_forgets_the_ids_of_the_messages_that_it_removes() {
    check(
        "queue q dedup:600s
         publish q a=1 b=2 c=3 d!5=4 e~9s=5 f=6
         lease q 4                         -> d#1 a#1 b#1 c#1
         ack a#1
         nack after 5s c#1
         purge q                           -> 3 gone
         ack b#1
         restart                           -> 1 released
         publish q g=1 h=2 i=3 j=4 k=5 l=6 -> g=a h=b j=d
         publish q m=1 n=6                 -> m=a n=l",
    );
}

#[test]
fn an_id_is_forgotten_when_its_message_is_deleted_dropped_expired_or_discarded() {
    check(
        "queue q dedup:600s max:6 drop-oldest
         publish q a=1 b^1s=2 c=3 d=4 e=5 f=6
         publish q x
         update q max:0 reject
         advance 1s
         remove q e                        -> 1 gone
         lease q 2                         -> c#1 d#1
         nack dead c#1
         ack d#1
         restart                           -> 0 released
         publish q g=1 h=2 i=3 j=4 k=5 l=6 -> j=d l=f",
    );
}

#[test]
fn a_dead_letter_that_is_kept_keeps_its_id() {
    check(
        "queue d
         queue q dedup:600s dead:d dead-expired
         publish q a=1 b^1s=2
         lease q           -> a#1
         nack dead a#1
         advance 1s
         ready d           -> a' b'
         publish q c=1 e=2 -> c=a e=b",
    );
}

#[test]
fn pruning_a_forgotten_id_keeps_its_successor_in_force() {
    check(
        "queue q dedup:10s
         publish q a=1
         purge q       -> 1 gone
         advance 5s
         publish q b=1
         advance 5s
         restart       -> 0 released
         publish q c=1 -> c=b",
    );
}

/// The sweep pauses for 20 ms after it has removed `first`, and so has not seen the others expire.
#[test]
fn an_expired_message_gives_up_its_ids_before_the_sweep_finds_it() {
    check(
        "queue q dedup:600s
         publish q live*w first^1s a^1010ms*x b^1010ms=1 c&k^1010ms*y d~5ms^1010ms*z
         advance 1s
         advance 10ms
         publish q e*x f=1 g*y h*z i*w -> i=live
         ready q                       -> live e f g h
         job q x                       -> e ready
         restart                       -> 0 released
         publish q j*x k=1             -> j=e k=f",
    );
}

#[test]
fn a_message_that_a_publish_finds_expired_still_becomes_a_dead_letter() {
    check(
        "queue d
         queue q dedup:600s dead:d dead-expired ttl:1s
         publish q first
         advance 10ms
         publish q a*x b=1
         advance 990ms
         advance 10ms
         publish q c*x e=1 -> e=b
         ready q           -> c
         depth d           -> 3 ready 0 leased",
    );
}

#[test]
fn a_message_that_expires_while_it_runs_keeps_its_id() {
    check(
        "queue q
         publish q a^1s*x
         lease q       -> a#1
         advance 2s
         publish q b*x -> b=a",
    );
}
