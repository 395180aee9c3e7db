//! The stored state of a queue, apart from its messages.

use super::{QueueId, QueueName, QueueSettings, Sequence, SubQueues, Timestamp};

/// All that is kept of a queue besides its messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct QueueRecord {
    pub id: QueueId,
    pub name: QueueName,
    /// How it behaves.
    pub settings: QueueSettings,
    pub created_at: Timestamp,
    /// The untracked messages, counted by lane.
    pub sub_queues: SubQueues,
    pub next_sequence: Sequence,
    /// Deduplication ids of messages before this one are forgotten.
    pub deduplication_start: Sequence,
    /// No message at or past this has a time to live of its own.
    pub message_ttl_end: Sequence,
}

impl QueueRecord {
    /// A queue that nothing was published to.
    #[must_use]
    pub fn new(id: QueueId, name: QueueName, settings: QueueSettings, created_at: Timestamp) -> Self {
        Self {
            id,
            name,
            settings,
            created_at,
            sub_queues: SubQueues::default(),
            next_sequence: Sequence(1),
            deduplication_start: Sequence(1),
            message_ttl_end: Sequence(0),
        }
    }
}
