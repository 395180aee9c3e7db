//! `ExplainDelivery`: finds the reason why a message, or a whole queue, is not being delivered.
//!
//! The checks mirror the conditions under which the dispatcher stops. Nothing here changes any state.

use std::sync::Arc;

use bbq_engine::{Depth, Queue};
use bbq_store::Pressure;
use bbq_types::{DeliveryStatus, Lease, OrderingKey, Priority, QueueName, Sequence, Timestamp};

use crate::broker::dispatch::ring::ConsumerSelector;
use crate::broker::error::BrokerError;
use crate::broker::state::State;

/// The message to explain, with the properties that only the store knows.
#[derive(Clone, Copy, Debug)]
pub struct ExplainTarget {
    pub sequence: Sequence,
    pub priority: Priority,
    pub key: Option<OrderingKey>,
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
    NoneReady(Depth),
    /// The message is leased to a consumer.
    Leased { lease: Lease, attempt: u32 },
    /// The message's publish delay or retry delay has not ended.
    Delayed {
        /// When the message becomes ready.
        until: Timestamp,
        /// The number of counted delivery attempts so far.
        attempts: u32,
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
        /// The name of the dead-letter queue, and whether that queue exists.
        dead_letter_queue: Option<(QueueName, bool)>,
    },
    /// The queue has used up its share of `broker.tracked_messages_max`.
    TrackingLimit,
    /// No new leases are granted until a checkpoint has flushed the memtable.
    WaitingForCheckpoint,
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
    name: &QueueName,
    message: Option<ExplainTarget>,
) -> Result<BlockedReason, BrokerError> {
    let queue = state.queue_by_name(name)?;
    Ok(match message {
        Some(target) => explain_message(state, queue, target),
        None => explain_queue(state, queue),
    })
}

fn explain_message(state: &State, queue: &Queue, target: ExplainTarget) -> BlockedReason {
    let ExplainTarget { sequence, priority, key } = target;
    let delivery_state = queue.delivery_state(sequence);
    match delivery_state.map(|delivery_state| (&delivery_state.status, delivery_state.counted_attempts())) {
        Some((DeliveryStatus::Leased(lease), attempt)) => {
            return BlockedReason::Leased { lease: lease.clone(), attempt };
        }
        Some((DeliveryStatus::Delayed { until }, attempts)) => {
            return BlockedReason::Delayed { until: *until, attempts };
        }
        Some((DeliveryStatus::Dead { reason }, _)) => {
            let dead_letter_queue = queue.settings().dead_letter_queue.clone();
            let dead_letter_queue =
                dead_letter_queue.map(|name| (name.clone(), state.engine().queue_by_name(&name).is_some()));
            return BlockedReason::Dead { reason: Arc::clone(reason), dead_letter_queue };
        }
        Some((DeliveryStatus::Ready | DeliveryStatus::Blocked | DeliveryStatus::Deleted, _)) | None => {}
    }
    if queue.settings().paused {
        return BlockedReason::Paused;
    }
    if let Some(blocker) = queue.blocked_by(sequence, key) {
        let blocker_reason =
            Box::new(explain_message(state, queue, ExplainTarget { sequence: blocker, ..target }));
        return BlockedReason::Order { blocker, blocker_reason };
    }
    let messages_ahead =
        if delivery_state.is_some() { 0 } else { count_messages_ahead(queue, priority, sequence) };
    explain_consumers(state, queue).unwrap_or(BlockedReason::NotBlocked { messages_ahead })
}

fn explain_queue(state: &State, queue: &Queue) -> BlockedReason {
    let depth = queue.depth();
    if depth.messages() == 0 {
        return BlockedReason::Empty;
    }
    if queue.settings().paused {
        return BlockedReason::Paused;
    }
    if depth.ready == 0 {
        // Report dead messages first: unlike leased or delayed ones, they need an operator.
        if let Some(sequence) = queue.dead().next() {
            return explain_message(
                state,
                queue,
                ExplainTarget { sequence, priority: Priority::default(), key: None },
            );
        }
        return BlockedReason::NoneReady(depth);
    }
    // Ask what blocks an imaginary message at the very end of the queue.
    let end_of_queue = Sequence(u64::MAX);
    let is_stuck = queue.is_fifo() && queue.fifo_head().is_none() || !has_consumer_with_credit(state, queue);
    if let Some(blocker) = queue.blocked_by(end_of_queue, None).filter(|_| is_stuck) {
        return explain_message(
            state,
            queue,
            ExplainTarget { sequence: end_of_queue, priority: Priority::default(), key: None },
        )
        .blocked_behind(blocker);
    }
    explain_consumers(state, queue).unwrap_or(BlockedReason::NotBlocked { messages_ahead: 0 })
}

/// Returns why no consumer can take the queue's next ready message, or `None` if one can.
fn explain_consumers(state: &State, queue: &Queue) -> Option<BlockedReason> {
    let (id, store) = (queue.record().id, state.store());
    let consumers = state.consumers().count(id);
    if consumers == 0 {
        return Some(BlockedReason::NoConsumer {
            is_dead_letter_queue: state.engine().is_dead_letter_queue(&queue.record().name),
        });
    }
    if matches!(store.pressure(), Pressure::Leases) || !store.may_lease(id) {
        return Some(BlockedReason::WaitingForCheckpoint);
    }
    if !queue.at_most_once() && state.remaining_capacity(id).tracked_messages == 0 {
        return Some(BlockedReason::TrackingLimit);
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

/// An upper bound on the number of messages that will be delivered before message `sequence`, which has no
/// delivery state yet.
fn count_messages_ahead(queue: &Queue, priority: Priority, sequence: Sequence) -> u64 {
    let sub_queues = queue.record().sub_queues.non_empty();
    let higher_priority: u64 =
        sub_queues.filter(|(other, _)| *other > priority).map(|(_, sub_queue)| sub_queue.messages).sum();
    let same_priority = queue.sub_queue(priority);
    higher_priority + same_priority.messages.min(sequence.0.saturating_sub(same_priority.cursor.0))
}
