//! This node's identity in its cluster: its ids, address and private key, and the last known members.
//!
//! It is stored as JSON in a [`MirroredFile`], `identity-0` and `identity-1`, because no peer can supply the
//! key. A standalone server has no identity. The files are kept outside the journal directory, so that a node
//! that has lost its journal still knows whom to ask for a snapshot, and can authenticate them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use bbq_store::{MirroredFile, OpenError};
use bbq_transport::nodes::{NodeKey, ResolvedNames};
use serde::{Deserialize, Serialize};

/// The advice for when both copies of the identity are damaged.
pub const IDENTITY_ADVICE: &str = "no other node has this node's key, so remove the node \
                                   (`bbq cluster remove`) and let it join again with an empty data directory";

/// The id of the node that creates a cluster.
pub const FIRST_NODE_ID: u64 = 1;

/// A random cluster id. Never 0, which means standalone.
pub(super) fn new_cluster_id() -> u64 {
    rand::random::<u64>().max(1)
}

/// A node's identity. Unknown fields are ignored, because a later release may have written it before a rollback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The cluster id.
    pub cluster: u64,
    /// This node's id.
    pub node: u64,
    /// The `host:port` at which the other nodes reach this one.
    pub address: String,
    /// See [`bbq_raft::Node::moves`].
    #[serde(default)]
    pub moves: u64,
    /// The highest `moves` that the cluster is known to have accepted from this directory. The next move has the
    /// number after it, so a copy that the cluster refuses gains nothing by starting at further addresses.
    #[serde(default)]
    pub(super) accepted_moves: u64,
    /// The address to listen on after a restart, unless another one is configured.
    pub listen: SocketAddr,
    /// The key by which the other nodes authenticate this one. It is never sent to them.
    pub key: NodeKey,
    /// The last known members, including this node.
    pub members: Vec<bbq_raft::Node>,
    /// The [`ClusterConfig::index`](bbq_raft::ClusterConfig::index) at which `members` was current.
    pub members_index: u64,
    /// The members that have reported another address, or more moves, than `members` has.
    #[serde(default)]
    pub(super) located: Vec<bbq_raft::Node>,
    /// The last known addresses of the members' host names.
    pub resolved: ResolvedNames,
    /// Whether the node was removed from the cluster, or has `moved_to`. It then never starts again.
    pub is_removed: bool,
    /// Where the node runs now, if this directory is a copy that stayed behind.
    #[serde(default)]
    pub(super) moved_to: Option<String>,
    /// Whether `bbq cluster force-new` created this identity.
    pub(super) is_rescued: bool,
}

impl NodeIdentity {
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
        let mut identity = Self {
            cluster,
            node,
            address,
            moves: 0,
            accepted_moves: 0,
            listen,
            key,
            members: Vec::new(),
            members_index: 0,
            located: Vec::new(),
            resolved: ResolvedNames::new(),
            is_removed: false,
            moved_to: None,
            is_rescued: false,
        };
        identity.members.push(identity.as_node());
        identity
    }

    /// This node as the cluster configuration lists it.
    #[must_use]
    pub fn as_node(&self) -> bbq_raft::Node {
        bbq_raft::Node {
            id: self.node,
            address: self.address.clone(),
            public_key: self.key.public_key(),
            moves: self.moves,
        }
    }

    pub(super) fn move_to(&mut self, address: String, listen: SocketAddr) {
        (self.address, self.listen) = (address, listen);
        self.moves = self.accepted_moves.saturating_add(1);
    }

    /// The last known members other than this node.
    pub fn peers(&self) -> impl Iterator<Item = &bbq_raft::Node> {
        self.members.iter().filter(|member| member.id != self.node)
    }

    /// Whether `bbq cluster force-new` has made this node the only member, and it still is.
    pub(super) fn is_alone_after_rescue(&self) -> bool {
        self.is_rescued && self.peers().next().is_none()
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
        let identity = serde_json::from_slice(&json);
        identity.map(Some).with_context(|| {
            format!("cannot decode {}; use the version of bbq that wrote it", path.display())
        })
    }

    /// Like [`NodeIdentity::load`], for a node that is about to start.
    ///
    /// # Errors
    /// Also if the node was removed from its cluster.
    pub fn load_to_serve(directory: &Path) -> anyhow::Result<Option<Self>> {
        match Self::load(directory)? {
            Some(Self { is_removed: true, moved_to, .. }) => {
                Err(removed_error(directory, moved_to.as_deref()))
            }
            identity => Ok(identity),
        }
    }

    /// Writes both copies durably, which also repairs a bad one. No other process may be using `directory`.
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

/// The error with which a removed node exits, or the old copy of a node that has `moved_to` another address.
pub(super) fn removed_error(directory: &Path, moved_to: Option<&str>) -> anyhow::Error {
    if let Some(address) = moved_to {
        return anyhow!(
            "this node has moved to {address}, and {} is an old copy of its data directory, which must not run again; \
             delete that directory. If the node at {address} is lost, replace it with a node that has an empty one",
            directory.display()
        );
    }
    let profile = if directory.join("client.toml").exists() {
        ". First move client.toml and ca.pem out of it, because they hold an admin's access to the cluster"
    } else {
        ""
    };
    anyhow!(
        "this node was removed from its cluster (`bbq cluster remove`), and {} is no longer needed; delete \
         that directory, or rejoin with a new one{profile}",
        directory.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_with_a_field_of_a_later_release_is_read() {
        let identity = NodeIdentity::new(7, 2, "a:1".into(), "127.0.0.1:1".parse().unwrap());
        let json =
            serde_json::to_string(&identity).unwrap().replace(r#""address":"#, r#""zone":1,"address":"#);
        assert_eq!(serde_json::from_str::<NodeIdentity>(&json).unwrap(), identity);
    }

    #[test]
    fn the_identity_survives_one_bad_copy_and_is_never_mistaken_for_absent() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        assert_eq!(NodeIdentity::load(directory).unwrap(), None);
        let identity = NodeIdentity::new(7, 2, "a:1".into(), "127.0.0.1:1".parse().unwrap());
        identity.save(directory).unwrap();
        let copies = MirroredFile::copies(&NodeIdentity::path(directory));
        for copy in &copies {
            std::fs::write(copy, "damaged").unwrap();
            assert_eq!(NodeIdentity::load(directory).unwrap().as_ref(), Some(&identity));
            identity.save(directory).unwrap();
        }
        copies.iter().for_each(|copy| std::fs::write(copy, "").unwrap());
        assert!(NodeIdentity::load(directory).unwrap_err().to_string().ends_with(IDENTITY_ADVICE));
    }
}
