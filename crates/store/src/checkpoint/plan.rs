//! Turns a frozen memtable into the writes of one checkpoint, and commits them.
//!
//! `pack_new_messages` writes chunks (runs of messages stored as one value) for new messages right away.
//! Everything else is collected in a `Plan`. `merge_changes` adds the leases, the delivery records, which hold
//! the delivery states of a chunk's messages, the bitmaps of paged messages, and the dead chunks, which have
//! no live message left. `commit` applies the plan atomically.

use std::collections::BTreeMap;

use bbq_types::{
    DeliveryStatus, DirtyRecords, EngineRecord, LogId, Producer, ProducerName, QueueRecord, Sequence,
    StoredMessage, SubQueueId,
};

use super::page_bodies;
use super::request::CheckpointError;
use crate::encoding::chunk::{self, ChunkBuilder};
use crate::encoding::record::DeliveryStates;
use crate::encoding::rows::{self, ChunkKey, PageKey};
use crate::encoding::{bitmap, opaque_row, page, producer, to_u64, topic};
use crate::env::tree::{TransactionResult, TransactionalTree};
use crate::error::ReadError;
use crate::memory_use::MemoryUse;
use crate::memtable::Memtable;
use crate::memtable::pages::PageChanges;
use crate::memtable::sub_queue::{Delta, SequenceRange, SubQueueChanges};
use crate::state::blob_writer::BlobWriter;
use crate::state::commit::{self, RowWrites, Writes, put_record};
use crate::state::leases::{self, without_lease};
use crate::state::paged::Bitmaps;
use crate::state::reader::Reader;
use crate::state::sweep::{self, Sweep};
use crate::state::{ChunkInfo, REMOVALS_PER_FLUSH, StateDb, SubQueueBounds, chunk_info};

/// The writes of a checkpoint's transaction.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) queues: RowWrites,
    pub(super) records: RowWrites,
    pub(super) acquired: RowWrites,
    pub(super) page_records: RowWrites,
    pub(super) paged: RowWrites,
    pub(super) paged_in: RowWrites,
    pub(super) topics: RowWrites,
    pub(super) bindings: RowWrites,
    pub(super) producers: RowWrites,
    pub(super) opaque_rows: RowWrites,
    /// Chunks before the cursor that have no live message left.
    pub(super) dead_chunks: Vec<ChunkInfo>,
    /// Chunks whose only live messages are paged ones, and few enough for `ChunkCompactor`.
    pub(super) sparse_chunks: Vec<ChunkKey>,
    /// Pages whose records the transaction deletes.
    pub(super) dead_pages: Vec<PageKey>,
    pub(super) sweeps: Vec<Sweep>,
    /// See `CheckpointInput::config_index`.
    pub(super) config_index: Option<u64>,
    pub(super) memory_use: Option<MemoryUse>,
}

impl Plan {
    /// Starts a plan with the rows that come straight from `dirty`.
    pub(super) fn new(state: &StateDb, dirty: &DirtyRecords) -> Result<Self, ReadError> {
        let DirtyRecords { queues, topics, bindings, producers, opaque_rows } = dirty;
        let queue_row =
            |record: &QueueRecord| (rows::queue_key(record.id).to_vec(), Some(rows::encode_queue(record)));
        Ok(Self {
            queues: queues.values().map(queue_row).collect(),
            topics: topics
                .iter()
                .map(|(name, record)| (topic::topic_key(name), record.map(topic::encode_topic)))
                .collect(),
            bindings: bindings
                .iter()
                .map(|(key, binding)| (topic::binding_key(key), binding.as_ref().map(topic::encode_binding)))
                .collect(),
            producers: producer_writes(state, producers)?,
            opaque_rows: opaque_rows
                .iter()
                .map(|(key, value)| (opaque_row::key(key), value.as_deref().map(<[u8]>::to_vec)))
                .collect(),
            ..Self::default()
        })
    }

    /// Turns dead chunks into background sweeps if there are too many for one transaction, or if a backup has
    /// pinned them.
    pub(super) fn defer_removals(&mut self, is_pinned: bool) {
        let rows: usize = self.dead_chunks.iter().map(|chunk| 1 + usize::from(chunk.parts)).sum();
        if is_pinned {
            // Starting at 0 merges the sweeps of successive checkpoints into one per sub-queue.
            for chunk in std::mem::take(&mut self.dead_chunks) {
                sweep::add(&mut self.sweeps, Sweep::new(chunk.key.sub_queue, Sequence(0), chunk.last.next()));
            }
        } else if rows > REMOVALS_PER_FLUSH {
            self.dead_chunks.sort_unstable_by_key(|chunk| chunk.key);
            sweep::add_for_dead_chunks(&mut self.sweeps, &std::mem::take(&mut self.dead_chunks));
        }
    }
}

/// Writes the pages of the changed producers, and deletes the pages that they no longer need.
fn producer_writes(
    state: &StateDb,
    changed: &BTreeMap<ProducerName, Option<Producer>>,
) -> Result<RowWrites, ReadError> {
    let mut writes = Vec::with_capacity(changed.len());
    for (name, producer) in changed {
        let encoded = producer.as_ref().map_or_default(producer::encode);
        let mut page = 0;
        for bytes in encoded.chunks(producer::PAGE_BYTES) {
            writes.push((producer::key(name, page), Some(bytes.to_vec())));
            page += 1;
        }
        for stale_key in
            state.producers.range(producer::key(name, page)..=producer::key(name, u16::MAX)).keys()
        {
            writes.push((stale_key?.to_vec(), None));
        }
    }
    Ok(writes)
}

/// Writes `plan` and the applied index atomically. A sled transaction takes at most about `rows_max` rows.
pub(super) fn commit(
    state: &StateDb,
    applied: LogId,
    engine: EngineRecord,
    plan: &Plan,
    rows_max: usize,
) -> Result<(), CheckpointError> {
    let others = |[meta, chunks, parts]: [&TransactionalTree<'_>; 3]| -> TransactionResult {
        meta.insert(rows::STATE_KEY, rows::encode_state(applied, engine))?;
        if let Some(index) = plan.config_index {
            meta.insert(rows::CONFIG_INDEX_KEY, index.to_be_bytes().to_vec())?;
        }
        if let Some(memory_use) = plan.memory_use {
            meta.insert(MemoryUse::KEY, memory_use.encode())?;
        }
        plan.dead_chunks.iter().try_for_each(|chunk| state.remove_chunk([chunks, parts], *chunk))
    };
    let sweeps: RowWrites =
        plan.sweeps.iter().map(Sweep::row).map(|(key, until)| (key, Some(until))).collect();
    let rows = [
        &sweeps,
        &plan.topics,
        &plan.bindings,
        &plan.producers,
        &plan.opaque_rows,
        &plan.records,
        &plan.page_records,
        &plan.paged,
        &plan.paged_in,
        &plan.acquired,
        &plan.queues,
    ];
    Ok(commit::commit(state, &Writes { rows, others: &others }, rows_max)?)
}

/// Statistics for `StoreEvent::Checkpointed`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PackStats {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) chunks: u64,
}

/// Writes new messages as chunks, ahead of the checkpoint's transaction.
///
/// Parts are written before their chunk, so a reader that finds a chunk also finds its parts. Rows are
/// inserted individually: they need no atomicity before the transaction commits, and sled batches block
/// readers.
pub(super) struct ChunkPacker<'a> {
    writer: BlobWriter<'a>,
    stats: PackStats,
}

impl<'a> ChunkPacker<'a> {
    pub(super) fn new(writer: BlobWriter<'a>) -> Self {
        Self { writer, stats: PackStats::default() }
    }

    pub(super) fn finish(mut self) -> Result<PackStats, CheckpointError> {
        self.writer.flush()?;
        Ok(self.stats)
    }

    /// See [`page_bodies::write`].
    pub(super) fn write_page_bodies(
        &mut self,
        memtable: &Memtable,
        reader: &Reader,
    ) -> Result<(), CheckpointError> {
        self.stats.bytes += page_bodies::write(&mut self.writer, memtable, reader)?;
        Ok(())
    }

    fn write_chunk(&mut self, key: ChunkKey, value: Vec<u8>) -> Result<(), CheckpointError> {
        self.stats.chunks += 1;
        Ok(self.writer.put(&key.encode(), value)?)
    }

    fn write_large_message(
        &mut self,
        sub_queue: SubQueueId,
        message: &StoredMessage,
    ) -> Result<(), CheckpointError> {
        let key = ChunkKey::new(sub_queue, message.sequence);
        let (value, parts) = chunk::encode_large(message);
        for (part, value) in (0_u16..).zip(parts) {
            self.writer.put(&key.part(part), value)?;
        }
        self.write_chunk(key, value)
    }
}

/// Writes new pages ahead of the checkpoint's transaction, like chunks, and plans the changed page records.
pub(super) fn pack_pages(
    packer: &mut ChunkPacker<'_>,
    plan: &mut Plan,
    pages: &PageChanges,
) -> Result<(), CheckpointError> {
    for (key, change) in pages.iter() {
        if let Some(entries) = &change.entries {
            let value = page::encode(key.id, entries);
            packer.stats.bytes += to_u64(value.len());
            packer.writer.put(&key.encode(), value)?;
        }
        let is_live = !change.record.live.is_empty();
        plan.page_records.push((key.encode().to_vec(), is_live.then(|| page::encode_record(&change.record))));
        if !is_live {
            plan.dead_pages.push(key);
        }
    }
    Ok(())
}

/// Packs the new messages of a sub-queue (sequence `next` and up) and plans their delivery records.
pub(super) fn pack_new_messages(
    packer: &mut ChunkPacker<'_>,
    plan: &mut Plan,
    id: SubQueueId,
    changes: &SubQueueChanges,
    next: Sequence,
) -> Result<(), CheckpointError> {
    let mut splitter = RecordSplitter { changes, id, from: next };
    let mut open_chunk: Option<ChunkBuilder> = None;
    for message in changes.messages() {
        packer.stats.messages += 1;
        packer.stats.bytes += u64::from(message.content.size());
        if let Some(chunk) = open_chunk.as_mut().filter(|chunk| chunk.has_capacity_for(&message)) {
            chunk.push(&message);
            continue;
        }
        splitter.plan_record_until(message.sequence, open_chunk.as_ref().map(ChunkBuilder::first), plan)?;
        if let Some(full_chunk) = open_chunk.take() {
            packer.write_chunk(ChunkKey::new(id, full_chunk.first()), full_chunk.finish())?;
        }
        if ChunkBuilder::is_small(&message) {
            open_chunk = Some(ChunkBuilder::new(&message));
        } else {
            splitter.plan_record_until(message.sequence.next(), Some(message.sequence), plan)?;
            packer.write_large_message(id, &message)?;
        }
    }
    splitter.plan_record_until(Sequence(u64::MAX), open_chunk.as_ref().map(ChunkBuilder::first), plan)?;
    if let Some(last_chunk) = open_chunk {
        packer.write_chunk(ChunkKey::new(id, last_chunk.first()), last_chunk.finish())?;
    }
    Ok(())
}

/// Splits the delivery states of new messages into one record per chunk.
struct RecordSplitter<'a> {
    changes: &'a SubQueueChanges,
    id: SubQueueId,
    from: Sequence,
}

impl RecordSplitter<'_> {
    /// Plans the delivery record of the chunk that covers `first..until`. `first` is `None` if there is no
    /// such chunk, in which case no message in the range may have a delivery state.
    fn plan_record_until(
        &mut self,
        until: Sequence,
        first: Option<Sequence>,
        plan: &mut Plan,
    ) -> Result<(), CheckpointError> {
        if until <= self.from {
            return Ok(());
        }
        let mut states = DeliveryStates::new();
        for (&sequence, delta) in self.changes.deltas.range(self.from..until) {
            if let Delta::Tracked(delivery_state) = delta {
                states.insert(sequence, without_lease(delivery_state));
            }
        }
        self.from = until;
        let Some((&lowest, _)) = states.first_key_value() else { return Ok(()) };
        match first {
            Some(first) if first <= lowest => {
                put_record(&mut plan.records, ChunkKey::new(self.id, first), &states, 0);
                Ok(())
            }
            _ => Err(CheckpointError::Failed(format!(
                "message {lowest} of queue {} was leased but never stored",
                self.id.queue.0
            ))),
        }
    }
}

/// If a purged range spans more sequences than this, a background sweep removes its chunks. The checkpoint
/// itself handles shorter ranges.
const SWEEP_THRESHOLD: u64 = 16 << 10;

/// Chunks to update, keyed by their first sequence.
type ChunksBySequence = BTreeMap<Sequence, ChunkInfo>;

/// Merges a memtable's changes into the existing chunks of a sub-queue whose bounds moved from `old` to
/// `new`.
///
/// A chunk is visited if one of its messages changed state, or if the cursor moved into or past it. Its
/// delivery record is rewritten. If the record becomes empty, no bitmap marks a message of the chunk, and the
/// chunk lies before the cursor, the chunk is dead.
pub(super) fn merge_changes(
    state: &StateDb,
    plan: &mut Plan,
    id: SubQueueId,
    changes: &SubQueueChanges,
    old: SubQueueBounds,
    new: SubQueueBounds,
) -> Result<(), CheckpointError> {
    plan.acquired.extend(leases::plan_writes(state, id, &changes.deltas)?);
    let mut chunks = ChunksBySequence::new();
    let mut bitmaps = merge_paged_messages(state, plan, id, changes)?;
    collect_changed_chunks(state, id, changes, old, &bitmaps, &mut chunks)?;
    collect_chunks_passed_by_cursor(
        state,
        plan,
        id,
        changes,
        old.cursor..new.cursor.min(old.next),
        &mut chunks,
    )?;
    for chunk in chunks.values() {
        let (mut states, pieces) = state.delivery_record(chunk.key)?;
        for (&sequence, delta) in changes.deltas.range(chunk.sequences()) {
            match delta {
                // The message was paged in. Its state is stored in `paged_in`, not in the chunk's record.
                Delta::Tracked(_) if bitmaps.contains(sequence) => None,
                Delta::Tracked(delivery_state) => states.insert(sequence, without_lease(delivery_state)),
                Delta::PagedOut | Delta::Settled => states.remove(&sequence),
            };
        }
        // A tombstone (the state of a message deleted ahead of the cursor) is no longer needed once the
        // cursor has passed it.
        states.retain(|&sequence, delivery_state| {
            sequence >= new.cursor || delivery_state.status != DeliveryStatus::Deleted
        });
        put_record(&mut plan.records, chunk.key, &states, pieces);
        if states.is_empty() && chunk.last < new.cursor {
            // Only paged messages can still need this chunk.
            bitmaps.load(state, id, &chunk.sequences())?;
            match bitmaps.count(&chunk.sequences()) {
                0 => plan.dead_chunks.push(*chunk),
                // The chunk is worth rewriting without its settled messages.
                live if chunk.is_half_settled(live) => plan.sparse_chunks.push(chunk.key),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Plans the rows of `paged` and `paged_in`; see `crate::state::paged`. Returns the new version of each
/// bitmap that covers a changed message.
fn merge_paged_messages(
    state: &StateDb,
    plan: &mut Plan,
    id: SubQueueId,
    changes: &SubQueueChanges,
) -> Result<Bitmaps, CheckpointError> {
    let mut bitmaps = Bitmaps::default();
    let mut deltas = changes.deltas.iter().peekable();
    while let Some(&(&sequence, _)) = deltas.peek() {
        let key = bitmap::key(id, sequence);
        let old = state.bitmap(key)?;
        let (mut states, pieces) =
            if old.is_empty() { (DeliveryStates::new(), 0) } else { state.paged_in_record(key)? };
        let mut new = old.clone();
        let mut states_changed = false;
        while let Some((&sequence, delta)) = deltas.next_if(|&(&sequence, _)| sequence <= old.last()) {
            match delta {
                Delta::Tracked(delivery_state) if old.contains(sequence) => {
                    states.insert(sequence, without_lease(delivery_state));
                    states_changed = true;
                    continue;
                }
                Delta::Tracked(_) => continue,
                Delta::PagedOut => new.insert(sequence),
                Delta::Settled => new.remove(sequence),
            }
            states_changed |= states.remove(&sequence).is_some();
        }
        if states_changed {
            put_record(&mut plan.paged_in, key, &states, pieces);
        }
        if new != old {
            plan.paged.push((key.encode().to_vec(), (!new.is_empty()).then(|| new.encode())));
        }
        bitmaps.insert(new);
    }
    Ok(bitmaps)
}

/// Collects the chunks of messages whose delivery state changed, except for messages that were paged in.
fn collect_changed_chunks(
    state: &StateDb,
    id: SubQueueId,
    changes: &SubQueueChanges,
    old: SubQueueBounds,
    bitmaps: &Bitmaps,
    chunks: &mut ChunksBySequence,
) -> Result<(), CheckpointError> {
    let mut current: Option<ChunkInfo> = None;
    for (&sequence, delta) in changes.deltas.range(..old.next) {
        let contains = |chunk: &ChunkInfo| chunk.sequences().contains(&sequence);
        if current.as_ref().is_some_and(contains)
            || matches!(delta, Delta::Tracked(_)) && bitmaps.contains(sequence)
        {
            continue;
        }
        current = chunk_info_at_or_before(state, id, sequence)?.filter(contains);
        match (current, delta) {
            (Some(chunk), _) => _ = chunks.insert(chunk.key.first, chunk),
            (None, Delta::Settled) => {}
            (None, Delta::Tracked(_) | Delta::PagedOut) => {
                return Err(CheckpointError::Damaged(format!(
                    "message {sequence} of queue {} was leased but is not stored",
                    id.queue.0
                )));
            }
        }
    }
    Ok(())
}

/// Collects the chunks that the cursor moved into or past. Large purged ranges become sweeps instead.
fn collect_chunks_passed_by_cursor(
    state: &StateDb,
    plan: &mut Plan,
    id: SubQueueId,
    changes: &SubQueueChanges,
    cursor_range: std::ops::Range<Sequence>,
    chunks: &mut ChunksBySequence,
) -> Result<(), CheckpointError> {
    if cursor_range.is_empty() {
        return Ok(());
    }
    let first_chunk = chunk_info_at_or_before(state, id, cursor_range.start)?
        .filter(|chunk| chunk.last >= cursor_range.start);
    let mut from = first_chunk.map_or(cursor_range.start, |chunk| chunk.key.first);
    let is_large = |span: &&SequenceRange| span.until.0 - span.from.0 > SWEEP_THRESHOLD;
    for span in changes.purged.iter().filter(is_large) {
        let until = span.until.min(cursor_range.end);
        if from >= until {
            continue;
        }
        let sweep_start = span.from.max(from);
        collect_chunks_in_range(state, id, from..sweep_start, chunks)?;
        // A sweep skips chunks that have a delivery record, so visit those chunks now. Their records hold
        // tombstones from before the purge.
        for chunk in state.chunks_with_records_between(id, sweep_start, until) {
            let chunk = chunk?;
            chunks.insert(chunk.key.first, chunk);
        }
        sweep::add(&mut plan.sweeps, Sweep::new(id, sweep_start, until));
        // A chunk that extends past the purged range needs no visit here. If its first message after the
        // range was leased, `collect_changed_chunks` has found it. Otherwise the chunk is still live.
        from = until;
    }
    collect_chunks_in_range(state, id, from..cursor_range.end, chunks)
}

fn collect_chunks_in_range(
    state: &StateDb,
    id: SubQueueId,
    range: std::ops::Range<Sequence>,
    chunks: &mut ChunksBySequence,
) -> Result<(), CheckpointError> {
    for row in state.chunks_between(id, range.start, range.end) {
        let (key, value) = row?;
        chunks.insert(key.first, chunk_info(key, &value)?);
    }
    Ok(())
}

fn chunk_info_at_or_before(
    state: &StateDb,
    id: SubQueueId,
    sequence: Sequence,
) -> Result<Option<ChunkInfo>, CheckpointError> {
    let found = state.chunk_at_or_before(id, sequence)?;
    Ok(found.map(|(key, value)| chunk_info(key, &value)).transpose()?)
}
