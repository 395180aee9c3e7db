//! Walks a JSON request before it is converted, to bound the memory that the conversion takes.
//!
//! An object takes a few bytes as JSON, and hundreds in memory. A field mask becomes a list with an item for each
//! comma. An error about a string quotes it, in up to six times its size. The limit on a request bounds none of them.
//!
//! Invariant: only a `bytes` field may be as large as the request. The walk follows the descriptors, so a new field is
//! covered without a change here. The walk also finds unknown names, because the conversion's error doesn't say which
//! message lacks the name. Other faults are left to the conversion.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;

use bbq_api::bounds::{STRING_BYTES_MAX, Violation};
use bbq_api::reason::shortened;
use bbq_api::status::{InvalidField, too_many_fields};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use tonic::Status;

/// The maximum number of values in a request.
const VALUES_MAX: usize = 100_000;
/// The maximum size of a JSON string that stands for something else, such as a field mask or a duration.
const NOTATION_BYTES_MAX: usize = 4 << 10;
/// An error quotes at most this much of an unknown name.
const QUOTED_BYTES_MAX: usize = 64;

/// The server's limits on a request, which apply before the request is converted.
#[derive(Clone, Copy, Debug)]
pub struct RequestBounds {
    /// `limits.request_bytes`.
    pub bytes: usize,
    /// `limits.batch_items`.
    pub batch_items: usize,
    /// The most items that any call accepts. The retry of a stored batch may have more than `batch_items`.
    pub retried_items: usize,
}

/// Fails if a large `json` exceeds a limit, has an unknown name, or is not JSON. A small request is not walked.
pub(super) fn check(
    descriptor: &MessageDescriptor,
    json: &[u8],
    bounds: RequestBounds,
) -> Result<(), Status> {
    if json.len() <= NOTATION_BYTES_MAX {
        return Ok(());
    }
    let objects = walk(descriptor, json)?;
    if let Some((field, count)) = objects.into_iter().find(|&(_, count)| count > bounds.retried_items) {
        let limit = bounds.batch_items;
        let problem =
            format!("has {count} items, the limit is {limit} (limits.batch_items); split the request");
        return Err(InvalidField::over_limit(field, problem).into());
    }
    Ok(())
}

/// The status for `json`, whose conversion has failed with `error`.
pub(super) fn explain(descriptor: &MessageDescriptor, json: &[u8], error: &serde_json::Error) -> Status {
    walk(descriptor, json).err().unwrap_or_else(|| invalid_json(descriptor, error))
}

fn invalid_json(descriptor: &MessageDescriptor, error: &serde_json::Error) -> Status {
    let name = descriptor.full_name();
    let error = shortened(error.to_string());
    let problem = format!(
        "not valid JSON for {name}: {error}; send an object, with bytes in base64 and durations like \"90s\""
    );
    InvalidField::new("request", problem).into()
}

/// Returns [`Walk::objects`].
fn walk(descriptor: &MessageDescriptor, json: &[u8]) -> Result<BTreeMap<String, usize>, Status> {
    let walk = Walk::default();
    let root = Expected { walk: &walk, name: "request", kind: &Kind::Message(descriptor.clone()) };
    let result = root.deserialize(&mut serde_json::Deserializer::from_slice(json));
    result.map_err(|error| walk.violation.take().unwrap_or_else(|| invalid_json(descriptor, &error)))?;
    Ok(walk.objects.take())
}

#[derive(Default)]
struct Walk {
    values: Cell<usize>,
    /// The number of objects in the lists of each name. The lists of a transaction share one limit.
    objects: RefCell<BTreeMap<String, usize>>,
    /// Why the walk has failed. serde's errors can carry only text.
    violation: Cell<Option<Status>>,
}

impl Walk {
    fn fail<E: Error>(&self, violation: impl Into<Status>) -> E {
        self.violation.set(Some(violation.into()));
        E::custom("refused")
    }
}

/// Visits the value of the field `name`, or an item of it.
#[derive(Clone, Copy)]
struct Expected<'a> {
    walk: &'a Walk,
    name: &'a str,
    kind: &'a Kind,
}

impl Expected<'_> {
    /// Fails the walk. `lacks` is a text such as `bbq.v1.Message has no field`.
    fn unknown_name<E: Error>(self, lacks: &str, name: &str, known: &[String]) -> E {
        let name = &name[..name.floor_char_boundary(QUOTED_BYTES_MAX)];
        let remedy =
            if known.is_empty() { "send {}".to_owned() } else { format!("use {}", known.join(", ")) };
        let problem = format!("{lacks} {name:?}; {remedy}");
        self.walk.fail(InvalidField::unknown_name(self.name, problem))
    }
}

impl<'de> DeserializeSeed<'de> for Expected<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        self.walk.values.set(self.walk.values.get() + 1);
        if self.walk.values.get() > VALUES_MAX {
            return Err(self.walk.fail(too_many_fields(VALUES_MAX)));
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Expected<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let bytes = text.len();
        match self.kind {
            Kind::String if bytes > STRING_BYTES_MAX => {
                Err(self.walk.fail(Violation::LongString { field: self.name.to_owned(), bytes }))
            }
            Kind::String | Kind::Bytes => Ok(()),
            Kind::Enum(values) if values.get_value_by_name(text).is_none() => {
                let known: Vec<_> = values.values().map(|value| value.name().to_owned()).collect();
                Err(self.unknown_name(&format!("{} has no value", values.full_name()), text, &known))
            }
            _ if bytes <= NOTATION_BYTES_MAX => Ok(()),
            _ => {
                let problem = format!(
                    "is a string of {bytes} bytes, but only a string or bytes field may exceed {NOTATION_BYTES_MAX}; \
                     check its type in the API reference"
                );
                Err(self.walk.fail(InvalidField::new(self.name, problem)))
            }
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let mut count = 0;
        while items.next_element_seed(self)?.is_some() {
            count += 1;
        }
        if matches!(self.kind, Kind::Message(_)) {
            *self.walk.objects.borrow_mut().entry(self.name.to_owned()).or_default() += count;
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        while let Some(field) = entries.next_key_seed(Key(self))? {
            match field {
                Some(field) => {
                    entries.next_value_seed(Expected { name: field.name(), kind: &field.kind(), ..self })?;
                }
                // The conversion fails before it reads this value.
                None => _ = entries.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }
}

/// Visits a key of an object, and returns the field that its value belongs to.
struct Key<'a>(Expected<'a>);

impl<'de> DeserializeSeed<'de> for Key<'_> {
    type Value = Option<FieldDescriptor>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Key<'_> {
    type Value = Option<FieldDescriptor>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: Error>(self, key: &str) -> Result<Self::Value, E> {
        Expected { kind: &Kind::String, ..self.0 }.visit_str(key)?;
        let Kind::Message(message) = self.0.kind else { return Ok(None) };
        if message.is_map_entry() {
            return Ok(Some(message.map_entry_value_field()));
        }
        let field = message.get_field_by_json_name(key).or_else(|| message.get_field_by_name(key));
        // JSON has strings for the well-known types, so their fields are no help.
        if field.is_none() && message.package_name() != "google.protobuf" {
            let known: Vec<_> = message.fields().map(|field| field.json_name().to_owned()).collect();
            return Err(self.0.unknown_name(&format!("{} has no field", message.full_name()), key, &known));
        }
        Ok(field)
    }
}

#[cfg(test)]
pub(super) const TEST_BOUNDS: RequestBounds =
    RequestBounds { bytes: 16 << 20, batch_items: 100, retried_items: 2000 };

#[cfg(test)]
mod tests {
    use bbq_api::reason::Reason;
    use serde_json::{Value, json};

    use super::*;
    use crate::schema::Schema;

    fn refusal(method: &str, request: &Value) -> Option<Reason> {
        let method = Schema::new().unwrap().method(&format!("/bbq.v1.{method}")).unwrap();
        Reason::from_status(&check(&method.input(), request.to_string().as_bytes(), TEST_BOUNDS).err()?)
    }

    #[test]
    fn only_bytes_may_be_as_large_as_the_request() {
        let long = "a".repeat(STRING_BYTES_MAX + 1);
        for (request, expected) in [
            (json!({ "messages": [{ "body": long, "kind": long[1..] }] }), None),
            (json!({ "messages": long }), Some(Reason::InvalidField)),
            (json!({ "messages": [{ "priority": long }] }), Some(Reason::InvalidField)),
            (json!({ "messages": [{ "attributes": { "body": long } }] }), Some(Reason::LimitExceeded)),
            (json!({ &long: 1 }), Some(Reason::LimitExceeded)),
            (json!({ "messages": vec![json!({}); VALUES_MAX] }), Some(Reason::RequestTooLarge)),
        ] {
            assert_eq!(refusal("QueueService/Publish", &request), expected, "{:.50}", request.to_string());
        }
        assert_eq!(refusal("QueueService/Ack", &json!({ "results": { "receipt": long } })), None);
        assert_eq!(refusal("QueueService/Ack", &json!({ "results": long })), Some(Reason::InvalidField));
    }

    #[test]
    fn a_batch_that_no_call_accepts_is_refused_even_if_it_is_split_into_several_lists() {
        let batch = |count: usize| json!({ "messages": vec![json!({ "body": "aGk=" }); count] });
        let over = Some(Reason::LimitExceeded);
        assert_eq!(refusal("QueueService/Publish", &batch(2000)), None);
        assert_eq!(refusal("QueueService/Publish", &batch(2001)), over);
        assert_eq!(refusal("QueueService/Transact", &json!({ "publishes": vec![batch(1000); 2] })), None);
        assert_eq!(refusal("QueueService/Transact", &json!({ "publishes": vec![batch(1000); 3] })), over);
        // Strings are cheap to convert, and a heartbeat has its own limit for them.
        assert_eq!(refusal("QueueService/Heartbeat", &json!({ "acks": vec!["r"; 3000] })), None);
    }

    #[test]
    fn a_field_mask_is_short_under_either_name() {
        for name in ["updateMask", "update_mask"] {
            let request = json!({ name: "a,".repeat(NOTATION_BYTES_MAX) });
            assert_eq!(refusal("AdminService/UpdateQueue", &request), Some(Reason::InvalidField));
        }
    }
}
