//! The store: a journal of every entry, and apart from it the state: checkpoints of what is still alive, and an overlay of what happened in
//! between.
//!
//! It decides what lasts, and in which files. It never knows what a command means, reads no clock but to measure itself, and
//! never writes a second time what failed to be written.
//!
//! Always true:
//! - an entry that was reported durable survives a power cut;
//! - the state files hold the state at one entry, exactly, and that entry is durable;
//! - the journal holds every entry after it;
//! - a message is in the active overlay, in the frozen one, in the state files, or gone; what is found first in this order
//!   is true.

mod backup;
mod bodies;
mod body_writer;
pub mod check;
mod checkpoint;
mod chunk;
mod codec;
mod compaction;
mod current;
mod database;
mod directory;
mod disposal;
mod entry;
pub mod env;
mod error;
mod event;
mod exchange;
mod fields;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod growth;
mod guard;
mod holder;
pub mod inspect;
mod journal;
mod keys;
mod meta;
mod moves;
mod opening;
mod options;
mod overlay;
mod picks;
mod producer;
mod publication;
mod reader;
mod record;
mod recovery;
mod remembered;
mod rows;
mod settings;
mod sled_files;
mod snapshot;
mod space;
mod state;
mod stored;
mod sums;
mod sweep;
mod topic;
mod transaction;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use backup::{
    Backup, BackupInfo, BackupRequest, PinGuard, RestoreError, install_snapshot, restore, restore_with_env,
    stage_snapshot, verify,
};
use bbq_types::{
    Change, DirtyRecords, EngineRecord, LogId, QueueId, Sequence, StoredMessage, SubQueue, SubQueueId,
};
use checkpoint::{Checkpointer, Job};
use current::Current;
pub use disposal::drop_in_background;
pub use entry::EntryBuilder;
pub use error::{OpenError, ReadError};
pub use event::{Compacted, DiskCheck, NotifyOn, StoreEvent};
use growth::Growth;
pub use journal::{
    ClusterConfigFile, Journal, JournalReader, JournalSummary, Records, Replay, ReplayEntry, TornTail, Vote,
    VoteFile,
};
#[cfg(any(test, feature = "test-util"))]
pub use opening::open_with_disk;
pub use opening::{Opened, has_cluster_config, init_directory, open, open_with_env};
pub use options::StoreOptions;
use overlay::{Found, Overlay};
pub use reader::Reader;
pub use snapshot::{DeduplicationEntry, Recovered, Snapshot};
pub use space::DiskSpace;
use tokio::time::Instant;

/// The format of a data directory that this program writes.
pub const FORMAT: u32 = 3;
/// The oldest format that it reads, and upgrades.
const FORMAT_MIN: u32 = 2;

/// The state on disk, and what happened since the latest checkpoint. It has one owner, and its calls never block.
///
/// Dropping it waits until a running checkpoint is done. That waits for the journal, so drop the journal first.
#[derive(Debug)]
pub struct Store {
    progress: journal::Progress,
    checkpointer: Checkpointer,
    space: space::Space,
    current: Arc<Current>,
    compacted: Option<Compacted>,
    options: StoreOptions,
    active: Overlay,
    frozen: Option<(Arc<Overlay>, Instant)>,
    /// The latest checkpoint is being read again.
    going_back: u32,
    /// For each lane that has messages in the state files, where these end.
    cold: BTreeMap<SubQueueId, Sequence>,
    /// The backup that the next checkpoint begins.
    ordered: Option<BackupRequest>,
    growth: Growth,
}

/// Where a message is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// In memory.
    Hot(StoredMessage),
    /// Settled, purged or deleted.
    Gone,
    /// In the state files, if anywhere: ask a `Reader`.
    Cold,
}

/// Names the calls that wait until a checkpoint has freed memory. Settlements never wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    None,
    Publishers,
    /// Publishers and grants.
    Leases,
}

impl Store {
    /// An entry of so many bytes was appended to the journal.
    pub fn record_append(&mut self, bytes: u64) {
        self.growth.appended(bytes);
        self.space.wrote(bytes);
    }

    /// Keeps what an entry did to messages.
    pub fn apply(&mut self, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            self.growth.note(&change);
            self.active.apply(change);
        }
    }

    /// Where a message is.
    #[must_use]
    pub fn lookup(&self, sub_queue: impl Into<SubQueueId>, sequence: Sequence) -> Lookup {
        let sub_queue = sub_queue.into();
        let overlays = [Some(&self.active), self.frozen_overlay()];
        for overlay in overlays.into_iter().flatten() {
            match overlay.find(sub_queue, sequence) {
                Found::Here(message) => return Lookup::Hot(message),
                Found::Gone => return Lookup::Gone,
                Found::Unknown => {}
            }
        }
        Lookup::Cold
    }

    /// Where the messages of a lane that are in the state files end: behind the last that was ever stored there.
    #[must_use]
    pub fn cold_end(&self, sub_queue: SubQueueId) -> Sequence {
        self.cold.get(&sub_queue).copied().unwrap_or_default()
    }

    /// The messages of a lane from `from` on that are in memory, in order.
    pub fn hot_from(&self, sub_queue: SubQueueId, from: Sequence) -> impl Iterator<Item = StoredMessage> {
        let frozen =
            self.frozen_overlay().into_iter().flat_map(move |overlay| overlay.messages_from(sub_queue, from));
        // The active overlay may know that a frozen message is gone. That never holds at or past a frontier.
        frozen.chain(self.active.messages_from(sub_queue, from))
    }

    /// Reads cold messages, on other threads.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader::new(Arc::clone(&self.current))
    }

    /// Whether so much has changed that a checkpoint should begin now. The owner also begins one from time to time, see
    /// `StoreOptions::checkpoint_interval_ms`, if `is_changed`.
    #[must_use]
    pub fn checkpoint_due(&self) -> bool {
        let StoreOptions { memtable_tracked_max, memtable_publish_bytes_max, .. } = self.options;
        let room = (self.space.free(), self.space.journal_max());
        !self.checkpoint_running()
            && (self.ordered.is_some()
                || !self.active.is_empty() && self.space.is_behind(self.memtable_bytes())
                || self.growth.is_due(&self.options, self.active.bytes(), room)
                || self.active.tracked() >= memtable_tracked_max
                || self.active.bytes() >= memtable_publish_bytes_max / 4)
    }

    /// Makes a backup of the next checkpoint, which is due at once, also if nothing has changed. A backup that was ordered
    /// and has not begun is given up.
    pub fn request_backup(&mut self, order: BackupRequest) {
        self.ordered = Some(order);
    }

    /// Makes a backup of the latest checkpoint, also while the next one waits for other nodes.
    pub fn back_up_last_checkpoint(&mut self, order: BackupRequest) {
        self.checkpointer.back_up(order);
    }

    /// Whether the next checkpoint begins a backup.
    #[must_use]
    pub fn backup_requested(&self) -> bool {
        self.ordered.is_some()
    }

    /// Whether a checkpoint has begun and not ended.
    #[must_use]
    pub fn checkpoint_running(&self) -> bool {
        self.frozen.is_some() || self.going_back > 0
    }

    /// Forgets all that happened since the latest checkpoint, because the journal was cut off: what is left of it has to be applied again,
    /// once [`StoreEvent::RolledBack`] has come. A checkpoint that is under way is given up, unless nothing in it can be cut off.
    pub fn roll_back(&mut self) {
        drop_in_background(std::mem::take(&mut self.active));
        drop_in_background(self.frozen.take());
        (self.growth, self.ordered) = (Growth::default(), None);
        self.going_back += 1;
        self.checkpointer.go_back();
    }

    /// Whether the latest checkpoint is being read again.
    #[must_use]
    pub fn is_rolling_back(&self) -> bool {
        self.going_back > 0
    }

    /// How long the running checkpoint has been running. One that takes minutes will never end, as a failed disk or a fault in sled
    /// may have it: the owner should give the store up, as after a failure, and end the process without dropping the store.
    #[must_use]
    pub fn checkpoint_running_for(&self) -> Option<Duration> {
        self.frozen.as_ref().map(|(_, begun)| begun.elapsed())
    }

    fn frozen_overlay(&self) -> Option<&Overlay> {
        self.frozen.as_ref().map(|(overlay, _)| &**overlay)
    }

    /// Whether anything happened since the latest checkpoint began.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        self.growth.is_new() || !self.active.is_empty()
    }

    /// Begins a checkpoint of the state as it is now, after entry `applied`. `dirty` is all that changed besides messages since
    /// the one before; queues that are gone were named by `Change::Deleted`.
    ///
    /// # Panics
    /// While another one runs: that is a mistake of the caller.
    pub fn begin_checkpoint(&mut self, applied: LogId, engine: EngineRecord, dirty: DirtyRecords) {
        assert!(!self.checkpoint_running(), "one checkpoint at a time");
        let overlay = Arc::new(std::mem::take(&mut self.active));
        self.frozen = Some((overlay.clone(), Instant::now()));
        self.growth.freeze();
        let (cuts, backup) = (self.progress.cuts(), self.ordered.take());
        self.checkpointer.begin(Job { applied, cuts, engine, overlay, dirty, backup });
    }

    /// Takes note of what a thread reported.
    pub fn handle(&mut self, event: &StoreEvent) {
        match event {
            StoreEvent::Checkpointed { bytes, .. } => {
                self.space.wrote(bytes.saturating_mul(2));
                if let Some((overlay, _)) = self.frozen.take() {
                    self.thaw(&overlay);
                    drop_in_background(overlay);
                }
                self.growth.thaw();
            }
            // The overlays stay as they are: what they hold is in no state file.
            StoreEvent::RolledBack(recovered) => {
                self.cold.clone_from(&recovered.cold);
                self.going_back = self.going_back.saturating_sub(1);
            }
            StoreEvent::DiskChecked(look) => self.space.saw(*look),
            StoreEvent::Written { .. }
            | StoreEvent::Durable { .. }
            | StoreEvent::Truncated { .. }
            | StoreEvent::Failed { .. }
            | StoreEvent::Compacted(_) => {}
        }
    }

    /// The frozen overlay is in the state files now.
    fn thaw(&mut self, overlay: &Overlay) {
        for queue in &overlay.deleted {
            for sub_queue in SubQueue::all() {
                self.cold.remove(&SubQueueId::new(*queue, sub_queue));
            }
        }
        for (&sub_queue, changes) in &overlay.sub_queues {
            if let Some(last) = changes.stored_last {
                self.cold.insert(sub_queue, last.next());
            }
        }
    }

    #[must_use]
    pub fn pressure(&self) -> Pressure {
        let bytes = self.memtable_bytes();
        if bytes > self.options.memtable_lease_bytes_max || self.tracked() > self.tracked_most() {
            Pressure::Leases
        } else if bytes > self.options.memtable_publish_bytes_max {
            Pressure::Publishers
        } else {
            Pressure::None
        }
    }

    /// Whether messages of a queue may be handed out now. Once much waits for a checkpoint, a queue waits, too, that has more than three
    /// times as much of it as is left free.
    #[must_use]
    pub fn may_lease(&self, queue: QueueId) -> bool {
        let tracked = self.tracked();
        if tracked <= self.options.memtable_tracked_max {
            return true;
        }
        let of_queue = self.active.tracked_of(queue)
            + self.frozen_overlay().map_or(0, |overlay| overlay.tracked_of(queue));
        of_queue / 3 <= self.tracked_most().saturating_sub(tracked)
    }

    /// Messages that were leased or settled since the last checkpoint, and how many there may be.
    fn tracked(&self) -> u64 {
        self.active.tracked() + self.frozen_overlay().map_or(0, Overlay::tracked)
    }

    fn tracked_most(&self) -> u64 {
        self.options.memtable_tracked_max.saturating_mul(2)
    }

    /// Whether so much waits for a checkpoint that what can wait should: the rest of the room is for others, see `pressure`.
    #[must_use]
    pub fn is_checkpoint_lagging(&self) -> bool {
        let StoreOptions { memtable_tracked_max, memtable_publish_bytes_max, .. } = self.options;
        self.memtable_bytes() > memtable_publish_bytes_max
            || self.tracked() > memtable_tracked_max.saturating_add(memtable_tracked_max / 2)
    }

    /// Whether the disk has room for more messages.
    #[must_use]
    pub fn disk_space(&self) -> DiskSpace {
        self.space.room(self.memtable_bytes())
    }

    /// Has the disk looked at again if so much was written that its room may be gone. To be called after each entry.
    pub fn check_disk_if_due(&mut self) {
        self.space.look_if_due();
    }

    /// Bytes that were free on the disk at the last look.
    #[must_use]
    pub fn disk_free_bytes(&self) -> u64 {
        self.space.free()
    }

    /// Bytes of journal that a restart would read.
    #[must_use]
    pub fn journal_bytes(&self) -> u64 {
        self.growth.bytes()
    }

    /// Memory that the overlays take, roughly.
    #[must_use]
    pub fn memtable_bytes(&self) -> u64 {
        self.active.bytes() + self.frozen_overlay().map_or(0, Overlay::bytes)
    }

    /// The compaction at the start, if there was one.
    #[must_use]
    pub fn compacted(&self) -> Option<Compacted> {
        self.compacted
    }

    /// How it was configured.
    #[must_use]
    pub fn options(&self) -> &StoreOptions {
        &self.options
    }
}

#[cfg(test)]
mod tests;
