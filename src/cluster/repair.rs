//! Repair: a member whose data does not verify, or that has none, gets its state from the other members.
//!
//! The node stops Raft and asks its peers for a snapshot. The leader first makes it a learner again (see
//! [`ConfChange::Reset`](bbq_raft::ConfChange::Reset)), and promotes it once it has caught up.
//!
//! Invariants:
//! - No file is moved or deleted before that entry is committed. Until then, the damaged files may hold the
//!   only copy of confirmed messages.
//! - A repair that has begun survives a restart: the directory for the old files is also its marker.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use anyhow::{Context as _, bail};
use bbq_store::{DirectoryLock, StoreOptions};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::identity::NodeIdentity;
use super::open::{self, NodeContext, StartedNode};
use super::peers::PeerConnections;
use super::snapshot::{self, FetchError, Installed, RETRY_DELAY, Snapshot, SnapshotRequest};

/// The directory that keeps the files of the latest repair.
const DAMAGED_DIRECTORY: &str = "damaged";
/// The prefix of the directories that keep confirmed entries which the cluster has lost.
const LOST_PREFIX: &str = "lost-";
/// The file in those directories that says what was found.
const REASON_FILE: &str = "reason.txt";

/// How often a node warns that it is still waiting for a snapshot.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// How often the directories with old files are looked at.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(15);

/// The state in which a data directory was found.
pub enum Startup {
    /// The node has recovered and can run.
    Recovered(Box<StartedNode>),
    /// The node must get its state from its peers first.
    NeedsRepair(Repair),
}

/// Why a member needs a snapshot before it can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The node is new, has lost all its data, or must delete it to make room for a snapshot.
    NoData,
    /// The node's files do not verify, or do not agree.
    Damage,
    /// The node has committed entries that the leader lacks.
    Divergence,
}

impl Cause {
    /// The directory that receives the old files until the repair is complete.
    fn pending_directory(self, root: &Path) -> Option<PathBuf> {
        match self {
            Self::NoData => None,
            Self::Damage => Some(root.join("damaged.pending")),
            Self::Divergence => Some(root.join("lost.pending")),
        }
    }
}

/// A repair that is due.
#[derive(Clone, Debug)]
pub struct Repair {
    pub cause: Cause,
    /// The fault that was found.
    reason: String,
}

impl fmt::Display for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

/// Opens the data directory and recovers the node, unless it is a member that needs a repair.
///
/// # Errors
/// If the directory cannot be opened, or is damaged and has no peers to repair it.
pub async fn start(context: &NodeContext, peers: &Arc<PeerConnections>) -> anyhow::Result<Startup> {
    let root = &context.config.data_dir;
    // Data of another format would look damaged, and a repair would replace it.
    bbq_store::check_format_version(root)?;
    let identity = peers.members.open().await?;
    let has_peers = identity.as_ref().is_some_and(|identity| identity.peers().next().is_some());
    match &identity {
        None if bbq_store::has_cluster_config(root) => bail!(
            "{} holds the data of a cluster node, but not its identity, and must not serve alone. Remove the \
             node (`bbq cluster remove`) and let it join again with an empty data directory",
            root.display()
        ),
        Some(own) => super::addresses::adopt_own(context, &peers.members, own).await?,
        None => {}
    }
    if has_peers && let Some(repair) = Repair::due(root) {
        return Ok(Startup::NeedsRepair(repair));
    }
    match open::open(context, peers, identity).await {
        Ok(started) => Ok(Startup::Recovered(Box::new(started))),
        Err(error) if has_peers && open::is_damage(&error) => {
            Ok(Startup::NeedsRepair(Repair::new(Cause::Damage, format!("{error:#}"))))
        }
        Err(error) => Err(error),
    }
}

/// Like [`start`], after a snapshot has been installed.
pub(super) async fn start_from(
    installed: Installed,
    context: &NodeContext,
    peers: &Arc<PeerConnections>,
) -> anyhow::Result<Startup> {
    let startup = start(context, peers).await?;
    if let Startup::Recovered(started) = &startup {
        installed.pin_journal_until_caught_up(started.1.sync_state.clone());
    }
    Ok(startup)
}

impl Repair {
    pub(super) fn new(cause: Cause, reason: impl Into<String>) -> Self {
        Self { cause, reason: reason.into() }
    }

    /// The repair that a member needs without even opening its store: one that has begun, or one for a
    /// missing configuration. Blocks.
    pub(super) fn due(root: &Path) -> Option<Self> {
        let begun = [Cause::Divergence, Cause::Damage].into_iter().find_map(|cause| {
            let directory = cause.pending_directory(root).filter(|directory| directory.is_dir())?;
            let reason = fs::read_to_string(directory.join(REASON_FILE));
            Some(Self::new(cause, reason.as_deref().map_or("an earlier repair was interrupted", str::trim)))
        });
        match begun {
            None if !bbq_store::has_data(root) => Some(Self::new(Cause::NoData, "this node has no data yet")),
            None if !bbq_store::has_cluster_config(root) => {
                Some(Self::new(Cause::Damage, "the cluster configuration is missing from the journal"))
            }
            begun => begun,
        }
    }

    /// Durably records that the node's data must not be used again. Blocks.
    pub(super) fn record(&self, root: &Path) -> io::Result<()> {
        let Some(directory) = self.cause.pending_directory(root) else { return Ok(()) };
        fs::create_dir_all(&directory)?;
        // The reason is only a courtesy, and the disk may be full.
        _ = fs::write(directory.join(REASON_FILE), format!("{self}\n"));
        fs::File::open(root)?.sync_all()
    }

    /// Replaces the node's data with a snapshot, waiting for a leader as long as it takes.
    ///
    /// # Errors
    /// If the data directory cannot be written, or this binary is too old for the cluster.
    pub(super) async fn run(
        self,
        context: &NodeContext,
        peers: &Arc<PeerConnections>,
    ) -> anyhow::Result<Startup> {
        let root = context.config.data_dir.clone();
        if self.cause == Cause::NoData {
            tracing::info!("{self}; asking the other nodes for a snapshot");
        } else {
            metrics::counter!("bbq_cluster_repairs_total").increment(1);
            tracing::error!(
                "{self}. This node does not vote or serve until the other nodes have repaired it"
            );
        }
        // This also waits until the stopped node has closed its files.
        let path = root.clone();
        let lock =
            spawn_blocking(move || open::retry_while_locked(|| bbq_store::lock_directory(&path), true));
        let lock = Arc::new(lock.await??);
        let snapshot = self.fetch(context, peers, &lock).await?;
        drop(lock);
        let installed = snapshot.install(context).await?;
        let cause = self.cause;
        spawn_blocking(move || finish(&root, cause)).await?.context("cannot keep the old data")?;
        start_from(installed, context, peers).await
    }

    /// Asks each known member in turn until the leader has sent a snapshot.
    async fn fetch(
        &self,
        context: &NodeContext,
        peers: &PeerConnections,
        lock: &Arc<DirectoryLock>,
    ) -> anyhow::Result<Snapshot> {
        let root = &context.config.data_dir;
        let mut last_warning = Instant::now();
        let mut request = SnapshotRequest { has_no_data: true, lacks_space: false };
        loop {
            let mut failures = Vec::new();
            for peer in &peers.members.peers() {
                let fetched = match snapshot::request(peers, peer, request).await {
                    // This peer leads, and has committed the reset, so the old files are no longer needed.
                    Ok(offer) => {
                        let repair = self.clone();
                        let config = Arc::clone(&context.config);
                        let lock = Arc::clone(lock);
                        let moved =
                            spawn_blocking(move || repair.set_aside(&config.data_dir, &config.store, &lock));
                        moved.await?.context("cannot set the old data aside")?;
                        offer.download(context, peers).await
                    }
                    Err(error) => Err(error),
                };
                match fetched {
                    Ok(snapshot) => {
                        metrics::gauge!("bbq_cluster_disk_too_small").set(0.0);
                        return Ok(snapshot);
                    }
                    // This binary is too old. A newer one continues the repair.
                    Err(FetchError::Version(error)) => return Err(error.into()),
                    // The peer is down or a follower, or the download broke off.
                    Err(FetchError::Remote(error)) => failures.push(format!("{}: {error:#}", peer.address)),
                    Err(error @ (FetchError::NoSpace | FetchError::Local(_))) => {
                        // The usual cause is a full disk, and the other nodes have all that these files hold.
                        let root = root.clone();
                        let has_freed_space = spawn_blocking(move || delete_damaged_files(&root)).await?;
                        request.lacks_space = matches!(error, FetchError::NoSpace) && !has_freed_space;
                        metrics::gauge!("bbq_cluster_disk_too_small").set(f64::from(request.lacks_space));
                        let delay = error.log(&peer.address);
                        sleep(if has_freed_space { Duration::ZERO } else { delay }).await;
                    }
                }
            }
            if last_warning.elapsed() >= WARNING_INTERVAL {
                last_warning = Instant::now();
                tracing::warn!(
                    failures = failures.join("; "),
                    "still waiting for a snapshot; a majority of the nodes must be up without this one"
                );
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Moves the node's data out of the way. Blocks.
    fn set_aside(&self, root: &Path, options: &StoreOptions, _lock: &DirectoryLock) -> anyhow::Result<()> {
        self.record(root)?;
        let target = self.cause.pending_directory(root);
        if self.cause == Cause::Divergence
            && let Some(target) = target.as_deref()
        {
            // With an identity, `bbq cluster force-new` can open the directory.
            NodeIdentity::load(root)?.context("this server is not in a cluster")?.save(target)?;
        }
        bbq_store::set_aside(root, target.as_deref(), options)?;
        // The snapshot is probably about as large as the old files.
        if target.is_some_and(|target| takes_more_than_is_free(&target)) {
            delete_damaged_files(root);
        }
        Ok(())
    }
}

/// Gives the directory with the old files its final name, which ends the repair. Blocks.
fn finish(root: &Path, cause: Cause) -> io::Result<()> {
    let Some(pending) = cause.pending_directory(root) else { return Ok(()) };
    let kept = if cause == Cause::Divergence {
        let kept = root.join(format!("{LOST_PREFIX}{}", bbq_broker::wall_clock().0 / 1000));
        tracing::error!(
            "the cluster has lost confirmed entries. {0} keeps this node's state with them. To read its \
             messages, run `bbq cluster force-new {0}` and start a server on it, at another address",
            kept.display()
        );
        kept
    } else {
        let kept = root.join(DAMAGED_DIRECTORY);
        remove_if_present(&kept)?;
        tracing::warn!(old_files = %kept.display(), "repaired this node from a snapshot; check its disk");
        kept
    };
    fs::rename(pending, kept)?;
    count_lost_directories(root);
    fs::File::open(root)?.sync_all()
}

/// Ends any repair that has begun, and keeps the files that it has set aside. Blocks.
pub(super) fn cancel(root: &Path) -> io::Result<()> {
    [Cause::Damage, Cause::Divergence].into_iter().try_for_each(|cause| match cause.pending_directory(root) {
        Some(pending) if bbq_store::has_data(&pending) => finish(root, cause),
        pending => pending.as_deref().map_or(Ok(()), remove_if_present),
    })
}

fn remove_if_present(directory: &Path) -> io::Result<()> {
    if directory.exists() { fs::remove_dir_all(directory) } else { Ok(()) }
}

/// Deletes the damaged files of this repair and of the previous one. Returns whether there were any. Blocks.
fn delete_damaged_files(root: &Path) -> bool {
    let directories = Cause::Damage.pending_directory(root).into_iter().chain([root.join(DAMAGED_DIRECTORY)]);
    let entries = directories.flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
    let deleted = entries.filter(|path| disk_usage(path) > 0 && fs::remove_dir_all(path).is_ok()).count();
    if deleted > 0 {
        tracing::warn!("deleted the damaged files that were set aside, to free disk space");
    }
    deleted > 0
}

/// The total size of the files in `directory`. Blocks.
fn disk_usage(directory: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    fs::read_dir(directory).into_iter().flatten().flatten().map(size).sum()
}

fn takes_more_than_is_free(directory: &Path) -> bool {
    let free = rustix::fs::statvfs(directory).map(|stats| stats.f_bavail.saturating_mul(stats.f_frsize));
    free.is_ok_and(|free| disk_usage(directory) > free)
}

fn count_lost_directories(root: &Path) {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    let lost = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(LOST_PREFIX)).count();
    metrics::gauge!("bbq_cluster_lost_data_directories").set(lost as f64);
}

fn review_old_files(root: &Path) {
    count_lost_directories(root);
    let damaged = root.join(DAMAGED_DIRECTORY);
    if takes_more_than_is_free(&damaged) && fs::remove_dir_all(&damaged).is_ok() {
        tracing::warn!(directory = %damaged.display(), "deleted old damaged files to free disk space");
    }
}

/// Keeps the alert about lost entries current, and deletes damaged files once they take more space than is
/// free. Never returns. Must not run during a repair.
pub(super) async fn watch_old_files(root: PathBuf) {
    metrics::counter!("bbq_cluster_repairs_total").increment(0);
    metrics::gauge!("bbq_cluster_disk_too_small").set(0.0);
    loop {
        let root = root.clone();
        _ = spawn_blocking(move || review_old_files(&root)).await;
        sleep(UPKEEP_INTERVAL).await;
    }
}
