//! Sweeps: incremental background removal of large numbers of dead chunks, which are chunks without a live
//! message. A sweep resumes after a restart.
//!
//! A sweep covers a range of a sub-queue (a queue's messages of one priority) that delivery has already
//! passed. Every live message there is listed in a delivery record or in a bitmap of paged messages. The
//! sweep skips the chunks of those, so it is idempotent and safe at any time. A whole queue is swept after
//! the queue is deleted.
//!
//! Invariant: a sweep's row in the `sweeps` tree is removed only after its removals are durable.

use bbq_types::{QueueId, Sequence, SubQueueId};
use sled::transaction::TransactionError;

use super::paged::Bitmaps;
use super::{ChunkInfo, REMOVALS_PER_FLUSH, StateDb, chunk_info};
use crate::encoding::rows::{self, ChunkKey};
use crate::env::tree;
use crate::error::ReadError;

/// The value of `Sweep::until` that stands for all sub-queues of a deleted queue.
const WHOLE_QUEUE: Sequence = Sequence(u64::MAX);
/// The maximum number of chunks that one step examines, because dead ones can be few and far apart.
const CHUNKS_PER_STEP: usize = 10_000;

/// A range of a sub-queue to remove. If `until` is `WHOLE_QUEUE`, the whole queue is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sweep {
    sub_queue: SubQueueId,
    from: Sequence,
    until: Sequence,
    /// Where the next step resumes. Not persisted.
    resume_at: Sequence,
}

impl Sweep {
    pub(crate) fn new(sub_queue: SubQueueId, from: Sequence, until: Sequence) -> Self {
        Self { sub_queue, from, until, resume_at: from }
    }

    pub(crate) fn whole_queue(queue: QueueId) -> Self {
        Self::new(queue.into(), Sequence(0), WHOLE_QUEUE)
    }

    pub(crate) fn covers_whole_queue(&self, queue: QueueId) -> bool {
        self.sub_queue.queue == queue && self.until == WHOLE_QUEUE
    }

    /// Encodes the sweep as a row of the `sweeps` tree.
    pub(crate) fn row(&self) -> (Vec<u8>, Vec<u8>) {
        (rows::sweep_key(self.sub_queue, self.from).to_vec(), rows::encode_sweep_end(self.until).to_vec())
    }
}

/// Loads the pending sweeps.
pub(crate) fn load_sweeps(state: &StateDb) -> Result<Vec<Sweep>, ReadError> {
    let mut sweeps = Vec::new();
    for row in &state.sweeps {
        let (key, value) = row?;
        let damaged = |malformed| ReadError::Damaged(format!("sweeps: {malformed}"));
        let (sub_queue, from) = rows::decode_sweep_key(&key).map_err(damaged)?;
        sweeps.push(Sweep::new(sub_queue, from, rows::decode_sweep_end(&value).map_err(damaged)?));
    }
    Ok(sweeps)
}

/// Adds a sweep. If a sweep with the same key exists, it is extended instead, because the two would share
/// a row.
pub(crate) fn add(sweeps: &mut Vec<Sweep>, new: Sweep) {
    match sweeps.iter_mut().find(|sweep| (sweep.sub_queue, sweep.from) == (new.sub_queue, new.from)) {
        Some(existing) => *existing = Sweep::new(new.sub_queue, new.from, existing.until.max(new.until)),
        None => sweeps.push(new),
    }
}

/// Adds one sweep per sub-queue to cover `dead_chunks`, which must be sorted by key.
pub(crate) fn add_for_dead_chunks(sweeps: &mut Vec<Sweep>, dead_chunks: &[ChunkInfo]) {
    for chunks in dead_chunks.chunk_by(|a, b| a.key.sub_queue == b.key.sub_queue) {
        if let (Some(first), Some(last)) = (chunks.first(), chunks.last()) {
            add(sweeps, Sweep::new(first.key.sub_queue, first.key.first, last.last.next()));
        }
    }
}

/// Removes a batch of chunks. Returns true once the sweep is complete and durable.
pub(crate) fn step(state: &StateDb, sweep: &mut Sweep) -> Result<bool, ReadError> {
    let has_more = if sweep.until == WHOLE_QUEUE {
        remove_batch_of_queue(state, sweep.sub_queue.queue)?
    } else {
        remove_batch_in_range(state, sweep)?
    };
    if has_more {
        return Ok(false);
    }
    state.persist()?;
    state.sweeps.remove(sweep.row().0)?;
    Ok(true)
}

fn remove_batch_in_range(state: &StateDb, sweep: &mut Sweep) -> Result<bool, ReadError> {
    let mut removed_rows = 0;
    let mut bitmaps = Bitmaps::default();
    for (examined, row) in (1..).zip(state.chunks_between(sweep.sub_queue, sweep.resume_at, sweep.until)) {
        let (key, value) = row?;
        let chunk = chunk_info(key, &value)?;
        sweep.resume_at = key.first.next();
        bitmaps.load(state, sweep.sub_queue, &chunk.sequences())?;
        if chunk.last < sweep.until
            && bitmaps.count(&chunk.sequences()) == 0
            && !state.records.contains_key(key.encode())?
        {
            remove_chunk_and_parts(state, chunk)?;
            removed_rows += 1 + usize::from(chunk.parts);
        }
        if removed_rows >= REMOVALS_PER_FLUSH || examined >= CHUNKS_PER_STEP {
            state.flush()?;
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes a chunk and its parts atomically, because no sweep would find parts without a chunk.
fn remove_chunk_and_parts(state: &StateDb, chunk: ChunkInfo) -> Result<(), ReadError> {
    if chunk.parts == 0 {
        return state.remove(&state.chunks, &chunk.key.encode());
    }
    let result = tree::transaction([&state.chunks, &state.parts], |[chunks, parts]| {
        state.remove_chunk([&chunks, &parts], chunk)
    });
    result.map_err(|error: TransactionError<()>| {
        ReadError::State(format!("cannot remove a chunk during a sweep: {error:?}"))
    })
}

fn remove_batch_of_queue(state: &StateDb, queue: QueueId) -> Result<bool, ReadError> {
    let start = rows::queue_key(queue).to_vec();
    let end = [&start[..], &[u8::MAX; ChunkKey::PART_BYTES]].concat();
    let StateDb { chunks, records, parts, pages, page_bodies, page_records, paged, paged_in, .. } = state;
    // A reader takes a page record without its page for damage, so the records go first.
    for tree in [chunks, records, &state.acquired, parts, page_records, page_bodies, pages, paged, paged_in] {
        let keys: Vec<_> = tree
            .range(start.clone()..=end.clone())
            .keys()
            .take(REMOVALS_PER_FLUSH)
            .collect::<Result<_, _>>()?;
        if !keys.is_empty() {
            for key in keys {
                state.remove(tree, &key)?;
            }
            state.flush()?;
            return Ok(true);
        }
    }
    Ok(false)
}
