//! Changes: what applying a command did to messages. The store keeps them until the next checkpoint.

use super::{
    ClockOffset, Content, DeduplicationId, DeliveryState, Epoch, QueueId, Sequence, SubQueue, Timestamp,
};

/// One thing that applying a command did to the messages of a queue. Queue records are not changes: the engine hands
/// over those that changed when a checkpoint begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Messages were stored, numbered from `first`.
    Stored {
        queue: QueueId,
        /// The number of the first.
        first: Sequence,
        published_at: Timestamp,
        messages: Vec<Content>,
        /// The places of those that are in another lane than that of priority 0, ascending.
        sub_queues: Vec<(u32, SubQueue)>,
    },
    /// A message was leased, its lease changed, it was given back, or it waits for something else.
    Tracked {
        queue: QueueId,
        sequence: Sequence,
        /// Its delivery state from now on.
        delivery_state: DeliveryState,
    },
    /// A message is gone.
    Settled { queue: QueueId, sub_queue: SubQueue, sequence: Sequence },
    /// The untracked messages of a lane from `from` up to, but not including, `until` are gone.
    Purged {
        queue: QueueId,
        sub_queue: SubQueue,
        /// The first that is gone.
        from: Sequence,
        /// The first that is not.
        until: Sequence,
    },
    /// A queue remembers the id of a message that was stored.
    DeduplicationIdAdded {
        queue: QueueId,
        sequence: Sequence,
        id: DeduplicationId,
        /// When it was stored.
        at: Timestamp,
    },
    /// A queue and all that was in it is gone.
    Deleted { queue: QueueId },
}

impl Change {
    /// The queue whose messages changed.
    #[must_use]
    pub fn queue(&self) -> QueueId {
        match self {
            Self::Stored { queue, .. }
            | Self::Tracked { queue, .. }
            | Self::Settled { queue, .. }
            | Self::Purged { queue, .. }
            | Self::DeduplicationIdAdded { queue, .. }
            | Self::Deleted { queue } => *queue,
        }
    }
}

/// The engine's stored state, apart from its queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct EngineRecord {
    /// The id that the next queue gets.
    pub next_queue: QueueId,
    /// How many times the engine was started on this data.
    pub epoch: Epoch,
    /// The time of the latest entry that was applied.
    pub now: Timestamp,
    /// How far the wall clock was ahead of it.
    pub clock_offset: ClockOffset,
    /// Leases of sessions that are older than this epoch don't run out before this time.
    pub sessions_until: Timestamp,
}
