//! The cluster as one node sees it: for `bbq cluster status`, and for metrics.

use crate::leader::gauges;
use crate::raft::replica::Replica;
use crate::raft::{Charter, Member, MemberReport};

/// The cluster as one node sees it.
#[derive(Clone, Debug)]
pub struct ClusterView {
    /// Its members, and who votes.
    pub charter: Charter,
    pub leader: Option<u64>,
    /// The last entry.
    pub last: u64,
    /// The last entry that is agreed upon.
    pub committed: u64,
    /// All nodes, unless another one leads: nodes that follow don't write to each other.
    pub nodes: Vec<KnownNode>,
}

/// This node's view of another node.
#[derive(Clone, Copy, Debug)]
pub struct KnownNode {
    pub node: u64,
    /// It has everything up to this entry; 0 unless this node leads.
    pub entry: u64,
    /// Whether this node hears of it.
    pub is_heard_of: bool,
    /// The last that it told of itself.
    pub report: MemberReport,
}

impl ClusterView {
    #[must_use]
    pub fn known(&self, node: u64) -> Option<&KnownNode> {
        self.nodes.iter().find(|known| known.node == node)
    }
}

/// Sets the gauges of the cluster. Each needs somebody if it stays so.
pub(super) fn show(member: &Member) {
    let last = member.last();
    let (silent, behind) = progress(member).fold((0, 0), |(silent, behind), node| {
        (silent + u64::from(!node.is_heard_of), last.saturating_sub(node.entry).max(behind))
    });
    gauges::put_all([
        ("bbq_cluster_is_leader", member.leads().is_some().into()),
        ("bbq_cluster_has_leader", member.leader().is_some().into()),
        ("bbq_cluster_nodes", member.charter().nodes.len() as u64),
        ("bbq_cluster_unreachable_nodes", silent),
        ("bbq_cluster_entries_behind", behind),
    ]);
}

pub(super) fn look(replica: &Replica, member: Option<&Member>) -> ClusterView {
    let last = replica.last().index;
    let Some(member) = member else {
        let committed = replica.journal.committed();
        return ClusterView { charter: Charter::default(), leader: None, last, committed, nodes: Vec::new() };
    };
    let (charter, nodes) = (member.charter().clone(), progress(member).collect());
    ClusterView { leader: member.leader(), last, committed: member.committed(), nodes, charter }
}

fn progress(member: &Member) -> impl Iterator<Item = KnownNode> {
    let follows = member.leader().is_some() && member.leads().is_none();
    let nodes = member.charter().nodes.iter().map(|node| node.number).filter(move |_| !follows);
    nodes.map(|node| {
        let (entry, is_heard_of) = member.progress(node).unwrap_or_else(|| (0, member.is_heard_of(node)));
        KnownNode { node, entry, is_heard_of, report: member.report(node).unwrap_or_default() }
    })
}
