//! A new node's side of a join.
//!
//! [`join`] makes the node's key, has the leader add it, and stores the identity. The node then has no data,
//! so it gets its first snapshot like a node that has lost its data (see `repair`).
//!
//! Invariant: the key is durable before the cluster learns of it. After a crash at any point, the same
//! command continues the join, and the cluster is never left with a member whose key is lost.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bbq_store::DirectoryLock;
use bbq_transport::nodes::{Dialer, Resolver};
use bytes::Bytes;
use prost::Message as _;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::CONF_CHANGE_TIMEOUT;
use super::join_token::JoinToken;
use super::members::target;
use super::membership::Membership;
use super::open::NodeContext;
use super::query::{JoinReply, JoinRequest, Query};
use super::trust::MemberList;
use crate::config::Config;

/// How long a node tries to find the leader.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Joins the cluster that issued `join_token` and stores the identity. Does nothing if already a member.
///
/// # Errors
/// If the token is invalid, the data directory holds other data, or the cluster cannot be reached.
pub async fn join(context: &NodeContext, join_token: &str) -> anyhow::Result<()> {
    let join_token: JoinToken = join_token.parse()?;
    let NodeContext { config, listen } = context;
    let directory = &config.data_dir;
    let existing = Membership::load(directory)?;
    if let Some(existing) = existing.as_ref().filter(|existing| existing.has_joined()) {
        if !existing.is_or_was_member_of(join_token.cluster) {
            bail!("{} belongs to another cluster; use a new directory (--data-dir)", directory.display());
        }
        tracing::info!(node = existing.node, "already a member; ignoring the join token");
        return Ok(());
    }
    if bbq_store::has_data(directory) {
        let owner =
            if bbq_store::has_cluster_config(directory) { "another node" } else { "a standalone server" };
        bail!(
            "{} holds the data of {owner}, which joining a cluster would replace; use a new directory \
             (--data-dir)",
            directory.display()
        );
    }
    let address = context.advertised_address()?;
    let is_loopback = |address: &&str| address.starts_with("127.") || address.starts_with("localhost:");
    let others: Vec<_> = join_token.members.iter().map(|member| member.address.as_str()).collect();
    if is_loopback(&address.as_str()) && !others.iter().any(is_loopback) {
        bail!(
            "the other nodes are on other machines ({}) and cannot reach this one at {address}; add \
             --listen 0.0.0.0:6789 --set advertise=HOST:6789 with this machine's address",
            others.join(", ")
        );
    }

    let mut membership = Membership::new(join_token.cluster, join_token.node, address, *listen);
    membership.members.clone_from(&join_token.members);
    membership.has_had_peers = true;
    if let Some(interrupted) = existing {
        membership.key = interrupted.key;
    }
    let settings = Arc::clone(config);
    let pending = membership.clone();
    let _lock = spawn_blocking(move || initialize(&settings, &pending)).await??;

    let resolver = Resolver::default();
    let list = request_join(&membership, &join_token, &resolver).await?;
    let resolved =
        list.nodes.iter().filter_map(|it| Some((it.address.clone(), resolver.last_known(&it.address)?)));
    membership.resolved = resolved.collect();
    take_place_in(&mut membership, list)?;
    let node = membership.node;
    let path = directory.clone();
    spawn_blocking(move || membership.save(&path)).await??;
    tracing::info!(node, "joined the cluster");
    Ok(())
}

/// Creates and locks the data directory, and stores the identity there. Blocks.
pub(super) fn initialize(config: &Config, membership: &Membership) -> anyhow::Result<DirectoryLock> {
    bbq_store::init_directory(&config.data_dir, &config.store)?;
    let lock = bbq_store::lock_directory(&config.data_dir)?;
    membership.save(&config.data_dir)?;
    Ok(lock)
}

/// Takes the members from the leader's reply. If an interrupted attempt had succeeded, its id and address count.
pub(super) fn take_place_in(membership: &mut Membership, list: MemberList) -> anyhow::Result<()> {
    let public_key = membership.key.public_key();
    let own = list.nodes.iter().find(|node| node.public_key == public_key);
    let own = own.context("the leader omitted this node")?;
    membership.node = own.id;
    membership.address.clone_from(&own.address);
    membership.members = list.nodes;
    membership.members_index = list.index;
    membership.has_had_peers = true;
    Ok(())
}

/// Asks the members in turn until one has added this node, and returns the members.
async fn request_join(
    own: &Membership,
    token: &JoinToken,
    resolver: &Resolver,
) -> anyhow::Result<MemberList> {
    let dialer = Dialer::new(own.key.clone(), resolver.clone());
    let public_key = own.key.public_key();
    let started = Instant::now();
    let mut known = MemberList { index: 0, nodes: token.members.clone() };
    loop {
        let mut failures = Vec::new();
        for member in known.nodes.clone() {
            let signature = token.sign(&public_key);
            let address = own.address.clone();
            let request = JoinRequest { node: token.node, signature, address };
            let query = Query { cluster: token.cluster, join: Some(request), ..Query::default() };
            let query = Bytes::from(query.encode_to_vec());
            let reply = dialer.query(target(&member), query, CONF_CHANGE_TIMEOUT * 2).await;
            let reply = reply.and_then(|reply| JoinReply::decode(reply).map_err(std::io::Error::other));
            let JoinReply { members, problem, is_final } = reply
                .unwrap_or_else(|error| JoinReply { problem: error.to_string(), ..JoinReply::default() });
            match members {
                Some(list) if list.nodes.iter().any(|node| node.public_key == public_key) => return Ok(list),
                _ if is_final => bail!("cannot join the cluster: {problem}"),
                Some(list) if list.index > known.index => known = list,
                Some(_) | None => {}
            }
            failures.push(format!("{}: {problem}", member.address));
        }
        if started.elapsed() >= JOIN_TIMEOUT {
            bail!(
                "cannot join the cluster, because no leader answered within {} s ({}); check that a \
                 majority of its nodes is up and reachable, and run the same command again",
                JOIN_TIMEOUT.as_secs(),
                failures.join("; ")
            );
        }
        sleep(RETRY_DELAY).await;
    }
}
