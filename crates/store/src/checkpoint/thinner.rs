//! Takes settled messages out of chunks that a few others keep alive, such as retries that wait for an hour.
//!
//! A chunk is rewritten under its key once half of it is settled. The cleaner then finds its old value unused.
//!
//! Always true:
//! - only the latest checkpoint decides: a message before the frontier is settled unless the chunk's record names it;
//! - no step runs while a backup is read, because the backup has older records.

use std::collections::BTreeSet;

use sled::IVec;

use super::merge::LaneBounds;
use crate::bodies::Pointer;
use crate::body_writer::BodyWriter;
use crate::codec::length;
use crate::keys::ChunkKey;
use crate::record::Tracks;
use crate::state::{State, chunk_key, corrupt, located};
use crate::{ReadError, StoreOptions, chunk};

/// A checkpoint waits for a step, so a step looks at no more chunks than this.
const STEP_CHUNKS: usize = 2_000;

/// The chunks whose record has changed since they were looked at.
#[derive(Debug, Default)]
pub(super) struct Thinner {
    due: BTreeSet<ChunkKey>,
}

impl Thinner {
    /// Takes a key of the tree `records`.
    pub(super) fn note(&mut self, record: &[u8]) -> Result<(), ReadError> {
        self.due.insert(chunk_key(record)?);
        Ok(())
    }

    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Acks and purges need the rest of the reserve.
    pub(super) fn has_room(state: &State, options: &StoreOptions) -> bool {
        state.bodies.free_bytes()
            >= length(options.body_file_bytes()).saturating_add(options.reserve_bytes / 2)
    }

    pub(super) fn step(&mut self, state: &State, options: &StoreOptions) -> Result<(), ReadError> {
        let mut writer = BodyWriter::new(state, options.body_file_bytes());
        let mut read = 0;
        for _ in 0..STEP_CHUNKS {
            let Some(key) = self.due.pop_first() else { break };
            let Some(SparseChunk { row, tracks }) = SparseChunk::find(state, key)? else { continue };
            let name = key.encode();
            let thinned = state.value(&name, row.clone()).and_then(|value| {
                let Some(value) = value else { return Ok(None) };
                read += value.len();
                chunk::thinned(&value, key.first, |sequence| tracks.contains_key(&sequence))
                    .map_err(|malformed| corrupt("chunks", key, malformed))
            });
            match thinned {
                Ok(Some(value)) => {
                    writer.put(&name, value)?;
                    state.bodies.release(&name, Some(row));
                }
                Ok(None) => {}
                Err(error @ ReadError::State(_)) => return Err(error),
                Err(error) => tracing::warn!(%error, "settled messages can't be removed from a chunk"),
            }
            if read >= options.body_file_bytes() {
                break;
            }
        }
        writer.flush()
    }
}

/// A chunk before its lane's frontier that is at least half settled, by messages or by bytes.
struct SparseChunk {
    row: IVec,
    tracks: Tracks,
}

impl SparseChunk {
    fn find(state: &State, key: ChunkKey) -> Result<Option<Self>, ReadError> {
        let Some(row) = state.chunks.get(key.encode())? else { return Ok(None) };
        let Some(queue) = state.queue(key.sub_queue.queue)? else { return Ok(None) };
        if located(key, &row)?.last >= LaneBounds::of(&queue, key.sub_queue.sub_queue).cursor {
            return Ok(None);
        }
        let (count, bytes) = match Pointer::decode(&key.encode(), &row) {
            Some(pointer) => (chunk::count(&pointer.head), u64::from(pointer.bytes)),
            None => (chunk::count(&row), length(row.len())),
        };
        let (tracks, _) = state.record(key)?;
        let alive_bytes: u64 = tracks.values().map(|delivery_state| u64::from(delivery_state.size)).sum();
        let is_sparse = tracks.len() <= count / 2 || alive_bytes <= bytes / 2;
        Ok(((1..count).contains(&tracks.len()) && is_sparse).then_some(Self { row, tracks }))
    }
}
