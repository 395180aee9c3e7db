//! Failures of handlers, and what they say about the message.
//!
//! It decides how to give a message back whose handler failed. It never does it.

use std::{borrow::Cow, error::Error as StdError, fmt, time::Duration};

use crate::Nack;

/// The error of a handler. Any error converts into it.
pub type HandlerError = Box<dyn StdError + Send + Sync>;

/// Fails a handler for good: the message is dead-lettered at once, with this as the reason.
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permanent {
    why: String,
    verdict: Verdict,
}

/// Fails a handler for now: the message comes again after so long, instead of the queue's own delay.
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryAfter {
    why: String,
    verdict: Verdict,
}

/// The outcome for the message. It is the source of the errors above, because some wrappers expose only the source of the wrapped error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    DeadLetter,
    RetryAfter(Duration),
}

impl Permanent {
    /// With this reason, which may be another error.
    #[must_use]
    pub fn new(why: impl fmt::Display) -> Self {
        Self { why: why.to_string(), verdict: Verdict::DeadLetter }
    }
}

impl RetryAfter {
    /// After so long, with this reason, which may be another error.
    #[must_use]
    pub fn new(delay: Duration, why: impl fmt::Display) -> Self {
        Self { why: why.to_string(), verdict: Verdict::RetryAfter(delay) }
    }
}

impl fmt::Display for Permanent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl fmt::Display for RetryAfter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DeadLetter => f.write_str("no other attempt"),
            Self::RetryAfter(delay) => write!(f, "again after {delay:?}"),
        }
    }
}

impl StdError for Permanent {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&self.verdict)
    }
}

impl StdError for RetryAfter {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&self.verdict)
    }
}

impl StdError for Verdict {}

/// How to give back a message whose handler failed so.
pub(crate) fn nack(error: &(dyn StdError + 'static)) -> Nack {
    let mut nack = Nack { reason: in_one_line(error), ..Nack::new() };
    match causes(error).find_map(<dyn StdError>::downcast_ref::<Verdict>) {
        Some(Verdict::DeadLetter) => nack.dead_letter = true,
        Some(Verdict::RetryAfter(delay)) => nack.delay = Some(*delay),
        None => {}
    }
    nack
}

/// An error with its causes, where it does not name them itself.
fn in_one_line(error: &(dyn StdError + 'static)) -> String {
    let mut text = String::new();
    for cause in causes(error).filter(|cause| !cause.is::<Verdict>()) {
        let said = cause.to_string();
        let said: Cow<'_, str> = if said.contains('\n') {
            said.lines().map(str::trim).collect::<Vec<_>>().join(" ").into()
        } else {
            said.into()
        };
        if !text.contains(said.as_ref()) {
            text = if text.is_empty() { said.into_owned() } else { format!("{text}: {said}") };
        }
    }
    text
}

fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    fn of(error: impl Into<HandlerError>) -> Nack {
        nack(error.into().as_ref())
    }

    #[test]
    fn a_failure_says_what_becomes_of_the_message_however_it_is_wrapped() {
        let permanent = || Permanent::new("it is empty");
        let dead = Nack::dead_letter("it is empty");
        assert_eq!(of(permanent()), dead);
        assert_eq!(of(anyhow::Error::from(permanent())), dead);
        let wrapped = Err::<(), _>(permanent()).context("job 7").unwrap_err();
        assert_eq!(of(wrapped), Nack::dead_letter("job 7: it is empty"));
        let later = RetryAfter::new(Duration::from_secs(5), "busy");
        assert_eq!(
            of(anyhow::Error::from(later)),
            Nack { reason: "busy".into(), ..Nack::after(Duration::from_secs(5)) }
        );
    }

    #[test]
    fn any_error_is_a_reason_of_one_line() {
        assert_eq!(of("no\n  luck"), Nack { reason: "no luck".into(), ..Nack::new() });
        let io = std::io::Error::other(Permanent::new("deep inside"));
        assert!(of(io).dead_letter);
    }
}
