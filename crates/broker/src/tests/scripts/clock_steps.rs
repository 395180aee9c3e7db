//! Dates and schedules when the wall clock is stepped. A step counts once it has lasted for 10 s.
//!
//! A script starts at a multiple of 20 s on the wall clock.

use crate::tests::interpreter::check;

#[test]
fn a_date_comes_sooner_after_a_step_forward_and_a_delay_does_not() {
    check(
        "queue q
         queue r
         publish q a~~600s b~600s c!3~~3700s d&k~~4000s
         publish r e{1..9}~~1800s f~1800s
         clock +3600s
         advance 9s
         ready q      -> none
         advance 1s
         ready q      -> a
         ready r      -> e{1..9}
         advance 89s
         ready q      -> a
         advance 1s
         ready q      -> a c
         advance 300s
         ready q      -> a c d
         advance 200s
         ready q      -> a b c d",
    );
}

#[test]
fn a_date_comes_later_after_a_step_back() {
    check(
        "queue q
         publish q a~~600s b~600s
         clock -7200s
         advance 10s
         advance 590s
         ready q       -> b
         advance 7199s
         ready q       -> b
         advance 1s
         ready q       -> a b",
    );
}

#[test]
fn a_step_that_is_undone_moves_no_date() {
    check(
        "queue q
         publish q a~~600s
         clock +3600s
         advance 5s
         clock -3600s
         advance 594s
         ready q -> none
         advance 1s
         ready q -> a",
    );
}

#[test]
fn dates_follow_a_step_that_a_restart_has_interrupted() {
    check(
        "queue q
         publish q a~~600s b~~9000s
         clock +3600s
         restart       -> 0 released
         advance 10s
         ready q       -> a
         restart       -> 0 released
         advance 5390s
         ready q       -> a b",
    );
}

#[test]
fn a_step_changes_neither_a_snooze_nor_the_delay_of_the_queue() {
    check(
        "queue q
         queue r delay:300s
         publish q a~~1s
         publish r b~~600s
         advance 1s
         lease q        -> a#1
         snooze 600s a#1
         clock +3600s
         advance 10s
         advance 288s
         ready q        -> none
         ready r        -> none
         advance 1s
         ready r        -> b",
    );
}

#[test]
fn a_cron_schedule_says_that_it_waits_and_repeats_no_time() {
    check(
        "queue q
         schedule s q */20 * * * * *
         advance 20s
         clock -7200s
         advance 10s
         problem s     -> waiting
         advance 3600s
         restart       -> 0 released
         problem s     -> waiting
         advance 3600s
         problem s     -> none
         times q       -> 20s
         advance 10s
         times q       -> 20s 40s",
    );
}

#[test]
fn a_schedule_that_has_fired_every_time_waits_after_a_long_step_too() {
    check(
        "queue q
         schedule s q 0 */6 * * *
         advance 12800s
         advance 21600s
         times q        -> 12800s 34400s
         clock -28800s
         advance 10s
         problem s      -> waiting
         advance 7190s
         advance 21600s
         problem s      -> none
         advance 21600s
         times q        -> 12800s 34400s 56000s",
    );
}

#[test]
fn an_interval_goes_on_at_times_that_it_has_not_had() {
    check(
        "queue q
         schedule s q @every 20s
         advance 20s
         advance 20s
         advance 20s
         advance 20s
         clock -70s
         advance 10s
         problem s   -> none
         advance 21s
         restart     -> 0 released
         advance 20s
         advance 20s
         advance 20s
         advance 20s
         times q     -> 20s 40s 60s 80s 40005ms 60005ms 80005ms 100s 120s",
    );
}

#[test]
fn an_interval_goes_on_at_once_after_a_step_of_two_hours() {
    check(
        "queue q
         schedule s q @every 20s
         advance 20s
         clock -7200s
         advance 10s
         advance 11s
         advance 20s
         times q -> 20s -7159998ms -7139998ms",
    );
}
