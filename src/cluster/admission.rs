//! The cluster's side of a join: the leader adds a peer that has the secret as a learner.
//!
//! Invariants:
//! - The secret admits only a node that answers at its address, which must be in `cluster.peers` if that is set. It
//!   replaces the member that had this address, unless that one is still in contact.
//! - A request with the key of a member changes nothing and succeeds, so a new node can repeat its request.

use std::sync::Arc;

use bbq_raft::{ClusterConfig, ConfChange, Node, Role};
use bbq_transport::nodes::RemoteNode;

use super::admin::ClusterAdmin;
use super::handle::Cluster;
use super::query::{PeerReply, PeerRequest};
use super::secret::{Direction, Keys, Sealed, Secret};
use super::trust::MemberList;
use crate::service::ClusterError;

/// Answers a peer, and admits it if it asks for that. A standalone server first becomes a cluster. `None` if the peer
/// does not have the secret.
pub(super) async fn answer_peer(cluster: Arc<Cluster>, remote: RemoteNode, sealed: Sealed) -> Option<Sealed> {
    let members = &cluster.peers.members;
    let settings = &cluster.context.config.cluster;
    let keys = Keys { asking: remote.public_key.clone(), answering: cluster.node_key().public_key() };
    let opened = Secret::load(settings).await.and_then(|secret| {
        let request: PeerRequest = secret.open(Direction::Request, &keys, &sealed)?;
        Ok((secret, request))
    });
    let (secret, request) =
        opened.inspect_err(|error| members.log.refused(&remote, &format!("{error:#}"))).ok()?;
    // A server with peers has founded or joined its cluster at its start.
    if settings.peers.is_empty() && cluster.broker_handle().is_some() && cluster.config().cluster_id == 0 {
        let founded = ClusterAdmin(Arc::clone(&cluster)).bootstrap().await;
        founded
            .inspect_err(|error| members.log.refused(&remote, &format!("it cannot join: {error}")))
            .ok()?;
    }
    let mut reply = PeerReply { cluster: members.identity()?.cluster, ..PeerReply::new(settings) };
    if cluster.broker_handle().is_some()
        && let Ok(status) = cluster.status().await
    {
        reply.cluster_version = status.upgrade.version.0;
    }
    if request.wants_to_join {
        reply.leader = cluster.remote_leader_address();
        match add_peer(&cluster, &remote, request).await {
            Ok(()) => {
                let ClusterConfig { index, nodes, .. } = cluster.config();
                reply.members = Some(MemberList::new(index, nodes));
            }
            Err(error) => reply.problem = error.to_string(),
        }
    }
    Some(secret.seal(Direction::Reply, &keys, &reply))
}

async fn add_peer(cluster: &Cluster, remote: &RemoteNode, request: PeerRequest) -> Result<(), ClusterError> {
    let address = request.address;
    let refuse = |problem: String| {
        cluster.peers.members.log.refused(remote, &format!("it cannot join: {problem}"));
        ClusterError::NotReady(problem)
    };
    if cluster.broker_handle().is_none() {
        return Err(ClusterError::Unavailable("it is not the leader".into()));
    }
    let listed = &cluster.context.config.cluster.peers;
    if !listed.is_empty() && !listed.contains(&address) {
        return Err(refuse(format!("{address} is not in the leader's cluster.peers")));
    }
    // Dial back, so that a node cannot claim an address at which it does not run.
    match cluster.peers.members.identify(&address).await {
        Ok(key) if key == remote.public_key => {}
        Ok(_) => return Err(refuse(format!("another server answers at {address}"))),
        Err(error) => return Err(refuse(format!("the leader cannot reach {address}: {error}"))),
    }

    let _guard = cluster.join_lock.lock().await;
    let status = cluster.status().await?;
    // The peer's survey has missed the leader, or the version has risen since.
    if request.newest_version < status.upgrade.version.0 {
        return Err(refuse(format!(
            "the binary at {address} is too old for cluster version {}; run a newer release of bbq there",
            status.upgrade.version
        )));
    }
    // The reply to an earlier request was lost.
    if status.config.nodes.iter().any(|node| node.public_key == remote.public_key) {
        return Ok(());
    }
    // A member has lost its disk, or crashed during its join, and is back with a new key.
    if let Some(old) = status.config.nodes.iter().find(|node| node.address == address) {
        if status.node(old.id).is_none_or(|old| old.is_reachable) {
            return Err(refuse(format!("node {} has the address {address}, and is running", old.id)));
        }
        // Only a majority without the old member can commit this. It then has all that the member acknowledged.
        cluster.commit_conf_change(&ConfChange::Members(vec![(old.clone(), None)])).await?;
        tracing::warn!(
            node = old.id,
            address,
            "removed a member, because an empty node has taken its address"
        );
    }
    let node =
        Node { id: cluster.config().next_node_id, address, public_key: remote.public_key.clone(), moves: 0 };
    cluster.commit_conf_change(&ConfChange::Members(vec![(node.clone(), Some(Role::Learner))])).await?;
    // The node connects as soon as it has the reply.
    cluster.peers.members.set_config(&cluster.config());
    cluster.peers.members.log.joined(&node, remote);
    Ok(())
}
