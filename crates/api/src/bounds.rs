//! Bounds the memory that a request takes once it is decoded, by walking its encoding first.
//!
//! An empty item of a list or map takes two bytes on the wire and up to a hundred times as much in memory, and
//! an error that quotes a string is several times its size. The limit on a request's size bounds neither.
//!
//! Invariant: the same two limits hold for every message of the API and at every depth. The walk follows the
//! descriptors, so a new field is covered without a change here.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{Message as _, Name};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};
use tonic::Status;

use crate::status::{self, InvalidField};

/// The maximum number of fields in a message, including nested ones and the items of packed lists: the highest
/// allowed `limits.batch_items` (100,000), plus 1,000 for a request's other fields.
pub const FIELDS_MAX: usize = 101_000;
/// The maximum size of a string, in bytes. It is far above the limit of any single field.
pub const STRING_BYTES_MAX: usize = 1 << 20;

/// Why a message must not be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unbounded {
    /// It has more than [`FIELDS_MAX`] fields.
    TooManyFields,
    /// The string `field` has more than [`STRING_BYTES_MAX`] bytes.
    LongString { field: String, bytes: usize },
    /// It is not valid protobuf. prost would notice too, but possibly after decoding what the walk did not reach.
    Malformed,
}

impl From<Unbounded> for Status {
    fn from(unbounded: Unbounded) -> Self {
        match unbounded {
            Unbounded::TooManyFields => status::too_many_fields(FIELDS_MAX),
            Unbounded::LongString { field, bytes } => {
                let problem =
                    format!("is {bytes} bytes, and no string may exceed {STRING_BYTES_MAX}; shorten it");
                InvalidField::over_limit(field, problem).into()
            }
            Unbounded::Malformed => malformed("failed to decode Protobuf message"),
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

/// The descriptor of each message as the server stubs decode it, by its name, such as `.bbq.v1.AckRequest`.
static MESSAGES: LazyLock<HashMap<String, DescriptorProto>> = LazyLock::new(|| {
    let encoded: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/stubs.bin"));
    let files = FileDescriptorSet::decode(encoded).expect("build.rs wrote a descriptor set").file;
    let mut messages = HashMap::new();
    for file in files {
        let package = format!(".{}", file.package());
        add_messages(&mut messages, &package, file.message_type);
    }
    messages
});

fn add_messages(messages: &mut HashMap<String, DescriptorProto>, scope: &str, new: Vec<DescriptorProto>) {
    for mut message in new {
        let name = format!("{scope}.{}", message.name());
        add_messages(messages, &name, std::mem::take(&mut message.nested_type));
        messages.insert(name, message);
    }
}

/// Checks that decoding `encoded` as a `T`, which must be a message of the API, takes bounded memory.
///
/// # Errors
/// If it exceeds a limit. A malformed message fails only if it is large enough to exceed one.
pub fn check<T: Name>(encoded: &[u8]) -> Result<(), Unbounded> {
    // Every field has at least one byte.
    if encoded.len() <= FIELDS_MAX.min(STRING_BYTES_MAX) {
        return Ok(());
    }
    count_fields(&format!(".{}", T::full_name()), encoded, &mut 0)
}

/// Adds the fields of a message of type `name` to `count`. No message of the API contains itself, which bounds
/// the recursion.
fn count_fields(name: &str, mut encoded: &[u8], count: &mut usize) -> Result<(), Unbounded> {
    let descriptor = MESSAGES.get(name).ok_or(Unbounded::Malformed)?;
    while !encoded.is_empty() {
        let (number, wire_type) = decode_key(&mut encoded).map_err(|_| Unbounded::Malformed)?;
        let field = descriptor.field.iter().find(|field| u32::try_from(field.number()) == Ok(number));
        match field.filter(|_| wire_type == WireType::LengthDelimited) {
            Some(field) => {
                let payload = take_payload(&mut encoded).ok_or(Unbounded::Malformed)?;
                match field.r#type() {
                    Type::Message => count_fields(field.type_name(), payload, count)?,
                    Type::String if payload.len() > STRING_BYTES_MAX => {
                        return Err(Unbounded::LongString {
                            field: field.name().to_owned(),
                            bytes: payload.len(),
                        });
                    }
                    Type::String | Type::Bytes => {}
                    // A packed list of numbers. Each varint has one byte without the continuation bit.
                    _ if field.label() == Label::Repeated => {
                        *count += payload.iter().filter(|&&byte| byte < 0x80).count();
                    }
                    _ => return Err(Unbounded::Malformed),
                }
            }
            // A number, or an unknown field, which prost does not keep.
            None => skip_field(wire_type, number, &mut encoded, DecodeContext::default())
                .map_err(|_| Unbounded::Malformed)?,
        }
        *count += 1;
        if *count > FIELDS_MAX {
            return Err(Unbounded::TooManyFields);
        }
    }
    Ok(())
}

/// Removes a length and as many bytes from the start of `encoded`, and returns those bytes.
fn take_payload<'a>(encoded: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(decode_varint(encoded).ok()?).ok()?;
    encoded.split_off(..length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{
        AckRequest, CreateScheduleRequest, DeleteMessagesRequest, Message, MessageSelector, PublishRequest,
        ScheduleSpec, TransactRequest,
    };

    fn check_encoded<T: Name>(request: &T) -> Result<(), Unbounded> {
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

    #[test]
    fn fields_count_at_every_depth() {
        assert_eq!(check_encoded(&transaction(vec![String::new(); FIELDS_MAX - 2])), Ok(()));
        assert_eq!(
            check_encoded(&transaction(vec![String::new(); FIELDS_MAX - 1])),
            Err(Unbounded::TooManyFields)
        );
        assert_eq!(check_encoded(&schedule(with_attributes(FIELDS_MAX / 2))), Err(Unbounded::TooManyFields));
    }

    #[test]
    fn the_items_of_a_packed_list_count_as_fields() {
        let delete = |count| DeleteMessagesRequest {
            selector: Some(MessageSelector { sequences: vec![300; count], ..MessageSelector::default() }),
            ..DeleteMessagesRequest::default()
        };
        assert_eq!(check_encoded(&delete(100_000)), Ok(()));
        assert_eq!(check_encoded(&delete(FIELDS_MAX)), Err(Unbounded::TooManyFields));
    }

    #[test]
    fn a_string_is_limited_at_every_depth() {
        let bytes = STRING_BYTES_MAX + 1;
        let too_long = Unbounded::LongString { field: "receipts".to_owned(), bytes };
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
        assert_eq!(check::<CreateScheduleRequest>(&spec_of_one_byte), Err(Unbounded::Malformed));
    }
}
