//! A broker with tiny limits, which must still let consumers finish their work.

use crate::tests::interpreter::check;

#[test]
fn the_limit_on_leases_frees_a_slot_with_every_ack() {
    check(
        "restart leases:6
         queue q
         publish q a{1..20}
         join q s
         depth q     -> 14 ready 6 leased
         delivered q -> s:a{1..6}#1
         ack a1#1 a2#1
         depth q     -> 12 ready 6 leased
         restart
         join q s
         depth q     -> 12 ready 6 leased",
    );
}

#[test]
fn paged_messages_fill_every_free_slot() {
    check(
        "restart resident:0 page:3
         queue q
         publish q a{1..40}~60s
         restart
         advance 60s
         join q s 30 messages
         depth q -> 10 ready 30 leased",
    );
}
