//! Makes messages, and reads those that come back. A body begins with its message's id.

use std::time::Duration;

use bbq_client::Message;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::queues::{ERRANDS, FADING, FADING_MS, LATE, MORTAL, RANKED, WILTING, promise};
use crate::history::{self, Event, Id, Letter, Limits, Order, Queue};

/// Few ordering keys, so that most messages wait for another.
const KEYS: u64 = 4;
/// Longer than any run.
const LONG_LIFE_MS: u64 = 24 * 3_600_000;
const DEAD_LETTER: &str = "bbq-dead-letter-";

pub fn new(rng: &mut SmallRng, queue: Queue, id: Id) -> Message {
    let mut message = Message::new(body(rng, id));
    // At most one: several have no order, and a seed would not repeat.
    if rng.random_ratio(1, 5) {
        message = message.attribute("color", rng.random_range(0..9).to_string());
    }
    if promise(queue).order == Order::ByKey && rng.random_ratio(4, 5) {
        message.ordering_key = rng.random_range(0..KEYS).to_string();
    }
    if queue == RANKED {
        message.priority = rng.random_range(0..=9);
    }
    if queue == LATE && rng.random() {
        message.delay = Some(Duration::from_millis(rng.random_range(1..2500)));
    }
    if [MORTAL, WILTING, ERRANDS].contains(&queue) || queue == FADING && rng.random() {
        let life = if rng.random_ratio(1, 5) { LONG_LIFE_MS } else { rng.random_range(20..2000) };
        message.time_to_live = Some(Duration::from_millis(life));
    }
    message
}

fn body(rng: &mut SmallRng, id: Id) -> Vec<u8> {
    let length = match rng.random_range(0..300) {
        // Stored in parts. Some are larger than a journal file.
        0 => rng.random_range(33_000..100_000),
        1..10 => rng.random_range(500..10_000),
        _ => rng.random_range(0..200),
    };
    let mut body = vec![0; 8 + length];
    // Only bodies that can't be compressed fill body files.
    if id.0.is_multiple_of(2) {
        rng.fill(&mut body[..]);
    }
    body[..8].copy_from_slice(&id.0.to_be_bytes());
    body
}

pub fn sending(queue: Queue, (id, message): &(Id, Message), now: u64) -> Event {
    let after = |time: Duration| now + u64::try_from(time.as_millis()).unwrap();
    let of_queue = (queue == FADING).then_some(now + FADING_MS);
    let limits = Limits {
        key: message.ordering_key.parse().ok(),
        expires: message.time_to_live.map(after).into_iter().chain(of_queue).min(),
        due: message.delay.map(after),
        priority: message.priority,
    };
    Event::Sending { queue, id: *id, content: content(message), limits }
}

pub fn id(message: &Message) -> Option<Id> {
    message.body.first_chunk().map(|id| Id(u64::from_be_bytes(*id)))
}

/// A hash, without the attributes that the server adds.
pub fn content(message: &Message) -> u64 {
    let mut attributes = message.attributes.clone();
    attributes.retain(|name, _| !name.starts_with(DEAD_LETTER));
    history::content(&message.body, &attributes)
}

/// Why a dead letter was given up.
pub fn letter(message: &Message) -> Option<Letter> {
    let note = |what: &str| message.attributes.get(&format!("{DEAD_LETTER}{what}"));
    Some(Letter { reason: note("reason")?.clone(), attempts: note("attempts")?.parse().ok()? })
}
