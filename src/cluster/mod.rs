//! Everything around Raft that a cluster needs: connections between nodes, joining, snapshots, and
//! forwarding calls to the leader. Consensus itself is in [`raft`](crate::raft).
//!
//! [`Cluster`] supervises the local node and decides whether calls are handled here or forwarded. A
//! standalone server also has a `Cluster`, with the id 0, so that it can form a cluster without a restart.

mod admin;
mod disconnects;
mod forward;
mod join;
mod join_token;
mod membership;
mod open;
mod peers;
mod router;
mod snapshot;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use admin::ClusterAdmin;
use admin::JoinState;
use bbq_types::WallTime;
use forward::Forwarder;
use http::HeaderValue;
pub use join::{join, start};
pub use join_token::{InvalidJoinToken, JoinToken};
pub use membership::{ForcedCluster, Membership, force_new_cluster};
pub use open::{NodeContext, StartedNode};
pub use peers::PeerConnections;
pub use router::{Route, Router, Stack};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::broker::{ExitRole, Handle, Leadership, NodeHandle, Stopped, wall_clock};
use crate::middleware::auth::Authenticator;
use crate::middleware::tokens::Replicate;
use crate::raft::{self, ClusterConfig, ClusterStatus, ConfChange, NodeCommand, ProposeError};
use crate::service::ClusterError;
use crate::transport::nodes::FrameHandler;

/// How long a configuration change may take.
const CONF_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a node without a leader checks that it is still a member.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Builds the service stack that handles calls while this node is the leader.
pub type BuildStack = Box<dyn Fn(Handle, Arc<Cluster>) -> anyhow::Result<Stack> + Send + Sync>;

/// Receives the addresses of all members.
pub type OnAddresses = Box<dyn Fn(&[String]) + Send + Sync>;

/// Callbacks from the cluster into the rest of the server.
pub struct Hooks {
    /// Builds the service stack whenever this node becomes the leader.
    pub build_stack: BuildStack,
    /// Receives the members' addresses whenever the cluster configuration changes.
    pub on_addresses: OnAddresses,
}

/// The `url` of a client profile for these nodes: a comma-separated list, tried in order.
#[must_use]
pub fn profile_url(addresses: &[String]) -> String {
    addresses.iter().map(|address| format!("https://{address}")).collect::<Vec<_>>().join(",")
}

/// This server's handle on its cluster.
pub struct Cluster {
    context: NodeContext,
    peers: Arc<PeerConnections>,
    authenticator: Arc<Authenticator>,
    hooks: Hooks,
    route: watch::Sender<Route>,
    /// The value of the `bbq-nodes` response header.
    nodes_header: watch::Sender<Option<HeaderValue>>,
    /// The running node. Replaced when a snapshot is installed.
    node: Mutex<Option<NodeHandle>>,
    is_stopping: AtomicBool,
    join_state: JoinState,
}

impl Cluster {
    /// Creates the handle, and hooks into `authenticator` so that changes to its token table are replicated
    /// through the Raft log.
    #[must_use]
    pub fn new(
        context: NodeContext,
        peers: Arc<PeerConnections>,
        authenticator: Arc<Authenticator>,
        hooks: Hooks,
    ) -> Arc<Self> {
        let cluster = Arc::new(Self {
            context,
            peers,
            authenticator,
            hooks,
            route: watch::Sender::new(Route::NoLeader),
            nodes_header: watch::Sender::default(),
            node: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            join_state: JoinState::default(),
        });
        let weak = Arc::downgrade(&cluster);
        cluster.authenticator.table.set_replication(Replicate(Box::new(move |contents| {
            let Some(cluster) = weak.upgrade().filter(|cluster| cluster.config().cluster_id != 0) else {
                return Ok(());
            };
            let change = ConfChange::Tokens(contents.to_vec().into());
            let result = tokio::runtime::Handle::current().block_on(cluster.commit_conf_change(&change));
            result.map_err(std::io::Error::other)
        })));
        cluster
    }

    /// Ends the forwarded calls, so that they do not delay shutdown.
    pub fn stop_forwarding(&self) {
        if let Route::Forward(forwarder) = &*self.route.borrow() {
            forwarder.abort_calls_after_grace();
        }
    }

    /// The service that receives every call to this node.
    #[must_use]
    pub fn router(self: &Arc<Self>) -> Router {
        Router::new(Arc::clone(self))
    }

    /// The error message for calls while there is no leader. Names the unreachable voters.
    async fn no_leader_message(&self) -> String {
        let Ok(status) = self.status().await else {
            return "the server is shutting down".into();
        };
        let is_unreachable = |node: &&raft::Node| {
            status.config.voters.contains(&node.id)
                && status.node(node.id).is_some_and(|node| !node.is_reachable)
        };
        let unreachable = status.config.nodes.iter().filter(is_unreachable);
        let unreachable: Vec<_> =
            unreachable.map(|node| format!("node {} ({})", node.id, node.address)).collect();
        if unreachable.is_empty() {
            return "the cluster is electing a leader; try again in a moment".into();
        }
        let verb = if unreachable.len() == 1 { "is" } else { "are" };
        format!(
            "the cluster has no quorum as seen from this node: {} {verb} unreachable. Start the nodes that \
             are down, or try another node. If most nodes are permanently lost, `bbq cluster force-new` \
             makes this node a one-node cluster",
            unreachable.join(" and ")
        )
    }

    /// Subscribes to changes of the route, which says where calls are handled.
    #[must_use]
    pub fn route(&self) -> watch::Receiver<Route> {
        self.route.subscribe()
    }

    fn lock_node(&self) -> MutexGuard<'_, Option<NodeHandle>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a command to the node. If none is running, the command and its reply channel are dropped.
    pub fn send_command(&self, command: NodeCommand) {
        let node = self.lock_node();
        if let Some(node) = &*node {
            _ = node.commands.send(command);
        }
    }

    /// The broker's handle, if this node is the leader.
    #[must_use]
    pub fn broker_handle(&self) -> Option<Handle> {
        let node = self.lock_node();
        match &*node.as_ref()?.leadership.borrow() {
            Leadership::Local(handle) => Some(handle.clone()),
            Leadership::Unknown | Leadership::Remote(_) => None,
        }
    }

    /// The latest committed cluster configuration that this node knows.
    #[must_use]
    pub fn config(&self) -> ClusterConfig {
        let node = self.lock_node();
        node.as_ref().map(|node| node.config.borrow().clone()).unwrap_or_default()
    }

    /// The handler for inbound connections from other nodes.
    #[must_use]
    pub fn peer_connection_handler(self: &Arc<Self>) -> FrameHandler {
        let cluster = Arc::clone(self);
        FrameHandler(Arc::new(move |connection| {
            let cluster = Arc::clone(&cluster);
            Box::pin(async move {
                if let Some(connection) = cluster.peers.serve_inbound(connection).await
                    && let Err(error) = snapshot::serve(&cluster, connection).await
                {
                    tracing::info!("cannot send a snapshot to another node: {error:#}");
                }
            })
        }))
    }

    /// Stops the node and prevents it from being restarted.
    pub fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.send_command(NodeCommand::Stop);
    }

    /// Runs the node until [`Cluster::stop`]. If the node falls too far behind, restarts it from a snapshot.
    ///
    /// # Errors
    /// If the store or Raft fails, or the node was removed from the cluster.
    pub async fn run(self: Arc<Self>, mut started: StartedNode) -> anyhow::Result<()> {
        loop {
            let (node, handle) = started;
            let (leadership, config) = (handle.leadership.clone(), handle.config.clone());
            let watchers = (handle.sync_state.clone(), leadership.clone(), config.clone());
            *self.lock_node() = Some(handle);
            if self.is_stopping.load(Ordering::SeqCst) {
                self.send_command(NodeCommand::Stop);
            }
            let _watch_task =
                AbortOnDropHandle::new(tokio::spawn(Arc::clone(&self).watch_node(leadership, config)));
            let mut node_run = std::pin::pin!(node.run());
            let new_snapshot = tokio::select! {
                exit = &mut node_run => {
                    if let Err(Stopped::LostEntries(_)) = &exit
                        && let Err(error) = Membership::mark_lost_entries(&self.data_dir())
                    {
                        tracing::error!(
                            "do not restart this node: it lost entries, and could not record the loss in \
                             node.json: {error:#}"
                        );
                    }
                    return exit.map(drop).map_err(Into::into);
                }
                fetched = snapshot::fetch_when_needed(&self.context, &self.peers, watchers) => fetched,
                () = self.peers.until_removed() => anyhow::bail!(
                    "this node was removed from its cluster (`bbq cluster remove`), and {} is no longer \
                     needed; delete that directory, or rejoin with a new one",
                    self.data_dir().display()
                ),
            };
            self.send_command(NodeCommand::Stop);
            let last_index = match node_run.await? {
                ExitRole::Leader => u64::MAX,
                ExitRole::Follower(last_index) => last_index,
            };
            if self.is_stopping.load(Ordering::SeqCst) {
                return Ok(());
            }
            started = snapshot::install(&self.context, &self.peers, (new_snapshot, Some(last_index))).await?;
        }
    }

    async fn watch_node(
        self: Arc<Self>,
        leadership: watch::Receiver<Leadership>,
        config: watch::Receiver<ClusterConfig>,
    ) {
        let membership_checks = self.check_membership_while_leaderless(leadership.clone());
        tokio::join!(self.watch_leadership(leadership), self.watch_config(config), membership_checks);
    }

    /// Periodically asks the peers whether this node is still a member, as long as no leader is known. A node
    /// that was removed while it was down receives no messages, so it cannot find out otherwise.
    async fn check_membership_while_leaderless(&self, mut leadership: watch::Receiver<Leadership>) {
        while leadership.wait_for(|leadership| matches!(leadership, Leadership::Unknown)).await.is_ok() {
            tokio::time::sleep(MEMBERSHIP_CHECK_INTERVAL).await;
            if matches!(*leadership.borrow(), Leadership::Unknown) {
                self.peers.check_membership().await;
            }
        }
    }

    async fn watch_leadership(self: &Arc<Self>, mut leadership: watch::Receiver<Leadership>) {
        loop {
            let current = leadership.borrow_and_update().clone();
            if self.config().cluster_id != 0 {
                match &current {
                    Leadership::Unknown => tracing::warn!("no leader is known"),
                    Leadership::Remote(leader) => tracing::info!(node = leader, "following the leader"),
                    Leadership::Local(_) => tracing::info!("this node is the leader"),
                }
            }
            let route = match current {
                Leadership::Unknown if matches!(&*self.route.borrow(), Route::Local(_)) => Route::Deposed,
                Leadership::Unknown => Route::NoLeader,
                Leadership::Remote(leader) => self.route_to_leader(leader).await,
                Leadership::Local(handle) => match (self.hooks.build_stack)(handle, Arc::clone(self)) {
                    Ok(stack) => Route::Local(stack),
                    Err(error) => {
                        tracing::error!(%error, "this node is the leader, but cannot start serving");
                        Route::NoLeader
                    }
                },
            };
            if let Route::Forward(previous) = self.route.send_replace(route) {
                previous.abort_calls_after_grace();
            }
            if leadership.changed().await.is_err() {
                return;
            }
        }
    }

    /// The route to the leader `node`.
    async fn route_to_leader(&self, node: u64) -> Route {
        let Some(dialer) = self.peers.dialer() else { return Route::NoLeader };
        // This node may not have applied the entry with the leader's address yet.
        for _ in 0..50 {
            if let Some(address) = self.config().address(node) {
                return Route::Forward(Arc::new(Forwarder::new(dialer.clone(), address.to_owned())));
            }
            sleep(Duration::from_millis(20)).await;
        }
        Route::NoLeader
    }

    async fn watch_config(&self, mut config: watch::Receiver<ClusterConfig>) {
        loop {
            let current = config.borrow_and_update().clone();
            if current.cluster_id != 0 {
                let addresses: Vec<_> = current.nodes.iter().map(|node| node.address.clone()).collect();
                let (tokens, contents) = (Arc::clone(&self.authenticator.table), current.tokens.clone());
                self.peers.set_config(current);
                self.nodes_header.send_replace(router::nodes_header(&addresses));
                (self.hooks.on_addresses)(&addresses);
                let apply_result =
                    tokio::task::spawn_blocking(move || tokens.apply_replicated(&contents)).await;
                if let Ok(Err(error)) = apply_result {
                    tracing::error!(%error, "cannot apply the cluster's token table");
                }
            }
            if config.changed().await.is_err() {
                return;
            }
        }
    }

    async fn status(&self) -> Result<ClusterStatus, ClusterError> {
        let (reply, status) = oneshot::channel();
        self.send_command(NodeCommand::Status(reply));
        status.await.map_err(|_| ClusterError::Unavailable("the server is shutting down".into()))
    }

    /// Proposes `change` and waits until it is committed. Retries while another change is in progress.
    async fn commit_conf_change(&self, change: &ConfChange) -> Result<(), ClusterError> {
        let busy_error = || {
            ClusterError::Unavailable(
                "the cluster is busy with another configuration change; try again".into(),
            )
        };
        let proposal = timeout(CONF_CHANGE_TIMEOUT, async {
            loop {
                let (reply, response) = oneshot::channel();
                self.send_command(NodeCommand::ProposeConfChange(change.clone(), reply));
                match response.await {
                    Ok(Err(ProposeError::Pending)) => sleep(Duration::from_millis(50)).await,
                    Ok(Err(error @ ProposeError::NotLeader)) => {
                        return Err(ClusterError::Unavailable(format!("{error}; try again")));
                    }
                    Ok(Ok(())) => return Ok(()),
                    Err(_) => return Err(busy_error()),
                }
            }
        });
        proposal.await.unwrap_or_else(|_| Err(busy_error()))
    }

    fn data_dir(&self) -> PathBuf {
        self.context.config.data_dir.clone()
    }
}

/// The id of the node that creates a cluster.
pub const FIRST_NODE_ID: u64 = 1;

/// A random cluster id. Never 0, which means standalone.
fn new_cluster_id() -> u64 {
    u64::from(rand::random::<u32>()) + 1
}

fn unix_time() -> Duration {
    let WallTime(now_ms) = wall_clock();
    Duration::from_millis(now_ms)
}
