//! The way out when most nodes are gone for good: one of the others begins a new cluster with what it has.

use std::path::Path;

use anyhow::{Context as _, bail};
use bbq_store::{self as store, StoreOptions};

use super::Membership;
use crate::raft;

/// The node that goes on alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForcedCluster {
    /// The node's number.
    pub node: u64,
    /// The last entry that it has.
    pub last_index: u64,
}

/// Makes a stopped node the only one of a new cluster. Blocking.
///
/// # Errors
/// If it runs, is no node of a cluster, or its directory can't be opened.
pub fn force_new_cluster(directory: &Path, options: &StoreOptions) -> anyhow::Result<ForcedCluster> {
    let shown = directory.display();
    let Some(membership) = Membership::load(directory)? else {
        let problem =
            if directory.is_dir() { "it is of no node of a cluster" } else { "there is no such directory" };
        bail!("{shown}: {problem}; name the data directory of a stopped node");
    };
    if !store::has_charter(directory) {
        bail!("node {} never had the messages of its cluster; choose another node", membership.node);
    }
    let opened = store::open(directory, options)?;
    let (node, last) = (membership.node, opened.journal.last().index);
    let cluster = super::new_id();
    // The other nodes don't know this cluster: if one of them comes back, the two leave each other alone.
    let membership = membership.alone(cluster);
    membership.save(directory).with_context(|| format!("{shown} can't be written"))?;
    let known = raft::Node { id: node, address: membership.address };
    raft::force_new_cluster(&opened.journal, cluster, known)
        .with_context(|| format!("the journal in {shown} can't be changed"))?;
    Ok(ForcedCluster { node, last_index: last })
}
