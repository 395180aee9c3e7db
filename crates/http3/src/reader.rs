//! Reads the frames of a request stream (RFC 9114 §7.1), buffering at most one chunk from quinn.
//!
//! Invariants:
//! - A stream that ends inside a frame is [`ReadError::Truncated`], never a clean end.
//! - No memory is allocated on the basis of a frame's declared length.
//! - Dropping the reader before the end of the stream sends STOP_SENDING with an HTTP/3 code.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h3::error::Code;

use super::varint::PartialVarint;
use crate::close::{close, quic_code};

const DATA: u64 = 0x00;
const HEADERS: u64 = 0x01;
/// Frame types not allowed on a request stream: control frames, PUSH_PROMISE (we never enable push), and
/// the types reserved for HTTP/2 (RFC 9114 §7.2.8).
const FORBIDDEN_FRAME_TYPES: [u64; 9] = [0x02, 0x03, 0x04, 0x05, 0x06, 0x07, 0x08, 0x09, 0x0d];

/// Why reading a request stream failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("the peer reset the stream")]
    Reset(Code),
    #[error("the connection was lost")]
    ConnectionLost,
    #[error("the stream was cut short")]
    Truncated,
    #[error("the call has already ended")]
    Stopped,
    #[error("the HTTP message is malformed")]
    Malformed,
    #[error("QPACK cannot decode the headers")]
    Qpack,
    #[error("the headers or trailers are too large: the limit is {0} bytes")]
    TooLarge(u64),
    #[error("the stream has a frame that HTTP/3 does not allow at that position")]
    UnexpectedFrame,
    #[error("timed out waiting for the headers")]
    HeaderTimeout,
    #[error("there is no memory for another stream")]
    NoMemory,
}

impl ReadError {
    /// The code with which we reset and stop the stream.
    ///
    /// RFC 9114 §7.1 makes a truncated frame a connection error. We treat it as a stream error, because a
    /// client that drops an upload mid-frame must not lose its other calls and their leases.
    pub const fn code(self) -> Code {
        match self {
            Self::Reset(_) | Self::ConnectionLost | Self::Stopped => Code::H3_REQUEST_CANCELLED,
            Self::Truncated => Code::H3_REQUEST_INCOMPLETE,
            Self::Malformed => Code::H3_MESSAGE_ERROR,
            Self::Qpack => Code::QPACK_DECOMPRESSION_FAILED,
            Self::TooLarge(_) => Code::H3_EXCESSIVE_LOAD,
            Self::UnexpectedFrame => Code::H3_FRAME_UNEXPECTED,
            // Tells the client that nothing was processed, so it may retry.
            Self::HeaderTimeout | Self::NoMemory => Code::H3_REQUEST_REJECTED,
        }
    }

    /// Closes the connection if this is a connection error (RFC 9114 §4.1, RFC 9204 §2.2.3).
    pub fn close_if_fatal(self, connection: &quinn::Connection) {
        if matches!(self, Self::UnexpectedFrame | Self::Qpack) {
            close(connection, self.code(), self.to_string().as_bytes());
        }
    }
}

/// The type and length of the next frame on the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameHeader {
    Data(u64),
    Headers(u64),
    /// An extension frame, which the caller must skip (RFC 9114 §9).
    Unknown(u64),
    /// The stream ended between two frames.
    End,
}

/// The source of a stream's bytes: quinn, or a fuzz target.
pub trait ChunkSource {
    /// The next chunk; `None` at the end of the stream.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, ReadError>>;

    /// Sends STOP_SENDING.
    fn stop(&mut self, code: Code);
}

impl ChunkSource for quinn::RecvStream {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, ReadError>> {
        let result = ready!(pin!(self.read_chunk(usize::MAX, true)).poll(cx));
        Poll::Ready(match result {
            Ok(chunk) => Ok(chunk.map(|chunk| chunk.bytes)),
            Err(quinn::ReadError::Reset(code)) => Err(ReadError::Reset(code.into_inner().into())),
            Err(quinn::ReadError::ClosedStream) => Err(ReadError::Stopped),
            Err(
                quinn::ReadError::ConnectionLost(_)
                | quinn::ReadError::IllegalOrderedRead
                | quinn::ReadError::ZeroRttRejected,
            ) => Err(ReadError::ConnectionLost),
        })
    }

    fn stop(&mut self, code: Code) {
        // Fails only if the stream has already ended.
        let _ = self.stop(quic_code(code));
    }
}

/// The receiving side of a request stream.
pub struct FrameReader<S: ChunkSource = quinn::RecvStream> {
    stream: S,
    chunk: Bytes,
    frame_type: Option<u64>,
    varint_decoder: PartialVarint,
    ended: bool,
    /// Whether `poll_reset` found an unread chunk, and therefore has no waker registered with quinn.
    reset_check_blocked: bool,
}

impl<S: ChunkSource> FrameReader<S> {
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            chunk: Bytes::new(),
            frame_type: None,
            varint_decoder: PartialVarint::default(),
            ended: false,
            reset_check_blocked: false,
        }
    }

    /// Reads the next frame's type and length. The previous payload must have been consumed.
    pub fn poll_header(&mut self, cx: &mut Context<'_>) -> Poll<Result<FrameHeader, ReadError>> {
        loop {
            if self.chunk.is_empty() && !ready!(self.poll_chunk(cx))? {
                let at_boundary = self.frame_type.is_none() && !self.varint_decoder.is_partial();
                return Poll::Ready(if at_boundary {
                    Ok(FrameHeader::End)
                } else {
                    Err(ReadError::Truncated)
                });
            }
            let Some(value) = self.varint_decoder.take(&mut self.chunk) else { continue };
            match self.frame_type.take() {
                None if FORBIDDEN_FRAME_TYPES.contains(&value) => {
                    return Poll::Ready(Err(ReadError::UnexpectedFrame));
                }
                None => self.frame_type = Some(value),
                Some(DATA) => return Poll::Ready(Ok(FrameHeader::Data(value))),
                Some(HEADERS) => return Poll::Ready(Ok(FrameHeader::Headers(value))),
                Some(_) => return Poll::Ready(Ok(FrameHeader::Unknown(value))),
            }
        }
    }

    /// Reads part of a payload and subtracts its length from `remaining`, which must not be 0.
    pub fn poll_payload(
        &mut self,
        cx: &mut Context<'_>,
        remaining: &mut u64,
    ) -> Poll<Result<Bytes, ReadError>> {
        if self.chunk.is_empty() && !ready!(self.poll_chunk(cx))? {
            return Poll::Ready(Err(ReadError::Truncated));
        }
        let length = usize::try_from(*remaining).unwrap_or(usize::MAX).min(self.chunk.len());
        // `length` is at most `remaining`.
        *remaining -= u64::try_from(length).unwrap_or(*remaining);
        Poll::Ready(Ok(self.chunk.split_to(length)))
    }

    /// Reads the first HEADERS frame. `limit` bounds the size of that frame, and also the total size of any
    /// unknown frames that precede it.
    pub async fn read_header_section(&mut self, limit: u64) -> Result<Bytes, ReadError> {
        self.read_admitted_header_section(limit, |_| Ok(())).await
    }

    /// Like [`Self::read_header_section`], but gives each frame's length to `admit` before it is buffered.
    pub async fn read_admitted_header_section(
        &mut self,
        limit: u64,
        mut admit: impl FnMut(u64) -> Result<(), ReadError>,
    ) -> Result<Bytes, ReadError> {
        let mut skipped_bytes = 0;
        loop {
            let header = poll_fn(|cx| self.poll_header(cx)).await?;
            if let FrameHeader::Headers(length) | FrameHeader::Unknown(length) = header
                && length <= limit
            {
                admit(length)?;
            }
            match header {
                FrameHeader::Headers(length) => return self.read_payload(length, limit).await,
                FrameHeader::Unknown(length) => {
                    skipped_bytes += self.read_payload(length, limit).await.map(|_| length + 2)?;
                }
                FrameHeader::Data(_) => return Err(ReadError::UnexpectedFrame),
                FrameHeader::End => return Err(ReadError::Truncated),
            }
            if skipped_bytes > limit {
                return Err(ReadError::TooLarge(limit));
            }
        }
    }

    /// Reads a whole payload of at most `limit` bytes. The payload is copied, so that it does not keep
    /// quinn's packet buffers alive.
    pub async fn read_payload(&mut self, mut remaining: u64, limit: u64) -> Result<Bytes, ReadError> {
        if remaining > limit {
            return Err(ReadError::TooLarge(limit));
        }
        let mut payload = Vec::new();
        while remaining > 0 {
            payload.extend_from_slice(&poll_fn(|cx| self.poll_payload(cx, &mut remaining)).await?);
        }
        Ok(payload.into())
    }

    /// Waits until the peer resets the stream or the connection is lost. `None` means the stream has ended.
    ///
    /// This reads only one chunk ahead, so it cannot see a reset that follows unread data. quinn's
    /// `received_reset` could see it, but has two bugs if the rest of the stream is then read without
    /// blocking: it leaks its waker, and it panics in debug builds.
    pub fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<Option<ReadError>> {
        if self.ended {
            return Poll::Ready(None);
        }
        if self.chunk.is_empty() {
            match ready!(self.poll_chunk(cx)) {
                Ok(true) => {}
                Ok(false) | Err(ReadError::Stopped) => return Poll::Ready(None),
                Err(failure) => return Poll::Ready(Some(failure)),
            }
        }
        self.reset_check_blocked = true;
        Poll::Pending
    }

    /// Whether [`poll_reset`](Self::poll_reset) should be polled again, because the chunk that blocked it has
    /// been consumed. Returns true once per such chunk.
    pub fn take_reset_recheck(&mut self) -> bool {
        self.chunk.is_empty() && std::mem::take(&mut self.reset_check_blocked)
    }

    /// Sends STOP_SENDING unless the stream has ended, and discards buffered data.
    pub fn stop(&mut self, code: Code) {
        if !self.ended {
            self.ended = true;
            self.stream.stop(code);
        }
        self.chunk = Bytes::new();
    }

    /// Reads the next chunk; false at the end of the stream.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, ReadError>> {
        if self.ended {
            return Poll::Ready(Ok(false));
        }
        let next = ready!(self.stream.poll_next(cx));
        // `ended` stays false after a connection loss, so that the next read reports it again.
        self.ended = !matches!(next, Ok(Some(_)) | Err(ReadError::ConnectionLost));
        Poll::Ready(next.map(|chunk| {
            let has_chunk = chunk.is_some();
            self.chunk = chunk.unwrap_or_default();
            has_chunk
        }))
    }
}

impl<S: ChunkSource> Drop for FrameReader<S> {
    fn drop(&mut self) {
        self.stop(Code::H3_REQUEST_CANCELLED);
    }
}
