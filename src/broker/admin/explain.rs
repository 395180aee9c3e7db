//! Explains why a message is not delivered. It looks and changes nothing.

use std::sync::Arc;

use bbq_engine::{Depth, Queue};
use bbq_store::Pressure;
use bbq_types::{DeliveryStatus, Lease, OrderingKey, Priority, QueueName, Sequence, Timestamp};

use crate::broker::dispatch::ring::Selector;
use crate::broker::error::BrokerError;
use crate::broker::state::State;
use crate::broker::usage::room_for;

pub(crate) fn explain(
    core: &State,
    name: &QueueName,
    message: Option<Asked>,
) -> Result<Obstacle, BrokerError> {
    let queue = core.named(name)?;
    Ok(match message {
        Some(asked) => of_message(core, queue, asked),
        None => of_queue(core, queue),
    })
}

fn of_message(core: &State, queue: &Queue, asked: Asked) -> Obstacle {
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

fn of_queue(core: &State, queue: &Queue) -> Obstacle {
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
fn of_consumers(core: &State, queue: &Queue) -> Option<Obstacle> {
    let (id, store) = (queue.record().id, &core.replica.store);
    let consumers = core.consumers.of_queue(id).map_or(0, |group| group.dispatch.len() as u64);
    if consumers == 0 {
        return Some(Obstacle::NoConsumer {
            has_dead_letters: core.replica.engine.is_dead_letter_queue(&queue.record().name),
        });
    }
    if matches!(store.pressure(), Pressure::Leases) || !store.may_lease(id) {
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
fn has_taker(core: &State, queue: &Queue) -> bool {
    let dealer = Selector::new(queue, core.replica.engine.record().epoch);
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

/// A message that is asked about, with what the engine does not keep of it.
#[derive(Clone, Copy, Debug)]
pub struct Asked {
    pub sequence: Sequence,
    pub priority: Priority,
    /// Its ordering key, if it has one.
    pub key: Option<OrderingKey>,
}

/// The reason why a message is not delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// Nothing. So many others may be delivered before it.
    Nothing {
        /// How many, at most.
        before: u64,
    },
    /// There is no message.
    Empty,
    /// The queue is paused.
    Paused,
    /// Nobody consumes from the queue.
    NoConsumer {
        /// It is a dead-letter queue.
        has_dead_letters: bool,
    },
    /// All consumers hold as much as they want.
    Busy {
        consumers: u64,
        /// How many messages they hold.
        leased: u64,
    },
    /// One consumer alone gets messages, and holds as much as it wants.
    ActiveBusy {
        /// How many others wait to take its place.
        waiting: u64,
        /// How many messages it holds.
        leased: u64,
    },
    /// No message of the queue is ready.
    NoneReady(Depth),
    /// A consumer has it.
    Leased {
        /// Who, and for how long.
        lease: Lease,
        attempt: u32,
    },
    /// It waits for its time.
    Delayed {
        /// When it is ready.
        until: Timestamp,
        /// How many attempts were made.
        attempts: u32,
    },
    /// Another message comes first, because the queue keeps an order.
    Order {
        first: Sequence,
        /// The reason why `first` is not delivered.
        why: Box<Self>,
    },
    /// It was given up, and waits to be moved.
    Dead {
        /// Why it was given up.
        reason: Arc<str>,
        /// The dead-letter queue, and whether it exists.
        to: Option<(QueueName, bool)>,
    },
    /// The server may know no more messages one by one.
    NoRoom,
    /// The store has to write too much first.
    Behind,
}

impl Obstacle {
    /// The same, as what keeps a message behind `first`.
    pub(crate) fn or_order(self, first: Sequence) -> Self {
        match self {
            order @ Self::Order { .. } => order,
            why => Self::Order { first, why: Box::new(why) },
        }
    }
}
