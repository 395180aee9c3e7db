//! A member that goes on alone: a new cluster begins with what its journal has.

use std::io;

use bbq_store::Journal;
use prost::Message as _;

use super::{ClusterConfig, Node, config};

/// Makes the owner of a journal the only member of a cluster. All its entries count, whether the others had agreed to them or not.
///
/// # Errors
/// If it has no charter, or the disk refuses.
pub fn force_new_cluster(journal: &Journal, cluster: u64, node: Node) -> io::Result<()> {
    let reader = journal.reader();
    let (mut file, written) = reader.charter()?;
    let written = written.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "it has no charter"))?;
    let old = ClusterConfig::decode(written).map_err(io::Error::other)?;
    let last = journal.last().index;
    let mut charter = ClusterConfig {
        cluster_id: cluster,
        index: last,
        tokens: old.tokens,
        feature_version: old.feature_version,
        ..ClusterConfig::new(cluster, vec![node])
    };
    charter.next_node_id = charter.next_node_id.max(old.next_node_id);
    // Entries before these are in a checkpoint, so the charter has what they say.
    let first = (old.index + 1).max(journal.first());
    if first <= last {
        for record in reader.read(first, last + 1)? {
            let (_, payload) = record.map_err(io::Error::other)?;
            if let Some(tokens) = config::read_tokens(&payload) {
                charter.tokens = tokens;
            } else if let Some(level) = config::read_level(&payload) {
                charter.feature_version = level;
            }
        }
    }
    file.write(&charter.encode_to_vec())
}
