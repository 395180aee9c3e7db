//! Rewrites a chunk (a run of messages stored as one value) once at least half of its messages are settled
//! (acked or otherwise removed). `BlobGc` then reclaims the old value. Without this, a few long-lived
//! messages, such as delayed retries, would keep their neighbours on disk.
//!
//! The cursor is the position up to which delivery has advanced.
//!
//! Invariants:
//! - Compaction reads only the state saved by the last checkpoint. In that state, a message before the cursor
//!   is live exactly when its chunk's delivery record or a bitmap of paged messages lists it.
//! - No step runs during a backup, because the backup's older delivery records may list messages that the
//!   step would remove.

use std::collections::BTreeSet;

use sled::IVec;

use crate::blobs::format::Pointer;
use crate::encoding::record::DeliveryStates;
use crate::encoding::rows::ChunkKey;
use crate::encoding::{chunk, to_u64};
use crate::env::tree::Tree;
use crate::error::ReadError;
use crate::event::DamageReporter;
use crate::options::StoreOptions;
use crate::state::blob_writer::BlobWriter;
use crate::state::paged::Bitmaps;
use crate::state::{StateDb, SubQueueBounds, chunk_info, chunk_key, corrupt};

/// The maximum number of chunks that one step examines. This bounds how long compaction can delay a
/// checkpoint.
const CHUNKS_PER_STEP: usize = 2_000;

/// Tracks the chunks that may have become sparse since they were last examined.
#[derive(Debug, Default)]
pub(super) struct ChunkCompactor {
    candidates: BTreeSet<ChunkKey>,
    /// The keys of the bitmaps whose chunks have not been examined since the start.
    unexamined_bitmaps: Vec<ChunkKey>,
}

impl ChunkCompactor {
    /// Candidates are not persisted, so at first every chunk with a tracked or paged message is examined.
    pub(super) fn start(state: &StateDb) -> Result<Self, ReadError> {
        let keys = |tree: &Tree| tree.iter().keys().map(|key| chunk_key(&key?));
        Ok(Self {
            candidates: keys(&state.records).collect::<Result<_, _>>()?,
            unexamined_bitmaps: keys(&state.paged).collect::<Result<_, _>>()?,
        })
    }

    pub(super) fn add_candidates(&mut self, chunks: impl IntoIterator<Item = ChunkKey>) {
        self.candidates.extend(chunks);
    }

    /// Marks a chunk as a candidate. `record_key` is a key of the `records` tree.
    pub(super) fn add_candidate(&mut self, record_key: &[u8]) -> Result<(), ReadError> {
        self.candidates.insert(chunk_key(record_key)?);
        Ok(())
    }

    pub(super) fn is_due(&self) -> bool {
        !self.candidates.is_empty() || !self.unexamined_bitmaps.is_empty()
    }

    /// Whether a new blob file fits while leaving half of the disk space reserve free, so that acks and
    /// purges can still write.
    pub(super) fn has_space(state: &StateDb, options: &StoreOptions) -> bool {
        state.blobs.free_bytes()
            >= to_u64(options.blob_file_bytes()).saturating_add(options.reserve_bytes / 2)
    }

    pub(super) fn step(
        &mut self,
        state: &StateDb,
        options: &StoreOptions,
        damage: &DamageReporter,
    ) -> Result<(), ReadError> {
        if self.candidates.is_empty() {
            self.examine_bitmaps(state)?;
        }
        let mut writer = BlobWriter::new(state, options);
        let mut bytes_read = 0;
        for _ in 0..CHUNKS_PER_STEP {
            let Some(key) = self.candidates.pop_first() else { break };
            let Some(SparseChunk { row, states, paged }) = SparseChunk::find(state, key)? else { continue };
            let encoded_key = key.encode();
            let compacted = state.resolve_value(&encoded_key, row.clone()).and_then(|value| {
                let Some(value) = value else { return Ok(None) };
                bytes_read += value.len();
                let is_live = |sequence| states.contains_key(&sequence) || paged.contains(sequence);
                chunk::retain(&value, key.first, is_live)
                    .map_err(|malformed| corrupt("chunks", key, malformed))
            });
            match compacted {
                Ok(Some(value)) => {
                    writer.put(&encoded_key, value)?;
                    state.blobs.record_garbage(&encoded_key, Some(row));
                }
                Ok(None) => {}
                Err(error) if error.is_damage() => damage.report(&error),
                Err(error) => return Err(error),
            }
            if bytes_read >= options.blob_file_bytes() {
                break;
            }
        }
        writer.flush()
    }

    /// Finds candidates among the chunks of the next few unexamined bitmaps.
    fn examine_bitmaps(&mut self, state: &StateDb) -> Result<(), ReadError> {
        let mut examined = 0;
        while examined < CHUNKS_PER_STEP
            && let Some(key) = self.unexamined_bitmaps.pop()
        {
            let bitmap = state.bitmap(key)?;
            let first_chunk = state.chunk_at_or_before(key.sub_queue, key.first)?;
            let from = first_chunk.map_or(key.first, |(chunk, _)| chunk.first);
            for row in state.chunks_between(key.sub_queue, from, bitmap.last().next()) {
                let (key, row) = row?;
                let chunk = chunk_info(key, &row)?;
                if chunk.is_half_settled(bitmap.count(&chunk.sequences())) {
                    self.candidates.insert(key);
                }
                examined += 1;
            }
        }
        Ok(())
    }
}

/// A chunk before the cursor that is at least half settled, by message count or by size.
struct SparseChunk {
    row: IVec,
    states: DeliveryStates,
    paged: Bitmaps,
}

impl SparseChunk {
    fn find(state: &StateDb, key: ChunkKey) -> Result<Option<Self>, ReadError> {
        let Some(row) = state.chunks.get(key.encode())? else { return Ok(None) };
        let Some(queue) = state.queue(key.sub_queue.queue)? else { return Ok(None) };
        let chunk = chunk_info(key, &row)?;
        if chunk.last >= SubQueueBounds::of(&queue, key.sub_queue.sub_queue).cursor {
            return Ok(None);
        }
        let bytes =
            Pointer::decode(&key.encode(), &row).map_or(to_u64(row.len()), |pointer| pointer.bytes.into());
        let (states, _) = state.delivery_record(key)?;
        let paged = state.bitmaps(key.sub_queue, &chunk.sequences())?;
        let paged_count = paged.count(&chunk.sequences());
        // The sizes of paged messages are in their pages, so each counts with the chunk's mean size.
        let paged_bytes = bytes * to_u64(paged_count) / to_u64(chunk.messages.max(1));
        let tracked_bytes: u64 = states.values().map(|delivery_state| u64::from(delivery_state.size)).sum();
        let live = states.len() + paged_count;
        let is_sparse = chunk.is_half_settled(live) || tracked_bytes + paged_bytes <= bytes / 2;
        Ok(((1..chunk.messages).contains(&live) && is_sparse).then_some(Self { row, states, paged }))
    }
}
