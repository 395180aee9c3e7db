//! A replica: the engine, and the store that keeps what the engine knows. Every node has one.
//!
//! The leader appends entries that it has carried out. All others follow: they carry out the entries of a leader. Both come to the
//! same state, bit for bit, and a start does no more than follow the journal from the last checkpoint on.

mod hashes;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_engine::{Effects, Engine};
use bbq_store::{
    Awaited, EntryBuilder, Journal, OpenError, Recovered, Replay, ReplayEntry, Snapshot, Store, StoreEvent,
    dispose,
};
use bbq_types::{Change, LogId, Timestamp};
use bytes::Bytes;
use hashes::Hashes;

/// Why the state could not be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The journal could not be read.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// The rest of the journal could not be read.
    #[error("cannot read the journal again: {0}")]
    Journal(io::Error),
    /// The file for state hashes could not be written.
    #[error("cannot write state hashes to {path} (broker.state_hashes): {error}")]
    Hashes { path: PathBuf, error: io::Error },
}

/// The state of all queues, in memory and on disk.
pub struct Replica {
    pub engine: Engine,
    // Dropped before the store, whose checkpoints wait for it.
    pub journal: Journal,
    pub store: Store,
    hashes: Option<Hashes>,
    /// When the last entry happened.
    time: Timestamp,
    /// The last entry whose changes a checkpoint has, or is taking.
    checkpointed: u64,
    /// Where to begin anew, while the journal is being cut off.
    back: Option<Arc<Recovered>>,
}

/// The engine that a checkpoint holds.
fn restored(snapshot: Snapshot) -> Engine {
    let mut engine = Engine::restore(snapshot.engine, snapshot.queues, snapshot.tracked)
        .with_topics(snapshot.topics, snapshot.bindings)
        .with_transactions(snapshot.transactions)
        .with_producers(snapshot.producers);
    for (queue, sequence, id, at) in snapshot.remembered {
        engine.restore_deduplication_id(queue, sequence, at, id);
    }
    engine
}

impl Replica {
    /// Follows the journal from a checkpoint on. Also tells how many entries that were.
    ///
    /// # Errors
    /// If the journal is damaged.
    pub fn recover(
        journal: Journal,
        store: Store,
        (snapshot, replay): (Snapshot, Replay),
        hashes: Option<&Path>,
    ) -> Result<(Self, u64), RecoveryError> {
        let failed =
            |error| RecoveryError::Hashes { path: hashes.map(Path::to_owned).unwrap_or_default(), error };
        let engine = restored(snapshot);
        let hashes = hashes.map(Hashes::open).transpose().map_err(failed)?;
        let time = engine.record().now;
        let mut replica = Self { engine, journal, store, hashes, time, checkpointed: 0, back: None };
        let mut followed = 0;
        for entry in replay {
            replica.replay(entry?).map_err(failed)?;
            followed += 1;
        }
        Ok((replica, followed))
    }

    /// Carries out an entry that is in the journal.
    fn replay(&mut self, entry: ReplayEntry) -> io::Result<()> {
        let id = entry.id;
        self.apply(entry);
        self.time = self.engine.record().now;
        self.note_hash(id)
    }

    fn apply(&mut self, entry: ReplayEntry) {
        for command in entry.commands {
            let mut effects = Effects::default();
            self.engine.apply(entry.now, command, &mut effects);
            self.store_changes(effects.changes);
        }
    }

    /// Keeps what a command changed.
    pub fn store_changes(&mut self, changes: impl IntoIterator<Item = Change>) {
        self.store.apply(changes);
        for remains in self.engine.take_garbage() {
            dispose(remains);
        }
    }

    /// Appends an entry whose commands were carried out.
    ///
    /// # Errors
    /// If the file for state hashes could not be written.
    pub fn append(&mut self, id: LogId, entry: EntryBuilder, awaited: Awaited) -> io::Result<()> {
        let bytes = self.journal.append(id, entry, awaited);
        self.store.appended(bytes);
        self.time = self.engine.record().now;
        self.note_hash(id)
    }

    /// Carries out the next entry, as another node filled it, and appends it. An empty one says that there is a new leader.
    ///
    /// # Errors
    /// If this program does not know what is in it.
    pub fn apply_and_append(&mut self, id: LogId, payload: &Bytes) -> io::Result<()> {
        let filled = if payload.is_empty() {
            EntryBuilder::new(self.engine.record().now)
        } else {
            let entry = ReplayEntry::decode(id, payload)?;
            self.apply(entry);
            EntryBuilder::of(payload)
        };
        self.append(id, filled, Awaited::Durable)
    }

    /// Discards the entries after `last`, although they were applied. The state is rebuilt from the latest checkpoint and the journal,
    /// as at a start. Nothing may be applied until [`Replica::is_back`].
    pub fn truncate(&mut self, last: LogId) {
        self.back = None;
        self.journal.cut(last);
        self.store.go_back();
    }

    /// Whether the state is that of the last entry.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.back.is_none() && !self.journal.is_cutting() && !self.store.is_going_back()
    }

    /// Carries out again what is left of the journal.
    fn rebuild(&mut self, recovered: Arc<Recovered>) -> Result<(), RecoveryError> {
        let snapshot = Arc::unwrap_or_clone(recovered).snapshot;
        let applied = snapshot.applied.index;
        dispose(std::mem::replace(&mut self.engine, restored(snapshot)));
        self.time = self.engine.record().now;
        self.checkpointed = applied;
        for entry in self.journal.replay(applied + 1).map_err(RecoveryError::Journal)? {
            let path = PathBuf::new();
            self.replay(entry?).map_err(|error| RecoveryError::Hashes { path, error })?;
        }
        Ok(())
    }

    fn note_hash(&mut self, entry: LogId) -> io::Result<()> {
        self.hashes.as_mut().map_or(Ok(()), |hashes| hashes.note(entry.index, &self.engine))
    }

    /// The last entry.
    #[must_use]
    pub fn last(&self) -> LogId {
        self.journal.last()
    }

    /// Takes note of what the store's threads reported.
    ///
    /// # Errors
    /// If the state has to be built anew, and can't be.
    pub fn handle(&mut self, event: &StoreEvent) -> Result<(), RecoveryError> {
        self.journal.handle(event);
        self.store.handle(event);
        // If it was cut off again meanwhile, the next one counts.
        if let StoreEvent::WentBack(recovered) = event
            && !self.store.is_going_back()
        {
            self.back = Some(Arc::clone(recovered));
        }
        match self.back.take_if(|_| !self.journal.is_cutting()) {
            Some(recovered) => self.rebuild(recovered),
            None => Ok(()),
        }
    }

    /// How many entries are not yet durable, or may still be cut off.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        let settled = self.journal.committed().min(self.journal.durable());
        self.last().index.saturating_sub(settled)
    }

    /// Begins a checkpoint of all that was appended so far, unless one is running, nothing has changed, or the state is being built anew.
    /// Whether it did.
    pub fn begin_checkpoint(&mut self) -> bool {
        let unchanged = self.last().index == self.checkpointed && !self.store.backup_ordered();
        if self.store.checkpoint_running() || unchanged || !self.is_ready() {
            return false;
        }
        debug_assert_eq!(self.engine.record().now, self.time, "a checkpoint has whole entries alone");
        self.checkpointed = self.last().index;
        let dirty = self.engine.take_dirty();
        self.store.begin_checkpoint(self.last(), self.engine.record(), dirty);
        true
    }

    /// Whether a checkpoint has everything.
    #[must_use]
    pub fn is_checkpointed(&self) -> bool {
        self.checkpointed == self.last().index && !self.store.checkpoint_running() && self.in_flight() == 0
    }
}
