//! A queue's labels: free-form text that the server stores and replicates, but never interprets.
//!
//! Invariant: a [`Labels`] value is within its limits, so its encoding fits into one row of the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

/// The prefix of the labels and the attributes that belong to the SQS endpoint.
pub const SQS_PREFIX: &str = "sqs:";
/// The attribute with the time of a message's latest redrive, in milliseconds since the Unix epoch.
pub const SQS_REDRIVEN_AT: &str = "sqs:redriven-at";

/// The labels of a queue, ordered by key. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Labels(Option<Arc<BTreeMap<String, String>>>);

/// An atomic change of some labels. The others stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelChange {
    pub set: BTreeMap<String, String>,
    /// Applied before `set`. A key that does not exist is ignored.
    pub remove: Vec<String>,
    /// The values that labels must have before the change. An empty value also matches a missing label.
    pub expected: BTreeMap<String, String>,
}

/// Why labels cannot be stored or changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    #[error("a key must be 1 to {max} bytes, got {0}", max = Labels::KEY_BYTES_MAX)]
    KeyLength(usize),
    #[error("the queue would have {0} labels, the limit is {max}; remove some", max = Labels::COUNT_MAX)]
    TooMany(usize),
    #[error("the labels would take {0} bytes, the limit is {max}; remove or shorten some", max = Labels::BYTES_MAX)]
    TooLarge(usize),
    #[error("the label {0:?} does not have the expected value; read the queue again")]
    Unexpected(String),
}

impl Labels {
    /// The maximum of [`Self::bytes`].
    pub const BYTES_MAX: usize = 32 << 10;
    pub const COUNT_MAX: usize = 128;
    pub const KEY_BYTES_MAX: usize = 512;
    /// The bytes a label counts beside its key and value. It covers their lengths in the encoding.
    const OVERHEAD_BYTES: usize = 8;

    /// # Errors
    /// If a key, the number of labels or their size exceeds its limit.
    pub fn new(labels: BTreeMap<String, String>) -> Result<Self, LabelError> {
        if let Some(key) = labels.keys().find(|key| !(1..=Self::KEY_BYTES_MAX).contains(&key.len())) {
            return Err(LabelError::KeyLength(key.len()));
        }
        if labels.len() > Self::COUNT_MAX {
            return Err(LabelError::TooMany(labels.len()));
        }
        let labels = Self((!labels.is_empty()).then(|| Arc::new(labels)));
        if labels.bytes() > Self::BYTES_MAX { Err(LabelError::TooLarge(labels.bytes())) } else { Ok(labels) }
    }

    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.as_ref()?.get(key).map(String::as_str)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().flat_map(|labels| labels.iter())
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |labels| labels.len())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The length of all keys and values, plus 8 bytes for each label.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.iter().map(|(key, value)| key.len() + value.len() + Self::OVERHEAD_BYTES).sum()
    }

    /// The value of the queue's [row](crate::RowKind::Labels): the keys and values as a postcard map. `None` if
    /// there are no labels, because such a queue has no row.
    #[must_use]
    pub fn to_row(&self) -> Option<Bytes> {
        let labels = self.0.as_deref()?;
        Some(postcard::to_vec(labels).expect("a map of strings can be encoded").into())
    }

    /// The inverse of [`Self::to_row`]. `None` if the row is malformed or exceeds a limit.
    #[must_use]
    pub fn from_row(row: &[u8]) -> Option<Self> {
        let (labels, rest) = postcard::take_from_bytes(row).ok()?;
        if rest.is_empty() { Self::new(labels).ok() } else { None }
    }

    /// Returns the labels after `change`.
    ///
    /// # Errors
    /// If a label does not have its expected value, or the result exceeds a limit.
    pub fn changed(&self, change: &LabelChange) -> Result<Self, LabelError> {
        let differs = |(key, value): &(&String, &String)| self.get(key).unwrap_or_default() != *value;
        if let Some((key, _)) = change.expected.iter().find(differs) {
            return Err(LabelError::Unexpected(key.chars().take(Self::KEY_BYTES_MAX).collect()));
        }
        let mut labels = self.0.as_deref().cloned().unwrap_or_default();
        for key in &change.remove {
            labels.remove(key);
        }
        labels.extend(change.set.clone());
        Self::new(labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn a_change_touches_only_its_keys_and_checks_its_expectations() {
        let labels = Labels::new(map(&[("a", "1"), ("b", "2"), ("c", "3")])).unwrap();
        let change = LabelChange {
            set: map(&[("a", "9"), ("d", "")]),
            remove: vec!["b".to_owned(), "missing".to_owned()],
            expected: map(&[("c", "3"), ("d", "")]),
        };
        assert_eq!(labels.changed(&change), Labels::new(map(&[("a", "9"), ("c", "3"), ("d", "")])));
        let stale = LabelChange { expected: map(&[("a", "")]), ..change };
        assert_eq!(labels.changed(&stale), Err(LabelError::Unexpected("a".to_owned())));
    }

    #[test]
    fn the_limits_are_exact() {
        let largest = "x".repeat(Labels::BYTES_MAX - 9);
        assert!(Labels::new(map(&[("k", &largest)])).is_ok());
        assert_eq!(Labels::new(map(&[("kk", &largest)])), Err(LabelError::TooLarge(Labels::BYTES_MAX + 1)));
        assert_eq!(Labels::new(map(&[("", "")])), Err(LabelError::KeyLength(0)));
        let numbered =
            |count: usize| Labels::new((0..count).map(|n| (n.to_string(), String::new())).collect());
        assert!(numbered(128).is_ok());
        assert_eq!(numbered(129), Err(LabelError::TooMany(129)));
    }

    #[test]
    fn a_row_matches_golden_bytes_and_round_trips() {
        let labels = Labels::new(map(&[("a", "xy"), ("b", "")])).unwrap();
        let golden = [2, 1, b'a', 2, b'x', b'y', 1, b'b', 0];
        assert_eq!(labels.to_row().unwrap(), golden[..]);
        assert_eq!(Labels::from_row(&golden), Some(labels));
        assert_eq!(Labels::default().to_row(), None);
        assert_eq!(Labels::from_row(&[1, 0, 0]), None, "an empty key");
        assert_eq!(Labels::from_row(&[1, 1, b'a', 0, 0]), None, "a trailing byte");
    }

    #[test]
    fn the_largest_labels_fit_into_a_row() {
        let key = "k".repeat(Labels::KEY_BYTES_MAX);
        let value = "v".repeat(Labels::BYTES_MAX - key.len() - Labels::OVERHEAD_BYTES);
        let row = Labels::new([(key, value)].into()).unwrap().to_row().unwrap();
        assert!(row.len() <= 32 << 10);
    }
}
