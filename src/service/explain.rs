//! `ExplainDelivery`: describes in prose why a message is not being delivered.
//!
//! The broker finds the reason. This file turns it into an explanation and a suggested remedy.

use bbq_types::{Duration, Lease, LeaseOwner, QueueName, Sequence, Timestamp};
use tonic::Status;

use super::{Services, proto};
use crate::broker::{BlockedReason, ClockView, ExplainTarget};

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
        Ok(subject.explain(&reason).into())
    }

    async fn explain_missing(&self, queue: &QueueName, sequence: u64) -> Result<Explanation, Status> {
        let next = self.broker.show(queue.clone()).await?.record.next_sequence;
        let explanation = if sequence >= next.0 {
            format!("Queue {queue} has no message {sequence} yet; the next sequence number is {next}.")
        } else {
            format!(
                "Message {sequence} is no longer in queue {queue}: it was acked, deleted, moved or expired."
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
            BlockedReason::NoneReady(depth) => {
                let counts = [
                    (depth.leased, "leased"),
                    (depth.delayed, "delayed"),
                    (depth.blocked, "blocked by their ordering key"),
                    (depth.dead, "dead"),
                ];
                let counts = counts.iter().filter(|(count, _)| *count > 0);
                let counts: Vec<_> = counts.map(|(count, state)| format!("{count} {state}")).collect();
                let text = format!("No message of queue {queue} is ready: {}.", counts.join(", "));
                let advice = format!("`bbq peek {queue}` lists them; pass a sequence number to explain one.");
                (
                    if depth.leased > 0 {
                        proto::BlockedReason::Leased
                    } else {
                        proto::BlockedReason::Delayed
                    },
                    text,
                    advice,
                )
            }
            BlockedReason::Leased { lease, attempt } => (
                proto::BlockedReason::Leased,
                format!(
                    "{subject_text} is leased to {}, as attempt {attempt}. {}",
                    self.describe_lease_owner(lease),
                    self.describe_lease_expiry(lease)
                ),
                match lease.lease_owner {
                    LeaseOwner::Stream(_) => {
                        "If the consumer hangs, kill it: its messages are redelivered when it disconnects."
                    }
                    LeaseOwner::Receive(_) => {
                        "Unless it is settled, it is redelivered when the lease expires."
                    }
                }
                .to_owned(),
            ),
            BlockedReason::Delayed { until, attempts } => (
                proto::BlockedReason::Delayed,
                match attempts {
                    0 => format!(
                        "{subject_text} is delayed for another {}, until {}.",
                        self.remaining(*until),
                        self.format_time(*until)
                    ),
                    _ => format!(
                        "{subject_text} failed ({}) and will be retried in {}, at {}.",
                        pluralize(u64::from(*attempts), "attempt"),
                        self.remaining(*until),
                        self.format_time(*until)
                    ),
                },
                message.map_or(String::new(), |sequence| {
                    let promote_advice =
                        format!("`bbq message promote {queue} {sequence}` makes it ready now.");
                    if *attempts == 0 {
                        return promote_advice;
                    }
                    format!(
                        "{promote_advice} If it always fails, check the worker's log, then delete it or set \
      max_attempts."
                    )
                }),
            ),
            BlockedReason::Order { blocker, blocker_reason } => {
                let blocker = Self { message: Some(*blocker), ..*self }.explain(blocker_reason);
                let text = format!(
                    "{subject_text} is blocked because queue {queue} is ordered. {}",
                    blocker.explanation
                );
                (proto::BlockedReason::Order, text, blocker.advice)
            }
            BlockedReason::Dead { reason, dead_letter_queue } => {
                let (state, advice) = match dead_letter_queue {
                    Some((dead_letter_queue, false)) => (
                        format!(
                            "and is waiting for its dead-letter queue {dead_letter_queue}, which does not \
                             exist"
                        ),
                        format!("Create it: `bbq queue create {dead_letter_queue}`."),
                    ),
                    Some((dead_letter_queue, true)) => (
                        format!("and will move to queue {dead_letter_queue} when that queue has capacity"),
                        String::new(),
                    ),
                    None => ("and is about to be removed".to_owned(), String::new()),
                };
                (proto::BlockedReason::Dead, format!("{subject_text} is dead ({reason}) {state}."), advice)
            }
            BlockedReason::TrackingLimit => (
                proto::BlockedReason::Limit,
                format!(
                    "{subject_text} is blocked because the server has reached its limit of leased, delayed \
                     and dead messages (broker.tracked_messages_max)."
                ),
                "Have consumers settle their messages, or raise the limit.".to_owned(),
            ),
            BlockedReason::WaitingForCheckpoint => (
                proto::BlockedReason::Limit,
                format!("{subject_text} is blocked because the server's disk cannot keep up."),
                "Check the disk: the metric `bbq_commit_seconds` shows the write latency.".to_owned(),
            ),
        };
        Explanation { reason, explanation, advice }
    }

    fn describe_lease_owner(&self, lease: &Lease) -> String {
        let name = if lease.consumer.name.is_empty() { "a consumer" } else { &lease.consumer.name };
        let held_for = self.clock.since(lease.granted_at);
        format!("{name} ({}), which has held it for {}", lease.consumer.peer, truncate_to_seconds(held_for))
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

/// Rounds down to whole seconds, unless the duration is below one second.
fn truncate_to_seconds(duration: Duration) -> Duration {
    if duration.0 < 1000 { duration } else { Duration(duration.0 / 1000 * 1000) }
}

fn pluralize(count: u64, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}
