//! Makes a connection: tries each node in turn, and at each node the protocols that the profile allows.
//!
//! Invariant: each attempt resolves the name and reads the certificates again.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use tokio::time::timeout;
use tonic::body::Body;

use super::handshake::{silent, unreachable};
use super::target::{Address, Target};
use super::{http2, http3};
use crate::{Error, Transport};

/// The timeout of resolving a name, and of the handshakes of HTTP/2 together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of QUIC's handshake if HTTP/2 is allowed too.
const HTTP3_AUTO_TIMEOUT: Duration = Duration::from_secs(1);
/// Its timeout otherwise. UDP is not refused while the server is down, and QUIC's retransmissions back off.
/// So a longer attempt would notice late that the server is back.
const HTTP3_ONLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The HTTP version of an established connection; see [`Client::protocol`](crate::Client::protocol).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/3 over QUIC.
    Http3,
    /// HTTP/2 over TCP.
    Http2,
}

/// An established connection. It stays open while it has calls, even after it is dropped.
pub(super) enum Connection {
    Http3(Arc<http3::Connection>),
    Http2(http2::Connection),
}

impl Connection {
    /// Whether the connection accepts new calls.
    pub(super) fn is_alive(&self) -> bool {
        match self {
            Self::Http3(connection) => connection.is_alive(),
            Self::Http2(connection) => connection.is_alive(),
        }
    }

    pub(super) fn protocol(&self) -> Protocol {
        match self {
            Self::Http3(_) => Protocol::Http3,
            Self::Http2(_) => Protocol::Http2,
        }
    }

    /// The URL of its node.
    pub(super) fn url(&self) -> &str {
        match self {
            Self::Http3(connection) => &connection.url,
            Self::Http2(connection) => &connection.url,
        }
    }

    /// Makes one call. Dropping the future or the response cancels it on the wire.
    pub(super) async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Error> {
        match self {
            Self::Http3(connection) => connection.send(request).await,
            Self::Http2(connection) => connection.send(request).await,
        }
    }

    /// Tells an HTTP/3 server that the connection is closed. For HTTP/2, the operating system does.
    pub(super) async fn close(&self) {
        if let Self::Http3(connection) = self {
            connection.close().await;
        }
    }
}

/// Connects to the first of `targets` that answers. With [`Transport::Auto`], `preferred` is tried first.
pub(super) async fn dial(targets: &[Target], preferred: Protocol) -> Result<Connection, Error> {
    let mut errors = Vec::new();
    for target in targets {
        let protocols: &[Protocol] = match (target.transport, preferred) {
            (Transport::Http3, _) => &[Protocol::Http3],
            (Transport::Http2, _) => &[Protocol::Http2],
            (Transport::Auto, Protocol::Http3) => &[Protocol::Http3, Protocol::Http2],
            (Transport::Auto, Protocol::Http2) => &[Protocol::Http2, Protocol::Http3],
        };
        for &protocol in protocols {
            match connect(target, protocol).await {
                Ok(connection) => return Ok(connection),
                Err(error) => errors.push((protocol, error)),
            }
        }
    }
    // A certificate error proves that a server is there. Otherwise TCP tells more, because UDP is just silent.
    let most_telling = errors.into_iter().min_by_key(|(protocol, error)| {
        (matches!(error, Error::Connect { .. }), *protocol == Protocol::Http3)
    });
    Err(most_telling.map_or_else(|| Error::internal("the profile has no URL"), |(_, error)| error))
}

async fn connect(target: &Target, protocol: Protocol) -> Result<Connection, Error> {
    let peers = resolve(target).await?;
    match (&target.address, protocol) {
        (Address::Tls { host, certificates, .. }, Protocol::Http3) => {
            connect_http3(target, host, peers, &certificates.current().http3).await
        }
        _ => {
            let connecting = timeout(CONNECT_TIMEOUT, http2::Connection::connect(target, peers)).await;
            connecting.map_err(|_| silent(&target.url, "TCP", CONNECT_TIMEOUT))?.map(Connection::Http2)
        }
    }
}

async fn connect_http3(
    target: &Target,
    host: &str,
    mut peers: Vec<SocketAddr>,
    tls: &Arc<quinn::crypto::rustls::QuicClientConfig>,
) -> Result<Connection, Error> {
    // An address without a server costs a whole timeout, and a server on `localhost` usually has only IPv4.
    peers.sort_by_key(SocketAddr::is_ipv6);
    let mut limit = HTTP3_ONLY_TIMEOUT;
    if target.transport == Transport::Auto {
        // HTTP/2 finds a working address faster.
        peers.truncate(1);
        limit = HTTP3_AUTO_TIMEOUT;
    }
    let mut error = silent(&target.url, "UDP", limit);
    for peer in peers {
        match timeout(limit, http3::Connection::connect(&target.url, host, peer, Arc::clone(tls))).await {
            Ok(Ok(connection)) => return Ok(Connection::Http3(Arc::new(connection))),
            Ok(Err(failure)) => error = failure,
            Err(_) => {}
        }
    }
    Err(error)
}

async fn resolve(target: &Target) -> Result<Vec<SocketAddr>, Error> {
    let (Address::Tls { host, port, .. } | Address::Plaintext { host, port }) = &target.address else {
        return Ok(Vec::new());
    };
    let cause = match timeout(CONNECT_TIMEOUT, tokio::net::lookup_host((host.as_str(), *port))).await {
        Ok(Ok(addresses)) => return Ok(addresses.collect()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response from the resolver within {CONNECT_TIMEOUT:?}"),
    };
    Err(unreachable(&target.url, format!("cannot resolve {host}: {cause}")))
}
