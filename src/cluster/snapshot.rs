//! Snapshot transfer (Raft paper, §7): a node that has no data or is too far behind downloads the leader's
//! latest checkpoint, and then catches up from the log.
//!
//! The follower downloads the snapshot over a dedicated connection. A follower that is only behind still
//! votes meanwhile, because the cluster may need it for a quorum. While the connection is open, the leader
//! does not purge the log entries that follow the snapshot, so the follower closes the connection only when
//! it has caught up.
//!
//! The follower sends a [`SnapshotRequest`]. The leader sends the cluster configuration, a backup in chunks,
//! and an empty frame. Any other node closes the connection.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bbq_raft::{ConfChange, SyncState};
use bbq_store::BackupRequest;
use bbq_transport::nodes::{FramedConnection, RemoteNode};
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use prost::Message as _;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use super::open::{self, NodeContext};
use super::peers::PeerConnections;
use super::repair::{self, Startup};
use super::{Cluster, Leadership, NodeCommand};
use crate::service;

/// The temporary file in the data directory that receives the download.
const DOWNLOAD_FILE: &str = "install.backup";

/// The delay before retrying when the other node did not provide a snapshot.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay after a local failure, typically a full disk. It is longer than [`RETRY_DELAY`], because each
/// attempt downloads the whole snapshot again.
const LOCAL_ERROR_RETRY_DELAY: Duration = Duration::from_secs(15);
/// How long a receiver waits for the next frame. A peer whose disk hangs keeps the connection open.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a long download logs its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The follower's first frame.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct SnapshotRequest {
    /// Whether the follower has nothing of what it has acknowledged, and does not run Raft.
    #[prost(bool, tag = "1")]
    pub(super) has_no_data: bool,
}

/// A snapshot that the leader has begun to send.
pub(super) struct Offer {
    leader: bbq_raft::Node,
    /// The encoded [`ClusterConfig`](bbq_raft::ClusterConfig).
    cluster_config: Bytes,
    leader_connection: FramedConnection,
}

/// An installed snapshot, with the connection that keeps the leader from purging its journal.
pub(super) struct Installed(FramedConnection);

/// A downloaded snapshot, staged next to the node's current state.
pub(super) struct Snapshot {
    /// The encoded [`ClusterConfig`](bbq_raft::ClusterConfig).
    cluster_config: Bytes,
    /// The index of the last entry that the snapshot includes.
    applied_index: u64,
    /// The connection to the leader, which retains its journal while this is open.
    leader_connection: FramedConnection,
}

pub(super) enum FetchError {
    /// The other node is unreachable, is not the leader, stopped sending, or was removed.
    Remote(anyhow::Error),
    /// This node cannot store the snapshot.
    Local(anyhow::Error),
}

impl From<anyhow::Error> for FetchError {
    fn from(error: anyhow::Error) -> Self {
        Self::Local(error)
    }
}

impl FetchError {
    /// Logs the failure, and returns the delay before the next attempt.
    pub(super) fn log(&self, address: &str) -> Duration {
        match self {
            Self::Remote(error) => {
                tracing::info!(address, "this peer did not provide a snapshot: {error:#}");
                RETRY_DELAY
            }
            Self::Local(error) => {
                tracing::warn!(address, "cannot store the snapshot: {error:#}");
                LOCAL_ERROR_RETRY_DELAY
            }
        }
    }
}

/// The next frame; `None` if the connection ends or stalls.
async fn next_frame(connection: &mut FramedConnection) -> Option<Bytes> {
    Some(timeout(FRAME_TIMEOUT, connection.next()).await.ok()??.ok()?.freeze())
}

/// Sends a snapshot to node `to` if this node is the leader. Then retains the journal until the follower
/// closes the connection.
pub(super) async fn serve(
    cluster: &Cluster,
    to: u64,
    remote: &RemoteNode,
    mut connection: FramedConnection,
) -> anyhow::Result<()> {
    let request = SnapshotRequest::decode(next_frame(&mut connection).await.context("no request came")?)?;
    if request.has_no_data {
        cluster.repair_requests.record(to);
        if cluster.broker_handle().is_none() {
            return Ok(());
        }
        let member = cluster.config().nodes.into_iter().find(|node| node.id == to);
        cluster.commit_conf_change(&ConfChange::Reset(member.context("it is not a member")?)).await?;
        tracing::info!(node = to, "a node has no usable data; it is a learner until it has caught up");
    }
    let journal_pin = Arc::new(());
    let (reply, exported) = oneshot::channel();
    cluster.send_command(NodeCommand::Snapshot(BackupRequest {
        data_pin: Arc::new(()),
        journal_pin: Some(Arc::clone(&journal_pin)),
        created_at: super::wall_clock(),
        cluster_id: cluster.config().cluster_id,
        messages_bytes: 0,
        reply,
    }));
    let Ok(exported) = exported.await else { return Ok(()) };
    let mut chunks = Box::pin(service::backup_chunks(exported?, || ()));
    // Read the configuration only now, so that it includes every change that the checkpoint covers.
    let cluster_config = cluster.status().await?.config;
    cluster.peers.members.log.sending_snapshot(to, remote);
    connection.send(Bytes::from(cluster_config.encode_to_vec())).await?;
    while let Some(chunk) = chunks.next().await {
        connection.send(chunk?).await?;
    }
    connection.send(Bytes::new()).await?;
    connection.next().await;
    drop(journal_pin);
    Ok(())
}

/// Asks `peer` for a snapshot.
pub(super) async fn request(
    peers: &PeerConnections,
    peer: &bbq_raft::Node,
    request: SnapshotRequest,
) -> Result<Offer, FetchError> {
    let remote_error = |error: std::io::Error| FetchError::Remote(error.into());
    let mut leader_connection = peers.request_snapshot(peer).await.map_err(remote_error)?;
    leader_connection.send(Bytes::from(request.encode_to_vec())).await.map_err(remote_error)?;
    match next_frame(&mut leader_connection).await {
        None => Err(FetchError::Remote(anyhow!("it is not the leader"))),
        Some(cluster_config) => Ok(Offer { leader: peer.clone(), cluster_config, leader_connection }),
    }
}

impl Offer {
    /// Downloads the snapshot, and stages it next to the node's current state.
    pub(super) async fn download(
        self,
        context: &NodeContext,
        peers: &PeerConnections,
    ) -> Result<Snapshot, FetchError> {
        let path = context.config.data_dir.join(DOWNLOAD_FILE);
        let staged = self.download_to(context, peers, &path).await;
        _ = tokio::fs::remove_file(&path).await;
        staged
    }

    async fn download_to(
        self,
        context: &NodeContext,
        peers: &PeerConnections,
        path: &Path,
    ) -> Result<Snapshot, FetchError> {
        let Self { leader, cluster_config, mut leader_connection } = self;
        // It holds every message, and the operator may have made the data directory readable.
        let mut options = tokio::fs::File::options();
        let created = options.write(true).create(true).truncate(true).mode(0o600).open(path).await;
        let mut file = created.context("cannot create the download file")?;
        let mut bytes = 0;
        let mut unsynced_bytes = 0;
        let mut logged_at = Instant::now();
        loop {
            let interrupted = || FetchError::Remote(anyhow!("the download was interrupted"));
            let chunk = peers.members.while_trusted(&leader, next_frame(&mut leader_connection)).await;
            let chunk = chunk.flatten().ok_or_else(interrupted)?;
            if chunk.is_empty() {
                break;
            }
            file.write_all(&chunk).await.context("cannot write the download file")?;
            bytes += chunk.len();
            if logged_at.elapsed() >= PROGRESS_INTERVAL {
                logged_at = Instant::now();
                tracing::info!(bytes, "still receiving the snapshot");
            }
            unsynced_bytes += chunk.len();
            if unsynced_bytes >= bbq_store::env::UNSYNCED_BYTES_MAX {
                unsynced_bytes = 0;
                file.flush().await.context("cannot write the download file")?;
                file.sync_data().await.context("cannot write the download file")?;
            }
        }
        file.flush().await.context("cannot write the download file")?;
        tracing::info!(bytes, "unpacking the snapshot");
        let config = Arc::clone(&context.config);
        let path = path.to_owned();
        let staged = tokio::task::spawn_blocking(move || {
            bbq_store::stage_snapshot(&config.data_dir, &path, &config.store)
        });
        let staged = staged.await.context("cannot unpack the snapshot")?.map_err(anyhow::Error::new)?;
        tracing::info!(bytes = staged.bytes, entry = staged.applied.index, "downloaded a snapshot");
        Ok(Snapshot { cluster_config, applied_index: staged.applied.index, leader_connection })
    }
}

/// Waits until the running node needs a snapshot, and downloads one from the current leader.
pub(super) async fn fetch_when_needed(
    context: &NodeContext,
    peers: &PeerConnections,
    (mut sync_state, leadership): (watch::Receiver<SyncState>, watch::Receiver<Leadership>),
) -> Snapshot {
    loop {
        if sync_state.wait_for(|sync_state| *sync_state == SyncState::NeedsSnapshot).await.is_err() {
            return std::future::pending().await;
        }
        let leader = if let Leadership::Remote(leader) = *leadership.borrow() { leader } else { 0 };
        let mut delay = RETRY_DELAY;
        if let Some(leader) = peers.members.peer(leader) {
            tracing::info!("this node is too far behind; downloading a snapshot");
            let fetch = async {
                request(peers, &leader, SnapshotRequest::default()).await?.download(context, peers).await
            };
            match fetch.await {
                Ok(snapshot) => return snapshot,
                Err(error) => delay = error.log(&leader.address),
            }
        }
        sleep(delay).await;
    }
}

impl Snapshot {
    /// Replaces the stopped node's state with the snapshot.
    pub(super) async fn install(self, context: &NodeContext) -> anyhow::Result<Installed> {
        let Self { cluster_config, leader_connection, .. } = self;
        let config = Arc::clone(&context.config);
        let installed = tokio::task::spawn_blocking(move || {
            open::retry_while_locked(|| bbq_store::install_snapshot(&config.data_dir, &cluster_config), true)
        });
        installed.await??;
        Ok(Installed(leader_connection))
    }

    /// Installs the snapshot unless the journal, which ends at `last_index`, already reaches it. The node
    /// would then lose entries that it has acknowledged.
    pub(super) async fn install_if_after(
        self,
        last_index: u64,
        context: &NodeContext,
    ) -> anyhow::Result<Installed> {
        if last_index < self.applied_index {
            self.install(context).await
        } else {
            Ok(Installed(self.leader_connection))
        }
    }
}

impl Installed {
    /// Starts a node from the installed state.
    pub(super) async fn start(
        self,
        context: &NodeContext,
        peers: &Arc<PeerConnections>,
    ) -> anyhow::Result<Startup> {
        let startup = repair::start(context, peers).await?;
        if let Startup::Recovered(started) = &startup {
            let mut sync_state = started.1.sync_state.clone();
            tokio::spawn(async move {
                // The wait also ends if the node stops. Closing the connection lets the leader purge its
                // journal.
                _ = sync_state.wait_for(|sync_state| *sync_state == SyncState::CaughtUp).await;
                drop(self.0);
            });
        }
        Ok(startup)
    }
}
