//! The results of applying a command: an outcome for the caller, and effects for everyone else.

use bbq_types::{
    Attempt, Binding, Change, Credit, Epoch, LeaseOwnerId, LimitExceeded, PublishResult, Published, QueueId,
    QueueName, Receipt, ReceiptFailure, Sequence, SettingsField, SmallList, TopicName,
};

/// The result of a command, for its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The queue is not, or no longer, there. Nothing changed.
    NoQueue,
    /// A new epoch has begun.
    Started {
        epoch: Epoch,
        /// How many leases of dead streams it ended.
        released: u64,
    },
    /// See [`Created`].
    Created(Created),
    /// The queue is gone.
    Deleted { messages: u64 },
    /// The queue stays: a binding names it.
    QueueBound { topic: TopicName, binding: Binding },
    /// See [`TopicOutcome`].
    Topic(TopicOutcome),
    /// All of a publication is done: what became of each of its copies.
    Published(SmallList<Published>),
    /// See [`PublishError`].
    PublishFailed(PublishError),
    /// The queue holds only what is leased.
    Purged { messages: u64 },
    /// A part of a large purge is done.
    PurgedPart {
        messages: u64,
        /// The next message to look at; none if all were.
        next: Option<Sequence>,
    },
    /// Messages went, to make room or because somebody wanted it.
    Dropped { messages: u64 },
    /// Messages went whose time to live is over.
    Expired { messages: u64 },
    /// The wall clock's offset is known.
    ClockSet,
    /// Deduplication ids whose time is over are forgotten.
    Pruned,
    /// These of the picks were leased, or handed out; the others were not to be had.
    Leased(Vec<GrantedLease>),
    /// Claims were settled or extended, but for these: their place in the command, and why.
    ReceiptsApplied(Vec<(usize, ReceiptFailure)>),
    /// See [`Resumed`].
    Resumed(Resumed),
    /// Leases ended, or delays.
    Requeued { messages: u64 },
    /// See [`Updated`].
    Updated(Updated),
    /// The queue stays: this one names it as its dead-letter queue.
    DeadLetterQueueOf(QueueName),
    /// Messages were moved.
    Moved { messages: u64 },
}

/// The result of creating a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Created {
    /// It was made.
    New(QueueId),
    /// It is there already, with the same settings.
    Existed(QueueId),
    /// It is there already, with other settings. Nothing changed.
    Conflict,
    /// Dead-letter queues would form this circle. Nothing changed.
    Cycle(Vec<QueueName>),
}

/// The result of updating a queue's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Updated {
    /// They are as asked for.
    Done,
    /// This one may change only while the queue is empty. Nothing changed.
    NotEmpty(SettingsField),
    /// Dead-letter queues would form this circle. Nothing changed.
    Cycle(Vec<QueueName>),
}

/// The leases of a consumer that resumed its session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resumed {
    /// How much it holds.
    pub held: Credit,
    /// The places of the claims that it keeps.
    pub kept: Vec<usize>,
    /// The others: their places, and why it can't keep them.
    pub failures: Vec<(usize, ReceiptFailure)>,
}

/// A message that was leased, or handed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrantedLease {
    pub sequence: Sequence,
    /// The number of this lease of the message.
    pub attempt: Attempt,
    /// The attempt's number among those that count towards `max_attempts`.
    pub counted: u32,
}

/// How a lease ended, as far as its consumer is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEnd {
    /// The consumer settled the message or gave it back.
    Settled,
    /// Nobody began to work on the message.
    Unstarted,
    /// Its deadline came.
    Expired,
    /// An earlier message of the same order went back, and this one with it.
    Revoked,
    /// The consumer's stream ended.
    Released,
    /// Somebody deleted the message.
    Deleted,
}

/// A lease of this epoch that ended: credit comes back to its holder. Leases that outlived their epoch free nobody's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndedLease {
    pub receipt: Receipt,
    /// Whose lease.
    pub lease_owner: LeaseOwnerId,
    /// How it ended.
    pub end: LeaseEnd,
    /// The message's size in bytes.
    pub size: u32,
}

/// The side effects of commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// Changes that the store must keep.
    pub changes: SmallList<Change>,
    /// Leases that ended, in order.
    pub ended_leases: SmallList<EndedLease>,
    /// How many messages were dropped because no dead-letter queue takes them.
    pub dropped: u64,
    /// Queues that forgot deduplication ids.
    pub pruned_queues: Vec<QueueId>,
}

/// The answer to a call that is not carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PriorResult {
    /// It was carried out before: what it stored.
    Completed(PublishResult),
    /// Another request had that number.
    IdReused,
    /// Its producer has said that it is over.
    SequenceTooOld,
    /// It may have been carried out: its producer's calls were forgotten before their time.
    OutcomeUnknown,
    /// Its owner has as many producers as it may; this would be a new one.
    TooManyProducers(usize),
}

/// Why nothing of a publication happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublishError {
    /// A queue is not, or no longer, there; or what it is to get is not.
    NoQueue,
    /// This queue has no room for its share.
    Full(QueueId, LimitExceeded),
    /// A receipt settles nothing.
    Stale(StaleAck),
    /// It happened before, or may have.
    Repeated(PriorResult),
}

/// The result of a topic command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicOutcome {
    /// It is as it was to be: made, deleted, bound or unbound.
    Done,
    /// It was so before. Nothing changed.
    Unchanged,
    /// There is no such topic. Nothing changed.
    NoTopic,
    /// There is no such queue in the topic's namespace. Nothing changed.
    NoQueue,
    /// There is no such binding. Nothing changed.
    NoBinding,
    /// The topic has as many bindings as it may have. Nothing changed.
    Full,
}

/// A receipt that settles nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleAck {
    /// The place of its queue among the acks.
    pub queue_index: usize,
    /// Its place there.
    pub ref_index: usize,
    pub reason: ReceiptFailure,
}
