//! Moves dead messages to their queue's dead-letter queue, adding `bbq-dead-letter-*` attributes.
//!
//! A message *dies* when it runs out of attempts, expires, or is rejected by a consumer. If it is in memory,
//! it normally moves in the same log entry. If it is only on disk, it is read first.
//!
//! Invariants:
//! - At most one read is in flight across all queues.
//! - Dead letters that cannot move stay in their own queue, with a warning; see `stalled`.
//! - A move obeys the limits of the dead-letter queue. Error texts that the namespace's quota has no room for
//!   are cut. A dead letter waits if the quota or the share of the disk is far exceeded.

use std::ops::Range;

use bbq_engine::{Created, DeadLetterTarget, Outcome, Queue, SHORT_TEXT_BYTES};
use bbq_store::{Lookup, Pressure};
use bbq_types::{
    Attributes, ClockOffset, Command, Content, DeliveryState, DeliveryStatus, Envelope, Failure,
    LimitExceeded, MessageRef, MoveEntry, MoveKind, MoveTarget, Overflow, QueueId, QueueName, QueueRecord,
    QueueSettings, REASON_TIME_TO_LIVE, Sequence, StoredMessage, SubQueue, SubQueueId, Timestamp,
};
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::stalled::StallReason;
use crate::accounts::quota_namespace_for;
use crate::admin::{check_new_queue, set_quota_namespace};
use crate::batch::Batch;
use crate::error::{BrokerError, Stopped};
use crate::events::{BrokerEvent, DiskRead, ReadRequest, ReadResult};
use crate::leases::cut_text;
use crate::overflow::Incoming;
use crate::removals::{RemovalReason, WarningLimiter};
use crate::schedule::RoundRobinSet;
use crate::state::State;

/// The prefix of the attributes that the server adds to a dead letter.
pub(crate) const ATTRIBUTE_PREFIX: &str = "bbq-dead-letter-";
/// The maximum number of messages that one read fetches.
const READ_MESSAGES_MAX: usize = 256;
/// The maximum number of messages that one command moves.
const MOVE_MESSAGES_MAX: usize = 1024;

/// Moves dead messages, and tracks the queues that wait for a disk read.
#[derive(Debug, Default)]
pub(crate) struct DeadLetters {
    /// Queues with dead messages that must be read from disk.
    awaiting_read: RoundRobinSet,
    /// Whether a read is in flight.
    is_read_in_flight: bool,
    warnings: WarningLimiter,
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
        state.stalled_mut().remove(id);
        let Some(target_id) = self.prepare_target(state, batch, id) else { return };
        let engine = state.engine();
        let (Some(queue), Some(target)) = (engine.queue(id), engine.queue(target_id)) else { return };
        let mut moves = Vec::new();
        let mut cold_count = 0;
        let mut bytes = batch.bytes();
        let mut incoming = Incoming::default();
        let mut has_more = false;
        let mut full = None;
        let mut builder = MoveBuilder::new(state, queue, target_id);
        for sequence in queue.dead() {
            if bytes >= state.settings().entry_bytes || moves.len() >= MOVE_MESSAGES_MAX.min(builder.allowed)
            {
                has_more = true;
                break;
            }
            let Some(delivery_state) = queue.delivery_state(sequence) else { continue };
            let entry = match state.store().lookup(SubQueueId::new(id, delivery_state.sub_queue), sequence) {
                Lookup::Hot(message) => Some(builder.build(&message)),
                Lookup::Cold if cold_count == READ_MESSAGES_MAX => break,
                Lookup::Cold => None,
                Lookup::Gone => unreachable!("a dead message must be in the store"),
            };
            // A message on disk reserves its room, so that later ones do not take it.
            full = admit(&mut incoming, target, entry.as_ref().map_or(delivery_state.size, moved_size)).err();
            match entry {
                _ if full.is_some() => break,
                Some(entry) => {
                    bytes += usize::try_from(delivery_state.size).unwrap_or(0);
                    moves.push(entry);
                }
                None => cold_count += 1,
            }
        }
        apply_moves(state, batch, id, MoveKind::Dead, moves);
        if let Some(full) = full {
            self.await_room(state, batch.now, id, target_id, full);
        }
        if has_more {
            state.schedule_mut().schedule_dead_lettering(id);
        }
        if cold_count > 0 {
            self.awaiting_read.insert(id);
        }
    }

    /// Returns the queue to move the dead messages of `id` to, and creates it if necessary. If there is none,
    /// discards them or stalls the queue.
    fn prepare_target(&mut self, state: &mut State, batch: &mut Batch, id: QueueId) -> Option<QueueId> {
        let queue = state.engine().queue(id).filter(|queue| queue.dead().next().is_some())?;
        if queue.settings().discard_dead_letters {
            discard(state, batch, id);
            return None;
        }
        find_or_create_target(state, batch, id).unwrap_or_else(|stall_reason| {
            self.stall(state, batch.now, id, stall_reason);
            None
        })
    }

    /// Stalls queue `id` until a message leaves its full dead-letter queue `target`.
    fn await_room(
        &mut self,
        state: &mut State,
        now: Timestamp,
        id: QueueId,
        target: QueueId,
        full: LimitExceeded,
    ) {
        let Some(name) = state.engine().queue(target).map(|queue| queue.record().name.clone()) else {
            return;
        };
        state.stalled_mut().await_room(id, target);
        self.stall(state, now, id, StallReason::Full(name, full.unit));
    }

    fn stall(&mut self, state: &mut State, now: Timestamp, id: QueueId, stall_reason: StallReason) {
        let Some(queue) = state.engine().queue(id) else { return };
        let name = &queue.record().name;
        if self.warnings.allows(now, "stalled", name.as_str()) {
            let cause = stall_reason.cause();
            let remedy = stall_reason.remedy(name);
            let dead = queue.depth().dead;
            tracing::warn!(queue = %name, dead, "dead letters cannot move: {cause}. {remedy}");
        }
        state.stalled_mut().insert(id, stall_reason);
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
        let messages = messages?;
        let Some(queue) = state.engine().queue(id) else { return Ok(()) };
        let is_dead = |sequence| queue.delivery_state(sequence).is_some_and(DeliveryState::is_dead);
        let is_found = messages.first().is_some_and(|message| message.sequence == first);
        if !is_found
            && is_dead(first)
            && matches!(state.store().lookup(SubQueueId::new(id, sub_queue), first), Lookup::Cold)
        {
            return Err(Stopped::missing_message(id, first));
        }
        if let DeadLetterTarget::Queue(target_id) = state.engine().dead_letter_target(queue)
            && let Some(target) = state.engine().queue(target_id)
        {
            let mut incoming = Incoming::default();
            let mut moves = Vec::new();
            let mut full = None;
            let mut builder = MoveBuilder::new(state, queue, target_id);
            for message in messages.iter().filter(|message| is_dead(message.sequence)).take(builder.allowed) {
                let entry = builder.build(message);
                full = admit(&mut incoming, target, moved_size(&entry)).err();
                if full.is_some() {
                    break;
                }
                moves.push(entry);
            }
            apply_moves(state, batch, id, MoveKind::Dead, moves);
            if let Some(full) = full {
                self.await_room(state, batch.now, id, target_id, full);
                return Ok(());
            }
        }
        state.schedule_mut().schedule_dead_lettering(id);
        Ok(())
    }
}

/// The dead-letter queue of queue `id`. `None` if it discards its dead letters.
fn find_or_create_target(
    state: &mut State,
    batch: &mut Batch,
    id: QueueId,
) -> Result<Option<QueueId>, StallReason> {
    let Some(queue) = state.engine().queue(id) else { return Ok(None) };
    match state.engine().dead_letter_target(queue) {
        DeadLetterTarget::Discard => Ok(None),
        _ if !state.accounts().allows_moves_from(id, state.disk()) => Err(StallReason::DiskShare),
        _ if state.accounts().dead_letters_allowed(id) == 0 => Err(StallReason::Quota),
        DeadLetterTarget::Queue(target) => Ok(Some(target)),
        DeadLetterTarget::ToCreate(name) => create_default(state, batch, id, &name)
            .map_err(|error| StallReason::NotCreated(name, Box::new(error))),
        DeadLetterTarget::Missing(name) => Err(StallReason::Missing(name)),
        DeadLetterTarget::NameTaken(name) => Err(StallReason::NameTaken(name)),
        DeadLetterTarget::NoDefault => Err(StallReason::NoDefault),
    }
}

/// Creates `name` if it is the missing default dead-letter queue of a queue that uses it.
pub(crate) fn ensure_default(
    state: &mut State,
    batch: &mut Batch,
    name: &QueueName,
) -> Result<(), BrokerError> {
    let source = name.without_dead_letter_suffix().and_then(|source| source.parse::<QueueName>().ok());
    let Some(source) = source.and_then(|source| state.engine().queue_by_name(&source)) else { return Ok(()) };
    let id = source.record().id;
    let target = state.engine().dead_letter_target(source);
    if let DeadLetterTarget::ToCreate(name) = target {
        create_default(state, batch, id, &name)?;
        state.retry_stalled_dead_letters();
    }
    Ok(())
}

/// Creates `name`, the default dead-letter queue of queue `id`.
fn create_default(
    state: &mut State,
    batch: &mut Batch,
    id: QueueId,
    name: &QueueName,
) -> Result<Option<QueueId>, BrokerError> {
    check_new_queue(state)?;
    let record = QueueRecord {
        quota_namespace: quota_namespace_for(state.engine(), name, None),
        ..QueueRecord::new(id, name.clone(), QueueSettings::for_dead_letters(), batch.now)
    };
    let fits = state.accounts().check_new_dead_letter_queue(&record, state.disk());
    fits.map_err(|exceeded| BrokerError::over_limit(exceeded, BrokerError::TooManyQueues))?;
    let outcome = state.apply(batch, Command::CreateDeadLetterQueue { queue: id });
    let Outcome::Created(Created::New(target)) = outcome else { return Ok(None) };
    set_quota_namespace(state, batch, target, record.quota_namespace);
    tracing::info!(queue = %name, "created a default dead-letter queue");
    Ok(Some(target))
}

/// Moves the first of the expired `messages` as far as the dead-letter queue and the entry have room. Returns
/// how many moved, and what keeps the next one from moving. They are untracked and stand behind a live
/// message, so they cannot wait as dead messages.
pub(super) fn move_expired(
    state: &mut State,
    batch: &mut Batch,
    id: QueueId,
    messages: &[(MessageRef, &StoredMessage)],
) -> (usize, Option<StallReason>) {
    if state.check_disk_space().is_err() {
        return (0, Some(StallReason::DiskLow));
    }
    let target = match find_or_create_target(state, batch, id) {
        Ok(target) => target.and_then(|target| state.engine().queue(target)),
        Err(stall_reason) => return (0, Some(stall_reason)),
    };
    let Some((queue, target)) = state.engine().queue(id).zip(target) else { return (0, None) };
    let mut incoming = Incoming::default();
    let mut moves = Vec::new();
    let mut bytes = batch.bytes();
    let mut builder = MoveBuilder::new(state, queue, target.record().id);
    let mut stall_reason = None;
    for &(MessageRef { priority, .. }, message) in messages {
        if bytes >= state.settings().entry_bytes || moves.len() >= builder.allowed {
            break;
        }
        let entry = MoveEntry { priority, ..builder.build(message) };
        if let Err(full) = admit(&mut incoming, target, moved_size(&entry)) {
            stall_reason = Some(StallReason::Full(target.record().name.clone(), full.unit));
            break;
        }
        bytes += message.content.0.len();
        moves.push(entry);
    }
    let moved = moves.len();
    apply_moves(state, batch, id, MoveKind::Selected, moves);
    (moved, stall_reason)
}

/// Checks that `target` accepts one more dead letter of `size` bytes.
fn admit(incoming: &mut Incoming, target: &Queue, size: u32) -> Result<(), LimitExceeded> {
    match target.settings().overflow {
        Overflow::Reject => incoming.try_add(target, size),
        Overflow::DropOldest => Ok(()),
    }
}

/// The size of a moved message in its target.
fn moved_size(entry: &MoveEntry) -> u32 {
    entry.target.as_ref().map_or(entry.size, |target| target.content.size())
}

fn apply_moves(
    state: &mut State,
    batch: &mut Batch,
    queue: QueueId,
    kind: MoveKind,
    messages: Vec<MoveEntry>,
) {
    if messages.is_empty() {
        return;
    }
    let outcome = state.apply(batch, Command::Move { queue, kind, messages });
    if let Outcome::Moved { messages } = outcome {
        metrics::counter!("bbq_messages_dead_lettered_total").increment(messages);
        state.activity_mut(queue).dead_lettered += messages;
    }
    if state.engine().queue(queue).is_some_and(Queue::may_expire) {
        // Expiry pauses while too many messages are dead, so check the queue again.
        state.schedule_mut().schedule_dispatch(queue);
    }
}

/// Deletes dead messages that were already waiting when the queue got `discard_dead_letters`.
fn discard(state: &mut State, batch: &mut Batch, id: QueueId) {
    let Some(queue) = state.engine().queue(id) else { return };
    let message_ref = |sequence| {
        let DeliveryState { size, sub_queue, .. } = queue.delivery_state(sequence)?;
        Some(MessageRef { sequence, size: *size, priority: sub_queue.priority() })
    };
    let candidates = queue.dead().take(MOVE_MESSAGES_MAX).filter_map(message_ref).collect();
    if let Outcome::Dropped { messages } =
        state.apply(batch, Command::DeleteMessages { queue: id, candidates })
    {
        state.record_removal(batch.now, id, RemovalReason::Discarded, messages);
    }
    state.schedule_mut().schedule_dead_lettering(id);
}

/// The first dead messages of a queue that are only on disk, all from one sub-queue.
fn dead_messages_on_disk(state: &State, queue: &Queue) -> (SubQueue, Vec<Sequence>) {
    let mut sub_queue = None;
    let mut sequences = Vec::new();
    let mut bytes = 0;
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

/// Builds the moves of one command from a queue to its dead-letter queue.
struct MoveBuilder<'a> {
    queue: &'a Queue,
    target: QueueId,
    clock_offset: ClockOffset,
    /// The bytes that the namespace's quota has left after the moves so far.
    quota_free: u64,
    /// How many moves the command may have, so that the quota is not exceeded without bound.
    allowed: usize,
}

impl<'a> MoveBuilder<'a> {
    fn new(state: &State, queue: &'a Queue, target: QueueId) -> Self {
        let clock_offset = state.engine().record().clock_offset;
        let quota_free = state.accounts().quota_bytes_free(queue.record().id);
        let allowed = state.accounts().dead_letters_allowed(queue.record().id);
        Self { queue, target, clock_offset, quota_free, allowed }
    }

    /// The move of a dead message, with attributes that record why it died.
    fn build(&mut self, message: &StoredMessage) -> MoveEntry {
        let sequence = message.sequence;
        let size = message.content.size();
        let growth = |content: &Content| u64::from(content.size().saturating_sub(size));
        let mut content = content_for_move(message, self.attributes(sequence, usize::MAX));
        if growth(&content) > self.quota_free {
            content = content_for_move(message, self.attributes(sequence, SHORT_TEXT_BYTES));
        }
        self.quota_free = self.quota_free.saturating_sub(growth(&content));
        let priority =
            self.queue.delivery_state(sequence).map(|it| it.sub_queue.priority()).unwrap_or_default();
        MoveEntry {
            sequence,
            size,
            priority,
            key: None,
            target: Some(MoveTarget { queue: self.target, content }),
        }
    }

    /// The attributes of a dead letter, with error texts of at most `text_bytes`.
    fn attributes(&self, sequence: Sequence, text_bytes: usize) -> Attributes {
        let delivery_state = self.queue.delivery_state(sequence);
        let fit = |text: &str| cut_text(text, "quota", text_bytes);
        let reason = match delivery_state.map(|delivery_state| &delivery_state.status) {
            Some(DeliveryStatus::Dead { reason }) => fit(reason),
            // A message that moves without having been marked dead has expired; see `move_expired`.
            Some(_) | None => REASON_TIME_TO_LIVE.to_owned(),
        };
        let attributes = [
            ("queue", self.queue.record().name.to_string()),
            ("reason", reason),
            ("attempts", delivery_state.map_or(0, DeliveryState::counted_attempts).to_string()),
            ("sequence", sequence.to_string()),
        ];
        let failure =
            delivery_state.and_then(DeliveryState::last_failure).map(|Failure { error, consumer, at }| {
                let at = std::time::Duration::from_millis(self.clock_offset.wall(*at).0);
                [
                    ("error", fit(error)),
                    ("consumer", consumer.name.clone()),
                    ("peer", consumer.peer.clone()),
                    ("failed-at", prost_types::Timestamp::from(std::time::UNIX_EPOCH + at).to_string()),
                ]
            });
        let failure = failure.into_iter().flatten().filter(|(_, value)| !value.is_empty());
        let attributes = attributes.into_iter().chain(failure);
        attributes.map(|(key, value)| (format!("{ATTRIBUTE_PREFIX}{key}"), value)).collect()
    }
}

/// Prepares a message for another queue: replaces its dead-letter attributes with `attributes`, and reduces
/// its envelope to its keys and the first publish time.
pub(crate) fn content_for_move(message: &StoredMessage, attributes: Attributes) -> Content {
    let Envelope { key, fairness_key, .. } = message.content.envelope().unwrap_or_default();
    let envelope = Envelope {
        key,
        fairness_key,
        first_published_at: Some(message.first_published_at()),
        ..Envelope::default()
    };
    Content::new(&envelope, &replace_attributes(&message.content.message(), ATTRIBUTE_PREFIX, attributes))
}

/// The value of the attribute `bbq-dead-letter-KEY`.
pub fn dead_letter_attribute(content: &Content, key: &str) -> Option<String> {
    attribute_value(&content.message(), &format!("{ATTRIBUTE_PREFIX}{key}"))
}

/// The queue in which a dead letter died; `None` for other messages.
pub fn dead_letter_source(content: &Content) -> Option<QueueName> {
    dead_letter_attribute(content, "queue")?.parse().ok()
}

// Field numbers of `bbq.v1.Message`.
const ATTRIBUTES_FIELD: u32 = 2;
const DELAY_FIELD: u32 = 5;
const TIME_TO_LIVE_FIELD: u32 = 6;

/// A `bbq.v1.Message` with only its attributes.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AttributesOnly {
    #[prost(btree_map = "string, string", tag = "2")]
    pub(crate) attributes: Attributes,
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
pub fn attribute_value(message: &[u8], key: &str) -> Option<String> {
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
        attributes: Attributes,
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
