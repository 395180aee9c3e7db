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
use bbq_store::{
    EntryBuilder, Journal, NotifyOn, OpenError, Pressure, Recovered, Replay, ReplayEntry, Snapshot, Store,
    StoreEvent, drop_in_background,
};
use bbq_types::{Change, LogId, Timestamp, TokenRows};
use bytes::Bytes;
use tokio::sync::watch;
use xxhash_rust::xxh3::Xxh3;

use super::tokens::CommittedTokens;

/// Why the state could not be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The journal could not be read.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// The journal could not be replayed after a truncation.
    #[error("cannot replay the journal: {0}")]
    Journal(io::Error),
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
            Self::Hashes { .. } => false,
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
}

fn restore_engine(snapshot: Snapshot) -> Engine {
    let mut engine = Engine::restore(snapshot.engine, snapshot.queues, snapshot.tracked)
        .with_pages(snapshot.pages)
        .with_topics(snapshot.topics, snapshot.bindings)
        .with_transactions(snapshot.transactions)
        .with_producers(snapshot.producers)
        .with_tokens(snapshot.tokens);
    for (queue, sequence, id, at) in snapshot.deduplication_ids {
        engine.restore_deduplication_id(queue, sequence, at, id);
    }
    engine
}

impl Replica {
    /// Restores the checkpoint and replays the journal over it. Also returns the number of replayed entries.
    ///
    /// # Errors
    /// If the journal is damaged, or the state hash file cannot be written.
    pub fn recover(
        journal: Journal,
        store: Store,
        (snapshot, replay): (Snapshot, Replay),
        hash_log_path: Option<&Path>,
    ) -> Result<(Self, u64), RecoveryError> {
        let hash_log_error = |error| RecoveryError::Hashes {
            path: hash_log_path.map(Path::to_owned).unwrap_or_default(),
            error,
        };
        let engine = restore_engine(snapshot);
        let hash_log = hash_log_path.map(HashLog::open).transpose().map_err(hash_log_error)?;
        let last_entry_time = engine.record().now;
        let mut replica = Self {
            committed_tokens: CommittedTokens::new(engine.tokens().clone()),
            engine,
            journal,
            store,
            hash_log,
            last_entry_time,
            checkpointed_index: 0,
            rebuild_from: None,
        };
        let mut replayed = 0;
        for entry in replay {
            replica.replay(entry?).map_err(hash_log_error)?;
            replayed += 1;
        }
        Ok((replica, replayed))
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
        drop_in_background(std::mem::replace(&mut self.engine, restore_engine(snapshot)));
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
        match self.rebuild_from.take_if(|_| !self.journal.is_truncating()) {
            Some(recovered) => self.rebuild(recovered),
            None => Ok(()),
        }
    }

    /// The channel with the committed access tokens. A leader sends to it after the commit of each change,
    /// and a follower calls [`Self::publish_committed_tokens`].
    #[must_use]
    pub fn committed_tokens(&self) -> &watch::Sender<TokenRows> {
        self.committed_tokens.sender()
    }

    /// Publishes the engine's tokens if they have changed, and that change is now committed.
    pub fn publish_committed_tokens(&mut self) {
        if self.is_ready() {
            let (last_index, commit_index) = (self.last_id().index, self.journal.commit_index());
            self.committed_tokens.observe(self.engine.tokens(), last_index, commit_index);
        }
    }

    /// The number of entries that are not yet both durable and committed.
    #[must_use]
    pub fn entries_in_flight(&self) -> u64 {
        let stable_index = self.journal.commit_index().min(self.journal.durable_index());
        self.last_id().index.saturating_sub(stable_index)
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
        self.checkpointed_index = self.last_id().index;
        let dirty = self.engine.take_dirty();
        self.store.begin_checkpoint(self.last_id(), self.engine.record(), dirty);
        true
    }

    /// Whether a checkpoint is running and waits for nothing but the disk.
    pub(super) fn is_checkpoint_writing(&self) -> bool {
        self.store.checkpoint_running_for().is_some()
            && self.checkpointed_index <= self.journal.commit_index().min(self.journal.durable_index())
    }

    /// Whether a follower should apply no entries until the running checkpoint has freed memory. Never true
    /// while that checkpoint waits for a commit, which may need further entries.
    pub(super) fn is_memtable_full(&self) -> bool {
        self.store.pressure() == Pressure::Leases && self.is_checkpoint_writing()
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
/// including replayed ones. Lines with the same index must have the same hash.
struct HashLog(File);

impl HashLog {
    fn open(path: &Path) -> io::Result<Self> {
        OpenOptions::new().create(true).append(true).open(path).map(Self)
    }

    fn record(&mut self, index: u64, engine: &Engine) -> io::Result<()> {
        let mut hasher = Xxh3::new();
        engine.digest(&mut hasher);
        let line = format!("{index} {:016x}\n", hasher.finish());
        self.0.write_all(line.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use bbq_store::{Opened, StoreOptions};
    use bbq_types::Command;

    use super::*;

    #[test]
    fn an_entry_that_cannot_be_applied_is_refused_and_not_appended() {
        let directory = tempfile::tempdir().unwrap();
        let Opened { journal, store, snapshot, replay, .. } =
            bbq_store::open(directory.path(), &StoreOptions::default()).unwrap();
        let (mut replica, _) = Replica::recover(journal, store, (snapshot, replay), None).unwrap();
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
