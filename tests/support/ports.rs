//! Allocates ports that stay free while a server restarts.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};

/// Below Linux's ephemeral range, which starts at 32,768, and above the well-known ports.
const PORTS: std::ops::Range<u16> = 15_000..32_000;

/// A counter, so that two tests never probe the same port. It starts at a random value to keep processes
/// apart.
static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(rand::random()));

/// Returns a loopback address whose port is free for both TCP and UDP.
///
/// Port 0 is not enough for a server that restarts: the kernel may give its port to another test's connection
/// in the meantime.
pub fn non_ephemeral_address() -> SocketAddr {
    let span = PORTS.end - PORTS.start;
    let port = || PORTS.start + NEXT.fetch_add(1, Ordering::Relaxed) % span;
    let address = || SocketAddr::from((Ipv4Addr::LOCALHOST, port()));
    let free = |address: &SocketAddr| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok();
    std::iter::repeat_with(address).take(1000).find(free).expect("a free port")
}
