//! Events that the store's background threads send to its owner, the task that holds the `Store`.
//!
//! The journal, checkpoint, scrub and disk monitor threads share one channel, `Opened::events`. Events from
//! the same thread arrive in order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bbq_types::LogId;
use tokio::sync::mpsc::{UnboundedSender, WeakUnboundedSender};
use tokio::sync::watch;

use crate::error::ReadError;
use crate::ids::sets::IdUsages;
use crate::state::snapshot::Recovered;

/// Which events an appended entry needs. Every event wakes the owner, so `Written` is sent only on request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NotifyOn {
    /// Send `StoreEvent::Written`, then `StoreEvent::Durable`.
    Written,
    /// Send only `StoreEvent::Durable`.
    Durable,
    /// Like `Durable`, but the entry first waits for another entry, whose fsync it can share. See
    /// [`StoreOptions::unhurried_wait_ms`](crate::StoreOptions::unhurried_wait_ms).
    Unhurried,
}

/// An event from a background thread. The owner passes each to `Journal::handle` and `Store::handle`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreEvent {
    /// Entries up to `index` were written to the OS and survive a process crash. Sent only if one of them was
    /// appended with `NotifyOn::Written`.
    Written { index: u64 },
    /// Entries up to `index` were fsynced and survive a power loss.
    Durable {
        index: u64,
        /// The size of the batch.
        bytes: u64,
        /// The time to write and fsync the batch.
        took: Duration,
    },
    /// A `Journal::truncate` is durable.
    Truncated {
        /// The last entry that was kept.
        last: LogId,
    },
    /// A `Store::roll_back` has finished reloading the last checkpoint.
    RolledBack(Arc<Recovered>),
    /// A background thread failed and has stopped. This is fatal: failed writes are never retried.
    Failed {
        /// The operation that failed, its file, and the cause.
        error: String,
    },
    /// Data on disk does not verify. Whatever reads the data reports this: a `Reader`, a `Backup`, the
    /// checkpoint thread or the scrub. The same damage may be reported more than once. The rest of the store
    /// still works, unless `Store::has_failed`.
    Damaged {
        /// The file or row, and what is wrong with it.
        error: String,
    },
    /// Like `Damaged`, but for a single value or the index of a blob file, which [`ValueRepair`](crate::ValueRepair) can
    /// replace.
    BadValue {
        /// The file and offset, and what is wrong there.
        error: String,
    },
    /// The scrub has read more of the data directory.
    Scrubbed {
        /// The bytes read since the previous such event.
        bytes: u64,
        /// Whether that completed a pass that read everything and found no damage.
        is_pass_complete: bool,
    },
    /// A checkpoint is durable, and the journal segments that it covers were purged.
    Checkpointed {
        /// The usage of the index of ids after this checkpoint.
        id_usages: Arc<IdUsages>,
        /// The last entry that it covers.
        applied: LogId,
        /// Its duration, including the wait for the journal.
        took: Duration,
        /// The content size of the messages that it wrote.
        bytes: u64,
        /// The number of messages that it wrote.
        messages: u64,
        /// The number of chunks that it wrote.
        chunks: u64,
        /// The number of chunks that it removed because they no longer hold a live message.
        removed: u64,
        /// The number of files in `state/blobs`. Should be 0, because sled does not fsync them.
        sled_blobs: u64,
    },
    /// The state database was compacted.
    Compacted(Compacted),
    /// The disk monitor measured the free space.
    DiskChecked(DiskCheck),
}

/// Sends [`StoreEvent::Damaged`] and [`StoreEvent::BadValue`]. It does not keep the channel open. The default
/// reports to nobody.
#[derive(Clone, Debug, Default)]
pub(crate) struct DamageReporter {
    events: Option<WeakUnboundedSender<StoreEvent>>,
    /// The keys of the damaged values that have not been replaced yet.
    pub(crate) bad_keys: watch::Sender<BTreeSet<Vec<u8>>>,
}

impl DamageReporter {
    pub(crate) fn new(events: &UnboundedSender<StoreEvent>) -> Self {
        Self { events: Some(events.downgrade()), ..Self::default() }
    }

    /// Reports `error` if it is damage. A bad value is reported once until it is repaired.
    pub(crate) fn report(&self, error: &ReadError) {
        let event = match error.bad_value() {
            Some(key) if self.add_bad_key(key) => StoreEvent::BadValue { error: error.to_string() },
            None if error.is_damage() => StoreEvent::Damaged { error: error.to_string() },
            Some(_) | None => return,
        };
        if let Some(events) = self.events.as_ref().and_then(WeakUnboundedSender::upgrade) {
            _ = events.send(event);
        }
    }

    pub(crate) fn until_repaired(&self, key: &[u8]) -> impl Future<Output = ()> + Send + use<> {
        let mut bad_keys = self.bad_keys.subscribe();
        let key = key.to_vec();
        async move { _ = bad_keys.wait_for(|keys| !keys.contains(&key)).await }
    }

    /// Returns whether the key is new.
    pub(crate) fn add_bad_key(&self, key: &[u8]) -> bool {
        self.bad_keys.send_if_modified(|keys| keys.insert(key.to_vec()))
    }
}

/// The result of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compacted {
    /// The size of the state database on disk before the compaction, in bytes.
    pub before: u64,
    /// Its size afterwards.
    pub after: u64,
}

/// The result of checking the disk's free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskCheck {
    /// Free bytes on the file system.
    pub free: u64,
    /// The free bytes plus those of the data directory, without the spare file. `None` if unknown. It is
    /// measured less often than `free`, because only other programs' files change it.
    pub(crate) capacity: Option<u64>,
    /// Whether the spare file is missing, so that space must be kept free to recreate it.
    pub spare_is_missing: bool,
    /// The value of `SpaceTracker::bytes_written` when the check was requested.
    pub(crate) bytes_written: u64,
}
