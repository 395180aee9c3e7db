//! Converts queue settings between protobuf and `bbq_types::QueueSettings`, and validates them.
//!
//! The conversions are generated from the `each_setting!` list, so a new setting cannot be left out.

use std::num::NonZeroU32;

use bbq_broker::{CircuitView, ClockView, QueueView};
use bbq_types::{
    CircuitBreaker, DEDUPLICATION_MAX, DELAY_MAX, DESCRIPTION_MAX, DeliveryMode, Durability, LEASE_MAX,
    LEASE_MIN, Millis, OUTCOME_RETENTION_MAX, Ordering, Overflow, QueueName, QueueSettings, RateLimit,
    RetryBackoff, SettingsField, each_setting,
};

use crate::service::status::InvalidField;
use crate::service::validate::{duration, queue_name};
use crate::service::{proto, validate, wire};

/// Converts one setting to and from its protobuf field. An unset field selects the default.
trait ProtoField: Sized {
    type Value;

    fn read(field: &'static str, value: &Self::Value, default: Self) -> Result<Self, InvalidField>;
    fn to_proto(&self) -> Self::Value;
}

macro_rules! settings {
    ($($(#[$doc:meta])* $number:literal $name:ident $field:ident $(since $since:literal)?: $type:ty
        = $default:expr $(, $fixed:ident)?;)+) => {
        /// Converts every field without checking its range.
        fn read(wire: &proto::QueueSettings) -> Result<QueueSettings, InvalidField> {
            let ordering = ProtoField::read("settings.ordering", &wire.ordering, Ordering::default())?;
            let delivery = ProtoField::read("settings.delivery", &wire.delivery, DeliveryMode::default())?;
            let default = QueueSettings::defaults_for(ordering, delivery);
            Ok(QueueSettings {
                $($name:
                    ProtoField::read(concat!("settings.", stringify!($name)), &wire.$name, default.$name)?,)+
            })
        }

        /// Converts all settings, with defaults filled in.
        pub(super) fn to_proto(settings: &QueueSettings) -> proto::QueueSettings {
            proto::QueueSettings { $($name: settings.$name.to_proto(),)+ }
        }

        /// Copies only `fields`, and leaves the others unset.
        pub(super) fn copy_masked_fields(
            from: &proto::QueueSettings,
            fields: &[SettingsField],
        ) -> proto::QueueSettings {
            let mut wire = proto::QueueSettings::default();
            for field in fields {
                match field {
                    $(SettingsField::$field => wire.$name.clone_from(&from.$name),)+
                }
            }
            wire
        }
    };
}
each_setting!(settings);

/// Validates the settings of a new queue: each field, and their combination.
pub(super) fn parse_new(
    name: &QueueName,
    settings: Option<proto::QueueSettings>,
) -> Result<QueueSettings, InvalidField> {
    let settings = parse_fields(name, &settings.unwrap_or_default())?;
    settings.check().map_err(InvalidField::from)?;
    Ok(settings)
}

/// Validates each field separately. For an update, the broker checks the combination after merging.
pub(super) fn parse_fields(
    name: &QueueName,
    wire: &proto::QueueSettings,
) -> Result<QueueSettings, InvalidField> {
    let settings = read(wire)?;
    let QueueSettings {
        lease_duration: lease,
        deduplication_window: window,
        outcome_retention: retention,
        dead_letter_queue,
        description,
        processing_timeout: timeout,
        delay,
        ..
    } = &settings;
    let reject =
        |field: SettingsField, problem| Err(InvalidField::new(format!("settings.{}", field.name()), problem));
    if let Some(lease) = lease
        && !(LEASE_MIN..=LEASE_MAX).contains(lease)
    {
        return reject(SettingsField::LeaseDuration, format!("must be 1s to 12h, got {lease}"));
    }
    if !(Millis::seconds(1)..=OUTCOME_RETENTION_MAX).contains(retention) {
        return reject(SettingsField::OutcomeRetention, format!("must be 1s to 365days, got {retention}"));
    }
    if *window > DEDUPLICATION_MAX {
        return reject(SettingsField::DeduplicationWindow, format!("must be at most 24h, got {window}"));
    }
    if *timeout > Millis(0) && !(LEASE_MIN..=DELAY_MAX).contains(timeout) {
        let problem = format!("must be 1s to 30days, or unset for no limit, got {timeout}");
        return reject(SettingsField::ProcessingTimeout, problem);
    }
    if *delay > DELAY_MAX {
        return reject(SettingsField::Delay, format!("must be at most 30days, got {delay}"));
    }
    // A message moves between the two queues atomically, so they must share a namespace.
    if let Some(dead_letter_queue) = dead_letter_queue
        && dead_letter_queue.namespace() != name.namespace()
    {
        let problem = format!("{dead_letter_queue} must be in the same namespace as {name}");
        return reject(SettingsField::DeadLetterQueue, problem);
    }
    validate::max_len("settings.description", description, DESCRIPTION_MAX)?;
    Ok(settings)
}

macro_rules! enum_fields {
    ($($type:ident as $wire:ident { $($choice:ident)+ })+) => {
        $(impl ProtoField for $type {
            type Value = i32;

            fn read(field: &'static str, value: &i32, default: Self) -> Result<Self, InvalidField> {
                match proto::$wire::try_from(*value) {
                    Ok(proto::$wire::Unspecified) => Ok(default),
                    $(Ok(proto::$wire::$choice) => Ok(Self::$choice),)+
                    Err(unknown) => Err(InvalidField::new(field, unknown.to_string())),
                }
            }

            fn to_proto(&self) -> i32 {
                match self {
                    $(Self::$choice => proto::$wire::$choice.into(),)+
                }
            }
        })+
    };
}
enum_fields! {
    Ordering as Ordering { Unordered Fifo ByKey }
    DeliveryMode as DeliveryMode { AtLeastOnce AtMostOnce }
    Durability as Durability { Synced Buffered }
    Overflow as Overflow { Reject DropOldest }
}

macro_rules! passthrough_fields {
    ($($type:ty)+) => {
        $(impl ProtoField for $type {
            type Value = Self;

            fn read(_: &'static str, value: &Self, _: Self) -> Result<Self, InvalidField> {
                Ok(value.clone())
            }

            fn to_proto(&self) -> Self {
                self.clone()
            }
        })+
    };
}
passthrough_fields!(u64 bool String);

impl ProtoField for u32 {
    type Value = Option<Self>;

    fn read(_: &'static str, value: &Self::Value, default: Self) -> Result<Self, InvalidField> {
        Ok(value.unwrap_or(default))
    }

    fn to_proto(&self) -> Self::Value {
        Some(*self)
    }
}

impl ProtoField for Millis {
    type Value = Option<prost_types::Duration>;

    fn read(field: &'static str, value: &Self::Value, default: Self) -> Result<Self, InvalidField> {
        value.map_or(Ok(default), |value| duration(field, value))
    }

    fn to_proto(&self) -> Self::Value {
        (*self > Self(0)).then(|| wire::duration(*self))
    }
}

impl ProtoField for Option<Millis> {
    type Value = Option<prost_types::Duration>;

    fn read(field: &'static str, value: &Self::Value, _: Self) -> Result<Self, InvalidField> {
        value.map(|value| duration(field, value)).transpose()
    }

    fn to_proto(&self) -> Self::Value {
        self.map(wire::duration)
    }
}

impl ProtoField for Option<RetryBackoff> {
    type Value = Option<proto::RetryBackoff>;

    fn read(_: &'static str, value: &Self::Value, default: Self) -> Result<Self, InvalidField> {
        value.map_or(Ok(default), parse_backoff)
    }

    fn to_proto(&self) -> Self::Value {
        let none = proto::RetryBackoff { initial: Some(wire::duration(Millis(0))), ..Default::default() };
        Some(self.map_or(none, |backoff| proto::RetryBackoff {
            initial: Some(wire::duration(backoff.initial)),
            multiplier: f64::from(backoff.multiplier_thousandths) / 1000.0,
            max: Some(wire::duration(backoff.max)),
        }))
    }
}

impl ProtoField for Option<QueueName> {
    type Value = String;

    fn read(field: &'static str, value: &String, _: Self) -> Result<Self, InvalidField> {
        if value.is_empty() { Ok(None) } else { queue_name(field, value).map(Some) }
    }

    fn to_proto(&self) -> String {
        self.as_ref().map_or_default(ToString::to_string)
    }
}

impl ProtoField for Option<NonZeroU32> {
    type Value = u32;

    fn read(_: &'static str, value: &u32, _: Self) -> Result<Self, InvalidField> {
        Ok(NonZeroU32::new(*value))
    }

    fn to_proto(&self) -> u32 {
        self.map_or(0, NonZeroU32::get)
    }
}

impl ProtoField for Option<RateLimit> {
    type Value = Option<proto::RateLimit>;

    fn read(field: &'static str, value: &Self::Value, _: Self) -> Result<Self, InvalidField> {
        value.map(|value| parse_rate_limit(field, value)).transpose()
    }

    fn to_proto(&self) -> Self::Value {
        self.map(rate_limit_to_proto)
    }
}

pub(super) fn parse_rate_limit(field: &str, wire: proto::RateLimit) -> Result<RateLimit, InvalidField> {
    let proto::RateLimit { messages, period, burst } = wire;
    let max = RateLimit::MESSAGES_MAX;
    if !(1..=max).contains(&messages) {
        let problem = format!(
            "must be 1 to {max}, got {messages}; to deliver nothing, pause, and for no limit, leave {field} unset"
        );
        return Err(InvalidField::new(format!("{field}.messages"), problem));
    }
    let second = Millis::seconds(1);
    let period = validate::duration_in(&format!("{field}.period"), period, second, second..=DELAY_MAX)?;
    let limit =
        RateLimit { messages, period, burst: validate::bounded(&format!("{field}.burst"), burst, 1, max)? };
    if limit.refill_time() > RateLimit::REFILL_MAX {
        let problem = format!("at {limit}, a burst of {burst} takes more than a year to earn; lower it");
        return Err(InvalidField::new(format!("{field}.burst"), problem));
    }
    Ok(limit)
}

pub(super) fn rate_limit_to_proto(RateLimit { messages, period, burst }: RateLimit) -> proto::RateLimit {
    proto::RateLimit { messages, period: Some(wire::duration(period)), burst }
}

impl ProtoField for Option<CircuitBreaker> {
    type Value = Option<proto::CircuitBreaker>;

    fn read(field: &'static str, value: &Self::Value, _: Self) -> Result<Self, InvalidField> {
        let Some(proto::CircuitBreaker { failures, max_probe_interval, max_open }) = *value else {
            return Ok(None);
        };
        let max = CircuitBreaker::FAILURES_MAX;
        let default = CircuitBreaker::new(failures);
        if !(1..=max).contains(&failures) {
            let problem =
                format!("must be 1 to {max}, got {failures}; for no breaker, leave circuit_breaker unset");
            return Err(InvalidField::new(format!("{field}.failures"), problem));
        }
        let time = |name: &str, wire, default, range| {
            validate::duration_in(&format!("{field}.{name}"), wire, default, range)
        };
        Ok(Some(CircuitBreaker {
            failures,
            max_probe_interval: time(
                "max_probe_interval",
                max_probe_interval,
                default.max_probe_interval,
                Millis(1)..=Millis::seconds(60 * 60),
            )?,
            max_open: time("max_open", max_open, default.max_open, Millis::seconds(1)..=DELAY_MAX)?,
        }))
    }

    fn to_proto(&self) -> Self::Value {
        self.map(|breaker| proto::CircuitBreaker {
            failures: breaker.failures,
            max_probe_interval: Some(wire::duration(breaker.max_probe_interval)),
            max_open: Some(wire::duration(breaker.max_open)),
        })
    }
}

/// Returns `None` for an `initial` of zero, which asks for no backoff.
fn parse_backoff(wire: proto::RetryBackoff) -> Result<Option<RetryBackoff>, InvalidField> {
    let field = |name: &str| format!("settings.retry_backoff.{name}");
    let default = RetryBackoff::DEFAULT;
    let initial = wire.initial.map(|initial| validate::retry_delay(&field("initial"), initial, Millis(0)));
    let initial = initial.transpose()?;
    if initial == Some(Millis(0)) {
        return Ok(None);
    }
    let max = wire.max.map(|max| validate::retry_delay(&field("max"), max, initial.unwrap_or(Millis(1))));
    let max = max.transpose()?.unwrap_or(default.max.max(initial.unwrap_or_default()));
    let initial = initial.unwrap_or(default.initial.min(max));
    let default_multiplier = f64::from(default.multiplier_thousandths) / 1000.0;
    let multiplier = if wire.multiplier == 0.0 { default_multiplier } else { wire.multiplier };
    let multiplier_max = f64::from(RetryBackoff::MULTIPLIER_MAX) / 1000.0;
    if !(1.0..=multiplier_max).contains(&multiplier) {
        let problem = format!("must be 1 to {multiplier_max}, got {multiplier}");
        return Err(InvalidField::new(field("multiplier"), problem));
    }
    // Round to an integer via a string, to avoid a lossy `as` cast.
    let thousandths = format!("{:.0}", multiplier * 1000.0).parse().unwrap_or(1000);
    Ok(Some(RetryBackoff { initial, multiplier_thousandths: thousandths, max }))
}

pub(super) fn queue_to_proto(view: &QueueView, clock: &ClockView) -> proto::Queue {
    let QueueView { record, depth, consumers, .. } = view;
    proto::Queue {
        name: record.name.to_string(),
        settings: Some(to_proto(&record.settings)),
        created_at: Some(wire::timestamp(clock.wall(record.created_at))),
        labels: record.labels.iter().map(|(key, value)| (key.clone(), value.clone())).collect(),
        is_dead_letter_queue: view.is_dead_letter_queue,
        stats: Some(wire::queue_stats(
            *depth,
            *consumers,
            CircuitView::of(record),
            view.waiting_keys,
            view.holds,
            clock,
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_or_conflicting_settings_are_rejected() {
        let name: QueueName = "q".parse().unwrap();
        let settings = |wire| parse_new(&name, Some(wire));
        let rejected_field = |wire| settings(wire).unwrap_err().field;
        let ordering = proto::QueueSettings { ordering: 9, ..Default::default() };
        assert_eq!(rejected_field(ordering), "settings.ordering");
        let delivery = proto::QueueSettings { delivery: 9, ..Default::default() };
        assert_eq!(rejected_field(delivery), "settings.delivery");
        let at_most_once = proto::QueueSettings { delivery: 2, max_attempts: Some(3), ..Default::default() };
        assert_eq!(rejected_field(at_most_once), "settings.max_attempts");
        let other_namespace =
            proto::QueueSettings { dead_letter_queue: "n/dead".into(), ..Default::default() };
        assert_eq!(rejected_field(other_namespace), "settings.dead_letter_queue");
        let long_description = proto::QueueSettings { description: "x".repeat(257), ..Default::default() };
        assert_eq!(rejected_field(long_description), "settings.description");
        assert_eq!(parse_new(&name, None), Ok(QueueSettings::default()));
    }

    fn wire(initial: i64, multiplier: f64, max: Option<i64>) -> proto::RetryBackoff {
        let seconds = |seconds| prost_types::Duration { seconds, nanos: 0 };
        proto::RetryBackoff { initial: Some(seconds(initial)), multiplier, max: max.map(seconds) }
    }

    #[test]
    fn the_multiplier_is_stored_in_thousandths() {
        let expected =
            RetryBackoff { initial: Millis(2000), multiplier_thousandths: 1500, max: Millis(60_000) };
        assert_eq!(parse_backoff(wire(2, 1.5, Some(60))), Ok(Some(expected)));
    }

    #[test]
    fn unset_parts_of_a_backoff_take_their_defaults_and_zero_means_none() {
        assert_eq!(parse_backoff(proto::RetryBackoff::default()), Ok(Some(RetryBackoff::DEFAULT)));
        let day = Millis::seconds(86_400);
        let daily = RetryBackoff { initial: day, max: day, ..RetryBackoff::DEFAULT };
        assert_eq!(parse_backoff(wire(86_400, 0.0, None)), Ok(Some(daily)));
        assert_eq!(parse_backoff(wire(0, 0.0, None)), Ok(None));
    }

    #[test]
    fn each_kind_of_queue_has_its_own_defaults_and_they_round_trip() {
        let name: QueueName = "q".parse().unwrap();
        for (ordering, delivery, max_attempts) in [(0, 0, 25), (2, 0, 0), (3, 0, 0), (0, 2, 0)] {
            let wire = proto::QueueSettings { ordering, delivery, ..Default::default() };
            let settings = parse_new(&name, Some(wire)).unwrap();
            assert_eq!(
                (settings.max_attempts, settings.retry_backoff.is_some()),
                (max_attempts, delivery == 0)
            );
            assert_eq!(parse_new(&name, Some(to_proto(&settings))), Ok(settings));
        }
    }

    #[test]
    fn an_invalid_backoff_is_reported_with_its_field() {
        for (bad, field) in [
            (wire(-1, 1.0, None), "initial"),
            (wire(2_592_001, 1.0, None), "initial"),
            (wire(1, 0.5, None), "multiplier"),
            (wire(1, -1.0, None), "multiplier"),
            (wire(1, f64::NAN, None), "multiplier"),
            (wire(1, 1001.0, None), "multiplier"),
            (wire(2, 1.0, Some(1)), "max"),
            (wire(2, 1.0, Some(2_592_001)), "max"),
        ] {
            assert_eq!(parse_backoff(bad).unwrap_err().field, format!("settings.retry_backoff.{field}"));
        }
    }
}
