//! The cluster administration calls: status, transfer-leader, remove, rotate-ca and finalize-upgrade.
//!
//! They run on the leader. The first peer with the secret turns a standalone server into a cluster of one node.
//! A new node joins as a learner (see `admission`); the Raft driver promotes it once it has caught up.

use std::sync::Arc;
use std::time::Duration;

use bbq_api::proto;
use bbq_raft::{ClusterStatus, ConfChange, NodeCommand};
use bbq_types::{ClusterVersion, Voters};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::handle::Cluster;
use super::identity::{FIRST_NODE_ID, NodeIdentity, new_cluster_id};
use super::open;
use crate::service::{self, ClusterError, ClusterReply, RotationStep};

/// How long to wait before a removal, so that the leader notices any node that has just stopped responding.
const FAILURE_DETECTION_DELAY: Duration = Duration::from_millis(700);
/// How long a requested rise of the cluster version may take to be committed.
const RISE_TIMEOUT: Duration = Duration::from_secs(10);
const RISE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Implements [`service::ClusterControl`].
pub struct ClusterAdmin(pub Arc<Cluster>);

impl ClusterAdmin {
    /// Makes this server the first node of a new cluster, unless it is already in one.
    ///
    /// # Errors
    /// If the server has no address for other nodes, or cannot store its identity.
    pub async fn bootstrap(&self) -> Result<(), ClusterError> {
        run_to_completion(Self(Arc::clone(&self.0)).bootstrap_exclusively()).await
    }

    async fn bootstrap_exclusively(self) -> Result<(), ClusterError> {
        let cluster = &self.0;
        let _guard = cluster.join_lock.lock().await;
        let not_ready_error = |error: &dyn std::fmt::Display| ClusterError::NotReady(error.to_string());
        let address = cluster.context.advertised_address().map_err(|error| not_ready_error(&error))?;
        if cluster.config().cluster_id != 0 {
            // Two peers asked at the same time.
            return Ok(());
        }
        let ca = cluster.authority()?.to_pem().into();
        // An earlier attempt may have failed after it had saved the identity.
        let identity = match cluster.peers.members.identity() {
            Some(identity) => identity,
            None => {
                let key = cluster.first_key.clone();
                let new = NodeIdentity::with_key(
                    key,
                    new_cluster_id(),
                    FIRST_NODE_ID,
                    address,
                    cluster.context.listen,
                );
                let adopted = cluster.peers.members.adopt(new.clone()).await;
                adopted.map_err(|error| not_ready_error(&format!("{error:#}")))?;
                new
            }
        };
        let (reply, bootstrapped) = oneshot::channel();
        let options = open::raft_options(&cluster.context.config.cluster, &identity, ca);
        cluster.send_command(NodeCommand::Bootstrap(options, reply));
        match bootstrapped.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(reason)) => Err(ClusterError::NotReady(reason)),
            Err(_) => Err(ClusterError::Unavailable("the server is shutting down".into())),
        }
    }

    /// Transfers leadership to node `to`, or to the best candidate if `to` is 0.
    async fn transfer_leadership(&self, to: u64) -> Result<(), ClusterError> {
        let cluster = &self.0;
        let ClusterStatus { config, leader, .. } = cluster.status().await?;
        if to != 0 && config.address(to).is_none() {
            return Err(ClusterError::NoNode(to));
        }
        if config.voters.len() < 2 || to != 0 && !config.voters.contains(&to) {
            return Err(ClusterError::NotReady(
                "leadership can only be transferred to another voter; see `bbq cluster status`".into(),
            ));
        }
        if leader == Some(to) {
            return Ok(());
        }
        let cluster = Arc::clone(cluster);
        run_to_completion(async move { cluster.hand_over((to != 0).then_some(to)).await }).await
    }

    /// Removes a member, unless it is the leader or the rest would have no quorum.
    async fn remove_node(&self, id: u64) -> Result<(), ClusterError> {
        let cluster = &self.0;
        // Without this delay, a node that has just died would still count as reachable below.
        sleep(FAILURE_DETECTION_DELAY).await;
        let status = cluster.status().await?;
        let ClusterStatus { config, leader, .. } = &status;
        let Some(node) = config.nodes.iter().find(|node| node.id == id).cloned() else {
            return Err(ClusterError::NoNode(id));
        };
        if *leader == Some(id) {
            let reason = format!("node {id} is the leader; run `bbq cluster transfer-leader` first");
            return Err(ClusterError::NotReady(reason));
        }
        let is_reachable = |node: u64| status.node(node).is_some_and(|node| node.is_reachable);
        let remaining_voters: Vec<u64> = config.voters.iter().copied().filter(|&voter| voter != id).collect();
        let reachable =
            remaining_voters.iter().filter(|node| *leader == Some(**node) || is_reachable(**node)).count();
        if reachable * 2 <= remaining_voters.len() {
            return Err(ClusterError::NotReady(format!(
                "removing node {id} would leave {} voters, of which only {reachable} can be reached, so the \
                 cluster would lose its quorum; bring the other nodes back first",
                remaining_voters.len()
            )));
        }
        cluster.commit_conf_change(&ConfChange::Members(vec![(node, None)])).await?;
        // Cut the node off before the caller hears of the removal.
        cluster.peers.members.set_config(&cluster.config());
        tracing::info!(node = id, "removed a node from the cluster");
        Ok(())
    }

    /// Raises the cluster version now, and returns it once that is committed.
    async fn raise_version(&self) -> Result<ClusterVersion, ClusterError> {
        let (reply, response) = oneshot::channel();
        self.0.send_command(NodeCommand::FinalizeUpgrade(reply));
        let version = match response.await {
            Ok(Ok(version)) => version,
            Ok(Err(reason)) => return Err(ClusterError::NotReady(reason)),
            Err(_) => return Err(ClusterError::Unavailable("the server is shutting down".into())),
        };
        let Ok(committed) = timeout(RISE_TIMEOUT, self.wait_for_version(version)).await else {
            return Err(ClusterError::Unavailable(format!(
                "the rise to cluster version {version} was not confirmed in time, and may still happen; see `bbq \
                 cluster status`, and try again"
            )));
        };
        committed.map(|()| version)
    }

    async fn wait_for_version(&self, version: ClusterVersion) -> Result<(), ClusterError> {
        // The status shows a version as soon as its entry is applied, which is before the commit.
        let mut required_index = None;
        loop {
            let status = self.0.status().await?;
            if status.upgrade.version < version {
                required_index = None;
            } else if status.commit_index >= *required_index.get_or_insert(status.last_index) {
                return Ok(());
            }
            sleep(RISE_POLL_INTERVAL).await;
        }
    }
}

impl service::ClusterControl for ClusterAdmin {
    fn get(&self) -> ClusterReply<'_, proto::GetClusterResponse> {
        Box::pin(async {
            let status = self.0.status().await?;
            let node = |node: &bbq_raft::Node| {
                let is_leader = status.leader == Some(node.id);
                let peer = status.node(node.id);
                // Until joint consensus ends, a promoted node cannot make up for the failure of an old voter.
                let config = &status.config;
                let voters = if config.is_joint() { &config.voters_outgoing } else { &config.voters };
                let role = match (is_leader, voters.contains(&node.id)) {
                    (true, _) => proto::NodeRole::Leader,
                    (false, true) => proto::NodeRole::Follower,
                    (false, false) => proto::NodeRole::Learner,
                };
                proto::ClusterNode {
                    id: node.id,
                    address: node.address.clone(),
                    role: role.into(),
                    reachable: is_leader || peer.is_some_and(|node| node.is_reachable),
                    match_index: if is_leader {
                        status.last_index
                    } else {
                        peer.map_or(0, |node| node.match_index)
                    },
                    disk_free_bytes: peer.map_or(0, |node| node.report.disk_free),
                    // A node without room for a snapshot runs no Raft, so only its requests report that.
                    disk_low: peer.is_some_and(|peer| {
                        peer.report.disk_low
                            || !peer.is_reachable && self.0.repair_requests.lacks_space(peer.id)
                    }),
                    disk_stalled: peer
                        .is_some_and(|node| node.report.disk_health == bbq_raft::DiskHealth::Stalled),
                    catching_up: peer.is_some_and(|node| node.is_catching_up),
                    version: peer.map_or_default(|node| node.report.version.to_string()),
                    clock_offset: peer.and_then(|node| node.clock_offset_ms).map(signed_duration),
                    max_cluster_version: peer.and_then(|node| node.report.offer).map_or(0, |offer| offer.0),
                    memory_low: peer.is_some_and(|node| node.report.memory_low),
                    verified_index: peer.map_or(0, |node| node.verified_index),
                    unverified: peer.is_some_and(|node| node.is_unverified),
                    inconsistent: status
                        .inconsistency
                        .as_ref()
                        .is_some_and(|found| found.followers.contains(&node.id)),
                    peers_unset: config.nodes.len() > 1 && self.0.peers.members.has_peers_unset(node.id),
                    old_copy_address: self.0.peers.members.log.copy_of(node.id).unwrap_or_default(),
                }
            };
            let nodes: Vec<_> = status.config.nodes.iter().map(node).collect();
            let voters = count_voters(&nodes);
            Ok(proto::GetClusterResponse {
                tolerated_failures: u32::try_from(voters.tolerated_failures()).unwrap_or(u32::MAX),
                tolerance: if nodes.is_empty() { String::new() } else { voters.to_string() },
                nodes,
                commit_index: status.commit_index,
                disk_stalled: status.is_disk_stalled,
                cluster_version: status.upgrade.version.0,
                max_cluster_version: status.upgrade.offer.0,
                pending_upgrade: status.upgrade.pending.unwrap_or_default(),
                rollback_window: status
                    .upgrade
                    .rollback_window
                    .map(|left| signed_duration(left.0.cast_signed())),
                inconsistency: status.inconsistency.map_or_default(|found| found.to_string()),
                ca_rotation_in_progress: self.0.authority().is_ok_and(|authority| authority.is_rotating()),
            })
        })
    }

    fn transfer_leader(&self, node: u64) -> ClusterReply<'_, ()> {
        Box::pin(self.transfer_leadership(node))
    }

    fn remove(&self, node: u64) -> ClusterReply<'_, ()> {
        Box::pin(self.remove_node(node))
    }

    fn finalize_upgrade(&self) -> ClusterReply<'_, proto::FinalizeUpgradeResponse> {
        Box::pin(async {
            Ok(proto::FinalizeUpgradeResponse { cluster_version: self.raise_version().await?.0 })
        })
    }

    fn rotate_ca(&self, step: RotationStep) -> ClusterReply<'_, proto::RotateCaResponse> {
        let cluster = Arc::clone(&self.0);
        Box::pin(run_to_completion(async move {
            let _guard = cluster.join_lock.lock().await;
            Ok(proto::RotateCaResponse { ca: cluster.rotate_ca(step).await?.root_pem() })
        }))
    }
}

/// Runs `change` in a task of its own, so that a cancelled call does not release a lock in the middle of it.
async fn run_to_completion<T: Send + 'static>(
    change: impl Future<Output = Result<T, ClusterError>> + Send + 'static,
) -> Result<T, ClusterError> {
    tokio::spawn(change).await.map_err(|_| ClusterError::Unavailable("the server is shutting down".into()))?
}

fn count_voters(nodes: &[proto::ClusterNode]) -> Voters {
    let voters = nodes.iter().filter(|node| node.role() != proto::NodeRole::Learner);
    let total = voters.clone().count();
    let is_healthy = |node: &&proto::ClusterNode| {
        node.reachable && !(node.disk_stalled || node.disk_low || node.catching_up)
    };
    Voters { total, healthy: voters.filter(is_healthy).count(), learners: nodes.len() - total }
}

/// Both parts have the sign of `ms`, as `google.protobuf.Duration` requires.
fn signed_duration(ms: i64) -> prost_types::Duration {
    prost_types::Duration { seconds: ms / 1000, nanos: i32::try_from(ms % 1000 * 1_000_000).unwrap_or(0) }
}
