//! One HTTP/2 connection: hyper's, with a drain and tracked tasks.
//!
//! Always true: when [`ListenerContext::run`] ends, every task of the connection has ended or been told to.

use std::convert::Infallible;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bbq_http3::gather::gathering;
use http::{HeaderValue, Request, Response};
use hyper::rt::Executor;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;
use tower::service_fn;
use tower_service::Service;

use super::H2Settings;
use super::call::{Calls, Cancels};
use crate::transport::BoxError;
use crate::transport::drain::Drain;
use crate::transport::observer::{ConnectionCount, TransportObserver};
use crate::transport::peer::PeerInfo;
use crate::transport::places::ConnectionPlace;

/// The longest header list, as for HTTP/3.
const HEADER_LIST_MAX: u32 = 16 * 1024;

/// Calls that another node may pass on at once, and bytes that it may send ahead of all of them.
const NODE_STREAMS_MAX: u32 = 1 << 17;
const NODE_WINDOW: u32 = 64 << 20;

/// How long calls may take to notice that their connection was cut.
const CUT_WAIT: Duration = Duration::from_secs(5);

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

    /// The same for another node, which passes on the calls of many.
    pub(super) fn between_nodes(self) -> Self {
        let settings = H2Settings {
            streams_max: NODE_STREAMS_MAX,
            early_cancels_burst: u32::MAX,
            early_cancels_per_second: u32::MAX,
            connection_window_bytes: NODE_WINDOW,
            ..(*self.settings).clone()
        };
        Self { settings: Arc::new(settings), alt_svc: None, ..self }
    }

    /// The same for a client that speaks no TLS where it is needed: each call is told so.
    pub(super) fn refusing(
        self,
    ) -> ListenerContext<
        impl Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + 'static,
    > {
        let service = service_fn(async |_: Request<Body>| {
            let status =
                Status::failed_precondition("this port needs TLS: the address must begin with https://");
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
    /// Serves one connection until it ends, until a newcomer needs its place, or until its age or the drain, and the bound of both, have ended it.
    pub(super) async fn run<IO>(self, io: IO, peer: PeerInfo, place: ConnectionPlace)
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let Self { service, settings, alt_svc, drain, observer } = self;
        let _count = ConnectionCount::open(&observer, peer.transport);
        let (streams, ends_at) = (CallExecutor::default(), peer.ends_at);
        let cancels = Cancels::new(&settings);
        let place = Arc::new(place);
        let calls = Calls::new(service, peer, Arc::clone(&place), alt_svc, observer, Arc::clone(&cancels));
        {
            let connection = builder(&settings, streams.clone());
            let mut connection = pin!(connection.serve_connection(TokioIo::new(io), calls));
            let ended = tokio::select! {
                biased;
                () = drain.begun_or(ends_at) => None,
                () = cancels.exceeded() => Some(Ok(())),
                () = place.ended() => Some(Ok(())),
                ended = gathering(&mut connection) => Some(ended),
            };
            let ended = match ended {
                Some(ended) => Some(ended),
                None => {
                    // GOAWAY; calls in flight finish.
                    connection.as_mut().graceful_shutdown();
                    timeout(Duration::from_millis(settings.drain_ms), connection).await.ok()
                }
            };
            if let Some(Err(error)) = ended {
                tracing::debug!(%error, "an HTTP/2 connection failed");
            }
        }
        streams.end().await;
    }
}

/// Frames keep their default of 16 KiB. Larger ones would be faster, but h2 buffers several of them for headers, before any token is seen.
fn builder(settings: &H2Settings, streams: CallExecutor) -> http2::Builder<CallExecutor> {
    let mut builder = http2::Builder::new(streams);
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(Duration::from_millis(settings.keep_alive_ms.max(1)))
        .keep_alive_timeout(Duration::from_millis(settings.keep_alive_timeout_ms))
        .initial_stream_window_size(settings.stream_window_bytes)
        .initial_connection_window_size(settings.connection_window_bytes)
        .max_concurrent_streams(settings.streams_max)
        // All that a client may have open it may cancel at once, and a busy server learns of both in the same moment.
        .max_pending_accept_reset_streams(usize::try_from(settings.streams_max).unwrap_or(usize::MAX))
        .max_send_buf_size(settings.send_buffer_bytes)
        .max_header_list_size(HEADER_LIST_MAX);
    builder
}

/// Runs hyper's tasks, one a call, where they can be counted and cut.
#[derive(Clone, Default)]
struct CallExecutor {
    tasks: TaskTracker,
    cut: CancellationToken,
}

impl<F> Executor<F> for CallExecutor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, stream: F) {
        let cut = self.cut.clone();
        self.tasks.spawn(async move { cut.run_until_cancelled_owned(stream).await });
    }
}

impl CallExecutor {
    /// Cuts what is left of a connection that has ended.
    async fn end(self) {
        self.cut.cancel();
        self.tasks.close();
        if timeout(CUT_WAIT, self.tasks.wait()).await.is_err() {
            tracing::warn!(calls = self.tasks.len(), "calls outlive their connection: a handler blocks");
        }
    }
}
