//! The requests that the checkpoint thread takes, and the errors that stop it.
//!
//! That thread is the only writer of the state database, so rollbacks, repairs and the start of a backup go
//! through it too.

use std::sync::Arc;

use bbq_types::{DirtyRecords, EngineRecord, LogId};

use crate::backup::BackupRequest;
use crate::error::ReadError;
use crate::memory_use::MemoryUse;
use crate::memtable::Memtable;
use crate::repair::replacement::Replacement;

/// The input of one checkpoint.
pub(crate) struct CheckpointInput {
    pub(crate) applied: LogId,
    /// The number of journal truncations when the memtable was frozen. A later truncation cancels the
    /// checkpoint.
    pub(crate) truncations: u64,
    pub(crate) engine: EngineRecord,
    /// The index of the last configuration entry since the previous checkpoint, if there is one.
    pub(crate) config_index: Option<u64>,
    pub(crate) memory_use: Option<MemoryUse>,
    pub(crate) memtable: Arc<Memtable>,
    /// A backup to start once this checkpoint is durable.
    pub(crate) backup: Option<BackupRequest>,
    pub(crate) dirty: DirtyRecords,
}

/// A request to the checkpoint thread.
pub(crate) enum CheckpointRequest {
    Checkpoint(Box<CheckpointInput>),
    /// Reload the last checkpoint.
    RollBack,
    /// Start a backup of the last checkpoint.
    BackUp(BackupRequest),
    /// Replace a damaged value.
    Replace(Replacement),
}

/// Why the checkpoint thread stops.
pub(super) enum CheckpointError {
    /// The journal failed or was closed. The journal thread reports its own failures.
    Journal,
    Failed(String),
    /// Stored data that the thread needs does not verify.
    Damaged(String),
}

impl From<ReadError> for CheckpointError {
    fn from(error: ReadError) -> Self {
        if error.is_damage() { Self::Damaged(error.to_string()) } else { Self::Failed(error.to_string()) }
    }
}

impl From<sled::Error> for CheckpointError {
    fn from(error: sled::Error) -> Self {
        ReadError::from(error).into()
    }
}
