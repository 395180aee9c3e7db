//! Opening: a node begins with what its data directory has.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bbq_store::{self as store, OpenError};

use super::membership::Membership;
use super::peers::{PeerConnections, Sender};
use crate::broker::{NodeHandle, NodeTask};
use crate::config::Config;
use crate::raft::{self, ClusterConfig, Mailbox, RaftOptions};

/// How long whoever reads from the last node's files may take to let go.
const LOCKED_MAX: Duration = Duration::from_secs(30);

/// A node and the way to it.
pub type Started = (NodeTask, NodeHandle);

/// Where a server is at home.
#[derive(Clone)]
pub struct NodeContext {
    pub config: Arc<Config>,
    pub listen: SocketAddr,
}

impl NodeContext {
    /// Where others reach it.
    pub(super) fn address(&self) -> anyhow::Result<String> {
        if !self.config.advertise.is_empty() {
            return Ok(self.config.advertise.clone());
        }
        if self.listen.ip().is_unspecified() {
            bail!(
                "this server listens on all its addresses ({}); say by which one the other nodes reach it: --set advertise=HOST:PORT",
                self.listen
            );
        }
        Ok(self.listen.to_string())
    }
}

/// Builds this node's [`RaftOptions`]. `tokens` are those of the first node, which begins with them.
pub(super) fn part(membership: &Membership, tokens: Vec<u8>) -> RaftOptions {
    let Membership { cluster, node, address, .. } = membership.clone();
    let charter = ClusterConfig::new(cluster, vec![raft::Node { id: node, address }]);
    RaftOptions {
        id: node,
        initial_config: ClusterConfig { tokens: tokens.into(), ..charter },
        seed: rand::random(),
        feature_version: raft::FEATURE_VERSION,
    }
}

/// Begins a node with what its data directory has.
pub(super) async fn open(
    home: &NodeContext,
    links: &Arc<PeerConnections>,
    membership: Option<Membership>,
) -> anyhow::Result<Started> {
    let config = Arc::clone(&home.config);
    let mail = Mailbox { transport: Arc::new(Sender(Arc::clone(links))), inbound: links.inbox() };
    let part = match &membership {
        Some(membership) => {
            links.set_identity(membership.cluster, membership.node);
            let tokens = std::fs::read(config.data_dir.join("tokens.json")).unwrap_or_default();
            Some(part(membership, tokens))
        }
        None => None,
    };
    let opened = tokio::task::spawn_blocking(move || {
        let opened = unlocked(|| store::open(&config.data_dir, &config.store), part.is_some());
        let opened = match (opened, &part) {
            (Err(damage @ OpenError::Corrupt { .. }), Some(RaftOptions { id: node, .. })) => bail!(
                "{damage}. But this is node {node} of a cluster, and the others count on what it has: put no old copy back. Take it out (`bbq cluster \
                 remove {node}`), and let it join anew with an empty data directory"
            ),
            (opened, _) => opened?,
        };
        let settings = crate::broker::BrokerSettings {
            quotas: config.quotas.namespaces.clone(),
            ..config.broker.clone()
        };
        anyhow::Ok(NodeTask::start(opened, settings, part, mail)?)
    });
    opened.await.context("opening the data directory failed")?
}

/// Somebody may still read what the last node of this server had.
pub(super) fn unlocked<T>(
    mut open: impl FnMut() -> Result<T, OpenError>,
    waits: bool,
) -> Result<T, OpenError> {
    let begun = tokio::time::Instant::now();
    loop {
        match open() {
            Err(OpenError::Locked { pid, .. })
                if waits && pid == std::process::id().to_string() && begun.elapsed() < LOCKED_MAX =>
            {
                std::thread::sleep(Duration::from_millis(20));
            }
            opened => return opened,
        }
    }
}
