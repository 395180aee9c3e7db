//! Decides which nodes of a cluster should vote, and which should lead.

use crate::leader::core::ClusterRoom;
use crate::raft::{Member, Node, Role};

/// A learner may vote when it lacks no more entries than this.
const LEARNER_LACKS_MAX: u64 = 1000;

/// The best next leader: it is alive, has disk space, and lacks the fewest entries.
pub(super) fn best(member: &Member) -> Option<u64> {
    let others = member.charter().voters.iter().copied().filter(|&node| node != member.node());
    let known = others.filter_map(|node| {
        member.progress(node).map(|(has, lives)| ((lives, !member.is_full(node), has), node))
    });
    known.max().map(|(_, node)| node)
}

/// Learners that should vote from now on, so that an odd number does. Two voters are worse than one: both must live.
pub(super) fn ready_learners(member: &Member) -> Option<Vec<(Node, Option<Role>)>> {
    let charter = member.charter();
    let last = member.last();
    // A learner that has nothing yet is still getting its copy, however short the journal is.
    let has_all = |node: &&Node| {
        charter.learners.contains(&node.number)
            && member
                .progress(node.number)
                .is_some_and(|(has, lives)| lives && has > 0 && has + LEARNER_LACKS_MAX >= last)
    };
    let mut ready: Vec<_> = charter.nodes.iter().filter(has_all).cloned().collect();
    if (charter.voters.len() + ready.len()).is_multiple_of(2) {
        ready.pop();
    }
    (!ready.is_empty()).then(|| ready.into_iter().map(|node| (node, Some(Role::Voter))).collect())
}

/// Whether the other nodes have room for more messages.
pub(super) fn others_room(member: &Member) -> ClusterRoom {
    // Without a full disk it is a matter of connections, and passes.
    let is_any_full = member.charter().voters.iter().any(|node| member.is_full(*node));
    if is_any_full && !member.has_room() {
        ClusterRoom::Nowhere
    } else if best(member).is_some_and(|node| !member.is_full(node)) {
        ClusterRoom::Somewhere
    } else {
        ClusterRoom::Alone
    }
}
