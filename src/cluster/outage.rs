//! Tells callers why a node cannot serve them: which nodes are missing, and what the operator can do.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bbq_raft::{ClusterStatus, Node};
use tokio::time::Instant;

use super::identity::NodeIdentity;
use super::repair::Cause;
use super::snapshot::SnapshotRequest;

/// How long a node counts as waiting for a repair after it last asked for a snapshot.
const REPAIR_REQUEST_TTL: Duration = Duration::from_secs(10);

/// The command that ends a wait for nodes that will never return.
const FORCE_NEW_ADVICE: &str = "If they are lost for good, `bbq cluster force-new DIR` makes a stopped node \
    a one-node cluster, at the risk of losing confirmed messages";

/// The latest snapshot request of each member. A member without data sends no Raft messages.
#[derive(Default)]
pub(super) struct RepairRequests(Mutex<BTreeMap<u64, (Instant, SnapshotRequest)>>);

impl RepairRequests {
    pub(super) fn record(&self, node: u64, request: SnapshotRequest) {
        self.lock().insert(node, (Instant::now(), request));
    }

    /// The members that are waiting for a repair.
    pub(super) fn recent(&self) -> Vec<u64> {
        let is_waiting = |(asked_at, request): &(Instant, SnapshotRequest)| {
            request.has_no_data && asked_at.elapsed() < REPAIR_REQUEST_TTL
        };
        self.lock().iter().filter(|(_, latest)| is_waiting(latest)).map(|(&node, _)| node).collect()
    }

    /// Whether `node` said in its latest request that a snapshot had not fitted on its disk.
    pub(super) fn lacks_space(&self, node: u64) -> bool {
        self.lock().get(&node).is_some_and(|(_, request)| request.lacks_space)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, (Instant, SnapshotRequest)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why a running node has no leader. `repairing` lists the members that are waiting for a repair.
pub(super) fn explain(status: &ClusterStatus, repairing: &[u64]) -> String {
    let voters = status.config.nodes.iter().filter(|node| status.config.voters.contains(&node.id));
    let problems: Vec<_> = voters
        .filter(|node| status.node(node.id).is_some_and(|peer| !peer.is_reachable))
        .map(|node| {
            let is_repairing = repairing.contains(&node.id);
            let problem = if is_repairing { "has no usable data and cannot vote" } else { "is unreachable" };
            format!("node {} ({}) {problem}", node.id, node.address)
        })
        .collect();
    if problems.is_empty() {
        return "the cluster is electing a leader; try again in a moment".into();
    }
    if problems.len() * 2 < status.config.voters.len() {
        return format!(
            "the cluster is electing a leader; try again in a moment. A majority answers, although {}",
            problems.join(", and ")
        );
    }
    if repairing.len() * 2 >= status.config.voters.len() {
        return format!(
            "the cluster has no quorum and cannot repair itself: {}. Stop the intact node with the longest \
             log, and run `bbq cluster force-new DIR` on it, at the risk of losing confirmed messages",
            problems.join("; ")
        );
    }
    format!(
        "the cluster has no quorum as seen from this node: {}. Start the nodes that are down, or try another \
         node. {FORCE_NEW_ADVICE}",
        problems.join("; ")
    )
}

/// Why a node that is being repaired refuses calls. Callers are not authenticated yet, so the text names no
/// files. `repairing` lists the other members that are waiting for a repair.
pub(super) fn explain_repair(
    cause: Cause,
    identity: &NodeIdentity,
    repairing: &[u64],
    unreachable: &[u64],
) -> String {
    let problem = match cause {
        Cause::NoData => "has no data yet",
        Cause::Damage => "found its data damaged (see its log)",
        Cause::Divergence => "has confirmed entries that the leader lacks (see its log)",
    };
    let describe = |node: &Node| {
        let state = if repairing.contains(&node.id) { ", which has no usable data either" } else { "" };
        format!("node {} ({}){state}", node.id, node.address)
    };
    let intact =
        identity.peers().filter(|node| !repairing.contains(&node.id) && !unreachable.contains(&node.id));
    let advice = if 2 * intact.count() > identity.peers().count() + 1 {
        "A majority answers".to_owned()
    } else {
        format!("Start those that are down. {FORCE_NEW_ADVICE}")
    };
    format!(
        "node {} ({}) {problem}, and is waiting for a snapshot; try another node. The repair needs a \
         majority without this node. The others are: {}. {advice}",
        identity.node,
        identity.address,
        identity.peers().map(describe).collect::<Vec<_>>().join("; ")
    )
}
