//! The HTTP/2 listeners (RFC 9113): TCP with TLS, or plaintext on TCP and Unix sockets.
//!
//! A client that speaks HTTP/1.1 passes the same handshake and holds the same slots. [`gateway`] then serves it.
//!
//! Invariants:
//! - Each connection holds one of the [`ListenerEnv::slots`], also during its handshake. At the limit, a new connection
//!   evicts an unauthenticated one.
//! - A new connection holds one of `handshakes_max` slots until its first bytes are complete, and then one of
//!   `unauthenticated_max` until it authenticates. Silent peers therefore cannot evict a client that has
//!   spoken.
//! - PING detects a vanished peer within `keep_alive_ms + keep_alive_timeout_ms` of its last progress. For a peer
//!   that [may be busy](crate::MayBeBusy), only TCP does, so a frozen process stays connected while its host answers.
//! - A plaintext client on the TLS port never reaches the service. Each of its calls fails with an error that
//!   says that TLS is required.
//! - The serve futures return only after all their connections have ended.

mod call;
mod connection;
mod gather;
mod pacing;
mod plain;
pub(crate) mod settings;
mod stream;

use std::future::Future;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use bbq_limits::threads::movable;
use bbq_types::Owner;
use connection::ListenerContext;
pub use connection::STREAM_BYTES;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response};
pub use plain::PlainListener;
use rustls::pki_types::CertificateDer;
pub use settings::H2Settings;
use stream::{WithPreface, is_plaintext_start, read_preface};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::StartHandshake;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tower_service::Service;

use crate::accept::{self, Accepted, ConnectionLimits, Listener};
use crate::nodes::{self, Admission, Inbound, NodeHandler};
use crate::peer::{PeerInfo, Transport};
use crate::slots::ConnectionSlot;
use crate::tcp_liveness::PeerHost;
use crate::tls::ServerIdentity;
use crate::unauthenticated::UnauthenticatedSlots;
use crate::{BoxError, ListenerEnv, gateway};

/// The longest ClientHello. With post-quantum key shares, one takes 2 KiB.
const CLIENT_HELLO_BYTES_MAX: usize = 16 << 10;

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
    env: ListenerEnv,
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
    let alt_svc = alt_svc_port.and_then(|port| HeaderValue::try_from(format!("h3=\":{port}\"")).ok());
    let context = ListenerContext { service, settings: Arc::new(settings), alt_svc, env };
    Ok(accept_connections(listener, context, move |context, tcp, newcomer| {
        serve_tls_connection(context, acceptor.clone(), tcp, newcomer)
    }))
}

/// Finds out what kind of peer has connected to the TLS port, and serves it.
async fn serve_tls_connection<S>(
    context: ListenerContext<S>,
    acceptor: Acceptor,
    tcp: TcpStream,
    newcomer: Newcomer,
) where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    // This fails only if the peer has already disconnected.
    let Ok(host) = PeerHost::watch(&tcp, Duration::from_millis(context.settings.keep_alive_ms)) else {
        return;
    };
    let identity = acceptor.identity.clone();
    let address = newcomer.address;
    // Boxed, so that the connection does not keep the memory of its handshake.
    let negotiation = Box::pin(negotiate(acceptor, tcp, &newcomer));
    let negotiated = tokio::select! {
        negotiated = timeout(context.handshake_timeout(), negotiation) => negotiated,
        () = newcomer.slot.evicted() => return tracing::debug!(?address, "handshake evicted"),
        () = context.env.drain.handshakes_overdue() => return,
    };
    let slot = newcomer.slot;
    match negotiated {
        Ok(Ok(Negotiated::Tls(mut tls, chain))) => {
            if tls.is_http1() {
                let (tcp, session) = tls.get_mut().get_mut();
                // This fails only if the peer has already disconnected.
                _ = gateway::set_keepalive(tcp, &context.settings);
                session.set_buffer_limit(Some(gateway::API_BUFFER_BYTES));
            }
            let expires_at = context.env.drain.connection_expiry();
            let mut peer = PeerInfo { expires_at, ..PeerInfo::new(address, Transport::H2) };
            let _certificate_watch = identity.watch_client_certificate(&chain, &mut peer, &slot);
            serve_client(context, tls, peer, host, slot).await;
        }
        Ok(Ok(Negotiated::NodeGrpc(tls, Admission { revoked, .. }))) => {
            let peer = PeerInfo::new(address, Transport::Node);
            let eviction = slot.eviction_token();
            let _membership_watch = AbortOnDropHandle::new(tokio::spawn(async move {
                revoked.await;
                eviction.cancel();
            }));
            // The node has proved a member's key, so no other connection may take its slot.
            if slot.pin(&Owner::Token("cluster".into()), CancellationToken::new()).is_ok() {
                Box::pin(context.with_node_limits().run(tls, peer, host, slot)).await;
            }
        }
        Ok(Ok(Negotiated::NodeLink(serve_link))) => {
            if slot.pin(&Owner::Token("cluster".into()), CancellationToken::new()).is_ok() {
                // Spawn this task outside the drain, so that it keeps running during shutdown:
                // the calls that are draining need Raft traffic in order to finish.
                tokio::spawn(movable(async move {
                    serve_link.await;
                    drop(slot);
                }));
            }
        }
        Ok(Ok(Negotiated::Finished)) => {}
        Ok(Ok(Negotiated::Plain(tcp))) => {
            let expires_at = context.env.drain.connection_expiry();
            let peer = PeerInfo { expires_at, ..PeerInfo::new(address, Transport::H2c) };
            serve_client(context.rejecting_plaintext(), tcp, peer, host, slot).await;
        }
        Ok(Err(error)) => tracing::debug!(%error, ?address, "TLS handshake failed"),
        Err(_) => tracing::debug!(?address, "TLS handshake timed out"),
    }
}

/// Serves `service` without TLS until the drain has ended every connection.
pub fn serve_plain<S>(
    listener: PlainListener,
    service: S,
    settings: H2Settings,
    env: ListenerEnv,
) -> impl Future<Output = ()> + Send
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let context = ListenerContext { service, settings: Arc::new(settings), alt_svc: None, env };
    accept_connections(listener, context, |context, stream, newcomer| async move {
        let host = match &stream {
            Either::Left(tcp) => PeerHost::watch(tcp, Duration::from_millis(context.settings.keep_alive_ms)),
            Either::Right(_unix) => Ok(PeerHost::Local),
        };
        // This fails only if the peer has already disconnected.
        let Ok(host) = host else { return };
        let expires_at = context.env.drain.connection_expiry();
        let peer = PeerInfo { expires_at, ..PeerInfo::new(newcomer.address, Transport::H2c) };
        let preface_result = tokio::select! {
            result = timeout(context.handshake_timeout(), newcomer.read_preface(stream)) => result,
            () = newcomer.slot.evicted() => return,
            () = context.env.drain.handshakes_overdue() => return,
        };
        let Ok(Ok(mut stream)) = preface_result else { return };
        if stream.is_http1()
            && let Either::Left(tcp) = stream.get_mut()
        {
            // This fails only if the peer has already disconnected.
            _ = gateway::set_keepalive(tcp, &context.settings);
        }
        serve_client(context, stream, peer, host, newcomer.slot).await;
    })
}

/// Serves a client in the version of HTTP that it speaks.
fn serve_client<S, IO>(
    context: ListenerContext<S>,
    io: WithPreface<IO>,
    peer: PeerInfo,
    host: PeerHost,
    slot: ConnectionSlot,
) -> BoxFuture<'static, ()>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    if !io.is_http1() {
        return Box::pin(context.run(io, peer, host, slot));
    }
    let ListenerContext { service, settings, env, .. } = context;
    let peer = PeerInfo { transport: Transport::H1, ..peer };
    let connection = gateway::Connection::new(peer, slot, settings, env.drain, env.observer);
    Box::pin(connection.run(io, service))
}

/// Runs the accept loop with the two stages of an HTTP/2 handshake, and calls `serve` for each connection.
async fn accept_connections<L, S, F>(
    listener: L,
    context: ListenerContext<S>,
    serve: impl Fn(ListenerContext<S>, L::Stream, Newcomer) -> F,
) where
    L: Listener,
    S: Clone,
    F: Future<Output = ()> + Send + 'static,
{
    let unauthenticated = Arc::new(UnauthenticatedSlots::new(context.settings.unauthenticated_max));
    let limits = ConnectionLimits {
        slots: context.env.slots.clone(),
        first_stage: Some(UnauthenticatedSlots::for_first_bytes(
            context.settings.first_stage_max(&context.env.slots),
        )),
        second_stage: Some(Arc::clone(&unauthenticated)),
    };
    let drain = context.env.drain.clone();
    let serve_connection = move |Accepted { stream, address, slot }| {
        serve(
            context.clone(),
            stream,
            Newcomer { address, slot, unauthenticated: Arc::clone(&unauthenticated) },
        )
    };
    accept::run(listener, limits, drain, serve_connection).await;
}

/// The kind of client that completed a handshake on the TLS port.
enum Negotiated {
    Tls(WithPreface<TlsStream<TcpStream>>, Vec<CertificateDer<'static>>),
    /// A member of the cluster, with gRPC calls.
    NodeGrpc(WithPreface<tokio_rustls::TlsStream<TcpStream>>, Admission),
    /// A member of the cluster, with a link. The future serves the link.
    NodeLink(BoxFuture<'static, ()>),
    /// A peer that was refused, or whose query was answered.
    Finished,
    /// A client that speaks HTTP without TLS.
    Plain(WithPreface<TcpStream>),
}

/// The handshake settings for clients and for nodes.
#[derive(Clone)]
struct Acceptor {
    clients: Arc<rustls::ServerConfig>,
    identity: ServerIdentity,
    nodes: Option<Arc<dyn NodeHandler>>,
}

async fn negotiate(acceptor: Acceptor, tcp: TcpStream, newcomer: &Newcomer) -> io::Result<Negotiated> {
    let mut first_byte = [0];
    if tcp.peek(&mut first_byte).await? == 1 && is_plaintext_start(&first_byte) {
        return Ok(Negotiated::Plain(newcomer.read_preface(tcp).await?));
    }
    let hello = read_client_hello(tcp).await?;
    newcomer.advance().await;
    if let Some((handler, protocol)) = acceptor.nodes.zip(nodes::offered_protocol(&hello)) {
        return Ok(match nodes::accept(handler, hello, protocol).await? {
            Inbound::Calls(tls, admission) => Negotiated::NodeGrpc(read_preface(*tls).await?, admission),
            Inbound::Link(serve_link) => Negotiated::NodeLink(serve_link),
            Inbound::Finished => Negotiated::Finished,
        });
    }
    if !acceptor.identity.has_certificate() {
        nodes::refuse_client(hello).await?;
        return Ok(Negotiated::Finished);
    }
    let tls = hello.into_stream(acceptor.clients).await?;
    let chain = tls.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    Ok(Negotiated::Tls(read_preface(tls).await?, chain))
}

/// Reads a ClientHello of at most [`CLIENT_HELLO_BYTES_MAX`]. rustls alone would buffer four times as much.
async fn read_client_hello(mut tcp: TcpStream) -> io::Result<StartHandshake<TcpStream>> {
    let mut acceptor = rustls::server::Acceptor::default();
    let mut buffer = [0; 1024];
    let mut total_bytes = 0;
    while total_bytes < CLIENT_HELLO_BYTES_MAX {
        let length = tcp.read(&mut buffer).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        total_bytes += length;
        let mut unread = &buffer[..length];
        while !unread.is_empty() && acceptor.read_tls(&mut unread)? > 0 {}
        match acceptor.accept() {
            Ok(None) => {}
            Ok(Some(accepted)) => return Ok(StartHandshake::from_parts(accepted, tcp)),
            Err((error, mut alert)) => {
                let mut reply = Vec::new();
                alert.write_all(&mut reply)?;
                _ = tcp.try_write(&reply);
                return Err(io::Error::other(error));
            }
        }
    }
    Err(io::Error::other(format!("the ClientHello is longer than {CLIENT_HELLO_BYTES_MAX} bytes")))
}

/// An accepted connection, before its handshake.
struct Newcomer {
    address: Option<SocketAddr>,
    slot: ConnectionSlot,
    unauthenticated: Arc<UnauthenticatedSlots>,
}

impl Newcomer {
    /// Waits for a slot among the unauthenticated connections, once the connection's first bytes are complete.
    async fn advance(&self) {
        self.slot.advance_to(&self.unauthenticated, self.address).await;
    }

    /// The handshake of a connection without TLS.
    async fn read_preface<IO: AsyncRead + AsyncWrite + Unpin>(&self, io: IO) -> io::Result<WithPreface<IO>> {
        let stream = read_preface(io).await?;
        self.advance().await;
        Ok(stream)
    }
}
