//! Message attributes and IDs, in SQS's form and in BBQ's.
//!
//! BBQ's attributes are text. A binary value is therefore kept as base64, and every type but `String` is listed
//! in the attribute `sqs:types`. The name of an SQS attribute cannot contain a colon, so none can collide.
//!
//! Invariant: every message that BBQ accepts can be delivered through SQS, with a valid MD5.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bbq_api::is_server_attribute;
use bbq_types::{Attributes, first_128_bits};
use md5::{Digest as _, Md5};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{Error, echo};
use super::input::Text;
use super::output::{is_xml_char, uuid};
use super::queue_config::RESERVED_PREFIX;

/// The `MessageId`, unless it is derived; see [`derived_id`].
pub(super) const ID_KEY: &str = "sqs:message-id";
/// The `AWSTraceHeader`.
pub(super) const TRACE_HEADER_KEY: &str = "sqs:trace-header";
/// A JSON object with the `DataType` of each attribute that is not a `String`.
const TYPES_KEY: &str = "sqs:types";
/// The prefix of the attributes that the server adds.
pub(super) const SERVER_PREFIX: &str = "bbq-";

const ATTRIBUTES_MAX: usize = 10;
/// The longest name, and the longest type.
const NAME_CHARS_MAX: usize = 256;
const NUMBER_DIGITS_MAX: usize = 38;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct AttributeInput {
    data_type: Option<String>,
    string_value: Option<Text>,
    binary_value: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Attribute {
    data_type: String,
    value: AttributeValue,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum AttributeValue {
    Text(String),
    Binary(Vec<u8>),
}

/// A message's attributes, in the order in which their MD5 covers them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MessageAttributes(BTreeMap<String, Attribute>);

impl AttributeValue {
    fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Binary(bytes) => bytes,
        }
    }
}

pub(super) fn md5_hex(bytes: &[u8]) -> String {
    hex::encode(Md5::digest(bytes))
}

/// The first 128 bits of the SHA-256 of `bytes`.
fn hash(bytes: &[u8]) -> u128 {
    first_128_bits(digest(&SHA256, bytes).as_ref())
}

/// A new value for [`ID_KEY`]. It ends with 48 bits of the hash of the body; see [`is_id_of`].
pub(super) fn new_id(body: &[u8]) -> String {
    uuid(rand::random::<u128>() << 48 | hash(body) >> 80)
}

/// Whether `id` was made for `body`. A worker that copies attributes to other messages also copies the ID, and
/// consumers that deduplicate by it would drop them.
pub(super) fn is_id_of(id: &str, body: &[u8]) -> bool {
    id.ends_with(&format!("{:012x}", hash(body) >> 80))
}

/// The `MessageId` of a message without [`ID_KEY`]: one from BBQ's own API, or one of a FIFO queue. A duplicate
/// gets the sequence of the original, and thereby its ID. `salt` tells apart queues that reuse a name.
pub(super) fn derived_id(queue: &str, sequence: u64, salt: &str) -> String {
    uuid(hash(format!("{queue} {sequence} {salt}").as_bytes()))
}

/// `String`, `Number` or `Binary`, without a custom suffix.
fn base_type(data_type: &str) -> &str {
    data_type.split('.').next().unwrap_or_default()
}

fn check_name(name: &str) -> Result<(), Error> {
    let lower_case = name.to_ascii_lowercase();
    let problem = if !(1..=NAME_CHARS_MAX).contains(&name.chars().count()) {
        "must have 1 to 256 characters"
    } else if !name.chars().all(|character| character.is_alphanumeric() || "_-.".contains(character)) {
        "can only include alphanumeric characters, hyphens, underscores and periods"
    } else if name.split('.').any(str::is_empty) {
        "cannot start or end with a period, or have two in a row"
    } else if lower_case.starts_with("aws.")
        || lower_case.starts_with("amazon.")
        || name.starts_with(SERVER_PREFIX) && !is_server_attribute(name)
    {
        "cannot start with AWS., Amazon. or bbq-, which are reserved"
    } else {
        return Ok(());
    };
    Err(Error::invalid(format!("Message (user) attribute name '{}' is invalid: it {problem}.", echo(name))))
}

fn is_number(text: &str) -> bool {
    let digits = text.split(['e', 'E']).next().unwrap_or_default().replace(['+', '-', '.'], "");
    digits.trim_matches('0').len() <= NUMBER_DIGITS_MAX && text.parse::<f64>().is_ok_and(f64::is_finite)
}

impl Attribute {
    fn parse(name: &str, input: AttributeInput) -> Result<Self, Error> {
        let invalid = |problem: &str| Error::invalid(format!("Message (user) attribute '{name}' {problem}."));
        let data_type = input.data_type.unwrap_or_default();
        let base = base_type(&data_type);
        let is_valid_type = data_type.chars().count() <= NAME_CHARS_MAX && data_type.chars().all(is_xml_char);
        let Text(text) = input.string_value.unwrap_or_default();
        let value = match base {
            "String" | "Number" if is_valid_type => AttributeValue::Text(text),
            "Binary" if is_valid_type => {
                let bytes = BASE64.decode(input.binary_value.unwrap_or_default());
                AttributeValue::Binary(bytes.map_err(|_| invalid("must have a BinaryValue in base64"))?)
            }
            _ => {
                return Err(invalid(
                    "must have a DataType that starts with String, Number or Binary, of at most 256 characters",
                ));
            }
        };
        match &value {
            value if value.as_bytes().is_empty() => {
                Err(invalid(&format!("must contain a non-empty value of type '{base}'")))
            }
            AttributeValue::Text(text) if !text.chars().all(is_xml_char) => {
                Err(invalid("contains invalid characters; use the type Binary"))
            }
            AttributeValue::Text(text) if base == "Number" && !is_number(text) => Err(Error::invalid(
                format!("Can't cast the value of message (user) attribute '{name}' to a number."),
            )),
            AttributeValue::Text(_) | AttributeValue::Binary(_) => Ok(Self { data_type, value }),
        }
    }

    /// Reads a stored value. `data_type` comes from `sqs:types`, which any publisher can have written.
    fn load(text: &str, data_type: Option<&String>) -> Self {
        let data_type = data_type.filter(|it| it.chars().all(is_xml_char)).map_or("String", String::as_str);
        let (data_type, value) = match base_type(data_type) {
            "Binary" if let Ok(bytes) = BASE64.decode(text) => (data_type, AttributeValue::Binary(bytes)),
            _ if !text.chars().all(is_xml_char) => ("Binary", AttributeValue::Binary(text.into())),
            "String" | "Number" => (data_type, AttributeValue::Text(text.to_owned())),
            _ => ("String", AttributeValue::Text(text.to_owned())),
        };
        Self { data_type: data_type.to_owned(), value }
    }
}

impl MessageAttributes {
    pub(super) fn parse(inputs: BTreeMap<String, AttributeInput>) -> Result<Self, Error> {
        // The publish drops the server's attributes. They stay until then, because the MD5 covers them.
        let count = inputs.keys().filter(|name| !is_server_attribute(name)).count();
        if count > ATTRIBUTES_MAX {
            return Err(Error::invalid(format!(
                "Number of message attributes [{count}] exceeds the allowed maximum [{ATTRIBUTES_MAX}]."
            )));
        }
        let parse = |(name, input): (String, _)| {
            check_name(&name)?;
            Attribute::parse(&name, input).map(|attribute| (name, attribute))
        };
        inputs.into_iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// The attributes of a stored message that `is_wanted` selects by name.
    pub(super) fn load(stored: &Attributes, is_wanted: impl Fn(&str) -> bool) -> Self {
        let types: BTreeMap<String, String> =
            stored.get(TYPES_KEY).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let is_visible = |name: &str| !name.starts_with(RESERVED_PREFIX) && name.chars().all(is_xml_char);
        let selected = stored.iter().filter(|(name, _)| is_visible(name) && is_wanted(name));
        Self(selected.map(|(name, text)| (name.clone(), Attribute::load(text, types.get(name)))).collect())
    }

    pub(super) fn into_stored(self) -> Attributes {
        let mut stored = Attributes::new();
        let mut types = serde_json::Map::new();
        for (name, Attribute { data_type, value }) in self.0 {
            if data_type != "String" {
                types.insert(name.clone(), data_type.into());
            }
            let text = match value {
                AttributeValue::Text(text) => text,
                AttributeValue::Binary(bytes) => BASE64.encode(bytes),
            };
            stored.insert(name, text);
        }
        if !types.is_empty() {
            stored.insert(TYPES_KEY.to_owned(), Value::from(types).to_string());
        }
        stored
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        match &self.0.get(name)?.value {
            AttributeValue::Text(text) => Some(text),
            AttributeValue::Binary(_) => None,
        }
    }

    pub(super) fn insert_text(&mut self, name: &str, text: &str) {
        self.0.insert(name.to_owned(), Attribute::load(text, None));
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    /// The bytes that the attributes count towards the size of their message.
    pub(super) fn bytes(&self) -> usize {
        self.0.iter().map(|(name, it)| name.len() + it.data_type.len() + it.value.as_bytes().len()).sum()
    }

    /// The digest that clients verify; see "Calculating the MD5 message digest for message attributes" in the
    /// SQS Developer Guide. `None` without attributes.
    pub(super) fn md5(&self) -> Option<String> {
        let mut digest = Md5::new();
        let add = |digest: &mut Md5, bytes: &[u8]| {
            digest.update(u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes());
            digest.update(bytes);
        };
        for (name, Attribute { data_type, value }) in &self.0 {
            add(&mut digest, name.as_bytes());
            add(&mut digest, data_type.as_bytes());
            digest.update([if matches!(value, AttributeValue::Text(_)) { 1 } else { 2 }]);
            add(&mut digest, value.as_bytes());
        }
        (!self.0.is_empty()).then(|| hex::encode(digest.finalize()))
    }

    pub(super) fn into_output(self) -> Value {
        let output = |(name, Attribute { data_type, value })| match value {
            AttributeValue::Text(text) => (name, json!({ "DataType": data_type, "StringValue": text })),
            AttributeValue::Binary(bytes) => {
                (name, json!({ "DataType": data_type, "BinaryValue": BASE64.encode(bytes) }))
            }
        };
        self.0.into_iter().map(output).collect::<serde_json::Map<String, _>>().into()
    }
}
