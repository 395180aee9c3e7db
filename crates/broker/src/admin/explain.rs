//! `ExplainDelivery`: finds the reason why a message, or a whole queue, is not being delivered.
//!
//! The dispatcher says why it has stopped. This module adds what a person needs beyond that: the state of one
//! message, the message that others wait for, and recent failures. The message to explain is resident, because
//! the call has waited for a page fault.

use std::sync::Arc;

use bbq_engine::{COMPARISONS_MAX, Depth, FailureKind, Queue, Removals, RouteBudget, RouteError};
use bbq_types::{
    Consumer, DeliveryState, DeliveryStatus, Duration, Failure, FairnessKey, LEASE_DEFAULT, Lane, LaneKind,
    Lease, LeaseOwner, LimitExceeded, OrderingKey, PackedAttributes, Priority, QueueName, QueueOrigin,
    RateLimit, RoutingKey, Sequence, Timestamp, TopicName,
};

use crate::dispatch::blocked::Blocked;
use crate::error::BrokerError;
use crate::maintenance::stalled::StallReason;
use crate::state::State;
use crate::types::NamedBinding;

/// The most tracked messages that are searched for an example.
const TRACKED_SCAN_MAX: usize = 4096;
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
        /// The lease that has been held for longest.
        oldest: Option<(Sequence, Lease)>,
    },
    /// Only throttled workers have credit. `consumer` is the next to accept more, at `until`.
    WorkersThrottled { consumer: Arc<Consumer>, until: Timestamp },
    /// Only retries are next, and they are kept from `consumer` until `until`, although it takes other messages.
    RetriesReserved { consumer: Arc<Consumer>, until: Timestamp },
    /// The single active consumer has used up its credit.
    ActiveConsumerBusy {
        /// The number of standby consumers.
        standby_consumers: u64,
        /// The number of leased messages in the queue.
        leased: u64,
        /// The lease that has been held for longest.
        oldest: Option<(Sequence, Lease)>,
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
    /// An older message with its id is leased.
    Successor,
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
    Failed {
        sequence: Sequence,
        reason: Box<Self>,
        failure: Failure,
        /// How many consumers have crashed while they held it, if that makes it a suspect.
        crashes: Option<u8>,
    },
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
    /// The queue's circuit is open or half-open.
    CircuitOpen {
        opened_at: Timestamp,
        times_out_at: Timestamp,
        failure: Option<(Sequence, Failure)>,
        has_consumers: bool,
        /// The probe that is running, if the circuit is half-open.
        probe: Option<(Sequence, Lease)>,
        next_probe_at: Timestamp,
    },
    /// Messages of priority `higher` go before those of priority `lower`, and the consumers do not keep up.
    Priority { lower: Priority, higher: Priority },
    /// Messages are delivered, but keep failing.
    Failing { example: Sequence, failure: Failure },
    /// The queue rejects publishes. `reason` says why it does not drain.
    Full { exceeded: LimitExceeded, reason: Box<Self> },
    /// The queue has used up its share of the memory for leases.
    LeaseMemory,
    /// A BY_KEY queue has used up its share of the memory for blocked messages and failing keys.
    LookAhead {
        depth: Depth,
        /// The latest failure of a waiting message.
        failure: Option<(Sequence, Failure)>,
    },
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
    /// It waits for a retry, after this many counted attempts of at most `attempts_max` (0 for no limit). With
    /// a circuit breaker, further attempts may not have counted.
    Retry { attempts: u32, attempts_max: u32, has_breaker: bool },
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
    pub(crate) fn explain(&self, message: Option<ExplainTarget>) -> BlockedReason {
        if let Some(target) = message {
            return self.message(target);
        }
        let reason = self.whole_queue();
        match fullness(self.state, self.queue) {
            Some(exceeded) => BlockedReason::Full { exceeded, reason: Box::new(reason) },
            None => reason,
        }
    }

    fn whole_queue(&self) -> BlockedReason {
        let queue = self.queue;
        let depth = queue.depth();
        if depth.messages() == 0 {
            return BlockedReason::Empty;
        }
        if queue.settings().paused {
            return BlockedReason::Paused;
        }
        // Stalled dead letters come first: unlike leased or delayed messages, they need an operator.
        if let Some(sequence) = example_of(queue).filter(|_| depth.dead > 0)
            && (depth.ready == 0 || self.stall_reason.is_some())
        {
            return self.sequence(sequence);
        }
        if let Some(open) = self.open_circuit() {
            return open;
        }
        if depth.ready == 0 {
            return self.none_ready(depth);
        }
        // A FIFO queue waits for its first message, whatever its consumers do.
        let waits_for_first =
            queue.fifo_head().is_none() || matches!(self.blocked, Blocked::Order | Blocked::NoConsumer);
        if let Some(blocker) = queue.blocked_by(Sequence(u64::MAX), None).filter(|_| waits_for_first) {
            return match queue.fifo_head().filter(|&head| head < blocker) {
                Some(head) => self.sequence(head),
                None => self.sequence(blocker).blocked_behind(blocker),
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
        match self.ready(None) {
            // Failures may have led to these, but "keep failing" would give the wrong remedy.
            specific @ (BlockedReason::WorkersThrottled { .. }
            | BlockedReason::RetriesReserved { .. }
            | BlockedReason::LookAhead { .. }) => specific,
            reason => self.failing().unwrap_or(reason),
        }
    }

    fn none_ready(&self, depth: Depth) -> BlockedReason {
        let queue = self.queue;
        let example = example_of(queue).filter(|&sequence| queue.delivery_state(sequence).is_some());
        match (example, queue.delay_barrier()) {
            (None, Some(barrier)) if depth.scheduled > 0 && depth.blocked == 0 => {
                let until = queue.held_back_until(barrier).unwrap_or_default();
                BlockedReason::Delayed { until, cause: DelayCause::Queue(queue.settings().delay) }
            }
            _ => {
                let example = example.or_else(|| Some(oldest_lease(queue)?.0)).or_else(|| next_due(queue));
                let example = example.map(|sequence| (sequence, Box::new(self.sequence(sequence))));
                BlockedReason::NoneReady { depth, example }
            }
        }
    }

    /// Explains a message whose priority and key do not matter, or are known to the engine.
    fn sequence(&self, sequence: Sequence) -> BlockedReason {
        let priority =
            self.queue.delivery_state(sequence).map(|it| it.sub_queue.priority()).unwrap_or_default();
        self.message(ExplainTarget { sequence, priority, key: None, fairness_key: None })
    }

    /// Explains a message and adds its last failure.
    fn message(&self, target: ExplainTarget) -> BlockedReason {
        let state = self.queue.delivery_state(target.sequence);
        let reason = state.and_then(|state| self.not_ready(state)).unwrap_or_else(|| self.waiting(target));
        match state.and_then(DeliveryState::last_failure) {
            Some(failure) => {
                let crashes =
                    state.filter(|it| it.is_suspect()).and_then(|it| Some(it.history.as_ref()?.crashes));
                BlockedReason::Failed {
                    sequence: target.sequence,
                    reason: Box::new(reason),
                    failure: failure.clone(),
                    crashes,
                }
            }
            None => reason,
        }
    }

    /// Describes a message that is leased, delayed or dead.
    fn not_ready(&self, state: &DeliveryState) -> Option<BlockedReason> {
        let attempts = state.counted_attempts();
        Some(match &state.status {
            DeliveryStatus::Leased(lease) => {
                let is_connected = lease.epoch == self.state.engine().record().epoch
                    && self.state.consumers().is_connected(lease.lease_owner.id());
                let is_disconnected = matches!(lease.lease_owner, LeaseOwner::Stream(_)) && !is_connected;
                BlockedReason::Leased { lease: lease.clone(), attempt: attempts, is_disconnected }
            }
            DeliveryStatus::Successor => BlockedReason::Successor,
            &DeliveryStatus::Delayed { until } => {
                let cause = if state.is_retry() {
                    let settings = self.queue.settings();
                    let has_breaker = settings.circuit_breaker.is_some();
                    DelayCause::Retry { attempts, attempts_max: settings.max_attempts, has_breaker }
                } else if state.attempt.0 > 0 {
                    DelayCause::Snooze
                } else {
                    DelayCause::Own
                };
                BlockedReason::Delayed { until, cause }
            }
            DeliveryStatus::Dead { reason } => {
                BlockedReason::Dead { reason: Arc::clone(reason), stall_reason: self.stall_reason.clone() }
            }
            DeliveryStatus::Ready | DeliveryStatus::Blocked | DeliveryStatus::Deleted => return None,
        })
    }

    /// Explains a message that is ready, or would be but for its queue's `delay` or its ordering group.
    fn waiting(&self, target: ExplainTarget) -> BlockedReason {
        let queue = self.queue;
        let sequence = target.sequence;
        let state = queue.delivery_state(sequence);
        if queue.settings().paused {
            return BlockedReason::Paused;
        }
        if let Some(until) = queue.held_back_until(sequence).filter(|_| state.is_none()) {
            return BlockedReason::Delayed { until, cause: DelayCause::Queue(queue.settings().delay) };
        }
        if let Some(blocker) = queue.blocked_by(sequence, target.key) {
            let blocker_reason = Box::new(self.message(ExplainTarget { sequence: blocker, ..target }));
            return BlockedReason::Order { blocker, blocker_reason };
        }
        if let Some(later) = queue.first_leased_after(sequence)
            && let Some(lease) = queue.delivery_state(later).and_then(DeliveryState::lease)
        {
            return BlockedReason::LaterLease { later, until: lease.deadline };
        }
        if let Some(limit) = queue.settings().max_in_flight_per_key
            && target.fairness_key.is_some_and(|key| queue.key_credit(key) == 0)
        {
            return BlockedReason::KeyLimit { limit: limit.get() };
        }
        // The dispatcher tries suspects first, so one that is left beside free credit waits for another.
        if let Some(history) = state.filter(|it| it.is_suspect()).and_then(|it| it.history.as_ref())
            && self.blocked <= Blocked::LookAhead
        {
            let mut tracked = queue.tracked().take(TRACKED_SCAN_MAX);
            let held = tracked.find(|(_, it)| it.is_suspect() && it.lease().is_some()).map(|(&held, _)| held);
            return BlockedReason::Suspect { sequence, crashes: history.crashes, held };
        }
        self.open_circuit().unwrap_or_else(|| self.ready(Some(target)))
    }

    /// Puts the dispatcher's reason into words, for a ready message or for all of them.
    fn ready(&self, target: Option<ExplainTarget>) -> BlockedReason {
        let Self { state, queue, .. } = *self;
        let id = queue.record().id;
        let Depth { ready, leased, .. } = queue.depth();
        let consumers = state.consumer_count(id);
        let blocked = match self.blocked {
            // A worker that polls is not a consumer between its calls, and a new one would meet the same limit.
            Blocked::NoConsumer if state.accounts().capacity(id).leases == 0 => Blocked::LeaseMemory,
            Blocked::NoConsumer if self.needs_look_ahead() => Blocked::LookAhead,
            Blocked::NoConsumer if target.is_none() && queue.are_all_keys_at_limit() => Blocked::KeyLimit,
            Blocked::NoConsumer => queue.throttle(self.now).map_or(Blocked::NoConsumer, Blocked::Throttled),
            blocked => blocked,
        };
        let settings = queue.settings();
        let unblocked = || {
            let untracked = target.filter(|target| queue.delivery_state(target.sequence).is_none());
            let messages_ahead =
                untracked.map_or(0, |it| count_messages_ahead(queue, it.priority, it.sequence));
            BlockedReason::NotBlocked { messages_ahead }
        };
        match blocked {
            Blocked::NoConsumer => BlockedReason::NoConsumer {
                is_dead_letter_queue: state.engine().is_dead_letter_queue(queue),
                leased,
            },
            Blocked::Paused => BlockedReason::Paused,
            Blocked::NoCredit => {
                let oldest = oldest_lease(queue);
                // A consumer that may have forgotten to ack matters more than the order of the waiting messages.
                let may_be_forgotten = oldest.as_ref().is_some_and(|(_, lease)| {
                    lease.is_of_plain_stream() && self.now.since(lease.granted_at) > LEASE_DEFAULT
                });
                match starvation(queue, target) {
                    Some(starvation) if !may_be_forgotten => starvation,
                    _ if settings.single_active_consumer => BlockedReason::ActiveConsumerBusy {
                        standby_consumers: consumers.saturating_sub(1),
                        leased,
                        oldest,
                    },
                    _ => BlockedReason::Busy { consumers, leased, oldest },
                }
            }
            Blocked::WorkersThrottled(lease_owner, until) => {
                let consumer = self.state.consumers().describe(lease_owner).map(|(consumer, ..)| consumer);
                let consumer = consumer.unwrap_or_default();
                if state.consumers().ring(id).is_some_and(|ring| ring.is_paced(lease_owner, self.now)) {
                    BlockedReason::WorkersThrottled { consumer, until }
                } else {
                    BlockedReason::RetriesReserved { consumer, until }
                }
            }
            Blocked::Throttled(_) => starvation(queue, target)
                .or_else(|| Some(BlockedReason::RateLimit { limit: settings.rate_limit?, ready }))
                .unwrap_or_else(unblocked),
            Blocked::KeyLimit => match settings.max_in_flight_per_key {
                Some(limit) => BlockedReason::KeyLimit { limit: limit.get() },
                None => unblocked(),
            },
            Blocked::LeaseMemory => BlockedReason::LeaseMemory,
            Blocked::LookAhead => {
                BlockedReason::LookAhead { depth: queue.depth(), failure: latest_failure(queue) }
            }
            Blocked::Checkpoint => BlockedReason::WaitingForCheckpoint,
            Blocked::NoneReady
            | Blocked::Order
            | Blocked::Suspects
            | Blocked::Pager
            | Blocked::Disk
            | Blocked::Budget => unblocked(),
        }
    }

    /// Whether a BY_KEY queue has only untracked messages to deliver, and no room to look at them.
    fn needs_look_ahead(&self) -> bool {
        let queue = self.queue;
        let common = Lane { priority: Priority::default(), kind: LaneKind::Common };
        queue.is_by_key()
            && self.state.accounts().capacity(queue.record().id).look_ahead == 0
            && !queue.has_tracked_ready(common.priority)
            && queue.next_in(common).next().is_none()
    }

    fn open_circuit(&self) -> Option<BlockedReason> {
        let queue = self.queue;
        let opened_at = queue.record().circuit.open?.opened_at;
        let times_out_at = opened_at.after(queue.settings().circuit_breaker?.max_open);
        let probe =
            queue.leased_probe().and_then(|it| Some((it, queue.delivery_state(it)?.lease()?.clone())));
        let has_consumers = self.blocked != Blocked::NoConsumer || probe.is_some();
        let failure = latest_failure(queue);
        (self.now < times_out_at).then_some(BlockedReason::CircuitOpen {
            opened_at,
            times_out_at,
            failure,
            has_consumers,
            probe,
            next_probe_at: queue.throttle(self.now).map_or(self.now, |throttle| throttle.until),
        })
    }

    /// The reason if the consumers are mostly occupied with failures, which more of them would not help.
    fn failing(&self) -> Option<BlockedReason> {
        let queue = self.queue;
        let last_failure = self.state.recent_past(queue.record().id, self.now).last_failure();
        if self.blocked == Blocked::NoConsumer && matches!(last_failure, Some((_, FailureKind::Crash))) {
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
        Some(BlockedReason::Failing { example, failure })
    }
}

/// The limit that makes a queue reject publishes now.
fn fullness(state: &State, queue: &Queue) -> Option<LimitExceeded> {
    let bytes = state.statistics().activity(queue.record().id).rejected_bytes.max(1);
    queue.rejection(&Removals::default(), 1, bytes).filter(|exceeded| exceeded.current > 0)
}

fn latest_failure(queue: &Queue) -> Option<(Sequence, Failure)> {
    let tracked = queue.tracked().take(TRACKED_SCAN_MAX);
    let failures = tracked.filter_map(|(&sequence, it)| Some((sequence, it.last_failure()?)));
    failures.max_by_key(|(_, failure)| failure.at).map(|(sequence, failure)| (sequence, failure.clone()))
}

fn oldest_lease(queue: &Queue) -> Option<(Sequence, Lease)> {
    let leases =
        queue.tracked().take(TRACKED_SCAN_MAX).filter_map(|(&sequence, it)| Some((sequence, it.lease()?)));
    leases.min_by_key(|(_, lease)| lease.granted_at).map(|(sequence, lease)| (sequence, lease.clone()))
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

/// The reason if the message, or a part of the queue, waits behind a higher priority.
fn starvation(queue: &Queue, target: Option<ExplainTarget>) -> Option<BlockedReason> {
    let lower = target.map(|target| target.priority).or_else(|| queue.ready_priorities().next_back())?;
    let higher = queue.ready_priorities().next().filter(|&higher| lower < higher)?;
    Some(BlockedReason::Priority { lower, higher })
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
    pub last_at: Timestamp,
}

pub(crate) fn unroutable_topics(
    state: &State,
    name: &QueueName,
) -> Result<Vec<UnroutableTopic>, BrokerError> {
    let topics = state.engine().topics_bound_to(state.queue_id(name)?).filter_map(|topic| {
        let (last_routing_key, last_at) = state.removals().last_unroutable(topic)?;
        Some(UnroutableTopic {
            topic: topic.clone(),
            messages: state.removals().unroutable(topic),
            last_routing_key: last_routing_key.to_owned(),
            last_at,
        })
    });
    Ok(topics.take(NAMES_MAX).collect())
}

/// The message that shows what a queue is waiting for: a dead one or, if none is ready, the oldest retry.
pub(crate) fn example_of(queue: &Queue) -> Option<Sequence> {
    let oldest =
        || queue.oldest_waiting().map(|oldest| oldest.sequence).min().filter(|_| queue.depth().ready == 0);
    queue.any_dead().or_else(oldest)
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
