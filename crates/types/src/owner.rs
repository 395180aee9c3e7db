//! Whom it counts for, when several callers share something.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

/// Whom a call, an upload or a connection counts for.
///
/// It is the token's name as soon as there is one: behind a proxy everybody has one address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Owner {
    /// The bearers of all tokens of this name.
    Token(Arc<str>),
    /// A caller at this address without a token. IPv6 addresses count by their first 64 bits, because one host has all that follow.
    Address(IpAddr),
    /// A caller at the unix socket without a token.
    UnixSocket,
}

impl Owner {
    /// A caller without a token, at this address or at none.
    #[must_use]
    pub fn from_address(address: Option<SocketAddr>) -> Self {
        match address.map(|address| address.ip().to_canonical()) {
            Some(IpAddr::V6(address)) => {
                let network = u128::from(address) >> 64 << 64;
                Self::Address(Ipv6Addr::from(network).into())
            }
            Some(address) => Self::Address(address),
            None => Self::UnixSocket,
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Token(name) => write!(f, "token {name}"),
            Self::Address(address) if address.is_ipv6() => write!(f, "address {address}/64"),
            Self::Address(address) => write!(f, "address {address}"),
            Self::UnixSocket => f.write_str("the unix socket"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_one_owner_whatever_its_port_and_the_end_of_its_ipv6_address() {
        let owner = |address: &str| Owner::from_address(Some(address.parse().unwrap())).to_string();
        assert_eq!(owner("192.0.2.1:5"), "address 192.0.2.1");
        assert_eq!(owner("[::ffff:192.0.2.1]:6"), "address 192.0.2.1");
        assert_eq!(owner("[2001:db8:1:2:3:4:5:6]:7"), "address 2001:db8:1:2::/64");
        assert_ne!(owner("[2001:db8:1:3::]:7"), owner("[2001:db8:1:2::]:7"));
    }
}
