//! Requests to the broker, and its replies.

use std::sync::Arc;

use bbq_engine::Depth;
use bbq_types::{
    Attributes, Consumer, Content, Credit, DeliveryState, Duration, IdempotencyKey, Lease, Published,
    QueueName, QueueRecord, QueueSettings, Receipt, ReceiptFailure, Retry, RoutingKey, RoutingPattern,
    Sequence, SettingsField, SmallList, StoredMessage, SubQueue, Timestamp, TopicName,
};
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_64;

use super::error::BrokerError;
use crate::limits::{CallerName, Permit};

/// A reply's way back to who asked.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, BrokerError>>;

/// How a consumer settles the messages that its receipts name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Settlement {
    /// It is done.
    Ack,
    /// It could not be handled.
    Nack {
        /// When to try again, if ever.
        retry: Retry,
        /// Why, for the dead-letter queue; may be empty.
        reason: Arc<str>,
    },
    /// It is still being worked on: so long from now, or as long as the queue says.
    Extend(Option<Duration>),
}

/// A receipt that settled nothing: its place in the call, and why.
pub type FailedReceipt = (usize, ReceiptFailure);

/// How a consumer wants its messages.
#[derive(Clone, Debug)]
pub struct ConsumerOptions {
    /// The most it holds. Without any it gets nothing new.
    pub credit: Credit,
    /// How long a lease lasts; as the queue says if none.
    pub lease_duration: Option<Duration>,
    pub consumer: Arc<Consumer>,
    /// How many messages it works on at once; 0 if it does not say.
    pub concurrency: u32,
    /// The receipts that the consumer still holds from an earlier stream of its session.
    pub receipts: Vec<Result<Receipt, ReceiptFailure>>,
}

/// A queue as it stands.
#[derive(Clone, Debug)]
pub struct QueueView {
    pub record: QueueRecord,
    pub depth: Depth,
    /// Subscribe streams and waiting Receive calls.
    pub consumers: u64,
}

/// A message as it lies in its queue.
#[derive(Clone, Debug)]
pub struct PeekedMessage {
    /// The lane that it was published into.
    pub sub_queue: SubQueue,
    pub message: StoredMessage,
    /// Where it stands.
    pub state: MessageState,
    /// Its delivery state, if it was ever leased.
    pub delivery_state: Option<DeliveryState>,
}

/// A lease that stands.
#[derive(Clone, Debug)]
pub struct LeaseView {
    pub sequence: Sequence,
    pub attempt: u32,
    pub lease: Lease,
}

/// A part of a listing.
#[derive(Clone, Debug)]
pub struct Page<T, K> {
    pub items: Vec<T>,
    /// Where the next one begins, if there is one.
    pub next: Option<K>,
}

/// Where a message stands in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageState {
    /// The next consumer gets it.
    Ready,
    /// It waits for its time.
    Delayed,
    /// A consumer holds it.
    Leased,
    /// It waits behind another message of its key.
    Blocked,
    /// It waits for the dead-letter queue.
    Dead,
}

/// A range of a listing that is wanted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window<K> {
    /// The first that is wanted.
    pub from: K,
    /// The most that are wanted.
    pub count: usize,
}

/// Some settings and their new values.
#[derive(Clone, Debug)]
pub struct Patch {
    pub fields: Vec<SettingsField>,
    /// The new values; the others count for nothing.
    pub settings: QueueSettings,
}

/// A message that is to go to another queue.
#[derive(Clone, Debug)]
pub struct Relocation {
    pub sequence: Sequence,
    /// Its size in bytes.
    pub size: u32,
    /// The lane that it was published into.
    pub sub_queue: SubQueue,
    /// Where to, and what is stored there.
    pub to: (QueueName, Content),
}

/// A message that somebody found and wants to be gone.
#[derive(Clone, Copy, Debug)]
pub struct Chosen {
    pub sequence: Sequence,
    /// Its size in bytes.
    pub size: u32,
    /// The lane that it was published into.
    pub sub_queue: SubQueue,
}

/// The result of moving messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveResult {
    /// How many did.
    pub messages: u64,
    /// Why the others didn't, if a queue had no room for the next one.
    pub full: Option<BrokerError>,
}

/// Whether a change is made, or only checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunMode {
    /// It is made.
    Real,
    /// It is only checked: the answer is what the real run would give now.
    Dry,
}

/// A topic as it stands.
#[derive(Clone, Debug)]
pub struct TopicView {
    pub name: TopicName,
    pub created_at: Timestamp,
    /// Its bindings, oldest first.
    pub bindings: Vec<NamedBinding>,
}

/// A binding with its queue's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedBinding {
    pub queue: QueueName,
    /// The routing key must match this.
    pub pattern: RoutingPattern,
    /// Attributes that must be equal.
    pub attributes: Attributes,
}

/// Receipts of a queue, as they were read.
pub type Receipts = (QueueName, Vec<Result<Receipt, ReceiptFailure>>);

/// Acks and publishes that happen together, or not at all.
#[derive(Clone, Debug, Default)]
pub struct Submission {
    /// Identifies the call, so that repeating it is safe.
    pub id: Option<IdempotencyKey>,
    pub acks: Vec<Receipts>,
    pub parts: SmallList<Part>,
}

/// Messages that go to one place.
#[derive(Clone, Debug)]
pub struct Part {
    pub target: Target,
    pub messages: Vec<Content>,
    /// The attributes of each, which a topic looks at; none for a queue.
    pub attributes: Vec<Attributes>,
}

/// Where messages go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// To a queue.
    Queue(QueueName),
    /// To those that a topic chooses.
    Topic(TopicName, RoutingKey),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartResult {
    /// How the queue numbered it.
    Queue(Published),
    /// Where each message went.
    Topic(Vec<TopicResult>),
}

/// Where a message went.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicResult {
    /// The queues that took it, or had it already.
    pub routed: Vec<Routed>,
    /// Whether there are some, and all of them had it.
    pub duplicate: bool,
}

/// A queue that took a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routed {
    pub queue: QueueName,
    /// The message's number there.
    pub sequence: Sequence,
}

/// A submission on its way. All of its messages lie together.
pub(crate) struct PublishCall {
    pub(crate) id: Option<IdempotencyKey>,
    pub(crate) acks: Vec<Receipts>,
    pub(crate) addresses: SmallList<Address>,
    pub(crate) messages: Vec<Content>,
    pub(crate) reply: Reply<SmallList<PartResult>>,
    pub(crate) room: Permit<CallerName>,
}

/// Where some of its messages go.
pub(crate) struct Address {
    pub(crate) target: Target,
    /// The first and how many.
    pub(crate) from: u32,
    pub(crate) count: u32,
    pub(crate) attributes: Vec<Attributes>,
}

impl PublishCall {
    /// The queue or topic that it goes to, if it is one alone.
    pub(crate) fn destination(&self) -> u64 {
        match &self.addresses[..] {
            [Address { target: Target::Queue(queue), .. }] => xxh3_64(queue.as_str().as_bytes()),
            [Address { target: Target::Topic(topic, _), .. }] => xxh3_64(topic.as_str().as_bytes()),
            _ => 0,
        }
    }
}
