//! Dead letters: what was given up goes to its queue's dead-letter queue, in the same entry if its body is in memory, else
//! right after it was read.
//!
//! One read at a time for all queues. A dead-letter queue that is not there is waited for; nothing is lost.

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
use crate::broker::schedule::RoundRobin;
use crate::broker::state::State;

/// The prefix of the attributes that the server adds to a dead letter.
pub(crate) const PREFIX: &str = "bbq-dead-letter-";
/// The queue that gave a message up.
pub(crate) const SOURCE: &str = "bbq-dead-letter-queue";
/// The most messages that one read fetches.
const READ_MAX: usize = 256;
/// The most messages of one queue that move at once.
const MOVED_MAX: usize = 1024;

/// Dead letters on their way that have to be read first, or wait for their queue.
#[derive(Debug, Default)]
pub(crate) struct DeadLetters {
    /// Queues whose first dead are on disk only and have to be read.
    unread: RoundRobin,
    /// Whether a read is under way.
    reading: bool,
    /// Queues whose dead-letter queue is missing, with the name that was told.
    missing: BTreeMap<QueueId, Option<QueueName>>,
}

impl DeadLetters {
    /// Moves what can be moved now, as much as the entry has room for.
    pub(crate) fn move_dead_letters(&mut self, core: &mut State, batch: &mut Batch) {
        // A move stores a message anew before its old place is free.
        if core.has_disk().is_err() {
            return;
        }
        for _ in 0..core.dead.len() {
            if !batch.has_room() || batch.bytes() >= core.settings.entry_bytes {
                return;
            }
            let Some(id) = core.dead.next() else { break };
            self.move_dead_letters_of(core, batch, id);
        }
        self.read_next_dead(core, batch);
    }

    /// Moves the dead of a queue that are in memory, and notes it if there are more.
    fn move_dead_letters_of(&mut self, core: &mut State, batch: &mut Batch, id: QueueId) {
        let Some(queue) = core.replica.engine.queue(id).filter(|queue| queue.dead().next().is_some()) else {
            return;
        };
        let Some(target) = target(core, queue) else { return self.warn_of_missing(core, id) };
        let (mut letters, mut cold, mut bytes) = (Vec::new(), 0, batch.bytes());
        let mut more = false;
        for sequence in queue.dead() {
            if bytes >= core.settings.entry_bytes || letters.len() >= MOVED_MAX {
                more = true;
                break;
            }
            let Some(delivery_state) = queue.delivery_state(sequence) else { continue };
            match core.replica.store.lookup(SubQueueId::new(id, delivery_state.sub_queue), sequence) {
                Lookup::Hot(message) => {
                    bytes += usize::try_from(delivery_state.size).unwrap_or(0);
                    letters.push(letter(queue, &message, target));
                }
                Lookup::Cold if cold == READ_MAX => break,
                Lookup::Cold => cold += 1,
                Lookup::Gone => unreachable!("a dead message is in the store"),
            }
        }
        if !letters.is_empty() {
            self.post(core, batch, id, letters);
        }
        if more {
            core.dead.insert(id);
        }
        if cold > 0 {
            self.unread.insert(id);
        }
    }

    /// Reads the first dead of the next queue that has any on disk, unless a read is under way or the store has much to write.
    fn read_next_dead(&mut self, core: &State, batch: &mut Batch) {
        while !self.reading && matches!(core.replica.store.pressure(), Pressure::None) {
            let Some(id) = self.unread.next() else { return };
            let wanted = core.replica.engine.queue(id).map(|queue| cold_dead(core, queue));
            if let Some((sub_queue, sequences)) = wanted.filter(|(_, sequences)| !sequences.is_empty()) {
                self.reading = true;
                let wanted = ReadRequest::Returned { sub_queue, sequences };
                batch.reads.push(DiskRead::Messages { queue: id, wanted, notice: BrokerEvent::DeadRead });
            }
        }
    }

    fn post(&mut self, core: &mut State, batch: &mut Batch, queue: QueueId, messages: Vec<MoveEntry>) {
        self.missing.remove(&queue);
        let outcome = core.act(batch, Command::Move { queue, kind: MoveKind::Dead, messages });
        if let Outcome::Moved { messages } = outcome {
            metrics::counter!("bbq_messages_dead_lettered_total").increment(messages);
            core.stats.of(queue).dead_lettered += messages;
        }
        if core.replica.engine.queue(queue).is_some_and(Queue::may_expire) {
            // More of it may expire.
            core.to_dispatch.insert(queue);
        }
    }

    /// Takes what was read. What is dead and in no overlay is on disk; if it is not, something confirmed is lost, and to go
    /// on would hide it.
    pub(crate) fn on_dead_read(
        &mut self,
        core: &mut State,
        batch: &mut Batch,
        loaded: ReadResult,
    ) -> Result<(), Stopped> {
        self.reading = false;
        let ReadResult { queue: id, sub_queue, first, messages, .. } = loaded;
        let messages = messages.map_err(|error| Stopped::Store(error.into()))?;
        let Some(queue) = core.replica.engine.queue(id) else { return Ok(()) };
        let is_dead = |sequence| queue.delivery_state(sequence).is_some_and(DeliveryState::is_dead);
        let found = messages.first().is_some_and(|message| message.sequence == first);
        if !found
            && is_dead(first)
            && matches!(core.replica.store.lookup(SubQueueId::new(id, sub_queue), first), Lookup::Cold)
        {
            return Err(Stopped::Store(
                format!("message {first} of queue {} is in no state file", id.0).into(),
            ));
        }
        if let Some(target) = target(core, queue) {
            let dead = messages.iter().filter(|message| is_dead(message.sequence));
            let letters: Vec<_> = dead.map(|message| letter(queue, message, target)).collect();
            if !letters.is_empty() {
                self.post(core, batch, id, letters);
            }
        }
        core.dead.insert(id);
        Ok(())
    }

    fn warn_of_missing(&mut self, core: &mut State, id: QueueId) {
        let Some(queue) = core.replica.engine.queue(id) else { return };
        let target = &queue.settings().dead_letter_queue;
        if self.missing.insert(id, target.clone()).as_ref() == Some(target) {
            return;
        }
        let (name, dead) = (&queue.record().name, queue.depth().dead);
        match target {
            Some(target) => tracing::warn!(
                queue = %name, dead_letter_queue = %target, dead,
                "messages wait for a dead-letter queue that is not there; create it"
            ),
            None => tracing::warn!(
                queue = %name, dead,
                "messages wait for a dead-letter queue, and none is set any more; set one, or purge the queue"
            ),
        }
    }
}

/// Finds the queues with messages that died before the last stop and were not moved.
pub(crate) fn note_all_dead(core: &mut State) {
    let dead = core.replica.engine.queues().filter(|queue| queue.dead().next().is_some());
    core.dead.extend(dead.map(|queue| queue.record().id));
}

/// The first dead of a queue that are on disk only, of one lane.
fn cold_dead(core: &State, queue: &Queue) -> (SubQueue, Vec<Sequence>) {
    let (mut sub_queue, mut cold, mut bytes) = (None, Vec::new(), 0);
    for sequence in queue.dead() {
        let Some(delivery_state) = queue.delivery_state(sequence) else { continue };
        let id = SubQueueId::new(queue.record().id, delivery_state.sub_queue);
        if !matches!(core.replica.store.lookup(id, sequence), Lookup::Cold) {
            continue;
        }
        bytes += usize::try_from(delivery_state.size).unwrap_or(0);
        let fits = cold.is_empty() || (bytes <= core.settings.read_ahead_bytes && cold.len() < READ_MAX);
        if !fits || sub_queue.is_some_and(|sub_queue| sub_queue != delivery_state.sub_queue) {
            break;
        }
        sub_queue = Some(delivery_state.sub_queue);
        cold.push(sequence);
    }
    (sub_queue.unwrap_or_default(), cold)
}

/// Where the dead of a queue go, if that is there.
fn target(core: &State, queue: &Queue) -> Option<QueueId> {
    let name = queue.settings().dead_letter_queue.as_ref()?;
    core.replica.engine.queue_by_name(name).map(|target| target.record().id)
}

/// A dead message as it arrives in the dead-letter queue.
fn letter(queue: &Queue, message: &StoredMessage, target: QueueId) -> MoveEntry {
    let StoredMessage { sequence, content, .. } = message;
    let delivery_state = queue.delivery_state(*sequence);
    let attempts = delivery_state
        .map_or(0, |delivery_state| delivery_state.attempt.0.saturating_sub(delivery_state.uncounted));
    let reason = match delivery_state.map(|delivery_state| &delivery_state.status) {
        Some(DeliveryStatus::Dead { reason }) => reason.to_string(),
        Some(_) | None => String::new(),
    };
    let notes = [
        ("queue", queue.record().name.to_string()),
        ("reason", reason),
        ("attempts", attempts.to_string()),
        ("sequence", sequence.to_string()),
    ];
    let notes = notes.map(|(key, value)| (format!("{PREFIX}{key}"), value));
    let to = MoveTarget { queue: target, content: anew(content, notes.into()) };
    let priority =
        delivery_state.map(|delivery_state| delivery_state.sub_queue.priority()).unwrap_or_default();
    MoveEntry { sequence: *sequence, size: content.size(), priority, key: None, target: Some(to) }
}

/// A message as it arrives in another queue, with these notes about its death. Of its envelope only the key still means something there.
pub(crate) fn anew(content: &Content, notes: Attributes) -> Content {
    let key = content.envelope().and_then(|envelope| envelope.key);
    let message = replace_attributes(&content.message(), PREFIX, notes);
    Content::new(&Envelope { key, ..Envelope::default() }, &message)
}

/// The queue that gave a dead letter up, if it is one.
pub(crate) fn dead_letter_source(content: &Content) -> Option<QueueName> {
    attribute_value(&content.message(), SOURCE)?.parse().ok()
}

/// Numbers of fields of `bbq.v1.Message`.
const ATTRIBUTES: u32 = 2;
const DELAY: u32 = 5;
const TIME_TO_LIVE: u32 = 6;

/// A message with nothing but attributes.
#[derive(Clone, PartialEq, prost::Message)]
struct Attributed {
    #[prost(btree_map = "string, string", tag = "2")]
    attributes: Attributes,
}

/// The message without the attributes whose keys begin with `prefix`, and with these instead; and without its delay and its time to live,
/// which have had their effect where it arrives anew.
pub(crate) fn replace_attributes(message: &[u8], prefix: &str, attributes: Attributes) -> Vec<u8> {
    let mut out = Vec::with_capacity(message.len() + 128);
    for (number, range) in fields(message) {
        let field = &message[range];
        let goes = match number {
            DELAY | TIME_TO_LIVE => true,
            ATTRIBUTES => attribute(field).is_some_and(|(key, _)| key.starts_with(prefix)),
            _ => false,
        };
        if !goes {
            out.extend_from_slice(field);
        }
    }
    out.extend_from_slice(&Attributed { attributes }.encode_to_vec());
    out
}

/// The value of an attribute.
pub(crate) fn attribute_value(message: &[u8], key: &str) -> Option<String> {
    let attributes = fields(message).filter(|(number, _)| *number == ATTRIBUTES);
    let mut named = attributes.filter_map(|(_, range)| attribute(&message[range]));
    named.by_ref().filter(|(other, _)| other == key).last().map(|(_, value)| value)
}

/// The one attribute in a field.
fn attribute(field: &[u8]) -> Option<(String, String)> {
    Attributed::decode(field).ok()?.attributes.pop_first()
}

/// The fields of a message: their numbers, and where they are. What can't be understood is one field to the end, with the number 0.
fn fields(message: &[u8]) -> impl Iterator<Item = (u32, Range<usize>)> {
    let mut rest = message;
    std::iter::from_fn(move || {
        let start = message.len() - rest.len();
        if rest.is_empty() {
            return None;
        }
        let number = skip(&mut rest).unwrap_or_else(|_| {
            rest = &[];
            0
        });
        Some((number, start..message.len() - rest.len()))
    })
}

/// Steps over a field; its number.
fn skip(rest: &mut &[u8]) -> Result<u32, prost::DecodeError> {
    let (number, wire_type) = decode_key(rest)?;
    skip_field(wire_type, number, rest, DecodeContext::default())?;
    Ok(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, PartialEq, prost::Message)]
    struct Plain {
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

    fn plain(attributes: &[(&str, &str)]) -> Plain {
        let attributes = pairs(attributes);
        Plain { body: vec![0x12; 300], attributes, number: 7, half: 8, last: 300, ..Plain::default() }
    }

    #[test]
    fn attributes_are_added_replaced_and_taken_away() {
        let long = "ä".repeat(512);
        let with =
            replace_attributes(&plain(&[("kind", "a")]).encode_to_vec(), "bbq-", pairs(&[("bbq-x", &long)]));
        assert_eq!(Plain::decode(&with[..]).unwrap(), plain(&[("bbq-x", &long), ("kind", "a")]));
        assert_eq!(attribute_value(&with, "bbq-x"), Some(long));
        assert_eq!(
            (attribute_value(&with, "kind").as_deref(), attribute_value(&with, "bbq-")),
            (Some("a"), None)
        );
        let again = replace_attributes(&with, "bbq-", pairs(&[("bbq-x", "2"), ("bbq-y", "")]));
        assert_eq!(
            Plain::decode(&again[..]).unwrap(),
            plain(&[("bbq-x", "2"), ("bbq-y", ""), ("kind", "a")])
        );
        let bare = replace_attributes(&again, "bbq-", Attributes::new());
        assert_eq!(Plain::decode(&bare[..]).unwrap(), plain(&[("kind", "a")]));
    }

    #[test]
    fn times_that_had_their_effect_are_taken_away() {
        let time = Some(prost_types::Duration { seconds: 300, nanos: 1 });
        let timed = Plain { delay: time, time_to_live: time, ..plain(&[("kind", "a")]) };
        let without = replace_attributes(&timed.encode_to_vec(), "bbq-", Attributes::new());
        assert_eq!(without, plain(&[("kind", "a")]).encode_to_vec());
    }

    #[test]
    fn the_last_of_two_counts_and_what_is_no_message_stays() {
        let twice =
            [&[0x12, 6, 0x0a, 1, b'k', 0x12, 1, b'1'][..], &[0x12, 6, 0x12, 1, b'2', 0x0a, 1, b'k']].concat();
        assert_eq!(attribute_value(&twice, "k").as_deref(), Some("2"));
        for odd in [&[0x12, 0x7f][..], &[0x0b, 0x0c], &[0xff; 12], &[0x09, 1]] {
            assert_eq!(replace_attributes(odd, "bbq-", Attributes::new()), odd);
            assert_eq!(attribute_value(odd, "k"), None);
        }
        assert!(replace_attributes(&[], "", Attributes::new()).is_empty());
    }
}
