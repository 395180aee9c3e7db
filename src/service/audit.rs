//! The details of a call that its handler gives to the audit log: the object, the request and the result.
//!
//! A handler describes the request before it acts, so that the line of a cancelled call is informative too.
//!
//! Invariant: no description contains a secret or any part of a message but its id and kind. Attribute values
//! in a filter would reveal those of the messages that match, so only their keys are shown.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bbq_api::proto;
use bbq_types::{
    DeliveryMode, Durability, Millis, Ordering, Overflow, QueueName, QueueSettings, RetryBackoff,
    SettingsField, each_setting,
};

/// The maximum length of an object's name, in characters. Longer names are truncated.
const NAME_CHARS_MAX: usize = 300;
/// The maximum length of a request's or a result's description, in bytes. A token's grants always fit.
const DESCRIPTION_BYTES_MAX: usize = 32 << 10;
/// The maximum number of items that a description lists. The request may not have been validated yet.
const ITEMS_MAX: usize = 1000;

/// The length of the public prefix of a secret: `bbq_` and the token ID.
const SECRET_PREFIX_LEN: usize = 16;

/// Detects a secret passed by mistake as a token ID, so that it stays out of the audit log.
fn is_secret(name: &str) -> bool {
    name.starts_with("bbq_") && name.len() >= 60 && name.as_bytes()[SECRET_PREFIX_LEN] == b'_'
}

/// Collects the audit log fields of a call. The default value discards them.
#[derive(Clone, Debug, Default)]
pub struct AuditContext(Option<Arc<Mutex<AuditFields>>>);

/// The details that a handler has reported so far.
#[derive(Clone, Debug, Default)]
pub struct AuditFields {
    /// The queue, topic, token or node that the call acts on.
    pub object: Option<String>,
    /// A description of the request.
    pub request: Option<String>,
    /// A description of the data that the call has read or changed.
    pub result: Option<String>,
}

impl AuditContext {
    /// Returns a context that records its fields.
    #[must_use]
    pub fn enabled() -> Self {
        Self(Some(Arc::default()))
    }

    #[must_use]
    pub fn fields(&self) -> AuditFields {
        self.lock().map_or_default(|fields| fields.clone())
    }

    fn lock(&self) -> Option<MutexGuard<'_, AuditFields>> {
        Some(self.0.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Only the first name counts. It need not have been validated.
    pub(super) fn set_object(&self, name: &str) {
        if let Some(mut fields) = self.lock() {
            let length = if is_secret(name) { SECRET_PREFIX_LEN } else { NAME_CHARS_MAX };
            fields.object.get_or_insert_with(|| name.chars().take(length).collect());
        }
    }

    /// Describes the request by those of `parts` that are not empty.
    pub(super) fn set_request(&self, parts: &[String]) {
        if let Some(mut fields) = self.lock() {
            fields.request = Some(truncated(&join(parts))).filter(|text| !text.is_empty());
        }
    }

    /// Adds `parts` to the description of the request.
    pub(super) fn extend_request(&self, parts: &[String]) {
        self.set_request(&[self.fields().request.unwrap_or_default(), join(parts)]);
    }

    /// Replaces the result, so that a stream can keep it current.
    pub(super) fn set_result(&self, result: &str) {
        if let Some(mut fields) = self.lock() {
            fields.result = Some(truncated(result));
        }
    }
}

fn truncated(text: &str) -> String {
    let end = text.floor_char_boundary(DESCRIPTION_BYTES_MAX);
    format!("{}{}", &text[..end], if end < text.len() { "..." } else { "" })
}

/// Joins those of `parts` that are not empty.
pub(super) fn join(parts: &[String]) -> String {
    parts.iter().map(String::as_str).filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
}

/// The keys of a queue's labels. Their values can be long, and are left out.
pub(super) fn label_keys<'a>(heading: &str, keys: impl IntoIterator<Item = &'a String>) -> String {
    labelled(heading, &keys.into_iter().take(ITEMS_MAX).map(String::as_str).collect::<Vec<_>>().join(" "))
}

/// `label value`, or nothing for an empty value.
pub(super) fn labelled(label: &str, value: &str) -> String {
    if value.is_empty() { String::new() } else { format!("{label} {}", truncated(value)) }
}

/// Sequence numbers as ranges: `sequences 1-3 7`.
pub(super) fn sequences(numbers: &[u64]) -> String {
    let (listed, rest) = numbers.split_at(numbers.len().min(ITEMS_MAX));
    let mut listed = listed.to_vec();
    listed.sort_unstable();
    listed.dedup();
    let runs = listed.chunk_by(|earlier, later| later - earlier == 1);
    let mut words: Vec<_> = runs
        .map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            single => single.iter().map(u64::to_string).collect(),
        })
        .collect();
    if !rest.is_empty() {
        words.push(format!("and {} more", rest.len()));
    }
    labelled("sequences", &words.join(" "))
}

pub(super) fn attribute_keys(attributes: &HashMap<String, String>) -> String {
    let mut keys: Vec<_> = attributes.keys().take(ITEMS_MAX).map(String::as_str).collect();
    keys.sort_unstable();
    labelled("attributes", &keys.join(" "))
}

fn state(state: i32) -> String {
    let known = if state != 0 { proto::MessageState::try_from(state).ok() } else { None };
    labelled("state", known.map_or("", |state| state.as_str_name().trim_start_matches("MESSAGE_STATE_")))
}

/// The messages that a request selects. The search text can be part of a body, so it is left out.
pub(super) fn selector(selector: &proto::MessageSelector) -> String {
    join(&[
        sequences(&selector.sequences),
        state(selector.state),
        attribute_keys(&selector.attributes),
        labelled("kind", &selector.kind),
        labelled("group", &selector.group_id),
        if selector.search.is_empty() { "" } else { "search" }.to_owned(),
        labelled("source", &selector.source_queue),
        labelled("source", &sequences(&selector.source_sequences)),
        labelled("id", &selector.id),
        if selector.fairness_key.is_empty() { "" } else { "fairness key" }.to_owned(),
        if selector.ordering_key.is_empty() { "" } else { "ordering key" }.to_owned(),
        if selector.failed { "failed" } else { "" }.to_owned(),
        selector.dead_letter.map_or_default(|wanted| format!("dead_letter={wanted}")),
    ])
}

/// The values of `fields`: `paused=true`.
pub(super) fn settings(settings: &QueueSettings, fields: &[SettingsField]) -> String {
    let listed = SettingsField::ALL.iter().filter(|field| fields.contains(field));
    let values: Vec<_> =
        listed.map(|&field| format!("{}={}", field.name(), value(settings, field))).collect();
    values.join(", ")
}

/// The settings whose values differ.
pub(super) fn changed_fields(old: &QueueSettings, new: &QueueSettings) -> Vec<SettingsField> {
    SettingsField::ALL.iter().copied().filter(|&field| value(old, field) != value(new, field)).collect()
}

/// Each change, with the old and the new value: `paused: false -> true`.
pub(super) fn changes(old: &QueueSettings, new: &QueueSettings) -> String {
    let describe =
        |field: SettingsField| format!("{}: {} -> {}", field.name(), value(old, field), value(new, field));
    let changes: Vec<_> = changed_fields(old, new).into_iter().map(describe).collect();
    if changes.is_empty() { "no change".to_owned() } else { changes.join(", ") }
}

macro_rules! value {
    ($($(#[$doc:meta])* $number:literal $name:ident $field:ident $(since $since:literal)?: $type:ty
        = $default:expr $(, $fixed:ident)?;)+) => {
        fn value(settings: &QueueSettings, field: SettingsField) -> String {
            match field {
                $(SettingsField::$field => settings.$name.describe(),)+
            }
        }
    };
}
each_setting!(value);

/// The value of a setting, as the audit log shows it.
trait Describe {
    fn describe(&self) -> String;
}

macro_rules! describe_as_debug {
    ($($type:ty)+) => {
        $(impl Describe for $type {
            fn describe(&self) -> String {
                format!("{self:?}")
            }
        })+
    };
}
describe_as_debug!(Ordering DeliveryMode Durability Overflow u32 u64 bool String);

impl Describe for Millis {
    fn describe(&self) -> String {
        self.to_string()
    }
}

impl Describe for Option<Millis> {
    fn describe(&self) -> String {
        self.as_ref().map_or_else(|| "(default)".to_owned(), Millis::describe)
    }
}

impl Describe for Option<QueueName> {
    fn describe(&self) -> String {
        self.as_ref().map_or_else(|| "(default)".to_owned(), ToString::to_string)
    }
}

impl Describe for Option<std::num::NonZeroU32> {
    fn describe(&self) -> String {
        self.map_or_else(|| "none".to_owned(), |limit| limit.to_string())
    }
}

impl Describe for Option<bbq_types::RateLimit> {
    fn describe(&self) -> String {
        self.map_or_else(|| "none".to_owned(), |limit| format!("{limit} with burst {}", limit.burst))
    }
}

impl Describe for Option<bbq_types::CircuitBreaker> {
    fn describe(&self) -> String {
        let Some(bbq_types::CircuitBreaker { failures, max_probe_interval, max_open }) = *self else {
            return "none".to_owned();
        };
        format!("{failures} failures with probes up to {max_probe_interval} apart for up to {max_open}")
    }
}

impl Describe for Option<RetryBackoff> {
    fn describe(&self) -> String {
        let Some(RetryBackoff { initial, multiplier_thousandths, max }) = *self else {
            return "none".to_owned();
        };
        format!("{initial} times {} up to {max}", f64::from(multiplier_thousandths) / 1000.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_numbers_are_shown_as_a_bounded_list_of_ranges() {
        assert_eq!(sequences(&[]), "");
        assert_eq!(sequences(&[7, 2, 1, 3, 3, u64::MAX]), format!("sequences 1-3 7 {}", u64::MAX));
        assert_eq!(sequences(&Vec::from_iter(1..=5000)), "sequences 1-1000 and 4000 more");
    }

    #[test]
    fn a_long_description_is_cut_between_characters() {
        let context = AuditContext::enabled();
        context.set_request(&["€".repeat(DESCRIPTION_BYTES_MAX)]);
        let request = context.fields().request.unwrap();
        assert!(request.len() <= DESCRIPTION_BYTES_MAX + 3 && request.ends_with("€..."));
    }
}
