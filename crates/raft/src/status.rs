//! A node's view of the cluster, for `bbq cluster status` and the `bbq_cluster_*` metrics.
//!
//! Only the leader knows every member's progress. A follower reports the configuration and its own log.

use crate::clocks::PeerClocks;
use crate::config::ClusterConfig;
use crate::consistency::Inconsistency;
use crate::message::NodeReport;
use crate::node::RaftNode;
use crate::replica::Replica;
use crate::stall::DiskHealth;
use crate::upgrade::UpgradeStatus;

/// The cluster as one node sees it.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The committed configuration; `ClusterConfig::default()` on a standalone server.
    pub config: ClusterConfig,
    pub leader: Option<u64>,
    /// The index of this node's last entry.
    pub last_index: u64,
    pub commit_index: u64,
    /// Whether this node's disk is stalled.
    pub is_disk_stalled: bool,
    pub upgrade: UpgradeStatus,
    /// What the consistency check has found. Only the leader knows.
    pub inconsistency: Option<Inconsistency>,
    /// The status of every member. Empty on a follower that has a leader: followers do not talk to each
    /// other.
    pub nodes: Vec<NodeStatus>,
}

/// This node's view of another node.
#[derive(Clone, Copy, Debug)]
pub struct NodeStatus {
    pub id: u64,
    /// The highest index known to be replicated on the node; 0 unless this node is the leader.
    pub match_index: u64,
    /// Whether the node has sent a message recently.
    pub is_reachable: bool,
    /// Whether the node lacks entries that were committed about a second ago; false unless this node is the
    /// leader.
    pub is_catching_up: bool,
    /// See [`RaftNode::verified_index`].
    pub verified_index: u64,
    /// Whether the node can be compared with this leader, and has not been found equal yet.
    pub is_unverified: bool,
    /// Whether the replicas are inconsistent, and the node is on the side that should not lead.
    pub is_outvoted: bool,
    /// How many milliseconds its wall clock is ahead of the cluster's, if known.
    pub clock_offset_ms: Option<i64>,
    /// The node's latest report.
    pub report: NodeReport,
}

impl ClusterStatus {
    /// The status of the member with id `node`, if known.
    #[must_use]
    pub fn node(&self, node: u64) -> Option<&NodeStatus> {
        self.nodes.iter().find(|status| status.id == node)
    }
}

/// Updates the `bbq_cluster_*` gauges.
pub(super) fn record_metrics(raft: &RaftNode, clocks: &PeerClocks) {
    let last_index = raft.last_index();
    let (unreachable, max_lag) = node_statuses(raft, clocks).fold((0, 0), |(unreachable, max_lag), node| {
        (
            unreachable + u64::from(!node.is_reachable),
            last_index.saturating_sub(node.match_index).max(max_lag),
        )
    });
    let inconsistent = raft.inconsistency().map_or(0, |found| found.followers.len() as u64);
    metrics::counter!("bbq_cluster_elections_total").increment(0);
    let gauges = [
        ("bbq_cluster_is_leader", raft.term_if_leader().is_some().into()),
        ("bbq_cluster_has_leader", raft.leader().is_some().into()),
        ("bbq_cluster_nodes", raft.config().nodes.len() as u64),
        ("bbq_cluster_unreachable_nodes", unreachable),
        ("bbq_cluster_inconsistent_nodes", inconsistent),
        ("bbq_cluster_entries_behind", raft.term_if_leader().map_or(0, |_| max_lag)),
        ("bbq_cluster_memory_low", raft.peer_report(raft.id()).is_some_and(|it| it.memory_low).into()),
    ];
    let skew_ms =
        node_statuses(raft, clocks).filter_map(|node| node.clock_offset_ms).map(i64::unsigned_abs).max();
    metrics::gauge!("bbq_cluster_clock_skew_seconds").set(skew_ms.unwrap_or(0) as f64 / 1000.0);
    for (name, value) in gauges {
        metrics::gauge!(name).set(value as f64);
    }
}

/// Updates the gauges for a member that does not run Raft.
pub fn record_absence() {
    for name in ["bbq_cluster_is_leader", "bbq_cluster_has_leader", "bbq_cluster_inconsistent_nodes"] {
        metrics::gauge!(name).set(0.0);
    }
}

pub(super) fn cluster_status(
    replica: &Replica,
    raft: Option<&RaftNode>,
    clocks: &PeerClocks,
    disk: DiskHealth,
    upgrade: UpgradeStatus,
) -> ClusterStatus {
    let is_disk_stalled = disk == DiskHealth::Stalled;
    let last_index = replica.last_id().index;
    let Some(raft) = raft else {
        let commit_index = replica.journal.commit_index();
        return ClusterStatus {
            config: ClusterConfig::default(),
            leader: None,
            last_index,
            commit_index,
            is_disk_stalled,
            upgrade,
            inconsistency: None,
            nodes: Vec::new(),
        };
    };
    let config = raft.config().clone();
    let nodes = node_statuses(raft, clocks).collect();
    ClusterStatus {
        leader: raft.leader(),
        last_index,
        commit_index: raft.commit_index(),
        is_disk_stalled,
        upgrade,
        inconsistency: raft.inconsistency().cloned(),
        nodes,
        config,
    }
}

fn node_statuses(raft: &RaftNode, clocks: &PeerClocks) -> impl Iterator<Item = NodeStatus> {
    let is_follower = raft.leader().is_some() && raft.term_if_leader().is_none();
    let nodes = raft.config().nodes.iter().map(|node| node.id).filter(move |_| !is_follower);
    nodes.map(|node| {
        let (match_index, is_reachable) = raft.progress(node).unwrap_or_else(|| (0, raft.is_reachable(node)));
        NodeStatus {
            id: node,
            match_index,
            is_reachable,
            is_catching_up: raft.is_catching_up(node),
            verified_index: raft.verified_index(node),
            is_unverified: raft.is_unverified(node),
            is_outvoted: raft.is_outvoted(node),
            clock_offset_ms: clocks.offset_ms(raft.id(), node),
            report: raft.peer_report(node).unwrap_or_default(),
        }
    })
}
