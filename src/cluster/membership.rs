//! The membership of this server: `node.json` in its data directory. A server that is alone has none.

use std::fs;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

const FILE: &str = "node.json";
const VERSION: u32 = 1;

/// This server's identity in its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Membership {
    version: u32,
    /// Names the cluster.
    pub cluster: u64,
    /// This node's number.
    pub node: u64,
    /// Where others reach it.
    pub address: String,
    /// Where it listens, unless it is told otherwise.
    pub listen: SocketAddr,
    /// Where others were when it joined; none if it is the first.
    pub others: Vec<String>,
    /// It has had the cluster's state. The others count on what it confirmed since.
    #[serde(default)]
    pub is_settled: bool,
    /// It lost entries that it had confirmed. Its vote could elect a leader that lacks them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_forgotten: bool,
    /// The cluster that it left to go on alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    left: Option<u64>,
}

impl Membership {
    /// A new one.
    #[must_use]
    pub fn new(cluster: u64, node: u64, address: String, listen: SocketAddr, others: Vec<String>) -> Self {
        Self {
            version: VERSION,
            cluster,
            node,
            address,
            listen,
            others,
            is_settled: false,
            has_forgotten: false,
            left: None,
        }
    }

    /// Whether this node joined that cluster. The ticket may still be in its command line.
    #[must_use]
    pub fn joined(&self, cluster: u64) -> bool {
        self.cluster == cluster || self.left == Some(cluster)
    }

    /// The same node as the only one of another cluster.
    #[must_use]
    pub fn alone(self, cluster: u64) -> Self {
        Self { cluster, others: Vec::new(), has_forgotten: false, left: Some(self.cluster), ..self }
    }

    /// Reads it from a data directory, if there is one. Blocking.
    ///
    /// # Errors
    /// If the file can't be read, or is something else.
    pub fn load(directory: &Path) -> anyhow::Result<Option<Self>> {
        let path = directory.join(FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("{} can't be read", path.display())),
        };
        let found: Self = serde_json::from_slice(&text).with_context(|| {
            format!(
                "{} is not as it was written; put a copy of it back, or remove this node from the cluster and let it join anew",
                path.display()
            )
        })?;
        if found.version != VERSION {
            anyhow::bail!(
                "{} is of another version of bbq ({}); use that one",
                path.display(),
                found.version
            );
        }
        Ok(Some(found))
    }

    /// Notes that this node has the cluster's state. Blocking.
    ///
    /// # Errors
    /// If the directory can't be written.
    pub fn settle(self, directory: &Path) -> io::Result<()> {
        Self { is_settled: true, ..self }.save(directory)
    }

    /// Notes that this node must not start again. Blocking.
    pub(super) fn note_forgotten(directory: &Path) -> anyhow::Result<()> {
        let known = Self::load(directory)?.context("this server is no node")?;
        Ok(Self { has_forgotten: true, ..known }.save(directory)?)
    }

    /// Writes it, whole or not at all. Blocking.
    ///
    /// # Errors
    /// If the directory can't be written.
    pub fn save(&self, directory: &Path) -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.as_file().sync_all()?;
        file.persist(directory.join(FILE)).map_err(io::Error::from)?;
        fs::File::open(directory)?.sync_all()
    }
}
