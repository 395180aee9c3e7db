//! Reasons why a message is not delivered.

use std::sync::Arc;

use bbq_engine::Depth;
use bbq_types::{Lease, OrderingKey, Priority, QueueName, Sequence, Timestamp};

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
