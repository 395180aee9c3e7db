//! The state that the store's owner gets from a checkpoint, at startup and after a rollback.
//!
//! It has no message bodies, entries of pages or ids, which stay on disk. [`recovery`](super::recovery) loads it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bbq_types::{
    Binding, BindingKey, DeliveryState, EngineRecord, LogId, PageRecord, Producer, ProducerName, QueueId,
    QueueRecord, RowKey, Sequence, SubQueueId, TopicName, TopicRecord,
};
use bytes::Bytes;

use crate::ids::sets::IdUsages;

/// The state in a checkpoint, from which the engine is rebuilt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The last entry that it covers, or zero before the first checkpoint.
    pub applied: LogId,
    /// The index of the last entry up to `applied` that changed the cluster configuration (members
    /// or CA), or 0. A stored configuration older than this has lost a change.
    pub config_index: u64,
    pub engine: EngineRecord,
    /// All queues, by id.
    pub queues: Vec<QueueRecord>,
    /// The delivery states that are not in a page, ordered by queue and sequence.
    pub tracked: Vec<(QueueId, Sequence, DeliveryState)>,
    /// The records of all pages, by queue and id.
    pub pages: Vec<(QueueId, PageRecord)>,
    /// All topics, by name.
    pub topics: Vec<(TopicName, TopicRecord)>,
    pub bindings: Vec<(BindingKey, Binding)>,
    /// The producers whose request results are retained for retries.
    pub producers: Vec<(ProducerName, Producer)>,
    /// Access tokens, schedules and labels. The records in `queues` do not have their labels yet.
    pub opaque_rows: Vec<(RowKey, Bytes)>,
}

/// A reloaded checkpoint, as delivered by `StoreEvent::RolledBack`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    pub snapshot: Snapshot,
    /// For each sub-queue, the sequence after its last stored message; see `Store::cold_end`.
    pub(crate) cold_ends: BTreeMap<SubQueueId, Sequence>,
    pub(crate) id_usages: Arc<IdUsages>,
}
