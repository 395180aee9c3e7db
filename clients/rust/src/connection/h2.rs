//! One HTTP/2 connection (RFC 9113), on the `h2` crate.
//!
//! Invariants:
//! - Dropping a call's future or its response body resets the stream immediately.
//! - The connection stays open while it has calls, even after the channel has stopped using it.
//!
//! Measured with `bbq bench` on two cores, this carries 1.24 times as many single-message calls as hyper's
//! client (`hyper::client::conn::http2`) with the same settings. Batches are equally fast.

use std::future::poll_fn;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bbq_http3::gather::gather_writes;
use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use h2::client::{Builder, SendRequest};
use h2::{Reason, RecvStream};
use http::{Request, Response, Uri};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tonic::body::Body;

use super::socket::Socket;
use super::target::Target;
use super::tcp_liveness::Liveness;
use crate::Error;
use crate::error::{CallError, SendError, describe_certificate_rejection, root_cause};

/// The receive window of a stream, in bytes.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// The receive window of the connection, in bytes.
const CONNECTION_WINDOW: u32 = 32 * 1024 * 1024;
/// The largest frame that the server may send. The server writes each frame separately, so large frames save
/// system calls, but on a slow link other responses wait for a whole one. This size fits in one TLS write.
/// The default is 16 KiB.
const FRAME_BYTES_MAX: u32 = 63 << 10;
/// The largest DATA frame that the client sends. h2 switches between streams only after a whole frame.
const SENT_FRAME_BYTES_MAX: usize = 32 << 10;
/// The size limit for a response's headers, and for its trailers.
const HEADER_BYTES_MAX: u32 = 64 * 1024;
/// The stream limit assumed until the server's SETTINGS arrive (RFC 9113 §6.5.2 recommends at least 100).
const INITIAL_STREAMS_MAX: usize = 100;
/// How many reset streams are remembered, so that late frames on them are ignored (RFC 9113 §5.1).
const RESET_STREAMS_MAX: usize = 1024;
/// The limit of `Connection::reply_timeout`. A node of a cluster gets less, a third of its idle timeout.
const REPLY_TIMEOUT_MAX: Duration = Duration::from_secs(1);
/// How long the socket of a silent connection stays open. The server takes a closed socket for a crash, and
/// it may see the close well before a new connection gets through. Silence costs a session nothing.
const SILENT_SOCKET_LINGER: Duration = Duration::from_secs(60);

/// An established HTTP/2 connection.
pub(super) struct Connection {
    /// Opens the stream of each call. Calls wait for this lock while the stream limit is reached. A call that
    /// is dropped while it waits is never sent.
    sender: Arc<Mutex<SendRequest<Bytes>>>,
    origin: Uri,
    close_state: Arc<CloseState>,
    pub(super) liveness: Liveness,
    /// How long a ping with no data ahead of it may take before the connection is suspect.
    reply_timeout: Duration,
}

/// Whether the connection has stopped accepting calls, and why.
#[derive(Default)]
struct CloseState {
    is_closed: AtomicBool,
    /// Why the connection closed. It is recorded here because, when the connection is dropped, h2 reports
    /// only "broken pipe" to its streams.
    cause: OnceLock<String>,
}

impl Connection {
    /// Starts HTTP/2 on `socket`. The caller applies the timeout.
    pub(super) async fn connect(
        target: &Target,
        socket: impl Future<Output = io::Result<Socket>>,
    ) -> Result<Self, Error> {
        let connect_error = |reason| Error::Connect { url: target.url.clone(), reason };
        let origin =
            Uri::try_from(target.address.origin()).map_err(|error| connect_error(root_cause(&error)))?;
        let socket = socket.await.map_err(|error| connect_error(root_cause(&error)))?;
        let (sender, connection) = connection_builder()
            .handshake(socket.clone())
            .await
            .map_err(|error| connect_error(root_cause(&error)))?;
        let close_state = Arc::<CloseState>::default();
        let liveness = socket.liveness.clone();
        let reply_timeout = REPLY_TIMEOUT_MAX.min(target.idle_timeout / 3);
        tokio::spawn(drive_connection(connection, socket, Arc::clone(&close_state), target.keep_alive()));
        Ok(Self { sender: Arc::new(Mutex::new(sender)), origin, close_state, liveness, reply_timeout })
    }

    /// How long a ping may take before the connection is suspect.
    pub(super) fn reply_timeout(&self) -> Duration {
        self.reply_timeout + self.liveness.extra_time()
    }

    /// Whether the connection accepts new calls.
    pub(super) fn is_alive(&self) -> bool {
        !self.close_state.is_closed.load(Ordering::Relaxed)
    }

    /// Makes one call. Every request is a single message, so its body is collected and sent at once.
    ///
    /// Cancel safe: dropping the future cancels the call on the wire.
    pub(super) async fn send(&self, request: Request<Body>) -> Result<Response<Body>, SendError> {
        let (mut head, body) = request.into_parts();
        let mut message = body.collect().await.map_err(|status| SendError::Failed(status.into()))?.to_bytes();
        let mut uri = self.origin.clone().into_parts();
        uri.path_and_query = head.uri.path_and_query().cloned();
        let uri =
            Uri::from_parts(uri).map_err(|error| SendError::Failed(Error::internal(root_cause(&error))))?;

        let mut sender = Arc::clone(&self.sender).lock_owned().await;
        if let Err(error) = poll_fn(|cx| sender.poll_ready(cx)).await {
            let send_error = self.fail_connection(&error);
            let unsent = Request::from_parts(head, Body::new(Full::new(message)));
            // If the server rejected our certificate, a new connection would fail too.
            let is_certificate_rejected =
                describe_certificate_rejection(&self.close_state.describe(&error)).is_some();
            return Err(if is_certificate_rejected { send_error } else { SendError::Closing(unsent) });
        }
        head.uri = uri;
        let (response, mut send_stream) = sender
            .send_request(Request::from_parts(head, ()), false)
            .map_err(|error| self.fail_connection(&error))?;
        // If sending fails, the response future reports why.
        while message.len() > SENT_FRAME_BYTES_MAX {
            _ = send_stream.send_data(message.split_to(SENT_FRAME_BYTES_MAX), false);
        }
        _ = send_stream.send_data(message, true);
        drop(send_stream);
        release_when_open(sender);

        let (head, mut recv_stream) = response.await.map_err(|error| self.fail_call(&error))?.into_parts();
        let close_state = Arc::clone(&self.close_state);
        let body = stream::poll_fn(move |cx| match ready!(poll_frame(&mut recv_stream, cx)) {
            // The server completed its response before it had read the whole request (RFC 9113 §8.1).
            Err(error) if error.is_reset() && error.reason() == Some(Reason::NO_ERROR) => Poll::Ready(None),
            // Once the response has begun, the call counts as processed, even after REFUSED_STREAM.
            frame => Poll::Ready(
                frame
                    .map_err(|error| close_state.call_error(&error).mark_maybe_processed().into_status())
                    .transpose(),
            ),
        });
        Ok(Response::from_parts(head, Body::new(StreamBody::new(body))))
    }

    /// Converts the error of a call that got no response. A reset concerns only its stream (RFC 9113
    /// §5.4.2): a proxy resets the calls for a cluster that is down, and still serves the other namespaces.
    fn fail_call(&self, error: &h2::Error) -> SendError {
        if error.is_reset() {
            SendError::Failed(self.close_state.call_error(error))
        } else {
            self.fail_connection(error)
        }
    }

    /// Marks the connection as closed and converts `error`.
    fn fail_connection(&self, error: &h2::Error) -> SendError {
        self.close_state.is_closed.store(true, Ordering::Relaxed);
        SendError::Failed(self.close_state.call_error(error))
    }
}

impl CloseState {
    fn describe(&self, error: &h2::Error) -> String {
        if error.reason() == Some(Reason::NO_ERROR) {
            return "the server closed it".to_owned();
        }
        self.cause.get().filter(|_| error.is_io()).cloned().unwrap_or_else(|| root_cause(error))
    }

    /// Converts a stream's failure into the caller's error.
    fn call_error(&self, error: &h2::Error) -> Error {
        if error.is_io() || error.is_go_away() {
            return Error::unavailable(format!("the connection was lost: {}", self.describe(error)));
        }
        match error.reason().filter(|_| error.is_remote()) {
            Some(Reason::REFUSED_STREAM) => {
                Error::unprocessed("the server did not process the call (REFUSED_STREAM)")
            }
            Some(Reason::CANCEL) => Error::Cancelled(CallError::local("the server cancelled the call")),
            Some(Reason::ENHANCE_YOUR_CALM) => Error::ResourceExhausted(CallError::local(
                "the server is overloaded and ended the call (ENHANCE_YOUR_CALM); slow down",
            )),
            Some(Reason::INTERNAL_ERROR) => Error::unavailable("the server or a proxy reset the call"),
            _ => Error::internal(format!("the call was reset: {}", self.describe(error))),
        }
    }
}

/// Releases the lock on `sender` once the stream is open. `SendRequest` keeps a reference to a queued stream
/// until it is polled again, and until then dropping the call would not reset the stream.
fn release_when_open(mut sender: OwnedMutexGuard<SendRequest<Bytes>>) {
    if sender.poll_ready(&mut Context::from_waker(Waker::noop())).is_pending() {
        tokio::spawn(poll_fn(move |cx| sender.poll_ready(cx)));
    }
}

fn connection_builder() -> Builder {
    let mut builder = Builder::new();
    builder
        .enable_push(false)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .initial_max_send_streams(INITIAL_STREAMS_MAX)
        // Frames may still arrive on a stream that we have reset. By default h2 counts them as errors, and
        // closes the connection, with all its subscriptions, at the 1024th.
        .max_concurrent_reset_streams(RESET_STREAMS_MAX)
        .max_local_error_reset_streams(None);
    builder
}

fn poll_frame(
    recv_stream: &mut RecvStream,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
    if let Some(data) = ready!(recv_stream.poll_data(cx)).transpose()? {
        // Fails only if the stream has ended.
        _ = recv_stream.flow_control().release_capacity(data.len());
        return Poll::Ready(Ok(Some(Frame::data(data))));
    }
    recv_stream.poll_trailers(cx).map_ok(|trailers| trailers.map(Frame::trailers))
}

/// Drives the connection until it fails, or until its handle and its last call have been dropped.
async fn drive_connection(
    mut connection: h2::client::Connection<Socket>,
    socket: Socket,
    close_state: Arc<CloseState>,
    ping_interval: Duration,
) {
    let pings = connection.ping_pong();
    let io_loop = poll_fn(|cx| match connection.poll_unpin(cx) {
        Poll::Ready(result) => Poll::Ready(result.err().map(|error| root_cause(&error))),
        Poll::Pending => match socket.poll_send(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Some(root_cause(&error))),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        },
    });
    let mut is_silent = false;
    let cause = tokio::select! {
        biased;
        cause = gather_writes(io_loop) => cause,
        () = socket.liveness.keep_alive(pings, ping_interval) => {
            is_silent = true;
            Some("the server stopped responding".to_owned())
        }
    };
    // Record the cause before `connection` is dropped, which fails its calls.
    if let Some(cause) = socket.clone().take_read_error().or(cause) {
        _ = close_state.cause.set(cause);
    }
    close_state.is_closed.store(true, Ordering::Relaxed);
    drop(connection);
    if is_silent {
        tokio::time::sleep(SILENT_SOCKET_LINGER).await;
    }
}
