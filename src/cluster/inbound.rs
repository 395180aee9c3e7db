//! The entry point of all inbound connections from other nodes.
//!
//! Any key may send a query. Only members get a link for Raft messages, a snapshot, or copies of values.

use std::sync::Arc;

use anyhow::Context as _;
use bbq_broker::wall_clock;
use bbq_raft::{ConfChange, NodeCommand};
use bbq_store::BackupRequest;
use bbq_transport::nodes::{Admission, Link, NodeHandler, NodeKey, RemoteNode};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use prost::Message as _;
use tokio::sync::oneshot;

use super::handle::Cluster;
use super::peers::Purpose;
use super::query::Query;
use super::snapshot::{SILENCE_TIMEOUT, SnapshotReply, SnapshotRequest, next_frame, send_frame};
use super::{admission, values};
use crate::service;

impl Cluster {
    /// The handler for inbound connections from other nodes.
    #[must_use]
    pub fn peer_connection_handler(self: &Arc<Self>) -> Arc<dyn NodeHandler> {
        Arc::new(InboundNodes(Arc::clone(self)))
    }
}

/// Implements [`NodeHandler`].
struct InboundNodes(Arc<Cluster>);

impl NodeHandler for InboundNodes {
    fn key(&self) -> Option<NodeKey> {
        let members = &self.0.peers.members;
        let admits_peers = self.0.context.config.cluster.secret_file.is_some();
        if members.identity().is_none() && !admits_peers {
            members.log.warn_rarely(
                "another node has dialed this server, which is standalone and has no cluster.secret_file. If it \
                 was a member and has lost its data, restart it with cluster.peers and an empty data directory",
            );
            return None;
        }
        Some(self.0.node_key())
    }

    fn admit<'a>(&'a self, remote: &'a RemoteNode) -> BoxFuture<'a, Option<Admission>> {
        Box::pin(self.0.peers.members.admit(remote))
    }

    fn serve_link(&self, node: u64, remote: RemoteNode, link: Link) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match self.0.peers.serve_inbound(node, &remote, link).await {
                Some((Purpose::Snapshot, link)) => {
                    if let Err(error) = send_snapshot(&self.0, node, &remote, link).await {
                        tracing::info!(node, "cannot send a snapshot to another node: {error:#}");
                    }
                }
                Some((Purpose::Values, link)) => {
                    let repair = self.0.lock_node().as_ref().map(|node| node.value_repair.clone());
                    if let Some(repair) = repair
                        && let Err(error) = values::serve(repair, link).await
                    {
                        tracing::debug!(node, "cannot send a copy of a value to another node: {error:#}");
                    }
                }
                Some((Purpose::Raft, _)) | None => {}
            }
        })
    }

    fn answer(&self, remote: RemoteNode, query: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let members = &self.0.peers.members;
            let mut query = Query::decode(query).ok();
            if let Some(sealed) = query.as_mut().and_then(|query| query.peer.take()) {
                // In its own task, so that a broken connection does not interrupt the replacement of a member.
                let reply = tokio::spawn(admission::answer_peer(Arc::clone(&self.0), remote, sealed));
                return Some(reply.await.ok()??.encode_to_vec().into());
            }
            let own_cluster = members.identity()?.cluster;
            let Some(query) = query.filter(|query| query.cluster == own_cluster) else {
                members.log.refused(&remote, "its query is malformed or meant for another cluster");
                return None;
            };
            members.on_query(&remote, &query);
            Some(members.answer(&remote, query.index)?.encode_to_vec().into())
        })
    }
}

/// Sends a snapshot to node `to` if this node is the leader. Then retains the journal until the follower
/// closes the link or falls silent.
async fn send_snapshot(
    cluster: &Cluster,
    to: u64,
    remote: &RemoteNode,
    mut link: Link,
) -> anyhow::Result<()> {
    let request = SnapshotRequest::decode(next_frame(&mut link).await.context("no request came")?)?;
    link.reader.set_silence_timeout(SILENCE_TIMEOUT);
    cluster.repair_requests.record(to, request);
    // The node is new or damaged, so what it has acknowledged must stop counting first.
    if request.has_no_data {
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
        created_at: wall_clock(),
        cluster_id: cluster.config().cluster_id,
        messages_bytes: 0,
        reply,
    }));
    // The request is dropped if this node is not the leader, or is stopping.
    let Ok(exported) = exported.await else { return Ok(()) };
    let mut chunks = Box::pin(service::backup_chunks(exported?, || ()));
    // Read the configuration and the version only now, so that they include every change that the checkpoint covers.
    let status = cluster.status().await?;
    let reply = SnapshotReply {
        cluster_config: status.config.encode_to_vec().into(),
        cluster_version: status.upgrade.version.0,
    };
    cluster.peers.members.log.sending_snapshot(to, remote);
    send_frame(&mut link, Bytes::from(reply.encode_to_vec())).await?;
    while let Some(chunk) = chunks.next().await {
        send_frame(&mut link, chunk?).await?;
    }
    send_frame(&mut link, Bytes::new()).await?;
    link.reader.until_lost().await;
    drop(journal_pin);
    Ok(())
}
