//! `bbq backup`: streams a running server's state into a file.
//!
//! Invariant: a backup is written to a new, private file, and renamed only after it is synced and verified.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bbq_client::Client;
use bbq_os::files::{PRIVATE_MODE, PartialFile};
use bbq_store::{BackupInfo, verify};
use clap::Args;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::connection::{cancel_on_signal, with_client};
use crate::global_args::GlobalArgs;
use crate::output::{Output, byte_progress_bar};
use crate::record::{count_with_noun, format_time};

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// The file to create, readable only by its owner; it must not exist
    file: PathBuf,
}

impl BackupArgs {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        with_client(global, async |client| {
            let stop = cancel_on_signal()?;
            let backup = self.download(&client, &stop).await?;
            let path = self.file.display();
            let text = format!(
                "{path} holds entry {}: {}, {}",
                backup.applied.index,
                count_with_noun(backup.rows, "row"),
                count_with_noun(backup.bytes, "byte")
            );
            Output::new(global).print_result(text, &backup_json(&self.file, backup))
        })
        .await
    }

    async fn download(&self, client: &Client, stop: &CancellationToken) -> Result<BackupInfo> {
        let path = &self.file;
        if path == Path::new("-") {
            bail!("a backup can't go to standard output, because it is verified once written; name a file");
        }
        if fs::symlink_metadata(path).is_ok() {
            bail!("{} already exists; specify another file, or remove it first", path.display());
        }
        let error_context = |action: &str| format!("cannot {action} {}", path.display());
        let mut partial = PartialFile::create(path, PRIVATE_MODE).with_context(|| error_context("create"))?;
        let mut chunks = client.backup().await?;
        let bar = byte_progress_bar();
        let mut unsynced_bytes = 0;
        loop {
            let chunk = tokio::select! {
                biased;
                () = stop.cancelled() => bail!("interrupted; no backup was made"),
                chunk = chunks.next() => chunk.context("no backup was made")?,
            };
            let Some(chunk) = chunk else { break };
            bar.set_length(chunk.total_bytes);
            bar.inc(u64::try_from(chunk.data.len()).unwrap_or_default());
            partial.file().write_all(&chunk.data).with_context(|| error_context("write"))?;
            // In the server's container, unsynced data would count towards the server's memory limit.
            unsynced_bytes += chunk.data.len();
            if unsynced_bytes >= bbq_store::env::UNSYNCED_BYTES_MAX {
                unsynced_bytes = 0;
                partial.file().sync_data().with_context(|| error_context("sync"))?;
            }
        }
        partial.file().sync_all().with_context(|| error_context("sync"))?;
        // Verify the file itself: a proxy may have ended the stream early, or the disk may have corrupted the
        // data.
        let backup =
            verify(partial.path(), |_, _| {}).context("the received backup is incomplete or corrupt")?;
        bar.finish_and_clear();
        partial.persist_new().with_context(|| error_context("create"))?;
        Ok(backup)
    }
}

/// Describes a backup for `--json`.
#[must_use]
pub fn backup_json(file: &Path, backup: BackupInfo) -> serde_json::Value {
    let created_at = std::time::UNIX_EPOCH + Duration::from_millis(backup.created_at.0);
    json!({
        "file": file.display().to_string(),
        "applied_index": backup.applied.index,
        "created_at": format_time(created_at),
        "rows": backup.rows,
        "bytes": backup.bytes,
    })
}
