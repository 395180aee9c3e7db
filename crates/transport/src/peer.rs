//! The address, the transport and the client certificate of a connection.
//!
//! Every request has a [`PeerInfo`] in its extensions. If the peer has an address, the request also has
//! tonic's `TcpConnectInfo`, so that `Request::remote_addr` works.

use std::net::SocketAddr;

use bbq_types::CertificateNames;
use bbq_types::{Disconnect, DisconnectCause, Owner};
use tokio::time::Instant;
use tonic::transport::server::TcpConnectInfo;

/// The protocol that a call arrived on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Transport {
    /// HTTP/3 over QUIC.
    H3,
    /// HTTP/2 over TCP and TLS.
    H2,
    /// HTTP/2 without TLS, on the plaintext listener.
    H2c,
    /// HTTP/1.1 to a listener that also serves HTTP/2.
    H1,
    /// HTTP/1.1 from a browser.
    Web,
    /// HTTP/1.1 to the SQS endpoint.
    Sqs,
    /// HTTP/2 from another node of the cluster, which either forwards a client's call or makes its own.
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
            Self::H1 => "h1",
            Self::Web => "web",
            Self::Sqs => "sqs",
            Self::Node => "node",
        }
    }

    /// The inverse of [`as_str`](Self::as_str), for the transports of clients.
    pub(super) fn of_client(name: &[u8]) -> Option<Self> {
        let all = [Self::H3, Self::H2, Self::H2c, Self::H1, Self::Web, Self::Sqs];
        all.into_iter().find(|transport| transport.as_str().as_bytes() == name)
    }
}

/// A certificate has more than one SPIFFE ID, so it is unclear whose it is (X509-SVID §2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it has several SPIFFE IDs, and only one is allowed; issue a certificate for each")]
pub struct SeveralSpiffeIds;

/// The names by which a certificate with these subject alternative names identifies a caller.
///
/// # Errors
/// If several `uris` have the scheme `spiffe`. Malformed ones count, because the CA may have checked only those.
pub fn certificate_names<'a>(
    uris: impl Iterator<Item = &'a str> + Clone,
    dns: impl Iterator<Item = &'a str>,
) -> Result<CertificateNames, SeveralSpiffeIds> {
    let schemes = uris.clone().filter_map(|uri| Some(uri.split_once(':')?.0));
    if schemes.filter(|scheme| scheme.eq_ignore_ascii_case("spiffe")).count() > 1 {
        return Err(SeveralSpiffeIds);
    }
    Ok(CertificateNames::new(uris, dns))
}

/// The peer of a call, in the extensions of its request. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The peer's address when the connection was made; `None` on a unix socket.
    pub address: Option<SocketAddr>,
    pub transport: Transport,
    /// For a call that another node has forwarded, the transport by which the client reached that node.
    pub forwarded_transport: Option<Transport>,
    /// The peer's verified certificate, if it presented one.
    pub certificate: Option<CertificateNames>,
    /// When the server will drain the connection, at its maximum age or its certificate's expiry. Streaming
    /// calls should end by then; unary calls may finish.
    pub expires_at: Option<Instant>,
    /// Why the connection, or for a forwarded call the call itself, has ended.
    pub disconnect: DisconnectCause,
}

impl PeerInfo {
    /// A peer without a certificate, whose connection does not expire.
    #[must_use]
    pub fn new(address: Option<SocketAddr>, transport: Transport) -> Self {
        Self {
            address,
            transport,
            forwarded_transport: None,
            certificate: None,
            expires_at: None,
            disconnect: DisconnectCause::default(),
        }
    }

    /// The transport that the client uses, even if another node forwards the call.
    #[must_use]
    pub fn client_transport(&self) -> Transport {
        self.forwarded_transport.unwrap_or(self.transport)
    }

    /// The address for logs and listings: `192.0.2.1:50000`, or `unix`.
    #[must_use]
    pub fn address_text(&self) -> String {
        self.address.map_or_else(|| "unix".to_owned(), |address| address.to_string())
    }

    /// The key under which shared limits count the peer's unauthenticated calls.
    #[must_use]
    pub fn owner(&self) -> Owner {
        Owner::from_address(self.address)
    }

    /// Records why the connection ends. Must be called before its calls are dropped.
    pub(super) fn record_disconnect(&self, disconnect: Disconnect) {
        // However the connection to a forwarding node is lost, that node's clients had no part in it.
        self.disconnect.record(if self.transport == Transport::Node {
            Disconnect::Server
        } else {
            disconnect
        });
    }

    pub(super) fn insert_into(&self, extensions: &mut http::Extensions) {
        if self.address.is_some() {
            extensions.insert(TcpConnectInfo { local_addr: None, remote_addr: self.address });
        }
        extensions.insert(self.clone());
    }
}
