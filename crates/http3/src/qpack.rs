//! Header sections as bytes: QPACK (RFC 9204) without a dynamic table, which we never offer.
//!
//! ```text
//! section | 0 | base | fields |
//! field   | 11 index(6) |                 name and value from the static table
//!         | 01N1 index(4) | value |       name from the static table
//!         | 001NH length(3), name | value |
//! value   | H length(7), bytes |          H: in Huffman code; N: a proxy must not index it
//! ```
//!
//! It reads Huffman code and writes none: that would save about 40 bytes of a call, and cost both ends CPU.

use bytes::{Buf as _, Bytes};

use super::huffman;
use super::reader::Failure;
use super::static_table::FIELDS;

/// A limit counts this much for each field, besides its name and value.
const FIELD_BYTES: u64 = 32;

/// The peer would refuse the section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the headers take {bytes} bytes, the limit is {limit}")]
pub struct TooLarge {
    bytes: u64,
    limit: u64,
}

/// Every field is a literal that proxies must not index, because tokens are among them.
pub(super) fn encode<'a>(
    fields: impl Iterator<Item = (&'a str, &'a [u8])>,
    limit: u64,
) -> Result<Vec<u8>, TooLarge> {
    let (mut section, mut bytes) = (Vec::with_capacity(320), 0);
    section.extend([0, 0]);
    for (name, value) in fields {
        bytes += (name.len() + value.len()) as u64 + FIELD_BYTES;
        put_string(&mut section, (0b0011_0000, 3), name.as_bytes());
        put_string(&mut section, (0, 7), value);
    }
    if bytes > limit { Err(TooLarge { bytes, limit }) } else { Ok(section) }
}

fn put_string(section: &mut Vec<u8>, (flags, bits): (u8, u32), string: &[u8]) {
    let low = |number: usize| number.to_le_bytes()[0];
    let prefix_max = (1 << bits) - 1;
    section.push(flags | low(string.len().min(prefix_max)));
    if let Some(mut rest) = string.len().checked_sub(prefix_max) {
        while rest >= 0x80 {
            section.push(low(rest) | 0x80);
            rest >>= 7;
        }
        section.push(low(rest));
    }
    section.extend_from_slice(string);
}

/// Hands each field's name and value to `take`.
pub(super) fn decode(
    mut section: Bytes,
    limit: u64,
    mut take: impl FnMut(&[u8], Bytes) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (Some(0), Some(_base)) = (integer(&mut section, 8), integer(&mut section, 7)) else {
        return Err(Failure::Undecodable);
    };
    let mut bytes = 0;
    while !section.is_empty() {
        let (name, value) = field(&mut section).ok_or(Failure::Undecodable)?;
        bytes += (name.len() + value.len()) as u64 + FIELD_BYTES;
        if bytes > limit {
            return Err(Failure::Excessive(limit));
        }
        take(&name, value)?;
    }
    Ok(())
}

fn field(input: &mut Bytes) -> Option<(Bytes, Bytes)> {
    match input.first()? >> 4 {
        0b1100..=0b1111 => FIELDS.get(integer(input, 6)?).map(|&(name, value)| (name.into(), value.into())),
        0b0101 | 0b0111 => Some((FIELDS.get(integer(input, 4)?)?.0.into(), string(input, 7)?)),
        0b0010 | 0b0011 => Some((string(input, 3)?, string(input, 7)?)),
        // It refers to the dynamic table.
        _ => None,
    }
}

fn string(input: &mut Bytes, bits: u32) -> Option<Bytes> {
    let is_coded = input.first()? & (1 << bits) != 0;
    let length = integer(input, bits).filter(|&length| length <= input.len())?;
    let string = input.split_to(length);
    if is_coded { huffman::decode(&string).map(Bytes::from) } else { Some(string) }
}

/// It begins in the low `bits` of the first byte. No section is long enough for one beyond 28 bits.
fn integer(input: &mut Bytes, bits: u32) -> Option<usize> {
    let prefix_max = (1 << bits) - 1;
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
