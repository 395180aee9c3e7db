//! Streams a backup file at the pace of the client.
//!
//! While a backup is running, the store cannot delete old data from disk. The stream is therefore aborted if
//! the client reads nothing for `STALL_TIMEOUT`.

use std::time::Duration;

use bbq_api::proto;
use bbq_api::reason::Reason;
use bbq_broker::{Backup, BrokerError, REPAIR_WAIT_MAX, wall_clock};
use bbq_store::ReadError;
use futures_util::stream::unfold;
use futures_util::{Stream, TryStreamExt as _};
use tokio::sync::mpsc;
use tonic::Status;

use crate::service::audit::AuditContext;
use crate::service::services::Services;

/// How long the client may read nothing before the backup is aborted.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of chunks to read ahead, about 256 KiB each.
const READ_AHEAD_CHUNKS: usize = 4;

/// A chunk, or `None` at the end of the file.
type BackupChunk = Result<Option<bytes::Bytes>, BrokerError>;

impl Services {
    pub(super) async fn stream_backup(
        &self,
        audit: AuditContext,
    ) -> Result<impl Stream<Item = Result<proto::BackupResponse, Status>> + use<>, Status> {
        let backup = self.broker.backup().await?;
        let total_bytes = backup.total_bytes();
        let mut sent_bytes = 0;
        Ok(backup_chunks(backup, record_completion).map_ok(move |data| {
            sent_bytes += data.len();
            audit.set_result(&format!("sent {sent_bytes} bytes of about {total_bytes}"));
            proto::BackupResponse { data, total_bytes }
        }))
    }
}

#[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
fn record_completion() {
    metrics::gauge!("bbq_last_backup_timestamp_seconds").set(wall_clock().0 as f64 / 1000.0);
}

/// Streams the backup file in chunks, and calls `on_complete` once the consumer has read all of them.
pub fn backup_chunks(
    backup: Backup,
    on_complete: impl Fn() + Send,
) -> impl Stream<Item = Result<bytes::Bytes, Status>> {
    let (sender, chunks) = mpsc::channel(READ_AHEAD_CHUNKS);
    tokio::spawn(read_chunks(backup, sender));
    unfold(Some((chunks, on_complete)), async |state| {
        let (mut chunks, on_complete) = state?;
        let status = match chunks.recv().await {
            Some(Ok(Some(data))) => return Some((Ok(data), Some((chunks, on_complete)))),
            Some(Ok(None)) => {
                on_complete();
                return None;
            }
            Some(Err(error)) => error.into(),
            None => Reason::BackupStalled
                .status("the backup was aborted because the client read nothing for 60 s; start it again"),
        };
        Some((Err(status), None))
    })
}

/// Reads the backup into `chunks` until it ends, or the receiver stalls or is dropped.
async fn read_chunks(mut backup: Backup, chunks: mpsc::Sender<BackupChunk>) {
    loop {
        let read_task = tokio::task::spawn_blocking(move || {
            let chunk = backup.next_bytes();
            (backup, chunk)
        });
        let chunk = match read_task.await {
            Ok((returned_backup, chunk)) => {
                backup = returned_backup;
                chunk
            }
            Err(_) => return,
        };
        if let Some(key) = chunk.as_ref().err().and_then(ReadError::bad_value)
            && tokio::time::timeout(REPAIR_WAIT_MAX, backup.until_repaired(key)).await.is_ok()
        {
            continue;
        }
        let chunk = chunk.map_err(|error| {
            tracing::error!(%error, "cannot read the backup");
            BrokerError::BackupFailed
        });
        let is_last = !matches!(chunk, Ok(Some(_)));
        match tokio::time::timeout(STALL_TIMEOUT, chunks.send(chunk)).await {
            Ok(Ok(())) if !is_last => {}
            // The file is complete, or the client has disconnected.
            Ok(_) => return,
            Err(_) => {
                tracing::warn!("aborted a backup because its client stopped reading");
                return;
            }
        }
    }
}
