//! Changes [`BlockMap`]s in sled transactions of bounded size, and keeps the maps' sizes up to date.
//!
//! Invariant: changes reach sled in the order in which they were made.

use std::collections::BTreeMap;

use sled::transaction::TransactionError;

use super::blocks::{BlockMap, MapSize, Prefix, size_key};
use crate::encoding::{Malformed, derived, to_u64};
use crate::env::tree;
use crate::error::ReadError;
use crate::options::StoreOptions;
use crate::state::StateDb;
use crate::state::commit::RowWrites;

/// The most rows in one transaction. sled keeps a copy of a page for each, and blocks readers meanwhile.
const ROWS_MAX: usize = 512;
const BYTES_MAX: usize = 512 << 10;

pub(super) struct BlockBatch<'a> {
    state: &'a StateDb,
    rows_max: usize,
    rows: RowWrites,
    bytes: usize,
    /// The sizes of the maps that `rows` change, with those changes.
    sizes: BTreeMap<Prefix, MapSize>,
}

impl<'a> BlockBatch<'a> {
    pub(super) fn new(state: &'a StateDb, options: &StoreOptions) -> Self {
        let rows_max = options.transaction_rows_max().min(ROWS_MAX);
        Self { state, rows_max, rows: RowWrites::new(), bytes: 0, sizes: BTreeMap::new() }
    }

    pub(super) fn state(&self) -> &'a StateDb {
        self.state
    }

    /// Sets entries of a map. `None` removes one.
    pub(super) fn replace(
        &mut self,
        map: BlockMap<'_>,
        values: BTreeMap<u128, Option<Vec<u8>>>,
    ) -> Result<(), ReadError> {
        self.update(map, values, |_, _, value| Ok(value))
    }

    /// Changes entries of a map; see `Block::merge`. Reads don't see the batch, so a map must not be updated again
    /// before the next `commit`.
    pub(super) fn update<U>(
        &mut self,
        map: BlockMap<'_>,
        mut updates: BTreeMap<u128, U>,
        mut apply: impl FnMut(u128, Option<&[u8]>, U) -> Result<Option<Vec<u8>>, Malformed>,
    ) -> Result<(), ReadError> {
        while let Some((&first, _)) = updates.first_key_value() {
            let mut block = map.block_for(first)?;
            let old_entries = to_u64(block.entries.len());
            let old_weight = map.weight_of(&block.entries);
            if !block.merge(&mut updates, &mut apply)? {
                continue;
            }
            let rows = map.rows_for(block.bound, &block.entries);
            let bytes: usize =
                rows.iter().filter_map(|(key, value)| Some(key.len() + value.as_ref()?.len())).sum();
            let old = self.sizes.get(&map.prefix).map_or_else(|| map.size(), |&size| Ok(size))?;
            let size = MapSize {
                bytes: (old.bytes + to_u64(bytes)).saturating_sub(to_u64(block.stored_bytes)),
                entries: (old.entries + to_u64(block.entries.len())).saturating_sub(old_entries),
                weight: old.weight.saturating_add(map.weight_of(&block.entries)).saturating_sub(old_weight),
            };
            self.sizes.insert(map.prefix, size);
            self.bytes += bytes;
            self.rows.extend(rows);
            if self.rows.len() >= self.rows_max || self.bytes >= BYTES_MAX {
                self.commit()?;
            }
        }
        Ok(())
    }

    pub(super) fn commit(&mut self) -> Result<(), ReadError> {
        for (prefix, size) in std::mem::take(&mut self.sizes) {
            self.rows.push((size_key(prefix), (size.entries > 0).then(|| derived::encode(&size))));
        }
        if self.rows.is_empty() {
            return Ok(());
        }
        // Each transaction starts new write buffers in sled.
        self.state.flush()?;
        let result = tree::transaction([&self.state.ids], |[ids]| {
            self.rows.iter().try_for_each(|(key, value)| match value {
                Some(value) => ids.insert(&key[..], &value[..]).map(drop),
                None => ids.remove(&key[..]).map(drop),
            })
        });
        self.rows.clear();
        self.bytes = 0;
        result.map_err(|error| match error {
            TransactionError::Abort(()) => ReadError::State("the sled transaction was aborted".to_owned()),
            TransactionError::Storage(error) => error.into(),
        })
    }
}
