//! Joining a cluster with a join token.
//!
//! [`join`] registers the node with the leader and stores its identity. The node then has no data, so it gets
//! its first snapshot like a node that has lost its data (see `repair`).

use anyhow::bail;
use bbq_client::proto::JoinClusterRequest;
use bbq_client::{Client, PROFILE_VARIABLE, Pem, Profile};
use bbq_store as store;

use super::join_token::JoinToken;
use super::membership::Membership;
use super::open::NodeContext;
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
    if store::has_journal(&directory) {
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
    let members = response
        .addresses
        .into_iter()
        .map(|address| crate::raft::Node { id: 0, address, public_key: Vec::new() })
        .collect();
    let membership = Membership::new(response.cluster, response.node, address, *listen, members);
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
