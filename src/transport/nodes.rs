//! Connections between the nodes of a cluster. They use the same TCP port as clients; ALPN tells them apart.
//! Both ends present a certificate signed by the cluster's CA.
//!
//! Invariant: if a peer disappears without closing its connection, the connection fails within a few seconds.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};
use tokio_util::codec::{Framed, LengthDelimitedCodec};
use tonic::body::Body;

use super::tls::{IdentityError, ServerIdentity};

/// The ALPN protocol for length-delimited frames, which carry Raft messages and snapshots.
pub(super) const ALPN_FRAMES: &[u8] = b"bbq-peer/1";
/// The ALPN protocol for gRPC calls over HTTP/2.
pub(super) const ALPN_GRPC: &[u8] = b"bbq-call/1";

/// The TLS server name that is used to connect to any node. Every generated certificate includes it, whatever
/// the node's address is.
const SERVER_NAME: &str = "localhost";
/// The timeout for connecting. It is also how long sent data or a ping may stay unacknowledged.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum size of a frame. It must be large enough for a log entry that holds the largest request.
const FRAME_BYTES_MAX: usize = 1 << 30;
/// The HTTP/2 receive window of a stream, in bytes.
const STREAM_WINDOW: u32 = 4 << 20;
/// The HTTP/2 receive window of the connection, in bytes.
const CONNECTION_WINDOW: u32 = 64 << 20;

/// A connection that carries length-delimited frames.
pub type FramedConnection = Framed<TlsStream<TcpStream>, LengthDelimitedCodec>;

/// Handles the framed connections that other nodes open.
#[derive(Clone)]
pub struct FrameHandler(pub Arc<ServeFrames>);

/// Serves one framed connection until it ends.
pub type ServeFrames = dyn Fn(FramedConnection) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync;

impl fmt::Debug for FrameHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FrameHandler(..)")
    }
}

/// Splits `stream` into length-delimited frames.
pub(super) fn into_framed(stream: TlsStream<TcpStream>) -> FramedConnection {
    LengthDelimitedCodec::builder().max_frame_length(FRAME_BYTES_MAX).new_framed(stream)
}

/// Connects to other nodes.
#[derive(Clone)]
pub struct Dialer {
    framed_connector: TlsConnector,
    grpc_connector: TlsConnector,
}

impl Dialer {
    /// A dialer that presents this node's certificate; `None` if the server has no generated certificate.
    ///
    /// # Errors
    /// If the CA certificate cannot be read.
    pub fn new(identity: &ServerIdentity) -> Result<Option<Self>, IdentityError> {
        let Some((_, client_config)) = identity.node_configs()? else { return Ok(None) };
        let connector = |protocol: &[u8]| {
            let mut client_config = client_config.clone();
            client_config.alpn_protocols = vec![protocol.to_vec()];
            TlsConnector::from(Arc::new(client_config))
        };
        Ok(Some(Self { framed_connector: connector(ALPN_FRAMES), grpc_connector: connector(ALPN_GRPC) }))
    }

    /// Opens a framed connection to the node at `address` (`host:port`).
    ///
    /// # Errors
    /// If the node is unreachable, or its certificate is not signed by the cluster's CA.
    pub async fn connect_framed(&self, address: &str) -> io::Result<FramedConnection> {
        connect(&self.framed_connector, address).await.map(into_framed)
    }

    /// Opens an HTTP/2 connection to the node at `address`. It closes when its senders and calls are gone.
    ///
    /// # Errors
    /// If the node is unreachable, or its certificate is not signed by the cluster's CA.
    pub async fn connect_grpc(&self, address: &str) -> io::Result<SendRequest<Body>> {
        let stream = connect(&self.grpc_connector, address).await?;
        let handshake = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(PEER_TIMEOUT / 2)
            .keep_alive_timeout(PEER_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_concurrent_reset_streams(1024)
            .handshake(TokioIo::new(stream));
        let (sender, connection) = handshake.await.map_err(io::Error::other)?;
        // A connection error reaches the calls themselves, so the result is not needed here.
        tokio::spawn(connection);
        Ok(sender)
    }
}

async fn connect(connector: &TlsConnector, address: &str) -> io::Result<TlsStream<TcpStream>> {
    let connected = timeout(PEER_TIMEOUT, async {
        let stream = TcpStream::connect(address).await?;
        set_keepalive(&stream)?;
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        connector.connect(name, stream).await
    });
    let connected = connected.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    connected.map(TlsStream::Client)
}

/// Enables TCP keepalive and `TCP_USER_TIMEOUT` to detect a vanished peer, and disables Nagle's algorithm.
pub(super) fn set_keepalive(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = socket2::SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(PEER_TIMEOUT))?;
    let keepalive = socket2::TcpKeepalive::new().with_time(PEER_TIMEOUT).with_interval(PEER_TIMEOUT / 2);
    socket.set_tcp_keepalive(&keepalive)
}
