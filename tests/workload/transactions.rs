//! Calls that change several queues, all or none: a publish to a topic, and a transaction.

use bbq_client::Message;

use super::actor::Actor;
use super::consumers::{TOO_LATE_MS, take};
use super::link::{Failure, Link};
use super::messages::sending;
use super::queues::{BOTH, ORDERS, TOPIC};
use crate::history::{Event, Id, Lease, Outcome, Publish, Verdict};

pub async fn publish_to_topic(actor: Actor<impl Link>) {
    for queue in BOTH {
        while actor.link.bind(TOPIC, queue).await.is_err() {
            actor.pause(15).await;
        }
    }
    loop {
        actor.pause(15).await;
        if actor.one_in(4) {
            actor.until_room(BOTH[0]).await;
        }
        let (id, message) = for_both(&actor, &[]);
        match actor.link.publish_to_topic(TOPIC, message).await {
            Ok(routed) => {
                // The checker notices if only one queue got it.
                for (name, sequence) in routed {
                    let queue = BOTH.into_iter().find(|queue| *queue == name).expect("no other is bound");
                    actor.record(Event::Confirmed { queue, id, sequence });
                }
            }
            Err(Failure::Refused(_)) => actor.record(Event::Unsent { id }),
            Err(Failure::Unknown(_)) => {}
        }
    }
}

pub async fn transact(actor: Actor<impl Link>) {
    loop {
        actor.pause(15).await;
        let held = take(&actor, ORDERS, actor.between(1..=3), 50, actor.between(1000..=1500)).await;
        let (leases, receipts): (Vec<_>, Vec<_>) = held.unwrap_or_default().into_iter().unzip();
        if leases.is_empty() {
            continue;
        }
        if actor.one_in(20) {
            actor.sleep(TOO_LATE_MS).await;
        }
        let (id, message) = for_both(&actor, &leases);
        let name = actor.one_in(2).then(|| id.0.to_string());
        let (outcome, mut events) =
            match actor.link.transact(name, (ORDERS, &receipts), (&BOTH, message)).await {
                Ok(sequences) => {
                    let confirmed = |(queue, sequence)| Event::Confirmed { queue, id, sequence };
                    (Outcome::Done, BOTH.into_iter().zip(sequences).map(confirmed).collect())
                }
                Err(Failure::Refused(_)) => (Outcome::Refused, vec![Event::Unsent { id }]),
                Err(Failure::Unknown(_)) => continue,
            };
        let (verdict, at) = (Verdict::Ack, actor.link.now());
        events.extend(leases.into_iter().map(|lease| Event::Settled { lease, verdict, outcome, at }));
        actor.workload.witness.record_all(events);
    }
}

/// A new message for both queues, recorded together with the acks.
fn for_both(actor: &Actor<impl Link>, acks: &[Lease]) -> (Id, Message) {
    let message = actor.message(BOTH[0]);
    let publishes = BOTH.map(|queue| Publish { queue, id: message.0 }).to_vec();
    let mut events = vec![Event::Together { publishes, acks: acks.to_vec() }];
    events.extend(BOTH.map(|queue| sending(queue, &message, actor.link.now())));
    events.extend(acks.iter().map(|&lease| Event::Settling { lease, verdict: Verdict::Ack }));
    actor.workload.witness.record_all(events);
    message
}
