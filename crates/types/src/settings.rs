//! Queue settings, including size limits and retry policy.
//!
//! [`each_setting`] is the single table of settings. Macros derive [`QueueSettings`], the store's encoding
//! and the protobuf conversion from it. A new setting needs a row there, a field in `queue.proto` and a
//! command-line flag.

use std::fmt;

use super::{Duration, QueueName, Timestamp};

/// The delivery order that a queue promises.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Ordering {
    /// No guarantee, though usually close to publish order.
    #[default]
    Unordered,
    /// Publish order. A message is delivered only when the previous one is settled or dead-lettered, or to
    /// the consumer that holds the previous one.
    Fifo,
    /// Like `Fifo`, but separately for each ordering key. Messages without a key are unordered.
    ByKey,
}

/// How often a message may be delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum DeliveryMode {
    /// Redelivered until it is acked.
    #[default]
    AtLeastOnce,
    /// Removed when it is delivered.
    AtMostOnce,
}

/// The failures that a confirmed publish survives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Durability {
    /// Confirmed after fsync: survives a power cut.
    #[default]
    Synced,
    /// Confirmed after write(2): survives a kill of the server, not a power cut.
    Buffered,
}

/// The shortest lease.
pub const LEASE_MIN: Duration = Duration::seconds(1);
/// The longest lease.
pub const LEASE_MAX: Duration = Duration::seconds(12 * 60 * 60);
/// The longest deduplication window.
pub const DEDUPLICATION_MAX: Duration = Duration::seconds(24 * 60 * 60);
/// The longest description, in bytes.
pub const DESCRIPTION_MAX: usize = 256;

/// Invokes the macro `$callback` with the table of settings. Each row has this form:
///
/// `<protobuf field number> <field name> <SettingsField variant>: <type> = <default> [, fixed];`
///
/// The number and name are those in `bbq.v1.QueueSettings`. `fixed` marks a setting that can change only
/// while the queue is empty.
#[macro_export]
macro_rules! each_setting {
    ($callback:ident) => {
        $callback! {
            /// The delivery order that the queue promises.
            1 ordering Ordering: Ordering = Ordering::Unordered, fixed;
            /// How often a message may be delivered.
            2 delivery Delivery: DeliveryMode = DeliveryMode::AtLeastOnce, fixed;
            /// The failures that a confirmed publish survives.
            3 durability Durability: Durability = Durability::Synced;
            /// The default lease duration: `LEASE_MIN` to `LEASE_MAX`.
            4 lease_duration LeaseDuration: Duration = Duration::seconds(30);
            /// Counted attempts after which a message is dead-lettered or dropped. Zero means no limit.
            5 max_attempts MaxAttempts: u32 = 0;
            /// The delay before a retry. `None` retries immediately.
            6 retry_backoff RetryBackoff: Option<RetryBackoff> = None;
            /// Receives failed and expired messages. It must be in the same namespace, but need not exist.
            7 dead_letter_queue DeadLetterQueue: Option<QueueName> = None;
            /// How long after its publish a message expires. Zero means never.
            8 time_to_live TimeToLive: Duration = Duration(0);
            /// The maximum number of messages in any state. Zero means no limit.
            9 max_messages MaxMessages: u64 = 0;
            /// The maximum total size of the messages. Zero means no limit.
            10 max_bytes MaxBytes: u64 = 0;
            /// The policy for a publish that would exceed `max_messages` or `max_bytes`.
            11 overflow Overflow: Overflow = Overflow::Reject;
            /// How long deduplication ids are kept, up to `DEDUPLICATION_MAX`. Zero disables deduplication.
            12 deduplication_window DeduplicationWindow: Duration = Duration(0);
            /// Delivers to only one consumer at a time.
            13 single_active_consumer SingleActiveConsumer: bool = false;
            /// Stops delivery. Publishes are still accepted.
            14 paused Paused: bool = false;
            /// Free text, up to `DESCRIPTION_MAX` bytes.
            15 description Description: String = String::new();
        }
    };
}

macro_rules! settings {
    ($($(#[$doc:meta])* $number:literal $name:ident $field:ident: $type:ty = $default:expr $(, $fixed:ident)?;)+) => {
        /// The settings of a queue.
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        pub struct QueueSettings {
            $($(#[$doc])* pub $name: $type,)+
        }

        impl Default for QueueSettings {
            fn default() -> Self {
                Self { $($name: $default,)+ }
            }
        }

        /// One of a queue's settings.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum SettingsField {
            $($(#[$doc])* $field,)+
        }

        impl SettingsField {
            /// Every setting, in table order.
            pub const ALL: &[Self] = &[$(Self::$field,)+];

            /// The protobuf field name.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$field => stringify!($name),)+
                }
            }

            /// Whether the setting can change only while the queue is empty.
            #[must_use]
            pub fn requires_empty_queue(self) -> bool {
                // The array has a second element only if the setting's row is marked `fixed`.
                match self {
                    $(Self::$field => [$(stringify!($fixed),)? ""].len() > 1,)+
                }
            }
        }

        impl QueueSettings {
            /// Copies the listed `fields` from `new`.
            #[must_use]
            pub fn with(mut self, new: &Self, fields: &[SettingsField]) -> Self {
                for field in fields {
                    match field {
                        $(SettingsField::$field => self.$name.clone_from(&new.$name),)+
                    }
                }
                self
            }
        }
    };
}
each_setting!(settings);

/// An invalid combination of settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// A retry setting is set on an at-most-once queue.
    #[error("an AT_MOST_ONCE queue never retries a message; leave {} unset", .0.name())]
    AtMostOnce(SettingsField),
    /// `overflow` is set, but no limit is.
    #[error("DROP_OLDEST needs a limit: set max_messages or max_bytes, or leave overflow unset")]
    NoLimit,
}

impl QueueSettings {
    #[must_use]
    pub fn limits(&self) -> Limits {
        Limits { messages: self.max_messages, bytes: self.max_bytes, overflow: self.overflow }
    }

    /// When a message expires: after the shorter of the queue's time to live and its own `message_ttl`.
    /// `None` if neither is set.
    #[must_use]
    pub fn expires_at(&self, published_at: Timestamp, message_ttl: Option<Duration>) -> Option<Timestamp> {
        let queue_ttl = Some(self.time_to_live).filter(|&time| time > Duration::default());
        let shortest = message_ttl.into_iter().chain(queue_ttl).min();
        shortest.map(|time| published_at.after(time))
    }

    /// The first setting that differs in `new` and can change only while the queue is empty.
    #[must_use]
    pub fn change_requiring_empty(&self, new: &Self) -> Option<SettingsField> {
        let differs = |&field: &SettingsField| {
            field.requires_empty_queue() && self.clone().with(new, &[field]) != *self
        };
        SettingsField::ALL.iter().copied().find(differs)
    }

    /// Checks that the settings are consistent.
    ///
    /// # Errors
    /// If one setting makes another meaningless.
    pub fn check(&self) -> Result<(), SettingsError> {
        let at_most_once = self.delivery == DeliveryMode::AtMostOnce;
        if at_most_once && self.max_attempts != 0 {
            return Err(SettingsError::AtMostOnce(SettingsField::MaxAttempts));
        }
        if at_most_once && self.retry_backoff.is_some() {
            return Err(SettingsError::AtMostOnce(SettingsField::RetryBackoff));
        }
        let Limits { messages, bytes, overflow } = self.limits();
        if overflow == Overflow::DropOldest && messages == 0 && bytes == 0 {
            return Err(SettingsError::NoLimit);
        }
        Ok(())
    }
}

/// The policy for a publish that would exceed a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Overflow {
    /// Reject the publish.
    #[default]
    Reject,
    /// Drop the oldest ready messages. If that does not free enough, reject the publish.
    DropOldest,
}

/// A queue's size limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Limits {
    /// The maximum number of messages in any state. Zero means no limit.
    pub messages: u64,
    /// The maximum total size. Zero means no limit.
    pub bytes: u64,
    pub overflow: Overflow,
}

/// The unit that a limit counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitUnit {
    /// `max_messages`.
    Messages,
    /// `max_bytes`.
    Bytes,
}

/// A publish would exceed a queue's size limit. All amounts are in `unit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitExceeded {
    pub unit: LimitUnit,
    /// The amount in the queue.
    pub current: u64,
    /// The amount in the publish.
    pub incoming: u64,
    pub limit: u64,
    pub overflow: Overflow,
}

/// Names the limit and the remedy.
impl fmt::Display for LimitExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { unit, current, incoming, limit, overflow } = *self;
        let (setting, format_amount): (_, fn(u64) -> String) = match unit {
            LimitUnit::Messages => ("max_messages", |count| pluralize(count, "message")),
            LimitUnit::Bytes => ("max_bytes", |count| pluralize(count, "byte")),
        };
        if incoming > limit {
            let (incoming, limit) = (format_amount(incoming), format_amount(limit));
            return write!(
                f,
                "the publish has {incoming}, more than the queue's limit of {limit} ({setting}); \
                 publish less data per call, or raise the limit"
            );
        }
        let (current, incoming, limit) =
            (format_amount(current), format_amount(incoming), format_amount(limit));
        write!(f, "it holds {current}, the publish adds {incoming}, and the limit is {limit} ({setting}); ")?;
        match overflow {
            Overflow::Reject => {
                f.write_str("consume or purge messages, raise the limit, or set overflow to DROP_OLDEST")
            }
            Overflow::DropOldest => f.write_str(
                "DROP_OLDEST does not drop leased, delayed, blocked or dead messages; \
                 settle or purge them, or raise the limit",
            ),
        }
    }
}

fn pluralize(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// The amount by which a queue would exceed its limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Excess {
    pub messages: u64,
    pub bytes: u64,
}

impl Limits {
    /// The excess of a queue that holds `messages` and `bytes`.
    #[must_use]
    pub fn excess(&self, messages: u64, bytes: u64) -> Excess {
        let excess_over =
            |current: u64, limit: u64| if limit == 0 { 0 } else { current.saturating_sub(limit) };
        Excess { messages: excess_over(messages, self.messages), bytes: excess_over(bytes, self.bytes) }
    }
}

impl Excess {
    /// Whether the queue is within both limits.
    #[must_use]
    pub fn is_zero(self) -> bool {
        self == Self::default()
    }

    /// The excess that remains after a message of `size` bytes is removed.
    #[must_use]
    pub fn without_message(self, size: u32) -> Self {
        Self { messages: self.messages.saturating_sub(1), bytes: self.bytes.saturating_sub(u64::from(size)) }
    }
}

/// The longest delay before another attempt.
pub const RETRY_DELAY_MAX: Duration = Duration::seconds(12 * 60 * 60);

/// The dead-letter reason when `max_attempts` is reached and the consumer gave no reason.
pub const REASON_MAX_ATTEMPTS: &str = "max_attempts";

/// The dead-letter reason for [`Retry::Never`] when the consumer gave no reason.
pub const REASON_NACK: &str = "nack";

/// The dead-letter reason when the time to live passes.
pub const REASON_TIME_TO_LIVE: &str = "time_to_live";

/// A consumer's choice for a message that it nacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retry {
    /// Retry after the queue's backoff.
    #[default]
    Backoff,
    /// Retry after this delay.
    After(Duration),
    /// Dead-letter the message, or drop it if the queue has no dead-letter queue.
    Never,
    /// Retry immediately. The consumer never started this attempt, so it does not count.
    Unstarted,
}

/// The delay before the next attempt after a nack or an expired lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RetryBackoff {
    /// The delay after the first attempt: 1 ms to `RETRY_DELAY_MAX`.
    pub initial: Duration,
    /// The growth factor per attempt, in thousandths: 1,000 to `MULTIPLIER_MAX`. An integer, so that every
    /// replica computes the same delays.
    pub multiplier_thousandths: u32,
    /// The upper bound of the delay: `initial` to `RETRY_DELAY_MAX`.
    pub max: Duration,
}

impl RetryBackoff {
    /// The largest `multiplier_thousandths`, which is a growth factor of 1,000.
    pub const MULTIPLIER_MAX: u32 = 1_000_000;

    /// The delay after `attempts` counted attempts.
    #[must_use]
    pub fn delay(&self, attempts: u32) -> Duration {
        let growth = u128::from(self.multiplier_thousandths.max(1000));
        let max = u128::from(self.max.0) * 1_000_000;
        // Work in nanoseconds, so that rounding does not stop a short delay from growing.
        let mut delay = u128::from(self.initial.0) * 1_000_000;
        if growth > 1000 {
            for _ in 1..attempts {
                if delay >= max {
                    break;
                }
                delay = delay * growth / 1000;
            }
        }
        Duration(u64::try_from(delay.min(max) / 1_000_000).unwrap_or(self.max.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays(initial: u64, multiplier_thousandths: u32, max: u64) -> Vec<u64> {
        let backoff = RetryBackoff { initial: Duration(initial), multiplier_thousandths, max: Duration(max) };
        [1, 2, 3, 4, 5, u32::MAX].map(|attempts| backoff.delay(attempts).0).to_vec()
    }

    #[test]
    fn delays_grow_up_to_the_maximum() {
        assert_eq!(delays(1000, 2000, 10_000), [1000, 2000, 4000, 8000, 10_000, 10_000]);
        assert_eq!(delays(100, 1500, 1_000_000), [100, 150, 225, 337, 506, 1_000_000]);
        assert_eq!(delays(500, 1000, 10_000), [500; 6]);
    }

    /// A multiplier of 1.001 is the worst case for the loop in `delay`: about 17,600 iterations.
    #[test]
    fn the_smallest_multiplier_reaches_the_maximum() {
        let max = RETRY_DELAY_MAX.0;
        assert_eq!(delays(1, 1001, max)[5], max);
        assert_eq!(delays(max, RetryBackoff::MULTIPLIER_MAX, max), [max; 6]);
    }
}
