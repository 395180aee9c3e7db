//! Loads the last checkpoint, at startup and on a rollback.
//!
//! An interrupted checkpoint leaves orphans: chunks written ahead of a transaction that never committed. They
//! lie at or after their queue's next sequence, or belong to no queue, and must be removed because their
//! sequences will be reused. Live chunks and pages are not read, so the size of the backlog hardly affects
//! startup time.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bbq_types::{QueueId, QueueRecord, Sequence, SubQueue, SubQueueId};

use super::snapshot::{Recovered, Snapshot};
use super::sweep::{Sweep, load_sweeps};
use super::{REMOVALS_PER_FLUSH, StateDb, checksums, chunk_info, chunk_key, corrupt, leases};
use crate::encoding::record::{self, DeliveryStates};
use crate::encoding::rows::{self, ChunkKey};
use crate::encoding::{Malformed, opaque_row, page, producer, topic};
use crate::env::tree::Tree;
use crate::error::ReadError;
use crate::ids::tables;

/// A larger index of ids would delay the start. The scrub and `bbq check` find damage in it.
const IDS_VERIFIED_BYTES_MAX: u64 = 16 << 20;

/// Loads the checkpoint and removes orphans. Also returns the pending sweeps.
pub(crate) fn recover(state: &StateDb) -> Result<(Recovered, Vec<Sweep>), ReadError> {
    let snapshot = load_snapshot(state)?;
    state.blobs.verify_complete(&state.meta)?;
    let sweeps = remove_orphans(state, &snapshot.queues)?;
    let cold_ends = load_cold_ends(state, &snapshot.queues)?;
    let id_usages = Arc::new(tables::load_usages(state)?);
    if id_usages.values().map(|usage| usage.bytes).sum::<u64>() <= IDS_VERIFIED_BYTES_MAX {
        tables::verify(state)?;
    }
    Ok((Recovered { snapshot, cold_ends, id_usages }, sweeps))
}

/// Loads and verifies the checkpoint, without touching chunks.
pub(crate) fn load_snapshot(state: &StateDb) -> Result<Snapshot, ReadError> {
    let (applied, engine) = state.applied()?;
    let queues = state.queue_records()?;
    checksums::verify(state, &queues)?;
    // A sweep removes the rows of a deleted queue later.
    let exists = |id: QueueId| queues.binary_search_by_key(&id, |queue| queue.id).is_ok();
    let mut tracked = Vec::new();
    for (name, tree) in [("records", &state.records), ("paged_in", &state.paged_in)] {
        for row in tree {
            let (key, value) = row?;
            let key = chunk_key(&key)?;
            let queue = key.sub_queue.queue;
            if exists(queue) {
                let mut states = DeliveryStates::new();
                record::decode(&value, key, &mut states)
                    .map_err(|malformed| corrupt(name, key, malformed))?;
                tracked.extend(states.into_iter().map(|(sequence, state)| (queue, sequence, state)));
            }
        }
    }
    tracked.sort_unstable_by_key(|&(queue, sequence, _)| (queue, sequence));
    // The states above are stored without their leases, which have a tree of their own.
    leases::load(state, &mut tracked, exists)?;
    let mut pages = decode_rows(&state.page_records, "page_records", page::decode_record)?;
    pages.retain(|&(queue, _)| exists(queue));

    let topics = decode_rows(&state.topics, "topics", topic::decode_topic)?;
    let bindings = decode_rows(&state.bindings, "bindings", topic::decode_binding)?;
    let producers = producer::join_pages(decode_rows(&state.producers, "producers", producer::decode_page)?)
        .map_err(|malformed| ReadError::Damaged(format!("producers: {malformed}")))?;
    Ok(Snapshot {
        applied,
        config_index: state.config_index()?,
        engine,
        queues,
        tracked,
        pages,
        topics,
        bindings,
        producers,
        opaque_rows: decode_rows(&state.opaque_rows, "opaque_rows", opaque_row::decode)?,
    })
}

/// Decodes all rows of a tree.
fn decode_rows<T>(
    tree: &Tree,
    name: &str,
    decode: impl Fn(&[u8], &[u8]) -> Result<T, Malformed>,
) -> Result<Vec<T>, ReadError> {
    let row = |row: Result<(sled::IVec, sled::IVec), sled::Error>| {
        let (key, value) = row?;
        decode(&key, &value).map_err(|malformed| ReadError::Damaged(format!("{name}: {malformed}")))
    };
    tree.iter().map(row).collect()
}

/// Removes orphaned chunks and parts. Returns the pending sweeps.
fn remove_orphans(state: &StateDb, queues: &[QueueRecord]) -> Result<Vec<Sweep>, ReadError> {
    let sweeps = load_sweeps(state)?;
    let mut unflushed = 0;
    for tree in [&state.chunks, &state.parts] {
        let mut from = Vec::new();
        while let Some(row) = tree.range(from.clone()..).next() {
            let sub_queue = chunk_key(&row?.0)?.sub_queue;
            let queue = sub_queue.queue;
            let next_sequence = queues
                .binary_search_by_key(&queue, |record| record.id)
                .map(|at| queues[at].end_of(sub_queue.sub_queue));
            let orphans_from = match next_sequence {
                Ok(next) => Some(next),
                Err(_) if sweeps.iter().any(|sweep| sweep.covers_whole_queue(queue)) => None,
                Err(_) => Some(Sequence(0)),
            };
            if let Some(orphans_from) = orphans_from {
                remove_rows_from(state, tree, ChunkKey::new(sub_queue, orphans_from), &mut unflushed)?;
            }
            from = rows::end_key(sub_queue).to_vec();
        }
    }
    if unflushed > 0 {
        state.flush()?;
    }
    Ok(sweeps)
}

/// Removes a sub-queue's rows from `first` on. `unflushed` counts the removals since the last flush, which
/// many sub-queues share, because each flush is an fsync.
fn remove_rows_from(
    state: &StateDb,
    tree: &Tree,
    first: ChunkKey,
    unflushed: &mut usize,
) -> Result<(), ReadError> {
    let start = first.encode().to_vec();
    let end = ChunkKey::new(first.sub_queue, Sequence(u64::MAX)).part(u16::MAX).to_vec();
    loop {
        let range = (Bound::Included(start.clone()), Bound::Included(end.clone()));
        let keys = tree.range(range).keys().take(REMOVALS_PER_FLUSH - *unflushed);
        let keys = keys.collect::<Result<Vec<_>, _>>()?;
        keys.iter().try_for_each(|key| state.remove(tree, key))?;
        *unflushed += keys.len();
        if *unflushed < REMOVALS_PER_FLUSH {
            return Ok(());
        }
        state.flush()?;
        *unflushed = 0;
    }
}

/// For each sub-queue that has chunks, the sequence after its last stored message.
fn load_cold_ends(
    state: &StateDb,
    queues: &[QueueRecord],
) -> Result<BTreeMap<SubQueueId, Sequence>, ReadError> {
    let mut ends = BTreeMap::new();
    for queue in queues {
        for sub_queue in SubQueue::all() {
            let sub_queue = SubQueueId::new(queue.id, sub_queue);
            if let Some((key, value)) = state.chunk_at_or_before(sub_queue, Sequence(u64::MAX))? {
                ends.insert(sub_queue, chunk_info(key, &value)?.last.next());
            }
        }
    }
    Ok(ends)
}
