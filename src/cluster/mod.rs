//! Everything around Raft that a cluster needs: connections between nodes, joining, snapshots, and
//! forwarding calls to the leader. Consensus itself is in [`raft`](bbq_raft).
//!
//! [`Cluster`] supervises the local node and decides whether calls are handled here or forwarded. A
//! standalone server also has a `Cluster`, with the id 0, so that it can form a cluster without a restart.

mod addresses;
mod admin;
mod admission;
mod disconnects;
mod forming;
mod forward;
mod join;
mod join_token;
mod members;
mod membership;
mod open;
mod outage;
mod peer_log;
mod peers;
mod query;
mod repair;
mod rotation;
mod router;
mod secret;
mod snapshot;
mod superseded;
mod trust;
mod values;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use admin::ClusterAdmin;
use anyhow::Context as _;
use bbq_auth::Authenticator;
use bbq_broker::{ExitRole, Handle, Leadership, NodeHandle, Stopped, wall_clock};
use bbq_limits::MemoryPressure;
use bbq_raft::{ClusterConfig, ClusterStatus, ConfChange, NodeCommand, ProposeError};
use bbq_transport::nodes::{NodeHandler, NodeKey};
use bbq_transport::tls::GeneratedCertificate;
use bbq_types::WallTime;
pub use forming::{Formed, form};
use forward::Forwarder;
use http::HeaderValue;
pub use join::join;
pub use join_token::{InvalidJoinToken, JoinToken};
pub use membership::{ForcedCluster, IDENTITY_ADVICE, Membership, force_new_cluster};
pub(crate) use open::is_damage;
pub use open::{NodeContext, StartedNode};
use outage::RepairRequests;
pub use peers::PeerConnections;
use repair::Repair;
pub use repair::{Cause, Startup, start};
pub use rotation::follow_authority;
pub use router::{Route, Router, Stack};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::service::ClusterError;

/// How long a configuration change may take.
const CONF_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause before a node that could not apply the leader's entry receives it again.
const BAD_ENTRY_DELAY: Duration = Duration::from_secs(2);

/// Builds the service stack that handles calls while this node is the leader.
pub type BuildStack = Box<dyn Fn(Handle, Arc<Cluster>) -> anyhow::Result<Stack> + Send + Sync>;

/// Receives the addresses of all members.
pub type OnAddresses = Box<dyn Fn(&[String]) + Send + Sync>;

/// How the cluster reaches into the rest of the server.
pub struct Hooks {
    /// Builds the service stack whenever this node becomes the leader.
    pub build_stack: BuildStack,
    /// Receives the members' addresses whenever the cluster configuration changes. May block.
    pub on_addresses: OnAddresses,
    /// Follows the certificate authority in the cluster configuration.
    pub certificate: Arc<GeneratedCertificate>,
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
    is_disk_stalled: watch::Sender<bool>,
    /// The running node. Replaced when a snapshot is installed.
    node: Mutex<Option<NodeHandle>>,
    stopping: CancellationToken,
    /// Signalled (by cancelling it) when a cluster has gone on without this server's data.
    superseded: CancellationToken,
    repair_requests: RepairRequests,
    /// The key that a standalone server gets when it becomes a cluster. It answers peers with it before that.
    first_key: NodeKey,
    /// Serializes bootstrapping, invitations, joins and rotations of the CA.
    join_lock: tokio::sync::Mutex<()>,
}

impl Cluster {
    /// Creates the handle. While a node runs, `authenticator`'s token table follows its state.
    #[must_use]
    pub fn new(
        context: NodeContext,
        peers: Arc<PeerConnections>,
        authenticator: Arc<Authenticator>,
        hooks: Hooks,
    ) -> Arc<Self> {
        Arc::new(Self {
            context,
            peers,
            authenticator,
            hooks,
            route: watch::Sender::new(Route::NoLeader),
            nodes_header: watch::Sender::default(),
            is_disk_stalled: watch::Sender::default(),
            node: Mutex::default(),
            stopping: CancellationToken::new(),
            superseded: CancellationToken::new(),
            repair_requests: RepairRequests::default(),
            first_key: NodeKey::generate(),
            join_lock: tokio::sync::Mutex::default(),
        })
    }

    /// The key with which this server answers other nodes.
    fn node_key(&self) -> NodeKey {
        self.peers.members.membership().map_or_else(|| self.first_key.clone(), |own| own.key)
    }

    /// Ends the forwarded calls, so that they do not delay shutdown.
    pub fn stop_forwarding(&self) {
        if let Route::Forward(forwarder) = &*self.route.borrow() {
            forwarder.abort_calls_after_grace();
        }
    }

    /// The service that receives every call to this node. It gives health and reflection to `public`.
    #[must_use]
    pub fn router(self: &Arc<Self>, public: Stack, pressure: MemoryPressure) -> Router {
        Router::new(Arc::clone(self), public, pressure)
    }

    /// The error message for calls while there is no leader.
    async fn no_leader_message(&self) -> String {
        match self.status().await {
            Ok(status) => outage::explain(&status, &self.repair_requests.recent()),
            Err(_) if self.stopping.is_cancelled() => "the server is shutting down".into(),
            Err(_) => "this node is reloading its data; try again in a moment".into(),
        }
    }

    /// The error message for calls while this node is being repaired.
    fn repair_message(&self, cause: Cause) -> String {
        let Some(membership) = self.peers.members.membership() else {
            return "this node is reloading its data; try again in a moment".into();
        };
        outage::explain_repair(cause, &membership, &self.repair_requests.recent())
    }

    /// Subscribes to changes of the route, which says where calls are handled.
    #[must_use]
    pub fn route(&self) -> watch::Receiver<Route> {
        self.route.subscribe()
    }

    /// Subscribes to whether this node's disk has stopped completing writes.
    #[must_use]
    pub fn is_disk_stalled(&self) -> watch::Receiver<bool> {
        self.is_disk_stalled.subscribe()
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
    pub fn peer_connection_handler(self: &Arc<Self>) -> Arc<dyn NodeHandler> {
        Arc::new(query::InboundNodes(Arc::clone(self)))
    }

    /// Stops the node and prevents it from being restarted.
    pub fn stop(&self) {
        self.stopping.cancel();
        self.send_command(NodeCommand::Stop);
    }

    /// Runs the node until [`Cluster::stop`]. Restarts it from a snapshot whenever it is too far behind, or
    /// its data is damaged.
    ///
    /// # Errors
    /// If the store or Raft fails, or the node was removed from the cluster.
    pub async fn run(self: Arc<Self>, mut startup: Startup) -> anyhow::Result<()> {
        loop {
            let next = async {
                match startup {
                    Startup::Recovered(started) => self.run_node(*started).await,
                    Startup::NeedsRepair(repair) => self.run_repair(repair).await,
                }
            };
            let next = tokio::select! {
                next = next => next?,
                removed = self.peers.members.until_removed() => return Err(removed),
                superseded = self.until_superseded() => return Err(superseded),
            };
            let Some(next) = next else { return Ok(()) };
            startup = next;
        }
    }

    /// Repairs the node, and refuses calls meanwhile. Returns `None` if the server is stopping.
    async fn run_repair(&self, repair: Repair) -> anyhow::Result<Option<Startup>> {
        self.set_route(Route::Repairing(repair.cause));
        bbq_raft::record_absence();
        let repaired = self.stopping.run_until_cancelled(repair.run(&self.context, &self.peers)).await;
        repaired.transpose()
    }

    /// Runs the node until it stops, and returns what takes its place; `None` if the server is stopping.
    async fn run_node(self: &Arc<Self>, (node, handle): StartedNode) -> anyhow::Result<Option<Startup>> {
        let leadership = handle.leadership.clone();
        let config = handle.config.clone();
        let watchers = (handle.sync_state.clone(), leadership.clone());
        let table = Arc::clone(&self.authenticator.table);
        let tokens = handle.tokens.clone();
        let _token_task = AbortOnDropHandle::new(tokio::spawn(async move { table.follow(tokens).await }));
        let peers = Arc::clone(&self.peers);
        let value_repair = handle.value_repair.clone();
        let value_config = config.clone();
        let repair_values =
            async move { values::repair_when_needed(&peers, &value_config, &value_repair).await };
        let _value_task = AbortOnDropHandle::new(tokio::spawn(repair_values));
        let is_disk_stalled = handle.is_disk_stalled.clone();
        *self.lock_node() = Some(handle);
        if self.stopping.is_cancelled() {
            self.send_command(NodeCommand::Stop);
        }
        let watch_task = AbortOnDropHandle::new(tokio::spawn(Arc::clone(self).watch_node(
            leadership,
            config,
            is_disk_stalled,
        )));
        let mut node_run = std::pin::pin!(node.run());
        let (exit, snapshot) = tokio::select! {
            exit = &mut node_run => (exit, None),
            snapshot = snapshot::fetch_when_needed(&self.context, &self.peers, watchers) => {
                self.send_command(NodeCommand::Stop);
                (node_run.await, Some(snapshot))
            }
        };
        // The task must not overwrite the route that is set next.
        watch_task.abort();
        _ = watch_task.await;
        let (role, snapshot) = match (exit, snapshot) {
            (Err(stopped), _) => return self.recover_from(stopped).await.map(Some),
            (Ok(_), _) if self.stopping.is_cancelled() => return Ok(None),
            (Ok(_), None) => return Ok(None),
            (Ok(role), Some(Some(snapshot))) => (role, snapshot),
            (Ok(_), Some(None)) => {
                let reason = "the disk has no room for a snapshot beside this node's outdated data";
                return Ok(Some(Startup::NeedsRepair(Repair::new(Cause::NoData, reason))));
            }
        };
        let last_index = match role {
            ExitRole::Leader => u64::MAX,
            ExitRole::Follower(last_index) => last_index,
        };
        let installed = snapshot.install_if_after(last_index, &self.context).await?;
        installed.start(&self.context, &self.peers).await.map(Some)
    }

    /// Decides how to go on after the node has failed. Only a member with peers can.
    async fn recover_from(&self, stopped: Stopped) -> anyhow::Result<Startup> {
        let config = self.config();
        self.peers.members.set_config(&config);
        let repair = match &stopped {
            Stopped::Damaged(reason) if config.nodes.len() > 1 => Repair::new(Cause::Damage, &**reason),
            Stopped::Diverged(reason) => Repair::new(Cause::Divergence, &**reason),
            Stopped::BadEntry(reason) => {
                tracing::error!("{reason}; reloading this node without that entry");
                self.set_route(Route::Deposed);
                sleep(BAD_ENTRY_DELAY).await;
                return start(&self.context, &self.peers).await;
            }
            Stopped::Damaged(_) | Stopped::Store(_) | Stopped::Cluster(_) => return Err(stopped.into()),
        };
        let directory = self.data_dir();
        let recorded = repair.clone();
        // The repair needs the members after a restart too.
        self.peers.members.save().await.with_context(|| format!("{stopped}; cannot begin the repair"))?;
        let record = tokio::task::spawn_blocking(move || recorded.record(&directory));
        record.await?.with_context(|| format!("{stopped}; cannot begin the repair"))?;
        Ok(Startup::NeedsRepair(repair))
    }

    fn set_route(&self, route: Route) {
        if let Route::Forward(previous) = self.route.send_replace(route) {
            previous.abort_calls_after_grace();
        }
    }

    async fn watch_node(
        self: Arc<Self>,
        leadership: watch::Receiver<Leadership>,
        config: watch::Receiver<ClusterConfig>,
        is_disk_stalled: watch::Receiver<bool>,
    ) {
        tokio::join!(
            self.watch_leadership(leadership, config.clone()),
            self.keep_addresses_current(),
            self.watch_config(config.clone()),
            self.save_addresses(config),
            self.watch_disk(is_disk_stalled),
            repair::watch_old_files(self.data_dir()),
        );
    }

    async fn watch_leadership(
        self: &Arc<Self>,
        mut leadership: watch::Receiver<Leadership>,
        mut config: watch::Receiver<ClusterConfig>,
    ) {
        let may_serve = |config: &ClusterConfig| forming::may_serve(&self.context.config.cluster, config);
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
                Leadership::Remote(leader) => self.route_to_leader(leader),
                Leadership::Local(_) if !may_serve(&config.borrow()) => Route::Forming,
                Leadership::Local(handle) => match (self.hooks.build_stack)(handle, Arc::clone(self)) {
                    Ok(stack) => Route::Local(stack),
                    Err(error) => {
                        tracing::error!(%error, "this node is the leader, but cannot start serving");
                        Route::NoLeader
                    }
                },
            };
            let is_forming = matches!(route, Route::Forming);
            if is_forming {
                tracing::warn!("{}", router::FORMING_MESSAGE);
            }
            self.set_route(route);
            let until_formed = async { config.wait_for(may_serve).await.map(drop) };
            let changed = tokio::select! {
                changed = leadership.changed() => changed,
                formed = until_formed, if is_forming => formed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// The route to the leader `node`.
    fn route_to_leader(&self, node: u64) -> Route {
        // Only a trusted member's messages reach Raft, so the leader is one unless it was just removed.
        let stream_window = self.context.config.http2.stream_window_bytes;
        let forwarder = |leader| Forwarder::new(Arc::clone(&self.peers.members), leader, stream_window);
        self.peers
            .members
            .peer(node)
            .map_or(Route::NoLeader, |leader| Route::Forward(Arc::new(forwarder(leader))))
    }

    async fn watch_config(&self, mut config: watch::Receiver<ClusterConfig>) {
        loop {
            let current = config.borrow_and_update().clone();
            if current.cluster_id != 0 {
                let addresses: Vec<_> = current.nodes.iter().map(|node| node.address.clone()).collect();
                self.peers.members.set_config(&current);
                follow_authority(&self.hooks.certificate, &current);
                // In a mesh, a client that dialed the nodes would get past its sidecar.
                self.nodes_header
                    .send_replace(router::nodes_header(&addresses).filter(|_| !self.context.config.mesh));
            }
            if config.changed().await.is_err() {
                return;
            }
        }
    }

    /// Has the hook store the members' addresses. Nothing waits for this, as the disk may hang.
    async fn save_addresses(self: &Arc<Self>, mut config: watch::Receiver<ClusterConfig>) {
        loop {
            let addresses: Vec<_> =
                config.borrow_and_update().nodes.iter().map(|node| node.address.clone()).collect();
            if !addresses.is_empty() {
                let cluster = Arc::clone(self);
                _ = tokio::task::spawn_blocking(move || (cluster.hooks.on_addresses)(&addresses)).await;
            }
            if config.changed().await.is_err() {
                return;
            }
        }
    }

    async fn watch_disk(&self, mut is_stalled: watch::Receiver<bool>) {
        loop {
            self.is_disk_stalled.send_replace(*is_stalled.borrow_and_update());
            if is_stalled.changed().await.is_err() {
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
                    Ok(Err(error @ ProposeError::Outdated)) => {
                        return Err(ClusterError::NotReady(error.to_string()));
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
    rand::random::<u64>().max(1)
}

fn unix_time() -> Duration {
    let WallTime(now_ms) = wall_clock();
    Duration::from_millis(now_ms)
}
