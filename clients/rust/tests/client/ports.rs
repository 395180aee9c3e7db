//! Ports that stay free while their server restarts.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

/// Below Linux's ephemeral range, which starts at 32,768, and above the ports of common services.
const NON_EPHEMERAL: std::ops::Range<u16> = 15_000..32_000;

/// A loopback address whose port is free on TCP and UDP, and outside the ephemeral range.
///
/// With port 0, another test's connection could take the port while its server is down.
pub fn non_ephemeral_address() -> SocketAddr {
    let address = || SocketAddr::from((Ipv4Addr::LOCALHOST, rand::random_range(NON_EPHEMERAL)));
    let free = |address: &SocketAddr| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok();
    std::iter::repeat_with(address).take(1000).find(free).expect("a free port")
}
