//! Keeps from h3 the frames that it mishandles (RFC 9114 §7.1). Each rule says what h3 0.0.9 would do without it.
//!
//! The guard follows only the types and lengths of frames. Their order and their content are left to h3.
//!
//! Invariants:
//! - h3 can consume each piece that it gets at once, so it buffers nothing.
//! - The guard holds at most one chunk from quinn, and one frame within its limit.

use std::mem::take;
use std::task::{Poll, ready};

use bytes::Bytes;
use h3::proto::varint::VarInt;
use h3::quic::StreamErrorIncoming;

use crate::failure::StreamFailure;

const DATA: u64 = 0x00;
/// The type of the control stream (RFC 9114 §6.2.1).
const CONTROL_STREAM: u64 = 0;
/// The longest control frame, in bytes. A SETTINGS frame with dozens of entries is far shorter.
const CONTROL_FRAME_MAX: u64 = 4096;

/// Filters the bytes of one incoming stream.
pub struct FrameGuard {
    state: State,
    /// The unexamined rest of the latest chunk.
    input: Bytes,
    /// The bytes of the current frame that h3 has not got yet.
    withheld: Vec<u8>,
    /// The longest frame other than DATA, in bytes.
    limit: u64,
    /// The bytes of unknown frames before the first known one; `None` after it.
    leading_bytes: Option<u64>,
    is_request: bool,
    reserve: Option<Box<dyn FnMut(u64) -> bool + Send>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    StreamType,
    /// A unidirectional stream without frames. h3 reads only its first bytes.
    Unframed,
    FrameHeader,
    Payload {
        frame_type: u64,
        remaining: u64,
    },
}

impl FrameGuard {
    /// A guard for a request or a response, whose headers and trailers may have `limit` bytes each.
    #[must_use]
    pub fn for_request(limit: u64) -> Self {
        Self {
            state: State::FrameHeader,
            input: Bytes::new(),
            withheld: Vec::new(),
            limit,
            leading_bytes: Some(0),
            is_request: true,
            reserve: None,
        }
    }

    /// A guard for a unidirectional stream.
    #[must_use]
    pub fn for_control() -> Self {
        Self { state: State::StreamType, is_request: false, ..Self::for_request(CONTROL_FRAME_MAX) }
    }

    /// Gives `reserve` the length of each frame before it is buffered. `false` fails the stream.
    #[must_use]
    pub fn with_reservation(self, reserve: impl FnMut(u64) -> bool + Send + 'static) -> Self {
        Self { reserve: Some(Box::new(reserve)), ..self }
    }

    /// Returns the next piece for h3, from the chunks that `read` yields. `None` is the end of the stream.
    ///
    /// # Errors
    /// Those of `read`, and a [`StreamFailure`] for a broken rule. The stream must not be read after either.
    pub fn poll_next(
        &mut self,
        mut read: impl FnMut() -> Poll<Result<Option<Bytes>, StreamErrorIncoming>>,
    ) -> Poll<Result<Option<Bytes>, StreamErrorIncoming>> {
        loop {
            while self.input.is_empty() {
                let Some(chunk) = ready!(read())? else {
                    self.check_end()?;
                    return Poll::Ready(Ok(None));
                };
                self.input = chunk;
            }
            if let Some(piece) = self.step()? {
                return Poll::Ready(Ok(Some(piece)));
            }
        }
    }

    /// Consumes some of the input, which must not be empty.
    fn step(&mut self) -> Result<Option<Bytes>, StreamFailure> {
        match self.state {
            State::Unframed => Ok(Some(take(&mut self.input))),
            State::StreamType => Ok(self.read_integers().map(|[stream_type]| {
                self.state = if stream_type == CONTROL_STREAM { State::FrameHeader } else { State::Unframed };
                take(&mut self.withheld).into()
            })),
            State::FrameHeader => match self.read_integers() {
                Some([frame_type, length]) => self.begin_frame(frame_type, length),
                None => Ok(None),
            },
            State::Payload { frame_type, remaining } => {
                let length = usize::try_from(remaining).unwrap_or(usize::MAX).min(self.input.len());
                let part = self.input.split_to(length);
                self.expect_payload(frame_type, remaining - length as u64);
                if frame_type == DATA {
                    return Ok(Some(part));
                }
                // h3 keeps the chunks of an incomplete frame, and each would pin a whole packet buffer.
                if is_known(frame_type) {
                    self.withheld.extend_from_slice(&part);
                }
                Ok(self.release_if_complete(frame_type))
            }
        }
    }

    fn begin_frame(&mut self, frame_type: u64, length: u64) -> Result<Option<Bytes>, StreamFailure> {
        self.expect_payload(frame_type, length);
        if frame_type == DATA {
            // h3 takes an empty DATA frame for the end of the body. As the first frame, it rejects it.
            let header = take(&mut self.withheld);
            return Ok((length > 0 || self.leading_bytes.is_some()).then(|| header.into()));
        }
        let frame_bytes = self.withheld.len() as u64 + length;
        if is_known(frame_type) {
            self.leading_bytes = None;
        } else if let Some(sum) = &mut self.leading_bytes {
            *sum += frame_bytes;
        }
        // h3 buffers up to 1 MiB of headers for each stream, and closes the connection for more.
        if length.max(self.leading_bytes.unwrap_or(0)) > self.limit {
            return Err(StreamFailure::TooLarge(self.limit));
        }
        if is_known(frame_type) && self.reserve.as_mut().is_some_and(|reserve| !reserve(length)) {
            return Err(StreamFailure::NoMemory);
        }
        Ok(self.release_if_complete(frame_type))
    }

    fn release_if_complete(&mut self, frame_type: u64) -> Option<Bytes> {
        if self.state != State::FrameHeader {
            return None;
        }
        let frame = take(&mut self.withheld);
        // Unknown frames must be ignored, but h3 reads type 0x41 as the start of WebTransport data.
        is_known(frame_type).then(|| frame.into())
    }

    /// For a truncated frame or an empty response, h3 closes the connection, which would end all other calls and
    /// their leases.
    fn check_end(&self) -> Result<(), StreamFailure> {
        let is_between_frames = self.state == State::FrameHeader && self.withheld.is_empty();
        let is_complete = is_between_frames && self.leading_bytes.is_none();
        if self.is_request && !is_complete { Err(StreamFailure::Truncated) } else { Ok(()) }
    }

    fn expect_payload(&mut self, frame_type: u64, remaining: u64) {
        self.state =
            if remaining == 0 { State::FrameHeader } else { State::Payload { frame_type, remaining } };
    }

    /// Withholds one more byte, and returns the integers once there are `N`.
    fn read_integers<const N: usize>(&mut self) -> Option<[u64; N]> {
        self.withheld.extend_from_slice(&self.input.split_to(1));
        integers(&self.withheld)
    }
}

/// Whether RFC 9114 §11.2.1 defines or forbids the frame type.
fn is_known(frame_type: u64) -> bool {
    matches!(frame_type, 0x00..=0x09 | 0x0d)
}

/// Returns `None` unless `bytes` is exactly `N` variable-length integers.
fn integers<const N: usize>(mut bytes: &[u8]) -> Option<[u64; N]> {
    let mut values = [0; N];
    for value in &mut values {
        *value = VarInt::decode(&mut bytes).ok()?.into_inner();
    }
    bytes.is_empty().then_some(values)
}
