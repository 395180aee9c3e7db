//! The ids that a publisher can give a message: a message id and a deduplication id.
//!
//! The server identifies both by their hash. `job` has the records that they refer to.

use serde::{Deserialize, Serialize};

use crate::id::{QueueId, Sequence};

/// The first 128 bits of the SHA-256 of an id, big-endian. Nobody can construct two ids with the same hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IdHash(pub [u8; 16]);

impl From<u128> for IdHash {
    fn from(hash: u128) -> Self {
        Self(hash.to_be_bytes())
    }
}

impl IdHash {
    /// Stands for the message that a dead letter was made from; see [`IdKind::DeadLetter`].
    #[must_use]
    pub fn of_origin(queue: QueueId, sequence: Sequence) -> Self {
        Self::from(u128::from(queue.0) << 64 | u128::from(sequence.0))
    }

    /// The inverse of [`Self::of_origin`].
    #[must_use]
    pub fn origin(self) -> (QueueId, Sequence) {
        let [_, _, _, _, a, b, c, d, sequence @ ..] = self.0;
        (QueueId(u32::from_be_bytes([a, b, c, d])), Sequence(u64::from_be_bytes(sequence)))
    }
}

/// A 64-bit hash of the token name that has published a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PublisherId(pub [u8; 8]);

/// The kinds of record that the index can have for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum IdKind {
    /// `Message.id`, which is taken while its message is unfinished.
    Message,
    /// `Message.deduplication_id`, which is taken for the queue's `deduplication_window`.
    Deduplication,
    /// Links a dead letter to the record of the message that has died, and keeps that from expiring. Its hash is
    /// [`IdHash::of_origin`], and is never looked up.
    DeadLetter,
}

impl IdKind {
    pub const ALL: [Self; 3] = [Self::Message, Self::Deduplication, Self::DeadLetter];
}

/// Identifies an id across all queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IdKey {
    pub queue: QueueId,
    pub kind: IdKind,
    pub hash: IdHash,
}

/// A message's id as stored in an [`Envelope`](crate::Envelope).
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
    /// It is a dead letter. The id belongs to the queue in which it has died.
    DeadLetter = 3,
    /// It is a dead letter that has died again. It only carries the id for a redrive.
    None = 4,
}

impl IdClaim {
    pub(crate) const ALL: [Self; 5] =
        [Self::Keep, Self::ReplaceOwn, Self::ReplaceAny, Self::DeadLetter, Self::None];

    /// Whether the message takes its id in the queue that holds it.
    #[must_use]
    pub fn takes_id(self) -> bool {
        matches!(self, Self::Keep | Self::ReplaceOwn | Self::ReplaceAny)
    }
}
