//! Snapshot transfer (Raft paper, §7): a node that is new or too far behind downloads the leader's latest
//! checkpoint, and then catches up from the log.
//!
//! The follower downloads the snapshot over a dedicated connection. The follower still votes during the
//! download, because the cluster may need its vote for a quorum. While the connection is open, the leader
//! does not purge the log entries that follow the snapshot, so the follower closes the connection only when
//! it has caught up.

use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bbq_store::{self as store, BackupRequest};
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

use super::membership::Membership;
use super::open::{self, NodeContext, StartedNode};
use super::peers::{PeerConnections, REMOVED_FRAME};
use super::{Cluster, Leadership, NodeCommand};
use crate::raft::{ClusterConfig, SyncState};
use crate::service;
use crate::transport::nodes::FramedConnection;

/// The temporary file in the data directory that receives the download.
const DOWNLOAD_FILE: &str = "install.backup";

/// The delay before retrying when the other node did not provide a snapshot.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay after a local failure, typically a full disk. It is longer than [`RETRY_DELAY`], because each
/// attempt downloads the whole snapshot again.
const LOCAL_ERROR_RETRY_DELAY: Duration = Duration::from_secs(15);
/// How often a new node warns that it is still waiting for a snapshot.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A downloaded snapshot, staged next to the node's current state.
pub(super) struct Snapshot {
    /// The encoded [`ClusterConfig`].
    cluster_config: Bytes,
    /// The index of the last entry that the snapshot includes.
    applied_index: u64,
    /// The connection to the leader, which retains its journal while this is open.
    leader_connection: FramedConnection,
}

enum FetchError {
    /// The other node is unreachable, is not the leader, or stopped sending.
    Remote(anyhow::Error),
    /// This node cannot store the snapshot, or was removed from the cluster.
    Local(anyhow::Error),
}

impl From<anyhow::Error> for FetchError {
    fn from(error: anyhow::Error) -> Self {
        Self::Local(error)
    }
}

/// Sends a snapshot if this node is the leader: the cluster configuration, a backup in chunks, and an empty
/// frame. Then retains the journal until the follower closes the connection.
pub(super) async fn serve(cluster: &Cluster, mut connection: FramedConnection) -> anyhow::Result<()> {
    let journal_pin = Arc::new(());
    let (reply, exported) = oneshot::channel();
    cluster.send_command(NodeCommand::Snapshot(BackupRequest {
        data_pin: Arc::new(()),
        journal_pin: Some(Arc::clone(&journal_pin)),
        created_at: super::wall_clock(),
        messages_bytes: 0,
        reply,
    }));
    let Ok(exported) = exported.await else { return Ok(()) };
    let mut chunks = Box::pin(service::backup_chunks(exported?, || ()));
    // Read the configuration only now, so that it includes every change that the checkpoint covers.
    let cluster_config = cluster.status().await?.config;
    connection.send(Bytes::from(prost::Message::encode_to_vec(&cluster_config))).await?;
    while let Some(chunk) = chunks.next().await {
        connection.send(chunk?).await?;
    }
    connection.send(Bytes::new()).await?;
    connection.next().await;
    drop(journal_pin);
    Ok(())
}

/// Tries to download a snapshot from one node. On failure, logs the reason and returns the retry delay.
async fn try_fetch(
    context: &NodeContext,
    peers: &PeerConnections,
    (node, address): (u64, &str),
) -> Result<Snapshot, Duration> {
    let path = context.config.data_dir.join(DOWNLOAD_FILE);
    let fetched = fetch(context, peers, (node, address), &path).await;
    if fetched.is_err() {
        // Free the space for the next attempt.
        _ = std::fs::remove_file(&path);
    }
    match fetched {
        Ok(snapshot) => Ok(snapshot),
        Err(FetchError::Remote(error)) => {
            tracing::info!(address, "this peer did not provide a snapshot: {error:#}");
            Err(RETRY_DELAY)
        }
        Err(FetchError::Local(error)) => {
            tracing::warn!(address, "cannot store the snapshot: {error:#}");
            Err(LOCAL_ERROR_RETRY_DELAY)
        }
    }
}

async fn fetch(
    context: &NodeContext,
    peers: &PeerConnections,
    (node, address): (u64, &str),
    path: &Path,
) -> Result<Snapshot, FetchError> {
    let remote_error = |reason: &'static str| FetchError::Remote(anyhow!(reason));
    let requested = peers.request_snapshot(node, address).await;
    let mut leader_connection = requested.map_err(|error| FetchError::Remote(error.into()))?;
    let cluster_config = leader_connection
        .next()
        .await
        .and_then(Result::ok)
        .ok_or_else(|| remote_error("the peer is not the leader"))?
        .freeze();
    if cluster_config == REMOVED_FRAME {
        peers.mark_removed();
        return Err(anyhow!("this node was removed from the cluster").into());
    }
    let mut file = std::fs::File::create(path).context("cannot create the download file")?;
    let mut bytes = 0;
    loop {
        let chunk = leader_connection
            .next()
            .await
            .and_then(Result::ok)
            .ok_or_else(|| remote_error("the download was interrupted"))?;
        if chunk.is_empty() {
            break;
        }
        bytes += chunk.len();
        file.write_all(&chunk).context("cannot write the download file")?;
    }
    drop(file);
    let config = Arc::clone(&context.config);
    let path = path.to_owned();
    let staged = tokio::task::spawn_blocking(move || {
        let staged = store::stage_snapshot(&config.data_dir, &path, &config.store);
        std::fs::remove_file(&path)?;
        anyhow::Ok(staged?)
    });
    let applied_index = staged.await.context("cannot unpack the snapshot")??.applied.index;
    tracing::info!(bytes, entry = applied_index, "downloaded a snapshot");
    Ok(Snapshot { cluster_config, applied_index, leader_connection })
}

/// Downloads a new node's first snapshot, retrying until one of the seed nodes is the leader.
pub(super) async fn fetch_initial(
    context: &NodeContext,
    peers: &PeerConnections,
    membership: &Membership,
) -> Snapshot {
    let mut last_warning = Instant::now();
    loop {
        let mut delay = RETRY_DELAY;
        for address in &membership.seeds {
            match try_fetch(context, peers, (0, address)).await {
                Ok(snapshot) => return snapshot,
                Err(retry_after) => delay = delay.max(retry_after),
            }
        }
        if last_warning.elapsed() >= WARNING_INTERVAL {
            last_warning = Instant::now();
            let nodes = membership.seeds.join(", ");
            tracing::warn!(
                nodes,
                "still waiting for a snapshot from the leader; is a majority of the nodes up?"
            );
        }
        sleep(delay).await;
    }
}

/// Waits until the running node needs a snapshot, and downloads one from the current leader.
pub(super) async fn fetch_when_needed(
    context: &NodeContext,
    peers: &PeerConnections,
    (mut sync_state, leadership, cluster_config): (
        watch::Receiver<SyncState>,
        watch::Receiver<Leadership>,
        watch::Receiver<ClusterConfig>,
    ),
) -> Snapshot {
    loop {
        if sync_state.wait_for(|sync_state| *sync_state == SyncState::NeedsSnapshot).await.is_err() {
            return std::future::pending().await;
        }
        let leader = if let Leadership::Remote(leader) = *leadership.borrow() { leader } else { 0 };
        let address = cluster_config.borrow().address(leader).map(str::to_owned);
        let mut delay = RETRY_DELAY;
        if let Some(address) = address {
            tracing::info!("this node is too far behind; downloading a snapshot");
            match try_fetch(context, peers, (leader, &address)).await {
                Ok(snapshot) => return snapshot,
                Err(retry_after) => delay = retry_after,
            }
        }
        sleep(delay).await;
    }
}

/// Installs the snapshot and starts a node from the installed state.
///
/// `last_index` is the last index in the stopped node's journal, or `None` for a new node. If the journal
/// already reaches the snapshot's index, the snapshot is not installed, because the node would lose entries
/// that it has acknowledged.
pub(super) async fn install(
    context: &NodeContext,
    peers: &Arc<PeerConnections>,
    (snapshot, last_index): (Snapshot, Option<u64>),
) -> anyhow::Result<StartedNode> {
    let Snapshot { cluster_config, applied_index, leader_connection } = snapshot;
    if last_index.is_none_or(|last_index| last_index < applied_index) {
        let config = Arc::clone(&context.config);
        let installed = tokio::task::spawn_blocking(move || {
            open::retry_while_locked(|| store::install_snapshot(&config.data_dir, &cluster_config), true)
        });
        installed.await??;
    }
    let started = open::open(context, peers, Membership::load(&context.config.data_dir)?).await?;
    let mut sync_state = started.1.sync_state.clone();
    tokio::spawn(async move {
        // The wait also ends if the node stops. Closing the connection lets the leader purge its journal.
        _ = sync_state.wait_for(|sync_state| *sync_state == SyncState::CaughtUp).await;
        drop(leader_connection);
    });
    Ok(started)
}
