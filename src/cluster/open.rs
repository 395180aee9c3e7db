//! Opens the data directory and builds a node from it.
//!
//! This happens at startup, and again in the same process after a snapshot has been installed.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bbq_broker::{NodeError, NodeHandle, NodeTask};
use bbq_raft::{ClusterConfig, Mailbox, RaftOptions, ReplicationLimits};
use bbq_store::OpenError;
use bbq_transport::tls::GeneratedFiles;
use bbq_types::{ClusterVersion, Epoch};
use bytes::Bytes;

use super::countdown;
use super::identity::NodeIdentity;
use super::peers::{PeerConnections, PeerTransport};
use crate::config::{ClusterSection, Config};

/// How long to wait for the previous node in this process to release the data directory's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// A recovered node that is ready to run, and its handle.
pub type StartedNode = (NodeTask, NodeHandle);

/// The server's configuration and the address it is bound to.
#[derive(Clone)]
pub struct NodeContext {
    pub config: Arc<Config>,
    pub listen: SocketAddr,
    /// The lowest offer among the listed peers, if this process founds their cluster.
    pub founding_offer: Option<ClusterVersion>,
}

impl NodeContext {
    /// The `host:port` at which the other nodes reach this one.
    pub(crate) fn advertised_address(&self) -> anyhow::Result<String> {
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

    /// Fails if there are listed peers, and this server is not among them.
    pub(crate) fn check_listed(&self) -> anyhow::Result<()> {
        let peers = &self.config.cluster.peers;
        if !peers.is_empty() && !peers.contains(&self.advertised_address()?) {
            bail!(
                "this server's address {} is not in cluster.peers ({}); set `advertise` to its entry in that list",
                self.advertised_address()?,
                peers.join(", ")
            );
        }
        Ok(())
    }

    /// Fails if a server without `cluster.peers` has the secret and no data. It may have admitted other nodes before
    /// its directory was emptied, and has no address at which to ask. Blocks, and writes nothing.
    pub(crate) fn check_may_serve_alone(&self) -> anyhow::Result<()> {
        let directory = &self.config.data_dir;
        if self.config.cluster.secret_file.is_some() && !bbq_store::has_data(directory) {
            bail!(
                "{} has no data, and cluster.secret_file is set without cluster.peers, so this may be a cluster's \
                 node that has lost its disk. To join or found a cluster, set cluster.peers. To create a single \
                 server, make its first start without cluster.secret_file",
                directory.display()
            );
        }
        Ok(())
    }
}

/// This node's [`RaftOptions`]. `ca` becomes the cluster's authority if the node is creating the cluster.
pub(super) fn raft_options(settings: &ClusterSection, identity: &NodeIdentity, ca: Bytes) -> RaftOptions {
    let config = ClusterConfig::new(identity.cluster, vec![identity.as_node()]);
    RaftOptions {
        id: identity.node,
        initial_config: ClusterConfig { ca, ..config },
        seed: rand::random(),
        listed_peers: settings.peers.len(),
    }
}

pub(super) fn upgrade_settings(settings: &ClusterSection) -> bbq_raft::UpgradeSettings {
    bbq_raft::UpgradeSettings {
        max_version: settings.live_max_version.clone(),
        delay: bbq_types::Millis(settings.version_delay_ms).into(),
        founding_offer: None,
        listed_peers: settings.peers.len(),
        saved: None,
    }
}

/// Opens the store and recovers the node. Without an `identity`, the node is standalone.
pub(super) async fn open(
    context: &NodeContext,
    peers: &Arc<PeerConnections>,
    identity: Option<NodeIdentity>,
) -> anyhow::Result<StartedNode> {
    let config = Arc::clone(&context.config);
    // If a crash has left a member without its first entry, the peers' offers are no longer known.
    let founding_offer = context.founding_offer.or(identity.as_ref().map(|_| ClusterVersion::BASELINE));
    let transport = PeerTransport { peers: Arc::clone(peers), limits: ReplicationLimits::new(config.budget) };
    let mailbox = Mailbox { transport: Arc::new(transport), inbound: peers.create_inbox() };
    let opened = tokio::task::spawn_blocking(move || {
        let opened =
            retry_while_locked(|| bbq_store::open(&config.data_dir, &config.store), identity.is_some())?;
        let options = match &identity {
            Some(identity) => Some(raft_options(&config.cluster, identity, initial_ca(&config.data_dir)?)),
            None => None,
        };
        let is_new = opened.snapshot.engine.epoch == Epoch::default();
        let begins_history = is_new || identity.as_ref().is_some_and(NodeIdentity::is_alone_after_rescue);
        let settings = bbq_broker::BrokerSettings {
            skipped_epochs: if begins_history { bbq_store::epochs_to_skip() } else { 0 },
            quotas: config.live_quotas.namespaces.clone(),
            outcome_bytes: config.live_quotas.outcome_bytes.clone(),
            upgrade: bbq_raft::UpgradeSettings {
                founding_offer,
                saved: countdown::load(&config.data_dir),
                ..upgrade_settings(&config.cluster)
            },
            ..config.broker.clone()
        };
        anyhow::Ok(NodeTask::start(opened, settings, options, mailbox)?)
    });
    opened.await.context("cannot open the data directory")?
}

/// The authority for a member's first configuration, if a crash has interrupted the creation of its cluster.
/// `ca.key` is deleted only after that configuration is durable. Blocks.
fn initial_ca(directory: &Path) -> anyhow::Result<Bytes> {
    if bbq_store::has_cluster_config(directory) {
        return Ok(Bytes::new());
    }
    let ca = std::fs::read(GeneratedFiles::in_directory(directory).ca_key).with_context(|| {
        format!(
            "{} has the identity of a cluster's only node, but not the cluster's configuration; restore a \
             backup into a new directory",
            directory.display()
        )
    })?;
    Ok(ca.into())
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
