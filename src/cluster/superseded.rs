//! Stops a copy of the first node's directory that was taken before any other node joined.
//!
//! Such a copy verifies, knows no peers, and has the certificate that the cluster's clients trust. Started at
//! the node's address, it would serve old messages alone. It cannot authenticate the members that dial it,
//! but it shares one secret with them: the CA's key. They send a hash of it as the TLS server name.
//!
//! That name is visible on the network. It affects only a server that has the same CA key and has never had a
//! peer, and no such server should be running.

use std::path::Path;

use anyhow::{anyhow, bail};
use bbq_transport::tls::Authority;
use sha2::{Digest as _, Sha256};
use tokio::task::spawn_blocking;

use super::Cluster;
use super::peer_log::fingerprint;

/// The file that keeps a superseded directory from being served again.
const MARKER_FILE: &str = "superseded";

/// The TLS server name with which the members of a cluster with this authority dial each other.
pub(super) fn server_name(authority: &Authority) -> String {
    format!("{}.bbq", fingerprint(&Sha256::digest(authority.to_pem())))
}

fn explain(directory: &Path) -> String {
    format!(
        "{} is a copy from before this server had peers, and their cluster is running, so it must not serve. \
         Remove the node (`bbq cluster remove 1`), and let it join again with an empty data directory. If \
         that cluster is gone for good, delete the file `{MARKER_FILE}` to serve the old data",
        directory.display()
    )
}

/// Fails if `directory` was found to be superseded. Blocks.
pub(super) fn check(directory: &Path) -> anyhow::Result<()> {
    if directory.join(MARKER_FILE).exists() {
        bail!(explain(directory));
    }
    Ok(())
}

impl Cluster {
    /// Takes note of the server name with which some node has dialed this one.
    pub(super) fn on_dialed(&self, name: &str) {
        let has_had_peers = self.peers.members.membership().is_some_and(|own| own.has_had_peers);
        if !has_had_peers
            && self.config().nodes.len() <= 1
            && self.hooks.certificate.authority().is_some_and(|authority| server_name(&authority) == name)
        {
            self.superseded.cancel();
        }
    }

    /// Waits until this server is found to be superseded, records that, and returns the error to exit with.
    pub(super) async fn until_superseded(&self) -> anyhow::Error {
        self.superseded.cancelled().await;
        let directory = self.data_dir();
        let message = explain(&directory);
        self.set_route(super::Route::Deposed);
        // Without the file, the next start ends in the same way, only a moment later.
        _ = spawn_blocking(move || std::fs::write(directory.join(MARKER_FILE), "")).await;
        anyhow!(message)
    }
}
