//! The leader's policies: which learners to promote, and to which voter to transfer leadership.
//!
//! Both depend on the peers' replication progress, which only the leader knows.

use std::collections::VecDeque;

use crate::{DiskHealth, Node, RaftNode, Role};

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

/// A node is catching up if it lacks an entry that was committed this many ticks ago. Unlike a number of
/// entries, a time does not depend on their size.
const LAG_TICKS_MAX: usize = 10;

/// The commit index at each of the last [`LAG_TICKS_MAX`] ticks.
#[derive(Default)]
pub(super) struct RecentCommits(VecDeque<u64>);

impl RecentCommits {
    pub(super) fn record(&mut self, commit_index: u64) {
        if self.0.len() == LAG_TICKS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(commit_index);
    }

    pub(super) fn oldest(&self) -> u64 {
        self.0.front().copied().unwrap_or_default()
    }
}

/// The other voters that take part in elections.
fn candidates(raft: &RaftNode) -> impl Iterator<Item = u64> {
    raft.config()
        .voters
        .iter()
        .copied()
        .filter(move |&node| node != raft.id() && !raft.is_disk_stalled(node) && !raft.is_abstaining(node))
}

/// The best of `nodes` to take over as leader. Prefers voters that are reachable, then those with disk space,
/// and then the one with the longest log.
fn best_of(raft: &RaftNode, nodes: impl Iterator<Item = u64>) -> Option<u64> {
    let ranked = nodes.filter_map(|node| {
        raft.progress(node).map(|(matched, reachable)| ((reachable, !raft.is_disk_low(node), matched), node))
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

/// The caught-up learners to promote, chosen so that the number of voters stays odd. Two voters are less
/// available than one, because both must be up.
pub(super) fn promotable_learners(raft: &RaftNode) -> Option<Vec<(Node, Option<Role>)>> {
    let config = raft.config();
    // The learner must have the entry that made it a learner. An acknowledgement from before it lost its data
    // cannot reach that far.
    let is_caught_up = |node: &&Node| {
        config.learners.contains(&node.id)
            && !raft.is_catching_up(node.id)
            && !raft.is_disk_stalled(node.id)
            && raft.progress(node.id).is_some_and(|(matched, reachable)| reachable && matched >= config.index)
    };
    let mut caught_up: Vec<_> = config.nodes.iter().filter(is_caught_up).cloned().collect();
    if (config.voters.len() + caught_up.len()).is_multiple_of(2) {
        caught_up.pop();
    }
    (!caught_up.is_empty()).then(|| caught_up.into_iter().map(|node| (node, Some(Role::Voter))).collect())
}

/// The free bytes that the disks of a majority of the voters have. `None` if too few are reachable and have
/// reported theirs, or if there is only one voter.
pub(super) fn quorum_disk_free(raft: &RaftNode) -> Option<u64> {
    let voters = &raft.config().voters;
    let reachable = voters.iter().filter(|node| raft.is_reachable(**node));
    let reports = reachable.filter_map(|node| raft.peer_report(*node));
    // A node reports 0 until its first tick.
    let reports = reports.filter(|report| report.disk_free > 0 || report.disk_low);
    quorum_value(reports.map(|report| report.disk_free), voters.len()).filter(|_| voters.len() > 1)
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
