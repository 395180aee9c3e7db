//! The byte formats of journal entries and state database rows, and the primitives that they share.
//!
//! Fixed-width numbers are big-endian and varints are unsigned LEB128. Strings, byte strings and lists have a
//! varint length or count prefix. Decoders accept any input without panicking and return `Malformed` for
//! invalid data.

pub(crate) mod bitmap;
pub(crate) mod chunk;
pub(crate) mod entry;
mod flow_control;
pub(crate) mod labels;
mod ledger;
pub(crate) mod page;
pub(crate) mod page_bodies;
pub(crate) mod producer;
pub(crate) mod record;
pub(crate) mod rows;
pub(crate) mod schedule;
pub(crate) mod settings;
pub(crate) mod token;
pub(crate) mod topic;
pub(crate) mod transaction;

use std::ops::Range;

use bbq_types::{
    Attempt, Consumer, Epoch, Fanout, LeaseOwner, LeaseOwnerId, LeaseRef, Priority, PublishResult, Published,
    QueueId, Sequence, SessionId,
};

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

    pub(crate) fn varint_u32(&mut self) -> Result<u32, Malformed> {
        u32::try_from(self.varint()?).map_err(|_| Malformed("a number is too large"))
    }

    /// Consumes a length-prefixed byte string and returns its range in the input.
    pub(crate) fn byte_string(&mut self) -> Result<Range<usize>, Malformed> {
        let count = self.varint()?;
        self.range(count)
    }

    /// Consumes a length-prefixed byte string and returns a reader over it.
    pub(crate) fn nested(&mut self) -> Result<Input<'a>, Malformed> {
        let range = self.byte_string()?;
        Ok(Input::new(&self.bytes[range]))
    }

    pub(crate) fn text(&mut self) -> Result<&'a str, Malformed> {
        let range = self.byte_string()?;
        std::str::from_utf8(&self.bytes[range]).map_err(|_| Malformed("invalid UTF-8"))
    }

    /// Reads a list's item count. Fails if that many items of `min_size` bytes cannot fit in the remaining
    /// input, which bounds allocations.
    pub(crate) fn count(&mut self, min_size: usize) -> Result<usize, Malformed> {
        let count = to_usize(self.varint()?);
        if count > self.remaining() / min_size.max(1) {
            return Err(Malformed("a count exceeds the remaining data"));
        }
        Ok(count)
    }

    pub(crate) fn finish(self) -> Result<(), Malformed> {
        if self.is_empty() { Ok(()) } else { Err(Malformed("unexpected trailing data")) }
    }
}

/// Decodes a counted list whose items take at least `min_size` bytes each.
pub(crate) fn read_list<T, L: FromIterator<T>>(
    input: &mut Input<'_>,
    min_size: usize,
    mut read_item: impl FnMut(&mut Input<'_>) -> Result<T, Malformed>,
) -> Result<L, Malformed> {
    let count = input.count(min_size)?;
    (0..count).map(|_| read_item(input)).collect()
}

pub(crate) fn read_lease_refs(input: &mut Input<'_>) -> Result<Vec<LeaseRef>, Malformed> {
    read_list(input, 3, |input| {
        Ok(LeaseRef {
            sequence: Sequence(input.varint()?),
            attempt: Attempt(input.varint_u32()?),
            epoch: Epoch(input.varint_u32()?),
        })
    })
}

/// Encodes a list of lease references, each as three varints: sequence, attempt and epoch.
pub(crate) fn put_lease_refs(out: &mut Vec<u8>, lease_refs: &[LeaseRef]) {
    put_varint(out, to_u64(lease_refs.len()));
    for LeaseRef { sequence, attempt, epoch } in lease_refs {
        put_varint(out, sequence.0);
        put_varint(out, u64::from(attempt.0));
        put_varint(out, u64::from(epoch.0));
    }
}

pub(crate) fn read_queue_id(input: &mut Input<'_>) -> Result<QueueId, Malformed> {
    input.varint_u32().map(QueueId)
}

pub(crate) fn read_priority(input: &mut Input<'_>) -> Result<Priority, Malformed> {
    Priority::new(u32::from(input.u8()?)).ok_or(Malformed("a priority is greater than 9"))
}

pub(crate) fn read_flag(input: &mut Input<'_>) -> Result<bool, Malformed> {
    match input.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed("a flag is neither 0 nor 1")),
    }
}

pub(crate) fn read_queue_name(input: &mut Input<'_>) -> Result<bbq_types::QueueName, Malformed> {
    input.text()?.parse().map_err(|_| Malformed("invalid queue name"))
}

/// Encodes a lease owner: 1 for a stream or 2 for a Receive call, then its id as a varint.
pub(crate) fn put_lease_owner(out: &mut Vec<u8>, lease_owner: LeaseOwner) {
    out.push(lease_owner_kind(lease_owner));
    put_varint(out, lease_owner.id().0);
}

pub(crate) fn lease_owner_kind(lease_owner: LeaseOwner) -> u8 {
    match lease_owner {
        LeaseOwner::Stream(_) => 1,
        LeaseOwner::Receive(_) => 2,
    }
}

pub(crate) fn read_lease_owner(input: &mut Input<'_>) -> Result<LeaseOwner, Malformed> {
    let kind = input.u8()?;
    read_lease_owner_of_kind(kind, input)
}

/// Decodes a lease owner whose kind byte has already been read.
pub(crate) fn read_lease_owner_of_kind(kind: u8, input: &mut Input<'_>) -> Result<LeaseOwner, Malformed> {
    Ok(match kind {
        1 => LeaseOwner::Stream(LeaseOwnerId(input.varint()?)),
        2 => LeaseOwner::Receive(LeaseOwnerId(input.varint()?)),
        _ => return Err(Malformed("unknown kind of lease owner")),
    })
}

/// Encodes a consumer as three strings: name, peer and transport. A session id is appended to the transport
/// as a space and 32 hex digits.
pub(crate) fn put_consumer(out: &mut Vec<u8>, consumer: &Consumer) {
    let Consumer { name, peer, transport, session } = consumer;
    for text in [name, peer] {
        put_bytes(out, text.as_bytes());
    }
    match session {
        None => put_bytes(out, transport.as_bytes()),
        Some(SessionId([a, b])) => put_bytes(out, format!("{transport} {a:016x}{b:016x}").as_bytes()),
    }
}

pub(crate) fn read_consumer(input: &mut Input<'_>) -> Result<Consumer, Malformed> {
    let (name, peer) = (input.text()?.to_owned(), input.text()?.to_owned());
    let text = input.text()?;
    let Some((transport, session)) = text.split_once(' ') else {
        return Ok(Consumer { name, peer, transport: text.to_owned(), session: None });
    };
    let parse_hex = |digits: Option<&str>| digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
    let halves = parse_hex(session.get(..16)).zip(parse_hex(session.get(16..)));
    let (a, b) = halves.ok_or(Malformed("a session id is not 32 hex digits"))?;
    Ok(Consumer { name, peer, transport: transport.to_owned(), session: Some(SessionId([a, b])) })
}

/// Encodes the result of a publish, which is retained to answer retries. All numbers are varints.
///
/// ```text
/// item        a list of
/// result      | queue | index of its first message | message count | first sequence | duplicates |
/// duplicates  | message index | sequence of the existing message |
/// ```
pub(crate) fn put_publish_result(out: &mut Vec<u8>, result: &PublishResult) {
    let (fanouts, published) = result.unpack();
    put_varint(out, to_u64(fanouts.len()));
    for (Fanout { queue, from, count }, Published { first, duplicates }) in fanouts.iter().zip(published) {
        let numbers =
            [u64::from(queue.0), u64::from(*from), u64::from(*count), first.0, to_u64(duplicates.len())];
        numbers.into_iter().for_each(|number| put_varint(out, number));
        for (index, sequence) in duplicates {
            put_varint(out, u64::from(index));
            put_varint(out, sequence.0);
        }
    }
}

pub(crate) fn read_publish_result(input: &mut Input<'_>) -> Result<PublishResult, Malformed> {
    let (mut fanouts, mut published) = (Vec::new(), Vec::new());
    for _ in 0..input.count(5)? {
        let (queue, from, count) = (QueueId(input.varint_u32()?), input.varint_u32()?, input.varint_u32()?);
        fanouts.push(Fanout { queue, from, count });
        let first = Sequence(input.varint()?);
        let duplicate_count = input.count(2)?;
        let read_duplicate = |_| Ok((input.varint_u32()?, Sequence(input.varint()?)));
        published.push(Published {
            first,
            duplicates: (0..duplicate_count).map(read_duplicate).collect::<Result<_, _>>()?,
        });
    }
    Ok(PublishResult::new(&fanouts, &published))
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
