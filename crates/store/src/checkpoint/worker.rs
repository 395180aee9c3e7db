//! The checkpoint thread, which is the only writer of the state database while the store is open.
//!
//! Requests (checkpoint, rollback, backup, repair) take priority. Between them the thread does maintenance in bounded
//! steps: sweeps (bulk removal of chunks that hold no live message), removal of dead pages, chunk compaction,
//! blob garbage collection and compaction of the database itself.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bbq_types::{ClusterVersion, PageId, QueueId, QueueRecord, SubQueue, SubQueueId};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::Instant;

use super::blob_gc::BlobGc;
use super::chunk_compactor::ChunkCompactor;
use super::plan::{self, Plan};
use super::request::{CheckpointError, CheckpointInput, CheckpointRequest};
use crate::backup::file::BackupHeader;
use crate::backup::{Backup, BackupRequest, PinGuard};
use crate::encoding::rows::{self, PageKey};
use crate::encoding::{to_u64, to_usize};
use crate::env::disk::Disk;
use crate::env::yield_point;
use crate::error::{catch_panic, with_advice};
use crate::event::StoreEvent;
use crate::ids::expiry::Expiry;
use crate::ids::hashes::MergeCursors;
use crate::ids::sets::IdUsages;
use crate::ids::tables::load_usages;
use crate::ids::writer::IdWriter;
use crate::journal::Journal;
use crate::journal::free::FreeSegments;
use crate::journal::progress::{PanicGuard, Progress};
use crate::journal::segment::list_purgeable;
use crate::memtable::Memtable;
use crate::memtable::sub_queue::SubQueueChanges;
use crate::options::StoreOptions;
use crate::repair::replacement::Replacement;
use crate::state::blob_writer::BlobWriter;
use crate::state::reader::Reader;
use crate::state::shared::SharedStateDb;
use crate::state::sweep::{self, Sweep};
use crate::state::{StateDb, SubQueueBounds, compaction, pages, recovery};

/// Poll interval while maintenance is waiting for a backup to finish.
const PINNED_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Poll interval while disk space is low or free segments are waiting to expire.
const LOW_DISK_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A checkpoint without changes removes this many times as many expired ids. An idle server takes few checkpoints.
const IDLE_EXPIRY_ROUNDS: usize = 8;

pub(super) struct CheckpointWorker {
    state: Arc<StateDb>,
    /// The readers' handle to `state`.
    shared: Arc<SharedStateDb>,
    options: StoreOptions,
    /// When the need for a database compaction was last checked.
    last_compaction_check: Instant,
    /// Whether a compaction check was skipped, so that the thread must wake up for it even when idle.
    compaction_check_pending: bool,
    /// The last failed attempt to compact the database, if any.
    failed_copy: Option<compaction::FailedCopy>,
    recycler: SegmentRecycler,
    sweeps: Vec<Sweep>,
    chunk_compactor: ChunkCompactor,
    /// Pages that have lost their records. They are removed once no backup is in progress.
    dead_pages: Vec<PageKey>,
    id_usages: IdUsages,
    merge_cursors: MergeCursors,
    progress: Progress,
    events: UnboundedSender<StoreEvent>,
    /// Requests that arrived while a checkpoint was waiting for the journal.
    postponed_requests: VecDeque<CheckpointRequest>,
    pins: Pins,
}

impl CheckpointWorker {
    pub(super) fn new(
        (state, shared): (Arc<StateDb>, &Arc<SharedStateDb>),
        recycler: SegmentRecycler,
        (sweeps, options): (Vec<Sweep>, &StoreOptions),
        progress: Progress,
        events: UnboundedSender<StoreEvent>,
    ) -> Self {
        Self {
            state,
            shared: Arc::clone(shared),
            options: options.clone(),
            last_compaction_check: Instant::now(),
            compaction_check_pending: false,
            failed_copy: None,
            recycler,
            sweeps,
            chunk_compactor: ChunkCompactor::default(),
            dead_pages: Vec::new(),
            id_usages: IdUsages::new(),
            merge_cursors: MergeCursors::default(),
            progress,
            events,
            postponed_requests: VecDeque::new(),
            pins: Pins::default(),
        }
    }

    pub(super) async fn run(self, requests: UnboundedReceiver<CheckpointRequest>) {
        let progress = self.progress.clone();
        let events = self.events.clone();
        let path = self.state.path().to_owned();
        let _guard = PanicGuard { progress: progress.clone(), events: events.clone() };
        match self.work(requests).await {
            Ok(()) | Err(CheckpointError::Journal) => {}
            Err(CheckpointError::Failed(reason)) => {
                let error = with_advice(format!("checkpoint failed in {}: {reason}", path.display()));
                // First, or the journal's report that it has stopped because of this could hide the cause.
                _ = events.send(StoreEvent::Failed { error });
                progress.fail();
            }
            Err(CheckpointError::Damaged(reason)) => {
                progress.fail();
                let error = format!("checkpoint failed in {}: {reason}", path.display());
                _ = events.send(StoreEvent::Damaged { error });
            }
        }
    }

    /// Runs until the request channel closes or an error occurs.
    async fn work(
        mut self,
        mut requests: UnboundedReceiver<CheckpointRequest>,
    ) -> Result<(), CheckpointError> {
        let mut blob_gc = BlobGc::start(&self.state)?;
        self.chunk_compactor = ChunkCompactor::start(&self.state)?;
        self.id_usages = catch_panic(|| load_usages(&self.state))?;
        self.remove_pages_without_records(PageId(0))?;
        loop {
            let next = match self.postponed_requests.pop_front() {
                Some(request) => Action::Request(request),
                None => self.next_action(&blob_gc, &mut requests).await,
            };
            match next {
                Action::Request(CheckpointRequest::Checkpoint(input)) => {
                    self.checkpoint(*input, &mut requests).await?;
                    // Sweep and reclaim space here too, or back-to-back checkpoints would leave no time for either.
                    if !self.sweeps.is_empty() && !self.pins.has_backup() {
                        self.run_sweep_step().await?;
                    }
                    self.reclaim_space(&mut blob_gc).await?;
                }
                Action::Request(CheckpointRequest::RollBack) => self.roll_back().await?,
                Action::Request(CheckpointRequest::BackUp(request)) => self.start_backup(request)?,
                Action::Request(CheckpointRequest::Replace(replacement)) => self.replace(replacement)?,
                Action::Sweep => self.run_sweep_step().await?,
                Action::ReclaimSpace => self.reclaim_space(&mut blob_gc).await?,
                Action::Recheck => {}
                Action::Exit => return self.recycler.delete_free_segments(),
            }
            self.recycler.trim_free_segments(&self.options)?;
            blob_gc.update_candidates(&self.state);
            self = self.compact_if_due()?;
        }
    }

    /// Compacts the state database if a check is due, no sweep is pending and no backup is in progress.
    fn compact_if_due(mut self) -> Result<Self, CheckpointError> {
        if !self.sweeps.is_empty() || self.pins.has_backup() {
            return Ok(self);
        }
        let interval = Duration::from_millis(self.options.compaction_interval_ms);
        let interval = if self.is_disk_low() { interval.min(LOW_DISK_POLL_INTERVAL) } else { interval };
        self.compaction_check_pending = self.last_compaction_check.elapsed() < interval;
        if self.compaction_check_pending {
            return Ok(self);
        }
        self.last_compaction_check = Instant::now();
        let result =
            compaction::compact_at_runtime(&self.shared, self.state, &self.options, &mut self.failed_copy);
        let (state, compacted) = result.map_err(|error| CheckpointError::Failed(error.to_string()))?;
        if let Some(compacted) = compacted {
            _ = self.events.send(StoreEvent::Compacted(compacted));
        }
        Ok(Self { state, ..self })
    }

    /// Waits for a request, or returns the next maintenance step if no request is queued.
    async fn next_action(
        &self,
        blob_gc: &BlobGc,
        requests: &mut UnboundedReceiver<CheckpointRequest>,
    ) -> Action {
        let timeout = match (self.sweeps.is_empty(), self.pins.has_backup()) {
            (true, _) if blob_gc.is_due() || self.may_compact_chunks() || self.may_remove_pages() => None,
            (true, _) if self.chunk_compactor.is_due() || !self.dead_pages.is_empty() => {
                Some(PINNED_POLL_INTERVAL)
            }
            (true, _)
                if self.is_disk_low()
                    || blob_gc.is_waiting_for_space()
                    || self.recycler.has_free_segments() =>
            {
                Some(LOW_DISK_POLL_INTERVAL)
            }
            (true, _) if self.compaction_check_pending => {
                Some(Duration::from_millis(self.options.compaction_interval_ms))
            }
            (true, _) => return requests.recv().await.map_or(Action::Exit, Action::Request),
            (false, true) => Some(PINNED_POLL_INTERVAL),
            (false, false) => None,
        };
        if let Some(timeout) = timeout {
            return match tokio::time::timeout(timeout, requests.recv()).await {
                Ok(Some(request)) => Action::Request(request),
                Ok(None) => Action::Exit,
                Err(_) => Action::Recheck,
            };
        }
        match requests.try_recv() {
            Ok(request) => Action::Request(request),
            Err(TryRecvError::Empty) if self.sweeps.is_empty() => Action::ReclaimSpace,
            Err(TryRecvError::Empty) => Action::Sweep,
            Err(TryRecvError::Disconnected) => Action::Exit,
        }
    }

    /// Whether the disk is nearly full.
    fn is_disk_low(&self) -> bool {
        let free = self.state.directory().and_then(|directory| directory.free_bytes());
        free.is_some_and(|free| compaction::is_disk_low(free, &self.options))
    }

    /// Starts a backup of the last checkpoint. If that fails, the requester gets the error and the thread
    /// continues.
    fn start_backup(&mut self, request: BackupRequest) -> Result<(), CheckpointError> {
        let BackupRequest { data_pin, journal_pin, created_at, cluster_id, messages_bytes, reply } = request;
        let (applied, engine) = self.state.applied()?;
        self.pins.add(&data_pin, journal_pin.as_ref(), applied.index);
        let damage = &self.shared.damage;
        let version = engine.version.unwrap_or(ClusterVersion::BASELINE);
        let header = BackupHeader { version, created_at, applied, cluster_id };
        let chunk_bytes =
            messages_bytes + self.id_usages.values().map(|usage| usage.outcome_bytes).sum::<u64>();
        let begin = || Backup::begin(&self.state, damage.clone(), header, chunk_bytes, data_pin);
        // If the requester is gone, the backup is dropped and releases its pin.
        let _ = reply.send(catch_panic(begin).inspect_err(|error| damage.report(error)));
        Ok(())
    }

    fn replace(&self, replacement: Replacement) -> Result<(), CheckpointError> {
        Ok(catch_panic(|| {
            replacement.apply(&self.state, &self.options, &self.shared.damage, self.pins.has_backup())
        })?)
    }

    /// Waits until entry `index` is durable and committed. Returns false if the journal fails, closes or is
    /// truncated first.
    ///
    /// Serves backups and repairs meanwhile: the entry may not commit until a follower has received a snapshot.
    async fn wait_for_commit(
        &mut self,
        (index, truncations): (u64, u64),
        requests: &mut UnboundedReceiver<CheckpointRequest>,
    ) -> Result<bool, CheckpointError> {
        let progress = self.progress.clone();
        let mut committed = std::pin::pin!(progress.wait(index, truncations));
        loop {
            tokio::select! {
                biased;
                committed = &mut committed => return Ok(committed),
                Some(request) = requests.recv() => match request {
                    CheckpointRequest::BackUp(request) => self.start_backup(request)?,
                    CheckpointRequest::Replace(replacement) => self.replace(replacement)?,
                    CheckpointRequest::Checkpoint(_) | CheckpointRequest::RollBack => {
                        self.postponed_requests.push_back(request);
                    }
                },
            }
        }
    }

    /// Purges the journal up to index `applied`, except for pinned entries.
    fn purge_journal(&mut self, applied: u64) -> Result<(), CheckpointError> {
        // Ignore pins when disk space is low. A full disk stops this node; a follower can get a new snapshot.
        let pinned_index = if self.is_disk_low() { None } else { self.pins.pinned_journal_index() };
        self.recycler
            .purge(pinned_index.map_or(applied, |pinned_index| pinned_index.min(applied)), &self.options)
    }

    async fn yield_point(&self) {
        self.shared.checkpoint_steps.fetch_add(1, Ordering::Relaxed);
        yield_point(&self.state.threads).await;
    }

    async fn run_sweep_step(&mut self) -> Result<(), CheckpointError> {
        self.yield_point().await;
        if let Some(sweep) = self.sweeps.last_mut()
            && catch_panic(|| sweep::step(&self.state, sweep))?
        {
            self.sweeps.pop();
        }
        Ok(())
    }

    fn may_compact_chunks(&self) -> bool {
        self.chunk_compactor.is_due()
            && !self.pins.has_backup()
            && ChunkCompactor::has_space(&self.state, &self.options)
    }

    fn may_remove_pages(&self) -> bool {
        !self.dead_pages.is_empty() && !self.pins.has_backup()
    }

    /// Removes the pages from the id `from` on that a crash or an abandoned checkpoint has left behind.
    fn remove_pages_without_records(&self, from: PageId) -> Result<(), CheckpointError> {
        Ok(catch_panic(|| pages::remove(&self.state, &pages::without_records(&self.state, from)?))?)
    }

    async fn reclaim_space(&mut self, blob_gc: &mut BlobGc) -> Result<(), CheckpointError> {
        if self.may_remove_pages() {
            self.yield_point().await;
            let dead_pages = std::mem::take(&mut self.dead_pages);
            catch_panic(|| pages::remove(&self.state, &dead_pages))?;
        }
        if self.may_compact_chunks() {
            self.yield_point().await;
            catch_panic(|| self.chunk_compactor.step(&self.state, &self.options, &self.shared.damage))?;
        }
        self.yield_point().await;
        Ok(catch_panic(|| blob_gc.step(&self.state, &self.options, &self.shared.damage))?)
    }

    /// Reloads the last checkpoint, as at startup.
    async fn roll_back(&mut self) -> Result<(), CheckpointError> {
        self.yield_point().await;
        let (recovered, sweeps) = catch_panic(|| recovery::recover(&self.state))?;
        self.sweeps = sweeps;
        // A backup may still need the dead pages with lower ids.
        self.remove_pages_without_records(self.state.applied()?.1.next_page)?;
        _ = self.events.send(StoreEvent::RolledBack(Arc::new(recovered)));
        Ok(())
    }

    async fn checkpoint(
        &mut self,
        input: CheckpointInput,
        requests: &mut UnboundedReceiver<CheckpointRequest>,
    ) -> Result<(), CheckpointError> {
        let started = Instant::now();
        let CheckpointInput {
            applied,
            truncations,
            engine,
            config_index,
            memory_use,
            memtable,
            dirty,
            backup,
        } = input;
        let mut plan = Plan::new(&self.state, &dirty)?;
        (plan.config_index, plan.memory_use) = (config_index, memory_use);
        let dirty = dirty.queues;
        let writer = BlobWriter::new(&self.state, &self.options);
        let mut packer = plan::ChunkPacker::new(writer.counting(&self.shared.checkpoint_steps));
        let changed_queues =
            memtable.sub_queues.keys().map(|sub_queue| sub_queue.queue).chain(dirty.keys().copied());
        for id in changed_queues.collect::<BTreeSet<_>>() {
            self.yield_point().await;
            catch_panic(|| self.plan_queue(id, &memtable, dirty.get(&id), &mut packer, &mut plan))?;
        }
        plan::pack_pages(&mut packer, &mut plan, &memtable.pages)?;
        // These bodies are copies that only speed up reads, so a nearly full disk does without them.
        if !self.is_disk_low() {
            packer.write_page_bodies(&memtable, &Reader::new(Arc::clone(&self.shared)))?;
        }
        for &id in &memtable.deleted_queues {
            // A queue that was created and deleted since the last checkpoint has no rows.
            if self.state.queue(id)?.is_some() {
                plan.queues.push((rows::queue_key(id).to_vec(), None));
                sweep::add(&mut plan.sweeps, Sweep::whole_queue(id));
            }
        }
        let packed = packer.finish()?;
        let removed = to_u64(plan.dead_chunks.len());
        // The checkpoint must not include an entry that a crash or a truncation could still remove.
        if !self.wait_for_commit((applied.index, truncations), requests).await? {
            // After a truncation, the rollback removes the chunks that were written ahead.
            return if self.progress.truncations_requested() == truncations {
                Err(CheckpointError::Journal)
            } else {
                Ok(())
            };
        }
        // Decide only now: a backup that started during the wait still needs the dead chunks.
        plan.defer_removals(self.pins.has_backup());
        // Merge with pending sweeps, because sweeps with the same key share a row.
        let mut sweeps = self.sweeps.clone();
        for sweep in std::mem::take(&mut plan.sweeps) {
            sweep::add(&mut sweeps, sweep);
        }
        plan.sweeps.clone_from(&sweeps);
        let state = Arc::clone(&self.state);
        let shared = Arc::clone(&self.shared);
        let mut id_writer = IdWriter::new(&state, &memtable.ids, &shared.id_filter, &self.options);
        let payload_writer = BlobWriter::new(&state, &self.options).counting(&shared.checkpoint_steps);
        catch_panic(|| id_writer.write(payload_writer, &self.id_usages))?;
        self.state.flush()?;
        self.yield_point().await;
        plan::commit(&self.state, applied, engine, &plan, self.options.transaction_rows_max())?;
        self.sweeps = sweeps;
        self.yield_point().await;
        let sled_blobs = self.state.persist()?;
        let mut written_records = plan.records.iter().filter(|(_, record)| record.is_some());
        written_records.try_for_each(|(key, _)| self.chunk_compactor.add_candidate(key))?;
        self.chunk_compactor.add_candidates(plan.sparse_chunks.iter().copied());
        self.dead_pages.append(&mut plan.dead_pages);
        self.yield_point().await;
        let expiry = Expiry { now: engine.now, has_backup: self.pins.has_backup() };
        let rounds = if memtable.is_empty() && dirty.is_empty() { IDLE_EXPIRY_ROUNDS } else { 1 };
        for _ in 0..rounds {
            let changed_queues = dirty.keys().chain(&memtable.deleted_queues).copied();
            catch_panic(|| id_writer.remove_expired(changed_queues, &mut self.id_usages, expiry))?;
            catch_panic(|| id_writer.finish(&self.id_usages, &mut self.merge_cursors))?;
            self.shared.checkpoint_steps.fetch_add(1, Ordering::Relaxed);
        }
        self.yield_point().await;
        // The checkpoint is durable, so recovery no longer needs the entries that it covers.
        self.purge_journal(applied.index)?;
        if let Some(request) = backup {
            self.start_backup(request)?;
        }
        let plan::PackStats { messages, bytes, chunks } = packed;
        let took = started.elapsed();
        _ = self.events.send(StoreEvent::Checkpointed {
            id_usages: Arc::new(self.id_usages.clone()),
            applied,
            took,
            bytes,
            messages,
            chunks,
            removed,
            sled_blobs,
        });
        Ok(())
    }

    /// Plans the writes for all sub-queues of one queue. `record` is its new row, if that changed.
    fn plan_queue(
        &self,
        id: QueueId,
        memtable: &Memtable,
        record: Option<&QueueRecord>,
        packer: &mut plan::ChunkPacker<'_>,
        plan: &mut Plan,
    ) -> Result<(), CheckpointError> {
        let old_record = self.state.queue(id)?;
        let Some(record) = record.or(old_record.as_ref()) else {
            return Err(CheckpointError::Failed(format!("queue {} has changes but no record", id.0)));
        };
        let no_changes = SubQueueChanges::default();
        for sub_queue in SubQueue::all() {
            let id = SubQueueId::new(id, sub_queue);
            let changes = memtable.sub_queues.get(&id).unwrap_or(&no_changes);
            if changes.last_published.is_some_and(|last| last >= record.next_sequence) {
                let next = record.next_sequence;
                let error = format!("queue {} has messages past its next sequence {next}", id.queue.0);
                return Err(CheckpointError::Failed(error));
            }
            let old = old_record
                .as_ref()
                .map_or(SubQueueBounds::default(), |old| SubQueueBounds::of(old, sub_queue));
            plan::pack_new_messages(packer, plan, id, changes, old.next)?;
            plan::merge_changes(&self.state, plan, id, changes, old, SubQueueBounds::of(record, sub_queue))?;
        }
        Ok(())
    }
}

enum Action {
    Request(CheckpointRequest),
    Sweep,
    ReclaimSpace,
    Recheck,
    Exit,
}

/// The data that backups and Raft snapshots in progress have pinned against removal.
#[derive(Debug, Default)]
pub(super) struct Pins {
    /// While any of these pins is alive, no chunk or page is removed or rewritten.
    backups: Vec<Weak<()>>,
    /// While one of these pins is alive, the journal is kept from the paired index onwards.
    journals: Vec<(Weak<()>, u64)>,
}

impl Pins {
    /// Registers the pins of a backup of the checkpoint at index `index`.
    pub(super) fn add(&mut self, backup: &PinGuard, journal: Option<&PinGuard>, index: u64) {
        self.backups.retain(|pin| pin.strong_count() > 0);
        self.backups.push(Arc::downgrade(backup));
        self.journals.extend(journal.map(|pin| (Arc::downgrade(pin), index)));
    }

    pub(super) fn has_backup(&self) -> bool {
        self.backups.iter().any(|pin| pin.strong_count() > 0)
    }

    /// The lowest pinned journal index.
    pub(super) fn pinned_journal_index(&mut self) -> Option<u64> {
        self.journals.retain(|(pin, _)| pin.strong_count() > 0);
        self.journals.iter().map(|(_, from)| *from).min()
    }
}

/// Removes journal segments that a checkpoint covers, and decides how many of the files to keep for reuse.
pub(crate) struct SegmentRecycler {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    progress: Progress,
    free: FreeSegments,
}

impl SegmentRecycler {
    pub(crate) fn new(disk: Arc<dyn Disk>, directory: PathBuf, journal: &Journal) -> Self {
        Self { disk, directory, progress: journal.progress.clone(), free: journal.free.clone() }
    }

    /// Purges the journal up to index `applied`. A cluster node retains some segments for lagging followers.
    pub(super) fn purge(&self, applied: u64, options: &StoreOptions) -> Result<(), CheckpointError> {
        if self.progress.has_failed() {
            return Err(CheckpointError::Journal);
        }
        let disk = &*self.disk;
        let retained =
            if self.progress.is_replicated() { options.retained_segments(disk, &self.directory) } else { 0 };
        list_purgeable(disk, &self.directory, (applied, retained), self.progress.newest_segment())
            .and_then(|segments| {
                self.free.add(disk, &segments, options.segment_bytes, self.max_free_segments(options))
            })
            .map_err(|error| self.removal_error(&error))
    }

    pub(super) fn has_free_segments(&self) -> bool {
        !self.free.is_empty()
    }

    pub(super) fn trim_free_segments(&self, options: &StoreOptions) -> Result<(), CheckpointError> {
        if self.has_free_segments() { self.trim_to(self.max_free_segments(options)) } else { Ok(()) }
    }

    pub(super) fn delete_free_segments(&self) -> Result<(), CheckpointError> {
        self.trim_to(0)
    }

    fn trim_to(&self, max_files: usize) -> Result<(), CheckpointError> {
        if self.progress.has_failed() {
            return Ok(());
        }
        self.free.trim(&*self.disk, max_files).map_err(|error| self.removal_error(&error))
    }

    /// The maximum number of segment files to keep for reuse. They may take up at most a tenth of the free
    /// disk space.
    fn max_free_segments(&self, options: &StoreOptions) -> usize {
        let free = self.disk.free_bytes(&self.directory).unwrap_or(u64::MAX);
        if compaction::is_disk_low(free, options) { 0 } else { to_usize(free / 10 / options.segment_bytes) }
    }

    fn removal_error(&self, error: &io::Error) -> CheckpointError {
        CheckpointError::Failed(format!(
            "cannot remove journal segments from {}: {error}",
            self.directory.display()
        ))
    }
}
