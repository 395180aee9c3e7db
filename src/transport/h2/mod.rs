//! The HTTP/2 listeners (RFC 9113): TCP with TLS, or plaintext on loopback and Unix sockets.
//!
//! Invariants:
//! - At most `connections_max` connections are open, handshakes included. At the limit, a new connection
//!   evicts an unauthenticated one.
//! - PING detects a vanished peer within `keep_alive_ms + keep_alive_timeout_ms` of its last progress.
//! - A plaintext client on the TLS port never reaches the service. Each of its calls fails with an error that
//!   says that TLS is required.
//! - The serve futures return only after all their connections have ended.

mod connection;
mod plain;
mod stream;

use std::future::Future;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use bbq_types::{MemoryBudget, Owner, cap};
use connection::ListenerContext;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response};
pub use plain::PlainListener;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use stream::{WithPreface, is_preface_start, read_preface};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::body::Body;
use tower_service::Service;

use crate::transport::drain::Drain;
use crate::transport::nodes::{self, Admission, Inbound, NodeHandler};
use crate::transport::observer::TransportObserver;
use crate::transport::peer::{PeerInfo, Transport};
use crate::transport::slots::{ConnectionSlot, ConnectionSlots};
use crate::transport::socket::accept_with_retry;
use crate::transport::tls::ServerIdentity;
use crate::transport::{BoxError, tcp_liveness};

/// Limits and timeouts of HTTP/2 connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct H2Settings {
    /// The maximum number of open connections per listener. The clients that share a token name may hold at
    /// most as many connections as remain free. Each connection costs memory and a file descriptor. The
    /// server lowers this limit at startup if it has too few descriptors.
    #[serde(skip)]
    pub connections_max: usize,
    /// The maximum number of concurrent handshakes (TLS and the HTTP/2 preface), capped at half of
    /// `connections_max`. A new handshake evicts the oldest. Raising it lets a flood use more memory and
    /// connection slots.
    #[serde(skip)]
    pub handshakes_max: usize,
    /// How long TLS and the HTTP/2 preface may take. Raising it lets stalled handshakes hold their slot
    /// longer.
    #[serde(skip)]
    pub handshake_timeout_ms: u64,
    /// How often an idle connection is pinged. Raising it delays the detection of a silent client.
    pub keep_alive_ms: u64,
    /// How long to wait for a ping's reply while no data moves. After that, a stream without a session loses
    /// its messages, and a session keeps them until their leases expire. Raising it delays the former.
    pub keep_alive_timeout_ms: u64,
    /// The receive window of a stream. Each stream may use this much memory.
    #[serde(skip)]
    pub stream_window_bytes: u32,
    /// The receive window of a connection. Each connection may use this much memory.
    #[serde(skip)]
    pub connection_window_bytes: u32,
    /// The maximum number of concurrent calls per connection. Each call costs a task and its buffers.
    #[serde(skip)]
    pub streams_max: u32,
    /// How many calls a client may cancel in a burst, each within a second of its start, before the client is
    /// disconnected. Raising the limit lets a client waste more of the server's work.
    #[serde(skip)]
    pub early_cancels_burst: u32,
    /// The rate at which `early_cancels_burst` refills.
    #[serde(skip)]
    pub early_cancels_per_second: u32,
    /// The send buffer of a stream. Each stream may use this much memory.
    #[serde(skip)]
    pub send_buffer_bytes: usize,
    /// How long calls in flight may take to finish when the server drains. Raising it delays the exit.
    #[serde(skip)]
    pub drain_ms: u64,
}

impl Default for H2Settings {
    fn default() -> Self {
        Self {
            connections_max: 8192,
            handshakes_max: 2048,
            handshake_timeout_ms: 10_000,
            keep_alive_ms: 3_000,
            keep_alive_timeout_ms: 7_000,
            stream_window_bytes: 1 << 20,
            connection_window_bytes: 16 << 20,
            streams_max: 1024,
            early_cancels_burst: 1024,
            early_cancels_per_second: 256,
            send_buffer_bytes: 1 << 20,
            drain_ms: 10_000,
        }
    }
}

impl H2Settings {
    /// Lowers the limits on memory to fit `budget`.
    pub fn fit(&mut self, budget: MemoryBudget) {
        cap(&mut self.connections_max, budget.connections() / (16 << 10));
        cap(&mut self.connection_window_bytes, budget.connections() / 4);
        cap(&mut self.stream_window_bytes, u64::from(self.connection_window_bytes) / 8);
    }
}

/// Serves `service` over TLS until the drain has ended every connection. With `alt_svc_port`, responses
/// advertise HTTP/3 on that UDP port (RFC 7838). Connections from other nodes are accepted only if there is a
/// `node_handler`. Must be called within a tokio runtime.
///
/// # Errors
/// When the listener or the TLS configuration cannot be used; nothing is served then.
pub fn serve_tls<S>(
    listener: TcpListener,
    (identity, node_handler): (&ServerIdentity, Option<Arc<dyn NodeHandler>>),
    service: S,
    settings: H2Settings,
    alt_svc_port: Option<u16>,
    drain: Drain,
    observer: Arc<dyn TransportObserver>,
) -> io::Result<impl Future<Output = ()> + Send + use<S>>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let clients = Arc::new(identity.tcp_config().map_err(io::Error::other)?);
    let acceptor = Acceptor { clients, identity: identity.clone(), nodes: node_handler };
    let identity = identity.clone();
    let alt_svc = alt_svc_port.and_then(|port| HeaderValue::try_from(format!("h3=\":{port}\"")).ok());
    let mut state = ListenerState::new(service, settings, alt_svc, drain, observer);
    Ok(async move {
        loop {
            let Some(AcceptedConnection { stream, address, slot, handshake_slot }) =
                state.accept_next(|| accept(&listener)).await
            else {
                break;
            };
            let (acceptor, identity) = (acceptor.clone(), identity.clone());
            state.spawn_connection(move |context| async move {
                let handshake_timeout = context.handshake_timeout();
                let negotiated = tokio::select! {
                    negotiated = timeout(handshake_timeout, negotiate(acceptor, stream)) => negotiated,
                    () = handshake_slot.evicted() => {
                        return tracing::debug!(?address, "evicted: handshake limit");
                    }
                    () = slot.evicted() => return tracing::debug!(?address, "evicted: connection limit"),
                    () = context.drain.begun() => return,
                };
                drop(handshake_slot);
                match negotiated {
                    Ok(Ok(Negotiated::Tls(tls, chain))) => {
                        let expires_at = context.drain.connection_expiry();
                        let mut peer = PeerInfo { expires_at, ..PeerInfo::new(address, Transport::H2) };
                        let _certificate_watch = identity.watch_client_certificate(&chain, &mut peer, &slot);
                        context.run(tls, peer, slot).await;
                    }
                    Ok(Ok(Negotiated::NodeGrpc(tls, Admission { revoked, .. }))) => {
                        let (peer, eviction) =
                            (PeerInfo::new(address, Transport::Node), slot.eviction_token());
                        let _membership_watch = AbortOnDropHandle::new(tokio::spawn(async move {
                            revoked.await;
                            eviction.cancel();
                        }));
                        // The node has proved a member's key, so no other connection may take its slot.
                        if slot.pin(&Owner::Token("cluster".into()), CancellationToken::new()).is_ok() {
                            context.with_node_limits().run(tls, peer, slot).await;
                        }
                    }
                    Ok(Ok(Negotiated::NodeFrames(serve_frames))) => {
                        if slot.pin(&Owner::Token("cluster".into()), CancellationToken::new()).is_ok() {
                            // Spawn this task outside the drain, so that it keeps running during shutdown:
                            // the calls that are draining need Raft traffic in order to finish.
                            tokio::spawn(async move {
                                serve_frames.await;
                                drop(slot);
                            });
                        }
                    }
                    Ok(Ok(Negotiated::Finished)) => {}
                    Ok(Ok(Negotiated::Plain(tcp))) => {
                        let expires_at = context.drain.connection_expiry();
                        let peer = PeerInfo { expires_at, ..PeerInfo::new(address, Transport::H2c) };
                        context.rejecting_plaintext().run(tcp, peer, slot).await;
                    }
                    Ok(Err(error)) => tracing::debug!(%error, ?address, "TLS handshake failed"),
                    Err(_) => tracing::debug!(?address, "TLS handshake timed out"),
                }
            });
        }
        drop(listener);
        state.wait_for_connections().await;
    })
}

/// Serves `service` without TLS until the drain has ended every connection.
pub fn serve_plain<S>(
    listener: PlainListener,
    service: S,
    settings: H2Settings,
    drain: Drain,
    observer: Arc<dyn TransportObserver>,
) -> impl Future<Output = ()> + Send
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let mut state = ListenerState::new(service, settings, None, drain, observer);
    async move {
        while let Some(accepted) = state.accept_next(|| listener.accept()).await {
            let AcceptedConnection { stream, address, slot, handshake_slot } = accepted;
            state.spawn_connection(move |context| async move {
                let expires_at = context.drain.connection_expiry();
                let peer = PeerInfo { expires_at, ..PeerInfo::new(address, Transport::H2c) };
                let preface_result = tokio::select! {
                    result = timeout(context.handshake_timeout(), read_preface(stream)) => result,
                    () = handshake_slot.evicted() => return,
                    () = slot.evicted() => return,
                    () = context.drain.begun() => return,
                };
                drop(handshake_slot);
                if let Ok(Ok(stream)) = preface_result {
                    context.run(stream, peer, slot).await;
                }
            });
        }
        drop(listener);
        state.wait_for_connections().await;
    }
}

async fn accept(listener: &tokio::net::TcpListener) -> io::Result<(TcpStream, Option<SocketAddr>)> {
    listener.accept().await.map(|(tcp, address)| (tcp, Some(address)))
}

/// The kind of client that completed a handshake on the TLS port.
enum Negotiated {
    Tls(WithPreface<TlsStream<TcpStream>>, Vec<CertificateDer<'static>>),
    /// A member of the cluster, with gRPC calls.
    NodeGrpc(WithPreface<tokio_rustls::TlsStream<TcpStream>>, Admission),
    /// A member of the cluster, with length-delimited frames. The future serves them.
    NodeFrames(BoxFuture<'static, ()>),
    /// A node that was refused, or whose query was answered.
    Finished,
    /// A client that sent the HTTP/2 preface without TLS.
    Plain(WithPreface<TcpStream>),
}

/// The handshake settings for clients and for nodes.
#[derive(Clone)]
struct Acceptor {
    clients: Arc<rustls::ServerConfig>,
    identity: ServerIdentity,
    nodes: Option<Arc<dyn NodeHandler>>,
}

async fn negotiate(acceptor: Acceptor, tcp: TcpStream) -> io::Result<Negotiated> {
    tcp_liveness::configure(&tcp)?;
    let mut first_byte = [0];
    if tcp.peek(&mut first_byte).await? == 1 && is_preface_start(first_byte) {
        return Ok(Negotiated::Plain(read_preface(tcp).await?));
    }
    let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), tcp).await?;
    if let Some((handler, protocol)) = acceptor.nodes.zip(nodes::offered_protocol(&hello)) {
        return Ok(match nodes::accept(handler, hello, protocol).await? {
            Inbound::Calls(tls, admission) => Negotiated::NodeGrpc(read_preface(*tls).await?, admission),
            Inbound::Frames(serve_frames) => Negotiated::NodeFrames(serve_frames),
            Inbound::Finished => Negotiated::Finished,
        });
    }
    if !acceptor.identity.has_certificate() {
        return Err(io::Error::other("this node has no certificate yet"));
    }
    let tls = hello.into_stream(acceptor.clients).await?;
    let chain = tls.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    Ok(Negotiated::Tls(read_preface(tls).await?, chain))
}

/// The open connections of a listener, and their limits.
struct ListenerState<S> {
    context: ListenerContext<S>,
    connections: TaskTracker,
    slots: ConnectionSlots,
    handshakes: ConnectionSlots,
}

/// An accepted connection with its slots, before the handshake.
struct AcceptedConnection<IO> {
    stream: IO,
    address: Option<SocketAddr>,
    slot: ConnectionSlot,
    handshake_slot: ConnectionSlot,
}

impl<S> ListenerState<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    fn new(
        service: S,
        settings: H2Settings,
        alt_svc: Option<HeaderValue>,
        drain: Drain,
        observer: Arc<dyn TransportObserver>,
    ) -> Self {
        // Unfinished handshakes must not crowd out established connections.
        let handshakes_max = settings.handshakes_max.min(settings.connections_max.div_ceil(2));
        let handshakes = ConnectionSlots::new(handshakes_max, "http2.handshakes_max");
        let slots = ConnectionSlots::new(settings.connections_max, "http2.connections_max");
        let context = ListenerContext { service, settings: Arc::new(settings), alt_svc, drain, observer };
        Self { context, connections: TaskTracker::new(), slots, handshakes }
    }

    /// Accepts the next connection that gets a slot; `None` once the drain has begun.
    async fn accept_next<IO, F>(&mut self, accept: impl Fn() -> F) -> Option<AcceptedConnection<IO>>
    where
        F: Future<Output = io::Result<(IO, Option<SocketAddr>)>>,
    {
        let accepted = async {
            loop {
                let (stream, address) = accept_with_retry(&accept).await;
                // Take the handshake slot first, so that a flood of new connections evicts unfinished
                // handshakes rather than established connections.
                let Some(handshake_slot) = self.handshakes.acquire(address).await else { continue };
                let Some(slot) = self.slots.acquire(address).await else { continue };
                return AcceptedConnection { stream, address, slot, handshake_slot };
            }
        };
        tokio::select! {
            biased;
            () = self.context.drain.begun() => None,
            accepted = accepted => Some(accepted),
        }
    }

    fn spawn_connection<F>(&self, serve: impl FnOnce(ListenerContext<S>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let connection = serve(self.context.clone());
        self.context.drain.spawn(self.connections.track_future(connection));
    }

    async fn wait_for_connections(self) {
        self.connections.close();
        self.connections.wait().await;
    }
}
