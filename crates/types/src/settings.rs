//! Queue settings, including size limits.
//!
//! [`each_setting`] is the single table of settings. Macros derive [`QueueSettings`] and the protobuf
//! conversion from it. Settings are stored under their numbers, and a queue that is older than a setting reads
//! it as zero, whatever its default is. CONTRIBUTING.md lists all steps.

use std::fmt;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::flow_control::{CircuitBreaker, RateLimit};
use crate::name::QueueName;
use crate::numbered::numbered_fields;
use crate::retry::RetryBackoff;
use crate::time::{Millis, Timestamp};
use crate::version::ClusterVersion;

/// The delivery order that a queue promises.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DeliveryMode {
    /// Redelivered until it is acked.
    #[default]
    AtLeastOnce,
    /// Never delivered again once a consumer may have started on it.
    AtMostOnce,
}

/// The failures that a confirmed publish survives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Durability {
    /// Confirmed after fsync: survives a power cut.
    #[default]
    Synced,
    /// Confirmed after write(2): survives a kill of the server, not a power cut.
    Buffered,
}

/// The shortest lease.
pub const LEASE_MIN: Millis = Millis::seconds(1);
/// The lease of sessions and Receive calls, unless the call or the queue sets one.
pub const LEASE_DEFAULT: Millis = Millis::seconds(30);
/// The same for a plain stream in a queue without a `processing_timeout`. It is the default of RabbitMQ's
/// `consumer_timeout`.
const PLAIN_STREAM_LEASE_DEFAULT: Millis = Millis::seconds(30 * 60);
/// The longest lease that a call or a queue can set.
pub const LEASE_MAX: Millis = Millis::seconds(12 * 60 * 60);
/// The longest deduplication window.
pub const DEDUPLICATION_MAX: Millis = Millis::seconds(24 * 60 * 60);
/// The longest time for which outcomes are kept.
pub const OUTCOME_RETENTION_MAX: Millis = Millis::seconds(365 * 24 * 60 * 60);
/// The longest description, in bytes.
pub const DESCRIPTION_MAX: usize = 256;

/// Invokes the macro `$callback` with the table of settings. Each row has this form:
///
/// `<protobuf field number> <field name> <SettingsField variant> [since <version>]: <type> = <default> [, fixed];`
///
/// The number and name are those in `bbq.v1.QueueSettings`. `fixed` marks a setting that can change only
/// while the queue is empty. `since` is the [`ClusterVersion`] that added the setting, if 0.1.0 lacks the setting.
/// Below it, only the default is accepted, so the default must be the type's zero value and have no effect.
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
            /// The lease of consumers that choose none: `LEASE_MIN` to `LEASE_MAX`. For `None`, see
            /// [`QueueSettings::default_lease`] and [`QueueSettings::plain_stream_lease`].
            4 lease_duration LeaseDuration: Option<Millis> = None;
            /// Counted attempts after which a message is dead-lettered. Zero means no limit. See
            /// [`QueueSettings::defaults_for`] for other kinds of queue.
            5 max_attempts MaxAttempts: u32 = 25;
            /// The delay before a retry. `None` retries immediately.
            6 retry_backoff RetryBackoff: Option<RetryBackoff> = Some(RetryBackoff::DEFAULT);
            /// Receives dead letters. It must be in the same namespace, but need not exist. `None` selects
            /// `NAME.dead`.
            7 dead_letter_queue DeadLetterQueue: Option<QueueName> = None;
            /// How long after its publish a message expires. Zero means never.
            8 time_to_live TimeToLive: Millis = Millis(0);
            /// The maximum number of messages in any state. Zero means no limit.
            9 max_messages MaxMessages: u64 = 0;
            /// The maximum total size of the messages. Zero means no limit.
            10 max_bytes MaxBytes: u64 = 0;
            /// The policy for a publish that would exceed `max_messages` or `max_bytes`.
            11 overflow Overflow: Overflow = Overflow::Reject;
            /// How long deduplication ids are kept, up to `DEDUPLICATION_MAX`. Zero disables deduplication.
            12 deduplication_window DeduplicationWindow: Millis = Millis(0);
            /// Delivers to only one consumer at a time.
            13 single_active_consumer SingleActiveConsumer: bool = false;
            /// Stops delivery. Publishes are still accepted.
            14 paused Paused: bool = false;
            /// Free text, up to `DESCRIPTION_MAX` bytes.
            15 description Description: String = String::new();
            /// The longest time that one attempt may take, whatever the consumer extends. Zero means no
            /// limit.
            16 processing_timeout ProcessingTimeout: Millis = Millis(0);
            /// How long after its publish every message becomes ready, up to `DELAY_MAX`.
            17 delay Delay: Millis = Millis(0);
            /// Deletes dead letters instead of keeping them.
            18 discard_dead_letters DiscardDeadLetters: bool = false;
            /// Turns expired messages into dead letters instead of deleting them.
            19 dead_letter_expired DeadLetterExpired: bool = false;
            /// Limits the rate of deliveries across all consumers.
            20 rate_limit RateLimit: Option<RateLimit> = None;
            /// The most leased messages with the same fairness key.
            21 max_in_flight_per_key MaxInFlightPerKey: Option<NonZeroU32> = None;
            /// Holds deliveries back while all of them fail.
            22 circuit_breaker CircuitBreaker: Option<CircuitBreaker> = None;
            /// How long the outcome of a message with an id is kept, up to `OUTCOME_RETENTION_MAX`.
            23 outcome_retention OutcomeRetention: Millis = Millis::seconds(3 * 24 * 60 * 60);
            /// The most leased messages across all consumers.
            24 max_in_flight MaxInFlight: Option<NonZeroU32> = None;
            /// Limits the rate of deliveries of each fairness key.
            25 rate_limit_per_key RateLimitPerKey since 24: Option<RateLimit> = None;
        }
    };
}

macro_rules! settings {
    ($($(#[$doc:meta])* $number:literal $name:ident $field:ident $(since $since:literal)?: $type:ty = $default:expr $(, $fixed:ident)?;)+) => {
        /// The settings of a queue.
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        pub struct QueueSettings {
            $($(#[$doc])* pub $name: $type,)+
        }

        numbered_fields! { QueueSettings { $($number $name),+ } }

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

            /// The lowest cluster version at which the setting may differ from its default.
            #[must_use]
            pub fn since(self) -> ClusterVersion {
                // The baseline is the first element only if the setting's row has no `since`.
                match self {
                    $(Self::$field => [$(ClusterVersion($since),)? ClusterVersion::BASELINE][0],)+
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
    /// `max_in_flight_per_key` is set on a queue that is ordered or has no leases.
    #[error(
        "only an UNORDERED, AT_LEAST_ONCE queue can limit the messages in flight per key; leave it unset. A \
         BY_KEY queue already delivers one message of each key at a time"
    )]
    KeyLimitNotSupported,
    /// `rate_limit_per_key` is set on an ordered queue.
    #[error(
        "only an UNORDERED queue has fairness keys, and can pass the messages of a key that must wait; leave it \
         unset, and use rate_limit for the whole queue"
    )]
    KeyRateNotSupported,
    /// `max_in_flight` is set on an at-most-once queue.
    #[error(
        "an AT_MOST_ONCE queue does not know which of its jobs are still running; leave the queue's \
         max_in_flight unset and limit each consumer, or use an AT_LEAST_ONCE queue"
    )]
    InFlightLimitNotSupported,
    /// A FIFO queue has a circuit breaker.
    #[error(
        "a FIFO queue cannot try other messages to tell an outage from a bad message; leave it unset, and set \
         max_attempts to 0 so that an outage makes no dead letters"
    )]
    BreakerNotSupported,
    /// `overflow` is set, but no limit is.
    #[error("DROP_OLDEST needs a limit: set max_messages or max_bytes, or leave overflow unset")]
    NoLimit,
    /// `discard_dead_letters` is set together with a setting that needs dead letters to be kept.
    #[error("discard_dead_letters contradicts {}; leave one of them unset", .0.name())]
    Discards(SettingsField),
    /// Every message would expire before its delay ends.
    #[error("delay ({delay}) must be shorter than time_to_live ({time_to_live}), or no message is delivered")]
    DelayOutlastsTtl { delay: Millis, time_to_live: Millis },
}

impl QueueSettings {
    /// The defaults of a queue with this ordering and delivery mode. An ordered queue never gives up on a
    /// message, because that would break the order. An at-most-once queue never retries.
    #[must_use]
    pub fn defaults_for(ordering: Ordering, delivery: DeliveryMode) -> Self {
        let defaults = Self { ordering, delivery, ..Self::default() };
        match (ordering, delivery) {
            (_, DeliveryMode::AtMostOnce) => Self { max_attempts: 0, retry_backoff: None, ..defaults },
            (Ordering::Fifo | Ordering::ByKey, _) => Self { max_attempts: 0, ..defaults },
            (Ordering::Unordered, _) => defaults,
        }
    }

    /// The settings with which the server creates a default dead-letter queue.
    #[must_use]
    pub fn for_dead_letters() -> Self {
        Self {
            max_attempts: 0,
            description: "Dead letters; created by the server".to_owned(),
            ..Self::default()
        }
    }

    /// The lease of a session or a Receive call that chooses none.
    #[must_use]
    pub fn default_lease(&self) -> Millis {
        self.lease_duration.unwrap_or(LEASE_DEFAULT)
    }

    /// The lease of a stream without a session that chooses none. The open stream shows that its consumer is
    /// alive, so this only bounds a forgotten ack, or a death that a proxy hides.
    #[must_use]
    pub fn plain_stream_lease(&self) -> Millis {
        let timeout = Some(self.processing_timeout).filter(|&timeout| timeout > Millis(0));
        self.lease_duration.or(timeout).unwrap_or(PLAIN_STREAM_LEASE_DEFAULT)
    }

    /// When an attempt that began at `granted_at` runs into `processing_timeout`. `None` without a timeout.
    #[must_use]
    pub fn processing_deadline(&self, granted_at: Timestamp) -> Option<Timestamp> {
        (self.processing_timeout > Millis(0)).then(|| granted_at.after(self.processing_timeout))
    }

    /// When a lease that was granted at `granted_at` ends if it runs for `duration` from `now`.
    #[must_use]
    pub fn lease_deadline(&self, granted_at: Timestamp, now: Timestamp, duration: Millis) -> Timestamp {
        let deadline = now.after(duration);
        self.processing_deadline(granted_at).map_or(deadline, |limit| deadline.min(limit))
    }

    #[must_use]
    pub fn limits(&self) -> Limits {
        Limits { messages: self.max_messages, bytes: self.max_bytes, overflow: self.overflow }
    }

    /// When a message expires: after the shorter of the queue's time to live and its own `message_ttl`.
    /// `None` if neither is set.
    #[must_use]
    pub fn expires_at(&self, published_at: Timestamp, message_ttl: Option<Millis>) -> Option<Timestamp> {
        let queue_ttl = Some(self.time_to_live).filter(|&time| time > Millis::default());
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

    /// Of the settings that differ from their default, the one that needs the highest cluster version.
    #[must_use]
    pub fn newest_field(&self) -> Option<SettingsField> {
        let is_set = |&field: &SettingsField| Self::default().with(self, &[field]) != Self::default();
        SettingsField::ALL.iter().copied().filter(is_set).max_by_key(|field| field.since())
    }

    /// The lowest cluster version that allows these settings.
    #[must_use]
    pub fn required_version(&self) -> ClusterVersion {
        self.newest_field().map_or(ClusterVersion::BASELINE, SettingsField::since)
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
        if at_most_once && self.processing_timeout > Millis(0) {
            return Err(SettingsError::AtMostOnce(SettingsField::ProcessingTimeout));
        }
        if at_most_once && self.circuit_breaker.is_some() {
            return Err(SettingsError::AtMostOnce(SettingsField::CircuitBreaker));
        }
        if self.ordering == Ordering::Fifo && self.circuit_breaker.is_some() {
            return Err(SettingsError::BreakerNotSupported);
        }
        if self.max_in_flight_per_key.is_some() && (at_most_once || self.ordering != Ordering::Unordered) {
            return Err(SettingsError::KeyLimitNotSupported);
        }
        if self.rate_limit_per_key.is_some() && self.ordering != Ordering::Unordered {
            return Err(SettingsError::KeyRateNotSupported);
        }
        if at_most_once && self.max_in_flight.is_some() {
            return Err(SettingsError::InFlightLimitNotSupported);
        }
        if self.discard_dead_letters && self.dead_letter_queue.is_some() {
            return Err(SettingsError::Discards(SettingsField::DeadLetterQueue));
        }
        if self.discard_dead_letters && self.dead_letter_expired {
            return Err(SettingsError::Discards(SettingsField::DeadLetterExpired));
        }
        let Self { delay, time_to_live, .. } = *self;
        if time_to_live > Millis(0) && delay >= time_to_live {
            return Err(SettingsError::DelayOutlastsTtl { delay, time_to_live });
        }
        let Limits { messages, bytes, overflow } = self.limits();
        if overflow == Overflow::DropOldest && messages == 0 && bytes == 0 {
            return Err(SettingsError::NoLimit);
        }
        Ok(())
    }
}

/// The policy for messages that would exceed a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Overflow {
    /// Reject a publish, and let dead letters wait.
    #[default]
    Reject,
    /// Accept the messages, and then drop the oldest ready ones of the lowest priority.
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

impl LimitUnit {
    /// The name of the setting.
    #[must_use]
    pub fn setting(self) -> &'static str {
        match self {
            Self::Messages => "max_messages",
            Self::Bytes => "max_bytes",
        }
    }

    /// Formats an amount with its unit.
    #[must_use]
    pub fn format(self, amount: u64) -> String {
        let noun = match self {
            Self::Messages => "message",
            Self::Bytes => "byte",
        };
        format!("{amount} {noun}{}", if amount == 1 { "" } else { "s" })
    }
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
}

/// Names the limit and the remedy.
impl fmt::Display for LimitExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { unit, current, incoming, limit } = *self;
        let setting = unit.setting();
        let format_amount = |amount| unit.format(amount);
        if incoming > limit {
            let incoming = format_amount(incoming);
            let limit = format_amount(limit);
            return write!(
                f,
                "the publish has {incoming}, more than the queue's limit of {limit} ({setting}); \
                 publish less data per call, or raise the limit"
            );
        }
        let current = format_amount(current);
        let incoming = format_amount(incoming);
        let limit = format_amount(limit);
        write!(f, "it holds {current}, the publish adds {incoming}, and the limit is {limit} ({setting}); ")?;
        f.write_str("consume or purge messages, raise the limit, or set overflow to DROP_OLDEST")
    }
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

    /// The smaller amount in each unit.
    #[must_use]
    pub fn at_most(self, other: Self) -> Self {
        Self { messages: self.messages.min(other.messages), bytes: self.bytes.min(other.bytes) }
    }

    /// The excess that remains after a message of `size` bytes is removed.
    #[must_use]
    pub fn without_message(self, size: u32) -> Self {
        Self { messages: self.messages.saturating_sub(1), bytes: self.bytes.saturating_sub(u64::from(size)) }
    }
}
