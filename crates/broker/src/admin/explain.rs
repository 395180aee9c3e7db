//! `ExplainDelivery`: finds the reason why a message, or a whole queue, is not being delivered.
//!
//! The checks mirror the conditions under which the dispatcher stops. Nothing here changes any state. The
//! message to explain is resident, because the call has waited for a page fault.

use std::sync::Arc;

use bbq_engine::{COMPARISONS_MAX, Depth, Queue, Removals, RouteBudget, RouteError, Throttle, ThrottleCause};
use bbq_store::Pressure;
use bbq_types::{
    DeliveryState, DeliveryStatus, Duration, Failure, FairnessKey, Lane, Lease, LeaseOwner, LimitExceeded,
    OrderingKey, PackedAttributes, PageRecord, Priority, QueueName, QueueOrigin, RateLimit, ReadyClass,
    RoutingKey, Sequence, Timestamp, TopicName,
};

use crate::dispatch::selector::ConsumerSelector;
use crate::error::BrokerError;
use crate::maintenance::stalled::StallReason;
use crate::state::State;
use crate::types::NamedBinding;

/// The maximum number of messages that are checked for being suspects.
const SUSPECTS_SCAN_MAX: usize = 4096;

/// The number of failures without an ack from which a queue counts as failing.
const FAILING_STREAK_MIN: u64 = 3;
/// The most queues, bindings or topics that an explanation names.
const NAMES_MAX: usize = 10;

/// The message to explain, with the properties that only the store knows.
#[derive(Clone, Copy, Debug)]
pub struct ExplainTarget {
    pub sequence: Sequence,
    pub priority: Priority,
    pub key: Option<OrderingKey>,
    pub fairness_key: Option<FairnessKey>,
}

/// Why a message is not being delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockedReason {
    /// The message is not blocked.
    NotBlocked {
        /// An upper bound on the number of messages that will be delivered before this one.
        messages_ahead: u64,
    },
    /// The queue is empty.
    Empty,
    /// The queue is paused.
    Paused,
    /// The queue has no consumers.
    NoConsumer {
        /// Whether the queue is another queue's dead-letter queue.
        is_dead_letter_queue: bool,
        /// The messages that workers hold between two polls or two connections.
        leased: u64,
    },
    /// Every consumer has used up its credit (the number of messages and bytes that it may hold at once).
    Busy {
        consumers: u64,
        /// The number of leased messages in the queue.
        leased: u64,
    },
    /// The single active consumer has used up its credit.
    ActiveConsumerBusy {
        /// The number of standby consumers.
        standby_consumers: u64,
        /// The number of leased messages in the queue.
        leased: u64,
    },
    /// The queue has messages, but none is ready.
    NoneReady {
        depth: Depth,
        /// The message that best shows what the queue is waiting for, and why it is not delivered.
        example: Option<(Sequence, Box<Self>)>,
    },
    /// The message is leased to a consumer.
    Leased {
        lease: Lease,
        attempt: u32,
        /// Whether the consumer's stream has ended, and the lease waits for its session to return.
        is_disconnected: bool,
    },
    /// The message is not ready before `until`.
    Delayed { until: Timestamp, cause: DelayCause },
    /// The message is suspected of crashing consumers, and every consumer with credit holds such a message.
    Suspect {
        sequence: Sequence,
        crashes: u8,
        /// One of the suspects that are leased.
        held: Option<Sequence>,
    },
    /// The queue is ordered, and a `Receive` call still holds `later`, a later message of the same group.
    LaterLease {
        later: Sequence,
        /// When that lease expires.
        until: Timestamp,
    },
    /// The message waits or is leased for `reason`, and an earlier attempt has failed.
    Failed { reason: Box<Self>, failure: Failure },
    /// The queue is ordered, and `blocker` must be delivered before this message.
    Order {
        blocker: Sequence,
        /// Why `blocker` is not being delivered.
        blocker_reason: Box<Self>,
    },
    /// The message is dead and waits to be moved to the dead-letter queue.
    Dead {
        /// Why the message was dead-lettered.
        reason: Arc<str>,
        /// Why it cannot move. `None` if it is about to.
        stall_reason: Option<StallReason>,
    },
    /// The queue delivers as fast as its rate limit allows.
    RateLimit { limit: RateLimit, ready: u64 },
    /// The message's fairness key, or every key that waits, has `limit` messages in flight.
    KeyLimit { limit: u32 },
    /// The queue's circuit is open.
    CircuitOpen {
        opened_at: Timestamp,
        times_out_at: Timestamp,
        failure: Option<(Sequence, Failure)>,
        has_consumers: bool,
    },
    /// Messages of priority `higher` go before those of priority `lower`, and the consumers do not keep up.
    Priority { lower: Priority, higher: Priority },
    /// Messages are delivered, but keep failing.
    Failing { example: Sequence, failure: Failure },
    /// The queue rejects publishes. `reason` says why it does not drain.
    Full { exceeded: LimitExceeded, reason: Box<Self> },
    /// The queue has used up its share of the memory for tracked messages.
    TrackingLimit,
    /// No new leases are granted until a checkpoint has flushed the memtable.
    WaitingForCheckpoint,
}

/// Why a message is delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DelayCause {
    /// It was published with a delay.
    Own,
    /// The queue has this `delay`.
    Queue(Duration),
    /// A consumer snoozed it, and no attempt has counted.
    Snooze,
    /// It waits for a retry, after this many counted attempts of at most `attempts_max` (0 for no limit).
    Retry { attempts: u32, attempts_max: u32 },
}

impl BlockedReason {
    /// Wraps the reason in [`Self::Order`], unless it already is one.
    pub(crate) fn blocked_behind(self, blocker: Sequence) -> Self {
        match self {
            order @ Self::Order { .. } => order,
            blocker_reason => Self::Order { blocker, blocker_reason: Box::new(blocker_reason) },
        }
    }
}

/// Explains one message or, if `message` is `None`, the whole queue.
pub(crate) fn explain(
    state: &State,
    now: Timestamp,
    name: &QueueName,
    message: Option<ExplainTarget>,
) -> Result<BlockedReason, BrokerError> {
    let queue = state.queue_by_name(name)?;
    Ok(match message {
        Some(target) => refine(state, queue, now, Some(target), explain_message(state, queue, target)),
        None => {
            let reason = refine(state, queue, now, None, explain_queue(state, queue));
            match fullness(state, queue) {
                Some(exceeded) => BlockedReason::Full { exceeded, reason: Box::new(reason) },
                None => reason,
            }
        }
    })
}

/// The limit that makes a queue reject publishes now.
fn fullness(state: &State, queue: &Queue) -> Option<LimitExceeded> {
    let bytes = state.statistics().activity(queue.record().id).rejected_bytes.max(1);
    queue.rejection(&Removals::default(), 1, bytes).filter(|exceeded| exceeded.current > 0)
}

/// Replaces a reason that only describes the consumers by its cause: flow control, failures or priorities.
/// More workers help with none of the first two.
fn refine(
    state: &State,
    queue: &Queue,
    now: Timestamp,
    target: Option<ExplainTarget>,
    reason: BlockedReason,
) -> BlockedReason {
    use BlockedReason::{ActiveConsumerBusy, Busy, Failed, NoConsumer, NoneReady, NotBlocked};
    let cause = match reason {
        Failed { reason, failure } => {
            return Failed { reason: Box::new(refine(state, queue, now, target, *reason)), failure };
        }
        NoneReady { .. } => open_circuit(state, queue, now),
        // A worker that polls is not a consumer between its calls.
        NoConsumer { .. } => open_circuit(state, queue, now)
            .or_else(|| key_limit(queue, target))
            .or_else(|| rate_limit(queue).filter(|_| is_rate_limited(queue, now))),
        NotBlocked { .. } | Busy { .. } | ActiveConsumerBusy { .. } => {
            // A consumer with credit waits only for a limit, whether or not a delivery is due right now.
            let has_credit = matches!(reason, NotBlocked { .. });
            open_circuit(state, queue, now)
                .or_else(|| target.is_none().then(|| failing(state, queue))?)
                .or_else(|| key_limit(queue, target).filter(|_| has_credit || target.is_some()))
                .or_else(|| starvation(queue, target))
                .or_else(|| rate_limit(queue).filter(|_| has_credit || is_rate_limited(queue, now)))
        }
        _ => None,
    };
    cause.unwrap_or(reason)
}

fn open_circuit(state: &State, queue: &Queue, now: Timestamp) -> Option<BlockedReason> {
    let opened_at = queue.record().circuit.open?.opened_at;
    let times_out_at = opened_at.after(queue.settings().circuit_breaker?.max_open);
    let has_consumers = state.consumers().count(queue.record().id) > 0 || queue.leased_probe().is_some();
    (now < times_out_at).then(|| BlockedReason::CircuitOpen {
        opened_at,
        times_out_at,
        failure: latest_failure(queue),
        has_consumers,
    })
}

fn latest_failure(queue: &Queue) -> Option<(Sequence, Failure)> {
    let tracked = queue.tracked().take(SUSPECTS_SCAN_MAX);
    let failures = tracked.filter_map(|(&sequence, it)| Some((sequence, it.last_failure()?)));
    failures.max_by_key(|(_, failure)| failure.at).map(|(sequence, failure)| (sequence, failure.clone()))
}

/// The reason if the consumers are mostly occupied with failures.
fn failing(state: &State, queue: &Queue) -> Option<BlockedReason> {
    let are_most_leases_retries = || {
        let leased = queue.tracked().take(SUSPECTS_SCAN_MAX).filter(|(_, it)| it.lease().is_some());
        leased.map(|(_, it)| if it.last_failure().is_some() { 1 } else { -1 }).sum::<i32>() > 0
    };
    let has_streak = state.statistics().activity(queue.record().id).failed_since_ack >= FAILING_STREAK_MIN;
    let (example, failure) = (has_streak || are_most_leases_retries()).then(|| latest_failure(queue))??;
    Some(BlockedReason::Failing { example, failure })
}

/// The reason if the message's fairness key, or every key that waits, is at its limit.
fn key_limit(queue: &Queue, target: Option<ExplainTarget>) -> Option<BlockedReason> {
    let limit = queue.settings().max_in_flight_per_key?.get();
    let is_at_limit = match target {
        Some(target) => target.fairness_key.is_some_and(|key| queue.key_credit(key) == 0),
        None => {
            queue.backlog_count() > 0
                && Priority::descending().all(|it| queue.backlogs_in_turn(it).next().is_none())
        }
    };
    is_at_limit.then_some(BlockedReason::KeyLimit { limit })
}

/// The reason if the message, or a part of the queue, waits behind a higher priority.
fn starvation(queue: &Queue, target: Option<ExplainTarget>) -> Option<BlockedReason> {
    let lower = target.map(|target| target.priority).or_else(|| queue.ready_priorities().next_back())?;
    let higher = queue.ready_priorities().next().filter(|&higher| lower < higher)?;
    Some(BlockedReason::Priority { lower, higher })
}

fn rate_limit(queue: &Queue) -> Option<BlockedReason> {
    Some(BlockedReason::RateLimit { limit: queue.settings().rate_limit?, ready: queue.depth().ready })
}

fn is_rate_limited(queue: &Queue, now: Timestamp) -> bool {
    matches!(queue.throttle(now), Some(Throttle { cause: ThrottleCause::RateLimit, .. }))
}

/// Where a topic would route a message.
#[derive(Clone, Debug)]
pub struct RouteExplanation {
    /// The first queues that it would reach, each with the limit at which it rejects publishes now.
    pub queues: Vec<(QueueName, QueueOrigin, Option<LimitExceeded>)>,
    pub queue_count: usize,
    /// The topic's first bindings.
    pub bindings: Vec<NamedBinding>,
}

pub(crate) fn explain_route(
    state: &State,
    topic: &TopicName,
    key: &RoutingKey,
    attributes: PackedAttributes,
) -> Result<RouteExplanation, BrokerError> {
    let engine = state.engine();
    let mut budget = RouteBudget { copies: u64::MAX, comparisons: COMPARISONS_MAX };
    let fanouts = engine.route(topic, key, &[attributes], &mut budget).map_err(|error| match error {
        RouteError::NoTopic => BrokerError::NoTopic(topic.clone()),
        RouteError::TooManyComparisons | RouteError::TooManyCopies => {
            BrokerError::TooManyComparisons(topic.clone())
        }
    })?;
    let queues = fanouts.iter().filter_map(|fanout| engine.queue(fanout.queue));
    let mut queues: Vec<_> =
        queues.map(|it| (it.record().name.clone(), it.record().origin, fullness(state, it))).collect();
    queues.sort_by_key(|(.., full)| full.is_none());
    queues.truncate(NAMES_MAX);
    let bindings =
        engine.topic(topic).into_iter().flat_map(bbq_engine::Topic::bindings).take(NAMES_MAX).filter_map(
            |it| {
                let queue = engine.queue(it.queue)?.record().name.clone();
                Some(NamedBinding { queue, pattern: it.pattern.clone(), attributes: it.attributes.clone() })
            },
        );
    Ok(RouteExplanation { queues, queue_count: fanouts.len(), bindings: bindings.collect() })
}

/// A topic that has dropped messages which matched no binding.
#[derive(Clone, Debug)]
pub struct UnroutableTopic {
    pub topic: TopicName,
    pub messages: u64,
    pub last_routing_key: String,
}

pub(crate) fn unroutable_topics(
    state: &State,
    name: &QueueName,
) -> Result<Vec<UnroutableTopic>, BrokerError> {
    let topics = state.engine().topics_bound_to(state.queue_id(name)?).filter_map(|topic| {
        let last_routing_key = state.removals().last_unroutable_key(topic)?.to_owned();
        Some(UnroutableTopic {
            topic: topic.clone(),
            messages: state.removals().unroutable(topic),
            last_routing_key,
        })
    });
    Ok(topics.take(NAMES_MAX).collect())
}

/// Explains a message and adds its last failure.
fn explain_message(state: &State, queue: &Queue, target: ExplainTarget) -> BlockedReason {
    let reason = find_reason(state, queue, target);
    match queue.delivery_state(target.sequence).and_then(DeliveryState::last_failure) {
        Some(failure) => BlockedReason::Failed { reason: Box::new(reason), failure: failure.clone() },
        None => reason,
    }
}

/// Explains a message whose priority and key do not matter, or are known to the engine.
fn explain_sequence(state: &State, queue: &Queue, sequence: Sequence) -> BlockedReason {
    explain_message(
        state,
        queue,
        ExplainTarget { sequence, priority: Priority::default(), key: None, fairness_key: None },
    )
}

fn find_reason(state: &State, queue: &Queue, target: ExplainTarget) -> BlockedReason {
    let ExplainTarget { sequence, priority, key, .. } = target;
    let delivery_state = queue.delivery_state(sequence);
    match delivery_state.map(|delivery_state| (&delivery_state.status, delivery_state.counted_attempts())) {
        Some((DeliveryStatus::Leased(lease), attempt)) => {
            let is_connected = lease.epoch == state.engine().record().epoch
                && state.consumers().is_connected(lease.lease_owner.id());
            let is_disconnected = matches!(lease.lease_owner, LeaseOwner::Stream(_)) && !is_connected;
            return BlockedReason::Leased { lease: lease.clone(), attempt, is_disconnected };
        }
        Some((DeliveryStatus::Delayed { until }, attempts)) => {
            let cause = match attempts {
                0 if delivery_state.is_some_and(|it| it.attempt.0 > 0) => DelayCause::Snooze,
                0 => DelayCause::Own,
                _ => DelayCause::Retry { attempts, attempts_max: queue.settings().max_attempts },
            };
            return BlockedReason::Delayed { until: *until, cause };
        }
        Some((DeliveryStatus::Dead { reason }, _)) => {
            let disk_low = state.check_disk_space().is_err().then_some(StallReason::DiskLow);
            let stall_reason = state.stalled().stall_reason(queue.record().id).cloned().or(disk_low);
            return BlockedReason::Dead { reason: Arc::clone(reason), stall_reason };
        }
        Some((DeliveryStatus::Ready | DeliveryStatus::Blocked | DeliveryStatus::Deleted, _)) | None => {}
    }
    if queue.settings().paused {
        return BlockedReason::Paused;
    }
    if let Some(until) = queue.held_back_until(sequence).filter(|_| delivery_state.is_none()) {
        return BlockedReason::Delayed { until, cause: DelayCause::Queue(queue.settings().delay) };
    }
    if let Some(blocker) = queue.blocked_by(sequence, key) {
        let blocker_reason =
            Box::new(explain_message(state, queue, ExplainTarget { sequence: blocker, ..target }));
        return BlockedReason::Order { blocker, blocker_reason };
    }
    if let Some(later) = queue.first_leased_after(sequence)
        && let Some(lease) = queue.delivery_state(later).and_then(DeliveryState::lease)
    {
        return BlockedReason::LaterLease { later, until: lease.deadline };
    }
    if let Some(reason) = explain_consumers(state, queue) {
        return reason;
    }
    if let Some(history) = delivery_state.filter(|it| it.is_suspect()).and_then(|it| it.history.as_ref())
        && !can_assign_suspect(state, queue)
    {
        let mut tracked = queue.tracked().take(SUSPECTS_SCAN_MAX);
        let held = tracked.find(|(_, it)| it.is_suspect() && it.lease().is_some()).map(|(&held, _)| held);
        return BlockedReason::Suspect { sequence, crashes: history.crashes, held };
    }
    let messages_ahead =
        if delivery_state.is_some() { 0 } else { count_messages_ahead(queue, priority, sequence) };
    BlockedReason::NotBlocked { messages_ahead }
}

/// The message that shows what a queue without ready messages is waiting for.
pub(crate) fn example_of(queue: &Queue) -> Option<Sequence> {
    queue.oldest_waiting().map(|oldest| oldest.sequence).min().filter(|_| queue.depth().ready == 0)
}

fn explain_queue(state: &State, queue: &Queue) -> BlockedReason {
    let depth = queue.depth();
    if depth.messages() == 0 {
        return BlockedReason::Empty;
    }
    if queue.settings().paused {
        return BlockedReason::Paused;
    }
    // Report stalled dead letters first: unlike leased or delayed messages, they need an operator.
    if let Some(sequence) = queue.dead().next()
        && (depth.ready == 0 || state.stalled().stall_reason(queue.record().id).is_some())
    {
        return explain_sequence(state, queue, sequence);
    }
    if depth.ready == 0 {
        let oldest = example_of(queue).filter(|&sequence| queue.delivery_state(sequence).is_some());
        let example = match (oldest, queue.delay_barrier()) {
            (Some(sequence), _) => Some((sequence, Box::new(explain_sequence(state, queue, sequence)))),
            (None, Some(barrier)) if depth.scheduled > 0 && depth.blocked == 0 => {
                let until = queue.held_back_until(barrier).unwrap_or_default();
                return BlockedReason::Delayed { until, cause: DelayCause::Queue(queue.settings().delay) };
            }
            (None, _) => None,
        };
        return BlockedReason::NoneReady { depth, example };
    }
    // Ask what blocks an imaginary message at the very end of the queue.
    let is_stuck = queue.is_fifo() && queue.fifo_head().is_none() || !has_consumer_with_credit(state, queue);
    if let Some(blocker) = queue.blocked_by(Sequence(u64::MAX), None).filter(|_| is_stuck) {
        return match queue.fifo_head().filter(|&head| head < blocker) {
            Some(head) => explain_sequence(state, queue, head),
            None => explain_sequence(state, queue, blocker).blocked_behind(blocker),
        };
    }
    if let Some(reason) = explain_consumers(state, queue) {
        return reason;
    }
    // Other messages do not wait for a suspect, unless the queue is FIFO.
    let mut requeued = queue.requeued().map(|(_, sequence)| sequence).take(SUSPECTS_SCAN_MAX).peekable();
    let first = requeued.peek().copied().filter(|&first| queue.is_suspect(first));
    let lanes = Priority::descending().map(|priority| Lane { priority, class: ReadyClass::Suspect });
    let paged = lanes.flat_map(|lane| queue.ready_pages(lane)).map(PageRecord::ready_count).sum::<u64>();
    let suspects = requeued.filter(|&sequence| queue.is_suspect(sequence)).count() as u64 + paged;
    match first.filter(|_| queue.is_fifo() || suspects == depth.ready) {
        Some(suspect) => explain_sequence(state, queue, suspect),
        None => BlockedReason::NotBlocked { messages_ahead: 0 },
    }
}

/// Returns why no consumer can take the queue's next ready message, or `None` if one can.
fn explain_consumers(state: &State, queue: &Queue) -> Option<BlockedReason> {
    let id = queue.record().id;
    let store = state.store();
    // First, because a worker that polls is not a consumer between its calls, and a new one would not help.
    if !queue.at_most_once() && state.remaining_capacity(id).tracked_messages == 0 {
        return Some(BlockedReason::TrackingLimit);
    }
    let consumers = state.consumers().count(id);
    if consumers == 0 {
        return Some(BlockedReason::NoConsumer {
            is_dead_letter_queue: state.engine().is_dead_letter_queue(queue),
            leased: queue.depth().leased,
        });
    }
    if matches!(store.pressure(), Pressure::Leases) || !store.may_lease(id) {
        return Some(BlockedReason::WaitingForCheckpoint);
    }
    if has_consumer_with_credit(state, queue) {
        return None;
    }
    let leased = queue.depth().leased;
    Some(if queue.settings().single_active_consumer {
        BlockedReason::ActiveConsumerBusy { standby_consumers: consumers - 1, leased }
    } else {
        BlockedReason::Busy { consumers, leased }
    })
}

/// Whether some consumer has credit for the next message.
fn has_consumer_with_credit(state: &State, queue: &Queue) -> bool {
    let selector = ConsumerSelector::new(queue, state.engine().record().epoch);
    state.consumers().ring(queue.record().id).is_some_and(|ring| selector.has_credit(ring))
}

fn can_assign_suspect(state: &State, queue: &Queue) -> bool {
    let selector = ConsumerSelector::new(queue, state.engine().record().epoch);
    state.consumers().ring(queue.record().id).is_some_and(|ring| selector.can_assign_suspect(ring, 0))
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
