//! A queue's settings, as they come and go over the wire. What passes is valid for every layer below.

use bbq_types::{
    DEDUPLICATION_MAX, DESCRIPTION_MAX, DeliveryMode, Durability, Duration, LEASE_MAX, LEASE_MIN, Ordering,
    Overflow, QueueName, QueueSettings, RetryBackoff, SettingsField, each_setting,
};

use super::check::{duration, queue_name};
use super::proto;
use super::retry;
use super::status::Invalid;
use super::time;

/// A setting as a message has it. Unset means the default.
trait OnWire: Sized {
    type Value;

    fn read(field: &'static str, value: &Self::Value, standard: Self) -> Result<Self, Invalid>;
    fn shown(&self) -> Self::Value;
}

macro_rules! settings {
    ($($(#[$about:meta])* $number:literal $name:ident $field:ident: $type:ty = $default:expr $(, $fixed:ident)?;)+) => {
        /// Each setting by itself.
        fn read(wire: &proto::QueueSettings) -> Result<QueueSettings, Invalid> {
            let standard = QueueSettings::default();
            Ok(QueueSettings {
                $($name: OnWire::read(concat!("settings.", stringify!($name)), &wire.$name, standard.$name)?,)+
            })
        }

        /// All settings, with their defaults.
        pub(super) fn shown(settings: &QueueSettings) -> proto::QueueSettings {
            proto::QueueSettings { $($name: settings.$name.shown(),)+ }
        }

        /// The values of these fields, and nothing else.
        pub(super) fn masked(new: &proto::QueueSettings, fields: &[SettingsField]) -> proto::QueueSettings {
            let mut wire = proto::QueueSettings::default();
            for field in fields {
                match field {
                    $(SettingsField::$field => wire.$name.clone_from(&new.$name),)+
                }
            }
            wire
        }
    };
}
each_setting!(settings);

/// The settings of a queue that is to be made. What does not work yet is refused, and so is what does not go together.
pub(super) fn whole(
    name: &QueueName,
    settings: Option<proto::QueueSettings>,
) -> Result<QueueSettings, Invalid> {
    let settings = each(name, &settings.unwrap_or_default())?;
    settings.check().map_err(Invalid::from)?;
    Ok(settings)
}

/// A queue's settings, each within its bounds.
pub(super) fn each(name: &QueueName, wire: &proto::QueueSettings) -> Result<QueueSettings, Invalid> {
    let settings = read(wire)?;
    let QueueSettings {
        lease_duration: lease,
        deduplication_window: window,
        dead_letter_queue,
        description,
        ..
    } = &settings;
    let refuse =
        |field: SettingsField, problem| Err(Invalid::new(format!("settings.{}", field.name()), problem));
    if !(LEASE_MIN..=LEASE_MAX).contains(lease) {
        return refuse(SettingsField::LeaseDuration, format!("a lease of {lease}; it must be 1s to 12h"));
    }
    if *window > DEDUPLICATION_MAX {
        return refuse(SettingsField::DeduplicationWindow, format!("it is {window}; it must be at most 24h"));
    }
    // A message moves between the two queues atomically, so they must share a namespace.
    if let Some(dead) = dead_letter_queue
        && dead.namespace() != name.namespace()
    {
        let problem = format!("{dead} is in another namespace than {name}; name one in the same");
        return refuse(SettingsField::DeadLetterQueue, problem);
    }
    let bytes = description.len();
    if bytes > DESCRIPTION_MAX {
        return refuse(
            SettingsField::Description,
            format!("it is {bytes} bytes, the limit is {DESCRIPTION_MAX}"),
        );
    }
    Ok(settings)
}

macro_rules! choices {
    ($($type:ident as $wire:ident { $($choice:ident)+ })+) => {
        $(impl OnWire for $type {
            type Value = i32;

            fn read(field: &'static str, value: &i32, standard: Self) -> Result<Self, Invalid> {
                match proto::$wire::try_from(*value) {
                    Ok(proto::$wire::Unspecified) => Ok(standard),
                    $(Ok(proto::$wire::$choice) => Ok(Self::$choice),)+
                    Err(unknown) => Err(Invalid::new(field, unknown.to_string())),
                }
            }

            fn shown(&self) -> i32 {
                match self {
                    $(Self::$choice => proto::$wire::$choice.into(),)+
                }
            }
        })+
    };
}
choices! {
    Ordering as Ordering { Unordered Fifo ByKey }
    DeliveryMode as DeliveryMode { AtLeastOnce AtMostOnce }
    Durability as Durability { Synced Buffered }
    Overflow as Overflow { Reject DropOldest }
}

macro_rules! plain {
    ($($type:ty)+) => {
        $(impl OnWire for $type {
            type Value = Self;

            fn read(_: &'static str, value: &Self, _: Self) -> Result<Self, Invalid> {
                Ok(value.clone())
            }

            fn shown(&self) -> Self {
                self.clone()
            }
        })+
    };
}
plain!(u32 u64 bool String);

impl OnWire for Duration {
    type Value = Option<prost_types::Duration>;

    fn read(field: &'static str, value: &Self::Value, standard: Self) -> Result<Self, Invalid> {
        value.map_or(Ok(standard), |value| duration(field, value))
    }

    fn shown(&self) -> Self::Value {
        (*self > Self(0)).then(|| time::duration(*self))
    }
}

impl OnWire for Option<RetryBackoff> {
    type Value = Option<proto::RetryBackoff>;

    fn read(_: &'static str, value: &Self::Value, _: Self) -> Result<Self, Invalid> {
        value.map(retry::backoff).transpose()
    }

    fn shown(&self) -> Self::Value {
        self.map(|backoff| proto::RetryBackoff {
            initial: Some(time::duration(backoff.initial)),
            multiplier: f64::from(backoff.multiplier_thousandths) / 1000.0,
            max: Some(time::duration(backoff.max)),
        })
    }
}

impl OnWire for Option<QueueName> {
    type Value = String;

    fn read(field: &'static str, value: &String, _: Self) -> Result<Self, Invalid> {
        if value.is_empty() { Ok(None) } else { queue_name(field, value).map(Some) }
    }

    fn shown(&self) -> String {
        self.as_ref().map(ToString::to_string).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_are_unknown_or_do_not_go_together_are_refused() {
        let name: QueueName = "q".parse().unwrap();
        let settings = |wire| whole(&name, Some(wire));
        let refused = |wire| settings(wire).unwrap_err().field;
        let ordering = proto::QueueSettings { ordering: 9, ..Default::default() };
        assert_eq!(refused(ordering), "settings.ordering");
        let delivery = proto::QueueSettings { delivery: 9, ..Default::default() };
        assert_eq!(refused(delivery), "settings.delivery");
        let once = proto::QueueSettings { delivery: 2, max_attempts: 3, ..Default::default() };
        assert_eq!(refused(once), "settings.max_attempts");
        let elsewhere = proto::QueueSettings { dead_letter_queue: "n/dead".into(), ..Default::default() };
        assert_eq!(refused(elsewhere), "settings.dead_letter_queue");
        let long = proto::QueueSettings { description: "x".repeat(257), ..Default::default() };
        assert_eq!(refused(long), "settings.description");
        assert_eq!(whole(&name, None), Ok(QueueSettings::default()));
    }
}
