//! HTTP/1.1, with or without TLS, for the gateways to the gRPC API: Connect on the main port, the web UI, and the SQS
//! endpoint. The last two have their listeners here.
//!
//! Invariants:
//! - Each connection holds one of the [`Listener::slots`]. At the limit, a new connection evicts an
//!   unauthenticated one.
//! - Until a connection has authenticated, it has a deadline.
//! - A call is dropped as soon as its client disconnects. If the client vanishes without closing the
//!   connection, the call is dropped after the TCP keepalive timeout.
//! - Before the server closes a connection that is in use, a response says `connection: close`.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::TcpListener;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use bbq_os::platform;
use bbq_types::Disconnect;
use futures_util::{FutureExt as _, stream};
use http::header::{CONNECTION, EXPECT};
use http::{HeaderValue, Request, Response};
use http_body::Body as _;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::codec::{BytesCodec, FramedRead};
use tonic::Status;
use tonic::body::Body;
use tower_service::Service;

use super::accept::{self, Accepted, ConnectionLimits};
use super::discard::{Allowance, discard};
use super::drain::Drain;
use super::h2::settings::H2Settings;
use super::observer::{OpenConnectionGuard, OpenStreamGuard, TransportObserver};
use super::peer::{PeerInfo, Transport};
use super::slots::{ConnectionSlot, ConnectionSlots};
use super::tcp_liveness::WatchedSocket;
use super::tls::ServerIdentity;
use super::unauthenticated::UnauthenticatedSlots;
use crate::{BoxError, body, grpc};

/// The size of a connection's buffers on the main port. A request's headers must fit, as for HTTP/2.
pub(crate) const API_BUFFER_BYTES: usize = 16 << 10;
/// The same on the other ports, whose requests have cookies or long URLs.
const BUFFER_BYTES: usize = 64 << 10;

/// How long a drain waits for a connection's next request. HTTP/1.1 has no GOAWAY, so only a response can tell a client
/// to reconnect without the risk of failing a request.
const LAST_REQUEST_WAIT: Duration = Duration::from_secs(1);

/// The service behind a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gateway {
    /// The web page, and its calls.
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
    pub slots: ConnectionSlots,
}

/// The state that all connections of a listener share.
struct GatewayContext<S> {
    gateway: Gateway,
    service: S,
    tls: Option<(TlsAcceptor, ServerIdentity)>,
    settings: Arc<H2Settings>,
    drain: Drain,
    observer: Arc<dyn TransportObserver>,
}

/// Serves `service` until the drain has ended every connection. Uses the limits and timeouts of the HTTP/2
/// `settings`. Must be called within a tokio runtime.
///
/// # Errors
/// When the listener or the TLS configuration can't be used; nothing is served then.
pub fn serve<S>(
    Listener { gateway, socket, identity, slots }: Listener<'_>,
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
        first_stage: (gateway == Gateway::Sqs)
            .then(|| UnauthenticatedSlots::new(settings.first_stage_max(&slots))),
        second_stage: None,
        slots,
    };
    let context = Arc::new(GatewayContext {
        gateway,
        service,
        tls,
        settings: Arc::new(settings),
        drain: drain.clone(),
        observer,
    });
    Ok(accept::run(listener, limits, drain, move |accepted| {
        let context = Arc::clone(&context);
        async move {
            let address = accepted.address;
            if let Err(error) = context.handshake_and_serve(accepted).await {
                tracing::debug!(%error, ?address, "HTTP/1.1 handshake failed");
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
        set_keepalive(&tcp, &self.settings)?;
        let mut peer = PeerInfo::new(address, self.gateway.transport());
        let Some((tls, identity)) = &self.tls else {
            self.connection(peer, slot).run(tcp, self.service.clone()).await;
            return Ok(());
        };
        let handshake_timeout = Duration::from_millis(self.settings.handshake_timeout_ms);
        let stream = tokio::select! {
            stream = timeout(handshake_timeout, tls.accept(tcp)) => stream??,
            () = slot.evicted() => return Ok(()),
            () = self.drain.begun() => return Ok(()),
        };
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let _certificate_watch = identity.watch_client_certificate(chain, &mut peer, &slot);
        self.connection(peer, slot).run(stream, self.service.clone()).await;
        Ok(())
    }

    fn connection(&self, peer: PeerInfo, slot: ConnectionSlot) -> Connection {
        Connection::new(
            peer,
            slot,
            Arc::clone(&self.settings),
            self.drain.clone(),
            Arc::clone(&self.observer),
        )
    }
}

/// Detects a vanished peer with TCP keepalive, because HTTP/1.1 has no pings.
pub(crate) fn set_keepalive(tcp: &TcpStream, settings: &H2Settings) -> io::Result<()> {
    let interval = Duration::from_millis(settings.keep_alive_ms.max(1000));
    let probe_timeout = Duration::from_millis(settings.keep_alive_timeout_ms.max(1000));
    platform::set_tcp_user_timeout(tcp, interval + probe_timeout)?;
    let socket = socket2::SockRef::from(tcp);
    socket.set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(interval).with_interval(interval))
}

/// One connection, after its handshake.
pub(crate) struct Connection {
    peer: PeerInfo,
    slot: Arc<ConnectionSlot>,
    settings: Arc<H2Settings>,
    drain: Drain,
    observer: Arc<dyn TransportObserver>,
    /// Whether the headers of a first request have arrived.
    has_request: AtomicBool,
    /// Whether the next response is the last.
    is_draining: AtomicBool,
}

impl Connection {
    pub(crate) fn new(
        peer: PeerInfo,
        slot: ConnectionSlot,
        settings: Arc<H2Settings>,
        drain: Drain,
        observer: Arc<dyn TransportObserver>,
    ) -> Self {
        Self {
            // A browser also presents its certificate on cross-site requests, so it must not authenticate any call.
            peer: PeerInfo { certificate: None, ..peer },
            slot: Arc::new(slot),
            settings,
            drain,
            observer,
            has_request: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
        }
    }

    /// Serves the connection until it closes, is evicted, or has drained.
    pub(crate) async fn run<IO, S>(self, mut io: IO, service: S)
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send,
        S: Service<Request<Body>, Response = Response<Body>, Error: Into<BoxError>> + Clone,
    {
        let _connection_guard = OpenConnectionGuard::open(&self.observer, self.peer.transport);
        match self.serve_requests(&mut io, service).await {
            // A connection that the server has cut off must close at once.
            None => return,
            Some(Ok(())) => {}
            Some(Err(error)) => {
                tracing::debug!(%error, address = ?self.peer.address, "HTTP/1.1 connection failed");
                // Only a malformed request has got a response.
                if !error.is_parse() {
                    return;
                }
            }
        }
        // Closing a socket with unread input resets the connection, and the client could lose the last response.
        tokio::select! {
            _ = discard(FramedRead::new(&mut io, BytesCodec::new()), Allowance::WHOLE_REQUEST) => {}
            () = self.slot.evicted() => {}
            () = self.drain.begun() => {}
        }
    }

    /// Returns `None` if the server cuts the connection off.
    async fn serve_requests<IO, S>(&self, io: IO, service: S) -> Option<hyper::Result<()>>
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send,
        S: Service<Request<Body>, Response = Response<Body>, Error: Into<BoxError>> + Clone,
    {
        let handshake_timeout = Duration::from_millis(self.settings.handshake_timeout_ms);
        let idle = Duration::from_millis(self.settings.http1_idle_ms);
        // hyper's timeout for the headers also covers the idle time before them.
        let (idle_timeout, buffer_bytes) = match self.peer.transport {
            Transport::Web => (handshake_timeout, BUFFER_BYTES),
            Transport::Sqs => (idle, BUFFER_BYTES),
            _ => (idle, API_BUFFER_BYTES),
        };
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(idle_timeout).max_buf_size(buffer_bytes);
        let io = TokioIo::new(WatchedSocket::new(io, self.peer.clone()));
        let service =
            service_fn(move |request| self.respond(service.clone(), request).map(Ok::<_, Infallible>));
        let mut connection = pin!(builder.serve_connection(io, service));
        let serve = async {
            tokio::select! {
                biased;
                () = self.until_closing() => {}
                result = &mut connection => return Some(result),
            }
            connection.as_mut().graceful_shutdown();
            timeout(Duration::from_millis(self.settings.drain_ms), &mut connection).await.ok()
        };
        let result = tokio::select! {
            biased;
            () = self.slot.evicted() => None,
            result = serve => result,
            false = sleep(handshake_timeout).map(|()| self.has_request.load(Ordering::Relaxed)) => None,
        };
        if result.is_none() {
            self.peer.record_disconnect(Disconnect::Server);
        }
        result
    }

    /// Resolves when the connection must take no further request.
    async fn until_closing(&self) {
        tokio::select! {
            () = self.drain.begun_or(self.peer.expires_at) => {}
            () = self.slot.overdue(Duration::from_millis(self.settings.authentication_timeout_ms)) => return,
        }
        self.is_draining.store(true, Ordering::Relaxed);
        sleep(LAST_REQUEST_WAIT).await;
    }

    async fn respond<S>(&self, service: S, request: Request<Incoming>) -> Response<Body>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error: Into<BoxError>>,
    {
        self.has_request.store(true, Ordering::Relaxed);
        let stream_guard = OpenStreamGuard::open(&self.observer, self.peer.transport);
        let version = request.version();
        let (mut head, body) = request.into_parts();
        self.peer.insert_into(&mut head.extensions);
        self.slot.insert_into(&mut head.extensions);
        // Reading the body of such a request asks the client to send it.
        let expects_continue = head.headers.contains_key(EXPECT);
        let body = SharedBody(Arc::new(Mutex::new(Some(body))));
        let mut response = Box::pin(grpc::call(service, Request::from_parts(head, body.reader()))).await;

        // On the main port, a caller without a token must pass the limits on handshakes for each request.
        let mut is_last = self.peer.transport == Transport::H1 && !self.slot.is_authenticated();
        if !response.status().is_success()
            && let Some(rest) = body.take_unread()
        {
            let is_discarded =
                !expects_continue && discard(rest.into_data_stream(), Allowance::WHOLE_REQUEST).await;
            if !is_discarded {
                is_last = true;
            }
        }
        if is_last || self.is_draining.load(Ordering::Relaxed) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        // hyper would otherwise promise keep-alive to an HTTP/1.0 client, and then end the body by closing.
        *response.version_mut() = version;
        response.map(|body| body::guard_until_drop(body, stream_guard))
    }
}

/// A request body that the connection can take back from the service, which may have passed it to another task.
struct SharedBody(Arc<Mutex<Option<Incoming>>>);

impl SharedBody {
    fn reader(&self) -> Body {
        let shared = Arc::clone(&self.0);
        Body::new(StreamBody::new(stream::poll_fn(move |context| {
            let aborted = |error| Status::aborted(format!("the request body is incomplete: {error}"));
            match &mut *shared.lock().unwrap_or_else(PoisonError::into_inner) {
                Some(body) => Pin::new(body).poll_frame(context).map_err(aborted),
                None => Poll::Ready(Some(Err(Status::aborted("the request was refused")))),
            }
        })))
    }

    fn take_unread(self) -> Option<Incoming> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take_if(|body| !body.is_end_stream())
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

    const REQUEST: &str = "GET / HTTP/1.1\r\nhost: b\r\n\r\n";

    /// A connection to the main port, whose service refuses every POST unread. A GET authenticates.
    async fn connect(drain: &Drain) -> tokio::io::DuplexStream {
        let (client, server) = tokio::io::duplex(1024);
        let service = tower::service_fn(async |request: Request<Body>| {
            if request.method() == "POST" {
                return Ok::<_, Infallible>(body::text_response(http::StatusCode::FORBIDDEN, "no"));
            }
            request
                .extensions()
                .get::<Arc<ConnectionSlot>>()
                .unwrap()
                .authenticate(&bbq_types::Owner::UnixSocket);
            Ok(Response::new(Body::empty()))
        });
        let slot = ConnectionSlots::new(1).acquire(None).await.unwrap();
        let peer = PeerInfo::new(None, Transport::H1);
        let connection = Connection::new(peer, slot, Arc::default(), drain.clone(), Arc::new(NoopObserver));
        tokio::spawn(connection.run(server, service));
        client
    }

    async fn exchange(client: &mut tokio::io::DuplexStream, request: &str) -> String {
        client.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::with_capacity(1024);
        client.read_buf(&mut response).await.unwrap();
        String::from_utf8(response).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_crosses_the_drain_is_answered_and_told_to_reconnect() {
        let drain = Drain::new();
        let mut client = connect(&drain).await;
        assert!(!exchange(&mut client, REQUEST).await.contains("close"));
        drain.begin();
        sleep(LAST_REQUEST_WAIT / 2).await;
        assert!(exchange(&mut client, REQUEST).await.contains("connection: close"));
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_headers_have_the_time_of_a_handshake_and_later_ones_the_idle_time() {
        let mut client = connect(&Drain::new()).await;
        let started = tokio::time::Instant::now();
        assert_eq!(exchange(&mut client, &REQUEST[..20]).await, "");
        assert_eq!(started.elapsed().as_millis(), u128::from(H2Settings::default().handshake_timeout_ms));

        let mut client = connect(&Drain::new()).await;
        exchange(&mut client, REQUEST).await;
        let started = tokio::time::Instant::now();
        assert_eq!(exchange(&mut client, &REQUEST[..20]).await, "");
        assert_eq!(started.elapsed().as_millis(), u128::from(H2Settings::default().http1_idle_ms));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_body_is_discarded_unless_its_client_waits_to_send_it() {
        let post = "POST / HTTP/1.1\r\nhost: b\r\ncontent-length: 100000\r\n";
        let mut client = connect(&Drain::new()).await;
        exchange(&mut client, REQUEST).await;
        let response = exchange(&mut client, &format!("{post}\r\n{}", "x".repeat(100_000))).await;
        assert!(response.starts_with("HTTP/1.1 403") && !response.contains("close"), "{response}");
        let response = exchange(&mut client, &format!("{post}expect: 100-continue\r\n\r\n")).await;
        assert!(response.starts_with("HTTP/1.1 403") && response.contains("close"), "{response}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_http_1_0_client_is_not_promised_keep_alive() {
        let mut client = connect(&Drain::new()).await;
        let response = exchange(&mut client, "GET / HTTP/1.0\r\nconnection: keep-alive\r\n\r\n").await;
        assert!(response.starts_with("HTTP/1.0 200") && !response.contains("keep-alive"), "{response}");
    }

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
        let listener = Listener {
            gateway: Gateway::Web,
            socket: listener,
            identity: Some(&identity),
            slots: ConnectionSlots::new(8),
        };
        let settings = H2Settings::default();
        let drain = Drain::new();
        let observer = Arc::new(NoopObserver);
        let server = serve(listener, service, settings, drain.clone(), observer).unwrap();
        let server = tokio::spawn(server);

        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(&generated.ca).unwrap()).unwrap();
        let provider = bbq_http3::crypto_provider();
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
