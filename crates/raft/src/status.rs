//! A node's view of the cluster, for `bbq cluster status` and the `bbq_cluster_*` metrics.
//!
//! Only the leader knows every member's progress. A follower reports the configuration and its own log.

use std::collections::BTreeSet;

use crate::clocks::PeerClocks;
use crate::config::ClusterConfig;
use crate::consistency::Inconsistency;
use crate::message::NodeReport;
use crate::node::RaftNode;
use crate::replica::Replica;
use crate::stall::DiskHealth;
use crate::upgrade::UpgradeStatus;
use crate::voters;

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
    /// See [`RaftNode::hears_quorum`].
    pub hears_quorum: bool,
    /// The voters that could take over from this leader, best first. Empty on a follower.
    pub successors: Vec<u64>,
    /// Whether this leader is transferring its leadership.
    pub is_transferring: bool,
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

/// The gauges with a label `node`, which holds the address of the member that they describe.
const NODE_GAUGES: [&str; 4] = [
    "bbq_cluster_unreachable_nodes",
    "bbq_cluster_inconsistent_nodes",
    "bbq_cluster_entries_behind",
    "bbq_cluster_clock_skew_seconds",
];

/// The `bbq_cluster_*` gauges. A recorder never forgets a label, so the gauges of a member are set to 0 when the
/// member leaves, and when this node stops running Raft.
#[derive(Debug, Default)]
pub(super) struct ClusterMetrics {
    addresses: BTreeSet<String>,
}

impl ClusterMetrics {
    pub(super) fn record(&mut self, raft: &RaftNode, clocks: &PeerClocks) {
        let is_leader = raft.term_if_leader().is_some();
        metrics::counter!("bbq_cluster_elections_total").increment(0);
        let gauges = [
            ("bbq_cluster_is_leader", is_leader.into()),
            ("bbq_cluster_has_leader", raft.leader().is_some().into()),
            ("bbq_cluster_nodes", raft.config().nodes.len() as u64),
            ("bbq_cluster_memory_low", raft.peer_report(raft.id()).is_some_and(|it| it.memory_low).into()),
        ];
        for (name, value) in gauges {
            metrics::gauge!(name).set(value as f64);
        }
        let members = &raft.config().nodes;
        for address in
            self.addresses.extract_if(.., |address| members.iter().all(|it| it.address != *address))
        {
            set_node_gauges(&address, [0.0; 4]);
        }
        let statuses: Vec<_> = node_statuses(raft, clocks).collect();
        for member in members {
            self.addresses.insert(member.address.clone());
            let Some(status) = statuses.iter().find(|status| status.id == member.id) else {
                set_node_gauges(&member.address, [0.0; 4]);
                continue;
            };
            let is_inconsistent =
                raft.inconsistency().is_some_and(|found| found.followers.contains(&member.id));
            let lag = if is_leader { raft.last_index().saturating_sub(status.match_index) } else { 0 };
            let skew = status.clock_offset_ms.unwrap_or(0).unsigned_abs() as f64 / 1000.0;
            let values = [f64::from(!status.is_reachable), f64::from(is_inconsistent), lag as f64, skew];
            set_node_gauges(&member.address, values);
        }
    }
}

impl Drop for ClusterMetrics {
    fn drop(&mut self) {
        for address in &self.addresses {
            set_node_gauges(address, [0.0; 4]);
        }
    }
}

/// `values` are in the order of [`NODE_GAUGES`].
fn set_node_gauges(address: &str, values: [f64; 4]) {
    for (name, value) in NODE_GAUGES.into_iter().zip(values) {
        metrics::gauge!(name, "node" => address.to_owned()).set(value);
    }
}

/// Updates the gauges for a member that does not run Raft.
pub fn record_absence() {
    for name in ["bbq_cluster_is_leader", "bbq_cluster_has_leader"] {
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
            hears_quorum: true,
            successors: Vec::new(),
            is_transferring: false,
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
        hears_quorum: raft.hears_quorum(),
        successors: voters::successors(raft),
        is_transferring: raft.is_transferring(),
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
