//! The retry policy: the consumer's choice, the queue's backoff, and the recorded reasons.
//!
//! Delays are computed with integers and a hash instead of floats and random numbers, so that every replica
//! computes the same ones.

use serde::{Deserialize, Serialize};

use crate::message::DELAY_MAX;
use crate::time::Millis;

/// The longest delay before another attempt.
pub const RETRY_DELAY_MAX: Millis = DELAY_MAX;

/// The dead-letter reason when `max_attempts` is reached and the consumer gave no reason.
pub const REASON_MAX_ATTEMPTS: &str = "max_attempts";

/// The dead-letter reason for [`Retry::Never`] when the consumer gave no reason.
pub const REASON_NACK: &str = "nack";

/// The dead-letter reason when the time to live passes.
pub const REASON_TIME_TO_LIVE: &str = "time_to_live";

/// The dead-letter reason when disk damage has destroyed the message. The dead letter has no body.
pub const REASON_DISK_DAMAGE: &str = "disk_damage";

/// A consumer's choice for a message that it nacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Retry {
    /// Retry after the queue's backoff.
    #[default]
    Backoff,
    /// Retry after this delay.
    After(Millis),
    /// Dead-letter the message.
    Never,
    /// Retry immediately. The consumer never started this attempt, so it does not count.
    Unstarted,
    /// Retry after this delay. The attempt did not fail, so it does not count.
    Snooze(Millis),
}

/// The delay before the next attempt after a failed one: exponential, with jitter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RetryBackoff {
    /// The shortest delay, and the base of the first: 1 ms to `RETRY_DELAY_MAX`.
    pub initial: Millis,
    /// The growth factor per attempt, in thousandths: 1,000 to `MULTIPLIER_MAX`.
    pub multiplier_thousandths: u32,
    /// The longest delay: `initial` to `RETRY_DELAY_MAX`.
    pub max: Millis,
}

impl RetryBackoff {
    /// 1 s, doubling up to 1 h. With 25 attempts, a message is retried for about 12 hours.
    pub const DEFAULT: Self =
        Self { initial: Millis::seconds(1), multiplier_thousandths: 2000, max: Millis::seconds(60 * 60) };
    /// The largest `multiplier_thousandths`, which is a growth factor of 1,000.
    pub const MULTIPLIER_MAX: u32 = 1_000_000;

    /// The delay after `attempts` counted attempts. `seed` identifies the message, so that messages that fail
    /// together are retried at different times.
    ///
    /// The delay is up to 50 % longer than the exponential one. Where that would exceed `max`, the range is
    /// shifted down instead of cut, so that delays at the maximum are still spread out.
    #[must_use]
    pub fn delay(&self, attempts: u32, seed: u64) -> Millis {
        let base = self.exponential_delay(attempts).0;
        let longest = base.saturating_add(base / 2).min(self.max.0);
        let shortest = (longest - longest / 3).max(self.initial.0).min(base);
        Millis(shortest + mix(mix(seed) ^ u64::from(attempts)) % (longest - shortest).saturating_add(1))
    }

    fn exponential_delay(&self, attempts: u32) -> Millis {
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
        Millis(u64::try_from(delay.min(max) / 1_000_000).unwrap_or(self.max.0))
    }
}

/// The output function of SplitMix64 (Steele, Lea and Flood, 2014). It is part of the log's meaning:
/// replaying with another function gives other delays.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays(initial: u64, multiplier_thousandths: u32, max: u64) -> Vec<u64> {
        let backoff = RetryBackoff { initial: Millis(initial), multiplier_thousandths, max: Millis(max) };
        [1, 2, 3, 4, 5, u32::MAX].map(|attempts| backoff.exponential_delay(attempts).0).to_vec()
    }

    #[test]
    fn delays_grow_up_to_the_maximum() {
        assert_eq!(delays(1000, 2000, 10_000), [1000, 2000, 4000, 8000, 10_000, 10_000]);
        assert_eq!(delays(100, 1500, 1_000_000), [100, 150, 225, 337, 506, 1_000_000]);
        assert_eq!(delays(500, 1000, 10_000), [500; 6]);
    }

    /// A multiplier of 1.001 is the worst case for the loop: about 21,700 iterations.
    #[test]
    fn the_smallest_multiplier_reaches_the_maximum() {
        let max = RETRY_DELAY_MAX.0;
        assert_eq!(delays(1, 1001, max)[5], max);
        assert_eq!(delays(max, RetryBackoff::MULTIPLIER_MAX, max), [max; 6]);
    }

    #[test]
    fn messages_that_fail_together_are_spread_over_the_whole_range() {
        for (attempts, shortest, longest) in [(1, 1000, 1500), (3, 4000, 6000), (20, 2_400_000, 3_600_000)] {
            let mut per_tenth = [0; 10];
            for seed in 1..=300 {
                let delay = RetryBackoff::DEFAULT.delay(attempts, seed).0;
                assert!((shortest..=longest).contains(&delay), "{delay} ms after attempt {attempts}");
                per_tenth[usize::try_from((delay - shortest) * 10 / (longest - shortest + 1)).unwrap()] += 1;
            }
            assert!(per_tenth.iter().all(|count| (10..=60).contains(count)), "{per_tenth:?}");
        }
    }

    #[test]
    fn a_backoff_whose_bounds_are_equal_has_no_jitter() {
        let fixed = RetryBackoff { initial: Millis(700), max: Millis(700), ..RetryBackoff::DEFAULT };
        assert!((0..100).all(|seed| fixed.delay(2, seed) == Millis(700)));
    }
}
