//! Listening sockets: binds UDP and TCP to the same port number.
//!
//! HTTP/3 and HTTP/2 share a port number so that one URL reaches both. A bind error names the address, the
//! cause and the remedy.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use socket2::{Domain, Protocol, Socket, Type};

/// When any port will do (port 0), how many TCP ports are tried to find one that is also free on UDP.
const PORT_ATTEMPTS_MAX: usize = 64;

/// The `listen` backlog.
const TCP_BACKLOG: i32 = 1024;

/// A listener could not be set up. `protocol` is `UDP` or `TCP`, and `address` is the requested address.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another process, or another listener of this one, has the port.
    #[error(
        "{protocol} {address} is in use: another server may be running there; stop it, or choose another \
         address"
    )]
    InUse { protocol: &'static str, address: SocketAddr },
    #[error("{protocol} {address} is not an address of this machine; use a local address or 0.0.0.0")]
    NotLocal { protocol: &'static str, address: SocketAddr },
    /// The process lacks the privilege for this port.
    #[error("{protocol} {address} cannot be bound: ports below 1024 require privileges; use a higher port")]
    NotPermitted { protocol: &'static str, address: SocketAddr },
    #[error("{protocol} {address} cannot be bound: {source}")]
    Io { protocol: &'static str, address: SocketAddr, source: io::Error },
    /// No port number was free on both UDP and TCP.
    #[error(
        "no port on {address} was free for both UDP and TCP in {PORT_ATTEMPTS_MAX} tries; specify a port"
    )]
    NoFreePort { address: SocketAddr },
    #[error("unix socket {path} cannot be bound: {source}")]
    Unix { path: std::path::PathBuf, source: io::Error },
    #[error("QUIC cannot use this TLS configuration: {0}")]
    Tls(String),
}

impl BindError {
    pub(super) fn new(protocol: &'static str, address: SocketAddr, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::AddrInUse => Self::InUse { protocol, address },
            io::ErrorKind::AddrNotAvailable => Self::NotLocal { protocol, address },
            io::ErrorKind::PermissionDenied => Self::NotPermitted { protocol, address },
            _ => Self::Io { protocol, address, source },
        }
    }
}

/// A UDP and a TCP socket on the same port number, both non-blocking.
#[derive(Debug)]
pub struct BoundPair {
    /// The socket to pass to [`quic::endpoint`](crate::quic::endpoint).
    pub udp: UdpSocket,
    /// The listener to pass to [`h2::serve_tls`](crate::h2::serve_tls).
    pub tcp: TcpListener,
}

impl BoundPair {
    /// The local address of both sockets.
    ///
    /// # Errors
    /// If `getsockname` fails.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}

/// Binds UDP and TCP to the same address; port 0 means any port that is free on both.
///
/// # Errors
/// See [`BindError`]: it names the protocol whose port is taken.
pub fn bind_pair(address: SocketAddr) -> Result<BoundPair, BindError> {
    if address.port() != 0 {
        return Ok(BoundPair { udp: bind_udp(address)?, tcp: bind_tcp(address)? });
    }
    for _ in 0..PORT_ATTEMPTS_MAX {
        let tcp = bind_tcp(address)?;
        let bound_address = tcp.local_addr().map_err(|error| BindError::new("TCP", address, error))?;
        match bind_udp(bound_address) {
            Ok(udp) => return Ok(BoundPair { udp, tcp }),
            Err(BindError::InUse { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Err(BindError::NoFreePort { address })
}

/// Creates a socket, and returns the address to bind it to. `[::]` takes IPv4 too, and only that if the kernel has no
/// IPv6.
fn open(address: SocketAddr, kind: Type, protocol: Protocol) -> io::Result<(Socket, SocketAddr)> {
    let socket = match Socket::new(Domain::for_address(address), kind, Some(protocol)) {
        Err(_) if address.ip() == std::net::Ipv6Addr::UNSPECIFIED => {
            return open((std::net::Ipv4Addr::UNSPECIFIED, address.port()).into(), kind, protocol);
        }
        socket => socket?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    Ok((socket, address))
}

/// Binds a non-blocking TCP listener.
pub fn bind_tcp(address: SocketAddr) -> Result<TcpListener, BindError> {
    let listen = || {
        let (socket, address) = open(address, Type::STREAM, Protocol::TCP)?;
        // A restarted server must not wait for its old connections' TIME_WAIT.
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(TCP_BACKLOG)?;
        Ok(socket.into())
    };
    listen().map_err(|error| BindError::new("TCP", address, error))
}

/// Binds a non-blocking UDP socket; its buffers are set by
/// [`quic::endpoint`](crate::quic::endpoint).
pub fn bind_udp(address: SocketAddr) -> Result<UdpSocket, BindError> {
    let bind = || {
        let (socket, address) = open(address, Type::DGRAM, Protocol::UDP)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        Ok(socket.into())
    };
    bind().map_err(|error| BindError::new("UDP", address, error))
}
