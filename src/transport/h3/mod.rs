//! Calls over HTTP/3: accepts QUIC connections, within bounds, until the drain.
//!
//! It never knows what a call does.
//!
//! Always true:
//! - at most `connections_max` connections stand; one more ends one that has shown no token yet;
//! - while many handshakes are open, an address must prove itself (Retry) before it costs us anything;
//! - [`serve`] returns only when all its connections have ended.

mod connection;
mod incoming;
mod request;
mod response;
mod shared;
mod unacknowledged;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bbq_http3::wire;
use h3::error::Code;
use http::{Request, Response};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use shared::ConnectionContext;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tower_service::Service;

use crate::transport::BoxError;
use crate::transport::drain::Drain;
use crate::transport::observer::TransportObserver;
use crate::transport::peer::{PeerInfo, Transport};
use crate::transport::places::{ConnectionPlace, ConnectionPlaces};
use crate::transport::tls::ServerIdentity;

/// The longest header section, encoded or decoded: what gRPC implementations accept by default is 8 to 16 KiB.
const HEADER_BYTES_MAX: u64 = 16 * 1024;

/// How long closing packets may take to leave.
const IDLE_WAIT: Duration = Duration::from_secs(1);

/// How HTTP/3 connections are bounded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct H3Settings {
    /// Connections that may stand at once, of which each caller may have as many as are left for others. Raising it costs memory:
    /// each may fill its windows.
    pub connections_max: usize,
    /// Handshakes that may be open before addresses must be validated by Retry. Raising it saves honest clients a round
    /// trip under load and lets a flood of forged addresses cost us more handshakes.
    pub half_open_max: usize,
    /// How long a handshake may take. Raising it lets dead ones hold their place longer.
    pub handshake_timeout_ms: u64,
    /// How long a stream may be open before its headers are complete. Raising it lets idle streams hold their place
    /// longer.
    pub header_timeout_ms: u64,
    /// Calls that a client may cancel at once within a second of opening them. Raising it lets a client waste more of
    /// our work before it is cut.
    pub early_cancels_burst: u32,
    /// How fast that allowance grows back.
    pub early_cancels_per_second: u32,
    /// How long calls in flight may take to finish when the server drains. Raising it delays the exit.
    pub drain_ms: u64,
}

impl Default for H3Settings {
    fn default() -> Self {
        Self {
            connections_max: 8192,
            half_open_max: 64,
            handshake_timeout_ms: 10_000,
            header_timeout_ms: 10_000,
            early_cancels_burst: 1024,
            early_cancels_per_second: 256,
            drain_ms: 10_000,
        }
    }
}

/// Serves `service` on `endpoint` until the drain has ended every connection. Dropping the future stops accepting;
/// connections go on.
pub fn serve<S>(
    endpoint: quinn::Endpoint,
    identity: ServerIdentity,
    service: S,
    settings: H3Settings,
    drain: Drain,
    observer: Arc<dyn TransportObserver>,
) -> impl Future<Output = ()> + Send
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let places = ConnectionPlaces::new(settings.connections_max, "http3.connections_max");
    let server =
        Arc::new(H3Server { identity, settings, drain, observer, places, half_open: AtomicUsize::new(0) });
    run(endpoint, service, server)
}

struct H3Server {
    identity: ServerIdentity,
    settings: H3Settings,
    drain: Drain,
    observer: Arc<dyn TransportObserver>,
    places: ConnectionPlaces,
    half_open: AtomicUsize,
}

async fn run<S>(endpoint: quinn::Endpoint, service: S, server: Arc<H3Server>)
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let connections = TaskTracker::new();
    loop {
        let incoming = tokio::select! {
            biased;
            () = server.drain.begun() => break,
            incoming = endpoint.accept() => incoming,
        };
        let Some(incoming) = incoming else { break };
        let busy = server.half_open.load(Ordering::Relaxed) >= server.settings.half_open_max;
        if busy && !incoming.remote_address_validated() {
            // An address that was not validated may always be asked to.
            let _ = incoming.retry();
            continue;
        }
        // Only now: an address that may be forged gets no place while many are open.
        let Some(place) = server.places.take(Some(incoming.remote_address())).await else {
            incoming.refuse();
            continue;
        };
        let handshake = HalfOpen::new(Arc::clone(&server));
        let connection = connect(incoming, handshake, place, service.clone());
        server.drain.spawn(connections.track_future(connection));
    }
    connections.close();
    tokio::select! {
        () = connections.wait() => {}
        () = refuse_all(&endpoint) => {}
    }
    endpoint.close(wire(Code::H3_NO_ERROR), b"bye");
    let _ = timeout(IDLE_WAIT, endpoint.wait_idle()).await;
}

/// Tells whoever still comes that nobody serves here any more; silence would cost them a timeout.
async fn refuse_all(endpoint: &quinn::Endpoint) {
    while let Some(incoming) = endpoint.accept().await {
        incoming.refuse();
    }
}

/// Counts a handshake for as long as it is open.
struct HalfOpen(Arc<H3Server>);

impl HalfOpen {
    fn new(server: Arc<H3Server>) -> Self {
        server.half_open.fetch_add(1, Ordering::Relaxed);
        Self(server)
    }
}

impl Drop for HalfOpen {
    fn drop(&mut self) {
        self.0.half_open.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn connect<S>(incoming: quinn::Incoming, handshake: HalfOpen, place: ConnectionPlace, service: S)
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let server = Arc::clone(&handshake.0);
    let limit = Duration::from_millis(server.settings.handshake_timeout_ms);
    let connecting = async move { incoming.accept()?.await };
    let connection = tokio::select! {
        connected = timeout(limit, connecting) => connected,
        () = place.ended() => return tracing::debug!("a QUIC handshake ends for a newcomer"),
        () = server.drain.begun() => return,
    };
    drop(handshake);
    let connection = match connection {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => return tracing::debug!(%error, "QUIC handshake failed"),
        Err(_) => return tracing::debug!("QUIC handshake timed out"),
    };
    let mut peer = PeerInfo {
        ends_at: server.drain.end_of_connection(),
        ..PeerInfo::new(Some(connection.remote_address()), Transport::H3)
    };
    let chain =
        connection.peer_identity().and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
    let _trusted = chain.and_then(|chain| server.identity.follow_client(&chain, &mut peer, &place));
    let shared =
        ConnectionContext::new(connection, peer, place, &server.settings, Arc::clone(&server.observer));
    connection::serve(shared, service, &server.settings, &server.drain).await;
}
