//! The records of message ids and deduplication ids, and the outcomes of the messages that have one.
//!
//! Both kinds of id are in one index on disk, which the engine never reads. The engine reports [`IdChange`]s to the
//! store. The leader looks ids up before it builds a command, and the command carries the [`IdHolder`]s that it found.
//!
//! An id refers to one [`IdRecord`]: that of its newest message or, if that was removed while an older one was
//! running, that of the older one. The record lives while its message or that message's dead letter exists, and for the
//! queue's `outcome_retention` after the message has ended.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{QueueId, Sequence};
use crate::lease::{DeliveryState, DeliveryStatus};
use crate::message::IdHolder;
use crate::message_id::{IdHash, IdKey, IdKind, PublisherId};
use crate::retry::REASON_DISK_DAMAGE;
use crate::sub_queue::{Priority, SubQueue};
use crate::time::{Millis, Timestamp};

/// The longest result that is kept, in bytes.
pub const RESULT_BYTES_MAX: usize = 16 << 10;
/// The longest progress that is kept, in bytes.
pub const PROGRESS_BYTES_MAX: usize = 1 << 10;
/// The size of an outcome's index rows. It counts against the budget, like the id, kind, result and error text.
pub const OUTCOME_OVERHEAD_BYTES: u64 = 200;

/// A message in any queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    pub queue: QueueId,
    pub holder: IdHolder,
}

/// The ids of a publication that are taken. None of their messages may be paged.
pub type TakenIds = BTreeMap<IdKey, IdHolder>;

/// The records of those ids of a call that the index has.
pub type FoundIds = BTreeMap<IdKey, IdRecord>;

/// The index's record for one id of one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdRecord {
    pub hash: IdHash,
    /// `Message.id`. Empty unless the record is of [`IdKind::Message`].
    pub text: String,
    /// `Message.kind`, likewise.
    pub kind: String,
    pub publisher: PublisherId,
    /// When the message was published to its first queue.
    pub published_at: Timestamp,
    pub holder: IdHolder,
    /// The newer message from which this one has got its id back; see [`IdChange::Reclaimed`].
    pub reclaimed_from: Option<Sequence>,
    /// `None` while the message is in its queue.
    pub outcome: Option<MessageOutcome>,
}

impl IdRecord {
    /// The record of a message that has just been stored, without texts.
    #[must_use]
    pub fn new(hash: IdHash, holder: IdHolder) -> Self {
        Self {
            hash,
            text: String::new(),
            kind: String::new(),
            publisher: PublisherId::default(),
            published_at: holder.stored_at,
            holder,
            reclaimed_from: None,
            outcome: None,
        }
    }

    /// Where the message was last stored: in `queue`, which is the record's, or as a dead letter. `None` if it has
    /// ended in another way.
    #[must_use]
    pub fn location(&self, queue: QueueId) -> Option<Location> {
        match &self.outcome {
            None => Some(Location { queue, holder: self.holder }),
            Some(outcome) => outcome.dead_letter.as_deref().copied(),
        }
    }
}

/// Why a message has left its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum OutcomeKind {
    Acked,
    DeadLettered,
    /// It died, and no dead letter has its body: that was deleted, or destroyed by disk damage.
    Discarded,
    Cancelled,
    Replaced,
    Expired,
    /// `DROP_OLDEST` made room.
    Overflow,
    Deleted,
    Purged,
    /// An operator moved it to another queue.
    Moved,
}

impl OutcomeKind {
    /// Whether the message's deduplication id stays taken. A duplicate is confirmed as stored, which is only honest
    /// if the original was dealt with.
    #[must_use]
    pub fn keeps_deduplication_id(self) -> bool {
        match self {
            Self::Acked | Self::DeadLettered | Self::Cancelled | Self::Replaced | Self::Moved => true,
            Self::Discarded | Self::Expired | Self::Overflow | Self::Deleted | Self::Purged => false,
        }
    }
}

/// The result that came with an ack.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AckResult {
    #[default]
    None,
    /// At most [`RESULT_BYTES_MAX`].
    Kept(#[serde(with = "crate::codec::byte_string")] Bytes),
    /// It was too large, or there was no room for it.
    Dropped,
}

impl AckResult {
    /// The length of a kept result, and otherwise 0.
    #[must_use]
    pub fn bytes(&self) -> usize {
        if let Self::Kept(result) = self { result.len() } else { 0 }
    }
}

/// The place of a *payload*, which is a result or an error text, among those of its queue. It is the same on every
/// node. The upper 48 bits are the time, so the positions alone tell which payloads have expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PayloadPosition(pub u64);

impl PayloadPosition {
    const PER_MILLISECOND: u64 = 1 << 16;

    /// Treats `self` as the first unused position, and takes one for a message that ends at `now`.
    #[must_use]
    pub fn allocate(&mut self, now: Timestamp) -> Self {
        let position = self.0.max(Self::first_at(now).0);
        self.0 = position.saturating_add(1);
        Self(position)
    }

    /// The first position of the messages that end at `time`.
    #[must_use]
    pub fn first_at(time: Timestamp) -> Self {
        Self(time.0.saturating_mul(Self::PER_MILLISECOND).min(u64::MAX / 2))
    }

    /// When the payload's message has ended.
    #[must_use]
    pub fn time(self) -> Timestamp {
        Timestamp(self.0 / Self::PER_MILLISECOND)
    }
}

/// How a message has ended. The index on disk has only the positions of its error text and of a kept result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageOutcome {
    pub kind: OutcomeKind,
    pub at: Timestamp,
    /// The attempts that count towards `max_attempts`.
    pub attempts: u32,
    /// How long before `at` the attempt began that has ended the message. `None` if no attempt has.
    pub ran_for: Option<Millis>,
    /// The error of its last failed attempt, or else the reason why it died.
    pub error: Option<Arc<str>>,
    pub error_position: Option<PayloadPosition>,
    pub result: AckResult,
    pub result_position: Option<PayloadPosition>,
    /// Where its dead letter was stored.
    pub dead_letter: Option<Box<Location>>,
}

impl MessageOutcome {
    /// The outcome of a message that is removed for the reason `kind`. `state` is `None` if it was not tracked. A
    /// message that has died counts as dead, whatever removes it.
    #[must_use]
    pub fn new(kind: OutcomeKind, state: Option<&DeliveryState>, now: Timestamp) -> Self {
        let dead_reason = state.and_then(|state| match &state.status {
            DeliveryStatus::Dead { reason } => Some(reason),
            _ => None,
        });
        let kind = match dead_reason {
            None => kind,
            Some(reason) if kind == OutcomeKind::Moved && **reason != *REASON_DISK_DAMAGE => {
                OutcomeKind::DeadLettered
            }
            Some(_) => OutcomeKind::Discarded,
        };
        let failure = state.and_then(DeliveryState::last_failure);
        let leased_at = state.and_then(DeliveryState::lease).map(|lease| lease.granted_at);
        let started_at = leased_at.or(dead_reason.and(failure).map(|failure| failure.started_at));
        Self {
            kind,
            at: now,
            attempts: state.map_or(0, DeliveryState::counted_attempts),
            ran_for: started_at.map(|at| now.since(at)),
            error: failure.map(|failure| &failure.error).or(dead_reason).cloned(),
            error_position: None,
            result: AckResult::None,
            result_position: None,
            dead_letter: None,
        }
    }
}

/// A change to the index of one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdChange {
    /// A message was stored, and the id now refers to it.
    Added(IdKind, Box<IdRecord>),
    /// A message was removed. It may have no id, which the engine doesn't know.
    Ended(Sequence, MessageOutcome),
    /// The ack that has just ended a message had a result.
    Result(Sequence, AckResult, PayloadPosition),
    /// The message that has just ended is now this dead letter.
    DeadLettered(Sequence, Location),
    /// The successor `from` was removed, so the id refers to the running message `sequence` again.
    Reclaimed { hash: IdHash, sequence: Sequence, from: Sequence },
    /// The untracked messages of one priority were purged.
    Purged(PurgedRange),
}

/// Stands for the outcomes of a purge's untracked messages, which it does not visit one by one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgedRange {
    pub priority: Priority,
    pub sequences: Range<Sequence>,
    /// The number of messages, with or without an id.
    pub messages: u64,
    pub at: Timestamp,
}

impl PurgedRange {
    /// The outcome of a message that has no other. `None` if it is not in the range.
    #[must_use]
    pub fn outcome_of(&self, holder: IdHolder) -> Option<MessageOutcome> {
        let is_purged =
            holder.sub_queue == SubQueue::of(self.priority) && self.sequences.contains(&holder.sequence);
        is_purged.then(|| MessageOutcome::new(OutcomeKind::Purged, None, self.at))
    }
}

/// A place in the order in which a queue's ids expire. One ack can end thousands of messages, so the time alone would
/// be too coarse for an eviction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ExpiryKey {
    /// When the message ended or, for a deduplication id, was published.
    pub at: Timestamp,
    pub sequence: Sequence,
}

/// The first key with that time.
impl From<Timestamp> for ExpiryKey {
    fn from(at: Timestamp) -> Self {
        Self { at, sequence: Sequence(0) }
    }
}
