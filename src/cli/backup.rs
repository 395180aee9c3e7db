//! `bbq backup`, `bbq restore` and `bbq check`.
//!
//! `backup` streams a running server's state into a file, and `restore` creates a data directory from that
//! file. `check` verifies a stopped server's data directory. Damage makes it fail. Harmless leftovers are
//! reported, but are not a failure.
//!
//! Invariant: a backup is written to a new, private file, and renamed only after it is synced and verified.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bbq_client::Client;
use bbq_store::check::{Finding, Findings, Report, check};
use bbq_store::{BackupInfo, StoreOptions, backup_cluster_id, restore, restore_keeping_tokens, verify};
use clap::Args;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::GlobalArgs;
use super::connection::{cancel_on_signal, with_client};
use super::output::{Output, byte_progress_bar, print_stderr};
use super::record::{count_with_noun, format_time};
use crate::config::{AvailableMemory, Memory};
use crate::files::{self, Content, Origin, PRIVATE_MODE, PartialFile};
use crate::server::{self, DirectoryOwner};

const SEPARATE_SYSTEM: &str = "the restored server is a separate system that delivers the backup's messages \
    again. While the old cluster lives, it must not use a node's address or the cluster's certificates";

#[derive(Debug, Args)]
pub(super) struct BackupArgs {
    /// The file to create, readable only by its owner; it must not exist
    file: PathBuf,
}

#[derive(Debug, Args)]
pub(super) struct Restore {
    /// A file created by `bbq backup`
    file: PathBuf,
    /// The data directory to create; it must be new or empty
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: PathBuf,
    /// Keep the backup's tokens; those that were revoked after the backup become valid again
    #[arg(long)]
    keep_tokens: bool,
    /// Restore a cluster's backup as a new, separate system; a damaged node needs no backup
    #[arg(long)]
    force_new_cluster: bool,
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

impl Restore {
    /// Keeps an operator from replacing a node by a server that serves old data on its own. Returns whether
    /// the backup is a cluster's.
    fn check_for_cluster(&self) -> Result<bool> {
        let owner = DirectoryOwner::of(&self.data_dir);
        if matches!(owner, DirectoryOwner::Member | DirectoryOwner::UnknownMember) {
            bail!(
                "{} is the data directory of a cluster node, so nothing was restored; {}",
                self.data_dir.display(),
                owner.damage_advice()
            );
        }
        let Some(cluster_id) = backup_cluster_id(&self.file)? else { return Ok(false) };
        if !self.force_new_cluster {
            bail!(
                "{} is a backup of cluster {cluster_id:x}, and was not restored. A damaged node needs no \
                 backup: start it, and it restores itself from its peers. If the whole cluster is lost, or \
                 you want a copy, pass --force-new-cluster; {SEPARATE_SYSTEM}",
                self.file.display()
            );
        }
        Ok(true)
    }

    /// Switches to the owner of the data directory, or of the directory in which it will be created. Fails if
    /// any user could have planted that directory, and would get the backup's contents.
    pub(super) fn drop_privileges(&self) -> Result<()> {
        let existing = self.data_dir.ancestors().find(|path| path.symlink_metadata().is_ok());
        let existing = existing.unwrap_or(Path::new("."));
        files::verify(existing, Origin::Explicit, Content::Secret)?;
        super::privileges::become_owner_of(existing, Some(&self.file))
    }

    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let is_from_cluster = self.check_for_cluster()?;
        let Self { file, data_dir, keep_tokens, .. } = self;
        let (from, to) = (file.clone(), data_dir.clone());
        let restored = tokio::task::spawn_blocking(move || {
            let bar = byte_progress_bar();
            let progress = |read, total| {
                bar.set_length(total);
                bar.set_position(read);
            };
            let mut options = StoreOptions::default();
            options.fit(Memory::Auto.budget(AvailableMemory::detect()));
            let restored = if keep_tokens {
                restore_keeping_tokens(&from, &to, &options, progress)
            } else {
                restore(&from, &to, &options, progress)
            };
            bar.finish_and_clear();
            restored
        });
        let restored = restored.await.context("the restore failed")??;
        if is_from_cluster {
            print_stderr(format_args!("warning: {SEPARATE_SYSTEM}"));
        } else {
            print_stderr(format_args!(
                "warning: a backup has no CA; if the server generated its certificate, copy its ca.key into \
                 the directory before the first start, or all clients need the new ca.pem"
            ));
        }
        if keep_tokens {
            // The backup has no secrets, so the profile needs a new admin token.
            server::request_admin_token(&data_dir)?;
            print_stderr(format_args!(
                "warning: tokens that were revoked after the backup are valid again; review `bbq token list`"
            ));
        } else {
            print_stderr(format_args!(
                "warning: no tokens were restored, so all clients need new ones; --keep-tokens restores them"
            ));
        }
        let path = files::shell_quote(&data_dir);
        let text = format!(
            "{path} holds the state at entry {}; `bbq serve --data-dir {path}` serves it",
            restored.applied.index
        );
        let mut json = backup_json(&file, restored);
        json["data_dir"] = data_dir.display().to_string().into();
        Output::new(global).print_result(text, &json)
    }
}

fn backup_json(file: &Path, backup: BackupInfo) -> serde_json::Value {
    let created_at = std::time::UNIX_EPOCH + Duration::from_millis(backup.created_at.0);
    json!({
        "file": file.display().to_string(),
        "applied_index": backup.applied.index,
        "created_at": format_time(created_at),
        "rows": backup.rows,
        "bytes": backup.bytes,
    })
}

#[derive(Debug, Args)]
pub(super) struct Check {
    /// The data directory; the server must be stopped
    #[arg(value_name = "DIR")]
    pub(super) data_dir: PathBuf,
}

impl Check {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let path = self.data_dir.clone();
        let checked = tokio::task::spawn_blocking(move || {
            let bar = byte_progress_bar();
            let report = check(&path, |read, total| {
                bar.set_length(total);
                bar.set_position(read);
            });
            bar.finish_and_clear();
            report.map(|mut report| {
                server::check(&path, &mut report);
                report
            })
        });
        let report = checked.await.context("the check failed")??;
        // The remedies for damage would discard intact data.
        let denied = rustix::io::Errno::ACCESS.to_string();
        if let Some(finding) = report.damage.items.iter().find(|it| it.problem.contains(&denied)) {
            bail!(
                "cannot check {}: {denied}; the data directory and all its files must belong to the server's user",
                finding.file.display()
            );
        }
        let mut output = Output::new(global);
        for (kind, title, findings) in
            [("damage", "DAMAGED", &report.damage), ("leftover", "left over", &report.leftovers)]
        {
            for finding in &findings.items {
                output.print_result(finding_text(title, finding), &finding_json(kind, finding))?;
            }
        }
        let directory = self.data_dir.display();
        output.print_result(
            summary_text(&report, &directory.to_string()),
            &summary_json(&report, &directory.to_string()),
        )?;
        let Findings { count, .. } = report.damage;
        if count > 0 {
            bail!(
                "{directory} is damaged in {count} {places}; the lines above give a remedy for each",
                places = if count == 1 { "place" } else { "places" }
            );
        }
        Ok(())
    }
}

fn finding_text(title: &str, Finding { file, location, problem, advice }: &Finding) -> String {
    format!("{title}: {}, {location}: {problem}; {advice}", file.display())
}

fn finding_json(kind: &str, Finding { file, location, problem, advice }: &Finding) -> Value {
    let file = file.display().to_string();
    json!({ "kind": kind, "file": file, "location": location, "problem": problem, "advice": advice })
}

fn summary_text(report: &Report, directory: &str) -> String {
    let Report { applied, last, queues, messages, chunks, entries, damage, leftovers, .. } = report;
    let verdict = if damage.count == 0 { "no damage" } else { "DAMAGED" };
    format!(
        "{directory}: {verdict}; {}, {} in {} at entry {}, {} in the journal up to {} of term {}, \
         {} left over",
        count_with_noun(*queues, "queue"),
        count_with_noun(*messages, "message"),
        count_with_noun(*chunks, "chunk"),
        applied.index,
        count_with_noun(*entries, "entry"),
        last.index,
        last.term,
        leftovers.count
    )
}

fn summary_json(report: &Report, directory: &str) -> Value {
    json!({
        "kind": "summary",
        "data_dir": directory,
        "applied_index": report.applied.index,
        "last_index": report.last.index,
        "last_term": report.last.term,
        "queues": report.queues,
        "messages": report.messages,
        "chunks": report.chunks,
        "journal_entries": report.entries,
        "damage": report.damage.count,
        "leftovers": report.leftovers.count,
    })
}
