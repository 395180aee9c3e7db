//! The wall-clock time that a majority of the voters agrees on, so that one wrong clock decides nothing.
//!
//! Every message carries its sender's wall clock. The agreed time is the latest one that the clocks of a majority
//! have reached. With three voters that is the median, or the earlier of two while the third has not been heard
//! from. Too early is the safe side, because nothing expires or fires then.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// A node uses its own clock while that is this close to the agreed time, which is only as exact as messages
/// are fast.
const TOLERANCE: Duration = Duration::from_secs(5);

/// The clocks of the other nodes.
pub(super) struct PeerClocks {
    /// The latest reading of each node, in milliseconds since the Unix epoch, and when it arrived.
    readings: BTreeMap<u64, (u64, Instant)>,
    agreed: AgreedClock,
}

/// A wall clock that follows the majority. Cheap to clone.
#[derive(Clone)]
pub struct AgreedClock {
    origin: Instant,
    /// The agreed time at `origin`, in microseconds since the Unix epoch. 0 on a standalone server.
    origin_us: Arc<AtomicU64>,
}

impl AgreedClock {
    /// Microseconds since the Unix epoch.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        let own = system_time_us();
        let origin_us = self.origin_us.load(Ordering::Relaxed);
        let agreed = origin_us.saturating_add(micros(self.origin.elapsed()));
        if origin_us == 0 || own.abs_diff(agreed) <= micros(TOLERANCE) { own } else { agreed }
    }
}

impl PeerClocks {
    pub(super) fn new() -> Self {
        Self {
            readings: BTreeMap::new(),
            agreed: AgreedClock { origin: Instant::now(), origin_us: Arc::default() },
        }
    }

    pub(super) fn agreed(&self) -> AgreedClock {
        self.agreed.clone()
    }

    pub(super) fn record(&mut self, node: u64, wall_ms: u64) {
        self.readings.insert(node, (wall_ms, Instant::now()));
    }

    /// The current reading of the clock of `node`, as far as the node `own` knows.
    fn reading_us(&self, own: u64, node: u64) -> Option<u64> {
        if node == own {
            return Some(system_time_us());
        }
        let (wall_ms, arrived_at) = self.readings.get(&node)?;
        Some(wall_ms.saturating_mul(1000).saturating_add(micros(arrived_at.elapsed())))
    }

    /// Computes the agreed time again, on the node `own`.
    pub(super) fn update(&self, own: u64, voters: &[u64]) {
        let readings = voters.iter().filter_map(|&node| self.reading_us(own, node)).collect();
        if let Some(agreed) = reached_by_majority(readings, voters.len()) {
            let origin_us = agreed.saturating_sub(micros(self.agreed.origin.elapsed()));
            self.agreed.origin_us.store(origin_us.max(1), Ordering::Relaxed);
        }
    }

    /// How many milliseconds the clock of `node` is ahead of the time that the node `own` uses, if known.
    pub(super) fn offset_ms(&self, own: u64, node: u64) -> Option<i64> {
        let millis = |us: u64| (us / 1000).cast_signed();
        self.reading_us(own, node).map(|reading| millis(reading) - millis(self.agreed.now_us()))
    }
}

/// The latest time that a majority of `voters` clocks has reached, or the earliest of too few `readings`.
fn reached_by_majority(mut readings: Vec<u64>, voters: usize) -> Option<u64> {
    readings.sort_unstable_by(|a, b| b.cmp(a));
    readings.get(voters / 2).or(readings.last()).copied()
}

/// This machine's wall clock, in microseconds since the Unix epoch.
pub(super) fn system_time_us() -> u64 {
    micros(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minority_of_clocks_cannot_move_the_time_forward() {
        assert_eq!(reached_by_majority(vec![900, 10, 11], 3), Some(11));
        assert_eq!(reached_by_majority(vec![0, 10, 11], 3), Some(10));
        assert_eq!(reached_by_majority(vec![900, 10], 3), Some(10));
        assert_eq!(reached_by_majority(vec![900, 901, 10], 5), Some(10));
        assert_eq!(reached_by_majority(vec![900], 1), Some(900));
    }
}
