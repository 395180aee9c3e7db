//! Requests to the broker, and its replies.

use std::sync::Arc;

use bbq_engine::Depth;
use bbq_store::{Backup, ReadError};
use bbq_types::{
    Attributes, Consumer, Content, Credit, DeliveryState, Duration, Lease, LeaseOwnerId, QueueName,
    QueueRecord, QueueSettings, Receipt, ReceiptFailure, Retry, RoutingPattern, Sequence, SettingsField,
    StoredMessage, SubQueue, Timestamp, TopicName,
};
use tokio::sync::{mpsc, oneshot};

use super::error::BrokerError;
use super::obstacle::{Asked, Obstacle};
use super::parcel::{Delivery, Parcel};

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
pub type RefusedReceipt = (usize, ReceiptFailure);

/// How a consumer wants its messages.
#[derive(Clone, Debug)]
pub struct Terms {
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

/// One event on a Subscribe stream.
#[derive(Clone, Debug)]
pub enum SubscriptionEvent {
    Deliveries(Vec<Delivery>),
    /// Messages that it held, and why it does not any more.
    Lost(Vec<(Receipt, ReceiptFailure)>),
}

/// A stream that has begun.
pub(crate) struct OpenedStream {
    pub(crate) feed: mpsc::UnboundedReceiver<Feed>,
    /// The receipts from an earlier stream that the consumer can't keep.
    pub(crate) refused: Vec<RefusedReceipt>,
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
pub struct Peeked {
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

pub(crate) enum TopicRequest {
    Create { topic: TopicName, reply: Reply<TopicView> },
    Delete { topic: TopicName, reply: Reply<()> },
    Bind { topic: TopicName, binding: NamedBinding, reply: Reply<()> },
    Unbind { topic: TopicName, binding: NamedBinding, reply: Reply<()> },
    List { window: Window<String>, reply: Reply<Page<TopicView, TopicName>> },
}

pub(crate) enum Request {
    Topic(TopicRequest),
    Subscribe {
        queue: QueueName,
        lease_owner: LeaseOwnerId,
        terms: Terms,
        reply: Reply<OpenedStream>,
    },
    Receive {
        queue: QueueName,
        lease_owner: LeaseOwnerId,
        terms: Terms,
        reply: Reply<Parcel>,
    },
    /// A Receive call has waited long enough. Behind the call itself in the same channel.
    LastCall(LeaseOwnerId),
    Settle {
        queue: QueueName,
        receipts: Vec<Result<Receipt, ReceiptFailure>>,
        what: Settlement,
        reply: Reply<Vec<RefusedReceipt>>,
    },
    Create {
        queue: QueueName,
        settings: QueueSettings,
        run: RunMode,
        reply: Reply<QueueView>,
    },
    Update {
        queue: QueueName,
        patch: Patch,
        run: RunMode,
        reply: Reply<QueueView>,
    },
    Relocate {
        queue: QueueName,
        messages: Vec<Relocation>,
        reply: Reply<MoveResult>,
    },
    Delete {
        queue: QueueName,
        reply: Reply<u64>,
    },
    DeleteMessages {
        queue: QueueName,
        candidates: Vec<Chosen>,
        reply: Reply<u64>,
    },
    BringForward {
        queue: QueueName,
        sequences: Vec<Sequence>,
        reply: Reply<u64>,
    },
    Explain {
        queue: QueueName,
        message: Option<Asked>,
        reply: Reply<Obstacle>,
    },
    Purge {
        queue: QueueName,
        reply: Reply<u64>,
    },
    Show {
        queue: QueueName,
        reply: Reply<QueueView>,
    },
    List {
        window: Window<String>,
        prefix: String,
        reply: Reply<Page<QueueView, QueueName>>,
    },
    /// The first message that was never leased.
    Oldest {
        queue: QueueName,
        reply: Reply<Page<Peeked, Sequence>>,
    },
    Peek {
        queue: QueueName,
        window: Window<Sequence>,
        state: Option<MessageState>,
        bytes: usize,
        reply: Reply<Page<Peeked, Sequence>>,
    },
    Find {
        queue: QueueName,
        sequences: Vec<Sequence>,
        bytes: usize,
        reply: Reply<Page<Peeked, Sequence>>,
    },
    Leases {
        queue: QueueName,
        window: Window<Sequence>,
        reply: Reply<Page<LeaseView, Sequence>>,
    },
    /// Answers with the time at which the watch begins.
    Watch(Reply<Timestamp>),
    Backup(Reply<oneshot::Receiver<Result<Backup, ReadError>>>),
}

/// An item that the broker sends to a stream.
#[derive(Debug)]
pub(crate) enum Feed {
    Parcel(Parcel),
    Lost(Vec<(Receipt, ReceiptFailure)>),
    End(BrokerError),
}
