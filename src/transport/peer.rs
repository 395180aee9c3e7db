//! The address, the transport and the client certificate of a connection.
//!
//! It never decides who may do what. A [`PeerInfo`] is in the extensions of every request; so is tonic's
//! `TcpConnectInfo` where there is an address, so that `Request::remote_addr` works.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bbq_types::CertificateNames;
use tokio::time::Instant;
use tonic::transport::server::TcpConnectInfo;

/// How a call came in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Transport {
    /// HTTP/3 over QUIC.
    H3,
    /// HTTP/2 over TCP and TLS.
    H2,
    /// HTTP/2 without TLS, on loopback or a unix socket.
    H2c,
    /// From a browser.
    Web,
    /// From another node of the cluster, which passes it on for somebody or calls itself.
    Node,
}

impl Transport {
    /// The name used in metrics and logs.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::H3 => "h3",
            Self::H2 => "h2",
            Self::H2c => "h2c",
            Self::Web => "web",
            Self::Node => "node",
        }
    }
}

/// The peer of a call, in the extensions of its request. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The peer's address when the connection was made; `None` on a unix socket.
    pub address: Option<SocketAddr>,
    /// How the call came in.
    pub transport: Transport,
    /// The peer's verified certificate, if it presented one.
    pub certificate: Option<CertificateNames>,
    /// When the server ends the connection, if it may not last for ever. Streams are to end then; other calls may finish.
    pub ends_at: Option<Instant>,
    /// Whether the node is gone that passed the call on.
    pub node_gone: Gone,
}

/// Says that the other end of a connection is gone, before its calls are dropped. Clones are the same.
#[derive(Clone, Debug, Default)]
pub struct Gone(Arc<AtomicBool>);

impl Gone {
    pub(super) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// The flag behind it.
    #[must_use]
    pub fn flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.0)
    }
}

impl PartialEq for Gone {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Gone {}

impl PeerInfo {
    /// A peer without a certificate, whose connection may last for ever.
    #[must_use]
    pub fn new(address: Option<SocketAddr>, transport: Transport) -> Self {
        Self { address, transport, certificate: None, ends_at: None, node_gone: Gone::default() }
    }

    pub(super) fn insert_into(&self, extensions: &mut http::Extensions) {
        if self.address.is_some() {
            extensions.insert(TcpConnectInfo { local_addr: None, remote_addr: self.address });
        }
        extensions.insert(self.clone());
    }
}
