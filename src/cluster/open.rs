//! Opens the data directory and builds a node from it.
//!
//! This happens at startup, and again in the same process after a snapshot has been installed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bbq_store::{self as store, OpenError};

use super::membership::Membership;
use super::peers::{PeerConnections, PeerTransport};
use crate::broker::{NodeError, NodeHandle, NodeTask};
use crate::config::Config;
use crate::raft::{self, ClusterConfig, Mailbox, RaftOptions};

/// How long to wait for the previous node in this process to release the data directory's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// A recovered node that is ready to run, and its handle.
pub type StartedNode = (NodeTask, NodeHandle);

/// The server's configuration and the address it is bound to.
#[derive(Clone)]
pub struct NodeContext {
    pub config: Arc<Config>,
    pub listen: SocketAddr,
}

impl NodeContext {
    /// The `host:port` at which the other nodes reach this one.
    pub(super) fn advertised_address(&self) -> anyhow::Result<String> {
        if !self.config.advertise.is_empty() {
            return Ok(self.config.advertise.clone());
        }
        if self.listen.ip().is_unspecified() {
            bail!(
                "this server listens on all interfaces ({}); set the address at which the other nodes reach \
                 it: --set advertise=HOST:PORT",
                self.listen
            );
        }
        Ok(self.listen.to_string())
    }
}

/// This node's [`RaftOptions`].
pub(super) fn raft_options(membership: &Membership) -> RaftOptions {
    let config = ClusterConfig::new(membership.cluster, vec![membership.as_node()]);
    RaftOptions {
        id: membership.node,
        initial_config: config,
        seed: rand::random(),
        feature_version: raft::FEATURE_VERSION,
    }
}

/// Opens the store and recovers the node. Without a `membership`, the node is standalone.
pub(super) async fn open(
    context: &NodeContext,
    peers: &Arc<PeerConnections>,
    membership: Option<Membership>,
) -> anyhow::Result<StartedNode> {
    let config = Arc::clone(&context.config);
    let mailbox =
        Mailbox { transport: Arc::new(PeerTransport(Arc::clone(peers))), inbound: peers.create_inbox() };
    let options = membership.as_ref().map(raft_options);
    let opened = tokio::task::spawn_blocking(move || {
        let opened = retry_while_locked(|| store::open(&config.data_dir, &config.store), options.is_some())?;
        let settings = crate::broker::BrokerSettings {
            quotas: config.quotas.namespaces.clone(),
            ..config.broker.clone()
        };
        anyhow::Ok(NodeTask::start(opened, settings, options, mailbox)?)
    });
    opened.await.context("cannot open the data directory")?
}

/// Whether [`open`] failed because the node's files do not verify or do not agree.
pub(crate) fn is_damage(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(OpenError::is_damage)
        || error.downcast_ref().is_some_and(NodeError::is_damage)
}

/// Calls `open`. If `wait` is set, retries while this process itself holds the data directory's lock. That
/// happens after a snapshot download, while readers of the stopped node are still using its files.
pub(super) fn retry_while_locked<T>(
    mut open: impl FnMut() -> Result<T, OpenError>,
    wait: bool,
) -> Result<T, OpenError> {
    let started = tokio::time::Instant::now();
    loop {
        match open() {
            Err(OpenError::Locked { pid, .. })
                if wait && pid == std::process::id().to_string() && started.elapsed() < LOCK_TIMEOUT =>
            {
                std::thread::sleep(Duration::from_millis(20));
            }
            opened => return opened,
        }
    }
}
