//! Limits how fast calls may be opened and cancelled, against "rapid reset" attacks (CVE-2023-44487).
//!
//! Opening and cancelling a call costs the client two frames, but costs the server the work of a whole call.
//! A cancel counts as early only if the call is less than a second old and has no response yet, so ordinary
//! long polls and subscriptions are not affected.
//!
//! A proxy puts many callers on one connection, so the cancel of a call with a token is charged to the caller
//! ([`CallerCancels`]). Only the other cancels are charged to the connection.
//!
//! Invariant: cancels never end the open calls of a connection that has authenticated.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bbq_types::Owner;
use http::Extensions;
use tokio::time::Instant;

/// The age below which cancelling a call counts as an early cancel.
const EARLY_CANCEL_AGE: Duration = Duration::from_secs(1);

/// How many early cancels are allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CancelRate {
    /// The number that is allowed at once.
    pub burst: u32,
    /// The number that is allowed in each further second.
    pub per_second: u32,
}

impl CancelRate {
    /// The rate of each connection, and of each token name for each method.
    pub const DEFAULT: Self = Self { burst: 1024, per_second: 256 };
}

/// There have been more early cancels than the [`CancelRate`] allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateExceeded;

/// A leaky bucket of early cancels.
#[derive(Debug)]
struct Bucket {
    cancels: f64,
    updated_at: Instant,
}

impl Bucket {
    fn empty(now: Instant) -> Self {
        Self { cancels: 0.0, updated_at: now }
    }

    fn level(&self, rate: CancelRate, now: Instant) -> f64 {
        let leaked = now.duration_since(self.updated_at).as_secs_f64() * f64::from(rate.per_second);
        (self.cancels - leaked).max(0.0)
    }

    /// Cancels beyond the burst count too, or a caller could open a new burst as soon as one cancel has leaked. They
    /// count up to a second burst, so that a caller who stops is served again within seconds.
    fn add(&mut self, rate: CancelRate, now: Instant) {
        self.cancels = (self.level(rate, now) + 1.0).min(2.0 * f64::from(rate.burst) + 1.0);
        self.updated_at = now;
    }

    fn check(&self, rate: CancelRate, now: Instant) -> Result<(), RateExceeded> {
        if self.level(rate, now) > f64::from(rate.burst) { Err(RateExceeded) } else { Ok(()) }
    }
}

/// A caller, and the path of a method. Cancelled polls must not stop the publishes of the same token.
type Account = (Owner, &'static str);

/// The early cancels of all callers with a token, on all connections. Clones share them.
#[derive(Clone, Debug)]
pub struct CallerCancels {
    rate: CancelRate,
    buckets: Arc<Mutex<HashMap<Account, Bucket>>>,
}

impl CallerCancels {
    #[must_use]
    pub fn new(rate: CancelRate) -> Self {
        Self { rate, buckets: Arc::default() }
    }

    /// Makes `owner` pay if the call with these `extensions` is cancelled early.
    ///
    /// # Errors
    /// If `owner` has cancelled too many calls of `method`. The call should then be refused.
    pub fn charge_to(
        &self,
        extensions: &Extensions,
        owner: &Owner,
        method: &'static str,
    ) -> Result<(), RateExceeded> {
        let account = (owner.clone(), method);
        let checked = self.lock().get(&account).map_or(Ok(()), |it| it.check(self.rate, Instant::now()));
        if let Some(Payer(payer)) = extensions.get() {
            // A call that has waited for a leader is admitted twice.
            _ = payer.set((self.clone(), account));
        }
        checked
    }

    fn record(&self, account: &Account, now: Instant) {
        let mut buckets = self.lock();
        // Forget the empty buckets before the map would grow.
        if buckets.len() == buckets.capacity() {
            buckets.retain(|_, bucket| bucket.level(self.rate, now) > 0.0);
            let remaining = buckets.len();
            buckets.reserve(remaining + 1);
        }
        buckets.entry(account.clone()).or_insert_with(|| Bucket::empty(now)).add(self.rate, now);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Account, Bucket>> {
        self.buckets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The request extension through which the layer that knows the caller tells the transport whom to charge.
#[derive(Clone, Default)]
struct Payer(Arc<OnceLock<(CallerCancels, Account)>>);

/// A call that may be cancelled.
pub(super) struct OpenCall {
    opened_at: Instant,
    payer: Payer,
}

impl OpenCall {
    pub(super) fn new() -> Self {
        Self { opened_at: Instant::now(), payer: Payer::default() }
    }

    /// Lets [`CallerCancels::charge_to`] name the payer.
    pub(super) fn insert_into(&self, extensions: &mut Extensions) {
        extensions.insert(self.payer.clone());
    }
}

/// The early cancels of one connection that no caller pays for.
pub(super) struct EarlyCancelLimiter {
    rate: CancelRate,
    bucket: Mutex<Bucket>,
}

impl EarlyCancelLimiter {
    pub(super) fn new(burst: u32, per_second: u32, now: Instant) -> Self {
        Self { rate: CancelRate { burst, per_second }, bucket: Mutex::new(Bucket::empty(now)) }
    }

    /// Records that `call` was cancelled at `now`, before its response began. Fails if the connection pays, and
    /// has exceeded its rate.
    pub(super) fn record(&self, call: &OpenCall, now: Instant) -> Result<(), RateExceeded> {
        if now.duration_since(call.opened_at) >= EARLY_CANCEL_AGE {
            return Ok(());
        }
        if let Some((callers, account)) = call.payer.0.get() {
            callers.record(account, now);
            return Ok(());
        }
        let mut bucket = self.bucket.lock().unwrap_or_else(PoisonError::into_inner);
        bucket.add(self.rate, now);
        bucket.check(self.rate, now)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// Opens and cancels a call of the token `name`, on a connection that allows no cancel itself.
    fn cancel(callers: &CallerCancels, name: &str, method: &'static str) -> Result<(), RateExceeded> {
        let call = OpenCall::new();
        let mut extensions = Extensions::new();
        call.insert_into(&mut extensions);
        let admitted = callers.charge_to(&extensions, &Owner::Token(name.into()), method);
        EarlyCancelLimiter::new(0, 0, Instant::now()).record(&call, Instant::now()).unwrap();
        admitted
    }

    #[tokio::test(start_paused = true)]
    async fn cancels_beyond_the_burst_fail_until_the_bucket_has_leaked() {
        let limiter = EarlyCancelLimiter::new(2, 10, Instant::now());
        let cancel = || limiter.record(&OpenCall::new(), Instant::now());
        assert_eq!([cancel(), cancel(), cancel()], [Ok(()), Ok(()), Err(RateExceeded)]);
        advance(Duration::from_millis(250)).await;
        assert_eq!([cancel(), cancel()], [Ok(()), Err(RateExceeded)]);
    }

    #[test]
    fn the_cancel_of_an_old_call_is_free() {
        let call = OpenCall::new();
        let limiter = EarlyCancelLimiter::new(0, 0, call.opened_at);
        assert_eq!(limiter.record(&call, call.opened_at), Err(RateExceeded));
        assert_eq!(limiter.record(&call, call.opened_at + EARLY_CANCEL_AGE), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_caller_pays_for_its_own_cancels_of_one_method_and_for_a_bounded_time() {
        let callers = CallerCancels::new(CancelRate { burst: 10, per_second: 10 });
        assert_eq!((0..1000).filter(|_| cancel(&callers, "shop", "Receive").is_ok()).count(), 11);
        assert_eq!(cancel(&callers, "shop", "Publish"), Ok(()));
        assert_eq!(cancel(&callers, "mail", "Receive"), Ok(()));
        advance(Duration::from_millis(500)).await;
        assert_eq!(cancel(&callers, "shop", "Receive"), Err(RateExceeded));
        advance(Duration::from_secs(1)).await;
        assert_eq!(cancel(&callers, "shop", "Receive"), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_have_stopped_are_forgotten() {
        let callers = CallerCancels::new(CancelRate::DEFAULT);
        for number in 0..1000 {
            cancel(&callers, &number.to_string(), "Receive").unwrap();
            advance(Duration::from_secs(1)).await;
        }
        assert!(callers.lock().capacity() < 16);
    }
}
