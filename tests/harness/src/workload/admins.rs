//! Admins create, purge, pause and delete queues, redrive dead letters, and take backups.

use bbq_client::Message;
use bbq_types::{Millis, QueueSettings};

use super::actor::Actor;
use super::link::{CallResult, Link};
use super::messages;
use super::queues::{DEAD, PAUSED, PURGED, REDRIVEN, settings};
use crate::history::{Event, RestoredMessage};

/// Creates the workload's queues. Idempotent.
pub async fn create_queues(actor: &Actor<impl Link>) -> CallResult<()> {
    let retention = Millis(actor.workload.pace.retention_ms);
    // Dead-letter queues first.
    for queue in actor.workload.queues().rev() {
        let settings = QueueSettings {
            deduplication_window: retention,
            outcome_retention: retention,
            ..settings(queue)
        };
        actor.link.create(queue, settings).await?;
    }
    Ok(())
}

/// Lists all messages on the server, to compare a restored backup with the history.
pub async fn find_all(actor: &Actor<impl Link>) -> CallResult<Vec<RestoredMessage>> {
    let mut found = Vec::new();
    for queue in actor.workload.queues() {
        // The backup may be older than the queue.
        if actor.link.depth(queue).await?.is_none() {
            continue;
        }
        for (sequence, message) in actor.link.peek(queue).await? {
            found.push(RestoredMessage {
                queue,
                sequence,
                id: messages::id(&message),
                content: messages::content(&message),
            });
        }
    }
    Ok(found)
}

/// Returns a queue that exists although its deletion was confirmed, if there is one.
pub async fn find_resurrected_queue(actor: &Actor<impl Link>) -> CallResult<Option<String>> {
    let deleted = actor.workload.deleted.lock().unwrap().clone();
    for queue in deleted {
        if actor.link.depth(&queue).await?.is_some() {
            return Ok(Some(queue));
        }
    }
    Ok(None)
}

pub async fn create_and_delete(actor: Actor<impl Link>) {
    let Actor { workload, link } = &actor;
    // Enough messages that their removal continues after a checkpoint.
    let messages = || (0..8 * workload.pace.batch).map(|_| Message::new(vec![0; 200])).collect();
    loop {
        actor.pause(100).await;
        let number = workload.number();
        let queue = format!("scratch-{number}");
        let topic = format!("topic-{number}");
        if link.create(&queue, QueueSettings::default()).await.is_err() {
            continue;
        }
        link.publish(&queue, messages()).await;
        _ = link.receive(&queue, 20, 0, 30_000).await;
        if actor.one_in(2) {
            _ = link.purge(&queue).await;
            link.publish(&queue, messages()).await;
        } else if link.bind(&topic, &queue).await.is_ok() {
            _ = link.publish_to_topic(&topic, Message::new("routed")).await;
            _ = link.delete_topic(&topic).await;
        }
        actor.pause(30).await;
        if link.delete(&queue).await.is_ok() {
            workload.deleted.lock().unwrap().push(queue);
        }
    }
}

pub async fn purge(actor: Actor<impl Link>) {
    loop {
        actor.pause(300).await;
        actor.record(Event::Purging { queue: PURGED });
        if actor.link.purge(PURGED).await.is_ok() {
            actor.record(Event::Purged { queue: PURGED, at: actor.link.now() });
        }
    }
}

pub async fn pause(actor: Actor<impl Link>) {
    loop {
        // It may have been paused before a restart.
        if resume(&actor).await.is_ok() {
            actor.pause(200).await;
            if actor.link.set_paused(PAUSED, true).await.is_ok() {
                actor.record(Event::Paused { queue: PAUSED, at: actor.link.now() });
            }
        }
        // Longer than the clock slack, or the checker could not detect a delivery during the pause.
        actor.sleep(1200).await;
    }
}

pub async fn resume(actor: &Actor<impl Link>) -> CallResult<()> {
    actor.record(Event::Resuming { queue: PAUSED, at: actor.link.now() });
    actor.link.set_paused(PAUSED, false).await
}

pub async fn redrive(actor: Actor<impl Link>) {
    loop {
        actor.pause(150).await;
        _ = actor.link.redrive(DEAD, REDRIVEN, actor.random_in(1..=actor.workload.pace.batch)).await;
    }
}

pub async fn back_up(actor: Actor<impl Link>) {
    loop {
        actor.pause(400).await;
        let backup_id = actor.workload.number();
        actor.record(Event::BackingUp { backup_id });
        if let Ok(bytes) = actor.link.backup().await {
            actor.record(Event::BackedUp { backup_id });
            *actor.workload.backup.lock().unwrap() = Some((backup_id, bytes));
        }
    }
}
