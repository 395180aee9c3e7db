//! The replicated cluster configuration: members and certificate authority.
//!
//! A [`ConfChange`] is a log entry whose first byte is a tag. It takes effect when the entry is committed,
//! as in raft-rs and etcd. (In §6 of the Raft paper, it takes effect when it is appended.) Each node stores
//! the resulting [`ClusterConfig`] next to its journal, as protobuf.

use std::io;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeV2, ConfState};

use super::entry::MEMBERS_TAG;

/// First byte of an entry that replaces the certificate authority.
const CA_TAG: u8 = 5;

/// All replicated state other than the engine's.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ClusterConfig {
    /// Random id chosen when the cluster is created; 0 on a standalone server.
    #[prost(uint64, tag = "1")]
    pub cluster_id: u64,
    /// Index of the last log entry that changed the configuration.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// All members: voters and learners.
    #[prost(message, repeated, tag = "3")]
    pub nodes: Vec<Node>,
    /// The id for the next node that joins. Ids are never reused.
    #[prost(uint64, tag = "4")]
    pub next_node_id: u64,
    /// Ids of the voters.
    #[prost(uint64, repeated, tag = "5")]
    pub voters: Vec<u64>,
    /// The old voters during joint consensus (§6), when decisions need a majority of both sets.
    #[prost(uint64, repeated, tag = "6")]
    pub voters_outgoing: Vec<u64>,
    /// Ids of the nodes that replicate the log but do not vote.
    #[prost(uint64, repeated, tag = "7")]
    pub learners: Vec<u64>,
    /// Outgoing voters that become learners when joint consensus ends.
    #[prost(uint64, repeated, tag = "8")]
    pub learners_next: Vec<u64>,
    /// The certificate authority that clients trust, with its private key, as PEM. Must not be logged.
    #[prost(bytes = "bytes", tag = "14")]
    pub ca: Bytes,
    /// Whether the members have ever sufficed for [`Self::has_formed`]. Each node sets it by its own `cluster.peers`,
    /// or gets it with a snapshot.
    #[prost(bool, tag = "16")]
    pub has_ever_formed: bool,
}

/// A member of the cluster.
#[derive(Clone, PartialEq, Eq, prost::Message, serde::Serialize, serde::Deserialize)]
pub struct Node {
    /// The node's id, starting at 1.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The `host:port` at which the other nodes reach it.
    #[prost(string, tag = "2")]
    pub address: String,
    /// The Ed25519 public key by which the other nodes authenticate it.
    #[prost(bytes = "vec", tag = "3")]
    pub public_key: Vec<u8>,
    /// How often its address had changed when it took `address`. A copy of its data directory that stayed behind has a
    /// lower count. An older release drops the count, and the node then reports it again.
    #[prost(uint64, tag = "4")]
    #[serde(default)]
    pub moves: u64,
}

impl Node {
    /// Whether this member has moved on, so that `other`, which has its key, runs on an old copy of its data.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        self.address != other.address && self.moves >= other.moves.max(1)
    }
}

/// The member list after a membership change. Travels in the change's `context`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct MemberList {
    #[prost(message, repeated, tag = "1")]
    nodes: Vec<Node>,
    #[prost(uint64, tag = "2")]
    next_node_id: u64,
    /// The node of a [`ConfChange::Reset`]; otherwise 0.
    #[prost(uint64, tag = "15")]
    reset: u64,
}

/// Wire-compatible with raft-rs's `ConfChangeV2`, but encoded and decoded by prost.
#[derive(Clone, PartialEq, prost::Message)]
struct WireConfChange {
    #[prost(int32, tag = "1")]
    transition: i32,
    #[prost(message, repeated, tag = "2")]
    changes: Vec<WireConfChangeSingle>,
    #[prost(bytes = "vec", tag = "3")]
    context: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireConfChangeSingle {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    node: u64,
}

/// The role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Votes in elections and counts towards the quorum.
    Voter,
    /// Replicates the log without voting.
    Learner,
}

/// A change to the [`ClusterConfig`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfChange {
    /// Sets the role of each listed node; `None` removes the node. An empty list ends joint consensus.
    Members(Vec<(Node, Option<Role>)>),
    /// Makes a member that has lost its data a learner, and forgets what it has acknowledged.
    ///
    /// The node does not run Raft meanwhile, so a majority without it commits this entry. From then on, that
    /// majority has every entry that the node may have acknowledged, and refuses any candidate that the node
    /// may have voted for.
    Reset(Node),
    /// Gives a member a new address, and keeps its role.
    Address(Node),
    /// Replaces [`ClusterConfig::ca`].
    Ca(Bytes),
}

impl ClusterConfig {
    /// A configuration in which all `nodes` are voters.
    #[must_use]
    pub fn new(cluster_id: u64, nodes: Vec<Node>) -> Self {
        let voters: Vec<u64> = nodes.iter().map(|node| node.id).collect();
        let next_node_id = voters.iter().max().map_or(1, |last| last + 1);
        Self { cluster_id, nodes, next_node_id, voters, ..Self::default() }
    }

    /// Whether enough of the `listed_peers` of `cluster.peers` have joined for the cluster to serve clients. Always
    /// true without a list. A cluster forms once: neither a removal nor a longer list takes this back.
    #[must_use]
    pub fn has_formed(&self, listed_peers: usize) -> bool {
        listed_peers == 0 || self.has_ever_formed || self.has_most_of(listed_peers)
    }

    fn has_most_of(&self, listed_peers: usize) -> bool {
        let is_replicated = self.voters.len() > 1 && self.voters_outgoing.len() != 1;
        is_replicated && self.nodes.len() > listed_peers / 2
    }

    /// Sets [`Self::has_ever_formed`] if the present members suffice. Returns whether that has changed it.
    pub(super) fn record_forming(&mut self, listed_peers: usize) -> bool {
        let has_just_formed = !self.has_ever_formed && self.has_most_of(listed_peers);
        self.has_ever_formed |= has_just_formed;
        has_just_formed
    }

    /// Whether node `id` has the role that it will keep. That is so for a voter, and for the one of four or
    /// six nodes that stays a learner. The second of two nodes waits for a third, because the first cannot be spared.
    pub(super) fn has_final_role(&self, id: u64) -> bool {
        let is_spare = self.learners == [id] && self.voters.len() > 1 && !self.voters.len().is_multiple_of(2);
        !self.is_joint() && (self.voters.contains(&id) || is_spare)
    }

    /// Whether the cluster is in joint consensus.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Whether the nodes for which `is_included` holds are a quorum. In joint consensus, that takes a majority of the
    /// old voters and one of the new voters (section 6 of the Raft paper).
    #[must_use]
    pub fn is_quorum(&self, is_included: impl Fn(u64) -> bool) -> bool {
        let is_majority =
            |voters: &[u64]| voters.iter().filter(|&&node| is_included(node)).count() > voters.len() / 2;
        is_majority(&self.voters) && (!self.is_joint() || is_majority(&self.voters_outgoing))
    }

    /// The address of node `id`; `None` if it is not a member.
    #[must_use]
    pub fn address(&self, id: u64) -> Option<&str> {
        self.nodes.iter().find(|node| node.id == id).map(|node| node.address.as_str())
    }

    pub(super) fn conf_state(&self) -> ConfState {
        let mut conf_state = ConfState::from((self.voters.clone(), self.learners.clone()));
        (conf_state.voters_outgoing, conf_state.learners_next) =
            (self.voters_outgoing.clone(), self.learners_next.clone());
        conf_state
    }

    /// Applies a committed membership change. `nodes` is `None` when the change ends joint consensus.
    pub(super) fn apply_members(&mut self, conf_state: &ConfState, nodes: Option<MemberList>) {
        (self.voters, self.learners) = (conf_state.voters.clone(), conf_state.learners.clone());
        (self.voters_outgoing, self.learners_next) =
            (conf_state.voters_outgoing.clone(), conf_state.learners_next.clone());
        if let Some(MemberList { nodes, next_node_id, .. }) = nodes {
            (self.nodes, self.next_node_id) = (nodes, next_node_id);
        }
    }
}

impl ConfChange {
    /// Whether the change would admit a node that `config` no longer allows. The caller's own check may be
    /// older than the previous membership change.
    pub(super) fn is_outdated(&self, config: &ClusterConfig) -> bool {
        match self {
            Self::Reset(node) | Self::Address(node) => config.address(node.id).is_none(),
            Self::Members(_) | Self::Ca(_) => false,
        }
    }

    /// Encodes the change as the payload of a log entry.
    ///
    /// ```text
    /// | 2 u8 | WireConfChange as protobuf, or nothing to end joint consensus |
    /// | 5 u8 | the certificate authority as PEM |
    /// ```
    pub(super) fn encode_payload(&self, config: &ClusterConfig) -> Bytes {
        let (tag, bytes) = match self {
            Self::Members(changes) if changes.is_empty() => (MEMBERS_TAG, Vec::new()),
            Self::Members(changes) => (MEMBERS_TAG, encode_members(config, changes, 0)),
            Self::Ca(ca) => (CA_TAG, ca.to_vec()),
            Self::Address(node) => {
                let role = if config.voters.contains(&node.id) { Role::Voter } else { Role::Learner };
                (MEMBERS_TAG, encode_members(config, &[(node.clone(), Some(role))], 0))
            }
            Self::Reset(node) => {
                (MEMBERS_TAG, encode_members(config, &[(node.clone(), Some(Role::Learner))], node.id))
            }
        };
        [vec![tag], bytes].concat().into()
    }
}

fn encode_members(config: &ClusterConfig, changes: &[(Node, Option<Role>)], reset: u64) -> Vec<u8> {
    let ClusterConfig { mut nodes, mut next_node_id, .. } = config.clone();
    let mut change = WireConfChange::default();
    for (node, role) in changes {
        nodes.retain(|member| member.id != node.id);
        if role.is_some() {
            nodes.push(node.clone());
        }
        next_node_id = next_node_id.max(node.id + 1);
        // The values of raft-rs's `ConfChangeType`.
        let kind = match role {
            Some(Role::Voter) => 0,
            None => 1,
            Some(Role::Learner) => 2,
        };
        change.changes.push(WireConfChangeSingle { kind, node: node.id });
    }
    nodes.sort_by_key(|node| node.id);
    // Changing several nodes at once needs joint consensus, which the leader ends on a later tick.
    change.transition = if changes.len() > 1 { ConfChangeTransition::Explicit as i32 } else { 0 };
    change.context = MemberList { nodes, next_node_id, reset }.encode_to_vec();
    change.encode_to_vec()
}

/// Decodes a membership entry into the changes for raft-rs and, if present, the new member list.
pub(super) fn decode_members(data: &Bytes) -> io::Result<(Vec<ConfChangeV2>, Option<MemberList>)> {
    let wire = WireConfChange::decode(data.clone()).map_err(io::Error::other)?;
    let mut change = ConfChangeV2::default();
    change.set_transition(match wire.transition {
        0 => ConfChangeTransition::Auto,
        _ => ConfChangeTransition::Explicit,
    });
    let single = |WireConfChangeSingle { kind, node }: &WireConfChangeSingle| {
        use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
        let mut single = ConfChangeSingle { node_id: *node, ..ConfChangeSingle::default() };
        single.set_change_type(
            [AddNode, RemoveNode, AddLearnerNode][usize::try_from(*kind).unwrap_or(0).min(2)],
        );
        single
    };
    change.changes = wire.changes.iter().map(single).collect::<Vec<_>>().into();
    if wire.context.is_empty() {
        return Ok((vec![change], None));
    }
    let nodes = MemberList::decode(&wire.context[..]).map_err(io::Error::other)?;
    // raft-rs forgets a node's progress only when the node is removed.
    let removal = (nodes.reset != 0).then(|| {
        let changes = vec![single(&WireConfChangeSingle { kind: 1, node: nodes.reset })].into();
        ConfChangeV2 { changes, ..ConfChangeV2::default() }
    });
    Ok((removal.into_iter().chain([change]).collect(), Some(nodes)))
}

/// The new certificate authority, if `payload` is such an entry.
pub(super) fn decode_ca(payload: &Bytes) -> Option<Bytes> {
    payload.strip_prefix(&[CA_TAG]).map(Bytes::copy_from_slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(voters: &[u64], learners: &[u64]) -> ClusterConfig {
        let nodes = voters.iter().chain(learners).map(|&id| Node { id, ..Node::default() }).collect();
        ClusterConfig { voters: voters.to_vec(), learners: learners.to_vec(), ..ClusterConfig::new(7, nodes) }
    }

    #[test]
    fn in_joint_consensus_a_quorum_needs_a_majority_of_the_old_voters_too() {
        let grown = config(&[1, 2, 3, 4, 5], &[]);
        let joint = ClusterConfig { voters_outgoing: vec![1, 2, 3], ..grown.clone() };
        assert!(grown.is_quorum(|node| node >= 3));
        assert!(!joint.is_quorum(|node| node >= 3));
        assert!(!joint.is_quorum(|node| node <= 2));
        assert!(joint.is_quorum(|node| node >= 2));
    }

    #[test]
    fn a_learner_has_its_final_role_only_as_the_spare_of_an_even_number() {
        assert!(config(&[1, 2, 4], &[]).has_final_role(4));
        assert!(config(&[1, 2, 3], &[4]).has_final_role(4));
        assert!(!config(&[1, 2], &[4]).has_final_role(4));
        assert!(!config(&[1], &[4]).has_final_role(4));
        assert!(!config(&[1], &[2, 4]).has_final_role(4));
        assert!(!config(&[1, 2, 3], &[]).has_final_role(4), "the node does not know of its admission yet");
        let joint = ClusterConfig { voters_outgoing: vec![1], ..config(&[1, 2, 4], &[]) };
        assert!(!joint.has_final_role(4));
    }

    #[test]
    fn a_cluster_that_has_formed_stays_so_with_fewer_members_or_more_peers() {
        let mut founder = config(&[1], &[2]);
        assert!(!founder.record_forming(0) && !founder.has_formed(3));
        let mut formed = config(&[1, 2, 3], &[]);
        assert!(!formed.record_forming(7) && formed.record_forming(4));
        assert!(formed.has_formed(7));
        formed.apply_members(&config(&[1], &[]).conf_state(), None);
        assert!(formed.has_formed(4));
    }
}
