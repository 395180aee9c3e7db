//! Events from the store's threads.

use std::sync::Arc;
use std::time::Duration;

use bbq_types::LogId;

use super::snapshot::Recovered;

/// The reports that the sender of an entry waits for. Each report wakes the owner, so only awaited ones are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NotifyOn {
    /// That it is written, and then that it is on disk.
    Written,
    /// That it is on disk.
    Durable,
}

/// Something happened on one of the store's threads. The owner passes each to `Store::handle`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreEvent {
    /// All entries up to this one were given to the operating system: they survive a kill of the process. Reported if
    /// one of them was appended with `NotifyOn::Written`.
    Written {
        /// The latest such entry.
        index: u64,
    },
    /// All entries up to this one are on disk: they survive a power cut.
    Durable {
        /// The latest such entry.
        index: u64,
        /// How much was written at once.
        bytes: u64,
        /// How long that took, the fsync included.
        took: Duration,
    },
    /// The journal ends behind this entry, for good. Entries that were appended since may follow.
    Truncated {
        /// The last that was left.
        last: LogId,
    },
    /// The state is that of the latest checkpoint again.
    RolledBack(Arc<Recovered>),
    /// Writing failed. It is never tried again: nothing more becomes durable. Reported once by each thread at most.
    Failed {
        /// The operation that failed, its file, and the cause.
        error: String,
    },
    /// A checkpoint is on disk, and the journal before it was removed.
    Checkpointed {
        /// The entry whose state it holds.
        applied: LogId,
        /// How long it took, waiting for the journal included.
        took: Duration,
        /// Bytes of the messages that it stored.
        bytes: u64,
        /// How many messages it stored.
        messages: u64,
        /// How many chunks they were packed into.
        chunks: u64,
        /// How many chunks went.
        removed: u64,
        /// Files in `state/blobs`, which should be none: sled never syncs them by itself.
        sled_blobs: u64,
    },
    /// The state files gave room back to the disk.
    Compacted(Compacted),
    /// The disk was looked at, for how much room it has.
    DiskChecked(DiskCheck),
}

/// The result of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compacted {
    /// The size of the state files on disk before the compaction.
    pub before: u64,
    /// Their size after the compaction.
    pub after: u64,
}

/// The result of checking the disk's free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskCheck {
    /// Bytes that are free.
    pub free: u64,
    /// Whether the spare file is missing, and room has to be kept for it.
    pub spare_is_missing: bool,
    /// Bytes that the store had written when the look was ordered, since it was opened.
    pub(super) written: u64,
}
