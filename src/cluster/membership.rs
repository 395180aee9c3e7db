//! This node's identity in its cluster, stored as `node.json` in the data directory.
//!
//! A standalone server has no such file. The file is kept outside the journal directory, so that a node that
//! has lost its journal still knows whom to ask for a snapshot.

use std::fs;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, bail};
use bbq_store::{self as store, StoreOptions};
use serde::{Deserialize, Serialize};

use crate::raft;

const FILE_NAME: &str = "node.json";
const FORMAT_VERSION: u32 = 1;

/// The contents of `node.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Membership {
    version: u32,
    /// The cluster id.
    pub cluster: u64,
    /// This node's id.
    pub node: u64,
    /// The `host:port` at which the other nodes reach this one.
    pub address: String,
    /// The address to listen on after a restart, unless another one is configured.
    pub listen: SocketAddr,
    /// The last known members. A node that has no usable data asks them for a snapshot.
    pub members: Vec<raft::Node>,
    /// The id of the cluster that this node left by [`force_new_cluster`].
    #[serde(default, rename = "left", skip_serializing_if = "Option::is_none")]
    previous_cluster: Option<u64>,
}

impl Membership {
    #[must_use]
    pub fn new(
        cluster: u64,
        node: u64,
        address: String,
        listen: SocketAddr,
        members: Vec<raft::Node>,
    ) -> Self {
        Self { version: FORMAT_VERSION, cluster, node, address, listen, members, previous_cluster: None }
    }

    /// Whether this node is or was a member of `cluster`. Former membership counts because the node may still
    /// be started with the old cluster's join token.
    #[must_use]
    pub fn is_or_was_member_of(&self, cluster: u64) -> bool {
        self.cluster == cluster || self.previous_cluster == Some(cluster)
    }

    /// This node as the only member of the new cluster `cluster`.
    #[must_use]
    fn into_forced_cluster(self, cluster: u64) -> Self {
        Self { cluster, members: Vec::new(), previous_cluster: Some(self.cluster), ..self }
    }

    /// Reads `node.json`; `None` if it does not exist. Blocks.
    ///
    /// # Errors
    /// If the file cannot be read, is malformed, or has an unknown version.
    pub fn load(directory: &Path) -> anyhow::Result<Option<Self>> {
        let path = directory.join(FILE_NAME);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        let membership: Self = serde_json::from_slice(&text).with_context(|| {
            format!(
                "{} is damaged; restore it from a copy, or remove this node from the cluster and rejoin",
                path.display()
            )
        })?;
        if membership.version != FORMAT_VERSION {
            bail!(
                "{} has format version {}, which this binary does not support; use the bbq version that \
                 wrote it",
                path.display(),
                membership.version
            );
        }
        Ok(Some(membership))
    }

    /// The last known members other than this node.
    pub fn peers(&self) -> impl Iterator<Item = &raft::Node> {
        self.members.iter().filter(|member| member.id != self.node)
    }

    /// Stores the current members, if they have changed. Blocks.
    pub(super) fn update_members(directory: &Path, members: Vec<raft::Node>) -> anyhow::Result<()> {
        let membership = Self::load(directory)?.context("this server is not in a cluster")?;
        if membership.members != members {
            Self { members, ..membership }.save(directory)?;
        }
        Ok(())
    }

    /// Writes `node.json` atomically and durably. Blocks.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn save(&self, directory: &Path) -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.as_file().sync_all()?;
        file.persist(directory.join(FILE_NAME)).map_err(io::Error::from)?;
        fs::File::open(directory)?.sync_all()
    }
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
    if !store::has_cluster_config(directory) {
        bail!("node {} never received the cluster's state; choose another node", membership.node);
    }
    let mut opened = store::open(directory, options)?;
    let (node, last_index) = (membership.node, opened.journal.last_id().index);
    let cluster = super::new_cluster_id();
    // The new cluster id makes this node and any returning old member reject each other's connections.
    let membership = membership.into_forced_cluster(cluster);
    membership.save(directory).with_context(|| format!("cannot write to {path}"))?;
    let member = raft::Node { id: node, address: membership.address, public_key: Vec::new() };
    super::repair::cancel(directory).with_context(|| format!("cannot write to {path}"))?;
    raft::force_new_cluster(&mut opened.journal, cluster, member)
        .with_context(|| format!("cannot update the journal in {path}"))?;
    Ok(ForcedCluster { node, last_index })
}
