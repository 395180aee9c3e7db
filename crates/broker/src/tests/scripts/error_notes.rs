//! The earlier errors of a message, and the reason of a snooze.

use crate::tests::interpreter::check;

#[test]
fn a_message_keeps_its_first_error_and_the_latest_ones() {
    check(
        "queue q
         publish q a
         receive q -> a#1
         fail cause a#1
         errors a -> none
         receive q -> a#2
         fail two a#2
         receive q -> a#3
         fail three a#3
         receive q -> a#4
         fail four a#4
         receive q -> a#5
         fail four a#5
         receive q -> a#6
         fail five a#6
         receive q -> a#7
         fail last a#7
         restart
         errors a -> cause three four five
         failure a -> s: last",
    );
}

#[test]
fn a_snooze_with_a_reason_shows_until_the_next_delivery_and_is_no_failure() {
    check(
        "queue q attempts:1
         publish q a b
         receive q 2 -> a#1 b#1
         put back unknown-kind a#1
         snooze 5s b#1
         restart
         unhandled a -> unknown-kind
         unhandled b -> none
         failure a -> none
         advance 5s
         receive q 2 -> all of a#2 b#2
         unhandled a -> none",
    );
}
