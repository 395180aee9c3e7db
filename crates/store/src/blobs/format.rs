//! The encoding of blob files and of the pointers to them.
//!
//! ```text
//! file   | index | redundancy of the later half of the values | values | redundancy of the earlier half | stripe |
//! ```
//!
//! The index (see `encode_index`) lists the keys, so that garbage collection can find the rows that may point into
//! the file. A value's [`redundancy`](super::redundancy) lies half a file away from it, so that one damaged region
//! doesn't hit both. In a small file that is no distance, so the pointer repeats a chunk's layout. Numbers are big-endian.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::encoding::rows::Seed;
use crate::encoding::{Input, Malformed, chunk, put_bytes};

pub(super) const HEADER_BYTES: usize = 16;
/// The maximum size of a file's index. A larger size is treated as corruption.
const INDEX_BYTES_MAX: u32 = 4 << 20;
/// The size of a pointer without a layout.
const POINTER_BYTES: usize = 8 + chunk::HEADER_BYTES + 20;
/// A longer layout is left out of a pointer, which keeps sled's pages small.
const POINTER_LAYOUT_BYTES_MAX: usize = 2560;

/// The location of a value in a blob file, stored in sled in place of the value.
///
/// ```text
/// | inverted checksum u64 | first 19 bytes of the value | file u64 | offset u32 | length u16 |
/// | offset of the redundancy u32 | its length u16 | the chunk's layout, if its file is small |
/// ```
///
/// A value that is stored inline also starts with a checksum of its remaining bytes, but that checksum is not
/// inverted. So no message content can be mistaken for a pointer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pointer {
    /// A copy of the chunk header, so that a checkpoint does not have to read the blob file.
    pub(crate) chunk_header: [u8; chunk::HEADER_BYTES],
    pub(crate) file: u64,
    pub(crate) offset: u32,
    /// The length of the value.
    pub(crate) bytes: u16,
    pub(crate) redundancy_offset: u32,
    pub(crate) redundancy_bytes: u16,
}

impl Pointer {
    pub(crate) fn encode(&self, seed: Seed, layout: &[u8]) -> Vec<u8> {
        let fields = [
            &self.chunk_header[..],
            &self.file.to_be_bytes(),
            &self.offset.to_be_bytes(),
            &self.bytes.to_be_bytes(),
            &self.redundancy_offset.to_be_bytes(),
            &self.redundancy_bytes.to_be_bytes(),
            if layout.len() <= POINTER_LAYOUT_BYTES_MAX { layout } else { &[] },
        ]
        .concat();
        [&(!xxh3_64_with_seed(&fields, seed.0)).to_be_bytes()[..], &fields].concat()
    }

    /// Returns `None` if the row holds an inline value.
    pub(crate) fn decode(key: &[u8], row: &[u8]) -> Option<Self> {
        let layout_bytes = row.len().checked_sub(POINTER_BYTES)?;
        if layout_bytes > POINTER_LAYOUT_BYTES_MAX {
            return None;
        }
        let (checksum, fields) = row.split_first_chunk()?;
        if !u64::from_be_bytes(*checksum) != xxh3_64_with_seed(fields, Seed::of_key(key).ok()?.0) {
            return None;
        }
        let (&chunk_header, location) = fields.split_first_chunk()?;
        let mut location = Input::new(location);
        Some(Self {
            chunk_header,
            file: location.u64().ok()?,
            offset: location.u32().ok()?,
            bytes: location.u16().ok()?,
            redundancy_offset: location.u32().ok()?,
            redundancy_bytes: location.u16().ok()?,
        })
    }

    /// The layout in a `row` that [`Self::decode`] accepts. Empty if it has none.
    pub(crate) fn layout_in(row: &[u8]) -> &[u8] {
        row.get(POINTER_BYTES..).unwrap_or_default()
    }

    pub(crate) fn verify(&self, key: &[u8], value: &[u8]) -> Result<(), Malformed> {
        if !value.starts_with(&self.chunk_header) {
            return Err(Malformed("the value does not match its pointer"));
        }
        chunk::verify_checksum(value, Seed::of_key(key)?).map(drop)
    }
}

/// Encodes the index of a blob file, which begins it.
///
/// ```text
/// | checksum u64 | index length u32 | length of the values u32 | keys, each with a varint length |
/// ```
///
/// The checksum is the XXH3-64 of the rest of the index, seeded with the file number. Each value carries its
/// own checksum.
pub(crate) fn encode_index<'a>(
    file: u64,
    keys: impl Iterator<Item = &'a [u8]>,
    values_length: usize,
) -> Vec<u8> {
    let mut index = vec![0; HEADER_BYTES];
    for key in keys {
        put_bytes(&mut index, key);
    }
    for (at, bytes) in [(8, index.len()), (12, values_length)] {
        let bytes = u32::try_from(bytes).expect("a blob file is a few megabytes at most");
        index[at..at + 4].copy_from_slice(&bytes.to_be_bytes());
    }
    let checksum = xxh3_64_with_seed(&index[8..], file);
    index[..8].copy_from_slice(&checksum.to_be_bytes());
    index
}

pub(super) fn decode_index_length(header: &[u8]) -> Result<u64, Malformed> {
    let mut header = Input::new(header);
    header.u64()?;
    match header.u32()? {
        bytes @ ..=INDEX_BYTES_MAX => Ok(bytes.into()),
        _ => Err(Malformed("the index is too long")),
    }
}

/// Decodes an index into the keys and the total length of the values.
pub(super) fn decode_index(file: u64, index: &[u8]) -> Result<(Vec<Vec<u8>>, u64), Malformed> {
    let mut input = Input::new(index);
    if input.u64()? != xxh3_64_with_seed(&index[8..], file) {
        return Err(Malformed("index checksum mismatch"));
    }
    let _ = input.u32()?;
    let values_length = input.u32()?;
    let mut keys = Vec::new();
    while input.remaining() > 0 {
        keys.push(index[input.byte_string()?].to_vec());
    }
    Ok((keys, values_length.into()))
}

#[cfg(test)]
mod tests {
    use bbq_types::{QueueId, Sequence};

    use super::*;
    use crate::encoding::rows::ChunkKey;

    #[test]
    fn pointer_matches_golden_bytes_and_differs_from_any_inline_value() {
        let key = ChunkKey::new(QueueId(1), Sequence(7));
        let pointer = Pointer {
            chunk_header: [9; 19],
            file: 2,
            offset: 0x0304,
            bytes: 0x0506,
            redundancy_offset: 7,
            redundancy_bytes: 8,
        };
        let row = pointer.encode(key.first.into(), &[]);
        let with_layout = pointer.encode(key.first.into(), b"layout");
        assert_eq!(Pointer::decode(&key.encode(), &with_layout), Some(pointer));
        assert_eq!(Pointer::layout_in(&with_layout), b"layout");
        assert_eq!(
            row[8..],
            [&[9; 19][..], &[0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 3, 4, 5, 6, 0, 0, 0, 7, 0, 8]].concat()
        );
        assert_eq!(Pointer::decode(&key.part(1), &row), Some(pointer));
        let last_part = chunk::with_checksum(&row[8..], key.first);
        assert!(row.iter().zip(&last_part).take(8).all(|(a, b)| *a == !b));
        assert_eq!(Pointer::decode(&key.part(1), &last_part), None);
    }

    #[test]
    fn index_matches_golden_bytes_and_is_bound_to_its_file_number() {
        let bytes = encode_index(5, [&b"ab"[..], b"c"].into_iter(), 258);
        assert_eq!(bytes[8..], [0, 0, 0, 21, 0, 0, 1, 2, 2, b'a', b'b', 1, b'c']);
        assert_eq!(decode_index_length(&bytes), Ok(21));
        assert_eq!(decode_index(5, &bytes), Ok((vec![b"ab".to_vec(), b"c".to_vec()], 258)));
        assert!(decode_index(6, &bytes).is_err());
        assert!((0..bytes.len()).all(|cut| decode_index(5, &bytes[..cut]).is_err()));
    }
}
