//! Writes the frames of a request stream (RFC 9114 §7.1), batched into as few quinn writes as possible.
//!
//! Invariant: dropping the writer resets the stream, unless it was finished.

use bytes::{Bytes, BytesMut};
use h3::error::Code;
use quinn::WriteError;

use crate::close::quic_code;
use crate::varint;

/// The largest payload that is copied into the buffer after its frame header. Larger payloads are queued
/// without a copy.
const COPY_BYTES_MAX: usize = 1024;
/// Extra capacity for the message and trailers of a small call, so that it needs only one allocation.
const SMALL_CALL_BYTES: usize = 128;

/// The sending side of a request stream.
pub struct FrameWriter {
    stream: Option<quinn::SendStream>,
    queue: Vec<Bytes>,
    /// The last buffer of the queue, to which small frames are appended.
    tail: BytesMut,
    queued_bytes: usize,
    has_written: bool,
}

impl FrameWriter {
    pub fn new(stream: quinn::SendStream) -> Self {
        Self {
            stream: Some(stream),
            queue: Vec::new(),
            tail: BytesMut::new(),
            queued_bytes: 0,
            has_written: false,
        }
    }

    /// Whether any byte has been written to quinn.
    pub const fn has_written(&self) -> bool {
        self.has_written
    }

    /// Payload bytes queued since the last flush.
    pub const fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Queues a HEADERS frame.
    pub fn push_headers(&mut self, section: &[u8]) {
        if self.tail.capacity() == 0 {
            self.tail.reserve(section.len() + SMALL_CALL_BYTES);
        }
        varint::put(1, &mut self.tail);
        varint::put(u64::try_from(section.len()).unwrap_or(0), &mut self.tail);
        self.tail.extend_from_slice(section);
        self.queued_bytes += section.len();
    }

    /// Queues a DATA frame.
    pub fn push_data(&mut self, data: Bytes) {
        if data.is_empty() {
            return;
        }
        self.queued_bytes += data.len();
        self.tail.reserve(if data.len() <= COPY_BYTES_MAX { data.len() + 16 } else { 16 });
        varint::put(0, &mut self.tail);
        // A length in memory is below 2^62.
        varint::put(u64::try_from(data.len()).unwrap_or(0), &mut self.tail);
        if data.len() <= COPY_BYTES_MAX {
            self.tail.extend_from_slice(&data);
        } else {
            self.queue.push(self.tail.split().freeze());
            self.queue.push(data);
        }
    }

    /// Discards the queued frames.
    pub fn clear(&mut self) {
        self.queue.clear();
        self.tail.clear();
        self.queued_bytes = 0;
    }

    /// Writes the queued frames, waiting for flow control. Not cancel safe: after a cancel, reset the stream.
    pub async fn flush(&mut self) -> Result<(), WriteError> {
        if !self.tail.is_empty() {
            self.queue.push(self.tail.split().freeze());
        }
        let Some(stream) = &mut self.stream else { return Err(WriteError::ClosedStream) };
        let mut chunks_written = 0;
        while chunks_written < self.queue.len() {
            self.has_written = true;
            chunks_written += stream.write_chunks(&mut self.queue[chunks_written..]).await?.chunks;
        }
        self.queue.clear();
        self.queued_bytes = 0;
        Ok(())
    }

    /// Flushes and sends FIN. Returns the stream, so that the caller can wait for the peer's acknowledgement.
    pub async fn finish(&mut self) -> Result<quinn::SendStream, WriteError> {
        self.flush().await?;
        let mut stream = self.stream.take().ok_or(WriteError::ClosedStream)?;
        self.has_written = true;
        // Fails only after a reset, and `reset` would have taken the stream.
        let _ = stream.finish();
        Ok(stream)
    }

    /// Sends RESET_STREAM, unless the stream was finished or reset before.
    pub fn reset(&mut self, code: Code) {
        if let Some(mut stream) = self.stream.take() {
            // Fails only if the stream has already ended.
            let _ = stream.reset(quic_code(code));
        }
    }

    /// Resolves when the peer stops the stream (`Ok(Some(code))`) or the connection is lost.
    pub fn stopped(
        &self,
    ) -> impl Future<Output = Result<Option<quinn::VarInt>, quinn::StoppedError>> + Send + 'static {
        let stopped = self.stream.as_ref().map(quinn::SendStream::stopped);
        async move {
            match stopped {
                Some(stopped) => stopped.await,
                None => Ok(None),
            }
        }
    }
}

impl Drop for FrameWriter {
    fn drop(&mut self) {
        self.reset(Code::H3_REQUEST_CANCELLED);
    }
}
