//! The ports of this server. Several nodes of a cluster may run on one machine, each with a directory of its own: a node that joins takes the
//! next ports if the usual ones are in use, and keeps them.

use std::net::{SocketAddr, TcpListener};

use crate::cluster::{FIRST_NODE_ID, Membership};
use crate::config::{Config, Listen};
use crate::transport::socket::bind_tcp;
use crate::transport::{BindError, BoundPair, bind_pair};

/// How far the ports of two nodes on one machine are apart.
const STEP: u16 = 10;
/// How many nodes find a port that way. Others get one that the system chooses, which another program may have at the next start.
const NODES_MAX: u16 = 20;

/// Binds where calls come in. Says as well where operations are to listen, and the configuration that follows.
pub(super) fn bind(
    mut config: Config,
    joins: bool,
    membership: Option<&Membership>,
) -> Result<(BoundPair, Config), BindError> {
    let usual = Config::default();
    let is_usual = config.listen == usual.listen;
    if let Some(membership) = membership.filter(|_| is_usual) {
        config.listen = membership.listen;
    }
    if let Some(membership) =
        membership.filter(|known| config.advertise.is_empty() && known.listen == config.listen)
    {
        // It listens where it did, so the others reach it where they did.
        config.advertise.clone_from(&membership.address);
    }
    let free = SocketAddr::new(config.listen.ip(), 0);
    let bound = match bind_pair(config.listen) {
        Err(_) if joins && membership.is_none() && is_usual => {
            let next = (1..=NODES_MAX).filter_map(|node| config.listen.port().checked_add(node * STEP));
            let mut next = next.map(|port| bind_pair(SocketAddr::new(free.ip(), port)));
            next.find_map(Result::ok).map_or_else(|| bind_pair(free), Ok)?
        }
        bound => bound?,
    };
    if let Ok(calls) = bound.address()
        && (joins || membership.is_some())
    {
        // The first node has the usual ones, as it had before there were others. Each other one has those after that of its calls, whichever
        // nodes run now: so they are the same at the next start.
        let is_first = membership.is_some_and(|known| known.node == FIRST_NODE_ID);
        for (listen, usual, behind) in [
            (&mut config.operations_listen, usual.operations_listen, 1),
            (&mut config.web.listen, usual.web.listen, 2),
        ] {
            if let Some(address) = listen.0.filter(|_| *listen == usual) {
                let next =
                    SocketAddr::new(address.ip(), calls.port().checked_add(behind).unwrap_or_default());
                let is_free = |address: &SocketAddr| TcpListener::bind(address).is_ok();
                let wanted =
                    [Some(address).filter(|_| is_first), Some(next)].into_iter().flatten().find(is_free);
                *listen = Listen(Some(wanted.unwrap_or(SocketAddr::new(address.ip(), 0))));
            }
        }
    }
    Ok((bound, config))
}

/// Binds where browsers come in. If another server has the usual port, it is the one after that of operations, or any that is free.
pub(super) fn web(config: &Config, calls: SocketAddr) -> Result<Option<TcpListener>, BindError> {
    let Some(address) = config.web.listen.0 else { return Ok(None) };
    let bound = bind_tcp(address);
    if bound.is_ok() || config.web.listen != Config::default().web.listen {
        return bound.map(Some);
    }
    let next = SocketAddr::new(address.ip(), calls.port().checked_add(2).unwrap_or_default());
    bind_tcp(next).or_else(|_| bind_tcp(SocketAddr::new(address.ip(), 0))).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_joined_node_keeps_its_ports() {
        // Another node has the usual ones; if this fails, somebody else has them.
        let usual = Config::default();
        let _calls = bind_pair(usual.listen);
        let _operations = std::net::TcpListener::bind(usual.operations_listen.0.unwrap());
        let (bound, first) = bind(Config::default(), true, None).unwrap();
        let membership = Membership::new(1, 2, "a:1".into(), bound.address().unwrap(), vec!["b:1".into()]);
        drop(bound);
        let (_bound, second) = bind(Config::default(), false, Some(&membership)).unwrap();
        assert_eq!(first.operations_listen, second.operations_listen);
        assert_eq!(second.operations_listen.0.unwrap().port(), membership.listen.port() + 1);
        assert_eq!((membership.listen.port() - usual.listen.port()) % STEP, 0);
    }

    #[tokio::test]
    async fn a_node_that_listens_where_it_did_is_reached_where_it_was() {
        let (bound, _) =
            bind(Config { listen: "0.0.0.0:0".parse().unwrap(), ..Config::default() }, false, None).unwrap();
        let listen = SocketAddr::new("0.0.0.0".parse().unwrap(), bound.address().unwrap().port());
        drop(bound);
        let membership = Membership::new(1, 2, "10.0.0.2:6789".into(), listen, vec!["10.0.0.1:6789".into()]);
        let (bound, config) = bind(Config::default(), false, Some(&membership)).unwrap();
        assert_eq!((config.listen, &*config.advertise), (listen, "10.0.0.2:6789"));
        drop(bound);
        let moved = Config { listen: "0.0.0.0:0".parse().unwrap(), ..Config::default() };
        assert_eq!(bind(moved, false, Some(&membership)).unwrap().1.advertise, "");
    }
}
