//! Why a message is not delivered, in a sentence for people.

use bbq_types::{Duration, Lease, LeaseOwner, QueueName, Sequence, Timestamp};
use tonic::Status;

use super::{Services, proto};
use crate::broker::{Asked, ClockView, Obstacle};

struct Said {
    obstacle: proto::BlockedReason,
    explanation: String,
    advice: String,
}

impl Services {
    pub(super) async fn explain(
        &self,
        queue: QueueName,
        sequence: u64,
    ) -> Result<proto::ExplainDeliveryResponse, Status> {
        let mut asked = None;
        if sequence > 0 {
            let mut found = None;
            self.find(&queue, vec![sequence], |peeked| found = Some(peeked)).await?;
            let Some(found) = found else { return Ok(self.gone(&queue, sequence).await?.into()) };
            let key = found.message.content.envelope().and_then(|envelope| envelope.key);
            asked = Some(Asked { sequence: Sequence(sequence), priority: found.sub_queue.priority(), key });
        }
        let obstacle = self.broker.explain(queue.clone(), asked).await?;
        let about =
            Subject { queue: &queue, message: asked.map(|asked| asked.sequence), clock: self.broker.clock() };
        Ok(about.say(&obstacle).into())
    }

    async fn gone(&self, queue: &QueueName, sequence: u64) -> Result<Said, Status> {
        let next = self.broker.show(queue.clone()).await?.record.next_sequence;
        let explanation = if sequence >= next.0 {
            format!("Queue {queue} has no message {sequence} yet; the next one gets the number {next}.")
        } else {
            format!(
                "Message {sequence} is not in queue {queue} any more: it was acked, deleted or moved, or it expired."
            )
        };
        Ok(Said { obstacle: proto::BlockedReason::Gone, explanation, advice: String::new() })
    }
}

impl From<Said> for proto::ExplainDeliveryResponse {
    fn from(Said { obstacle, explanation, advice }: Said) -> Self {
        Self { blocked_reason: obstacle.into(), explanation, advice }
    }
}

/// The queue or message that an explanation is about.
struct Subject<'a> {
    queue: &'a QueueName,
    message: Option<Sequence>,
    clock: &'a ClockView,
}

impl Subject<'_> {
    fn say(&self, obstacle: &Obstacle) -> Said {
        let Self { queue, message, .. } = self;
        let it = message.map_or("The next message".to_owned(), |sequence| format!("Message {sequence}"));
        let (obstacle, explanation, advice) = match obstacle {
            Obstacle::Nothing { before: 0 } => {
                (proto::BlockedReason::Unspecified, format!("{it} is delivered next."), String::new())
            }
            Obstacle::Nothing { before } => {
                let text =
                    format!("{it} waits for its turn: up to {before} messages are delivered before it.");
                (proto::BlockedReason::Unspecified, text, "More consumers make the queue shorter.".to_owned())
            }
            Obstacle::Empty => (proto::BlockedReason::Empty, format!("Queue {queue} is empty."), String::new()),
            Obstacle::Paused => (
                proto::BlockedReason::Paused,
                format!("Queue {queue} is paused."),
                format!("Resume it: `bbq queue resume {queue}`."),
            ),
            Obstacle::NoConsumer { has_dead_letters } => (
                proto::BlockedReason::NoConsumer,
                format!("Nobody consumes from queue {queue}."),
                match has_dead_letters { true => format!("These are dead letters: `bbq redrive {queue}` puts them back."), false => "Start a worker.".to_owned() },
            ),
            Obstacle::Busy { consumers, leased } => (
                proto::BlockedReason::Busy,
                format!(
                    "{} of queue {queue} {} as many messages as {}: {leased} altogether.",
                    counted(*consumers, "consumer"),
                    if *consumers == 1 { "has" } else { "have" },
                    if *consumers == 1 { "it wants" } else { "they want" },
                ),
                format!("Start more workers, or see what these are busy with: `bbq leases {queue}`."),
            ),
            Obstacle::ActiveBusy { waiting, leased } => (
                proto::BlockedReason::Busy,
                format!(
                    "Only one consumer of queue {queue} gets messages (single_active_consumer), and it has as many as it wants: {leased}. \
                     {} to take its place.",
                    if *waiting == 1 { "1 other waits".to_owned() } else { format!("{waiting} others wait") },
                ),
                format!("See what it is busy with: `bbq leases {queue}`. More workers don't help."),
            ),
            Obstacle::NoneReady(depth) => {
                let counts = [
                    (depth.leased, "leased"),
                    (depth.delayed, "delayed"),
                    (depth.blocked, "blocked by their ordering key"),
                    (depth.dead, "dead"),
                ];
                let counts = counts.iter().filter(|(count, _)| *count > 0);
                let counts: Vec<_> = counts.map(|(count, state)| format!("{count} {state}")).collect();
                let text = format!("No message of queue {queue} is ready: {}.", counts.join(", "));
                let advice = format!("`bbq peek {queue}` shows them; explain one of them by its number.");
                (
                    if depth.leased > 0 { proto::BlockedReason::Leased } else { proto::BlockedReason::Delayed },
                    text,
                    advice,
                )
            }
            Obstacle::Leased { lease, attempt } => (
                proto::BlockedReason::Leased,
                format!("{it} is with {}, as attempt {attempt}. {}", self.lease_owner(lease), self.rest(lease)),
                match lease.lease_owner {
                    LeaseOwner::Stream(_) => {
                        "If the consumer hangs, kill it: its messages are redelivered when its connection is gone."
                    }
                    LeaseOwner::Receive(_) => {
                        "If nobody settles it, it is redelivered when the lease has run out."
                    }
                }
                .to_owned(),
            ),
            Obstacle::Delayed { until, attempts } => (
                proto::BlockedReason::Delayed,
                match attempts {
                    0 => format!(
                        "{it} is delayed for another {}, until {}.",
                        self.left(*until),
                        self.time(*until)
                    ),
                    _ => format!(
                        "{it} failed ({}) and is tried again in {}, at {}.",
                        counted(u64::from(*attempts), "attempt"),
                        self.left(*until),
                        self.time(*until)
                    ),
                },
                message.map_or(String::new(), |sequence| {
                    let now = format!("`bbq message promote {queue} {sequence}` makes it ready now.");
 match attempts { 0 => now, _ => format!("{now} If it always fails, see the worker's log, then delete it or set max_attempts.") }
                }),
            ),
            Obstacle::Order { first, why } => {
                let first = Self { message: Some(*first), ..*self }.say(why);
                let text = format!("{it} waits, because queue {queue} keeps an order. {}", first.explanation);
                (proto::BlockedReason::Order, text, first.advice)
            }
            Obstacle::Dead { reason, to } => {
                let (state, advice) = match to {
                    Some((dead, false)) => (
                        format!("and waits for its dead-letter queue {dead}, which does not exist"),
                        format!("Create it: `bbq queue create {dead}`."),
                    ),
                    Some((dead, true)) => {
                        (format!("and is moved to queue {dead} once that has room"), String::new())
                    }
                    None => ("and is about to be removed".to_owned(), String::new()),
                };
                (proto::BlockedReason::Dead, format!("{it} was given up ({reason}) {state}."), advice)
            }
            Obstacle::NoRoom => (
                proto::BlockedReason::Limit,
                format!(
                    "{it} waits, because so many messages are leased, delayed or dead that the server can remember no more \
                     (broker.tracked_messages_max)."
                ),
                "Let consumers settle what they hold, or raise the limit.".to_owned(),
            ),
            Obstacle::Behind => (
                proto::BlockedReason::Limit,
                format!("{it} waits for the server's disk, which is slower than the queues need."),
                "Look at the disk: `bbq_commit_seconds` in the metrics says how long a write takes."
                    .to_owned(),
            ),
        };
        Said { obstacle, explanation, advice }
    }

    fn lease_owner(&self, lease: &Lease) -> String {
        let name = if lease.consumer.name.is_empty() { "a consumer" } else { &lease.consumer.name };
        let had = self.clock.since(lease.granted_at);
        format!("{name} ({}), which has had it for {}", lease.consumer.peer, rounded(had))
    }

    fn rest(&self, lease: &Lease) -> String {
        format!("The lease runs out in {} unless it is extended.", self.left(lease.deadline))
    }

    fn left(&self, until: Timestamp) -> Duration {
        rounded(self.clock.until(until))
    }

    fn time(&self, at: Timestamp) -> String {
        super::time::text(self.clock.wall(at))
    }
}

/// Whole seconds, unless it is less than one.
fn rounded(duration: Duration) -> Duration {
    if duration.0 < 1000 { duration } else { Duration(duration.0 / 1000 * 1000) }
}

fn counted(count: u64, what: &str) -> String {
    if count == 1 { format!("1 {what}") } else { format!("{count} {what}s") }
}
