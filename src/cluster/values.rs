//! Repair of single values: a member that finds a damaged message body asks its peers for their copies. It keeps
//! voting and serving meanwhile, and only the reads that need the value wait.
//!
//! On a connection of its own, it sends a [`Request`] for each value, and gets a [`Reply`] to each.

use std::time::Duration;

use anyhow::Context as _;
use bbq_raft::Node;
use bbq_store::{ValueCopy, ValueRepair, ValueRequest};
use bbq_transport::nodes::FramedConnection;
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use prost::Message as _;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::peers::{PeerConnections, Purpose};

const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a peer may take to accept the connection, or to answer.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a node warns that it still lacks a value.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// See [`ValueRequest`].
#[derive(Clone, PartialEq, prost::Message)]
struct Request {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(uint64, repeated, tag = "2")]
    tracked: Vec<u64>,
    #[prost(uint64, tag = "3")]
    untracked_from: u64,
    #[prost(uint64, tag = "4")]
    end: u64,
}

/// See [`ValueCopy`].
#[derive(Clone, PartialEq, prost::Message)]
struct Reply {
    /// Empty if the peer has no intact copy.
    #[prost(bytes = "vec", tag = "1")]
    value: Vec<u8>,
    #[prost(uint64, tag = "2")]
    cursor: u64,
}

/// Replaces the values that this node finds damaged. Never returns.
pub(super) async fn fetch_when_needed(peers: &PeerConnections, repair: &ValueRepair) {
    metrics::counter!("bbq_cluster_repaired_values_total").increment(0);
    let mut warn_at = None;
    let mut missing = 0;
    loop {
        metrics::gauge!("bbq_cluster_damaged_values").set(missing as f64);
        repair.until_needed().await;
        let store = repair.clone();
        // A failure of the state database stops the node by another path.
        let requests = spawn_blocking(move || store.requests().ok()).await;
        let mut requests = requests.ok().flatten().unwrap_or_default();
        for peer in peers.members.peers() {
            if !requests.is_empty()
                && let Err(error) = fetch(peers, &peer, repair, &mut requests).await
            {
                tracing::debug!(peer.id, "cannot ask for a copy of a damaged value: {error:#}");
            }
        }
        missing = requests.len();
        if missing == 0 || peers.members.peers().is_empty() {
            warn_at = None;
        } else if Instant::now() >= *warn_at.get_or_insert(Instant::now() + WARNING_INTERVAL) {
            warn_at = None;
            tracing::error!(
                values = missing,
                "no other node has provided a copy of the damaged messages, so their queue waits; start the nodes \
                 that are down. If the copies of all nodes are damaged, purge the queue or restore a backup"
            );
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Asks `peer` for each of `requests`, and removes those that it could answer.
async fn fetch(
    peers: &PeerConnections,
    peer: &Node,
    repair: &ValueRepair,
    requests: &mut Vec<ValueRequest>,
) -> anyhow::Result<()> {
    let mut connection = timeout(PEER_TIMEOUT, peers.connect(peer, Purpose::Values)).await??;
    for request in requests.clone() {
        let ValueRequest { key, tracked, untracked_from, end } = request.clone();
        let ask = async {
            connection
                .send(Bytes::from(Request { key, tracked, untracked_from, end }.encode_to_vec()))
                .await?;
            anyhow::Ok(Reply::decode(connection.next().await.context("it closed the connection")??)?)
        };
        let Reply { value, cursor } = timeout(PEER_TIMEOUT, ask).await??;
        if !value.is_empty() && repair.replace(&request, ValueCopy { value, cursor }).await {
            metrics::counter!("bbq_cluster_repaired_values_total").increment(1);
            tracing::warn!(
                from_node = peer.id,
                "replaced a damaged value with a peer's copy; check the disk"
            );
            requests.retain(|other| *other != request);
        }
    }
    Ok(())
}

/// Answers a member's requests until it closes the connection.
pub(super) async fn serve(repair: ValueRepair, mut connection: FramedConnection) -> anyhow::Result<()> {
    while let Some(frame) = connection.next().await {
        let Request { key, tracked, untracked_from, end } = Request::decode(frame?)?;
        let store = repair.clone();
        let copy = spawn_blocking(move || store.copy(&ValueRequest { key, tracked, untracked_from, end }));
        // The store reports its own damage.
        let ValueCopy { value, cursor } = copy.await?.ok().flatten().unwrap_or_default();
        connection.send(Bytes::from(Reply { value, cursor }.encode_to_vec())).await?;
    }
    Ok(())
}
