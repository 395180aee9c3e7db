//! A Bloom filter over the keys of [`hashes`](super::hashes), which spares most new ids a read of the disk.
//!
//! It is only in memory. Each shard covers a range of keys and is rebuilt from that range by the checkpoint thread:
//! after a start, and when it has filled up. A rebuild also forgets the removed ids. Beyond its share of the memory
//! budget the filter gets less exact, but no larger. All bits of a key are in one word (Putze, Sanders and Singler,
//! *Cache-, Hash- and Space-Efficient Bloom Filters*, section 3).
//!
//! Invariant: a key is inserted before its checkpoint is reported, so the filter never denies an id that has left the
//! memtables.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bbq_types::IdKey;

use super::hashes;
use crate::encoding::{to_u64, to_usize};
use crate::error::ReadError;
use crate::state::StateDb;

/// The first byte of a key selects its shard.
const SHARDS: u64 = 256;
/// Gives about 1 % of false positives.
const KEYS_PER_WORD: u64 = 5;
/// A shard with more keys would let almost half of all others pass, and is not worth its rebuild.
const KEYS_PER_WORD_MAX: u64 = 32;
/// The fewest insertions between two rebuilds of a shard.
const HEADROOM_MIN: u64 = 256;

#[derive(Debug)]
pub(crate) struct IdFilter {
    shards: Vec<Mutex<Shard>>,
}

#[derive(Debug, Default)]
struct Shard {
    /// Empty if the shard lets every key pass.
    words: Vec<u64>,
    /// The number of insertions until a rebuild is due.
    headroom: u64,
}

impl Shard {
    /// The index of a key's word, and its three bits.
    fn locate(&self, key: u128) -> Option<(usize, u64)> {
        let [high, low] = bbq_types::split_u128(key);
        let index = high.checked_rem(to_u64(self.words.len()))?;
        Some((to_usize(index), 1 << (low % 64) | 1 << ((low >> 6) % 64) | 1 << ((low >> 12) % 64)))
    }

    fn insert(&mut self, key: u128) {
        if let Some((index, bits)) = self.locate(key) {
            self.words[index] |= bits;
        }
    }
}

impl Default for IdFilter {
    fn default() -> Self {
        Self { shards: (0..SHARDS).map(|_| Mutex::default()).collect() }
    }
}

impl IdFilter {
    fn shard(&self, first_byte: u8) -> MutexGuard<'_, Shard> {
        self.shards[usize::from(first_byte)].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// False if the id is certainly not on disk.
    pub(crate) fn may_contain(&self, id: IdKey) -> bool {
        let key = hashes::key_of(id);
        let shard = self.shard(key.to_be_bytes()[0]);
        shard.locate(key).is_none_or(|(index, bits)| shard.words[index] & bits == bits)
    }

    pub(super) fn insert(&self, key: u128) {
        let mut shard = self.shard(key.to_be_bytes()[0]);
        shard.insert(key);
        shard.headroom = shard.headroom.saturating_sub(1);
    }

    /// Rebuilds shards that are due, until it has read `keys_max` keys. Nothing may write to `state` meanwhile.
    pub(super) fn rebuild(&self, state: &StateDb, bytes_max: u64, keys_max: u64) -> Result<(), ReadError> {
        let words_max = (bytes_max / SHARDS / 8).max(1);
        let expected = hashes::entries(state)? / SHARDS;
        let headroom = (expected / 2).max(HEADROOM_MIN);
        let words = (expected + headroom).div_ceil(KEYS_PER_WORD).min(words_max);
        let mut keys_read = 0;
        for first_byte in (0..=u8::MAX).filter(|&first_byte| self.shard(first_byte).headroom == 0) {
            let mut shard = Shard { words: vec![0; to_usize(words)], headroom };
            for (count, key) in (0..).zip(hashes::keys_starting_with(state, first_byte)) {
                // The index is too large for the budget, or somebody has chosen ids for this shard.
                if count.max(expected) > words * KEYS_PER_WORD_MAX {
                    shard.words = Vec::new();
                    break;
                }
                shard.insert(key?);
                keys_read += 1;
            }
            *self.shard(first_byte) = shard;
            if keys_read >= keys_max {
                break;
            }
        }
        Ok(())
    }
}
