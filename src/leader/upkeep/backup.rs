//! Ordering a backup: one at a time, of the next checkpoint, which begins with this entry.

use std::sync::{Arc, Weak};

use bbq_store::{Backup, BackupOrder, ReadError, Store};
use bbq_types::WallTime;
use tokio::sync::oneshot;

use crate::leader::calls::error::BrokerError;

/// The backup that is under way, if one is.
#[derive(Default)]
pub(crate) struct Backups {
    /// Alive while it is ordered or being read.
    running: Weak<()>,
}

impl Backups {
    /// Where the backup will come from. All that was carried out so far, the entry under way among it, is in it.
    pub(crate) fn order(
        &mut self,
        store: &mut Store,
        made_at: WallTime,
        messages_bytes: u64,
    ) -> Result<oneshot::Receiver<Result<Backup, ReadError>>, BrokerError> {
        if self.running.strong_count() > 0 {
            return Err(BrokerError::BackupRunning);
        }
        let hold = Arc::new(());
        self.running = Arc::downgrade(&hold);
        let (reply, begun) = oneshot::channel();
        store.order_backup(BackupOrder { hold, journal: None, made_at, messages_bytes, reply });
        Ok(begun)
    }
}
