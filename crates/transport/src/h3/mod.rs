//! The HTTP/3 listener (RFC 9114): accepts QUIC connections until the drain begins.
//!
//! `request` serves one call through the h3 crate. `bbq_http3` connects that crate to h3-quinn and quinn.
//!
//! Invariants:
//! - At most `connections_max` connections are open. At the limit, a new connection evicts an unauthenticated
//!   one.
//! - At most `strangers_max` connections have not authenticated.
//! - While `half_open_max` or more handshakes are pending, a client must validate its address with a Retry
//!   packet (RFC 9000 §8.1.2) before it counts against `connections_max`.
//! - [`serve`] returns only after all its connections have ended.

mod connection;
mod context;
mod flow_control;
mod liveness;
mod request;
mod upload;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bbq_http3::quic_code;
use bbq_limits::FairSemaphore;
use bbq_types::{FairShare, MemoryBudget, Owner, cap};
use context::ConnectionContext;
use h3::error::Code;
use http::{Request, Response};
pub(super) use liveness::Liveness;
use rustls::pki_types::CertificateDer;
use tokio::time::{sleep, timeout};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::body::Body;
use tower_service::Service;

use crate::peer::{PeerInfo, Transport};
use crate::quic::{Endpoint, QuicSettings};
use crate::slots::{self, ConnectionSlot, ConnectionSlots};
use crate::strangers::{self, StrangerSlots};
use crate::tls::ServerIdentity;
use crate::{BoxError, ListenerEnv};

/// The largest header section, encoded or decoded. gRPC implementations accept 8 to 16 KiB by default.
const HEADER_BYTES_MAX: u64 = 16 * 1024;

/// How long to wait at shutdown for CONNECTION_CLOSE packets to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How many closed connections quinn may keep for each slot for strangers. It keeps one for three probe
/// timeouts (RFC 9000 §10.2), whose length the peer controls.
const CLOSED_PER_STRANGER: usize = 8;
/// How often their number is checked while it is too high.
const CLOSED_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Limits and timeouts of HTTP/3 connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct H3Settings {
    /// The maximum number of open connections. The clients that share a token name may hold at most as many
    /// connections as remain free.
    pub connections_max: usize,
    /// The maximum number of connections that have not authenticated, handshakes included.
    pub strangers_max: usize,
    /// The memory for the tasks and headers of all streams beyond the first few of each connection, in bytes
    /// (shared). It bounds the streams that do not count as calls: those whose headers are unfinished, and
    /// those whose rejection is not read.
    pub stream_bytes: u64,
    /// How long a connection may stay without an authenticated call before it is drained.
    pub authentication_timeout_ms: u64,
    /// The number of pending handshakes at which new clients must validate their address with a Retry packet.
    /// Raising it saves clients a round trip under load, but lets a flood from spoofed addresses start more
    /// handshakes.
    pub half_open_max: usize,
    /// How long a handshake may take. Raising it lets stalled handshakes hold their slot longer.
    pub handshake_timeout_ms: u64,
    /// How long a request's headers may take to arrive. Raising it lets idle streams stay open longer.
    pub header_timeout_ms: u64,
    /// How many calls a client may cancel in a burst, each within a second of its start, before the client is
    /// disconnected. Raising the limit lets a client waste more of the server's work.
    pub early_cancels_burst: u32,
    /// The rate at which `early_cancels_burst` refills.
    pub early_cancels_per_second: u32,
    /// How long calls in flight may take to finish when the server drains. Raising it delays the exit.
    pub drain_ms: u64,
}

impl Default for H3Settings {
    fn default() -> Self {
        Self {
            connections_max: 8192,
            strangers_max: 512,
            stream_bytes: 256 << 20,
            authentication_timeout_ms: 20_000,
            half_open_max: 64,
            handshake_timeout_ms: 10_000,
            header_timeout_ms: 10_000,
            early_cancels_burst: 1024,
            early_cancels_per_second: 256,
            drain_ms: 10_000,
        }
    }
}

impl H3Settings {
    /// Sizes the limits on memory for `budget`.
    pub fn fit(&mut self, budget: MemoryBudget) {
        self.connections_max = slots::connections_max(budget);
        cap(&mut self.strangers_max, strangers::strangers_max(budget));
        // Above the limit on calls, whose error is more helpful than a reset.
        cap(&mut self.stream_bytes, budget.connections() / 2 * 3);
        cap(&mut self.half_open_max, strangers::strangers_max(budget) / 4);
    }
}

/// Serves `service` on `endpoint` until the drain has ended every connection. Dropping the future stops
/// accepting, but leaves open connections running.
pub fn serve<S>(
    endpoint: Endpoint,
    identity: ServerIdentity,
    service: S,
    settings: H3Settings,
    env: ListenerEnv,
) -> impl Future<Output = ()> + Send
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let server = Arc::new(H3Server {
        identity,
        slots: ConnectionSlots::new(settings.connections_max),
        strangers: StrangerSlots::new(settings.strangers_max),
        stream_bytes: FairSemaphore::new(FairShare::new(settings.stream_bytes)),
        settings,
        quic: endpoint.settings,
        env,
        half_open: AtomicUsize::new(0),
        liveness: endpoint.liveness,
        _liveness_task: endpoint.liveness_task,
    });
    accept_connections(endpoint.quinn, service, server)
}

struct H3Server {
    identity: ServerIdentity,
    settings: H3Settings,
    env: ListenerEnv,
    quic: QuicSettings,
    slots: ConnectionSlots,
    strangers: StrangerSlots,
    stream_bytes: FairSemaphore<Owner>,
    half_open: AtomicUsize,
    liveness: Arc<Liveness>,
    _liveness_task: AbortOnDropHandle<()>,
}

async fn accept_connections<S>(endpoint: quinn::Endpoint, service: S, server: Arc<H3Server>)
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let connections = TaskTracker::new();
    loop {
        let incoming = tokio::select! {
            biased;
            () = server.env.drain.begun() => break,
            incoming = endpoint.accept() => incoming,
        };
        let Some(incoming) = incoming else { break };
        if !server.identity.has_certificate() {
            incoming.refuse();
            continue;
        }
        let requires_address_validation =
            server.half_open.load(Ordering::Relaxed) >= server.settings.half_open_max;
        if requires_address_validation && !incoming.remote_address_validated() {
            // `retry` cannot fail for an address that is not yet validated.
            let _ = incoming.retry();
            continue;
        }
        // The slot is acquired after the Retry check, so that a flood from spoofed addresses cannot take the
        // slots.
        let admission = async {
            let closed_max = CLOSED_PER_STRANGER * server.settings.strangers_max;
            while endpoint.open_connections() > connections.len() + closed_max {
                sleep(CLOSED_CHECK_INTERVAL).await;
            }
            server.slots.acquire_for_stranger(Some(incoming.remote_address()), &server.strangers).await
        };
        let slot = tokio::select! {
            biased;
            () = server.env.drain.begun() => None,
            slot = admission => slot,
        };
        let Some(slot) = slot else {
            incoming.refuse();
            continue;
        };
        let handshake = HalfOpenGuard::new(Arc::clone(&server));
        let connection = handshake_and_serve(Box::new(incoming), handshake, slot, service.clone());
        server.env.drain.spawn(connections.track_future(connection));
    }
    connections.close();
    tokio::select! {
        () = connections.wait() => {}
        () = refuse_all(&endpoint) => {}
    }
    endpoint.close(quic_code(Code::H3_NO_ERROR), b"bye");
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
}

/// Refuses new connections during the drain, so that clients fail fast instead of timing out.
async fn refuse_all(endpoint: &quinn::Endpoint) {
    while let Some(incoming) = endpoint.accept().await {
        incoming.refuse();
    }
}

/// Counts a pending handshake until it is dropped.
struct HalfOpenGuard(Arc<H3Server>);

impl HalfOpenGuard {
    fn new(server: Arc<H3Server>) -> Self {
        server.half_open.fetch_add(1, Ordering::Relaxed);
        Self(server)
    }
}

impl Drop for HalfOpenGuard {
    fn drop(&mut self) {
        self.0.half_open.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn handshake_and_serve<S>(
    incoming: Box<quinn::Incoming>,
    handshake: HalfOpenGuard,
    slot: ConnectionSlot,
    service: S,
) where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let server = Arc::clone(&handshake.0);
    let handshake_timeout = Duration::from_millis(server.settings.handshake_timeout_ms);
    let connecting = async move { (*incoming).accept()?.await };
    let connection = tokio::select! {
        connected = timeout(handshake_timeout, connecting) => connected,
        () = slot.evicted() => return tracing::debug!("QUIC handshake evicted: too many connections"),
        () = server.env.drain.begun() => return,
    };
    drop(handshake);
    let connection = match connection {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return tracing::debug!(%error, "QUIC handshake failed"),
        Err(_) => return tracing::debug!("QUIC handshake timed out"),
    };
    let mut peer = PeerInfo {
        expires_at: server.env.drain.connection_expiry(),
        ..PeerInfo::new(Some(connection.remote_address()), Transport::H3)
    };
    let chain =
        connection.peer_identity().and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
    let _certificate_watch =
        chain.and_then(|chain| server.identity.watch_client_certificate(&chain, &mut peer, &slot));
    let context = Arc::new(ConnectionContext::new(connection, peer, slot, &server));
    tokio::join!(
        connection::serve(Arc::clone(&context), service, &server.settings, &server.env.drain),
        context.record_end(&server.liveness),
    );
}
