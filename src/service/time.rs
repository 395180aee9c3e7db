//! Times and durations, as they go over the wire.

use bbq_types::{Duration, WallTime};
use prost_types::{Duration as WireDuration, Timestamp as WireTimestamp};

pub(super) fn timestamp(at: WallTime) -> WireTimestamp {
    let seconds = i64::try_from(at.0 / 1000).unwrap_or(i64::MAX);
    WireTimestamp { seconds, nanos: nanos(at.0) }
}

/// For people, to the second.
pub(super) fn text(at: WallTime) -> String {
    timestamp(WallTime(at.0 / 1000 * 1000)).to_string()
}

pub(super) fn duration(lasts: Duration) -> WireDuration {
    let seconds = i64::try_from(lasts.0 / 1000).unwrap_or(i64::MAX);
    WireDuration { seconds, nanos: nanos(lasts.0) }
}

fn nanos(ms: u64) -> i32 {
    i32::try_from(ms % 1000 * 1_000_000).unwrap_or(0)
}
