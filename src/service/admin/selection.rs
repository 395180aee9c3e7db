//! The scan that finds the messages of a `MessageSelector`, for every call that takes one.
//!
//! A scan covers the named queue, its dead letters in its dead-letter queue, or one after the other. It runs in
//! bounded steps, so that a large queue cannot monopolize the broker. A page token carries it to the next call.
//!
//! Invariant: a scan ends with the last message that existed at its first call, so a message that is redriven
//! and dies again is not selected twice.

use std::collections::BTreeSet;

use bbq_broker::{
    BrokerError, ClockView, MessageState, Page, PageRequest, PeekedMessage, QueueView, attribute,
    dead_letter_attribute, dead_letter_source,
};
use bbq_types::{Attributes, Content, QueueName, QueueOrigin, QueueRecord, Sequence};
use prost::Message as _;
use tonic::{Code, Status};

use super::error_summary::summarize;
use super::failures::{self, Place};
use crate::service::caller::{Caller, Permission};
use crate::service::status::InvalidField;
use crate::service::validate::{ID_BYTES_MAX, ORDERING_KEY_MAX, SEARCH_BYTES_MAX};
use crate::service::{Services, audit, proto, validate};

/// The most messages that one call scans, and their greatest size.
const SCAN_MESSAGES_MAX: usize = 50_000;
const SCAN_BYTES_MAX: usize = 64 << 20;
/// The most messages that one request to the broker changes, and their greatest size.
pub(super) const STEP_MESSAGES_MAX: usize = 256;
pub(super) const STEP_BYTES_MAX: usize = 1 << 20;

/// A validated `MessageSelector`. The default matches every message.
#[derive(Default, PartialEq)]
pub(super) struct Selector {
    pub(super) sequences: BTreeSet<Sequence>,
    pub(super) state: Option<MessageState>,
    pub(super) attributes: Attributes,
    pub(super) kind: String,
    pub(super) group_id: String,
    /// In lower case.
    pub(super) search: String,
    pub(super) source: Option<QueueName>,
    pub(super) failed: bool,
    pub(super) fairness_key: String,
    pub(super) ordering_key: String,
    pub(super) id: String,
    pub(super) source_sequences: BTreeSet<u64>,
    pub(super) dead_letter: Option<bool>,
}

impl Selector {
    fn parse(wire: proto::MessageSelector, sequences_max: usize) -> Result<Self, InvalidField> {
        let state = match proto::MessageState::try_from(wire.state) {
            Ok(proto::MessageState::Unspecified) => None,
            Ok(proto::MessageState::Ready) => Some(MessageState::Ready),
            Ok(proto::MessageState::Scheduled) => Some(MessageState::Scheduled),
            Ok(proto::MessageState::Retrying) => Some(MessageState::Retrying),
            Ok(proto::MessageState::Leased) => Some(MessageState::Leased),
            Ok(proto::MessageState::Blocked) => Some(MessageState::Blocked),
            Ok(proto::MessageState::Dead) => Some(MessageState::Dead),
            Err(unknown) => return Err(InvalidField::new("selector.state", unknown.to_string())),
        };
        let source = match wire.source_queue.as_str() {
            "" => None,
            name => Some(validate::queue_name("selector.source_queue", name)?),
        };
        if !wire.sequences.is_empty() {
            validate::item_count("selector.sequences", wire.sequences.len(), sequences_max)?;
        }
        if !wire.source_sequences.is_empty() {
            validate::item_count("selector.source_sequences", wire.source_sequences.len(), sequences_max)?;
            if source.is_none() {
                let problem = "needs selector.source_queue, because each queue has its own numbers";
                return Err(InvalidField::new("selector.source_sequences", problem));
            }
        }
        validate::max_len("selector.fairness_key", &wire.fairness_key, ORDERING_KEY_MAX)?;
        validate::max_len("selector.ordering_key", &wire.ordering_key, ORDERING_KEY_MAX)?;
        validate::max_len("selector.id", &wire.id, ID_BYTES_MAX)?;
        validate::kind("selector.kind", &wire.kind)?;
        validate::max_len("selector.group_id", &wire.group_id, SEARCH_BYTES_MAX)?;
        validate::max_len("selector.search", &wire.search, SEARCH_BYTES_MAX)?;
        Ok(Self {
            sequences: wire.sequences.into_iter().map(Sequence).collect(),
            state,
            attributes: validate::parse_attribute_filter("selector.attributes", wire.attributes)?,
            kind: wire.kind,
            group_id: wire.group_id,
            search: wire.search.to_ascii_lowercase(),
            source,
            failed: wire.failed,
            fairness_key: wire.fairness_key,
            ordering_key: wire.ordering_key,
            id: wire.id,
            source_sequences: wire.source_sequences.into_iter().collect(),
            dead_letter: wire.dead_letter,
        })
    }

    /// Checks every field but `sequences`, which decide what is read. `queue` holds the message.
    fn matches(&self, peeked: &PeekedMessage, queue: &QueueName, place: Place, clock: &ClockView) -> bool {
        let content = &peeked.message.content;
        let message = content.message();
        let has_failed = place == Place::DeadLetterQueue || failures::has_failed(peeked);
        let state = if self.counts_as_dead(place) { MessageState::Dead } else { peeked.state };
        self.state.is_none_or(|selected| selected == state)
            // A message without an error would match the group of a blank one.
            && (self.group_id.is_empty() || has_failed || dead_letter_source(content).is_some())
            && (!self.failed || has_failed && peeked.state != MessageState::Leased)
            && (self.source.is_none() || self.source == source_of(peeked, queue))
            && (self.kind.is_empty() || self.kind == content.kind())
            && self.attributes.iter().all(|(key, value)| attribute(&message, key).as_ref() == Some(value))
            && (self.id.is_empty() || self.id == content.id_and_kind().0)
            && (self.source_sequences.is_empty() || self.has_source_sequence_of(content))
            && self.dead_letter.is_none_or(|wanted| wanted == is_waiting_dead_letter(peeked))
            && self.matches_keys(content)
            && self.matches_text(peeked, place, clock)
    }

    fn has_source_sequence_of(&self, content: &Content) -> bool {
        let sequence = dead_letter_attribute(content, "sequence").and_then(|text| text.parse().ok());
        sequence.is_some_and(|sequence| self.source_sequences.contains(&sequence))
    }

    /// Compares the keys' text. The envelope has only their hashes.
    fn matches_keys(&self, content: &Content) -> bool {
        if self.fairness_key.is_empty() && self.ordering_key.is_empty() {
            return true;
        }
        let message = proto::Message::decode(content.message()).unwrap_or_default();
        (self.fairness_key.is_empty() || self.fairness_key == message.fairness_key)
            && (self.ordering_key.is_empty() || self.ordering_key == message.ordering_key)
    }

    /// Whether every message at `place` counts as dead, whatever its state in the queue that holds it.
    fn counts_as_dead(&self, place: Place) -> bool {
        place == Place::DeadLetterQueue && (self.failed || self.state == Some(MessageState::Dead))
    }

    /// Checks `group_id` and `search`, for which the whole message must be decoded.
    fn matches_text(&self, peeked: &PeekedMessage, place: Place, clock: &ClockView) -> bool {
        if self.group_id.is_empty() && self.search.is_empty() {
            return true;
        }
        let error = failures::describe(peeked.clone(), place, clock).failure.unwrap_or_default().error;
        if !self.group_id.is_empty() && self.group_id != failures::group_id(&summarize(&error)) {
            return false;
        }
        if self.search.is_empty() {
            return true;
        }
        let message = proto::Message::decode(peeked.message.content.message()).unwrap_or_default();
        let contains =
            |text: &[u8]| memchr::memmem::find(&text.to_ascii_lowercase(), self.search.as_bytes()).is_some();
        [error.as_bytes(), &message.body, message.fairness_key.as_bytes()].into_iter().any(contains)
    }
}

/// The queue that a dead letter in `queue` came from: `queue` itself, if it has not moved yet. `None` for other
/// messages.
pub(super) fn source_of(peeked: &PeekedMessage, queue: &QueueName) -> Option<QueueName> {
    let is_pending = peeked.state == MessageState::Dead;
    dead_letter_source(&peeked.message.content).or_else(|| is_pending.then(|| queue.clone()))
}

fn is_waiting_dead_letter(peeked: &PeekedMessage) -> bool {
    peeked.state == MessageState::Dead
        || peeked.state == MessageState::Ready && dead_letter_source(&peeked.message.content).is_some()
}

/// The content of a page token.
#[derive(Clone, Copy)]
pub(super) struct Cursor {
    /// Where the next step starts. `None` once the scan is complete.
    position: Option<(Place, Sequence)>,
    /// The next sequence numbers of the two queues at the scan's first call.
    queue_end: Sequence,
    dead_letters_end: Sequence,
}

impl Cursor {
    /// Returns `None` for the empty token of a first call.
    pub(super) fn parse(token: &str) -> Result<Option<Self>, InvalidField> {
        let invalid =
            || InvalidField::new("page_token", "must be the next_page_token of the previous page, or empty");
        let sequence = |text: &str| text.parse().map(Sequence).map_err(|_| invalid());
        let parts: Vec<_> = token.splitn(4, '.').collect();
        match parts[..] {
            [""] => Ok(None),
            [place @ ("q" | "d"), from, queue_end, dead_letters_end] => Ok(Some(Self {
                position: Some((
                    if place == "q" { Place::Queue } else { Place::DeadLetterQueue },
                    sequence(from)?,
                )),
                queue_end: sequence(queue_end)?,
                dead_letters_end: sequence(dead_letters_end)?,
            })),
            _ => Err(invalid()),
        }
    }
}

/// The matches of one step, in sequence order.
pub(super) struct Step {
    pub(super) place: Place,
    /// The queue that holds them.
    pub(super) queue: QueueName,
    pub(super) matches: Vec<PeekedMessage>,
}

/// The queue that a request names, and the permission that the caller has been found to have on it.
pub(super) struct Scope {
    pub(super) queue: QueueName,
    permission: Permission,
}

/// The part of a scan that one call runs.
pub(super) struct Scan {
    queue: QueueName,
    /// Set if the scan covers dead letters, and their queue exists.
    dead_letter_queue: Option<QueueName>,
    selector: Selector,
    cursor: Cursor,
    /// The listed sequences from this call's start on that have not matched yet.
    unmatched: BTreeSet<Sequence>,
    scanned_messages: usize,
    scanned_bytes: usize,
}

impl Services {
    /// Authorizes, audits and validates the two fields with which a request selects messages. `permission` is what
    /// the call needs on each queue that it scans.
    pub(super) fn authorize_selector(
        &mut self,
        caller: &Caller,
        permission: Permission,
        queue: &str,
        selector: Option<proto::MessageSelector>,
    ) -> Result<(Scope, Selector), Status> {
        let queue = validate::queue_name("queue", queue)?;
        self.authorize(caller, &[permission], &queue)?;
        let selector = selector.unwrap_or_default();
        caller.audit.set_request(&[audit::selector(&selector)]);
        Ok((Scope { queue, permission }, Selector::parse(selector, self.limits.batch_items)?))
    }

    /// Starts a scan, or continues it at `resumed`.
    pub(super) async fn scan(
        &mut self,
        caller: &Caller,
        Scope { queue, permission }: Scope,
        selector: Selector,
        resumed: Option<Cursor>,
    ) -> Result<Scan, Status> {
        let QueueView { record, depth, .. } = self.broker.show(queue.clone()).await?;
        let is_source = selector.source.as_ref() == Some(&queue);
        let is_listed = !selector.sequences.is_empty();
        // Pending dead letters come first. Once the call has made room in a full dead-letter queue, they would
        // move there, beyond the end of the scan.
        let first =
            if is_source && (is_listed || depth.dead == 0) { Place::DeadLetterQueue } else { Place::Queue };
        let (place, from) = resumed.and_then(|cursor| cursor.position).unwrap_or((first, Sequence(0)));
        let mut dead_letters = None;
        let needs_dead_letters = is_source || place == Place::DeadLetterQueue;
        if needs_dead_letters || selector.failed && !is_listed {
            dead_letters = match self.find_dead_letter_queue(caller, permission, &record).await {
                // The caller still gets the failures in the queue itself.
                Err(denied) if denied.code() == Code::PermissionDenied && !needs_dead_letters => None,
                found => found?.map(|view| view.record),
            };
        }
        let start = Cursor {
            position: Some((place, from)),
            queue_end: record.next_sequence,
            dead_letters_end: dead_letters.as_ref().map_or(Sequence(0), |record| record.next_sequence),
        };
        Ok(Scan {
            queue,
            dead_letter_queue: dead_letters.map(|record| record.name),
            unmatched: selector.sequences.range(from..).copied().collect(),
            selector,
            cursor: resumed.unwrap_or(start),
            scanned_messages: 0,
            scanned_bytes: 0,
        })
    }

    /// The named or default dead-letter queue of `source`, if it exists. The caller needs `permission` on it.
    async fn find_dead_letter_queue(
        &mut self,
        caller: &Caller,
        permission: Permission,
        source: &QueueRecord,
    ) -> Result<Option<QueueView>, Status> {
        let named = source.settings.dead_letter_queue.clone();
        let Some(name) = named.clone().or_else(|| source.name.default_dead_letter_queue()) else {
            return Ok(None);
        };
        let is_target = |view: &QueueView| named.is_some() || view.record.origin == QueueOrigin::Server;
        let view = match self.broker.show(name.clone()).await {
            Ok(view) if is_target(&view) => view,
            Ok(_) | Err(BrokerError::NoQueue(_)) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        self.authorize(caller, &[permission], &name)?;
        Ok(Some(view))
    }
}

impl Scan {
    pub(super) fn dead_letter_queue(&self) -> Option<&QueueName> {
        self.dead_letter_queue.as_ref()
    }

    /// Runs a step whose matches fit into one journal entry. `None` once this call has scanned enough.
    pub(super) async fn step(&mut self, services: &Services) -> Result<Option<Step>, Status> {
        self.step_within(services, STEP_MESSAGES_MAX, STEP_BYTES_MAX).await
    }

    /// Like [`Self::step`], but reads up to `count` messages and `bytes` of content.
    pub(super) async fn step_within(
        &mut self,
        services: &Services,
        count: usize,
        bytes: usize,
    ) -> Result<Option<Step>, Status> {
        if self.scanned_messages >= SCAN_MESSAGES_MAX || self.scanned_bytes >= SCAN_BYTES_MAX {
            return Ok(None);
        }
        let Some((place, from)) = self.cursor.position else { return Ok(None) };
        let (queue, end) = match (place, &self.dead_letter_queue) {
            (Place::Queue, _) => (self.queue.clone(), self.cursor.queue_end),
            (Place::DeadLetterQueue, Some(name)) => (name.clone(), self.cursor.dead_letters_end),
            // No message has died yet.
            (Place::DeadLetterQueue, None) => {
                self.cursor.position = None;
                return Ok(None);
            }
        };
        let Page { mut items, next } =
            self.read(services, queue.clone(), place, PageRequest { from, count }, bytes).await?;
        self.cursor.position = match next {
            Some(next) if next < end => Some((place, next)),
            // The queue itself is done, and its dead-letter queue follows.
            _ if place == Place::Queue && self.dead_letter_queue.is_some() => {
                Some((Place::DeadLetterQueue, Sequence(0)))
            }
            _ => None,
        };
        // An empty page has cost the broker a search too.
        self.scanned_messages += items.len().max(STEP_MESSAGES_MAX / 2);
        self.scanned_bytes += items.iter().map(|peeked| peeked.message.content.0.len()).sum::<usize>();
        if place == Place::DeadLetterQueue {
            // Several queues can share a dead-letter queue.
            items.retain(|peeked| dead_letter_source(&peeked.message.content).as_ref() == Some(&self.queue));
        }
        let clock = services.broker.clock();
        items.retain(|peeked| {
            peeked.message.sequence < end && self.selector.matches(peeked, &queue, place, clock)
        });
        for peeked in &items {
            self.unmatched.remove(&peeked.message.sequence);
        }
        Ok(Some(Step { place, queue, matches: items }))
    }

    /// Reads candidates with the narrowest request that the broker has for the selector.
    async fn read(
        &self,
        services: &Services,
        queue: QueueName,
        place: Place,
        request: PageRequest<Sequence>,
        bytes: usize,
    ) -> Result<Page<PeekedMessage, Sequence>, BrokerError> {
        if !self.selector.sequences.is_empty() {
            let mut listed = self.selector.sequences.range(request.from..);
            let batch: Vec<_> = listed.by_ref().take(request.count).copied().collect();
            let after_batch = listed.next().copied();
            let page = services.broker.find(queue, batch, bytes).await?;
            Ok(Page { items: page.items, next: page.next.into_iter().chain(after_batch).min() })
        } else if place == Place::Queue && self.selector.source.as_ref() == Some(&queue) {
            services.broker.peek(queue, request, Some(MessageState::Dead), bytes).await
        } else if place == Place::Queue && self.selector.failed {
            services.broker.peek_failed(queue, request, bytes).await
        } else {
            let state = if self.selector.counts_as_dead(place) { None } else { self.selector.state };
            services.broker.peek(queue, request, state, bytes).await
        }
    }

    /// Continues at a match of the last step that the caller had no room for.
    pub(super) fn rewind(&mut self, place: Place, sequence: Sequence) {
        self.cursor.position = Some((place, sequence));
    }

    /// Whether the scan will not return to a match of the last step; see [`Self::rewind`].
    pub(super) fn has_passed(&self, place: Place, sequence: Sequence) -> bool {
        self.cursor.position.is_none_or(|(next_place, next)| next_place != place || sequence < next)
    }

    /// The listed sequences that this call has passed without a match.
    pub(super) fn missing(&self) -> Vec<u64> {
        let is_passed = |sequence: &&Sequence| self.cursor.position.is_none_or(|(_, next)| **sequence < next);
        self.unmatched.iter().take_while(is_passed).map(|sequence| sequence.0).collect()
    }

    pub(super) fn page_token(&self) -> String {
        let Cursor { position, queue_end, dead_letters_end } = self.cursor;
        let Some((place, from)) = position else { return String::new() };
        format!("{}.{from}.{queue_end}.{dead_letters_end}", if place == Place::Queue { 'q' } else { 'd' })
    }
}
