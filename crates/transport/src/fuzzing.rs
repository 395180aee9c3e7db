//! Fuzz targets for HTTP/3 parsing: request streams, control streams and field sections.
//!
//! The stream targets check that the result does not depend on how the input is split into chunks.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use bbq_http3::{ChunkSource, FrameHeader, FrameReader, ReadError, fields, passes_control_guard};
use bytes::Bytes;
use h3::error::Code;

/// A complete stream, already split into chunks.
struct Chunks(VecDeque<Bytes>);

impl ChunkSource for Chunks {
    fn poll_next(&mut self, _cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, ReadError>> {
        Poll::Ready(Ok(self.0.pop_front()))
    }

    fn stop(&mut self, _code: Code) {
        self.0.clear();
    }
}

/// Returns each frame's header with the payload bytes read, and the error that ended the stream, if any.
fn read_frames(chunks: VecDeque<Bytes>) -> (Vec<(FrameHeader, u64)>, Option<ReadError>) {
    let mut reader = FrameReader::new(Chunks(chunks));
    let mut cx = Context::from_waker(Waker::noop());
    let mut parsed_frames = Vec::new();
    loop {
        let header = match reader.poll_header(&mut cx) {
            Poll::Ready(Ok(header)) => header,
            Poll::Ready(Err(failure)) => return (parsed_frames, Some(failure)),
            Poll::Pending => unreachable!("the input is complete"),
        };
        let (FrameHeader::Data(length) | FrameHeader::Headers(length) | FrameHeader::Unknown(length)) =
            header
        else {
            return (parsed_frames, None);
        };
        let mut remaining = length;
        while remaining > 0 {
            match reader.poll_payload(&mut cx, &mut remaining) {
                Poll::Ready(Ok(chunk)) => assert!(!chunk.is_empty(), "each read makes progress"),
                Poll::Ready(Err(failure)) => {
                    parsed_frames.push((header, length - remaining));
                    return (parsed_frames, Some(failure));
                }
                Poll::Pending => unreachable!("the input is complete"),
            }
        }
        parsed_frames.push((header, length));
    }
}

/// Parses a request stream. The first byte is the chunk size.
pub fn frames(bytes: &[u8]) {
    let Some((&chunk_size, stream)) = bytes.split_first() else { return };
    let stream = Bytes::copy_from_slice(stream);
    let chunks = |length: usize| stream.chunks(length.max(1)).map(|chunk| stream.slice_ref(chunk)).collect();
    let unsplit_result = read_frames(chunks(stream.len()));
    assert_eq!(unsplit_result, read_frames(chunks(usize::from(chunk_size))));
    assert_eq!(unsplit_result, read_frames(chunks(1)));
}

/// Decodes a field section, and checks that trailers survive a round trip.
pub fn headers(bytes: &[u8]) {
    let section = Bytes::copy_from_slice(bytes);
    _ = fields::decode_request(section.clone(), 1 << 14);
    _ = fields::decode_response(section.clone(), 1 << 14);
    if let Ok(trailers) = fields::decode_trailers(section, 1 << 14) {
        let encoded = fields::encode_trailers(&trailers, 1 << 14).expect("they were within the limit");
        assert_eq!(fields::decode_trailers(encoded.into(), 1 << 14), Ok(trailers));
    }
}

/// Checks a unidirectional stream with the control frame guard. The first byte is the chunk size.
pub fn control(bytes: &[u8]) {
    let Some((&chunk_size, stream)) = bytes.split_first() else { return };
    let stream = Bytes::copy_from_slice(stream);
    let passes = |length: usize| {
        passes_control_guard(stream.chunks(length.max(1)).map(|chunk| stream.slice_ref(chunk)))
    };
    assert_eq!(passes(stream.len()), passes(usize::from(chunk_size)));
    assert_eq!(passes(stream.len()), passes(1));
}
