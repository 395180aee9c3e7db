//! The argument and result types of [`Handle`](super::Handle)'s methods.
//!
//! The service layer converts protobuf messages to and from these types, and validates them on the way in.

use std::sync::Arc;

use bbq_api::buffers::Reservation;
use bbq_engine::{Depth, Footprint, Queue};
pub use bbq_types::Disconnect;
use bbq_types::{
    AckResult, Attributes, Consumer, Content, Credit, DelayCause, DeliveryState, DeliveryStatus, FoundIds,
    Lease, Millis, PackedAttributes, ProducerRequest, Published, QueueName, QueueOrigin, QueueRecord,
    QueueSettings, Receipt, ReceiptFailure, Retry, RoutingKey, RoutingPattern, Sequence, SettingsField,
    SmallList, StoredMessage, SubQueue, Timestamp, TopicName,
};
use bytes::Bytes;
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_64;

use super::error::BrokerError;
use super::stats::activity::Activity;
use crate::limits::{CallerName, Permit};

/// The channel on which a request's response is sent.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, BrokerError>>;

/// A consumer's action on its leases: ack, nack or extend them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Settlement {
    /// The messages were processed and are removed.
    Ack,
    /// Like `Ack`, with results for some of the receipts.
    AckWithResults(Results),
    /// Like `Ack`, but an unordered queue also accepts the receipt of an earlier attempt, as SQS does. That attempt
    /// must have been made in the same epoch as the latest.
    AckAnyAttempt,
    /// Processing is about to start. An at-most-once message is never delivered again, but keeps its lease.
    Start,
    /// Processing failed.
    Nack {
        /// Whether and when to redeliver the messages.
        retry: Retry,
        /// Recorded as the messages' last failure; may be empty.
        reason: Arc<str>,
    },
    /// Extends the leases to this long from now; `None` uses the queue's lease duration.
    Extend(Option<Millis>),
}

impl Settlement {
    pub(crate) fn is_ack(&self) -> bool {
        matches!(self, Self::Ack | Self::AckWithResults(_) | Self::AckAnyAttempt)
    }
}

/// The results of acks, each with the receipt of its ack.
pub type Results = Vec<(Receipt, AckResult)>;

/// A receipt that had no effect: its index in the request, and the reason.
pub type FailedReceipt = (usize, ReceiptFailure);

/// The options of a Subscribe stream or a Receive call.
#[derive(Clone, Debug)]
pub struct ConsumerOptions {
    /// The maximum number of messages and bytes that the consumer may hold at once. With zero, it gets no new
    /// messages.
    pub credit: Credit,
    /// The most messages that a stream may hold beyond `credit` while it settles quickly.
    pub prefetch_max: u32,
    /// `None` uses the queue's lease duration.
    pub lease_duration: Option<Millis>,
    pub consumer: Arc<Consumer>,
    /// How many messages the consumer processes concurrently; 0 if undeclared.
    pub concurrency: u32,
    /// The receipts that the consumer still holds from an earlier stream of its session.
    pub receipts: Vec<Result<Receipt, ReceiptFailure>>,
    /// Set for a stream whose session sends heartbeats.
    pub status: Option<WorkerStatus>,
}

/// How much a worker can take from one queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkerStatus {
    pub state: WorkerState,
    /// The slots of handlers that still run although their lease has ended.
    pub busy_slots: u32,
}

/// The stage of a worker's life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WorkerState {
    #[default]
    Working,
    /// It keeps its leases, and its stream gets no new messages.
    Draining,
    /// It ends its session.
    Leaving,
}

/// The totals of a queue's holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HoldCounts {
    /// The kinds and keys that are paused.
    pub pauses: u32,
    /// The kinds and keys that have a rate of their own.
    pub rates: u32,
    /// See [`Queue::paused_count`].
    pub paused_messages: u64,
}

impl HoldCounts {
    pub(crate) fn of(queue: &Queue, now: Timestamp) -> Self {
        let mut counts = Self { paused_messages: queue.paused_count(now), ..Self::default() };
        for (_, hold) in queue.holds() {
            counts.pauses += u32::from(hold.pause_at(now).is_some());
            counts.rates += u32::from(hold.rate.is_some());
        }
        counts
    }
}

/// A snapshot of a queue's settings and depth.
#[derive(Clone, Debug)]
pub struct QueueView {
    pub record: QueueRecord,
    pub depth: Depth,
    /// The memory that the queue takes.
    pub footprint: Footprint,
    /// The number of Subscribe streams and pending Receive calls.
    pub consumers: u64,
    pub activity: Activity,
    /// Whether the server created the queue for dead letters, or another queue names it for that.
    pub is_dead_letter_queue: bool,
    /// The number of fairness keys that have a lane of their own.
    pub waiting_keys: u64,
    pub holds: HoldCounts,
    /// Whether messages of the queue are damaged on this node's disk, and have not been repaired yet.
    pub has_damage: bool,
}

/// A queue's circuit breaker, with the state that it had at its last change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CircuitView {
    pub breaker: bbq_types::CircuitBreaker,
    pub circuit: bbq_types::Circuit,
}

impl CircuitView {
    /// `None` if the queue has no circuit breaker.
    #[must_use]
    pub fn of(record: &QueueRecord) -> Option<Self> {
        Some(Self { breaker: record.settings.circuit_breaker?, circuit: record.circuit })
    }
}

/// The settings and labels of a queue to create.
#[derive(Clone, Debug, Default)]
pub struct NewQueue {
    pub settings: QueueSettings,
    pub labels: bbq_types::Labels,
    /// The prefix of the caller's grant for the queue, if that grant names no namespace.
    pub grant_prefix: Option<std::sync::Arc<str>>,
}

impl From<QueueSettings> for NewQueue {
    fn from(settings: QueueSettings) -> Self {
        Self { settings, ..Self::default() }
    }
}

/// The result of an update.
#[derive(Clone, Debug)]
pub struct UpdatedQueue {
    /// The settings before the update.
    pub previous: QueueSettings,
    pub view: QueueView,
}

/// A condition on who created a queue. The broker checks it in the same step in which it handles a request,
/// so the queue cannot be replaced in between.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Precondition {
    pub queue: QueueName,
    /// The origin that the queue must have.
    pub origin: QueueOrigin,
    pub if_missing: IfMissing,
    /// The result of the request if the condition does not hold.
    pub error: BrokerError,
}

/// Whether a [`Precondition`] holds for a queue that does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfMissing {
    Pass,
    Fail,
}

/// A message returned by a peek.
#[derive(Clone, Debug)]
pub struct PeekedMessage {
    /// The sub-queue that stores the message.
    pub sub_queue: SubQueue,
    pub message: StoredMessage,
    pub state: MessageState,
    /// The delivery state, if the message is tracked.
    pub delivery_state: Option<DeliveryState>,
    /// The delay that applies to the message: its own or the queue's.
    pub delay: Millis,
}

/// The messages among which to find the oldest. Those that are leased or dead, or whose delay from the
/// publish has not ended, never count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Waiting {
    All,
    /// Without those that wait for a retry backoff or a snooze, which more consumers would not help.
    ForConsumer,
}

/// An active lease.
#[derive(Clone, Debug)]
pub struct LeaseView {
    pub sequence: Sequence,
    pub attempt: u32,
    pub lease: Lease,
}

/// One page of a listing.
#[derive(Clone, Debug)]
pub struct Page<T, K> {
    pub items: Vec<T>,
    /// The key at which the next page starts; `None` on the last page.
    pub next: Option<K>,
}

/// The delivery state of a message, as shown to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageState {
    /// Available for delivery.
    Ready,
    /// Waiting for its own delay, the queue's `delay` or a snooze to end.
    Scheduled,
    /// Waiting for the backoff after a failed attempt to end.
    Retrying,
    /// Leased to a consumer.
    Leased,
    /// Waiting behind another message with the same ordering key or id.
    Blocked,
    /// Waiting to be moved to the dead-letter queue.
    Dead,
}

impl MessageState {
    /// The state of a tracked message.
    pub(crate) fn of(delivery_state: &DeliveryState) -> Self {
        match &delivery_state.status {
            DeliveryStatus::Ready => Self::Ready,
            DeliveryStatus::Delayed { .. } => match delivery_state.delay_cause() {
                Some(DelayCause::Retry) => Self::Retrying,
                Some(DelayCause::Scheduled) | None => Self::Scheduled,
            },
            DeliveryStatus::Leased(_) => Self::Leased,
            DeliveryStatus::Blocked | DeliveryStatus::Successor | DeliveryStatus::Deleted => Self::Blocked,
            DeliveryStatus::Dead { .. } => Self::Dead,
        }
    }
}

/// Selects one page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageRequest<K> {
    /// The first key to include.
    pub from: K,
    /// The maximum number of items to return.
    pub count: usize,
}

/// A partial update of a queue's settings.
#[derive(Clone, Debug)]
pub struct Patch {
    pub fields: Vec<SettingsField>,
    /// The new values. Settings that are not listed in `fields` are ignored.
    pub settings: QueueSettings,
    /// Those of `fields` that the caller left unset and whose default depends on the kind of queue.
    pub unset_fields: Vec<SettingsField>,
    pub labels: bbq_types::LabelChange,
}

impl Patch {
    /// Sets `fields` to their values in `settings`.
    #[must_use]
    pub fn new(fields: Vec<SettingsField>, settings: QueueSettings) -> Self {
        Self { fields, settings, unset_fields: Vec::new(), labels: bbq_types::LabelChange::default() }
    }

    /// Whether the update would succeed, and leave `queue` as it is.
    #[must_use]
    pub fn is_met_by(&self, queue: &QueueRecord) -> bool {
        let has_labels = queue.labels.changed(&self.labels).is_ok_and(|labels| labels == queue.labels);
        has_labels && self.apply_to(&queue.settings) == queue.settings
    }

    /// The settings after the update. A retry setting that was left at its default follows a change of
    /// `ordering` or `delivery` to the new default.
    pub(crate) fn apply_to(&self, old: &QueueSettings) -> QueueSettings {
        let new = old.clone().with(&self.settings, &self.fields);
        let [old_defaults, new_defaults] =
            [old, &new].map(|settings| QueueSettings::defaults_for(settings.ordering, settings.delivery));
        let takes_default = |field: &SettingsField| match self.fields.contains(field) {
            true => self.unset_fields.contains(field),
            false => old.clone().with(&old_defaults, &[*field]) == *old,
        };
        let mut fields = vec![SettingsField::MaxAttempts, SettingsField::RetryBackoff];
        fields.retain(takes_default);
        new.with(&new_defaults, &fields)
    }
}

/// A message to move (redrive) to another queue or, if it is a pending dead letter, to the end of its own.
#[derive(Clone, Debug)]
pub struct MessageMove {
    /// The message, as found by an earlier peek.
    pub message: StoredMessage,
    /// The sub-queue that stores the message.
    pub sub_queue: SubQueue,
    pub to: QueueName,
    pub if_replaced: IfReplaced,
    /// The body that the message has in the target, if that is to be another.
    pub body: Option<Bytes>,
}

/// The policy for moving a dead letter whose id has since passed to a newer message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfReplaced {
    Skip,
    Move,
}

/// A message selected for deletion, as found by an earlier peek.
#[derive(Clone, Copy, Debug)]
pub struct SelectedMessage {
    pub sequence: Sequence,
    /// The stored size in bytes.
    pub size: u32,
    /// The sub-queue that stores the message.
    pub sub_queue: SubQueue,
}

/// The result of a redrive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveResult {
    /// The number of messages moved.
    pub messages: u64,
    /// The number of messages that stayed, because their target has an unfinished or a newer one with their id.
    pub superseded: u64,
    /// The number of messages that stayed, because their target's `time_to_live` would end before their delay.
    pub would_expire: u64,
    /// Set if the redrive stopped early because a target queue was full.
    pub full: Option<TargetFull>,
}

/// Where and why a redrive stopped early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetFull {
    /// The message that did not fit. Those after it were not tried.
    pub stopped_at: Sequence,
    pub error: BrokerError,
}

/// Whether a change is applied or only validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunMode {
    Real,
    /// Changes nothing, and returns what a real run would return now.
    Dry,
}

/// A snapshot of a topic.
#[derive(Clone, Debug)]
pub struct TopicView {
    pub name: TopicName,
    pub created_at: Timestamp,
    pub settings: bbq_types::TopicSettings,
    /// Oldest first, each with the origin of its queue.
    pub bindings: Vec<(NamedBinding, QueueOrigin)>,
}

/// A binding that refers to its queue by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedBinding {
    pub queue: QueueName,
    /// The pattern that a message's routing key must match.
    pub pattern: RoutingPattern,
    /// Attributes that a message must have, with equal values.
    pub attributes: Attributes,
}

/// A queue and receipts for it. A receipt that could not be parsed is an `Err`.
pub type Receipts = (QueueName, Vec<Result<Receipt, ReceiptFailure>>);

/// Acks and publishes that are applied atomically.
#[derive(Clone, Debug, Default)]
pub struct Submission {
    /// The idempotency key, which makes retries safe.
    pub id: Option<ProducerRequest>,
    pub acks: Vec<Receipts>,
    pub results: Results,
    pub parts: SmallList<Part>,
}

/// The messages of a submission that share one target.
#[derive(Clone, Debug)]
pub struct Part {
    pub target: Target,
    pub messages: Vec<Content>,
    /// Each message's attributes, for matching topic bindings. Empty if the target is a queue.
    pub attributes: Vec<PackedAttributes>,
}

/// Where messages are published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Queue(QueueName),
    /// Every queue with a matching binding on the topic.
    Topic(TopicName, RoutingKey),
}

/// The result of publishing one [`Part`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartResult {
    /// The sequence numbers that the queue assigned.
    Queue(Published),
    /// One result per message.
    Topic(Vec<TopicResult>),
}

/// The result of publishing one message to a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicResult {
    /// The queues that stored the message or recognized it as a duplicate.
    pub routed: Vec<Routed>,
    /// Whether at least one queue matched, and the message was a duplicate in all of them.
    pub duplicate: bool,
}

/// One copy of a message that was published to a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routed {
    pub queue: QueueName,
    pub origin: QueueOrigin,
    /// The copy's sequence number in `queue`.
    pub sequence: Sequence,
}

/// The index of a message in an independent publish, and why it was not stored.
pub type Refusal = (u32, BrokerError);

/// What happens to the messages of an independent publish that follow a refused message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterRefusal {
    /// They are stored, unless they would overtake the refused message in its order.
    Continue,
    /// They are all refused.
    Stop,
}

/// Whether one message can fail a [`PublishCall`].
pub(crate) enum Atomicity {
    Atomic,
    /// The call has one target and no acks. `invalid` lists the messages that failed validation, by ascending
    /// index.
    Independent {
        invalid: Vec<Refusal>,
        after_refusal: AfterRefusal,
    },
}

/// The response to a [`PublishCall`].
pub(crate) struct Submitted {
    /// The results of the messages that were not refused.
    pub(crate) parts: SmallList<PartResult>,
    /// By ascending index.
    pub(crate) refused: Vec<Refusal>,
}

/// A [`Submission`] in the inbox, with the messages of all parts in one vector.
pub(crate) struct PublishCall {
    pub(crate) id: Option<ProducerRequest>,
    pub(crate) preconditions: Vec<Precondition>,
    pub(crate) acks: Vec<Receipts>,
    pub(crate) results: Results,
    /// The records of the ids of `messages`. Filled in when the call runs.
    pub(crate) found: FoundIds,
    pub(crate) targets: SmallList<TargetRange>,
    pub(crate) messages: Vec<Content>,
    pub(crate) atomicity: Atomicity,
    pub(crate) reply: Reply<Submitted>,
    pub(crate) permit: Permit<CallerName>,
    /// See `Handle::with_reservation`.
    pub(crate) reservation: Option<Reservation>,
    /// Whether the call is large, and has already let the other waiting publishes go first.
    pub(crate) has_given_way: bool,
}

/// The target of a contiguous range of [`PublishCall::messages`].
pub(crate) struct TargetRange {
    pub(crate) target: Target,
    /// The index of the first message.
    pub(crate) from: u32,
    pub(crate) count: u32,
    pub(crate) attributes: Vec<PackedAttributes>,
}

impl PublishCall {
    /// A hash of the call's target, for fair queuing. It is 0 if the call does not have exactly one target.
    pub(crate) fn destination(&self) -> u64 {
        match &self.targets[..] {
            [TargetRange { target: Target::Queue(queue), .. }] => xxh3_64(queue.as_str().as_bytes()),
            [TargetRange { target: Target::Topic(topic, _), .. }] => xxh3_64(topic.as_str().as_bytes()),
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use bbq_types::{DeliveryMode, Ordering};

    use super::*;

    fn defaults(ordering: Ordering) -> QueueSettings {
        QueueSettings::defaults_for(ordering, DeliveryMode::AtLeastOnce)
    }

    #[test]
    fn retry_settings_follow_the_kind_of_queue_unless_they_were_chosen() {
        let to = |ordering| Patch::new(vec![SettingsField::Ordering], defaults(ordering));
        assert_eq!(to(Ordering::Fifo).apply_to(&defaults(Ordering::Unordered)).max_attempts, 0);
        assert_eq!(to(Ordering::Unordered).apply_to(&defaults(Ordering::Fifo)).max_attempts, 25);
        let chosen = QueueSettings { max_attempts: 3, ..QueueSettings::default() };
        assert_eq!(to(Ordering::Fifo).apply_to(&chosen).max_attempts, 3);

        let at_most_once = QueueSettings::defaults_for(Ordering::Unordered, DeliveryMode::AtMostOnce);
        let patch = Patch::new(vec![SettingsField::Delivery], at_most_once.clone());
        assert_eq!(patch.apply_to(&QueueSettings::default()), at_most_once);
    }

    #[test]
    fn an_unset_field_takes_the_default_for_the_kind_of_queue() {
        let fifo = QueueSettings { max_attempts: 3, ..defaults(Ordering::Fifo) };
        let set = Patch::new(vec![SettingsField::MaxAttempts], QueueSettings::default());
        assert_eq!(set.apply_to(&fifo).max_attempts, 25);
        let unset = Patch { unset_fields: vec![SettingsField::MaxAttempts], ..set };
        assert_eq!(unset.apply_to(&fifo).max_attempts, 0);
    }
}
