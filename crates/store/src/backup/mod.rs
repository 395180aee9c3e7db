//! Backups: the state at one entry, while the server goes on.
//!
//! sled has no snapshots. So a backup begins at a checkpoint, on the thread that makes them: all rows that are rewritten in place are
//! copied into a file without a name, before the next checkpoint. Chunks and parts are never rewritten, only removed; while a
//! backup is being read their removal is put off, and what was added since then is left out. So no checkpoint waits for a
//! backup's reader, and publishers never do.
//!
//! Restoring builds a directory beside the one that is wanted, and gives it its name when it is whole and on disk.

mod file;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzzing;
mod restore;
mod source;

use std::sync::Arc;

use bbq_types::WallTime;
pub use restore::{
    BackupInfo, RestoreError, install_snapshot, restore, restore_with_env, stage_snapshot, verify,
};
pub use source::Backup;
use tokio::sync::oneshot;

use super::ReadError;

/// Keeps what somebody still needs from being removed, while it lives.
pub type PinGuard = Arc<()>;

/// A backup that is wanted.
#[derive(Debug)]
pub struct BackupRequest {
    /// Keeps chunks and parts. It lives as long as the order and the backup.
    pub data_pin: PinGuard,
    /// Keeps the journal from the backup's entry on, for a node that goes on from there.
    pub journal_pin: Option<PinGuard>,
    /// When it was ordered.
    pub created_at: WallTime,
    /// The bytes of all messages, for who wants to know how far it is.
    pub messages_bytes: u64,
    pub reply: oneshot::Sender<Result<Backup, ReadError>>,
}
