//! The bytes of a body file, and of a row that points into one. Numbers are big-endian.
//!
//! ```text
//! file     | checksum u64 | bytes before the values u32 | bytes of the values u32 | keys: varint length, key | values |
//! pointer  | inverted checksum u64 | first 19 bytes of the value | file u64 | offset u32 | bytes u16 |
//! ```
//!
//! The file's checksum is an XXH3-64 up to the values, seeded with the file's number. Each value has its own, see `chunk`.
//! A pointer's checksum is made like a value's and then inverted. So no value is taken for a pointer, whatever a message holds.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::chunk;
use crate::codec::{Input, Malformed, put_bytes};
use crate::keys::ChunkKey;

pub(super) const HEADER_BYTES: usize = 16;
/// More than any file has before its values.
const INDEX_BYTES_MAX: u32 = 4 << 20;
const POINTER_BYTES: usize = 8 + chunk::HEADER_BYTES + 14;

/// Where a value is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pointer {
    /// The value's checksum and, for a chunk, its header: a checkpoint needs no more of it.
    pub(crate) head: [u8; chunk::HEADER_BYTES],
    pub(crate) file: u64,
    pub(crate) offset: u32,
    pub(crate) bytes: u16,
}

impl Pointer {
    pub(crate) fn encode(&self, key: ChunkKey) -> Vec<u8> {
        let Self { head, file, offset, bytes } = self;
        let fields = [&head[..], &file.to_be_bytes(), &offset.to_be_bytes(), &bytes.to_be_bytes()].concat();
        [&(!xxh3_64_with_seed(&fields, key.first.0)).to_be_bytes()[..], &fields].concat()
    }

    /// `None` if the row holds its value itself.
    pub(crate) fn decode(key: &[u8], row: &[u8]) -> Option<Self> {
        let (checksum, fields) = row.split_first_chunk().filter(|_| row.len() == POINTER_BYTES)?;
        if !u64::from_be_bytes(*checksum) != xxh3_64_with_seed(fields, ChunkKey::decode(key).ok()?.first.0) {
            return None;
        }
        let (&head, place) = fields.split_first_chunk()?;
        let mut place = Input::new(place);
        Some(Self { head, file: place.u64().ok()?, offset: place.u32().ok()?, bytes: place.u16().ok()? })
    }

    pub(super) fn verify(&self, key: &[u8], value: &[u8]) -> Result<(), Malformed> {
        if !value.starts_with(&self.head) {
            return Err(Malformed("these are not the messages that were stored there"));
        }
        chunk::verified(value, ChunkKey::decode(key)?.first).map(drop)
    }
}

/// All of a file before its values.
pub(crate) fn index<'a>(file: u64, keys: impl Iterator<Item = &'a [u8]>, values: usize) -> Vec<u8> {
    let mut index = vec![0; HEADER_BYTES];
    keys.for_each(|key| put_bytes(&mut index, key));
    for (at, bytes) in [(8, index.len()), (12, values)] {
        let bytes = u32::try_from(bytes).expect("a body file has a few megabytes");
        index[at..at + 4].copy_from_slice(&bytes.to_be_bytes());
    }
    let checksum = xxh3_64_with_seed(&index[8..], file);
    index[..8].copy_from_slice(&checksum.to_be_bytes());
    index
}

pub(super) fn index_bytes(header: &[u8]) -> Result<u64, Malformed> {
    let mut header = Input::new(header);
    header.u64()?;
    match header.u32()? {
        bytes @ ..=INDEX_BYTES_MAX => Ok(bytes.into()),
        _ => Err(Malformed("its list of keys is too long")),
    }
}

/// Reads what `index` wrote: the keys, and the bytes of the values.
pub(super) fn keys(file: u64, index: &[u8]) -> Result<(Vec<Vec<u8>>, u64), Malformed> {
    let mut input = Input::new(index);
    if input.u64()? != xxh3_64_with_seed(&index[8..], file) {
        return Err(Malformed("the checksum of its keys does not match"));
    }
    let (_, values) = (input.u32()?, input.u32()?);
    let mut keys = Vec::new();
    while input.left() > 0 {
        keys.push(index[input.sized()?].to_vec());
    }
    Ok((keys, values.into()))
}

#[cfg(test)]
mod tests {
    use bbq_types::{QueueId, Sequence};

    use super::*;

    #[test]
    fn a_pointer_has_known_bytes_and_no_message_can_pose_as_one() {
        let key = ChunkKey::new(QueueId(1), Sequence(7));
        let pointer = Pointer { head: [9; 19], file: 2, offset: 0x0304, bytes: 0x0506 };
        let row = pointer.encode(key);
        assert_eq!(row[8..], [&[9; 19][..], &[0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 3, 4, 5, 6]].concat());
        assert_eq!(Pointer::decode(&key.part(1), &row), Some(pointer));
        let last_part = chunk::checked(&row[8..], key.first);
        assert!(row.iter().zip(&last_part).take(8).all(|(a, b)| *a == !b));
        assert_eq!(Pointer::decode(&key.part(1), &last_part), None);
    }

    #[test]
    fn an_index_has_known_bytes_and_belongs_to_one_file() {
        let bytes = index(5, [&b"ab"[..], b"c"].into_iter(), 258);
        assert_eq!(bytes[8..], [0, 0, 0, 21, 0, 0, 1, 2, 2, b'a', b'b', 1, b'c']);
        assert_eq!(index_bytes(&bytes), Ok(21));
        assert_eq!(keys(5, &bytes), Ok((vec![b"ab".to_vec(), b"c".to_vec()], 258)));
        assert!(keys(6, &bytes).is_err());
        assert!((0..bytes.len()).all(|cut| keys(5, &bytes[..cut]).is_err()));
    }
}
