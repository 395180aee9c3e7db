//! Members whose addresses have changed.
//!
//! A member is identified by its key, so it may restart at any address in `cluster.peers`. It tells the others, at
//! the listed addresses if they have moved too (see `Members::announce`). That needs no leader. The leader then commits
//! the new address. Each move is counted, so that the others can refuse a copy that stayed behind (see `trust`).

use std::sync::Arc;

use anyhow::bail;
use bbq_transport::nodes::{Dialer, Resolver};

use super::identity::NodeIdentity;
use super::members::Members;
use super::open::NodeContext;

/// Takes the address in the settings as this member's own.
///
/// # Errors
/// If the other members could not find it there, or it is a copy of a node that is running.
pub(super) async fn adopt_own(
    context: &NodeContext,
    members: &Arc<Members>,
    own: &NodeIdentity,
) -> anyhow::Result<()> {
    let has_peers = own.peers().next().is_some();
    let address = match context.advertised_address() {
        Ok(address) if address != own.address => address,
        Err(error) if has_peers => return Err(error),
        Ok(_) | Err(_) => return Ok(()),
    };
    let NodeIdentity { node, address: old, key, .. } = own;
    if has_peers && context.config.cluster.peers.is_empty() {
        bail!(
            "node {node} is registered in the cluster at {old}, but its address is now {address}; start it at \
             the old address (--listen, advertise), or list the new addresses in cluster.peers on every node"
        );
    }
    let dialer = Dialer::new(key.clone(), Resolver::default());
    if has_peers && dialer.open_query(old).await.is_ok_and(|other| other.public_key == key.public_key()) {
        bail!(
            "node {node} is running at {old}, and this data directory is a copy of its own; use an empty one"
        );
    }
    members.edit(|own| own.move_to(address, context.listen));
    members.save().await
}
