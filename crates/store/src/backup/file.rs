//! The backup file format. Numbers are big-endian.
//!
//! ```text
//! item      layout
//! header  | magic "BBQBACK\0" | version u32 | created at u64 (ms) | term u64 | index u64 |
//!         | cluster id u64 | crc u32 |
//! block   | length u32 | crc u32 | block number u32 | kind u8 | payload |
//! kind 1  | tree name | key | value | key | value | ...      each with a varint length prefix
//! kind 2  | row count u64 | byte count u64 | hash u64 |      the trailer
//! ```
//!
//! `term` and `index` identify the last entry applied to the state. `length` counts the bytes after `crc`.
//! Each CRC-32 covers the rest of its header or block. Blocks are numbered from 0. The trailer is the last
//! block. It holds the row count, the size and the XXH3-64 hash of everything before it, so truncation is
//! detected even at a block boundary.
//!
//! Invariant: this layout, its two kinds and `PAYLOAD_BYTES_MAX` are the same in every version, so that an older
//! `bbq backup` can verify the file. A version changes only the trees, keys and values.

use std::io::{self, Read};

use bbq_types::{ClusterVersion, LogId, WallTime};
use xxhash_rust::xxh3::Xxh3;

use crate::encoding::{Input, Malformed, put_bytes, to_u64, to_usize};

const MAGIC: [u8; 8] = *b"BBQBACK\0";
pub(super) const HEADER_BYTES: usize = 48;
/// The size of a block without its payload.
pub(super) const BLOCK_HEADER_BYTES: usize = 13;
/// The part of a block header that `length` includes: block number and kind.
const HEADER_BYTES_IN_LENGTH_FIELD: usize = 5;
/// A block is closed once its payload reaches this size.
pub(super) const PAYLOAD_BYTES_TARGET: usize = 256 << 10;
/// Upper bound on a payload: `PAYLOAD_BYTES_TARGET` plus one more row (a key and at most 32 KiB of value).
const PAYLOAD_BYTES_MAX: usize = PAYLOAD_BYTES_TARGET + (64 << 10);

const ROWS_KIND: u8 = 1;
const TRAILER_KIND: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BackupHeader {
    /// The cluster version of the state, whichever binary writes it.
    pub(crate) version: ClusterVersion,
    pub(crate) created_at: WallTime,
    pub(crate) applied: LogId,
    /// 0 for a standalone server.
    pub(crate) cluster_id: u64,
}

/// Encodes a backup file incrementally: the header, any number of blocks, then the trailer.
#[derive(Default)]
pub(super) struct Encoder {
    next_block_number: u32,
    row_count: u64,
    byte_count: u64,
    hash: Xxh3,
}

/// Accumulates the payload of one block. All its rows belong to the same tree.
pub(super) struct BlockBuilder {
    payload: Vec<u8>,
    count: u64,
    prefix_length: usize,
}

/// Why a backup file cannot be decoded.
#[derive(Debug)]
pub(super) enum DecodeError {
    /// The magic number is missing.
    NotABackup,
    UnsupportedFormat(ClusterVersion),
    /// The file is truncated or corrupt.
    Damaged {
        offset: u64,
        reason: &'static str,
    },
    Io(io::Error),
}

/// Decodes a backup file block by block. The blocks must not be trusted until `next` has returned `None`,
/// which means that the trailer matched.
pub(super) struct Decoder<R, H = BackupHeader> {
    reader: R,
    pub(super) header: H,
    offset: u64,
    next_block_number: u32,
    pub(super) row_count: u64,
    hash: Xxh3,
    ended: bool,
}

/// A decoded block: a tree name and key-value pairs.
#[derive(Debug, PartialEq, Eq)]
pub struct Block {
    pub tree: String,
    pub rows: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Encoder {
    pub(super) fn header(&mut self, header: BackupHeader) -> Vec<u8> {
        let bytes = encode_header(header).to_vec();
        self.add_to_totals(&bytes);
        bytes
    }

    pub(super) fn block(&mut self, rows: &BlockBuilder) -> Vec<u8> {
        self.row_count += rows.count;
        self.frame_block(ROWS_KIND, &rows.payload)
    }

    pub(super) fn trailer(&mut self) -> Vec<u8> {
        let totals = [self.row_count, self.byte_count, self.hash.digest()];
        self.frame_block(TRAILER_KIND, &totals.map(u64::to_be_bytes).concat())
    }

    fn frame_block(&mut self, kind: u8, payload: &[u8]) -> Vec<u8> {
        let length_field =
            u32::try_from(payload.len() + HEADER_BYTES_IN_LENGTH_FIELD).expect("blocks are small");
        let mut block = Vec::with_capacity(BLOCK_HEADER_BYTES + payload.len());
        block.extend_from_slice(&length_field.to_be_bytes());
        block.extend_from_slice(&[0; 4]);
        block.extend_from_slice(&self.next_block_number.to_be_bytes());
        block.push(kind);
        block.extend_from_slice(payload);
        let crc = checksum(&block);
        block[4..8].copy_from_slice(&crc.to_be_bytes());
        self.next_block_number =
            self.next_block_number.checked_add(1).expect("fewer than 2^32 blocks: a petabyte");
        self.add_to_totals(&block);
        block
    }

    fn add_to_totals(&mut self, bytes: &[u8]) {
        self.byte_count += to_u64(bytes.len());
        self.hash.update(bytes);
    }
}

impl BlockBuilder {
    pub(super) fn new(tree: &str) -> Self {
        let mut payload = Vec::new();
        put_bytes(&mut payload, tree.as_bytes());
        let prefix_length = payload.len();
        Self { payload, count: 0, prefix_length }
    }

    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) {
        put_bytes(&mut self.payload, key);
        put_bytes(&mut self.payload, value);
        self.count += 1;
    }

    pub(super) fn is_full(&self) -> bool {
        self.payload.len() >= PAYLOAD_BYTES_TARGET
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(super) fn clear(&mut self) {
        self.payload.truncate(self.prefix_length);
        self.count = 0;
    }
}

impl Block {
    pub(super) fn decode(payload: &[u8]) -> Result<Self, Malformed> {
        let mut input = Input::new(payload);
        let tree = input.text()?.to_owned();
        let mut rows = Vec::new();
        while !input.is_empty() {
            let key = input.byte_string()?;
            let value = input.byte_string()?;
            rows.push((payload[key].to_vec(), payload[value].to_vec()));
        }
        Ok(Self { tree, rows })
    }
}

impl<R: Read> Decoder<R> {
    /// Opens a backup whose rows this binary can interpret.
    pub(super) fn new(reader: R) -> Result<Self, DecodeError> {
        let decoder = Self::for_verification(reader)?;
        if !decoder.header.version.is_supported() {
            return Err(DecodeError::UnsupportedFormat(decoder.header.version));
        }
        Ok(decoder)
    }

    /// Also opens a backup of a later version, whose rows must not be interpreted.
    pub(super) fn for_verification(mut reader: R) -> Result<Self, DecodeError> {
        let mut bytes = Vec::new();
        reader.by_ref().take(to_u64(HEADER_BYTES)).read_to_end(&mut bytes).map_err(DecodeError::Io)?;
        if !bytes.starts_with(&MAGIC) {
            return Err(DecodeError::NotABackup);
        }
        let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else {
            return Err(DecodeError::Damaged {
                offset: to_u64(bytes.len()),
                reason: "the header is truncated",
            });
        };
        Ok(Self::after_header(reader, decode_header(header)?, &bytes))
    }
}

impl<R: Read, H> Decoder<R, H> {
    /// Goes on where `header_bytes` have been read from `reader`.
    pub(super) fn after_header(reader: R, header: H, header_bytes: &[u8]) -> Self {
        let mut hash = Xxh3::new();
        hash.update(header_bytes);
        let offset = to_u64(header_bytes.len());
        Self { reader, header, offset, next_block_number: 0, row_count: 0, hash, ended: false }
    }

    /// The file offset of the next block.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the next block, or `None` once the trailer has been verified.
    pub(super) fn next(&mut self) -> Result<Option<Block>, DecodeError> {
        if self.ended {
            return Ok(None);
        }
        let damaged = |offset, reason| DecodeError::Damaged { offset, reason };
        let offset = self.offset;
        let block = self.read_block(offset)?;
        let mut input = Input::new(&block[8..]);
        let too_short = |_| damaged(offset, "a block is truncated");
        let block_number = input.u32().map_err(too_short)?;
        let kind = input.u8().map_err(too_short)?;
        // A block's own checksum cannot show that another block was dropped or repeated.
        if block_number != self.next_block_number {
            return Err(damaged(offset, "a block is missing or out of order"));
        }
        self.next_block_number += 1;
        let payload = &block[BLOCK_HEADER_BYTES..];
        match kind {
            ROWS_KIND => {
                let block_of_rows = Block::decode(payload)
                    .map_err(|_| damaged(offset, "cannot decode the rows of a block"))?;
                self.row_count += to_u64(block_of_rows.rows.len());
                self.offset += to_u64(block.len());
                self.hash.update(&block);
                Ok(Some(block_of_rows))
            }
            TRAILER_KIND => {
                // The trailer covers the file as a whole: its number of rows, its length and its hash.
                let expected = [self.row_count, offset, self.hash.digest()].map(u64::to_be_bytes).concat();
                if payload != expected {
                    return Err(damaged(offset, "the trailer does not match the preceding blocks"));
                }
                self.offset += to_u64(block.len());
                let mut trailing = [0];
                if self.reader.read(&mut trailing).map_err(DecodeError::Io)? > 0 {
                    return Err(damaged(self.offset, "unexpected data after the trailer"));
                }
                self.ended = true;
                Ok(None)
            }
            _ => Err(damaged(offset, "unknown block kind")),
        }
    }

    /// Reads one block and verifies its checksum.
    pub(super) fn read_block(&mut self, offset: u64) -> Result<Vec<u8>, DecodeError> {
        let truncated = DecodeError::Damaged { offset, reason: "the file ends without a trailer" };
        let mut block = Vec::new();
        self.reader.by_ref().take(8).read_to_end(&mut block).map_err(DecodeError::Io)?;
        let Some(&[a, b, c, d]) = block.first_chunk() else { return Err(truncated) };
        let length_field = to_usize(u32::from_be_bytes([a, b, c, d]).into());
        if !(HEADER_BYTES_IN_LENGTH_FIELD..=PAYLOAD_BYTES_MAX + HEADER_BYTES_IN_LENGTH_FIELD)
            .contains(&length_field)
        {
            return Err(DecodeError::Damaged { offset, reason: "invalid block length" });
        }
        self.reader.by_ref().take(to_u64(length_field)).read_to_end(&mut block).map_err(DecodeError::Io)?;
        if block.len() < 8 + length_field {
            return Err(truncated);
        }
        if block[4..8] != checksum(&block).to_be_bytes() {
            return Err(DecodeError::Damaged { offset, reason: "block checksum mismatch" });
        }
        Ok(block)
    }
}

/// The CRC-32 of a block, excluding its `crc` field.
fn checksum(block: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&block[..4]);
    crc.update(&block[8..]);
    crc.finalize()
}

fn encode_header(header: BackupHeader) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&header.version.0.to_be_bytes());
    let numbers = [header.created_at.0, header.applied.term, header.applied.index, header.cluster_id];
    bytes[12..44].copy_from_slice(&numbers.map(u64::to_be_bytes).concat());
    let crc = crc32fast::hash(&bytes[..44]);
    bytes[44..].copy_from_slice(&crc.to_be_bytes());
    bytes
}

fn decode_header(bytes: &[u8; HEADER_BYTES]) -> Result<BackupHeader, DecodeError> {
    let mut input = Input::new(&bytes[8..]);
    let damaged = |_| DecodeError::Damaged { offset: 0, reason: "the header is truncated" };
    let version = ClusterVersion(input.u32().map_err(damaged)?);
    let mut read_u64 = || input.u64().map_err(damaged);
    let created_at = WallTime(read_u64()?);
    let applied = LogId { term: read_u64()?, index: read_u64()? };
    let header = BackupHeader { version, created_at, applied, cluster_id: read_u64()? };
    if *bytes != encode_header(header) {
        return Err(DecodeError::Damaged { offset: 0, reason: "header checksum mismatch" });
    }
    Ok(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: BackupHeader = BackupHeader {
        version: ClusterVersion::BASELINE,
        created_at: WallTime(0x0102),
        applied: LogId { term: 1, index: 0x0304 },
        cluster_id: 0x0506,
    };

    /// A small backup file, and the offsets of its header, blocks and trailer.
    fn sample() -> (Vec<u8>, Vec<usize>) {
        let mut encoder = Encoder::default();
        let mut file = encoder.header(HEADER);
        let mut boundaries = vec![0, file.len()];
        for (tree, rows) in [("queues", &[(&b"k"[..], &b"value"[..]), (b"l", b"")][..]), ("chunks", &[])] {
            let mut block = BlockBuilder::new(tree);
            rows.iter().for_each(|(key, value)| block.push(key, value));
            file.extend(encoder.block(&block));
            boundaries.push(file.len());
        }
        file.extend(encoder.trailer());
        (file, boundaries)
    }

    fn read(file: &[u8]) -> Result<Vec<Block>, DecodeError> {
        let mut decoder = Decoder::new(file)?;
        let mut blocks = Vec::new();
        while let Some(block) = decoder.next()? {
            blocks.push(block);
        }
        Ok(blocks)
    }

    #[test]
    fn file_matches_golden_bytes_and_round_trips() {
        let (file, _) = sample();
        let header = [
            b"BBQBACK\0\0\0\0\x12".to_vec(),
            vec![0, 0, 0, 0, 0, 0, 1, 2],
            vec![0, 0, 0, 0, 0, 0, 0, 1],
            vec![0, 0, 0, 0, 0, 0, 3, 4],
            vec![0, 0, 0, 0, 0, 0, 5, 6],
        ]
        .concat();
        assert_eq!(file[..44], header);
        assert_eq!(file[48..52], [0, 0, 0, 23], "the length of the first block");
        assert_eq!(file[56..61], [0, 0, 0, 0, 1], "its number and kind");
        assert_eq!(file[61..79], *b"\x06queues\x01k\x05value\x01l\0");
        assert_eq!(format!("{:08x}", crc32fast::hash(&file)), GOLDEN_CRC, "the file format changed");
        let rows = vec![(b"k".to_vec(), b"value".to_vec()), (b"l".to_vec(), Vec::new())];
        let expected =
            [Block { tree: "queues".into(), rows }, Block { tree: "chunks".into(), rows: Vec::new() }];
        assert_eq!(read(&file).unwrap(), expected);
        assert_eq!(Decoder::new(&file[..]).unwrap().header, HEADER);
    }

    /// The checksum of the whole sample.
    const GOLDEN_CRC: &str = "9798a1da";

    #[test]
    fn truncation_is_reported_with_its_offset() {
        let (file, boundaries) = sample();
        for cut in 0..file.len() {
            match read(&file[..cut]).unwrap_err() {
                DecodeError::NotABackup => assert!(cut < 8),
                DecodeError::Damaged { offset, .. } => {
                    assert!(offset <= to_u64(cut));
                    assert!(cut < HEADER_BYTES || boundaries.contains(&to_usize(offset)), "{cut}: {offset}");
                }
                other => panic!("cut at {cut}: {other:?}"),
            }
        }
    }

    #[test]
    fn any_flipped_bit_is_rejected() {
        let (mut file, _) = sample();
        for bit in 0..file.len() * 8 {
            file[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&file).is_err(), "bit {bit}");
            file[bit / 8] ^= 1 << (bit % 8);
        }
        read(&file).unwrap();
        file.push(0);
        assert!(matches!(read(&file), Err(DecodeError::Damaged { .. })), "trailing data");
    }

    /// Each block has a valid checksum, so only the block numbers and the trailer can detect this.
    #[test]
    fn missing_block_or_block_of_another_file_is_rejected() {
        let (file, boundaries) = sample();
        let gapped = [&file[..boundaries[1]], &file[boundaries[2]..]].concat();
        assert!(
            matches!(read(&gapped), Err(DecodeError::Damaged { reason, .. }) if reason.contains("missing"))
        );
        let mut other = Encoder::default();
        let mut foreign = other.header(HEADER);
        let mut rows = BlockBuilder::new("queues");
        rows.push(b"k", b"other");
        rows.push(b"l", b"");
        foreign.extend(other.block(&rows));
        let mixed = [&foreign[..], &file[boundaries[2]..]].concat();
        assert!(
            matches!(read(&mixed), Err(DecodeError::Damaged { reason, .. }) if reason.contains("trailer"))
        );
    }

    #[test]
    fn unsupported_version_is_reported() {
        for version in [ClusterVersion::BASELINE.0 - 1, ClusterVersion::NEWEST.0 + 1].map(ClusterVersion) {
            let file = encode_header(BackupHeader { version, ..HEADER });
            assert!(matches!(read(&file), Err(DecodeError::UnsupportedFormat(found)) if found == version));
        }
        assert!(matches!(
            read(b"PK\x03\x04 and so on, and so on, and so on, and so on"),
            Err(DecodeError::NotABackup)
        ));
    }
}
