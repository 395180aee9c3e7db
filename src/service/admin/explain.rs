//! `ExplainDelivery`: describes in prose why a message is not being delivered.
//!
//! The broker finds the reason, and remembers the queue's recent events. This file turns both into an
//! explanation and a suggested remedy.
//!
//! An explanation is one line. Only that of a single message may go on, with the further lines of a failure.

use bbq_broker::{
    BlockedReason, ClockView, DelayCause, ExplainTarget, FailureKind, NamedBinding, PageRequest, QueueEvent,
    QueueView, RecentEvent, RecentPast, RemovalReason, RouteExplanation, UnroutableTopic,
    dead_letter_attribute,
};
use bbq_types::{
    Consumer, Duration, Failure, Lease, LeaseOwner, PackedAttributes, QueueName, Sequence, Timestamp,
};
use tonic::Status;

use super::selection::Filter;
use crate::service::caller::{Caller, Permission};
use crate::service::status::InvalidField;
use crate::service::{Services, proto, validate};

struct Explanation {
    reason: proto::BlockedReason,
    explanation: String,
    advice: String,
}

impl Services {
    pub(super) async fn explain(
        &self,
        caller: &Caller,
        queue: QueueName,
        sequence: u64,
    ) -> Result<proto::ExplainDeliveryResponse, Status> {
        let view = self.broker.show(queue.clone()).await?;
        let mut target = None;
        let mut expires_at = None;
        let mut is_lost = false;
        if sequence > 0 {
            let mut peeked = None;
            self.find_messages(&queue, vec![sequence], |found| peeked = Some(found)).await?;
            let Some(peeked) = peeked else {
                return Ok(self.explain_missing(caller, &view, sequence).await?.into());
            };
            let envelope = peeked.message.content.envelope().unwrap_or_default();
            let key = envelope.key;
            is_lost = peeked.message.content.is_lost();
            expires_at = view.record.settings.expires_at(peeked.message.published_at, envelope.time_to_live);
            target = Some(ExplainTarget {
                sequence: Sequence(sequence),
                priority: peeked.sub_queue.priority(),
                key,
                fairness_key: peeked.message.content.fairness_key(),
            });
        }
        let reason = self.broker.explain(queue.clone(), target).await?;
        let recent = self.broker.recent_past(queue.clone()).await?;
        let subject = Subject {
            queue: &queue,
            view: &view,
            expires_at,
            recent: &recent,
            message: target.map(|target| target.sequence),
            clock: self.broker.clock(),
        };
        let mut explained = subject.explain(&reason);
        if target.is_none() {
            explained.explanation = first_line(&explained.explanation).to_owned();
        }
        // The failures of other messages concern this one only if they take up the queue's workers.
        let concerns_workers = matches!(
            explained.reason,
            proto::BlockedReason::NoConsumer
                | proto::BlockedReason::Busy
                | proto::BlockedReason::Crashing
                | proto::BlockedReason::WorkerThrottled
        );
        if target.is_none() || concerns_workers {
            subject.add_recent_events(&mut explained);
        }
        if view.has_damage {
            explained.explanation =
                format!("Messages of {queue} are damaged on the disk, and the queue waits for their repair.");
            "In a cluster, start or remove the nodes that are down. If none is and this lasts, purge the queue or restore a backup.".clone_into(&mut explained.advice);
        } else if is_lost {
            explained.explanation = format!(
                "Disk damage has destroyed message {sequence}. When its turn comes, it becomes a dead letter without a body."
            );
            "Publish it again.".clone_into(&mut explained.advice);
        }
        if reason == BlockedReason::Empty {
            self.explain_emptiness(caller, &subject, &mut explained).await?;
        }
        Ok(explained.into())
    }

    /// The dead-letter queue of `view`, if it exists and the caller may manage it.
    async fn visible_dead_letter_queue(&self, caller: &Caller, view: &QueueView) -> Option<QueueView> {
        let found = self.clone().find_dead_letter_queue(caller, &view.record).await;
        caller.audit.set_object(view.record.name.as_str());
        found.ok().flatten()
    }

    /// Adds where the messages of an empty queue may have gone, or when the next one comes.
    async fn explain_emptiness(
        &self,
        caller: &Caller,
        subject: &Subject<'_>,
        explained: &mut Explanation,
    ) -> Result<(), Status> {
        let queue = subject.queue;
        let mut add = |explanation: String, advice: String| {
            explained.explanation = format!("{} {explanation}", explained.explanation);
            explained.advice = format!("{} {advice}", explained.advice).trim().to_owned();
        };
        let topics = self.broker.unroutable_topics(queue.clone()).await?;
        if let Some(UnroutableTopic { topic, messages, last_routing_key: key, last_at }) =
            topics.into_iter().find(|it| caller.can_see_name(it.topic.as_str()))
        {
            if subject.last_loss().is_none_or(|loss| loss.last_at <= last_at) {
                explained.reason = proto::BlockedReason::Unroutable;
            }
            add(
                format!(
                    "Topic {topic}, to which it is bound, has dropped {} that matched no binding, the last with the routing key {key:?}.",
                    pluralize(messages, "message")
                ),
                format!("`bbq explain --topic {topic} --routing-key {key:?}` shows the bindings."),
            );
        }
        if let Some(dead) = self
            .visible_dead_letter_queue(caller, subject.view)
            .await
            .filter(|dead| dead.depth.messages() > 0)
        {
            let text = format!(
                "Its dead-letter queue {} holds {}.",
                dead.record.name,
                pluralize(dead.depth.messages(), "message")
            );
            add(text, format!("`bbq failures {queue}` shows why they failed."));
        }
        let schedules = self
            .broker
            .schedules(PageRequest { from: String::new(), count: 100 }, Some(queue.clone()))
            .await?
            .items;
        let next = schedules.iter().filter_map(|(name, it)| Some((it.next_run?, name, &it.problem))).min();
        match next {
            Some((at, name, problem)) if problem.is_empty() => {
                add(
                    format!(
                        "Schedule {name} publishes next at {}.",
                        crate::service::wire::format_rfc3339(at)
                    ),
                    String::new(),
                );
            }
            Some((_, name, problem)) => {
                add(format!("Schedule {name} {problem}."), String::new());
            }
            None => {}
        }
        Ok(())
    }

    /// Explains a message that has moved to the dead-letter queue. `None` if it is not known to have.
    async fn explain_dead_letter(
        &self,
        caller: &Caller,
        view: &QueueView,
        sequence: u64,
    ) -> Result<Option<Explanation>, Status> {
        let queue = &view.record.name;
        let reason = proto::BlockedReason::DeadLettered;
        let Some(dead) = self.visible_dead_letter_queue(caller, view).await else { return Ok(None) };
        let name = &dead.record.name;
        let attributes = [("queue", queue.to_string()), ("sequence", sequence.to_string())];
        let filter = Filter::new(
            "",
            0,
            attributes.map(|(key, value)| (format!("bbq-dead-letter-{key}"), value)).into(),
        )?;
        let page = self.peek_matching(name, &filter, PageRequest { from: Sequence(0), count: 1 }).await?;
        let Some(found) = page.items.first().map(|peeked| &peeked.message) else {
            let place =
                if page.next.is_some() { "is not among the first messages of" } else { "has since left" };
            let explanation = format!("Message {sequence} became a dead letter, and {place} {name}.");
            let advice =
                format!("`bbq failures {queue} --search TEXT` finds dead letters by their error or body.");
            return Ok(view.record.dead_letter_log.contains(Sequence(sequence)).then_some(Explanation {
                reason,
                explanation,
                advice,
            }));
        };
        let attribute = |key| dead_letter_attribute(&found.content, key);
        let attempts =
            pluralize(attribute("attempts").and_then(|text| text.parse().ok()).unwrap_or(0), "attempt");
        let why = attribute("reason").unwrap_or_default();
        let error = attribute("error");
        let error = error
            .filter(|error| *error != why)
            .map(|error| format!(" Its last error: {:?}.", first_line(&error)))
            .unwrap_or_default();
        let explanation = format!(
            "Message {sequence} is in the dead-letter queue {name}, as message {}, after {attempts}: {:?}.{error}",
            found.sequence,
            first_line(&why)
        );
        Ok(Some(Explanation {
            reason,
            explanation,
            advice: format!(
                "Fix the cause. `bbq failures {queue}` groups the dead letters by error, and with `--group ID --retry` returns a group."
            ),
        }))
    }

    /// Explains where a topic would route a message.
    pub(super) async fn explain_route(
        &self,
        caller: &Caller,
        request: proto::ExplainDeliveryRequest,
    ) -> Result<proto::ExplainDeliveryResponse, Status> {
        if !request.queue.is_empty() || request.sequence > 0 {
            return Err(InvalidField::new(
                "topic",
                "set either queue and sequence, or topic, routing_key and attributes",
            )
            .into());
        }
        let topic: bbq_types::TopicName = request
            .topic
            .parse()
            .map_err(|error: bbq_types::NameError| InvalidField::new("topic", error.to_string()))?;
        caller.authorize_topic(&[Permission::Manage], &topic)?;
        let key = validate::routing_key("routing_key", &request.routing_key)?;
        let attributes =
            PackedAttributes::from(&validate::parse_attribute_filter("attributes", request.attributes)?);
        let RouteExplanation { queues, queue_count, bindings } =
            self.broker.explain_route(topic.clone(), key, attributes).await?;
        let subject = format!("A message with the routing key {:?}", request.routing_key);
        let name = |(queue, origin, _): &(QueueName, _, _)| {
            if caller.can_see_queue(queue, *origin) {
                queue.to_string()
            } else {
                "a queue that you may not see".to_owned()
            }
        };
        let (reason, explanation, advice) = match queues.first() {
            None => {
                let describe = |NamedBinding { queue, pattern, attributes }: &NamedBinding| {
                    let attributes =
                        if attributes.is_empty() { String::new() } else { format!(" with {attributes:?}") };
                    format!("{:?}{attributes} to {queue}", pattern.to_string())
                };
                let visible: Vec<_> =
                    bindings.iter().filter(|it| caller.can_see(&it.queue)).map(describe).collect();
                let listed = if visible.is_empty() {
                    String::new()
                } else {
                    format!(" Its bindings include {}.", visible.join(", "))
                };
                (
                    proto::BlockedReason::Unroutable,
                    format!("{subject} matches no binding of topic {topic}, and is dropped.{listed}"),
                    "Correct the routing key, or bind a queue: in a pattern, `*` matches one word and `#` any number.".to_owned(),
                )
            }
            Some(full @ (.., Some(_))) => (
                proto::BlockedReason::Full,
                format!("{subject} is rejected, because it is routed to {}, which is full.", name(full)),
                "Consume or purge that queue, or raise its limit.".to_owned(),
            ),
            Some(_) => {
                let names = queues.iter().map(name).collect::<Vec<_>>().join(", ");
                let more = if queue_count > queues.len() { ", and others" } else { "" };
                (
                    proto::BlockedReason::Unspecified,
                    format!("{subject} goes to {names}{more}."),
                    String::new(),
                )
            }
        };
        Ok(Explanation { reason, explanation, advice }.into())
    }

    async fn explain_missing(
        &self,
        caller: &Caller,
        view: &QueueView,
        sequence: u64,
    ) -> Result<Explanation, Status> {
        let queue = &view.record.name;
        let next = view.record.next_sequence;
        if sequence < next.0
            && let Some(explained) = self.explain_dead_letter(caller, view, sequence).await?
        {
            return Ok(explained);
        }
        let explanation = if sequence >= next.0 {
            format!("Queue {queue} has no message {sequence} yet; the next sequence number is {next}.")
        } else {
            format!(
                "Message {sequence} is no longer in queue {queue}: it was acked, deleted, expired, or \
                 moved, for example to the dead-letter queue."
            )
        };
        let mut explained =
            Explanation { reason: proto::BlockedReason::Gone, explanation, advice: String::new() };
        if sequence < next.0 {
            let recent = self.broker.recent_past(queue.clone()).await?;
            let subject = Subject {
                queue,
                view,
                recent: &recent,
                message: None,
                expires_at: None,
                clock: self.broker.clock(),
            };
            subject.add_recent_events(&mut explained);
        }
        Ok(explained)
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
    view: &'a QueueView,
    recent: &'a RecentPast,
    message: Option<Sequence>,
    /// When the time to live of `message` ends, if it has one and the caller has named it.
    expires_at: Option<Timestamp>,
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
                let (reason, advice) = match self.last_loss().map(|loss| &loss.last) {
                    None => (proto::BlockedReason::Empty, String::new()),
                    Some(QueueEvent::Removed(reason)) => {
                        (proto::BlockedReason::Dropped, removal_advice(queue, *reason))
                    }
                    Some(_) => (proto::BlockedReason::DeadLettered, String::new()),
                };
                (reason, format!("Queue {queue} is empty."), advice)
            }
            BlockedReason::Paused => (
                proto::BlockedReason::Paused,
                format!("Queue {queue} is paused."),
                format!("Resume it: `bbq queue resume {queue}`."),
            ),
            BlockedReason::NoConsumer { leased: leased @ 1.., .. } => (
                proto::BlockedReason::NoConsumer,
                format!(
                    "Queue {queue} has no consumers that ask for messages now. Workers that poll or are \
                     reconnecting hold {leased} of its messages."
                ),
                "They take more when they return. Start a worker if the backlog grows.".to_owned(),
            ),
            BlockedReason::NoConsumer { is_dead_letter_queue: true, .. } => (
                proto::BlockedReason::NoConsumer,
                format!("Queue {queue} has no consumers."),
                format!("These are dead letters: `bbq redrive {queue}` returns them to their source queues."),
            ),
            BlockedReason::NoConsumer { .. } => return self.explain_no_consumer(),
            BlockedReason::Busy { consumers, leased, oldest } => (
                proto::BlockedReason::Busy,
                format!(
                    "{} of queue {queue} {} reached the in-flight limit of messages or bytes, with {leased} leased in total.{}",
                    pluralize(*consumers, "consumer"),
                    if *consumers == 1 { "has" } else { "have" },
                    self.describe_oldest_lease(oldest.as_ref()),
                ),
                match oldest {
                    Some((_, lease)) if lease.is_of_plain_stream() => format!(
                        "Check that this consumer acks or nacks every delivery. Start more workers, or see what \
                         they are processing: `bbq leases {queue}`."
                    ),
                    _ => format!("Start more workers, or see what they are processing: `bbq leases {queue}`."),
                },
            ),
            BlockedReason::WorkersThrottled { consumer, until } => (
                proto::BlockedReason::WorkerThrottled,
                format!(
                    "The only workers of queue {queue} with free slots are throttled, because they keep failing \
                     or have let a lease expire; any others are busy. The next to get more is {}, in {}.",
                    describe_consumer(consumer),
                    self.remaining(*until)
                ),
                format!(
                    "Repair or restart them, or start healthy ones: `bbq workers {queue}` shows which are \
                     throttled. A worker's first ack ends that."
                ),
            ),
            BlockedReason::RetriesReserved { consumer, until } => (
                proto::BlockedReason::Busy,
                format!(
                    "The next messages of queue {queue} are retries, which wait for a worker that has not just \
                     failed. Those are busy. In {}, {} may take them.",
                    self.remaining(*until),
                    describe_consumer(consumer)
                ),
                self.failure_advice(),
            ),
            BlockedReason::ActiveConsumerBusy { standby_consumers: waiting, leased, oldest } => (
                proto::BlockedReason::Busy,
                format!(
                    "Queue {queue} has single_active_consumer set, and the active consumer has reached its \
                     in-flight limit of {leased}. {} on standby.{}",
                    if *waiting == 1 {
                        "1 other consumer is".to_owned()
                    } else {
                        format!("{waiting} other consumers are")
                    },
 self.describe_oldest_lease(oldest.as_ref()),
                ),
                format!("Run `bbq leases {queue}` to see what it is processing. More workers will not help."),
            ),
            BlockedReason::NoneReady { depth, example } => {
                let counts = [
                    (depth.leased, "leased"),
                    (depth.scheduled, "scheduled"),
                    (depth.retrying, "retrying"),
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
                } else if depth.retrying > 0 {
                    proto::BlockedReason::Retrying
                } else {
                    proto::BlockedReason::Scheduled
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
                    _ if lease.is_final => {
                        "The consumer must ack or nack it to free its slot. It is never redelivered."
                    }
                    _ if self.view.record.settings.processing_timeout > Duration(0) => {
                        "If its jobs need longer, raise the queue's processing_timeout."
                    }
                    LeaseOwner::Stream(_) => {
                        "If the consumer hangs, kill it, and its messages are redelivered. With a \
                         processing_timeout, the queue ends such attempts by itself."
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
            BlockedReason::Successor => (
                proto::BlockedReason::Busy,
                format!("{subject_text} waits until an older message with its id has ended."),
                format!("`bbq leases {queue}` shows who has that one."),
            ),
            BlockedReason::Suspect { sequence, crashes, held } => (
                proto::BlockedReason::Busy,
                format!(
                    "Message {sequence} is suspected of crashing consumers: {crashes} disconnected while \
                     they held it. A worker holds one such message at a time in all its queues, and none \
                     can take another now{}.",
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
            BlockedReason::Failed { sequence, reason, failure, crashes } => {
                let subject = Self { message: Some(*sequence), ..*self };
                return subject.explain_failed(*sequence, reason, failure, *crashes);
            }
            BlockedReason::Order { blocker, blocker_reason } => {
                let blocker = Self { message: Some(*blocker), expires_at: None, ..*self }.explain(blocker_reason);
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
            BlockedReason::RateLimit { limit, ready } => (
                proto::BlockedReason::RateLimit,
                format!(
                    "Queue {queue} has a rate limit of {limit}, so delivering its {} takes about {}.",
                    pluralize(*ready, "ready message"),
                    truncate_to_seconds(Duration(
                        ready.saturating_mul(limit.period.0) / u64::from(limit.messages.max(1))
                    ))
                ),
                format!(
                    "Wait, or raise it: `bbq queue update {queue} --rate RATE`. More workers will not help."
                ),
            ),
            BlockedReason::KeyLimit { limit } => (
                proto::BlockedReason::KeyLimit,
                format!(
                    "{subject_text} waits because its fairness key has {} in flight, the queue's max_in_flight_per_key.",
                    pluralize((*limit).into(), "message")
                ),
                format!(
                    "`bbq leases {queue}` shows who holds them, and until when. If those jobs are healthy, raise max_in_flight_per_key; more workers will not help."
                ),
            ),
            BlockedReason::CircuitOpen { opened_at, times_out_at, failure, has_consumers, probe, next_probe_at } => (
                proto::BlockedReason::CircuitOpen,
                format!(
                    "The circuit of queue {queue} opened {} ago, because its messages kept failing. {} Failures use no attempts, for another {} at most.{}",
                    truncate_to_seconds(self.clock.since(*opened_at)),
                    self.describe_probe(probe.as_ref(), *next_probe_at),
                    self.remaining(*times_out_at),
                    describe_example_failure(failure.as_ref()),
                ),
                format!(
                    "{}Fix what the handler depends on; the first ack closes the circuit. If that is healthy, the probes are bad or snoozing messages: `bbq failures {queue}` groups the errors.",
                    if *has_consumers {
                        ""
                    } else {
                        "No worker is connected now; start one, or no probe is sent. "
                    }
                ),
            ),
            BlockedReason::Priority { lower, higher } => (
                proto::BlockedReason::Priority,
                format!(
                    "{} priority {}, and waits as long as messages of a higher priority are ready, now of priority {}.",
                    if message.is_some() {
                        format!("{subject_text} has")
                    } else {
                        format!("Part of queue {queue} has")
                    },
                    lower.number(),
                    higher.number(),
                ),
                "Deliver faster than those arrive, or give the lower priority a queue of its own.".to_owned(),
            ),
            BlockedReason::Failing { example, failure } => (
                proto::BlockedReason::Failing,
                format!(
                    "The messages of queue {queue} are delivered, but keep failing. Message {example} failed on {} with {:?}.",
                    describe_consumer(&failure.consumer),
                    first_line(&failure.error)
                ),
                self.failure_advice(),
            ),
            BlockedReason::Full { exceeded, reason } => {
                let Explanation { explanation, advice, .. } = self.explain(reason);
                let unit = exceeded.unit;
                let setting = exceeded.unit.setting();
                (
                    proto::BlockedReason::Full,
                    format!(
                        "Queue {queue} is full and rejects publishes: it holds {}, and {setting} is {}. {explanation}",
                        unit.format(exceeded.current),
                        exceeded.limit
                    ),
                    format!("{advice} To accept more, raise {setting}.").trim_start().to_owned(),
                )
            }
            BlockedReason::LeaseMemory => (
                proto::BlockedReason::Limit,
                format!(
                    "{subject_text} waits because {} has used up its share of the server's memory for leased \
                     messages. Queue {queue} gets further leases as earlier ones end.",
                    describe_namespace(queue)
                ),
                "Have the consumers of that namespace hold fewer messages at once (`bbq workers` lists them), \
                 or raise the server's `memory`. More workers will not help."
                    .to_owned(),
            ),
            BlockedReason::LookAhead { depth, failure } => (
                proto::BlockedReason::LookAhead,
                format!(
                    "{subject_text} waits, whatever its key, because BY_KEY queue {queue} looks no further \
                     ahead. It has {} blocked behind their keys and {} retrying, and {} has used up its share of \
                     the server's memory for those. With a `memory` of 256 MiB, one queue can have 194,000 \
                     blocked messages or 37,000 failing keys, and fewer if errors are long or other state takes \
                     the room.{}",
                    pluralize(depth.blocked, "message"),
                    depth.retrying,
                    describe_namespace(queue),
                    describe_example_failure(failure.as_ref()),
                ),
                format!(
                    "Get those keys moving: `bbq failures {queue}` groups their errors, and `bbq leases {queue}` \
                     shows the slow ones. Or delete their messages, or raise `memory`. More workers will not help."
                ),
            ),
            BlockedReason::WaitingForCheckpoint => (
                proto::BlockedReason::Limit,
                format!("{subject_text} is blocked because the server's disk cannot keep up."),
                "Check the disk: the metric `bbq_commit_seconds` shows the write latency.".to_owned(),
            ),
        };
        Explanation { reason, explanation, advice }
    }

    /// The latest event since the last ack by which a message has left the queue.
    fn last_loss(&self) -> Option<&RecentEvent> {
        self.recent
            .since_last_ack()
            .find(|it| matches!(it.last, QueueEvent::DeadLettered | QueueEvent::Removed(_)))
    }

    /// Explains a queue without consumers. The remedy depends on how the last ones went.
    fn explain_no_consumer(&self) -> Explanation {
        let queue = self.queue;
        let has_left = self.recent.events.iter().any(|it| matches!(it.last, QueueEvent::ConsumerLeft(_)));
        let (reason, advice) = match self.recent.last_failure() {
            Some((sequence, FailureKind::Crash)) => {
                let sequence = Some(sequence).filter(|&it| self.message.is_none_or(|message| message == it));
                (proto::BlockedReason::Crashing, crash_advice(queue, sequence))
            }
            Some((_, FailureKind::Timeout)) => (
                proto::BlockedReason::NoConsumer,
                "Find out whether the worker has died or hangs, and start it again. If its jobs are merely \
                 slow, extend their leases, or raise lease_duration or processing_timeout."
                    .to_owned(),
            ),
            _ if has_left => (
                proto::BlockedReason::NoConsumer,
                "Find out why the worker has stopped, and start it again.".to_owned(),
            ),
            _ if self.view.activity.acked > 0 => (
                proto::BlockedReason::NoConsumer,
                "Messages have been acked, so a worker may be between two polls. If none is, start one."
                    .to_owned(),
            ),
            _ => (proto::BlockedReason::NoConsumer, "Start a worker.".to_owned()),
        };
        Explanation { reason, explanation: format!("Queue {queue} has no consumers."), advice }
    }

    /// Explains a message that waits or is leased for `reason`, and adds its last failure.
    fn explain_failed(
        &self,
        sequence: Sequence,
        reason: &BlockedReason,
        failure: &Failure,
        crashes: Option<u8>,
    ) -> Explanation {
        let mut explained = self.explain(reason);
        match (reason, crashes) {
            // Starting a worker, or promoting the message, may just cause the next crash.
            (BlockedReason::NoConsumer { .. } | BlockedReason::Delayed { .. }, Some(crashes)) => {
                explained.explanation = format!(
                    "{} Message {sequence} is suspected of crashing consumers: {crashes} disconnected while they \
                     held it.",
                    explained.explanation
                );
                explained.advice = crash_advice(self.queue, Some(sequence));
                if explained.reason == proto::BlockedReason::NoConsumer {
                    explained.reason = proto::BlockedReason::Crashing;
                }
            }
            // The load is not the problem.
            (
                BlockedReason::NotBlocked { .. }
                | BlockedReason::Busy { .. }
                | BlockedReason::Leased { is_disconnected: false, .. },
                _,
            ) => explained.advice = self.failure_advice(),
            _ => {}
        }
        let (summary, trace) = failure.error.split_at(first_line(&failure.error).len());
        explained.explanation = format!(
            "{} Message {sequence} last failed {} ago, at {}, on {}: {summary:?}.{trace}",
            explained.explanation,
            truncate_to_seconds(self.clock.since(failure.at)),
            self.format_time(failure.at),
            describe_consumer(&failure.consumer),
        );
        explained
    }

    /// Adds a sentence about the queue's recent events to the first line of the explanation.
    fn add_recent_events(&self, explained: &mut Explanation) {
        let (line, trace) = explained.explanation.split_at(first_line(&explained.explanation).len());
        let events: Vec<_> =
            self.recent.events.iter().filter_map(|it| self.describe_event(it, line)).collect();
        if !events.is_empty() {
            explained.explanation = format!("{line} In the last minutes, {}.{trace}", events.join("; "));
        }
    }

    /// Describes an event as a clause, without repeating a failure that `said` has already quoted.
    fn describe_event(&self, event: &RecentEvent, said: &str) -> Option<String> {
        let RecentEvent { count, last, last_at, .. } = event;
        let (noun, outcome) = match last {
            QueueEvent::Failed { kind: FailureKind::Nack, .. } => ("attempt", "failed"),
            QueueEvent::Failed { kind: FailureKind::Timeout, .. } => ("attempt", "ran out of time"),
            QueueEvent::Failed { kind: FailureKind::Crash, .. } => ("attempt", "ended with a worker's crash"),
            QueueEvent::ConsumerLeft(_) => ("worker", "disconnected"),
            QueueEvent::DeadLettered => ("message", "moved to the dead-letter queue"),
            QueueEvent::Removed(RemovalReason::Expired) => ("message", "expired"),
            QueueEvent::Removed(RemovalReason::Overflow) => ("message", "got dropped to make room"),
            QueueEvent::Removed(RemovalReason::Discarded) => ("message", "died and got discarded"),
        };
        let detail = match last {
            QueueEvent::Failed { sequence, failure, .. } => {
                let error = format!("{:?}", first_line(&failure.error));
                match (said.contains(&error), count) {
                    (true, 1) => return None,
                    (true, _) => String::new(),
                    (false, _) => {
                        format!(": message {sequence} on {}, {error}", describe_consumer(&failure.consumer))
                    }
                }
            }
            QueueEvent::ConsumerLeft(consumer) => format!(": {}", describe_consumer(consumer)),
            QueueEvent::DeadLettered | QueueEvent::Removed(_) => String::new(),
        };
        let which = if *count == 1 { "" } else { ", the last" };
        let age = truncate_to_seconds(self.clock.since(*last_at));
        Some(format!("{} {outcome}{which} {age} ago{detail}", pluralize(*count, noun)))
    }

    fn describe_probe(&self, probe: Option<&(Sequence, Lease)>, next_probe_at: Timestamp) -> String {
        let next = match self.remaining(next_probe_at) {
            Duration(0) => "as soon as a worker can take one".to_owned(),
            wait => format!("in {wait}"),
        };
        match probe {
            Some((sequence, lease)) => format!(
                "It is half-open: message {sequence} is the probe, leased to {}. Without a result, another \
                 follows {next}.",
                self.describe_lease_owner(lease)
            ),
            None => format!("It delivers nothing but one message as a probe, {next}."),
        }
    }

    fn failure_advice(&self) -> String {
        let queue = self.queue;
        let delete = self
            .message
            .map(|sequence| {
                format!(" If the message itself is bad, remove it: `bbq message delete {queue} {sequence}`.")
            })
            .unwrap_or_default();
        format!(
            "Fix the handler or what it depends on: `bbq failures {queue}` groups the errors.{delete} More workers help only if this one is broken."
        )
    }

    fn explain_delay(&self, subject_text: &str, until: Timestamp, cause: DelayCause) -> Explanation {
        let queue = self.queue;
        let expires_first = self.expires_at.filter(|&at| at <= until);
        let remaining = self.remaining(until);
        let until = self.format_time(until);
        let mut explanation = match cause {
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
        if let Some(at) = expires_first {
            explanation =
                format!("{explanation} But its time to live ends before that, in {}.", self.remaining(at));
        }
        let advice = self.message.map_or(String::new(), |sequence| {
            let promote = format!("`bbq message promote {queue} {sequence}` makes it ready now");
            match cause {
                DelayCause::Queue(_) => format!("{promote}, together with all earlier messages."),
                DelayCause::Retry { attempts_max: 0, .. } => {
                    format!("{promote}. If it always fails, delete it or set max_attempts.")
                }
                DelayCause::Retry { attempts_max, has_breaker: false, .. } => {
                    format!(
                        "{promote}. The queue gives up after {}.",
                        pluralize(attempts_max.into(), "attempt")
                    )
                }
                DelayCause::Retry { attempts_max, .. } => format!(
                    "{promote}. The queue gives up after {}, but its circuit breaker repeats the last one until \
                     another message succeeds. Once the failures have lasted for max_open, messages die again.",
                    pluralize(attempts_max.into(), "attempt")
                ),
                DelayCause::Own | DelayCause::Snooze => format!("{promote}."),
            }
        });
        let reason = match cause {
            DelayCause::Retry { .. } => proto::BlockedReason::Retrying,
            DelayCause::Own | DelayCause::Queue(_) | DelayCause::Snooze => proto::BlockedReason::Scheduled,
        };
        Explanation { reason, explanation, advice }
    }

    fn describe_lease_owner(&self, lease: &Lease) -> String {
        let held_for = truncate_to_seconds(self.clock.since(lease.granted_at));
        format!("{}, which has held it for {held_for}", describe_consumer(&lease.consumer))
    }

    /// A sentence to append, with its leading space. Empty if nothing is leased.
    fn describe_oldest_lease(&self, oldest: Option<&(Sequence, Lease)>) -> String {
        oldest.map_or_else(String::new, |(sequence, lease)| {
            format!(" Message {sequence} is leased to {}.", self.describe_lease_owner(lease))
        })
    }

    fn describe_lease_expiry(&self, lease: &Lease) -> String {
        let remaining = self.remaining(lease.deadline);
        if self.view.record.settings.processing_deadline(lease.granted_at) == Some(lease.deadline) {
            return format!("The queue's processing_timeout ends the attempt in {remaining}.");
        }
        format!("The lease expires in {remaining} unless it is extended.")
    }

    fn remaining(&self, until: Timestamp) -> Duration {
        truncate_to_seconds(self.clock.until(until))
    }

    fn format_time(&self, at: Timestamp) -> String {
        crate::service::wire::format_rfc3339(self.clock.wall(at))
    }
}

/// `suspect` is the message that the explanation is about, if a crash has been recorded for it.
fn crash_advice(queue: &QueueName, suspect: Option<Sequence>) -> String {
    let advice =
        "Find out why the workers died before you start them again: check their logs and memory limits.";
    let Some(sequence) = suspect else { return advice.to_owned() };
    format!(
        "{advice} Every message that a worker held is a suspect, so message {sequence} may be harmless. If the \
         logs show that it kills them, remove it: `bbq message delete {queue} {sequence}`."
    )
}

fn removal_advice(queue: &QueueName, reason: RemovalReason) -> String {
    match reason {
        RemovalReason::Expired => format!(
            "Consume messages within their time to live, or raise it. To keep expired ones, set \
             dead_letter_expired on {queue}."
        ),
        RemovalReason::Overflow => {
            format!(
                "Queue {queue} drops its oldest messages when it is full. Add workers, or raise its limit."
            )
        }
        RemovalReason::Discarded => {
            format!("Fix the cause. To keep dead letters, unset discard_dead_letters on {queue}.")
        }
    }
}

fn describe_namespace(queue: &QueueName) -> String {
    match queue.namespace() {
        "" => "the default namespace".to_owned(),
        namespace => format!("namespace {namespace}"),
    }
}

/// A sentence with a leading space, or nothing.
fn describe_example_failure(failure: Option<&(Sequence, Failure)>) -> String {
    failure.map_or_else(String::new, |(sequence, failure)| {
        format!(" Message {sequence} failed with {:?}.", first_line(&failure.error))
    })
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
