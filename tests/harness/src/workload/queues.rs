//! The workload's queues: their names, their models for the checker, and the matching settings.

use std::collections::BTreeSet;

use bbq_types::{DeliveryMode, Ordering, Overflow, QueueName, QueueSettings, RetryBackoff};
use rand::RngExt as _;
use rand::rngs::SmallRng;

use crate::history::{Durability, Mode, Order, Queue, QueueModel};

/// The queues that the history tracks. A queue comes after those that feed it, so that draining in this order
/// finds every message.
pub const QUEUES: [(Queue, QueueModel); 27] = [
    (ORDERS, QueueModel::DEFAULT),
    ("left", QueueModel::DEFAULT),
    ("right", QueueModel::DEFAULT),
    ("buffered", QueueModel { durability: Durability::Buffered, ..QueueModel::DEFAULT }),
    ("at-most-once", QueueModel { mode: Mode::AtMostOnce, ..QueueModel::DEFAULT }),
    (
        "at-most-once-buffered",
        QueueModel { mode: Mode::AtMostOnce, durability: Durability::Buffered, ..QueueModel::DEFAULT },
    ),
    ("fifo", QueueModel { order: Order::Fifo, ..QueueModel::DEFAULT }),
    ("keyed", QueueModel { order: Order::ByKey, ..QueueModel::DEFAULT }),
    (EXPIRING, QueueModel::DEFAULT),
    (QUEUE_TTL, QueueModel::DEFAULT),
    ("ttl-dead", QueueModel { dead_letters_of: Some(QUEUE_TTL), ..QueueModel::DEFAULT }),
    (RETRIED, QueueModel { max_attempts: Some(2), ..QueueModel::DEFAULT }),
    (DEAD, QueueModel { dead_letters_of: Some(RETRIED), ..QueueModel::DEFAULT }),
    (REDRIVEN, QueueModel { redriven_from: Some(DEAD), ..QueueModel::DEFAULT }),
    ("fifo-retried", QueueModel { order: Order::Fifo, max_attempts: Some(2), ..QueueModel::DEFAULT }),
    ("fifo-dead", QueueModel { dead_letters_of: Some("fifo-retried"), ..QueueModel::DEFAULT }),
    (KEYED_EXPIRING, QueueModel { order: Order::ByKey, ..QueueModel::DEFAULT }),
    (KEYED_RETRIED, QueueModel { order: Order::ByKey, max_attempts: Some(2), ..QueueModel::DEFAULT }),
    ("keyed-dead", QueueModel { dead_letters_of: Some(KEYED_RETRIED), ..QueueModel::DEFAULT }),
    (DELAYED, QueueModel::DEFAULT),
    ("capped", QueueModel { drop_oldest_at: Some(30), ..QueueModel::DEFAULT }),
    ("bounded", QueueModel { reject_at: Some(40), ..QueueModel::DEFAULT }),
    ("single", QueueModel { single_active_consumer: true, ..QueueModel::DEFAULT }),
    ("backoff", QueueModel { backoff: Some(200), ..QueueModel::DEFAULT }),
    (PRIORITIZED, QueueModel::DEFAULT),
    (PAUSED, QueueModel::DEFAULT),
    (PURGED, QueueModel::DEFAULT),
];

/// Groups of queues that are enabled together.
const GROUPS: [&[Queue]; 19] = [
    &[ORDERS, "left", "right"],
    &["buffered"],
    &["at-most-once"],
    &["at-most-once-buffered"],
    &["fifo"],
    &["keyed"],
    &[EXPIRING],
    &[QUEUE_TTL, "ttl-dead"],
    &[RETRIED, DEAD, REDRIVEN],
    &["fifo-retried", "fifo-dead"],
    &[KEYED_EXPIRING],
    &[KEYED_RETRIED, "keyed-dead"],
    &[DELAYED],
    &["capped", "bounded"],
    &["single"],
    &["backoff"],
    &[PRIORITIZED],
    &[PAUSED],
    &[PURGED],
];

/// The queue in which transactions ack.
pub const ORDERS: Queue = "orders";
/// The targets of every topic publish and every transaction.
pub const TARGETS: [Queue; 2] = ["left", "right"];
/// Messages have a time to live, and are deleted when they expire.
pub const EXPIRING: Queue = "expiring";
/// Messages have a time to live, and are dead-lettered when they expire.
pub const QUEUE_TTL: Queue = "ttl";
/// Ordered by key; messages have a time to live.
pub const KEYED_EXPIRING: Queue = "keyed-expiring";
/// Ordered by key; messages are dead-lettered when they expire or run out of attempts.
pub const KEYED_RETRIED: Queue = "keyed-retried";
/// The queue-level time to live of [`QUEUE_TTL`].
pub const QUEUE_TTL_MS: u64 = 1500;
/// Messages get two attempts and then move to [`DEAD`]. Some are redriven from there to [`REDRIVEN`].
pub const RETRIED: Queue = "retried";
pub const DEAD: Queue = "dead";
pub const REDRIVEN: Queue = "redriven";
/// Its messages have delays.
pub const DELAYED: Queue = "delayed";
/// Its messages have priorities.
pub const PRIORITIZED: Queue = "prioritized";
/// Paused at random times.
pub const PAUSED: Queue = "paused";
/// Purged at random times.
pub const PURGED: Queue = "purged";

pub const TOPIC: &str = "news";

pub fn name(queue: &str) -> QueueName {
    queue.parse().expect("a valid queue name")
}

pub fn model(queue: Queue) -> QueueModel {
    QUEUES.iter().find(|(known, _)| *known == queue).map_or_default(|(_, model)| *model)
}

/// Whether producers publish to `queue` directly.
pub fn has_producer(queue: Queue) -> bool {
    let model = model(queue);
    model.dead_letters_of.or(model.redriven_from).is_none()
}

/// The dead-letter queue of `queue`, if it has one.
pub fn dead_letter_queue(queue: Queue) -> Option<Queue> {
    QUEUES.iter().find(|(_, model)| model.dead_letters_of == Some(queue)).map(|(dead, _)| *dead)
}

/// Picks about a third of the groups. With fewer queues, more happens to each in a short run.
pub fn draw(rng: &mut SmallRng) -> BTreeSet<Queue> {
    let first = rng.random_range(0..GROUPS.len());
    let groups = GROUPS.iter().enumerate().filter(|(at, _)| *at == first || rng.random_ratio(1, 3));
    groups.flat_map(|(_, queues)| queues.iter().copied()).collect()
}

/// The settings of one of [`QUEUES`].
pub fn settings(queue: Queue) -> QueueSettings {
    let model = model(queue);
    let backoff = |initial, max| RetryBackoff {
        initial: bbq_types::Millis(initial),
        multiplier_thousandths: 2000,
        max: bbq_types::Millis(max),
    };
    let (messages, overflow) = match (model.drop_oldest_at, model.reject_at) {
        (Some(max), _) => (u64::try_from(max).expect("the limit fits in u64"), Overflow::DropOldest),
        (None, Some(max)) => (max, Overflow::Reject),
        (None, None) => (0, Overflow::Reject),
    };
    QueueSettings {
        ordering: match model.order {
            Order::Any => Ordering::Unordered,
            Order::Fifo => Ordering::Fifo,
            Order::ByKey => Ordering::ByKey,
        },
        delivery: match model.mode {
            Mode::AtLeastOnce => DeliveryMode::AtLeastOnce,
            Mode::AtMostOnce => DeliveryMode::AtMostOnce,
        },
        durability: match model.durability {
            Durability::Synced => bbq_types::Durability::Synced,
            Durability::Buffered => bbq_types::Durability::Buffered,
        },
        max_attempts: model.max_attempts.unwrap_or_default(),
        dead_letter_queue: dead_letter_queue(queue).map(name),
        dead_letter_expired: dead_letter_queue(queue).is_some(),
        time_to_live: bbq_types::Millis(if queue == QUEUE_TTL { QUEUE_TTL_MS } else { 0 }),
        retry_backoff: match model.backoff {
            Some(initial) => Some(backoff(initial, 1000)),
            None => (queue == RETRIED).then(|| backoff(20, 200)),
        },
        max_messages: messages,
        max_bytes: model.reject_at.map_or(0, |_| 200_000),
        overflow,
        single_active_consumer: model.single_active_consumer,
        ..QueueSettings::default()
    }
}
