//! Moves dead messages to their queue's dead-letter queue, adding `bbq-dead-letter-*` attributes.
//!
//! A message *dies* when it runs out of attempts, expires, or is rejected by a consumer. If it is in memory,
//! it normally moves in the same log entry. If it is only on disk, it is read first.
//!
//! Invariants: at most one read is in flight across all queues. If the dead-letter queue does not exist,
//! dead messages stay in their own queue until the dead-letter queue is created.

use std::collections::BTreeMap;
use std::ops::Range;

use bbq_engine::{Outcome, Queue};
use bbq_store::{Lookup, Pressure};
use bbq_types::{
    Attributes, Command, Content, DeliveryState, DeliveryStatus, Envelope, MoveEntry, MoveKind, MoveTarget,
    QueueId, QueueName, Sequence, StoredMessage, SubQueue, SubQueueId,
};
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use crate::broker::batch::Batch;
use crate::broker::error::Stopped;
use crate::broker::events::{BrokerEvent, DiskRead, ReadRequest, ReadResult};
use crate::broker::schedule::RoundRobinSet;
use crate::broker::state::State;

/// The prefix of the attributes that the server adds to a dead letter.
pub(crate) const ATTRIBUTE_PREFIX: &str = "bbq-dead-letter-";
/// The attribute that names the queue in which the message died.
pub(crate) const SOURCE_ATTRIBUTE: &str = "bbq-dead-letter-queue";
/// The maximum number of messages that one read fetches.
const READ_MESSAGES_MAX: usize = 256;
/// The maximum number of messages that one command moves.
const MOVE_MESSAGES_MAX: usize = 1024;

/// Tracks the queues whose dead messages wait for a disk read or for a missing dead-letter queue.
#[derive(Debug, Default)]
pub(crate) struct DeadLetters {
    /// Queues with dead messages that must be read from disk.
    awaiting_read: RoundRobinSet,
    /// Whether a read is in flight.
    is_read_in_flight: bool,
    /// Queues whose dead-letter queue is missing, with the name that was last logged for it.
    missing_targets: BTreeMap<QueueId, Option<QueueName>>,
}

impl DeadLetters {
    /// Moves dead messages until the batch's budget is used up.
    pub(crate) fn move_dead_letters(&mut self, state: &mut State, batch: &mut Batch) {
        // A move writes a new copy before the old one is reclaimed, so it needs disk space.
        if state.check_disk_space().is_err() {
            return;
        }
        for _ in 0..state.schedule().pending_dead_lettering_count() {
            if !batch.has_budget() || batch.bytes() >= state.settings().entry_bytes {
                return;
            }
            let Some(id) = state.schedule_mut().pop_queue_to_dead_letter() else { break };
            self.move_dead_letters_of(state, batch, id);
        }
        self.start_next_read(state, batch);
    }

    /// Moves a queue's in-memory dead messages, and reschedules the queue if any remain.
    fn move_dead_letters_of(&mut self, state: &mut State, batch: &mut Batch, id: QueueId) {
        let Some(queue) = state.engine().queue(id).filter(|queue| queue.dead().next().is_some()) else {
            return;
        };
        let Some(target) = dead_letter_queue_id(state, queue) else {
            return self.warn_missing_target(state, id);
        };
        let (mut moves, mut cold_count, mut bytes) = (Vec::new(), 0, batch.bytes());
        let mut has_more = false;
        for sequence in queue.dead() {
            if bytes >= state.settings().entry_bytes || moves.len() >= MOVE_MESSAGES_MAX {
                has_more = true;
                break;
            }
            let Some(delivery_state) = queue.delivery_state(sequence) else { continue };
            match state.store().lookup(SubQueueId::new(id, delivery_state.sub_queue), sequence) {
                Lookup::Hot(message) => {
                    bytes += usize::try_from(delivery_state.size).unwrap_or(0);
                    moves.push(dead_letter_move(queue, &message, target));
                }
                Lookup::Cold if cold_count == READ_MESSAGES_MAX => break,
                Lookup::Cold => cold_count += 1,
                Lookup::Gone => unreachable!("a dead message must be in the store"),
            }
        }
        if !moves.is_empty() {
            self.apply_moves(state, batch, id, moves);
        }
        if has_more {
            state.schedule_mut().schedule_dead_lettering(id);
        }
        if cold_count > 0 {
            self.awaiting_read.insert(id);
        }
    }

    /// Requests the next read of dead messages, unless one is in flight or the store is under pressure.
    fn start_next_read(&mut self, state: &State, batch: &mut Batch) {
        while !self.is_read_in_flight && matches!(state.store().pressure(), Pressure::None) {
            let Some(id) = self.awaiting_read.pop_next() else { return };
            let request = state.engine().queue(id).map(|queue| dead_messages_on_disk(state, queue));
            if let Some((sub_queue, sequences)) = request.filter(|(_, sequences)| !sequences.is_empty()) {
                self.is_read_in_flight = true;
                let request = ReadRequest::Tracked { sub_queue, sequences };
                batch.start_read(DiskRead::Messages {
                    queue: id,
                    request,
                    event: BrokerEvent::DeadLettersRead,
                });
            }
        }
    }

    fn apply_moves(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        queue: QueueId,
        messages: Vec<MoveEntry>,
    ) {
        self.missing_targets.remove(&queue);
        let outcome = state.apply(batch, Command::Move { queue, kind: MoveKind::Dead, messages });
        if let Outcome::Moved { messages } = outcome {
            metrics::counter!("bbq_messages_dead_lettered_total").increment(messages);
            state.activity_mut(queue).dead_lettered += messages;
        }
        if state.engine().queue(queue).is_some_and(Queue::may_expire) {
            // Expiry pauses while too many messages are dead, so check the queue again.
            state.schedule_mut().schedule_dispatch(queue);
        }
    }

    /// Moves the dead messages that were read from disk.
    ///
    /// Fails if a dead message is missing from the disk. In that case a stored message has been lost, and
    /// continuing would hide the loss.
    pub(crate) fn on_read(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        read: ReadResult,
    ) -> Result<(), Stopped> {
        self.is_read_in_flight = false;
        let ReadResult { queue: id, sub_queue, first, messages, .. } = read;
        let messages = messages.map_err(|error| Stopped::Store(error.into()))?;
        let Some(queue) = state.engine().queue(id) else { return Ok(()) };
        let is_dead = |sequence| queue.delivery_state(sequence).is_some_and(DeliveryState::is_dead);
        let is_found = messages.first().is_some_and(|message| message.sequence == first);
        if !is_found
            && is_dead(first)
            && matches!(state.store().lookup(SubQueueId::new(id, sub_queue), first), Lookup::Cold)
        {
            return Err(Stopped::Store(
                format!("message {first} of queue {} is missing from the state files", id.0).into(),
            ));
        }
        if let Some(target) = dead_letter_queue_id(state, queue) {
            let dead = messages.iter().filter(|message| is_dead(message.sequence));
            let moves: Vec<_> = dead.map(|message| dead_letter_move(queue, message, target)).collect();
            if !moves.is_empty() {
                self.apply_moves(state, batch, id, moves);
            }
        }
        state.schedule_mut().schedule_dead_lettering(id);
        Ok(())
    }

    fn warn_missing_target(&mut self, state: &State, id: QueueId) {
        let Some(queue) = state.engine().queue(id) else { return };
        let target = &queue.settings().dead_letter_queue;
        if self.missing_targets.insert(id, target.clone()).as_ref() == Some(target) {
            return;
        }
        let (name, dead) = (&queue.record().name, queue.depth().dead);
        match target {
            Some(target) => tracing::warn!(
                queue = %name, dead_letter_queue = %target, dead,
                "the dead-letter queue does not exist; create it so that dead messages can move"
            ),
            None => tracing::warn!(
                queue = %name, dead,
                "dead messages have no dead-letter queue to move to; set one, or purge the queue"
            ),
        }
    }
}

/// The first dead messages of a queue that are only on disk, all from one sub-queue.
fn dead_messages_on_disk(state: &State, queue: &Queue) -> (SubQueue, Vec<Sequence>) {
    let (mut sub_queue, mut sequences, mut bytes) = (None, Vec::new(), 0);
    for sequence in queue.dead() {
        let Some(delivery_state) = queue.delivery_state(sequence) else { continue };
        let id = SubQueueId::new(queue.record().id, delivery_state.sub_queue);
        if !matches!(state.store().lookup(id, sequence), Lookup::Cold) {
            continue;
        }
        bytes += usize::try_from(delivery_state.size).unwrap_or(0);
        let fits = sequences.is_empty()
            || (bytes <= state.settings().read_ahead_bytes && sequences.len() < READ_MESSAGES_MAX);
        if !fits || sub_queue.is_some_and(|sub_queue| sub_queue != delivery_state.sub_queue) {
            break;
        }
        sub_queue = Some(delivery_state.sub_queue);
        sequences.push(sequence);
    }
    (sub_queue.unwrap_or_default(), sequences)
}

/// The id of the queue's dead-letter queue, if one is set and exists.
fn dead_letter_queue_id(state: &State, queue: &Queue) -> Option<QueueId> {
    let name = queue.settings().dead_letter_queue.as_ref()?;
    state.engine().queue_by_name(name).map(|target| target.record().id)
}

/// Builds the move of a dead message to `target`, with attributes that record why it died.
fn dead_letter_move(queue: &Queue, message: &StoredMessage, target: QueueId) -> MoveEntry {
    let StoredMessage { sequence, content, .. } = message;
    let delivery_state = queue.delivery_state(*sequence);
    let attempts = delivery_state
        .map_or(0, |delivery_state| delivery_state.attempt.0.saturating_sub(delivery_state.uncounted));
    let reason = match delivery_state.map(|delivery_state| &delivery_state.status) {
        Some(DeliveryStatus::Dead { reason }) => reason.to_string(),
        Some(_) | None => String::new(),
    };
    let attributes = [
        ("queue", queue.record().name.to_string()),
        ("reason", reason),
        ("attempts", attempts.to_string()),
        ("sequence", sequence.to_string()),
    ];
    let attributes = attributes.map(|(key, value)| (format!("{ATTRIBUTE_PREFIX}{key}"), value));
    let to = MoveTarget { queue: target, content: content_for_move(content, attributes.into()) };
    let priority =
        delivery_state.map(|delivery_state| delivery_state.sub_queue.priority()).unwrap_or_default();
    MoveEntry { sequence: *sequence, size: content.size(), priority, key: None, target: Some(to) }
}

/// Prepares a message for another queue: replaces its dead-letter attributes with `attributes`, and clears
/// all of its envelope except the ordering key.
pub(crate) fn content_for_move(content: &Content, attributes: Attributes) -> Content {
    let key = content.envelope().and_then(|envelope| envelope.key);
    let message = replace_attributes(&content.message(), ATTRIBUTE_PREFIX, attributes);
    Content::new(&Envelope { key, ..Envelope::default() }, &message)
}

/// The queue in which a dead letter died; `None` for other messages.
pub(crate) fn dead_letter_source(content: &Content) -> Option<QueueName> {
    attribute_value(&content.message(), SOURCE_ATTRIBUTE)?.parse().ok()
}

// Field numbers of `bbq.v1.Message`.
const ATTRIBUTES_FIELD: u32 = 2;
const DELAY_FIELD: u32 = 5;
const TIME_TO_LIVE_FIELD: u32 = 6;

/// A `bbq.v1.Message` with only its attributes.
#[derive(Clone, PartialEq, prost::Message)]
struct AttributesOnly {
    #[prost(btree_map = "string, string", tag = "2")]
    attributes: Attributes,
}

/// Replaces the attributes whose keys start with `prefix` by `attributes`, and removes the delay and the TTL,
/// which must not apply a second time. All other fields are copied without being decoded.
pub(crate) fn replace_attributes(message: &[u8], prefix: &str, attributes: Attributes) -> Vec<u8> {
    let mut out = Vec::with_capacity(message.len() + 128);
    for (number, range) in split_fields(message) {
        let field = &message[range];
        let is_removed = match number {
            DELAY_FIELD | TIME_TO_LIVE_FIELD => true,
            ATTRIBUTES_FIELD => decode_attribute(field).is_some_and(|(key, _)| key.starts_with(prefix)),
            _ => false,
        };
        if !is_removed {
            out.extend_from_slice(field);
        }
    }
    out.extend_from_slice(&AttributesOnly { attributes }.encode_to_vec());
    out
}

/// Looks up an attribute in an encoded message. As in any protobuf map, the last duplicate wins.
pub(crate) fn attribute_value(message: &[u8], key: &str) -> Option<String> {
    let attributes = split_fields(message).filter(|(number, _)| *number == ATTRIBUTES_FIELD);
    let mut entries = attributes.filter_map(|(_, range)| decode_attribute(&message[range]));
    entries.by_ref().filter(|(entry_key, _)| entry_key == key).last().map(|(_, value)| value)
}

/// Decodes one map entry.
fn decode_attribute(field: &[u8]) -> Option<(String, String)> {
    AttributesOnly::decode(field).ok()?.attributes.pop_first()
}

/// Yields each field's number and byte range. A malformed remainder is yielded as one field with number 0.
fn split_fields(message: &[u8]) -> impl Iterator<Item = (u32, Range<usize>)> {
    let mut rest = message;
    std::iter::from_fn(move || {
        let start = message.len() - rest.len();
        if rest.is_empty() {
            return None;
        }
        let number = skip_next_field(&mut rest).unwrap_or_else(|_| {
            rest = &[];
            0
        });
        Some((number, start..message.len() - rest.len()))
    })
}

/// Skips one field and returns its number.
fn skip_next_field(rest: &mut &[u8]) -> Result<u32, prost::DecodeError> {
    let (number, wire_type) = decode_key(rest)?;
    skip_field(wire_type, number, rest, DecodeContext::default())?;
    Ok(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, PartialEq, prost::Message)]
    struct TestMessage {
        #[prost(bytes = "vec", tag = "1")]
        body: Vec<u8>,
        #[prost(btree_map = "string, string", tag = "2")]
        attributes: BTreeMap<String, String>,
        #[prost(message, optional, tag = "5")]
        delay: Option<prost_types::Duration>,
        #[prost(message, optional, tag = "6")]
        time_to_live: Option<prost_types::Duration>,
        #[prost(fixed64, tag = "9")]
        number: u64,
        #[prost(fixed32, tag = "10")]
        half: u32,
        #[prost(uint64, tag = "300")]
        last: u64,
    }

    fn pairs(pairs: &[(&str, &str)]) -> Attributes {
        pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    fn test_message(attributes: &[(&str, &str)]) -> TestMessage {
        let attributes = pairs(attributes);
        TestMessage {
            body: vec![0x12; 300],
            attributes,
            number: 7,
            half: 8,
            last: 300,
            ..TestMessage::default()
        }
    }

    #[test]
    fn attributes_are_added_replaced_and_removed() {
        let long_value = "ä".repeat(512);
        let added = replace_attributes(
            &test_message(&[("kind", "a")]).encode_to_vec(),
            "bbq-",
            pairs(&[("bbq-x", &long_value)]),
        );
        assert_eq!(
            TestMessage::decode(&added[..]).unwrap(),
            test_message(&[("bbq-x", &long_value), ("kind", "a")])
        );
        assert_eq!(attribute_value(&added, "bbq-x"), Some(long_value));
        assert_eq!(
            (attribute_value(&added, "kind").as_deref(), attribute_value(&added, "bbq-")),
            (Some("a"), None)
        );
        let replaced = replace_attributes(&added, "bbq-", pairs(&[("bbq-x", "2"), ("bbq-y", "")]));
        assert_eq!(
            TestMessage::decode(&replaced[..]).unwrap(),
            test_message(&[("bbq-x", "2"), ("bbq-y", ""), ("kind", "a")])
        );
        let removed = replace_attributes(&replaced, "bbq-", Attributes::new());
        assert_eq!(TestMessage::decode(&removed[..]).unwrap(), test_message(&[("kind", "a")]));
    }

    #[test]
    fn the_delay_and_ttl_are_removed() {
        let time = Some(prost_types::Duration { seconds: 300, nanos: 1 });
        let timed = TestMessage { delay: time, time_to_live: time, ..test_message(&[("kind", "a")]) };
        let without = replace_attributes(&timed.encode_to_vec(), "bbq-", Attributes::new());
        assert_eq!(without, test_message(&[("kind", "a")]).encode_to_vec());
    }

    #[test]
    fn the_last_duplicate_wins_and_malformed_input_is_preserved() {
        let twice =
            [&[0x12, 6, 0x0a, 1, b'k', 0x12, 1, b'1'][..], &[0x12, 6, 0x12, 1, b'2', 0x0a, 1, b'k']].concat();
        assert_eq!(attribute_value(&twice, "k").as_deref(), Some("2"));
        for malformed in [&[0x12, 0x7f][..], &[0x0b, 0x0c], &[0xff; 12], &[0x09, 1]] {
            assert_eq!(replace_attributes(malformed, "bbq-", Attributes::new()), malformed);
            assert_eq!(attribute_value(malformed, "k"), None);
        }
        assert!(replace_attributes(&[], "", Attributes::new()).is_empty());
    }
}
