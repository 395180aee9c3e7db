//! Builds a data directory from changes that come from no log, with bounded memory.
//!
//! Invariant: the finished journal starts after the last checkpoint. The entries before it are empty, so a node that
//! joins must get a snapshot and not them.

use std::fs;
use std::path::{Path, PathBuf};

use bbq_types::{Change, ClusterVersion, DirtyRecords, EngineRecord, cap};

use crate::backup::restore::RestoreError;
use crate::encoding::entry::EntryBuilder;
use crate::env::disk::OsEnv;
use crate::error::{Context as _, ReadError};
use crate::event::{NotifyOn, StoreEvent};
use crate::options::StoreOptions;
use crate::store::{self, Opened};
use crate::{directory, journal};

/// A checkpoint starts at a quarter of this. Larger ones would be no faster.
const MEMTABLE_BYTES_MAX: u64 = 64 << 20;

/// A data directory under construction, at the newest cluster version.
pub struct Import {
    root: PathBuf,
    opened: Opened,
    /// Each checkpoint stores its current value.
    pub engine: EngineRecord,
    /// The records for the next checkpoint. A queue's record must come before its changes. Its messages must come in
    /// sequence order, and its `next_sequence` must not run ahead of them.
    pub dirty: DirtyRecords,
}

impl Import {
    /// Starts in the empty directory `root`. Blocking, like all methods.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn new(root: &Path, options: &StoreOptions, engine: EngineRecord) -> Result<Self, RestoreError> {
        let mut options = StoreOptions { scrub_bytes_per_second: 0, ..options.clone() };
        cap(&mut options.memtable_publish_bytes_max, MEMTABLE_BYTES_MAX);
        let mut opened = store::open(root, &options)?;
        opened.journal.raise_format(ClusterVersion::NEWEST);
        let engine = EngineRecord { version: Some(ClusterVersion::NEWEST), ..engine };
        Ok(Self { root: root.to_owned(), opened, engine, dirty: DirtyRecords::default() })
    }

    /// Applies changes that belong into one checkpoint, and writes that checkpoint if it is due.
    ///
    /// # Errors
    /// If a write fails.
    pub fn apply(&mut self, changes: impl IntoIterator<Item = Change>) -> Result<(), RestoreError> {
        self.opened.store.apply(changes);
        if self.opened.store.checkpoint_due() { self.checkpoint() } else { Ok(()) }
    }

    /// Writes everything so far.
    ///
    /// # Errors
    /// If a write fails.
    pub fn checkpoint(&mut self) -> Result<(), RestoreError> {
        let Opened { journal, store, events, .. } = &mut self.opened;
        let applied = journal.last_id().next();
        journal.append(applied, EntryBuilder::new(self.engine.now), NotifyOn::Durable);
        journal.commit(applied.index);
        store.begin_checkpoint(applied, self.engine, std::mem::take(&mut self.dirty));
        while store.checkpoint_running() {
            let error = match events.blocking_recv() {
                Some(
                    StoreEvent::Failed { error }
                    | StoreEvent::Damaged { error }
                    | StoreEvent::BadValue { error },
                ) => error,
                Some(event) => {
                    journal.handle(&event);
                    store.handle(&event);
                    continue;
                }
                None => "the store has stopped".to_owned(),
            };
            return Err(RestoreError::Write { directory: self.root.clone(), error: ReadError::State(error) });
        }
        Ok(())
    }

    /// Writes the last checkpoint, and closes the directory.
    ///
    /// # Errors
    /// If a write fails.
    pub fn finish(mut self) -> Result<(), RestoreError> {
        self.checkpoint()?;
        let applied = self.opened.journal.last_id();
        let segment_bytes = self.opened.store.options().segment_bytes;
        drop(self.opened);
        let path = self.root.join("journal");
        fs::remove_dir_all(&path).context("remove", &path)?;
        directory::create(&OsEnv, &path)?;
        Ok(journal::recovery::create_after(&OsEnv, &path, applied, segment_bytes)?)
    }
}
