//! The checker's model of a queue: the guarantees that follow from its settings.
//!
//! The workload derives each queue's real settings from its model, so the two can't disagree.

use std::collections::BTreeMap;

use super::Queue;

/// The guarantees of one queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueModel {
    pub mode: Mode,
    pub durability: Durability,
    pub order: Order,
    /// A message is dead-lettered after this many counted attempts.
    pub max_attempts: Option<u32>,
    /// The queue whose dead letters this one receives.
    pub dead_letters_of: Option<Queue>,
    /// The dead-letter queue from which messages are redriven into this one.
    pub redriven_from: Option<Queue>,
    /// At this depth, a publish drops the oldest ready message.
    pub drop_oldest_at: Option<usize>,
    /// At this depth, a publish is rejected.
    pub reject_at: Option<u64>,
    /// Whether only one consumer is active at a time.
    pub single_active_consumer: bool,
    /// The minimum delay after a nack, in milliseconds.
    pub backoff: Option<u64>,
}

impl QueueModel {
    /// At-least-once, synced and unordered, with unlimited attempts and no backoff.
    pub const DEFAULT: Self = Self {
        mode: Mode::AtLeastOnce,
        durability: Durability::Synced,
        order: Order::Any,
        max_attempts: None,
        dead_letters_of: None,
        redriven_from: None,
        drop_oldest_at: None,
        reject_at: None,
        single_active_consumer: false,
        backoff: None,
    };
}

/// The queues that messages passed through to reach `queue`, nearest first. They were published to the last.
pub fn sources(models: &BTreeMap<Queue, QueueModel>, queue: Queue) -> Vec<Queue> {
    let before = |queue: &Queue| models[queue].dead_letters_of.or(models[queue].redriven_from);
    std::iter::successors(before(&queue), before).collect()
}

/// Which message a queue delivers next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    #[default]
    Any,
    /// In publish order. Only the consumer that holds the head gets further messages.
    Fifo,
    /// FIFO within each ordering key.
    ByKey,
}

/// When a publish is confirmed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    #[default]
    Synced,
    /// Before its fsync, so a power cut may lose it.
    Buffered,
}

/// How often a queue may deliver a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Until it is acked.
    #[default]
    AtLeastOnce,
    /// Once, or never if the message is lost with its consumer.
    AtMostOnce,
}

/// Whether another queue receives messages from `queue`, as dead letters or by a redrive.
pub fn has_downstream_queue(models: &BTreeMap<Queue, QueueModel>, queue: Queue) -> bool {
    models.values().any(|model| model.dead_letters_of.or(model.redriven_from) == Some(queue))
}
