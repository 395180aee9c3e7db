//! The queries that a node answers for any key (`bbq-query`), and the entry point of all inbound
//! connections from other nodes.
//!
//! A [`Query`] asks for the members, and gets a [`MemberList`]; or redeems a join token, and gets a [`JoinReply`]; or
//! is a listed peer's [`PeerRequest`], and gets a [`PeerReply`]. All are protobuf, and the last two are [`Sealed`].

use std::sync::Arc;

use bbq_transport::nodes::{Admission, FramedConnection, NodeHandler, NodeKey, RemoteNode};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message as _;

use super::peers::Purpose;
use super::secret::Sealed;
use super::trust::MemberList;
use super::{Cluster, admission, snapshot, values};
use crate::config::ClusterSection;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Query {
    #[prost(uint64, tag = "1")]
    pub(super) cluster: u64,
    /// The index of the sender's own member list.
    #[prost(uint64, tag = "2")]
    pub(super) index: u64,
    #[prost(message, optional, tag = "3")]
    pub(super) join: Option<JoinRequest>,
    /// A [`PeerRequest`]. The other fields are then unset.
    #[prost(message, optional, tag = "4")]
    pub(super) peer: Option<Sealed>,
    /// The `host:port` at which the sender, a member, is running now.
    #[prost(string, tag = "5")]
    pub(super) address: String,
}

/// Comes from a listed peer that is not a member yet.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PeerRequest {
    /// The sender's entry in `cluster.peers`.
    #[prost(string, tag = "1")]
    pub(super) address: String,
    /// If false, the sender only wants to know whether there is a cluster.
    #[prost(bool, tag = "2")]
    pub(super) wants_to_join: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PeerReply {
    /// The id of this server's cluster; 0 if it has none.
    #[prost(uint64, tag = "1")]
    pub(super) cluster: u64,
    /// Whether this server has no cluster, but the data of a standalone server.
    #[prost(bool, tag = "2")]
    pub(super) has_data: bool,
    /// Its `cluster.peers`, sorted.
    #[prost(string, repeated, tag = "3")]
    pub(super) peers: Vec<String>,
    /// Its `cluster.may_found`.
    #[prost(bool, tag = "4")]
    pub(super) may_found: bool,
    /// The members, if the sender has been admitted.
    #[prost(message, optional, tag = "5")]
    pub(super) members: Option<MemberList>,
    /// Why the sender has not been admitted.
    #[prost(string, tag = "6")]
    pub(super) problem: String,
}

impl PeerReply {
    /// The reply of a server with these settings and an empty data directory.
    pub(super) fn new(settings: &ClusterSection) -> Self {
        let mut peers = settings.peers.clone();
        peers.sort();
        Self { peers, may_found: settings.may_found, ..Self::default() }
    }
}

/// Asks to add the sender, with the key that it has proved.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct JoinRequest {
    /// The id that the join token reserves.
    #[prost(uint64, tag = "1")]
    pub(super) node: u64,
    /// The sender's public key, signed with the join token's secret.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) signature: Vec<u8>,
    /// The `host:port` at which the other nodes reach the sender.
    #[prost(string, tag = "3")]
    pub(super) address: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct JoinReply {
    /// The members, if the join token is valid. The sender has joined if its key is among them.
    #[prost(message, optional, tag = "1")]
    pub(super) members: Option<MemberList>,
    /// Why the sender has not joined.
    #[prost(string, tag = "2")]
    pub(super) problem: String,
    /// Whether asking again, or asking another member, is pointless.
    #[prost(bool, tag = "3")]
    pub(super) is_final: bool,
}

/// Implements [`NodeHandler`].
pub(super) struct InboundNodes(pub(super) Arc<Cluster>);

impl NodeHandler for InboundNodes {
    fn key(&self) -> Option<NodeKey> {
        let members = &self.0.peers.members;
        let admits_peers = self.0.context.config.cluster.secret_file.is_some();
        if members.membership().is_none() && !admits_peers {
            members.log.warn_rarely(
                "a cluster's node expects a member at this address, but this server is standalone. If it \
                 was that member and has lost its data directory, stop it, remove the member \
                 (`bbq cluster remove`), and let it join again with an empty data directory. With \
                 cluster.peers, a node does that by itself",
            );
            return None;
        }
        Some(self.0.node_key())
    }

    fn on_dialed(&self, server_name: &str) {
        self.0.on_dialed(server_name);
    }

    fn admit<'a>(&'a self, remote: &'a RemoteNode) -> BoxFuture<'a, Option<Admission>> {
        Box::pin(self.0.peers.members.admit(remote))
    }

    fn serve_frames(&self, node: u64, remote: RemoteNode, connection: FramedConnection) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match self.0.peers.serve_inbound(node, &remote, connection).await {
                Some((Purpose::Snapshot, connection)) => {
                    if let Err(error) = snapshot::serve(&self.0, node, &remote, connection).await {
                        tracing::info!(node, "cannot send a snapshot to another node: {error:#}");
                    }
                }
                Some((Purpose::Values, connection)) => {
                    let repair = self.0.lock_node().as_ref().map(|node| node.value_repair.clone());
                    if let Some(repair) = repair
                        && let Err(error) = values::serve(repair, connection).await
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
            let own_cluster = members.membership()?.cluster;
            let Some(query) = query.filter(|query| query.cluster == own_cluster) else {
                members.log.refused(&remote, "its query is malformed or meant for another cluster");
                return None;
            };
            let reply = match query.join {
                None => {
                    members.on_address(&remote, &query.address);
                    members.answer(&remote, query.index)?.encode_to_vec()
                }
                // In its own task, so that a join is logged even if its connection breaks.
                Some(request) => {
                    let join = tokio::spawn(admission::redeem(Arc::clone(&self.0), remote, request));
                    join.await.ok()?.encode_to_vec()
                }
            };
            Some(reply.into())
        })
    }
}
