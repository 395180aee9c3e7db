//! Joining a cluster with a join token, and starting a node.
//!
//! [`join`] registers the node with the leader and stores its identity and certificates. [`start`] runs at
//! every startup: it checks that the node may still take part, and fetches a snapshot if it has no state yet.

use std::sync::Arc;

use anyhow::bail;
use bbq_client::proto::JoinClusterRequest;
use bbq_client::{Client, PROFILE_VARIABLE, Pem, Profile};
use bbq_store as store;

use super::join_token::JoinToken;
use super::membership::Membership;
use super::open::{NodeContext, StartedNode, open};
use super::peers::PeerConnections;
use super::snapshot;
use super::unix_time;
use crate::transport::tls::{self, CertificateSet};

/// Joins the cluster that issued `join_token` and writes `node.json`. Does nothing if already a member.
///
/// # Errors
/// If the token is invalid, the data directory holds other data, or the cluster cannot be reached.
pub async fn join(context: &NodeContext, join_token: &str) -> anyhow::Result<()> {
    let join_token: JoinToken = join_token.parse()?;
    let NodeContext { config, listen } = context;
    let directory = config.data_dir.clone();
    if let Some(existing) = Membership::load(&directory)? {
        if !existing.is_or_was_member_of(join_token.cluster) {
            bail!("{} belongs to another cluster; use a new directory (--data-dir)", directory.display());
        }
        tracing::info!(node = existing.node, "already a member; ignoring the join token");
        return Ok(());
    }
    if directory.join("FORMAT").exists() && directory.join("tokens.json").exists() {
        bail!(
            "{} holds the data of a standalone server, which joining a cluster would replace; use a new \
             directory (--data-dir)",
            directory.display()
        );
    }
    let address = context.advertised_address()?;
    let is_loopback = |address: &String| address.starts_with("127.") || address.starts_with("localhost:");
    if is_loopback(&address) && !join_token.addresses.iter().any(is_loopback) {
        bail!(
            "the other nodes are on other machines ({}) and cannot reach this one at {address}; add \
             --listen 0.0.0.0:6789 --set advertise=HOST:6789 with this machine's address",
            join_token.addresses.join(", ")
        );
    }
    let client = Client::connect_lazily(&join_profile(&join_token)?)?;
    let clock = prost_types::Timestamp { seconds: i64::try_from(unix_time().as_secs())?, nanos: 0 };
    let request =
        JoinClusterRequest { address: address.clone(), names: config.tls.names.clone(), clock: Some(clock) };
    // Initialize the directory before joining. If that failed after the join, the cluster would be left with
    // a member that never starts.
    let (path, options) = (directory.clone(), config.store.clone());
    tokio::task::spawn_blocking(move || store::init_directory(&path, &options)).await??;
    let response = client.join_cluster(request).await.map_err(|error| match error {
        bbq_client::Error::Unauthenticated(_) if error.reason().is_some() => {
            anyhow::anyhow!(
                "the join token has expired or was revoked; `bbq cluster invite` prints a new one"
            )
        }
        bbq_client::Error::Certificate { .. } | bbq_client::Error::Unauthenticated(_) => {
            anyhow::Error::new(error).context(
                "the TLS handshake with the cluster failed. Check this machine's clock. If the cluster uses \
                 your own certificates or requires client certificates, set BBQ_PROFILE to a profile that \
                 can connect to it",
            )
        }
        error => anyhow::Error::new(error).context("cannot join the cluster"),
    })?;
    let membership = Membership::new(response.cluster, response.node, address, *listen, response.addresses);
    let certificates = CertificateSet {
        ca: response.ca,
        ca_key: response.ca_key,
        certificate: response.certificate,
        key: response.key,
    };
    tokio::task::spawn_blocking(move || {
        tls::install(&directory, &certificates)?;
        anyhow::Ok(membership.save(&directory)?)
    })
    .await??;
    tracing::info!(node = response.node, "joined the cluster");
    Ok(())
}

/// The client profile for the join call. It trusts the CA in the join token, and takes any further CA and
/// the client certificate from the profile in `BBQ_PROFILE`.
fn join_profile(join_token: &JoinToken) -> anyhow::Result<Profile> {
    let base = std::env::var_os(PROFILE_VARIABLE).filter(|path| std::path::Path::new(path).exists());
    let base = base.map(Profile::load).transpose()?.unwrap_or_else(|| Profile::new(""));
    let other_ca = base.ca.map(|ca| ca.text("ca")).transpose()?.unwrap_or_default();
    Ok(Profile {
        ca: Some(Pem::Inline(format!("{}\n{other_ca}", join_token.ca_pem()))),
        token: Some(join_token.token.clone()),
        client_certificate: base.client_certificate,
        client_key: base.client_key,
        ..Profile::new(super::profile_url(&join_token.addresses))
    })
}

/// Opens the data directory and recovers the node. A new member first fetches a snapshot from the leader.
///
/// # Errors
/// If the directory cannot be opened, the journal is damaged, or the node must not rejoin its cluster.
pub async fn start(context: &NodeContext, peers: &Arc<PeerConnections>) -> anyhow::Result<StartedNode> {
    let directory = &context.config.data_dir;
    match Membership::load(directory)? {
        Some(Membership { node, address, seeds, .. })
            if !seeds.is_empty() && context.advertised_address()? != address =>
        {
            bail!(
                "node {node} is registered in the cluster at {address}, but its address is now {}; start it \
                 at the old address (--listen, advertise), or remove it (`bbq cluster remove {node}`) and \
                 rejoin",
                context.advertised_address()?
            )
        }
        Some(Membership { node, lost_entries: true, .. }) => bail!(
            "this node lost acknowledged entries, and its vote could make the cluster lose them too; remove \
             it (`bbq cluster remove {node}`) and rejoin with an empty data directory"
        ),
        Some(Membership { node, is_initialized: true, .. }) if !store::has_cluster_config(directory) => {
            bail!(
                "this node's journal is missing, but the cluster relies on its entries; remove the node \
             (`bbq cluster remove {node}`) and rejoin with an empty data directory"
            )
        }
        Some(membership) if !membership.seeds.is_empty() && !store::has_cluster_config(directory) => {
            peers.set_identity(membership.cluster, membership.node);
            let first_snapshot = snapshot::fetch_initial(context, peers, &membership).await;
            let started = snapshot::install(context, peers, (first_snapshot, None)).await?;
            membership.mark_initialized(directory)?;
            Ok(started)
        }
        membership => open(context, peers, membership).await,
    }
}
