//! Explains why a message is not delivered. It looks and changes nothing.

use std::sync::Arc;

use bbq_engine::Queue;
use bbq_store::Pressure;
use bbq_types::{DeliveryStatus, Priority, QueueName, Sequence};

use crate::leader::calls::error::BrokerError;
use crate::leader::calls::obstacle::{Asked, Obstacle};
use crate::leader::core::Core;
use crate::leader::core::allowance::room_for;
use crate::leader::dispatch::Dealer;

pub(crate) fn explain(
    core: &Core,
    name: &QueueName,
    message: Option<Asked>,
) -> Result<Obstacle, BrokerError> {
    let queue = core.named(name)?;
    Ok(match message {
        Some(asked) => of_message(core, queue, asked),
        None => of_queue(core, queue),
    })
}

fn of_message(core: &Core, queue: &Queue, asked: Asked) -> Obstacle {
    let Asked { sequence, priority, key } = asked;
    let delivery_state = queue.delivery_state(sequence);
    match delivery_state.map(|delivery_state| (&delivery_state.status, delivery_state.counted_attempts())) {
        Some((DeliveryStatus::Leased(lease), attempt)) => {
            return Obstacle::Leased { lease: lease.clone(), attempt };
        }
        Some((DeliveryStatus::Delayed { until }, attempts)) => {
            return Obstacle::Delayed { until: *until, attempts };
        }
        Some((DeliveryStatus::Dead { reason }, _)) => {
            let named = queue.settings().dead_letter_queue.clone();
            let to = named.map(|name| (name.clone(), core.replica.engine.queue_by_name(&name).is_some()));
            return Obstacle::Dead { reason: Arc::clone(reason), to };
        }
        Some((DeliveryStatus::Ready | DeliveryStatus::Blocked | DeliveryStatus::Deleted, _)) | None => {}
    }
    if queue.settings().paused {
        return Obstacle::Paused;
    }
    if let Some(first) = queue.blocked_by(sequence, key) {
        let why = Box::new(of_message(core, queue, Asked { sequence: first, ..asked }));
        return Obstacle::Order { first, why };
    }
    let before = if delivery_state.is_some() { 0 } else { before(queue, priority, sequence) };
    of_consumers(core, queue).unwrap_or(Obstacle::Nothing { before })
}

fn of_queue(core: &Core, queue: &Queue) -> Obstacle {
    let depth = queue.depth();
    if depth.messages() == 0 {
        return Obstacle::Empty;
    }
    if queue.settings().paused {
        return Obstacle::Paused;
    }
    if depth.ready == 0 {
        // They need a person, and the others don't.
        if let Some(sequence) = queue.dead().next() {
            return of_message(core, queue, Asked { sequence, priority: Priority::default(), key: None });
        }
        return Obstacle::NoneReady(depth);
    }
    let last = Sequence(u64::MAX);
    let is_stuck = queue.is_fifo() && queue.fifo_head().is_none() || !has_taker(core, queue);
    if let Some(first) = queue.blocked_by(last, None).filter(|_| is_stuck) {
        return of_message(core, queue, Asked { sequence: last, priority: Priority::default(), key: None })
            .or_order(first);
    }
    of_consumers(core, queue).unwrap_or(Obstacle::Nothing { before: 0 })
}

/// The reason why the next ready message is not delivered, if there is one.
fn of_consumers(core: &Core, queue: &Queue) -> Option<Obstacle> {
    let (id, store) = (queue.record().id, &core.replica.store);
    let consumers = core.consumers.of_queue(id).map_or(0, |group| group.dispatch.len() as u64);
    if consumers == 0 {
        return Some(Obstacle::NoConsumer {
            has_dead_letters: core.replica.engine.is_dead_letter_queue(&queue.record().name),
        });
    }
    if matches!(store.pressure(), Pressure::Grants) || !store.may_grant(id) {
        return Some(Obstacle::Behind);
    }
    if !queue.at_most_once() && room_for(core, id).known == 0 {
        return Some(Obstacle::NoRoom);
    }
    if has_taker(core, queue) {
        return None;
    }
    let leased = queue.depth().leased;
    Some(if queue.settings().single_active_consumer {
        Obstacle::ActiveBusy { waiting: consumers - 1, leased }
    } else {
        Obstacle::Busy { consumers, leased }
    })
}

/// Whether a consumer would take the next message.
fn has_taker(core: &Core, queue: &Queue) -> bool {
    let dealer = Dealer::new(queue, core.replica.engine.record().epoch);
    core.consumers.of_queue(queue.record().id).is_some_and(|group| dealer.hungry(&group.dispatch))
}

/// How many messages go before one that nobody ever got, at most.
fn before(queue: &Queue, priority: Priority, sequence: Sequence) -> u64 {
    let sub_queues = queue.record().sub_queues.non_empty();
    let urgent: u64 =
        sub_queues.filter(|(other, _)| *other > priority).map(|(_, sub_queue)| sub_queue.messages).sum();
    let own = queue.sub_queue(priority);
    urgent + own.messages.min(sequence.0.saturating_sub(own.cursor.0))
}
