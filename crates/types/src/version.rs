//! The cluster version, which lets two releases share one log. It follows etcd's cluster version.
//!
//! It is replicated state, and a standalone server has one too. The same number is the format of a data directory
//! and of a backup. CONTRIBUTING.md says when to add a version.
//!
//! Invariant: at version N, a server writes only what every binary that supports N reads and applies alike.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Selects the commands and stored fields that may be used. It never falls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The oldest version that this binary opens.
    pub const BASELINE: Self = Self(18);
    /// The highest version that this binary supports.
    pub const NEWEST: Self = Self(24);

    /// Whether this binary can run at the version.
    #[must_use]
    pub fn is_supported(self) -> bool {
        (Self::BASELINE..=Self::NEWEST).contains(&self)
    }
}

/// A cluster, data directory or backup is at a version that this binary does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnsupportedVersion(pub ClusterVersion);

impl std::error::Error for UnsupportedVersion {}

impl fmt::Display for UnsupportedVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(found) = *self;
        if found < ClusterVersion::BASELINE {
            return write!(
                f,
                "this binary cannot open version {found}; use the build of bbq that wrote the data"
            );
        }
        write!(
            f,
            "this binary is too old for cluster version {found}: it supports versions up to {}. Run a newer \
             release of bbq",
            ClusterVersion::NEWEST
        )
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
