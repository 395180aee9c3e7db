//! Stored messages. Below the service layer a message is opaque protobuf bytes, optionally prefixed with an
//! [`Envelope`] that holds the fields the server acts on:
//!
//! `0x01 | flags: u8 | deduplication id: u128 | priority: u8 | delay: u64 | time to live: u64 | key: u128 |
//! first published at: u64 | fairness key: u64 | id: hash u128, publisher u64, claim u8`
//!
//! The bits of `flags`, lowest first, say which of the eight later fields are present. Integers are big-endian, and
//! times are in milliseconds. An empty envelope is omitted. That is unambiguous, because no protobuf message
//! starts with `0x01`.
//!
//! No protobuf message starts with any byte below 8, which would be field number 0. `0x02` is reserved for an envelope
//! with a second byte of flags. Only a message that has a ninth field will use it, so all others keep their bytes.

use std::num::NonZeroU64;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::Sequence;
use crate::message_id::{IdClaim, IdHash, IdKind, MessageId, PublisherId};
use crate::sub_queue::{Priority, SubQueue};
use crate::time::{Millis, Timestamp, WallTime};

/// The longest delay of a single message: ten years.
pub const MESSAGE_DELAY_MAX: Millis = Millis::seconds(3653 * 24 * 60 * 60);
/// The longest `delay` of a queue.
pub const DELAY_MAX: Millis = Millis::seconds(30 * 24 * 60 * 60);

const MAGIC: u8 = 1;
/// The first byte of [`Content::lost`]. As a protobuf tag, it has an invalid wire type.
const LOST_MAGIC: u8 = 6;

/// A 128-bit hash of a message's ordering key. A collision is harmless: the messages of both keys are then
/// ordered as if they had the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OrderingKey(pub [u64; 2]);

/// A 64-bit hash of a message's fairness key. Two keys that collide share their turns and their limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FairnessKey(pub NonZeroU64);

impl FairnessKey {
    pub const MIN: Self = Self(NonZeroU64::MIN);
    pub const MAX: Self = Self(NonZeroU64::MAX);
}

impl From<u128> for FairnessKey {
    fn from(hash: u128) -> Self {
        let [_, low] = split_u128(hash);
        NonZeroU64::new(low).map_or(Self::MIN, Self)
    }
}

/// The fields of a message that the server acts on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Envelope {
    /// The hash of the message's deduplication id. A queue stores only one message with this id per
    /// deduplication window.
    pub deduplication: Option<IdHash>,
    pub priority: Priority,
    /// The time before the message becomes ready, up to [`MESSAGE_DELAY_MAX`]. Zero means no delay.
    pub delay: Millis,
    /// How long after its publish the message expires. If the queue also has a time to live, the shorter of
    /// the two applies.
    pub time_to_live: Option<Millis>,
    /// The hash of the message's ordering key. A `BY_KEY` queue delivers messages with the same key in order.
    pub key: Option<OrderingKey>,
    /// When the message was published, if it has since moved to another queue. The server sets it.
    pub first_published_at: Option<Timestamp>,
    /// The hash of the message's fairness key. In an unordered queue, keys take turns.
    pub fairness_key: Option<FairnessKey>,
    /// The text of the id is in the message; see [`Content::id_and_kind`].
    pub id: Option<MessageId>,
}

impl Envelope {
    /// The ids that the index lists for the message.
    pub fn ids(&self) -> impl Iterator<Item = (IdKind, IdHash)> + use<> {
        let id = self.id.filter(|id| id.claim.takes_id()).map(|id| (IdKind::Message, id.hash));
        id.into_iter().chain(self.deduplication.map(|hash| (IdKind::Deduplication, hash)))
    }

    /// Appends the envelope, unless it is empty.
    pub fn encode(&self, out: &mut Vec<u8>) {
        if *self == Self::default() {
            return;
        }
        let Self { deduplication, priority, delay, time_to_live, key, first_published_at, fairness_key, id } =
            *self;
        let start = out.len();
        out.extend_from_slice(&[MAGIC, 0]);
        let mut write_field = |flag: u8, bytes: &[u8]| {
            out[start + 1] |= flag;
            out.extend_from_slice(bytes);
        };
        if let Some(id) = deduplication {
            write_field(1, &id.0);
        }
        if priority != Priority::default() {
            write_field(2, &[priority.number()]);
        }
        if delay != Millis::default() {
            write_field(4, &delay.0.to_be_bytes());
        }
        if let Some(time) = time_to_live {
            write_field(8, &time.0.to_be_bytes());
        }
        if let Some(key) = key {
            write_field(16, &join_u128(key.0));
        }
        if let Some(at) = first_published_at {
            write_field(32, &at.0.to_be_bytes());
        }
        if let Some(key) = fairness_key {
            write_field(64, &key.0.get().to_be_bytes());
        }
        if let Some(MessageId { hash, publisher, claim }) = id {
            for bytes in [&hash.0[..], &publisher.0, &[claim as u8]] {
                write_field(128, bytes);
            }
        }
    }

    /// Decodes the envelope at the start of `content` and returns it with its encoded length.
    /// `None` if there is no envelope or it is malformed.
    #[must_use]
    pub fn decode(content: &[u8]) -> Option<(Self, usize)> {
        let [MAGIC, flags, rest @ ..] = content else { return None };
        let mut rest = rest;
        let mut envelope = Self::default();
        if flags & 1 != 0 {
            envelope.deduplication = Some(IdHash(read_array(&mut rest)?));
        }
        if flags & 2 != 0 {
            let (&priority, after) = rest.split_first()?;
            envelope.priority = Priority::new(priority.into())?;
            rest = after;
        }
        if flags & 4 != 0 {
            envelope.delay = Millis(read_u64(&mut rest)?);
        }
        if flags & 8 != 0 {
            envelope.time_to_live = Some(Millis(read_u64(&mut rest)?));
        }
        if flags & 16 != 0 {
            envelope.key = Some(OrderingKey([read_u64(&mut rest)?, read_u64(&mut rest)?]));
        }
        if flags & 32 != 0 {
            envelope.first_published_at = Some(Timestamp(read_u64(&mut rest)?));
        }
        if flags & 64 != 0 {
            envelope.fairness_key = Some(FairnessKey(NonZeroU64::new(read_u64(&mut rest)?)?));
        }
        if flags & 128 != 0 {
            let hash = IdHash(read_array(&mut rest)?);
            let publisher = PublisherId(read_array(&mut rest)?);
            let [claim] = read_array(&mut rest)?;
            envelope.id = Some(MessageId { hash, publisher, claim: *IdClaim::ALL.get(usize::from(claim))? });
        }
        Some((envelope, content.len() - rest.len()))
    }
}

/// The inverse of [`split_u128`], as big-endian bytes.
fn join_u128([high, low]: [u64; 2]) -> [u8; 16] {
    (u128::from(high) << 64 | u128::from(low)).to_be_bytes()
}

fn read_array<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
    let (bytes, rest) = input.split_first_chunk()?;
    *input = rest;
    Some(*bytes)
}

fn read_u64(input: &mut &[u8]) -> Option<u64> {
    read_array(input).map(u64::from_be_bytes)
}

/// Returns the high and the low 64 bits.
#[must_use]
pub fn split_u128(hash: u128) -> [u64; 2] {
    let low = u64::try_from(hash & u128::from(u64::MAX)).unwrap_or_default();
    let high = u64::try_from(hash >> 64).unwrap_or_default();
    [high, low]
}

/// The first 128 bits of a hash, such as a SHA-256, as a big-endian number.
#[must_use]
pub fn first_128_bits(hash: &[u8]) -> u128 {
    hash.iter().take(16).fold(0, |bits, &byte| bits << 8 | u128::from(byte))
}

impl From<u128> for OrderingKey {
    fn from(hash: u128) -> Self {
        Self(split_u128(hash))
    }
}

/// A message as stored: an optional [`Envelope`], then the protobuf bytes that the service validated.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Content(#[serde(with = "crate::codec::byte_string")] pub Bytes);

/// A message in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMessage {
    pub sequence: Sequence,
    /// The timestamp of the log entry that stored the message in this queue. Its time to live and its age
    /// count from here.
    pub published_at: Timestamp,
    pub content: Content,
}

impl StoredMessage {
    /// When the message was published to its first queue, before any dead-lettering or redrive.
    #[must_use]
    pub fn first_published_at(&self) -> Timestamp {
        self.content.envelope().and_then(|envelope| envelope.first_published_at).unwrap_or(self.published_at)
    }
}

impl Content {
    /// Neighbouring messages share a buffer of at most this many bytes, which bounds the memory that one
    /// message can keep from being freed.
    pub const SHARED_BUFFER_BYTES_MAX: usize = 32 << 10;

    /// Prefixes an encoded message with `envelope`.
    #[must_use]
    pub fn new(envelope: &Envelope, message: &[u8]) -> Self {
        let mut bytes = Vec::new();
        envelope.encode(&mut bytes);
        bytes.extend_from_slice(message);
        Self(bytes.into())
    }

    /// The marker that takes the place of `size` bytes of content that disk damage has destroyed. It has the same
    /// size, so that the queue's totals stay right. It is never delivered, and reads as an empty message.
    #[must_use]
    pub fn lost(size: usize) -> Self {
        Self(std::iter::once(LOST_MAGIC).chain(std::iter::repeat(0xff)).take(size).collect())
    }

    /// Whether this is a marker of [`Self::lost`]. Empty content cannot be lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(&self.0[..], [LOST_MAGIC, rest @ ..] if rest.iter().all(|&byte| byte == 0xff))
    }

    /// The message's envelope. Most messages have none.
    #[must_use]
    pub fn envelope(&self) -> Option<Envelope> {
        Envelope::decode(&self.0).map(|(envelope, _)| envelope)
    }

    #[must_use]
    pub fn fairness_key(&self) -> Option<FairnessKey> {
        self.envelope()?.fairness_key
    }

    /// The message's `id` and `kind`. Each is empty if it is not set.
    #[must_use]
    pub fn id_and_kind(&self) -> (String, String) {
        /// The fields of `bbq.v1.Message` that are needed.
        #[derive(prost::Message)]
        struct Names {
            #[prost(string, tag = "9")]
            id: String,
            #[prost(string, tag = "12")]
            kind: String,
        }
        let Names { id, kind } = prost::Message::decode(self.message()).unwrap_or_default();
        (id, kind)
    }

    /// The message's `kind`, without a copy of its id. Empty if it is not set.
    #[must_use]
    pub fn kind(&self) -> String {
        /// The field of `bbq.v1.Message` that is needed.
        #[derive(prost::Message)]
        struct Kind {
            #[prost(string, tag = "12")]
            kind: String,
        }
        let Kind { kind } = prost::Message::decode(self.message()).unwrap_or_default();
        kind
    }

    /// The message's `deliver_at`, rounded up to a millisecond. `None` if it is not set, or before 1970.
    #[must_use]
    pub fn deliver_at(&self) -> Option<WallTime> {
        /// A `google.protobuf.Timestamp`.
        #[derive(Clone, PartialEq, prost::Message)]
        struct Date {
            #[prost(int64, tag = "1")]
            seconds: i64,
            #[prost(int32, tag = "2")]
            nanos: i32,
        }
        /// The field of `bbq.v1.Message` that is needed.
        #[derive(prost::Message)]
        struct Dated {
            #[prost(message, optional, tag = "11")]
            deliver_at: Option<Date>,
        }
        let Dated { deliver_at } = prost::Message::decode(self.message()).ok()?;
        let Date { seconds, nanos } = deliver_at?;
        let millis = u64::try_from(nanos).ok()?.div_ceil(1_000_000);
        Some(WallTime(u64::try_from(seconds).ok()?.saturating_mul(1000).saturating_add(millis)))
    }

    /// The protobuf bytes without the envelope.
    #[must_use]
    pub fn message(&self) -> Bytes {
        if self.is_lost() {
            return Bytes::new();
        }
        Envelope::decode(&self.0).map_or_else(|| self.0.clone(), |(_, start)| self.0.slice(start..))
    }

    /// The length in bytes, including the envelope. This is what counts towards limits and credit.
    ///
    /// # Panics
    /// If the length is 4 GiB or more, which the request size limit rules out.
    #[must_use]
    pub fn size(&self) -> u32 {
        u32::try_from(self.0.len()).expect("requests are limited far below 4 GiB")
    }
}

/// Identifies a message to remove. The engine does not know the size and priority of an untracked message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageRef {
    pub sequence: Sequence,
    /// In bytes.
    pub size: u32,
    pub priority: Priority,
}

/// The message that an id refers to, with what the engine needs to find, remove or replace it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct IdHolder {
    pub sequence: Sequence,
    /// In bytes.
    pub size: u32,
    pub sub_queue: SubQueue,
    /// When it was stored in its queue, which decides its place while it is untracked.
    pub stored_at: Timestamp,
    pub fairness_key: Option<FairnessKey>,
}

impl IdHolder {
    #[must_use]
    pub fn new(sequence: Sequence, content: &Content, sub_queue: SubQueue, stored_at: Timestamp) -> Self {
        Self { sequence, size: content.size(), sub_queue, stored_at, fairness_key: content.fairness_key() }
    }
}

impl From<IdHolder> for MessageRef {
    fn from(IdHolder { sequence, size, sub_queue, .. }: IdHolder) -> Self {
        Self { sequence, size, priority: sub_queue.priority() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full_envelope() -> Envelope {
        Envelope {
            deduplication: Some(IdHash::from(1 << 64 | 2)),
            priority: Priority::new(3).expect("3 is a valid priority"),
            delay: Millis(4),
            time_to_live: Some(Millis(5)),
            key: Some(OrderingKey([6, 7])),
            first_published_at: Some(Timestamp(8)),
            fairness_key: Some(FairnessKey::from(9)),
            id: Some(MessageId {
                hash: IdHash([10; 16]),
                publisher: PublisherId([11; 8]),
                claim: IdClaim::ReplaceAny,
            }),
        }
    }

    #[test]
    fn envelope_matches_golden_bytes_and_round_trips() {
        let mut bytes = Vec::new();
        full_envelope().encode(&mut bytes);
        let be_bytes = |value| [0, 0, 0, 0, 0, 0, 0, value];
        let numbers = [be_bytes(4), be_bytes(5), be_bytes(6), be_bytes(7), be_bytes(8), be_bytes(9)].concat();
        assert_eq!(
            bytes,
            [&[1, 255][..], &be_bytes(1), &be_bytes(2), &[3], &numbers, &[10; 16], &[11; 8], &[2]].concat()
        );
        assert_eq!(
            Envelope::decode(&[&bytes[..], b"message"].concat()),
            Some((full_envelope(), bytes.len()))
        );
        (0..bytes.len()).for_each(|length| assert_eq!(Envelope::decode(&bytes[..length]), None));
    }

    #[test]
    fn each_field_round_trips_alone_and_an_empty_envelope_is_omitted() {
        let Envelope {
            deduplication,
            priority,
            delay,
            time_to_live,
            key,
            first_published_at,
            fairness_key,
            id,
        } = full_envelope();
        let empty = Envelope::default();
        for envelope in [
            Envelope { deduplication, ..empty },
            Envelope { priority, ..empty },
            Envelope { delay, ..empty },
            Envelope { time_to_live, ..empty },
            Envelope { key, ..empty },
            Envelope { fairness_key, ..empty },
            Envelope { first_published_at, ..empty },
            Envelope { id, ..empty },
        ] {
            let mut bytes = Vec::new();
            envelope.encode(&mut bytes);
            assert_eq!(Envelope::decode(&bytes), Some((envelope, bytes.len())));
        }
        let mut bytes = Vec::new();
        empty.encode(&mut bytes);
        assert!(bytes.is_empty());
        assert_eq!(Envelope::decode(b"\x0a\x01a"), None);
    }
}
