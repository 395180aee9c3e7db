//! [`Cluster`], the handle through which the server reaches its node: commands, status and configuration changes.
//!
//! It outlives the node, which `supervisor` replaces after a snapshot. A standalone server also has a `Cluster`,
//! with the id 0, so that it can form a cluster without a restart.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bbq_auth::Authenticator;
use bbq_broker::{Handle, Leadership, NodeHandle};
use bbq_raft::{ClusterConfig, ClusterStatus, ConfChange, NodeCommand, ProposeError, SyncState};
use bbq_transport::nodes::NodeKey;
use bbq_transport::tls::GeneratedCertificate;
use http::HeaderValue;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::gate::Gate;
use super::open::NodeContext;
use super::outage::{self, RepairRequests};
use super::peers::PeerConnections;
use super::repair::Cause;
use super::route::{Route, Stack};
use crate::service::ClusterError;

/// How long a configuration change may take.
pub(super) const CONF_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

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
    pub(super) context: NodeContext,
    pub(super) peers: Arc<PeerConnections>,
    pub(super) authenticator: Arc<Authenticator>,
    pub(super) hooks: Hooks,
    pub(super) route: watch::Sender<Route>,
    /// The value of the `bbq-nodes` response header.
    pub(super) nodes_header: watch::Sender<Option<HeaderValue>>,
    pub(super) is_disk_stalled: watch::Sender<bool>,
    pub(super) is_forming: watch::Sender<bool>,
    pub(super) initial_sync: watch::Sender<SyncState>,
    /// The running node. Replaced when a snapshot is installed.
    node: Mutex<Option<NodeHandle>>,
    pub(super) gate: Gate,
    /// Serializes handovers.
    pub(super) handover_lock: tokio::sync::Mutex<()>,
    /// Cancelled when the drain begins, which is before `stopping`.
    pub(super) draining: CancellationToken,
    pub(super) stopping: CancellationToken,
    pub(super) repair_requests: RepairRequests,
    /// The key that a standalone server gets when it becomes a cluster. It answers peers with it before that.
    pub(super) first_key: NodeKey,
    /// Serializes bootstrapping, joins and rotations of the CA.
    pub(super) join_lock: tokio::sync::Mutex<()>,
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
            is_forming: watch::Sender::default(),
            initial_sync: watch::Sender::new(SyncState::CatchingUp),
            node: Mutex::default(),
            gate: Gate::new(),
            handover_lock: tokio::sync::Mutex::default(),
            draining: CancellationToken::new(),
            stopping: CancellationToken::new(),
            repair_requests: RepairRequests::default(),
            first_key: NodeKey::generate(),
            join_lock: tokio::sync::Mutex::default(),
        })
    }

    /// The key with which this server answers other nodes.
    pub(super) fn node_key(&self) -> NodeKey {
        self.peers.members.identity().map_or_else(|| self.first_key.clone(), |own| own.key)
    }

    /// Has the streams and long polls that this node forwards finish early, so that they do not delay its shutdown.
    pub fn finish_forwarded_streams(&self) {
        self.draining.cancel();
    }

    /// The error message for calls while there is no leader.
    pub(super) async fn no_leader_message(&self) -> String {
        match self.status().await {
            Ok(status) => outage::explain(&status, &self.repair_requests.recent()),
            Err(_) if self.stopping.is_cancelled() => "the server is shutting down".into(),
            Err(_) => "this node is reloading its data; try again in a moment".into(),
        }
    }

    /// The error message for calls while this node is being repaired.
    pub(super) fn repair_message(&self, cause: Cause) -> String {
        let Some(identity) = self.peers.members.identity() else {
            return "this node is reloading its data; try again in a moment".into();
        };
        outage::explain_repair(
            cause,
            &identity,
            &self.repair_requests.recent(),
            &self.peers.members.log.unreachable(),
        )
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

    /// Subscribes to whether the leader refuses calls until more peers have joined, as far as this node can tell.
    #[must_use]
    pub fn is_forming(&self) -> watch::Receiver<bool> {
        self.is_forming.subscribe()
    }

    /// Subscribes to this node's progress since its start or last repair. Once it is `CaughtUp`, it stays so.
    #[must_use]
    pub fn initial_sync(&self) -> watch::Receiver<SyncState> {
        self.initial_sync.subscribe()
    }

    pub(super) fn lock_node(&self) -> MutexGuard<'_, Option<NodeHandle>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a command to the node. If none is running, the command and its reply channel are dropped.
    pub fn send_command(&self, command: NodeCommand) {
        let node = self.lock_node();
        if let Some(node) = &*node {
            _ = node.commands.send(command);
        }
    }

    /// The leader's address, if this node follows one.
    pub(super) fn remote_leader_address(&self) -> Option<String> {
        let id = match &*self.lock_node().as_ref()?.leadership.borrow() {
            Leadership::Remote(id) => *id,
            Leadership::Unknown | Leadership::Local(_) => return None,
        };
        self.config().nodes.into_iter().find(|node| node.id == id).map(|node| node.address)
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
        node.as_ref().map_or_default(|node| node.config.borrow().clone())
    }

    /// Stops the node and prevents it from being restarted.
    pub fn stop(&self) {
        self.stopping.cancel();
        self.send_command(NodeCommand::Stop);
    }

    pub(super) async fn status(&self) -> Result<ClusterStatus, ClusterError> {
        let (reply, status) = oneshot::channel();
        self.send_command(NodeCommand::Status(reply));
        status.await.map_err(|_| ClusterError::Unavailable("the server is shutting down".into()))
    }

    /// Proposes `change` and waits until it is committed. Retries while another change is in progress.
    pub(super) async fn commit_conf_change(&self, change: &ConfChange) -> Result<(), ClusterError> {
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

    pub(super) fn data_dir(&self) -> PathBuf {
        self.context.config.data_dir.clone()
    }
}
