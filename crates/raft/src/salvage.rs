//! Offline help for an inconsistent checkpoint, or a journal with an entry that cannot be applied.

use std::io::{self, Write};
use std::sync::Arc;

use bbq_engine::Effects;
use bbq_store::{BackupRequest, Opened, ReplayEntry, Snapshot};
use bbq_types::{LogId, WallTime};
use tokio::sync::oneshot;

use crate::replica::{RecoveryError, Replica, catch_bad_entry, restore_engine};

/// Builds the engine from `snapshot`, and checks its invariants.
///
/// # Panics
/// If one of them is broken.
pub fn verify_checkpoint(snapshot: Snapshot) {
    restore_engine(snapshot).verify();
}

/// Applies `entries` to `snapshot` in memory. Returns the first entry that fails, and why.
pub fn first_failing_entry(
    snapshot: Snapshot,
    entries: &mut dyn Iterator<Item = ReplayEntry>,
) -> Option<(LogId, String)> {
    let mut engine = restore_engine(snapshot);
    for ReplayEntry { id, now, commands, .. } in entries {
        let apply = || {
            for command in commands {
                engine.apply(now, command, &mut Effects::default());
                engine.take_garbage();
            }
            engine.take_dirty();
        };
        if let Err(reason) = catch_bad_entry(apply) {
            return Some((id, reason));
        }
    }
    None
}

/// The output of [`save_state`].
#[derive(Clone, Copy, Debug)]
pub struct Salvage {
    /// The index of the first entry to leave out.
    pub before: u64,
    /// For the backup's header; 0 for a standalone server.
    pub cluster_id: u64,
    /// For the backup's header.
    pub created_at: WallTime,
}

/// Writes a backup of a standalone store to `output`, and returns the last entry in it. That is never earlier than
/// the store's checkpoint, which this moves forward. Blocks.
///
/// # Errors
/// [`RecoveryError::BadEntry`] if an earlier entry cannot be applied; or if the store is damaged, or a write fails.
pub fn save_state(opened: Opened, salvage: Salvage, output: &mut dyn Write) -> Result<LogId, RecoveryError> {
    let Opened { journal, store, snapshot, replay, mut events } = opened;
    let Salvage { before, cluster_id, created_at } = salvage;
    let checkpoint = snapshot.applied;
    let mut last = checkpoint;
    let entries = replay
        .take_while(|entry| !entry.as_ref().is_ok_and(|entry| entry.id.index >= before))
        .inspect(|entry| last = entry.as_ref().map_or(last, |entry| entry.id));
    let (mut replica, _) = Replica::recover(journal, store, (snapshot, entries), &mut events, None)?;
    if last.index > checkpoint.index.max(replica.checkpointed_index()) {
        replica.checkpoint_now(last, &mut events)?;
    }

    let (reply, backup) = oneshot::channel();
    let data_pin = Arc::new(());
    let request =
        BackupRequest { data_pin, journal_pin: None, created_at, cluster_id, messages_bytes: 0, reply };
    replica.store.back_up_last_checkpoint(request);
    let copy = || {
        let mut backup = backup.blocking_recv().map_err(io::Error::other)?.map_err(io::Error::other)?;
        while let Some(bytes) = backup.next_bytes().map_err(io::Error::other)? {
            output.write_all(&bytes)?;
        }
        Ok(last)
    };
    copy().map_err(|error: io::Error| RecoveryError::Checkpoint(format!("cannot write the backup: {error}")))
}
