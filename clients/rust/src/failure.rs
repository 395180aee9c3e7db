//! Errors that a worker's handler returns, and the nack (negative acknowledgement) that each one leads to.
//!
//! [`Permanent`], [`RetryAfter`] and [`Snooze`] are recognised anywhere in an error's source chain, so they
//! can be wrapped, for example by `anyhow`. Any other error requeues the message with the queue's backoff.

use std::{error::Error as StdError, fmt, time::Duration};

/// How far a chain of causes is followed. A faulty `source` can make it endless.
const CAUSES_MAX: usize = 64;

/// The error of a handler. Any error converts into it.
pub type HandlerError = Box<dyn StdError + Send + Sync>;

/// A handler error that dead-letters the message immediately, with this error as the reason.
///
/// ```
/// use bbq_client::{Delivery, Permanent};
///
/// async fn greet(job: Delivery) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
///     let name = std::str::from_utf8(job.body()).map_err(Permanent::new)?;
///     println!("hello {name}");
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Permanent {
    reason: String,
    #[source]
    action: Action,
}

/// A handler error that requeues the message after the given delay, instead of the queue's backoff. The
/// attempt counts.
///
/// ```
/// use std::time::Duration;
///
/// use bbq_client::{Delivery, RetryAfter};
///
/// async fn call_back(job: Delivery) -> Result<(), RetryAfter> {
///     Err(RetryAfter::new(Duration::from_secs(60), "the line is busy"))
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct RetryAfter {
    reason: String,
    #[source]
    action: Action,
}

/// Returned by a handler that cannot process its message yet, for example because of a rate limit. The
/// message comes back after the given delay. This is no failure, so the attempt does not count.
///
/// ```
/// async fn call_api(job: bbq_client::Delivery) -> Result<(), bbq_client::Snooze> {
///     Err(bbq_client::Snooze::new(std::time::Duration::from_secs(1)))
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("snoozed")]
pub struct Snooze(#[source] Action);

/// A [`Snooze`] of a job that this worker cannot run and another may. The server shows `problem` until the job's next
/// delivery.
#[derive(Debug, thiserror::Error)]
#[error("{problem}")]
pub(crate) struct Unhandled {
    pub(crate) problem: String,
    pub(crate) source: Snooze,
}

/// The handler's choice for the message. It is the `source` of the errors above, because some wrappers, such
/// as `io::Error`, hide the wrapped error and expose only its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Action {
    #[error("do not retry")]
    DeadLetter,
    #[error("retry after {0:?}")]
    RetryAfter(Duration),
    #[error("deliver again after {0:?}")]
    Snooze(Duration),
}

impl Permanent {
    /// `reason` is stored with the dead-lettered message. It may be another error.
    #[must_use]
    pub fn new(reason: impl fmt::Display) -> Self {
        Self { reason: format!("{reason:#}"), action: Action::DeadLetter }
    }
}

impl RetryAfter {
    /// Retries after `delay`. `reason` is logged, and may be another error.
    #[must_use]
    pub fn new(delay: Duration, reason: impl fmt::Display) -> Self {
        Self { reason: format!("{reason:#}"), action: Action::RetryAfter(delay) }
    }
}

impl Snooze {
    /// Delivers the message again after `delay`.
    #[must_use]
    pub fn new(delay: Duration) -> Self {
        Self(Action::Snooze(delay))
    }
}

/// `error`, its source, and so on.
pub(crate) fn causes<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source()).take(CAUSES_MAX)
}
