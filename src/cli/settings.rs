//! A queue's settings as flags, as keys of a `bbq apply` file, and as JSON output.
//!
//! [`SettingsArgs`] serves both clap and serde, so flags and keys cannot diverge. A setting that is not given
//! stays unset: the server then uses its default, or keeps the current value in an update.

use std::time::Duration;

use bbq_client::proto;
use bbq_types::{DeliveryMode, Ordering, QueueSettings, RetryBackoff};
use clap::{Args, ValueEnum};
use serde::Deserialize;
use serde_json::Value;

use super::argument::{bytes, duration, factor, integer, to_proto_duration};
use super::field;
use super::record::{enum_name, format_proto_duration, json_object};

/// The settings of a queue, as flags or as keys of a file.
#[derive(Debug, Default, Args, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct SettingsArgs {
    /// The order of delivery
    #[arg(long, value_enum)]
    #[serde(deserialize_with = "field::choice")]
    ordering: Option<OrderingFlag>,
    /// Deliver until acked, or at most once
    #[arg(long, value_enum)]
    #[serde(deserialize_with = "field::choice")]
    delivery: Option<DeliveryFlag>,
    /// Whether a confirmed message survives a power failure (synced) or only a server crash (buffered)
    #[arg(long, value_enum)]
    #[serde(deserialize_with = "field::choice")]
    durability: Option<DurabilityFlag>,
    /// How long the server waits for a consumer that it does not hear from, 1s to 12h [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    lease_duration: Option<Duration>,
    /// Fail an attempt that takes longer than this; 0s for no limit [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    processing_timeout: Option<Duration>,
    /// Dead-letter a message after this many attempts; 0 for no limit [default: 25; no limit if ordered]
    #[arg(long, value_name = "COUNT", value_parser = integer::<u32>(0..=u32::MAX.into()),
        allow_negative_numbers = true)]
    #[serde(deserialize_with = "field::count")]
    max_attempts: Option<u32>,
    /// The delay before the second attempt; 0s for none [default: 1s]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    retry_initial: Option<Duration>,
    /// The factor by which each further delay grows [default: 2]
    #[arg(long, value_name = "FACTOR", value_parser = factor, allow_negative_numbers = true)]
    #[serde(deserialize_with = "field::factor")]
    retry_multiplier: Option<f64>,
    /// The longest delay between attempts [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    retry_max: Option<Duration>,
    /// The queue that receives dead letters; '' for the default [default: NAME.dead]
    #[arg(long, value_name = "QUEUE")]
    dead_letter_queue: Option<String>,
    /// Delete dead letters instead of keeping them
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[serde(deserialize_with = "field::flag")]
    discard_dead_letters: Option<bool>,
    /// Dead-letter a message whose time to live has passed, instead of deleting it
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[serde(deserialize_with = "field::flag")]
    dead_letter_expired: Option<bool>,
    /// How long after its publish every message becomes ready, at most 30days; 0s for none [default: none]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    delay: Option<Duration>,
    /// How long a message may wait for a consumer; 0s for no limit [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    time_to_live: Option<Duration>,
    /// The maximum number of messages the queue may hold; 0 for no limit
    #[arg(long, value_name = "COUNT", value_parser = integer::<u64>(0..=u64::MAX),
        allow_negative_numbers = true)]
    #[serde(deserialize_with = "field::count")]
    max_messages: Option<u64>,
    /// The maximum number of bytes the queue may hold, such as 64MiB; 0 for no limit
    #[arg(long, value_name = "BYTES", value_parser = bytes, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::bytes")]
    max_bytes: Option<u64>,
    /// How a full queue handles a publish
    #[arg(long, value_enum)]
    #[serde(deserialize_with = "field::choice")]
    overflow: Option<OverflowFlag>,
    /// How long deduplication ids are remembered, at most 24h
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    deduplication_window: Option<Duration>,
    /// Only one consumer at a time gets messages
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[serde(deserialize_with = "field::flag")]
    single_active_consumer: Option<bool>,
    /// Stop delivery; the queue still accepts messages
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[serde(deserialize_with = "field::flag")]
    paused: Option<bool>,
    /// Free text that describes the queue, at most 256 bytes
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OrderingFlag {
    Unordered,
    Fifo,
    ByKey,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DeliveryFlag {
    AtLeastOnce,
    AtMostOnce,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DurabilityFlag {
    Synced,
    Buffered,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OverflowFlag {
    Reject,
    DropOldest,
}

impl SettingsArgs {
    fn has_backoff(&self) -> bool {
        self.retry_initial.is_some() || self.retry_multiplier.is_some() || self.retry_max.is_some()
    }

    /// The API field names of the given settings, for an update mask.
    pub(super) fn given_field_names(&self) -> Vec<String> {
        let given = [
            ("ordering", self.ordering.is_some()),
            ("delivery", self.delivery.is_some()),
            ("durability", self.durability.is_some()),
            ("lease_duration", self.lease_duration.is_some()),
            ("max_attempts", self.max_attempts.is_some()),
            ("retry_backoff", self.has_backoff()),
            ("dead_letter_queue", self.dead_letter_queue.is_some()),
            ("time_to_live", self.time_to_live.is_some()),
            ("max_messages", self.max_messages.is_some()),
            ("max_bytes", self.max_bytes.is_some()),
            ("overflow", self.overflow.is_some()),
            ("deduplication_window", self.deduplication_window.is_some()),
            ("single_active_consumer", self.single_active_consumer.is_some()),
            ("paused", self.paused.is_some()),
            ("description", self.description.is_some()),
            ("processing_timeout", self.processing_timeout.is_some()),
            ("delay", self.delay.is_some()),
            ("discard_dead_letters", self.discard_dead_letters.is_some()),
            ("dead_letter_expired", self.dead_letter_expired.is_some()),
        ];
        given.into_iter().filter(|&(_, given)| given).map(|(name, _)| name.to_owned()).collect()
    }
}

impl From<SettingsArgs> for proto::QueueSettings {
    fn from(settings: SettingsArgs) -> Self {
        let ordering = match settings.ordering {
            None => proto::Ordering::Unspecified,
            Some(OrderingFlag::Unordered) => proto::Ordering::Unordered,
            Some(OrderingFlag::Fifo) => proto::Ordering::Fifo,
            Some(OrderingFlag::ByKey) => proto::Ordering::ByKey,
        };
        let delivery = match settings.delivery {
            None => proto::DeliveryMode::Unspecified,
            Some(DeliveryFlag::AtLeastOnce) => proto::DeliveryMode::AtLeastOnce,
            Some(DeliveryFlag::AtMostOnce) => proto::DeliveryMode::AtMostOnce,
        };
        let durability = match settings.durability {
            None => proto::Durability::Unspecified,
            Some(DurabilityFlag::Synced) => proto::Durability::Synced,
            Some(DurabilityFlag::Buffered) => proto::Durability::Buffered,
        };
        let overflow = match settings.overflow {
            None => proto::Overflow::Unspecified,
            Some(OverflowFlag::Reject) => proto::Overflow::Reject,
            Some(OverflowFlag::DropOldest) => proto::Overflow::DropOldest,
        };
        // A setting that is not given stays unset, so the server uses its default.
        let retry_backoff = settings.has_backoff().then(|| proto::RetryBackoff {
            initial: settings.retry_initial.map(to_proto_duration),
            multiplier: settings.retry_multiplier.unwrap_or_default(),
            max: settings.retry_max.map(to_proto_duration),
        });
        Self {
            ordering: ordering.into(),
            delivery: delivery.into(),
            durability: durability.into(),
            lease_duration: settings.lease_duration.map(to_proto_duration),
            max_attempts: settings.max_attempts,
            retry_backoff,
            dead_letter_queue: settings.dead_letter_queue.unwrap_or_default(),
            time_to_live: settings.time_to_live.map(to_proto_duration),
            max_messages: settings.max_messages.unwrap_or_default(),
            max_bytes: settings.max_bytes.unwrap_or_default(),
            overflow: overflow.into(),
            deduplication_window: settings.deduplication_window.map(to_proto_duration),
            single_active_consumer: settings.single_active_consumer.unwrap_or_default(),
            paused: settings.paused.unwrap_or_default(),
            description: settings.description.unwrap_or_default(),
            processing_timeout: settings.processing_timeout.map(to_proto_duration),
            delay: settings.delay.map(to_proto_duration),
            discard_dead_letters: settings.discard_dead_letters.unwrap_or_default(),
            dead_letter_expired: settings.dead_letter_expired.unwrap_or_default(),
        }
    }
}

/// Fills the unset parts of `desired`'s backoff from `existing`, because the server replaces a backoff as a
/// whole.
pub(super) fn merge_backoff(desired: &mut proto::QueueSettings, existing: &proto::QueueSettings) {
    let (Some(desired), Some(existing)) = (&mut desired.retry_backoff, &existing.retry_backoff) else {
        return;
    };
    let length =
        |delay: Option<prost_types::Duration>| delay.and_then(|delay| Duration::try_from(delay).ok());
    if length(desired.initial) == Some(Duration::ZERO) {
        *desired = proto::RetryBackoff { initial: desired.initial, ..Default::default() };
    } else if length(existing.initial) != Some(Duration::ZERO) {
        // A bound that is kept gives way to the one that is set.
        let conflicts = |initial, max| length(max).is_some_and(|max| Some(max) < length(initial));
        let initial = if conflicts(existing.initial, desired.max) { desired.max } else { existing.initial };
        let max = if conflicts(desired.initial, existing.max) { desired.initial } else { existing.max };
        (desired.initial, desired.max) = (desired.initial.or(initial), desired.max.or(max));
        if desired.multiplier == 0.0 {
            desired.multiplier = existing.multiplier;
        }
    }
}

/// Fills the unset settings with their defaults, as the server does when it creates a queue.
pub(super) fn with_defaults(mut settings: proto::QueueSettings) -> proto::QueueSettings {
    let or_default = |value: i32, default: i32| if value == 0 { default } else { value };
    settings.ordering = or_default(settings.ordering, proto::Ordering::Unordered.into());
    settings.delivery = or_default(settings.delivery, proto::DeliveryMode::AtLeastOnce.into());
    settings.durability = or_default(settings.durability, proto::Durability::Synced.into());
    settings.overflow = or_default(settings.overflow, proto::Overflow::Reject.into());
    let defaults = QueueSettings::defaults_for(
        match settings.ordering() {
            proto::Ordering::Unspecified | proto::Ordering::Unordered => Ordering::Unordered,
            proto::Ordering::Fifo => Ordering::Fifo,
            proto::Ordering::ByKey => Ordering::ByKey,
        },
        match settings.delivery() {
            proto::DeliveryMode::Unspecified | proto::DeliveryMode::AtLeastOnce => DeliveryMode::AtLeastOnce,
            proto::DeliveryMode::AtMostOnce => DeliveryMode::AtMostOnce,
        },
    );
    let wire = |duration: bbq_types::Duration| Some(to_proto_duration(duration.into()));
    settings.lease_duration = settings.lease_duration.or(wire(defaults.lease_duration));
    settings.max_attempts = settings.max_attempts.or(Some(defaults.max_attempts));
    let backoff = match defaults.retry_backoff {
        Some(RetryBackoff { initial, multiplier_thousandths, max }) => proto::RetryBackoff {
            initial: wire(initial),
            multiplier: f64::from(multiplier_thousandths) / 1000.0,
            max: wire(max),
        },
        None => proto::RetryBackoff { initial: wire(bbq_types::Duration(0)), ..Default::default() },
    };
    settings.retry_backoff.get_or_insert(backoff);
    merge_backoff(
        &mut settings,
        &proto::QueueSettings { retry_backoff: Some(backoff), ..Default::default() },
    );
    settings
}

/// Returns the settings as JSON, omitting unset ones.
pub(super) fn settings_json(settings: &proto::QueueSettings) -> serde_json::Map<String, Value> {
    let count = |count: u64| if count == 0 { Value::Null } else { count.into() };
    let choice = |name: &str, prefix| match enum_name(name, prefix).as_str() {
        "unspecified" => Value::Null,
        enum_name => enum_name.into(),
    };
    let flag = |flag: bool| if flag { Value::Bool(true) } else { Value::Null };
    let text = |text: &str| if text.is_empty() { Value::Null } else { text.into() };
    let backoff = settings.retry_backoff.as_ref().map(|backoff| {
        let (initial, max) = (format_proto_duration(backoff.initial), format_proto_duration(backoff.max));
        let multiplier = if backoff.multiplier == 0.0 { Value::Null } else { backoff.multiplier.into() };
        json_object([("initial", initial.into()), ("multiplier", multiplier), ("max", max.into())])
    });
    json_object([
        ("ordering", choice(settings.ordering().as_str_name(), "ORDERING_")),
        ("delivery", choice(settings.delivery().as_str_name(), "DELIVERY_MODE_")),
        ("durability", choice(settings.durability().as_str_name(), "DURABILITY_")),
        ("lease_duration", format_proto_duration(settings.lease_duration).into()),
        ("max_attempts", settings.max_attempts.into()),
        ("retry_backoff", backoff.into()),
        ("dead_letter_queue", text(&settings.dead_letter_queue)),
        ("time_to_live", format_proto_duration(settings.time_to_live).into()),
        ("max_messages", count(settings.max_messages)),
        ("max_bytes", count(settings.max_bytes)),
        ("overflow", choice(settings.overflow().as_str_name(), "OVERFLOW_")),
        ("deduplication_window", format_proto_duration(settings.deduplication_window).into()),
        ("single_active_consumer", flag(settings.single_active_consumer)),
        ("paused", flag(settings.paused)),
        ("description", text(&settings.description)),
        ("processing_timeout", format_proto_duration(settings.processing_timeout).into()),
        ("delay", format_proto_duration(settings.delay).into()),
        ("discard_dead_letters", flag(settings.discard_dead_letters)),
        ("dead_letter_expired", flag(settings.dead_letter_expired)),
    ])
}

/// Splits `retry_backoff` into its three flag names. Other settings pass through unchanged.
pub(super) fn split_into_flags((name, value): (String, Value)) -> Vec<(String, Value)> {
    match value {
        Value::Object(parts) if name == "retry_backoff" => {
            parts.into_iter().map(|(part, value)| (format!("retry_{part}"), value)).collect()
        }
        value => vec![(name, value)],
    }
}
