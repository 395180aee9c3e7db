//! Decodes the input of an action from the JSON protocol or the Query protocol.
//!
//! The Query protocol flattens lists and maps into form fields such as `Attribute.1.Name`. They are turned
//! into the tree that the JSON protocol has, so that each action has one input type.
//!
//! Invariant: a decoded request takes little more memory than its text, because its fields are counted first.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use http::HeaderMap;
use http::header::ACCEPT;
use http::request::Parts;
use percent_encoding::percent_decode;
use serde::de::{self, DeserializeOwned, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use crate::error::{Error, ErrorKind, echo};
use crate::queue_config::ACCOUNT;

pub(crate) const NAME_BYTES_MAX: usize = 80;

/// The header that names the action in the JSON protocol.
pub(super) const TARGET_HEADER: &str = "x-amz-target";
const TARGET_PREFIX: &str = "AmazonSQS.";
/// The most fields of a request. The largest batch has about 600.
const FIELDS_MAX: usize = 2000;
/// The most parts of a form field's name. `SendMessageBatchRequestEntry.1.MessageAttribute.1.Value.DataType`
/// has six, and its reserved lists have two more.
const NAME_PARTS_MAX: usize = 8;
/// The longest string that serde gets to quote in an error.
const QUOTED_BYTES_MAX: usize = 64 << 10;

/// The lists of the Query protocol, each with its name in the JSON protocol. Either name is accepted.
const LISTS: [(&str, &str); 9] = [
    ("AttributeName", "AttributeNames"),
    ("MessageAttributeName", "MessageAttributeNames"),
    ("MessageSystemAttributeName", "MessageSystemAttributeNames"),
    ("TagKey", "TagKeys"),
    ("AWSAccountId", "AWSAccountIds"),
    ("ActionName", "Actions"),
    ("SendMessageBatchRequestEntry", "Entries"),
    ("DeleteMessageBatchRequestEntry", "Entries"),
    ("ChangeMessageVisibilityBatchRequestEntry", "Entries"),
];
/// Likewise for maps, whose items have a `Name` or `Key`, and a `Value`.
const MAPS: [(&str, &str); 5] = [
    ("Attribute", "Attributes"),
    ("MessageAttribute", "MessageAttributes"),
    ("MessageSystemAttribute", "MessageSystemAttributes"),
    ("Tag", "Tags"),
    ("tags", "Tags"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    /// `awsJson1_0`: JSON in and out.
    Json,
    /// `awsQuery`: a form in, XML out.
    Query,
    /// A form in, and the same envelope as in XML out, but as JSON. Programs without an SDK ask for this.
    QueryJson,
}

impl Protocol {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        match headers.get(ACCEPT) {
            _ if headers.contains_key(TARGET_HEADER) => Self::Json,
            Some(accepted) if accepted == "application/json" => Self::QueryJson,
            Some(_) | None => Self::Query,
        }
    }
}

/// The parameters of an action.
#[derive(Clone, Debug)]
pub(super) enum Input {
    Json(Vec<u8>),
    Query(Value),
}

impl Input {
    /// Returns the name of a request's action, and its input.
    pub(super) fn read(protocol: Protocol, head: &Parts, body: Vec<u8>) -> Result<(String, Self), Error> {
        if protocol == Protocol::Json {
            let target =
                head.headers.get(TARGET_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
            if json_separators(&body) > FIELDS_MAX {
                return Err(ErrorKind::Serialization.with(too_many_fields()));
            }
            return Ok((target.strip_prefix(TARGET_PREFIX).unwrap_or(target).to_owned(), Self::Json(body)));
        }
        let mut root = Field::default();
        let path = head.uri.path();
        // A request to a queue's URL needs no `QueueUrl`.
        let from_path =
            (!path.trim_matches('/').is_empty()).then(|| ("QueueUrl".to_owned(), path.to_owned()));
        let from_url = decode_form(head.uri.query().unwrap_or_default().as_bytes())?;
        for (name, value) in from_path.into_iter().chain(from_url).chain(decode_form(&body)?) {
            root.insert(&name, value)?;
        }
        let action = root.children.remove("Action").and_then(|field| field.value);
        let action =
            action.ok_or_else(|| ErrorKind::MissingAction.with("The request must contain an Action."))?;
        let is_queue_url = path.trim_end_matches('/').rsplit('/').nth(1) == Some(ACCOUNT);
        if is_queue_url && ["CreateQueue", "ListQueues"].contains(&action.as_str()) {
            return Err(Error::invalid_action(&action));
        }
        Ok((action, Self::Query(root.into_object()?)))
    }

    pub(super) fn parse<T: DeserializeOwned>(self) -> Result<T, Error> {
        let (kind, parsed) = match self {
            Self::Json(text) if text.is_empty() => (ErrorKind::Serialization, serde_json::from_str("{}")),
            Self::Json(text) if text.len() <= QUOTED_BYTES_MAX => {
                (ErrorKind::Serialization, serde_json::from_slice(&text))
            }
            Self::Json(text) => (ErrorKind::Serialization, serde_json::from_slice(&text).and_then(from_tree)),
            Self::Query(tree) => (ErrorKind::MalformedQueryString, from_tree(tree)),
        };
        parsed.map_err(|error| kind.with(format!("The request is malformed: {}", echo(&error.to_string()))))
    }
}

/// serde's error for a string of the wrong type quotes it, in up to six times its size. So the types are first checked
/// on a copy with short strings.
fn from_tree<T: DeserializeOwned>(tree: Value) -> serde_json::Result<T> {
    serde_json::from_value::<T>(with_short_strings(&tree))?;
    serde_json::from_value(tree)
}

fn with_short_strings(value: &Value) -> Value {
    match value {
        Value::String(text) => text[..text.floor_char_boundary(QUOTED_BYTES_MAX)].into(),
        Value::Array(items) => items.iter().map(with_short_strings).collect(),
        Value::Object(fields) => {
            fields.iter().map(|(name, value)| (name, with_short_strings(value))).collect()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
    }
}

fn too_many_fields() -> String {
    format!("The request has more than {FIELDS_MAX} fields; a batch can have 10 entries.")
}

/// Counts the commas and opening brackets outside of strings, which bounds the number of values.
fn json_separators(mut text: &[u8]) -> usize {
    let mut count = 0;
    let mut is_in_string = false;
    loop {
        let at = memchr::memchr2(b'"', b'\\', text).unwrap_or(text.len());
        if !is_in_string {
            count += memchr::memchr3_iter(b',', b'[', b'{', &text[..at]).count();
        }
        match text.get(at) {
            None => return count,
            Some(b'"') => {
                is_in_string = !is_in_string;
                text = &text[at + 1..];
            }
            Some(_backslash) => text = text.get(at + 2..).unwrap_or_default(),
        }
    }
}

/// Decodes `application/x-www-form-urlencoded`. Invalid UTF-8 is an error, because replacing it would change
/// a message.
pub(super) fn decode_form(form: &[u8]) -> Result<Vec<(String, String)>, Error> {
    let decode = |part: &[u8]| {
        let part: Vec<_> = part.iter().map(|&byte| if byte == b'+' { b' ' } else { byte }).collect();
        String::from_utf8(percent_decode(&part).collect())
            .map_err(|_| ErrorKind::MalformedQueryString.with("A parameter is not valid UTF-8."))
    };
    let mut pairs = Vec::new();
    for pair in form.split(|&byte| byte == b'&').filter(|pair| !pair.is_empty()) {
        if pairs.len() == FIELDS_MAX {
            return Err(ErrorKind::MalformedQueryString.with(too_many_fields()));
        }
        let mut parts = pair.splitn(2, |&byte| byte == b'=');
        pairs.push((decode(parts.next().unwrap_or_default())?, decode(parts.next().unwrap_or_default())?));
    }
    Ok(pairs)
}

/// A form field, with the fields whose names continue its name after a dot.
#[derive(Default)]
struct Field {
    value: Option<String>,
    children: BTreeMap<String, Field>,
}

impl Field {
    fn insert(&mut self, name: &str, value: String) -> Result<(), Error> {
        if name.split('.').count() > NAME_PARTS_MAX {
            return Err(
                ErrorKind::MalformedQueryString.with(format!("There is no parameter {}.", echo(name)))
            );
        }
        let field =
            name.split('.').fold(self, |field, part| field.children.entry(part.to_owned()).or_default());
        field.value = Some(value);
        Ok(())
    }

    fn into_value(self) -> Result<Value, Error> {
        if self.children.is_empty() { Ok(self.value.into()) } else { self.into_object() }
    }

    fn into_object(self) -> Result<Value, Error> {
        let mut object = Map::new();
        for (name, field) in self.children {
            let json_name = |table: &[(&str, &'static str)]| {
                table.iter().find(|(query, json)| name == *query || name == *json).map(|it| it.1.to_owned())
            };
            if let Some(name) = json_name(&LISTS) {
                let items = field.into_items().into_iter().map(Self::into_value);
                object.insert(name, items.collect::<Result<_, _>>()?);
            } else if let Some(name) = json_name(&MAPS) {
                let entries = field.into_items().into_iter().map(|item| item.into_entry(&name));
                let map = entries.collect::<Result<Map<_, _>, _>>()?;
                object.insert(name, map.into());
            } else {
                object.insert(name, field.into_value()?);
            }
        }
        Ok(object.into())
    }

    /// The items of a list or map, by their numbers. A single item needs no number, and an empty value stands
    /// for no items.
    fn into_items(self) -> Vec<Self> {
        if self.children.is_empty() && self.value.as_deref().is_none_or(str::is_empty) {
            return Vec::new();
        }
        if self.children.is_empty() || self.children.keys().any(|number| number.parse::<u32>().is_err()) {
            return vec![self];
        }
        let mut items: Vec<_> = self.children.into_iter().collect();
        items.sort_by_key(|(number, _)| number.parse::<u32>().ok());
        items.into_iter().map(|(_, item)| item).collect()
    }

    fn into_entry(mut self, map: &str) -> Result<(String, Value), Error> {
        let key =
            self.children.remove("Name").or_else(|| self.children.remove("Key")).and_then(|it| it.value);
        let key = key.ok_or_else(|| Error::missing(&format!("{map}.N.Name")))?;
        Ok((key, self.children.remove("Value").map_or_else(|| Ok("".into()), Self::into_value)?))
    }
}

/// A string, number or boolean, as text. The Query protocol has no types, and dynamic languages mix them up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Text(pub(super) String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TextVisitor;

        macro_rules! visit {
            ($($method:ident: $type:ty),+) => {
                $(fn $method<E: de::Error>(self, value: $type) -> Result<Text, E> {
                    Ok(Text(value.to_string()))
                })+
            };
        }

        impl Visitor<'_> for TextVisitor {
            type Value = Text;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or a number")
            }

            visit!(visit_str: &str, visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_f64: f64);
        }

        deserializer.deserialize_any(TextVisitor)
    }
}

/// Parses an optional parameter that must be a whole number in `range`.
pub(super) fn number(
    name: &str,
    text: Option<&Text>,
    range: RangeInclusive<u32>,
) -> Result<Option<u32>, Error> {
    let Some(Text(text)) = text else { return Ok(None) };
    text.parse().ok().filter(|number| range.contains(number)).map(Some).ok_or_else(|| {
        let reason = match range.into_inner() {
            (0, max) => format!("Must be >= 0 and <= {max}, if provided."),
            (min, max) => format!("Must be between {min} and {max}, if provided."),
        };
        Error::invalid_value(name, text, reason)
    })
}

/// The value of a parameter that must be present and not empty.
pub(super) fn required(name: &str, value: Option<String>) -> Result<String, Error> {
    value.filter(|value| !value.is_empty()).ok_or_else(|| Error::missing(name))
}

/// Whether a name may be that of a queue, of a batch entry or of a permission.
pub(super) fn is_identifier(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(uri: &str, form: &str) -> Result<(String, Value), ErrorKind> {
        let (head, ()) = http::Request::post(uri).body(()).unwrap().into_parts();
        let (action, input) = Input::read(Protocol::Query, &head, form.into()).map_err(|error| error.kind)?;
        Ok((action, input.parse().unwrap()))
    }

    #[test]
    fn form_fields_become_the_tree_of_the_json_protocol() {
        let form = "Action=A&AttributeName.10=c&AttributeName.2=a+b&Tag.Key=k&TagKey=&\
                    SendMessageBatchRequestEntry.1.MessageAttribute.1.Name=n%2B&\
                    SendMessageBatchRequestEntry.1.MessageAttribute.1.Value.DataType=String";
        let expected = json!({
            "QueueUrl": "/0/jobs",
            "AttributeNames": ["a b", "c"],
            "Tags": {"k": ""},
            "TagKeys": [],
            "Entries": [{"MessageAttributes": {"n+": {"DataType": "String"}}}],
        });
        assert_eq!(read("/0/jobs", form), Ok(("A".to_owned(), expected)));
    }

    #[test]
    fn malformed_forms_are_refused() {
        let many = "a=1&".repeat(FIELDS_MAX + 1);
        for form in ["Action=A&MessageBody=%FF", "Action=A&a.a.a.a.a.a.a.a.a=1", &many] {
            assert_eq!(read("/", form), Err(ErrorKind::MalformedQueryString));
        }
        assert_eq!(read("/", "a=1"), Err(ErrorKind::MissingAction));
        assert_eq!(read("/", "Action=A&Attribute.1.Value=1"), Err(ErrorKind::MissingParameter));
    }

    #[test]
    fn only_commas_and_brackets_outside_of_strings_count() {
        assert_eq!(json_separators(br#"{"a,":"\",\\",  "b":[1,2]}"#), 4);
    }
}
