//! Producers publish single messages and batches.
//!
//! A third of the batches have deduplication ids and are retried until confirmed. A failure proves that a
//! batch was not stored only if the batch has no such ids, because otherwise another try may succeed.

use super::actor::{Actor, Batch};
use super::link::{Failure, Link};
use super::messages::publishing_event;
use super::queues::model;
use crate::history::{Event, Queue};

const UNCONFIRMED_MAX: usize = 50;
/// Publishes between two checks of the queue's depth.
const PUBLISHES_PER_CHECK: usize = 3;

pub async fn produce(actor: Actor<impl Link>, queue: Queue) {
    loop {
        actor.wait_for_capacity(queue).await;
        for _ in 0..PUBLISHES_PER_CHECK {
            actor.pause(8).await;
            let batch = unconfirmed(&actor, queue).unwrap_or_else(|| new_batch(&actor, queue));
            publish(&actor, queue, batch).await;
        }
    }
}

/// Sometimes returns an unconfirmed batch to retry. Another producer may still be sending it.
fn unconfirmed(actor: &Actor<impl Link>, queue: Queue) -> Option<Batch> {
    let unconfirmed = actor.workload.unconfirmed.lock().unwrap();
    let (_, batch) = unconfirmed.iter().find(|(to, _)| *to == queue)?;
    actor.one_in(3).then(|| batch.clone())
}

fn new_batch(actor: &Actor<impl Link>, queue: Queue) -> Batch {
    let count = if actor.one_in(2) { 1 } else { actor.random_in(2..=actor.workload.pace.batch) };
    let mut batch: Batch = (0..count).map(|_| actor.message(queue)).collect();
    let now = actor.link.now();
    actor.workload.history.record_all(batch.iter().map(|message| publishing_event(queue, message, now)));
    // A dropped message frees its id. Its retry would displace messages that the checker cannot count.
    if actor.one_in(3) && model(queue).drop_oldest_at.is_none() {
        for (id, message) in &mut batch {
            message.deduplication_id = id.0.to_string();
        }
        // Register it before the call, during which the producer may be dropped.
        let mut unconfirmed = actor.workload.unconfirmed.lock().unwrap();
        unconfirmed.insert(0, (queue, batch.clone()));
        unconfirmed.truncate(UNCONFIRMED_MAX);
    }
    batch
}

async fn publish(actor: &Actor<impl Link>, queue: Queue, batch: Batch) {
    let (ids, messages): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
    let is_sent_once = messages[0].deduplication_id.is_empty();
    let results = actor.link.publish(queue, messages).await;
    if results.iter().all(Result::is_ok) {
        actor.workload.unconfirmed.lock().unwrap().retain(|(_, batch)| batch[0].0 != ids[0]);
    }
    let events = ids.into_iter().zip(results).filter_map(|(id, result)| match result {
        Ok(sequence) => Some(Event::Confirmed { queue, id, sequence }),
        Err(Failure::Refused(_)) => is_sent_once.then_some(Event::PublishFailed { id }),
        Err(Failure::Unknown(_)) => None,
    });
    actor.workload.history.record_all(events);
}
