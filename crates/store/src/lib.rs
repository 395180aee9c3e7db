//! BBQ's storage engine. Start with [`open`], which returns a [`Journal`] and a [`Store`].
//!
//! Every change is first appended to the journal (the write-ahead log and Raft log). Its effects on messages
//! are buffered in a memtable. A checkpoint flushes the memtable to the state database (sled) and to blob
//! files, after which the journal up to that entry can be purged. `docs/internals/format.md` describes the
//! files.
//!
//! Invariants:
//! - An entry reported as durable survives a power loss.
//! - The state database holds exactly the state after one durable entry, and the journal holds all later
//!   ones.
//! - Lookups consult the active memtable, the frozen memtable and the state database in that order.
//! - A failed write or fsync is never retried.

mod backup;
mod blobs;
pub mod check;
mod checkpoint;
mod directory;
mod encoding;
pub mod env;
mod error;
mod event;
mod format;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod ids;
pub mod inspect;
mod journal;
mod memory_use;
mod memtable;
mod mirrored;
mod options;
mod repair;
mod scratch;
mod scrub;
mod space;
mod state;
mod store;

pub use backup::block_file::{Block, BlockFile};
pub use backup::import::Import;
pub use backup::restore::{
    BackupInfo, RestoreError, RestorePolicy, backup_cluster_id, check_no_unfinished_restore, epochs_to_skip,
    install_snapshot, is_restored, restore, restore_by, restore_with, restore_with_env, stage_snapshot,
    verify,
};
pub use backup::{Backup, BackupRequest, PinGuard};
pub use directory::{DirectoryLock, has_data, lock_directory, set_aside};
pub use encoding::entry::{EntryBuilder, is_config as is_config_entry};
pub use error::{OpenError, ReadError, catch_panic_message, is_media_error};
pub use event::{Compacted, DiskCheck, NotifyOn, StoreEvent};
pub use format::check_format_version;
pub use ids::lookup::{IdDetail, IdLookup, IdLookups, IdQuery, OutcomePage, OutcomeSearch};
pub use ids::sets::{IdSet, IdUsage, IdUsages, LogKey};
pub use journal::catch_up::{CatchUpReader, EntryBatch};
pub use journal::inspect::JournalSummary;
pub use journal::raft_state::{ClusterConfigFile, Vote, VoteFile};
pub use journal::replay::{Records, Replay, ReplayEntry};
pub use journal::saved_tails::TornTail;
pub use journal::{Journal, JournalReader};
pub use memory_use::MemoryUse;
pub use memtable::sub_queue::drop_in_background;
pub use mirrored::{BadCopy, MirroredFile, MirroredValue};
pub use options::StoreOptions;
pub use repair::ValueRepair;
pub use repair::replacement::{IfMissing, Replaced, ValueCopy, ValueRequest};
pub use scratch::ScratchCopy;
pub use space::DiskSpace;
pub use state::reader::Reader;
pub use state::snapshot::{Recovered, Snapshot};
#[cfg(any(test, feature = "test-util"))]
pub use store::open_with_disk;
pub use store::{Lookup, Opened, Pressure, Store, has_cluster_config, init_directory, open, open_with_env};

#[cfg(test)]
mod tests;
