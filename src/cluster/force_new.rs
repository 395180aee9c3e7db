//! `bbq cluster force-new`: recovery from a permanent loss of quorum, like etcd's `--force-new-cluster`.
//!
//! Invariant: the node gets a new cluster id and a new key, so it never exchanges entries with an old member.

use std::path::Path;

use anyhow::{Context as _, bail};
use bbq_store::StoreOptions;

use super::identity::{NodeIdentity, new_cluster_id};
use super::repair;

/// The result of [`force_new_cluster`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForcedCluster {
    /// The id of the new cluster's only node.
    pub node: u64,
    /// The index of the last entry in its log.
    pub last_index: u64,
}

/// Makes a stopped node the only member of a new cluster, to recover from a permanent loss of quorum.
/// Blocks.
///
/// # Errors
/// If the node is running, was never in a cluster, or its directory cannot be opened or written.
pub fn force_new_cluster(directory: &Path, options: &StoreOptions) -> anyhow::Result<ForcedCluster> {
    let path = directory.display();
    let Some(identity) = NodeIdentity::load(directory)? else {
        let problem =
            if directory.is_dir() { "not the data directory of a cluster node" } else { "no such directory" };
        bail!("{path}: {problem}; pass the data directory of a stopped node");
    };
    if !bbq_store::has_cluster_config(directory) {
        bail!(
            "node {} has no journal, or never received the cluster's state; choose another node",
            identity.node
        );
    }
    // A lost tail stays damage until the configuration is rewritten. The node has its new key by then, so an
    // interruption cannot leave it voting in the old cluster.
    let opened = bbq_store::open(directory, &StoreOptions { accepts_lost_tail: true, ..options.clone() })?;
    let node = identity.node;
    let last_index = opened.journal.last_id().index;
    let cluster = new_cluster_id();
    // The new key makes this node and any returning old member reject each other's connections.
    let identity = NodeIdentity {
        is_rescued: true,
        ..NodeIdentity::new(cluster, node, identity.address, identity.listen)
    };
    identity.save(directory)?;
    let member = identity.as_node();
    repair::cancel(directory).with_context(|| format!("cannot write to {path}"))?;
    bbq_raft::force_new_cluster(&opened.journal, cluster, member)
        .with_context(|| format!("cannot update the journal in {path}"))?;
    Ok(ForcedCluster { node, last_index })
}
