//! Producers publish single messages and batches. They repeat some publishes that had no answer.

use super::actor::{Actor, Batch};
use super::link::{Failure, Link};
use super::messages::sending;
use crate::history::{Event, Queue};

const UNANSWERED_MAX: usize = 50;
/// Between two looks at the queue's depth.
const PUBLISHES: usize = 3;

pub async fn produce(actor: Actor<impl Link>, queue: Queue) {
    loop {
        actor.until_room(queue).await;
        for _ in 0..PUBLISHES {
            actor.pause(8).await;
            let batch = unanswered(&actor, queue).unwrap_or_else(|| new_batch(&actor, queue));
            publish(&actor, queue, batch).await;
        }
    }
}

/// Another producer may still be sending it.
fn unanswered(actor: &Actor<impl Link>, queue: Queue) -> Option<Batch> {
    let unanswered = actor.workload.unanswered.lock().unwrap();
    let (_, batch) = unanswered.iter().find(|(to, _)| *to == queue)?;
    actor.one_in(3).then(|| batch.clone())
}

fn new_batch(actor: &Actor<impl Link>, queue: Queue) -> Batch {
    let count = if actor.one_in(2) { 1 } else { actor.between(2..=actor.workload.pace.batch) };
    let mut batch: Batch = (0..count).map(|_| actor.message(queue)).collect();
    let now = actor.link.now();
    actor.workload.witness.record_all(batch.iter().map(|message| sending(queue, message, now)));
    if actor.one_in(3) {
        for (id, message) in &mut batch {
            message.deduplication_id = id.0.to_string();
        }
        // Before the call: the producer may be dropped in it.
        let mut unanswered = actor.workload.unanswered.lock().unwrap();
        unanswered.insert(0, (queue, batch.clone()));
        unanswered.truncate(UNANSWERED_MAX);
    }
    batch
}

async fn publish(actor: &Actor<impl Link>, queue: Queue, batch: Batch) {
    let (ids, messages): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
    let is_sent_once = messages[0].deduplication_id.is_empty();
    let answers = actor.link.publish(queue, messages).await;
    if answers.iter().all(Result::is_ok) {
        actor.workload.unanswered.lock().unwrap().retain(|(_, batch)| batch[0].0 != ids[0]);
    }
    let events = ids.into_iter().zip(answers).filter_map(|(id, answer)| match answer {
        Ok(sequence) => Some(Event::Confirmed { queue, id, sequence }),
        Err(Failure::Refused(_)) => is_sent_once.then_some(Event::Unsent { id }),
        Err(Failure::Unknown(_)) => None,
    });
    actor.workload.witness.record_all(events);
}
