//! Errors that a worker's handler returns, and the nack (negative acknowledgement) that each one leads to.
//!
//! [`Permanent`], [`RetryAfter`] and [`Snooze`] are recognised anywhere in an error's source chain, so they
//! can be wrapped, for example by `anyhow`. Any other error requeues the message with the queue's backoff.

use std::{error::Error as StdError, fmt, time::Duration};

use crate::report::Report;
use crate::{Nack, panic};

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

/// How a handler failed.
pub(crate) struct Failure {
    pub(crate) nack: Nack,
    pub(crate) report: Report,
}

impl Failure {
    /// Reads a handler's error. Its methods and its `Drop` are the application's code, so each may panic.
    pub(crate) fn of(error: HandlerError) -> Self {
        let action =
            panic::catch(|| causes(&*error).find_map(<dyn StdError>::downcast_ref::<Action>).copied());
        let report = panic::catch(|| Report::of(&*error)).unwrap_or_else(|_| Report::unprintable());
        let _ = panic::catch(|| drop(error));
        let nack = match action.ok().flatten() {
            Some(Action::DeadLetter) => Nack::dead_letter(report.reason()),
            Some(Action::RetryAfter(delay)) => Nack { reason: report.reason(), ..Nack::after(delay) },
            Some(Action::Snooze(delay)) => Nack::snooze(delay),
            None => Nack { reason: report.reason(), ..Nack::new() },
        };
        Self { nack, report }
    }
}

/// `error`, its source, and so on.
pub(crate) fn causes<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source()).take(CAUSES_MAX)
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    fn nack_for(error: impl Into<HandlerError>) -> Nack {
        let nack = Failure::of(error.into()).nack;
        // `anyhow` adds frames if RUST_BACKTRACE is set.
        Nack { reason: nack.reason.lines().next().unwrap_or_default().to_owned(), ..nack }
    }

    #[test]
    fn a_wrapped_failure_still_decides_the_nack() {
        let permanent = || Permanent::new("it is empty");
        let dead_letter_nack = Nack::dead_letter("it is empty");
        assert_eq!(nack_for(permanent()), dead_letter_nack);
        assert_eq!(nack_for(anyhow::Error::from(permanent())), dead_letter_nack);
        let wrapped = Err::<(), _>(permanent()).context("job 7").unwrap_err();
        assert_eq!(nack_for(wrapped), Nack::dead_letter("job 7: it is empty"));
        let retry_after = RetryAfter::new(Duration::from_secs(5), "busy");
        assert_eq!(
            nack_for(anyhow::Error::from(retry_after)),
            Nack { reason: "busy".into(), ..Nack::after(Duration::from_secs(5)) }
        );
    }

    #[test]
    fn any_error_becomes_a_one_line_reason() {
        assert_eq!(nack_for("no\n  luck"), Nack { reason: "no luck".into(), ..Nack::new() });
        let io = std::io::Error::other(Permanent::new("deep inside"));
        assert!(nack_for(io).dead_letter);
    }
}
