//! Timestamps and durations, in whole milliseconds.
//!
//! The engine runs on a monotonic clock, so adjusting the wall clock does not affect leases or delays.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A time on the engine's monotonic clock, in milliseconds. [`ClockOffset`] converts it for display.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

/// Wall-clock time: milliseconds since the Unix epoch, UTC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WallTime(pub u64);

/// Wall-clock time minus engine time, in milliseconds. Changes when the wall clock is adjusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClockOffset(pub i64);

/// A length of time in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Millis(pub u64);

/// Formats as, for example, `1h 30m`.
impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_duration(std::time::Duration::from_millis(self.0)).fmt(f)
    }
}

impl Timestamp {
    /// Saturating addition.
    #[must_use]
    pub fn after(self, duration: Millis) -> Self {
        Self(self.0.saturating_add(duration.0))
    }

    /// The time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }
}

impl ClockOffset {
    /// Converts an engine time to wall-clock time.
    #[must_use]
    pub fn wall(self, at: Timestamp) -> WallTime {
        WallTime(at.0.saturating_add_signed(self.0))
    }

    /// The inverse of [`Self::wall`].
    #[must_use]
    pub fn engine_time(self, at: WallTime) -> Timestamp {
        Timestamp(at.0.saturating_add_signed(self.0.saturating_neg()))
    }
}

impl Millis {
    #[must_use]
    pub const fn seconds(seconds: u64) -> Self {
        Self(seconds * 1000)
    }
}

impl From<std::time::Duration> for Millis {
    fn from(duration: std::time::Duration) -> Self {
        Self(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }
}

impl From<Millis> for std::time::Duration {
    fn from(duration: Millis) -> Self {
        Self::from_millis(duration.0)
    }
}
