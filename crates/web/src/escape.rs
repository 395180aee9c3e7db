//! Puts off the escaping of control characters in a JSON response until each chunk is sent.
//!
//! `\u0001` is six times the size of its character, so a page of such attributes would far exceed its reservation.
//! Compact JSON has no other bytes below 0x20, which lets a chunk be escaped without parsing it.

use std::io::{self, Write};

use bytes::Bytes;
use serde_json::ser::{CharEscape, CompactFormatter, Formatter};

/// Writes compact JSON, but leaves the characters as they are that would become `\u00XX`.
pub(super) struct DeferredEscapes;

impl Formatter for DeferredEscapes {
    fn write_char_escape<W: Write + ?Sized>(&mut self, writer: &mut W, escape: CharEscape) -> io::Result<()> {
        match escape {
            CharEscape::AsciiControl(byte) => writer.write_all(&[byte]),
            short => CompactFormatter.write_char_escape(writer, short),
        }
    }
}

/// The length of `json` after [`finish`].
pub(super) fn finished_len(json: &[u8]) -> usize {
    json.len() + 5 * json.iter().filter(|&&byte| byte < b' ').count()
}

/// Escapes the control characters of `chunk`, whose JSON begins at `start`.
pub(super) fn finish(chunk: Bytes, start: usize) -> Bytes {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let (prefix, json) = chunk.split_at(start);
    let length = start + finished_len(json);
    if length == chunk.len() {
        return chunk;
    }
    let mut escaped = Vec::with_capacity(length);
    escaped.extend_from_slice(prefix);
    for &byte in json {
        if byte < b' ' {
            escaped.extend_from_slice(b"\\u00");
            escaped.extend([DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 0xf)]]);
        } else {
            escaped.push(byte);
        }
    }
    escaped.into()
}
