//! Snapshot transfer (Raft paper, §7): a node that has no data or is too far behind downloads the leader's
//! latest checkpoint, and then catches up from the log.
//!
//! The follower downloads the snapshot over a dedicated connection, and unpacks it as it arrives. A follower that
//! is only behind keeps its data and votes meanwhile, unless its disk has no room for both. While the connection is open, the leader
//! does not purge the log entries that follow the snapshot, so the follower closes the connection only when
//! it has caught up.
//!
//! The follower sends a [`SnapshotRequest`]. The leader sends a [`SnapshotReply`], a backup in chunks,
//! and an empty frame. Any other node closes the connection. The leader's side is in `inbound`.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bbq_broker::Leadership;
use bbq_raft::SyncState;
use bbq_store::RestoreError;
use bbq_transport::nodes::Link;
use bbq_types::{ClusterVersion, UnsupportedVersion};
use bytes::{Buf as _, Bytes};
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::open::{self, NodeContext};
use super::peers::{PeerConnections, Purpose};

/// The delay before retrying when the other node did not provide a snapshot.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay after a local failure, typically a full disk. It is longer than [`RETRY_DELAY`], because each
/// attempt downloads the whole snapshot again.
const LOCAL_ERROR_RETRY_DELAY: Duration = Duration::from_secs(15);
/// How long the other node may be silent. A download outlasts a break of the network of this length, because it
/// cannot be resumed.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node that is not silent may take to produce or accept one frame. A slow disk needs less. A disk that
/// hangs must neither block the follower's repair, nor keep the leader from freeing disk space.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How many frames may wait to be unpacked.
const QUEUED_FRAMES_MAX: usize = 2;
/// How often a long download logs its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The follower's first frame.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct SnapshotRequest {
    /// Whether the follower has nothing of what it has acknowledged, and does not run Raft.
    #[prost(bool, tag = "1")]
    pub(super) has_no_data: bool,
    /// Whether the previous snapshot did not fit on its disk.
    #[prost(bool, tag = "2")]
    pub(super) lacks_space: bool,
}

/// The leader's first frame.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SnapshotReply {
    /// The encoded [`ClusterConfig`](bbq_raft::ClusterConfig).
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) cluster_config: Bytes,
    /// At least the snapshot's version. A follower that is too old learns so before it sets any data aside.
    #[prost(uint32, tag = "2")]
    pub(super) cluster_version: u32,
}

/// A snapshot that the leader has begun to send.
pub(super) struct Offer {
    leader: bbq_raft::Node,
    /// The encoded [`ClusterConfig`](bbq_raft::ClusterConfig).
    cluster_config: Bytes,
    leader_connection: Link,
}

/// An installed snapshot, with the connection that keeps the leader from purging its journal.
pub(super) struct Installed(Link);

/// A downloaded snapshot, staged next to the node's current state.
pub(super) struct Snapshot {
    /// The encoded [`ClusterConfig`](bbq_raft::ClusterConfig).
    cluster_config: Bytes,
    /// The index of the last entry that the snapshot includes.
    applied_index: u64,
    version: ClusterVersion,
    /// The connection to the leader, which retains its journal while this is open.
    leader_connection: Link,
}

pub(super) enum FetchError {
    /// The other node is unreachable, is not the leader, stopped sending, or was removed.
    Remote(anyhow::Error),
    /// The snapshot does not fit on this node's disk.
    NoSpace,
    /// This binary is too old for the cluster, so the server must exit.
    Version(UnsupportedVersion),
    /// This node cannot store the snapshot for another reason.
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
            Self::NoSpace => {
                tracing::error!(
                    address,
                    "the disk is too small for the snapshot; free some space, or drain the queues"
                );
                LOCAL_ERROR_RETRY_DELAY
            }
            Self::Version(error) => {
                tracing::error!(address, "{error}");
                LOCAL_ERROR_RETRY_DELAY
            }
            Self::Local(error) => {
                tracing::warn!(address, "cannot store the snapshot: {error:#}");
                LOCAL_ERROR_RETRY_DELAY
            }
        }
    }
}

/// Returns the next frame, or fails if the link ends or stalls.
pub(super) async fn next_frame(link: &mut Link) -> io::Result<Bytes> {
    timeout(STALL_TIMEOUT, link.reader.receive()).await.map_err(|_| stalled())?
}

/// Sends one frame, or fails if the link ends or stalls.
pub(super) async fn send_frame(link: &mut Link, frame: Bytes) -> io::Result<()> {
    tokio::select! {
        biased;
        sent = timeout(STALL_TIMEOUT, link.writer.send(frame)) => sent.map_err(|_| stalled())?,
        error = link.reader.until_lost() => Err(error),
    }
}

fn stalled() -> io::Error {
    let seconds = STALL_TIMEOUT.as_secs();
    io::Error::new(
        io::ErrorKind::TimedOut,
        format!("no progress for {seconds} s; check the other node's disk"),
    )
}

/// Asks `peer` for a snapshot.
pub(super) async fn request(
    peers: &PeerConnections,
    peer: &bbq_raft::Node,
    request: SnapshotRequest,
) -> Result<Offer, FetchError> {
    let remote_error = |error: std::io::Error| FetchError::Remote(error.into());
    let mut leader_connection = peers.connect(peer, Purpose::Snapshot).await.map_err(remote_error)?;
    leader_connection.reader.set_silence_timeout(SILENCE_TIMEOUT);
    leader_connection.writer.send(Bytes::from(request.encode_to_vec())).await.map_err(remote_error)?;
    let reply = match next_frame(&mut leader_connection).await {
        Ok(reply) => reply,
        Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(remote_error(error)),
        Err(_) => return Err(FetchError::Remote(anyhow!("it is not the leader"))),
    };
    let reply = SnapshotReply::decode(reply).map_err(|error| FetchError::Remote(error.into()))?;
    let version = ClusterVersion(reply.cluster_version);
    if version > ClusterVersion::NEWEST {
        return Err(FetchError::Version(UnsupportedVersion(version)));
    }
    Ok(Offer { leader: peer.clone(), cluster_config: reply.cluster_config, leader_connection })
}

impl Offer {
    /// Downloads the snapshot, and stages it next to the node's current state.
    pub(super) async fn download(
        mut self,
        context: &NodeContext,
        peers: &PeerConnections,
    ) -> Result<Snapshot, FetchError> {
        let (sender, frames) = mpsc::channel(QUEUED_FRAMES_MAX);
        let config = Arc::clone(&context.config);
        let staging = tokio::task::spawn_blocking(move || {
            let reader = FrameReader { frames, current: Bytes::new() };
            bbq_store::stage_snapshot(&config.data_dir, reader, &config.store)
        });
        let received = self.receive(peers, sender).await;
        let staged = staging.await.context("cannot unpack the snapshot")?;
        received?;
        let staged = staged.map_err(|error| match error {
            RestoreError::NoSpace { .. } => FetchError::NoSpace,
            error => FetchError::Local(error.into()),
        })?;
        tracing::info!(bytes = staged.bytes, entry = staged.applied.index, "downloaded a snapshot");
        let Self { cluster_config, leader_connection, .. } = self;
        Ok(Snapshot {
            cluster_config,
            applied_index: staged.applied.index,
            version: staged.version,
            leader_connection,
        })
    }

    /// Passes frames on until the last one, or until the unpacking has failed.
    async fn receive(
        &mut self,
        peers: &PeerConnections,
        unpacking: mpsc::Sender<Bytes>,
    ) -> Result<(), FetchError> {
        let mut bytes = 0;
        let mut logged_at = Instant::now();
        loop {
            let frame =
                peers.members.while_trusted(&self.leader, next_frame(&mut self.leader_connection)).await;
            let frame = frame.unwrap_or_else(|| Err(io::Error::other("it is no longer a member")));
            let frame = frame.context("the download was interrupted").map_err(FetchError::Remote)?;
            bytes += frame.len();
            // The caller learns of a failed unpacking from that task.
            if frame.is_empty() || unpacking.send(frame).await.is_err() {
                return Ok(());
            }
            if logged_at.elapsed() >= PROGRESS_INTERVAL {
                logged_at = Instant::now();
                tracing::info!(bytes, "still receiving the snapshot");
            }
        }
    }
}

/// Reads frames as one stream, on a blocking thread.
struct FrameReader {
    frames: mpsc::Receiver<Bytes>,
    /// The unread part of the latest frame.
    current: Bytes,
}

impl Read for FrameReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            self.current = self.frames.blocking_recv().unwrap_or_default();
        }
        let length = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

/// Waits until the running node needs a snapshot, and downloads one from the current leader. `None` if it
/// does not fit beside the node's data.
///
/// # Errors
/// If this binary is too old for the cluster.
pub(super) async fn fetch_when_needed(
    context: &NodeContext,
    peers: &PeerConnections,
    (mut sync_state, leadership): (watch::Receiver<SyncState>, watch::Receiver<Leadership>),
) -> Result<Option<Snapshot>, UnsupportedVersion> {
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
                Ok(snapshot) => return Ok(Some(snapshot)),
                Err(FetchError::NoSpace) => return Ok(None),
                Err(FetchError::Version(error)) => return Err(error),
                Err(error) => delay = error.log(&leader.address),
            }
        }
        sleep(delay).await;
    }
}

impl Snapshot {
    /// Replaces the stopped node's state with the snapshot.
    pub(super) async fn install(self, context: &NodeContext) -> anyhow::Result<Installed> {
        let Self { cluster_config, leader_connection, version, .. } = self;
        let config = Arc::clone(&context.config);
        let installed = tokio::task::spawn_blocking(move || {
            open::retry_while_locked(
                || bbq_store::install_snapshot(&config.data_dir, version, &cluster_config),
                true,
            )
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
    /// Keeps the leader from purging its journal until the restarted node has caught up, has no space for
    /// the entries, or has stopped.
    pub(super) fn pin_journal_until_caught_up(self, mut sync_state: watch::Receiver<SyncState>) {
        tokio::spawn(async move {
            _ = sync_state
                .wait_for(|state| {
                    matches!(
                        state,
                        SyncState::CaughtUp | SyncState::AwaitingPromotion | SyncState::OutOfSpace
                    )
                })
                .await;
            drop(self.0);
        });
    }
}
