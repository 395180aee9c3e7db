//! Sorted maps whose small entries are packed into blocks, because a row of its own would cost sled more than the
//! entry. One tree holds many maps, each under its own prefix.
//!
//! ```text
//! key     | prefix | upper bound u128 |
//! value   | length of the entries u16 | LZ4 block of the entries |
//! entry   | key u128 | value, with a varint length |
//!
//! key     | 0 | prefix |
//! value   | MapSize, with postcard |
//! ```
//!
//! A block holds the keys above the previous block's bound, up to its own. It is split when it grows, so keys that
//! an attacker has chosen cost no more than others. Numbers are big-endian.
//!
//! Invariant: a block and the pieces that it is split into are written in one transaction.

use std::collections::BTreeMap;
use std::collections::btree_map::OccupiedEntry;
use std::ops::Bound;

use lz4_flex::block;
use serde::{Deserialize, Serialize};

use crate::encoding::{Input, Malformed, derived, put_bytes};
use crate::env::tree::Tree;
use crate::error::ReadError;
use crate::state::commit::RowWrites;

/// The keys and values of a block, in ascending order.
pub(crate) type Entries = Vec<(u128, Vec<u8>)>;

/// Selects one map of a tree. Its first byte is not [`SIZES`].
pub(crate) type Prefix = [u8; 6];

/// The first byte of the rows with the maps' sizes.
pub(super) const SIZES: u8 = 0;

const KEY_BYTES: usize = size_of::<u128>();

/// One map.
#[derive(Clone, Copy)]
pub(super) struct BlockMap<'a> {
    pub(super) tree: &'a Tree,
    pub(super) prefix: Prefix,
    /// The size of the entries above which a block is split.
    pub(super) block_bytes: usize,
    /// The amount that an entry's value adds to [`MapSize::weight`].
    pub(super) weigh: fn(&[u8]) -> u64,
}

/// An empty map has no row for its size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MapSize {
    /// The length of the keys and values of its blocks.
    pub(super) bytes: u64,
    pub(super) entries: u64,
    pub(super) weight: u64,
}

pub(super) fn size_key(prefix: Prefix) -> Vec<u8> {
    [&[SIZES][..], &prefix].concat()
}

/// A block with its upper bound.
pub(super) struct Block {
    pub(super) bound: u128,
    pub(super) entries: Entries,
    /// The size of its row. 0 for a block that is not stored yet.
    pub(super) stored_bytes: usize,
}

pub(super) fn damaged(malformed: Malformed) -> ReadError {
    ReadError::Damaged(format!("ids: {malformed}"))
}

fn decompress(value: &[u8]) -> Result<Vec<u8>, Malformed> {
    let mut input = Input::new(value);
    let length = input.u16()?;
    block::decompress(input.into_rest(), length.into()).map_err(|_| Malformed("invalid LZ4 data"))
}

/// Yields the entries of a decompressed block, and ends after an error.
fn split_entries(bytes: &[u8]) -> impl Iterator<Item = Result<(u128, &[u8]), Malformed>> {
    let mut input = Some(Input::new(bytes));
    std::iter::from_fn(move || {
        let rest = input.as_mut().filter(|input| !input.is_empty())?;
        let mut entry =
            || Ok((u128::from(rest.u64()?) << 64 | u128::from(rest.u64()?), &bytes[rest.byte_string()?]));
        Some(entry().inspect_err(|_| input = None))
    })
}

/// Decodes a row of any map.
pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<(Prefix, u128, Entries), Malformed> {
    let (prefix, bound) = key.split_first_chunk().ok_or(Malformed("the key is too short"))?;
    let bound = u128::from_be_bytes(bound.try_into().map_err(|_| Malformed("the key has the wrong length"))?);
    let bytes = decompress(value)?;
    let entries = split_entries(&bytes).map(|entry| entry.map(|(key, value)| (key, value.to_vec())));
    let entries = entries.collect::<Result<Entries, _>>()?;
    if !entries.is_sorted_by(|a, b| a.0 < b.0) || entries.last().is_none_or(|&(last, _)| last > bound) {
        return Err(Malformed("a block is empty or out of order"));
    }
    Ok((*prefix, bound, entries))
}

fn encode(entries: &[(u128, Vec<u8>)]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(entries.iter().map(entry_bytes).sum());
    for (key, value) in entries {
        bytes.extend_from_slice(&key.to_be_bytes());
        put_bytes(&mut bytes, value);
    }
    let length = u16::try_from(bytes.len()).expect("a block has a few KiB, and an entry less than one");
    [&length.to_be_bytes()[..], &block::compress(&bytes)].concat()
}

fn entry_bytes((_, value): &(u128, Vec<u8>)) -> usize {
    KEY_BYTES + 1 + value.len()
}

impl BlockMap<'_> {
    fn row_key(self, bound: u128) -> Vec<u8> {
        [&self.prefix[..], &bound.to_be_bytes()].concat()
    }

    pub(super) fn weight_of(self, entries: &Entries) -> u64 {
        entries.iter().map(|(_, value)| (self.weigh)(value)).fold(0, u64::saturating_add)
    }

    pub(super) fn size(self) -> Result<MapSize, ReadError> {
        let row = self.tree.get(size_key(self.prefix))?;
        row.map_or_else(|| Ok(MapSize::default()), |row| derived::decode(&row).map_err(damaged))
    }

    pub(super) fn get(self, key: u128) -> Result<Option<Vec<u8>>, ReadError> {
        let Some(row) = self.tree.range(self.row_key(key)..=self.row_key(u128::MAX)).next() else {
            return Ok(None);
        };
        let bytes = decompress(&row?.1).map_err(damaged)?;
        let found =
            split_entries(&bytes).find(|entry| entry.as_ref().map_or(true, |&(other, _)| other >= key));
        Ok(found
            .transpose()
            .map_err(damaged)?
            .filter(|&(other, _)| other == key)
            .map(|(_, value)| value.to_vec()))
    }

    fn blocks(
        self,
        from: u128,
        until: Bound<u128>,
    ) -> impl DoubleEndedIterator<Item = Result<Block, ReadError>> {
        let until = if until == Bound::Unbounded { Bound::Included(u128::MAX) } else { until };
        let rows = self.tree.range((Bound::Included(self.row_key(from)), until.map(|it| self.row_key(it))));
        rows.map(|row| {
            let (key, value) = row?;
            let (_, bound, entries) = decode(&key, &value).map_err(damaged)?;
            Ok(Block { bound, entries, stored_bytes: key.len() + value.len() })
        })
    }

    /// The entries from `key` on, read block by block. A concurrent split can show one twice.
    pub(super) fn entries_from(self, key: u128) -> impl Iterator<Item = Result<(u128, Vec<u8>), ReadError>> {
        self.blocks(key, Bound::Unbounded).flat_map(move |block| {
            let (entries, error) = match block {
                Ok(block) => (block.entries, None),
                Err(error) => (Entries::new(), Some(Err(error))),
            };
            entries.into_iter().filter(move |&(other, _)| other >= key).map(Ok).chain(error)
        })
    }

    /// The last `count` entries before `key`, in descending order.
    pub(super) fn last_before(self, key: u128, count: usize) -> Result<Entries, ReadError> {
        let mut found = Entries::new();
        let mut blocks =
            self.blocks(key, Bound::Unbounded).take(1).chain(self.blocks(0, Bound::Excluded(key)).rev());
        while found.len() < count
            && let Some(block) = blocks.next()
        {
            // A concurrent split can show an entry twice.
            let below = found.last().map_or(key, |&(last, _)| last);
            found.extend(block?.entries.into_iter().rev().filter(|&(other, _)| other < below));
        }
        found.truncate(count);
        Ok(found)
    }

    /// The block that `key` belongs in.
    pub(super) fn block_for(self, key: u128) -> Result<Block, ReadError> {
        let last = || Ok(Block { bound: u128::MAX, entries: Entries::new(), stored_bytes: 0 });
        self.blocks(key, Bound::Unbounded).next().unwrap_or_else(last)
    }

    /// The writes that replace the block at `bound` with `entries`.
    pub(super) fn rows_for(self, bound: u128, entries: &[(u128, Vec<u8>)]) -> RowWrites {
        if entries.is_empty() {
            return vec![(self.row_key(bound), None)];
        }
        let total: usize = entries.iter().map(entry_bytes).sum();
        let piece_bytes = total.div_ceil(total.div_ceil(self.block_bytes));
        let mut rows = RowWrites::new();
        let mut start = 0;
        let mut bytes = 0;
        for (index, entry) in entries.iter().enumerate() {
            bytes += entry_bytes(entry);
            let is_last = index + 1 == entries.len();
            if bytes >= piece_bytes || is_last {
                rows.push((
                    self.row_key(if is_last { bound } else { entry.0 }),
                    Some(encode(&entries[start..=index])),
                ));
                start = index + 1;
                bytes = 0;
            }
        }
        rows
    }
}

impl Block {
    /// Takes the `updates` that belong in this block, and calls `apply` with each and the entry's value, which is
    /// `None` if there is no such entry. Returns whether anything has changed.
    pub(super) fn merge<U>(
        &mut self,
        updates: &mut BTreeMap<u128, U>,
        apply: &mut impl FnMut(u128, Option<&[u8]>, U) -> Result<Option<Vec<u8>>, Malformed>,
    ) -> Result<bool, ReadError> {
        let mut old = std::mem::take(&mut self.entries).into_iter().peekable();
        let mut has_changed = false;
        while let Some((key, update)) =
            updates.first_entry().filter(|it| *it.key() <= self.bound).map(OccupiedEntry::remove_entry)
        {
            self.entries.extend(std::iter::from_fn(|| old.next_if(|&(other, _)| other < key)));
            let before = old.next_if(|&(other, _)| other == key).map(|(_, value)| value);
            let after = apply(key, before.as_deref(), update).map_err(damaged)?;
            has_changed |= after != before;
            self.entries.extend(after.map(|value| (key, value)));
        }
        self.entries.extend(old);
        Ok(has_changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_matches_golden_bytes_and_round_trips() {
        let entries = vec![(u128::from_be_bytes(*b"0123456789abcdef"), b"xy".to_vec())];
        let value = encode(&entries);
        assert_eq!(value, b"\x00\x13\xf0\x040123456789abcdef\x02xy");
        let key = [&b"prefix"[..], &[0xff; 16]].concat();
        assert_eq!(decode(&key, &value), Ok((*b"prefix", u128::MAX, entries)));
        assert!((0..value.len()).all(|end| decode(&key, &value[..end]).is_err()));
        assert!(decode(&[&b"prefix"[..], &[0; 16]].concat(), &value).is_err());
    }
}
