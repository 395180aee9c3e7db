//! The retry policy: which failed calls may be retried, and after what delay.
//!
//! Invariant: a call that is neither idempotent nor deduplicated is retried only if the server certainly did
//! not process it.

use std::time::Duration;

use crate::Error;

/// The snake_case names of the RPCs that have an `idempotency_level`. `build.rs` generates the list.
const IDEMPOTENT_METHODS: &[&str] = &include!(concat!(env!("OUT_DIR"), "/repeatable.rs"));

/// When a failed call may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// The call is idempotent, so it can always be retried.
    Idempotent,
    /// The server deduplicates the call for this long after its first attempt.
    Deduplicated(Duration),
    /// The call may be retried only if the server certainly did not process it.
    IfUnprocessed,
}

impl RetryPolicy {
    /// The policy for Publish, which the server deduplicates for 10 minutes. One minute is left as a margin
    /// for transit.
    pub(crate) const PUBLISH: Self = Self::Deduplicated(Duration::from_secs(9 * 60));

    /// The policy that the proto files declare for `method`.
    pub(crate) fn for_method(method: &str) -> Self {
        if IDEMPOTENT_METHODS.contains(&method) { Self::Idempotent } else { Self::IfUnprocessed }
    }

    /// The policy for a request that the server may have processed `elapsed` ago.
    pub(crate) fn after(self, elapsed: Duration) -> Self {
        match self {
            Self::Deduplicated(window) => Self::Deduplicated(window.saturating_sub(elapsed)),
            Self::Idempotent | Self::IfUnprocessed => self,
        }
    }

    /// Whether a call that failed with `error` may be retried.
    pub(crate) fn allows(self, error: &Error) -> bool {
        // Only transient errors are worth retrying; any other error would recur.
        let is_transient = match error {
            Error::Unavailable(_) | Error::Connect { .. } => true,
            error => error.retry_after().is_some(),
        };
        match self {
            Self::Idempotent | Self::Deduplicated(_) => is_transient,
            Self::IfUnprocessed => is_transient && error.is_unprocessed(),
        }
    }

    /// Whether a retry is still safe when `elapsed` has passed since the first attempt that the server may
    /// have processed.
    pub(crate) fn allows_after(self, elapsed: Duration) -> bool {
        match self {
            Self::Deduplicated(window) => elapsed < window,
            Self::Idempotent | Self::IfUnprocessed => true,
        }
    }
}

/// The minimum time that must be left before a call's deadline for the call to be retried.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(50);

/// Exponential backoff with full jitter, as `docs/protocol.md` specifies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    bound: Duration,
}

impl Backoff {
    /// The upper bound starts at 100 ms and doubles up to 2 s.
    pub(crate) fn new() -> Self {
        Self { bound: Duration::from_millis(100) }
    }

    /// The next delay, added to the server's `retry_after` if there is one.
    pub(crate) fn delay(&mut self, error: &Error) -> Duration {
        if let Error::Connect { .. } = error {
            // The channel paces its attempts, and a caller that slept would miss the one that succeeds.
            return Duration::ZERO;
        }
        let jittered = self.bound.mul_f64(rand::random_range(0.0..=1.0));
        self.bound = (self.bound * 2).min(Duration::from_secs(2));
        error.retry_after().map_or(jittered, |retry_after| retry_after.saturating_add(jittered))
    }

    /// Like `delay`, but shortened so that the retry can still run within `remaining`. Returns `None` if too
    /// little time remains.
    pub(crate) fn delay_within(&mut self, remaining: Duration, error: &Error) -> Option<Duration> {
        let retry_after = error.retry_after().unwrap_or_default();
        let spare_time =
            remaining.checked_sub(retry_after).filter(|spare_time| *spare_time > ATTEMPT_TIME_MIN)?;
        Some(self.delay(error).min(retry_after + spare_time / 2))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use tonic::{Request, Response, Status};

    use super::*;
    use crate::{CallError, Client, Profile};

    #[test]
    fn delays_stay_within_a_doubling_capped_bound() {
        let error = Error::unavailable("gone");
        let bounds = [100, 200, 400, 800, 1600, 2000, 2000];
        let mut longest = [Duration::ZERO; 7];
        for _ in 0..200 {
            let mut backoff = Backoff::new();
            for (bound, longest) in bounds.iter().zip(&mut longest) {
                let delay = backoff.delay(&error);
                assert!(delay <= Duration::from_millis(*bound));
                *longest = (*longest).max(delay);
            }
        }
        // Full jitter covers the whole range. The chance that none of 200 samples is in the upper half is
        // 2^-200.
        for (bound, longest) in bounds.iter().zip(longest) {
            assert!(longest > Duration::from_millis(bound / 2));
        }
    }

    #[test]
    fn the_delay_respects_the_servers_retry_after() {
        let retry_after = Duration::from_secs(7);
        let error = Error::ResourceExhausted(CallError {
            retry_after: Some(retry_after),
            ..CallError::local("full")
        });
        assert!(Backoff::new().delay(&error) >= retry_after);
    }

    #[test]
    fn the_delay_leaves_time_for_the_retry() {
        let retry_after = Duration::from_secs(1);
        let busy = Error::ResourceExhausted(CallError {
            retry_after: Some(retry_after),
            ..CallError::local("busy")
        });
        for _ in 0..100 {
            let delay = Backoff::new().delay_within(retry_after + Duration::from_millis(60), &busy);
            assert!(delay.is_some_and(
                |delay| delay >= retry_after && delay <= retry_after + Duration::from_millis(30)
            ));
        }
        assert_eq!(Backoff::new().delay_within(retry_after, &busy), None);
    }

    #[test]
    fn a_non_idempotent_call_is_retried_only_if_unprocessed() {
        let refused = Error::Connect { url: "https://h".into(), reason: "connection refused".into() };
        let untrusted = Error::Certificate { url: "https://h".into(), reason: "UnknownIssuer".into() };
        let rejected = Error::unprocessed("REQUEST_REJECTED");
        let lost = Error::unavailable("the connection was lost");
        let late = Error::no_response(Duration::from_secs(1), None);
        let full = Error::ResourceExhausted(CallError::local("the queue is full"));
        let allowed =
            |error| (RetryPolicy::Idempotent.allows(error), RetryPolicy::IfUnprocessed.allows(error));
        assert_eq!(allowed(&refused), (true, true));
        assert_eq!(allowed(&untrusted), (false, false), "a retry would fail in the same way");
        assert_eq!(allowed(&rejected), (true, true));
        assert_eq!(allowed(&lost), (true, false));
        assert_eq!(allowed(&late), (false, false));
        assert_eq!(allowed(&full), (false, false));
        let busy =
            CallError { retry_after: Some(Duration::ZERO), unprocessed: true, ..CallError::local("busy") };
        assert_eq!(allowed(&Error::ResourceExhausted(busy)), (true, true));
    }

    #[test]
    fn the_proto_files_determine_the_policy() {
        assert_eq!(RetryPolicy::for_method("ack"), RetryPolicy::Idempotent);
        assert_eq!(RetryPolicy::for_method("list_queues"), RetryPolicy::Idempotent);
        assert_eq!(RetryPolicy::for_method("create_token"), RetryPolicy::IfUnprocessed);
        assert_eq!(RetryPolicy::for_method("receive"), RetryPolicy::IfUnprocessed);
        assert_eq!(RetryPolicy::for_method("create_schedule"), RetryPolicy::Idempotent);
        for method in ["delete_schedule", "retry_failures", "delete_failures"] {
            assert_eq!(RetryPolicy::for_method(method), RetryPolicy::IfUnprocessed, "{method}");
        }
    }

    /// A later retry could store the messages twice.
    #[tokio::test(start_paused = true)]
    async fn retries_stop_before_the_deduplication_window_ends() {
        let client = Client::connect_lazily(&Profile::new("http://127.0.0.1:1")).unwrap();
        let client = client.with_deadline(Duration::from_secs(3600));
        for (policy, minutes) in [(RetryPolicy::PUBLISH, 9), (RetryPolicy::Idempotent, 60)] {
            let started_at = Instant::now();
            let lost = |_: Request<()>| async {
                Err::<Response<()>, _>(Status::unavailable("the connection was lost"))
            };
            client.rpc.call_with_retries(policy, (), lost).await.unwrap_err();
            let expected = Duration::from_secs(60 * minutes);
            assert!(
                (expected - Duration::from_secs(5)..=expected).contains(&started_at.elapsed()),
                "{:?}",
                started_at.elapsed()
            );
        }
    }

    #[test]
    fn an_internal_error_is_not_retried() {
        assert!(!RetryPolicy::PUBLISH.allows(&tonic::Status::internal("a mistake of the server").into()));
    }
}
