//! A queue's settings as flags, as keys of a `bbq apply` file, and as JSON output.
//!
//! [`SettingsArgs`] serves both clap and serde, so flags and keys cannot diverge. A setting that is not given
//! stays unset: the server then uses its default, or keeps the current value in an update.

use std::time::Duration;

use anyhow::{Result, bail};
use bbq_client::proto;
use bbq_types::notation::{duration, size};
use bbq_types::{DeliveryMode, Ordering, QueueSettings, RetryBackoff};
use clap::{Args, ValueEnum};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::argument::{
    RATE_MAX, Rate, Switch, breaker_failures, choice, factor, integer, rate, to_proto_duration,
};
use super::field;
use super::record::{enum_name, format_proto_duration, json_object, unquoted};

/// The server's default for a circuit breaker's `max_probe_interval`.
const MAX_PROBE_INTERVAL_DEFAULT: Duration = Duration::from_secs(1);
/// The server's default for a circuit breaker's `max_open`.
const MAX_OPEN_DEFAULT: Duration = Duration::from_secs(3600);

/// The settings of a queue, as flags or as keys of a file.
#[derive(Debug, Default, Args, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct SettingsArgs {
    /// The order of delivery
    #[arg(long, value_parser = choice::<OrderingFlag>())]
    #[serde(deserialize_with = "field::choice")]
    ordering: Option<OrderingFlag>,
    /// Deliver until acked, or at most once
    #[arg(long, value_parser = choice::<DeliveryFlag>())]
    #[serde(deserialize_with = "field::choice")]
    delivery: Option<DeliveryFlag>,
    /// Whether a confirmed message survives a power failure (synced) or only a server crash (buffered)
    #[arg(long, value_parser = choice::<DurabilityFlag>())]
    #[serde(deserialize_with = "field::choice")]
    durability: Option<DurabilityFlag>,
    /// How long the server waits for a consumer that it does not hear from, 1s to 12h; 0s for the default
    /// [default: 30s; for a stream without a session, the processing timeout or 30m]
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
    #[arg(long, value_name = "BYTES", value_parser = size, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::bytes")]
    max_bytes: Option<u64>,
    /// How a full queue handles a publish
    #[arg(long, value_parser = choice::<OverflowFlag>())]
    #[serde(deserialize_with = "field::choice")]
    overflow: Option<OverflowFlag>,
    /// How long deduplication ids are remembered, at most 24h
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    deduplication_window: Option<Duration>,
    /// How long the outcome of a message with an id is kept, at most 365d [default: 3d]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    outcome_retention: Option<Duration>,
    /// Deliver at most this fast across all consumers, such as 5/s, 100/m, 1000/h or 10/15m; none for no
    /// limit [default: none]
    #[arg(long, value_name = "COUNT/PERIOD", value_parser = rate, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::rate")]
    rate: Option<Switch<Rate>>,
    /// How many messages the rate lets through at once after an idle time [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = integer::<u32>(1..=RATE_MAX),
        allow_negative_numbers = true)]
    #[serde(deserialize_with = "field::burst")]
    burst: Option<u32>,
    /// Deliver each fairness key at most this fast, such as 10/s; none for no limit [default: none]
    #[arg(long, value_name = "COUNT/PERIOD", value_parser = rate, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::rate")]
    rate_per_key: Option<Switch<Rate>>,
    /// How many messages of one key that rate lets through at once after an idle time [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = integer::<u32>(1..=RATE_MAX),
        allow_negative_numbers = true)]
    #[serde(deserialize_with = "field::burst")]
    burst_per_key: Option<u32>,
    /// The maximum number of leased messages across all consumers; 0 for no limit [default: no limit]
    #[arg(long, value_name = "COUNT", value_parser = integer::<u32>(0..=u32::MAX.into()),
        allow_negative_numbers = true)]
    #[serde(deserialize_with = "field::count")]
    max_in_flight: Option<u32>,
    /// The maximum number of leased messages with the same fairness key; 0 for no limit [default: no limit]
    #[arg(long, value_name = "COUNT", value_parser = integer::<u32>(0..=u32::MAX.into()),
        allow_negative_numbers = true)]
    #[serde(deserialize_with = "field::count")]
    max_in_flight_per_key: Option<u32>,
    /// After this many messages fail in a row, deliver only probes, which use no attempts, until one is
    /// acked; none for no breaker [default: none]
    #[arg(long, value_name = "FAILURES", value_parser = breaker_failures, allow_negative_numbers = true)]
    #[serde(deserialize_with = "field::breaker_failures")]
    circuit_breaker: Option<Switch<u32>>,
    /// The longest time between two probes of an open circuit, 1ms to 1h [default: 1s]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    max_probe_interval: Option<Duration>,
    /// How long a circuit stays open before failures count again, 1s to 30days [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    max_open: Option<Duration>,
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

/// A rate limit from its two flags. Its `messages` is 0 if only the burst is given.
fn rate_limit(rate: Option<Switch<Rate>>, burst: Option<u32>) -> Result<Option<proto::RateLimit>> {
    Ok(match (rate, burst) {
        (Some(Switch::Off), Some(_)) => bail!("a rate of none has no burst; leave out the burst"),
        (Some(Switch::Off) | None, None) => None,
        (Some(Switch::On(rate)), burst) => {
            Some(proto::RateLimit::new(rate.messages, rate.period).with_burst(burst.unwrap_or_default()))
        }
        (None, Some(burst)) => Some(proto::RateLimit { burst, ..Default::default() }),
    })
}

impl SettingsArgs {
    fn has_backoff(&self) -> bool {
        self.retry_initial.is_some() || self.retry_multiplier.is_some() || self.retry_max.is_some()
    }

    fn has_breaker_times(&self) -> bool {
        self.max_probe_interval.is_some() || self.max_open.is_some()
    }

    /// The circuit breaker. Its `failures` is 0 if only its times are given.
    fn breaker(&self) -> Result<Option<proto::CircuitBreaker>> {
        let failures = match (self.circuit_breaker, self.has_breaker_times()) {
            (Some(Switch::Off), true) => {
                bail!("a circuit breaker of none has no probe interval and no open time; leave them out")
            }
            (Some(Switch::Off) | None, false) => return Ok(None),
            (Some(Switch::On(failures)), _) => failures,
            (None, true) => 0,
        };
        Ok(Some(proto::CircuitBreaker {
            failures,
            max_probe_interval: self.max_probe_interval.map(to_proto_duration),
            max_open: self.max_open.map(to_proto_duration),
        }))
    }

    /// The settings of a new or a declared queue, which cannot rely on current values.
    pub(super) fn into_complete(self) -> Result<proto::QueueSettings> {
        let settings = proto::QueueSettings::try_from(self)?;
        check_complete(&settings)?;
        Ok(settings)
    }

    /// The API field names of the given settings, for an update mask.
    pub(super) fn given_field_names(&self) -> Vec<String> {
        // The pattern has no `..`, so that a new flag cannot be left out, which would make an update ignore it.
        let Self {
            ordering,
            delivery,
            durability,
            lease_duration,
            processing_timeout,
            max_attempts,
            retry_initial,
            retry_multiplier,
            retry_max,
            dead_letter_queue,
            discard_dead_letters,
            dead_letter_expired,
            delay,
            time_to_live,
            max_messages,
            max_bytes,
            overflow,
            deduplication_window,
            outcome_retention,
            rate,
            burst,
            rate_per_key,
            burst_per_key,
            max_in_flight,
            max_in_flight_per_key,
            circuit_breaker,
            max_probe_interval,
            max_open,
            single_active_consumer,
            paused,
            description,
        } = self;
        let given = [
            ("ordering", ordering.is_some()),
            ("delivery", delivery.is_some()),
            ("durability", durability.is_some()),
            ("lease_duration", lease_duration.is_some()),
            ("max_attempts", max_attempts.is_some()),
            ("retry_backoff", retry_initial.is_some() || retry_multiplier.is_some() || retry_max.is_some()),
            ("dead_letter_queue", dead_letter_queue.is_some()),
            ("time_to_live", time_to_live.is_some()),
            ("max_messages", max_messages.is_some()),
            ("max_bytes", max_bytes.is_some()),
            ("overflow", overflow.is_some()),
            ("deduplication_window", deduplication_window.is_some()),
            ("single_active_consumer", single_active_consumer.is_some()),
            ("paused", paused.is_some()),
            ("description", description.is_some()),
            ("processing_timeout", processing_timeout.is_some()),
            ("delay", delay.is_some()),
            ("discard_dead_letters", discard_dead_letters.is_some()),
            ("dead_letter_expired", dead_letter_expired.is_some()),
            ("rate_limit", rate.is_some() || burst.is_some()),
            ("max_in_flight_per_key", max_in_flight_per_key.is_some()),
            (
                "circuit_breaker",
                circuit_breaker.is_some() || max_probe_interval.is_some() || max_open.is_some(),
            ),
            ("outcome_retention", outcome_retention.is_some()),
            ("max_in_flight", max_in_flight.is_some()),
            ("rate_limit_per_key", rate_per_key.is_some() || burst_per_key.is_some()),
        ];
        given.into_iter().filter(|&(_, given)| given).map(|(name, _)| name.to_owned()).collect()
    }
}

impl TryFrom<SettingsArgs> for proto::QueueSettings {
    type Error = anyhow::Error;

    fn try_from(settings: SettingsArgs) -> Result<Self> {
        let rate_limit_per_key = rate_limit(settings.rate_per_key, settings.burst_per_key)?;
        let rate_limit = rate_limit(settings.rate, settings.burst)?;
        let circuit_breaker = settings.breaker()?;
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
        Ok(Self {
            ordering: ordering.into(),
            delivery: delivery.into(),
            durability: durability.into(),
            lease_duration: settings.lease_duration.filter(|lease| !lease.is_zero()).map(to_proto_duration),
            max_attempts: settings.max_attempts,
            retry_backoff,
            dead_letter_queue: settings.dead_letter_queue.unwrap_or_default(),
            time_to_live: settings.time_to_live.map(to_proto_duration),
            max_messages: settings.max_messages.unwrap_or_default(),
            max_bytes: settings.max_bytes.unwrap_or_default(),
            overflow: overflow.into(),
            deduplication_window: settings.deduplication_window.map(to_proto_duration),
            outcome_retention: settings.outcome_retention.map(to_proto_duration),
            single_active_consumer: settings.single_active_consumer.unwrap_or_default(),
            paused: settings.paused.unwrap_or_default(),
            description: settings.description.unwrap_or_default(),
            processing_timeout: settings.processing_timeout.map(to_proto_duration),
            delay: settings.delay.map(to_proto_duration),
            discard_dead_letters: settings.discard_dead_letters.unwrap_or_default(),
            dead_letter_expired: settings.dead_letter_expired.unwrap_or_default(),
            rate_limit,
            rate_limit_per_key,
            max_in_flight: settings.max_in_flight.unwrap_or_default(),
            max_in_flight_per_key: settings.max_in_flight_per_key.unwrap_or_default(),
            circuit_breaker,
        })
    }
}

/// Fails if a rate limit or a circuit breaker lacks the part that has no default.
pub(super) fn check_complete(settings: &proto::QueueSettings) -> Result<()> {
    if settings.rate_limit.is_some_and(|limit| limit.messages == 0) {
        bail!("a burst needs a rate; add one, such as --rate 5/s (in a file: rate = \"5/s\")");
    }
    if settings.rate_limit_per_key.is_some_and(|limit| limit.messages == 0) {
        bail!(
            "a burst per key needs a rate; add one, such as --rate-per-key 5/s (in a file: rate_per_key = \"5/s\")"
        );
    }
    if settings.circuit_breaker.is_some_and(|breaker| breaker.failures == 0) {
        bail!(
            "a probe interval or an open time needs a circuit breaker; add one, such as \
             --circuit-breaker 5 (in a file: circuit_breaker = 5)"
        );
    }
    Ok(())
}

/// Whether `settings` has one that consists of several flags, so that an update needs [`merge_parts`].
pub(super) fn has_parts(settings: &proto::QueueSettings) -> bool {
    settings.retry_backoff.is_some()
        || settings.rate_limit.is_some()
        || settings.rate_limit_per_key.is_some()
        || settings.circuit_breaker.is_some()
}

/// Fills the unset parts of `desired`'s backoff, rate limit and circuit breaker from `existing`, because the
/// server replaces each of them as a whole.
pub(super) fn merge_parts(desired: &mut proto::QueueSettings, existing: &proto::QueueSettings) {
    let or = |given: u32, current: u32| if given == 0 { current } else { given };
    merge_backoff(desired, existing);
    for rates in [
        (&mut desired.rate_limit, existing.rate_limit),
        (&mut desired.rate_limit_per_key, existing.rate_limit_per_key),
    ] {
        let (Some(desired), Some(existing)) = rates else { continue };
        desired.messages = or(desired.messages, existing.messages);
        desired.period = desired.period.or(existing.period);
        desired.burst = or(desired.burst, existing.burst);
    }
    if let (Some(desired), Some(existing)) = (&mut desired.circuit_breaker, existing.circuit_breaker) {
        desired.failures = or(desired.failures, existing.failures);
        desired.max_probe_interval = desired.max_probe_interval.or(existing.max_probe_interval);
        desired.max_open = desired.max_open.or(existing.max_open);
    }
}

fn merge_backoff(desired: &mut proto::QueueSettings, existing: &proto::QueueSettings) {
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
    let wire = |duration: bbq_types::Millis| Some(to_proto_duration(duration.into()));
    settings.outcome_retention = settings.outcome_retention.or(wire(defaults.outcome_retention));
    settings.max_attempts = settings.max_attempts.or(Some(defaults.max_attempts));
    let backoff = match defaults.retry_backoff {
        Some(RetryBackoff { initial, multiplier_thousandths, max }) => proto::RetryBackoff {
            initial: wire(initial),
            multiplier: f64::from(multiplier_thousandths) / 1000.0,
            max: wire(max),
        },
        None => proto::RetryBackoff { initial: wire(bbq_types::Millis(0)), ..Default::default() },
    };
    settings.retry_backoff.get_or_insert(backoff);
    let breaker = proto::CircuitBreaker::default().with_max_probe_interval(MAX_PROBE_INTERVAL_DEFAULT);
    let default_parts = proto::QueueSettings {
        retry_backoff: Some(backoff),
        rate_limit: Some(proto::RateLimit::default().with_burst(1)),
        rate_limit_per_key: Some(proto::RateLimit::default().with_burst(1)),
        circuit_breaker: Some(breaker.with_max_open(MAX_OPEN_DEFAULT)),
        ..Default::default()
    };
    merge_parts(&mut settings, &default_parts);
    settings
}

/// Returns the settings as JSON, omitting unset ones.
pub(super) fn settings_json(settings: &proto::QueueSettings) -> Map<String, Value> {
    let count = |count: u64| if count == 0 { Value::Null } else { count.into() };
    let choice = |number: i32, name: &str, prefix: &str| match number {
        0 => Value::Null,
        _ => enum_name(name, prefix).into(),
    };
    let flag = |flag: bool| if flag { Value::Bool(true) } else { Value::Null };
    let text = |text: &str| if text.is_empty() { Value::Null } else { text.into() };
    let backoff = settings.retry_backoff.as_ref().map(|backoff| {
        let initial = format_proto_duration(backoff.initial);
        let max = format_proto_duration(backoff.max);
        let multiplier = if backoff.multiplier == 0.0 { Value::Null } else { backoff.multiplier.into() };
        json_object([("initial", initial.into()), ("multiplier", multiplier), ("max", max.into())])
    });
    let circuit_breaker = settings.circuit_breaker.map(|breaker| {
        json_object([
            ("failures", breaker.failures.into()),
            ("max_probe_interval", format_proto_duration(breaker.max_probe_interval).into()),
            ("max_open", format_proto_duration(breaker.max_open).into()),
        ])
    });
    json_object([
        ("ordering", choice(settings.ordering, settings.ordering().as_str_name(), "ORDERING_")),
        ("delivery", choice(settings.delivery, settings.delivery().as_str_name(), "DELIVERY_MODE_")),
        ("durability", choice(settings.durability, settings.durability().as_str_name(), "DURABILITY_")),
        ("lease_duration", format_proto_duration(settings.lease_duration).into()),
        ("max_attempts", settings.max_attempts.into()),
        ("retry_backoff", backoff.into()),
        ("dead_letter_queue", text(&settings.dead_letter_queue)),
        ("time_to_live", format_proto_duration(settings.time_to_live).into()),
        ("max_messages", count(settings.max_messages)),
        ("max_bytes", count(settings.max_bytes)),
        ("overflow", choice(settings.overflow, settings.overflow().as_str_name(), "OVERFLOW_")),
        ("deduplication_window", format_proto_duration(settings.deduplication_window).into()),
        ("single_active_consumer", flag(settings.single_active_consumer)),
        ("paused", flag(settings.paused)),
        ("description", text(&settings.description)),
        ("processing_timeout", format_proto_duration(settings.processing_timeout).into()),
        ("delay", format_proto_duration(settings.delay).into()),
        ("discard_dead_letters", flag(settings.discard_dead_letters)),
        ("dead_letter_expired", flag(settings.dead_letter_expired)),
        ("rate_limit", settings.rate_limit.map(rate_json).into()),
        ("max_in_flight_per_key", count(settings.max_in_flight_per_key.into())),
        ("circuit_breaker", circuit_breaker.into()),
        ("outcome_retention", format_proto_duration(settings.outcome_retention).into()),
        ("max_in_flight", count(settings.max_in_flight.into())),
        ("rate_limit_per_key", settings.rate_limit_per_key.map(rate_json).into()),
    ])
}

pub(super) fn rate_json(limit: proto::RateLimit) -> Map<String, Value> {
    json_object([
        ("messages", limit.messages.into()),
        ("period", format_proto_duration(limit.period).into()),
        ("burst", Some(limit.burst).filter(|&burst| burst > 0).into()),
    ])
}

/// Formats a rate as the user types it, such as `5/s`.
pub(super) fn format_rate(limit: proto::RateLimit) -> String {
    join_rate(limit.messages, &format_proto_duration(limit.period).unwrap_or_default())
}

fn join_rate(messages: impl std::fmt::Display, period: &str) -> String {
    let period = period.replace(' ', "");
    let is_one_unit = matches!(period.as_str(), "1s" | "1m" | "1h" | "1day");
    format!("{messages}/{}", if is_one_unit { &period[1..] } else { period.as_str() })
}

/// The flags of the setting `name`, with `_` instead of `-`.
pub(super) fn flag_names(name: &'static str) -> Vec<&'static str> {
    match name {
        "retry_backoff" => vec!["retry_initial", "retry_multiplier", "retry_max"],
        "rate_limit" => vec!["rate", "burst"],
        "rate_limit_per_key" => vec!["rate_per_key", "burst_per_key"],
        "circuit_breaker" => vec!["circuit_breaker", "max_probe_interval", "max_open"],
        name => vec![name],
    }
}

/// Converts the JSON parts of the setting `name` to the names and values of their flags.
pub(super) fn parts_as_flags(name: &str, mut parts: Map<String, Value>) -> Map<String, Value> {
    match name {
        "retry_backoff" => {
            return parts.into_iter().map(|(part, value)| (format!("retry_{part}"), value)).collect();
        }
        "rate_limit" | "rate_limit_per_key" => {
            if let (Some(messages), Some(period)) = (parts.remove("messages"), parts.remove("period")) {
                parts.insert("rate".to_owned(), join_rate(messages, &unquoted(&period)).into());
            }
            let suffix = name.trim_start_matches("rate_limit");
            return parts.into_iter().map(|(part, value)| (format!("{part}{suffix}"), value)).collect();
        }
        "circuit_breaker" => {
            let failures = parts.remove("failures");
            parts.extend(failures.map(|failures| (name.to_owned(), failures)));
        }
        _ => {}
    }
    parts
}

/// Splits a setting that has parts into its flags. Other settings pass through unchanged.
pub(super) fn split_into_flags((name, value): (String, Value)) -> Map<String, Value> {
    match value {
        Value::Object(parts) => parts_as_flags(&name, parts),
        value => Map::from_iter([(name, value)]),
    }
}
