//! The answer of `ExplainDelivery`, and the wording that several explanations share.
//!
//! Invariant: [`Explanation::text`] is one line, whatever consumers put into their names and errors.

use bbq_api::proto::BlockedReason;
use bbq_engine::FailureKind;
use bbq_types::{Consumer, Millis, Timestamp};

use crate::stats::recent::{QueueEvent, RecentEvent, RecentPast};
use crate::stats::removals::RemovalReason;

/// Why a message or a queue is not being delivered, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    pub reason: BlockedReason,
    /// Whole sentences. The first one can stand alone as a summary.
    pub text: String,
    /// The remedy. Empty if no action is needed.
    pub advice: String,
    /// The further lines of the failure that `text` quotes last, each preceded by a newline.
    pub trace: String,
}

impl Explanation {
    #[must_use]
    pub fn new(reason: BlockedReason, text: String, advice: impl Into<String>) -> Self {
        Self { reason, text, advice: advice.into(), trace: String::new() }
    }

    /// Turns this explanation into the cause of another `reason`, which `summary` describes.
    pub(super) fn causing(self, reason: BlockedReason, summary: &str) -> Self {
        Self { reason, text: format!("{summary} {}", self.text), ..self }
    }

    pub(super) fn add_text(&mut self, sentence: &str) {
        self.text = format!("{} {sentence}", self.text);
    }

    pub(super) fn add_advice(&mut self, sentence: &str) {
        self.advice = format!("{} {sentence}", self.advice).trim_start().to_owned();
    }

    pub(super) fn add_recent_events(&mut self, recent: &RecentPast, now: Timestamp) {
        let events: Vec<_> = recent.events.iter().map(|event| self.describe_event(event, now)).collect();
        if !events.is_empty() {
            self.add_text(&format!("In the last minutes, {}.", events.join("; ")));
        }
    }

    /// Describes an event as a clause, without repeating an error that the text already quotes.
    fn describe_event(&self, event: &RecentEvent, now: Timestamp) -> String {
        let RecentEvent { count, last, last_at, .. } = event;
        let (noun, outcome) = match last {
            QueueEvent::Failed { kind: FailureKind::Nack, .. } => ("attempt", "failed"),
            QueueEvent::Failed { kind: FailureKind::Timeout, .. } => ("attempt", "ran out of time"),
            QueueEvent::Failed { kind: FailureKind::Crash, .. } => ("attempt", "ended with a worker's crash"),
            QueueEvent::Failed { kind: FailureKind::Unhandled, .. } => {
                ("job", "got put back for another worker")
            }
            QueueEvent::ConsumerLeft(_) => ("worker", "disconnected"),
            QueueEvent::DeadLettered => ("message", "moved to the dead-letter queue"),
            QueueEvent::Removed(RemovalReason::Expired) => ("message", "expired"),
            QueueEvent::Removed(RemovalReason::Overflow) => ("message", "got dropped to make room"),
            QueueEvent::Removed(RemovalReason::Discarded) => ("message", "died and got discarded"),
        };
        let detail = match last {
            QueueEvent::Failed { sequence, failure, .. } if !self.text.contains(&quote(&failure.error)) => {
                let consumer = describe_consumer(&failure.consumer);
                format!(": message {sequence} on {consumer}, {}", quote(&failure.error))
            }
            QueueEvent::ConsumerLeft(consumer) => format!(": {}", describe_consumer(consumer)),
            _ => String::new(),
        };
        let which = if *count == 1 { "" } else { ", the last" };
        let age = truncate_to_seconds(now.since(*last_at));
        format!("{} {outcome}{which} {age} ago{detail}", pluralize(*count, noun))
    }
}

/// The first line of an error, in quotation marks.
pub(super) fn quote(error: &str) -> String {
    format!("{:?}", first_line(error))
}

pub(super) fn describe_consumer(Consumer { name, peer, .. }: &Consumer) -> String {
    format!("{} ({peer})", if name.is_empty() { "a consumer" } else { name }).replace('\n', "\\n")
}

pub(super) fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

/// Rounds down to whole seconds, unless the duration is below one second.
pub(super) fn truncate_to_seconds(duration: Millis) -> Millis {
    if duration.0 < 1000 { duration } else { Millis(duration.0 / 1000 * 1000) }
}

pub(super) fn pluralize(count: u64, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}
