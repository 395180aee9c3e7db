//! State changes other than those to messages. The store writes them with the next checkpoint.

use std::collections::BTreeMap;

use super::{
    Binding, BindingKey, Producer, ProducerName, QueueId, QueueRecord, Timestamp, TopicName, Transaction,
};

/// Changes since the latest checkpoint began, except those to messages. `None` marks a removal.
/// Deleted queues are not listed here: [`super::Change::Deleted`] names them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirtyRecords {
    /// Queues that were made or changed.
    pub queues: BTreeMap<QueueId, QueueRecord>,
    /// Topics, with the time when each was created.
    pub topics: BTreeMap<TopicName, Option<Timestamp>>,
    pub bindings: BTreeMap<BindingKey, Option<Binding>>,
    /// Transactions that are remembered.
    pub transactions: BTreeMap<u64, Option<Transaction>>,
    /// Producers, with the calls of theirs that are known.
    pub producers: BTreeMap<ProducerName, Option<Producer>>,
}

impl DirtyRecords {
    /// Adds what changed after it.
    pub fn merge(&mut self, later: Self) {
        let Self { queues, topics, bindings, transactions, producers } = later;
        self.queues.extend(queues);
        self.topics.extend(topics);
        self.bindings.extend(bindings);
        self.transactions.extend(transactions);
        self.producers.extend(producers);
    }
}

impl FromIterator<QueueRecord> for DirtyRecords {
    fn from_iter<I: IntoIterator<Item = QueueRecord>>(records: I) -> Self {
        let queues = records.into_iter().map(|record| (record.id, record)).collect();
        Self { queues, ..Self::default() }
    }
}
