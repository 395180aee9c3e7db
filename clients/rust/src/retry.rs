//! Which failed calls may be repeated, and after what delay. See "Retries" in docs/reference/protocol.md.
//!
//! Invariant: a call that is neither idempotent nor deduplicated is repeated only if the server certainly did
//! not process it.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Request;

use crate::Error;

/// The snake_case names of the RPCs that have an `idempotency_level`. `build.rs` generates the list.
const IDEMPOTENT_METHODS: &[&str] = &include!(concat!(env!("OUT_DIR"), "/repeatable.rs"));
const DELETE_METHODS: [&str; 5] =
    ["delete_queue", "delete_topic", "delete_binding", "delete_schedule", "revoke_token"];
/// The server remembers a producer for 10 minutes. One minute is left as a margin for transit.
const DEDUPLICATION_WINDOW: Duration = Duration::from_secs(9 * 60);
const ATTEMPT_HEADER: &str = "bbq-attempt";

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Whether a call may be repeated after an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    Idempotent,
    /// Idempotent, if NOT_FOUND from a repeat counts as success.
    Delete,
    /// The server recognizes a repeat by its producer's sequence number.
    Deduplicated,
    /// A repeat would act again.
    IfUnprocessed,
}

impl RetryPolicy {
    pub(crate) fn for_method(method: &str) -> Self {
        match method {
            "publish" | "transact" => Self::Deduplicated,
            _ if DELETE_METHODS.contains(&method) => Self::Delete,
            _ if IDEMPOTENT_METHODS.contains(&method) => Self::Idempotent,
            _ => Self::IfUnprocessed,
        }
    }

    /// The end of the retries of a call that the server may have processed at `uncertain_since`.
    pub(crate) fn limit(self, deadline: Instant, uncertain_since: Instant) -> Instant {
        match self {
            Self::Idempotent | Self::Delete => deadline,
            Self::Deduplicated => deadline.min(uncertain_since + DEDUPLICATION_WINDOW),
            Self::IfUnprocessed => uncertain_since,
        }
    }
}

/// Numbers the attempts of a call, so that the server can refuse one that arrives after a later one.
pub(crate) struct Attempts {
    /// `None` if the call needs no numbers.
    id: Option<String>,
    count: u64,
}

impl Attempts {
    /// Admin calls and cancellations get an id. See "Late attempts" in docs/reference/protocol.md.
    pub(crate) fn for_method(service: &str, method: &str) -> Self {
        Self { id: (service != "queue_service" || method == "cancel_message").then(random_id), count: 0 }
    }

    /// Adds the header of the next attempt to `request`.
    pub(crate) fn number<M>(&mut self, mut request: Request<M>) -> Request<M> {
        self.count += 1;
        if let Some(value) = self.id.as_ref().and_then(|id| format!("{id}.{}", self.count).parse().ok()) {
            request.metadata_mut().insert(ATTEMPT_HEADER, value);
        }
        request
    }
}

/// A unique id: 16 random bytes in hex.
pub(crate) fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Exponential backoff with full jitter.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// The pause after an attempt that took `elapsed` and failed with `error`.
    pub(crate) fn delay(&mut self, error: &Error, elapsed: Duration) -> Duration {
        let bound = BACKOFF_MAX.min(BACKOFF_MIN * (1 << self.failures.min(4)));
        let jitter = bound.mul_f64(rand::random_range(0.0..=1.0));
        self.failures = self.failures.saturating_add(1);
        match (error.is_transport_failure(), self.failures) {
            // A proxy that recycles its connections must not cost a pause.
            (true, 1) => Duration::ZERO,
            // Waiting for a silent server was pause enough, and a session waits only 3 s for its client.
            (true, _) => jitter.saturating_sub(elapsed),
            (false, _) => jitter.saturating_add(error.retry_after().unwrap_or_default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CallError;

    #[test]
    fn admin_calls_have_an_attempt_header_and_publishes_have_none() {
        let headers =
            |service, method| Attempts::for_method(service, method).number(Request::new(())).metadata().len();
        assert_eq!((headers("admin_service", "delete_queue"), headers("queue_service", "publish")), (1, 0));
    }

    #[test]
    fn the_first_repeat_is_immediate_and_later_ones_stay_within_a_doubling_bound() {
        let error = Error::unavailable("gone");
        let bounds = [0, 200, 400, 800, 1000, 1000].map(Duration::from_millis);
        let mut longest = [Duration::ZERO; 6];
        for _ in 0..200 {
            let mut backoff = Backoff::default();
            for longest in &mut longest {
                *longest = backoff.delay(&error, Duration::ZERO).max(*longest);
            }
        }
        // The chance that none of 200 samples is in the upper half of its range is 2^-200.
        for (bound, longest) in bounds.into_iter().zip(longest) {
            assert!((bound / 2..=bound).contains(&longest), "{longest:?} for {bound:?}");
        }
    }

    #[test]
    fn the_delay_respects_the_servers_retry_after() {
        let retry_after = Some(Duration::from_secs(7));
        let error = Error::ResourceExhausted(CallError { retry_after, ..CallError::local("full") });
        assert!(Some(Backoff::default().delay(&error, BACKOFF_MAX)) >= retry_after);
    }

    #[test]
    fn the_proto_files_determine_the_policy() {
        for method in ["ack", "list_queues", "create_schedule"] {
            assert_eq!(RetryPolicy::for_method(method), RetryPolicy::Idempotent, "{method}");
        }
        for method in ["create_token", "receive", "delete_messages", "promote_messages", "redrive_messages"] {
            assert_eq!(RetryPolicy::for_method(method), RetryPolicy::IfUnprocessed, "{method}");
        }
    }

    /// A later retry could store the messages twice.
    #[tokio::test]
    async fn retries_of_a_publish_stop_before_the_server_forgets_it() {
        let now = Instant::now();
        let limit = RetryPolicy::for_method("publish").limit(now + Duration::from_secs(3600), now);
        assert!(limit < now + Duration::from_secs(600));
    }
}
