//! The sending side of a call: frames gathered and written to quinn in as few calls as possible.
//!
//! It never looks into a payload, and copies only small ones.
//!
//! Always true: a stream that was not finished is reset when the writer is dropped; a finished one never is.

use bytes::{Bytes, BytesMut};
use h3::error::Code;
use quinn::WriteError;

use super::{varint, wire};

/// Payloads up to this size are copied behind their frame's head; longer ones are handed to quinn as they are.
const COPY_MAX: usize = 1024;
/// Room for the message and the trailers of a small call, so that all of it takes one buffer.
const SMALL_CALL_BYTES: usize = 128;

/// The sending side of a request stream.
pub struct FrameWriter {
    stream: Option<quinn::SendStream>,
    queue: Vec<Bytes>,
    /// The end of the queue, still growing.
    tail: BytesMut,
    queued: usize,
    started: bool,
}

impl FrameWriter {
    pub fn new(stream: quinn::SendStream) -> Self {
        Self { stream: Some(stream), queue: Vec::new(), tail: BytesMut::new(), queued: 0, started: false }
    }

    /// Whether any byte has been given to quinn.
    pub const fn started(&self) -> bool {
        self.started
    }

    /// Bytes gathered and not yet given to quinn.
    pub const fn queued(&self) -> usize {
        self.queued
    }

    /// Queues a HEADERS frame.
    pub fn push_headers(&mut self, section: &[u8]) {
        if self.tail.capacity() == 0 {
            self.tail.reserve(section.len() + SMALL_CALL_BYTES);
        }
        varint::put(1, &mut self.tail);
        varint::put(u64::try_from(section.len()).unwrap_or(0), &mut self.tail);
        self.tail.extend_from_slice(section);
        self.queued += section.len();
    }

    /// Queues a DATA frame.
    pub fn push_data(&mut self, data: Bytes) {
        if data.is_empty() {
            return;
        }
        self.queued += data.len();
        self.tail.reserve(if data.len() <= COPY_MAX { data.len() + 16 } else { 16 });
        varint::put(0, &mut self.tail);
        // A length in memory is below 2^62.
        varint::put(u64::try_from(data.len()).unwrap_or(0), &mut self.tail);
        if data.len() <= COPY_MAX {
            self.tail.extend_from_slice(&data);
        } else {
            self.queue.push(self.tail.split().freeze());
            self.queue.push(data);
        }
    }

    /// Forgets what is queued.
    pub fn clear(&mut self) {
        self.queue.clear();
        self.tail.clear();
        self.queued = 0;
    }

    /// Gives everything queued to quinn; waits while its windows are full. Not cancel safe: only a reset may follow.
    pub async fn flush(&mut self) -> Result<(), WriteError> {
        if !self.tail.is_empty() {
            self.queue.push(self.tail.split().freeze());
        }
        let Some(stream) = &mut self.stream else { return Err(WriteError::ClosedStream) };
        let mut written = 0;
        while written < self.queue.len() {
            self.started = true;
            written += stream.write_chunks(&mut self.queue[written..]).await?.chunks;
        }
        self.queue.clear();
        self.queued = 0;
        Ok(())
    }

    /// Writes what is queued and ends the stream.
    pub async fn finish(&mut self) -> Result<quinn::SendStream, WriteError> {
        self.flush().await?;
        let mut stream = self.stream.take().ok_or(WriteError::ClosedStream)?;
        self.started = true;
        // An error here means that it was reset, which is only done by us and consumes the stream.
        let _ = stream.finish();
        Ok(stream)
    }

    /// Ends the stream with an error.
    pub fn reset(&mut self, code: Code) {
        if let Some(mut stream) = self.stream.take() {
            // Fails only when the stream is over already.
            let _ = stream.reset(wire(code));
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
