//! Calls that publish and settle, on their way to the broker with their share of the inbox.

use bbq_types::{
    Attributes, Content, IdempotencyKey, Published, QueueName, Receipt, ReceiptFailure, RoutingKey, Sequence,
    SmallList, TopicName,
};
use xxhash_rust::xxh3::xxh3_64;

use super::request::Reply;
use crate::limits::{CallerName, Permit};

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
