//! Inflates a request that is compressed with gzip (RFC 1952).
//!
//! Invariant: the output is never longer than the length that the input declares, so the caller can check and
//! reserve that much first.

use std::io::Read as _;

use bbq_api::status::InvalidField;
use flate2::bufread::GzDecoder;
use http::HeaderMap;
use tonic::Status;

/// The most that deflate can shrink its input: 258 bytes to 2 bits.
const RATIO_MAX: usize = 1032;

/// Whether the header `name` asks for gzip. Fails if it asks for another compression.
pub(super) fn is_named_in(headers: &HeaderMap, name: &'static str) -> Result<bool, Status> {
    match headers.get(name).map(|encoding| encoding.as_bytes().to_ascii_lowercase()).as_deref() {
        None | Some(b"identity") => Ok(false),
        Some(b"gzip") => Ok(true),
        Some(_) => Err(InvalidField::new(name, "must be gzip or identity").into()),
    }
}

/// The inflated length, with which the data ends. Fails if gzip of this size cannot hold that much.
pub(super) fn declared_length(compressed: &[u8]) -> Result<usize, Status> {
    let length = compressed.last_chunk().map_or(0, |&length| u32::from_le_bytes(length) as usize);
    if length > compressed.len().saturating_mul(RATIO_MAX) { Err(not_gzip()) } else { Ok(length) }
}

fn not_gzip() -> Status {
    let problem = "is not one complete gzip stream; compress it in one piece, or do not declare it as gzip";
    InvalidField::new("request", problem).into()
}

pub(super) fn inflate(compressed: &[u8]) -> Result<Vec<u8>, Status> {
    // Node's gRPC marks an empty message as compressed.
    if compressed.is_empty() {
        return Ok(Vec::new());
    }
    let mut inflated = vec![0; declared_length(compressed)?];
    let mut decoder = GzDecoder::new(compressed);
    // The read at the end verifies the checksum.
    let has_ended =
        decoder.read_exact(&mut inflated).and_then(|()| decoder.read(&mut [0])).is_ok_and(|more| more == 0);
    if !has_ended || !decoder.get_ref().is_empty() {
        return Err(not_gzip());
    }
    Ok(inflated)
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;

    use super::*;

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut compressed = Vec::new();
        GzEncoder::new(bytes, Compression::fast()).read_to_end(&mut compressed).unwrap();
        compressed
    }

    #[test]
    fn only_a_whole_stream_of_the_declared_length_is_inflated() {
        for text in [&b""[..], b"hello", &[7; 100_000]] {
            assert_eq!(inflate(&gzip(text)).unwrap(), text);
        }
        let hello = gzip(b"hello");
        let end = hello.len();
        let with = |at: usize, byte| [&hello[..at], &[byte], &hello[at + 1..]].concat();
        let wrong_checksum = with(end - 5, !hello[end - 5]);
        for bad in [with(end - 4, 4), with(end - 4, 6), wrong_checksum, hello.repeat(2), b"{}".to_vec()] {
            assert!(inflate(&bad).is_err(), "{bad:?}");
        }
        assert_eq!(inflate(b"").unwrap(), b"");
    }

    #[test]
    fn other_data_is_not_taken_for_a_large_request() {
        assert_eq!(declared_length(&gzip(&vec![0; 1 << 20])).unwrap(), 1 << 20);
        for bad in [br#"{"queue":"a"}"#.to_vec(), [gzip(b"{}"), b"xx".to_vec()].concat()] {
            assert!(declared_length(&bad).unwrap_err().message().contains("gzip"), "{bad:?}");
        }
    }
}
