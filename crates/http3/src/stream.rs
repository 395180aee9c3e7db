//! A request stream of quinn, in the form that h3 reads and writes.
//!
//! h3-quinn 0.0.12 keeps quinn's streams private, so its user sees STOP_SENDING only at the next write
//! (hyperium/h3 issue 350). An idle Subscribe would then keep its leases. [`SendHandle`] closes that gap.
//!
//! Invariant: a half that is dropped before its end is reset or stopped with an HTTP/3 code.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use h3::error::Code;
use h3::quic::{self, StreamErrorIncoming, StreamId, WriteBuf};

use crate::close::quic_code;
use crate::failure::StreamFailure;
use crate::guard::FrameGuard;

/// A frame of up to this size is copied, which joins its header and its payload. quinn shares a larger payload.
const COPIED_BYTES_MAX: usize = 2 << 10;

type StreamResult<T> = Result<T, StreamErrorIncoming>;

/// Both directions of a request stream.
pub struct RequestStream {
    send: SendHalf,
    recv: RecvHalf,
}

impl RequestStream {
    #[must_use]
    pub fn new(send: quinn::SendStream, recv: quinn::RecvStream, guard: FrameGuard) -> Self {
        let handle = SendHandle(Arc::new(Mutex::new(SendState {
            stream: send,
            has_ended: false,
            has_written: false,
        })));
        Self {
            send: SendHalf { handle, unsent: Default::default() },
            recv: RecvHalf { stream: recv, guard, has_ended: false },
        }
    }

    /// A handle that stays usable while h3 owns the stream, and after h3 has dropped it.
    #[must_use]
    pub fn send_handle(&self) -> SendHandle {
        self.send.handle.clone()
    }
}

/// Watches and resets the sending side of a [`RequestStream`]. Clones share the stream.
#[derive(Clone)]
pub struct SendHandle(Arc<Mutex<SendState>>);

struct SendState {
    stream: quinn::SendStream,
    /// Whether the stream was finished or reset.
    has_ended: bool,
    has_written: bool,
}

impl SendHandle {
    /// Resolves when the peer stops the stream or has acknowledged all of it, or when the connection is lost.
    pub fn stopped(
        &self,
    ) -> impl Future<Output = Result<Option<quinn::VarInt>, quinn::StoppedError>> + Send + use<> {
        self.lock().stream.stopped()
    }

    /// Sends RESET_STREAM, unless the stream was finished or reset before.
    pub fn reset(&self, code: Code) {
        self.lock().reset(code);
    }

    /// Whether h3 has begun to write a frame.
    #[must_use]
    pub fn has_written(&self) -> bool {
        self.lock().has_written
    }

    fn lock(&self) -> MutexGuard<'_, SendState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SendState {
    fn reset(&mut self, code: Code) {
        if !std::mem::replace(&mut self.has_ended, true) {
            // Fails only if the stream has already ended.
            _ = self.stream.reset(quic_code(code));
        }
    }
}

impl Drop for SendState {
    fn drop(&mut self) {
        self.reset(Code::H3_REQUEST_CANCELLED);
    }
}

/// The sending side of a [`RequestStream`].
pub struct SendHalf {
    handle: SendHandle,
    /// The parts of a frame that quinn has not taken yet.
    unsent: [Bytes; 2],
}

/// A frame of which only the last chunk is left. h3 only lends that chunk, and quinn must own it.
struct LastChunk(WriteBuf<Bytes>);

impl AsRef<[u8]> for LastChunk {
    fn as_ref(&self) -> &[u8] {
        self.0.chunk()
    }
}

/// Splits a frame into a copy of its start, and the rest.
fn split_frame(mut frame: WriteBuf<Bytes>) -> [Bytes; 2] {
    if frame.remaining() <= COPIED_BYTES_MAX {
        return [frame.copy_to_bytes(frame.remaining()), Bytes::new()];
    }
    let mut start = Vec::new();
    while frame.chunk().len() < frame.remaining() {
        start.extend_from_slice(frame.chunk());
        frame.advance(frame.chunk().len());
    }
    [start.into(), Bytes::from_owner(LastChunk(frame))]
}

impl SendHalf {
    fn has_unsent(&self) -> bool {
        self.unsent.iter().any(|part| !part.is_empty())
    }
}

impl quic::SendStream<Bytes> for SendHalf {
    fn send_data<T: Into<WriteBuf<Bytes>>>(&mut self, frame: T) -> StreamResult<()> {
        if self.has_unsent() {
            // An earlier write was cancelled in the middle of its frame.
            return Err(StreamFailure::Stopped.into());
        }
        self.unsent = split_frame(frame.into());
        Ok(())
    }

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<StreamResult<()>> {
        let mut state = self.handle.lock();
        while self.has_unsent() {
            state.has_written = true;
            // `write_chunks` is cancel safe, and removes from the chunks what it has written.
            ready!(pin!(state.stream.write_chunks(&mut self.unsent)).poll(cx))
                .map_err(StreamFailure::from)?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_finish(&mut self, _: &mut Context<'_>) -> Poll<StreamResult<()>> {
        let mut state = self.handle.lock();
        state.has_ended = true;
        Poll::Ready(state.stream.finish().map_err(|_| StreamFailure::Stopped.into()))
    }

    fn reset(&mut self, code: u64) {
        self.handle.reset(code.into());
    }

    fn send_id(&self) -> StreamId {
        stream_id(self.handle.lock().stream.id())
    }
}

/// The receiving side of a [`RequestStream`].
pub struct RecvHalf {
    stream: quinn::RecvStream,
    guard: FrameGuard,
    /// Whether the stream was read to its end, or stopped.
    has_ended: bool,
}

impl RecvHalf {
    fn stop(&mut self, code: Code) {
        if !std::mem::replace(&mut self.has_ended, true) {
            // Fails only if the stream has already ended.
            _ = self.stream.stop(quic_code(code));
        }
    }
}

impl quic::RecvStream for RecvHalf {
    type Buf = Bytes;

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<StreamResult<Option<Bytes>>> {
        let result = ready!(self.guard.poll_next(|| {
            // `read_chunk` is cancel safe, so a new future for each poll loses nothing.
            let chunk = ready!(pin!(self.stream.read_chunk(usize::MAX, true)).poll(cx));
            Poll::Ready(Ok(chunk.map_err(StreamFailure::from)?.map(|chunk| chunk.bytes)))
        }));
        self.has_ended |= matches!(result, Ok(None));
        if let Some(failure) = result.as_ref().err().and_then(StreamFailure::within) {
            self.stop(failure.code());
        }
        Poll::Ready(result)
    }

    fn stop_sending(&mut self, code: u64) {
        self.stop(code.into());
    }

    fn recv_id(&self) -> StreamId {
        stream_id(self.stream.id())
    }
}

impl Drop for RecvHalf {
    fn drop(&mut self) {
        self.stop(Code::H3_REQUEST_CANCELLED);
    }
}

fn stream_id(id: quinn::StreamId) -> StreamId {
    u64::from(id).try_into().expect("a stream id is below 2^62")
}

impl quic::BidiStream<Bytes> for RequestStream {
    type SendStream = SendHalf;
    type RecvStream = RecvHalf;

    fn split(self) -> (SendHalf, RecvHalf) {
        (self.send, self.recv)
    }
}

impl quic::SendStream<Bytes> for RequestStream {
    fn send_data<T: Into<WriteBuf<Bytes>>>(&mut self, frame: T) -> StreamResult<()> {
        self.send.send_data(frame)
    }

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<StreamResult<()>> {
        self.send.poll_ready(cx)
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<StreamResult<()>> {
        self.send.poll_finish(cx)
    }

    fn reset(&mut self, code: u64) {
        self.send.reset(code);
    }

    fn send_id(&self) -> StreamId {
        self.send.send_id()
    }
}

impl quic::RecvStream for RequestStream {
    type Buf = Bytes;

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<StreamResult<Option<Bytes>>> {
        self.recv.poll_data(cx)
    }

    fn stop_sending(&mut self, code: u64) {
        self.recv.stop_sending(code);
    }

    fn recv_id(&self) -> StreamId {
        self.recv.recv_id()
    }
}

#[cfg(test)]
mod tests {
    use h3::proto::frame::Frame;

    use super::*;

    #[test]
    fn a_large_payload_is_shared_and_every_frame_keeps_its_bytes() {
        for size in [1, COPIED_BYTES_MAX - 3, COPIED_BYTES_MAX - 2, 100_000] {
            let payload: Bytes = (0..=u8::MAX).cycle().take(size).collect();
            let frame = || WriteBuf::from(Frame::Data(payload.clone()));
            let parts = split_frame(frame());
            assert_eq!(parts.concat(), frame().copy_to_bytes(frame().remaining()));
            assert_eq!(parts[1].as_ptr() == payload.as_ptr(), size > COPIED_BYTES_MAX - 3, "{size}");
        }
    }
}
