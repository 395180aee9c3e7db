//! Reads JSON's numbers without changing them; see "Numbers" in docs/reference/tasks.md.
//!
//! `serde_json` rounds a number to fit a float, and does not show its text to a visitor. So [`Exact`] wraps the
//! deserializer, and looks each float up among those that the text would be rounded to.
//! Where serde buffers its input, as in `flatten`, a number is checked as if it had no declared type.

use std::cell::OnceCell;
use std::collections::HashSet;
use std::fmt::{self, LowerExp};

use serde::de::{self, DeserializeSeed, Deserializer, Visitor};

/// A float holds every number that is written with so few characters and no exponent.
const SHORT_NUMBER_MAX: usize = f64::DIGITS as usize;
/// No `f64` has more significant digits, and `format!` panics on a huge precision.
const DIGITS_MAX: usize = 767;

/// The type that the application has declared for a value.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Declared {
    Integer,
    F32,
    F64,
    Other,
}

/// The numbers of a JSON text.
pub(crate) struct Numbers<'a> {
    json: &'a [u8],
    /// The bits of each `f64` that a number is rounded to, if it is read as `F64` or as `Other`.
    rounded: OnceCell<HashSet<(u64, Declared)>>,
}

impl<'a> Numbers<'a> {
    pub(crate) fn of(json: &'a [u8]) -> Self {
        Self { json, rounded: OnceCell::new() }
    }

    /// Wraps a deserializer of the text, or of a `Value` that was parsed from it.
    pub(crate) fn exact<D>(&'a self, inner: D) -> Exact<'a, D> {
        Exact { inner, numbers: self, declared: Declared::Other }
    }

    fn is_rounded(&self, number: f64, declared: Declared) -> bool {
        self.rounded.get_or_init(|| self.find_rounded()).contains(&(number.to_bits(), declared))
    }

    fn find_rounded(&self) -> HashSet<(u64, Declared)> {
        let mut rounded = HashSet::new();
        for text in literals(self.json) {
            let is_short = text.len() <= SHORT_NUMBER_MAX && !text.contains(['e', 'E']);
            // A visitor gets these as integers.
            if is_short || text.parse::<i64>().is_ok() || text.parse::<u64>().is_ok() {
                continue;
            }
            let Ok(number) = text.parse::<f64>() else { continue };
            if !holds(number, text) {
                rounded.extend([(number.to_bits(), Declared::F64), (number.to_bits(), Declared::Other)]);
            } else if is_integer(text) && (text != format!("{number}") || text != format!("{number:.0}")) {
                rounded.insert((number.to_bits(), Declared::Other));
            }
        }
        rounded
    }
}

/// The text of each number in `json`.
fn literals(json: &[u8]) -> Vec<&str> {
    let mut literals = Vec::new();
    let mut at = 0;
    let mut is_in_string = false;
    while let Some(byte) = json.get(at) {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => at += 1,
            b'-' | b'0'..=b'9' if !is_in_string => {
                let length = json[at..].iter().take_while(|byte| b"0123456789+-.eE".contains(byte)).count();
                literals.extend(str::from_utf8(&json[at..at + length]));
                at += length - 1;
            }
            _ => {}
        }
        at += 1;
    }
    literals
}

/// Whether `text` is a way to write `number`: in its shortest form, or rounded to as many digits.
fn holds(number: impl LowerExp + Copy, text: &str) -> bool {
    let digits = significant_digits(text);
    let length = if is_integer(text) { text.trim_start_matches('-').len() } else { digits.len() };
    let precision = length.clamp(1, DIGITS_MAX) - 1;
    digits == significant_digits(&format!("{number:e}"))
        || digits == significant_digits(&format!("{number:.precision$e}"))
}

fn significant_digits(text: &str) -> String {
    let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
    mantissa.replace('.', "").trim_matches(['-', '0']).to_owned()
}

fn is_integer(text: &str) -> bool {
    !text.contains(['.', 'e', 'E'])
}

/// A deserializer, or one of the things that it passes on, that fails on a number that would be rounded.
pub(crate) struct Exact<'a, T> {
    inner: T,
    numbers: &'a Numbers<'a>,
    /// Only a visitor uses it.
    declared: Declared,
}

impl<'de, V: Visitor<'de>> Exact<'_, V> {
    /// Visits the declared float, if that holds the number `text`.
    fn visit_float<E: de::Error>(self, text: &str) -> Result<V::Value, E> {
        if self.declared == Declared::F32 {
            match text.parse::<f32>() {
                Ok(number) if holds(number, text) => self.inner.visit_f32(number),
                _ => Err(E::custom(format_args!("f32 cannot hold {text}; declare a wider type"))),
            }
        } else {
            match text.parse::<f64>() {
                Ok(number) if holds(number, text) => self.inner.visit_f64(number),
                _ => Err(E::custom(format_args!("f64 cannot hold {text}; declare an integer"))),
            }
        }
    }
}

/// Methods of a deserializer or a variant, which pass on a visitor for the type `$declared`.
macro_rules! pass_visitor {
    ($declared:ident: $($method:ident($($name:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: $type,)* inner: V) -> Result<V::Value, Self::Error> {
            self.inner.$method($($name,)* Exact { inner, numbers: self.numbers, declared: Declared::$declared })
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Exact<'_, D> {
    type Error = D::Error;

    pass_visitor! {
        Other: deserialize_any() deserialize_bool() deserialize_char() deserialize_str() deserialize_string()
        deserialize_bytes() deserialize_byte_buf() deserialize_option() deserialize_unit() deserialize_seq()
        deserialize_map() deserialize_identifier() deserialize_ignored_any() deserialize_tuple(length: usize)
        deserialize_unit_struct(name: &'static str) deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, length: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }
    pass_visitor! {
        Integer: deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
    }
    pass_visitor!(F64: deserialize_f64());

    /// Reads an `f64`, which keeps the digits that `serde_json` would round away.
    fn deserialize_f32<V: Visitor<'de>>(self, inner: V) -> Result<V::Value, Self::Error> {
        self.inner.deserialize_f64(Exact { inner, numbers: self.numbers, declared: Declared::F32 })
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

/// Methods of a visitor that pass their value on unseen.
macro_rules! visit_unseen {
    ($($method:ident($($type:ty)?))*) => {$(
        visit_unseen!(@ $method $(value: $type)?);
    )*};
    (@ $method:ident $($name:ident: $type:ty)?) => {
        fn $method<E: de::Error>(self $(, $name: $type)?) -> Result<V::Value, E> {
            self.inner.$method($($name)?)
        }
    };
}

/// Methods of a visitor that get more to deserialize.
macro_rules! visit_nested {
    ($($method:ident($trait:path))*) => {$(
        fn $method<A: $trait>(self, nested: A) -> Result<V::Value, A::Error> {
            self.inner.$method(self.numbers.exact(nested))
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Exact<'_, V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(formatter)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<V::Value, E> {
        match self.declared {
            Declared::F32 | Declared::F64 => self.visit_float(&number.to_string()),
            Declared::Integer | Declared::Other => self.inner.visit_i64(number),
        }
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<V::Value, E> {
        match self.declared {
            Declared::F32 | Declared::F64 => self.visit_float(&number.to_string()),
            Declared::Integer | Declared::Other => self.inner.visit_u64(number),
        }
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<V::Value, E> {
        let read_as = if self.declared == Declared::Other { Declared::Other } else { Declared::F64 };
        if self.numbers.is_rounded(number, read_as) {
            return Err(E::custom(format_args!(
                "a number would be rounded to {number:?}; send it as a string"
            )));
        }
        match self.declared {
            // JavaScript's arithmetic on integers can yield -0.
            Declared::Integer if number == 0.0 && number.is_sign_negative() => self.inner.visit_u64(0),
            Declared::F32 => self.visit_float(&format!("{number:e}")),
            Declared::Integer | Declared::F64 | Declared::Other => self.inner.visit_f64(number),
        }
    }

    visit_unseen! {
        visit_bool(bool) visit_i8(i8) visit_i16(i16) visit_i32(i32) visit_i128(i128) visit_u8(u8) visit_u16(u16)
        visit_u32(u32) visit_u128(u128) visit_f32(f32) visit_char(char) visit_str(&str)
        visit_borrowed_str(&'de str) visit_string(String) visit_bytes(&[u8]) visit_borrowed_bytes(&'de [u8])
        visit_byte_buf(Vec<u8>) visit_none() visit_unit()
    }
    visit_nested! {
        visit_some(Deserializer<'de>) visit_newtype_struct(Deserializer<'de>) visit_seq(de::SeqAccess<'de>)
        visit_map(de::MapAccess<'de>) visit_enum(de::EnumAccess<'de>)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Exact<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(self.numbers.exact(deserializer))
    }
}

impl<'de, A: de::SeqAccess<'de>> de::SeqAccess<'de> for Exact<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(self.numbers.exact(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: de::MapAccess<'de>> de::MapAccess<'de> for Exact<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(self.numbers.exact(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'a, 'de, A: de::EnumAccess<'de>> de::EnumAccess<'de> for Exact<'a, A> {
    type Error = A::Error;
    type Variant = Exact<'a, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        let (name, variant) = self.inner.variant_seed(seed)?;
        Ok((name, self.numbers.exact(variant)))
    }
}

impl<'de, A: de::VariantAccess<'de>> de::VariantAccess<'de> for Exact<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(self.numbers.exact(seed))
    }

    pass_visitor!(Other: tuple_variant(length: usize) struct_variant(fields: &'static [&'static str]));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;
    use serde::de::DeserializeOwned;
    use serde_json::Value;

    use crate::call;
    use crate::testing::TestDelivery;

    /// Reads a body, a kind's own call and a call from Python, which must agree.
    fn read<T: DeserializeOwned + PartialEq + std::fmt::Debug>(json: &str) -> Option<T> {
        let value = TestDelivery::new(json.to_owned()).build().0.json().ok();
        for call in [format!(r#"{{"args":[{json}]}}"#), format!(r#"{{"args": [{json}], "kwargs": {{}}}}"#)] {
            assert_eq!(call::decode(call.as_bytes()).ok(), value, "{call}");
        }
        value
    }

    #[derive(Debug, PartialEq, Deserialize)]
    enum Shape {
        Circle(Option<f64>),
        Line(f32, f32),
        Named { sides: BTreeMap<u8, Vec<f64>> },
    }

    #[test]
    fn a_number_that_its_type_cannot_hold_is_refused_at_any_depth() {
        for shape in [r#"{"Circle":X}"#, r#"{"Line":[1,X]}"#, r#"{"Named":{"sides":{"7":[X]}}}"#] {
            let with = |number: &str| read::<Shape>(&shape.replace('X', number));
            for number in ["0.1", "1.10", "0.10000000000000001", "16777216", "-0", "1e20"] {
                assert!(with(number).is_some(), "{shape} {number}");
            }
            for number in ["9007199254740993", "99999999999999.99", "1e-999", "1e999", "18446744073709551617"]
            {
                assert_eq!(with(number), None, "{shape} {number}");
            }
        }
        assert_eq!(read::<f32>("16777217"), None);
        assert_eq!(read::<f32>("0.123456789012"), None);
        assert_eq!(read::<Value>("[123456789012345680000]"), None);
        assert_eq!(read::<f64>("123456789012345680000"), Some(1.234_567_890_123_456_8e20));
        assert_eq!(read::<f64>(&format!("0.1{}1", "0".repeat(70_000))), None);
    }

    #[test]
    fn digits_in_a_string_or_an_ignored_field_refuse_nothing() {
        assert_eq!(read(r#"["\"1e-999",0.0]"#), Some(("\"1e-999".to_owned(), 0.0)));
        #[derive(Deserialize)]
        struct Order {
            price: f64,
        }
        let (job, _) = TestDelivery::new(r#"{"price":0.5,"rate":0.33333333333333333333}"#).build();
        assert_eq!(job.json::<Order>().ok().map(|order| order.price), Some(0.5));
    }

    #[test]
    fn minus_zero_is_zero_for_an_integer() {
        assert_eq!(read::<(u8, i64)>("[-0,-0]"), Some((0, 0)));
    }
}
