//! `ExplainDelivery`: describes in prose why a message is not being delivered.
//!
//! The broker finds the reason. This file turns it into an explanation and a suggested remedy.
//!
//! An explanation is one line. Only that of a single message may go on, with the further lines of a failure.

use bbq_types::{Consumer, Duration, Lease, LeaseOwner, QueueName, Sequence, Timestamp};
use tonic::Status;

use super::{Services, proto};
use crate::broker::{BlockedReason, ClockView, DelayCause, ExplainTarget};

struct Explanation {
    reason: proto::BlockedReason,
    explanation: String,
    advice: String,
}

impl Services {
    pub(super) async fn explain(
        &self,
        queue: QueueName,
        sequence: u64,
    ) -> Result<proto::ExplainDeliveryResponse, Status> {
        let mut target = None;
        if sequence > 0 {
            let mut peeked = None;
            self.find_messages(&queue, vec![sequence], |found| peeked = Some(found)).await?;
            let Some(peeked) = peeked else {
                return Ok(self.explain_missing(&queue, sequence).await?.into());
            };
            let key = peeked.message.content.envelope().and_then(|envelope| envelope.key);
            target = Some(ExplainTarget {
                sequence: Sequence(sequence),
                priority: peeked.sub_queue.priority(),
                key,
            });
        }
        let reason = self.broker.explain(queue.clone(), target).await?;
        let subject = Subject {
            queue: &queue,
            message: target.map(|target| target.sequence),
            clock: self.broker.clock(),
        };
        let mut explained = subject.explain(&reason);
        if target.is_none() {
            explained.explanation = first_line(&explained.explanation).to_owned();
        }
        Ok(explained.into())
    }

    async fn explain_missing(&self, queue: &QueueName, sequence: u64) -> Result<Explanation, Status> {
        let next = self.broker.show(queue.clone()).await?.record.next_sequence;
        let explanation = if sequence >= next.0 {
            format!("Queue {queue} has no message {sequence} yet; the next sequence number is {next}.")
        } else {
            format!(
                "Message {sequence} is no longer in queue {queue}: it was acked, deleted, expired, or \
                 moved, for example to the dead-letter queue."
            )
        };
        Ok(Explanation { reason: proto::BlockedReason::Gone, explanation, advice: String::new() })
    }
}

impl From<Explanation> for proto::ExplainDeliveryResponse {
    fn from(Explanation { reason, explanation, advice }: Explanation) -> Self {
        Self { blocked_reason: reason.into(), explanation, advice }
    }
}

/// The queue or message that an explanation is about.
struct Subject<'a> {
    queue: &'a QueueName,
    message: Option<Sequence>,
    clock: &'a ClockView,
}

impl Subject<'_> {
    fn explain(&self, reason: &BlockedReason) -> Explanation {
        let Self { queue, message, .. } = self;
        let subject_text =
            message.map_or("The next message".to_owned(), |sequence| format!("Message {sequence}"));
        let (reason, explanation, advice) = match reason {
            BlockedReason::NotBlocked { messages_ahead: 0 } => (
                proto::BlockedReason::Unspecified,
                format!("{subject_text} is delivered next."),
                String::new(),
            ),
            BlockedReason::NotBlocked { messages_ahead: before } => {
                let text = format!("{subject_text} is waiting behind up to {before} other messages.");
                (
                    proto::BlockedReason::Unspecified,
                    text,
                    "Add consumers to drain the queue faster.".to_owned(),
                )
            }
            BlockedReason::Empty => {
                (proto::BlockedReason::Empty, format!("Queue {queue} is empty."), String::new())
            }
            BlockedReason::Paused => (
                proto::BlockedReason::Paused,
                format!("Queue {queue} is paused."),
                format!("Resume it: `bbq queue resume {queue}`."),
            ),
            BlockedReason::NoConsumer { is_dead_letter_queue } => (
                proto::BlockedReason::NoConsumer,
                format!("Queue {queue} has no consumers."),
                if *is_dead_letter_queue {
                    format!(
                        "These are dead letters: `bbq redrive {queue}` returns them to their source queues."
                    )
                } else {
                    "Start a worker.".to_owned()
                },
            ),
            BlockedReason::Busy { consumers, leased } => (
                proto::BlockedReason::Busy,
                format!(
                    "{} of queue {queue} {} reached the in-flight limit, with {leased} leased in total.",
                    pluralize(*consumers, "consumer"),
                    if *consumers == 1 { "has" } else { "have" },
                ),
                format!("Start more workers, or see what they are processing: `bbq leases {queue}`."),
            ),
            BlockedReason::ActiveConsumerBusy { standby_consumers: waiting, leased } => (
                proto::BlockedReason::Busy,
                format!(
                    "Queue {queue} has single_active_consumer set, and the active consumer has reached its \
                     in-flight limit of {leased}. {} on standby.",
                    if *waiting == 1 {
                        "1 other consumer is".to_owned()
                    } else {
                        format!("{waiting} other consumers are")
                    },
                ),
                format!("Run `bbq leases {queue}` to see what it is processing. More workers will not help."),
            ),
            BlockedReason::NoneReady { depth, example } => {
                let counts = [
                    (depth.leased, "leased"),
                    (depth.delayed, "delayed"),
                    (depth.blocked, "blocked by their ordering key"),
                    (depth.dead, "dead"),
                ];
                let counts = counts.iter().filter(|(count, _)| *count > 0);
                let counts: Vec<_> = counts.map(|(count, state)| format!("{count} {state}")).collect();
                let mut text = format!("No message of queue {queue} is ready: {}.", counts.join(", "));
                let mut advice =
                    format!("`bbq peek {queue}` lists them; pass a sequence number to explain one.");
                if let Some((sequence, reason)) = example {
                    let example = Self { message: Some(*sequence), ..*self }.explain(reason);
                    text = format!("{text} {}", example.explanation);
                    advice = format!("{} {advice}", example.advice).trim_start().to_owned();
                }
                let reason = if depth.leased > 0 {
                    proto::BlockedReason::Leased
                } else {
                    proto::BlockedReason::Delayed
                };
                (reason, text, advice)
            }
            BlockedReason::Leased { lease, attempt, is_disconnected: true } => (
                proto::BlockedReason::Leased,
                format!(
                    "{subject_text} is leased to {}, as attempt {attempt}. That consumer has disconnected, \
                     and keeps the lease if it reconnects within {}.",
                    self.describe_lease_owner(lease),
                    self.remaining(lease.deadline)
                ),
                "Wait: unless the consumer returns, the message is then redelivered.".to_owned(),
            ),
            BlockedReason::Leased { lease, attempt, is_disconnected: false } => (
                proto::BlockedReason::Leased,
                format!(
                    "{subject_text} is leased to {}, as attempt {attempt}. {}",
                    self.describe_lease_owner(lease),
                    self.describe_lease_expiry(lease)
                ),
                match lease.lease_owner {
                    LeaseOwner::Stream(_) => {
                        "If the consumer hangs, kill it, and its messages are redelivered. The queue's \
                         processing_timeout ends such attempts by itself."
                    }
                    LeaseOwner::Receive(_) => {
                        "Unless it is settled, it is redelivered after the lease expires."
                    }
                }
                .to_owned(),
            ),
            BlockedReason::Delayed { until, cause } => {
                return self.explain_delay(&subject_text, *until, *cause);
            }
            BlockedReason::Suspect { sequence, crashes, held } => (
                proto::BlockedReason::Busy,
                format!(
                    "Message {sequence} is suspected of crashing consumers: {crashes} disconnected while \
                     they held it. A consumer holds one such message at a time, and none can take another \
                     now{}.",
                    held.map(|held| format!(": one holds message {held}")).unwrap_or_default()
                ),
                format!("Start more workers, or see what they are processing: `bbq leases {queue}`."),
            ),
            BlockedReason::LaterLease { later, until } => (
                proto::BlockedReason::Order,
                format!(
                    "{subject_text} waits for message {later}, which comes after it in the order and is \
                     still leased to a Receive call. That lease expires in {} unless it is extended.",
                    self.remaining(*until)
                ),
                format!("Settle message {later}, or wait. `bbq leases {queue}` shows who holds it."),
            ),
            BlockedReason::Failed { reason, failure } => {
                let Explanation { reason, explanation, advice } = self.explain(reason);
                let (summary, trace) = failure.error.split_at(first_line(&failure.error).len());
                let text = format!(
                    "{explanation} {subject_text} last failed {} ago, at {}, on {}: {summary:?}.{trace}",
                    truncate_to_seconds(self.clock.since(failure.at)),
                    self.format_time(failure.at),
                    describe_consumer(&failure.consumer),
                );
                (reason, text, advice)
            }
            BlockedReason::Order { blocker, blocker_reason } => {
                let blocker = Self { message: Some(*blocker), ..*self }.explain(blocker_reason);
                let text = format!(
                    "{subject_text} is blocked because queue {queue} is ordered. {}",
                    blocker.explanation
                );
                (proto::BlockedReason::Order, text, blocker.advice)
            }
            BlockedReason::Dead { reason, stall_reason } => {
                let subject_text = message.map_or("A message".to_owned(), |_| subject_text);
                let (state, advice) = match stall_reason {
                    Some(stall_reason) => {
                        (format!("cannot move: {}", stall_reason.cause()), stall_reason.remedy(queue))
                    }
                    None => ("is about to leave the queue".to_owned(), String::new()),
                };
                (
                    proto::BlockedReason::Dead,
                    format!("{subject_text} is dead ({}) and {state}.", first_line(reason)),
                    advice,
                )
            }
            BlockedReason::TrackingLimit => (
                proto::BlockedReason::Limit,
                format!(
                    "{subject_text} is blocked because its consumer has used up its share of the memory for \
                     leased and dead messages and the retries of ordered queues."
                ),
                "Have consumers settle their messages, wait for the retries or delete them, or raise the \
                 server's `memory`. More workers do not help."
                    .to_owned(),
            ),
            BlockedReason::WaitingForCheckpoint => (
                proto::BlockedReason::Limit,
                format!("{subject_text} is blocked because the server's disk cannot keep up."),
                "Check the disk: the metric `bbq_commit_seconds` shows the write latency.".to_owned(),
            ),
        };
        Explanation { reason, explanation, advice }
    }

    fn explain_delay(&self, subject_text: &str, until: Timestamp, cause: DelayCause) -> Explanation {
        let (queue, remaining, until) = (self.queue, self.remaining(until), self.format_time(until));
        let explanation = match cause {
            DelayCause::Own => format!("{subject_text} is delayed for another {remaining}, until {until}."),
            DelayCause::Queue(delay) => format!(
                "{subject_text} is delayed for another {remaining}, until {until}, because queue {queue} \
                 delays every message by {delay}."
            ),
            DelayCause::Snooze => {
                format!("{subject_text} is snoozed for another {remaining}, until {until}.")
            }
            DelayCause::Retry { attempts, .. } => format!(
                "{subject_text} failed ({}) and will be retried in {remaining}, at {until}.",
                pluralize(attempts.into(), "attempt")
            ),
        };
        let advice = self.message.map_or(String::new(), |sequence| {
            let promote = format!("`bbq message promote {queue} {sequence}` makes it ready now");
            match cause {
                DelayCause::Queue(_) => format!("{promote}, together with all earlier messages."),
                DelayCause::Retry { attempts_max: 0, .. } => {
                    format!("{promote}. If it always fails, delete it or set max_attempts.")
                }
                DelayCause::Retry { attempts_max, .. } => {
                    format!(
                        "{promote}. The queue gives up after {}.",
                        pluralize(attempts_max.into(), "attempt")
                    )
                }
                DelayCause::Own | DelayCause::Snooze => format!("{promote}."),
            }
        });
        Explanation { reason: proto::BlockedReason::Delayed, explanation, advice }
    }

    fn describe_lease_owner(&self, lease: &Lease) -> String {
        let held_for = truncate_to_seconds(self.clock.since(lease.granted_at));
        format!("{}, which has held it for {held_for}", describe_consumer(&lease.consumer))
    }

    fn describe_lease_expiry(&self, lease: &Lease) -> String {
        format!("The lease expires in {} unless it is extended.", self.remaining(lease.deadline))
    }

    fn remaining(&self, until: Timestamp) -> Duration {
        truncate_to_seconds(self.clock.until(until))
    }

    fn format_time(&self, at: Timestamp) -> String {
        super::wire::format_rfc3339(self.clock.wall(at))
    }
}

fn describe_consumer(Consumer { name, peer, .. }: &Consumer) -> String {
    format!("{} ({peer})", if name.is_empty() { "a consumer" } else { name }).replace('\n', "\\n")
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

/// Rounds down to whole seconds, unless the duration is below one second.
fn truncate_to_seconds(duration: Duration) -> Duration {
    if duration.0 < 1000 { duration } else { Duration(duration.0 / 1000 * 1000) }
}

fn pluralize(count: u64, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}
