//! Decides which nodes of a cluster should vote, and which should lead.

use crate::raft::{Node, RaftNode, Role};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PeerDiskSpace {
    #[default]
    NoAlternative,
    Available,
    Exhausted,
}

/// A learner may vote when it lacks no more entries than this.
const LEARNER_LACKS_MAX: u64 = 1000;

/// The best next leader: it is alive, has disk space, and lacks the fewest entries.
pub(super) fn best_transferee(member: &RaftNode) -> Option<u64> {
    let others = member.config().voters.iter().copied().filter(|&node| node != member.id());
    let known = others.filter_map(|node| {
        member.progress(node).map(|(has, lives)| ((lives, !member.is_disk_low(node), has), node))
    });
    known.max().map(|(_, node)| node)
}

/// Learners that should vote from now on, so that an odd number does. Two voters are worse than one: both must live.
pub(super) fn promotable_learners(member: &RaftNode) -> Option<Vec<(Node, Option<Role>)>> {
    let charter = member.config();
    let last = member.last_index();
    // A learner that has nothing yet is still getting its copy, however short the journal is.
    let has_all = |node: &&Node| {
        charter.learners.contains(&node.id)
            && member
                .progress(node.id)
                .is_some_and(|(has, lives)| lives && has > 0 && has + LEARNER_LACKS_MAX >= last)
    };
    let mut ready: Vec<_> = charter.nodes.iter().filter(has_all).cloned().collect();
    if (charter.voters.len() + ready.len()).is_multiple_of(2) {
        ready.pop();
    }
    (!ready.is_empty()).then(|| ready.into_iter().map(|node| (node, Some(Role::Voter))).collect())
}

/// Whether the other nodes have room for more messages.
pub(super) fn peer_disk_space(member: &RaftNode) -> PeerDiskSpace {
    // Without a full disk it is a matter of connections, and passes.
    let is_any_full = member.config().voters.iter().any(|node| member.is_disk_low(*node));
    if is_any_full && !member.quorum_has_disk_space() {
        PeerDiskSpace::Exhausted
    } else if best_transferee(member).is_some_and(|node| !member.is_disk_low(node)) {
        PeerDiskSpace::Available
    } else {
        PeerDiskSpace::NoAlternative
    }
}
