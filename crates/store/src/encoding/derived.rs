//! Encodes and decodes the types that derive `Serialize` and `Deserialize`, in the postcard wire format
//! (<https://postcard.jamesmunns.com/wire-format>).
//!
//! The order of fields and variants is the layout, so a released struct never changes, and an enum only gains
//! variants at its end. Records with field numbers can gain fields; see `docs/internals/format.md`.

use postcard::{DecodeError, DeserializerError};
use serde::{Deserialize, Serialize};

use super::Malformed;

/// Appends the encoding of `value` to `out`.
pub(super) fn append(out: &mut Vec<u8>, value: &impl Serialize) {
    postcard::serialize_with_flavor(value, out).expect("every list knows its length");
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    // Most values encode to less than their size in memory, which saves growing the buffer.
    let mut out = Vec::with_capacity(size_of_val(value));
    append(&mut out, value);
    out
}

/// Decodes a value that takes all of `bytes`.
pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    match decode_prefix(bytes)? {
        (value, []) => Ok(value),
        _ => Err(Malformed("unexpected trailing data")),
    }
}

/// Decodes a value at the start of `bytes`, and returns it with the bytes after it.
pub(super) fn decode_prefix<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), Malformed> {
    postcard::take_from_bytes(bytes).map_err(|error| match error {
        DeserializerError::Decode(DecodeError::Pop(_)) => Malformed("unexpected end of data"),
        DeserializerError::Decode(DecodeError::BadVarint) => Malformed("a number is too large"),
        DeserializerError::Decode(DecodeError::BadUtf8) => Malformed("invalid UTF-8"),
        DeserializerError::Decode(DecodeError::BadBool | DecodeError::BadOption) => {
            Malformed("a flag is neither 0 nor 1")
        }
        _ => Malformed("an unknown variant, or an invalid name or number"),
    })
}

#[cfg(test)]
mod tests {
    use bbq_types::{Priority, QueueName, RoutingPattern, Sequence, SubQueue, TopicName};

    use super::*;

    #[test]
    fn trailing_bytes_are_rejected() {
        assert_eq!(decode(&[7]), Ok(Sequence(7)));
        assert_eq!(decode::<Sequence>(&[7, 0]), Err(Malformed("unexpected trailing data")));
    }

    #[test]
    fn a_list_that_claims_more_items_than_the_input_has_is_rejected() {
        let count = encode(&(u64::MAX >> 8));
        assert_eq!(decode::<Vec<Sequence>>(&count), Err(Malformed("unexpected end of data")));
    }

    #[test]
    fn newtypes_are_validated() {
        assert_eq!(decode(&[9]), Ok(Priority::MAX));
        assert!(decode::<Priority>(&[10]).is_err());
        assert!(decode::<SubQueue>(&[10]).is_err());
        assert!(decode::<QueueName>(&encode(&"a b")).is_err());
        assert!(decode::<TopicName>(&encode(&"")).is_err());
        assert!(decode::<RoutingPattern>(&encode(&"a*")).is_err());
    }
}
