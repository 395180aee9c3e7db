//! Topic names, routing keys and bindings.
//!
//! A routing key is a list of words separated by dots. As in AMQP topic exchanges, `*` in a pattern matches
//! one word and `#` matches zero or more. The empty key has no words; the empty pattern matches every key.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::id::QueueId;
use crate::name::{NameError, QueueName};
use crate::time::Timestamp;
use crate::version::ClusterVersion;

/// The attributes of a message, or those that a binding requires.
pub type Attributes = BTreeMap<String, String>;

/// The attributes of a message that waits to be routed, in key order. As a map, short attributes would take
/// twenty times the size that they have in a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PackedAttributes {
    /// All keys and values, one after the other.
    text: Box<str>,
    /// The lengths of each key and its value.
    lengths: Box<[(u32, u32)]>,
}

impl PackedAttributes {
    /// The keys and values, in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> + Clone {
        self.lengths.iter().scan(&*self.text, |rest, &(key_len, value_len)| {
            let (key, after_key) = rest.split_at_checked(key_len as usize)?;
            let (value, after_value) = after_key.split_at_checked(value_len as usize)?;
            *rest = after_value;
            Some((key, value))
        })
    }
}

impl From<&Attributes> for PackedAttributes {
    fn from(attributes: &Attributes) -> Self {
        let len = |text: &String| u32::try_from(text.len()).unwrap_or(u32::MAX);
        Self {
            text: attributes.iter().flat_map(|(key, value)| [key.as_str(), value.as_str()]).collect(),
            lengths: attributes.iter().map(|(key, value)| (len(key), len(value))).collect(),
        }
    }
}

/// The maximum number of bindings per topic. The limit exists because bindings are kept in memory.
pub const BINDINGS_MAX: usize = 10_000;
/// The maximum total size of a topic's bindings, which must fit in one response.
pub const BINDINGS_BYTES_MAX: usize = 4 << 20;

/// A topic name. It has the syntax of a [`QueueName`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicName(QueueName);

/// The settings of a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TopicSettings {
    /// Whether a message that matches no binding is confirmed and discarded. Otherwise its publish is refused.
    pub discard_unroutable: bool,
}

impl TopicSettings {
    /// The first version in which a topic can have other settings than the default.
    pub const SINCE: ClusterVersion = ClusterVersion(22);
}

/// The stored state of a topic, without its bindings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TopicRecord {
    pub created_at: Timestamp,
    pub settings: TopicSettings,
}

/// The key by which a topic routes a published message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RoutingKey(String);

/// The pattern that a binding matches routing keys against.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RoutingPattern(Arc<str>);

/// A word of a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatternWord<'a> {
    /// Matches exactly this word.
    Literal(&'a str),
    /// `*`: matches one word.
    One,
    /// `#`: matches zero or more words.
    Any,
}

/// Why a string is not a valid routing key or pattern.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RoutingError {
    #[error("it is {length} bytes, the limit is {}", RoutingKey::BYTES_MAX)]
    TooLong {
        /// In bytes.
        length: usize,
    },
    /// Two dots are adjacent, or a dot is at the start or the end.
    #[error("it contains an empty word; join words with single dots, as in orders.eu.created")]
    EmptyWord,
    /// A wildcard is combined with other characters in one word.
    #[error("{word:?}: * and # must be whole words, as in orders.*.created or orders.#")]
    PartialWildcard { word: String },
}

/// Routes a topic's messages to a queue if their key matches `pattern` and they have all `attributes`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Binding {
    pub queue: QueueId,
    pub pattern: RoutingPattern,
    pub attributes: Attributes,
}

/// Identifies a binding: the name of its topic, and an id that is unique within the topic.
pub type BindingKey = (TopicName, u64);

impl TopicName {
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// The part before the `/`. It is empty for the default namespace.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.0.namespace()
    }
}

impl FromStr for TopicName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let name: QueueName = text.parse()?;
        name.check_new().map(|()| Self(name))
    }
}

impl Borrow<str> for TopicName {
    fn borrow(&self) -> &str {
        self.0.as_str()
    }
}

impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl RoutingKey {
    /// The maximum length of a key or pattern.
    pub const BYTES_MAX: usize = 255;

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn words(&self) -> impl Iterator<Item = &str> {
        words(&self.0)
    }
}

impl FromStr for RoutingKey {
    type Err = RoutingError;

    fn from_str(text: &str) -> Result<Self, RoutingError> {
        validate(text)?;
        Ok(Self(text.to_owned()))
    }
}

impl RoutingPattern {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The words of the pattern. The empty pattern is treated as `#`.
    pub fn words(&self) -> impl Iterator<Item = PatternWord<'_>> {
        let text = if self.0.is_empty() { "#" } else { &*self.0 };
        words(text).map(|word| match word {
            "*" => PatternWord::One,
            "#" => PatternWord::Any,
            word => PatternWord::Literal(word),
        })
    }
}

impl FromStr for RoutingPattern {
    type Err = RoutingError;

    fn from_str(text: &str) -> Result<Self, RoutingError> {
        validate(text)?;
        match words(text).find(|word| word.len() > 1 && word.contains(['*', '#'])) {
            Some(word) => Err(RoutingError::PartialWildcard { word: word.to_owned() }),
            None => Ok(Self(text.into())),
        }
    }
}

impl fmt::Display for RoutingPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Binding {
    /// Whether `attributes` contains every key and value that the binding requires.
    #[must_use]
    pub fn matches_attributes(&self, attributes: &PackedAttributes) -> bool {
        // Both are in key order, so one pass is enough.
        let mut rest = attributes.iter();
        self.attributes.iter().all(|(key, value)| rest.any(|pair| pair == (key.as_str(), value.as_str())))
    }

    /// The approximate size, as counted towards [`BINDINGS_BYTES_MAX`].
    #[must_use]
    pub fn bytes(&self) -> usize {
        let attribute_bytes =
            self.attributes.iter().map(|(key, value)| key.len() + value.len() + 8).sum::<usize>();
        self.pattern.as_str().len() + attribute_bytes + 64
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split('.').filter(|word| !word.is_empty())
}

fn validate(text: &str) -> Result<(), RoutingError> {
    if text.len() > RoutingKey::BYTES_MAX {
        return Err(RoutingError::TooLong { length: text.len() });
    }
    if !text.is_empty() && text.split('.').any(str::is_empty) {
        return Err(RoutingError::EmptyWord);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_parse_into_literals_and_wildcards() {
        use PatternWord::{Any, Literal, One};
        let pattern: RoutingPattern = "orders.*.#.x-y".parse().unwrap();
        let words: Vec<_> = pattern.words().collect();
        assert_eq!(words, [Literal("orders"), One, Any, Literal("x-y")]);
        assert_eq!("".parse::<RoutingPattern>().unwrap().words().collect::<Vec<_>>(), [Any]);
        assert_eq!("".parse::<RoutingKey>().unwrap().words().count(), 0);
        assert_eq!("a.*".parse::<RoutingKey>().unwrap().words().collect::<Vec<_>>(), ["a", "*"]);
    }

    #[test]
    fn invalid_keys_and_patterns_report_the_cause() {
        for bad in [".", "a.", ".a", "a..b"] {
            assert_eq!(bad.parse::<RoutingKey>(), Err(RoutingError::EmptyWord), "{bad}");
            assert_eq!(bad.parse::<RoutingPattern>(), Err(RoutingError::EmptyWord), "{bad}");
        }
        for bad in ["ord*", "a.b#", "**"] {
            assert!(
                matches!(bad.parse::<RoutingPattern>(), Err(RoutingError::PartialWildcard { .. })),
                "{bad}"
            );
        }
        assert_eq!("x".repeat(256).parse::<RoutingKey>(), Err(RoutingError::TooLong { length: 256 }));
    }
}
