//! The queries that a node answers for any key (`bbq-query`).
//!
//! A [`Query`] either asks for the members and gets a [`MemberList`], or carries a [`PeerRequest`] and gets a
//! [`PeerReply`]. All are protobuf, and the last two are [`Sealed`].

use super::secret::Sealed;
use super::trust::MemberList;
use crate::config::ClusterSection;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Query {
    #[prost(uint64, tag = "1")]
    pub(super) cluster: u64,
    /// The index of the sender's own member list.
    #[prost(uint64, tag = "2")]
    pub(super) index: u64,
    /// Whether the sender, a member, runs without `cluster.peers`.
    #[prost(bool, tag = "3")]
    pub(super) peers_unset: bool,
    /// A [`PeerRequest`]. The other fields are then unset.
    #[prost(message, optional, tag = "4")]
    pub(super) peer: Option<Sealed>,
    /// The `host:port` at which the sender, a member, is running now.
    #[prost(string, tag = "5")]
    pub(super) address: String,
    /// The sender's [`moves`](bbq_raft::Node::moves). Release 0.1.0 sends none.
    #[prost(uint64, optional, tag = "6")]
    pub(super) moves: Option<u64>,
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
    /// The highest cluster version that the sender's binary supports.
    #[prost(uint32, tag = "3")]
    pub(super) newest_version: u32,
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
    /// Its `cluster.bootstrap`.
    #[prost(bool, tag = "4")]
    pub(super) bootstrap: bool,
    /// The members, if the sender has been admitted.
    #[prost(message, optional, tag = "5")]
    pub(super) members: Option<MemberList>,
    /// Why the sender has not been admitted.
    #[prost(string, tag = "6")]
    pub(super) problem: String,
    /// The leader's address, if this server follows one.
    #[prost(string, optional, tag = "7")]
    pub(super) leader: Option<String>,
    /// The cluster version, if this server leads; otherwise 0.
    #[prost(uint32, tag = "8")]
    pub(super) cluster_version: u32,
    /// The highest cluster version that this server allows, if it has no cluster.
    #[prost(uint32, tag = "9")]
    pub(super) offer: u32,
}

impl PeerReply {
    /// The reply of a server with these settings and an empty data directory.
    pub(super) fn new(settings: &ClusterSection) -> Self {
        let mut peers = settings.peers.clone();
        peers.sort();
        Self { peers, bootstrap: settings.bootstrap, ..Self::default() }
    }
}
