//! Reading the latest checkpoint when the store opens.
//!
//! Chunks that went ahead of a checkpoint which was never finished are named by no transaction: they lie at or past
//! their queue's next sequence, or belong to no queue. They go before anything else happens, because their sequences will
//! be used again. The chunks that count are not looked at: ten million messages cost no more than one.

use std::collections::BTreeMap;
use std::ops::Bound;

use bbq_types::{QueueRecord, Sequence, SubQueue, SubQueueId};

use super::codec::{Malformed, length};
use super::keys::{self, ChunkKey};
use super::record::{self, Tracks};
use super::rows::Tree;
use super::snapshot::{Recovered, Snapshot};
use super::state::{DRAIN_ROWS, State, chunk_key, corrupt, located};
use super::sweep::{Sweep, sweeps};
use super::{ReadError, producer, remembered, sums, topic, transaction};

/// Reads the checkpoint, and removes what no transaction named. Also says which removals are still to be done.
pub(super) fn recover(state: &State) -> Result<(Recovered, Vec<Sweep>), ReadError> {
    let snapshot = snapshot(state)?;
    state.bodies.verify_complete(&state.meta)?;
    let (_, sweeps) = remove_unnamed(state, &snapshot.queues)?;
    let cold = cold_ends(state, &snapshot.queues)?;
    Ok((Recovered { snapshot, cold }, sweeps))
}

/// Reads the checkpoint.
pub(super) fn snapshot(state: &State) -> Result<Snapshot, ReadError> {
    let (applied, engine) = state.applied()?;
    let queues = state.queue_records()?;
    let remembered = remembered::load(state, &queues)?;
    sums::verify(state, &queues, &remembered.sums)?;
    let mut tracked = Vec::new();
    for row in &state.records {
        let (key, value) = row?;
        let key = chunk_key(&key)?;
        // A deleted queue's records go with its chunks, later.
        if queues.binary_search_by_key(&key.sub_queue.queue, |queue| queue.id).is_err() {
            continue;
        }
        let mut tracks = Tracks::new();
        record::decode(&value, key, &mut tracks).map_err(|malformed| corrupt("records", key, malformed))?;
        tracked.extend(
            tracks
                .into_iter()
                .map(|(sequence, delivery_state)| (key.sub_queue.queue, sequence, delivery_state)),
        );
    }
    let remembered = remembered.remove_unnamed(state)?;
    let topics = rows(&state.topics, "topics", topic::decode_topic)?;
    let bindings = rows(&state.bindings, "bindings", topic::decode_binding)?;
    let transactions = rows(&state.transactions, "transactions", transaction::decode)?;
    let producers = producer::join(rows(&state.producers, "producers", producer::page)?)
        .map_err(|malformed| ReadError::State(format!("producers: {malformed}")))?;
    Ok(Snapshot {
        applied,
        engine,
        queues,
        tracked,
        topics,
        bindings,
        transactions,
        producers,
        deduplication_ids: remembered,
    })
}

/// All rows of a tree.
fn rows<T>(
    tree: &Tree,
    name: &str,
    decode: impl Fn(&[u8], &[u8]) -> Result<T, Malformed>,
) -> Result<Vec<T>, ReadError> {
    let row = |row: Result<(sled::IVec, sled::IVec), sled::Error>| {
        let (key, value) = row?;
        decode(&key, &value).map_err(|malformed| ReadError::State(format!("{name}: {malformed}")))
    };
    tree.iter().map(row).collect()
}

/// Removes what no transaction named; how many rows that were. Then the sweeps that are still to be done.
fn remove_unnamed(state: &State, queues: &[QueueRecord]) -> Result<(u64, Vec<Sweep>), ReadError> {
    let sweeps = sweeps(state)?;
    let mut removed = 0;
    for tree in [&state.chunks, &state.parts] {
        let mut from = Vec::new();
        while let Some(row) = tree.range(from.clone()..).next() {
            let sub_queue = chunk_key(&row?.0)?.sub_queue;
            let queue = sub_queue.queue;
            let known =
                queues.binary_search_by_key(&queue, |record| record.id).map(|at| queues[at].next_sequence);
            let unnamed = match known {
                Ok(next) => Some(next),
                Err(_) if sweeps.iter().any(|sweep| sweep.is_all_of(queue)) => None,
                Err(_) => Some(Sequence(0)),
            };
            if let Some(unnamed) = unnamed {
                removed += remove_from(state, tree, sub_queue, unnamed)?;
            }
            from = keys::end_of(sub_queue).to_vec();
        }
    }
    Ok((removed, sweeps))
}

fn remove_from(state: &State, tree: &Tree, sub_queue: SubQueueId, from: Sequence) -> Result<u64, ReadError> {
    let least = ChunkKey::new(sub_queue, from).encode().to_vec();
    let most = ChunkKey::new(sub_queue, Sequence(u64::MAX)).part(u16::MAX).to_vec();
    let mut removed = 0;
    loop {
        let range = (Bound::Included(least.clone()), Bound::Included(most.clone()));
        let keys = tree.range(range).keys().take(DRAIN_ROWS).collect::<Result<Vec<_>, _>>()?;
        if keys.is_empty() {
            return Ok(removed);
        }
        removed += length(keys.len());
        for key in keys {
            state.remove(tree, &key)?;
        }
        state.drain()?;
    }
}

/// For each lane that may have messages on disk, where these end: behind the last that is there.
fn cold_ends(state: &State, queues: &[QueueRecord]) -> Result<BTreeMap<SubQueueId, Sequence>, ReadError> {
    let mut ends = BTreeMap::new();
    for queue in queues {
        for sub_queue in SubQueue::all() {
            let sub_queue = SubQueueId::new(queue.id, sub_queue);
            if let Some((key, value)) = state.chunk_before(sub_queue, Sequence(u64::MAX))? {
                ends.insert(sub_queue, located(key, &value)?.last.next());
            }
        }
    }
    Ok(ends)
}
