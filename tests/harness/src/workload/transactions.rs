//! Actors for the calls that change several queues atomically: topic publishes and transactions.

use bbq_client::Message;

use super::actor::Actor;
use super::consumers::{PAST_LEASE_MS, receive_once};
use super::link::{Failure, Link};
use super::messages::publishing_event;
use super::queues::{ORDERS, TARGETS, TOPIC};
use crate::history::{Event, Id, Lease, Outcome, Publish, Verdict};

pub async fn publish_to_topic(actor: Actor<impl Link>) {
    for queue in TARGETS {
        while actor.link.bind(TOPIC, queue).await.is_err() {
            actor.pause(15).await;
        }
    }
    loop {
        actor.pause(15).await;
        if actor.one_in(4) {
            actor.wait_for_capacity(TARGETS[0]).await;
        }
        let (id, message) = fan_out_message(&actor, &[]);
        match actor.link.publish_to_topic(TOPIC, message).await {
            Ok(routed) => {
                // The checker notices if only one queue got it.
                for (name, sequence) in routed {
                    let queue =
                        TARGETS.into_iter().find(|queue| *queue == name).expect("no other queue is bound");
                    actor.record(Event::Confirmed { queue, id, sequence });
                }
            }
            Err(Failure::Refused(_)) => actor.record(Event::PublishFailed { id }),
            Err(Failure::Unknown(_)) => {}
        }
    }
}

pub async fn transact(actor: Actor<impl Link>) {
    loop {
        actor.pause(15).await;
        let held =
            receive_once(&actor, ORDERS, actor.random_in(1..=3), 50, actor.random_in(1000..=1500)).await;
        let (leases, receipts): (Vec<_>, Vec<_>) = held.unwrap_or_default().into_iter().unzip();
        if leases.is_empty() {
            continue;
        }
        if actor.one_in(20) {
            actor.sleep(PAST_LEASE_MS).await;
        }
        let (id, message) = fan_out_message(&actor, &leases);
        let (outcome, mut events) = match actor.link.transact((ORDERS, &receipts), (&TARGETS, message)).await
        {
            Ok(sequences) => {
                let confirmed = |(queue, sequence)| Event::Confirmed { queue, id, sequence };
                (Outcome::Ok, TARGETS.into_iter().zip(sequences).map(confirmed).collect())
            }
            Err(Failure::Refused(_)) => (Outcome::Fail, vec![Event::PublishFailed { id }]),
            Err(Failure::Unknown(_)) => continue,
        };
        let verdict = Verdict::Ack;
        let at = actor.link.now();
        events.extend(leases.into_iter().map(|lease| Event::Settled { lease, verdict, outcome, at }));
        actor.workload.history.record_all(events);
    }
}

/// Generates a message for both target queues, and records it as one atomic operation with `acks`.
fn fan_out_message(actor: &Actor<impl Link>, acks: &[Lease]) -> (Id, Message) {
    let message = actor.message(TARGETS[0]);
    let publishes = TARGETS.map(|queue| Publish { queue, id: message.0 }).to_vec();
    let mut events = vec![Event::Atomic { publishes, acks: acks.to_vec() }];
    events.extend(TARGETS.map(|queue| publishing_event(queue, &message, actor.link.now())));
    events.extend(acks.iter().map(|&lease| Event::Settling { lease, verdict: Verdict::Ack }));
    actor.workload.history.record_all(events);
    message
}
