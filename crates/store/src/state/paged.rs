//! Which stored messages are paged: lookups in the trees `paged` and `paged_in`.
//!
//! Messages are paged in and settled in the order in which they are due, which is scattered over all chunks.
//! Rewriting a row for each chunk would make checkpoints huge. So once a checkpoint has seen a message paged
//! out, the message leaves its chunk's delivery record for good, and has a bit in a bitmap of `paged` until
//! it is settled.
//!
//! Invariants:
//! - A message has a bit or is in its chunk's delivery record, never both. Either keeps the chunk live.
//! - The delivery state of a message with a bit is in exactly one place: in a live entry of a page or, while
//!   it is paged in, in the delivery record of `paged_in` that has the same key as its bitmap.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bbq_types::{Sequence, SubQueueId};

use super::{StateDb, chunk_key, corrupt, read_delivery_record};
use crate::encoding::bitmap::{self, Bitmap};
use crate::encoding::record::DeliveryStates;
use crate::encoding::rows::ChunkKey;
use crate::error::ReadError;

/// Some bitmaps of one sub-queue.
#[derive(Debug, Default)]
pub(crate) struct Bitmaps(BTreeMap<Sequence, Bitmap>);

impl Bitmaps {
    pub(crate) fn insert(&mut self, bitmap: Bitmap) {
        self.0.insert(bitmap.first(), bitmap);
    }

    /// The bitmap that covers `sequence`.
    pub(crate) fn covering(&self, sequence: Sequence) -> Option<&Bitmap> {
        let (_, bitmap) = self.0.range(..=sequence).next_back()?;
        (sequence <= bitmap.last()).then_some(bitmap)
    }

    pub(crate) fn contains(&self, sequence: Sequence) -> bool {
        self.covering(sequence).is_some_and(|bitmap| bitmap.contains(sequence))
    }

    /// The marked sequences of `range`, in ascending order.
    pub(crate) fn marked(&self, range: RangeInclusive<Sequence>) -> impl Iterator<Item = Sequence> {
        self.0.values().flat_map(move |bitmap| {
            let sequences = bitmap.first().max(*range.start()).0..=bitmap.last().min(*range.end()).0;
            sequences.map(Sequence).filter(|&sequence| bitmap.contains(sequence))
        })
    }

    /// How many sequences of `range` are marked.
    pub(crate) fn count(&self, range: &RangeInclusive<Sequence>) -> usize {
        let bitmaps = self.0.range(..=*range.end()).rev().map(|(_, bitmap)| bitmap);
        bitmaps.take_while(|bitmap| bitmap.last() >= *range.start()).map(|bitmap| bitmap.count(range)).sum()
    }

    /// Adds the stored bitmaps that overlap `range`, except those that it already has a version of.
    pub(crate) fn load(
        &mut self,
        state: &StateDb,
        sub_queue: SubQueueId,
        range: &RangeInclusive<Sequence>,
    ) -> Result<(), ReadError> {
        if self.covering(*range.start()).is_some_and(|bitmap| *range.end() <= bitmap.last()) {
            return Ok(());
        }
        let key = |&sequence| bitmap::key(sub_queue, sequence).encode();
        let keys = key(range.start())..=key(range.end());
        for row in state.paged.range(keys) {
            let (key, value) = row?;
            let key = chunk_key(&key)?;
            if !self.0.contains_key(&key.first) {
                self.insert(decode_bitmap(key, &value)?);
            }
        }
        Ok(())
    }
}

impl StateDb {
    /// The bitmap with this key, which is empty if there is no such row.
    pub(crate) fn bitmap(&self, key: ChunkKey) -> Result<Bitmap, ReadError> {
        let row = self.paged.get(key.encode())?;
        row.map_or_else(|| Ok(Bitmap::covering(key.first)), |value| decode_bitmap(key, &value))
    }

    /// The bitmaps of a sub-queue that overlap `range`.
    pub(crate) fn bitmaps(
        &self,
        sub_queue: SubQueueId,
        range: &RangeInclusive<Sequence>,
    ) -> Result<Bitmaps, ReadError> {
        let mut bitmaps = Bitmaps::default();
        bitmaps.load(self, sub_queue, range)?;
        Ok(bitmaps)
    }

    /// Like `delivery_record`, for the messages of a bitmap that are paged in.
    pub(crate) fn paged_in_record(&self, key: ChunkKey) -> Result<(DeliveryStates, u16), ReadError> {
        read_delivery_record("paged_in", &self.paged_in, key)
    }
}

fn decode_bitmap(key: ChunkKey, value: &[u8]) -> Result<Bitmap, ReadError> {
    Bitmap::decode(value, key.first).map_err(|malformed| corrupt("paged", key, malformed))
}
