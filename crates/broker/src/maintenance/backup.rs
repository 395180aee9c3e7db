//! Starting backups. The store takes them, at its next checkpoint.

use std::sync::{Arc, Weak};

use bbq_store::{Backup, BackupRequest, ReadError, Store};
use bbq_types::WallTime;
use tokio::sync::oneshot;

use crate::error::BrokerError;

/// Allows one backup at a time.
#[derive(Default)]
pub(crate) struct Backups {
    /// Detects a running backup: a backup holds a strong reference while it is pending or being read.
    running: Weak<()>,
    /// 0 on a standalone server.
    cluster_id: u64,
}

impl Backups {
    pub(crate) fn set_cluster_id(&mut self, cluster_id: u64) {
        self.cluster_id = cluster_id;
    }

    /// Requests a backup from the next checkpoint. The backup includes every command applied so far, even
    /// those in the current batch.
    pub(crate) fn start(
        &mut self,
        store: &mut Store,
        created_at: WallTime,
        messages_bytes: u64,
    ) -> Result<oneshot::Receiver<Result<Backup, ReadError>>, BrokerError> {
        if self.running.strong_count() > 0 {
            return Err(BrokerError::BackupRunning);
        }
        let pin = Arc::new(());
        self.running = Arc::downgrade(&pin);
        let (reply, receiver) = oneshot::channel();
        store.request_backup(BackupRequest {
            data_pin: pin,
            journal_pin: None,
            created_at,
            cluster_id: self.cluster_id,
            messages_bytes,
            reply,
        });
        Ok(receiver)
    }
}
