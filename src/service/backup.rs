//! Backup: the pieces of a backup file, as fast as the client takes them.
//!
//! A client that takes nothing for `STALL_MAX` is given up: while a backup is being read, what is dead stays on disk.

use std::time::Duration;

use futures_util::stream::unfold;
use futures_util::{Stream, TryStreamExt as _};
use tokio::sync::mpsc;
use tonic::Status;

use super::{Services, proto, status};
use crate::broker::{Backup, BrokerError, wall_clock};

/// How long a client may take nothing.
const STALL_MAX: Duration = Duration::from_secs(60);
/// Pieces that are read ahead, each some 256 KiB.
const AHEAD: usize = 4;

/// A piece, or the end.
type BackupPiece = Result<Option<bytes::Bytes>, BrokerError>;

impl Services {
    pub(super) async fn back_up(
        &self,
    ) -> Result<impl Stream<Item = Result<proto::BackupResponse, Status>> + use<>, Status> {
        let backup = self.broker.backup().await?;
        let total_bytes = backup.total_bytes();
        Ok(pieces(backup, show_end).map_ok(move |data| proto::BackupResponse { data, total_bytes }))
    }
}

/// Shows when a backup was last taken to its end.
#[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
fn show_end() {
    metrics::gauge!("bbq_last_backup_timestamp_seconds").set(wall_clock().0 as f64 / 1000.0);
}

/// A backup's file in pieces, as fast as they are taken; `taken` is called if all were.
pub fn pieces(backup: Backup, taken: impl Fn() + Send) -> impl Stream<Item = Result<bytes::Bytes, Status>> {
    let (sender, pieces) = mpsc::channel(AHEAD);
    tokio::spawn(read(backup, sender));
    unfold(Some((pieces, taken)), async |state| {
        let (mut pieces, taken) = state?;
        let answer = match pieces.recv().await {
            Some(Ok(Some(data))) => return Some((Ok(data), Some((pieces, taken)))),
            Some(Ok(None)) => {
                taken();
                return None;
            }
            Some(Err(error)) => error.into(),
            None => status::stalled("the backup was given up: nothing was taken of it for 60 s; begin again"),
        };
        Some((Err(answer), None))
    })
}

/// Reads a backup to its end, or until nobody takes it any more.
async fn read(mut backup: Backup, pieces: mpsc::Sender<BackupPiece>) {
    loop {
        let next = tokio::task::spawn_blocking(move || {
            let piece = backup.next_bytes();
            (backup, piece)
        });
        let piece = match next.await {
            Ok((rest, piece)) => {
                backup = rest;
                piece
            }
            Err(_) => return,
        };
        let piece = piece.map_err(|error| {
            tracing::error!(%error, "the backup can't be read");
            BrokerError::Backup
        });
        let last = !matches!(piece, Ok(Some(_)));
        match tokio::time::timeout(STALL_MAX, pieces.send(piece)).await {
            Ok(Ok(())) if !last => {}
            // All is read, or the client has gone.
            Ok(_) => return,
            Err(_) => {
                tracing::warn!("a backup was given up: its client takes nothing");
                return;
            }
        }
    }
}
