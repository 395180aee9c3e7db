//! One gRPC call over HTTP/2. Its task races the response against the client's reset.
//!
//! Invariants:
//! - When the client resets the stream or the connection ends, the handler's future and the response body are
//!   dropped immediately.
//! - An incomplete request body fails with ABORTED, whatever code the client reset it with.
//! - A panic before the response becomes an INTERNAL status.
//! - The next frame of a response is polled only when flow control has let the previous one through.
//! - A response that is complete before its request is followed by `RST_STREAM` with `NO_ERROR` (RFC 9113
//!   §8.1). Some versions of curl then drop the response, so a request with a `content-length`, which gRPC
//!   libraries do not send, first gets some time to finish.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bbq_limits::{ReceiveWindow, RequestMeter, TableFull};
use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::header::{ALT_SVC, CONTENT_LENGTH};
use http::{HeaderValue, Request, Response};
use http_body::Frame;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tower_service::Service;

use crate::body::{self, FramePoll, ResetSignal};
use crate::discard::{Allowance, discard};
use crate::early_cancels::{EarlyCancelLimiter, OpenCall};
use crate::observer::{OpenStreamGuard, TransportObserver};
use crate::peer::PeerInfo;
use crate::slots::ConnectionSlot;
use crate::tcp_liveness::MayBeBusy;
use crate::{BoxError, grpc};

/// How long the rest of a request is read and discarded after its response, and how long the last frame of a
/// response may wait for flow control.
const LINGER_TIME: Duration = Duration::from_secs(3);

/// The state that the calls of one connection share.
pub(super) struct CallContext {
    pub(super) peer: PeerInfo,
    pub(super) slot: Arc<ConnectionSlot>,
    pub(super) window: Arc<ReceiveWindow>,
    pub(super) send_buffer_bytes: usize,
    pub(super) alt_svc: Option<HeaderValue>,
    pub(super) observer: Arc<dyn TransportObserver>,
    pub(super) early_cancels: EarlyCancelLimiter,
    /// Cancelled when the connection exceeds its rate of early cancels before it has authenticated.
    pub(super) cancel_rate_exceeded: CancellationToken,
    /// Cancelled when it does so afterwards. It then takes no further calls.
    pub(super) retired: CancellationToken,
    /// Whether any response has had [`MayBeBusy`].
    pub(super) may_be_busy: AtomicBool,
}

impl CallContext {
    /// Records that the client has cancelled a call before its response.
    fn record_cancel(&self, call: &OpenCall) {
        match self.early_cancels.record(call, Instant::now()) {
            Ok(()) => {}
            Err(_) if self.slot.is_authenticated() => self.retired.cancel(),
            Err(_) => self.cancel_rate_exceeded.cancel(),
        }
    }
}

/// Serves one call. Ends promptly when the client or the connection is gone.
pub(super) async fn run<S>(
    context: Arc<CallContext>,
    service: S,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) where
    S: Service<Request<Body>, Response = Response<Body>, Error: Into<BoxError>>,
{
    let call = OpenCall::new();
    let _stream_guard = OpenStreamGuard::open(&context.observer, context.peer.transport);
    let (on_unread, unread) = request.headers().contains_key(CONTENT_LENGTH).then(oneshot::channel).unzip();
    let mut request = request.map(|stream| {
        Body::new(RequestBody { stream: Some(stream), meter: context.window.meter(), on_unread })
    });
    context.peer.insert_into(request.extensions_mut());
    context.slot.insert_into(request.extensions_mut());
    call.insert_into(request.extensions_mut());
    request.extensions_mut().insert(Arc::clone(&context.window));
    // The refusal of a call beyond a full table must not keep a spare stream.
    let linger_time =
        if request.extensions().get::<TableFull>().is_some() { Duration::ZERO } else { LINGER_TIME };
    // Boxed, so that a stream does not keep the memory of this large future.
    let response = AssertUnwindSafe(Box::pin(grpc::call(service, request))).catch_unwind();
    let response = tokio::select! {
        biased;
        result = response => {
            result.unwrap_or_else(|_panic| Status::internal("the handler panicked").into_http())
        }
        reset = poll_fn(|cx| respond.poll_reset(cx)) => {
            // An error is the end of the connection, which is not the doing of each caller on it.
            if reset.is_ok() {
                context.record_cancel(&call);
            }
            return;
        }
    };
    let (mut head, body) = response.into_parts();
    if let Some(alt_svc) = &context.alt_svc {
        head.headers.insert(ALT_SVC, alt_svc.clone());
    }
    if head.extensions.get::<MayBeBusy>().is_some() {
        context.may_be_busy.store(true, Ordering::Relaxed);
    }
    let reset_signal = head.extensions.remove::<ResetSignal>();
    let is_complete = http_body::Body::is_end_stream(&body);
    let is_refusal = is_complete || !head.status.is_success();
    let Ok(stream) = respond.send_response(Response::from_parts(head, ()), is_complete) else {
        // The handler saw the reset first, as an error of the request's body.
        return context.record_cancel(&call);
    };
    drop(call);
    // Dropping an unfinished stream resets it.
    let write = write_body(stream, body, context.send_buffer_bytes, linger_time);
    if !is_refusal {
        // Only a refusal lingers. Unread data would block the connection's window during a longer response.
        drop(unread);
        ResetSignal::race(reset_signal, pin!(write)).await;
        return;
    }
    // A refusal holds no permit, so only this timeout bounds how many can pile up.
    let write = (!is_complete).then_some(write);
    let finish = async {
        if let Some(write) = write {
            write.await;
        }
        if let Some(unread) = unread
            && let Ok(stream) = unread.await
        {
            let rest = stream::unfold(stream, async |mut stream| {
                let data = stream.data().await?;
                _ = stream.flow_control().release_capacity(data.as_ref().map_or(0, Bytes::len));
                Some((data, stream))
            });
            discard(rest, Allowance::WHOLE_REQUEST).await;
        }
    };
    _ = Box::pin(timeout(linger_time, finish)).await;
}

/// Sends `body` to its end. Returns `None` if the stream is reset first, or if the last frame stays unread for
/// `linger_time`.
async fn write_body(
    mut stream: SendStream<Bytes>,
    mut body: Body,
    buffer_bytes: usize,
    linger_time: Duration,
) -> Option<()> {
    loop {
        let next = poll_fn(|cx| match stream.poll_reset(cx) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => body::poll(&mut body, cx).map(Some),
        });
        let data = match next.await?.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => data,
            Some(Ok(Err(frame))) => return stream.send_trailers(frame.into_trailers().ok()?).ok(),
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return None;
            }
            None => return stream.send_data(Bytes::new(), true).ok(),
        };
        let write = write_data(&mut stream, data, buffer_bytes);
        if http_body::Body::is_end_stream(&body) {
            // The call has released its permits, so only this timeout bounds how many such streams can pile up.
            Box::pin(timeout(linger_time, write)).await.ok()??;
        } else {
            write.await?;
        }
    }
}

async fn write_data(stream: &mut SendStream<Bytes>, mut data: Bytes, buffer_bytes: usize) -> Option<()> {
    while !data.is_empty() {
        stream.reserve_capacity(data.len().min(buffer_bytes));
        while stream.capacity() == 0 {
            poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
        }
        let piece = data.split_to(stream.capacity().min(data.len()));
        stream.send_data(piece, false).ok()?;
    }
    Some(())
}

/// The body for the handler. It returns flow-control credit as it is read, and skips trailers.
struct RequestBody {
    /// `None` only during the drop.
    stream: Option<RecvStream>,
    meter: RequestMeter,
    /// Takes the stream if the body is dropped before its end.
    on_unread: Option<oneshot::Sender<RecvStream>>,
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let unread = self.stream.take().filter(|stream| !stream.is_end_stream());
        if let Some((on_unread, stream)) = self.on_unread.take().zip(unread) {
            _ = on_unread.send(stream);
        }
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        let Self { stream: Some(stream), meter, .. } = self.get_mut() else { return Poll::Ready(None) };
        Poll::Ready(ready!(stream.poll_data(cx)).map(|data| {
            // tonic would treat CANCELLED as a clean end of the body.
            let data =
                data.map_err(|error| Status::aborted(format!("the request body is incomplete: {error}")))?;
            // First, so that credit which the window gives up is not announced again.
            meter.record(&data);
            _ = stream.flow_control().release_capacity(data.len());
            Ok(Frame::data(data))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.as_ref().is_none_or(RecvStream::is_end_stream)
    }
}
