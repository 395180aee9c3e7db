//! Connections between the nodes of a cluster. They come in where clients do, over TCP, and ask for a protocol of their own. Both ends show
//! a certificate of the cluster's authority.
//!
//! Always true: a connection whose other end is gone ends within seconds.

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
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::tls::{IdentityError, ServerIdentity};

/// Frames in both directions.
pub(super) const FRAMES: &[u8] = b"bbq-peer/1";
/// Calls over HTTP/2.
pub(super) const CALLS: &[u8] = b"bbq-call/1";

/// Every certificate has it, whatever the node's address is.
const NAME: &str = "localhost";
/// A connection ends if sent data stays unacknowledged for this long.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The largest frame: an entry with one call may be as large as that.
const FRAME_BYTES_MAX: usize = 1 << 30;
/// The flow control windows in bytes: for one stream, and for the whole connection.
const WINDOWS: (u32, u32) = (4 << 20, 64 << 20);

/// A connection that carries frames.
pub type Frames = Framed<TlsStream<TcpStream>, LengthDelimitedCodec>;

/// Takes connections of other nodes.
#[derive(Clone)]
pub struct OnFrames(pub Arc<Take>);

/// Takes a connection, and whatever comes over it.
pub type Take = dyn Fn(Frames) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync;

impl fmt::Debug for OnFrames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnFrames(..)")
    }
}

pub(super) fn frames(stream: TlsStream<TcpStream>) -> Frames {
    LengthDelimitedCodec::builder().max_frame_length(FRAME_BYTES_MAX).new_framed(stream)
}

/// Connects to other nodes.
#[derive(Clone)]
pub struct Dialer {
    frames: TlsConnector,
    calls: TlsConnector,
}

impl Dialer {
    /// With this node's certificate; none if that is not of an authority that a server made.
    ///
    /// # Errors
    /// If the authority can't be read.
    pub fn new(identity: &ServerIdentity) -> Result<Option<Self>, IdentityError> {
        let Some((_, client)) = identity.node_configs()? else { return Ok(None) };
        let connector = |protocol: &[u8]| {
            let mut client = client.clone();
            client.alpn_protocols = vec![protocol.to_vec()];
            TlsConnector::from(Arc::new(client))
        };
        Ok(Some(Self { frames: connector(FRAMES), calls: connector(CALLS) }))
    }

    /// Connects to a node, for frames.
    ///
    /// # Errors
    /// If it can't be reached, or is not of the cluster.
    pub async fn frames(&self, address: &str) -> io::Result<Frames> {
        connect(&self.frames, address).await.map(frames)
    }

    /// Connects to a node, for calls. They end once `retired` is cancelled.
    ///
    /// # Errors
    /// If it can't be reached, or is not of the cluster.
    pub async fn calls(&self, address: &str, retired: CancellationToken) -> io::Result<SendRequest<Body>> {
        let stream = connect(&self.calls, address).await?;
        let handshake = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(SILENCE_MAX / 2)
            .keep_alive_timeout(SILENCE_MAX)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOWS.0)
            .initial_connection_window_size(WINDOWS.1)
            .max_concurrent_reset_streams(1024)
            .handshake(TokioIo::new(stream));
        let (sender, connection) = handshake.await.map_err(io::Error::other)?;
        // How it ends, its calls are told.
        tokio::spawn(async move { retired.run_until_cancelled(connection).await });
        Ok(sender)
    }
}

async fn connect(connector: &TlsConnector, address: &str) -> io::Result<TlsStream<TcpStream>> {
    let connected = timeout(SILENCE_MAX, async {
        let stream = TcpStream::connect(address).await?;
        bound(&stream)?;
        let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
        connector.connect(name, stream).await
    });
    let connected = connected.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    connected.map(TlsStream::Client)
}

/// Ends it soon after the other end has gone without a word.
pub(super) fn bound(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = socket2::SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(SILENCE_MAX))?;
    let keepalive = socket2::TcpKeepalive::new().with_time(SILENCE_MAX).with_interval(SILENCE_MAX / 2);
    socket.set_tcp_keepalive(&keepalive)
}
