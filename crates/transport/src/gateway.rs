//! The HTTP/1.1 listener, with or without TLS. It serves a gateway to the gRPC API: either the web UI or the
//! SQS endpoint.
//!
//! Invariants:
//! - At most `connections_max` connections are open. At the limit, a new connection evicts an
//!   unauthenticated one.
//! - Until a connection has authenticated, it has a deadline.
//! - A call is dropped as soon as its client disconnects. If the client vanishes without closing the
//!   connection, the call is dropped after the TCP keepalive timeout.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::TcpListener;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bbq_os::platform;
use bbq_types::Disconnect;
use futures_util::TryFutureExt as _;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;
use tower_service::Service;

use super::accept::{self, Accepted, ConnectionLimits};
use super::drain::Drain;
use super::h2::H2Settings;
use super::observer::{OpenConnectionGuard, OpenStreamGuard, TransportObserver};
use super::peer::{PeerInfo, Transport};
use super::slots::ConnectionSlot;
use super::tcp_liveness::WatchedSocket;
use super::tls::ServerIdentity;
use super::unauthenticated::UnauthenticatedSlots;
use crate::body;

/// The size of the read buffer. A request's headers must fit.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// How long the rest of a refused request is read and discarded.
const LINGER_TIME: Duration = Duration::from_secs(3);

/// How long an SQS client's connection may be idle. SDKs keep idle connections for up to a minute, and a
/// request fails if it crosses the server's close.
const SQS_IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The service behind a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gateway {
    /// The web page, and JSON for clients that have only HTTP/1.1.
    Web,
    /// The SQS endpoint. It must read a whole request to verify its signature, so the service limits how much
    /// it reads, and the listener limits the number of unauthenticated connections.
    Sqs,
}

impl Gateway {
    fn transport(self) -> Transport {
        match self {
            Self::Web => Transport::Web,
            Self::Sqs => Transport::Sqs,
        }
    }
}

/// A bound socket, and how to serve it.
pub struct Listener<'a> {
    /// The service behind the socket.
    pub gateway: Gateway,
    /// The socket, in non-blocking mode.
    pub socket: TcpListener,
    /// The certificate for TLS. `None` serves plaintext.
    pub identity: Option<&'a ServerIdentity>,
}

/// The state that all connections of a listener share.
struct GatewayContext<S> {
    gateway: Gateway,
    service: S,
    tls: Option<(TlsAcceptor, ServerIdentity)>,
    settings: H2Settings,
    drain: Drain,
    observer: Arc<dyn TransportObserver>,
}

/// Serves `service` until the drain has ended every connection. Uses the limits and timeouts of the HTTP/2
/// `settings`. Must be called within a tokio runtime.
///
/// # Errors
/// When the listener or the TLS configuration can't be used; nothing is served then.
pub fn serve<S>(
    Listener { gateway, socket, identity }: Listener<'_>,
    service: S,
    settings: H2Settings,
    drain: Drain,
    observer: Arc<dyn TransportObserver>,
) -> io::Result<impl Future<Output = ()> + Send + use<S>>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send,
{
    let listener = tokio::net::TcpListener::from_std(socket)?;
    let tls = match identity {
        Some(identity) => {
            let config = identity.browser_config().map_err(io::Error::other)?;
            Some((TlsAcceptor::from(Arc::new(config)), identity.clone()))
        }
        None => None,
    };
    let limits = ConnectionLimits {
        // The first stage is a separate limit on unauthenticated connections.
        first_stage: (gateway == Gateway::Sqs).then(|| UnauthenticatedSlots::new(settings.first_stage_max())),
        ..ConnectionLimits::new(settings.connections_max)
    };
    let context =
        Arc::new(GatewayContext { gateway, service, tls, settings, drain: drain.clone(), observer });
    Ok(accept::run(listener, limits, drain, move |accepted| {
        let context = Arc::clone(&context);
        async move {
            let address = accepted.address;
            if let Err(error) = context.handshake_and_serve(accepted).await {
                tracing::debug!(%error, ?address, "HTTP/1.1 connection failed");
            }
        }
    }))
}

impl<S> GatewayContext<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send,
{
    async fn handshake_and_serve(&self, accepted: Accepted<TcpStream>) -> io::Result<()> {
        let Accepted { stream: tcp, address, slot } = accepted;
        self.set_keepalive(&tcp)?;
        let mut peer = PeerInfo::new(address, self.gateway.transport());
        let Some((tls, identity)) = &self.tls else { return self.run(tcp, peer, slot).await };
        let handshake_timeout = Duration::from_millis(self.settings.handshake_timeout_ms);
        let stream = tokio::select! {
            stream = timeout(handshake_timeout, tls.accept(tcp)) => stream??,
            () = slot.evicted() => return Ok(()),
            () = self.drain.begun() => return Ok(()),
        };
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let _certificate_watch = identity.watch_client_certificate(chain, &mut peer, &slot);
        // A browser also presents its certificate on cross-site requests, so the certificate must not
        // authenticate any call.
        self.run(stream, PeerInfo { certificate: None, ..peer }, slot).await
    }

    /// Detects a vanished peer with TCP keepalive, because HTTP/1.1 has no pings.
    fn set_keepalive(&self, tcp: &TcpStream) -> io::Result<()> {
        let interval = Duration::from_millis(self.settings.keep_alive_ms.max(1000));
        let probe_timeout = Duration::from_millis(self.settings.keep_alive_timeout_ms.max(1000));
        platform::set_tcp_user_timeout(tcp, interval + probe_timeout)?;
        let socket = socket2::SockRef::from(tcp);
        socket.set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(interval).with_interval(interval))
    }

    async fn run<IO>(&self, mut io: IO, peer: PeerInfo, slot: ConnectionSlot) -> io::Result<()>
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let _connection_guard = OpenConnectionGuard::open(&self.observer, peer.transport);
        let slot = Arc::new(slot);
        self.serve_requests(&mut io, &peer, &slot).await?;
        // A connection that the server has cut off must close at once.
        if peer.disconnect.get() != Disconnect::Server {
            // hyper ends a connection whose request was refused unread. Most clients read the response only after
            // they have sent everything, and would report a broken pipe instead of the error.
            let mut buffer = vec![0; 16 << 10];
            let discard = async { while io.read(&mut buffer).await.is_ok_and(|length| length > 0) {} };
            tokio::select! {
                _ = timeout(LINGER_TIME, discard) => {}
                () = slot.evicted() => {}
                () = self.drain.begun() => {}
            }
        }
        Ok(())
    }

    async fn serve_requests<IO>(&self, io: IO, peer: &PeerInfo, slot: &Arc<ConnectionSlot>) -> io::Result<()>
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send,
    {
        let call_service = service_fn(|request: Request<Incoming>| {
            let stream_guard = OpenStreamGuard::open(&self.observer, peer.transport);
            let aborted = |error| Status::aborted(format!("the request body is incomplete: {error}"));
            let mut request = request.map(|body| Body::new(body.map_err(aborted)));
            peer.insert_into(request.extensions_mut());
            slot.insert_into(request.extensions_mut());
            let response = self.service.clone().oneshot(request);
            response.map_ok(|response| response.map(|body| body::guard_until_drop(body, stream_guard)))
        });
        // hyper's timeout for the headers also covers the idle time before them.
        let header_timeout = match self.gateway {
            Gateway::Web => Duration::from_millis(self.settings.handshake_timeout_ms),
            Gateway::Sqs => SQS_IDLE_TIMEOUT,
        };
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(header_timeout).max_buf_size(READ_BUFFER_BYTES);
        let io = TokioIo::new(WatchedSocket::new(io, peer.clone()));
        let mut connection = pin!(builder.serve_connection(io, call_service));
        let authentication_timeout = Duration::from_millis(self.settings.authentication_timeout_ms);
        let serve = async {
            tokio::select! {
                biased;
                () = self.drain.begun_or(peer.expires_at) => {}
                () = slot.overdue(authentication_timeout) => {}
                result = &mut connection => return Some(result),
            }
            connection.as_mut().graceful_shutdown();
            timeout(Duration::from_millis(self.settings.drain_ms), &mut connection).await.ok()
        };
        // `None` if the server ends the connection.
        let result = tokio::select! {
            biased;
            () = slot.evicted() => None,
            result = serve => result,
        };
        let Some(result) = result else {
            peer.record_disconnect(Disconnect::Server);
            return Ok(());
        };
        result.map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_rustls::TlsConnector;

    use super::super::observer::NoopObserver;
    use super::super::tls::generate_if_absent;
    use super::*;

    /// Requesting a client certificate would make the browser prompt its user.
    #[tokio::test]
    async fn tls_is_required_and_requests_no_client_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let generated = generate_if_absent(directory.path(), &[]).unwrap();
        let ca = generate_if_absent(&directory.path().join("clients"), &[]).unwrap().ca;
        let clients = crate::tls::ClientAuthConfig { ca, crl: None, auth: Default::default() };
        let identity =
            ServerIdentity::load(&generated.server_files()).unwrap().with_client_auth(clients).unwrap();
        let listener = super::super::socket::bind_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let service = tower::service_fn(async |request: Request<Body>| {
            let peer = request.extensions().get::<PeerInfo>().unwrap();
            let text = format!("{} {}", peer.transport.as_str(), request.uri());
            Ok(Response::new(Body::new(http_body_util::Full::new(text.into()))))
        });
        let listener = Listener { gateway: Gateway::Web, socket: listener, identity: Some(&identity) };
        let settings = H2Settings::default();
        let drain = Drain::new();
        let observer = Arc::new(NoopObserver);
        let server = serve(listener, service, settings, drain.clone(), observer).unwrap();
        let server = tokio::spawn(server);

        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(&generated.ca).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let client =
            rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let client = client.unwrap().with_root_certificates(roots).with_no_client_auth();
        let tcp = TcpStream::connect(address).await.unwrap();
        let connector = TlsConnector::from(Arc::new(client));
        let mut tls = connector.connect("localhost".try_into().unwrap(), tcp).await.unwrap();
        tls.write_all(b"GET /page HTTP/1.1\r\nhost: b\r\nconnection: close\r\n\r\n").await.unwrap();
        let mut text = String::new();
        tls.read_to_string(&mut text).await.unwrap();
        assert!(text.ends_with("web /page"), "{text}");

        let mut plain = TcpStream::connect(address).await.unwrap();
        plain.write_all(b"GET /page HTTP/1.1\r\nhost: b\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        let _ = plain.read_to_end(&mut response).await;
        assert!(!response.starts_with(b"HTTP"), "a plaintext request was served");
        drain.begin();
        server.await.unwrap();
        drain.finished().await;
    }
}
