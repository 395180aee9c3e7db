//! Snapshots: a checkpoint holds one, and a replica begins with it.

use std::collections::BTreeMap;

use bbq_types::{
    Binding, BindingKey, DeduplicationId, DeliveryState, EngineRecord, LogId, Producer, ProducerName,
    QueueId, QueueRecord, Sequence, SubQueueId, Timestamp, TopicName, Transaction,
};

/// An id, of which message it is, and when that was stored.
pub type DeduplicationEntry = (QueueId, Sequence, DeduplicationId, Timestamp);

/// The state that the latest checkpoint holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The last entry in it; zero before the first checkpoint.
    pub applied: LogId,
    pub engine: EngineRecord,
    /// All queues, by id.
    pub queues: Vec<QueueRecord>,
    /// All messages that were leased and are not settled, by queue and sequence.
    pub tracked: Vec<(QueueId, Sequence, DeliveryState)>,
    /// All topics, by name, with the time when each was created.
    pub topics: Vec<(TopicName, Timestamp)>,
    pub bindings: Vec<(BindingKey, Binding)>,
    /// Transactions that are remembered.
    pub transactions: Vec<(u64, Transaction)>,
    /// Producers that are remembered.
    pub producers: Vec<(ProducerName, Producer)>,
    /// All deduplication ids that queues remember, by queue and sequence.
    pub deduplication_ids: Vec<DeduplicationEntry>,
}

/// The state of the latest checkpoint, and the facts that the store derives from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    pub snapshot: Snapshot,
    /// For each lane that has messages in the state files, where these end.
    pub(super) cold: BTreeMap<SubQueueId, Sequence>,
}
