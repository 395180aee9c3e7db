//! The byte formats of journal entries and state database rows, and the primitives that they share.
//!
//! Commands and records have [`derived`] codecs. Keys, chunks, bitmaps and the framing of files are written by
//! hand with the primitives here: fixed-width numbers are big-endian, varints are unsigned LEB128, and strings
//! and byte strings have a varint length prefix. Decoders accept any input without panicking and return
//! `Malformed` for invalid data.

pub(crate) mod bitmap;
pub(crate) mod chunk;
pub(crate) mod derived;
pub(crate) mod entry;
pub(crate) mod opaque_row;
pub(crate) mod page;
pub(crate) mod page_bodies;
pub(crate) mod producer;
pub(crate) mod record;
pub(crate) mod rows;
pub(crate) mod topic;

use std::ops::Range;

/// A decoding error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Malformed(pub(crate) &'static str);

/// Appends a varint.
pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(low_byte(value) | 0x80);
        value >>= 7;
    }
    out.push(low_byte(value));
}

fn low_byte(value: u64) -> u8 {
    value.to_le_bytes()[0]
}

/// Appends `bytes` with a varint length prefix.
pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, to_u64(bytes.len()));
    out.extend_from_slice(bytes);
}

pub(crate) fn to_u64(n: usize) -> u64 {
    u64::try_from(n).expect("lengths fit 64 bits")
}

/// Converts a stored length, saturating so that an oversized one fails the caller's bounds check.
pub(crate) fn to_usize(n: u64) -> usize {
    usize::try_from(n).unwrap_or(usize::MAX)
}

/// A bounds-checked reader over a byte slice.
pub(crate) struct Input<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl<'a> Input<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, position: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.position == self.bytes.len()
    }

    pub(crate) fn remaining(&self) -> usize {
        self.bytes.len() - self.position
    }

    /// Consumes `count` bytes and returns their range in the input.
    pub(crate) fn range(&mut self, count: u64) -> Result<Range<usize>, Malformed> {
        let count = to_usize(count);
        if count > self.remaining() {
            return Err(Malformed("unexpected end of data"));
        }
        let range = self.position..self.position + count;
        self.position = range.end;
        Ok(range)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let range = self.range(to_u64(N))?;
        <[u8; N]>::try_from(&self.bytes[range]).map_err(|_| Malformed("unexpected end of data"))
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Malformed> {
        self.array::<1>().map(|[byte]| byte)
    }

    /// Reads a version byte and fails unless it is `supported`.
    pub(crate) fn version(&mut self, supported: u8) -> Result<(), Malformed> {
        match self.u8()? {
            version if version == supported => Ok(()),
            _ => Err(Malformed("unsupported format version; use the version of bbq that wrote it")),
        }
    }

    pub(crate) fn u16(&mut self) -> Result<u16, Malformed> {
        self.array().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, Malformed> {
        self.array().map(u32::from_be_bytes)
    }

    pub(crate) fn u64(&mut self) -> Result<u64, Malformed> {
        self.array().map(u64::from_be_bytes)
    }

    pub(crate) fn varint(&mut self) -> Result<u64, Malformed> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(Malformed("a number is too large"));
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(Malformed("a varint is too long"))
    }

    /// Consumes a length-prefixed byte string and returns its range in the input.
    pub(crate) fn byte_string(&mut self) -> Result<Range<usize>, Malformed> {
        let count = self.varint()?;
        self.range(count)
    }

    /// Consumes the rest of the input.
    pub(crate) fn into_rest(self) -> &'a [u8] {
        &self.bytes[self.position..]
    }

    pub(crate) fn text(&mut self) -> Result<&'a str, Malformed> {
        let range = self.byte_string()?;
        std::str::from_utf8(&self.bytes[range]).map_err(|_| Malformed("invalid UTF-8"))
    }

    pub(crate) fn finish(self) -> Result<(), Malformed> {
        if self.is_empty() { Ok(()) } else { Err(Malformed("unexpected trailing data")) }
    }
}

pub(crate) fn read_flag(input: &mut Input<'_>) -> Result<bool, Malformed> {
    match input.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed("a flag is neither 0 nor 1")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_match_golden_bytes_and_round_trip() {
        let mut out = Vec::new();
        put_varint(&mut out, 300);
        assert_eq!(out, [0xac, 0x02]);
        for value in [0, 1, 127, 128, u64::from(u32::MAX), u64::MAX] {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            let mut input = Input::new(&out);
            assert_eq!(input.varint(), Ok(value));
            assert!(input.is_empty());
        }
    }

    #[test]
    fn varints_beyond_64_bits_are_rejected() {
        let mut bytes = [0xff; 10];
        bytes[9] = 0x02;
        assert!(Input::new(&bytes).varint().is_err());
        assert!(Input::new(&[0xff; 11]).varint().is_err());
        assert!(Input::new(&[0x80]).varint().is_err());
    }
}
