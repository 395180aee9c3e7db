//! `ExplainDelivery`: says why a message, or a whole queue, is not being delivered, and suggests a remedy.
//!
//! The dispatcher says why it has stopped. This module puts that into words, and adds the state of one message,
//! the message that others wait for, and recent events. The message to explain is resident, because the call
//! has waited for a page fault.

mod holds;
mod limits;
pub(crate) mod requests;
mod route;

use bbq_api::proto::BlockedReason as Reason;
use bbq_engine::{FailureKind, Queue};
use bbq_types::{
    DeliveryState, DeliveryStatus, Failure, FairnessKey, LEASE_DEFAULT, Lane, LaneKind, Lease, LeaseOwner,
    LeaseOwnerId, Millis, OrderingKey, Priority, QueueName, Sequence, Timestamp,
};

pub use self::route::RouteExplanation;
pub(crate) use self::route::explain_route;
use super::explanation::{Explanation, describe_consumer, first_line, pluralize, quote, truncate_to_seconds};
use crate::dispatch::blocked::Blocked;
use crate::error::BrokerError;
use crate::maintenance::stalled::StallReason;
use crate::state::State;
use crate::stats::recent::{QueueEvent, RecentPast};

/// The most tracked messages that are searched for an example.
const TRACKED_SCAN_MAX: usize = 4096;
/// The number of failures without an ack from which a queue counts as failing.
const FAILING_STREAK_MIN: u64 = 3;
const CRASH_ADVICE: &str =
    "Find out why the workers died before you start them again: check their logs and memory limits.";

/// The message to explain, with the properties that only the store knows.
#[derive(Clone, Copy, Debug)]
pub struct ExplainTarget {
    pub sequence: Sequence,
    pub priority: Priority,
    pub key: Option<OrderingKey>,
    pub fairness_key: Option<FairnessKey>,
    /// When its time to live ends, if it has one.
    pub expires_at: Option<Timestamp>,
    /// The name of the hold on its kind, if there is one.
    pub kind_group: Option<FairnessKey>,
}

impl ExplainTarget {
    fn groups(self) -> impl Iterator<Item = FairnessKey> {
        self.kind_group.into_iter().chain(self.fairness_key)
    }
}

/// Explains one queue, right after it has been dispatched.
pub(crate) struct Explainer<'a> {
    pub(crate) state: &'a State,
    pub(crate) queue: &'a Queue,
    pub(crate) now: Timestamp,
    /// Why the dispatcher has stopped.
    pub(crate) blocked: Blocked,
    /// Why the queue's dead letters cannot move.
    pub(crate) stall_reason: Option<StallReason>,
}

impl Explainer<'_> {
    /// Explains one message or, if `message` is `None`, the whole queue.
    pub(crate) fn explain(&self, message: Option<ExplainTarget>) -> Explanation {
        let mut explained = match message {
            Some(target) => self.message(target),
            None => self.with_fullness(self.whole_queue()),
        };
        if message.is_none() {
            self.add_holds(&mut explained);
        }
        // The failures of other messages concern this one only if they take up the queue's workers.
        let concerns_workers = matches!(
            explained.reason,
            Reason::NoConsumer | Reason::Busy | Reason::Crashing | Reason::WorkerThrottled
        );
        if message.is_none() || concerns_workers {
            explained.add_recent_events(&self.recent(), self.now);
            // The events now stand between the first line of the message's error and the rest.
            if !explained.trace.is_empty()
                && let Some(target) = message
            {
                let heading = format!("\nThe error of message {} continues:", target.sequence);
                explained.trace.insert_str(0, &heading);
            }
        }
        explained
    }

    fn with_fullness(&self, mut explained: Explanation) -> Explanation {
        let Some(exceeded) = route::fullness(self.state, self.queue) else { return explained };
        let setting = exceeded.unit.setting();
        let summary = format!(
            "Queue {} is full and rejects publishes: it holds {}, and {setting} is {}.",
            self.name(),
            exceeded.unit.format(exceeded.current),
            exceeded.limit
        );
        explained.add_advice(&format!("To accept more, raise {setting}."));
        explained.causing(Reason::Full, &summary)
    }

    fn whole_queue(&self) -> Explanation {
        let queue = self.queue;
        let depth = queue.depth();
        if depth.messages() == 0 {
            return self.empty();
        }
        if queue.settings().paused {
            return self.paused();
        }
        // Stalled dead letters come first: unlike leased or delayed messages, they need an operator.
        if depth.dead > 0
            && let Some(sequence) = example_of(queue)
            && (depth.ready == 0 || self.stall_reason.is_some())
        {
            return self.sequence(sequence);
        }
        if let Some(open) = self.open_circuit() {
            return open;
        }
        // Every message is leased, delayed or blocked by its key.
        if depth.ready == 0 {
            return self.any_unhandled().unwrap_or_else(|| self.none_ready());
        }
        if depth.ready == queue.paused_count(self.now) {
            return self.held(None);
        }
        // A FIFO queue waits for its first message, whatever its consumers do.
        let waits_for_first =
            queue.fifo_head().is_none() || matches!(self.blocked, Blocked::Order | Blocked::NoConsumer);
        if waits_for_first && let Some(blocker) = queue.blocked_by(Sequence(u64::MAX), None) {
            return match queue.fifo_head().filter(|&head| head < blocker) {
                // The first message is ready again, while a Receive call still holds a later one.
                Some(head) => self.sequence(head),
                None => self.behind(None, self.sequence(blocker)),
            };
        }
        // A suspect that no worker is left for may be the reason why none is.
        if matches!(self.blocked, Blocked::Suspects | Blocked::NoConsumer) {
            let lanes = queue.lanes().filter(|lane| lane.kind == LaneKind::Suspects);
            let first = lanes.filter_map(|lane: Lane| queue.resident_in(lane).next()).last();
            let head = queue.fifo_head().filter(|&head| queue.is_suspect(head));
            if let Some(suspect) = first.map(|position| position.sequence).or(head) {
                return self.sequence(suspect);
            }
        }
        let explained = self.ready(None);
        // Failures may have led to these, but "keep failing" would give the wrong remedy.
        if matches!(self.blocked, Blocked::WorkersThrottled(..))
            || matches!(explained.reason, Reason::LookAhead | Reason::Held)
        {
            return explained;
        }
        self.failing().unwrap_or(explained)
    }

    /// Explains an empty queue by how its last message left.
    fn empty(&self) -> Explanation {
        let name = self.name();
        let loss = self.recent().since_last_ack().find_map(|event| match event.last {
            QueueEvent::DeadLettered => {
                Some((Reason::DeadLettered, format!("`bbq failures {name}` shows why its messages failed.")))
            }
            QueueEvent::Removed(reason) => {
                Some((Reason::Dropped, format!("Messages were dropped because {}.", reason.advice())))
            }
            QueueEvent::Failed { .. } | QueueEvent::ConsumerLeft(_) => None,
        });
        let (reason, advice) = loss.unwrap_or((Reason::Empty, String::new()));
        Explanation::new(reason, format!("Queue {name} is empty."), advice)
    }

    /// Counts the messages by state, and explains the one that best shows what the queue waits for.
    fn none_ready(&self) -> Explanation {
        let queue = self.queue;
        let name = self.name();
        let depth = queue.depth();
        let example = example_of(queue).filter(|&sequence| queue.delivery_state(sequence).is_some());
        // The messages that the queue's `delay` holds back have no delivery state.
        if let (None, Some(barrier)) = (example, queue.delay_barrier())
            && depth.scheduled > 0
            && depth.blocked == 0
        {
            return self.queue_delay(None, queue.held_back_until(barrier).unwrap_or_default());
        }
        let counts = [
            (depth.leased, "leased"),
            (depth.scheduled, "scheduled"),
            (depth.retrying, "retrying"),
            (depth.blocked, "blocked by their ordering key or id"),
        ];
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        let counts: Vec<_> = counts.map(|(count, state)| format!("{count} {state}")).collect();
        let summary = format!("No message of queue {name} is ready: {}.", counts.join(", "));
        let reason = match (depth.leased, depth.retrying) {
            (0, 0) => Reason::Scheduled,
            (0, _) => Reason::Retrying,
            _ => Reason::Leased,
        };
        let mut explained = match example.or_else(|| Some(oldest_lease(queue)?.0)).or_else(|| next_due(queue))
        {
            Some(sequence) => self.sequence(sequence).causing(reason, &summary),
            // No delayed message is resident.
            None => Explanation::new(reason, summary, ""),
        };
        explained
            .add_advice(&format!("`bbq peek {name}` lists them; pass a sequence number to explain one."));
        explained
    }

    /// Explains a message whose priority and key do not matter, or are known to the engine.
    fn sequence(&self, sequence: Sequence) -> Explanation {
        let priority = self.queue.delivery_state(sequence).map_or_default(|it| it.sub_queue.priority());
        self.message(ExplainTarget {
            sequence,
            priority,
            key: None,
            fairness_key: None,
            expires_at: None,
            kind_group: None,
        })
    }

    /// Explains a message and adds its last failure.
    fn message(&self, target: ExplainTarget) -> Explanation {
        let sequence = target.sequence;
        let Some(state) = self.queue.delivery_state(sequence) else { return self.waiting(target) };
        let mut explained = match state.unhandled() {
            Some(note) if !state.is_dead() => self.unhandled(sequence, note),
            Some(_) | None => self.tracked(target, state),
        };
        // The pause also outlasts a backoff or a snooze.
        if explained.reason != Reason::Held
            && state.lease().is_none()
            && !state.is_dead()
            && let Some(paused) = self.pause_of_message(target)
        {
            explained.add_text(&paused.text);
            explained.add_advice(&paused.advice);
        }
        let Some(failure) = state.last_failure() else { return explained };
        let delete = format!("`bbq message delete {} {sequence}`", self.name());
        if state.is_suspect()
            && let Some(history) = state.history.as_ref()
        {
            explained.add_text(&format!(
                "Message {sequence} is suspected of crashing consumers: {} disconnected while they held it.",
                history.crashes
            ));
            if explained.reason == Reason::NoConsumer {
                explained.reason = Reason::Crashing;
            }
            // Starting a worker, or promoting the message, may just cause the next crash.
            if matches!(explained.reason, Reason::Crashing | Reason::Scheduled | Reason::Retrying) {
                explained.advice = format!(
                    "{CRASH_ADVICE} Every message that a worker held is a suspect, so this one may be \
                     harmless. If the logs show that it kills them, remove it: {delete}."
                );
            }
        } else if matches!(explained.reason, Reason::None | Reason::Busy | Reason::Leased) {
            // The message has had its turn, so the load is not the problem.
            explained.advice = self.failure_advice();
            explained.add_advice(&format!("If the message itself is bad, remove it: {delete}."));
        }
        if let Some(first) =
            state.earlier_errors().first().filter(|it| !failure.error.starts_with(&*it.error))
        {
            explained.add_text(&format!(
                "Its first error, {} ago, was {}.",
                self.age(first.at),
                quote(&first.error)
            ));
        }
        explained.add_text(&self.describe_failure(sequence, failure));
        explained.trace = failure.error[first_line(&failure.error).len()..].to_owned();
        explained
    }

    /// Explains a message that has a delivery state.
    fn tracked(&self, target: ExplainTarget, state: &DeliveryState) -> Explanation {
        let sequence = target.sequence;
        let name = self.name();
        match &state.status {
            DeliveryStatus::Leased(lease) => self.leased(sequence, lease, state.counted_attempts()),
            DeliveryStatus::Delayed { until } => self.delayed(target, state, *until),
            DeliveryStatus::Successor => self.successor(sequence),
            DeliveryStatus::Dead { reason } => {
                let (outlook, advice) = match &self.stall_reason {
                    Some(stall) => (format!("cannot move: {}", stall.cause()), stall.remedy(name)),
                    None => ("is about to leave the queue".to_owned(), String::new()),
                };
                let text = format!("Message {sequence} is dead ({}) and {outlook}.", first_line(reason));
                Explanation::new(Reason::DeadLetterPending, text, advice)
            }
            DeliveryStatus::Ready | DeliveryStatus::Blocked | DeliveryStatus::Deleted => self.waiting(target),
        }
    }

    fn successor(&self, sequence: Sequence) -> Explanation {
        Explanation::new(
            Reason::Busy,
            format!("Message {sequence} waits until an older message with its id has ended."),
            format!("`bbq leases {}` shows who has that one.", self.name()),
        )
    }

    fn leased(&self, sequence: Sequence, lease: &Lease, attempt: u32) -> Explanation {
        let is_stream = matches!(lease.lease_owner, LeaseOwner::Stream(_));
        let is_connected = lease.epoch == self.state.engine().record().epoch
            && self.state.consumers().is_connected(lease.lease_owner.id());
        let timeout = self.queue.settings().processing_deadline(lease.granted_at);
        let remaining = self.remaining(lease.deadline);
        let end = if lease.is_of_plain_stream() && !is_connected {
            format!(
                "The server has ended that consumer's stream, and it has {remaining} left to settle or extend."
            )
        } else if is_stream && !is_connected {
            format!("That consumer has disconnected, and keeps the lease if it is back within {remaining}.")
        } else if timeout == Some(lease.deadline) {
            format!("The queue's processing_timeout ends the attempt in {remaining}.")
        } else {
            format!("The lease expires in {remaining} unless it is extended.")
        };
        let advice = if lease.is_final {
            "The consumer must ack or nack it to free its slot. It is never redelivered."
        } else if timeout == Some(lease.deadline) {
            "If its jobs need longer, raise the queue's processing_timeout."
        } else if is_stream && is_connected {
            "If the consumer hangs, kill it, and its messages are redelivered. With a processing_timeout, \
             the queue ends such attempts by itself."
        } else {
            "Unless it is settled, it is redelivered after the lease expires."
        };
        let text =
            format!("Message {sequence} is {}, as attempt {attempt}. {end}", self.describe_lease(lease));
        Explanation::new(Reason::Leased, text, advice)
    }

    /// Explains a message that waits for its backoff, its snooze or its own delay.
    fn delayed(&self, target: ExplainTarget, state: &DeliveryState, until: Timestamp) -> Explanation {
        let sequence = target.sequence;
        let remaining = self.remaining(until);
        let promote = format!("`bbq message promote {} {sequence}` makes it ready now.", self.name());
        let mut explained = if state.is_retry() {
            let attempts = pluralize(state.counted_attempts().into(), "attempt");
            let text = format!("Message {sequence} failed ({attempts}) and will be retried in {remaining}.");
            Explanation::new(Reason::Retrying, text, format!("{promote} {}", self.describe_attempt_limit()))
        } else {
            let verb = if state.attempt.0 > 0 { "snoozed" } else { "delayed" };
            let text = format!("Message {sequence} is {verb} for another {remaining}.");
            Explanation::new(Reason::Scheduled, text, promote)
        };
        self.add_early_expiry(&mut explained, target, until);
        if self.open_circuit().is_some() {
            explained.add_text("The queue's circuit is open, so it delivers only probes until one succeeds.");
            explained.add_advice(&format!("`bbq explain {}` says more about the circuit.", self.name()));
        }
        explained
    }

    fn queue_delay(&self, target: Option<ExplainTarget>, until: Timestamp) -> Explanation {
        let name = self.name();
        let text = format!(
            "{} is delayed for another {}, because queue {name} delays every message by {}.",
            subject(target),
            self.remaining(until),
            self.queue.settings().delay
        );
        let mut explained = Explanation::new(Reason::Scheduled, text, "");
        if let Some(target) = target {
            explained.advice = format!(
                "`bbq message promote {name} {}` makes it ready now, if all earlier messages that this delay \
                 holds back are selected too.",
                target.sequence
            );
            self.add_early_expiry(&mut explained, target, until);
        }
        explained
    }

    fn add_early_expiry(&self, explained: &mut Explanation, target: ExplainTarget, ready_at: Timestamp) {
        if let Some(at) = target.expires_at.filter(|&at| at <= ready_at) {
            explained.add_text(&format!("But its time to live ends before that, in {}.", self.remaining(at)));
        }
    }

    /// Explains a message that is ready, or would be but for its queue's `delay` or its ordering group.
    fn waiting(&self, target: ExplainTarget) -> Explanation {
        let queue = self.queue;
        let sequence = target.sequence;
        let state = queue.delivery_state(sequence);
        if queue.settings().paused {
            return self.paused();
        }
        if let Some(paused) = self.pause_of_message(target) {
            return paused;
        }
        // The queue's `delay` applies only before the first delivery.
        if state.is_none()
            && let Some(until) = queue.held_back_until(sequence)
        {
            return self.queue_delay(Some(target), until);
        }
        // An earlier message of its ordering group is not settled yet.
        if let Some(blocker) = queue.blocked_by(sequence, target.key) {
            let blocker = ExplainTarget { sequence: blocker, expires_at: None, ..target };
            return self.behind(Some(target), self.message(blocker));
        }
        // A Receive call took several messages of the group, and has returned only this one.
        if let Some(later) = queue.first_leased_after(sequence) {
            let summary =
                format!("Message {sequence} waits for message {later}, which comes after it in the order.");
            return self.sequence(later).causing(Reason::Order, &summary);
        }
        // The message that it replaces still runs, so no consumer would get it.
        if self.state.engine().is_successor(queue.record().id, sequence) {
            return self.successor(sequence);
        }
        // Its own key is at the limit, while the dispatcher may have stopped for another reason.
        if let Some(explained) = self.key_limit(Some(target))
            && target.fairness_key.is_some_and(|key| queue.key_credit(key) == 0)
        {
            return explained;
        }
        if let Some(throttled) = self.rate_of_message(target) {
            return throttled;
        }
        // The dispatcher tries suspects first, so one that is left beside free credit waits for another.
        if state.is_some_and(DeliveryState::is_suspect) && self.blocked <= Blocked::LookAhead {
            let mut tracked = queue.tracked().take(TRACKED_SCAN_MAX);
            let held = tracked.find(|(_, it)| it.is_suspect() && it.lease().is_some());
            let text = format!(
                "A worker holds one message at a time that is suspected of crashing it, and none can take \
                 another now{}.",
                held.map_or_default(|(held, _)| format!(": one holds message {held}"))
            );
            return Explanation::new(Reason::Busy, text, self.load_advice());
        }
        self.open_circuit().unwrap_or_else(|| self.ready(Some(target)))
    }

    fn behind(&self, target: Option<ExplainTarget>, blocker: Explanation) -> Explanation {
        let summary = format!("{} is blocked because queue {} is ordered.", subject(target), self.name());
        blocker.causing(Reason::Order, &summary)
    }

    /// Puts the dispatcher's reason into words, for a ready message or for all of them.
    fn ready(&self, target: Option<ExplainTarget>) -> Explanation {
        let Self { state, queue, .. } = *self;
        let id = queue.record().id;
        let blocked = match self.blocked {
            // A worker that polls is not a consumer between its calls, and a new one would meet the same limit.
            Blocked::NoConsumer if state.accounts().capacity(id).leases == 0 => Blocked::LeaseMemory,
            Blocked::NoConsumer if queue.is_at_in_flight_limit() => Blocked::InFlightLimit,
            Blocked::NoConsumer if self.needs_look_ahead() => Blocked::LookAhead,
            Blocked::NoConsumer if target.is_none() && queue.are_all_keys_at_limit() => {
                if queue.next_lane_wake().is_some() { Blocked::Held } else { Blocked::KeyLimit }
            }
            Blocked::NoConsumer => queue.throttle(self.now).map_or(Blocked::NoConsumer, Blocked::Throttled),
            blocked => blocked,
        };
        match blocked {
            Blocked::NoConsumer => self.no_consumer(),
            Blocked::Paused => self.paused(),
            Blocked::NoCredit => self.no_credit(target),
            Blocked::WorkersThrottled(lease_owner, until) => self.throttled_workers(lease_owner, until),
            // The callers have already checked for an open circuit.
            Blocked::Throttled(_) => self
                .starvation(target)
                .or_else(|| self.rate_limit())
                .unwrap_or_else(|| self.unblocked(target)),
            Blocked::KeyLimit => self.key_limit(target).unwrap_or_else(|| self.unblocked(target)),
            Blocked::Held => self.held(target),
            Blocked::RateMemory => self.rate_memory(target),
            Blocked::InFlightLimit => self.in_flight_limit(target).unwrap_or_else(|| self.unblocked(target)),
            Blocked::LeaseMemory => self.lease_memory(target),
            Blocked::LookAhead => self.look_ahead(target),
            Blocked::Checkpoint => Explanation::new(
                Reason::Limit,
                format!("{} is blocked because the server's disk cannot keep up.", subject(target)),
                "Check the disk: the metric `bbq_commit_seconds` shows the write latency.",
            ),
            // These concern other messages than the one in question.
            Blocked::NoneReady | Blocked::Order | Blocked::Suspects => self.unblocked(target),
            // These end by themselves in a moment.
            Blocked::Pager | Blocked::Disk | Blocked::Budget => self.unblocked(target),
        }
    }

    fn unblocked(&self, target: Option<ExplainTarget>) -> Explanation {
        let subject = subject(target);
        let untracked = target.filter(|target| self.queue.delivery_state(target.sequence).is_none());
        match untracked.map_or(0, |it| count_messages_ahead(self.queue, it.priority, it.sequence)) {
            0 => Explanation::new(Reason::None, format!("{subject} is delivered next."), ""),
            ahead => Explanation::new(
                Reason::None,
                format!("{subject} is waiting behind up to {ahead} other messages."),
                "Add consumers to drain the queue faster.",
            ),
        }
    }

    fn paused(&self) -> Explanation {
        let name = self.name();
        let advice = format!("Resume it: `bbq queue resume {name}`.");
        Explanation::new(Reason::Paused, format!("Queue {name} is paused."), advice)
    }

    /// Explains a queue without consumers. The remedy depends on how the last ones went.
    fn no_consumer(&self) -> Explanation {
        let name = self.name();
        if let leased @ 1.. = self.queue.depth().leased {
            let text = format!(
                "Queue {name} has no consumers that ask for messages now. Workers that poll or are \
                 reconnecting hold {leased} of its messages."
            );
            let advice = "They take more when they return. Start a worker if the backlog grows.";
            return Explanation::new(Reason::NoConsumer, text, advice);
        }
        let text = format!("Queue {name} has no consumers.");
        if self.state.engine().is_dead_letter_queue(self.queue) {
            let advice =
                format!("These are dead letters: `bbq redrive {name}` returns them to their source queues.");
            return Explanation::new(Reason::NoConsumer, text, advice);
        }
        let recent = self.recent();
        let has_left = recent.events.iter().any(|it| matches!(it.last, QueueEvent::ConsumerLeft(_)));
        let advice = match recent.last_failure() {
            Some(FailureKind::Crash) => return Explanation::new(Reason::Crashing, text, CRASH_ADVICE),
            Some(FailureKind::Timeout) => {
                "Find out whether the worker has died or hangs, and start it again. If its jobs are merely \
                 slow, extend their leases, or raise lease_duration or processing_timeout."
            }
            _ if has_left => "Find out why the worker has stopped, and start it again.",
            _ if self.state.statistics().activity(self.queue.record().id).acked > 0 => {
                "Messages have been acked, so a worker may be between two polls. If none is, start one."
            }
            _ => "Start a worker.",
        };
        Explanation::new(Reason::NoConsumer, text, advice)
    }

    fn no_credit(&self, target: Option<ExplainTarget>) -> Explanation {
        let name = self.name();
        let oldest = oldest_lease(self.queue);
        // A consumer that may have forgotten to ack matters more than the order of the waiting messages.
        let may_be_forgotten = oldest.is_some_and(|(_, lease)| {
            lease.is_of_plain_stream() && self.now.since(lease.granted_at) > LEASE_DEFAULT
        });
        if !may_be_forgotten && let Some(starvation) = self.starvation(target) {
            return starvation;
        }
        let consumers = self.state.consumer_count(self.queue.record().id);
        let leased = self.queue.depth().leased;
        let mut explained = if self.queue.settings().single_active_consumer {
            // The other consumers may have credit, but get nothing.
            let text = format!(
                "Queue {name} has single_active_consumer set, and the active consumer has reached its \
                 in-flight limit of {leased}. {} {} on standby.",
                pluralize(consumers.saturating_sub(1), "other consumer"),
                if consumers == 2 { "is" } else { "are" },
            );
            let advice = format!("`bbq leases {name}` shows its jobs. More workers will not help.");
            Explanation::new(Reason::Busy, text, advice)
        } else {
            let text = format!(
                "{} of queue {name} {} reached the in-flight limit of messages or bytes, with {leased} \
                 leased in total.",
                pluralize(consumers, "consumer"),
                if consumers == 1 { "has" } else { "have" },
            );
            Explanation::new(Reason::Busy, text, self.load_advice())
        };
        if target.is_some() {
            let summary = format!("{} is ready, and waits its turn.", subject(target));
            explained = explained.causing(Reason::Busy, &summary);
        }
        if let Some((sequence, lease)) = oldest {
            let held = self.describe_lease(lease);
            explained.add_text(&format!("Message {sequence} is {held}; that is the oldest lease."));
            // A plain stream has no worker library that settles for it.
            if lease.is_of_plain_stream() {
                explained.add_advice("Check that this consumer acks or nacks every delivery.");
            }
        }
        explained
    }

    fn throttled_workers(&self, next: LeaseOwnerId, until: Timestamp) -> Explanation {
        let name = self.name();
        let consumers = self.state.consumers();
        let consumer = consumers.describe(next).map_or_default(|(consumer, ..)| consumer);
        let consumer = describe_consumer(&consumer);
        let remaining = self.remaining(until);
        if !consumers.ring(self.queue.record().id).is_some_and(|ring| ring.is_paced(next, self.now)) {
            let text = format!(
                "The next messages of queue {name} are retries, which wait for a worker that has not just \
                 failed. Those are busy. In {remaining}, {consumer} may take them."
            );
            return Explanation::new(Reason::Busy, text, self.failure_advice());
        }
        let text = format!(
            "The only workers of queue {name} with free slots are throttled, because they keep failing or \
             have let a lease expire. The next to get more is {consumer}, in {remaining}."
        );
        let advice = format!(
            "Repair or restart them, or start healthy ones: `bbq workers {name}` shows which are throttled. \
             A worker's first ack ends that."
        );
        Explanation::new(Reason::WorkerThrottled, text, advice)
    }

    /// `None` unless the message, or a part of the queue, waits behind a higher priority.
    fn starvation(&self, target: Option<ExplainTarget>) -> Option<Explanation> {
        let (subject, lower) = match target {
            Some(message) => (subject(target), message.priority),
            None => (format!("Part of queue {}", self.name()), self.queue.ready_priorities().next_back()?),
        };
        let higher = self.queue.ready_priorities().next().filter(|&higher| lower < higher)?;
        let text = format!(
            "{subject} has priority {}, and waits as long as messages of a higher priority are ready, now \
             of priority {}.",
            lower.number(),
            higher.number(),
        );
        let advice = "Deliver faster than those arrive, or give the lower priority a queue of its own.";
        Some(Explanation::new(Reason::Priority, text, advice))
    }

    /// `None` unless the consumers are mostly occupied with failures, which more of them would not help.
    fn failing(&self) -> Option<Explanation> {
        let queue = self.queue;
        if self.blocked == Blocked::NoConsumer && self.recent().last_failure() == Some(FailureKind::Crash) {
            // Nothing is delivered any more, because the workers are gone.
            return None;
        }
        let are_most_leases_retries = || {
            let leased = queue.tracked().take(TRACKED_SCAN_MAX).filter(|(_, it)| it.lease().is_some());
            leased.map(|(_, it)| if it.last_failure().is_some() { 1 } else { -1 }).sum::<i32>() > 0
        };
        let has_streak =
            self.state.statistics().activity(queue.record().id).failed_since_ack >= FAILING_STREAK_MIN;
        let (example, failure) =
            (has_streak || are_most_leases_retries()).then(|| latest_failure(queue))??;
        let failure = self.describe_failure(example, failure);
        let text =
            format!("The messages of queue {} are delivered, but keep failing. {failure}", self.name());
        Some(Explanation::new(Reason::Failing, text, self.failure_advice()))
    }

    fn failure_advice(&self) -> String {
        format!("Fix the handler or what it depends on: `bbq failures {}` groups the errors.", self.name())
    }

    fn load_advice(&self) -> String {
        let name = self.name();
        format!(
            "Start more workers, or see what they are processing: `bbq leases {name}`. `bbq backlog {name}` shows \
             whose messages wait."
        )
    }

    fn describe_attempt_limit(&self) -> String {
        let settings = self.queue.settings();
        let attempts = pluralize(settings.max_attempts.into(), "attempt");
        match (settings.max_attempts, settings.circuit_breaker) {
            (0, _) => "If it always fails, delete it or set max_attempts.".to_owned(),
            (_, None) => format!("The queue gives up after {attempts}."),
            (_, Some(_)) => format!(
                "The queue gives up after {attempts}, but its circuit breaker repeats the last one until \
                 another message succeeds, or the failures have lasted for max_open."
            ),
        }
    }

    fn describe_failure(&self, sequence: Sequence, failure: &Failure) -> String {
        let age = self.age(failure.at);
        let consumer = describe_consumer(&failure.consumer);
        format!("Message {sequence} last failed {age} ago, on {consumer}: {}.", quote(&failure.error))
    }

    fn describe_lease(&self, lease: &Lease) -> String {
        let consumer = describe_consumer(&lease.consumer);
        format!("leased to {consumer}, which has held it for {}", self.age(lease.granted_at))
    }

    fn name(&self) -> &QueueName {
        &self.queue.record().name
    }

    fn recent(&self) -> RecentPast {
        self.state.recent_past(self.queue.record().id, self.now)
    }

    fn age(&self, at: Timestamp) -> Millis {
        truncate_to_seconds(self.now.since(at))
    }

    fn remaining(&self, until: Timestamp) -> Millis {
        truncate_to_seconds(until.since(self.now))
    }
}

/// Explains a message that is not in its queue.
pub(crate) fn explain_missing(
    state: &State,
    name: &QueueName,
    sequence: Sequence,
    now: Timestamp,
) -> Result<Explanation, BrokerError> {
    let record = state.queue_by_name(name)?.record();
    let next = record.next_sequence;
    if sequence >= next {
        let text = format!("Queue {name} has no message {sequence} yet; the next sequence number is {next}.");
        return Ok(Explanation::new(Reason::Gone, text, ""));
    }
    let text = format!(
        "Message {sequence} is no longer in queue {name}: it was acked, deleted, expired, or moved, for \
         example to the dead-letter queue."
    );
    let advice = format!(
        "`bbq peek {name} --source {name}` lists the messages that moved to the dead-letter queue, under new \
         numbers. `bbq failures {name} --search TEXT` finds dead letters by their error or body."
    );
    let mut explained = Explanation::new(Reason::Gone, text, advice);
    explained.add_recent_events(&state.recent_past(record.id, now), now);
    Ok(explained)
}

/// The subject of a sentence about one message or, given `None`, about the queue.
fn subject(target: Option<ExplainTarget>) -> String {
    target.map_or_else(|| "The next message".to_owned(), |target| format!("Message {}", target.sequence))
}

fn latest_failure(queue: &Queue) -> Option<(Sequence, &Failure)> {
    let tracked = queue.tracked().take(TRACKED_SCAN_MAX);
    let failures = tracked.filter_map(|(&sequence, it)| Some((sequence, it.last_failure()?)));
    failures.max_by_key(|(_, failure)| failure.at)
}

fn oldest_lease(queue: &Queue) -> Option<(Sequence, &Lease)> {
    let leases =
        queue.tracked().take(TRACKED_SCAN_MAX).filter_map(|(&sequence, it)| Some((sequence, it.lease()?)));
    leases.min_by_key(|(_, lease)| lease.granted_at)
}

/// The resident message whose delay ends first.
fn next_due(queue: &Queue) -> Option<Sequence> {
    let delays = queue.tracked().take(TRACKED_SCAN_MAX).filter_map(|(&sequence, it)| match it.status {
        DeliveryStatus::Delayed { until } => Some((until, sequence)),
        DeliveryStatus::Successor => Some((Timestamp(u64::MAX), sequence)),
        _ => None,
    });
    delays.min().map(|(_, sequence)| sequence)
}

/// The message that shows what a queue is waiting for: a dead one or, if none is ready, the oldest retry.
pub(crate) fn example_of(queue: &Queue) -> Option<Sequence> {
    if let Some(dead) = queue.any_dead() {
        return Some(dead);
    }
    if queue.depth().ready > 0 {
        return None;
    }
    queue.oldest_waiting().map(|oldest| oldest.sequence).min()
}

/// An upper bound on the number of messages that will be delivered before message `sequence`, which has no
/// delivery state yet.
fn count_messages_ahead(queue: &Queue, priority: Priority, sequence: Sequence) -> u64 {
    let sub_queues = queue.record().sub_queues.non_empty();
    let higher_priority: u64 =
        sub_queues.filter(|(other, _)| *other > priority).map(|(_, sub_queue)| sub_queue.messages).sum();
    let same_priority = queue.sub_queue(priority);
    higher_priority + same_priority.messages.min(sequence.0.saturating_sub(same_priority.cursor.0))
}
