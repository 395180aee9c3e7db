//! Restarts and purges.
//!
//! A `restart` line kills the broker, so the next one recovers from the last checkpoint and the journal.

use crate::tests::interpreter::check;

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
         join q s
         delivered q -> s:a#1
         restart     -> 1 released
         nack a#1    -> expired
         ack a#1
         depth q     -> 0 ready 0 leased",
    );
}

#[test]
fn downtime_counts_towards_the_deadline_of_a_receive() {
    check(
        "queue q
         publish q a b
         receive q 30s     -> a#1
         receive q 60s     -> b#1
         restart after 40s -> 1 released
         ready q           -> a#1
         deadline          -> 20s",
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

#[test]
fn a_lease_of_an_earlier_epoch_returns_no_credit_to_a_new_stream() {
    check(
        "queue q
         publish q a b c
         receive q by r -> a#1
         restart        -> 0 released
         join q s 1 messages
         delivered q    -> s:b#1
         ack a#1
         delivered q    -> none
         ack b#1
         delivered q    -> s:c#1",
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
fn a_purge_keeps_only_leased_messages() {
    for queue in ["queue q", "queue q fifo", "queue q by-key"] {
        check(&format!(
            "{queue}
             publish q a b c d e f
             lease q 4 by s -> a#1 b#1 c#1 d#1
             nack d#1
             nack c#1
             purge q        -> 4 gone
             depth q        -> 0 ready 2 leased
             publish q g
             lease q by s   -> g#1"
        ));
    }
}

#[test]
fn a_purge_removes_blocked_messages() {
    check(
        "queue q by-key
         publish q a1@a a2@a a3@a b1@b b2@b c
         join q s
         release q s
         lease q by s   -> a1#2
         lease q 9 by t -> b1#2 c#2
         nack b1#2
         purge q        -> 4 gone
         depth q        -> 0 ready 2 leased",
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
