//! Walks a request's encoding before it is decoded, to bound its memory and to find unknown fields.
//!
//! An empty item of a list or map takes two bytes on the wire and up to a hundred times as much in memory, and
//! an error that quotes a string is several times its size. The limit on a request's size bounds neither.
//! prost drops unknown fields, so a newer client's change would succeed without doing all that it asks for.
//!
//! Invariant: the same two limits hold for every message of the API and at every depth. The walk follows the
//! descriptors, so a new field is covered without a change here.

use prost::Name;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

use crate::shape::{Field, FieldKind, OnUnknown, Shape};
use crate::status::{self, InvalidField};

/// The maximum number of fields in a message, including nested ones and the items of packed lists: the highest
/// allowed `limits.batch_items` (100,000), plus 1,000 for a request's other fields.
pub const FIELDS_MAX: usize = 101_000;
/// The maximum size of a string, in bytes. It is far above the limit of any single field.
pub const STRING_BYTES_MAX: usize = 1 << 20;

/// Why a message must not be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// It has more than [`FIELDS_MAX`] fields.
    TooManyFields,
    /// The string `field` has more than [`STRING_BYTES_MAX`] bytes.
    LongString { field: String, bytes: usize },
    /// It is not valid protobuf. prost would notice too, but possibly after decoding what the walk did not reach.
    Malformed,
    /// It has a field or an enum value that this server does not know, and must not ignore. `path` leads to the
    /// enum field, or to the message that has the unknown field. It is empty for the outermost message.
    Unknown { path: Vec<&'static str>, what: String },
}

impl Violation {
    fn within(mut self, parent: &'static str) -> Self {
        if let Self::Unknown { path, .. } = &mut self {
            path.insert(0, parent);
        }
        self
    }
}

impl From<Violation> for Status {
    fn from(violation: Violation) -> Self {
        match violation {
            Violation::TooManyFields => status::too_many_fields(FIELDS_MAX),
            Violation::LongString { field, bytes } => {
                let problem =
                    format!("is {bytes} bytes, and no string may exceed {STRING_BYTES_MAX}; shorten it");
                InvalidField::over_limit(field, problem).into()
            }
            Violation::Malformed => malformed("failed to decode Protobuf message"),
            Violation::Unknown { path, what } => {
                let field = if path.is_empty() { "request".to_owned() } else { path.join(".") };
                InvalidField::unknown(field, &what).into()
            }
        }
    }
}

/// The error for a request that does not decode.
pub(crate) fn malformed(cause: &str) -> Status {
    InvalidField::new(
        "request",
        format!("{cause}; encode it with code generated from the server's proto files"),
    )
    .into()
}

/// Checks an encoded `T`, which must be a request of the API. Its published messages are left to
/// [`check_message`], because they can be refused one by one.
///
/// # Errors
/// If it exceeds a limit, or has something unknown that its call must not ignore. A malformed request may pass.
pub fn check<T: Name>(encoded: &[u8]) -> Result<(), Violation> {
    check_request(Shape::of_request(T::NAME).ok_or(Violation::Malformed)?, encoded)
}

/// Checks one encoded `Message` of a publish.
///
/// # Errors
/// If it exceeds a limit, or has an unknown field or enum value. A malformed message may pass.
pub fn check_message(encoded: &[u8]) -> Result<(), Violation> {
    walk(Shape::of_published_message(), encoded, &mut 0)
}

fn check_request(shape: &'static Shape, encoded: &[u8]) -> Result<(), Violation> {
    // Every field has at least one byte.
    if !shape.has_strict_part && encoded.len() <= FIELDS_MAX.min(STRING_BYTES_MAX) {
        return Ok(());
    }
    walk(shape, encoded, &mut 0)
}

/// Checks the fields of a message, and adds them to `count`.
fn walk(shape: &'static Shape, mut encoded: &[u8], count: &mut usize) -> Result<(), Violation> {
    let is_strict = shape.on_unknown == OnUnknown::Refuse;
    while !encoded.is_empty() {
        let (number, wire_type) = decode_key(&mut encoded).map_err(|_| Violation::Malformed)?;
        match (shape.field(number), wire_type) {
            // A field of a newer client.
            (None, _) if is_strict => {
                let what = format!("field {number} of {}", shape.name);
                return Err(Violation::Unknown { path: Vec::new(), what });
            }
            // One value of an enum, or a packed list of them.
            (Some(Field { name, kind: FieldKind::Enum(known), .. }), _) if is_strict => {
                if let Some(value) = take_enum_values(known, wire_type, &mut encoded, count)? {
                    let what = format!("the value {value} in field {number} of {}", shape.name);
                    return Err(Violation::Unknown { path: vec![name.as_str()], what });
                }
            }
            (Some(field), WireType::LengthDelimited) => {
                check_payload(field, take_payload(&mut encoded).ok_or(Violation::Malformed)?, count)?;
            }
            // A message or a map entry without a length, which the walk could not look into.
            (Some(Field { kind: FieldKind::Message(_), .. }), _) => return Err(Violation::Malformed),
            // A number, or an unknown field that is ignored.
            _ => skip_field(wire_type, number, &mut encoded, DecodeContext::default())
                .map_err(|_| Violation::Malformed)?,
        }
        *count += 1;
        if *count > FIELDS_MAX {
            return Err(Violation::TooManyFields);
        }
    }
    Ok(())
}

/// Checks the content of a length-delimited field.
fn check_payload(field: &'static Field, payload: &[u8], count: &mut usize) -> Result<(), Violation> {
    match &field.kind {
        FieldKind::Message(inner) => walk(inner, payload, count).map_err(|error| error.within(&field.name)),
        FieldKind::String if payload.len() > STRING_BYTES_MAX => {
            Err(Violation::LongString { field: field.name.clone(), bytes: payload.len() })
        }
        FieldKind::String | FieldKind::Bytes => Ok(()),
        // A packed list of numbers. Each varint has one byte without the continuation bit.
        FieldKind::Number | FieldKind::Enum(_) if field.is_repeated => {
            *count += payload.iter().filter(|&&byte| byte < 0x80).count();
            Ok(())
        }
        FieldKind::Number | FieldKind::Enum(_) => Err(Violation::Malformed),
    }
}

/// Removes the content of an enum field from the start of `encoded`, and returns its first unknown value.
fn take_enum_values(
    known: &[i64],
    wire_type: WireType,
    encoded: &mut &[u8],
    count: &mut usize,
) -> Result<Option<i64>, Violation> {
    let take_one = |bytes: &mut &[u8]| -> Result<Option<i64>, Violation> {
        let value = decode_varint(bytes).map_err(|_| Violation::Malformed)?.cast_signed();
        Ok((!known.contains(&value)).then_some(value))
    };
    match wire_type {
        WireType::Varint => take_one(encoded),
        WireType::LengthDelimited => {
            let mut packed = take_payload(encoded).ok_or(Violation::Malformed)?;
            while !packed.is_empty() {
                *count += 1;
                if let Some(unknown) = take_one(&mut packed)? {
                    return Ok(Some(unknown));
                }
            }
            Ok(None)
        }
        _ => Err(Violation::Malformed),
    }
}

/// Removes a length and as many bytes from the start of `encoded`, and returns those bytes.
fn take_payload<'a>(encoded: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(decode_varint(encoded).ok()?).ok()?;
    encoded.split_off(..length)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::proto::{
        AckRequest, CreateScheduleRequest, DeleteMessagesRequest, Message, MessageSelector, PublishRequest,
        ScheduleSpec, TransactRequest,
    };

    fn check_encoded<T: Name>(request: &T) -> Result<(), Violation> {
        check::<T>(&request.encode_to_vec())
    }

    fn with_attributes(count: usize) -> Message {
        Message {
            attributes: (0..count).map(|key| (key.to_string(), "v".to_owned())).collect(),
            ..Message::default()
        }
    }

    fn schedule(message: Message) -> CreateScheduleRequest {
        let spec = ScheduleSpec { message: Some(message), ..ScheduleSpec::default() };
        CreateScheduleRequest { spec: Some(spec), ..CreateScheduleRequest::default() }
    }

    fn transaction(receipts: Vec<String>) -> TransactRequest {
        TransactRequest {
            acks: vec![AckRequest { queue: "q".to_owned(), receipts, ..Default::default() }],
            ..TransactRequest::default()
        }
    }

    /// Encodings of `shape` with one unknown field or enum value, at each possible place, and the type that has it.
    fn with_unknowns(shape: &'static Shape) -> Vec<(Vec<u8>, &'static str)> {
        let varint = |number: u32, value: u32| {
            let mut encoded = Vec::<u8>::new();
            prost::encoding::uint32::encode(number, &value, &mut encoded);
            (encoded, shape.name.as_str())
        };
        let mut cases = vec![varint(1000, 1)];
        for number in 1..1000 {
            match shape.field(number).map(|field| &field.kind) {
                Some(FieldKind::Enum(_)) => cases.push(varint(number, 99)),
                Some(FieldKind::Message(inner)) => {
                    for (payload, owner) in with_unknowns(inner) {
                        let mut encoded = Vec::<u8>::new();
                        prost::encoding::bytes::encode(number, &payload, &mut encoded);
                        cases.push((encoded, owner));
                    }
                }
                _ => {}
            }
        }
        cases
    }

    #[test]
    fn only_consumers_and_reads_may_send_what_is_unknown() {
        let others = ["Subscribe", "Receive", "Ack", "Nack", "Extend", "Heartbeat", "Backup"];
        let reads = ["Get", "List", "Count", "Peek", "Explain", "Watch"];
        let files = prost_types::FileDescriptorSet::decode(crate::proto::DESCRIPTORS).unwrap().file;
        for method in files.iter().flat_map(|file| &file.service).flat_map(|service| &service.method) {
            let name = method.name();
            // The codec knows only the type, so two calls cannot share one.
            assert_eq!(method.input_type(), format!(".bbq.v1.{name}Request"));
            let shape = Shape::of_request(&format!("{name}Request")).unwrap();
            let is_lenient = others.contains(&name) || reads.iter().any(|&verb| name.starts_with(verb));
            for (encoded, owner) in with_unknowns(shape) {
                let result = check_request(shape, &encoded);
                // A large request is always walked.
                assert_eq!(walk(shape, &encoded, &mut 0), result, "{owner} in {name}");
                if is_lenient && !owner.starts_with("bbq.v1.MessageSelector") {
                    assert_eq!(result, Ok(()), "{owner} in {name}");
                } else {
                    let is_named =
                        matches!(&result, Err(Violation::Unknown { what, .. }) if what.ends_with(owner));
                    assert!(is_named, "{owner} in {name}: {result:?}");
                }
            }
        }
    }

    #[test]
    fn the_error_for_an_unknown_field_names_its_place_type_and_number() {
        let violation = check::<CreateScheduleRequest>(b"\x12\x05\x22\x03\xc0\x3e\x01").unwrap_err();
        assert_eq!(
            Status::from(violation).message(),
            "spec.message: this server does not know field 1000 of bbq.v1.Message; leave it out, or upgrade every \
             node to a release that has it"
        );
    }

    #[test]
    fn fields_count_at_every_depth() {
        assert_eq!(check_encoded(&transaction(vec![String::new(); FIELDS_MAX - 2])), Ok(()));
        assert_eq!(
            check_encoded(&transaction(vec![String::new(); FIELDS_MAX - 1])),
            Err(Violation::TooManyFields)
        );
        assert_eq!(check_encoded(&schedule(with_attributes(FIELDS_MAX / 2))), Err(Violation::TooManyFields));
    }

    #[test]
    fn the_items_of_a_packed_list_count_as_fields() {
        let delete = |count| DeleteMessagesRequest {
            selector: Some(MessageSelector { sequences: vec![300; count], ..MessageSelector::default() }),
            ..DeleteMessagesRequest::default()
        };
        assert_eq!(check_encoded(&delete(100_000)), Ok(()));
        assert_eq!(check_encoded(&delete(FIELDS_MAX)), Err(Violation::TooManyFields));
    }

    #[test]
    fn a_string_is_limited_at_every_depth() {
        let bytes = STRING_BYTES_MAX + 1;
        let too_long = Violation::LongString { field: "receipts".to_owned(), bytes };
        assert_eq!(check_encoded(&transaction(vec!["r".repeat(bytes)])), Err(too_long));
        assert_eq!(check_encoded(&transaction(vec!["r".repeat(STRING_BYTES_MAX)])), Ok(()));
    }

    #[test]
    fn bytes_that_stay_encoded_are_not_looked_into() {
        let many_fields = with_attributes(2 * FIELDS_MAX).encode_to_vec();
        assert!(many_fields.len() > STRING_BYTES_MAX);
        let publish =
            PublishRequest { messages: vec![many_fields.clone().into()], ..PublishRequest::default() };
        assert_eq!(check_encoded(&publish), Ok(()));
        assert_eq!(
            check_encoded(&schedule(Message { body: many_fields.into(), ..Message::default() })),
            Ok(())
        );
    }

    /// prost decodes a field whole before it notices that the field overruns the message around it.
    #[test]
    fn a_field_cannot_hide_behind_a_length_that_is_too_short() {
        let spec = schedule(with_attributes(FIELDS_MAX)).spec.unwrap().encode_to_vec();
        let spec_of_one_byte = [&[0x12, 1][..], &spec].concat();
        assert_eq!(check::<CreateScheduleRequest>(&spec_of_one_byte), Err(Violation::Malformed));
    }
}
