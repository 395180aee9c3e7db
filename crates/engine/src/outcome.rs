//! The results of applying a command.
//!
//! The [`Outcome`] is for the caller that submitted the command. The [`Effects`] are for the store and the
//! dispatcher.

use bbq_types::{
    Attempt, Binding, Change, CircuitState, Credit, Epoch, Failure, LeaseOwnerId, LimitExceeded,
    PublishResult, Published, QueueId, QueueName, Receipt, ReceiptFailure, Sequence, SettingsField,
    SmallList, SubQueue, TopicName,
};

/// The result of a command, for its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The queue does not exist. Nothing changed.
    NoQueue,
    /// A new epoch has begun. Every restart or leader change begins one.
    Started {
        epoch: Epoch,
        /// How many leases were released because their streams belonged to an earlier epoch.
        released: u64,
    },
    Created(Created),
    /// The queue was deleted, with this many messages.
    Deleted {
        messages: u64,
    },
    /// The queue was not deleted, because a binding refers to it.
    QueueBound {
        topic: TopicName,
        binding: Binding,
    },
    Topic(TopicOutcome),
    RowsChanged,
    EpochsSkipped,
    /// The publication was applied. One result per fan-out (a range of messages for one queue).
    Published(SmallList<Published>),
    PublishFailed(PublishError),
    /// This many messages were purged.
    Purged {
        messages: u64,
    },
    /// One step of an incremental purge is done.
    PurgedPart {
        messages: u64,
        /// Where the next step starts. `None` if the range is finished.
        next: Option<Sequence>,
    },
    /// This many messages were dropped on overflow or deleted by an operator.
    Dropped {
        messages: u64,
    },
    /// This many messages expired.
    Expired {
        messages: u64,
    },
    /// This many messages were paged out or in.
    Paged {
        messages: u64,
    },
    ClockSet,
    Rescheduled,
    VersionRaised,
    Cancelled(Cancelled),
    OutcomesChanged,
    Pruned,
    /// The candidates that were leased. The others were blocked or no longer available.
    Leased(Vec<GrantedLease>),
    /// An ack, nack or extension was applied. Lists the index and cause of each receipt that failed.
    ReceiptsApplied(Vec<(usize, ReceiptFailure)>),
    Resumed(Resumed),
    /// This many leases or delays ended, which requeues their messages unless they have no attempts left.
    Requeued {
        messages: u64,
    },
    /// This many leases were detached from their stream. If that is below the command's limit, none remain.
    Detached {
        messages: u64,
    },
    Updated(Updated),
    /// The queue was not deleted, because it is the dead-letter queue of the named one.
    DeadLetterQueueOf(QueueName),
    /// This many messages were moved.
    Moved {
        messages: u64,
    },
}

/// The result of cancelling an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cancelled {
    /// Whether the newest message with the id was waiting, and has been removed.
    pub was_waiting: bool,
    /// The message with the id that is leased. Its consumer should be told.
    pub leased: Option<Sequence>,
}

/// The result of creating a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Created {
    New(QueueId),
    /// The queue already exists with the same settings.
    Existed(QueueId),
    /// The queue already exists with different settings. Nothing changed.
    Conflict,
    /// The dead-letter queues would form this cycle. Nothing changed.
    Cycle(Vec<QueueName>),
}

/// The result of updating a queue's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Updated {
    Done,
    /// This setting can change only while the queue is empty. Nothing changed.
    NotEmpty(SettingsField),
    /// The dead-letter queues would form this cycle. Nothing changed.
    Cycle(Vec<QueueName>),
}

/// The leases of a consumer that resumed its session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resumed {
    /// The number and size of the messages whose leases the consumer kept.
    pub kept_credit: Credit,
    /// The index and cause of each receipt that failed.
    pub failures: Vec<(usize, ReceiptFailure)>,
}

/// A message that was leased or, in an at-most-once queue, removed for delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrantedLease {
    pub sequence: Sequence,
    pub attempt: Attempt,
    /// The number of attempts that count towards `max_attempts`, including this one.
    pub counted_attempts: u32,
}

/// Why a lease ended, from the consumer's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEnd {
    /// The consumer acked or snoozed the message, or gave up a cancelled one.
    Settled,
    /// The consumer nacked the message as failed.
    Failed,
    /// The consumer returned the message without starting on it.
    Unstarted,
    /// The deadline passed.
    Expired,
    /// The attempt took longer than the queue's `processing_timeout`.
    TimedOut,
    /// An earlier message of the same ordering group was requeued.
    Revoked,
    /// The consumer's stream ended.
    Released,
    /// The message was deleted by an operator.
    Deleted,
}

/// A lease of the current epoch that ended. Its owner regains the flow-control credit for the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndedLease {
    pub receipt: Receipt,
    pub lease_owner: LeaseOwnerId,
    /// The worker, if it got the lease from a Receive call. That call is over, so nothing else names it.
    pub receiver: Option<bbq_types::WorkerId>,
    pub end: LeaseEnd,
    /// The message's size in bytes.
    pub size: u32,
    /// The time since the lease was granted.
    pub held_for: bbq_types::Millis,
    /// Whether an earlier consumer of the message has crashed.
    pub was_in_crash: bool,
}

/// A lease of the current epoch that had expired, and that its consumer took back. It uses the owner's
/// flow-control credit again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoredLease {
    pub queue: QueueId,
    pub sequence: Sequence,
    pub lease_owner: LeaseOwnerId,
    /// The message's size in bytes.
    pub size: u32,
}

/// An attempt that failed, whether or not it counted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedAttempt {
    pub queue: QueueId,
    pub sequence: Sequence,
    pub kind: FailureKind,
    pub failure: Failure,
}

/// How an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureKind {
    Nack,
    /// Its lease expired, or it exceeded `processing_timeout`.
    Timeout,
    /// Its consumer disconnected and did not return.
    Crash,
    /// No failure of the message: its consumer has put it back for another one, with a reason.
    Unhandled,
}

/// The side effects of commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// Changes that the store must keep.
    pub changes: SmallList<Change>,
    /// Leases that ended, in order.
    pub ended_leases: SmallList<EndedLease>,
    /// Leases that were restored. A late nack restores its lease and then ends it.
    pub restored_leases: Vec<RestoredLease>,
    /// The queue of each dead letter that was deleted because of `discard_dead_letters`.
    pub discarded: Vec<QueueId>,
    /// The messages whose lease has run out after the server had ended their plain stream.
    pub expired_graces: Vec<(QueueId, Sequence)>,
    /// The attempts that failed, in order.
    pub failures: Vec<FailedAttempt>,
    /// The queues whose circuit has opened or closed.
    pub circuit_changes: Vec<(QueueId, CircuitState)>,
    /// The queues whose number of messages, footprint or role as a dead-letter queue may have changed, including
    /// new and deleted queues.
    pub changed_queues: SmallList<QueueId>,
    /// The queues whose `delay` has ended for some messages. The store sees no change for those messages.
    pub queues_with_ended_delays: Vec<QueueId>,
}

/// A message that has left its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SettledMessage {
    pub(crate) queue: QueueId,
    pub(crate) sub_queue: SubQueue,
    pub(crate) sequence: Sequence,
}

impl Effects {
    /// Reports the removal of a message to the store.
    pub(crate) fn settle(&mut self, SettledMessage { queue, sub_queue, sequence }: SettledMessage) {
        self.changes.push(Change::Settled { queue, sub_queue, sequence });
    }

    pub(crate) fn settle_all(&mut self, messages: Vec<SettledMessage>) {
        for message in messages {
            self.settle(message);
        }
    }
}

/// Why a publication with an idempotency key must not be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PriorResult {
    /// It was already applied, with this result.
    Completed(PublishResult),
    /// A different request already used this request sequence.
    IdReused,
    /// The request is older than the oldest request for which the producer still awaits a response.
    SequenceTooOld,
    /// The record of the producer's past requests was evicted before it expired, so this request may or may
    /// not have been applied.
    OutcomeUnknown,
    /// The producer is new, and the caller has used up its share of the memory for producers. The value is
    /// the number of producers that the caller already has.
    TooManyProducers(usize),
}

/// Why a publication was not applied. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublishError {
    /// A target queue does not exist, or the range of messages for a queue is out of bounds.
    NoQueue,
    /// This queue would exceed a size limit.
    Full(QueueId, LimitExceeded),
    /// One of the acks is invalid.
    Stale(StaleAck),
    /// The idempotency key was already used, or cannot be accepted.
    Idempotency(PriorResult),
}

/// The result of a topic command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicOutcome {
    Done,
    /// The topic or binding already exists.
    Unchanged,
    /// There is no such topic. Nothing changed.
    NoTopic,
    /// There is no such queue in the topic's namespace. Nothing changed.
    NoQueue,
    /// There is no such binding. Nothing changed.
    NoBinding,
    /// The topic already has the maximum number of bindings. Nothing changed.
    Full,
}

/// An ack with an invalid receipt, in a transaction (a publication that can also ack messages).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleAck {
    /// The index in `Publication::acks`.
    pub queue_index: usize,
    /// The index among that queue's receipts.
    pub receipt_index: usize,
    pub reason: ReceiptFailure,
}
