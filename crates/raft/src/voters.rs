//! The leader's policies: to which voter to transfer leadership, and whether a quorum has disk space.
//!
//! Both depend on the peers' progress and reports, which only the leader knows.

use crate::node::RaftNode;
use crate::stall::DiskHealth;

/// Whether the other nodes have disk space. The leader uses it to decide how to reject publishes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PeerDiskSpace {
    /// No other voter with free space could take over, for example on a standalone server.
    #[default]
    NoAlternative,
    /// Another voter has free space and could become the leader.
    Available,
    /// Some voter's disk is nearly full, and too few reachable voters have free space to form a quorum.
    Exhausted,
}

/// The other voters that take part in elections.
fn candidates(raft: &RaftNode) -> impl Iterator<Item = u64> {
    raft.config().voters.iter().copied().filter(move |&node| node != raft.id() && !raft.is_disk_stalled(node))
}

/// The best of `nodes` to take over as leader. Prefers voters that are reachable, then those that are not
/// outvoted by the consistency check, then those with disk space, and then the one with the longest log.
fn best_of(raft: &RaftNode, nodes: impl Iterator<Item = u64>) -> Option<u64> {
    let is_draining = |node| raft.peer_report(node).is_some_and(|report| report.is_draining);
    let ranked = nodes.filter(|&node| !is_draining(node)).filter_map(|node| {
        let (matched, reachable) = raft.progress(node)?;
        Some(((reachable, !raft.is_outvoted(node), !raft.is_disk_low(node), matched), node))
    });
    ranked.max().map(|(_, node)| node)
}

/// The best voter to take over as leader.
pub(super) fn best_transferee(raft: &RaftNode) -> Option<u64> {
    best_of(raft, candidates(raft))
}

/// Whether the other voters can elect a leader and commit entries without this node.
pub(super) fn others_have_quorum(raft: &RaftNode) -> bool {
    candidates(raft).filter(|&node| raft.is_reachable(node)).count() > raft.config().voters.len() / 2
}

/// A voter whose disk is evidently better than that of this leader, which has stalled at `durable_index`: it
/// has stored what the leader could not, and has not stalled recently. If all disks are slow, there is none.
pub(super) fn faster_voter(raft: &RaftNode, durable_index: u64) -> Option<u64> {
    let required_index = raft.last_index().min(durable_index + 1);
    let is_faster = |node: &u64| {
        raft.peer_report(*node).is_some_and(|report| report.disk_health == DiskHealth::Responsive)
            && raft.progress(*node).is_some_and(|(matched, reachable)| reachable && matched >= required_index)
    };
    best_of(raft, candidates(raft).filter(is_faster))
}

/// The free bytes that the disks of a majority of the voters have. `None` if too few are reachable and have
/// reported theirs, or if there is only one voter.
pub(super) fn quorum_disk_free(raft: &RaftNode) -> Option<u64> {
    let voters = &raft.config().voters;
    if voters.len() < 2 {
        return None;
    }
    let reachable = voters.iter().filter(|node| raft.is_reachable(**node));
    let reports = reachable.filter_map(|node| raft.peer_report(*node));
    // A node reports 0 until its first tick.
    let reports = reports.filter(|report| report.disk_free > 0 || report.disk_low);
    quorum_value(reports.map(|report| report.disk_free), voters.len())
}

/// The largest value that a majority of `voters` reaches. `None` if there are too few `values`.
fn quorum_value(values: impl Iterator<Item = u64>, voters: usize) -> Option<u64> {
    let mut values: Vec<_> = values.collect();
    values.sort_unstable();
    values.into_iter().rev().nth(voters / 2)
}

pub(super) fn peer_disk_space(raft: &RaftNode) -> PeerDiskSpace {
    // If no disk is full, a missing quorum is a connectivity problem and not reported here.
    let any_disk_low = raft.config().voters.iter().any(|node| raft.is_disk_low(*node));
    if any_disk_low && !raft.quorum_has_disk_space() {
        PeerDiskSpace::Exhausted
    } else if best_transferee(raft).is_some_and(|node| !raft.is_disk_low(node)) {
        PeerDiskSpace::Available
    } else {
        PeerDiskSpace::NoAlternative
    }
}
