//! The permissions that tokens give.

use serde::{Deserialize, Serialize};

/// An action that a token allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Permission {
    /// The Publish call.
    Publish,
    /// Subscribe, Receive, Ack, Nack, Extend.
    Consume,
    /// The two above, and queues, topics, peeks and leases.
    Manage,
    /// Everything, and tokens and backups.
    Admin,
}

impl Permission {
    /// From the least to the most.
    pub const ALL: [Self; 4] = [Self::Publish, Self::Consume, Self::Manage, Self::Admin];

    /// Its name on the wire, in lower case.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Consume => "consume",
            Self::Manage => "manage",
            Self::Admin => "admin",
        }
    }

    /// Whether having this permission on a queue means having `other` there.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        match self {
            Self::Admin => true,
            Self::Manage => matches!(other, Self::Manage | Self::Publish | Self::Consume),
            Self::Publish | Self::Consume => self == other,
        }
    }
}
