//! The workload of all long tests: simulation, kills, power cuts, cluster faults and churn.
//!
//! Producers, consumers and admins use every kind of queue and record their operations for the checker in
//! `history`. They reach the server through a [`Link`]. Actors run until they are dropped; a call that is in
//! flight then stays indeterminate in the history.

mod actor;
mod admins;
mod consumers;
pub mod link;
mod messages;
mod outcomes;
mod pace;
mod producers;
pub mod queues;
mod remote;
mod tally;
mod transactions;

pub use actor::{Actor, Workload};
pub use admins::{create_queues, find_all, find_resurrected_queue};
pub use consumers::drain;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use link::Link;
pub use outcomes::{Outcomes, read_outcomes};
pub use pace::{Pace, Wave};
use queues::{DEAD, ORDERS, PAUSED, PURGED, has_producer};
pub use remote::{Remote, depth};
pub use tally::Tally;

/// An actor's endless loop.
pub type Task = BoxFuture<'static, ()>;

/// Producers and consumers. Several sets may run at once.
pub fn clients(actor: &Actor<impl Link>) -> Vec<Task> {
    let mut tasks = Vec::new();
    for queue in actor.workload.queues() {
        if has_producer(queue) {
            tasks.push(producers::produce(actor.clone(), queue).boxed());
        }
        tasks.push(consumers::subscribe(actor.clone(), queue).boxed());
        if queue == ORDERS {
            tasks.push(transactions::publish_to_topic(actor.clone()).boxed());
            tasks.extend((0..3).map(|_| transactions::transact(actor.clone()).boxed()));
        } else {
            tasks.push(consumers::receive(actor.clone(), queue).boxed());
        }
    }
    tasks
}

/// Only one set may run at a time: the checker assumes that pauses and purges are sequential.
pub fn admins(actor: &Actor<impl Link>) -> Vec<Task> {
    let of_queues = actor.workload.queues().filter_map(|queue| match queue {
        DEAD => Some(admins::redrive(actor.clone()).boxed()),
        PAUSED => Some(admins::pause(actor.clone()).boxed()),
        PURGED => Some(admins::purge(actor.clone()).boxed()),
        _ => None,
    });
    of_queues.chain([admins::create_and_delete(actor.clone()).boxed()]).collect()
}

/// Takes backups in a loop. A server allows only one at a time.
pub fn backups(actor: &Actor<impl Link>) -> Task {
    admins::back_up(actor.clone()).boxed()
}
