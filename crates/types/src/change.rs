//! The state changes that the engine reports to the store.
//!
//! Message changes are reported after each command, as [`Change`]s. All other records are collected when a
//! checkpoint begins, as [`DirtyRecords`] and one [`EngineRecord`].
//!
//! A *sub-queue* holds a queue's messages of one priority. A message is *tracked* once it has its own
//! [`DeliveryState`], usually from its first lease; until then it is *untracked*.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::id::{Epoch, QueueId, Sequence};
use crate::job::IdChange;
use crate::lease::DeliveryState;
use crate::message::Content;
use crate::opaque_row::RowKey;
use crate::page::{PageEntry, PageId, PageRecord};
use crate::publication::{Producer, ProducerName};
use crate::queue::QueueRecord;
use crate::sub_queue::SubQueue;
use crate::time::{ClockOffset, Timestamp};
use crate::topic::{Binding, BindingKey, TopicName, TopicRecord};
use crate::version::ClusterVersion;

/// A change to the messages of a queue. The store holds it in the memtable until the next checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Messages were stored with consecutive sequences, starting at `first`.
    Stored {
        queue: QueueId,
        first: Sequence,
        published_at: Timestamp,
        messages: Vec<Content>,
        /// The index and sub-queue of each message that is not in the default sub-queue, by ascending index.
        sub_queues: Vec<(u32, SubQueue)>,
    },
    /// A message has a new delivery state. If it was paged, it no longer is.
    Tracked { queue: QueueId, sequence: Sequence, delivery_state: DeliveryState },
    /// A message was removed, by an ack or for any other reason.
    Settled { queue: QueueId, sub_queue: SubQueue, sequence: Sequence },
    /// The untracked messages of a sub-queue in `from..until` were removed.
    Purged { queue: QueueId, sub_queue: SubQueue, from: Sequence, until: Sequence },
    /// A page was written. Its messages, which were tracked, still exist but have no other delivery state.
    PagedOut { queue: QueueId, page: Box<PageRecord>, entries: Arc<[PageEntry]> },
    /// The record of a page has changed. A page without live entries is deleted. Each entry that is no longer
    /// live has just been reported as [`Change::Tracked`].
    PageUpdated { queue: QueueId, page: Box<PageRecord> },
    /// The index of ids has changed.
    Ids { queue: QueueId, change: IdChange },
    /// A queue was deleted with all its messages and pages.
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
            | Self::PagedOut { queue, .. }
            | Self::PageUpdated { queue, .. }
            | Self::Ids { queue, .. }
            | Self::Deleted { queue } => *queue,
        }
    }
}

/// The engine's persistent state that belongs to no queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct EngineRecord {
    /// The id of the next queue to be created.
    pub next_queue: QueueId,
    /// The id of the next page to be written.
    pub next_page: PageId,
    pub epoch: Epoch,
    /// The timestamp of the last applied log entry.
    pub now: Timestamp,
    pub clock_offset: ClockOffset,
    /// The end of the grace period in which consumers can resume their sessions after a restart or leader
    /// change. Until then, session leases from before the restart or leader change do not expire.
    pub sessions_until: Timestamp,
    /// The memory for retained results that a leader has set. `None` means
    /// [`RETAINED_BYTES_MAX`](crate::RETAINED_BYTES_MAX).
    pub retained_bytes_max: Option<u64>,
    /// The budget for the outcomes of all queues, in bytes. `None` until a leader has set it.
    pub outcome_bytes_max: Option<u64>,
    /// `None` only in a new installation, until its first leader has logged a version.
    pub version: Option<ClusterVersion>,
    /// Whether the wall clock has stepped, and messages with a `deliver_at` may still be due by the old offset.
    pub has_stale_dates: bool,
}

/// The records that changed since the last checkpoint began. `None` marks a removal.
/// Deleted queues are reported by [`Change::Deleted`] instead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirtyRecords {
    pub queues: BTreeMap<QueueId, QueueRecord>,
    pub topics: BTreeMap<TopicName, Option<TopicRecord>>,
    pub bindings: BTreeMap<BindingKey, Option<Binding>>,
    pub producers: BTreeMap<ProducerName, Option<Producer>>,
    /// The values of opaque rows.
    pub opaque_rows: BTreeMap<RowKey, Option<Bytes>>,
}

impl DirtyRecords {
    /// Adds `later`, whose records replace those with the same key.
    pub fn merge(&mut self, later: Self) {
        let Self { queues, topics, bindings, producers, opaque_rows } = later;
        self.queues.extend(queues);
        self.topics.extend(topics);
        self.bindings.extend(bindings);
        self.producers.extend(producers);
        self.opaque_rows.extend(opaque_rows);
    }
}

impl FromIterator<QueueRecord> for DirtyRecords {
    fn from_iter<I: IntoIterator<Item = QueueRecord>>(records: I) -> Self {
        let queues = records.into_iter().map(|record| (record.id, record)).collect();
        Self { queues, ..Self::default() }
    }
}
