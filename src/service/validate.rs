//! Validates the fields of requests, after [`bounds`] has limited their number and size.
//!
//! Invariants: a value that passes is valid for the broker and the engine, which do not check it again.

use std::collections::HashMap;

use bbq_api::bounds::{self, FIELDS_MAX, STRING_BYTES_MAX, Violation};
use bbq_api::status::InvalidField;
use bbq_api::{ATTRIBUTE_BYTES_MAX, is_server_attribute, proto};
use bbq_broker::{BrokerError, PageRequest, Refusal};
use bbq_types::{
    Attributes, Content, Envelope, FairnessKey, IdClaim, IdHash, LEASE_MAX, LEASE_MIN, MESSAGE_DELAY_MAX,
    MessageId, Millis, OrderingKey, PackedAttributes, Priority, QueueName, RETRY_DELAY_MAX, Receipt,
    ReceiptFailure, RoutingKey, Sequence, SmallList, TopicName, WallTime,
};
use bytes::Bytes;
use prost::Message as _;

use super::digest;
use super::settings::RequestLimits;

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
/// The allowance for a message's other fields, the server's attributes and its protobuf framing.
const OVERHEAD_BYTES_MAX: usize = 8 << 10;
pub(super) const ORDERING_KEY_MAX: usize = 256;
/// The maximum length of a text to search for.
pub(super) const SEARCH_BYTES_MAX: usize = 256;
/// The maximum length of an id of either kind.
pub(super) const ID_BYTES_MAX: usize = 256;
const KIND_BYTES_MAX: usize = 128;
const WAIT_MAX: Millis = Millis::seconds(60);
const CONSUMER_NAME_MAX: usize = 128;
/// The longest `google.protobuf.Duration`: 10,000 years.
const DURATION_MAX: Millis = Millis::seconds(315_576_000_000);

pub(super) fn queue_name(field: &str, name: &str) -> Result<QueueName, InvalidField> {
    name.parse().map_err(|error: bbq_types::NameError| InvalidField::new(field, error.to_string()))
}

/// Who publishes messages, and when.
#[derive(Clone, Copy, Default)]
pub(super) struct Publisher<'a> {
    pub(super) token_name: &'a str,
    /// Whether it may replace the messages of other token names.
    pub(super) may_manage: bool,
    pub(super) now: WallTime,
}

/// Validates encoded messages, and returns their stored form and their attributes.
///
/// The stored form is a new, canonical encoding. Protobuf libraries disagree about overlong varints and odd map
/// entries, and a message that a consumer cannot parse would block its queue.
pub(super) fn messages(
    messages: &[Bytes],
    limits: &RequestLimits,
    publisher: Publisher<'_>,
) -> Result<(Vec<Content>, Vec<PackedAttributes>), InvalidField> {
    item_count("messages", messages.len(), limits.batch_items)?;
    stored_forms(messages, limits, publisher)
}

/// The messages of an independent publish.
pub(super) struct EachMessage {
    /// One for each message. They do not depend on the limits, so that a retry has the same checksum on every
    /// node.
    pub(super) contents: Vec<Content>,
    pub(super) attributes: Vec<PackedAttributes>,
    pub(super) invalid: Vec<Refusal>,
}

/// Like [`messages`], but an invalid message is listed instead of failing the call.
pub(super) fn each_message(
    messages: &[Bytes],
    limits: &RequestLimits,
    publisher: Publisher<'_>,
) -> Result<EachMessage, InvalidField> {
    item_count("messages", messages.len(), limits.batch_items)?;
    if let Ok((contents, attributes)) = stored_forms(messages, limits, publisher) {
        return Ok(EachMessage { contents, attributes, invalid: Vec::new() });
    }
    let widest_limits = limits.for_repeats();
    let mut each = EachMessage { contents: Vec::new(), attributes: Vec::new(), invalid: Vec::new() };
    for (index, encoded) in (0..).zip(messages) {
        let validate = |limits| stored_forms(std::slice::from_ref(encoded), limits, publisher);
        let (content, attributes) = validate(limits).unwrap_or_else(|invalid| {
            // The position in a call that a client has put together would mean nothing to the application.
            let field = invalid.field.replacen("messages[0]", "message", 1);
            each.invalid.push((index, BrokerError::InvalidMessage(InvalidField { field, ..invalid })));
            validate(&widest_limits)
                .unwrap_or_else(|_| (vec![ordering_key_only(encoded)], vec![PackedAttributes::default()]))
        });
        each.contents.extend(content);
        each.attributes.extend(attributes);
    }
    Ok(each)
}

/// Stands in for a message that no limit would allow. Its key must still hold back later messages.
fn ordering_key_only(encoded: &Bytes) -> Content {
    /// The one field of [`proto::Message`] that is needed. The others are skipped, whatever their size.
    #[derive(prost::Message)]
    struct Keyed {
        #[prost(string, tag = "3")]
        ordering_key: String,
    }
    let key = Keyed::decode(encoded.clone()).unwrap_or_default().ordering_key;
    let key = hash_id("ordering_key", &key, ORDERING_KEY_MAX).unwrap_or_default().map(OrderingKey::from);
    let mut buffer = Vec::new();
    Envelope { key, ..Envelope::default() }.encode(&mut buffer);
    Content(buffer.into())
}

fn stored_forms(
    messages: &[Bytes],
    limits: &RequestLimits,
    publisher: Publisher<'_>,
) -> Result<(Vec<Content>, Vec<PackedAttributes>), InvalidField> {
    let mut contents = Vec::with_capacity(messages.len());
    let mut attributes = Vec::new();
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
            let decoded = decode_message(index, encoded, limits)?;
            let start = buffer.len();
            parse_envelope(index, &decoded, publisher)?.encode(&mut buffer);
            decoded.encode_raw(&mut buffer);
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

fn decode_message(
    index: usize,
    encoded: &Bytes,
    limits: &RequestLimits,
) -> Result<proto::Message, InvalidField> {
    bounds::check_message(encoded).map_err(|violation| {
        let field = format!("messages[{index}]");
        match violation {
            Violation::TooManyFields => {
                let problem = format!("has more than {FIELDS_MAX} fields; send fewer attributes, and each field once");
                InvalidField::over_limit(field, problem)
            }
            Violation::LongString { bytes, .. } => {
                let problem = format!(
                    "has a string of {bytes} bytes, and none may exceed {STRING_BYTES_MAX}; move data into the body"
                );
                InvalidField::over_limit(field, problem)
            }
            Violation::Malformed => InvalidField::new(field, "not a valid Message"),
            Violation::Unknown { path, what } if path.is_empty() => InvalidField::unknown(field, &what),
            Violation::Unknown { path, what } => InvalidField::unknown(path.join("."), &what).within(&field),
        }
    })?;
    let mut decoded = proto::Message::decode(encoded.clone()).map_err(|error| {
        InvalidField::new(format!("messages[{index}]"), format!("not a valid Message: {error}"))
    })?;
    let size = decoded.body.len();
    let limit = limits.message_bytes;
    if size > limit {
        let problem = format!("the body is {size} bytes, the limit is {limit} (limits.message_bytes)");
        return Err(InvalidField::over_limit(format!("messages[{index}].body"), problem));
    }
    // Duplicate fields are not stored, but they are decoded, so they count here.
    let size = encoded.len();
    let limit = limits.message_bytes + ATTRIBUTE_BYTES_MAX + OVERHEAD_BYTES_MAX;
    if size > limit {
        let problem =
            format!("the encoded message is {size} bytes, the limit is {limit}; send each field once");
        return Err(InvalidField::over_limit(format!("messages[{index}]"), problem));
    }
    decoded.attributes.retain(|key, _| !is_server_attribute(key));
    decoded.delay = decoded.delay.filter(|&delay| !is_negative(delay));
    self::attributes("attributes", &decoded.attributes)
        .and_then(|()| kind("kind", &decoded.kind))
        .map_err(|invalid| invalid.within(&format!("messages[{index}]")))?;
    Ok(decoded)
}

fn parse_envelope(
    index: usize,
    decoded: &proto::Message,
    publisher: Publisher<'_>,
) -> Result<Envelope, InvalidField> {
    let proto::Message {
        ordering_key,
        priority,
        delay,
        time_to_live,
        deduplication_id,
        fairness_key,
        id,
        if_exists,
        deliver_at,
        ..
    } = decoded;
    if ordering_key.is_empty()
        && *priority == 0
        && delay.is_none()
        && time_to_live.is_none()
        && deduplication_id.is_empty()
        && fairness_key.is_empty()
        && id.is_empty()
        && *if_exists == 0
        && deliver_at.is_none()
    {
        return Ok(Envelope::default());
    }
    let field = |name: &str| format!("messages[{index}].{name}");
    let key = hash_id(&field("ordering_key"), ordering_key, ORDERING_KEY_MAX)?.map(OrderingKey::from);
    let deduplication = hash_id(&field("deduplication_id"), deduplication_id, ID_BYTES_MAX)?;
    let priority = Priority::new(*priority)
        .ok_or_else(|| InvalidField::new(field("priority"), format!("must be 0 to 9, got {priority}")))?;
    let delay_field = field(if deliver_at.is_some() { "deliver_at" } else { "delay" });
    let delay = parse_delay(&delay_field, decoded, publisher.now)?;
    if time_to_live.is_some_and(|lifetime| total_nanos(lifetime) <= 0) {
        let problem = "must be positive; leave it unset for no limit, and do not publish a message that has \
                       already expired";
        return Err(InvalidField::new(field("time_to_live"), problem));
    }
    let time_to_live = time_to_live.map(|lifetime| duration(&field("time_to_live"), lifetime)).transpose()?;
    if let Some(lifetime) = time_to_live.filter(|&lifetime| delay >= lifetime) {
        let problem = format!("the message would expire after {lifetime}, before its delay of {delay} ends");
        return Err(InvalidField::new(delay_field, problem));
    }
    Ok(Envelope {
        first_published_at: None,
        id: parse_id(decoded, publisher).map_err(|invalid| invalid.within(&format!("messages[{index}]")))?,
        deduplication: deduplication.map(IdHash::from),
        priority,
        delay,
        time_to_live,
        key,
        fairness_key: hash_id(&field("fairness_key"), fairness_key, ORDERING_KEY_MAX)?.map(FairnessKey::from),
    })
}

fn parse_id(message: &proto::Message, publisher: Publisher<'_>) -> Result<Option<MessageId>, InvalidField> {
    let claim = match proto::IfExists::try_from(message.if_exists) {
        Ok(proto::IfExists::Unspecified | proto::IfExists::Keep) => IdClaim::Keep,
        Ok(proto::IfExists::Replace) if publisher.may_manage => IdClaim::ReplaceAny,
        Ok(proto::IfExists::Replace) => IdClaim::ReplaceOwn,
        Err(unknown) => return Err(InvalidField::new("if_exists", unknown.to_string())),
    };
    let hash = hash_id("id", &message.id, ID_BYTES_MAX)?;
    if hash.is_none() && claim != IdClaim::Keep {
        return Err(InvalidField::new("if_exists", "REPLACE needs an id; set one, or leave if_exists unset"));
    }
    Ok(hash.map(|hash| MessageId {
        hash: hash.into(),
        publisher: digest::of_publisher(publisher.token_name),
        claim,
    }))
}

/// A call would store a time from a wall clock that has just been stepped, and may be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server's clock has just jumped, and this call depends on it; retry in up to 10 s")]
pub struct UnsettledClock;

impl From<UnsettledClock> for tonic::Status {
    fn from(error: UnsettledClock) -> Self {
        bbq_api::reason::Reason::StoreBehind.status(error.to_string())
    }
}

pub(super) fn settled_clock(clock: &bbq_broker::ClockView) -> Result<(), UnsettledClock> {
    clock.is_settled().then_some(()).ok_or(UnsettledClock)
}

/// Fails if the clock is unsettled, and a message has a `deliver_at`. Decodes nothing while it is settled.
pub(super) fn clock_for_deliver_at(
    clock: &bbq_broker::ClockView,
    publishes: &[proto::PublishRequest],
) -> Result<(), UnsettledClock> {
    let has_deliver_at = |encoded: &Bytes| {
        bounds::check_message(encoded).is_ok()
            && proto::Message::decode(encoded.clone()).is_ok_and(|message| message.deliver_at.is_some())
    };
    if !clock.is_settled() && publishes.iter().flat_map(|publish| &publish.messages).any(has_deliver_at) {
        return Err(UnsettledClock);
    }
    Ok(())
}

/// Converts `delay` or `deliver_at`.
fn parse_delay(field: &str, message: &proto::Message, now: WallTime) -> Result<Millis, InvalidField> {
    /// The seconds of `google.protobuf.Timestamp`: the years 1 to 9999.
    const SECONDS: std::ops::RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;
    let delay = duration(field, message.delay.unwrap_or_default())?;
    let delay = match message.deliver_at {
        None => delay,
        Some(_) if delay > Millis(0) => {
            return Err(InvalidField::new(field, "cannot be combined with delay; set one of them"));
        }
        Some(prost_types::Timestamp { seconds, nanos }) => {
            let nanos = u64::try_from(nanos)
                .ok()
                .filter(|&nanos| nanos < 1_000_000_000 && SECONDS.contains(&seconds));
            let nanos = nanos.ok_or_else(|| {
                InvalidField::new(field, "is not a valid Timestamp; its seconds count from 1970")
            })?;
            let at = u64::try_from(seconds).map_or(0, |seconds| seconds * 1000 + nanos.div_ceil(1_000_000));
            Millis(at.saturating_sub(now.0))
        }
    };
    if delay > MESSAGE_DELAY_MAX {
        return Err(InvalidField::new(field, format!("must be at most 10 years ahead, got {delay}")));
    }
    Ok(delay)
}

/// Converts the `wait` of a long poll. Unset or negative is zero.
pub(super) fn wait(wait: Option<prost_types::Duration>) -> Result<Millis, InvalidField> {
    let wait =
        wait.filter(|&wait| !is_negative(wait)).map_or(Ok(Millis(0)), |wait| duration("wait", wait))?;
    if wait > WAIT_MAX {
        return Err(InvalidField::new(
            "wait",
            format!("must be at most 60s, got {wait}; call again to wait longer"),
        ));
    }
    Ok(wait)
}

/// Checks the length of a client-chosen ID and hashes it. Returns `None` if it is empty.
pub(super) fn hash_id(field: &str, text: &str, limit: usize) -> Result<Option<u128>, InvalidField> {
    max_len(field, text, limit)?;
    Ok((!text.is_empty()).then(|| digest::of_id(&[text])))
}

/// Validates a `Message.kind`. Workers write it to their logs, where a control character could forge a line.
pub(super) fn kind(field: &str, kind: &str) -> Result<(), InvalidField> {
    max_len(field, kind, KIND_BYTES_MAX)?;
    if kind.contains(char::is_control) {
        return Err(InvalidField::new(field, "has a control character; use a name such as send_invoice"));
    }
    Ok(())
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
                format!("{key:?}: the prefix bbq- is reserved for the server; choose another key"),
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
///
/// It must be within the ranges that `google.protobuf.Duration` defines. Durations are sent back in messages
/// and settings, and protobuf libraries refuse to convert any other to JSON or to a native type.
pub(super) fn duration(field: &str, wire: prost_types::Duration) -> Result<Millis, InvalidField> {
    let (Ok(seconds), Ok(nanos)) = (u64::try_from(wire.seconds), u64::try_from(wire.nanos)) else {
        return Err(InvalidField::new(field, "must not be negative"));
    };
    if nanos >= 1_000_000_000 {
        return Err(InvalidField::new(field, format!("nanos must be at most 999999999, got {nanos}")));
    }
    let duration = Millis(seconds.saturating_mul(1000).saturating_add(nanos.div_ceil(1_000_000)));
    if duration > DURATION_MAX {
        return Err(InvalidField::new(field, "the duration is too long; the limit is 10,000 years"));
    }
    Ok(duration)
}

/// The sum of both fields. Some libraries write -2 ms as -1 s and +998 ms.
fn total_nanos(wire: prost_types::Duration) -> i128 {
    i128::from(wire.seconds) * 1_000_000_000 + i128::from(wire.nanos)
}

/// Whether a time to wait has already passed. Callers compute it from a clock, so it means "now".
pub(super) fn is_negative(wire: prost_types::Duration) -> bool {
    total_nanos(wire) < 0
}

/// Converts a duration that must be in `range`. Unset selects `default`.
pub(super) fn duration_in(
    field: &str,
    wire: Option<prost_types::Duration>,
    default: Millis,
    range: std::ops::RangeInclusive<Millis>,
) -> Result<Millis, InvalidField> {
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
pub(super) fn clamped(wire: prost_types::Duration, min: Millis, max: Millis) -> Millis {
    let ms = u128::try_from(total_nanos(wire)).unwrap_or(0).div_ceil(1_000_000);
    Millis(u64::try_from(ms).unwrap_or(u64::MAX)).clamp(min, max)
}

pub(super) fn lease_duration(
    field: &str,
    lease: Option<prost_types::Duration>,
) -> Result<Option<Millis>, InvalidField> {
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
    min: Millis,
) -> Result<Millis, InvalidField> {
    let delay = duration(field, wire)?;
    if delay < min || delay > RETRY_DELAY_MAX {
        let problem = format!("must be {min} to 30days, got {delay}");
        return Err(InvalidField::new(field, problem));
    }
    Ok(delay)
}

#[cfg(test)]
mod tests {
    use bbq_api::reason::Reason;

    use super::*;

    fn encoded(message: &proto::Message) -> Vec<Bytes> {
        vec![message.encode_to_vec().into()]
    }

    fn check(message: &proto::Message) -> Result<Option<Envelope>, InvalidField> {
        let limits = RequestLimits { message_bytes: 8, ..RequestLimits::default() };
        messages(&encoded(message), &limits, Publisher::default()).map(|(contents, _)| contents[0].envelope())
    }

    fn stored(encoded: &[u8]) -> Result<Bytes, InvalidField> {
        let (contents, _) =
            messages(&[Bytes::copy_from_slice(encoded)], &RequestLimits::default(), Publisher::default())?;
        Ok(contents[0].message())
    }

    #[test]
    fn a_message_is_stored_in_its_canonical_encoding() {
        let cases: [(&str, &[u8], &[u8]); 8] = [
            ("an overlong tag", b"\x8a\x80\x80\x80\x80\x00\x01x", b"\x0a\x01x"),
            ("an overlong length", b"\x0a\x81\x80\x80\x80\x80\x00x", b"\x0a\x01x"),
            ("an overlong value", b"\x20\x81\x80\x80\x00", b"\x20\x01"),
            ("a uint32 of 33 bits", b"\x20\x81\x80\x80\x80\x10", b"\x20\x01"),
            ("a repeated field", b"\x0a\x01x\x0a\x01y", b"\x0a\x01y"),
            ("fields out of order", b"\x20\x01\x0a\x01x", b"\x0a\x01x\x20\x01"),
            ("a value before its key", b"\x12\x06\x12\x01v\x0a\x01k", b"\x12\x06\x0a\x01k\x12\x01v"),
            ("a replaced reserved key", b"\x12\x09\x0a\x04bbq-\x0a\x01k", b"\x12\x03\x0a\x01k"),
        ];
        for (what, sent, canonical) in cases {
            assert_eq!(stored(sent).as_deref(), Ok(canonical), "{what}");
        }
    }

    #[test]
    fn a_message_with_an_unknown_field_is_rejected() {
        // Field 1000 starts a group with c3 3e, and ends it with c4 3e.
        let nested_groups = [b"\xc3\x3e".repeat(100), b"\xc4\x3e".repeat(100)].concat();
        let cases: [(&str, &[u8], &str); 7] = [
            ("nested groups", &nested_groups, ""),
            ("a group", b"\x0a\x01x\xc3\x3e\x08\x01\xc4\x3e", ""),
            ("an unknown field", b"\x0a\x01x\xfa\x7f\x01y", ""),
            ("an unknown enum value", b"\x50\x63", ".if_exists"),
            ("a third field in a map entry", b"\x12\x05\x0a\x01k\x18\x01", ".attributes"),
            ("a group in a map entry", b"\x12\x05\x0a\x01k\x7b\x7c", ".attributes"),
            ("a group in a duration", b"\x2a\x04\x08\x01\x7b\x7c", ".delay"),
        ];
        for (what, sent, path) in cases {
            let error = stored(sent).unwrap_err();
            assert_eq!(
                (error.reason, error.field),
                (Reason::UnknownField, format!("messages[0]{path}")),
                "{what}"
            );
        }
    }

    #[test]
    fn a_message_without_a_canonical_encoding_is_rejected() {
        let cases: [(&str, &[u8]); 10] = [
            ("field number 0", b"\x02\x00"),
            ("field number 2^29", b"\x80\x80\x80\x80\x10\x00"),
            ("a wrong wire type", b"\x08\x01"),
            ("wire type 6", b"\x7e"),
            ("an open group", b"\x7b"),
            ("the end of another group", b"\x7b\x74"),
            ("invalid UTF-8", b"\x1a\x01\xff"),
            ("a surrogate in a map key", b"\x12\x05\x0a\x03\xed\xa0\x80"),
            ("a map entry without a key", b"\x12\x00"),
            ("a delay of 10^9 nanos", b"\x2a\x06\x10\x80\x94\xeb\xdc\x03"),
        ];
        for (what, sent) in cases {
            assert!(stored(sent).is_err(), "{what}");
        }
    }

    #[test]
    fn a_duration_must_be_one_that_protobuf_defines() {
        let convert = |seconds, nanos| duration("wait", prost_types::Duration { seconds, nanos }).ok();
        assert_eq!(convert(1, 999_999_999), Some(Millis(2000)));
        assert_eq!(convert(315_576_000_000, 0), Some(DURATION_MAX));
        for (seconds, nanos) in
            [(i64::MIN, 0), (0, i32::MIN), (1, -1), (0, 1_000_000_000), (315_576_000_000, 1), (i64::MAX, 1)]
        {
            assert_eq!(convert(seconds, nanos), None, "{seconds} s and {nanos} ns");
        }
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
            check(&proto::Message { body: "123456789".into(), ..proto::Message::default() }).unwrap_err();
        assert_eq!(error.field, "messages[0].body");
        assert_eq!(error.reason, Reason::LimitExceeded);
        assert!(error.problem.contains("limits.message_bytes"), "{error:?}");
        let reserved = [("bbq-x".to_owned(), String::new())].into();
        let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        for (bad, field) in [
            (proto::Message { attributes: reserved, ..proto::Message::default() }, "attributes"),
            (proto::Message { ordering_key: "k".repeat(257), ..proto::Message::default() }, "ordering_key"),
            (proto::Message { kind: "k".repeat(129), ..proto::Message::default() }, "kind"),
            (proto::Message { kind: "a\nb".to_owned(), ..proto::Message::default() }, "kind"),
            (proto::Message { priority: 10, ..proto::Message::default() }, "priority"),
            (proto::Message { delay: seconds(3653 * 86_400 + 1), ..proto::Message::default() }, "delay"),
            (proto::Message { time_to_live: seconds(0), ..proto::Message::default() }, "time_to_live"),
            (proto::Message { time_to_live: seconds(-1), ..proto::Message::default() }, "time_to_live"),
            (
                proto::Message { time_to_live: seconds(9), delay: seconds(9), ..proto::Message::default() },
                "delay",
            ),
            (
                proto::Message { deduplication_id: "d".repeat(257), ..proto::Message::default() },
                "deduplication_id",
            ),
        ] {
            assert_eq!(check(&bad).unwrap_err().field, format!("messages[0].{field}"));
        }
        assert!(
            messages(&[Bytes::from_static(b"\xff")], &RequestLimits::default(), Publisher::default())
                .is_err()
        );
        assert!(messages(&[], &RequestLimits::default(), Publisher::default()).is_err());
    }

    #[test]
    fn a_delay_is_rounded_up_and_zero_needs_no_envelope() {
        let delayed = |seconds, nanos| {
            let delay = Some(prost_types::Duration { seconds, nanos });
            check(&proto::Message { delay, ..proto::Message::default() })
                .unwrap()
                .map(|envelope| envelope.delay)
        };
        assert_eq!(delayed(3653 * 86_400, 0), Some(MESSAGE_DELAY_MAX));
        assert_eq!(delayed(0, 1), Some(Millis(1)));
        assert_eq!(delayed(0, 0), None);
    }

    #[test]
    fn a_negative_delay_is_stored_as_no_delay() {
        for (seconds, nanos) in [(0, -2_000_000), (-1, 998_000_000), (i64::MIN, 0)] {
            let delay = Some(prost_types::Duration { seconds, nanos });
            let message = proto::Message { delay, ..proto::Message::default() };
            assert_eq!(check(&message), Ok(None));
            assert_eq!(stored(&message.encode_to_vec()).as_deref(), Ok(&b""[..]));
        }
    }

    #[test]
    fn the_attributes_that_the_server_added_are_dropped_and_count_for_no_limit() {
        let attributes = (0..ATTRIBUTES_MAX).map(|number| (number.to_string(), String::new())).collect();
        let original = proto::Message { attributes, ..proto::Message::default() };
        let mut received = original.clone();
        for key in ["bbq-dead-letter-queue", "bbq-dead-letter-error", "bbq-schedule", "bbq-scheduled-at"] {
            received.attributes.insert(key.to_owned(), "payments".to_owned());
        }
        let limits = RequestLimits::default();
        let (contents, _) = messages(&encoded(&received), &limits, Publisher::default()).unwrap();
        assert_eq!(contents[0].message(), original.encode_to_vec());
        assert_eq!(bbq_broker::dead_letter_source(&contents[0]), None);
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
            proto::Message { body: "12345678".into(), ..proto::Message::default() }.encode_to_vec().into();
        let request = proto::PublishRequest { messages: vec![message], ..Default::default() };
        let mut wire = bytes::BytesMut::with_capacity(8192);
        request.encode(&mut wire).unwrap();
        let buffer = wire.as_ptr_range().start..wire.as_ptr_range().start.wrapping_add(8192);
        let decoded = proto::PublishRequest::decode(&mut wire).unwrap();
        let (contents, _) =
            messages(&decoded.messages, &RequestLimits::default(), Publisher::default()).unwrap();
        assert!(!buffer.contains(&contents[0].0.as_ptr()), "a 10-byte message keeps an 8 KiB buffer alive");
    }

    /// Sending a field more than once must not bypass the message size limit.
    #[test]
    fn the_size_limit_covers_the_whole_encoded_message() {
        let mut twice =
            proto::Message { body: vec![1; 3 << 20].into(), ..proto::Message::default() }.encode_to_vec();
        twice.extend(twice.clone());
        let contents = messages(&[twice.into()], &RequestLimits::default(), Publisher::default());
        assert!(contents.is_err(), "6 MiB passed the limit");
    }
}
