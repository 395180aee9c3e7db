//! The cluster's side of a join: the leader adds a node as a learner, if it has a join token or is a listed peer
//! with the secret.
//!
//! Invariants:
//! - A join token admits one key, under the node id that it reserves. The entry that adds the node also
//!   deletes the token's [`Invitation`].
//! - The secret admits only a node that answers at its address, which must be in `cluster.peers` if that is set. It
//!   replaces the member that had this address, unless that one is still in contact.
//! - A request with the key of a member changes nothing and succeeds, so a new node can repeat its request.

use std::sync::Arc;

use bbq_api::proto;
use bbq_broker::wall_clock;
use bbq_raft::{ClusterConfig, ConfChange, Invitation, InvitationChange, Node};
use bbq_transport::nodes::RemoteNode;

use super::query::{JoinReply, JoinRequest, PeerReply, PeerRequest};
use super::secret::{Direction, Keys, Sealed, Secret};
use super::trust::MemberList;
use super::{Cluster, ClusterAdmin, JoinToken};
use crate::config::is_host_and_port;
use crate::service::ClusterError;

const JOIN_TOKEN_TTL_MS: u64 = 3_600_000;
/// The maximum number of unused join tokens. It bounds the size of the configuration.
const INVITATIONS_MAX: usize = 64;

const INVALID_TOKEN: &str =
    "the join token was already used, has expired or was revoked; `bbq cluster invite` prints a new one";

/// Creates a join token, for the caller with the access token `token_id`, and deletes the invitations that are void.
pub(super) async fn create(
    cluster: &Cluster,
    token_id: String,
) -> Result<proto::InviteNodeResponse, ClusterError> {
    let _guard = cluster.join_lock.lock().await;
    let config = cluster.config();
    let now = agreed_time_ms(cluster).await;
    let expired = config
        .invitations
        .iter()
        .filter(|invitation| invitation.expires_at_ms <= now || is_revoked(cluster, invitation));
    let delete: Vec<_> = expired.map(|invitation| invitation.node).collect();
    if config.invitations.len() - delete.len() >= INVITATIONS_MAX {
        return Err(ClusterError::NotReady(format!(
            "there are {INVITATIONS_MAX} unused join tokens, which is the limit; wait until one expires, or \
             revoke one (`bbq cluster remove {}`)",
            config.invitations.last().map_or(0, |invitation| invitation.node)
        )));
    }
    let node = config.next_node_id;
    let join_token = JoinToken::generate(config.cluster_id, node);
    let expires_at_ms = now.saturating_add(JOIN_TOKEN_TTL_MS);
    let created_by = if cluster.authenticator.table.contains(&token_id) { token_id } else { String::new() };
    let invitation = Invitation { node, public_key: join_token.public_key(), expires_at_ms, created_by };
    let change = InvitationChange { add: Some(invitation.clone()), delete };
    cluster.commit_conf_change(&ConfChange::Invitations(change)).await?;
    let config = cluster.config();
    if !config.invitations.contains(&invitation) {
        return Err(ClusterError::Unavailable(format!("node id {node} was just given out; try again")));
    }
    let join_token = JoinToken { members: config.nodes, ..join_token };
    let seconds = i64::try_from(expires_at_ms / 1000).unwrap_or(i64::MAX);
    let expires_at = Some(prost_types::Timestamp { seconds, nanos: 0 });
    Ok(proto::InviteNodeResponse { join_token: join_token.to_string(), expires_at, node })
}

/// The time of the majority's clocks, in milliseconds since the Unix epoch. A follower has only its own.
async fn agreed_time_ms(cluster: &Cluster) -> u64 {
    let status = cluster.status().await.ok();
    let offset_ms = status.and_then(|status| Some(status.node(status.leader?)?.clock_offset_ms));
    wall_clock().0.saturating_sub_signed(offset_ms.unwrap_or(0))
}

/// Whether the access token that created `invitation` has been revoked.
fn is_revoked(cluster: &Cluster, invitation: &Invitation) -> bool {
    !invitation.created_by.is_empty() && !cluster.authenticator.table.contains(&invitation.created_by)
}

/// Revokes the unused join token for `node`. Returns whether there was one.
pub(super) async fn revoke(cluster: &Cluster, node: u64) -> Result<bool, ClusterError> {
    let _guard = cluster.join_lock.lock().await;
    if cluster.config().invitations.iter().all(|invitation| invitation.node != node) {
        return Ok(false);
    }
    let change = InvitationChange { add: None, delete: vec![node] };
    cluster.commit_conf_change(&ConfChange::Invitations(change)).await?;
    // A join that its caller had given up on may have been committed first.
    let is_revoked = cluster.config().address(node).is_none();
    if is_revoked {
        tracing::info!(node, "revoked a join token");
    }
    Ok(is_revoked)
}

/// Handles the request of `remote` to join.
pub(super) async fn redeem(cluster: Arc<Cluster>, remote: RemoteNode, request: JoinRequest) -> JoinReply {
    let result = add_node(&cluster, &remote, &request).await;
    let config = cluster.config();
    // With the members, the holder of a valid token can find a leader that joined after it was invited.
    let may_see_members = result.is_ok() || find_invitation(&config, &remote.public_key, &request).is_some();
    let members = may_see_members.then_some(MemberList { index: config.index, nodes: config.nodes });
    match result {
        Ok(()) => JoinReply { members, ..JoinReply::default() },
        Err(ClusterError::Unavailable(problem)) => JoinReply { members, problem, is_final: false },
        Err(error) => {
            let problem = error.to_string();
            cluster.peers.members.log.refused(&remote, &format!("it cannot join: {problem}"));
            JoinReply { members: None, problem, is_final: true }
        }
    }
}

/// The invitation whose token has signed `request` for the node with `public_key`.
fn find_invitation<'a>(
    config: &'a ClusterConfig,
    public_key: &[u8],
    request: &JoinRequest,
) -> Option<&'a Invitation> {
    let invitation = config.invitations.iter().find(|invitation| invitation.node == request.node)?;
    JoinToken::verify(&invitation.public_key, public_key, &request.signature).then_some(invitation)
}

async fn add_node(cluster: &Cluster, remote: &RemoteNode, request: &JoinRequest) -> Result<(), ClusterError> {
    let now = agreed_time_ms(cluster).await;
    let check = || {
        // A node that has just become the leader may not have filled its token table yet.
        let broker =
            cluster.broker_handle().inspect(|broker| cluster.authenticator.table.update(broker.tokens()));
        let role = if broker.is_some() { Role::Leader } else { Role::Follower };
        let mut config = cluster.config();
        // A follower's tokens may be out of date.
        config.invitations.retain(|invitation| role == Role::Follower || !is_revoked(cluster, invitation));
        check_request(&config, role, &remote.public_key, request, now)
    };
    // The first check keeps strangers from queueing for the lock.
    if check()?.is_none() {
        return Ok(());
    }
    let _guard = cluster.join_lock.lock().await;
    let Some(node) = check()? else { return Ok(()) };
    if let Err(error) = commit_join(cluster, remote, &node, &ConfChange::Join(node.clone())).await {
        // An earlier request with the same key may have been committed in the meantime.
        return if check()?.is_none() { Ok(()) } else { Err(error) };
    }
    Ok(())
}

async fn commit_join(
    cluster: &Cluster,
    remote: &RemoteNode,
    node: &Node,
    change: &ConfChange,
) -> Result<(), ClusterError> {
    cluster.commit_conf_change(change).await?;
    // The node connects as soon as it has the reply.
    cluster.peers.members.set_config(&cluster.config());
    cluster.peers.members.log.joined(node, remote);
    Ok(())
}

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
    let mut reply = PeerReply { cluster: members.membership()?.cluster, ..PeerReply::new(settings) };
    if request.wants_to_join {
        match add_peer(&cluster, &remote, request).await {
            Ok(()) => {
                let ClusterConfig { index, nodes, .. } = cluster.config();
                reply.members = Some(MemberList { index, nodes });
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
    match cluster.peers.members.identify(&address).await {
        Ok(key) if key == remote.public_key => {}
        Ok(_) => return Err(refuse(format!("another server answers at {address}"))),
        Err(error) => return Err(refuse(format!("the leader cannot reach {address}: {error}"))),
    }

    let _guard = cluster.join_lock.lock().await;
    let status = cluster.status().await?;
    if status.config.nodes.iter().any(|node| node.public_key == remote.public_key) {
        return Ok(());
    }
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
    let node = Node { id: cluster.config().next_node_id, address, public_key: remote.public_key.clone() };
    commit_join(
        cluster,
        remote,
        &node,
        &ConfChange::Members(vec![(node.clone(), Some(bbq_raft::Role::Learner))]),
    )
    .await
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
}

/// The node to add for `request`; `None` if `public_key` is already a member's. Only the error
/// [`ClusterError::Unavailable`] is worth a retry.
fn check_request(
    config: &ClusterConfig,
    role: Role,
    public_key: &[u8],
    request: &JoinRequest,
    now_ms: u64,
) -> Result<Option<Node>, ClusterError> {
    if config.nodes.iter().any(|node| node.public_key == public_key) {
        return Ok(None);
    }
    let invitation = find_invitation(config, public_key, request);
    // A follower may not have applied the invitation yet. If it has seen the id, it has.
    if role == Role::Follower && (invitation.is_some() || request.node >= config.next_node_id) {
        return Err(ClusterError::Unavailable("it is not the leader".into()));
    }
    if invitation.is_none_or(|invitation| invitation.expires_at_ms <= now_ms) {
        return Err(ClusterError::NotReady(INVALID_TOKEN.into()));
    }
    let JoinRequest { node: id, address, .. } = request;
    if !is_host_and_port(address) {
        return Err(ClusterError::NotReady(format!("the address {address:?} is not of the form host:port")));
    }
    if let Some(Node { id, .. }) = config.nodes.iter().find(|node| node.address == *address) {
        return Err(ClusterError::NotReady(format!(
            "node {id} already has the address {address}; if it is permanently gone, remove it first \
             (`bbq cluster remove {id}`)"
        )));
    }
    Ok(Some(Node { id: *id, address: address.clone(), public_key: public_key.to_vec() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_leader_redeems_a_token_and_only_in_time_for_its_id_and_the_signed_key() {
        let first = Node { id: 1, address: "a:1".into(), public_key: vec![1] };
        let token = JoinToken::generate(7, 2);
        let invitation = Invitation {
            node: 2,
            public_key: token.public_key(),
            expires_at_ms: 100,
            created_by: String::new(),
        };
        let config = ClusterConfig {
            invitations: vec![invitation],
            next_node_id: 3,
            ..ClusterConfig::new(7, vec![first])
        };
        let valid = || JoinRequest { node: 2, signature: token.sign(&[2]), address: "b:1".into() };
        let check = |role, request, now_ms| check_request(&config, role, &[2], &request, now_ms);
        let invalid = Err(ClusterError::NotReady(INVALID_TOKEN.into()));

        assert_eq!(check(Role::Leader, valid(), 99).unwrap().unwrap().public_key, [2]);
        assert_eq!(check(Role::Leader, valid(), 100), invalid);
        assert_eq!(check(Role::Leader, JoinRequest { node: 1, ..valid() }, 0), invalid);
        assert_eq!(check(Role::Leader, JoinRequest { node: 3, ..valid() }, 0), invalid);
        for role in [Role::Leader, Role::Follower] {
            let signature = JoinToken::generate(7, 2).sign(&[2]);
            assert_eq!(check(role, JoinRequest { signature, ..valid() }, 0), invalid);
            assert_eq!(
                check_request(&config, role, &[66], &valid(), 0),
                invalid,
                "replayed with another key"
            );
            assert_eq!(check_request(&config, role, &[1], &JoinRequest::default(), 0), Ok(None));
        }
        for request in [valid(), JoinRequest { node: 3, ..valid() }] {
            assert!(matches!(check(Role::Follower, request, 0), Err(ClusterError::Unavailable(_))));
        }
        for address in ["a:1", "b", ":1", "b:x", "b,c:1", "b\n:1"] {
            assert!(check(Role::Leader, JoinRequest { address: address.into(), ..valid() }, 0).is_err());
        }
    }
}
