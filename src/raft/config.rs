//! The charter: who belongs to the cluster, and what else its members agree upon besides the queues.
//!
//! It changes when an entry that says so is committed. Each node keeps it beside its journal, as the protobuf message below.

use std::io;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeV2, ConfState};

use super::log::MEMBERS;

/// The first byte of an entry with all tokens.
const TOKENS: u8 = 3;
/// The first byte of an entry with a new level.
const VERSION: u8 = 4;

/// The state that the nodes agree upon besides the queues.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ClusterConfig {
    /// Names the cluster.
    #[prost(uint64, tag = "1")]
    pub cluster_id: u64,
    /// The entry that changed it last.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// All members.
    #[prost(message, repeated, tag = "3")]
    pub nodes: Vec<Node>,
    /// The number of the next node that joins. None is given twice.
    #[prost(uint64, tag = "4")]
    pub next_node_id: u64,
    /// The numbers of those that vote.
    #[prost(uint64, repeated, tag = "5")]
    pub voters: Vec<u64>,
    /// While voters change: who voted before. Both majorities have to agree.
    #[prost(uint64, repeated, tag = "6")]
    pub voters_outgoing: Vec<u64>,
    /// Those that have everything and no vote.
    #[prost(uint64, repeated, tag = "7")]
    pub learners: Vec<u64>,
    /// Voters that will be learners once the change is made.
    #[prost(uint64, repeated, tag = "8")]
    pub learners_next: Vec<u64>,
    /// The file of tokens.
    #[prost(bytes = "bytes", tag = "9")]
    pub tokens: Bytes,
    /// Every member can carry out entries of this level, and leaders write no newer ones.
    #[prost(uint32, tag = "10")]
    pub feature_version: u32,
}

/// A member.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Node {
    /// Its number.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Where others reach it: a host and a port.
    #[prost(string, tag = "2")]
    pub address: String,
}

/// The part of an entry that describes the nodes, apart from their votes.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Nodes {
    #[prost(message, repeated, tag = "1")]
    nodes: Vec<Node>,
    #[prost(uint64, tag = "2")]
    next: u64,
}

/// How the library has changes of votes.
#[derive(Clone, PartialEq, prost::Message)]
struct VoterChange {
    #[prost(int32, tag = "1")]
    transition: i32,
    #[prost(message, repeated, tag = "2")]
    changes: Vec<VoteChange>,
    #[prost(bytes = "vec", tag = "3")]
    context: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct VoteChange {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    node: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It votes.
    Voter,
    /// It has everything and does not vote.
    Learner,
}

/// A change of the charter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfChange {
    /// These nodes become voters or learners, or they leave. An empty list completes the last such change.
    Members(Vec<(Node, Option<Role>)>),
    /// These are all tokens from now on.
    Tokens(Bytes),
    /// Entries may have this level from now on.
    FeatureVersion(u32),
}

impl ClusterConfig {
    /// The charter of a cluster of nodes that all vote.
    #[must_use]
    pub fn new(cluster: u64, nodes: Vec<Node>) -> Self {
        let voters: Vec<u64> = nodes.iter().map(|node| node.id).collect();
        let next = voters.iter().max().map_or(1, |last| last + 1);
        Self {
            cluster_id: cluster,
            nodes,
            next_node_id: next,
            voters,
            feature_version: super::FEATURE_VERSION,
            ..Self::default()
        }
    }

    /// Whether voters are being changed.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Where a member is reached.
    #[must_use]
    pub fn address(&self, number: u64) -> Option<&str> {
        self.nodes.iter().find(|node| node.id == number).map(|node| node.address.as_str())
    }

    pub(super) fn votes(&self) -> ConfState {
        let mut votes = ConfState::from((self.voters.clone(), self.learners.clone()));
        (votes.voters_outgoing, votes.learners_next) =
            (self.voters_outgoing.clone(), self.learners_next.clone());
        votes
    }

    /// Members have changed.
    pub(super) fn decide_members(&mut self, votes: &ConfState, nodes: Option<Nodes>) {
        (self.voters, self.learners) = (votes.voters.clone(), votes.learners.clone());
        (self.voters_outgoing, self.learners_next) =
            (votes.voters_outgoing.clone(), votes.learners_next.clone());
        if let Some(Nodes { nodes, next }) = nodes {
            (self.nodes, self.next_node_id) = (nodes, next);
        }
    }
}

impl ConfChange {
    /// The entry that makes it.
    pub(super) fn payload(&self, charter: &ClusterConfig) -> Bytes {
        let (kind, bytes) = match self {
            Self::Tokens(tokens) => (TOKENS, tokens.to_vec()),
            Self::FeatureVersion(level) => (VERSION, level.to_be_bytes().to_vec()),
            Self::Members(changes) if changes.is_empty() => (MEMBERS, Vec::new()),
            Self::Members(changes) => (MEMBERS, members(charter, changes)),
        };
        [vec![kind], bytes].concat().into()
    }
}

fn members(charter: &ClusterConfig, changes: &[(Node, Option<Role>)]) -> Vec<u8> {
    let ClusterConfig { mut nodes, next_node_id: mut next, .. } = charter.clone();
    let mut votes = VoterChange::default();
    for (node, role) in changes {
        nodes.retain(|known| known.id != node.id);
        if role.is_some() {
            nodes.push(node.clone());
        }
        next = next.max(node.id + 1);
        // In the order of the library: a voter, none, a learner.
        let kind = match role {
            Some(Role::Voter) => 0,
            None => 1,
            Some(Role::Learner) => 2,
        };
        votes.changes.push(VoteChange { kind, node: node.id });
    }
    nodes.sort_by_key(|node| node.id);
    // Several at once need both majorities for a while, until the leader completes it.
    votes.transition = if changes.len() > 1 { ConfChangeTransition::Explicit as i32 } else { 0 };
    votes.context = Nodes { nodes, next }.encode_to_vec();
    votes.encode_to_vec()
}

/// Decodes an entry that changes the nodes: the change of votes for the Raft library, and the [`Nodes`] if it has them.
pub(super) fn read_members(data: &Bytes) -> io::Result<(ConfChangeV2, Option<Nodes>)> {
    let votes = VoterChange::decode(data.clone()).map_err(io::Error::other)?;
    let mut change = ConfChangeV2::default();
    change.set_transition(match votes.transition {
        0 => ConfChangeTransition::Auto,
        _ => ConfChangeTransition::Explicit,
    });
    let single = |VoteChange { kind, node }: &VoteChange| {
        use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
        let mut single = ConfChangeSingle { node_id: *node, ..ConfChangeSingle::default() };
        single.set_change_type(
            [AddNode, RemoveNode, AddLearnerNode][usize::try_from(*kind).unwrap_or(0).min(2)],
        );
        single
    };
    change.changes = votes.changes.iter().map(single).collect::<Vec<_>>().into();
    if votes.context.is_empty() {
        return Ok((change, None));
    }
    let nodes = Nodes::decode(&votes.context[..]).map_err(io::Error::other)?;
    Ok((change, Some(nodes)))
}

/// The level in an entry, if it has one.
pub(super) fn read_level(payload: &Bytes) -> Option<u32> {
    match payload[..] {
        [VERSION, a, b, c, d] => Some(u32::from_be_bytes([a, b, c, d])),
        _ => None,
    }
}

/// The tokens of an entry, if it has any.
pub(super) fn read_tokens(payload: &Bytes) -> Option<Bytes> {
    (payload.first() == Some(&TOKENS)).then(|| payload.slice(1..))
}
