//! The stored state of a queue, apart from its messages.

use super::{Lanes, QueueId, QueueName, QueueSettings, Sequence, Timestamp};

/// All that is kept of a queue besides its messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct QueueRecord {
    pub id: QueueId,
    pub name: QueueName,
    /// How it behaves.
    pub settings: QueueSettings,
    pub created_at: Timestamp,
    /// The untracked messages, counted by lane.
    pub lanes: Lanes,
    pub next_sequence: Sequence,
    /// Deduplication ids of messages before this one are forgotten.
    pub remembered_from: Sequence,
    /// No message at or past this has a time to live of its own.
    pub expiring_before: Sequence,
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
            lanes: Lanes::default(),
            next_sequence: Sequence(1),
            remembered_from: Sequence(1),
            expiring_before: Sequence(0),
        }
    }
}
