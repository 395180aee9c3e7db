//! Long work in parts: what is done a few messages at a time comes to the same as what is done at once.

use super::script::check;

#[test]
fn what_a_dead_stream_held_comes_back_a_part_at_a_time() {
    check(
        "queue q
         publish q a b c
         lease q 3 by s          -> a#1 b#1 c#1
         release q s up to 2     -> 2 released
         ready q                 -> a#1 b#1
         release q s up to 2     -> 1 released
         ready q                 -> a#1 b#1 c#1
         release q s up to 2     -> 0 released",
    );
}

/// The last message goes back first. The next consumer must not get it before earlier messages that are still to come back.
#[test]
fn an_order_comes_back_from_the_end() {
    check(
        "queue q fifo
         publish q a b c
         lease q 3 by s          -> a#1 b#1 c#1
         release q s up to 1     -> 1 released
         lease q by t            -> none
         ack c#1                 -> superseded
         release q s up to 1     -> 1 released
         release q s up to 1     -> 1 released
         uncounted a             -> 0
         uncounted b             -> 2
         lease q 3 by t          -> a#2 b#3 c#3",
    );
}

#[test]
fn a_purge_in_parts_leaves_only_what_somebody_holds() {
    for queue in ["queue q", "queue q fifo", "queue q by-key"] {
        check(&format!(
            "{queue}
             publish q a b c d e f
             lease q 4 by s      -> a#1 b#1 c#1 d#1
             nack d#1
             nack c#1
             purge q by 1        -> 4 gone
             depth q             -> 0 ready 2 leased 2 bytes
             publish q g
             lease q by s        -> g#1"
        ));
    }
}

#[test]
fn a_purge_in_parts_takes_what_waits_behind_its_key() {
    check(
        "queue q by-key
         publish q a1@a a2@a a3@a b1@b b2@b c
         lease q 9 by s          -> a1#1 a2#1 a3#1 b1#1 b2#1 c#1
         release q s
         lease q by s            -> a1#2
         lease q 9 by t          -> b1#2 c#2
         nack b1#2
         purge q by 1            -> 4 gone
         depth q                 -> 0 ready 2 leased 3 bytes",
    );
}

#[test]
fn streams_from_before_a_restart_end_a_part_at_a_time() {
    check(
        "queue q
         queue p
         publish q a b
         publish p c d
         lease q 2 by s                 -> a#1 b#1
         lease p by t                   -> c#1
         receive p 30s                  -> d#1
         restart up to 1                -> 1 released
         lease q 2 by u                 -> a#2
         ack b#1
         end streams up to 5            -> 1 released
         end streams up to 5            -> 0 released
         lease p 2 by u                 -> c#2",
    );
}

/// Holders and deadlines of a deleted queue are forgotten later, and must not be found before.
#[test]
fn a_deleted_queue_leaves_no_holder_and_no_deadline() {
    check(
        "queue q
         queue p
         publish q a b
         publish p c
         lease q 2 by s         -> a#1 b#1
         lease p by t           -> c#1
         delete q               -> 2 gone
         restart                -> 1 released
         deadline               -> none
         advance 60s",
    );
}
