//! Connections between the nodes of a cluster. They use the same TCP port as clients; ALPN tells them apart.
//! Both ends prove their [`NodeKey`] in the TLS handshake.
//!
//! | ALPN | open to | carries |
//! |---|---|---|
//! | `bbq-peer/15` | members | a [`Link`]: Raft messages or a snapshot |
//! | `bbq-call/14` | members | HTTP/2: forwarded calls |
//! | `bbq-query/14` | any key | one small frame and its reply: a join, a survey of the peers, or a request for the member list |
//!
//! A frame is a big-endian `u32` length and that many bytes. On the members' protocols, the accepting node
//! first sends one byte: 1 if the peer's key belongs to a member, and 0 before it closes the connection.
//!
//! Invariants:
//! - Nothing is sent to a node before it has proved its key, and the caller has had the chance to compare that.
//! - Of a peer that is not a member, at most [`QUERY_BYTES_MAX`] are read.
//! - A lost peer is detected by its own silence, never by TCP: a [`Link`] has keepalives, HTTP/2 has pings, and a
//!   query has a timeout.

mod key;
mod link;
mod resolver;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bbq_limits::threads::movable;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{SinkExt, StreamExt as _};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
pub use key::NodeKey;
pub(crate) use link::PEER_TIMEOUT;
use link::timed_out;
pub use link::{Link, LinkReader, LinkWriter};
pub use resolver::{ResolvedNames, Resolver};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::{LazyConfigAcceptor, StartHandshake, TlsConnector, TlsStream};
use tokio_util::codec::{Framed, LengthDelimitedCodec};
use tonic::body::Body;

// Nodes without a common protocol refuse to connect, so these numbers do not follow the cluster version. A release that
// needs a new protocol must also speak that of the previous release, or no rolling upgrade works.
const ALPN_LINK: &[u8] = b"bbq-peer/15";
const ALPN_GRPC: &[u8] = b"bbq-call/14";
const ALPN_QUERY: &[u8] = b"bbq-query/14";

/// The TLS server name. Only the key identifies a node.
const SERVER_NAME: &str = "localhost";
/// How long a connection for forwarded calls may be idle before either end pings it.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum size of a query, which anybody can send.
pub const QUERY_BYTES_MAX: usize = 1 << 10;
/// The maximum size of the reply to a query.
const REPLY_BYTES_MAX: usize = 64 << 10;
/// How many connections [`serve_queries`] handles at once.
const QUERIES_MAX: usize = 256;
/// How many stalled streams fill the receive window of an HTTP/2 connection.
const STREAMS_PER_WINDOW: u32 = 64;

/// A connection that carries a query and its reply.
type QueryFrames = Framed<TlsStream<TcpStream>, LengthDelimitedCodec>;

/// The other end of an inbound connection.
#[derive(Clone, Debug)]
pub struct RemoteNode {
    /// The key that it proved.
    pub public_key: Vec<u8>,
    pub address: SocketAddr,
}

/// The permission for a member's connection.
pub struct Admission {
    /// The member's id.
    pub node: u64,
    /// Resolves when the node stops being a member. Its connection is then closed.
    pub revoked: BoxFuture<'static, ()>,
}

/// Decides on and serves the connections that other nodes open.
pub trait NodeHandler: Send + Sync {
    /// This node's key; `None` on a standalone server without a cluster secret, which accepts no nodes.
    fn key(&self) -> Option<NodeKey>;

    /// Admits `remote` if its key belongs to a member.
    fn admit<'a>(&'a self, remote: &'a RemoteNode) -> BoxFuture<'a, Option<Admission>>;

    /// Serves a link of the member `node` until it ends.
    fn serve_link(&self, node: u64, remote: RemoteNode, link: Link) -> BoxFuture<'_, ()>;

    /// The reply to a query from `remote`, which may be anybody. `None` closes the connection.
    fn answer(&self, remote: RemoteNode, query: Bytes) -> BoxFuture<'_, Option<Bytes>>;
}

/// A node's connection after the handshake.
pub(super) enum Inbound {
    /// A member, with a [`Link`]. The future serves the link until it ends or the member is removed.
    Link(BoxFuture<'static, ()>),
    /// A member, with gRPC calls.
    Calls(Box<TlsStream<TcpStream>>, Admission),
    /// A peer that was refused, or whose query was answered.
    Finished,
}

/// Names the cause and the remedy if a handshake has failed because the server does not know `protocol`.
fn explain_mismatch(error: io::Error, address: SocketAddr, protocol: &[u8]) -> io::Error {
    let refusal = rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol);
    if error.get_ref().and_then(|cause| cause.downcast_ref()) != Some(&refusal) {
        return error;
    }
    let protocol = String::from_utf8_lossy(protocol);
    io::Error::other(format!(
        "the server at {address} does not speak {protocol}; run the same version of bbq on every node"
    ))
}

/// The node protocol that a client offers, if any.
pub(super) fn offered_protocol(hello: &StartHandshake<TcpStream>) -> Option<&'static [u8]> {
    let is_offered = |protocol: &&[u8]| {
        hello.client_hello().alpn().is_some_and(|mut offered| offered.any(|offered| offered == *protocol))
    };
    [ALPN_LINK, ALPN_GRPC, ALPN_QUERY].into_iter().find(is_offered)
}

/// Completes the handshake of a node. A query is answered here, so that a peer which is not a member never
/// gets beyond the listener's limits on the number and duration of handshakes.
pub(super) async fn accept(
    handler: Arc<dyn NodeHandler>,
    hello: StartHandshake<TcpStream>,
    protocol: &[u8],
) -> io::Result<Inbound> {
    let key = handler.key().ok_or_else(|| io::Error::other("this server is not in a cluster"))?;
    let config = key.server_config(protocol).map_err(io::Error::other)?;
    let mut stream = TlsStream::Server(hello.into_stream(Arc::new(config)).await?);
    let (tcp, session) = stream.get_ref();
    tcp.set_nodelay(true)?;
    let remote = RemoteNode { public_key: key::peer_key(session)?, address: tcp.peer_addr()? };
    if protocol == ALPN_QUERY {
        let mut connection = into_framed(stream, QUERY_BYTES_MAX);
        let query = next_frame(&mut connection).await?;
        if let Some(reply) = handler.answer(remote, query).await {
            connection.codec_mut().set_max_frame_length(REPLY_BYTES_MAX);
            connection.send(reply).await?;
        }
        return Ok(Inbound::Finished);
    }
    let admission = handler.admit(&remote).await;
    stream.write_u8(admission.is_some().into()).await?;
    stream.flush().await?;
    Ok(match admission {
        None => Inbound::Finished,
        Some(admission) if protocol == ALPN_GRPC => Inbound::Calls(Box::new(stream), admission),
        Some(Admission { node, revoked }) => Inbound::Link(Box::pin(async move {
            tokio::select! {
                biased;
                () = revoked => {}
                () = handler.serve_link(node, remote, Link::new(stream)) => {}
            }
        })),
    })
}

/// The fatal TLS alert `unrecognized_name` (RFC 6066, section 3): the server has no certificate for its name.
const NO_CERTIFICATE_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// Tells a client that this node waits for its peers. The certificate for clients comes with the cluster, so an alert
/// is the only possible answer.
pub(crate) async fn refuse_client(mut hello: StartHandshake<TcpStream>) -> io::Result<()> {
    hello.io.write_all(&NO_CERTIFICATE_ALERT).await
}

/// Answers queries on `listener` and refuses every other connection, for a server that is not a member yet.
/// Returns only if the listener cannot be used.
pub async fn serve_queries(listener: &std::net::TcpListener, handler: Arc<dyn NodeHandler>) -> io::Error {
    let listener = listener.try_clone().and_then(|listener| {
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener)
    });
    let listener = match listener {
        Ok(listener) => listener,
        Err(error) => return error,
    };
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= QUERIES_MAX {
            connections.join_next().await;
        }
        let Ok((tcp, _)) = listener.accept().await else {
            // The process may be out of file descriptors.
            sleep(PEER_TIMEOUT / 10).await;
            continue;
        };
        let handler = Arc::clone(&handler);
        connections.spawn(timeout(PEER_TIMEOUT, async move {
            let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), tcp).await.ok()?;
            if offered_protocol(&hello) != Some(ALPN_QUERY) {
                return refuse_client(hello).await.ok();
            }
            accept(handler, hello, ALPN_QUERY).await.map(drop).ok()
        }));
    }
}

fn into_framed(stream: TlsStream<TcpStream>, frame_bytes_max: usize) -> QueryFrames {
    LengthDelimitedCodec::builder().max_frame_length(frame_bytes_max).new_framed(stream)
}

async fn next_frame(connection: &mut QueryFrames) -> io::Result<Bytes> {
    let closed = || io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection");
    Ok(connection.next().await.ok_or_else(closed)??.freeze())
}

/// The node to connect to.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// Its `host:port`.
    pub address: &'a str,
    /// The key that it must prove.
    pub public_key: &'a [u8],
}

/// A connection for one query.
pub struct QueryConnection {
    /// The key that the other end has proved.
    pub public_key: Vec<u8>,
    frames: QueryFrames,
}

impl QueryConnection {
    fn new(stream: TlsStream<TcpStream>) -> io::Result<Self> {
        Ok(Self {
            public_key: key::peer_key(stream.get_ref().1)?,
            frames: into_framed(stream, REPLY_BYTES_MAX),
        })
    }

    /// Sends `query`, and waits for the reply for at most `patience`.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the other end does not want to answer.
    pub async fn ask(mut self, query: Bytes, patience: Duration) -> io::Result<Bytes> {
        self.frames.send(query).await?;
        timeout(patience, next_frame(&mut self.frames)).await.unwrap_or_else(|_| Err(timed_out(patience)))
    }
}

/// Connects to other nodes.
///
/// Each method fails if the target is unreachable or proves another key. If the target does not count this
/// node as a member, the error's kind is [`io::ErrorKind::PermissionDenied`].
#[derive(Clone)]
pub struct Dialer {
    key: NodeKey,
    resolver: Resolver,
}

impl Dialer {
    /// A dialer that proves `key`.
    #[must_use]
    pub fn new(key: NodeKey, resolver: Resolver) -> Self {
        Self { key, resolver }
    }

    /// Opens a link.
    pub async fn connect_link(&self, target: Target<'_>) -> io::Result<Link> {
        Ok(Link::new(self.connect(target, ALPN_LINK).await?))
    }

    /// Opens an HTTP/2 connection whose streams each buffer up to `stream_window` bytes. It closes when its
    /// senders and calls are gone.
    pub async fn connect_grpc(
        &self,
        target: Target<'_>,
        stream_window: u32,
    ) -> io::Result<SendRequest<Body>> {
        let stream = self.connect(target, ALPN_GRPC).await?;
        let handshake = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PEER_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(stream_window)
            .initial_connection_window_size(STREAMS_PER_WINDOW * stream_window)
            .max_send_buf_size(stream_window as usize)
            .max_concurrent_reset_streams(1024)
            .handshake(TokioIo::new(stream));
        let (sender, connection) = handshake.await.map_err(io::Error::other)?;
        // A connection error reaches the calls themselves, so the result is not needed here.
        tokio::spawn(movable(connection));
        Ok(sender)
    }

    /// Sends `query`, and waits for the reply for at most `patience`.
    pub async fn query(&self, target: Target<'_>, query: Bytes, patience: Duration) -> io::Result<Bytes> {
        QueryConnection::new(self.connect(target, ALPN_QUERY).await?)?.ask(query, patience).await
    }

    /// Connects to whoever answers at `address`, with any key.
    pub async fn open_query(&self, address: &str) -> io::Result<QueryConnection> {
        QueryConnection::new(self.connect_to(address, None, ALPN_QUERY).await?)
    }

    async fn connect(&self, target: Target<'_>, protocol: &[u8]) -> io::Result<TlsStream<TcpStream>> {
        self.connect_to(target.address, Some(target.public_key), protocol).await
    }

    /// Tries each address of `name` in turn.
    async fn connect_to(
        &self,
        name: &str,
        key: Option<&[u8]>,
        protocol: &[u8],
    ) -> io::Result<TlsStream<TcpStream>> {
        let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
        let addresses = self.resolver.resolve(name).await?;
        for address in addresses {
            match timeout(PEER_TIMEOUT, self.handshake(address, key, protocol)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
                Ok(Err(error)) => last_error = error,
                Err(_) => last_error = timed_out(PEER_TIMEOUT),
            }
        }
        Err(last_error)
    }

    async fn handshake(
        &self,
        address: SocketAddr,
        expected_key: Option<&[u8]>,
        protocol: &[u8],
    ) -> io::Result<TlsStream<TcpStream>> {
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        let config = self.key.client_config(protocol).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::new(config));
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        let connected = connector.connect(name, tcp).await;
        let mut stream =
            TlsStream::Client(connected.map_err(|error| explain_mismatch(error, address, protocol))?);
        let public_key = key::peer_key(stream.get_ref().1)?;
        if expected_key.is_some_and(|expected| expected != public_key) {
            return Err(io::Error::other(format!(
                "the server at {address} has another key than this member"
            )));
        }
        if protocol != ALPN_QUERY && stream.read_u8().await? != 1 {
            let refused = "the peer does not count this node as a member";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, refused));
        }
        Ok(stream)
    }
}

#[cfg(test)]
mod tests {
    use tokio_rustls::TlsAcceptor;

    use super::*;

    #[tokio::test]
    async fn dialing_a_node_of_another_version_names_the_cause() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let key = NodeKey::generate();
        let acceptor = TlsAcceptor::from(Arc::new(key.server_config(b"bbq-peer/14").unwrap()));
        let accept = async { acceptor.accept(listener.accept().await.unwrap().0).await };
        let dialer = Dialer::new(NodeKey::generate(), Resolver::default());
        let public_key = key.public_key();

        let (_, dialed) = tokio::join!(accept, dialer.handshake(address, Some(&public_key), ALPN_LINK));
        let error = dialed.unwrap_err().to_string();
        assert!(error.contains("run the same version of bbq on every node"), "{error}");
    }
}
