//! JSON bodies: [`Message::json`] writes them, and [`Delivery::json`] reads them.
//!
//! Invariant: a value that JSON cannot express is an error. `serde_json` alone would write NaN and infinity
//! as `null`, which the consumer cannot read as a number, and would overflow the stack on a cycle.

use std::io;

use serde::ser::{self, Error as _};
use serde::{Deserialize, Serialize};

use crate::numbers::Numbers;
use crate::text_file::BYTE_ORDER_MARK;
use crate::{CallError, Delivery, Error, Message, Permanent};

/// How deeply arrays and objects may be nested. `serde_json` reads no deeper by default.
const DEPTH_MAX: usize = 127;

impl Message {
    /// A message whose body is `value` as JSON, with the attribute `content-type: application/json`.
    ///
    /// ```
    /// let message = bbq_client::Message::json(&[1, 2])?.ordering_key("user-7");
    /// assert_eq!(message.body, "[1,2]");
    /// # Ok::<(), bbq_client::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if JSON cannot express the value: it holds NaN, an infinity, a map key that
    /// is not a string or a number, or more than 127 levels of nesting.
    pub fn json<T: Serialize + ?Sized>(value: &T) -> Result<Self, Error> {
        let invalid = |error| {
            let message = format!("cannot write {} as JSON: {error}", std::any::type_name::<T>());
            Error::InvalidArgument(CallError::unprocessed(message))
        };
        let mut body = Vec::new();
        let mut serializer = serde_json::Serializer::with_formatter(&mut body, DepthLimit(0));
        value.serialize(&mut serializer).map_err(invalid)?;
        if body.windows(4).any(|text| text == b"null") {
            value.serialize(FiniteCheck).map_err(invalid)?;
        }
        Ok(Self::new(body).attribute("content-type", "application/json"))
    }
}

/// A body that was published from a file may start with one.
pub(crate) fn without_byte_order_mark(body: &[u8]) -> &[u8] {
    body.strip_prefix(BYTE_ORDER_MARK.as_bytes()).unwrap_or(body)
}

impl Delivery {
    /// Parses the body as JSON, whatever its `content-type` is.
    ///
    /// An unknown field is ignored, and a missing `Option` is `None`. Any other missing field is an error, so
    /// give a field that you add later `#[serde(default)]`. A number that its type cannot hold is an error too,
    /// and is never rounded.
    ///
    /// # Errors
    /// [`Permanent`] with the parse error, because another attempt would fail too. A handler that returns it
    /// with `?` dead-letters the message.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, Permanent> {
        let body = without_byte_order_mark(self.body());
        let mut json = serde_json::Deserializer::from_slice(body);
        let value = T::deserialize(Numbers::of(body).exact(&mut json));
        value.and_then(|value| json.end().map(|()| value)).map_err(|error| {
            Permanent::new(format_args!(
                "the body is not the JSON of {}: {error}",
                std::any::type_name::<T>()
            ))
        })
    }

    /// Like [`set_result`](Self::set_result), with `value` as JSON. If JSON cannot express it, that is logged,
    /// and the message is acked without a result.
    pub fn set_json_result<T: Serialize + ?Sized>(&self, value: &T) {
        if self.id().is_some() {
            let encoded = Message::json(value)
                .inspect_err(|error| self.handle().warn(&format!("the result is dropped: {error}")));
            self.set_result(encoded.unwrap_or_default().body);
        }
    }
}

/// Writes compact JSON, and fails beyond [`DEPTH_MAX`].
struct DepthLimit(usize);

impl DepthLimit {
    fn open(&mut self, writer: &mut (impl io::Write + ?Sized), bracket: u8) -> io::Result<()> {
        self.0 += 1;
        if self.0 > DEPTH_MAX {
            return Err(io::Error::other(format!("it has a cycle or more than {DEPTH_MAX} levels")));
        }
        writer.write_all(&[bracket])
    }

    fn close(&mut self, writer: &mut (impl io::Write + ?Sized), bracket: u8) -> io::Result<()> {
        self.0 -= 1;
        writer.write_all(&[bracket])
    }
}

impl serde_json::ser::Formatter for DepthLimit {
    fn begin_array<W: io::Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.open(writer, b'[')
    }

    fn end_array<W: io::Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.close(writer, b']')
    }

    fn begin_object<W: io::Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.open(writer, b'{')
    }

    fn end_object<W: io::Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.close(writer, b'}')
    }
}

/// A serializer that writes nothing, and fails on a float that is not finite.
struct FiniteCheck;

type Checked<T = ()> = Result<T, serde_json::Error>;

/// Methods that accept their arguments unseen, and return `$value`.
macro_rules! accept {
    ($value:tt: $type:ty; $($method:ident($($argument:ty),*))*) => {$(
        fn $method(self, $(_: $argument),*) -> Checked<$type> {
            Ok($value)
        }
    )*};
}

/// Methods that check their last argument.
macro_rules! descend {
    ($receiver:ty; $($method:ident($($argument:ty),*))*) => {$(
        fn $method<T: Serialize + ?Sized>(self: $receiver, $(_: $argument,)* value: &T) -> Checked {
            value.serialize(FiniteCheck)
        }
    )*};
}

/// The traits for the elements of sequences, maps and structs.
macro_rules! compound {
    ($($name:ident: $($method:ident($($argument:ty),*))*;)*) => {$(
        impl ser::$name for FiniteCheck {
            type Ok = ();
            type Error = serde_json::Error;

            descend!(&mut Self; $($method($($argument),*))*);
            accept!((): (); end());
        }
    )*};
}

compound! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(&'static str);
    SerializeStructVariant: serialize_field(&'static str);
}

impl ser::Serializer for FiniteCheck {
    type Ok = ();
    type Error = serde_json::Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f32(self, value: f32) -> Checked {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Checked {
        if value.is_finite() { Ok(()) } else { Err(serde_json::Error::custom(format!("it holds {value}"))) }
    }

    accept! {
        (): ();
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_none() serialize_unit() serialize_unit_struct(&'static str)
        serialize_unit_variant(&'static str, u32, &'static str)
    }

    accept! {
        FiniteCheck: Self;
        serialize_seq(Option<usize>) serialize_tuple(usize) serialize_map(Option<usize>)
        serialize_struct(&'static str, usize) serialize_tuple_struct(&'static str, usize)
        serialize_tuple_variant(&'static str, u32, &'static str, usize)
        serialize_struct_variant(&'static str, u32, &'static str, usize)
    }

    descend! {
        Self;
        serialize_some() serialize_newtype_struct(&'static str)
        serialize_newtype_variant(&'static str, u32, &'static str)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Serialize)]
    struct Reading {
        values: BTreeMap<&'static str, Vec<Option<f32>>>,
    }

    #[test]
    fn null_is_written_only_for_what_is_absent() {
        let reading = |value| Message::json(&Reading { values: [("a", vec![None, Some(value)])].into() });
        assert_eq!(reading(0.5).unwrap().body, r#"{"values":{"a":[null,0.5]}}"#);
        for value in [f32::NAN, f32::INFINITY] {
            let error = reading(value).unwrap_err();
            assert!(error.to_string().ends_with(&format!("Reading as JSON: it holds {value}")), "{error}");
        }
    }

    #[test]
    fn an_unknown_field_and_a_missing_field_with_a_default_are_accepted() {
        #[derive(Debug, PartialEq, Deserialize)]
        struct Order {
            id: u64,
            note: Option<String>,
            #[serde(default)]
            gift_wrap: bool,
        }
        let (job, _) = crate::testing::TestDelivery::new(r#"{"id":7,"removed":1}"#).build();
        assert_eq!(job.json::<Order>().unwrap(), Order { id: 7, note: None, gift_wrap: false });
    }

    #[test]
    fn what_is_written_is_not_too_deep_to_read() {
        let nested = |depth| (0..depth).fold(serde_json::Value::Null, |inner, _| vec![inner].into());
        let deepest = Message::json(&nested(DEPTH_MAX)).unwrap();
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&deepest.body).unwrap(), nested(DEPTH_MAX));
        assert!(matches!(Message::json(&nested(DEPTH_MAX + 1)), Err(Error::InvalidArgument(_))));
    }
}
