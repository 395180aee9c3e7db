//! The map from the hash of an id to the sequence of its record, for all queues together.
//!
//! Hashes are random, so in a single map each new id would rewrite a block. This is therefore a log-structured
//! merge-tree with rolling merges (O'Neil et al., *The Log-Structured Merge-Tree*, section 2). New entries go into
//! level 0. A level that exceeds its capacity passes a range of keys on to the next, which is [`LEVEL_RATIO`] times as
//! large. A removal is a tombstone, which is dropped in the last level.
//!
//! Invariant: an entry is written to the next level before it is removed from its own. Neither a crash nor a reader
//! that goes down the levels can miss it.

use std::collections::BTreeMap;

use bbq_types::{IdKey, IdRecord, Sequence};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::batch::BlockBatch;
use super::blocks::{BlockMap, damaged};
use crate::encoding::{derived, to_usize};
use crate::error::ReadError;
use crate::state::StateDb;

/// The first byte of the prefix of each level.
pub(super) const HASHES: u8 = 1;

const LAST_LEVEL: u8 = 3;
const LEVEL_RATIO: u64 = 8;
/// A merge takes at least this many entries, so that a small checkpoint rarely needs one.
const MERGE_ENTRIES_MIN: u64 = 1024;
/// Bounds the memory of a merge.
const MERGE_ENTRIES_MAX: u64 = 16 << 10;
/// The size of an entry on disk, with its part of the tombstones.
pub(super) const ENTRY_BYTES: u64 = 24;

/// Of two entries for a key the greater one holds, in whatever order they meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct HashEntry {
    /// The newest message that has had the id.
    pub(super) sequence: Sequence,
    /// The older message that has got the id back from it.
    pub(super) reclaimed_by: Option<Sequence>,
    /// Whether the id's messages up to `sequence` have been removed.
    pub(super) is_tombstone: bool,
}

impl HashEntry {
    /// The entry that leads to `record`.
    pub(super) fn of(record: &IdRecord) -> Self {
        let own = record.holder.sequence;
        Self {
            sequence: record.reclaimed_from.unwrap_or(own),
            reclaimed_by: record.reclaimed_from.map(|_| own),
            is_tombstone: false,
        }
    }
}

/// For each level but the last, the key at which its next merge starts. The entries after it have waited longest, so
/// they are the densest.
#[derive(Debug, Default)]
pub(crate) struct MergeCursors([u128; LAST_LEVEL as usize]);

pub(super) fn key_of(IdKey { queue, kind, hash }: IdKey) -> u128 {
    let [a, b, c, d] = queue.0.to_be_bytes();
    u128::from_be_bytes(hash.0) ^ xxh3_128(&[a, b, c, d, kind as u8])
}

fn level(state: &StateDb, number: u8) -> BlockMap<'_> {
    // Small blocks make a lookup cheap, because sled reads up to 16 of them as one page.
    BlockMap { tree: &state.ids, prefix: [HASHES, 0, 0, 0, 0, number], block_bytes: 2048, weigh: |_| 0 }
}

fn levels(state: &StateDb) -> impl Iterator<Item = BlockMap<'_>> {
    (0..=LAST_LEVEL).map(|number| level(state, number))
}

pub(super) fn find(state: &StateDb, id: IdKey) -> Result<Option<Sequence>, ReadError> {
    let mut tombstone = None;
    for level in levels(state) {
        let Some(value) = level.get(key_of(id))? else { continue };
        let entry: HashEntry = derived::decode(&value).map_err(damaged)?;
        if !entry.is_tombstone {
            return Ok((Some(entry) > tombstone).then(|| entry.reclaimed_by.unwrap_or(entry.sequence)));
        }
        // A newer message can have taken the id before the older one expired.
        tombstone = tombstone.max(Some(entry));
    }
    Ok(None)
}

/// The number of entries in all levels.
pub(super) fn entries(state: &StateDb) -> Result<u64, ReadError> {
    levels(state).map(|level| Ok(level.size()?.entries)).sum()
}

/// The keys of all entries whose first byte is `byte`, in any order.
pub(super) fn keys_starting_with(state: &StateDb, byte: u8) -> impl Iterator<Item = Result<u128, ReadError>> {
    levels(state).flat_map(move |level| {
        let keys = level.entries_from(u128::from(byte) << 120).map(|entry| Ok(entry?.0));
        keys.take_while(move |key| key.as_ref().map_or(true, |key: &u128| key.to_be_bytes()[0] == byte))
    })
}

/// Adds entries to level 0. A key may occur several times.
pub(super) fn insert(
    batch: &mut BlockBatch<'_>,
    mut entries: Vec<(u128, HashEntry)>,
) -> Result<(), ReadError> {
    // The map keeps the last entry of a key.
    entries.sort_unstable();
    insert_into(batch, 0, entries.into_iter().collect())
}

fn insert_into(
    batch: &mut BlockBatch<'_>,
    number: u8,
    entries: BTreeMap<u128, HashEntry>,
) -> Result<(), ReadError> {
    batch.update(level(batch.state(), number), entries, |_, stored, new| {
        let entry = stored.map(derived::decode).transpose()?.map_or(new, |stored| new.max(stored));
        Ok((!entry.is_tombstone || number < LAST_LEVEL).then(|| derived::encode(&entry)))
    })
}

/// Merges until each level is within its capacity. That follows from the number of `ids`, so the levels are empty
/// once all ids have gone. `batch` must be committed.
pub(super) fn merge(
    batch: &mut BlockBatch<'_>,
    cursors: &mut MergeCursors,
    ids: u64,
) -> Result<(), ReadError> {
    for (number, cursor) in (0..).zip(&mut cursors.0) {
        let source = level(batch.state(), number);
        let capacity = (ids / LEVEL_RATIO.pow((LAST_LEVEL - number).into())).max(ids.min(MERGE_ENTRIES_MIN));
        while let excess @ 1.. = source.size()?.entries.saturating_sub(capacity) {
            let count = to_usize(excess.clamp(MERGE_ENTRIES_MIN, MERGE_ENTRIES_MAX));
            let moved: BTreeMap<u128, HashEntry> = source
                .entries_from(*cursor)
                .take(count)
                .map(|entry| {
                    entry.and_then(|(key, value)| Ok((key, derived::decode(&value).map_err(damaged)?)))
                })
                .collect::<Result<_, _>>()?;
            *cursor = match moved.last_key_value() {
                Some((last, _)) => last.wrapping_add(1),
                None if *cursor > 0 => 0,
                None => return Err(ReadError::Damaged("ids: rows of hashes are missing".to_owned())),
            };
            let removals = moved.keys().map(|&key| (key, None)).collect();
            insert_into(batch, number + 1, moved)?;
            batch.replace(source, removals)?;
            batch.commit()?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bbq_types::{IdKind, QueueId};

    use super::*;

    #[test]
    fn keys_and_entries_match_golden_bytes() {
        let key = key_of(IdKey { queue: QueueId(258), kind: IdKind::Deduplication, hash: 1.into() });
        assert_eq!(key, 0x5a23_bb90_10ff_bee6_b4a4_dd3e_b267_617d);
        assert_eq!(
            derived::encode(&HashEntry {
                sequence: Sequence(4),
                reclaimed_by: Some(Sequence(3)),
                is_tombstone: true
            }),
            [4, 1, 3, 1]
        );
    }
}
