//! Retrying: how long to wait and what may be repeated.
//!
//! It decides delays (exponential, full jitter) and whether an error allows another try. It never makes a call.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{Error, Refusal};

/// The calls that the API marks as safe to repeat, as their methods are called here.
const REPEATABLE: &[&str] = &include!(concat!(env!("OUT_DIR"), "/repeatable.rs"));

/// The rule for repeating a call after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// Doing it twice is doing it once.
    Anytime,
    /// The server knows it again for so long after it came first.
    Known(Duration),
    /// Doing it twice does it twice: only if the server certainly did nothing.
    Unprocessed,
}

impl Repeat {
    /// A numbered Publish is known for 10 minutes. A try may take a while to get there.
    pub(crate) const PUBLISH: Self = Self::Known(Duration::from_secs(9 * 60));
    /// A transaction with an id is known for an hour.
    pub(crate) const TRANSACTION: Self = Self::Known(Duration::from_secs(55 * 60));

    /// The rule that the API gives for a method.
    pub(crate) fn of(method: &str) -> Self {
        if REPEATABLE.contains(&method) { Self::Anytime } else { Self::Unprocessed }
    }

    /// Whether a call that failed so may be made again.
    pub(crate) fn allows(self, error: &Error) -> bool {
        // The others would fail in the same way again.
        let may_pass = match error {
            Error::Unavailable(_) | Error::Connect { .. } => true,
            error => error.retry_after().is_some(),
        };
        match self {
            Self::Anytime | Self::Known(_) => may_pass,
            Self::Unprocessed => may_pass && error.is_unprocessed(),
        }
    }

    /// Whether another try may come so long after the first one that may have had its effect.
    pub(crate) fn allows_after(self, time: Duration) -> bool {
        match self {
            Self::Known(known) => time < known,
            Self::Anytime | Self::Unprocessed => true,
        }
    }
}

/// There is no other try if less than this is left.
const TRY_MIN: Duration = Duration::from_millis(50);

/// Pauses between tries, as `docs/protocol.md` has them: a random part of a bound that doubles.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    bound: Duration,
    initial: Duration,
    max: Duration,
}

impl Backoff {
    /// Up to 100 ms first, up to 2 s in the end.
    pub(crate) fn new() -> Self {
        let initial = Duration::from_millis(100);
        Self { bound: initial, initial, max: Duration::from_secs(2) }
    }

    /// The next delay: at least what the server asked for.
    pub(crate) fn delay(&mut self, error: &Error) -> Duration {
        let jittered = self.bound.mul_f64(rand::random_range(0.0..=1.0));
        self.bound = (self.bound * 2).min(self.max);
        error.retry_after().map_or(jittered, |asked| asked.saturating_add(jittered))
    }

    /// The same, but with time for another try; none if too little is left.
    pub(crate) fn within(&mut self, left: Duration, error: &Error) -> Option<Duration> {
        let asked = error.retry_after().unwrap_or_default();
        let rest = left.checked_sub(asked).filter(|rest| *rest > TRY_MIN)?;
        Some(self.delay(error).min(asked + rest / 2))
    }

    /// Starts over after a success.
    pub(crate) fn reset(&mut self) {
        self.bound = self.initial;
    }
}

/// Goes with a try, and tells whether a connection took it.
#[derive(Clone, Default)]
pub(crate) struct Taken(Arc<AtomicBool>);

impl Taken {
    /// A connection takes this request now.
    pub(crate) fn note<B>(request: &http::Request<B>) {
        if let Some(Self(taken)) = request.extensions().get() {
            taken.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_so(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Adjusts an error that follows a try with an unknown outcome. The error must no longer claim that the server did nothing.
pub(crate) fn after_doubt(mut error: Error) -> Error {
    if let Error::Connect { .. } = error {
        return Error::unavailable(error.to_string());
    }
    if let Error::Unavailable(refusal)
    | Error::DeadlineExceeded(refusal)
    | Error::Unimplemented(refusal)
    | Error::Unauthenticated(refusal)
    | Error::PermissionDenied(refusal) = &mut error
    {
        refusal.unprocessed = false;
    }
    error
}

/// No connection took the call within `deadline`; `before` is how the last try failed.
pub(crate) fn unconnected(deadline: Duration, before: Option<&Error>) -> Error {
    let before = before.map(|error| format!("; before that: {error}")).unwrap_or_default();
    let message = format!("no connection within {deadline:?}{before}");
    Error::DeadlineExceeded(Refusal { unprocessed: true, ..Refusal::local(message) })
}

#[cfg(test)]
mod tests;
