//! Generates random messages, and extracts what the history needs from delivered ones.
//!
//! The first eight bytes of a body are the message's id, big-endian.

use std::time::Duration;

use bbq_client::Message;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::queues::{
    DELAYED, EXPIRING, KEYED_EXPIRING, KEYED_RETRIED, PRIORITIZED, QUEUE_TTL, QUEUE_TTL_MS, model,
};
use crate::history::{self, DeadLetterInfo, Event, Id, MessageOptions, Order, Queue};

/// Few ordering keys, so that most messages wait for another.
const KEYS: u64 = 4;
/// Longer than any run.
const LONG_TTL_MS: u64 = 24 * 3_600_000;
const DEAD_LETTER: &str = "bbq-dead-letter-";

pub fn new(rng: &mut SmallRng, queue: Queue, id: Id) -> Message {
    let mut message = Message::new(body(rng, id));
    message.id = message_id(id).unwrap_or_default();
    // At most one attribute: map order is random, so with several a seed would not reproduce the run.
    if rng.random_ratio(1, 5) {
        message = message.attribute("color", rng.random_range(0..9).to_string());
    }
    if model(queue).order == Order::ByKey && rng.random_ratio(4, 5) {
        message.ordering_key = rng.random_range(0..KEYS).to_string();
    }
    if queue == PRIORITIZED {
        message.priority = rng.random_range(0..=9);
    }
    if queue == DELAYED && rng.random() {
        message.delay = Some(Duration::from_millis(rng.random_range(1..2500)));
    }
    if [EXPIRING, KEYED_EXPIRING, KEYED_RETRIED].contains(&queue) || queue == QUEUE_TTL && rng.random() {
        let ttl = if rng.random_ratio(1, 5) { LONG_TTL_MS } else { rng.random_range(20..2000) };
        message.time_to_live = Some(Duration::from_millis(ttl));
    }
    message
}

/// The `Message.id` of every third message. None is used twice, so they don't change what is delivered.
pub fn message_id(id: Id) -> Option<String> {
    id.0.is_multiple_of(3).then(|| id.0.to_string())
}

fn body(rng: &mut SmallRng, id: Id) -> Vec<u8> {
    let length = match rng.random_range(0..300) {
        // Stored in several parts. Some are larger than a journal segment.
        0 => rng.random_range(33_000..100_000),
        1..10 => rng.random_range(500..10_000),
        _ => rng.random_range(0..200),
    };
    let mut body = vec![0; 8 + length];
    // Only incompressible bodies fill blob files.
    if id.0.is_multiple_of(2) {
        rng.fill(&mut body[..]);
    }
    body[..8].copy_from_slice(&id.0.to_be_bytes());
    body
}

pub fn publishing_event(queue: Queue, (id, message): &(Id, Message), now: u64) -> Event {
    let after = |time: Duration| now + u64::try_from(time.as_millis()).unwrap();
    let of_queue = (queue == QUEUE_TTL).then_some(now + QUEUE_TTL_MS);
    let options = MessageOptions {
        key: message.ordering_key.parse().ok(),
        expires: message.time_to_live.map(after).into_iter().chain(of_queue).min(),
        not_before: message.delay.map(after),
        priority: message.priority,
    };
    Event::Publishing { queue, id: *id, content: content(message), options }
}

pub fn id(message: &Message) -> Option<Id> {
    message.body.first_chunk().map(|id| Id(u64::from_be_bytes(*id)))
}

/// Hashes a message without the attributes that the server adds to dead letters.
pub fn content(message: &Message) -> u64 {
    let mut attributes = message.attributes.clone();
    attributes.retain(|name, _| !name.starts_with(DEAD_LETTER));
    history::content(&message.body, &attributes)
}

/// Reads the attributes that the server adds to a dead letter.
pub fn dead_letter(message: &Message) -> Option<DeadLetterInfo> {
    let note = |what: &str| message.attributes.get(&format!("{DEAD_LETTER}{what}"));
    Some(DeadLetterInfo { reason: note("reason")?.clone(), attempts: note("attempts")?.parse().ok()? })
}
