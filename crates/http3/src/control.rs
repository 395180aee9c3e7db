//! Unidirectional streams: ours as h3 writes them, the peer's as h3 reads them.
//!
//! h3 buffers a control frame whole before it looks at it, so a guard reads along. It also notes the one setting that calls need,
//! which h3 keeps to itself.
//!
//! Always true:
//! - at most [`CONTROL_FRAME_MAX`] bytes of a control frame are buffered; a longer one ends the connection;
//! - no stream is dropped without an HTTP/3 code.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use h3::error::Code;
use h3::quic::{
    self, ConnectionErrorIncoming as ConnectionError, StreamErrorIncoming as StreamError, StreamId, WriteBuf,
};

use super::varint::PartialVarint;
use super::{close, wire};

/// The longest control frame that makes sense: SETTINGS with a few dozen entries.
const CONTROL_FRAME_MAX: u64 = 4096;

/// The type of a control stream; frames follow it.
const CONTROL_STREAM: u64 = 0;
const SETTINGS: u64 = 4;
const MAX_FIELD_SECTION_SIZE: u64 = 6;

/// The largest header section that the peer accepts. There is no limit until it names one. Clones are the same limit.
#[derive(Clone, Debug, Default)]
pub struct FieldLimit(Arc<OnceLock<u64>>);

impl FieldLimit {
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.get().copied().unwrap_or(u64::MAX)
    }
}

/// The sending side of one of our control streams.
pub struct ControlSend {
    stream: quinn::SendStream,
    writing: Option<WriteBuf<Bytes>>,
}

impl ControlSend {
    pub const fn new(stream: quinn::SendStream) -> Self {
        Self { stream, writing: None }
    }
}

impl quic::SendStream<Bytes> for ControlSend {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        if let Some(data) = &mut self.writing {
            while data.has_remaining() {
                let written = ready!(Pin::new(&mut self.stream).poll_write(cx, data.chunk()));
                data.advance(written.map_err(write_failed)?);
            }
        }
        self.writing = None;
        Poll::Ready(Ok(()))
    }

    fn send_data<T: Into<WriteBuf<Bytes>>>(&mut self, data: T) -> Result<(), StreamError> {
        self.writing = Some(data.into());
        Ok(())
    }

    fn poll_finish(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        Poll::Ready(self.stream.finish().map_err(|error| StreamError::Unknown(Box::new(error))))
    }

    fn reset(&mut self, code: u64) {
        let _ = self.stream.reset(quinn::VarInt::from_u64(code).unwrap_or(quinn::VarInt::MAX));
    }

    fn send_id(&self) -> StreamId {
        stream_id(self.stream.id().into())
    }
}

impl Drop for ControlSend {
    fn drop(&mut self) {
        // h3 drops a control stream only after it has closed the connection.
        let _ = self.stream.reset(wire(Code::H3_NO_ERROR));
    }
}

/// The receiving side of a peer's unidirectional stream.
pub struct ControlRecv {
    stream: quinn::RecvStream,
    connection: quinn::Connection,
    guard: ControlGuard,
    ended: bool,
}

impl ControlRecv {
    pub fn new(stream: quinn::RecvStream, connection: quinn::Connection, limit: FieldLimit) -> Self {
        Self { stream, connection, guard: ControlGuard { limit, ..ControlGuard::default() }, ended: false }
    }
}

impl quic::RecvStream for ControlRecv {
    type Buf = Bytes;

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        let read = ready!(pin!(self.stream.read_chunk(usize::MAX, true)).poll(cx));
        let chunk = read.map_err(|error| {
            self.ended = true;
            read_failed(error)
        })?;
        let Some(chunk) = chunk else {
            self.ended = true;
            return Poll::Ready(Ok(None));
        };
        if self.guard.admit(chunk.bytes.clone()).is_err() {
            let reason = "control frame too long";
            close(&self.connection, Code::H3_EXCESSIVE_LOAD, reason.as_bytes());
            return Poll::Ready(Err(StreamError::ConnectionErrorIncoming {
                connection_error: lost(quinn::ConnectionError::LocallyClosed),
            }));
        }
        Poll::Ready(Ok(Some(chunk.bytes)))
    }

    fn stop_sending(&mut self, code: u64) {
        self.ended = true;
        let _ = self.stream.stop(quinn::VarInt::from_u64(code).unwrap_or(quinn::VarInt::MAX));
    }

    fn recv_id(&self) -> StreamId {
        stream_id(self.stream.id().into())
    }
}

impl Drop for ControlRecv {
    fn drop(&mut self) {
        if !self.ended {
            let _ = self.stream.stop(wire(Code::H3_STREAM_CREATION_ERROR));
        }
    }
}

/// Watches the frames of a control stream go by and refuses long ones before h3 buffers them.
#[derive(Debug, Default)]
struct ControlGuard {
    state: GuardState,
    partial: PartialVarint,
    frame_type: u64,
    settings: Vec<u8>,
    limit: FieldLimit,
}

#[derive(Debug, Default)]
enum GuardState {
    #[default]
    StreamType,
    FrameType,
    FrameLength,
    Payload(u64),
    /// Not a control stream: h3 reads no more than its type.
    Other,
}

struct FrameTooLong;

impl ControlGuard {
    fn admit(&mut self, mut chunk: Bytes) -> Result<(), FrameTooLong> {
        while chunk.has_remaining() {
            match self.state {
                GuardState::Other => return Ok(()),
                GuardState::Payload(left) => {
                    let passing = usize::try_from(left).unwrap_or(usize::MAX).min(chunk.len());
                    if self.frame_type == SETTINGS {
                        self.settings.extend_from_slice(&chunk[..passing]);
                    }
                    chunk.advance(passing);
                    // `passing` is at most `left`.
                    let left = left - u64::try_from(passing).unwrap_or(left);
                    self.state = if left == 0 { GuardState::FrameType } else { GuardState::Payload(left) };
                    if left == 0 {
                        self.note_settings();
                    }
                }
                GuardState::StreamType | GuardState::FrameType | GuardState::FrameLength => {
                    let Some(value) = self.partial.take(&mut chunk) else { return Ok(()) };
                    if matches!(self.state, GuardState::FrameType) {
                        self.frame_type = value;
                    }
                    self.state = self.state.after(value)?;
                }
            }
        }
        Ok(())
    }

    /// h3 ends the connection if they are malformed.
    fn note_settings(&mut self) {
        let (mut settings, mut number) =
            (Bytes::from(std::mem::take(&mut self.settings)), PartialVarint::default());
        while let (Some(id), Some(value)) = (number.take(&mut settings), number.take(&mut settings)) {
            if id == MAX_FIELD_SECTION_SIZE {
                _ = self.limit.0.set(value);
            }
        }
    }
}

impl GuardState {
    fn after(&self, value: u64) -> Result<Self, FrameTooLong> {
        match self {
            Self::StreamType if value == CONTROL_STREAM => Ok(Self::FrameType),
            Self::StreamType | Self::Other => Ok(Self::Other),
            Self::FrameType => Ok(Self::FrameLength),
            Self::FrameLength | Self::Payload(_) if value > CONTROL_FRAME_MAX => Err(FrameTooLong),
            Self::FrameLength | Self::Payload(_) if value == 0 => Ok(Self::FrameType),
            Self::FrameLength | Self::Payload(_) => Ok(Self::Payload(value)),
        }
    }
}

/// Whether a stream that comes in these pieces is taken to its end.
pub fn admits(mut pieces: impl Iterator<Item = Bytes>) -> bool {
    let mut guard = ControlGuard::default();
    pieces.all(|piece| guard.admit(piece).is_ok())
}

fn stream_id(id: u64) -> StreamId {
    StreamId::try_from(id).expect("quinn's ids and h3's are both below 2^62")
}

pub fn lost(error: quinn::ConnectionError) -> ConnectionError {
    match error {
        quinn::ConnectionError::ApplicationClosed(close) => {
            ConnectionError::ApplicationClose { error_code: close.error_code.into() }
        }
        quinn::ConnectionError::TimedOut => ConnectionError::Timeout,
        other => ConnectionError::Undefined(Arc::new(other)),
    }
}

fn read_failed(error: quinn::ReadError) -> StreamError {
    match error {
        quinn::ReadError::Reset(code) => StreamError::StreamTerminated { error_code: code.into() },
        quinn::ReadError::ConnectionLost(error) => {
            StreamError::ConnectionErrorIncoming { connection_error: lost(error) }
        }
        other => StreamError::Unknown(Box::new(other)),
    }
}

fn write_failed(error: quinn::WriteError) -> StreamError {
    match error {
        quinn::WriteError::Stopped(code) => StreamError::StreamTerminated { error_code: code.into() },
        quinn::WriteError::ConnectionLost(error) => {
            StreamError::ConnectionErrorIncoming { connection_error: lost(error) }
        }
        other => StreamError::Unknown(Box::new(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_for_headers_is_read_however_the_settings_are_cut() {
        // Another setting whose value is 6, then the limit: 1,000.
        let stream = [0, 4, 5, 1, 6, 6, 0x43, 0xe8];
        for step in 1..=stream.len() {
            let mut guard = ControlGuard::default();
            assert!(stream.chunks(step).all(|piece| guard.admit(Bytes::copy_from_slice(piece)).is_ok()));
            assert_eq!(guard.limit.bytes(), 1000);
        }
    }
}
