//! Chunks: runs of consecutive messages, stored as one value of the `chunks` tree. All messages of a chunk
//! belong to one sub-queue, which means that they have the same queue and priority.
//!
//! ```text
//! item          layout
//! chunk         | checksum u64 | kind u8 | last sequence u64 | count u16 | body |
//! body, kind 0  | sequence delta | published at | content length | content |
//! body, kind 1  | 0 | published at | content length | content checksum u64 | part count u16 |
//! body, kind 2  | uncompressed length u32 | LZ4 block of a kind 0 body |
//! part          | checksum u64 | slice of a large message's content, or nothing if it is lost |
//! ```
//!
//! Numbers without a width are varints. Kind 0 repeats its fields for each message. Kind 1 describes one
//! large message, whose content is split into values of the `parts` tree. Kind 2 is used instead of kind 0 if
//! it saves at least an eighth.
//!
//! The first delta is relative to the sequence in the key. Sequences ascend and may have gaps. Checksums are
//! the XXH3-64 of the bytes after them, seeded with the key's sequence to detect a value under the wrong key.

use std::ops::Range;

use bbq_types::{Content, Sequence, StoredMessage, Timestamp};
use bytes::Bytes;
use lz4_flex::block;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::rows::Seed;
use super::{Input, Malformed, put_bytes, put_varint, to_u64};
use crate::encoding;

/// Maximum size of a value. sled stores larger ones in separate files that it does not fsync.
pub(crate) const VALUE_BYTES_MAX: usize = 32 << 10;
/// Maximum messages per chunk, which bounds the cost of reading or updating one of them.
pub(crate) const MESSAGES_MAX: usize = 512;
pub(crate) const HEADER_BYTES: usize = 19;
/// The header plus the uncompressed length.
const COMPRESSED_HEADER_BYTES: usize = HEADER_BYTES + 4;
/// Maximum overhead per message: three varints.
const MESSAGE_OVERHEAD_MAX: usize = 30;
const PART_BYTES_MAX: usize = VALUE_BYTES_MAX - 8;

/// A chunk being filled.
#[derive(Debug)]
pub(crate) struct ChunkBuilder {
    value: Vec<u8>,
    first: Sequence,
    last: Sequence,
    count: u16,
}

impl ChunkBuilder {
    pub(crate) fn new(message: &StoredMessage) -> Self {
        let mut chunk = Self::empty(message.sequence);
        chunk.push(message);
        chunk
    }

    /// Encodes `messages` under the key `first`. `None` if there are none, or they don't ascend from there or fit.
    pub(crate) fn build(first: Sequence, messages: &[StoredMessage]) -> Option<Vec<u8>> {
        let mut chunk = Self::empty(first);
        for message in messages {
            let is_next = message.sequence > chunk.last || chunk.count == 0 && message.sequence == first;
            (is_next && chunk.has_capacity_for(message)).then(|| chunk.push(message))?;
        }
        (chunk.count > 0).then(|| chunk.finish())
    }

    fn empty(first: Sequence) -> Self {
        let mut value = Vec::with_capacity(4096);
        value.resize(HEADER_BYTES, 0);
        Self { value, first, last: first, count: 0 }
    }

    /// Whether the message fits inline in a chunk. Larger ones go through `encode_large`.
    pub(crate) fn is_small(message: &StoredMessage) -> bool {
        message.content.0.len() + MESSAGE_OVERHEAD_MAX + HEADER_BYTES <= VALUE_BYTES_MAX
    }

    pub(crate) fn has_capacity_for(&self, message: &StoredMessage) -> bool {
        usize::from(self.count) < MESSAGES_MAX
            && self.value.len() + MESSAGE_OVERHEAD_MAX + message.content.0.len() <= VALUE_BYTES_MAX
    }

    pub(crate) fn push(&mut self, message: &StoredMessage) {
        self.put(message.sequence, message.published_at, &message.content.0);
    }

    fn put(&mut self, sequence: Sequence, published_at: Timestamp, content: &[u8]) {
        put_varint(&mut self.value, sequence.0 - self.last.0);
        put_varint(&mut self.value, published_at.0);
        put_bytes(&mut self.value, content);
        self.last = sequence;
        self.count += 1;
    }

    pub(crate) fn first(&self) -> Sequence {
        self.first
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        let Self { value, first, last, count } = self;
        match compress(&value) {
            Some(value) => write_header(value, 2, first, last, count),
            None => write_header(value, 0, first, last, count),
        }
    }
}

/// Re-encodes a chunk under the same key with only the messages that `keep` accepts. Returns `None` if there
/// are none, or for the chunk of a large message.
pub(crate) fn retain(
    value: &[u8],
    first: Sequence,
    keep: impl Fn(Sequence) -> bool,
) -> Result<Option<Vec<u8>>, Malformed> {
    let decoded = decode(value, first)?;
    let mut chunk = ChunkBuilder::empty(first);
    for slot in decoded.slots.iter().filter(|slot| keep(slot.sequence)) {
        let ContentLocation::Inline(range) = &slot.location else { return Ok(None) };
        chunk.put(slot.sequence, slot.published_at, &decoded.data(value)[range.clone()]);
    }
    Ok((chunk.count > 0).then(|| chunk.finish()))
}

/// The number of messages, read from the header alone.
pub(crate) fn count(value: &[u8]) -> usize {
    value.get(17..).and_then(<[u8]>::first_chunk).map_or(0, |count| u16::from_be_bytes(*count).into())
}

/// Compresses the body of a chunk. Returns `None` if that saves less than an eighth.
fn compress(value: &[u8]) -> Option<Vec<u8>> {
    let messages = &value[HEADER_BYTES..];
    let mut compressed_bytes =
        vec![0; COMPRESSED_HEADER_BYTES + block::get_maximum_output_size(messages.len())];
    let length = block::compress_into(messages, &mut compressed_bytes[COMPRESSED_HEADER_BYTES..]).ok()?;
    compressed_bytes.truncate(COMPRESSED_HEADER_BYTES + length);
    let uncompressed_length = u32::try_from(messages.len()).ok()?;
    compressed_bytes[HEADER_BYTES..COMPRESSED_HEADER_BYTES]
        .copy_from_slice(&uncompressed_length.to_be_bytes());
    (compressed_bytes.len() <= value.len() - value.len() / 8).then_some(compressed_bytes)
}

fn write_header(mut value: Vec<u8>, kind: u8, first: Sequence, last: Sequence, count: u16) -> Vec<u8> {
    value[8] = kind;
    value[9..17].copy_from_slice(&last.0.to_be_bytes());
    value[17..19].copy_from_slice(&count.to_be_bytes());
    let checksum = xxh3_64_with_seed(&value[8..], first.0);
    value[..8].copy_from_slice(&checksum.to_be_bytes());
    value
}

/// Encodes a large message as a kind 1 chunk and the values of its parts.
pub(crate) fn encode_large(message: &StoredMessage) -> (Vec<u8>, Vec<Vec<u8>>) {
    let content = &message.content.0;
    let parts: Vec<Vec<u8>> =
        content.chunks(PART_BYTES_MAX).map(|part| with_checksum(part, message.sequence)).collect();
    let mut value = vec![0; HEADER_BYTES];
    put_varint(&mut value, 0);
    put_varint(&mut value, message.published_at.0);
    put_varint(&mut value, to_u64(content.len()));
    value.extend_from_slice(&xxh3_64_with_seed(content, message.sequence.0).to_be_bytes());
    let count = u16::try_from(parts.len()).expect("messages are limited far below 2 GiB");
    value.extend_from_slice(&count.to_be_bytes());
    (write_header(value, 1, message.sequence, message.sequence, 1), parts)
}

/// Prefixes `content` with its checksum.
pub(crate) fn with_checksum(content: &[u8], seed: impl Into<Seed>) -> Vec<u8> {
    let mut value = xxh3_64_with_seed(content, seed.into().0).to_be_bytes().to_vec();
    value.extend_from_slice(content);
    value
}

/// Verifies the checksum of a value and returns the bytes after it.
pub(crate) fn verify_checksum(value: &[u8], seed: impl Into<Seed>) -> Result<&[u8], Malformed> {
    let mut input = Input::new(value);
    let checksum = input.u64()?;
    let content = &value[8..];
    if xxh3_64_with_seed(content, seed.into().0) != checksum {
        return Err(Malformed("checksum mismatch"));
    }
    Ok(content)
}

/// The properties of a chunk that can be read without decoding its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkExtent {
    pub(crate) last: Sequence,
    /// The number of its rows in the `parts` tree.
    pub(crate) parts: u16,
}

pub(crate) fn extent(value: &[u8]) -> Result<ChunkExtent, Malformed> {
    let mut input = Input::new(value);
    input.range(8)?;
    let kind = input.u8()?;
    let last = read_last_sequence(&mut input)?;
    let parts = match kind {
        0 | 2 => 0,
        1 => {
            let tail = value.len().saturating_sub(2).max(HEADER_BYTES);
            Input::new(&value[tail.min(value.len())..]).u16()?
        }
        _ => return Err(Malformed("unknown chunk kind")),
    };
    Ok(ChunkExtent { last, parts })
}

/// Reads the last sequence. Rejects `u64::MAX`, because callers compute its successor.
fn read_last_sequence(input: &mut Input<'_>) -> Result<Sequence, Malformed> {
    let last = input.u64()?;
    if last == u64::MAX {
        return Err(Malformed("a sequence is too large"));
    }
    Ok(Sequence(last))
}

/// Where a message's content is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ContentLocation {
    /// A range of `DecodedChunk::data`.
    Inline(Range<usize>),
    /// In the `parts` tree.
    Parts { length: u64, checksum: u64, count: u16 },
}

/// A message of a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    pub(crate) sequence: Sequence,
    pub(crate) published_at: Timestamp,
    pub(crate) location: ContentLocation,
}

impl Slot {
    pub(crate) fn content_length(&self) -> usize {
        match &self.location {
            ContentLocation::Inline(range) => range.len(),
            ContentLocation::Parts { length, .. } => encoding::to_usize(*length),
        }
    }
}

/// A decoded chunk.
#[derive(Clone, Debug)]
pub(crate) struct DecodedChunk {
    /// In ascending order of sequence.
    pub(crate) slots: Vec<Slot>,
    /// The decompressed body, if the chunk was compressed.
    decompressed: Option<Vec<u8>>,
}

impl DecodedChunk {
    /// The bytes that the slots point into. `value` is the value that was decoded.
    pub(crate) fn data<'a>(&'a self, value: &'a [u8]) -> &'a [u8] {
        self.decompressed.as_deref().unwrap_or(value)
    }

    pub(crate) fn slot(&self, sequence: Sequence) -> Option<&Slot> {
        let index = self.slots.binary_search_by_key(&sequence, |slot| slot.sequence).ok()?;
        Some(&self.slots[index])
    }
}

/// Verifies and decodes a chunk. `first` is the sequence in its key.
pub(crate) fn decode(value: &[u8], first: Sequence) -> Result<DecodedChunk, Malformed> {
    verify_checksum(value, first)?;
    let mut input = Input::new(value);
    input.range(8)?;
    let kind = input.u8()?;
    let last = read_last_sequence(&mut input)?;
    let count = input.u16()?;
    if kind != 2 {
        let slots = read_slots(input, kind, (first, last), count)?;
        return Ok(DecodedChunk { slots, decompressed: None });
    }
    let length = encoding::to_usize(u64::from(input.u32()?));
    if length > VALUE_BYTES_MAX {
        return Err(Malformed("the uncompressed length exceeds the chunk size limit"));
    }
    let compressed_range = input.range(encoding::to_u64(input.remaining()))?;
    let decompressed = block::decompress(&value[compressed_range], length);
    let decompressed = decompressed.map_err(|_| Malformed("invalid LZ4 data"))?;
    let slots = read_slots(Input::new(&decompressed), 0, (first, last), count)?;
    Ok(DecodedChunk { slots, decompressed: Some(decompressed) })
}

fn read_slots(
    mut input: Input<'_>,
    kind: u8,
    (first, last): (Sequence, Sequence),
    count: u16,
) -> Result<Vec<Slot>, Malformed> {
    let count = usize::from(count);
    let mut sequence = first;
    let mut slots = Vec::with_capacity(count.min(input.remaining()));
    for _ in 0..count {
        let delta = input.varint()?;
        sequence = Sequence(sequence.0.checked_add(delta).ok_or(Malformed("a sequence is too large"))?);
        let published_at = Timestamp(input.varint()?);
        let location = match kind {
            0 => ContentLocation::Inline(input.byte_string()?),
            1 => ContentLocation::Parts {
                length: input.varint()?,
                checksum: input.u64()?,
                count: input.u16()?,
            },
            _ => return Err(Malformed("unknown chunk kind")),
        };
        slots.push(Slot { sequence, published_at, location });
    }
    input.finish()?;
    let ascending = slots.windows(2).all(|pair| pair[0].sequence < pair[1].sequence);
    if !ascending || slots.last().map(|slot| slot.sequence) != Some(last) {
        return Err(Malformed("the sequences are out of order"));
    }
    Ok(slots)
}

/// The value that takes the place of a part that is beyond repair.
pub(crate) fn lost_part(first: Sequence) -> Vec<u8> {
    with_checksum(&[], first)
}

pub(crate) fn is_lost_part(value: &[u8]) -> bool {
    value.len() == 8
}

/// Concatenates the parts of a large message and verifies its length and checksum. If a part is lost, so is the
/// message; see [`Content::lost`].
pub(crate) fn join_parts(
    parts: impl IntoIterator<Item = impl AsRef<[u8]>>,
    expected_length: u64,
    checksum: u64,
    first: Sequence,
) -> Result<Bytes, Malformed> {
    // The length is not verified yet, so cap the allocation.
    let mut content = Vec::with_capacity(super::to_usize(expected_length.min(32 << 20)));
    let mut lost_parts = 0;
    for part in parts {
        content.extend_from_slice(verify_checksum(part.as_ref(), first)?);
        lost_parts += usize::from(is_lost_part(part.as_ref()));
    }
    if lost_parts > 0 && expected_length <= to_u64(content.len() + lost_parts * PART_BYTES_MAX) {
        return Ok(Content::lost(super::to_usize(expected_length)).0);
    }
    if to_u64(content.len()) != expected_length || xxh3_64_with_seed(&content, first.0) != checksum {
        return Err(Malformed("the parts do not match the message's length or checksum"));
    }
    Ok(content.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(sequence: u64, content: &[u8]) -> StoredMessage {
        let content = Content(Bytes::copy_from_slice(content));
        StoredMessage { sequence: Sequence(sequence), published_at: Timestamp(300), content }
    }

    fn build(messages: &[StoredMessage]) -> Vec<u8> {
        let mut chunk = ChunkBuilder::new(&messages[0]);
        messages[1..].iter().for_each(|message| chunk.push(message));
        chunk.finish()
    }

    #[test]
    fn chunk_matches_golden_bytes_and_round_trips() {
        let value = build(&[message(5, b"ab"), message(8, b"")]);
        let golden: [&[u8]; 3] =
            [&[0, 0, 0, 0, 0, 0, 0, 0, 8, 0, 2], &[0, 0xac, 2, 2, b'a', b'b'], &[3, 0xac, 2, 0]];
        assert_eq!(value[8..], golden.concat());
        assert_eq!(extent(&value), Ok(ChunkExtent { last: Sequence(8), parts: 0 }));
        let slots = decode(&value, Sequence(5)).unwrap().slots;
        assert_eq!(slots.iter().map(|slot| slot.sequence.0).collect::<Vec<_>>(), [5, 8]);
        assert_eq!(slots[0].published_at, Timestamp(300));
        let ContentLocation::Inline(range) = slots[0].location.clone() else { panic!("{slots:?}") };
        assert_eq!(&value[range], b"ab");
    }

    #[test]
    fn large_message_is_split_into_parts() {
        let content: Vec<u8> = (0..100_000_u32).map(|n| n.to_le_bytes()[0]).collect();
        let large = message(5, &content);
        assert!(!ChunkBuilder::is_small(&large));
        let (value, parts) = encode_large(&large);
        assert_eq!(
            value[8..],
            [&[1, 0, 0, 0, 0, 0, 0, 0, 5, 0, 1, 0, 0xac, 2, 0xa0, 0x8d, 6][..], &value[25..]].concat()
        );
        assert_eq!(extent(&value), Ok(ChunkExtent { last: Sequence(5), parts: 4 }));
        assert!(parts.iter().all(|part| part.len() <= VALUE_BYTES_MAX));
        let slots = decode(&value, Sequence(5)).unwrap().slots;
        let ContentLocation::Parts { length, checksum, count } = slots[0].location.clone() else {
            panic!("{slots:?}")
        };
        assert_eq!((length, count), (100_000, 4));
        let parts: Vec<Bytes> = parts.into_iter().map(Bytes::from).collect();
        assert_eq!(join_parts(&parts, length, checksum, Sequence(5)).unwrap(), content);
        assert!(join_parts(&parts[1..], length, checksum, Sequence(5)).is_err());
        assert!(join_parts([&parts[1], &parts[0]], length, checksum, Sequence(5)).is_err());
    }

    /// With a valid checksum, such a chunk would overflow the next sequence at startup.
    #[test]
    fn maximum_sequence_is_rejected() {
        let chunk_at = |sequence| ChunkBuilder::new(&message(sequence, b"x")).finish();
        assert_eq!(
            extent(&chunk_at(u64::MAX - 1)),
            Ok(ChunkExtent { last: Sequence(u64::MAX - 1), parts: 0 })
        );
        assert!(decode(&chunk_at(u64::MAX - 1), Sequence(u64::MAX - 1)).is_ok());
        let too_large = Malformed("a sequence is too large");
        assert_eq!(extent(&chunk_at(u64::MAX)), Err(too_large));
        assert_eq!(decode(&chunk_at(u64::MAX), Sequence(u64::MAX)).map(drop), Err(too_large));
    }

    #[test]
    fn chunks_fill_up_to_the_size_and_count_limits() {
        let mut size_limited = ChunkBuilder::new(&message(1, &[7; 1000]));
        let mut count = 1;
        while size_limited.has_capacity_for(&message(count + 1, &[7; 1000])) {
            count += 1;
            size_limited.push(&message(count, &[7; 1000]));
        }
        assert!(count >= 32);
        assert!(size_limited.finish().len() <= VALUE_BYTES_MAX);
        let mut count_limited = ChunkBuilder::new(&message(1, b""));
        (2..=512).for_each(|n| count_limited.push(&message(n, b"")));
        assert!(!count_limited.has_capacity_for(&message(513, b"")));
        let largest = vec![0; VALUE_BYTES_MAX - MESSAGE_OVERHEAD_MAX - HEADER_BYTES];
        let largest = StoredMessage { published_at: Timestamp(u64::MAX), ..message(u64::MAX, &largest) };
        assert!(ChunkBuilder::is_small(&largest));
        assert!(build(&[largest]).len() <= VALUE_BYTES_MAX);
    }

    #[test]
    fn compressible_messages_are_compressed_and_round_trip() {
        let orders: Vec<_> = (5..15)
            .map(|n| message(n, format!("{{\"order\": {n}, \"state\": \"new\"}}").as_bytes()))
            .collect();
        let value = build(&orders);
        assert_eq!(value[8], 2);
        let raw: usize = orders.iter().map(|order| order.content.0.len() + 4).sum();
        assert_eq!(value[19..23], u32::try_from(raw).unwrap().to_be_bytes());
        assert!(value.len() < raw / 2, "{} of {raw}", value.len());
        let decoded = decode(&value, Sequence(5)).unwrap();
        assert_eq!(decoded.slots.len(), orders.len());
        for (slot, order) in decoded.slots.iter().zip(&orders) {
            let ContentLocation::Inline(range) = slot.location.clone() else { panic!("{slot:?}") };
            assert_eq!((slot.sequence, &decoded.data(&value)[range]), (order.sequence, &order.content.0[..]));
        }
    }

    #[test]
    fn incompressible_messages_are_stored_raw() {
        let noise: Vec<u8> =
            (0..500_u64).flat_map(|n| xxh3_64_with_seed(&n.to_be_bytes(), 1).to_be_bytes()).collect();
        assert_eq!(build(&[message(5, &noise)])[8], 0);
    }

    #[test]
    fn any_flipped_bit_is_rejected() {
        assert_flips_are_rejected(&build(&[message(5, b"ab"), message(8, b"")]));
        assert_flips_are_rejected(&build(&[message(5, &[b'a'; 200]), message(8, b"")]));
    }

    fn assert_flips_are_rejected(value: &[u8]) {
        for bit in 0..value.len() * 8 {
            let mut bytes = value.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bytes, Sequence(5)).is_err(), "bit {bit}");
        }
        assert!(decode(value, Sequence(6)).is_err(), "wrong key");
    }

    #[test]
    fn no_input_makes_decoding_panic() {
        for seed in 0..20_000_u64 {
            let random = |n: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_be_bytes(), seed).to_be_bytes();
            let bytes: Vec<u8> = (0..5).flat_map(random).collect();
            let cut = usize::from(bytes[0]) % bytes.len();
            _ = extent(&bytes[..cut]);
            _ = decode(&bytes[..cut], Sequence(1));
            let body = [&[bytes[0] % 4, 0, 0, 0, 0, 0, 0, 0, 9, 0, bytes[1] % 5][..], &bytes[..cut]].concat();
            let value = with_checksum(&body, Sequence(1));
            _ = extent(&value);
            _ = decode(&value, Sequence(1));
        }
    }
}
