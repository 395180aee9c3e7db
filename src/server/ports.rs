//! Chooses and binds the server's ports.
//!
//! Several cluster nodes can run on one machine with only `listen` set, because they derive their other ports
//! from it. An explicitly configured port is never changed.

use std::net::{SocketAddr, TcpListener};

use bbq_transport::socket::bind_tcp;
use bbq_transport::{BindError, BoundPair, bind_pair};

use crate::cluster::{FIRST_NODE_ID, NodeIdentity};
use crate::config::{Config, Listen};

/// Binds the gRPC port, and returns the configuration with the other addresses resolved.
pub(super) fn bind(
    mut config: Config,
    identity: Option<&NodeIdentity>,
) -> Result<(BoundPair, Config), BindError> {
    let defaults = Config::default();
    let uses_default_listen = config.listen == defaults.listen;
    if uses_default_listen && let Some(identity) = identity {
        config.listen = identity.listen;
    }
    if let Some(identity) =
        identity.filter(|identity| config.advertise.is_empty() && identity.listen == config.listen)
    {
        // The listen address is unchanged, so the advertised address is still valid.
        config.advertise.clone_from(&identity.address);
    }
    let sockets = bind_pair(config.listen)?;
    if let Ok(grpc_address) = sockets.address()
        && (identity.is_some() || !config.cluster.peers.is_empty())
    {
        // The first node keeps the default operations and web ports. The other nodes derive these ports from
        // their gRPC port, so the result does not depend on which nodes are running.
        let is_first_node = identity.is_some_and(|identity| identity.node == FIRST_NODE_ID);
        // A peer on this machine may not have bound its port yet.
        let is_listed = |address: &SocketAddr| {
            config.cluster.peers.iter().any(|peer| peer.ends_with(&format!(":{}", address.port())))
        };
        for (listen, default_listen, offset) in [
            (&mut config.operations_listen, defaults.operations_listen, 1),
            (&mut config.web.listen, defaults.web.listen, 2),
        ] {
            if *listen == default_listen
                && let Some(address) = listen.0
            {
                let derived_address = SocketAddr::new(
                    address.ip(),
                    grpc_address.port().checked_add(offset).unwrap_or_default(),
                );
                let is_free =
                    |address: &SocketAddr| !is_listed(address) && TcpListener::bind(address).is_ok();
                let free_address = if is_first_node && is_free(&address) {
                    Some(address)
                } else {
                    Some(derived_address).filter(is_free)
                };
                *listen = Listen(Some(free_address.unwrap_or(SocketAddr::new(address.ip(), 0))));
            }
        }
    }
    Ok((sockets, config))
}

/// Binds the web port. If the default is taken, falls back to the gRPC port + 2, and then to any free port.
pub(super) fn bind_web(config: &Config, grpc_address: SocketAddr) -> Result<Option<TcpListener>, BindError> {
    let Some(address) = config.web.listen.0 else { return Ok(None) };
    let bound = bind_tcp(address);
    if bound.is_ok() || config.web.listen != Config::default().web.listen {
        return bound.map(Some);
    }
    let derived_address =
        SocketAddr::new(address.ip(), grpc_address.port().checked_add(2).unwrap_or_default());
    bind_tcp(derived_address).or_else(|_| bind_tcp(SocketAddr::new(address.ip(), 0))).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_joined_node_keeps_its_ports() {
        let mut joining = Config { listen: bbq_harness::ports::non_ephemeral_address(), ..Config::default() };
        joining.cluster.peers = vec![joining.listen.to_string()];
        let (bound, _) = bind(joining, None).unwrap();
        let identity = NodeIdentity::new(1, 2, "a:1".into(), bound.address().unwrap());
        drop(bound);
        let (bound, restarted) = bind(Config::default(), Some(&identity)).unwrap();
        assert_eq!(bound.address().unwrap(), identity.listen);
        // 0 if another process has the derived port.
        assert!([identity.listen.port() + 1, 0].contains(&restarted.operations_listen.0.unwrap().port()));
    }

    #[tokio::test]
    async fn the_advertised_address_is_kept_while_the_listen_address_is_unchanged() {
        let (bound, _) =
            bind(Config { listen: "0.0.0.0:0".parse().unwrap(), ..Config::default() }, None).unwrap();
        let listen = SocketAddr::new("0.0.0.0".parse().unwrap(), bound.address().unwrap().port());
        drop(bound);
        let identity = NodeIdentity::new(1, 2, "10.0.0.2:6789".into(), listen);
        let (bound, config) = bind(Config::default(), Some(&identity)).unwrap();
        assert_eq!((config.listen, &*config.advertise), (listen, "10.0.0.2:6789"));
        drop(bound);
        let moved = Config { listen: "0.0.0.0:0".parse().unwrap(), ..Config::default() };
        assert_eq!(bind(moved, Some(&identity)).unwrap().1.advertise, "");
    }
}
