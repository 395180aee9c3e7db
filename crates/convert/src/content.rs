//! Gives a stored message today's envelope.
//!
//! Format 1 has no envelope. Formats 3 and 6 have today's layout, but other hashes of the keys and of the
//! deduplication ID, so those are computed again from the texts in the message.

use bbq_broker::dead_letter_source;
use bbq_types::{Content, Envelope, IdClaim, MessageId, Millis, Priority, StoredMessage};
use prost::Message as _;

use crate::error::{Result, malformed};
use crate::format::EarlyFormat;

/// The fields of `bbq.v1.Message` that an envelope is made from.
#[derive(prost::Message)]
struct Fields {
    #[prost(string, tag = "3")]
    ordering_key: String,
    #[prost(uint32, tag = "4")]
    priority: u32,
    #[prost(message, optional, tag = "5")]
    delay: Option<Duration>,
    #[prost(message, optional, tag = "6")]
    time_to_live: Option<Duration>,
    #[prost(string, tag = "7")]
    deduplication_id: String,
    #[prost(string, tag = "8")]
    fairness_key: String,
}

/// A `google.protobuf.Duration` that is not negative.
#[derive(Clone, Copy, prost::Message)]
struct Duration {
    #[prost(uint64, tag = "1")]
    seconds: u64,
    #[prost(uint64, tag = "2")]
    nanos: u64,
}

impl From<Duration> for Millis {
    fn from(Duration { seconds, nanos }: Duration) -> Self {
        Self(seconds.saturating_mul(1000).saturating_add(nanos.div_ceil(1_000_000)))
    }
}

/// The content of a message in a queue, with today's envelope. From format 6 on, it keeps its size.
pub(crate) fn convert_stored(
    format: EarlyFormat,
    message: StoredMessage,
    hash_id: fn(&str) -> u128,
) -> Result<Content> {
    let content = convert(format, message.content, hash_id)?;
    if format >= EarlyFormat::V6 || dead_letter_source(&content).is_none() {
        return Ok(content);
    }
    // The time marks a message that the server has moved. The other fields have had their effect where it died.
    let key = content.envelope().and_then(|envelope| envelope.key);
    let envelope = Envelope { key, first_published_at: Some(message.published_at), ..Envelope::default() };
    Ok(Content::new(&envelope, &content.message()))
}

/// The content with today's envelope.
pub(crate) fn convert(format: EarlyFormat, content: Content, hash_id: fn(&str) -> u128) -> Result<Content> {
    let envelope = match (format, content.envelope()) {
        (EarlyFormat::V13, _) | (EarlyFormat::V3 | EarlyFormat::V6, None) => return Ok(content),
        (EarlyFormat::V1, _) => envelope_of(&content, hash_id)?,
        (EarlyFormat::V3 | EarlyFormat::V6, Some(old)) => {
            let fields = fields_of(&content)?;
            Envelope {
                deduplication: old.deduplication.map(|_| hash_id(&fields.deduplication_id).into()),
                key: old.key.map(|_| hash_id(&fields.ordering_key).into()),
                fairness_key: old.fairness_key.map(|_| hash_id(&fields.fairness_key).into()),
                ..old
            }
        }
    };
    Ok(Content::new(&envelope, &content.message()))
}

fn fields_of(content: &Content) -> Result<Fields> {
    Fields::decode(content.message()).map_err(|_| malformed("a message is not protobuf"))
}

fn envelope_of(content: &Content, hash_id: fn(&str) -> u128) -> Result<Envelope> {
    let fields = fields_of(content)?;
    let hash = |text: &str| (!text.is_empty()).then(|| hash_id(text));
    Ok(Envelope {
        deduplication: hash(&fields.deduplication_id).map(Into::into),
        priority: Priority::new(fields.priority).ok_or_else(|| malformed("a priority is above 9"))?,
        delay: fields.delay.map_or_default(Into::into),
        time_to_live: fields.time_to_live.map(Into::into),
        key: hash(&fields.ordering_key).map(Into::into),
        ..Envelope::default()
    })
}

/// Marks a dead letter whose ID has no record in the queue where the message died.
pub(crate) fn without_link(content: &Content) -> Content {
    let envelope = content.envelope().unwrap_or_default();
    let id = envelope.id.map(|id| MessageId { claim: IdClaim::None, ..id });
    Content::new(&Envelope { id, ..envelope }, &content.message())
}
