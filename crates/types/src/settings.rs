//! A queue's settings.
//!
//! [`each_setting`] has the table of them. All that is the same for each follows from it: here, in the store, and where they come over the
//! wire. A new one takes a line here, one in `queue.proto` and a flag in `cli/settings.rs`.

use super::{Duration, Limits, Overflow, QueueName, RetryBackoff, Timestamp};

/// The delivery order that a queue promises.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Ordering {
    /// No promise; in practice close to the order of publishing.
    #[default]
    Unordered,
    /// One order for all messages: the next only after the one before is settled or dead-lettered, or to the consumer
    /// that holds the one before.
    Fifo,
    /// The same for the messages of each ordering key by themselves. Those without a key are in no order.
    ByKey,
}

/// How often a message may be delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum DeliveryMode {
    /// Until it is acked.
    #[default]
    AtLeastOnce,
    /// Once or never: gone when it is leased.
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
/// The longest that a queue remembers deduplication ids.
pub const DEDUPLICATION_MAX: Duration = Duration::seconds(24 * 60 * 60);
/// The longest description, in bytes.
pub const DESCRIPTION_MAX: usize = 256;

/// Hands the table of settings to a macro: number, name, name as a field, type, default, and `fixed` if it may change only while the
/// queue is empty. Numbers and names are those of `bbq.v1.QueueSettings`.
#[macro_export]
macro_rules! each_setting {
    ($then:ident) => {
        $then! {
            /// The delivery order that the queue promises.
            1 ordering Ordering: Ordering = Ordering::Unordered, fixed;
            /// How often a message may be delivered.
            2 delivery Delivery: DeliveryMode = DeliveryMode::AtLeastOnce, fixed;
            /// The failures that a confirmed publish survives.
            3 durability Durability: Durability = Durability::Synced;
            /// How long a lease lasts unless the consumer says otherwise: `LEASE_MIN` to `LEASE_MAX`.
            4 lease_duration LeaseDuration: Duration = Duration::seconds(30);
            /// After so many attempts that count a message is dead-lettered or dropped; 0 for no limit.
            5 max_attempts MaxAttempts: u32 = 0;
            /// The delay before the next attempt.
            6 retry_backoff RetryBackoff: Option<RetryBackoff> = None;
            /// The queue that takes what could not be handled, in the same namespace. It need not be there yet.
            7 dead_letter_queue DeadLetterQueue: Option<QueueName> = None;
            /// How long a message may wait from its publishing on; zero for no limit.
            8 time_to_live TimeToLive: Duration = Duration(0);
            /// The most messages that the queue may hold, leased and delayed ones included; 0 for no limit.
            9 max_messages MaxMessages: u64 = 0;
            /// The most bytes, likewise.
            10 max_bytes MaxBytes: u64 = 0;
            /// The policy for a publish that would exceed `max_messages` or `max_bytes`.
            11 overflow Overflow: Overflow = Overflow::Reject;
            /// How long the queue remembers deduplication ids, up to `DEDUPLICATION_MAX`; zero for not at all.
            12 deduplication_window DeduplicationWindow: Duration = Duration(0);
            /// One consumer at a time gets messages.
            13 single_active_consumer SingleActiveConsumer: bool = false;
            /// Publishes go in, nothing goes out.
            14 paused Paused: bool = false;
            /// The queue's purpose, in its owner's words. Up to `DESCRIPTION_MAX` bytes.
            15 description Description: String = String::new();
        }
    };
}

macro_rules! settings {
    ($($(#[$about:meta])* $number:literal $name:ident $field:ident: $type:ty = $default:expr $(, $fixed:ident)?;)+) => {
        /// How a queue behaves.
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        pub struct QueueSettings {
            $($(#[$about])* pub $name: $type,)+
        }

        impl Default for QueueSettings {
            fn default() -> Self {
                Self { $($name: $default,)+ }
            }
        }

        /// One of a queue's settings.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum SettingsField {
            $($(#[$about])* $field,)+
        }

        impl SettingsField {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$field,)+];

            /// Its name on the wire.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$field => stringify!($name),)+
                }
            }

            /// Whether it may change only while the queue is empty.
            #[must_use]
            pub fn needs_empty(self) -> bool {
                match self {
                    $(Self::$field => [$(stringify!($fixed),)? ""].len() > 1,)+
                }
            }
        }

        impl QueueSettings {
            /// These settings with the new values of some.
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

/// Why settings can't be had.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// A setting is about attempts, and there is one only.
    #[error("an AT_MOST_ONCE queue hands each message out once; leave {} unset", .0.name())]
    AtMostOnce(SettingsField),
    /// `overflow` is set, but no limit is.
    #[error("DROP_OLDEST needs a limit: set max_messages or max_bytes, or leave it unset")]
    NoLimit,
}

impl QueueSettings {
    /// How much the queue may hold.
    #[must_use]
    pub fn limits(&self) -> Limits {
        Limits { messages: self.max_messages, bytes: self.max_bytes, overflow: self.overflow }
    }

    /// When the time of a message is over that may have a time to live of its own; never, if there is none.
    #[must_use]
    pub fn expires_at(&self, published_at: Timestamp, own: Option<Duration>) -> Option<Timestamp> {
        let all = Some(self.time_to_live).filter(|&time| time > Duration::default());
        let least = own.into_iter().chain(all).min();
        least.map(|time| published_at.after(time))
    }

    /// The first setting that may not change into that of `new` while there are messages, if one would.
    #[must_use]
    pub fn change_requiring_empty(&self, new: &Self) -> Option<SettingsField> {
        let differs =
            |&field: &SettingsField| field.needs_empty() && self.clone().with(new, &[field]) != *self;
        SettingsField::ALL.iter().copied().find(differs)
    }

    /// Whether the settings go together.
    ///
    /// # Errors
    /// If one is set that another makes meaningless.
    pub fn check(&self) -> Result<(), SettingsError> {
        let once = self.delivery == DeliveryMode::AtMostOnce;
        if once && self.max_attempts != 0 {
            return Err(SettingsError::AtMostOnce(SettingsField::MaxAttempts));
        }
        if once && self.retry_backoff.is_some() {
            return Err(SettingsError::AtMostOnce(SettingsField::RetryBackoff));
        }
        let Limits { messages, bytes, overflow } = self.limits();
        if overflow == Overflow::DropOldest && messages == 0 && bytes == 0 {
            return Err(SettingsError::NoLimit);
        }
        Ok(())
    }
}
