//! One HTTP/3 connection: spawns a task per request, and shuts down gracefully (RFC 9114 §5.2).
//!
//! Invariants:
//! - The id in GOAWAY is above every stream that is processed. Streams at or above it are rejected.
//! - A drain closes the connection only after its responses are acknowledged, or at the drain timeout.
//! - Before [`serve`] returns, it waits for the connection's request tasks.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bbq_http3::{RequestStream, close, quic_code};
use bbq_limits::threads::movable;
use bytes::Bytes;
use h3::error::Code;
use h3::frame::FrameStream;
use h3::quic::StreamId;
use h3::stream::BufRecvStream;
use http::{Request, Response};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::body::Body;
use tower_service::Service;

use super::context::ConnectionContext;
use super::request;
use super::server::{H3Settings, HEADER_BYTES_MAX};
use crate::BoxError;
use crate::drain::Drain;
use crate::observer::OpenConnectionGuard;
use crate::peer::Transport;

/// How many more streams the first GOAWAY allows, to cover requests already in transit.
const GRACE_STREAMS: u64 = 1 << 20;

/// After each step of a drain, the server waits for one round trip plus this margin, unless the client closes the
/// connection. Nothing confirms that a client has acted on a frame, and on a busy host that takes much longer than
/// QUIC's acknowledgement.
const GRACE_MARGIN: Duration = Duration::from_millis(400);
/// The longest wait after a GOAWAY, and the longest wait for the last responses to be acknowledged.
const GRACE_MAX: Duration = Duration::from_secs(1);

/// A drain timeout that no connection reaches.
const NO_DRAIN_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// How long to wait for request tasks to end after their connection has closed.
const TASK_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a connection until it ends.
pub(super) async fn serve<S>(
    context: Arc<ConnectionContext>,
    service: S,
    settings: &H3Settings,
    drain: &Drain,
) where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let _connection_guard = OpenConnectionGuard::open(&context.observer, Transport::H3);
    let adapter = bbq_http3::Connection::new(&context.connection, HEADER_BYTES_MAX);
    // Without a timeout, a client that grants no unidirectional streams would block `build` forever.
    let setup_deadline = Instant::now() + Duration::from_millis(settings.handshake_timeout_ms);
    let mut builder = h3::server::builder();
    builder.max_field_section_size(HEADER_BYTES_MAX).send_grease(false);
    let h3_connection = tokio::select! {
        result = timeout_at(setup_deadline, Box::pin(builder.build(adapter))) => {
            result.ok().and_then(Result::ok).map(Box::new)
        }
        () = context.slot.evicted() => None,
    };
    let Some(h3) = h3_connection else {
        close(&context.connection, Code::H3_NO_ERROR, b"no control stream");
        return;
    };
    let mut server =
        ServerConnection { h3, goaway_id: None, context: Arc::clone(&context), service, next_stream_id: 0 };
    let serve_and_drain = async {
        tokio::select! {
            biased;
            () = drain.begun_or(context.peer.expires_at) => {}
            () = context.slot.overdue(Duration::from_millis(settings.authentication_timeout_ms)) => {}
            () = server.serve_calls() => return,
        }
        // Boxed to keep the future of every connection small.
        Box::pin(server.drain(Duration::from_millis(settings.drain_ms))).await;
        context.record_end_by_server();
    };
    tokio::select! {
        biased;
        () = context.slot.evicted() => {
            context.record_end_by_server();
            let reason = b"evicted for another connection, or the client certificate is no longer trusted";
            close(&context.connection, Code::H3_NO_ERROR, reason);
        }
        () = serve_and_drain => {}
        never = context.flow_control.run() => match never {},
    }
    Box::pin(server.close()).await;
}

struct ServerConnection<S> {
    h3: Box<h3::server::Connection<bbq_http3::Connection, Bytes>>,
    /// The id in the last GOAWAY.
    goaway_id: Option<StreamId>,
    context: Arc<ConnectionContext>,
    service: S,
    /// The stream id after the last accepted request. Request stream ids step by 4 (RFC 9000 §2.1).
    next_stream_id: u64,
}

impl<S> ServerConnection<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    /// Serves calls until the connection ends. If it is retired, or its stream table is oversized, the client is asked
    /// to make further calls on a new connection. The open calls may take any time, because ending a stream would cost
    /// its leases.
    async fn serve_calls(&mut self) {
        let context = Arc::clone(&self.context);
        tokio::select! {
            biased;
            () = self.accept_all() => return,
            () = Box::pin(context.flow_control.table.until_oversized(|| context.calls.len())) => {}
            () = context.retired.cancelled() => {}
        }
        Box::pin(self.drain(NO_DRAIN_TIMEOUT)).await;
        context.record_end_by_server();
    }

    /// Spawns a task for each request, until the connection is lost, or the client has sent GOAWAY and all
    /// calls have ended. Cancel safe.
    async fn accept_all(&mut self) {
        let context = Arc::clone(&self.context);
        let mut next_stream = pin!(context.connection.accept_bi());
        let mut calls_finished = pin!(context.calls.wait());
        poll_fn(|cx| {
            while let Poll::Ready(accepted) = next_stream.as_mut().poll(cx) {
                let Ok((send, recv)) = accepted else { return Poll::Ready(()) };
                self.spawn_request(send, recv);
                next_stream.set(context.connection.accept_bi());
            }
            // This drives h3's control stream, and lets h3 close the connection for a request that broke the
            // protocol. It yields no streams, because h3 gets those in `spawn_request`.
            match self.h3.poll_accept_request_stream(cx) {
                Poll::Pending => Poll::Pending,
                // The client has sent GOAWAY.
                Poll::Ready(Ok(_)) => {
                    context.calls.close();
                    calls_finished.as_mut().poll(cx)
                }
                Poll::Ready(Err(_)) => Poll::Ready(()),
            }
        })
        .await;
    }

    /// Hands a new stream to h3, and starts the task that serves its request.
    fn spawn_request(&mut self, mut send: quinn::SendStream, mut recv: quinn::RecvStream) {
        let context = &self.context;
        let id = u64::from(send.id());
        let is_before_goaway = self.goaway_id.is_none_or(|goaway_id| id < goaway_id.into_inner());
        let guard = if is_before_goaway { context.admit_stream() } else { None };
        let Some(guard) = guard else {
            // These fail only if the stream has already ended.
            _ = send.reset(quic_code(Code::H3_REQUEST_REJECTED));
            _ = recv.stop(quic_code(Code::H3_REQUEST_REJECTED));
            return;
        };
        self.next_stream_id = id + 4;
        let table_full = context.flow_control.record_stream(context.calls.len()).err().map(Box::new);
        let stream = RequestStream::new(send, recv, guard);
        let handle = stream.send_handle();
        let resolver = Box::new(self.h3.create_resolver(FrameStream::new(BufRecvStream::new(stream))));
        let call = request::run(Arc::clone(context), self.service.clone(), resolver, handle, table_full);
        context.calls.spawn(movable(call));
    }

    /// Sends GOAWAY and rejects requests from `id` on. Returns `None` if the connection is lost.
    async fn send_goaway(&mut self, id: u64) -> Option<()> {
        self.h3.inner.shutdown(&mut self.goaway_id, id.try_into().ok()?).await.ok()
    }

    /// Sends a provisional GOAWAY, accepts requests in transit, sends the final GOAWAY, and waits up to
    /// `drain_timeout` for the calls to finish.
    async fn drain(&mut self, drain_timeout: Duration) {
        let deadline = Instant::now() + drain_timeout;
        let grace = (self.context.connection.rtt() + GRACE_MARGIN).min(GRACE_MAX).min(drain_timeout);
        if self.send_goaway(self.next_stream_id + 4 * GRACE_STREAMS).await.is_none() {
            return;
        }
        tokio::select! {
            () = sleep(grace) => {}
            () = self.accept_all() => return,
        }
        if self.send_goaway(self.next_stream_id).await.is_none() {
            return;
        }
        let calls = self.context.calls.clone();
        calls.close();
        // The client must read the last response and the GOAWAY before the connection closes. quic-go discards what
        // it has not read by then, and a client could not tell that a late request was not processed.
        let calls_finished = async move {
            calls.wait().await;
            sleep(grace).await;
        };
        tokio::select! {
            () = calls_finished => {}
            () = self.accept_all() => {}
            () = sleep_until(deadline) => {}
        }
    }

    /// Closes the connection, which aborts any remaining calls. If no calls remain, this first waits for the
    /// last responses to be acknowledged.
    async fn close(self) {
        let Self { h3, context, .. } = self;
        let calls = &context.calls;
        calls.close();
        if context.connection.close_reason().is_none() {
            if calls.is_empty() {
                let acknowledged = context.unacknowledged.wait(Instant::now() + GRACE_MAX);
                context.slot.eviction_token().run_until_cancelled_owned(acknowledged).await;
            }
            close(&context.connection, Code::H3_NO_ERROR, b"bye");
        }
        // Every call ends with its connection, unless its handler is blocking the thread.
        if timeout_at(Instant::now() + TASK_EXIT_TIMEOUT, calls.wait()).await.is_err() {
            tracing::warn!(
                calls = calls.len(),
                "calls are still running after their connection closed; a handler is blocking"
            );
        }
        drop(h3);
    }
}
