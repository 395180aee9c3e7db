//! The cluster as one node sees it: for `bbq cluster status`, and for metrics.

use crate::raft::replica::Replica;
use crate::raft::{ClusterConfig, NodeReport, RaftNode};

/// The cluster as one node sees it.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// Its members, and who votes.
    pub config: ClusterConfig,
    pub leader: Option<u64>,
    /// The last entry.
    pub last_index: u64,
    /// The last entry that is agreed upon.
    pub commit_index: u64,
    /// All nodes, unless another one leads: nodes that follow don't write to each other.
    pub nodes: Vec<NodeStatus>,
}

/// This node's view of another node.
#[derive(Clone, Copy, Debug)]
pub struct NodeStatus {
    pub id: u64,
    /// It has everything up to this entry; 0 unless this node leads.
    pub match_index: u64,
    /// Whether this node hears of it.
    pub is_reachable: bool,
    /// The last that it told of itself.
    pub report: NodeReport,
}

impl ClusterStatus {
    #[must_use]
    pub fn node(&self, node: u64) -> Option<&NodeStatus> {
        self.nodes.iter().find(|known| known.id == node)
    }
}

/// Sets the gauges of the cluster. Each needs somebody if it stays so.
pub(super) fn record_metrics(member: &RaftNode) {
    let last = member.last_index();
    let (silent, behind) = progress(member).fold((0, 0), |(silent, behind), node| {
        (silent + u64::from(!node.is_reachable), last.saturating_sub(node.match_index).max(behind))
    });
    let gauges = [
        ("bbq_cluster_is_leader", member.leader_term().is_some().into()),
        ("bbq_cluster_has_leader", member.leader().is_some().into()),
        ("bbq_cluster_nodes", member.config().nodes.len() as u64),
        ("bbq_cluster_unreachable_nodes", silent),
        ("bbq_cluster_entries_behind", behind),
    ];
    for (name, value) in gauges {
        metrics::gauge!(name).set(value as f64);
    }
}

pub(super) fn cluster_status(replica: &Replica, member: Option<&RaftNode>) -> ClusterStatus {
    let last = replica.last().index;
    let Some(member) = member else {
        let committed = replica.journal.committed();
        return ClusterStatus {
            config: ClusterConfig::default(),
            leader: None,
            last_index: last,
            commit_index: committed,
            nodes: Vec::new(),
        };
    };
    let (charter, nodes) = (member.config().clone(), progress(member).collect());
    ClusterStatus {
        leader: member.leader(),
        last_index: last,
        commit_index: member.commit_index(),
        nodes,
        config: charter,
    }
}

fn progress(member: &RaftNode) -> impl Iterator<Item = NodeStatus> {
    let follows = member.leader().is_some() && member.leader_term().is_none();
    let nodes = member.config().nodes.iter().map(|node| node.id).filter(move |_| !follows);
    nodes.map(|node| {
        let (entry, is_heard_of) = member.progress(node).unwrap_or_else(|| (0, member.is_reachable(node)));
        NodeStatus {
            id: node,
            match_index: entry,
            is_reachable: is_heard_of,
            report: member.peer_report(node).unwrap_or_default(),
        }
    })
}
