//! The arguments and results of a consumer's requests.

use std::sync::Arc;

use bbq_types::{AckResult, Consumer, Credit, Millis, QueueName, Receipt, ReceiptFailure, Retry};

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

/// A queue and receipts for it. A receipt that could not be parsed is an `Err`.
pub type Receipts = (QueueName, Vec<Result<Receipt, ReceiptFailure>>);
