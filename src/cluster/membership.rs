//! This node's identity in its cluster: its ids, address and private key, and the last known members.
//!
//! It is stored as JSON in a [`MirroredFile`], `identity-0` and `identity-1`, because no peer can supply the
//! key. A standalone server has no identity. The files are kept outside the journal directory, so that a node
//! that has lost its journal still knows whom to ask for a snapshot, and can authenticate them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use bbq_store::{MirroredFile, OpenError, StoreOptions};
use bbq_transport::nodes::{NodeKey, ResolvedNames};
use serde::{Deserialize, Serialize};

/// The advice for when both copies of the identity are damaged.
pub const IDENTITY_ADVICE: &str = "no other node has this node's key, so remove the node \
                                   (`bbq cluster remove`) and let it join again with an empty data directory";

/// A node's identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Membership {
    /// The cluster id.
    pub cluster: u64,
    /// This node's id.
    pub node: u64,
    /// The `host:port` at which the other nodes reach this one.
    pub address: String,
    /// The address to listen on after a restart, unless another one is configured.
    pub listen: SocketAddr,
    /// The key by which the other nodes authenticate this one. It is never sent to them.
    pub key: NodeKey,
    /// The last known members. They include this node once it has joined.
    pub members: Vec<bbq_raft::Node>,
    /// The [`ClusterConfig::index`](bbq_raft::ClusterConfig::index) at which `members` was current.
    pub members_index: u64,
    /// The last known addresses of the members' host names.
    pub resolved: ResolvedNames,
    /// Whether this node has ever known another member.
    pub has_had_peers: bool,
    /// Whether the node was removed from the cluster. It then never starts again.
    pub is_removed: bool,
    /// The id of the cluster that this node left by [`force_new_cluster`].
    previous_cluster: Option<u64>,
}

impl Membership {
    /// An identity with a new key, as the only member of `cluster`.
    #[must_use]
    pub fn new(cluster: u64, node: u64, address: String, listen: SocketAddr) -> Self {
        Self::with_key(NodeKey::generate(), cluster, node, address, listen)
    }

    pub(super) fn with_key(
        key: NodeKey,
        cluster: u64,
        node: u64,
        address: String,
        listen: SocketAddr,
    ) -> Self {
        let mut membership = Self {
            cluster,
            node,
            address,
            listen,
            key,
            members: Vec::new(),
            members_index: 0,
            resolved: ResolvedNames::new(),
            has_had_peers: false,
            is_removed: false,
            previous_cluster: None,
        };
        membership.members.push(membership.as_node());
        membership
    }

    /// This node as the cluster configuration lists it.
    #[must_use]
    pub fn as_node(&self) -> bbq_raft::Node {
        bbq_raft::Node { id: self.node, address: self.address.clone(), public_key: self.key.public_key() }
    }

    /// The last known members other than this node.
    pub fn peers(&self) -> impl Iterator<Item = &bbq_raft::Node> {
        self.members.iter().filter(|member| member.id != self.node)
    }

    /// Whether the cluster has accepted this node. The identity is saved before the node asks to join.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        self.is_removed || self.members.iter().any(|member| member.id == self.node)
    }

    /// Whether this node is or was a member of `cluster`. Former membership counts because the node may still
    /// be started with the old cluster's join token.
    #[must_use]
    pub fn is_or_was_member_of(&self, cluster: u64) -> bool {
        self.cluster == cluster || self.previous_cluster == Some(cluster)
    }

    /// Whether [`force_new_cluster`] has made this node the only member, and it still is.
    pub(super) fn is_alone_after_rescue(&self) -> bool {
        self.previous_cluster.is_some() && self.peers().next().is_none()
    }

    /// The path of the [`MirroredFile`] in the data directory `directory`.
    #[must_use]
    pub fn path(directory: &Path) -> PathBuf {
        directory.join("identity")
    }

    /// Reads the identity without changing its files; `None` if there is none. Blocks.
    ///
    /// # Errors
    /// If the directory has another format, neither copy is valid, or the identity cannot be decoded.
    pub fn load(directory: &Path) -> anyhow::Result<Option<Self>> {
        bbq_store::check_format_version(directory)?;
        let path = Self::path(directory);
        let Some(json) = MirroredFile::inspect(&path).map_err(with_advice)?.value else { return Ok(None) };
        let membership = serde_json::from_slice(&json);
        membership.map(Some).with_context(|| {
            format!("cannot decode {}; use the version of bbq that wrote it", path.display())
        })
    }

    /// Like [`Membership::load`], for a node that is about to start.
    ///
    /// # Errors
    /// Also if the node was removed from its cluster.
    pub fn load_to_serve(directory: &Path) -> anyhow::Result<Option<Self>> {
        match Self::load(directory)? {
            Some(Self { is_removed: true, .. }) => Err(super::members::removed_error(directory)),
            membership => Ok(membership),
        }
    }

    /// Writes both copies durably, which also mends a bad one. No other process may be using `directory`.
    /// Blocks.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn save(&self, directory: &Path) -> anyhow::Result<()> {
        let (mut file, stored) = MirroredFile::open(&Self::path(directory)).map_err(with_advice)?;
        let json = serde_json::to_vec(self)?;
        if stored.as_deref() != Some(json.as_slice()) {
            file.write(&json).with_context(|| format!("cannot write {}", Self::path(directory).display()))?;
        }
        Ok(())
    }
}

fn with_advice(error: OpenError) -> anyhow::Error {
    if error.is_damage() { anyhow!("{error}; {IDENTITY_ADVICE}") } else { error.into() }
}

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
    let Some(membership) = Membership::load(directory)? else {
        let problem =
            if directory.is_dir() { "not the data directory of a cluster node" } else { "no such directory" };
        bail!("{path}: {problem}; pass the data directory of a stopped node");
    };
    if !bbq_store::has_cluster_config(directory) {
        bail!(
            "node {} has no journal, or never received the cluster's state; choose another node",
            membership.node
        );
    }
    let mut opened = bbq_store::open(directory, options)?;
    let node = membership.node;
    let last_index = opened.journal.last_id().index;
    let cluster = super::new_cluster_id();
    // The new key makes this node and any returning old member reject each other's connections.
    let membership = Membership {
        previous_cluster: Some(membership.cluster),
        has_had_peers: true,
        ..Membership::new(cluster, node, membership.address, membership.listen)
    };
    membership.save(directory)?;
    let member = membership.as_node();
    super::repair::cancel(directory).with_context(|| format!("cannot write to {path}"))?;
    bbq_raft::force_new_cluster(&mut opened.journal, cluster, member)
        .with_context(|| format!("cannot update the journal in {path}"))?;
    Ok(ForcedCluster { node, last_index })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_identity_survives_one_bad_copy_and_is_never_mistaken_for_absent() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        assert_eq!(Membership::load(directory).unwrap(), None);
        let membership = Membership::new(7, 2, "a:1".into(), "127.0.0.1:1".parse().unwrap());
        membership.save(directory).unwrap();
        let copies = MirroredFile::copies(&Membership::path(directory));
        for copy in &copies {
            std::fs::write(copy, "damaged").unwrap();
            assert_eq!(Membership::load(directory).unwrap().as_ref(), Some(&membership));
            membership.save(directory).unwrap();
        }
        copies.iter().for_each(|copy| std::fs::write(copy, "").unwrap());
        assert!(Membership::load(directory).unwrap_err().to_string().ends_with(IDENTITY_ADVICE));
    }
}
