//! The QUIC connection as the `h3` crate sees it: `h3-quinn`, restricted to the unidirectional streams
//! (RFC 9114 §6.2).
//!
//! Invariants:
//! - This adapter never gives h3 a request stream, because h3-quinn cannot report that an idle stream was
//!   cancelled.
//! - h3 buffers a whole control frame before it checks the size, so a frame longer than
//!   [`CONTROL_FRAME_MAX`] closes the connection before h3 sees it.
//! - h3-quinn's `stop_sending` and `recv_id` are never called during a pending read, where they panic.

use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use h3::error::Code;
use h3::quic::{self, ConnectionErrorIncoming, RecvStream as _, StreamErrorIncoming, StreamId};

use crate::close::close;
use crate::varint::PartialVarint;

/// The longest control frame accepted, in bytes. A SETTINGS frame with dozens of entries is far shorter.
const CONTROL_FRAME_MAX: u64 = 4096;

/// The type of the control stream (RFC 9114 §6.2.1).
const CONTROL_STREAM: u64 = 0;
/// The type of the SETTINGS frame (RFC 9114 §7.2.4).
const SETTINGS: u64 = 4;
/// The identifier of the setting that [`FieldLimit`] records (RFC 9114 §7.2.4.1).
const MAX_FIELD_SECTION_SIZE: u64 = 6;

/// The peer's `SETTINGS_MAX_FIELD_SECTION_SIZE`, which h3 does not expose. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct FieldLimit(Arc<OnceLock<u64>>);

impl FieldLimit {
    /// The largest field section that the peer accepts; `u64::MAX` until its SETTINGS frame specifies a
    /// limit.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.get().copied().unwrap_or(u64::MAX)
    }
}

/// An [`h3_quinn::Connection`] that carries only the control and QPACK streams.
pub struct ControlStreams {
    inner: h3_quinn::Connection,
    connection: quinn::Connection,
    limit: FieldLimit,
}

impl ControlStreams {
    /// Wraps `connection`. `limit` is set when the peer's SETTINGS frame arrives.
    #[must_use]
    pub fn new(connection: &quinn::Connection, limit: &FieldLimit) -> Self {
        let inner = h3_quinn::Connection::new(connection.clone());
        Self { inner, connection: connection.clone(), limit: limit.clone() }
    }
}

impl quic::Connection<Bytes> for ControlStreams {
    type RecvStream = GuardedRecvStream;
    type OpenStreams = Self;

    fn poll_accept_recv(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<GuardedRecvStream, ConnectionErrorIncoming>> {
        let inner = ready!(quic::Connection::<Bytes>::poll_accept_recv(&mut self.inner, cx))?;
        Poll::Ready(Ok(GuardedRecvStream {
            id: inner.recv_id(),
            inner,
            is_read_pending: false,
            connection: self.connection.clone(),
            guard: ControlGuard { limit: self.limit.clone(), ..ControlGuard::default() },
        }))
    }

    /// Never ready: the server accepts request streams directly from quinn.
    fn poll_accept_bidi(
        &mut self,
        _: &mut Context<'_>,
    ) -> Poll<Result<Self::BidiStream, ConnectionErrorIncoming>> {
        Poll::Pending
    }

    fn opener(&self) -> Self {
        Self::new(&self.connection, &self.limit)
    }
}

impl quic::OpenStreams<Bytes> for ControlStreams {
    type BidiStream = h3_quinn::BidiStream<Bytes>;
    type SendStream = h3_quinn::SendStream<Bytes>;

    fn poll_open_bidi(&mut self, _: &mut Context<'_>) -> Poll<Result<Self::BidiStream, StreamErrorIncoming>> {
        Poll::Ready(Err(StreamErrorIncoming::Unknown("request streams are not opened through h3".into())))
    }

    fn poll_open_send(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Self::SendStream, StreamErrorIncoming>> {
        quic::OpenStreams::<Bytes>::poll_open_send(&mut self.inner, cx)
    }

    fn close(&mut self, code: Code, reason: &[u8]) {
        close(&self.connection, code, reason);
    }
}

/// A unidirectional stream of the peer, whose bytes are checked before h3 buffers them.
pub struct GuardedRecvStream {
    inner: h3_quinn::RecvStream,
    id: StreamId,
    /// Whether the last read returned `Pending`. If so, the quinn stream is inside h3-quinn's read future,
    /// and h3-quinn's other methods cannot access it.
    is_read_pending: bool,
    connection: quinn::Connection,
    guard: ControlGuard,
}

impl quic::RecvStream for GuardedRecvStream {
    type Buf = Bytes;

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamErrorIncoming>> {
        let polled = self.inner.poll_data(cx);
        self.is_read_pending = polled.is_pending();
        if let Poll::Ready(Ok(Some(chunk))) = &polled
            && self.guard.check(chunk.clone()).is_err()
        {
            close(&self.connection, Code::H3_EXCESSIVE_LOAD, b"control frame too long");
            let connection_error =
                ConnectionErrorIncoming::Undefined(Arc::new(quinn::ConnectionError::LocallyClosed));
            return Poll::Ready(Err(StreamErrorIncoming::ConnectionErrorIncoming { connection_error }));
        }
        polled
    }

    /// Does nothing during a pending read. quinn then stops the stream when it is dropped, with code 0,
    /// which the peer must treat as H3_NO_ERROR (RFC 9114 §8).
    fn stop_sending(&mut self, code: u64) {
        if !self.is_read_pending {
            self.inner.stop_sending(code);
        }
    }

    fn recv_id(&self) -> StreamId {
        self.id
    }
}

impl Drop for GuardedRecvStream {
    fn drop(&mut self) {
        // h3 discards push streams without stopping them. RFC 9114 §6.2 recommends this code.
        self.stop_sending(Code::H3_STREAM_CREATION_ERROR.value());
    }
}

/// Parses the frame headers of a control stream, to enforce the size limit and to record the [`FieldLimit`].
#[derive(Debug, Default)]
struct ControlGuard {
    state: GuardState,
    varint_decoder: PartialVarint,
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
    /// Not a control stream: h3 reads only its stream type.
    NotControlStream,
}

struct FrameTooLong;

impl ControlGuard {
    fn check(&mut self, mut chunk: Bytes) -> Result<(), FrameTooLong> {
        while chunk.has_remaining() {
            match self.state {
                GuardState::NotControlStream => return Ok(()),
                GuardState::Payload(remaining) => {
                    let consumed = usize::try_from(remaining).unwrap_or(usize::MAX).min(chunk.len());
                    if self.frame_type == SETTINGS {
                        self.settings.extend_from_slice(&chunk[..consumed]);
                    }
                    chunk.advance(consumed);
                    // `consumed` is at most `remaining`.
                    let remaining = remaining - u64::try_from(consumed).unwrap_or(remaining);
                    self.state =
                        if remaining == 0 { GuardState::FrameType } else { GuardState::Payload(remaining) };
                    if remaining == 0 {
                        self.parse_settings();
                    }
                }
                GuardState::StreamType | GuardState::FrameType | GuardState::FrameLength => {
                    let Some(value) = self.varint_decoder.take(&mut chunk) else { return Ok(()) };
                    if matches!(self.state, GuardState::FrameType) {
                        self.frame_type = value;
                    }
                    self.state = self.state.next(value)?;
                }
            }
        }
        Ok(())
    }

    /// Records the [`FieldLimit`] from a complete SETTINGS frame. Malformed settings are ignored here,
    /// because h3 closes the connection for them.
    fn parse_settings(&mut self) {
        let mut settings = Bytes::from(std::mem::take(&mut self.settings));
        let mut varint = PartialVarint::default();
        while let (Some(id), Some(value)) = (varint.take(&mut settings), varint.take(&mut settings)) {
            if id == MAX_FIELD_SECTION_SIZE {
                _ = self.limit.0.set(value);
            }
        }
    }
}

impl GuardState {
    fn next(&self, value: u64) -> Result<Self, FrameTooLong> {
        match self {
            Self::StreamType if value == CONTROL_STREAM => Ok(Self::FrameType),
            Self::StreamType | Self::NotControlStream => Ok(Self::NotControlStream),
            Self::FrameType => Ok(Self::FrameLength),
            Self::FrameLength | Self::Payload(_) if value > CONTROL_FRAME_MAX => Err(FrameTooLong),
            Self::FrameLength | Self::Payload(_) if value == 0 => Ok(Self::FrameType),
            Self::FrameLength | Self::Payload(_) => Ok(Self::Payload(value)),
        }
    }
}

/// Whether a unidirectional stream that arrives as `chunks` passes the frame size check. For fuzzing.
pub fn passes_control_guard(mut chunks: impl Iterator<Item = Bytes>) -> bool {
    let mut guard = ControlGuard::default();
    chunks.all(|chunk| guard.check(chunk).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_field_limit_is_parsed_at_any_chunk_size() {
        // Another setting whose value is 6, then the limit: 1,000.
        let stream = [0, 4, 5, 1, 6, 6, 0x43, 0xe8];
        for chunk_size in 1..=stream.len() {
            let mut guard = ControlGuard::default();
            assert!(
                stream.chunks(chunk_size).all(|chunk| guard.check(Bytes::copy_from_slice(chunk)).is_ok())
            );
            assert_eq!(guard.limit.bytes(), 1000);
        }
    }
}
