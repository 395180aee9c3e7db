//! The encoding of queue settings, in journal entries and in rows of `queues`.
//!
//! The encoding starts with a varint length. Each setting that differs from its default follows, as its field
//! number in `bbq.v1.QueueSettings` (u8) and its value. Field numbers ascend. An unknown field is an error,
//! because ignoring it would silently break a guarantee that the user configured.
//!
//! Numbers, durations (in milliseconds), flags and enums are varints, and names are strings. `retry_backoff`
//! is three varints (initial delay, multiplier in thousandths, maximum delay), or a single 0 for none.
//! `rate_limit` (messages, period, burst) and `circuit_breaker` (failures, longest probe interval, longest
//! time open) are three varints too.
//!
//! Changing a default changes the meaning of stored settings, so it needs a new [`crate::FORMAT`].

use std::num::NonZeroU32;

use bbq_types::{
    CircuitBreaker, DeliveryMode, Durability, Duration, Ordering, Overflow, QueueName, QueueSettings,
    RateLimit, RetryBackoff, each_setting,
};

use super::{Input, Malformed, put_bytes, put_varint};
use crate::encoding;

/// The encoding of one setting's value.
trait SettingValue: Sized {
    fn encode(&self, out: &mut Vec<u8>);
    fn decode(input: &mut Input<'_>) -> Result<Self, Malformed>;
}

macro_rules! settings {
    ($(
        $(#[$about:meta])*
        $number:literal $name:ident $field:ident: $type:ty = $default:expr $(, $fixed:ident)?;
    )+) => {
        pub(crate) fn put_settings(out: &mut Vec<u8>, settings: &QueueSettings) {
            let defaults = QueueSettings::default();
            let mut fields = Vec::new();
            $(if settings.$name != defaults.$name {
                fields.push($number);
                settings.$name.encode(&mut fields);
            })+
            put_bytes(out, &fields);
        }

        fn read_field(
            field: u8,
            input: &mut Input<'_>,
            settings: &mut QueueSettings,
        ) -> Result<(), Malformed> {
            let defaults = QueueSettings::default();
            let is_default = match field {
                $($number => {
                    settings.$name = SettingValue::decode(input)?;
                    settings.$name == defaults.$name
                })+
                _ => return Err(Malformed("unknown queue setting")),
            };
            if is_default { Err(Malformed("a default setting must be omitted")) } else { Ok(()) }
        }
    };
}
each_setting!(settings);

pub(crate) fn read_settings(input: &mut Input<'_>) -> Result<QueueSettings, Malformed> {
    let mut fields = input.nested()?;
    let mut settings = QueueSettings::default();
    let mut previous_field = 0;
    while !fields.is_empty() {
        let field = fields.u8()?;
        if field <= previous_field {
            return Err(Malformed("the settings are out of order"));
        }
        previous_field = field;
        read_field(field, &mut fields, &mut settings)?;
    }
    Ok(settings)
}

/// Implements `SettingValue` for enums, with the given number for each variant.
macro_rules! impl_for_enums {
    ($($type:ident { $($number:literal $variant:ident)+ })+) => {
        $(impl SettingValue for $type {
            fn encode(&self, out: &mut Vec<u8>) {
                put_varint(out, match self {
                    $(Self::$variant => $number,)+
                });
            }

            fn decode(input: &mut Input<'_>) -> Result<Self, Malformed> {
                match input.varint()? {
                    $($number => Ok(Self::$variant),)+
                    _ => Err(Malformed("unknown value of a queue setting")),
                }
            }
        })+
    };
}
impl_for_enums! {
    Ordering { 0 Unordered 1 Fifo 2 ByKey }
    DeliveryMode { 0 AtLeastOnce 1 AtMostOnce }
    Durability { 0 Synced 1 Buffered }
    Overflow { 0 Reject 1 DropOldest }
}

/// Implements `SettingValue` for types that convert to a varint.
macro_rules! impl_for_numbers {
    ($($type:ty: $encode:expr, $decode:expr;)+) => {
        $(impl SettingValue for $type {
            fn encode(&self, out: &mut Vec<u8>) {
                put_varint(out, $encode(self));
            }

            fn decode(input: &mut Input<'_>) -> Result<Self, Malformed> {
                $decode(input)
            }
        })+
    };
}
impl_for_numbers! {
    u32: |&number| u64::from(number), Input::varint_u32;
    u64: |&number| number, Input::varint;
    Duration: |time: &Duration| time.0, |input: &mut Input<'_>| input.varint().map(Duration);
    bool: |&is_set| u64::from(is_set), encoding::read_flag;
    Option<NonZeroU32>: |limit: &Option<NonZeroU32>| limit.map_or(0, |limit| limit.get().into()),
        |input: &mut Input<'_>| input.varint_u32().map(NonZeroU32::new);
}

impl SettingValue for Option<RateLimit> {
    fn encode(&self, out: &mut Vec<u8>) {
        let numbers =
            self.iter().flat_map(|limit| [limit.messages.into(), limit.period.0, limit.burst.into()]);
        numbers.for_each(|number| put_varint(out, number));
    }

    fn decode(input: &mut Input<'_>) -> Result<Self, Malformed> {
        let (messages, period) = (input.varint_u32()?, Duration(input.varint()?));
        Ok(Some(RateLimit { messages, period, burst: input.varint_u32()? }))
    }
}

impl SettingValue for Option<CircuitBreaker> {
    fn encode(&self, out: &mut Vec<u8>) {
        let numbers = self.iter().flat_map(|it| [it.failures.into(), it.max_probe_interval.0, it.max_open.0]);
        numbers.for_each(|number| put_varint(out, number));
    }

    fn decode(input: &mut Input<'_>) -> Result<Self, Malformed> {
        let (failures, max_probe_interval) = (input.varint_u32()?, Duration(input.varint()?));
        Ok(Some(CircuitBreaker { failures, max_probe_interval, max_open: Duration(input.varint()?) }))
    }
}

impl SettingValue for Option<RetryBackoff> {
    fn encode(&self, out: &mut Vec<u8>) {
        let Some(RetryBackoff { initial, multiplier_thousandths, max }) = self else { return out.push(0) };
        for number in [initial.0, u64::from(*multiplier_thousandths), max.0] {
            put_varint(out, number);
        }
    }

    fn decode(input: &mut Input<'_>) -> Result<Self, Malformed> {
        let initial = Duration(input.varint()?);
        if initial == Duration(0) {
            return Ok(None);
        }
        let multiplier_thousandths = input.varint_u32()?;
        Ok(Some(RetryBackoff { initial, multiplier_thousandths, max: Duration(input.varint()?) }))
    }
}

impl SettingValue for Option<QueueName> {
    fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.as_ref().map_or("", QueueName::as_str).as_bytes());
    }

    fn decode(input: &mut Input<'_>) -> Result<Self, Malformed> {
        encoding::read_queue_name(input).map(Some)
    }
}

impl SettingValue for String {
    fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.as_bytes());
    }

    fn decode(input: &mut Input<'_>) -> Result<Self, Malformed> {
        input.text().map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(settings: &QueueSettings) -> Vec<u8> {
        let mut out = Vec::new();
        put_settings(&mut out, settings);
        out
    }

    #[test]
    fn settings_match_golden_bytes_and_round_trip() {
        let backoff = RetryBackoff { initial: Duration(300), multiplier_thousandths: 2000, max: Duration(1) };
        let all = QueueSettings {
            ordering: Ordering::Fifo,
            delivery: DeliveryMode::AtMostOnce,
            durability: Durability::Buffered,
            lease_duration: Duration(301),
            max_attempts: 5,
            retry_backoff: Some(backoff),
            dead_letter_queue: Some("a/b".parse().unwrap()),
            time_to_live: Duration(302),
            max_messages: 300,
            max_bytes: 2,
            overflow: Overflow::DropOldest,
            deduplication_window: Duration(301),
            single_active_consumer: true,
            paused: true,
            description: "hi".into(),
            processing_timeout: Duration(3),
            delay: Duration(4),
            discard_dead_letters: true,
            dead_letter_expired: true,
            circuit_breaker: None,
            max_in_flight_per_key: None,
            rate_limit: None,
        };
        let golden: [&[u8]; 14] = [
            &[51, 1, 1, 2, 1, 3, 1],
            &[4, 0xad, 2],
            &[5, 5],
            &[6, 0xac, 2, 0xd0, 0x0f, 1],
            &[7, 3, b'a', b'/', b'b'],
            &[8, 0xae, 2],
            &[9, 0xac, 2],
            &[10, 2],
            &[11, 1],
            &[12, 0xad, 2],
            &[13, 1],
            &[14, 1],
            &[15, 2, b'h', b'i'],
            &[16, 3, 17, 4, 18, 1, 19, 1],
        ];
        let bytes = encoded(&all);
        assert_eq!(bytes, golden.concat());
        assert_eq!(read_settings(&mut Input::new(&bytes)), Ok(all));
        let no_retry_policy =
            QueueSettings { max_attempts: 0, retry_backoff: None, ..QueueSettings::default() };
        assert_eq!(encoded(&no_retry_policy), [4, 5, 0, 6, 0]);
        assert_eq!(read_settings(&mut Input::new(&[4, 5, 0, 6, 0])), Ok(no_retry_policy));
        assert_eq!(encoded(&QueueSettings::default()), [0]);
        assert_eq!(read_settings(&mut Input::new(&[0])), Ok(QueueSettings::default()));
    }

    #[test]
    fn unknown_or_out_of_order_setting_is_rejected() {
        for bad in [&[2, 99, 1][..], &[2, 1, 3], &[4, 14, 1, 13, 1], &[4, 1, 1, 1, 1], &[3, 1, 1]] {
            assert!(read_settings(&mut Input::new(bad)).is_err(), "{bad:?}");
        }
    }
}
