//! Keeps the committed [`ClusterConfig`] in a file next to the journal.
//!
//! Checkpoints do not contain the configuration, so the file must be written before the journal may purge the
//! entry that changed the configuration.
//!
//! Invariant: the file reflects exactly the configuration changes up to [`ClusterConfig::index`].

use std::io;

use bbq_store::{ClusterConfigFile, Journal, JournalReader};
use prost::Message as _;
use raft::RawNode;
use raft::eraftpb::{Entry, EntryType};

use super::config::{ClusterConfig, Node, decode_ca, decode_members};
use super::error::RaftError;
use super::log::Log;

pub(super) struct ConfigStore {
    pub(super) config: ClusterConfig,
    /// The length of `cluster.peers`.
    listed_peers: usize,
}

impl ConfigStore {
    /// Loads the stored configuration, or stores `initial` if there is none. Also returns its file.
    pub(super) fn open(
        reader: &JournalReader,
        initial: ClusterConfig,
        listed_peers: usize,
    ) -> Result<(Self, ClusterConfigFile), RaftError> {
        let (mut file, stored) = reader.open_cluster_config().map_err(RaftError::Disk)?;
        let is_new = stored.is_none();
        let mut config = match stored.map(ClusterConfig::decode) {
            None => initial,
            Some(decoded) => {
                decoded.map_err(|error| RaftError::Disk(io::Error::new(io::ErrorKind::InvalidData, error)))?
            }
        };
        let has_just_formed = config.record_forming(listed_peers);
        let store = Self { config, listed_peers };
        if is_new || has_just_formed {
            file.write(&store.config.encode_to_vec()).map_err(RaftError::Disk)?;
        }
        Ok((store, file))
    }

    /// Applies the configuration changes among `committed`. The other entries were applied on append.
    /// Returns whether the configuration has changed, and must be saved.
    pub(super) fn apply(&mut self, committed: &[Entry], raft: &mut RawNode<Log>) -> Result<bool, RaftError> {
        let mut changed = false;
        // A configuration that came with a snapshot may already include some of these entries.
        let applied_index = self.config.index;
        for entry in committed.iter().filter(|entry| entry.index > applied_index) {
            if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
                // Every node skips the same entries, so they still agree on the configuration.
                if let Err(error) = self.apply_members(entry, raft) {
                    tracing::error!(entry = entry.index, %error, "skipping an invalid membership change");
                }
            } else if let Some(ca) = decode_ca(&entry.data) {
                self.config.ca = ca;
            } else {
                continue;
            }
            self.config.index = entry.index;
            changed = true;
        }
        Ok(changed)
    }

    fn apply_members(&mut self, entry: &Entry, raft: &mut RawNode<Log>) -> io::Result<()> {
        let (changes, nodes) = decode_members(&entry.data)?;
        for change in changes {
            raft.mut_store().conf_state = raft.apply_conf_change(&change).map_err(io::Error::other)?;
        }
        self.config.apply_members(&raft.store().conf_state, nodes);
        self.config.record_forming(self.listed_peers);
        Ok(())
    }
}

/// Rewrites the stored configuration so that `node` is the only member of the new cluster `cluster_id`, like
/// etcd's `--force-new-cluster`. Every entry in the journal then counts as committed.
///
/// # Errors
/// If the journal has no stored configuration, or on an I/O error.
pub fn force_new_cluster(journal: &Journal, cluster_id: u64, node: Node) -> io::Result<()> {
    let reader = journal.reader();
    let (mut file, stored) = reader.open_cluster_config()?;
    let missing = || io::Error::new(io::ErrorKind::NotFound, "the cluster configuration is missing");
    let old_config = ClusterConfig::decode(stored.ok_or_else(missing)?).map_err(io::Error::other)?;
    let last_index = journal.last_id().index;
    let mut config =
        ClusterConfig { index: last_index, ca: old_config.ca, ..ClusterConfig::new(cluster_id, vec![node]) };
    config.next_node_id = config.next_node_id.max(old_config.next_node_id);
    // Purged entries were committed, so the stored configuration already includes them.
    let first_index = (old_config.index + 1).max(journal.first_index());
    if first_index <= last_index {
        for record in reader.read(first_index, last_index + 1)? {
            let (_, payload) = record.map_err(io::Error::other)?;
            if let Some(ca) = decode_ca(&payload) {
                config.ca = ca;
            }
        }
    }
    file.write(&config.encode_to_vec())?;
    Ok(())
}
