//! Message ids, deduplication ids, and the outcomes of the messages that have one.
//!
//! Both kinds of id are in one index on disk, which the engine never reads. The engine reports [`IdChange`]s to the
//! store. The leader looks ids up before it builds a command, and the command carries the [`IdHolder`]s that it found.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    DeliveryState, DeliveryStatus, Duration, MessageRef, Priority, QueueId, QueueRecord, REASON_DISK_DAMAGE,
    Sequence, SubQueue, Timestamp,
};

/// The longest result that is kept, in bytes.
pub const RESULT_BYTES_MAX: usize = 16 << 10;
/// The longest progress that is kept, in bytes.
pub const PROGRESS_BYTES_MAX: usize = 1 << 10;

/// The first 128 bits of the SHA-256 of an id, big-endian. Nobody can construct two ids with the same hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IdHash(pub [u8; 16]);

impl From<u128> for IdHash {
    fn from(hash: u128) -> Self {
        Self(hash.to_be_bytes())
    }
}

/// A 64-bit hash of the token name that has published a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PublisherId(pub [u8; 8]);

/// The two kinds of id. A message can have one of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum IdKind {
    /// `Message.id`, which is taken while its message is unfinished.
    Message,
    /// `Message.deduplication_id`, which is taken for the queue's `deduplication_window`.
    Deduplication,
}

/// Identifies an id across all queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IdKey {
    pub queue: QueueId,
    pub kind: IdKind,
    pub hash: IdHash,
}

/// What an [`Envelope`](crate::Envelope) holds of a message's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct MessageId {
    pub hash: IdHash,
    pub publisher: PublisherId,
    pub claim: IdClaim,
}

/// How a new message treats an unfinished one with its id. The discriminants are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IdClaim {
    /// The new message is not stored.
    Keep = 0,
    /// It replaces a message of the same publisher.
    ReplaceOwn = 1,
    /// It replaces any message, because its publisher may manage the queue.
    ReplaceAny = 2,
    /// It is a dead letter, which only carries the id for a redrive. The index doesn't list it.
    None = 3,
}

impl IdClaim {
    pub(crate) const ALL: [Self; 4] = [Self::Keep, Self::ReplaceOwn, Self::ReplaceAny, Self::None];
}

/// The message that an id refers to, with what the engine needs to find and remove it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdHolder {
    pub sequence: Sequence,
    /// In bytes.
    pub size: u32,
    pub sub_queue: SubQueue,
}

impl From<IdHolder> for MessageRef {
    fn from(IdHolder { sequence, size, sub_queue }: IdHolder) -> Self {
        Self { sequence, size, priority: sub_queue.priority() }
    }
}

/// The ids of a publication that are taken. None of their messages may be paged.
pub type TakenIds = BTreeMap<IdKey, IdHolder>;

/// The records of those ids of a call that the index has.
pub type FoundIds = BTreeMap<IdKey, IdRecord>;

/// What the index keeps for one id of one message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdRecord {
    pub hash: IdHash,
    /// Empty for a deduplication id.
    pub text: String,
    pub publisher: PublisherId,
    /// When the message was published to its first queue.
    pub published_at: Timestamp,
    pub holder: IdHolder,
    /// `None` while the message is in its queue, and if a purge has removed it while it was untracked.
    pub outcome: Option<MessageOutcome>,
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

/// How a message has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageOutcome {
    pub kind: OutcomeKind,
    pub at: Timestamp,
    /// The attempts that count towards `max_attempts`.
    pub attempts: u32,
    /// How long the message had been leased when it ended. `None` if it was not leased.
    pub ran_for: Option<Duration>,
    /// The error of its last failed attempt, or else the reason why it died.
    #[serde(with = "crate::codec::optional_shared")]
    pub error: Option<Arc<str>>,
    pub result: AckResult,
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
        let last_error = state.and_then(DeliveryState::last_failure).map(|failure| &failure.error);
        Self {
            kind,
            at: now,
            attempts: state.map_or(0, DeliveryState::counted_attempts),
            ran_for: state.and_then(DeliveryState::lease).map(|lease| now.since(lease.granted_at)),
            error: last_error.or(dead_reason).cloned(),
            result: AckResult::None,
        }
    }
}

/// Why a leased message gets no further attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Withdrawal {
    pub id: IdHash,
    /// Whether its consumer is asked to stop. Otherwise the message has only been replaced.
    pub is_cancelled: bool,
    /// The newest message with the same id, which is not leased before this one has ended.
    pub successor: Option<Sequence>,
}

/// A change to the index of one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdChange {
    /// A message was stored, and the id now refers to it.
    Added(IdKind, Box<IdRecord>),
    /// A message was removed. It may have no id, which the engine doesn't know.
    Ended(Sequence, MessageOutcome),
    /// The ack that has just ended a message had a result.
    Result(Sequence, AckResult),
    /// The untracked messages of one priority were purged.
    Purged { priority: Priority, sequences: Range<Sequence>, at: Timestamp },
}

impl QueueRecord {
    /// When the index forgets an id: a deduplication id that was published at `since`, or the id of a message that
    /// ended then.
    #[must_use]
    pub fn id_expires_at(&self, kind: IdKind, since: Timestamp) -> Timestamp {
        match kind {
            IdKind::Deduplication => since.after(self.settings.deduplication_window),
            IdKind::Message if since < self.outcomes_from => Timestamp(0),
            IdKind::Message => since.after(self.settings.outcome_retention),
        }
    }
}
