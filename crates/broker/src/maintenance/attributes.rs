//! Rewrites the attributes of an encoded message for a move to another queue, without decoding the rest.

use std::ops::Range;

use bbq_types::{Attributes, Content, Envelope, IdClaim, MessageId, QueueName, StoredMessage};
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// The prefix of the attributes that the server adds to a dead letter.
pub(crate) const ATTRIBUTE_PREFIX: &str = "bbq-dead-letter-";

/// Prepares a message for another queue: replaces its dead-letter attributes with `attributes`, and reduces
/// its envelope to its keys, its id and the first publish time.
pub(crate) fn content_for_move(message: &StoredMessage, claim: IdClaim, attributes: Attributes) -> Content {
    let Envelope { key, fairness_key, id, .. } = message.content.envelope().unwrap_or_default();
    let envelope = Envelope {
        key,
        fairness_key,
        id: id.map(|id| MessageId { claim, ..id }),
        first_published_at: Some(message.first_published_at()),
        ..Envelope::default()
    };
    Content::new(&envelope, &replace_attributes(&message.content.message(), ATTRIBUTE_PREFIX, attributes))
}

/// Replaces the body of a message, and copies everything else.
pub(crate) fn with_body(content: &Content, body: &Bytes) -> Content {
    let message = content.message();
    let mut out = Vec::new();
    if !body.is_empty() {
        prost::encoding::bytes::encode(BODY_FIELD, body, &mut out);
    }
    for (_, range) in split_fields(&message).filter(|(number, _)| *number != BODY_FIELD) {
        out.extend_from_slice(&message[range]);
    }
    Content::new(&content.envelope().unwrap_or_default(), &out)
}

/// The value of the attribute `bbq-dead-letter-KEY`.
pub fn dead_letter_attribute(content: &Content, key: &str) -> Option<String> {
    DeadLetterAttributes::of(&content.message()).get(key).map(str::to_owned)
}

/// The attributes that the server has added to an encoded dead letter, for reading several of them.
pub struct DeadLetterAttributes<'a>(Vec<(&'a [u8], &'a [u8])>);

impl<'a> DeadLetterAttributes<'a> {
    #[must_use]
    pub fn of(message: &'a [u8]) -> Self {
        let without_prefix =
            |(key, value): (&'a [u8], _)| Some((key.strip_prefix(ATTRIBUTE_PREFIX.as_bytes())?, value));
        Self(attributes_in(message).filter_map(without_prefix).collect())
    }

    /// The value of the attribute `bbq-dead-letter-KEY`.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&'a str> {
        last_value(self.0.iter().copied(), key)
    }

    /// The lines of `bbq-dead-letter-earlier-errors`, each of which is a time in RFC 3339, a space and an error.
    pub fn earlier_errors(&self) -> impl Iterator<Item = (prost_types::Timestamp, &'a str)> + use<'a> {
        let lines = self.get("earlier-errors").unwrap_or_default().split('\n');
        lines
            .filter_map(|line| line.split_once(' '))
            .filter_map(|(at, error)| Some((at.parse().ok()?, error)))
    }
}

/// The queue in which a dead letter died; `None` for other messages.
pub fn dead_letter_source(content: &Content) -> Option<QueueName> {
    dead_letter_attribute(content, "queue")?.parse().ok()
}

// Field numbers of `bbq.v1.Message`.
const BODY_FIELD: u32 = 1;
const ATTRIBUTES_FIELD: u32 = 2;
const DELAY_FIELD: u32 = 5;
const TIME_TO_LIVE_FIELD: u32 = 6;
const DELIVER_AT_FIELD: u32 = 11;

/// A `bbq.v1.Message` with only its attributes.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AttributesOnly {
    #[prost(btree_map = "string, string", tag = "2")]
    pub(crate) attributes: Attributes,
}

/// Replaces the attributes whose keys start with `prefix`, or are in `attributes`, by `attributes`, and removes the delay and the TTL,
/// which must not apply a second time. All other fields are copied without being decoded.
pub(crate) fn replace_attributes(message: &[u8], prefix: &str, attributes: Attributes) -> Vec<u8> {
    let mut out = Vec::with_capacity(message.len() + 128);
    for (number, range) in split_fields(message) {
        let field = &message[range];
        let is_removed = match number {
            DELAY_FIELD | DELIVER_AT_FIELD | TIME_TO_LIVE_FIELD => true,
            ATTRIBUTES_FIELD => decode_attribute(field).is_some_and(|(key, _)| {
                key.starts_with(prefix.as_bytes()) || attributes.keys().any(|new| new.as_bytes() == key)
            }),
            _ => false,
        };
        if !is_removed {
            out.extend_from_slice(field);
        }
    }
    out.extend_from_slice(&AttributesOnly { attributes }.encode_to_vec());
    out
}

pub(crate) fn has_attribute_with_prefix(message: &[u8], prefix: &str) -> bool {
    attributes_in(message).any(|(key, _)| key.starts_with(prefix.as_bytes()))
}

/// Looks up an attribute in an encoded message.
pub fn attribute_value(message: &[u8], key: &str) -> Option<String> {
    last_value(attributes_in(message), key).map(str::to_owned)
}

/// As in any protobuf map, the last duplicate wins.
fn last_value<'a>(entries: impl Iterator<Item = (&'a [u8], &'a [u8])>, key: &str) -> Option<&'a str> {
    let (_, value) = entries.filter(|&(entry_key, _)| entry_key == key.as_bytes()).last()?;
    str::from_utf8(value).ok()
}

/// Yields the key and the value of each attribute. prost would allocate both, and a scan reads millions.
fn attributes_in(message: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let attributes = split_fields(message).filter(|(number, _)| *number == ATTRIBUTES_FIELD);
    attributes.filter_map(|(_, range)| decode_attribute(&message[range]))
}

/// Decodes one map entry. An empty key or value may be omitted.
fn decode_attribute(field: &[u8]) -> Option<(&[u8], &[u8])> {
    let entry = payload_of(field)?;
    let (mut key, mut value): (&[u8], &[u8]) = (&[], &[]);
    for (number, range) in split_fields(entry) {
        match number {
            0 => return None,
            1 => key = payload_of(&entry[range])?,
            2 => value = payload_of(&entry[range])?,
            _ => {}
        }
    }
    Some((key, value))
}

/// The bytes of one length-delimited field.
fn payload_of(mut field: &[u8]) -> Option<&[u8]> {
    let (_, WireType::LengthDelimited) = decode_key(&mut field).ok()? else { return None };
    decode_varint(&mut field).ok()?;
    Some(field)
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
    fn a_dead_letter_shows_only_the_attributes_that_the_server_has_added() {
        let attributes =
            [("bbq-dead-letter-error", "déjà vu"), ("bbq-dead-letter-peer", ""), ("queue", "own")];
        let message = test_message(&attributes).encode_to_vec();
        let added = DeadLetterAttributes::of(&message);
        assert_eq!(["error", "peer", "queue"].map(|key| added.get(key)), [Some("déjà vu"), Some(""), None]);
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
