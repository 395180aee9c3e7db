//! Quotas: limits that an operator gives to one namespace or one token name. A number that is not set is no limit.

use serde::{Deserialize, Serialize};

/// The quota of this name holds for each one that has none of its own.
pub const DEFAULT_QUOTA_KEY: &str = "*";

/// The most that all queues of a namespace may be and hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NamespaceQuota {
    /// Dead-letter queues count, too.
    pub queues: Option<u64>,
    /// In any state.
    pub messages: Option<u64>,
    /// As a queue's `max_bytes` counts them.
    pub bytes: Option<u64>,
}

/// The most that all tokens of a name may have open at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TokenQuota {
    /// Calls other than streams.
    pub calls: Option<u64>,
    /// Subscriptions, long polls and other calls that last.
    pub streams: Option<u64>,
}
