//! Limits how fast a connection may open and cancel calls, against "rapid reset" attacks (CVE-2023-44487).
//!
//! Opening and cancelling a call costs the client two frames, but costs the server the work of a whole call.
//! A cancel counts as early only if the call is less than a second old and has no response yet, so ordinary
//! long polls and subscriptions are not affected.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// The age below which cancelling a call counts as an early cancel.
const EARLY_CANCEL_AGE: Duration = Duration::from_secs(1);

/// A token bucket for the early cancels of one connection.
pub(super) struct EarlyCancelLimiter {
    burst: f64,
    per_second: f64,
    bucket: Mutex<Bucket>,
}

struct Bucket {
    tokens: f64,
    refilled_at: Instant,
}

/// The client has exceeded its cancel rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RateExceeded;

impl EarlyCancelLimiter {
    pub(super) fn new(burst: u32, per_second: u32, now: Instant) -> Self {
        let burst = f64::from(burst);
        let per_second = f64::from(per_second);
        let bucket = Mutex::new(Bucket { tokens: burst, refilled_at: now });
        Self { burst, per_second, bucket }
    }

    /// Records that a call opened at `opened_at` was cancelled at `now`, before its response began.
    pub(super) fn record(&self, opened_at: Instant, now: Instant) -> Result<(), RateExceeded> {
        if now.duration_since(opened_at) >= EARLY_CANCEL_AGE {
            return Ok(());
        }
        let mut bucket = self.bucket.lock().unwrap_or_else(PoisonError::into_inner);
        let new_tokens = now.duration_since(bucket.refilled_at).as_secs_f64() * self.per_second;
        bucket.tokens = (bucket.tokens + new_tokens).min(self.burst);
        bucket.refilled_at = now;
        if bucket.tokens < 1.0 {
            return Err(RateExceeded);
        }
        bucket.tokens -= 1.0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancels_beyond_the_burst_fail_until_the_bucket_refills() {
        let start = Instant::now();
        let limiter = EarlyCancelLimiter::new(2, 10, start);
        assert_eq!(limiter.record(start, start), Ok(()));
        assert_eq!(limiter.record(start, start), Ok(()));
        assert_eq!(limiter.record(start, start), Err(RateExceeded));
        let later = start + Duration::from_millis(150);
        assert_eq!(limiter.record(later, later), Ok(()));
        assert_eq!(limiter.record(later, later), Err(RateExceeded));
    }

    #[test]
    fn the_cancel_of_an_old_call_is_free() {
        let start = Instant::now();
        let limiter = EarlyCancelLimiter::new(0, 0, start);
        assert_eq!(limiter.record(start, start), Err(RateExceeded));
        assert_eq!(limiter.record(start, start + EARLY_CANCEL_AGE), Ok(()));
    }
}
