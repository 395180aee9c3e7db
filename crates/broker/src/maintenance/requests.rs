//! The requests that start maintenance: a purge, a backup, or the creation of a default dead-letter queue.

use bbq_store::{Backup, ReadError};
use bbq_types::QueueName;
use tokio::sync::oneshot;

use super::dead_letters::ensure_default;
use crate::batch::{Outgoing, prepare_response};
use crate::error::BrokerError;
use crate::handle::{Handle, requests};
use crate::request::{Context, FeatureRequest};

requests! {
    /// A request for maintenance.
    enum MaintenanceRequest;

    /// Creates `queue` if it is the missing default dead-letter queue of a queue that uses it. Safe to retry.
    EnsureDeadLetterQueue => pub fn ensure_dead_letter_queue(queue: QueueName) -> ();
    /// Removes all messages that are not leased, and returns how many were removed.
    Purge => pub fn purge(queue: QueueName) -> u64;
    StartBackup => fn start_backup() -> oneshot::Receiver<Result<Backup, ReadError>>;
}

impl FeatureRequest for MaintenanceRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, streams, purges, backups, .. } = context;
        let response = match *self {
            Self::EnsureDeadLetterQueue { queue, reply } => {
                prepare_response(reply, ensure_default(state, batch, &queue))
            }
            // A purge can take several steps, so it sends its own response.
            Self::Purge { queue, reply } => {
                purges.purge(state, batch, queue, reply);
                return None;
            }
            Self::StartBackup { reply } if streams.is_draining() => {
                prepare_response(reply, Err(BrokerError::Draining))
            }
            Self::StartBackup { reply } => {
                let created_at = state.engine().record().clock_offset.wall(batch.now);
                let bytes = state.statistics().total_depth().bytes;
                prepare_response(reply, backups.start(&mut state.replica_mut().store, created_at, bytes))
            }
        };
        Some(response)
    }
}

impl Handle {
    /// Takes a consistent backup of the current state. Its files stay pinned on disk until it is dropped.
    ///
    /// # Errors
    /// If another backup is running, or the state cannot be read.
    pub async fn backup(&self) -> Result<Backup, BrokerError> {
        let backup_receiver = self.start_backup().await?;
        backup_receiver.await.map_err(|_| self.stop_error())?.map_err(|error| {
            tracing::error!(%error, "the backup could not start");
            BrokerError::BackupFailed
        })
    }
}
