//! Administration: creating, updating, purging and deleting queues, and operating on single messages.

use crate::tests::interpreter::check;

#[test]
fn creating_a_queue_is_idempotent() {
    check(
        "queue q
         queue q          -> exists
         queue q 5s       -> conflict
         queue q buffered -> conflict
         queue team/q 5s
         queue team/q 5s  -> exists",
    );
}

#[test]
fn purge_keeps_leased_messages() {
    check(
        "queue q
         publish q a:3 b:6 c:12 d:24 e:48
         lease q 3 -> a#1 b#1 c#1
         nack b#1
         purge q   -> 3 gone
         depth q   -> 0 ready 2 leased
         bytes q   -> 15
         ready q   -> none
         ack b#1
         nack b#1  -> gone
         nack a#1
         ready q   -> a#1
         ack c#1
         publish q f
         lease q 9 -> a#2 f#1",
    );
}

#[test]
fn messages_released_after_a_purge_are_ready() {
    check(
        "queue q
         publish q a b c
         lease q 2 by s -> a#1 b#1
         purge q        -> 1 gone
         release q s    -> 2 released
         ready q        -> a#1 b#1
         purge q        -> 2 gone
         purge q        -> 0 gone
         restart        -> 0 released
         depth q        -> 0 ready 0 leased",
    );
}

#[test]
fn purged_sequences_are_not_reused() {
    check(
        "queue q
         publish q a b
         purge q   -> 2 gone
         ack a#1
         nack b#1  -> gone
         publish q c
         ack q/3#1 -> invalid
         lease q   -> c#1
         ack q/3#1",
    );
}

#[test]
fn a_deleted_queue_leaves_nothing_behind() {
    check(
        "queue q
         queue p
         publish q a b c d
         publish p e
         lease q by s   -> a#1
         receive q by r -> b#1
         lease p by s   -> e#1
         nack a#1
         delete q       -> 4 gone
         deadline       -> 30s
         release p s    -> 1 released
         deadline       -> none
         advance 100s
         delete q       -> no-queue
         purge q        -> no-queue
         publish q x    -> no-queue
         lease q        -> no-queue
         depth q        -> no-queue
         restart        -> 0 released
         depth p        -> 1 ready 0 leased",
    );
}

#[test]
fn a_recreated_queue_is_a_new_queue() {
    check(
        "queue q
         publish q a b
         lease q   -> a#1
         delete q  -> 2 gone
         queue q 5s
         depth q   -> 0 ready 0 leased
         ack a#1   -> invalid
         ack q/1#1 -> invalid
         publish q c
         lease q   -> c#1
         deadline  -> 5s
         ack a#1   -> invalid
         ack c#1",
    );
}

#[test]
fn queue_ids_are_not_reused_after_a_restart() {
    check(
        "queue q
         publish q a
         lease q  -> a#1
         delete q -> 1 gone
         restart  -> 0 released
         queue q
         publish q b
         lease q  -> b#1
         ack a#1  -> invalid
         depth q  -> 0 ready 1 leased",
    );
}

#[test]
fn queues_are_independent() {
    check(
        "queue q
         queue p at-most-once
         publish q a b
         publish p c d
         lease q   -> a#1
         receive p -> c#1
         purge p   -> 1 gone
         delete p  -> 0 gone
         ready q   -> b
         ack a#1
         depth q   -> 1 ready 0 leased",
    );
}

#[test]
fn a_paused_queue_accepts_publishes_but_delivers_nothing() {
    check(
        "queue q
         publish q a b
         lease q       -> a#1
         update q paused
         lease q       -> none
         publish q c
         nack a#1
         extend 5s a#1 -> expired
         depth q       -> 3 ready 0 leased
         update q resumed
         lease q 3     -> a#2 b#1 c#1
         update q paused
         ack a#2 b#1
         advance 30s
         ready q       -> c#1",
    );
}

#[test]
fn ordering_and_delivery_mode_change_only_while_the_queue_is_empty() {
    check(
        "queue q
         publish q a
         update q fifo                         -> not-empty
         update q at-most-once                 -> not-empty
         update q attempts:3 buffered 5s
         lease q                               -> a#1
         deadline                              -> 5s
         update q fifo                         -> not-empty
         ack a#1
         update q fifo at-most-once attempts:0
         queue q fifo at-most-once buffered 5s -> exists
         queue q                               -> conflict",
    );
}

#[test]
fn other_settings_apply_from_their_next_use() {
    check(
        "queue q attempts:2
         publish q a
         lease q         -> a#1
         nack a#1
         lease q         -> a#2
         update q attempts:3
         nack a#2
         lease q         -> a#3
         update q attempts:1 backoff:1s:1000:1s
         nack a#3
         depth q         -> 0 ready 0 leased
         delete q        -> 0 gone
         update q paused -> no-queue",
    );
}

#[test]
fn a_single_active_consumer_gets_everything_until_it_leaves() {
    check(
        "queue q single
         join q s 2 messages
         join q t 9 messages
         join q u 9 messages
         publish q a b c
         delivered q -> s:a#1 s:b#1
         delivered q -> none
         ack a#1
         delivered q -> s:c#1
         publish q d
         release q s -> 2 released
         delivered q -> t:b#2 t:c#2 t:d#1
         release q u -> 0 released
         release q t -> 3 released
         delivered q -> none",
    );
}

#[test]
fn deleted_messages_are_not_delivered() {
    check(
        "queue q
         publish q a b c d e
         remove q b d -> 2 gone
         remove q b   -> 0 gone
         depth q      -> 3 ready 0 leased
         ready q      -> a c e
         restart      -> 0 released
         lease q 5    -> a#1 c#1 e#1
         publish q f
         ready q      -> f",
    );
}

#[test]
fn a_leased_message_can_be_deleted() {
    check(
        "queue q fifo
         publish q a b c
         lease q 2  -> a#1 b#1
         remove q a -> 1 gone
         ack a#1
         nack b#1
         lease q 2  -> b#2 c#1",
    );
}

#[test]
fn ordered_queues_skip_deleted_messages() {
    check(
        "queue q fifo
         publish q a b c d
         remove q a b   -> 2 gone
         lease q 2      -> c#1 d#1
         queue k by-key
         publish k a1@a a2@a b1@b a3@a
         lease k 1      -> a1#1
         lease k 9 by t -> b1#1
         remove k a2    -> 1 gone
         ack a1#1
         lease k 9      -> a3#1",
    );
}

#[test]
fn purge_and_overflow_clean_up_tombstones() {
    check(
        "queue q max:3 drop-oldest
         publish q a b c
         remove q b -> 1 gone
         publish q d e
         ready q    -> c d e
         remove q d -> 1 gone
         purge q    -> 2 gone
         depth q    -> 0 ready 0 leased
         restart    -> 0 released
         publish q f
         lease q    -> f#1",
    );
}

#[test]
fn promoting_a_message_ends_its_delay() {
    check(
        "queue q
         publish q a~10s b
         promote q a b -> 1 promoted
         ready q       -> a b",
    );
}

#[test]
fn redriving_one_dead_letter_leaves_the_others() {
    check(
        "queue d
         queue q dead:d
         publish q a b c
         lease q 3    -> a#1 b#1 c#1
         nack dead a#1 b#1 c#1
         ready d      -> a' b' c'
         redrive d b' -> b''
         ready d      -> a' c'
         ready q      -> b''
         redrive d b' -> none",
    );
}
