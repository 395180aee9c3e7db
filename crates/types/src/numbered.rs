//! Records with field numbers, which can gain a field without a converter.
//!
//! ```text
//! record   | length | fields, by ascending number |
//! field    | key: 8 * number + 2 | length | value, with postcard |
//! ```
//!
//! Keys and lengths are varints, so a record is a length-delimited protobuf message of `bytes` fields
//! (<https://protobuf.dev/programming-guides/encoding/>). A value that encodes as [`ZERO`] is omitted, and an absent
//! field is decoded from it. The meaning of stored bytes therefore never depends on a default.
//!
//! Invariant: while a new field is zero, a record has the same bytes as before the field existed.

use std::convert::Infallible;

use postcard::de_flavors::Slice;
use postcard::{DecodeError, Deserializer, DeserializerError, Serializer, SerializerError, UnexpectedEnd};

type WriteResult = Result<(), SerializerError<Infallible, Infallible>>;
type ReadResult<T> = Result<T, DeserializerError<UnexpectedEnd, Infallible>>;

/// The encoding of `None`, `false`, 0, an empty string, list or record, and a first variant without fields.
const ZERO: &[u8] = &[0];
/// Enough for most records of ids, which are the only numerous ones.
const INITIAL_CAPACITY: usize = 192;

/// Implements `Serialize` and `Deserialize` for a struct:
///
/// `Type { <number> <field> [with <module>], ... } [skip { <field>, ... }]`
///
/// `with` and `skip` mean the same as serde's attributes. It is a compile error if a field is in neither list, or if
/// the numbers do not ascend. A new field takes the next number, and its zero must mean the behaviour before it.
macro_rules! numbered_fields {
    ($type:ident {
        $($number:literal $field:ident $(with $adapter:ident)?),+ $(,)?
    } $(skip { $($skipped:ident),+ })?) => {
        const _: () = $crate::numbered::assert_ascending(&[$($number),+]);

        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut writer = $crate::numbered::RecordWriter::new();
                $(
                    writer
                        .field($number, |out| numbered_fields!(@encode $($adapter)? (&self.$field, out)))
                        .map_err(<S::Error as serde::ser::Error>::custom)?;
                )+
                serializer.serialize_bytes(writer.as_bytes())
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let bytes = <&[u8] as serde::Deserialize<'de>>::deserialize(deserializer)?;
                let mut reader = $crate::numbered::RecordReader::new(bytes);
                let record = Self {
                    $(
                        $field: reader
                            .field($number, |input| numbered_fields!(@decode $($adapter)? (input)))
                            .map_err(<D::Error as serde::de::Error>::custom)?,
                    )+
                    $($($skipped: Default::default(),)+)?
                };
                reader.finish().map_err(<D::Error as serde::de::Error>::custom)?;
                Ok(record)
            }
        }
    };
    (@encode ($value:expr, $out:expr)) => { serde::Serialize::serialize($value, $out) };
    (@encode $adapter:ident ($value:expr, $out:expr)) => { $adapter::serialize($value, $out) };
    (@decode ($input:expr)) => { serde::Deserialize::deserialize($input) };
    (@decode $adapter:ident ($input:expr)) => { $adapter::deserialize($input) };
}
pub(crate) use numbered_fields;

pub(crate) const fn assert_ascending(mut numbers: &[usize]) {
    let mut previous = 0;
    while let [number, rest @ ..] = numbers {
        assert!(*number > previous, "field numbers must be positive and ascend");
        previous = *number;
        numbers = rest;
    }
}

/// The protobuf key of a field with the wire type `LEN`.
fn key(number: usize) -> usize {
    (number << 3) | 2
}

/// Encodes all fields of a record into one buffer.
pub(crate) struct RecordWriter {
    bytes: Vec<u8>,
}

impl RecordWriter {
    pub(crate) fn new() -> Self {
        Self { bytes: Vec::with_capacity(INITIAL_CAPACITY) }
    }

    /// Appends the value that `encode` writes, unless it is zero.
    pub(crate) fn field(
        &mut self,
        number: usize,
        encode: impl FnOnce(&mut Serializer<&mut Vec<u8>>) -> WriteResult,
    ) -> WriteResult {
        let start = self.bytes.len();
        encode(&mut Serializer::from_flavor(&mut self.bytes))?;
        let bytes = &mut self.bytes;
        if bytes[start..] == *ZERO {
            bytes.truncate(start);
            return Ok(());
        }
        // The length is known only now, so the header is appended and then rotated in front of the value.
        let length = bytes.len() - start;
        for varint in [key(number), length] {
            prost::encode_length_delimiter(varint, bytes).expect("a Vec has room for a varint");
        }
        bytes[start..].rotate_left(length);
        Ok(())
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Decodes the fields of a record, which must be requested by ascending number.
pub(crate) struct RecordReader<'de> {
    remaining: &'de [u8],
}

impl<'de> RecordReader<'de> {
    pub(crate) fn new(bytes: &'de [u8]) -> Self {
        Self { remaining: bytes }
    }

    /// Decodes the field `number` with `decode`, which must consume the whole value.
    pub(crate) fn field<T>(
        &mut self,
        number: usize,
        decode: impl FnOnce(&mut Deserializer<'de, Slice<'de>>) -> ReadResult<T>,
    ) -> ReadResult<T> {
        let mut input = Deserializer::from_bytes(self.take_value(number)?);
        let value = decode(&mut input)?;
        if input.finalize()?.is_empty() { Ok(value) } else { Err(DeserializerError::TrailingBytes) }
    }

    /// Consumes the next field if it has this `number`. Otherwise the field is absent, and its value is zero.
    fn take_value(&mut self, number: usize) -> ReadResult<&'de [u8]> {
        let mut input = self.remaining;
        if input.is_empty() || read_varint(&mut input)? != key(number) {
            return Ok(ZERO);
        }
        let length = read_varint(&mut input)?;
        let (value, rest) = input.split_at_checked(length).ok_or(DecodeError::Pop(UnexpectedEnd))?;
        self.remaining = rest;
        Ok(value)
    }

    /// Fails if a field is left, whose number is then unknown, repeated or out of order. Skipping it, as protobuf
    /// does, would let replicas diverge silently.
    pub(crate) fn finish(self) -> ReadResult<()> {
        if self.remaining.is_empty() { Ok(()) } else { Err(DeserializerError::TrailingBytes) }
    }
}

fn read_varint(input: &mut &[u8]) -> ReadResult<usize> {
    prost::decode_length_delimiter(input).map_err(|_| DecodeError::BadVarint.into())
}

#[cfg(test)]
mod tests {
    use postcard::{from_bytes, to_vec};
    use prost::Message as _;

    #[derive(Debug, PartialEq)]
    struct Old {
        count: u32,
        name: String,
    }
    numbered_fields! { Old { 1 count, 2 name } }

    #[derive(Debug, PartialEq)]
    struct New {
        count: u32,
        name: String,
        limit: Option<u32>,
    }
    numbered_fields! { New { 1 count, 2 name, 16 limit } }

    #[test]
    fn an_added_field_changes_no_bytes_while_it_is_zero() {
        let old_bytes = to_vec(&Old { count: 300, name: "a".into() }).unwrap();
        assert_eq!(old_bytes, [8, 0x0a, 2, 0xac, 2, 0x12, 2, 1, b'a']);
        let new = New { count: 300, name: "a".into(), limit: None };
        assert_eq!(to_vec(&new).unwrap(), old_bytes);
        assert_eq!(from_bytes::<New>(&old_bytes).unwrap(), new);
    }

    #[test]
    fn an_older_reader_rejects_an_added_field_that_is_set() {
        let new = New { count: 0, name: String::new(), limit: Some(0) };
        let bytes = to_vec(&new).unwrap();
        assert_eq!(bytes, [5, 0x82, 1, 2, 1, 0]);
        assert_eq!(from_bytes::<New>(&bytes).unwrap(), new);
        assert!(from_bytes::<Old>(&bytes).is_err());
    }

    #[test]
    fn malformed_fields_are_rejected() {
        let cases: [(&str, &[u8]); 8] = [
            ("repeated", &[0x0a, 1, 7, 0x0a, 1, 7]),
            ("out of order", &[0x12, 2, 1, b'a', 0x0a, 1, 7]),
            ("another wire type", &[0x08, 7]),
            ("a truncated key", &[0x82]),
            ("no length", &[0x0a]),
            ("an empty value", &[0x0a, 0]),
            ("a length beyond the record", &[0x0a, 2, 7]),
            ("bytes after the value", &[0x0a, 2, 7, 7]),
        ];
        for (fault, fields) in cases {
            assert!(from_bytes::<Old>(&to_vec(fields).unwrap()).is_err(), "{fault}");
        }
    }

    #[test]
    fn a_record_is_a_protobuf_message() {
        #[derive(prost::Message)]
        struct Fields {
            #[prost(bytes = "vec", tag = "2")]
            name: Vec<u8>,
        }
        let record = Old { count: 1, name: "a".repeat(300) };
        let bytes = to_vec(&record).unwrap();
        let fields = Fields::decode_length_delimited(bytes.as_slice()).unwrap();
        assert_eq!(fields.name, to_vec(&record.name).unwrap());
        assert_eq!(from_bytes::<Old>(&bytes).unwrap(), record);
    }
}
