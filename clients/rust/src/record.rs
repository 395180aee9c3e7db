//! The record of an attempt: a log line, and a sample of a histogram. Its keys and outcomes are the same in all
//! clients.
//!
//! A `tracing` subscriber gets the keys as fields. Without one, the record of a failure goes to standard error in logfmt.

use std::fmt;
use std::time::Duration;

use tracing::Level;

use crate::settlement::{AckHandle, Settled};
use crate::warnings;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Succeeded,
    Snoozed,
    Cancelled,
    Retrying,
    Lost,
    Dead,
}

impl Outcome {
    /// The outcome of an attempt that has ended with `settled`.
    pub(crate) fn of(handle: &AckHandle, settled: Settled) -> Self {
        match settled {
            Settled::Acked => Self::Succeeded,
            _ if handle.is_cancel_requested() => Self::Cancelled,
            // An at-most-once message does not come back, even after a snooze.
            _ if handle.is_at_most_once => Self::Dead,
            Settled::Snoozed => Self::Snoozed,
            Settled::Nacked if !handle.last_attempt => Self::Retrying,
            Settled::Nacked | Settled::DeadLettered => Self::Dead,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Succeeded => "succeeded",
            Self::Snoozed => "snoozed",
            Self::Cancelled => "cancelled",
            Self::Retrying => "retrying",
            Self::Lost => "lost",
            Self::Dead => "dead",
        }
    }
}

pub(crate) struct Record<'a> {
    pub(crate) handle: &'a AckHandle,
    pub(crate) id: &'a str,
    pub(crate) duration: Duration,
    pub(crate) outcome: Outcome,
    pub(crate) error: Option<&'a str>,
    pub(crate) stack: Option<&'a str>,
}

impl Record<'_> {
    /// Measures the attempt, and logs it if it has failed or belongs to a kind.
    pub(crate) fn write(&self) {
        if self.outcome == Outcome::Snoozed && self.handle.is_put_back() {
            return;
        }
        let AckHandle { source, kind, failure_policy, .. } = self.handle;
        source.tracing().measure(source.queue(), kind, self.outcome.name(), self.duration);
        // The target and level of an event must be constants.
        macro_rules! emit {
            ($target:literal, $level:expr, $text:literal) => {
                tracing::event!(
                    target: $target,
                    $level,
                    queue = self.handle.source.queue(),
                    task = self.handle.kind.as_str(),
                    id = self.id,
                    sequence = self.handle.sequence,
                    attempt = self.handle.attempt,
                    duration_ms = u64::try_from(self.duration.as_millis()).unwrap_or(u64::MAX),
                    outcome = self.outcome.name(),
                    error = self.error,
                    stack = self.stack.map(tracing::field::display),
                    $text
                )
            };
        }
        match self.outcome {
            // An error after the handler's own settlement is reported nowhere else.
            Outcome::Succeeded | Outcome::Snoozed | Outcome::Cancelled if self.error.is_none() => {
                // Only the job of a kind has a failure policy.
                if failure_policy.get().is_some() {
                    emit!("bbq_client::attempt::ended", Level::INFO, "an attempt ended");
                }
            }
            _ if !warnings::has_subscriber() => warnings::print(&self.to_string()),
            Outcome::Lost => emit!("bbq_client::attempt::lost", Level::WARN, "a handler failed"),
            Outcome::Dead => emit!("bbq_client::attempt::failed", Level::ERROR, "a handler failed"),
            Outcome::Retrying | Outcome::Succeeded | Outcome::Snoozed | Outcome::Cancelled => {
                emit!("bbq_client::attempt::failed", Level::WARN, "a handler failed");
            }
        }
    }
}

impl fmt::Display for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AckHandle { source, kind, sequence, attempt, .. } = self.handle;
        write!(f, "queue={} task={} id={}", quote(source.queue()), quote(kind), quote(self.id))?;
        write!(f, " sequence={sequence} attempt={attempt}")?;
        write!(f, " duration_ms={} outcome={}", self.duration.as_millis(), self.outcome.name())?;
        if let Some(error) = self.error {
            write!(f, " error={}", quote(error))?;
        }
        if let Some(stack) = self.stack {
            write!(f, "\n{stack}")?;
        }
        Ok(())
    }
}

fn quote(value: &str) -> String {
    let is_special = |c: char| c.is_whitespace() || c.is_control() || matches!(c, '"' | '=');
    if value.is_empty() || value.contains(is_special) {
        warnings::escape(&serde_json::Value::from(value).to_string())
    } else {
        warnings::escape(value)
    }
}
