//! Restarts, and long operations that are split into bounded steps.
//!
//! A `restart` line restores the engine from the store, checks its digest, and starts a new epoch.

use crate::interpreter::check;

#[test]
fn a_restart_releases_the_leases_of_streams() {
    check(
        "queue q
         publish q a b c
         lease q 2 by s -> a#1 b#1
         ack b#1
         restart        -> 1 released
         deadline       -> none
         ready q        -> a#1 c
         lease q 2      -> a#2 c#1
         ack a#1        -> superseded
         ack a#2",
    );
}

#[test]
fn a_receive_lease_outlives_a_restart_with_its_deadline() {
    check(
        "queue q
         publish q a
         receive q 30s -> a#1
         advance 18s
         restart       -> 0 released
         deadline      -> 12s
         lease q       -> none
         advance 12s
         lease q       -> a#2",
    );
}

#[test]
fn a_receipt_of_an_earlier_epoch_stays_valid() {
    check(
        "queue q
         publish q a b c
         receive q 3 -> a#1 b#1 c#1
         restart     -> 0 released
         ack a#1
         extend 9s b#1
         deadline    -> 9s
         nack c#1
         ready q     -> c#1
         ack b#1@2   -> invalid",
    );
}

#[test]
fn a_late_ack_is_accepted_after_a_restart() {
    check(
        "queue q
         publish q a
         lease q  -> a#1
         restart  -> 1 released
         nack a#1 -> expired
         ack a#1
         depth q  -> 0 ready 0 leased 0 bytes",
    );
}

#[test]
fn downtime_counts_towards_the_deadline_of_a_receive() {
    check(
        "queue q
         publish q a b
         receive q 30s -> a#1
         receive q 60s -> b#1
         wait 40s
         restart       -> 0 released
         timers 9      -> 1 expired
         ready q       -> a#1
         deadline      -> 20s",
    );
}

#[test]
fn attempt_numbers_continue_after_restarts() {
    check(
        "queue q
         publish q a
         lease q   -> a#1
         restart   -> 1 released
         lease q   -> a#2
         restart   -> 1 released
         restart   -> 0 released
         lease q   -> a#3
         ack a#1   -> superseded
         ack a#3@3 -> invalid
         ack a#3@4",
    );
}

/// Lease owner ids start again at 1 in each epoch.
#[test]
fn releasing_a_stream_ignores_an_old_receive_with_the_same_id() {
    check(
        "queue q
         publish q a b
         receive q by r -> a#1
         restart        -> 0 released
         lease q by s   -> b#1
         release q s    -> 1 released
         deadline       -> 30s
         ready q        -> b#1
         ack a#1
         ended          -> none",
    );
}

#[test]
fn a_lease_of_an_earlier_epoch_returns_no_credit_to_a_new_stream() {
    check(
        "queue q
         publish q a b c
         receive q by r -> a#1
         restart        -> 0 released
         join q s 1 messages
         dispatch q     -> s:b#1
         ack a#1
         dispatch q     -> none
         ack b#1
         dispatch q     -> s:c#1",
    );
}

#[test]
fn a_restart_with_nothing_in_flight_changes_nothing() {
    check(
        "restart -> 0 released
         queue q
         restart -> 0 released
         publish q a b
         restart -> 0 released
         ready q -> a b
         lease q -> a#1",
    );
}

#[test]
fn a_stream_can_be_released_in_steps() {
    check(
        "queue q
         publish q a b c
         lease q 3 by s      -> a#1 b#1 c#1
         release q s up to 2 -> 2 released
         ready q             -> a#1 b#1
         release q s up to 2 -> 1 released
         ready q             -> a#1 b#1 c#1
         release q s up to 2 -> 0 released",
    );
}

/// Otherwise another consumer could get a message while earlier ones are still leased.
#[test]
fn an_ordered_queue_is_released_from_the_back() {
    check(
        "queue q fifo
         publish q a b c
         lease q 3 by s      -> a#1 b#1 c#1
         release q s up to 1 -> 1 released
         lease q by t        -> none
         ack c#1             -> superseded
         release q s up to 1 -> 1 released
         release q s up to 1 -> 1 released
         uncounted a         -> 0
         uncounted b         -> 2
         lease q 3 by t      -> a#2 b#3 c#3",
    );
}

#[test]
fn an_incremental_purge_keeps_only_leased_messages() {
    for queue in ["queue q", "queue q fifo", "queue q by-key"] {
        check(&format!(
            "{queue}
             publish q a b c d e f
             lease q 4 by s -> a#1 b#1 c#1 d#1
             nack d#1
             nack c#1
             purge q by 1   -> 4 gone
             depth q        -> 0 ready 2 leased 2 bytes
             publish q g
             lease q by s   -> g#1"
        ));
    }
}

#[test]
fn an_incremental_purge_removes_blocked_messages() {
    check(
        "queue q by-key
         publish q a1@a a2@a a3@a b1@b b2@b c
         lease q 9 by s -> a1#1 a2#1 a3#1 b1#1 b2#1 c#1
         release q s
         lease q by s   -> a1#2
         lease q 9 by t -> b1#2 c#2
         nack b1#2
         purge q by 1   -> 4 gone
         depth q        -> 0 ready 2 leased 19 bytes",
    );
}

#[test]
fn old_streams_can_be_released_in_steps() {
    check(
        "queue q
         queue p
         publish q a b
         publish p c d
         lease q 2 by s      -> a#1 b#1
         lease p by t        -> c#1
         receive p 30s       -> d#1
         restart up to 1     -> 1 released
         lease q 2 by u      -> a#2
         ack b#1
         end streams up to 5 -> 1 released
         end streams up to 5 -> 0 released
         lease p 2 by u      -> c#2",
    );
}

/// Lease owners of a deleted queue are cleaned up lazily, and must have no effect until then.
#[test]
fn a_deleted_queue_leaves_no_lease_owner_and_no_timer() {
    check(
        "queue q
         queue p
         publish q a b
         publish p c
         lease q 2 by s -> a#1 b#1
         lease p by t   -> c#1
         delete q       -> 2 gone
         restart        -> 1 released
         deadline       -> none
         advance 60s",
    );
}
