//! Fairness keys: a heavy key does not delay a light one, and `max_in_flight_per_key` is exact.
//!
//! In `h1&h`, `h1` is the label and `h` the fairness key. No order among keys is promised, so a light key's
//! message only has to be among the next 30 deliveries, where publish order would put it behind 200 or more.

use crate::tests::interpreter::check;

#[test]
fn a_heavy_key_does_not_delay_a_light_one() {
    check(
        "queue q
         publish q h{1..200}&h
         publish q a&a b&b
         serve q 30 a b
         publish q c&c
         serve q 30 c",
    );
}

#[test]
fn a_heavy_key_does_not_delay_a_light_one_after_a_restart() {
    check(
        "queue q
         publish q h{1..200}&h a&a
         restart
         serve q 30 a",
    );
}

#[test]
fn several_heavy_keys_do_not_delay_a_light_one_or_each_other() {
    check(
        "queue q
         publish q g{1..100}&g h{1..100}&h i{1..100}&i a&a
         serve q 30 g1 h1 i1 a",
    );
}

#[test]
fn a_heavy_key_does_not_delay_messages_without_a_key() {
    check(
        "queue q
         publish q h{1..200}&h x
         serve q 30 x",
    );
}

#[test]
fn a_heavy_key_does_not_delay_a_light_one_behind_messages_without_a_key() {
    check(
        "queue q
         publish q x h{1..100}&h y h{101..200}&h z a&a
         serve q 30 x y z a",
    );
}

#[test]
fn a_heavy_key_whose_messages_were_delayed_does_not_delay_a_light_one() {
    check(
        "queue q
         publish q h{1..200}&h~1s a&a~2s
         advance 2s
         publish q b&b
         serve q 30 a b",
    );
}

#[test]
fn delayed_messages_without_a_key_do_not_hide_a_light_key_behind_a_heavy_one() {
    check(
        "queue q
         publish q x~1s h{1..100}&h~1s y~1s h{101..200}&h~1s z~1s a&a~1s
         advance 1s
         serve q 30 x y z a",
    );
}

#[test]
fn a_heavy_key_whose_messages_were_retried_does_not_delay_a_light_one() {
    check(
        "queue q
         publish q h{1..200}&h a&a
         lease q 201 -> ?
         nack after 1s h{1..200}#1
         nack after 2s a#1
         advance 2s
         publish q b&b
         serve q 30 a b",
    );
}

#[test]
fn a_heavy_key_whose_messages_were_redriven_does_not_delay_a_light_one() {
    check(
        "queue d
         queue q dead:d
         publish q h{1..200}&h a&a
         lease q 201 -> ?
         nack dead h{1..200}#1
         nack dead a#1
         redrive d   -> ?
         publish q b&b
         serve q 30 a'' b",
    );
}

#[test]
fn a_heavy_key_that_the_queues_delay_held_back_does_not_delay_a_light_one() {
    check(
        "queue q delay:1s
         publish q h{1..200}&h a&a
         advance 1s
         serve q 30 a",
    );
}

#[test]
fn a_priority_comes_before_fairness() {
    check(
        "queue q
         publish q a&a h{1..20}!5&h
         lease q 20 -> h{1..20}#1",
    );
}

#[test]
fn the_limit_per_key_is_exact_across_consumers() {
    check(
        "queue q per-key:2
         publish q h{1..9}&h
         join q s
         join q t
         leased q h  -> 2
         receive q 9 -> none
         ack h1#1
         leased q h  -> 2
         nack after 60s h2#1
         leased q h  -> 2
         release q s
         leased q h  -> 2",
    );
}

#[test]
fn the_limit_per_key_counts_the_leases_from_before_a_restart() {
    check(
        "queue q per-key:2
         publish q h{1..9}&h
         lease q 9         -> h1#1 h2#1
         restart grace:15s -> 0 released
         join q t
         delivered q       -> none
         ack h1#1
         delivered q       -> t:h3#1",
    );
}

#[test]
fn the_limit_per_key_covers_all_priorities_and_delayed_messages() {
    check(
        "queue q per-key:1
         publish q h1&h h2!5&h h3&h~1s
         advance 1s
         join q s
         delivered q -> s:h2#1",
    );
}

#[test]
fn a_late_extension_does_not_exceed_the_limit_per_key() {
    check(
        "queue q per-key:1 backoff:60s:1000:60s
         publish q h1&h h2&h
         receive q 9 1s -> h1#1
         advance 1s
         receive q 9    -> h2#1
         extend 9s h1#1 -> expired",
    );
}

#[test]
fn a_changed_limit_per_key_applies_at_once() {
    check(
        "queue q per-key:1
         publish q h{1..9}&h
         join q s
         update q per-key:3
         leased q h -> 3
         update q per-key:1
         ack h1#1 h2#1
         leased q h -> 1",
    );
}

#[test]
fn a_key_at_its_limit_holds_up_no_other() {
    check(
        "queue q per-key:1
         publish q h{1..200}&h a{1..3}&a x{1..3} b&b
         join q s
         leased q h -> 1
         leased q a -> 1
         leased q b -> 1
         leased q x -> 3",
    );
}

#[test]
fn a_key_at_its_limit_holds_up_no_other_among_delayed_messages() {
    check(
        "queue q per-key:1
         publish q h{1..200}&h~1s a&a~1s x~1s
         join q s
         advance 1s
         leased q h -> 1
         leased q a -> 1
         leased q x -> 1",
    );
}

#[test]
fn a_heavy_key_that_finds_no_lane_of_its_own_does_not_delay_a_light_one() {
    let first_keys: Vec<_> = (0..bbq_engine::OWN_LANES_MAX).map(|key| format!("k{key}&{key}")).collect();
    check(&format!(
        "restart resident:100 page:512
         queue q
         publish q {}
         publish q h{{1..200}}&h a&a
         serve q 30 a",
        first_keys.join(" ")
    ));
}

/// One message for each of `count` keys. `suffix` can give them a delay.
fn one_for_each_key(prefix: &str, count: usize, suffix: &str) -> String {
    (0..count).map(|key| format!("{prefix}{key}&{prefix}{key}{suffix} ")).collect()
}

/// Three jobs for each of 100 tenants, which is too few to be heavy, and then the job `a` of another.
fn jobs_of_tenants(suffix: &str) -> String {
    let round = |round| (0..100).map(move |tenant| format!("t{round}x{tenant}&t{tenant}{suffix} "));
    let jobs: String = (0..3).flat_map(round).collect();
    format!("{jobs} a&a{suffix}")
}

#[test]
fn reminders_take_no_lanes_from_ready_messages() {
    for delay in ["~2592000s", "~30s"] {
        check(&format!(
            "restart resident:100 page:512
             queue q
             publish q {}
             publish q {}
             serve q 101 a",
            one_for_each_key("r", 400, delay),
            jobs_of_tenants("")
        ));
    }
}

#[test]
fn long_retries_and_snoozes_take_no_lanes_from_messages_that_are_due_soon() {
    for settlement in ["nack after 60s", "snooze 3600s"] {
        check(&format!(
            "restart resident:100 page:512
             queue q
             publish q {}
             lease q 200 -> ?
             {settlement} r{{0..199}}#1
             publish q {}
             advance 1s
             serve q 101 a",
            one_for_each_key("r", 200, ""),
            jobs_of_tenants("~1s")
        ));
    }
}

#[test]
fn tenants_that_schedule_their_jobs_for_the_same_distant_time_take_turns() {
    check(&format!(
        "restart resident:100 page:512
         queue q
         publish q {}
         advance 3600s
         publish q x
         serve q 102 a x",
        jobs_of_tenants("~3600s")
    ));
}

#[test]
fn a_distant_campaign_delays_no_other_message_when_it_falls_due() {
    // The campaign is published between another key's jobs, so it comes in no burst.
    let campaign: String = (0..100).map(|number| format!("h{number}&h~3600s j{number}&j ")).collect();
    check(&format!(
        "restart resident:100 page:512
         queue q
         publish q {}
         publish q {campaign}
         serve q 100 j99
         publish q a&a~3600s
         advance 3600s
         publish q b&b x
         serve q 30 a b x",
        one_for_each_key("r", 200, "~2592000s")
    ));
}

#[test]
fn keys_take_turns_after_a_long_delay_of_the_queue() {
    check(&format!(
        "restart resident:100 page:512
         queue q delay:900s
         publish q {}
         advance 900s
         serve q 101 a",
        jobs_of_tenants("")
    ));
}

#[test]
fn drop_oldest_drops_in_publish_order_whatever_the_lanes() {
    check(
        "queue q max:10 drop-oldest
         publish q h{1..4}&h a&a x h{5..8}&h
         restart
         publish q g{1..3}&g
         ready q    -> h4 a x h{5..8} g{1..3}
         publish q y{1..4}
         ready q    -> h{6..8} g{1..3} y{1..4}
         lease q 20 -> all of h{6..8}#1 g{1..3}#1 y{1..4}#1",
    );
}
