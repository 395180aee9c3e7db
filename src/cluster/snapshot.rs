//! Copies: a node that is new, or was away for too long, gets the leader's latest checkpoint, and the journal from there on.
//!
//! It votes while it fetches: without it, the others may find no majority. The leader keeps the journal that follows the copy until the
//! connection over which it went ends, so the node keeps that open until it is level.

use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bbq_store::{self as store, BackupOrder};
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

use super::membership::Membership;
use super::opening::{self, NodeContext, Started};
use super::peers::{PeerConnections, REMOVED};
use super::{Cluster, Leadership, NodeCommand};
use crate::raft::{ClusterConfig, SyncState};
use crate::service;
use crate::transport::nodes::FramedConnection;

/// Where the copy goes until its rows are.
const FILE: &str = "install.backup";

/// How long to wait before the next try to get one.
const PAUSE: Duration = Duration::from_secs(1);
/// The same if this node could not take it. Each try fetches everything, and somebody has to make room first.
const PAUSE_FOR_ROOM: Duration = Duration::from_secs(15);
/// A new node that gets none for so long says so.
const PATIENCE: Duration = Duration::from_secs(60);

/// A copy that lies beside what this node has.
pub(super) struct Copy {
    charter: Bytes,
    /// The last entry that it has.
    applied: u64,
    /// Open as long as the leader has to keep what follows.
    source: FramedConnection,
}

/// Why there is no copy.
enum NoCopy {
    /// The other node gives none now. That passes, or another one does.
    NotGiven(anyhow::Error),
    /// This node can't take it.
    NotTaken(anyhow::Error),
}

impl From<anyhow::Error> for NoCopy {
    fn from(error: anyhow::Error) -> Self {
        Self::NotTaken(error)
    }
}

/// Sends another node a copy, if this one leads: the charter, a backup, and an empty frame.
pub(super) async fn give(cluster: &Cluster, mut frames: FramedConnection) -> anyhow::Result<()> {
    let journal = Arc::new(());
    let (reply, copied) = oneshot::channel();
    cluster.send_command(NodeCommand::Snapshot(BackupOrder {
        hold: Arc::new(()),
        journal: Some(Arc::clone(&journal)),
        made_at: super::wall_clock(),
        messages_bytes: 0,
        reply,
    }));
    let Ok(copied) = copied.await else { return Ok(()) };
    let mut pieces = Box::pin(service::pieces(copied?, || ()));
    // Later than the copy, it has all changes of the members that the copy has.
    let charter = cluster.status().await?.config;
    frames.send(Bytes::from(prost::Message::encode_to_vec(&charter))).await?;
    while let Some(piece) = pieces.next().await {
        frames.send(piece?).await?;
    }
    frames.send(Bytes::new()).await?;
    frames.next().await;
    drop(journal);
    Ok(())
}

/// Gets a copy from a node, if that leads. Otherwise the log says why not, and how long to wait before the next try.
async fn try_fetch(
    home: &NodeContext,
    links: &PeerConnections,
    (node, address): (u64, &str),
) -> Result<Copy, Duration> {
    let path = home.config.data_dir.join(FILE);
    let fetched = fetch(home, links, (node, address), &path).await;
    if fetched.is_err() {
        // Or it takes the room that the next one needs.
        _ = std::fs::remove_file(&path);
    }
    match fetched {
        Ok(copy) => Ok(copy),
        Err(NoCopy::NotGiven(error)) => {
            tracing::info!(address, "no copy of the cluster's state from this node: {error:#}");
            Err(PAUSE)
        }
        Err(NoCopy::NotTaken(error)) => {
            tracing::warn!(address, "no copy of the cluster's state yet: {error:#}");
            Err(PAUSE_FOR_ROOM)
        }
    }
}

async fn fetch(
    home: &NodeContext,
    links: &PeerConnections,
    (node, address): (u64, &str),
    path: &Path,
) -> Result<Copy, NoCopy> {
    let not_given = |why: &'static str| NoCopy::NotGiven(anyhow!(why));
    let asked = links.request_snapshot(node, address).await;
    let mut source = asked.map_err(|error| NoCopy::NotGiven(error.into()))?;
    let charter =
        source.next().await.and_then(Result::ok).ok_or_else(|| not_given("it does not lead"))?.freeze();
    if charter == REMOVED {
        links.mark_removed();
        return Err(anyhow!("this node is no member any more").into());
    }
    let mut file = std::fs::File::create(path).context("this node's disk")?;
    let mut bytes = 0;
    loop {
        let piece =
            source.next().await.and_then(Result::ok).ok_or_else(|| not_given("the copy broke off"))?;
        if piece.is_empty() {
            break;
        }
        bytes += piece.len();
        file.write_all(&piece).context("this node's disk")?;
    }
    drop(file);
    let config = Arc::clone(&home.config);
    let path = path.to_owned();
    let built = tokio::task::spawn_blocking(move || {
        let built = store::build_beside(&config.data_dir, &path, &config.store);
        std::fs::remove_file(&path)?;
        anyhow::Ok(built?)
    });
    let applied = built.await.context("building the state failed")??.applied.index;
    tracing::info!(bytes, entry = applied, "got a copy of the cluster's state");
    Ok(Copy { charter, applied, source })
}

/// Gets a copy for a node that has nothing, however long it takes until somebody leads.
pub(super) async fn first(home: &NodeContext, links: &PeerConnections, membership: &Membership) -> Copy {
    let mut told = Instant::now();
    loop {
        let mut pause = PAUSE;
        for address in &membership.others {
            match try_fetch(home, links, (0, address)).await {
                Ok(copy) => return copy,
                Err(at_least) => pause = pause.max(at_least),
            }
        }
        if told.elapsed() >= PATIENCE {
            told = Instant::now();
            let nodes = membership.others.join(", ");
            tracing::warn!(
                nodes,
                "this node still waits for a copy of the cluster's state: are most of its nodes up?"
            );
        }
        sleep(pause).await;
    }
}

/// Waits until the running node needs a copy, and gets it from whoever leads then.
pub(super) async fn once_behind(
    home: &NodeContext,
    links: &PeerConnections,
    (mut standing, office, charter): (
        watch::Receiver<SyncState>,
        watch::Receiver<Leadership>,
        watch::Receiver<ClusterConfig>,
    ),
) -> Copy {
    loop {
        if standing.wait_for(|standing| *standing == SyncState::NeedsSnapshot).await.is_err() {
            return std::future::pending().await;
        }
        let leader = if let Leadership::Remote(leader) = *office.borrow() { leader } else { 0 };
        let address = charter.borrow().address(leader).map(str::to_owned);
        let mut pause = PAUSE;
        if let Some(address) = address {
            tracing::info!(
                "this node was away for so long that it needs a new copy of everything, which it gets now"
            );
            match try_fetch(home, links, (leader, &address)).await {
                Ok(copy) => return copy,
                Err(at_least) => pause = at_least,
            }
        }
        sleep(pause).await;
    }
}

/// Begins a node with a copy, unless the last one had as much: then it must not lose what it confirmed since.
pub(super) async fn begin(
    home: &NodeContext,
    links: &Arc<PeerConnections>,
    (copy, last): (Copy, Option<u64>),
) -> anyhow::Result<Started> {
    let Copy { charter, applied, source } = copy;
    if last.is_none_or(|last| last < applied) {
        let config = Arc::clone(&home.config);
        let taken = tokio::task::spawn_blocking(move || {
            opening::unlocked(|| store::take_over(&config.data_dir, &charter), true)
        });
        taken.await??;
    }
    let started = opening::open(home, links, Membership::load(&home.config.data_dir)?).await?;
    let mut standing = started.1.sync_state.clone();
    tokio::spawn(async move {
        // If the node ends before, it needs another copy.
        _ = standing.wait_for(|standing| *standing == SyncState::CaughtUp).await;
        drop(source);
    });
    Ok(started)
}
