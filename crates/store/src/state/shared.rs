//! Shares the state database between the checkpoint thread and its readers.
//!
//! Invariant: a compaction swaps the database only while no reader holds it. State that must outlive a swap,
//! such as the filter of ids and the directory's lock, is kept here.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use super::StateDb;
use crate::directory::Directory;
use crate::env::Threads;
use crate::error::{OpenError, ReadError};
use crate::event::DamageReporter;
use crate::ids::filter::IdFilter;

/// How many times `SharedStateDb::replace` polls for readers to finish.
const READER_POLLS: u32 = 100;
const READER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The readers' handle to the state database.
///
/// A reader holds the `Arc<StateDb>` only for the duration of one read, so compaction can close the database
/// and swap in a new one.
#[derive(Debug)]
pub(crate) struct SharedStateDb {
    /// The database, or an error if reopening it after a swap failed. That error is fatal for the store.
    state: RwLock<Result<Arc<StateDb>, String>>,
    pub(crate) threads: Arc<dyn Threads>,
    pub(crate) damage: DamageReporter,
    /// Counts the steps of the checkpoint thread, which tells a long checkpoint from a hung one.
    pub(crate) checkpoint_steps: AtomicU64,
    pub(crate) id_filter: IdFilter,
    /// Keeps the directory locked during a swap, and after a failed one.
    _directory: Option<Arc<Directory>>,
}

impl SharedStateDb {
    pub(crate) fn new(state: Arc<StateDb>) -> Self {
        let threads = Arc::clone(&state.threads);
        let directory = state.directory();
        Self {
            state: RwLock::new(Ok(state)),
            checkpoint_steps: AtomicU64::new(0),
            id_filter: IdFilter::default(),
            threads,
            damage: DamageReporter::default(),
            _directory: directory,
        }
    }

    pub(crate) fn reporting_to(self, damage: DamageReporter) -> Self {
        Self { damage, ..self }
    }

    /// Returns the database for one read. Blocks during a swap.
    pub(crate) fn get(&self) -> Result<Arc<StateDb>, ReadError> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        state.clone().map_err(ReadError::State)
    }

    /// Blocks new readers, waits for current ones and replaces the database with the result of `swap`.
    /// Keeps the database unchanged if a reader does not finish in time.
    pub(crate) fn replace(
        &self,
        state: Arc<StateDb>,
        swap: impl FnOnce(StateDb) -> Result<StateDb, OpenError>,
    ) -> Result<Arc<StateDb>, OpenError> {
        let mut shared = self.state.write().unwrap_or_else(PoisonError::into_inner);
        *shared = Err("the swap to the compacted database was interrupted".to_owned());
        let result = match wait_for_readers(state) {
            Ok(state) => swap(state).map(Arc::new),
            Err(state) => Ok(state),
        };
        // Store the error, because a reader may hit it before `StoreEvent::Failed` is handled.
        *shared = result.as_ref().map(Arc::clone).map_err(ToString::to_string);
        result
    }
}

/// Waits until `state` is the only reference and unwraps it. On timeout, returns the `Arc` as the error.
fn wait_for_readers(mut state: Arc<StateDb>) -> Result<StateDb, Arc<StateDb>> {
    for _ in 0..READER_POLLS {
        match Arc::try_unwrap(state) {
            Ok(state) => return Ok(state),
            Err(shared) => state = shared,
        }
        std::thread::sleep(READER_POLL_INTERVAL);
    }
    Err(state)
}
