//! Fuzz targets for HTTP/3 input: the frame guard, with h3 behind it.
//!
//! The stream targets check that h3 never has to buffer, that a body ends cleanly only if it is complete, and
//! that the result does not depend on how the input is split into chunks.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_http3::FrameGuard;
use bytes::{Buf as _, Bytes};
use futures_util::FutureExt as _;
use h3::frame::FrameStream;
use h3::proto::frame::Frame;
use h3::proto::varint::VarInt;
use h3::quic::{RecvStream, StreamErrorIncoming, StreamId};
use h3::stream::BufRecvStream;

/// Small, so that short inputs can exceed it.
const HEADER_BYTES_MAX: u64 = 1024;

/// A complete stream, which arrives in chunks of one size.
struct GuardedInput {
    guard: FrameGuard,
    input: Bytes,
    chunk_bytes: usize,
}

impl GuardedInput {
    fn new(guard: FrameGuard, input: &[u8], chunk_bytes: usize) -> Self {
        Self { guard, input: Bytes::copy_from_slice(input), chunk_bytes: chunk_bytes.max(1) }
    }

    fn into_frames(self) -> FrameStream<Self, Bytes> {
        FrameStream::new(BufRecvStream::new(self))
    }
}

impl RecvStream for GuardedInput {
    type Buf = Bytes;

    fn poll_data(&mut self, _: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamErrorIncoming>> {
        self.guard.poll_next(|| {
            let chunk = self.input.split_to(self.chunk_bytes.min(self.input.len()));
            Poll::Ready(Ok(Some(chunk).filter(|chunk| !chunk.is_empty())))
        })
    }

    fn stop_sending(&mut self, _: u64) {}

    fn recv_id(&self) -> StreamId {
        0.try_into().expect("0 is a stream id")
    }
}

fn complete<T>(poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    poll_fn(poll).now_or_never().expect("the whole input is available")
}

/// Has h3 read a stream. Returns the bytes of its DATA frames, and whether it ended without an error.
fn read_body(input: GuardedInput, may_have_data: impl Fn(usize) -> bool) -> (Vec<u8>, bool) {
    let mut frames = input.into_frames();
    let mut body = Vec::new();
    for index in 0.. {
        let frame = complete(|cx| frames.poll_next(cx));
        let is_rejected = matches!(frame, Err(h3::frame::FrameStreamError::Proto(_)));
        assert!(is_rejected || !frames.stream.has_remaining(), "h3 has buffered input");
        let end = match frame {
            Ok(None) => return (body, true),
            Ok(Some(Frame::Data(length))) if may_have_data(index) => body.len() as u64 + length.0,
            Ok(Some(Frame::Data(_))) | Err(_) => break,
            Ok(Some(_)) => continue,
        };
        assert!((body.len() as u64) < end, "h3 takes an empty DATA frame for the end");
        while (body.len() as u64) < end {
            let Ok(data) = complete(|cx| frames.poll_data(cx)) else { return (body, false) };
            body.extend_from_slice(data.expect("a truncated frame looks complete").chunk());
            assert!(!frames.stream.has_remaining(), "h3 has buffered data");
        }
    }
    (body, false)
}

/// The first byte of `bytes` is a chunk size, and the rest is the stream that `read` gets.
fn compare_chunk_sizes(bytes: &[u8], read: impl Fn(&[u8], usize) -> (Vec<u8>, bool)) {
    let Some((&chunk_bytes, stream)) = bytes.split_first() else { return };
    let unsplit = read(stream, stream.len());
    assert_eq!(unsplit, read(stream, chunk_bytes.into()));
    assert_eq!(unsplit, read(stream, 1));
}

/// Reads a request stream.
pub fn guard(bytes: &[u8]) {
    compare_chunk_sizes(bytes, |stream, chunk_bytes| {
        let input = GuardedInput::new(FrameGuard::for_request(HEADER_BYTES_MAX), stream, chunk_bytes);
        read_body(input, |index| index > 0)
    });
}

/// Reads a unidirectional stream.
pub fn control(bytes: &[u8]) {
    compare_chunk_sizes(bytes, |stream, chunk_bytes| {
        let mut input = GuardedInput::new(FrameGuard::for_control(), stream, chunk_bytes);
        let stream_type = complete(|cx| input.poll_data(cx)).expect("every stream type passes");
        let is_control =
            stream_type.is_some_and(|mut it| VarInt::decode(&mut it).is_ok_and(|it| it.into_inner() == 0));
        if is_control { read_body(input, |_| false) } else { (Vec::new(), true) }
    });
}

/// Has h3 decode a field section. It is sent as trailers, which need no connection.
pub fn headers(bytes: &[u8]) {
    let mut frame = vec![1];
    VarInt::from_u32(u32::try_from(bytes.len()).expect("inputs are small")).encode(&mut frame);
    frame.extend_from_slice(bytes);
    let frames = GuardedInput::new(FrameGuard::for_request(1 << 14), &frame, frame.len()).into_frames();
    let mut stream = h3::connection::RequestStream::new(frames, 1 << 14, Arc::default(), false);
    _ = complete(|cx| stream.poll_recv_trailers(cx));
}
