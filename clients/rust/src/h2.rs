//! HTTP/2: one connection and the calls on it.
//!
//! It decides when a silent server counts as dead, and what a stream's failure means to the caller. It never reconnects and
//! knows nothing of messages.
//!
//! Always true: a call lives in its future and then in its response body; dropping either cancels it on the wire at
//! once. The connection stays open while a call is on it, even after it was retired.

use std::{
    future::{pending, poll_fn},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bbq_http3::gather::gathering;
use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use h2::{
    Ping, PingPong, Reason, RecvStream,
    client::{Builder, Connection, SendRequest},
};
use http::{Request, Response, Uri};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::{sleep_until, timeout},
};
use tonic::body::Body;

use crate::{
    Error,
    alert::client_certificate_refused,
    connect::Unsent,
    error::{Refusal, root},
    retry::after_doubt,
    target::Target,
    tcp::Socket,
};

/// The most unread bytes on one stream.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// The most unread bytes on all streams together.
const CONNECTION_WINDOW: u32 = 32 * 1024 * 1024;
/// The server writes each frame by itself, so a batch should need few. HTTP/2's default is 16 KiB.
const FRAME_BYTES_MAX: u32 = 256 << 10;
/// The largest headers and trailers of a response.
const HEADER_BYTES_MAX: u32 = 64 * 1024;
/// Calls that may be open before the server has said how many it takes.
const FIRST_STREAMS_MAX: usize = 100;
/// Cancelled streams that are remembered, so that what still comes for them is ignored without an answer.
const RESET_STREAMS: usize = 1024;

/// A connection that calls can be made on.
pub(crate) struct Link {
    /// Calls wait here while the server takes no more streams. One that is dropped meanwhile never reaches the wire.
    sender: Arc<Mutex<SendRequest<Bytes>>>,
    origin: Uri,
    loss: Arc<Loss>,
}

/// How a connection has ended, or stopped taking calls.
#[derive(Default)]
struct Loss {
    is_lost: AtomicBool,
    /// h2 tells the calls of a connection that was dropped only "broken pipe".
    cause: OnceLock<String>,
}

impl Link {
    /// Connects. The caller bounds the time.
    pub(crate) async fn connect(target: &Target) -> Result<Self, Error> {
        let failed = |reason| Error::Connect { url: target.url.clone(), reason };
        let origin = Uri::try_from(target.place.origin()).map_err(|error| failed(root(&error)))?;
        let socket = Socket::connect(&target.place).await.map_err(|error| failed(root(&error)))?;
        let (sender, connection) =
            settings().handshake(socket.clone()).await.map_err(|error| failed(root(&error)))?;
        let loss = Arc::<Loss>::default();
        tokio::spawn(run(connection, socket, Arc::clone(&loss), target.silence_max));
        Ok(Self { sender: Arc::new(Mutex::new(sender)), origin, loss })
    }

    /// Whether another call may be made here.
    pub(crate) fn is_alive(&self) -> bool {
        !self.loss.is_lost.load(Ordering::Relaxed)
    }

    /// Makes one call. Its request is one message, so it goes in one piece.
    ///
    /// Cancel safe: dropping the future cancels the call on the wire.
    pub(crate) async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Unsent> {
        let (mut head, body) = request.into_parts();
        let message = body.collect().await.map_err(|status| Unsent::Failed(status.into()))?.to_bytes();
        let mut uri = self.origin.clone().into_parts();
        uri.path_and_query = head.uri.path_and_query().cloned();
        let uri = Uri::from_parts(uri).map_err(|error| Unsent::Failed(Error::internal(root(&error))))?;

        let mut sender = Arc::clone(&self.sender).lock_owned().await;
        if let Err(error) = poll_fn(|cx| sender.poll_ready(cx)).await {
            let failed = self.failed(&error);
            let untouched = Request::from_parts(head, Body::new(Full::new(message)));
            // Another connection would be refused, too.
            let is_refused = client_certificate_refused(&self.loss.why(&error)).is_some();
            return Err(if is_refused { failed } else { Unsent::Retired(untouched) });
        }
        head.uri = uri;
        let (response, mut upload) =
            sender.send_request(Request::from_parts(head, ()), false).map_err(|error| self.failed(&error))?;
        // The response says what a failure means.
        _ = upload.send_data(message, true);
        drop(upload);
        release_when_open(sender);

        let (head, mut frames) = response.await.map_err(|error| self.failed(&error))?.into_parts();
        let loss = Arc::clone(&self.loss);
        let body = stream::poll_fn(move |cx| match ready!(poll_frame(&mut frames, cx)) {
            // The server has answered before it had the whole request.
            Err(error) if error.is_reset() && error.reason() == Some(Reason::NO_ERROR) => Poll::Ready(None),
            // A server that has begun to answer has taken the call, whatever it says now.
            frame => {
                Poll::Ready(frame.map_err(|error| after_doubt(loss.error(&error)).into_status()).transpose())
            }
        });
        Ok(Response::from_parts(head, Body::new(StreamBody::new(body))))
    }

    /// Retires the connection: a server that works answers each call, if only with a status.
    fn failed(&self, error: &h2::Error) -> Unsent {
        self.loss.is_lost.store(true, Ordering::Relaxed);
        Unsent::Failed(self.loss.error(error))
    }
}

impl Loss {
    fn why(&self, error: &h2::Error) -> String {
        if error.reason() == Some(Reason::NO_ERROR) {
            return "the server closed it".to_owned();
        }
        self.cause.get().filter(|_| error.is_io()).cloned().unwrap_or_else(|| root(error))
    }

    /// Converts a stream's failure into the caller's error.
    fn error(&self, error: &h2::Error) -> Error {
        if error.is_io() || error.is_go_away() {
            return Error::unavailable(format!("the connection was lost: {}", self.why(error)));
        }
        match error.reason().filter(|_| error.is_remote()) {
            Some(Reason::REFUSED_STREAM) => {
                Error::unprocessed("the server did not take the call (REFUSED_STREAM)")
            }
            Some(Reason::CANCEL) => Error::Cancelled(Refusal::local("the server cancelled the call")),
            Some(Reason::ENHANCE_YOUR_CALM) => Error::ResourceExhausted(Refusal::local(
                "the server is overloaded and ended the call (ENHANCE_YOUR_CALM); slow down",
            )),
            Some(Reason::INTERNAL_ERROR) => {
                Error::unavailable("the server, or a proxy before it, broke the call off")
            }
            _ => Error::internal(format!("the call broke off: {}", self.why(error))),
        }
    }
}

/// The sender holds on to a stream that had to wait, until it is polled again. Until then, nobody could cancel that stream.
fn release_when_open(mut sender: OwnedMutexGuard<SendRequest<Bytes>>) {
    if sender.poll_ready(&mut Context::from_waker(Waker::noop())).is_pending() {
        tokio::spawn(poll_fn(move |cx| sender.poll_ready(cx)));
    }
}

fn settings() -> Builder {
    let mut builder = Builder::new();
    builder
        .enable_push(false)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .initial_max_send_streams(FIRST_STREAMS_MAX)
        // The server may still send frames on a stream before it sees the cancel. That is not its fault.
        // By default the 1024th such frame closes the connection, with all its subscriptions.
        .max_concurrent_reset_streams(RESET_STREAMS)
        .max_local_error_reset_streams(None);
    builder
}

fn poll_frame(
    frames: &mut RecvStream,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
    if let Some(data) = ready!(frames.poll_data(cx)).transpose()? {
        // It fails only for a stream that has ended.
        _ = frames.flow_control().release_capacity(data.len());
        return Poll::Ready(Ok(Some(Frame::data(data))));
    }
    frames.poll_trailers(cx).map_ok(|trailers| trailers.map(Frame::trailers))
}

/// Reads and writes until the connection breaks, or its link and its last call are gone.
async fn run(mut connection: Connection<Socket>, socket: Socket, loss: Arc<Loss>, silence_max: Duration) {
    let pings = connection.ping_pong();
    let exchange = poll_fn(|cx| match connection.poll_unpin(cx) {
        Poll::Ready(ended) => Poll::Ready(ended.err().map(|error| root(&error))),
        Poll::Pending => match socket.poll_send(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Some(root(&error))),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        },
    });
    let cause = tokio::select! {
        biased;
        cause = gathering(exchange) => cause,
        () = silence(pings, &socket, silence_max) => Some("no sign of life".to_owned()),
    };
    // Before the connection is dropped, which fails its calls.
    if let Some(cause) = socket.read_error().or(cause) {
        _ = loss.cause.set(cause);
    }
    loss.is_lost.store(true, Ordering::Relaxed);
}

/// Ends when a server that was quiet doesn't answer a ping.
async fn silence(pings: Option<PingPong>, socket: &Socket, silence_max: Duration) {
    let Some(mut pings) = pings else { return pending().await };
    let (quiet_max, answer_max) = (silence_max.mul_f32(0.3), silence_max.mul_f32(0.7));
    loop {
        let heard_at = socket.heard_at();
        sleep_until(heard_at + quiet_max).await;
        let is_quiet = socket.heard_at() == heard_at;
        if is_quiet && !matches!(timeout(answer_max, pings.ping(Ping::opaque())).await, Ok(Ok(_))) {
            return;
        }
    }
}
