//! Merging: what an overlay says about messages of older checkpoints goes into the records of their chunks.
//!
//! A chunk is looked at if one of its messages was tracked or settled, or if the frontier moved into it or past it. Its record
//! is what it was, and then what the overlay says. A chunk before the frontier without a record is dead.

use std::collections::BTreeMap;

use bbq_types::{DeliveryStatus, QueueRecord, Sequence, SubQueue, SubQueueId};

use super::Stop;
use super::plan::Plan;
use crate::overlay::{Delta, LaneOverlay, Span};
use crate::record;
use crate::state::{Located, State, located};
use crate::sweep::{self, Sweep};

/// Purged spans of more messages than this are swept instead of looked at.
const LOOK_MAX: u64 = 16 << 10;

/// Where a lane begins and ends.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LaneBounds {
    pub(super) cursor: Sequence,
    pub(super) next: Sequence,
}

impl LaneBounds {
    /// In a lane of what was published with a delay nothing is ready but what a record says.
    pub(super) fn of(record: &QueueRecord, sub_queue: SubQueue) -> Self {
        let next = record.next_sequence;
        let cursor = record.sub_queues.get(sub_queue.priority()).cursor;
        Self { cursor: if sub_queue.is_delayed() { next } else { cursor }, next }
    }
}

/// The chunks to look at, by their first message.
type ChunksBySequence = BTreeMap<Sequence, Located>;

/// Plans the records and the removal of the older chunks of a lane, which was within `old` and now is within `new`.
pub(super) fn sub_queue(
    state: &State,
    plan: &mut Plan,
    id: SubQueueId,
    changes: &LaneOverlay,
    old: LaneBounds,
    new: LaneBounds,
) -> Result<(), Stop> {
    let mut chunks = ChunksBySequence::new();
    tracked(state, id, changes, old, &mut chunks)?;
    passed(state, plan, id, changes, old.cursor..new.cursor.min(old.next), &mut chunks)?;
    for chunk in chunks.values() {
        let (mut tracks, pieces) = state.record(chunk.key)?;
        let deltas = changes.deltas.range(chunk.key.first..=chunk.last);
        for (&sequence, delta) in deltas {
            match delta {
                Delta::Tracked(delivery_state) => tracks.insert(sequence, delivery_state.clone()),
                Delta::Settled => tracks.remove(&sequence),
            };
        }
        // The queue has passed what was deleted before its frontier.
        tracks.retain(|&sequence, delivery_state| {
            sequence >= new.cursor || delivery_state.status != DeliveryStatus::Deleted
        });
        if !tracks.is_empty() {
            plan.put_record(chunk.key, record::encode(chunk.key.first, &tracks), pieces);
            continue;
        }
        if pieces > 0 {
            plan.put_record(chunk.key, Vec::new(), pieces);
        }
        if chunk.last < new.cursor {
            plan.dead.push(*chunk);
        }
    }
    Ok(())
}

/// Finds the chunks of the messages that were tracked or settled.
fn tracked(
    state: &State,
    id: SubQueueId,
    changes: &LaneOverlay,
    old: LaneBounds,
    chunks: &mut ChunksBySequence,
) -> Result<(), Stop> {
    let mut current: Option<Located> = None;
    for (&sequence, delta) in changes.deltas.range(..old.next) {
        let holds = |chunk: &Located| (chunk.key.first..=chunk.last).contains(&sequence);
        if current.as_ref().is_some_and(holds) {
            continue;
        }
        current = before(state, id, sequence)?.filter(holds);
        match (current, delta) {
            (Some(chunk), _) => _ = chunks.insert(chunk.key.first, chunk),
            (None, Delta::Settled) => {}
            (None, Delta::Tracked(_)) => {
                return Err(Stop::Failed(format!(
                    "message {sequence} of queue {} was leased but is not stored",
                    id.queue.0
                )));
            }
        }
    }
    Ok(())
}

/// Finds the chunks that the frontier moved into or past. Those within a large purged span are left to a sweep.
fn passed(
    state: &State,
    plan: &mut Plan,
    id: SubQueueId,
    changes: &LaneOverlay,
    moved: std::ops::Range<Sequence>,
    chunks: &mut ChunksBySequence,
) -> Result<(), Stop> {
    if moved.is_empty() {
        return Ok(());
    }
    let begin = before(state, id, moved.start)?.filter(|chunk| chunk.last >= moved.start);
    let mut from = begin.map_or(moved.start, |chunk| chunk.key.first);
    let large = |span: &&Span| span.until.0 - span.from.0 > LOOK_MAX;
    for span in changes.purged.iter().filter(large) {
        let until = span.until.min(moved.end);
        if from >= until {
            continue;
        }
        let stop = span.from.max(from);
        collect(state, id, from..stop, chunks)?;
        // Only messages that were deleted before the purge have a record there. A sweep would leave their chunks.
        for chunk in state.recorded_between(id, stop, until) {
            let chunk = chunk?;
            chunks.insert(chunk.key.first, chunk);
        }
        sweep::add(&mut plan.sweeps, Sweep::new(id, stop, until));
        // A chunk that goes on behind the span was looked at if its next message was leased, else it is alive.
        from = until;
    }
    collect(state, id, from..moved.end, chunks)
}

fn collect(
    state: &State,
    id: SubQueueId,
    range: std::ops::Range<Sequence>,
    chunks: &mut ChunksBySequence,
) -> Result<(), Stop> {
    for row in state.chunks_between(id, range.start, range.end) {
        let (key, value) = row?;
        chunks.insert(key.first, located(key, &value)?);
    }
    Ok(())
}

fn before(state: &State, id: SubQueueId, sequence: Sequence) -> Result<Option<Located>, Stop> {
    let found = state.chunk_before(id, sequence)?;
    Ok(found.map(|(key, value)| located(key, &value)).transpose()?)
}
