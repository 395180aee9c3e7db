//! How a node begins: with its own data, with a ticket, or with a copy of the leader's state.

use std::sync::Arc;

use anyhow::bail;
use bbq_client::proto::JoinClusterRequest;
use bbq_client::{Client, PROFILE_VARIABLE, Pem, Profile};
use bbq_store as store;

use super::join_token::JoinToken;
use super::membership::Membership;
use super::opening::{NodeContext, Started, open};
use super::peers::PeerConnections;
use super::snapshot;
use super::wall;
use crate::transport::tls::{self, CertificateSet};

/// Lets this server join a cluster. Once this returns, its data directory says that it is a member.
///
/// # Errors
/// If the ticket is of no use, the directory is not empty, or no node of the cluster answers.
pub async fn join(home: &NodeContext, ticket: &str) -> anyhow::Result<()> {
    let ticket: JoinToken = ticket.parse()?;
    let NodeContext { config, listen } = home;
    let directory = config.data_dir.clone();
    if let Some(known) = Membership::load(&directory)? {
        if !known.joined(ticket.cluster) {
            bail!(
                "{} is of another cluster; name a new directory for this one (--data-dir)",
                directory.display()
            );
        }
        tracing::info!(node = known.node, "this server has joined already; the join token is not needed");
        return Ok(());
    }
    if directory.join("FORMAT").exists() && directory.join("tokens.json").exists() {
        bail!(
            "{} has the data of a server that was alone, and a node takes over those of its cluster; name a new directory (--data-dir)",
            directory.display()
        );
    }
    let address = home.address()?;
    let is_local = |address: &String| address.starts_with("127.") || address.starts_with("localhost:");
    if is_local(&address) && !ticket.addresses.iter().any(is_local) {
        bail!(
            "the other nodes are on other machines ({}), and can't reach this one at {address}: add --listen 0.0.0.0:6789 --set advertise=HOST:6789 \
             with this machine's address",
            ticket.addresses.join(", ")
        );
    }
    let client = Client::connect_lazily(&profile(&ticket)?)?;
    let clock = prost_types::Timestamp { seconds: i64::try_from(wall().as_secs())?, nanos: 0 };
    let request =
        JoinClusterRequest { address: address.clone(), names: config.tls.names.clone(), clock: Some(clock) };
    // First: it must not be refused once it is a member.
    let (path, options) = (directory.clone(), config.store.clone());
    tokio::task::spawn_blocking(move || store::prepare(&path, &options)).await??;
    let joined = client.join_cluster(request).await.map_err(|error| match error {
        bbq_client::Error::Unauthenticated(_) if error.reason().is_some() => {
            anyhow::anyhow!("the join token has ended or was revoked; `bbq cluster invite` makes a new one")
        }
        bbq_client::Error::Certificate { .. } | bbq_client::Error::Unauthenticated(_) => anyhow::Error::new(error).context(
            "TLS with the cluster failed. Check this machine's clock. If the cluster has certificates of your own, or requires one of \
             clients, let BBQ_PROFILE name a profile that reaches it",
        ),
        error => anyhow::Error::new(error).context("the cluster does not let this server in"),
    })?;
    let membership = Membership::new(joined.cluster, joined.node, address, *listen, joined.addresses);
    let made = CertificateSet {
        ca: joined.ca,
        ca_key: joined.ca_key,
        certificate: joined.certificate,
        key: joined.key,
    };
    tokio::task::spawn_blocking(move || {
        tls::install(&directory, &made)?;
        anyhow::Ok(membership.save(&directory)?)
    })
    .await??;
    tracing::info!(node = joined.node, "joined the cluster");
    Ok(())
}

/// A new node calls the cluster as a client. The ticket has the cluster's own authority. Any other certificates come from a named profile.
fn profile(ticket: &JoinToken) -> anyhow::Result<Profile> {
    let named = std::env::var_os(PROFILE_VARIABLE).filter(|path| std::path::Path::new(path).exists());
    let named = named.map(Profile::load).transpose()?.unwrap_or_else(|| Profile::new(""));
    let other_ca = named.ca.map(|ca| ca.text("ca")).transpose()?.unwrap_or_default();
    Ok(Profile {
        ca: Some(Pem::Inline(format!("{}\n{other_ca}", ticket.ca_pem()))),
        token: Some(ticket.token.clone()),
        client_certificate: named.client_certificate,
        client_key: named.client_key,
        ..Profile::new(super::url(&ticket.addresses))
    })
}

/// Opens the data directory and begins a node with what is there. A new member gets it from the leader first.
///
/// # Errors
/// If the directory can't be opened, or its journal is damaged.
pub async fn start(home: &NodeContext, links: &Arc<PeerConnections>) -> anyhow::Result<Started> {
    let directory = &home.config.data_dir;
    match Membership::load(directory)? {
        Some(Membership { node, address, others, .. })
            if !others.is_empty() && home.address()? != address =>
        {
            bail!(
                "the other nodes reach this one, node {node}, at {address}, and it would be at {} now: start it where it was (--listen, advertise), or take \
             it out (`bbq cluster remove {node}`) and let it join anew",
                home.address()?
            )
        }
        Some(Membership { node, has_forgotten: true, .. }) => bail!(
            "this node lost entries that it had confirmed, and its vote could make the cluster lose them too: take it out \
             (`bbq cluster remove {node}`), and let it join anew with an empty data directory"
        ),
        Some(Membership { node, is_settled: true, .. }) if !store::has_charter(directory) => bail!(
            "the journal of this node is gone, and the others count on what was in it: take it out (`bbq cluster remove {node}`), and let it join \
             anew with an empty data directory"
        ),
        Some(membership) if !membership.others.is_empty() && !store::has_charter(directory) => {
            links.set_identity(membership.cluster, membership.node);
            let copy = snapshot::first(home, links, &membership).await;
            let started = snapshot::begin(home, links, (copy, None)).await?;
            membership.settle(directory)?;
            Ok(started)
        }
        membership => open(home, links, membership).await,
    }
}
