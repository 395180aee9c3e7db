//! The replicated state machine. It consists of the engine (the queues' state in memory), the journal (the
//! write-ahead log) and the store (checkpoints on disk). Every node has a replica, even a standalone server.
//!
//! The leader applies commands and then appends them as an entry. Followers apply and append the leader's
//! entries. Recovery replays the journal over the last checkpoint.
//!
//! Invariant: all three paths produce the same state, bit for bit.

use std::fs::{File, OpenOptions};
use std::hash::Hasher;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_engine::{Effects, Engine};
use bbq_store::check::ADVICE_BAD_ENTRY;
use bbq_store::{
    EntryBuilder, Journal, MemoryUse, NotifyOn, OpenError, Pressure, Recovered, ReplayEntry, Snapshot, Store,
    StoreEvent, catch_panic_message, drop_in_background,
};
use bbq_types::{Change, LogId, MemoryBudget, RowKind, RowTable, Timestamp};
use bytes::Bytes;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;
use xxhash_rust::xxh3::Xxh3;

use super::tokens::CommittedTokens;

/// A checkpoint is due at one changed record for each this many bytes of the store's share. Its transaction
/// then takes about a third of that share.
const STORE_BYTES_PER_RECORD: u64 = 4096;
/// The least growth of the state that makes a checkpoint due.
const STATE_GROWTH_BYTES_MIN: u64 = 16 << 20;

/// Why the state could not be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The journal could not be read.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// The journal could not be replayed after a truncation.
    #[error("cannot replay the journal: {0}")]
    Journal(io::Error),
    /// A checkpoint during the replay failed.
    #[error("{0}")]
    Checkpoint(String),
    /// A checkpoint during the replay found damage.
    #[error("{0}")]
    Damaged(String),
    /// Applying an entry of the journal panicked. Every node would fail alike, so a repair cannot help.
    #[error("cannot apply entry {} of the journal ({reason}); {ADVICE_BAD_ENTRY}", .id.index)]
    BadEntry { id: LogId, reason: String },
    /// The state hash file could not be written.
    #[error("cannot write state hashes to {path} (broker.state_hashes): {error}")]
    Hashes { path: PathBuf, error: io::Error },
}

impl RecoveryError {
    /// Whether entries that the journal must hold are missing, unreadable or corrupt.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
        match self {
            Self::Journal(error) | Self::Store(OpenError::Io { error, .. }) => {
                matches!(error.kind(), InvalidData | NotFound | UnexpectedEof)
                    || bbq_store::is_media_error(error)
            }
            Self::Store(error) => matches!(error, OpenError::Corrupt { .. }),
            Self::Damaged(_) => true,
            Self::Checkpoint(_) | Self::BadEntry { .. } | Self::Hashes { .. } => false,
        }
    }
}

/// The state of all queues, in memory and on disk.
pub struct Replica {
    pub engine: Engine,
    // Declared before `store` so that it is dropped first: a running checkpoint waits for the journal.
    pub journal: Journal,
    pub store: Store,
    hash_log: Option<HashLog>,
    /// The engine's time after the last entry.
    last_entry_time: Timestamp,
    /// The last index covered by the latest checkpoint, finished or running.
    checkpointed_index: u64,
    /// The checkpoint that the store reloaded after a truncation. The state is rebuilt from it once the
    /// journal has finished truncating.
    rebuild_from: Option<Arc<Recovered>>,
    committed_tokens: CommittedTokens,
    /// Whether the state exceeds its share of memory, which was logged.
    is_over_budget: bool,
}

/// Iterates over `items`, and frees their buffer on the way. The engine can then reuse that memory.
fn drain_and_free<T>(mut items: Vec<T>) -> impl Iterator<Item = T> {
    const FREED_AT_ONCE: usize = 16 << 10;
    items.reverse();
    std::iter::from_fn(move || {
        if items.capacity() - items.len() >= FREED_AT_ONCE.max(items.len() / 16) {
            items.shrink_to_fit();
        }
        items.pop()
    })
}

/// Runs `apply`. If the engine rejects the entry with a panic, returns where and why.
pub(super) fn catch_bad_entry<T>(apply: impl FnOnce() -> T) -> Result<T, String> {
    catch_panic_message(apply).map_err(|message| message.trim_start_matches("panicked ").to_owned())
}

pub(super) fn restore_engine(snapshot: Snapshot) -> Engine {
    Engine::restore(snapshot.engine, drain_and_free(snapshot.queues), drain_and_free(snapshot.tracked))
        .with_pages(snapshot.pages)
        .with_topics(snapshot.topics, snapshot.bindings)
        .with_producers(snapshot.producers)
        .with_opaque_rows(drain_and_free(snapshot.opaque_rows))
}

impl Replica {
    /// Restores the checkpoint and replays the journal over it. Also returns the number of replayed entries.
    ///
    /// A journal that was written with a larger memory budget is checkpointed on the way. Only then does the
    /// call block on `events`, which rules out an async task.
    ///
    /// # Errors
    /// If the journal is damaged, the state is too large for the budget, or the state hash file cannot be
    /// written.
    pub fn recover(
        journal: Journal,
        store: Store,
        (snapshot, replay): (Snapshot, impl Iterator<Item = Result<ReplayEntry, OpenError>>),
        events: &mut UnboundedReceiver<StoreEvent>,
        hash_log_path: Option<&Path>,
    ) -> Result<(Self, u64), RecoveryError> {
        let hash_log_error =
            |error| RecoveryError::Hashes { path: hash_log_path.map_or_default(Path::to_owned), error };
        let engine = restore_engine(snapshot);
        let hash_log = hash_log_path.map(HashLog::open).transpose().map_err(hash_log_error)?;
        let last_entry_time = engine.record().now;
        let mut replica = Self {
            committed_tokens: CommittedTokens::new(engine.rows(RowKind::Token).clone()),
            engine,
            journal,
            store,
            hash_log,
            last_entry_time,
            checkpointed_index: 0,
            rebuild_from: None,
            is_over_budget: false,
        };
        let mut replayed = 0;
        for entry in replay {
            let entry = entry?;
            let id = entry.id;
            let applied = catch_bad_entry(|| replica.replay(entry));
            applied.map_err(|reason| RecoveryError::BadEntry { id, reason })?.map_err(hash_log_error)?;
            replica.keep_replay_within_budget(id, events)?;
            replayed += 1;
        }
        replica.warn_if_over_budget();
        Ok((replica, replayed))
    }

    /// Checkpoints the replay up to the entry `id` if the memtable has outgrown its share.
    fn keep_replay_within_budget(
        &mut self,
        id: LogId,
        events: &mut UnboundedReceiver<StoreEvent>,
    ) -> Result<(), RecoveryError> {
        let budget = self.store.options().budget;
        let state_bytes = self.engine.memory_bytes();
        // This budget is not known to suffice before the replay has ended, so the previous one stays on
        // record.
        let memory_use = self.store.memory_use().map(|previous| MemoryUse { state_bytes, ..previous });
        if let Some(memory_use) = memory_use.filter(|memory_use| !memory_use.fits(budget)) {
            // The rest of the journal may add more. `needed` allows for four times the present state,
            // and a checkpoint was due whenever the state had grown by half.
            let needed = MemoryBudget::for_state(2 * state_bytes).min(memory_use.budget);
            return Err(OpenError::Memory { state_bytes, budget, needed }.into());
        }
        if self.store.memtable_bytes() <= budget.memtable() || !self.journal.commit_replayed(id.index) {
            return Ok(());
        }
        if let Some(memory_use) = memory_use {
            self.store.record_memory_use(memory_use);
        }
        self.checkpoint_now(id, events)
    }

    /// Takes a checkpoint after the entry `id`, and blocks until it has finished.
    pub(super) fn checkpoint_now(
        &mut self,
        id: LogId,
        events: &mut UnboundedReceiver<StoreEvent>,
    ) -> Result<(), RecoveryError> {
        self.start_checkpoint(id);
        while self.store.checkpoint_running() {
            match events.blocking_recv() {
                Some(StoreEvent::Failed { error }) => return Err(RecoveryError::Checkpoint(error)),
                Some(StoreEvent::Damaged { error }) if self.store.has_failed() => {
                    return Err(RecoveryError::Damaged(error));
                }
                // The scrub finds any other damage again.
                Some(event) => self.handle(&event)?,
                None => return Err(RecoveryError::Checkpoint("the store's threads have ended".to_owned())),
            }
        }
        Ok(())
    }

    /// The last index that a checkpoint since the start covers, whether it has finished or not; otherwise 0.
    #[must_use]
    pub fn checkpointed_index(&self) -> u64 {
        self.checkpointed_index
    }

    /// Whether the state exceeded its share of memory at the last checkpoint.
    pub(super) fn is_over_budget(&self) -> bool {
        self.is_over_budget
    }

    /// Warns once when the state outgrows its share, as it does on a follower with less memory than the
    /// leader.
    fn warn_if_over_budget(&mut self) {
        let budget = self.store.options().budget;
        let state_bytes = self.engine.memory_bytes();
        if state_bytes <= budget.state() {
            self.is_over_budget = false;
        } else if state_bytes - budget.state() > budget.state() / 4
            && !std::mem::replace(&mut self.is_over_budget, true)
        {
            tracing::warn!(
                "queues and leases take {} MiB, more than their share of `memory` ({} \
                 MiB), so this node may run out of memory. Give it at least memory={}MiB, and in a cluster \
                 as much as the other nodes",
                state_bytes >> 20,
                budget.total() >> 20,
                MemoryBudget::for_state(state_bytes).total() >> 20
            );
        }
    }

    /// Applies an entry that is already in the journal.
    fn replay(&mut self, entry: ReplayEntry) -> io::Result<()> {
        let id = entry.id;
        if entry.is_config {
            self.store.record_config_entry(id.index);
        }
        self.apply(entry);
        self.last_entry_time = self.engine.record().now;
        self.record_hash(id)
    }

    fn apply(&mut self, entry: ReplayEntry) {
        for command in entry.commands {
            let mut effects = Effects::default();
            self.engine.apply(entry.now, command, &mut effects);
            self.store_changes(effects.changes);
        }
    }

    /// Passes a command's changes to the store, and frees the engine's discarded data in the background.
    pub fn store_changes(&mut self, changes: impl IntoIterator<Item = Change>) {
        self.store.apply(changes);
        for garbage in self.engine.take_garbage() {
            drop_in_background(garbage);
        }
    }

    /// Appends an entry whose commands are already applied.
    ///
    /// # Errors
    /// If the state hash file cannot be written.
    pub fn append(&mut self, id: LogId, payload: Bytes, notify_on: NotifyOn) -> io::Result<()> {
        if bbq_store::is_config_entry(&payload) {
            self.store.record_config_entry(id.index);
        }
        self.journal.raise_format(self.engine.version());
        let bytes = self.journal.append_payload(id, payload, notify_on);
        self.store.record_append(bytes);
        self.last_entry_time = self.engine.record().now;
        self.record_hash(id)
    }

    /// Applies and appends an entry from the Raft log. An empty payload is a new leader's no-op entry (§8).
    ///
    /// # Errors
    /// If the payload cannot be decoded, its time is before the engine's, or the state hash file cannot be
    /// written.
    pub fn apply_and_append(&mut self, id: LogId, payload: &Bytes) -> io::Result<()> {
        let payload = if payload.is_empty() {
            EntryBuilder::new(self.engine.record().now).into_payload()
        } else {
            let entry = ReplayEntry::decode(id, payload)?;
            let now = self.engine.record().now;
            if entry.now < now && !entry.commands.is_empty() {
                let problem =
                    format!("its time is {} before that of the previous entry", now.since(entry.now));
                return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
            }
            self.apply(entry);
            payload.clone()
        };
        self.append(id, payload, NotifyOn::Durable)
    }

    /// Discards the entries after `last`. They have already been applied, so the state is rebuilt from the
    /// latest checkpoint and the journal. Nothing may be applied until [`Replica::is_ready`] returns true.
    pub fn truncate(&mut self, last: LogId) {
        self.rebuild_from = None;
        self.journal.truncate(last);
        self.store.roll_back();
    }

    /// Whether the state matches the journal. False while a truncation is in progress.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.rebuild_from.is_none() && !self.journal.is_truncating() && !self.store.is_rolling_back()
    }

    /// Restores the checkpoint and replays the truncated journal.
    fn rebuild(&mut self, recovered: Arc<Recovered>) -> Result<(), RecoveryError> {
        let snapshot = Arc::unwrap_or_clone(recovered).snapshot;
        let applied_index = snapshot.applied.index;
        // Free the old state first: the budget has no room for two.
        drop(std::mem::take(&mut self.engine));
        self.engine = restore_engine(snapshot);
        self.last_entry_time = self.engine.record().now;
        self.checkpointed_index = applied_index;
        for entry in self.journal.replay(applied_index + 1).map_err(RecoveryError::Journal)? {
            let path = PathBuf::new();
            self.replay(entry?).map_err(|error| RecoveryError::Hashes { path, error })?;
        }
        Ok(())
    }

    fn record_hash(&mut self, entry: LogId) -> io::Result<()> {
        self.hash_log.as_mut().map_or(Ok(()), |hash_log| hash_log.record(entry.index, &self.engine))
    }

    /// The id of the last entry in the journal.
    #[must_use]
    pub fn last_id(&self) -> LogId {
        self.journal.last_id()
    }

    /// Handles an event from the store's threads.
    ///
    /// # Errors
    /// If the state must be rebuilt after a truncation and that fails.
    pub fn handle(&mut self, event: &StoreEvent) -> Result<(), RecoveryError> {
        self.journal.handle(event);
        self.store.handle(event);
        // If another truncation has started since, wait for its checkpoint instead.
        if let StoreEvent::RolledBack(recovered) = event
            && !self.store.is_rolling_back()
        {
            self.rebuild_from = Some(Arc::clone(recovered));
        }
        if !self.journal.is_truncating()
            && let Some(recovered) = self.rebuild_from.take()
        {
            self.rebuild(recovered)?;
        }
        Ok(())
    }

    /// The channel with the committed access tokens. A leader sends to it after the commit of each change,
    /// and a follower calls [`Self::publish_committed_tokens`].
    #[must_use]
    pub fn committed_tokens(&self) -> &watch::Sender<RowTable> {
        self.committed_tokens.sender()
    }

    /// Publishes the engine's tokens if they have changed, and that change is now committed.
    pub fn publish_committed_tokens(&mut self) {
        if self.is_ready() {
            let last_index = self.last_id().index;
            let commit_index = self.journal.commit_index();
            self.committed_tokens.observe(self.engine.rows(RowKind::Token), last_index, commit_index);
        }
    }

    /// The index of the last entry that is both durable on this node and committed.
    #[must_use]
    pub fn stable_index(&self) -> u64 {
        self.journal.commit_index().min(self.journal.durable_index())
    }

    /// The number of entries that are not yet both durable and committed.
    #[must_use]
    pub fn entries_in_flight(&self) -> u64 {
        self.last_id().index.saturating_sub(self.stable_index())
    }

    /// Whether a checkpoint should start now. Besides the store's reasons, that is so before the changed
    /// records outgrow the memory for one transaction. It is also so when the state has grown by half,
    /// because a start judges by the last checkpoint how much memory it needs.
    #[must_use]
    pub fn checkpoint_due(&self) -> bool {
        let recorded = self.store.memory_use().map_or(0, |memory_use| memory_use.state_bytes);
        self.store.checkpoint_due()
            || self.engine.dirty_count() as u64 > self.store.options().budget.store() / STORE_BYTES_PER_RECORD
            || self.engine.memory_bytes() > recorded + (recorded / 2).max(STATE_GROWTH_BYTES_MIN)
    }

    /// Starts a checkpoint of all appended entries. Returns false if one is already running, nothing has
    /// changed, or the state is being rebuilt.
    pub fn begin_checkpoint(&mut self) -> bool {
        let is_unchanged = self.last_id().index == self.checkpointed_index && !self.store.backup_requested();
        if self.store.checkpoint_running() || is_unchanged || !self.is_ready() {
            return false;
        }
        debug_assert_eq!(
            self.engine.record().now,
            self.last_entry_time,
            "checkpoint in the middle of an entry"
        );
        self.warn_if_over_budget();
        let budget = self.store.options().budget;
        let state_bytes = self.engine.memory_bytes();
        self.store.record_memory_use(MemoryUse { state_bytes, budget });
        self.start_checkpoint(self.last_id());
        true
    }

    /// Starts a checkpoint of the state, in which `applied` is the last entry.
    fn start_checkpoint(&mut self, applied: LogId) {
        self.checkpointed_index = applied.index;
        let dirty = self.engine.take_dirty();
        self.store.begin_checkpoint(applied, self.engine.record(), dirty);
    }

    /// Whether a checkpoint is running and waits for nothing but the disk.
    pub(super) fn is_checkpoint_writing(&self) -> bool {
        self.store.checkpoint_running_for().is_some() && self.checkpointed_index <= self.stable_index()
    }

    /// Whether a follower should apply no entries until the running checkpoint has freed memory. Never true
    /// while that checkpoint waits for a commit, which may need further entries.
    pub(super) fn is_memtable_full(&self) -> bool {
        self.store.pressure() != Pressure::None && self.is_checkpoint_writing()
    }

    /// Whether a finished checkpoint covers every entry.
    #[must_use]
    pub fn is_checkpointed(&self) -> bool {
        self.checkpointed_index == self.last_id().index
            && !self.store.checkpoint_running()
            && self.entries_in_flight() == 0
    }
}

/// A testing aid (`broker.state_hashes`): writes a line `index hash` with the state's hash after each entry,
/// including replayed ones. Lines with the same index must have the same hash. A debug build also checks the
/// engine's invariants.
struct HashLog(File);

impl HashLog {
    fn open(path: &Path) -> io::Result<Self> {
        OpenOptions::new().create(true).append(true).open(path).map(Self)
    }

    fn record(&mut self, index: u64, engine: &Engine) -> io::Result<()> {
        if cfg!(debug_assertions) {
            engine.verify();
        }
        let mut hasher = Xxh3::new();
        engine.digest(&mut hasher);
        let line = format!("{index} {:016x}\n", hasher.finish());
        self.0.write_all(line.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use bbq_store::{Opened, StoreOptions};
    use bbq_types::{ClusterVersion, Command, Content, Envelope, Fanout, Millis, Publication, QueueSettings};

    use super::*;
    use crate::error::RaftError;

    const TOO_NEW: ClusterVersion = ClusterVersion(ClusterVersion::NEWEST.0 + 1);

    struct Running {
        replica: Replica,
        events: UnboundedReceiver<StoreEvent>,
    }

    impl Running {
        fn start(directory: &Path, budget: MemoryBudget) -> Result<Self, RecoveryError> {
            let mut options = StoreOptions::default();
            options.fit(budget);
            let Opened { journal, store, snapshot, replay, mut events } =
                bbq_store::open(directory, &options)?;
            let (replica, _) = Replica::recover(journal, store, (snapshot, replay), &mut events, None)?;
            Ok(Self { replica, events })
        }

        /// A new directory with one queue and a checkpoint.
        fn create(directory: &Path, budget: MemoryBudget) -> Self {
            let mut running = Self::start(directory, budget).unwrap();
            running.append(&Command::CreateQueue {
                name: "q".parse().unwrap(),
                settings: QueueSettings::default(),
            });
            running.checkpoint();
            running
        }

        fn append(&mut self, command: &Command) {
            let mut entry = EntryBuilder::new(Timestamp(1));
            entry.push(command);
            self.replica.apply_and_append(self.replica.last_id().next(), &entry.into_payload()).unwrap();
        }

        fn publish(&mut self, content: &Content, count: u32) {
            let queue = self.replica.engine.queues_from("").next().unwrap().record().id;
            self.append(&Command::Publish(Publication {
                refusals: Vec::new(),
                id: None,
                acks: Default::default(),
                messages: (0..count).map(|_| content.clone()).collect(),
                fanouts: [Fanout { queue, from: 0, count }].into_iter().collect(),
                uses_key_lanes: true,
                taken_ids: bbq_types::TakenIds::new(),
            }));
        }

        fn checkpoint(&mut self) {
            assert!(self.replica.begin_checkpoint());
            while self.replica.store.checkpoint_running() {
                self.replica.handle(&self.events.blocking_recv().unwrap()).unwrap();
            }
        }

        fn digest(&self) -> u64 {
            let mut hasher = Xxh3::new();
            self.replica.engine.digest(&mut hasher);
            hasher.finish()
        }
    }

    #[test]
    fn a_journal_from_a_larger_budget_is_checkpointed_while_it_is_replayed() {
        let directory = tempfile::tempdir().unwrap();
        let mut large = Running::create(directory.path(), MemoryBudget::new(4 << 30));
        (0..16).for_each(|_| large.publish(&Content(vec![7; 1 << 20].into()), 1));
        assert!(large.replica.store.memtable_bytes() > MemoryBudget::MIN.memtable());
        let digest = large.digest();
        drop(large);
        // The second start finds the checkpoint of the first.
        for _ in 0..2 {
            let small = Running::start(directory.path(), MemoryBudget::MIN).unwrap();
            assert!(small.replica.store.memtable_bytes() <= MemoryBudget::MIN.memtable());
            assert_eq!(small.digest(), digest);
        }
    }

    #[test]
    fn a_state_that_does_not_fit_is_refused_with_a_budget_that_suffices() {
        let directory = tempfile::tempdir().unwrap();
        let previous = MemoryBudget::new(4 << 30);
        let mut large = Running::create(directory.path(), previous);
        let delayed = Content::new(&Envelope { delay: Millis(1000), ..Envelope::default() }, b"");
        while large.replica.engine.memory_bytes() < 2 * MemoryBudget::MIN.state() + (1 << 20) {
            large.publish(&delayed, 5000);
        }
        assert!(large.replica.checkpoint_due(), "the state has grown");
        let digest = large.digest();
        drop(large);
        let needed = || match Running::start(directory.path(), MemoryBudget::MIN).map(drop) {
            Err(RecoveryError::Store(OpenError::Memory { needed, .. })) => needed,
            other => panic!("{other:?}"),
        };
        // At first the checkpoint fits, and only the replay finds that the state does not.
        let needed_for_replay = needed();
        assert!(needed_for_replay < MemoryBudget::new(512 << 20));
        Running::start(directory.path(), needed_for_replay).unwrap().checkpoint();
        let needed = needed();
        assert!(needed < MemoryBudget::new(256 << 20));
        assert_eq!(Running::start(directory.path(), needed).unwrap().digest(), digest);
    }

    #[test]
    fn an_entry_that_raises_the_version_raises_the_format() {
        let directory = tempfile::tempdir().unwrap();
        let mut replica = Running::create(directory.path(), MemoryBudget::MIN).replica;
        // As the leader of a later release would.
        let command = Command::RaiseVersion(TOO_NEW);
        let mut entry = EntryBuilder::new(Timestamp(1));
        entry.push(&command);
        replica.engine.apply(Timestamp(1), command, &mut Effects::default());
        replica.append(replica.last_id().next(), entry.into_payload(), NotifyOn::Durable).unwrap();
        drop(replica);
        let checked = bbq_store::check_format_version(directory.path());
        assert!(matches!(checked, Err(OpenError::UnsupportedFormat { found: TOO_NEW, .. })), "{checked:?}");
    }

    #[test]
    fn a_follower_that_is_too_old_for_an_entry_says_so_and_keeps_its_state() {
        let directory = tempfile::tempdir().unwrap();
        let mut running = Running::create(directory.path(), MemoryBudget::MIN);
        let before = (running.replica.last_id(), running.digest());
        let id = running.replica.last_id().next();
        let mut entry = EntryBuilder::new(Timestamp(2));
        entry.push(&Command::LimitOutcomes { bytes: 7 });
        entry.push(&Command::RaiseVersion(TOO_NEW));
        for unknown_command in [&b""[..], b"\xff\x7f"] {
            let payload = Bytes::from([entry.payload(), unknown_command].concat());
            let error = running.replica.apply_and_append(id, &payload).unwrap_err();
            let error = RaftError::from_refused_entry(id, error);
            assert!(matches!(error, RaftError::Version(_)) && !error.is_damage(), "{error}");
            assert_eq!((running.replica.last_id(), running.digest()), before);
        }
        drop(running);
        bbq_store::check_format_version(directory.path()).unwrap();
    }

    #[test]
    fn an_entry_that_cannot_be_applied_is_refused_and_not_appended() {
        let directory = tempfile::tempdir().unwrap();
        let Opened { journal, store, snapshot, replay, mut events } =
            bbq_store::open(directory.path(), &StoreOptions::default()).unwrap();
        let (mut replica, _) =
            Replica::recover(journal, store, (snapshot, replay), &mut events, None).unwrap();
        let entry_at = |now| {
            let mut entry = EntryBuilder::new(Timestamp(now));
            entry.push(&Command::Prune { limit: 1 });
            Bytes::copy_from_slice(entry.payload())
        };
        let first = LogId { term: 1, index: 1 };
        replica.apply_and_append(first, &entry_at(1000)).unwrap();
        for payload in [entry_at(999), Bytes::from_static(&[0xff; 3])] {
            let error = replica.apply_and_append(LogId { index: 2, ..first }, &payload).unwrap_err();
            assert_eq!((error.kind(), replica.last_id()), (io::ErrorKind::InvalidData, first));
        }
    }
}
