//! The request body of an HTTP/3 call, and detection of the client's RESET_STREAM.
//!
//! The handler may read the body from another task while the request task watches for a reset. quinn keeps
//! only one waker per stream, so both tasks register their wakers in [`UploadWakers`].
//!
//! Invariants:
//! - An incomplete body fails with ABORTED, because tonic would treat CANCELLED as a clean end.
//! - A reset is detected even while the body is not being read, unless unread data precedes it.
//! - Empty DATA frames, unknown frames and trailers are skipped.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use bbq_http3::{FrameHeader, FrameReader, ReadError};
use bbq_limits::RequestMeter;
use bytes::Bytes;
use futures_util::task::AtomicWaker;
use h3::error::Code;
use http::{HeaderMap, header};
use http_body::{Body, Frame, SizeHint};
use tokio::time::timeout;
use tonic::Status;

/// The size limit for a request's trailers, in bytes. Trailers within it are skipped; larger ones fail the
/// call.
const TRAILERS_MAX: u64 = 16 * 1024;

/// The maximum number of request body bytes that are read and discarded after the response, before the server
/// sends STOP_SENDING.
const LINGER_BYTES: usize = 64 * 1024;
/// How long the server keeps discarding the request body after the response.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);

/// The receiving side of a call, shared by the request task and the handler's body.
pub(super) struct Upload {
    state: Mutex<UploadState>,
    wakers: Arc<UploadWakers>,
    /// Wakes both wakers in `wakers`. It is the only waker that quinn sees.
    waker: Waker,
}

struct UploadState {
    frame_reader: FrameReader,
    phase: UploadPhase,
    /// The bytes still expected according to `content-length`, if the request has one.
    expected_bytes: Option<u64>,
    trailers_seen: bool,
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
    BetweenFrames,
    /// Inside a DATA frame, with this many bytes remaining.
    Data(u64),
    /// Inside a frame that is skipped, with this many bytes remaining.
    Skip(u64),
    Done,
    Failed(ReadError),
}

impl Upload {
    /// `frame_reader` must be positioned after the request's HEADERS frame.
    pub(super) fn new(frame_reader: FrameReader, headers: &HeaderMap) -> Arc<Self> {
        let expected_bytes = headers
            .get(header::CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok())
            .and_then(|value| value.parse().ok());
        let state = UploadState {
            frame_reader,
            phase: UploadPhase::BetweenFrames,
            expected_bytes,
            trailers_seen: false,
            closed: false,
        };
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
    pub(super) fn poll_cancelled(&self, cx: &mut Context<'_>) -> Poll<ReadError> {
        self.wakers.request_task.register(cx.waker());
        let mut state = self.lock();
        match state.phase {
            UploadPhase::Done => return Poll::Pending,
            // The handler sees this error in the body, and may still respond with a status.
            UploadPhase::Failed(ReadError::Truncated | ReadError::Stopped) => return Poll::Pending,
            UploadPhase::Failed(failure) => return Poll::Ready(failure),
            UploadPhase::BetweenFrames | UploadPhase::Data(_) | UploadPhase::Skip(_) => {}
        }
        match state.frame_reader.poll_reset(&mut Context::from_waker(&self.waker)) {
            Poll::Ready(Some(failure)) => {
                state.phase = UploadPhase::Failed(failure);
                self.wakers.body.wake();
                Poll::Ready(failure)
            }
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }

    /// Sends STOP_SENDING with `code`, and fails any further read of the body.
    pub(super) fn close(&self, code: Code) {
        let mut state = self.lock();
        state.closed = true;
        state.frame_reader.stop(code);
        if !matches!(state.phase, UploadPhase::Done | UploadPhase::Failed(_)) {
            state.phase = UploadPhase::Failed(ReadError::Stopped);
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
        let mut remaining = LINGER_BYTES;
        let discard = poll_fn(|cx| {
            self.wakers.request_task.register(cx.waker());
            let mut state = self.lock();
            while let Some(data) = ready!(state.poll_data(&mut Context::from_waker(&self.waker)))? {
                remaining = remaining.saturating_sub(data.len());
                if remaining == 0 {
                    break;
                }
            }
            Poll::Ready(Ok::<(), ReadError>(()))
        });
        // The response is complete, so an error or timeout here does not matter.
        let _ = timeout(LINGER_TIMEOUT, discard).await;
        self.close(Code::H3_NO_ERROR);
    }

    /// The error that ended the body, if any.
    pub(super) fn failure(&self) -> Option<ReadError> {
        match self.lock().phase {
            UploadPhase::Failed(failure) => Some(failure),
            UploadPhase::BetweenFrames | UploadPhase::Data(_) | UploadPhase::Skip(_) | UploadPhase::Done => {
                None
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, UploadState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl UploadState {
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, ReadError>> {
        loop {
            match &mut self.phase {
                UploadPhase::Done => return Poll::Ready(Ok(None)),
                UploadPhase::Failed(failure) => return Poll::Ready(Err(*failure)),
                UploadPhase::Data(remaining) => {
                    let data = ready!(self.frame_reader.poll_payload(cx, remaining))?;
                    if *remaining == 0 {
                        self.phase = UploadPhase::BetweenFrames;
                    }
                    return Poll::Ready(Ok(Some(data)));
                }
                UploadPhase::Skip(remaining) => {
                    ready!(self.frame_reader.poll_payload(cx, remaining))?;
                    if *remaining == 0 {
                        self.phase = UploadPhase::BetweenFrames;
                    }
                }
                UploadPhase::BetweenFrames => {
                    let frame_header = ready!(self.frame_reader.poll_header(cx))?;
                    self.phase = self.next_phase(frame_header)?;
                }
            }
        }
    }

    fn next_phase(&mut self, frame_header: FrameHeader) -> Result<UploadPhase, ReadError> {
        match frame_header {
            FrameHeader::End if self.expected_bytes.is_some_and(|remaining| remaining != 0) => {
                Err(ReadError::Truncated)
            }
            FrameHeader::End => Ok(UploadPhase::Done),
            FrameHeader::Data(_) | FrameHeader::Headers(_) if self.trailers_seen => {
                Err(ReadError::UnexpectedFrame)
            }
            FrameHeader::Data(length) => {
                if let Some(remaining) = &mut self.expected_bytes {
                    *remaining = remaining.checked_sub(length).ok_or(ReadError::Malformed)?;
                }
                Ok(if length == 0 { UploadPhase::BetweenFrames } else { UploadPhase::Data(length) })
            }
            FrameHeader::Headers(length) if length > TRAILERS_MAX => Err(ReadError::TooLarge(TRAILERS_MAX)),
            FrameHeader::Headers(length) => {
                self.trailers_seen = true;
                Ok(if length == 0 { UploadPhase::BetweenFrames } else { UploadPhase::Skip(length) })
            }
            FrameHeader::Unknown(0) => Ok(UploadPhase::BetweenFrames),
            FrameHeader::Unknown(length) => Ok(UploadPhase::Skip(length)),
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
            state.phase = UploadPhase::Failed(ReadError::Stopped);
        }
        let result = ready!(state.poll_data(&mut Context::from_waker(&upload.waker)));
        Poll::Ready(match result {
            Ok(Some(data)) => {
                if state.frame_reader.take_reset_recheck() {
                    upload.wakers.request_task.wake();
                }
                meter.record(&data);
                Some(Ok(Frame::data(data)))
            }
            Ok(None) => None,
            Err(failure) => {
                state.phase = UploadPhase::Failed(failure);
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
