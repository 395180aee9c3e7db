//! A queue's settings as bytes, in entries and in rows of `queues`.
//!
//! | length: varint | fields |
//!
//! A field is its number in `bbq.v1.QueueSettings`, one byte, and its value: a varint, or as the table says. One that has its
//! default is left out. They ascend by number; one that is unknown is refused, as it would be a promise that is not kept.
//!
//! | field | value |
//! |---|---|
//! | 1 ordering | 1 FIFO, 2 BY_KEY |
//! | 2 delivery | 1 at most once |
//! | 3 durability | 1 buffered |
//! | 4 lease_duration, 5 max_attempts, 8 time_to_live, 9 max_messages, 10 max_bytes, 12 deduplication_window | a number; times in milliseconds |
//! | 6 retry_backoff | three numbers: initial, multiplier in thousandths, max |
//! | 7 dead_letter_queue | a text with its length before it |
//! | 11 overflow | 1 drop oldest |
//! | 13 single_active_consumer, 14 paused | 1 |
//! | 15 description | a text with its length before it |

use bbq_types::{
    DeliveryMode, Durability, Duration, Ordering, Overflow, QueueName, QueueSettings, RetryBackoff,
    each_setting,
};

use super::codec::{Input, Malformed, put_bytes, put_varint};
use super::fields;

/// The value of a setting that is not its default.
trait Value: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn take(input: &mut Input<'_>) -> Result<Self, Malformed>;
}

macro_rules! settings {
    ($($(#[$about:meta])* $number:literal $name:ident $field:ident: $type:ty = $default:expr $(, $fixed:ident)?;)+) => {
        pub(super) fn put_settings(out: &mut Vec<u8>, settings: &QueueSettings) {
            let standard = QueueSettings::default();
            let mut fields = Vec::new();
            $(if settings.$name != standard.$name {
                fields.push($number);
                settings.$name.put(&mut fields);
            })+
            put_bytes(out, &fields);
        }

        fn read(field: u8, input: &mut Input<'_>, settings: &mut QueueSettings) -> Result<(), Malformed> {
            let standard = QueueSettings::default();
            let is_standard = match field {
                $($number => {
                    settings.$name = Value::take(input)?;
                    settings.$name == standard.$name
                })+
                _ => return Err(Malformed("a queue has a setting that this program does not know")),
            };
            if is_standard { Err(Malformed("a setting has its default, which is left out")) } else { Ok(()) }
        }
    };
}
each_setting!(settings);

pub(super) fn settings(input: &mut Input<'_>) -> Result<QueueSettings, Malformed> {
    let mut fields = input.part()?;
    let mut settings = QueueSettings::default();
    let mut last = 0;
    while !fields.is_empty() {
        let field = fields.u8()?;
        if field <= last {
            return Err(Malformed("settings are not in their order"));
        }
        last = field;
        read(field, &mut fields, &mut settings)?;
    }
    Ok(settings)
}

/// Choices are the numbers of what is not their default.
macro_rules! choices {
    ($($type:ident { $($number:literal $choice:ident)+ })+) => {
        $(impl Value for $type {
            fn put(&self, out: &mut Vec<u8>) {
                put_varint(out, match self {
                    $(Self::$choice => $number,)+
                });
            }

            fn take(input: &mut Input<'_>) -> Result<Self, Malformed> {
                match input.varint()? {
                    $($number => Ok(Self::$choice),)+
                    _ => Err(Malformed("a setting has a value that this program does not know")),
                }
            }
        })+
    };
}
choices! {
    Ordering { 0 Unordered 1 Fifo 2 ByKey }
    DeliveryMode { 0 AtLeastOnce 1 AtMostOnce }
    Durability { 0 Synced 1 Buffered }
    Overflow { 0 Reject 1 DropOldest }
}

/// Numbers are as they are.
macro_rules! numbers {
    ($($type:ty: $put:expr, $take:expr;)+) => {
        $(impl Value for $type {
            fn put(&self, out: &mut Vec<u8>) {
                put_varint(out, $put(self));
            }

            fn take(input: &mut Input<'_>) -> Result<Self, Malformed> {
                $take(input)
            }
        })+
    };
}
numbers! {
    u32: |&number| u64::from(number), Input::varint_u32;
    u64: |&number| number, Input::varint;
    Duration: |time: &Duration| time.0, |input: &mut Input<'_>| input.varint().map(Duration);
    bool: |&set| u64::from(set), fields::flag;
}

impl Value for Option<RetryBackoff> {
    fn put(&self, out: &mut Vec<u8>) {
        if let Some(RetryBackoff { initial, multiplier_thousandths, max }) = self {
            for number in [initial.0, u64::from(*multiplier_thousandths), max.0] {
                put_varint(out, number);
            }
        }
    }

    fn take(input: &mut Input<'_>) -> Result<Self, Malformed> {
        let (initial, multiplier_thousandths) = (Duration(input.varint()?), input.varint_u32()?);
        Ok(Some(RetryBackoff { initial, multiplier_thousandths, max: Duration(input.varint()?) }))
    }
}

impl Value for Option<QueueName> {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.as_ref().map_or("", QueueName::as_str).as_bytes());
    }

    fn take(input: &mut Input<'_>) -> Result<Self, Malformed> {
        fields::name(input).map(Some)
    }
}

impl Value for String {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.as_bytes());
    }

    fn take(input: &mut Input<'_>) -> Result<Self, Malformed> {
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
    fn settings_have_known_bytes_and_read_back() {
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
        };
        let golden: [&[u8]; 13] = [
            &[43, 1, 1, 2, 1, 3, 1],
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
        ];
        let bytes = encoded(&all);
        assert_eq!(bytes, golden.concat());
        assert_eq!(settings(&mut Input::new(&bytes)), Ok(all));
        assert_eq!(encoded(&QueueSettings::default()), [0]);
        assert_eq!(settings(&mut Input::new(&[0])), Ok(QueueSettings::default()));
    }

    #[test]
    fn a_setting_that_is_unknown_or_out_of_order_is_refused() {
        for bad in [&[2, 99, 1][..], &[2, 1, 3], &[4, 14, 1, 13, 1], &[4, 1, 1, 1, 1], &[3, 1, 1]] {
            assert!(settings(&mut Input::new(bad)).is_err(), "{bad:?}");
        }
    }
}
