//! One HTTP/2 connection: spawns a task per call, pings the peer, and shuts down gracefully.
//!
//! It uses h2 directly, because hyper cannot resize a connection's window.
//!
//! Invariants:
//! - When [`ListenerContext::run`] returns, every call task of the connection has ended.
//! - An unauthenticated connection has at most [`UNAUTHENTICATED_CALLS_MAX`] calls. Further ones wait for it
//!   to authenticate.
//! - An authenticated connection has at most [`SPARE_STREAMS`] calls beyond those that its [`StreamTable`] is charged
//!   for. Further ones are reset with `REFUSED_STREAM`.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bbq_api::reason::Reason::TlsRequired;
use bbq_limits::threads::movable;
use bbq_limits::{ReceiveWindow, SPARE_STREAMS, StreamPool, StreamTable, WindowBounds};
use bbq_types::Disconnect;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::task::AtomicWaker;
use h2::{Ping, PingPong, Reason};
use http::{HeaderValue, Request, Response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tower::service_fn;
use tower_service::Service;

use super::call::{self, CallContext};
use super::gather::gather_writes;
use super::pacing::{PacedSocket, Pacing};
use super::settings::H2Settings;
use crate::early_cancels::EarlyCancelLimiter;
use crate::observer::OpenConnectionGuard;
use crate::peer::{PeerInfo, Transport};
use crate::slots::ConnectionSlot;
use crate::tcp_liveness::{PeerHost, SocketProgress, WatchedSocket};
use crate::{BoxError, ListenerEnv, call_weight, nodes};

/// `SETTINGS_MAX_HEADER_LIST_SIZE` (RFC 9113 §6.5.2); the same limit as for HTTP/3.
const HEADER_LIST_MAX: u32 = 16 * 1024;

/// The receive window that every connection starts with (RFC 9113 §6.9.2).
const BASE_WINDOW: u64 = 65_535;

/// The most that h2 charges for a small DATA frame that has not been read yet, in bytes.
const DATA_FRAME_COST: usize = 256;

/// The memory that h2 keeps for each stream that a connection has had at once, in bytes.
pub const STREAM_BYTES: u64 = 1400;

/// The number of concurrent calls of an unauthenticated connection.
const UNAUTHENTICATED_CALLS_MAX: usize = 32;
/// How long a further call waits before it is refused. The first calls may be waiting for a JWT's key.
const UNAUTHENTICATED_CALL_WAIT: Duration = Duration::from_secs(3);

/// How many calls a full stream table may refuse before the connection is replaced. h2 remembers only 50 reset
/// streams, and counts the late DATA of any others against a limit for the connection's whole life. That limit
/// allows for one refused burst, and ends all calls when it is reached.
const TABLE_REFUSALS_MAX: u64 = 50;

/// The stream limit for a connection from another node.
const NODE_STREAMS_MAX: u32 = 1 << 17;

/// How long a connection from another node is still served after the drain has begun. That node may not have learned
/// of the new leader yet, and it cannot repeat a call that GOAWAY refuses. It closes the connection when it has.
const NODE_DRAIN_DELAY: Duration = Duration::from_millis(500);

/// How long to wait for call tasks to end after their connection has closed.
const TASK_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that all connections of a listener share.
#[derive(Clone)]
pub(super) struct ListenerContext<S> {
    pub(super) service: S,
    pub(super) settings: Arc<H2Settings>,
    pub(super) alt_svc: Option<HeaderValue>,
    pub(super) env: ListenerEnv,
}

impl<S> ListenerContext<S> {
    pub(super) fn handshake_timeout(&self) -> Duration {
        Duration::from_millis(self.settings.handshake_timeout_ms)
    }

    /// The limits for a connection from another node, which forwards the calls of many clients. A node is never too
    /// busy to answer a ping, so its loss is detected sooner than that of a client.
    pub(super) fn with_node_limits(self) -> Self {
        let settings = H2Settings {
            streams_max: NODE_STREAMS_MAX,
            keep_alive_ms: 1000 * nodes::PING_INTERVAL.as_secs(),
            keep_alive_timeout_ms: 1000 * nodes::PEER_TIMEOUT.as_secs(),
            ..(*self.settings).clone().for_shared_connections()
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
        let service = service_fn(async |request: Request<Body>| {
            let message = "this port requires TLS; use a URL that begins with https://";
            // A gRPC error has the HTTP status 200, which any other client would take for success.
            Ok(match crate::is_grpc(request.headers()) {
                true => TlsRequired.status(message).into_http(),
                false => crate::body::text_response(http::StatusCode::BAD_REQUEST, message),
            })
        });
        ListenerContext { service, settings: self.settings, alt_svc: None, env: self.env }
    }
}

impl<S> ListenerContext<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    /// Serves a connection until it closes, is evicted, or has drained. It is drained at shutdown, at its
    /// maximum age, and at the deadline for unauthenticated connections.
    pub(super) async fn run<IO>(self, io: IO, peer: PeerInfo, host: PeerHost, slot: ConnectionSlot)
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let Self { service, settings, alt_svc, env } = self;
        let _connection_guard = OpenConnectionGuard::open(&env.observer, peer.transport);
        let pool = if settings.is_shared { &StreamPool::default() } else { &env.streams };
        let table = Arc::new(StreamTable::new(pool, slot.owner(), STREAM_BYTES));
        let pacing = Pacing::new(slot.owner(), Arc::clone(&table), settings.streams_max);
        let pending_window = Arc::<PendingWindow>::default();
        let io = WatchedSocket::new(io, peer.clone());
        let progress = io.progress();
        let handshake = Box::pin(timeout(
            Duration::from_millis(settings.handshake_timeout_ms),
            builder(&settings).handshake(PacedSocket::new(io, Arc::clone(&pacing))),
        ));
        let Some(Ok(Ok(mut h2))) = slot.eviction_token().run_until_cancelled_owned(handshake).await else {
            return tracing::debug!("HTTP/2 handshake failed");
        };
        let Some(ping_pong) = h2.ping_pong() else { return };
        let context = Arc::new(CallContext {
            window: pending_window.attach(&slot, &settings, &env),
            peer,
            slot: Arc::new(slot),
            send_buffer_bytes: settings.send_buffer_bytes,
            alt_svc,
            observer: Arc::clone(&env.observer),
            early_cancels: EarlyCancelLimiter::new(
                settings.early_cancels_burst,
                settings.early_cancels_per_second,
                Instant::now(),
            ),
            cancel_rate_exceeded: CancellationToken::new(),
            retired: CancellationToken::new(),
            may_be_busy: AtomicBool::new(false),
        });
        let calls = TaskTracker::new();
        let mut connection = Box::new(ServerConnection {
            h2,
            service,
            context: Arc::clone(&context),
            calls: calls.clone(),
            table,
            streams: 0,
            table_refusals: 0,
            pacing,
            pending_window,
            unauthenticated_calls: Arc::new(Semaphore::new(UNAUTHENTICATED_CALLS_MAX)),
            is_refusing: false,
        });
        let CallContext { peer, slot, cancel_rate_exceeded, may_be_busy, .. } = &*context;
        let result = tokio::select! {
            biased;
            () = cancel_rate_exceeded.cancelled() => {
                tracing::debug!("closing an HTTP/2 connection: calls are cancelled too fast");
                Err(Disconnect::Server)
            }
            () = slot.evicted() => {
                peer.record_disconnect(Disconnect::Server);
                connection.notify_evicted();
                Ok(())
            }
            result = connection.serve(&settings, &env) => result,
            () = until_silent(ping_pong, progress, host, may_be_busy, &settings) => Err(Disconnect::Silent),
        };
        if let Err(disconnect) = result {
            peer.record_disconnect(disconnect);
        }
        // This resets every stream, which ends the calls.
        drop(connection);
        calls.close();
        if timeout(TASK_EXIT_TIMEOUT, calls.wait()).await.is_err() {
            tracing::warn!(
                calls = calls.len(),
                "calls are still running after their connection closed; a handler is blocking"
            );
        }
    }
}

/// Configures h2 from `settings`.
///
/// The frame size stays at the default 16 KiB. Larger frames would be faster, but h2 buffers several of them
/// for the headers of a request that is not yet authenticated.
fn builder(settings: &H2Settings) -> h2::server::Builder {
    let streams_max = usize::try_from(settings.streams_max).unwrap_or(usize::MAX);
    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(settings.stream_window_bytes)
        .max_concurrent_streams(settings.streams_max)
        // A busy server may read a small frame or two for each stream before any call runs, or each call's
        // HEADERS and RST_STREAM together. h2 must not mistake either for an attack.
        .data_frame_budget(streams_max.saturating_mul(4 * DATA_FRAME_COST))
        .max_pending_accept_reset_streams(streams_max)
        // A refused burst causes a reset for each late DATA frame, and gRPC libraries send two for each call.
        .max_local_error_reset_streams(Some(streams_max.saturating_mul(3)))
        .max_send_buffer_size(settings.send_buffer_bytes)
        .max_header_list_size(HEADER_LIST_MAX);
    builder
}

/// Pings the connection whenever it is idle, and resolves when the peer is silent. If it `may_be_busy`, its
/// `host` must be silent too.
async fn until_silent(
    mut ping_pong: PingPong,
    progress: SocketProgress,
    host: PeerHost,
    may_be_busy: &AtomicBool,
    settings: &H2Settings,
) {
    let timeout = Duration::from_millis(settings.keep_alive_timeout_ms);
    loop {
        progress.absent_for(Duration::from_millis(settings.keep_alive_ms.max(1))).await;
        // A ping fails only when the connection ends, which is reported elsewhere.
        let mut pong = pin!(ping_pong.ping(Ping::opaque()));
        tokio::select! {
            biased;
            _ = &mut pong => continue,
            () = progress.absent_for(timeout) => {}
        }
        if !may_be_busy.load(Ordering::Relaxed) {
            return;
        }
        tokio::select! {
            biased;
            _ = pong => {}
            () = host.until_lost(timeout) => return,
        }
    }
}

/// Carries a new size of the receive window from a call to the task that owns the connection.
#[derive(Default)]
struct PendingWindow {
    /// 0 if there is no new size.
    bytes: AtomicU32,
    connection_task: AtomicWaker,
}

impl PendingWindow {
    /// Creates the window whose sizes arrive here.
    fn attach(
        self: &Arc<Self>,
        slot: &ConnectionSlot,
        settings: &H2Settings,
        env: &ListenerEnv,
    ) -> Arc<ReceiveWindow> {
        let pending = Arc::clone(self);
        let resize = Box::new(move |bytes: u64| {
            let bytes = i32::try_from(bytes).unwrap_or(i32::MAX).unsigned_abs();
            pending.bytes.store(bytes, Ordering::Release);
            pending.connection_task.wake();
        });
        let bounds = WindowBounds { base: BASE_WINDOW, max: settings.connection_window_bytes.into() };
        ReceiveWindow::new(&env.windows, slot.owner(), bounds, settings.stream_window_bytes.into(), resize)
    }
}

struct ServerConnection<IO, S> {
    h2: h2::server::Connection<IO, Bytes>,
    service: S,
    context: Arc<CallContext>,
    calls: TaskTracker,
    table: Arc<StreamTable>,
    /// The most streams that h2 can hold now: the open calls when h2 had nothing left to do, and the calls since.
    streams: u64,
    /// How many calls have found `table` full.
    table_refusals: u64,
    pacing: Arc<Pacing>,
    pending_window: Arc<PendingWindow>,
    unauthenticated_calls: Arc<Semaphore>,
    /// Whether the last call was refused. If so, the next one does not wait.
    is_refusing: bool,
}

/// An unauthenticated connection has too many calls.
struct Refused;

impl<IO, S> ServerConnection<IO, S>
where
    IO: AsyncRead + AsyncWrite + Unpin,
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    /// Serves calls until the connection ends. Fails if a drain times out.
    async fn serve(&mut self, settings: &H2Settings, env: &ListenerEnv) -> Result<(), Disconnect> {
        let context = Arc::clone(&self.context);
        tokio::select! {
            biased;
            () = env.drain.begun_or(context.peer.expires_at) => {}
            () = context.slot.overdue(Duration::from_millis(settings.authentication_timeout_ms)) => {}
            () = gather_writes(self.serve_calls()) => return Ok(()),
        }
        if context.peer.transport == Transport::Node
            && timeout(NODE_DRAIN_DELAY, self.accept_all()).await.is_ok()
        {
            return Ok(());
        }
        // Sends GOAWAY (RFC 9113 §6.8); calls in flight may finish.
        self.h2.graceful_shutdown();
        let drained = timeout(Duration::from_millis(settings.drain_ms), self.accept_all()).await;
        drained.map_err(|_| Disconnect::Server)
    }

    /// Serves calls until the connection ends. If it is retired, or its stream table is oversized, the client is asked
    /// to make further calls on a new connection. The open calls may take any time, because ending a stream would cost
    /// its leases.
    async fn serve_calls(&mut self) {
        let table = Arc::clone(&self.table);
        let calls = self.calls.clone();
        let retired = self.context.retired.clone();
        tokio::select! {
            biased;
            () = self.accept_all() => return,
            () = Box::pin(table.until_oversized(|| calls.len())) => {}
            () = retired.cancelled() => {}
        }
        self.h2.graceful_shutdown();
        self.accept_all().await;
    }

    /// Drives the connection and spawns a task for each call, until the connection ends.
    async fn accept_all(&mut self) {
        loop {
            let accepted = poll_fn(|cx| {
                self.pending_window.connection_task.register(cx.waker());
                match self.pending_window.bytes.swap(0, Ordering::Acquire) {
                    0 => {}
                    bytes => self.h2.set_target_window_size(bytes),
                }
                let polled = self.h2.poll_accept(cx);
                if polled.is_pending() {
                    self.pacing.finish_piece();
                    if !self.pacing.is_write_blocked() {
                        self.streams = self.calls.len() as u64;
                    }
                }
                polled
            });
            let (mut request, mut respond) = match accepted.await {
                Some(Ok(call)) => call,
                Some(Err(error)) => return tracing::debug!(%error, "HTTP/2 connection failed"),
                None => return,
            };
            let admission =
                if self.context.slot.is_authenticated() { Ok(None) } else { Box::pin(self.admit()).await };
            self.is_refusing = admission.is_err();
            let Ok(permit) = admission else {
                respond.send_reset(Reason::REFUSED_STREAM);
                continue;
            };
            self.streams = (self.streams + 1).min(self.pacing.streams_max);
            if let Err(full) = self.table.grow_to(self.streams) {
                self.table_refusals += 1;
                if self.table_refusals == TABLE_REFUSALS_MAX {
                    self.h2.graceful_shutdown();
                }
                if self.calls.len() as u64 >= full.streams + SPARE_STREAMS {
                    respond.send_reset(Reason::REFUSED_STREAM);
                    continue;
                }
                request.extensions_mut().insert(full);
            }
            let has_large_headers = call_weight(request.headers()) > 1;
            let call = call::run(Arc::clone(&self.context), self.service.clone(), request, respond);
            let call = call.map(move |()| drop(permit));
            if has_large_headers {
                // Nothing accounts for a call until it has been admitted, which its first poll does.
                let mut call = Box::pin(call);
                if call.as_mut().now_or_never().is_none() {
                    self.calls.spawn(movable(call));
                }
            } else {
                self.calls.spawn(movable(call));
            }
        }
    }

    /// Waits until an unauthenticated connection may make another call. Nothing is read from it meanwhile.
    async fn admit(&mut self) -> Result<Option<OwnedSemaphorePermit>, Refused> {
        let wait = if self.is_refusing { Duration::ZERO } else { UNAUTHENTICATED_CALL_WAIT };
        tokio::select! {
            biased;
            permit = Arc::clone(&self.unauthenticated_calls).acquire_owned() => Ok(permit.ok()),
            () = self.context.slot.authenticated() => Ok(None),
            () = sleep(wait) => Err(Refused),
        }
    }

    /// Tells an evicted unauthenticated connection, if the socket has room, that a call in transit was not
    /// processed.
    fn notify_evicted(&mut self) {
        if !self.context.slot.is_authenticated() {
            self.h2.abrupt_shutdown(Reason::NO_ERROR);
            poll_fn(|cx| self.h2.poll_closed(cx)).now_or_never();
        }
    }
}
