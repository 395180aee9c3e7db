//! QPACK (RFC 9204 §4.5) without the dynamic table, whose capacity we leave at zero.
//!
//! ```text
//! item      layout, with widths in bits        meaning
//! section   0, base, fields
//! field     11 index(6)                        name and value from the static table
//!           01N1 index(4), value               name from the static table
//!           001NH length(3), name, value       literal name
//! value     H length(7), bytes
//!
//! The flag H means Huffman-coded, and the flag N means never indexed.
//! ```
//!
//! Huffman coding is decoded but never produced: it would save about 40 bytes per call and cost both ends
//! CPU.

use bytes::{Buf as _, Bytes};

use super::huffman;
use super::reader::ReadError;

/// The bytes that each field adds to the section size, besides its name and value (RFC 9114 §4.2.2).
const FIELD_OVERHEAD: u64 = 32;

/// The field section exceeds the peer's limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the headers are too large: {bytes} bytes, but the limit is {limit}")]
pub struct TooLarge {
    bytes: u64,
    limit: u64,
}

/// Encodes every field as a never-indexed literal (RFC 9204 §7.1.3), because some carry bearer tokens.
pub(super) fn encode<'a>(
    fields: impl Iterator<Item = (&'a str, &'a [u8])>,
    limit: u64,
) -> Result<Vec<u8>, TooLarge> {
    let mut section = Vec::with_capacity(320);
    let mut section_size = 0;
    section.extend([0, 0]);
    for (name, value) in fields {
        section_size += (name.len() + value.len()) as u64 + FIELD_OVERHEAD;
        put_string(&mut section, (0b0011_0000, 3), name.as_bytes());
        put_string(&mut section, (0, 7), value);
    }
    if section_size > limit { Err(TooLarge { bytes: section_size, limit }) } else { Ok(section) }
}

fn put_string(section: &mut Vec<u8>, (flags, prefix_bits): (u8, u32), string: &[u8]) {
    let low_byte = |number: usize| number.to_le_bytes()[0];
    let prefix_max = (1 << prefix_bits) - 1;
    section.push(flags | low_byte(string.len().min(prefix_max)));
    if let Some(mut rest) = string.len().checked_sub(prefix_max) {
        while rest >= 0x80 {
            section.push(low_byte(rest) | 0x80);
            rest >>= 7;
        }
        section.push(low_byte(rest));
    }
    section.extend_from_slice(string);
}

/// Calls `on_field` with the name and value of each field, in order.
pub(super) fn decode(
    mut section: Bytes,
    limit: u64,
    mut on_field: impl FnMut(&[u8], Bytes) -> Result<(), ReadError>,
) -> Result<(), ReadError> {
    let (Some(0), Some(_base)) = (read_integer(&mut section, 8), read_integer(&mut section, 7)) else {
        return Err(ReadError::Qpack);
    };
    let mut section_size = 0;
    while !section.is_empty() {
        let (name, value) = read_field(&mut section).ok_or(ReadError::Qpack)?;
        section_size += (name.len() + value.len()) as u64 + FIELD_OVERHEAD;
        if section_size > limit {
            return Err(ReadError::TooLarge(limit));
        }
        on_field(&name, value)?;
    }
    Ok(())
}

fn read_field(input: &mut Bytes) -> Option<(Bytes, Bytes)> {
    match input.first()? >> 4 {
        0b1100..=0b1111 => {
            STATIC_TABLE.get(read_integer(input, 6)?).map(|&(name, value)| (name.into(), value.into()))
        }
        0b0101 | 0b0111 => {
            Some((STATIC_TABLE.get(read_integer(input, 4)?)?.0.into(), read_string(input, 7)?))
        }
        0b0010 | 0b0011 => Some((read_string(input, 3)?, read_string(input, 7)?)),
        // The other representations refer to the dynamic table.
        _ => None,
    }
}

fn read_string(input: &mut Bytes, prefix_bits: u32) -> Option<Bytes> {
    let is_huffman = input.first()? & (1 << prefix_bits) != 0;
    let length = read_integer(input, prefix_bits).filter(|&length| length <= input.len())?;
    let string = input.split_to(length);
    if is_huffman { huffman::decode(&string).map(Bytes::from) } else { Some(string) }
}

/// Reads a prefixed integer (RFC 7541 §5.1) that starts in the low `prefix_bits` of the first byte. Returns
/// `None` beyond 28 bits, which no valid length or index needs.
fn read_integer(input: &mut Bytes, prefix_bits: u32) -> Option<usize> {
    let prefix_max = (1 << prefix_bits) - 1;
    let mut number = usize::from(input.try_get_u8().ok()?) & prefix_max;
    if number < prefix_max {
        return Some(number);
    }
    for shift in [0, 7, 14, 21] {
        let byte = input.try_get_u8().ok()?;
        number += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// The static table (RFC 9204 appendix A).
static STATIC_TABLE: [(&str, &str); 99] = [
    (":authority", ""),
    (":path", "/"),
    ("age", "0"),
    ("content-disposition", ""),
    ("content-length", "0"),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("referer", ""),
    ("set-cookie", ""),
    (":method", "CONNECT"),
    (":method", "DELETE"),
    (":method", "GET"),
    (":method", "HEAD"),
    (":method", "OPTIONS"),
    (":method", "POST"),
    (":method", "PUT"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "103"),
    (":status", "200"),
    (":status", "304"),
    (":status", "404"),
    (":status", "503"),
    ("accept", "*/*"),
    ("accept", "application/dns-message"),
    ("accept-encoding", "gzip, deflate, br"),
    ("accept-ranges", "bytes"),
    ("access-control-allow-headers", "cache-control"),
    ("access-control-allow-headers", "content-type"),
    ("access-control-allow-origin", "*"),
    ("cache-control", "max-age=0"),
    ("cache-control", "max-age=2592000"),
    ("cache-control", "max-age=604800"),
    ("cache-control", "no-cache"),
    ("cache-control", "no-store"),
    ("cache-control", "public, max-age=31536000"),
    ("content-encoding", "br"),
    ("content-encoding", "gzip"),
    ("content-type", "application/dns-message"),
    ("content-type", "application/javascript"),
    ("content-type", "application/json"),
    ("content-type", "application/x-www-form-urlencoded"),
    ("content-type", "image/gif"),
    ("content-type", "image/jpeg"),
    ("content-type", "image/png"),
    ("content-type", "text/css"),
    ("content-type", "text/html; charset=utf-8"),
    ("content-type", "text/plain"),
    ("content-type", "text/plain;charset=utf-8"),
    ("range", "bytes=0-"),
    ("strict-transport-security", "max-age=31536000"),
    ("strict-transport-security", "max-age=31536000; includesubdomains"),
    ("strict-transport-security", "max-age=31536000; includesubdomains; preload"),
    ("vary", "accept-encoding"),
    ("vary", "origin"),
    ("x-content-type-options", "nosniff"),
    ("x-xss-protection", "1; mode=block"),
    (":status", "100"),
    (":status", "204"),
    (":status", "206"),
    (":status", "302"),
    (":status", "400"),
    (":status", "403"),
    (":status", "421"),
    (":status", "425"),
    (":status", "500"),
    ("accept-language", ""),
    ("access-control-allow-credentials", "FALSE"),
    ("access-control-allow-credentials", "TRUE"),
    ("access-control-allow-headers", "*"),
    ("access-control-allow-methods", "get"),
    ("access-control-allow-methods", "get, post, options"),
    ("access-control-allow-methods", "options"),
    ("access-control-expose-headers", "content-length"),
    ("access-control-request-headers", "content-type"),
    ("access-control-request-method", "get"),
    ("access-control-request-method", "post"),
    ("alt-svc", "clear"),
    ("authorization", ""),
    ("content-security-policy", "script-src 'none'; object-src 'none'; base-uri 'none'"),
    ("early-data", "1"),
    ("expect-ct", ""),
    ("forwarded", ""),
    ("if-range", ""),
    ("origin", ""),
    ("purpose", "prefetch"),
    ("server", ""),
    ("timing-allow-origin", "*"),
    ("upgrade-insecure-requests", "1"),
    ("user-agent", ""),
    ("x-forwarded-for", ""),
    ("x-frame-options", "deny"),
    ("x-frame-options", "sameorigin"),
];
