//! How a kind's attempts and timeout combine with the settings of its queue; see "Limits of the queue" in
//! docs/reference/tasks.md.
//!
//! Invariant: a setting that an operator can change never keeps a worker from starting.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::kind::Options;
use crate::proto::{DeliveryMode, QueueSettings};
use crate::settlement::AckHandle;
use crate::{CallError, Error, warnings};

/// The most time that a shortened timeout leaves for the hook and the nack.
const TIMEOUT_MARGIN_MAX: Duration = Duration::from_secs(5);
/// Bounds the memory of an [`OutageGuard`]. A forgotten job only gets a further attempt.
const REPEATED_JOBS_MAX: usize = 10_000;

/// The limits of a kind's queue, as the worker has read them at its start.
pub(crate) struct QueueLimits {
    /// Takes the place of the kind's timeout.
    pub(crate) timeout: Option<Duration>,
    /// `None` unless the kind has attempts and the queue has a circuit breaker.
    pub(crate) guard: Option<OutageGuard>,
}

impl QueueLimits {
    /// Warns of each option that the queue overrules. Fails only for an at-most-once queue.
    pub(crate) fn new(kind: &Options, settings: &QueueSettings) -> Result<Self, Error> {
        let Options { name, queue, attempts, mut timeout, .. } = *kind;
        if settings.delivery() == DeliveryMode::AtMostOnce {
            return Err(Error::FailedPrecondition(CallError::local(format!(
                "the kind {name:?} has the at-most-once queue {queue}, which has no attempts, results or \
                 hooks; use another queue, or a plain handler"
            ))));
        }
        if let (Some(attempts), Some(allowed @ 1..)) = (attempts, settings.max_attempts)
            && attempts > allowed
        {
            warnings::warn(&format!(
                "{queue}: the kind {name:?} has {attempts} attempts, but its queue's max_attempts is \
                 {allowed}, so that limit applies"
            ));
        }
        let allowed = duration_of(settings.processing_timeout);
        if !allowed.is_zero() && timeout > Some(allowed) {
            // If the server ended the attempt, the hook could not run.
            let shortened = allowed - (allowed / 10).min(TIMEOUT_MARGIN_MAX);
            timeout = Some(shortened);
            warnings::warn(&format!(
                "{queue}: the kind {name:?} times out after {shortened:?}, because its queue's \
                 processing_timeout is {allowed:?}"
            ));
        }
        let guard = attempts.zip(settings.circuit_breaker.as_ref()).map(|(attempts, breaker)| OutageGuard {
            attempts,
            max_open: duration_of(breaker.max_open),
            history: Mutex::default(),
        });
        Ok(Self { timeout, guard })
    }
}

fn duration_of(setting: Option<prost_types::Duration>) -> Duration {
    setting.unwrap_or_default().try_into().unwrap_or_default()
}

/// Repeats a kind's last attempt until the job is evidently at fault, as a circuit breaker does for the queue's
/// last attempt.
pub(crate) struct OutageGuard {
    attempts: u32,
    max_open: Duration,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    /// The latest start of an attempt that succeeded. A job can finish after an outage has begun.
    succeeded_at: Option<Instant>,
    /// The jobs that have failed their last attempt in this worker, by sequence number.
    repeated: HashMap<u64, FailureTimes>,
}

struct FailureTimes {
    first: Instant,
    latest: Instant,
}

impl OutageGuard {
    pub(crate) fn record_success(&self, job: &AckHandle, started_at: Instant) {
        let mut history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        history.repeated.remove(&job.sequence);
        history.succeeded_at = history.succeeded_at.max(Some(started_at));
    }

    /// Records the failure of a last attempt. Returns whether the job is to become a dead letter.
    pub(crate) fn is_final(&self, job: &AckHandle) -> bool {
        let mut history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let FailureTimes { first, latest } =
            history.repeated.remove(&job.sequence).unwrap_or(FailureTimes { first: now, latest: now });
        // The server counts no failure while the circuit is open, so only a higher number shows one that counted.
        let is_at_fault = job.attempt > self.attempts && history.succeeded_at > Some(latest);
        if is_at_fault || now - first >= self.max_open {
            return true;
        }
        if history.repeated.len() >= REPEATED_JOBS_MAX {
            history.repeated.clear();
        }
        history.repeated.insert(job.sequence, FailureTimes { first, latest: now });
        false
    }
}
