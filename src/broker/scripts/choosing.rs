//! Single messages that somebody chose: deleted, brought forward, or brought back.

use super::script::check;

#[test]
fn what_was_deleted_is_delivered_to_nobody() {
    check(
        "queue q
         publish q a b c d e
         discard q b d     -> 2 gone
         discard q b       -> 0 gone
         depth q           -> 3 ready 0 leased 3 bytes
         ready q           -> a c e
         restart           -> 0 released
         lease q 5         -> a#1 c#1 e#1
         publish q f
         ready q           -> f",
    );
}

#[test]
fn a_consumer_may_lose_what_it_has() {
    check(
        "queue q fifo
         publish q a b c
         lease q 2         -> a#1 b#1
         discard q a       -> 1 gone
         freed             -> s:1
         ack a#1
         nack b#1
         lease q 2         -> b#2 c#1",
    );
}

#[test]
fn an_order_goes_on_without_what_was_deleted() {
    check(
        "queue q fifo
         publish q a b c d
         discard q a b     -> 2 gone
         lease q 2         -> c#1 d#1
         queue k by-key
         publish k a1@a a2@a b1@b a3@a
         lease k 1         -> a1#1
         lease k 9 by t    -> b1#1
         discard k a2      -> 1 gone
         ack a1#1
         lease k 9         -> a3#1",
    );
}

#[test]
fn a_purge_and_room_for_others_take_what_was_deleted_with_them() {
    check(
        "queue q max:3 drop-oldest
         publish q a b c
         discard q b       -> 1 gone
         publish q d
         drop q 1          -> 1 gone
         ready q           -> c d
         discard q d       -> 1 gone
         publish q e
         purge q           -> 2 gone
         depth q           -> 0 ready 0 leased 0 bytes
         restart           -> 0 released
         publish q f
         lease q           -> f#1",
    );
}

#[test]
fn a_delay_ends_when_somebody_wants_it() {
    check(
        "queue q
         publish q a~10s b
         forward q a b     -> 1 released
         ready q           -> a#0 b",
    );
}

#[test]
fn a_dead_letter_is_brought_back_and_the_others_stay() {
    check(
        "queue d
         queue q dead:d
         publish q a b c
         lease q 3         -> a#1 b#1 c#1
         nack dead a#1 b#1 c#1
         bury q            -> a' b' c'
         retrieve d b'     -> b''
         ready d           -> a' c'
         ready q           -> b''
         retrieve d b'     -> none",
    );
}
