//! Validates the fields of requests, after [`bbq_api::codec`] has bounded their number.
//!
//! Invariants: a value that passes is valid for the broker and the engine, which do not check it again.

use std::collections::HashMap;
use std::time::Duration as StdDuration;

use bbq_api::ATTRIBUTE_BYTES_MAX;
use bbq_api::codec::{SMALL_REQUEST_FIELDS_MAX, count_fields};
use bbq_types::{
    Attributes, Content, DELAY_MAX, DeduplicationId, Duration, Envelope, FairnessKey, LEASE_MAX, LEASE_MIN,
    OrderingKey, PackedAttributes, Priority, QueueName, RETRY_DELAY_MAX, Receipt, ReceiptFailure, RoutingKey,
    Sequence, SmallList, TopicName,
};
use bytes::Bytes;
use prost::Message;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::settings::RequestLimits;
use super::status::InvalidField;
use bbq_broker::PageRequest;

/// The maximum number of items in a page.
pub(super) const PAGE_SIZE_MAX: u32 = 1000;
/// The number of items in a page if the request does not set `page_size`.
pub(super) const PAGE_SIZE_DEFAULT: u32 = 100;
/// The maximum size of a page in bytes. It stays below gRPC's default receive limit of 4 MiB.
pub(super) const PAGE_BYTES_MAX: usize = (4 << 20) - (64 << 10);

/// The maximum number of attributes in a message.
const ATTRIBUTES_MAX: usize = 64;
/// The maximum number of attributes in a binding or filter.
const MATCH_ATTRIBUTES_MAX: usize = 16;
/// The maximum total size of the attribute keys and values in a binding or filter.
const MATCH_ATTRIBUTE_BYTES_MAX: usize = 4 << 10;
/// The allowance for a message's other fields and its protobuf framing.
const OVERHEAD_BYTES_MAX: usize = 4 << 10;
const ORDERING_KEY_MAX: usize = 256;
const DEDUPLICATION_ID_MAX: usize = 256;
const CONSUMER_NAME_MAX: usize = 128;

/// Mirrors `bbq.v1.Message`. Decoding borrows the body instead of copying it.
#[derive(Clone, PartialEq, prost::Message)]
struct DecodedMessage {
    #[prost(bytes = "bytes", tag = "1")]
    body: Bytes,
    #[prost(btree_map = "string, string", tag = "2")]
    attributes: Attributes,
    #[prost(string, tag = "3")]
    ordering_key: String,
    #[prost(uint32, tag = "4")]
    priority: u32,
    #[prost(message, optional, tag = "5")]
    delay: Option<prost_types::Duration>,
    #[prost(message, optional, tag = "6")]
    time_to_live: Option<prost_types::Duration>,
    #[prost(string, tag = "7")]
    deduplication_id: String,
    #[prost(string, tag = "8")]
    fairness_key: String,
}

pub(super) fn queue_name(field: &str, name: &str) -> Result<QueueName, InvalidField> {
    name.parse().map_err(|error: bbq_types::NameError| InvalidField::new(field, error.to_string()))
}

/// Validates encoded messages, and returns their stored form and their attributes.
///
/// Also feeds the messages to `hasher`, which identifies the request for idempotent retries.
pub(super) fn messages(
    messages: &[Bytes],
    limits: &RequestLimits,
    mut hasher: Option<&mut Xxh3>,
) -> Result<(Vec<Content>, Vec<PackedAttributes>), InvalidField> {
    item_count("messages", messages.len(), limits.batch_items)?;
    let (mut contents, mut attributes) = (Vec::with_capacity(messages.len()), Vec::new());
    let mut rest = messages;
    // Each message is a slice of the request buffer and would keep that whole buffer alive, so copy runs
    // of consecutive messages into smaller buffers.
    while let [first, others @ ..] = rest {
        let mut run_bytes = first.len();
        let fits = |next: &&Bytes| {
            run_bytes += next.len();
            run_bytes <= Content::SHARED_BUFFER_BYTES_MAX
        };
        let (run, after) = rest.split_at(1 + others.iter().take_while(fits).count());
        let mut buffer = Vec::with_capacity(run.iter().map(Bytes::len).sum());
        let mut sizes = SmallList::<usize>::new();
        for encoded in run {
            let index = contents.len() + sizes.len();
            let mut decoded = decode_message(index, encoded, limits)?;
            if let Some(hasher) = &mut hasher {
                hash_message(hasher, encoded, &mut decoded);
            }
            let start = buffer.len();
            parse_envelope(index, &decoded)?.encode(&mut buffer);
            buffer.extend_from_slice(encoded);
            sizes.push(buffer.len() - start);
            attributes.push(PackedAttributes::from(&decoded.attributes));
        }
        buffer.shrink_to_fit();
        let mut buffer = Bytes::from(buffer);
        contents.extend(sizes.into_iter().map(|size| Content(buffer.split_to(size))));
        rest = after;
    }
    Ok((contents, attributes))
}

/// Hashes a message independently of the order in which its attributes were encoded.
fn hash_message(hasher: &mut Xxh3, encoded: &Bytes, decoded: &mut DecodedMessage) {
    if decoded.attributes.len() < 2 {
        // There is only one possible order, so a retry has the same encoding.
        hasher.update(encoded);
        hasher.update(&(encoded.len() as u64).to_be_bytes());
        return;
    }
    let body = std::mem::take(&mut decoded.body);
    hasher.update(&body);
    hasher.update(&(body.len() as u64).to_be_bytes());
    hasher.update(&decoded.encode_length_delimited_to_vec());
}

fn decode_message(
    index: usize,
    encoded: &Bytes,
    limits: &RequestLimits,
) -> Result<DecodedMessage, InvalidField> {
    // Decoding a map of short attributes takes twenty times their size. A field has at least two bytes.
    let max = SMALL_REQUEST_FIELDS_MAX;
    if encoded.len() > 2 * max && count_fields(encoded, false, max) > max {
        let problem = format!("has more than {max} fields; send fewer attributes, and each field once");
        return Err(InvalidField::over_limit(format!("messages[{index}]"), problem));
    }
    let decoded = DecodedMessage::decode(encoded.clone()).map_err(|error| {
        InvalidField::new(format!("messages[{index}]"), format!("not a valid Message: {error}"))
    })?;
    let (size, limit) = (decoded.body.len(), limits.message_bytes);
    if size > limit {
        let problem = format!("the body is {size} bytes, the limit is {limit} (limits.message_bytes)");
        return Err(InvalidField::over_limit(format!("messages[{index}].body"), problem));
    }
    // The message is stored as received, including duplicate or unknown fields, so limit its total size too.
    let (size, limit) = (encoded.len(), limits.message_bytes + ATTRIBUTE_BYTES_MAX + OVERHEAD_BYTES_MAX);
    if size > limit {
        let problem =
            format!("the encoded message is {size} bytes, the limit is {limit}; send each field once");
        return Err(InvalidField::over_limit(format!("messages[{index}]"), problem));
    }
    self::attributes("attributes", &decoded.attributes)
        .map_err(|invalid| invalid.within(&format!("messages[{index}]")))?;
    Ok(decoded)
}

fn parse_envelope(index: usize, decoded: &DecodedMessage) -> Result<Envelope, InvalidField> {
    let DecodedMessage {
        ordering_key, priority, delay, time_to_live, deduplication_id, fairness_key, ..
    } = decoded;
    if ordering_key.is_empty()
        && *priority == 0
        && delay.is_none()
        && time_to_live.is_none()
        && deduplication_id.is_empty()
        && fairness_key.is_empty()
    {
        return Ok(Envelope::default());
    }
    let field = |name: &str| format!("messages[{index}].{name}");
    let key = hash_id(&field("ordering_key"), ordering_key, ORDERING_KEY_MAX)?.map(OrderingKey::from);
    let deduplication = hash_id(&field("deduplication_id"), deduplication_id, DEDUPLICATION_ID_MAX)?;
    let priority = Priority::new(*priority)
        .ok_or_else(|| InvalidField::new(field("priority"), format!("must be 0 to 9, got {priority}")))?;
    let delay = parse_delay(&field("delay"), *delay)?;
    let time_to_live = time_to_live.map(|lifetime| duration(&field("time_to_live"), lifetime)).transpose()?;
    if let Some(lifetime) = time_to_live {
        if lifetime == Duration::default() {
            return Err(InvalidField::new(
                field("time_to_live"),
                "must not be 0; leave it unset for no limit",
            ));
        }
        if delay >= lifetime {
            let problem =
                format!("the message would expire after {lifetime}, before its delay of {delay} ends");
            return Err(InvalidField::new(field("delay"), problem));
        }
    }
    Ok(Envelope {
        first_published_at: None,
        deduplication: deduplication.map(DeduplicationId::from),
        priority,
        delay,
        time_to_live,
        key,
        fairness_key: hash_id(&field("fairness_key"), fairness_key, ORDERING_KEY_MAX)?.map(FairnessKey::from),
    })
}

fn parse_delay(field: &str, delay: Option<prost_types::Duration>) -> Result<Duration, InvalidField> {
    let delay = duration(field, delay.unwrap_or_default())?;
    if delay > DELAY_MAX {
        return Err(InvalidField::new(field, format!("must be at most 30 days, got {delay}")));
    }
    Ok(delay)
}

/// Checks the length of a client-chosen ID and hashes it. Returns `None` if it is empty.
fn hash_id(field: &str, text: &str, limit: usize) -> Result<Option<u128>, InvalidField> {
    max_len(field, text, limit)?;
    Ok((!text.is_empty()).then(|| xxh3_128(text.as_bytes())))
}

pub(super) fn max_len(field: &str, text: &str, limit: usize) -> Result<(), InvalidField> {
    if text.len() > limit {
        return Err(InvalidField::new(field, format!("is {} bytes, the limit is {limit}", text.len())));
    }
    Ok(())
}

/// Validates the attributes that a binding or filter matches on.
pub(super) fn parse_attribute_filter(
    field: &str,
    attributes: HashMap<String, String>,
) -> Result<Attributes, InvalidField> {
    let attributes: Attributes = attributes.into_iter().collect();
    if attributes.len() > MATCH_ATTRIBUTES_MAX {
        let problem = format!("has {} entries, the limit is {MATCH_ATTRIBUTES_MAX}", attributes.len());
        return Err(InvalidField::new(field, problem));
    }
    let bytes: usize = attributes.iter().map(|(key, value)| key.len() + value.len()).sum();
    if bytes > MATCH_ATTRIBUTE_BYTES_MAX {
        let problem = format!("is {bytes} bytes in total, the limit is {MATCH_ATTRIBUTE_BYTES_MAX}");
        return Err(InvalidField::new(field, problem));
    }
    Ok(attributes)
}

pub(super) fn attributes(field: &str, attributes: &Attributes) -> Result<(), InvalidField> {
    if attributes.len() > ATTRIBUTES_MAX {
        let problem = format!("has {} entries, the limit is {ATTRIBUTES_MAX}", attributes.len());
        return Err(InvalidField::new(field, problem));
    }
    let bytes: usize = attributes.iter().map(|(key, value)| key.len() + value.len()).sum();
    if bytes > ATTRIBUTE_BYTES_MAX {
        let problem =
            format!("is {bytes} bytes in total, the limit is {ATTRIBUTE_BYTES_MAX}; move data into the body");
        return Err(InvalidField::new(field, problem));
    }
    for key in attributes.keys() {
        if key.is_empty() {
            return Err(InvalidField::new(field, "a key must not be empty"));
        }
        if key.starts_with("bbq-") {
            return Err(InvalidField::new(
                field,
                format!("{key:?}: the prefix bbq- is reserved for the server"),
            ));
        }
    }
    Ok(())
}

/// Parses receipts. A malformed receipt fails individually instead of failing the call.
pub(super) fn receipts(
    receipts: &[String],
    limits: &RequestLimits,
) -> Result<Vec<Result<Receipt, ReceiptFailure>>, InvalidField> {
    item_count("receipts", receipts.len(), limits.batch_items)?;
    Ok(receipts.iter().map(|receipt| receipt.parse()).collect())
}

/// Checks that a repeated field has at least one item and at most `limit`.
pub(super) fn item_count(field: &str, count: usize, limit: usize) -> Result<(), InvalidField> {
    match count {
        0 => Err(InvalidField::new(field, "must contain at least one item")),
        count if count > limit => {
            let problem =
                format!("has {count} items, the limit is {limit} (limits.batch_items); split the request");
            Err(InvalidField::over_limit(field, problem))
        }
        _ => Ok(()),
    }
}

/// Checks a number against `max`. Zero selects `default`, capped at `max`.
pub(super) fn bounded<T: Copy + PartialOrd + Default + std::fmt::Display>(
    field: &str,
    value: T,
    default: T,
    max: T,
) -> Result<T, InvalidField> {
    if value == T::default() {
        Ok(if default > max { max } else { default })
    } else if value > max {
        Err(InvalidField::new(field, format!("must be at most {max}, got {value}")))
    } else {
        Ok(value)
    }
}

/// Converts a non-negative duration, rounding up to whole milliseconds.
pub(super) fn duration(field: &str, duration: prost_types::Duration) -> Result<Duration, InvalidField> {
    let duration =
        StdDuration::try_from(duration).map_err(|_| InvalidField::new(field, "must not be negative"))?;
    let ms = duration.as_nanos().div_ceil(1_000_000);
    u64::try_from(ms).map(Duration).map_err(|_| InvalidField::new(field, "the duration is too long"))
}

/// Converts a duration that must be in `range`. Unset selects `default`.
pub(super) fn duration_in(
    field: &str,
    wire: Option<prost_types::Duration>,
    default: Duration,
    range: std::ops::RangeInclusive<Duration>,
) -> Result<Duration, InvalidField> {
    let value = wire.map_or(Ok(default), |wire| duration(field, wire))?;
    if !range.contains(&value) {
        return Err(InvalidField::new(
            field,
            format!("must be {} to {}, got {value}", range.start(), range.end()),
        ));
    }
    Ok(value)
}

/// Converts a duration to the nearest value in `min..=max`, rounding up to whole milliseconds.
pub(super) fn clamped(wire: prost_types::Duration, min: Duration, max: Duration) -> Duration {
    let nanos = i128::from(wire.seconds) * 1_000_000_000 + i128::from(wire.nanos);
    let ms = u128::try_from(nanos).unwrap_or(0).div_ceil(1_000_000);
    Duration(u64::try_from(ms).unwrap_or(u64::MAX)).clamp(min, max)
}

pub(super) fn lease_duration(
    field: &str,
    lease: Option<prost_types::Duration>,
) -> Result<Option<Duration>, InvalidField> {
    let Some(lease) = lease else { return Ok(None) };
    let lease = duration(field, lease)?;
    if lease < LEASE_MIN || lease > LEASE_MAX {
        return Err(InvalidField::new(field, format!("must be 1s to 12h, got {lease}")));
    }
    Ok(Some(lease))
}

/// Parses the paging fields of a listing that is ordered by sequence number.
pub(super) fn page_request(
    page_token: &str,
    page_size: u32,
    default: u32,
) -> Result<PageRequest<Sequence>, InvalidField> {
    let count = bounded("page_size", page_size, default, PAGE_SIZE_MAX)?;
    let from = match page_token {
        "" => 0,
        token => token.parse().map_err(|_| {
            InvalidField::new("page_token", "must be the next_page_token of the previous page, or empty")
        })?,
    };
    Ok(PageRequest { from: Sequence(from), count: usize::try_from(count).unwrap_or(1) })
}

pub(super) fn consumer_name(name: String) -> Result<String, InvalidField> {
    max_len("consumer_name", &name, CONSUMER_NAME_MAX)?;
    Ok(name)
}

pub(super) fn topic_name(field: &str, name: &str) -> Result<TopicName, InvalidField> {
    name.parse().map_err(|error: bbq_types::NameError| InvalidField::new(field, error.to_string()))
}

pub(super) fn routing_key(field: &str, key: &str) -> Result<RoutingKey, InvalidField> {
    key.parse().map_err(|error: bbq_types::RoutingError| InvalidField::new(field, error.to_string()))
}

pub(super) fn retry_delay(
    field: &str,
    wire: prost_types::Duration,
    min: Duration,
) -> Result<Duration, InvalidField> {
    let delay = duration(field, wire)?;
    if delay < min || delay > RETRY_DELAY_MAX {
        let problem = format!("must be {min} to 30days, got {delay}");
        return Err(InvalidField::new(field, problem));
    }
    Ok(delay)
}

#[cfg(test)]
mod tests {
    use prost_types::FieldMask;

    use super::super::proto;
    use super::super::proto::{GetQueueRequest, UpdateQueueRequest};
    use super::*;

    fn encoded(message: &DecodedMessage) -> Vec<Bytes> {
        vec![message.encode_to_vec().into()]
    }

    fn check(message: &DecodedMessage) -> Result<Option<Envelope>, InvalidField> {
        let limits = RequestLimits { message_bytes: 8, ..RequestLimits::default() };
        messages(&encoded(message), &limits, None).map(|(contents, _)| contents[0].envelope())
    }

    #[test]
    fn unknown_fields_are_preserved() {
        let mut bytes =
            DecodedMessage { body: "12345678".into(), ..DecodedMessage::default() }.encode_to_vec();
        bytes.extend([0xfa, 0x7f, 0x01, b'x']);
        let (contents, _) = messages(&[bytes.clone().into()], &RequestLimits::default(), None).unwrap();
        assert_eq!(contents, [Content(bytes.into())]);
    }

    #[test]
    fn a_default_is_capped_at_the_maximum() {
        assert_eq!(bounded("max_in_flight", 0, 100, 10), Ok(10));
        assert_eq!(bounded("max_in_flight", 0, 100, 1000), Ok(100));
        assert_eq!(bounded("max_in_flight", 10, 100, 10), Ok(10));
        assert_eq!(bounded("max_in_flight", 11, 100, 10).unwrap_err().field, "max_in_flight");
    }

    #[test]
    fn an_invalid_message_is_reported_with_its_index_and_field() {
        let error =
            check(&DecodedMessage { body: "123456789".into(), ..DecodedMessage::default() }).unwrap_err();
        assert_eq!(error.field, "messages[0].body");
        assert!(error.over_limit && error.problem.contains("limits.message_bytes"), "{error:?}");
        let reserved = [("bbq-x".to_owned(), String::new())].into();
        let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        for (bad, field) in [
            (DecodedMessage { attributes: reserved, ..DecodedMessage::default() }, "attributes"),
            (DecodedMessage { ordering_key: "k".repeat(257), ..DecodedMessage::default() }, "ordering_key"),
            (DecodedMessage { priority: 10, ..DecodedMessage::default() }, "priority"),
            (DecodedMessage { delay: seconds(-1), ..DecodedMessage::default() }, "delay"),
            (DecodedMessage { delay: seconds(30 * 86_400 + 1), ..DecodedMessage::default() }, "delay"),
            (DecodedMessage { time_to_live: seconds(0), ..DecodedMessage::default() }, "time_to_live"),
            (DecodedMessage { time_to_live: seconds(-1), ..DecodedMessage::default() }, "time_to_live"),
            (
                DecodedMessage { time_to_live: seconds(9), delay: seconds(9), ..DecodedMessage::default() },
                "delay",
            ),
            (
                DecodedMessage { deduplication_id: "d".repeat(257), ..DecodedMessage::default() },
                "deduplication_id",
            ),
        ] {
            assert_eq!(check(&bad).unwrap_err().field, format!("messages[0].{field}"));
        }
        assert!(messages(&[Bytes::from_static(b"\xff")], &RequestLimits::default(), None).is_err());
        assert!(messages(&[], &RequestLimits::default(), None).is_err());
    }

    #[test]
    fn a_delay_is_rounded_up_and_zero_needs_no_envelope() {
        let delayed = |seconds, nanos| {
            let delay = Some(prost_types::Duration { seconds, nanos });
            check(&DecodedMessage { delay, ..DecodedMessage::default() })
                .unwrap()
                .map(|envelope| envelope.delay)
        };
        assert_eq!(delayed(30 * 86_400, 0), Some(DELAY_MAX));
        assert_eq!(delayed(0, 1), Some(Duration(1)));
        assert_eq!(delayed(0, 0), None);
    }

    #[test]
    fn a_lease_lasts_one_second_to_twelve_hours() {
        let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        for bad in [0, -1, 43_201, i64::MAX] {
            assert!(lease_duration("lease_duration", seconds(bad)).is_err(), "{bad}");
        }
        assert_eq!(lease_duration("lease_duration", seconds(43_200)), Ok(Some(LEASE_MAX)));
    }

    /// tonic decodes into buffers of at least 8 KiB, which a small stored message must not keep alive.
    #[test]
    fn a_small_stored_message_does_not_keep_the_request_buffer_alive() {
        let message: Bytes =
            DecodedMessage { body: "12345678".into(), ..DecodedMessage::default() }.encode_to_vec().into();
        let request = proto::PublishRequest { messages: vec![message], ..Default::default() };
        let mut wire = bytes::BytesMut::with_capacity(8192);
        request.encode(&mut wire).unwrap();
        let buffer = wire.as_ptr_range().start..wire.as_ptr_range().start.wrapping_add(8192);
        let decoded = proto::PublishRequest::decode(&mut wire).unwrap();
        let (contents, _) = messages(&decoded.messages, &RequestLimits::default(), None).unwrap();
        assert!(!buffer.contains(&contents[0].0.as_ptr()), "a 10-byte message keeps an 8 KiB buffer alive");
    }

    /// Sending a field more than once must not bypass the message size limit.
    #[test]
    fn the_size_limit_covers_the_whole_encoded_message() {
        let mut twice =
            DecodedMessage { body: vec![1; 4 << 20].into(), ..DecodedMessage::default() }.encode_to_vec();
        twice.extend(twice.clone());
        let contents = messages(&[twice.into()], &RequestLimits::default(), None);
        assert!(contents.is_err(), "8 MiB passed a limit of 4 MiB");
    }
}
