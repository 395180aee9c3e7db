//! The request body of an HTTP/3 call, and detection of the client's RESET_STREAM.
//!
//! The handler may read the body from another task while the request task watches for a reset. quinn keeps
//! only one waker per stream, so both tasks register their wakers in [`UploadWakers`].
//!
//! Invariants:
//! - An incomplete body fails with ABORTED, because tonic would treat CANCELLED as a clean end.
//! - A reset is detected even while the body is not being read, unless unread data precedes it.
//! - The body ends only when the stream does. Trailers are discarded.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker, ready};

use bbq_http3::{RecvHalf, StreamFailure};
use bbq_limits::RequestMeter;
use bytes::{Buf as _, Bytes};
use futures_util::stream;
use futures_util::task::AtomicWaker;
use h3::error::Code;
use http::{HeaderMap, header};
use http_body::{Body, Frame, SizeHint};
use tonic::Status;

use crate::discard::{Allowance, discard};

/// The receiving side of a call, shared by the request task and the handler's body.
pub(super) struct Upload {
    state: Mutex<UploadState>,
    wakers: Arc<UploadWakers>,
    /// Wakes both wakers in `wakers`. It is the only waker that quinn sees.
    waker: Waker,
}

struct UploadState {
    stream: h3::server::RequestStream<RecvHalf, Bytes>,
    phase: UploadPhase,
    /// Data that was read in search of a reset, and that the handler has not taken yet.
    read_ahead: Option<Bytes>,
    /// The bytes still expected according to `content-length`, if the request has one.
    expected_bytes: Option<u64>,
    /// Whether the call has ended. If so, further reads by the handler fail.
    closed: bool,
}

#[derive(Default)]
struct UploadWakers {
    /// Wakes the task that reads the request body.
    body: AtomicWaker,
    /// Wakes the request task, which watches for a reset.
    request_task: AtomicWaker,
}

impl Wake for UploadWakers {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.body.wake();
        self.request_task.wake();
    }
}

enum UploadPhase {
    Data,
    /// The data has ended, but the stream has not.
    Trailers,
    Done,
    Failed(StreamFailure),
}

impl Upload {
    pub(super) fn new(stream: h3::server::RequestStream<RecvHalf, Bytes>, headers: &HeaderMap) -> Arc<Self> {
        let expected_bytes = headers
            .get(header::CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok())
            .and_then(|value| value.parse().ok());
        let state =
            UploadState { stream, phase: UploadPhase::Data, read_ahead: None, expected_bytes, closed: false };
        let wakers = Arc::<UploadWakers>::default();
        let waker = Waker::from(Arc::clone(&wakers));
        Arc::new(Self { state: Mutex::new(state), wakers, waker })
    }

    /// The body for the handler.
    pub(super) fn body(self: &Arc<Self>, meter: RequestMeter) -> tonic::body::Body {
        tonic::body::Body::new(RequestBody { upload: Arc::clone(self), meter })
    }

    /// Resolves when the client resets the stream or violates HTTP/3 on it. Never resolves after a complete
    /// body.
    ///
    /// This reads only one chunk ahead, so it cannot see a reset that follows unread data. quinn's
    /// `received_reset` could see it, but has two bugs if the rest of the stream is then read without
    /// blocking: it leaks its waker, and it panics in debug builds.
    pub(super) fn poll_cancelled(&self, cx: &mut Context<'_>) -> Poll<StreamFailure> {
        self.wakers.request_task.register(cx.waker());
        let mut state = self.lock();
        match ready!(state.poll_data(&mut Context::from_waker(&self.waker))) {
            Ok(data) => {
                state.read_ahead = data;
                Poll::Pending
            }
            // The handler sees this error in the body, and may still respond with a status.
            Err(StreamFailure::Truncated | StreamFailure::Stopped) => Poll::Pending,
            Err(failure) => Poll::Ready(failure),
        }
    }

    /// Sends STOP_SENDING with `code`, and fails any further read of the body.
    pub(super) fn close(&self, code: Code) {
        let mut state = self.lock();
        state.closed = true;
        state.stream.stop_sending(code);
        if !matches!(state.phase, UploadPhase::Done | UploadPhase::Failed(_)) {
            state.phase = UploadPhase::Failed(StreamFailure::Stopped);
        }
        drop(state);
        self.wakers.body.wake();
    }

    /// Closes the stream after a complete response. It first discards a little more of the body, because
    /// common clients drop a response if STOP_SENDING arrives before it, even with H3_NO_ERROR (contrary to
    /// RFC 9114 §4.1).
    pub(super) async fn linger_and_close(&self) {
        self.lock().closed = true;
        self.wakers.body.wake();
        let rest = stream::poll_fn(|cx| {
            self.wakers.request_task.register(cx.waker());
            self.lock().poll_data(&mut Context::from_waker(&self.waker)).map(Result::transpose)
        });
        discard(rest, Allowance::BRIEF).await;
        self.close(Code::H3_NO_ERROR);
    }

    fn lock(&self) -> MutexGuard<'_, UploadState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl UploadState {
    /// The next piece of the body. A failure is final, because h3 may panic if it is polled after one.
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamFailure>> {
        if let Some(data) = self.read_ahead.take() {
            return Poll::Ready(Ok(Some(data)));
        }
        let result = ready!(self.poll_stream(cx));
        Poll::Ready(result.inspect_err(|&failure| self.phase = UploadPhase::Failed(failure)))
    }

    fn poll_stream(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamFailure>> {
        loop {
            match self.phase {
                UploadPhase::Done => return Poll::Ready(Ok(None)),
                UploadPhase::Failed(failure) => return Poll::Ready(Err(failure)),
                UploadPhase::Data => {
                    let Some(mut data) = ready!(self.stream.poll_recv_data(cx))? else {
                        self.phase = UploadPhase::Trailers;
                        continue;
                    };
                    // h3 0.0.9 does not check `content-length` (RFC 9114 §4.1.2).
                    if let Some(expected) = &mut self.expected_bytes {
                        let too_long = StreamFailure::Protocol(Code::H3_MESSAGE_ERROR);
                        *expected = expected.checked_sub(data.remaining() as u64).ok_or(too_long)?;
                    }
                    return Poll::Ready(Ok(Some(data.copy_to_bytes(data.remaining()))));
                }
                UploadPhase::Trailers => {
                    ready!(self.stream.poll_recv_trailers(cx))?;
                    if self.expected_bytes.is_some_and(|expected| expected > 0) {
                        return Poll::Ready(Err(StreamFailure::Truncated));
                    }
                    self.phase = UploadPhase::Done;
                }
            }
        }
    }
}

struct RequestBody {
    upload: Arc<Upload>,
    meter: RequestMeter,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { upload, meter } = self.get_mut();
        upload.wakers.body.register(cx.waker());
        let mut state = upload.lock();
        if state.closed && !matches!(state.phase, UploadPhase::Done | UploadPhase::Failed(_)) {
            state.phase = UploadPhase::Failed(StreamFailure::Stopped);
        }
        if state.read_ahead.is_some() {
            // Once that data is taken, the request task can look for a reset again.
            upload.wakers.request_task.wake();
        }
        let result = ready!(state.poll_data(&mut Context::from_waker(&upload.waker)));
        Poll::Ready(match result {
            Ok(Some(data)) => {
                meter.record(&data);
                Some(Ok(Frame::data(data)))
            }
            Ok(None) => None,
            Err(failure) => {
                upload.wakers.request_task.wake();
                Some(Err(Status::aborted(format!("the request body is incomplete: {failure}"))))
            }
        })
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.upload.lock().phase, UploadPhase::Done)
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}
