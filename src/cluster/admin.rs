//! The administration of a cluster: what operators ask for, and new nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{CHANGE_MAX, Cluster, FIRST_NODE_ID, JoinToken, Membership, Route, opening, wall};
use crate::broker::wall_clock;
use crate::middleware::identity::{Grant, Permission, QueuePattern};
use crate::raft::{self, ClusterConfig, ClusterStatus, ConfChange, NodeCommand, Role};
use crate::service::{self, ClusterError, ClusterReply, proto};
use crate::transport::tls;

/// How long a ticket lasts.
const TICKET: Duration = Duration::from_secs(3600);
/// After this time it is known who can be reached.
const SETTLED: Duration = Duration::from_millis(700);
/// How far the clock of a new node may be off.
const CLOCK_MAX_MS: u64 = 60_000;

/// Keeps two new nodes from getting the same number.
#[derive(Default)]
pub(super) struct Joins {
    /// The highest number that somebody was told to expect.
    invited: AtomicU64,
    /// One node joins at a time, or two could get the same number.
    one: tokio::sync::Mutex<()>,
}

/// Answers the calls of the cluster's service, on the leader.
pub struct Administration(pub Arc<Cluster>);

impl Administration {
    /// Makes this server the first node of a cluster, unless it is in one.
    async fn found(&self) -> Result<(), ClusterError> {
        let cluster = &self.0;
        let _one = cluster.joins.one.lock().await;
        let charter = cluster.config();
        if charter.cluster_id != 0 {
            return self.move_to(&charter).await;
        }
        let not_now = |error: &dyn std::fmt::Display| ClusterError::NotNow(error.to_string());
        if !cluster.data_dir().join("ca.key").exists() {
            return Err(ClusterError::NotNow(
                "this server has no ca.key to make certificates for other nodes with. If it was restored from a backup, copy ca.key from the old server. \
                 If there is none, move ca.pem, server.pem \
                 and server.key away and start it again, and give clients the new ca.pem"
                    .into(),
            ));
        }
        let address = cluster.home.address().map_err(|error| not_now(&error))?;
        let id = super::new_id();
        let membership = Membership::new(id, FIRST_NODE_ID, address, cluster.home.listen, Vec::new());
        let directory = cluster.data_dir();
        let saved = membership.clone();
        let saved = tokio::task::spawn_blocking(move || saved.save(&directory)).await;
        saved.map_err(|error| not_now(&error))?.map_err(|error| not_now(&error))?;
        let tokens = cluster.callers.table.contents().map_err(|error| not_now(&error))?;
        cluster.links.set_identity(id, FIRST_NODE_ID);
        let (reply, founded) = oneshot::channel();
        cluster.send_command(NodeCommand::Bootstrap(opening::part(&membership, tokens), reply));
        match founded.await {
            Ok(Ok(())) => {
                let directory = cluster.data_dir();
                let settled = tokio::task::spawn_blocking(move || membership.settle(&directory)).await;
                settled.map_err(|error| not_now(&error))?.map_err(|error| not_now(&error))
            }
            Ok(Err(why)) => Err(ClusterError::NotNow(why)),
            Err(_) => Err(ClusterError::Unavailable("the server is ending".into())),
        }
    }

    /// As long as it is the only node, it may have moved since the cluster began.
    async fn move_to(&self, charter: &ClusterConfig) -> Result<(), ClusterError> {
        let cluster = &self.0;
        let address = cluster.home.address().map_err(|error| ClusterError::NotNow(error.to_string()))?;
        match &charter.nodes[..] {
            [node] if node.address != address => {
                let node = raft::Node { id: node.id, address };
                cluster.propose(&ConfChange::Members(vec![(node, Some(Role::Voter))])).await
            }
            _ => Ok(()),
        }
    }

    async fn make_ticket(&self) -> Result<proto::InviteNodeResponse, ClusterError> {
        let cluster = &self.0;
        self.found().await?;
        let failed = |error: &dyn std::fmt::Display| ClusterError::NotNow(error.to_string());
        let (tokens, now) = (Arc::clone(&cluster.callers.table), std::time::SystemTime::UNIX_EPOCH + wall());
        let all = Grant { permission: Permission::Admin, queues: QueuePattern::All };
        let made =
            tokio::task::spawn_blocking(move || tokens.create("invited node", vec![all], Some(TICKET), now));
        let (_, secret) = made.await.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
        let charter = cluster.config();
        let ca =
            std::fs::read_to_string(cluster.data_dir().join("ca.pem")).map_err(|error| failed(&error))?;
        let ca = JoinToken::authority(&ca).ok_or_else(|| failed(&"ca.pem holds no certificate"))?;
        let addresses = charter.nodes.iter().map(|node| node.address.clone()).collect();
        let ticket =
            JoinToken { cluster: charter.cluster_id, addresses, ca, token: secret.expose().to_owned() };
        let ends = wall() + TICKET;
        let expires_at =
            prost_types::Timestamp { seconds: i64::try_from(ends.as_secs()).unwrap_or(i64::MAX), nanos: 0 };
        let node = cluster.joins.invited.load(Ordering::Relaxed).saturating_add(1).max(charter.next_node_id);
        cluster.joins.invited.store(node, Ordering::Relaxed);
        Ok(proto::InviteNodeResponse { join_token: ticket.to_string(), expires_at: Some(expires_at), node })
    }

    async fn take_in(
        &self,
        request: proto::JoinClusterRequest,
    ) -> Result<proto::JoinClusterResponse, ClusterError> {
        let cluster = &self.0;
        let invalid = |field, problem: String| ClusterError::Invalid { field, problem };
        let proto::JoinClusterRequest { address, names, clock } = request;
        let shown = clock.map_or(0, |clock| u64::try_from(clock.seconds).unwrap_or(0) * 1000);
        let off = shown.abs_diff(wall_clock().0);
        if off > CLOCK_MAX_MS {
            let problem = format!("the new node's clock is {} s off; set it, and join again", off / 1000);
            return Err(invalid("clock", problem));
        }
        let Some((host, _)) = address.rsplit_once(':') else {
            return Err(invalid("address", format!("{address:?} is no host and port")));
        };
        let _one = cluster.joins.one.lock().await;
        let charter = cluster.config();
        if charter.cluster_id == 0 {
            return Err(ClusterError::NotNow(
                "this server is in no cluster; `bbq cluster invite` begins one".into(),
            ));
        }
        if let Some(known) = charter.nodes.iter().find(|node| node.address == address) {
            let number = known.id;
            return Err(ClusterError::NotNow(format!(
                "node {number} of the cluster is at {address}: if it is gone for good, take it out first (`bbq cluster remove {number}`)"
            )));
        }
        let names: Vec<_> = [host.trim_matches(['[', ']']).to_owned()].into_iter().chain(names).collect();
        let made = tls::issue(&cluster.data_dir(), &names)
            .map_err(|error| ClusterError::NotNow(error.to_string()))?;
        let number = charter.next_node_id;
        let node = raft::Node { id: number, address };
        cluster.propose(&ConfChange::Members(vec![(node, Some(Role::Learner))])).await?;
        Ok(proto::JoinClusterResponse {
            cluster: charter.cluster_id,
            node: number,
            addresses: charter.nodes.into_iter().map(|node| node.address).collect(),
            ca: made.ca,
            ca_key: made.ca_key,
            certificate: made.certificate,
            key: made.key,
        })
    }

    async fn hand_over(&self, to: u64) -> Result<(), ClusterError> {
        let cluster = &self.0;
        let ClusterStatus { config: charter, leader, .. } = cluster.status().await?;
        if to != 0 && charter.address(to).is_none() {
            return Err(ClusterError::NoNode(to));
        }
        if charter.voters.len() < 2 || to != 0 && !charter.voters.contains(&to) {
            return Err(ClusterError::NotNow(
                "there is no other node that may lead: it has to vote first (`bbq cluster status`)".into(),
            ));
        }
        if leader == Some(to) {
            return Ok(());
        }
        let mut place = cluster.route();
        // A node ignores the offer while it doesn't know yet that it votes. Each offer pauses publishing, so there are only two.
        for _ in 0..2 {
            cluster.send_command(NodeCommand::TransferLeader(Some(to).filter(|&to| to != 0)));
            if timeout(CHANGE_MAX / 2, place.wait_for(|place| !matches!(place, Route::Local(_))))
                .await
                .is_ok()
            {
                return Ok(());
            }
        }
        Err(ClusterError::Unavailable(
            "the other node does not take over; `bbq cluster status` shows whether it is up and has room"
                .into(),
        ))
    }

    async fn take_out(&self, number: u64) -> Result<(), ClusterError> {
        let cluster = &self.0;
        // A node that has just died still seems to live.
        sleep(SETTLED).await;
        let look = cluster.status().await?;
        let ClusterStatus { config: charter, leader, .. } = &look;
        let Some(node) = charter.nodes.iter().find(|node| node.id == number).cloned() else {
            return Err(ClusterError::NoNode(number));
        };
        if *leader == Some(number) {
            let why =
                format!("node {number} leads; let another one lead first (`bbq cluster transfer-leader`)");
            return Err(ClusterError::NotNow(why));
        }
        let lives = |node: u64| look.node(node).is_some_and(|node| node.is_reachable);
        let left: Vec<u64> = charter.voters.iter().copied().filter(|&voter| voter != number).collect();
        let alive = left.iter().filter(|node| *leader == Some(**node) || lives(**node)).count();
        if alive * 2 <= left.len() {
            return Err(ClusterError::NotNow(format!(
                "without node {number}, {} nodes would vote, and only {alive} of them can be reached: the cluster would stand still; bring the \
                 others back first",
                left.len()
            )));
        }
        cluster.propose(&ConfChange::Members(vec![(node, None)])).await
    }
}

impl service::ClusterControl for Administration {
    fn get(&self) -> ClusterReply<'_, proto::GetClusterResponse> {
        Box::pin(async {
            let look = self.0.status().await?;
            let node = |node: &raft::Node| {
                let leads = look.leader == Some(node.id);
                let known = look.node(node.id);
                let role = match (leads, look.config.voters.contains(&node.id)) {
                    (true, _) => proto::NodeRole::Leader,
                    (false, true) => proto::NodeRole::Follower,
                    (false, false) => proto::NodeRole::Learner,
                };
                proto::ClusterNode {
                    id: node.id,
                    address: node.address.clone(),
                    role: role.into(),
                    reachable: leads || known.is_some_and(|node| node.is_reachable),
                    match_index: if leads {
                        look.last_index
                    } else {
                        known.map_or(0, |node| node.match_index)
                    },
                    disk_free_bytes: known.map_or(0, |node| node.report.disk_free),
                    disk_low: known.is_some_and(|node| node.report.disk_low),
                }
            };
            let nodes = look.config.nodes.iter().map(node).collect();
            Ok(proto::GetClusterResponse { nodes, commit_index: look.commit_index })
        })
    }

    fn invite(&self) -> ClusterReply<'_, proto::InviteNodeResponse> {
        Box::pin(self.make_ticket())
    }

    fn join(&self, request: proto::JoinClusterRequest) -> ClusterReply<'_, proto::JoinClusterResponse> {
        Box::pin(self.take_in(request))
    }

    fn transfer_leader(&self, node: u64) -> ClusterReply<'_, ()> {
        Box::pin(self.hand_over(node))
    }

    fn remove(&self, node: u64) -> ClusterReply<'_, ()> {
        Box::pin(self.take_out(node))
    }
}
