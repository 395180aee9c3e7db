//! A job's argument as the call of a task; see "Wire format" in docs/reference/tasks.md.
//!
//! Invariant: a call is taken whole or not at all, so an old worker never drops what a newer release has added.
//! It ignores only an unknown field whose value is zero, and those that serde hides where it buffers its input:
//! in `flatten`, and in untagged or internally tagged enums.

use serde::Serialize;
use serde::de::{self, DeserializeOwned, Visitor};
use serde_ignored::Path;
use serde_json::{Map, Value};

use crate::numbers::Numbers;
use crate::zero::{is_zero, is_zero_at};
use crate::{Error, Message};

/// What `encode` writes around an argument.
const PREFIX: &[u8] = br#"{"args":["#;
const SUFFIX: &[u8] = b"]}";

/// Why a body yields no argument.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DecodeError {
    /// No worker could take the body.
    NotACall,
    /// A worker of another version may take the call.
    Incompatible(String),
}

#[derive(Default)]
struct Call {
    args: Vec<Value>,
    kwargs: Map<String, Value>,
    /// The names of a Python task's positional parameters.
    names: Vec<String>,
}

/// A message that calls a task with `argument`, or with nothing if its type is `()` or an empty struct.
pub(crate) fn encode<A: Serialize>(argument: &A) -> Result<Message, Error> {
    let message = Message::json(argument)?;
    let is_empty = size_of::<A>() == 0 && matches!(&message.body[..], b"null" | b"{}");
    let json = if is_empty { &[][..] } else { &message.body[..] };
    Ok(Message { body: [PREFIX, json, SUFFIX].concat().into(), ..message })
}

pub(crate) fn decode<A: DeserializeOwned>(body: &[u8]) -> Result<A, DecodeError> {
    let body = crate::json::without_byte_order_mark(body);
    let numbers = Numbers::of(body);
    if let Some(argument) = decode_directly(body, &numbers) {
        return Ok(argument);
    }
    let call = Call::parse(body).ok_or(DecodeError::NotACall)?;
    let exactly = |json: &Value| read(json, &numbers, |_| false);
    let ignoring_zeros = |json: &Value| read(json, &numbers, |path| is_zero_at(json, path));
    // A call that fits exactly must not be read in another way that only fits without its zeros.
    let error = match bind(&call, exactly).or_else(|_| bind(&call, ignoring_zeros)) {
        Ok(argument) => return Ok(argument),
        Err(error) => error,
    };
    match call.args.split_first() {
        Some((first, rest)) if rest.iter().chain(call.kwargs.values()).all(is_zero) => {
            if size_of::<A>() == 0 && is_zero(first) {
                bind(&Call::default(), exactly)
            } else if first.is_array() && is_struct::<A>() {
                // serde would fill the fields by position.
                Err(error)
            } else {
                ignoring_zeros(first).map_err(|_| error)
            }
        }
        None if size_of::<A>() == 0 && call.kwargs.values().all(is_zero) => bind(&Call::default(), exactly),
        Some(_) | None => Err(error),
    }
}

/// Reads the call's only argument as an `A`, or its named arguments as the fields of an `A`.
fn bind<A: DeserializeOwned>(
    call: &Call,
    read: impl Fn(&Value) -> Result<A, DecodeError>,
) -> Result<A, DecodeError> {
    let count = call.args.len() + usize::from(!call.kwargs.is_empty());
    if count == 0 {
        return read(&Value::Object(Map::new())).or_else(|error| read(&Value::Null).map_err(|_| error));
    }
    match (&call.args[..], count, call.by_name()) {
        // Python's `welcome(7)` may name a field, and its `send(Mail(..))` may pass the whole struct.
        ([only], 1, Some(fields)) if is_struct::<A>() => {
            if only.is_object() {
                read(only).or_else(|error| read(&fields).map_err(|_| error))
            } else {
                read(&fields)
            }
        }
        ([only], 1, _) => read(only),
        (_, _, Some(fields)) => read(&fields),
        (_, _, None) => {
            Err(DecodeError::Incompatible(format!("the call has {count} arguments instead of 1")))
        }
    }
}

/// Reads a body as `encode` writes it, without the cost of a `Value`. `None` for any other body, or a misfit.
fn decode_directly<A: DeserializeOwned>(body: &[u8], numbers: &Numbers<'_>) -> Option<A> {
    let mut json = serde_json::Deserializer::from_slice(body.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?);
    let argument = read(&mut json, numbers, |_| false).ok()?;
    json.end().is_ok().then_some(argument)
}

impl Call {
    fn parse(body: &[u8]) -> Option<Self> {
        if body.is_empty() {
            return Some(Self::default());
        }
        let mut call: Map<String, Value> = serde_json::from_slice(body).ok()?;
        if !call.is_empty() && !call.contains_key("args") && !call.contains_key("kwargs") {
            return None;
        }
        let args = match call.remove("args") {
            None | Some(Value::Null) => Vec::new(),
            Some(Value::Array(args)) => args,
            Some(_) => return None,
        };
        let kwargs = match call.remove("kwargs") {
            None | Some(Value::Null) => Map::new(),
            Some(Value::Object(kwargs)) => kwargs,
            Some(_) => return None,
        };
        let names = call.remove("names").and_then(|names| serde_json::from_value(names).ok());
        Some(Self { args, kwargs, names: names.unwrap_or_default() })
    }

    /// All arguments as one object. `None` unless each positional argument has a name of its own.
    fn by_name(&self) -> Option<Value> {
        let mut fields = self.kwargs.clone();
        for (index, value) in self.args.iter().enumerate() {
            if fields.insert(self.names.get(index)?.clone(), value.clone()).is_some() {
                return None;
            }
        }
        Some(Value::Object(fields))
    }
}

/// Deserializes an argument, and fails on a number that would be rounded, or on an unknown field unless
/// `may_ignore` its path.
fn read<'de, A: DeserializeOwned>(
    json: impl de::Deserializer<'de>,
    numbers: &Numbers<'_>,
    may_ignore: impl Fn(&Path<'_>) -> bool,
) -> Result<A, DecodeError> {
    let mut unknown = None;
    let argument = serde_ignored::deserialize(numbers.exact(json), |path| {
        if unknown.is_none() && !may_ignore(&path) {
            unknown = Some(path.to_string());
        }
    });
    match unknown {
        Some(path) => Err(DecodeError::Incompatible(format!("unknown field {path:?}"))),
        None => argument.map_err(|error| DecodeError::Incompatible(error.to_string())),
    }
}

/// Whether `A` is read as a struct with named fields.
fn is_struct<A: DeserializeOwned>() -> bool {
    let mut is_struct = false;
    let _ = A::deserialize(StructProbe(&mut is_struct));
    is_struct
}

/// A deserializer without data, which notes whether it is asked for a struct.
struct StructProbe<'a>(&'a mut bool);

impl<'de> de::Deserializer<'de> for StructProbe<'_> {
    type Error = de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("no data"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = true;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Mail {
        user: i64,
        copies: Vec<i64>,
        parts: Vec<Part>,
        mail: Option<String>,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Part {
        text: String,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Empty {}

    fn mail(body: &str) -> Result<Mail, DecodeError> {
        decode(body.as_bytes())
    }

    #[test]
    fn a_float_arrives_with_all_its_digits() {
        let message = encode(&945.270_695_553_922_3_f64).unwrap();
        assert_eq!(decode(&message.body), Ok(945.270_695_553_922_3_f64));
    }

    #[test]
    fn an_argument_is_sent_as_a_call_and_an_empty_type_as_a_call_without_one() {
        let message = encode(&Part { text: "hi".into() }).unwrap();
        assert_eq!(message.body, r#"{"args":[{"text":"hi"}]}"#);
        assert_eq!(message.attributes["content-type"], "application/json");
        assert_eq!(encode(&()).unwrap().body, r#"{"args":[]}"#);
        assert_eq!(encode(&Empty {}).unwrap().body, r#"{"args":[]}"#);
        assert_eq!(encode(&None::<u8>).unwrap().body, r#"{"args":[null]}"#);
        assert!(matches!(encode(&f64::NAN), Err(Error::InvalidArgument(_))));
    }

    #[test]
    fn no_arguments_mean_the_unit_or_the_empty_object() {
        for body in ["", "{}", r#"{"args":[]}"#, r#"{"args":null,"other":1}"#, r#" {"kwargs":{}}"#] {
            assert_eq!(decode(body.as_bytes()), Ok(()), "{body}");
            assert_eq!(decode(body.as_bytes()), Ok(Empty {}), "{body}");
            assert_eq!(mail(body), Ok(Mail::default()), "{body}");
        }
    }

    #[test]
    fn keyword_and_named_arguments_fill_a_struct() {
        for body in [
            r#"{"args":[{"user":7,"copies":[8]}]}"#,
            r#"{"args":[],"kwargs":{"user":7,"copies":[8]}}"#,
            r#"{"args":[7,[8]],"names":["user","copies","parts"]}"#,
            r#"{"args":[7],"kwargs":{"copies":[8]},"names":["user","copies"]}"#,
            r#"{"args": [ {"user":7,"copies":[8]} ],"names":["mail"],"unset":{}}"#,
        ] {
            assert_eq!(mail(body), Ok(Mail { user: 7, copies: vec![8], ..Mail::default() }), "{body}");
        }
    }

    #[test]
    fn a_lone_named_argument_is_a_field_only_of_a_struct() {
        let body = r#"{"args":[[8]],"names":["copies"]}"#;
        assert_eq!(mail(body), Ok(Mail { copies: vec![8], ..Mail::default() }));
        assert_eq!(decode(body.as_bytes()), Ok(vec![8]));
        assert_eq!(decode::<Value>(body.as_bytes()), Ok(json!([8])));
    }

    #[test]
    fn integers_keep_their_precision() {
        assert_eq!(mail(r#"{"kwargs":{"user":9007199254740993}}"#).unwrap().user, (1 << 53) + 1);
        assert_eq!(decode(&encode(&u128::MAX).unwrap().body), Ok(u128::MAX));
    }

    #[test]
    fn a_call_that_cannot_be_taken_whole_is_incompatible() {
        for (body, expected) in [
            (r#"{"args":[{},2]}"#, "2 arguments"),
            (r#"{"args":[7],"kwargs":{"copies":[]}}"#, "2 arguments"),
            (r#"{"args":[7,8],"names":["user"]}"#, "2 arguments"),
            (r#"{"args":[7],"kwargs":{"user":8},"names":["user"]}"#, "2 arguments"),
            (r#"{"args":[{"user":"Ada"}]}"#, "invalid type"),
            (r#"{"kwargs":{"new":1}}"#, "unknown field \"new\""),
            (r#"{"args":[{"parts":[{"text":"","new":1}]}]}"#, "unknown field \"parts.0.new\""),
        ] {
            let error = mail(body).unwrap_err();
            assert!(
                matches!(&error, DecodeError::Incompatible(why) if why.contains(expected)),
                "{body}: {error:?}"
            );
        }
        assert!(matches!(decode::<()>(br#"{"args":[7]}"#), Err(DecodeError::Incompatible(_))));
    }

    #[test]
    fn an_unknown_field_or_argument_is_ignored_only_if_it_is_zero() {
        #[derive(Debug, PartialEq, Deserialize)]
        enum Step {
            Send { text: String },
            Wrap(Option<Part>),
        }
        let zeros = r#"null false 0 -0.0 0e3 "" [] {} {"a":{"b":0},"c":[]} "0001-01-01T00:00:00Z""#;
        let others = r#"true 1 "0" [0] [[]] {"a":{"b":1}}"#;
        for value in zeros.split(' ').chain(others.split(' ')) {
            let is_ignored = zeros.split(' ').any(|zero| zero == value);
            let with_value = |call: &str| call.replace('%', value);
            for call in [
                r#"{"args":[{"user":7,"new":%}]}"#,
                r#"{"args":[{"user":7,"parts":[{"text":""},{"text":"","new":%}]}]}"#,
                r#"{"kwargs":{"user":7,"new":%}}"#,
                r#"{"args":[7,%],"names":["user","new"]}"#,
                r#"{"args":[{"user":7}],"kwargs":{"new":%},"names":["whole"]}"#,
                r#"{"args":[{"user":7},%]}"#,
            ] {
                let user = mail(&with_value(call)).ok().map(|mail| mail.user);
                assert_eq!(user, is_ignored.then_some(7), "{call} {value}");
            }
            for call in
                [r#"{"args":[{"Send":{"text":"a","new":%}}]}"#, r#"{"args":[{"Wrap":{"text":"a","new":%}}]}"#]
            {
                assert_eq!(decode::<Step>(with_value(call).as_bytes()).is_ok(), is_ignored, "{call} {value}");
            }
            for call in [r#"{"args":[%]}"#, r#"{"kwargs":{"new":%}}"#] {
                assert_eq!(decode::<()>(with_value(call).as_bytes()).is_ok(), is_ignored, "{call} {value}");
            }
        }
    }

    #[test]
    fn any_other_body_is_not_a_call() {
        for body in
            ["7", "null", " ", "[[],{},[]]", r#"{"user":7}"#, r#"{"args":7}"#, r#"{"kwargs":[]}"#, "{} x"]
        {
            assert_eq!(mail(body), Err(DecodeError::NotACall), "{body}");
        }
    }
}
