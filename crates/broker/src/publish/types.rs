//! The arguments and results of a publish, and the form in which a publish waits in the inbox.

use bbq_api::buffers::Reservation;
use bbq_types::{
    Content, FoundIds, PackedAttributes, ProducerRequest, Published, QueueName, QueueOrigin, RoutingKey,
    Sequence, SmallList, TopicName,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::call::{Precondition, Reply};
use crate::dispatch::types::{Receipts, Results};
use crate::error::BrokerError;
use crate::limits::{CallerName, Permit};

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

/// The target of a contiguous range of [`PublishCall::messages`].
pub(crate) struct TargetRange {
    pub(crate) target: Target,
    /// The index of the first message.
    pub(crate) from: u32,
    pub(crate) count: u32,
    pub(crate) attributes: Vec<PackedAttributes>,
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
