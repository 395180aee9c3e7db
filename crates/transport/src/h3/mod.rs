//! The HTTP/3 listener (RFC 9114): accepts QUIC connections until the drain begins.
//!
//! `request` serves one call through the h3 crate. `bbq_http3` connects that crate to h3-quinn and quinn.
//!
//! Invariants:
//! - Each connection holds one of the [`ListenerEnv::slots`]. At the limit, a new connection evicts an unauthenticated
//!   one.
//! - At most `unauthenticated_max` connections have not authenticated.
//! - While `half_open_max` or more handshakes are pending, a client must validate its address with a Retry
//!   packet (RFC 9000 §8.1.2) before it takes a slot.
//! - [`serve`] returns only after all its connections have ended.

mod connection;
mod context;
mod flow_control;
pub(crate) mod liveness;
mod request;
mod server;
mod upload;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bbq_http3::quic_code;
use bbq_limits::FairSemaphore;
use bbq_types::FairShare;
use context::ConnectionContext;
use h3::error::Code;
use http::{Request, Response};
use rustls::pki_types::CertificateDer;
use server::H3Server;
pub use server::H3Settings;
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tower_service::Service;

use crate::peer::{PeerInfo, Transport};
use crate::quic::Endpoint;
use crate::slots::ConnectionSlot;
use crate::tls::ServerIdentity;
use crate::unauthenticated::UnauthenticatedSlots;
use crate::{BoxError, ListenerEnv};

/// How long to wait at shutdown for CONNECTION_CLOSE packets to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How many closed connections quinn may keep per slot of `unauthenticated_max`. It keeps one for three probe
/// timeouts (RFC 9000 §10.2), whose length the peer controls.
const CLOSED_PER_SLOT: usize = 8;
/// How often their number is checked while it is too high.
const CLOSED_CHECK_INTERVAL: Duration = Duration::from_millis(10);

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
        unauthenticated: UnauthenticatedSlots::new(settings.unauthenticated_max),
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
            let closed_max = CLOSED_PER_SLOT * server.settings.unauthenticated_max;
            // quinn's count includes closed connections that it still keeps. Wait while there are too many.
            while endpoint.open_connections() > connections.len() + closed_max {
                sleep(CLOSED_CHECK_INTERVAL).await;
            }
            server
                .env
                .slots
                .acquire_unauthenticated(Some(incoming.remote_address()), &server.unauthenticated)
                .await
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
        () = server.env.drain.handshakes_overdue() => return,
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
