//! Calls over HTTP/2: on TCP with TLS, or without it on loopback and unix sockets.
//!
//! It never knows what a call does. HTTP/2 itself is hyper's.
//!
//! Always true:
//! - at most `connections_max` connections stand, handshakes included; one more ends one that has shown no token yet;
//! - a connection on which HTTP/2 does not begin in time is closed, and before that when others need its place;
//! - a connection whose calls are cancelled early too fast ends;
//! - a silent peer is noticed by pings, within `keep_alive_ms + keep_alive_timeout_ms`;
//! - `alt-svc` is announced where TLS is, because HTTP/3 needs it too;
//! - a client without TLS, where TLS is needed, is told so with each call, and reaches no service;
//! - the futures of this module return only when all their connections have ended.

mod call;
mod connection;
mod plain;
mod preface;
mod watched;

use std::future::Future;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use bbq_types::Owner;
use connection::ListenerContext;
use http::{HeaderValue, Request, Response};
pub use plain::PlainListener;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tower_service::Service;
use watched::WatchedSocket;

use crate::transport::BoxError;
use crate::transport::accept;
use crate::transport::drain::Drain;
use crate::transport::nodes::{self, OnFrames};
use crate::transport::observer::TransportObserver;
use crate::transport::peer::{PeerInfo, Transport};
use crate::transport::places::{ConnectionPlace, ConnectionPlaces};
use crate::transport::tls::ServerIdentity;

/// How HTTP/2 connections behave and are bounded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct H2Settings {
    /// Connections of a listener that may stand at once, of which each caller may have as many as are left for others. Raising it
    /// costs memory and a file descriptor for each; it is lowered at the start if there are not so many.
    pub connections_max: usize,
    /// Handshakes that may be open at once, up to HTTP/2's preface, and no more than half of `connections_max`; one more ends
    /// the oldest. Raising it lets a flood of them take more memory and places of connections.
    pub handshakes_max: usize,
    /// How long TLS and HTTP/2's preface may take. Raising it lets dead ones hold their place longer.
    pub handshake_timeout_ms: u64,
    /// How often a connection is pinged. Raising it delays the release of a dead consumer's messages.
    pub keep_alive_ms: u64,
    /// How long the answer to a ping may take. Raising it delays the release of a dead consumer's messages.
    pub keep_alive_timeout_ms: u64,
    /// Bytes that a client may send ahead on one stream. Raising it costs as much memory for every stream.
    pub stream_window_bytes: u32,
    /// Bytes that a client may send ahead on one connection. Raising it costs as much memory for every connection.
    pub connection_window_bytes: u32,
    /// Calls that a client may have open on one connection. Raising it costs a task and its buffers for each.
    pub streams_max: u32,
    /// Calls that a client may cancel at once within a second of opening them. Raising it lets a client waste more of
    /// our work before it is cut.
    pub early_cancels_burst: u32,
    /// How fast that allowance grows back.
    pub early_cancels_per_second: u32,
    /// Bytes of responses that may wait for one stream. Raising it costs as much memory for every stream.
    pub send_buffer_bytes: usize,
    /// How long calls in flight may take to finish when the server drains. Raising it delays the exit.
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

/// Serves `service` on TCP with TLS until the drain has ended every connection. With `alt_svc_port`, responses announce
/// HTTP/3 on that UDP port. Other nodes of a cluster are let in if somebody takes their frames. Must be called within a tokio runtime.
///
/// # Errors
/// When the listener or the TLS configuration cannot be used; nothing is served then.
pub fn serve_tls<S>(
    listener: TcpListener,
    (identity, on_frames): (&ServerIdentity, Option<OnFrames>),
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
    let acceptor = Acceptor::new(identity, on_frames)?;
    let identity = identity.clone();
    let alt_svc = alt_svc_port.and_then(|port| HeaderValue::try_from(format!("h3=\":{port}\"")).ok());
    let mut listening = Listening::new(service, settings, alt_svc, drain, observer);
    Ok(async move {
        loop {
            let Some(AcceptedConnection { stream, address, place, handshake }) =
                listening.next(|| accept(&listener)).await
            else {
                break;
            };
            let (acceptor, identity) = (acceptor.clone(), identity.clone());
            listening.start(move |serving| async move {
                let connected = tokio::select! {
                    connected = timeout(serving.handshake_timeout(), begin(acceptor, stream)) => connected,
                    () = handshake.ended() => return tracing::debug!(?address, "too many handshakes: the oldest ends"),
                    () = place.ended() => return tracing::debug!(?address, "a handshake ends for a newcomer"),
                    () = serving.drain.begun() => return,
                };
                drop(handshake);
                match connected {
                    Ok(Ok(Beginning::Tls(tls, chain))) => {
                        let ends_at = serving.drain.end_of_connection();
                        let mut peer = PeerInfo { ends_at, ..PeerInfo::new(address, Transport::H2) };
                        let _trusted = identity.follow_client(&chain, &mut peer, &place);
                        serving.run(tls, peer, place).await;
                    }
                    Ok(Ok(Beginning::Calls(tls))) => {
                        let peer = PeerInfo::new(address, Transport::Node);
                        // It carries the calls of many callers, and has shown that it may.
                        if place.keep(&Owner::Token("cluster".into()), CancellationToken::new()).is_ok() {
                            let tls = WatchedSocket::new(tls, peer.node_gone.clone());
                            serving.between_nodes().run(tls, peer, place).await;
                        }
                    }
                    Ok(Ok(Beginning::Frames(tls, on_frames))) => {
                        if place.keep(&Owner::Token("cluster".into()), CancellationToken::new()).is_ok() {
                            let frames = on_frames.0(nodes::frames(tls.into()));
                            // A drain waits for calls, and those that it waits for need the other nodes.
                            tokio::spawn(async move {
                                frames.await;
                                drop(place);
                            });
                        }
                    }
                    Ok(Ok(Beginning::Plain(tcp))) => {
                        let ends_at = serving.drain.end_of_connection();
                        let peer = PeerInfo { ends_at, ..PeerInfo::new(address, Transport::H2c) };
                        serving.refusing().run(tcp, peer, place).await;
                    }
                    Ok(Err(error)) => tracing::debug!(%error, ?address, "TLS handshake failed"),
                    Err(_) => tracing::debug!(?address, "TLS handshake timed out"),
                }
            });
        }
        drop(listener);
        listening.finish().await;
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
    let mut listening = Listening::new(service, settings, None, drain, observer);
    async move {
        while let Some(arrival) = listening.next(|| listener.accept()).await {
            let AcceptedConnection { stream, address, place, handshake } = arrival;
            listening.start(move |serving| async move {
                let ends_at = serving.drain.end_of_connection();
                let peer = PeerInfo { ends_at, ..PeerInfo::new(address, Transport::H2c) };
                let begun = tokio::select! {
                    begun = timeout(serving.handshake_timeout(), preface::read(stream)) => begun,
                    () = handshake.ended() => return,
                    () = place.ended() => return,
                    () = serving.drain.begun() => return,
                };
                drop(handshake);
                if let Ok(Ok(stream)) = begun {
                    serving.run(stream, peer, place).await;
                }
            });
        }
        drop(listener);
        listening.finish().await;
    }
}

async fn accept(listener: &tokio::net::TcpListener) -> io::Result<(TcpStream, Option<SocketAddr>)> {
    listener.accept().await.map(|(tcp, address)| (tcp, Some(address)))
}

/// How a connection begins where TLS is needed.
enum Beginning {
    Tls(preface::Begun<TlsStream<TcpStream>>, Vec<CertificateDer<'static>>),
    /// Another node of the cluster calls.
    Calls(preface::Begun<TlsStream<TcpStream>>),
    /// Another node of the cluster sends frames.
    Frames(TlsStream<TcpStream>, OnFrames),
    /// Without TLS.
    Plain(preface::Begun<TcpStream>),
}

/// The TLS configurations for clients and for nodes.
#[derive(Clone)]
struct Acceptor {
    clients: Arc<rustls::ServerConfig>,
    nodes: Option<(Arc<rustls::ServerConfig>, OnFrames)>,
}

impl Acceptor {
    fn new(identity: &ServerIdentity, on_frames: Option<OnFrames>) -> io::Result<Self> {
        let clients = Arc::new(identity.tcp_config().map_err(io::Error::other)?);
        let nodes = match (on_frames, identity.node_configs().map_err(io::Error::other)?) {
            (Some(on_frames), Some((mut config, _))) => {
                config.alpn_protocols = vec![nodes::FRAMES.to_vec(), nodes::CALLS.to_vec()];
                Some((Arc::new(config), on_frames))
            }
            (_, _) => None,
        };
        Ok(Self { clients, nodes })
    }

    /// A node asks for what clients don't know.
    async fn accept(&self, tcp: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), tcp).await?;
        let is_node = {
            let mut asked = hello.client_hello().alpn().into_iter().flatten();
            asked.any(|protocol| [nodes::FRAMES, nodes::CALLS].contains(&protocol))
        };
        let config = match &self.nodes {
            Some((nodes, _)) if is_node => nodes,
            Some(_) | None => &self.clients,
        };
        hello.into_stream(Arc::clone(config)).await
    }
}

async fn begin(acceptor: Acceptor, tcp: TcpStream) -> io::Result<Beginning> {
    tcp.set_nodelay(true)?;
    let mut first = [0];
    if tcp.peek(&mut first).await? == 1 && preface::begins_with(first) {
        return Ok(Beginning::Plain(preface::read(tcp).await?));
    }
    let tls = acceptor.accept(tcp).await?;
    match (tls.get_ref().1.alpn_protocol(), acceptor.nodes) {
        (Some(nodes::FRAMES), Some((_, on_frames))) => {
            nodes::bound(tls.get_ref().0)?;
            return Ok(Beginning::Frames(tls, on_frames));
        }
        (Some(nodes::CALLS), Some(_)) => {
            nodes::bound(tls.get_ref().0)?;
            return Ok(Beginning::Calls(preface::read(tls).await?));
        }
        (_, _) => {}
    }
    let chain = tls.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    Ok(Beginning::Tls(preface::read(tls).await?, chain))
}

/// A listener's connections and their bounds.
struct Listening<S> {
    serving: ListenerContext<S>,
    connections: TaskTracker,
    places: ConnectionPlaces,
    handshakes: ConnectionPlaces,
}

/// A connection that was let in.
struct AcceptedConnection<IO> {
    stream: IO,
    address: Option<SocketAddr>,
    place: ConnectionPlace,
    handshake: ConnectionPlace,
}

impl<S> Listening<S>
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
        let handshakes = ConnectionPlaces::new(handshakes_max, "http2.handshakes_max");
        let places = ConnectionPlaces::new(settings.connections_max, "http2.connections_max");
        let serving = ListenerContext { service, settings: Arc::new(settings), alt_svc, drain, observer };
        Self { serving, connections: TaskTracker::new(), places, handshakes }
    }

    /// The next connection that there is room for; `None` when the drain has begun.
    async fn next<IO, F>(&mut self, accept: impl Fn() -> F) -> Option<AcceptedConnection<IO>>
    where
        F: Future<Output = io::Result<(IO, Option<SocketAddr>)>>,
    {
        let arrival = async {
            loop {
                let (stream, address) = accept::next(&accept).await;
                // The handshake's place first: a flood of handshakes ends its own before it ends what stands.
                let Some(handshake) = self.handshakes.take(address).await else { continue };
                let Some(place) = self.places.take(address).await else { continue };
                return AcceptedConnection { stream, address, place, handshake };
            }
        };
        tokio::select! {
            biased;
            () = self.serving.drain.begun() => None,
            arrival = arrival => Some(arrival),
        }
    }

    fn start<F>(&self, serve: impl FnOnce(ListenerContext<S>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let connection = serve(self.serving.clone());
        self.serving.drain.spawn(self.connections.track_future(connection));
    }

    async fn finish(self) {
        self.connections.close();
        self.connections.wait().await;
    }
}
