//! The leader's policies: when and to which voter to hand over, and whether a quorum has disk space.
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

/// The voters that could take over from this leader, best first. The order prefers a voter that is not outvoted by
/// the consistency check, then one with disk space, then one whose disk has not stalled recently, and then the
/// longest log.
pub(super) fn successors(raft: &RaftNode) -> Vec<u64> {
    let mut ranked = Vec::new();
    for node in candidates(raft) {
        if let Some((matched, true)) = raft.progress(node)
            && let Some(report) = raft.peer_report(node)
            && !report.is_draining
        {
            let is_responsive = report.disk_health == DiskHealth::Responsive;
            ranked.push(((!raft.is_outvoted(node), !report.disk_low, is_responsive, matched), node));
        }
    }
    ranked.sort_unstable();
    ranked.into_iter().rev().map(|(_, node)| node).collect()
}

/// Why a leader should hand over its leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverReason {
    DiskStalled,
    DiskLow,
}

/// Whether the best successor's disk is better than that of this leader, whose journal is durable up to
/// `durable_index`.
pub(super) fn handover_reason(raft: &RaftNode, durable_index: u64) -> Option<HandoverReason> {
    if raft.is_disk_stalled(raft.id()) {
        let successor = *successors(raft).first()?;
        // The successor has stored what the leader could not. If all disks are slow, none has.
        let has_stored = raft.progress(successor)?.0 >= raft.last_index().min(durable_index + 1);
        let is_responsive = raft.peer_report(successor)?.disk_health == DiskHealth::Responsive;
        return (has_stored && is_responsive && others_have_quorum(raft))
            .then_some(HandoverReason::DiskStalled);
    }
    (raft.is_disk_low(raft.id()) && has_successor_with_space(raft)).then_some(HandoverReason::DiskLow)
}

fn has_successor_with_space(raft: &RaftNode) -> bool {
    successors(raft).first().is_some_and(|&node| !raft.is_disk_low(node))
}

/// Whether the other voters can elect a leader and commit entries without this node.
pub(super) fn others_have_quorum(raft: &RaftNode) -> bool {
    raft.config()
        .is_quorum(|node| node != raft.id() && raft.is_reachable(node) && !raft.is_disk_stalled(node))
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
    } else if has_successor_with_space(raft) {
        PeerDiskSpace::Available
    } else {
        PeerDiskSpace::NoAlternative
    }
}
