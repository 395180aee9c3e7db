//! `Store`, the handle to the message state, and the functions that open a data directory.
//!
//! `Store` holds the memtables and decides when a checkpoint is due and when clients must wait. It never
//! applies entries itself: the caller applies them to the engine and passes the changes to `Store::apply`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bbq_types::{
    Change, DirtyRecords, EngineRecord, LogId, PageEntry, PageId, QueueId, Sequence, StoredMessage, SubQueue,
    SubQueueId,
};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::Instant;

use crate::backup::BackupRequest;
use crate::checkpoint::Checkpointer;
use crate::checkpoint::request::CheckpointInput;
use crate::checkpoint::worker::SegmentRecycler;
use crate::directory;
use crate::encoding::rows::PageKey;
use crate::encoding::to_u64;
use crate::env::disk::{Disk, OsEnv};
use crate::env::{Env, Threads};
use crate::error::{self, Context, OpenError};
use crate::event::{Compacted, DamageReporter, StoreEvent};
use crate::ids::changes::IdChanges;
use crate::ids::lookup::{Flushed, IdLookup, IdLookups, IdQuery, OutcomeSearch};
use crate::ids::sets::{IdUsages, LogKey};
use crate::journal::progress::Progress;
use crate::journal::recovery::OpenedJournal;
use crate::journal::replay::Replay;
use crate::journal::{self, Journal};
use crate::memory_use::MemoryUse;
use crate::memtable::Memtable;
use crate::memtable::sub_queue::{MemtableLookup, drop_in_background};
use crate::memtable::usage::Usage;
use crate::options::StoreOptions;
use crate::repair::ValueRepair;
use crate::scrub::{ScrubThread, Scrubber};
use crate::space::{self, DiskSpace};
use crate::state::reader::Reader;
use crate::state::shared::SharedStateDb;
use crate::state::snapshot::{Recovered, Snapshot};
use crate::state::{StateDb, compaction, recovery};

/// By default, outcomes may take this fraction of the disk.
const OUTCOME_DISK_DIVISOR: u64 = 10;

/// The message state: the last checkpoint plus the memtables. It has a single owner, and no method blocks.
///
/// Dropping it waits for a running checkpoint, which may be waiting for the journal, so drop the [`Journal`]
/// first.
#[derive(Debug)]
pub struct Store {
    progress: Progress,
    /// `None` if the scrub is turned off, and in a custom environment.
    _scrub: Option<ScrubThread>,
    checkpointer: Checkpointer,
    space: space::SpaceTracker,
    pub(crate) shared: Arc<SharedStateDb>,
    compacted: Option<Compacted>,
    options: StoreOptions,
    active: Memtable,
    /// The memtable that the running checkpoint is flushing, and the time when that checkpoint started.
    frozen: Option<(Arc<Memtable>, Instant)>,
    /// The number of pending rollbacks.
    pending_rollbacks: u32,
    /// For each sub-queue with messages in the state database, the sequence after the last of them.
    cold_ends: BTreeMap<SubQueueId, Sequence>,
    id_usages: Arc<IdUsages>,
    flushed_ids: Arc<Flushed>,
    /// See [`Store::outcome_budget`].
    outcome_budget: Option<u64>,
    /// A backup to start after the next checkpoint.
    backup_request: Option<BackupRequest>,
    growth: JournalGrowth,
    /// The index of the last configuration entry that the active memtable covers, if there is one.
    config_index: Option<u64>,
    /// See [`Store::memory_use`].
    memory_use: Option<MemoryUse>,
}

/// The result of [`Store::lookup`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The message is in a memtable.
    Hot(StoredMessage),
    /// The message was settled, purged or deleted.
    Gone,
    /// The message is in the state database if it exists. Fetch it with a [`Reader`].
    Cold,
}

/// Which operations must wait until a checkpoint has freed memory. It never concerns acks and nacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    None,
    /// Publishes wait.
    Publishers,
    /// Publishes and new leases wait.
    Leases,
}

impl Store {
    /// Accounts for an entry of `bytes` bytes that was appended to the journal.
    pub fn record_append(&mut self, bytes: u64) {
        self.growth.record_append(bytes);
        self.space.record_write(bytes);
    }

    /// Records that the entry at `index` changes the cluster configuration; see [`Snapshot::config_index`].
    pub fn record_config_entry(&mut self, index: u64) {
        self.config_index = Some(index);
    }

    /// The use of memory that was last recorded, at first by the checkpoint that the store was opened with.
    #[must_use]
    pub fn memory_use(&self) -> Option<MemoryUse> {
        self.memory_use
    }

    /// Has the following checkpoints record `memory_use`.
    pub fn record_memory_use(&mut self, memory_use: MemoryUse) {
        self.memory_use = Some(memory_use);
    }

    /// Records the changes that applying an entry made to messages.
    pub fn apply(&mut self, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            self.growth.record_change(&change);
            self.active.apply(change);
        }
    }

    /// Looks a message up in the memtables.
    #[must_use]
    pub fn lookup(&self, sub_queue: impl Into<SubQueueId>, sequence: Sequence) -> Lookup {
        let sub_queue = sub_queue.into();
        let memtables = [Some(&self.active), self.frozen_memtable()];
        for memtable in memtables.into_iter().flatten() {
            match memtable.find(sub_queue, sequence) {
                MemtableLookup::Present(message) => return Lookup::Hot(message),
                MemtableLookup::Gone => return Lookup::Gone,
                MemtableLookup::Unknown => {}
            }
        }
        Lookup::Cold
    }

    /// Begins a series of [`Self::lookup_id`] calls.
    #[must_use]
    pub fn id_lookups(&self) -> IdLookups {
        IdLookups::new(&self.flushed_ids)
    }

    /// Looks an id up in the memtables, and in what `lookups` has read from the disk.
    #[must_use]
    pub fn lookup_id(&self, lookups: &IdLookups, query: IdQuery) -> IdLookup {
        let key = query.key;
        let may_be_on_disk =
            || self.id_usages.contains_key(&key.into()) && self.shared.id_filter.may_contain(key);
        lookups.find(query, self.id_changes(), may_be_on_disk)
    }

    /// Begins the search for the last `count` outcomes of a queue before a position.
    #[must_use]
    pub fn search_outcomes(&self, queue: QueueId, before: LogKey, count: usize) -> OutcomeSearch {
        OutcomeSearch::new(queue, before, count, &self.id_changes().collect::<Vec<_>>())
    }

    /// The usage of the index of ids after the last checkpoint.
    #[must_use]
    pub fn id_usages(&self) -> &Arc<IdUsages> {
        &self.id_usages
    }

    /// The budget for outcomes in the last checkpoint or, if that has none, the default for this disk. In bytes. `None` if
    /// the size of the disk is unknown.
    #[must_use]
    pub fn outcome_budget(&self) -> Option<u64> {
        self.outcome_budget
    }

    /// Oldest first.
    fn id_changes(&self) -> impl Iterator<Item = &IdChanges> + Clone {
        [self.frozen_memtable(), Some(&self.active)].into_iter().flatten().map(|memtable| &*memtable.ids)
    }

    fn set_id_usages(&mut self, usages: &Arc<IdUsages>) {
        self.space.set_id_bytes(usages.values().map(|usage| usage.bytes).sum());
        self.id_usages = Arc::clone(usages);
    }

    /// All entries of a page, live or not, if a memtable holds it. Otherwise use [`Reader::read_page`].
    #[must_use]
    pub fn hot_page(&self, queue: QueueId, id: PageId) -> Option<Arc<[PageEntry]>> {
        let key = PageKey { queue, id };
        self.active.pages.entries(key).or_else(|| self.frozen_memtable()?.pages.entries(key))
    }

    /// The sequence after the last message of a sub-queue that a checkpoint has stored, or 0 if there is
    /// none.
    #[must_use]
    pub fn cold_end(&self, sub_queue: SubQueueId) -> Sequence {
        self.cold_ends.get(&sub_queue).copied().unwrap_or_default()
    }

    /// The sub-queue's messages in the memtables, in order, starting at `from`.
    pub fn hot_from(&self, sub_queue: SubQueueId, from: Sequence) -> impl Iterator<Item = StoredMessage> {
        let frozen = self
            .frozen_memtable()
            .into_iter()
            .flat_map(move |memtable| memtable.messages_from(sub_queue, from));
        // No filtering is needed. If the active memtable has removed a message of the frozen one, that
        // message lies before the sub-queue's cursor, and callers start at or after the cursor.
        frozen.chain(self.active.messages_from(sub_queue, from))
    }

    /// A handle for reading cold messages on a blocking thread.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader::new(Arc::clone(&self.shared))
    }

    /// A handle for exchanging copies of damaged values with peers.
    #[must_use]
    pub fn value_repair(&self) -> ValueRepair {
        ValueRepair {
            shared: Arc::downgrade(&self.shared),
            checkpointer: self.checkpointer.downgrade(),
            bad_keys: self.shared.damage.bad_keys.clone(),
        }
    }

    /// Whether a value of `queue` is damaged, and has not been repaired yet.
    #[must_use]
    pub fn has_damage_in(&self, queue: QueueId) -> bool {
        let is_of_queue = |key: &Vec<u8>| {
            key.starts_with(&queue.0.to_be_bytes()) && crate::blobs::file_of_index_key(key).is_none()
        };
        self.shared.damage.bad_keys.borrow().iter().any(is_of_queue)
    }

    /// Whether a size threshold or a backup request calls for a checkpoint now. The caller should also start
    /// a checkpoint every [`StoreOptions::checkpoint_interval_ms`] if anything has changed.
    #[must_use]
    pub fn checkpoint_due(&self) -> bool {
        let StoreOptions { memtable_tracked_max, memtable_publish_bytes_max, .. } = self.options;
        let active = self.active.usage();
        let disk_limits = (self.space.free(), self.space.journal_bytes_limit());
        // Outcomes are evicted only after their checkpoint, so this bounds how far they exceed the budget.
        let payload_bytes_max = self.outcome_budget.map_or(u64::MAX, |budget| (budget / 4).max(1 << 20));
        !self.checkpoint_running()
            && (self.active.ids.payload_bytes >= payload_bytes_max
                || self.backup_request.is_some()
                || !self.active.is_empty() && self.space.needs_checkpoint(self.unsaved_bytes())
                || self.growth.is_due(&self.options, self.active.bytes(), disk_limits)
                || active.deltas >= memtable_tracked_max
                || active.new_pages > self.options.new_pages_max() / 2
                || active.has_reached(memtable_publish_bytes_max / 4))
    }

    /// Requests a backup of the next checkpoint, which becomes due immediately. Replaces an earlier request
    /// whose checkpoint has not started.
    pub fn request_backup(&mut self, request: BackupRequest) {
        self.space.record_copy(&request.data_pin);
        self.backup_request = Some(request);
    }

    /// Starts a backup of the last completed checkpoint. Works even while the next one waits for a commit.
    pub fn back_up_last_checkpoint(&mut self, request: BackupRequest) {
        self.space.record_copy(&request.data_pin);
        self.checkpointer.back_up(request);
    }

    /// Whether a backup is waiting for the next checkpoint.
    #[must_use]
    pub fn backup_requested(&self) -> bool {
        self.backup_request.is_some()
    }

    /// Whether a checkpoint or a rollback is in progress.
    #[must_use]
    pub fn checkpoint_running(&self) -> bool {
        self.frozen.is_some() || self.pending_rollbacks > 0
    }

    /// Discards everything since the last checkpoint, after a journal truncation. Once
    /// [`StoreEvent::RolledBack`] arrives, the caller replays the remaining entries. A running checkpoint is
    /// abandoned unless it was already past its wait for the journal.
    pub fn roll_back(&mut self) {
        drop_in_background(std::mem::take(&mut self.active));
        drop_in_background(self.frozen.take());
        (self.growth, self.backup_request) = (JournalGrowth::default(), None);
        self.config_index = None;
        self.pending_rollbacks += 1;
        self.checkpointer.roll_back();
    }

    /// Whether the journal thread or the checkpoint thread has stopped because of an error.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.progress.has_failed()
    }

    /// Whether a rollback is in progress.
    #[must_use]
    pub fn is_rolling_back(&self) -> bool {
        self.pending_rollbacks > 0
    }

    /// How long the running checkpoint has taken so far. If it takes minutes, it is presumably stuck on a
    /// failed disk or a sled deadlock. The caller should then exit the process without dropping the store.
    #[must_use]
    pub fn checkpoint_running_for(&self) -> Option<Duration> {
        self.frozen.as_ref().map(|(_, started)| started.elapsed())
    }

    /// A number that changes whenever the checkpoint thread finishes a step of its work.
    #[must_use]
    pub fn checkpoint_steps(&self) -> u64 {
        self.shared.checkpoint_steps.load(Ordering::Relaxed)
    }

    /// Starts threads in the store's environment.
    #[must_use]
    pub fn threads(&self) -> Arc<dyn Threads> {
        Arc::clone(&self.shared.threads)
    }

    fn frozen_memtable(&self) -> Option<&Memtable> {
        self.frozen.as_ref().map(|(memtable, _)| &**memtable)
    }

    /// Freezes the memtable and starts a checkpoint of the state after entry `applied`. `dirty` holds the
    /// records that changed since the previous checkpoint, such as queues and topics. Changes to messages and
    /// deletions of queues are already in the memtable.
    ///
    /// # Panics
    /// If a checkpoint is already running.
    pub fn begin_checkpoint(&mut self, applied: LogId, engine: EngineRecord, dirty: DirtyRecords) {
        assert!(!self.checkpoint_running(), "one checkpoint at a time");
        let memtable = Arc::new(self.active.freeze());
        self.frozen = Some((memtable.clone(), Instant::now()));
        self.growth.freeze();
        self.outcome_budget = engine.outcome_bytes_max.or(self.outcome_budget);
        let truncations = self.progress.truncations_requested();
        let backup = self.backup_request.take();
        let config_index = self.config_index.take();
        let memory_use = self.memory_use;
        let input = CheckpointInput {
            applied,
            truncations,
            engine,
            config_index,
            memory_use,
            memtable,
            dirty,
            backup,
        };
        self.checkpointer.begin(input);
    }

    /// Processes an event from a background thread.
    pub fn handle(&mut self, event: &StoreEvent) {
        match event {
            StoreEvent::Checkpointed { bytes, id_usages, .. } => {
                self.set_id_usages(id_usages);
                self.space.record_write(bytes.saturating_mul(2));
                if let Some((memtable, _)) = self.frozen.take() {
                    self.space.record_write(2 * memtable.ids.rewritten_bytes() + memtable.ids.payload_bytes);
                    self.update_cold_ends(&memtable);
                    Flushed::push(&mut self.flushed_ids, Arc::clone(&memtable.ids));
                    drop_in_background(memtable);
                }
                self.growth.finish_flush();
            }
            // `roll_back` has already cleared the memtables.
            StoreEvent::RolledBack(recovered) => {
                self.cold_ends.clone_from(&recovered.cold_ends);
                self.set_id_usages(&recovered.id_usages);
                self.pending_rollbacks = self.pending_rollbacks.saturating_sub(1);
            }
            StoreEvent::DiskChecked(check) => self.space.record_check(*check),
            StoreEvent::Written { .. }
            | StoreEvent::Durable { .. }
            | StoreEvent::Truncated { .. }
            | StoreEvent::Failed { .. }
            | StoreEvent::Scrubbed { .. }
            | StoreEvent::Damaged { .. }
            | StoreEvent::BadValue { .. }
            | StoreEvent::Compacted(_) => {}
        }
    }

    /// Updates `cold_ends` for a memtable that a checkpoint has flushed.
    fn update_cold_ends(&mut self, memtable: &Memtable) {
        for queue in &memtable.deleted_queues {
            for sub_queue in SubQueue::all() {
                self.cold_ends.remove(&SubQueueId::new(*queue, sub_queue));
            }
        }
        for (&sub_queue, changes) in &memtable.sub_queues {
            if let Some(last) = changes.last_published {
                self.cold_ends.insert(sub_queue, last.next());
            }
        }
    }

    /// The current backpressure, based on the size of the memtables.
    #[must_use]
    pub fn pressure(&self) -> Pressure {
        let usage = self.usage();
        if self.bytes_against_leases(usage) > self.options.memtable_lease_bytes_max
            || usage.deltas > self.delta_count_limit()
        {
            Pressure::Leases
        } else if usage.bytes() > self.options.memtable_publish_bytes_max {
            Pressure::Publishers
        } else {
            Pressure::None
        }
    }

    /// Whether `queue` may lease messages now. All queues share a budget of twice `memtable_tracked_max`
    /// changed delivery states. Once more than half of the budget is used, a queue must wait if its own
    /// changes exceed three times the remainder. This leaves part of the budget for other queues.
    #[must_use]
    pub fn may_lease(&self, queue: QueueId) -> bool {
        let delta_count = self.usage().deltas;
        if delta_count <= self.options.memtable_tracked_max {
            return true;
        }
        let queue_share = self.active.delta_count_of(queue)
            + self.frozen_memtable().map_or(0, |memtable| memtable.delta_count_of(queue));
        queue_share / 3 <= self.delta_count_limit().saturating_sub(delta_count)
    }

    /// Whether the memtables have room for further pages. If not, a checkpoint is running or due.
    #[must_use]
    pub fn may_page_out(&self) -> bool {
        self.usage().new_pages <= self.options.new_pages_max()
    }

    /// The cost of both memtables.
    fn usage(&self) -> Usage {
        self.active.usage() + self.frozen_memtable().map_or_default(Memtable::usage)
    }

    /// The bytes that count towards the limit for leases. The last publish that was admitted can exceed the
    /// limit for publishes by its own size, which must not stop consumers.
    fn bytes_against_leases(&self, usage: Usage) -> u64 {
        usage.publish_bytes.min(self.options.memtable_publish_bytes_max) + usage.delivery_bytes
    }

    fn delta_count_limit(&self) -> u64 {
        self.options.memtable_tracked_max.saturating_mul(2)
    }

    /// Whether background work should pause until a checkpoint finishes, so that the remaining memtable
    /// capacity is left for client requests.
    #[must_use]
    pub fn is_checkpoint_lagging(&self) -> bool {
        let StoreOptions {
            memtable_tracked_max, memtable_publish_bytes_max, memtable_lease_bytes_max, ..
        } = self.options;
        let usage = self.usage();
        self.bytes_against_leases(usage) > memtable_publish_bytes_max.midpoint(memtable_lease_bytes_max)
            || usage.deltas > memtable_tracked_max.saturating_add(memtable_tracked_max / 2)
    }

    /// Whether the disk has enough space for more messages.
    #[must_use]
    pub fn disk_space(&self) -> DiskSpace {
        self.space.status(self.unsaved_bytes())
    }

    /// Whether the memtables have room for further results. If not, a checkpoint is running or due.
    #[must_use]
    pub fn has_memory_for_results(&self) -> bool {
        self.id_changes().map(|changes| changes.payload_bytes).sum::<u64>()
            < self.options.memtable_publish_bytes_max
    }

    /// Whether the disk has space for data that cannot wait while [`Self::disk_space`] is unknown.
    #[must_use]
    pub fn has_disk_space_for_results(&self) -> bool {
        self.space.can_hold(self.unsaved_bytes())
    }

    /// Requests a free-space check if recent writes may have reached the reserve. Call it after each entry.
    pub fn check_disk_if_due(&mut self) {
        self.space.check_if_due();
    }

    /// The free bytes on the disk at the last check.
    #[must_use]
    pub fn disk_free_bytes(&self) -> u64 {
        self.space.free()
    }

    /// How many of the free bytes may be used before the disk is [low](DiskSpace::Low).
    #[must_use]
    pub fn disk_headroom_bytes(&self) -> u64 {
        self.space.headroom()
    }

    /// The size of the data directory at the last check, without the spare file. `None` in a custom
    /// environment, and if the file system has no known size.
    #[must_use]
    pub fn disk_used_bytes(&self) -> Option<u64> {
        self.space.used()
    }

    /// The bytes of journal that a restart would replay.
    #[must_use]
    pub fn journal_bytes(&self) -> u64 {
        self.growth.bytes()
    }

    /// The approximate memory usage of both memtables, with what their checkpoints will need.
    #[must_use]
    pub fn memtable_bytes(&self) -> u64 {
        self.usage().bytes()
    }

    /// About how much the checkpoints of both memtables will write.
    fn unsaved_bytes(&self) -> u64 {
        self.active.bytes()
            + self.frozen_memtable().map_or(0, Memtable::bytes)
            + self.id_changes().map(IdChanges::rewritten_bytes).sum::<u64>()
    }

    /// The result of the compaction at startup, if there was one.
    #[must_use]
    pub fn compacted(&self) -> Option<Compacted> {
        self.compacted
    }

    /// A scrub of this store, which is in `root`, for a test to drive.
    #[cfg(test)]
    pub(crate) fn scrubber(&self, root: &Path) -> Scrubber {
        Scrubber::new(root, Arc::clone(&self.shared), self.progress.clone())
    }

    #[must_use]
    pub fn options(&self) -> &StoreOptions {
        &self.options
    }
}

/// Messages count as large if their mean size is at least this many bytes.
const LARGE_MESSAGE_BYTES: u64 = 16 << 10;
/// The factor by which the checkpoint threshold grows while messages are large and mostly acked. Otherwise
/// checkpoints would be so frequent that every message is flushed before it can be acked.
const LARGE_MESSAGE_FACTOR: u64 = 8;
/// The threshold for large messages is capped at the free disk space divided by this number.
const FREE_SPACE_DIVISOR: u64 = 8;

/// Tracks how much of the journal no checkpoint covers yet, to decide when the next one is due.
#[derive(Debug, Default)]
pub(crate) struct JournalGrowth {
    bytes: u64,
    messages: u64,
    /// The journal bytes that the running checkpoint will cover.
    frozen_bytes: u64,
}

impl JournalGrowth {
    pub(crate) fn new(bytes: u64) -> Self {
        Self { bytes, ..Self::default() }
    }

    pub(crate) fn record_append(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    pub(crate) fn record_change(&mut self, change: &Change) {
        if let Change::Stored { messages, .. } = change {
            self.messages += to_u64(messages.len());
        }
    }

    /// Whether the journal has grown enough for a checkpoint. `live_bytes` is the size of the active
    /// memtable, `free` the free disk space, and `max_bytes` an overriding limit on the journal size.
    pub(crate) fn is_due(
        &self,
        options: &StoreOptions,
        live_bytes: u64,
        (free, max_bytes): (u64, u64),
    ) -> bool {
        let threshold = options.checkpoint_journal_bytes;
        let is_large = self.bytes / self.messages.max(1) >= LARGE_MESSAGE_BYTES;
        let large_threshold =
            threshold.saturating_mul(LARGE_MESSAGE_FACTOR).min(free / FREE_SPACE_DIVISOR).max(threshold);
        // Use the larger threshold only while the checkpoint would stay small, because another process may
        // fill the disk before it runs.
        let use_large_threshold = is_large && live_bytes < threshold;
        self.bytes >= if use_large_threshold { large_threshold } else { threshold }.min(max_bytes)
    }

    pub(crate) fn freeze(&mut self) {
        *self = Self { frozen_bytes: self.bytes, ..Self::default() };
    }

    pub(crate) fn finish_flush(&mut self) {
        self.frozen_bytes = 0;
    }

    /// Journal bytes after the last completed checkpoint.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes + self.frozen_bytes
    }
}

/// The result of opening a data directory.
#[derive(Debug)]
pub struct Opened {
    pub journal: Journal,
    pub store: Store,
    /// The state in the last checkpoint.
    pub snapshot: Snapshot,
    /// The entries after the checkpoint. Apply them all, passing the changes to [`Store::apply`], before
    /// appending.
    pub replay: Replay,
    /// Events from the store's background threads.
    pub events: UnboundedReceiver<StoreEvent>,
}

/// Opens a data directory, creating it if necessary. Blocking.
///
/// # Errors
/// See [`OpenError`].
pub fn open(path: &Path, options: &StoreOptions) -> Result<Opened, OpenError> {
    open_with_disk(Arc::new(OsEnv), path, options)
}

/// Like [`open`], but routes the journal and blob file operations through `disk`, for fault injection.
pub fn open_with_disk(disk: Arc<dyn Disk>, path: &Path, options: &StoreOptions) -> Result<Opened, OpenError> {
    options.validate()?;
    let directory = directory::Directory::open(Arc::clone(&disk), path, options.sled_segment_bytes)?;
    let journal = directory.journal();
    let state = StateDb::open(directory, options)?;
    if let Some(memory_use) = read_memory_use(&state)? {
        memory_use.ensure_fits(options.budget)?;
    }
    let (state, compacted) = compaction::compact_at_startup(state, options)?;
    let mut opened = open_state(state, (disk, journal), options)?;
    opened.store.compacted = compacted;
    Ok(opened)
}

/// Creates the data directory if necessary and verifies that this process can lock it. Blocking.
pub fn init_directory(path: &Path, options: &StoreOptions) -> Result<(), OpenError> {
    options.validate()?;
    directory::Directory::open(Arc::new(OsEnv), path, options.sled_segment_bytes).map(drop)
}

/// Whether the data directory belongs to a cluster node. Blocking.
#[must_use]
pub fn has_cluster_config(path: &Path) -> bool {
    let journal = directory::effective_path(path, "journal");
    journal::raft_state::has_cluster_config(&OsEnv, &journal).unwrap_or(false)
}

/// Like [`open`], but in a custom environment.
pub fn open_with_env(env: &Env, options: &StoreOptions) -> Result<Opened, OpenError> {
    options.validate()?;
    open_state(StateDb::with_env(env)?, (Arc::clone(&env.disk), env.journal.clone()), options)
}

fn read_memory_use(state: &StateDb) -> Result<Option<MemoryUse>, OpenError> {
    error::catch_panic(|| MemoryUse::read(state)).map_err(|error| state.open_error(&error))
}

fn open_state(
    state: StateDb,
    (disk, journal): (Arc<dyn Disk>, PathBuf),
    options: &StoreOptions,
) -> Result<Opened, OpenError> {
    let memory_use = read_memory_use(&state)?;
    let state = Arc::new(state);
    let recovered =
        error::catch_panic(|| recovery::recover(&state)).map_err(|error| state.open_error(&error))?;
    let (Recovered { snapshot, cold_ends, id_usages }, sweeps) = recovered;
    // A standalone server has no other copy, so it goes on serving the messages that are intact.
    if journal::raft_state::has_cluster_config(&*disk, &journal).context("list", &journal)? {
        error::catch_panic(|| state.blobs.verify_lengths(&state.meta))
            .map_err(|error| state.open_error(&error))?;
    }
    let (sender, events) = unbounded_channel();
    let shared = Arc::new(SharedStateDb::new(Arc::clone(&state)).reporting_to(DamageReporter::new(&sender)));
    let env = (&disk, &shared.threads);
    let format = state.directory().map(|directory| directory.format.clone());
    let opened = journal::recovery::open(env, (&journal, format), options, snapshot.applied, sender.clone())?;
    let OpenedJournal { journal: journal_handle, replay, bytes } = opened;
    let progress = journal_handle.progress.clone();
    let path = state.path().to_owned();
    let root = state.directory().map(|directory| directory.root().to_owned());
    // A custom environment has no spare file.
    let spare = root.as_ref().map(|root| root.join(space::SPARE_FILE));
    let paths = (root.as_deref().unwrap_or(&journal), spare.as_deref());
    let space =
        space::SpaceTracker::open((Arc::clone(&disk), &shared.threads), paths, options, sender.clone())
            .context("start the disk monitor thread for", &path)?;
    let scrub = if options.scrub_bytes_per_second > 0
        && let Some(root) = root
    {
        let scrubber = Scrubber::new(&root, Arc::clone(&shared), progress.clone());
        let thread = ScrubThread::start(scrubber, options.scrub_bytes_per_second, sender.clone());
        Some(thread.context("start the scrub thread for", &path)?)
    } else {
        None
    };
    let default_budget = disk.total_bytes(&journal).map(|bytes| bytes / OUTCOME_DISK_DIVISOR);
    let recycler = SegmentRecycler::new(disk, journal, &journal_handle);
    let checkpointer =
        Checkpointer::start(state, &shared, recycler, (sweeps, options), progress.clone(), sender)
            .context("start the checkpoint thread for", &path)?;
    let mut store = Store {
        id_usages: Arc::default(),
        flushed_ids: Arc::default(),
        outcome_budget: snapshot.engine.outcome_bytes_max.or(default_budget),
        progress,
        _scrub: scrub,
        checkpointer,
        space,
        shared,
        compacted: None,
        options: options.clone(),
        active: Memtable::default(),
        frozen: None,
        pending_rollbacks: 0,
        cold_ends,
        backup_request: None,
        growth: JournalGrowth::new(bytes),
        config_index: None,
        memory_use,
    };
    store.set_id_usages(&id_usages);
    Ok(Opened { journal: journal_handle, store, snapshot, replay, events })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_threshold_is_higher_for_large_messages() {
        let options = StoreOptions::default();
        let due_after = |size: u64, live_bytes: u64, free: u64| {
            let mut growth = JournalGrowth::default();
            while !growth.is_due(&options, live_bytes, (free, u64::MAX)) {
                growth.record_append(size * 128);
                growth.messages += 128;
            }
            growth.bytes().next_multiple_of(64 << 20)
        };
        assert_eq!(due_after(1 << 10, 0, u64::MAX), 64 << 20);
        assert_eq!(due_after(64 << 10, 0, u64::MAX), 512 << 20);
        assert_eq!(due_after(64 << 10, 64 << 20, u64::MAX), 64 << 20, "the messages are still live");
        assert_eq!(due_after(64 << 10, 0, 1 << 30), 128 << 20);
        assert_eq!(due_after(64 << 10, 0, 100 << 20), 64 << 20, "no extra delay on a small disk");
        let mut at_limit = JournalGrowth::new(1 << 20);
        assert!(at_limit.is_due(&options, 0, (0, 1 << 20)));
        at_limit.freeze();
        assert_eq!(at_limit.bytes, 0);
    }
}
