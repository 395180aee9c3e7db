//! The leader's policies: which learners to promote, and to which voter to transfer leadership.
//!
//! Both depend on the peers' replication progress, which only the leader knows.

use crate::raft::{Node, RaftNode, Role};

/// Whether the other nodes have disk space. The leader uses it to decide how to reject publishes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PeerDiskSpace {
    /// No other voter with free space could take over, for example on a standalone server.
    #[default]
    NoAlternative,
    /// Another voter has free space and could become the leader.
    Available,
    /// Some voter's disk is nearly full, and too few reachable voters have free space to form a quorum.
    Exhausted,
}

/// The maximum number of entries by which a learner may lag behind the leader and still be promoted.
const LEARNER_LAG_MAX: u64 = 1000;

/// The best voter to take over as leader. Prefers voters that are reachable, then those with disk space,
/// and then the one with the longest log.
pub(super) fn best_transferee(raft: &RaftNode) -> Option<u64> {
    let peers = raft.config().voters.iter().copied().filter(|&node| node != raft.id());
    let ranked = peers.filter_map(|node| {
        raft.progress(node).map(|(matched, reachable)| ((reachable, !raft.is_disk_low(node), matched), node))
    });
    ranked.max().map(|(_, node)| node)
}

/// The caught-up learners to promote, chosen so that the number of voters stays odd. Two voters are less
/// available than one, because both must be up.
pub(super) fn promotable_learners(raft: &RaftNode) -> Option<Vec<(Node, Option<Role>)>> {
    let config = raft.config();
    let last_index = raft.last_index();
    // The learner must have the entry that made it a learner. An acknowledgement from before it lost its data
    // cannot reach that far.
    let is_caught_up = |node: &&Node| {
        config.learners.contains(&node.id)
            && raft.progress(node.id).is_some_and(|(matched, reachable)| {
                reachable && matched >= config.index && matched + LEARNER_LAG_MAX >= last_index
            })
    };
    let mut caught_up: Vec<_> = config.nodes.iter().filter(is_caught_up).cloned().collect();
    if (config.voters.len() + caught_up.len()).is_multiple_of(2) {
        caught_up.pop();
    }
    (!caught_up.is_empty()).then(|| caught_up.into_iter().map(|node| (node, Some(Role::Voter))).collect())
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
