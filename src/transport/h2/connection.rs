//! One HTTP/2 connection and its calls, served by hyper.
//!
//! Invariants:
//! - When [`ListenerContext::run`] returns, every call task of the connection has ended or been cancelled.
//! - An incomplete request body fails with ABORTED, whatever code the client reset it with.
//! - A panic before the response becomes an INTERNAL status.
//! - A call counts as open until its response body is dropped.

use std::convert::Infallible;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bbq_http3::gather::gather_writes;
use futures_util::FutureExt as _;
use http::{HeaderName, HeaderValue, Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::http2;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;
use tower::service_fn;
use tower_service::Service;

use super::H2Settings;
use crate::disconnect::Disconnect;
use crate::transport::drain::Drain;
use crate::transport::early_cancels::EarlyCancelLimiter;
use crate::transport::observer::{OpenConnectionGuard, OpenStreamGuard, TransportObserver};
use crate::transport::peer::PeerInfo;
use crate::transport::slots::ConnectionSlot;
use crate::transport::tcp_liveness::{PingTimer, WatchedSocket};
use crate::transport::{BoxError, grpc};

/// `SETTINGS_MAX_HEADER_LIST_SIZE` (RFC 9113 §6.5.2); the same limit as for HTTP/3.
const HEADER_LIST_MAX: u32 = 16 * 1024;

/// The stream limit for a connection from another node.
const NODE_STREAMS_MAX: u32 = 1 << 17;
/// The connection's receive window, in bytes, for a connection from another node.
const NODE_WINDOW: u32 = 64 << 20;

/// How long to wait for call tasks to end after their connection has closed.
const TASK_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that all connections of a listener share.
#[derive(Clone)]
pub(super) struct ListenerContext<S> {
    pub(super) service: S,
    pub(super) settings: Arc<H2Settings>,
    pub(super) alt_svc: Option<HeaderValue>,
    pub(super) drain: Drain,
    pub(super) observer: Arc<dyn TransportObserver>,
}

impl<S> ListenerContext<S> {
    pub(super) fn handshake_timeout(&self) -> Duration {
        Duration::from_millis(self.settings.handshake_timeout_ms)
    }

    /// Raises the limits for a connection from another node, which forwards the calls of many clients.
    pub(super) fn with_node_limits(self) -> Self {
        let settings = H2Settings {
            streams_max: NODE_STREAMS_MAX,
            early_cancels_burst: u32::MAX,
            early_cancels_per_second: u32::MAX,
            connection_window_bytes: NODE_WINDOW,
            ..(*self.settings).clone()
        };
        Self { settings: Arc::new(settings), alt_svc: None, ..self }
    }

    /// Replaces the service with one that fails every call, for a plaintext client on the TLS port.
    pub(super) fn rejecting_plaintext(
        self,
    ) -> ListenerContext<
        impl Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + 'static,
    > {
        let service = service_fn(async |_: Request<Body>| {
            let status =
                Status::failed_precondition("this port requires TLS; use a URL that begins with https://");
            Ok(status.into_http())
        });
        let Self { settings, drain, observer, .. } = self;
        ListenerContext { service, settings, alt_svc: None, drain, observer }
    }
}

impl<S> ListenerContext<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    /// Serves a connection until it closes, is evicted, or has drained at shutdown or at its maximum age.
    pub(super) async fn run<IO>(self, io: IO, peer: PeerInfo, slot: ConnectionSlot)
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let Self { service, settings, alt_svc, drain, observer } = self;
        let _connection_guard = OpenConnectionGuard::open(&observer, peer.transport);
        let (executor, expires_at) = (CallExecutor::default(), peer.expires_at);
        let cancel_limiter = CancelLimiter::new(&settings);
        let slot = Arc::new(slot);
        let call_service = CallService::new(
            service,
            peer.clone(),
            Arc::clone(&slot),
            alt_svc,
            observer,
            Arc::clone(&cancel_limiter),
        );
        {
            let io = WatchedSocket::new(io, peer.clone());
            let ping_timer = PingTimer {
                timeout: Duration::from_millis(settings.keep_alive_timeout_ms),
                peer: peer.clone(),
                progress: io.progress(),
            };
            let builder = connection_builder(&settings, executor.clone(), ping_timer);
            let mut connection = pin!(builder.serve_connection(TokioIo::new(io), call_service));
            // `None` if the server ends the connection.
            let result = tokio::select! {
                biased;
                () = drain.begun_or(expires_at) => {
                    // Sends GOAWAY (RFC 9113 §6.8); calls in flight may finish.
                    connection.as_mut().graceful_shutdown();
                    timeout(Duration::from_millis(settings.drain_ms), &mut connection).await.ok()
                }
                () = cancel_limiter.exceeded() => None,
                () = slot.evicted() => None,
                result = gather_writes(&mut connection) => Some(result),
            };
            match result {
                None => peer.record_disconnect(Disconnect::Server),
                Some(Err(error)) => tracing::debug!(%error, "HTTP/2 connection failed"),
                Some(Ok(())) => {}
            }
        }
        executor.shutdown().await;
    }
}

/// Configures hyper's HTTP/2 server from `settings`.
///
/// The frame size stays at the default 16 KiB. Larger frames would be faster, but h2 buffers several of them
/// for the headers of a request that is not yet authenticated.
fn connection_builder(
    settings: &H2Settings,
    executor: CallExecutor,
    ping_timer: PingTimer,
) -> http2::Builder<CallExecutor> {
    let mut builder = http2::Builder::new(executor);
    builder
        .timer(ping_timer)
        .keep_alive_interval(Duration::from_millis(settings.keep_alive_ms.max(1)))
        .keep_alive_timeout(PingTimer::TIMEOUT_MARKER)
        .initial_stream_window_size(settings.stream_window_bytes)
        .initial_connection_window_size(settings.connection_window_bytes)
        .max_concurrent_streams(settings.streams_max)
        // A client may cancel all its calls at once, and a busy server may then read each call's HEADERS and
        // RST_STREAM together. h2 must not mistake that for an attack.
        .max_pending_accept_reset_streams(usize::try_from(settings.streams_max).unwrap_or(usize::MAX))
        .max_send_buf_size(settings.send_buffer_bytes)
        .max_header_list_size(HEADER_LIST_MAX);
    builder
}

/// Spawns hyper's per-call tasks so that they can be cancelled and awaited.
#[derive(Clone, Default)]
struct CallExecutor {
    tasks: TaskTracker,
    cancel: CancellationToken,
}

impl<F> Executor<F> for CallExecutor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, call: F) {
        let cancel = self.cancel.clone();
        self.tasks.spawn(async move { cancel.run_until_cancelled_owned(call).await });
    }
}

impl CallExecutor {
    /// Cancels the remaining calls and waits for their tasks.
    async fn shutdown(self) {
        self.cancel.cancel();
        self.tasks.close();
        if timeout(TASK_EXIT_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!(
                calls = self.tasks.len(),
                "calls are still running after their connection closed; a handler is blocking"
            );
        }
    }
}

const ALT_SVC: HeaderName = http::header::ALT_SVC;

/// Adapts the tower service to hyper for one connection.
///
/// hyper drops the service future and the response body when the client resets the stream. Nothing here
/// spawns a task in between, so the handler is cancelled immediately.
pub(super) struct CallService<S> {
    service: S,
    peer: PeerInfo,
    slot: Arc<ConnectionSlot>,
    alt_svc: Option<HeaderValue>,
    observer: Arc<dyn TransportObserver>,
    cancel_limiter: Arc<CancelLimiter>,
}

/// Tracks the early cancels of one connection.
pub(super) struct CancelLimiter {
    bucket: EarlyCancelLimiter,
    exceeded: CancellationToken,
}

/// Counts an early cancel if the call is dropped before its response begins.
struct PendingResponse {
    opened_at: Instant,
    /// `None` once the response has begun.
    cancel_limiter: Option<Arc<CancelLimiter>>,
}

impl CancelLimiter {
    pub(super) fn new(settings: &H2Settings) -> Arc<Self> {
        let (burst, per_second) = (settings.early_cancels_burst, settings.early_cancels_per_second);
        let bucket = EarlyCancelLimiter::new(burst, per_second, Instant::now());
        Arc::new(Self { bucket, exceeded: CancellationToken::new() })
    }

    /// Resolves when the client exceeds its cancel rate. Cancel safe.
    pub(super) async fn exceeded(&self) {
        self.exceeded.cancelled().await;
        tracing::debug!("closing an HTTP/2 connection: calls are cancelled too fast");
    }
}

impl PendingResponse {
    fn disarm(mut self) {
        self.cancel_limiter = None;
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        if let Some(cancel_limiter) = &self.cancel_limiter
            && cancel_limiter.bucket.record(self.opened_at, Instant::now()).is_err()
        {
            cancel_limiter.exceeded.cancel();
        }
    }
}

impl<S> CallService<S> {
    pub(super) fn new(
        service: S,
        peer: PeerInfo,
        slot: Arc<ConnectionSlot>,
        alt_svc: Option<HeaderValue>,
        observer: Arc<dyn TransportObserver>,
        cancel_limiter: Arc<CancelLimiter>,
    ) -> Self {
        Self { service, peer, slot, alt_svc, observer, cancel_limiter }
    }
}

impl<S> hyper::service::Service<Request<Incoming>> for CallService<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let stream_guard = OpenStreamGuard::open(&self.observer, self.peer.transport);
        let mut request = request.map(|body| Body::new(body.map_err(|error| request_body_error(&error))));
        self.peer.insert_into(request.extensions_mut());
        self.slot.insert_into(request.extensions_mut());
        let service = self.service.clone();
        let alt_svc = self.alt_svc.clone();
        let pending = PendingResponse {
            opened_at: Instant::now(),
            cancel_limiter: Some(Arc::clone(&self.cancel_limiter)),
        };
        Box::pin(async move {
            let result = AssertUnwindSafe(grpc::call(service, request)).catch_unwind().await;
            let mut response =
                result.unwrap_or_else(|_panic| Status::internal("the handler panicked").into_http());
            if let Some(alt_svc) = alt_svc {
                response.headers_mut().insert(ALT_SVC, alt_svc);
            }
            pending.disarm();
            Ok(response.map(|body| crate::body::guard_until_drop(body, stream_guard)))
        })
    }
}

/// Converts an error in reading the request body to a status. The code is always ABORTED, because tonic would
/// treat CANCELLED as a clean end of the request body.
fn request_body_error(error: &hyper::Error) -> Status {
    Status::aborted(format!("the request body is incomplete: {error}"))
}
