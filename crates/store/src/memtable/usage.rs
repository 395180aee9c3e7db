//! The memory that a memtable really costs until its checkpoint has finished.
//!
//! That is more than its live messages and deltas. Settled messages stay allocated while a neighbour in the
//! same buffer is live, and sled holds a copy of a page for each row of the checkpoint's transaction.
//!
//! Invariant: the estimates err on the high side. Most only grow, because a memtable is short-lived.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Add;

use bbq_types::{
    Change, Content, DeliveryState, DeliveryStatus, PageEntry, PageRecord, QueueId, Sequence, SubQueue,
    SubQueueId, Unhandled,
};

use super::sub_queue::{SubQueueChanges, memory_cost};
use crate::encoding::chunk::VALUE_BYTES_MAX;
use crate::encoding::rows::ChunkKey;
use crate::encoding::{bitmap, to_u64};

/// A conservative estimate of the memory that a `Delta` uses.
pub(super) const DELTA_COST: u64 = 200;
/// The memory of one row of the checkpoint's transaction.
const ROW_COST: u64 = 1280;
/// The memory of a changed sub-queue: the first nodes of its maps, and the row of its queue.
pub(crate) const SUB_QUEUE_COST: u64 = 1024 + ROW_COST;
/// The extra memory of a sub-queue whose new messages are delayed: the first node of its deltas, and their
/// record.
const DELAYED_SUB_QUEUE_COST: u64 = 1536 + ROW_COST;
/// The fixed memory of a new page: the rows of its record and of a bitmap.
pub(crate) const PAGE_COST: u64 = 2 * ROW_COST;
/// The memory of a changed bitmap of paged messages: its row, the row in `paged_in`, and three copies of it.
const BITMAP_COST: u64 = 2 * ROW_COST + 3 * bitmap::SPAN / 8;
/// The most messages that are assumed to share a chunk.
const CHUNK_MESSAGES_ASSUMED: u64 = 128;

/// The cost of one memtable or of both, by who has caused it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// The bytes that publishes have added.
    pub(crate) publish_bytes: u64,
    /// The bytes that leases, acks and other changes of delivery states have added.
    pub(crate) delivery_bytes: u64,
    /// The part of `delivery_bytes` that is for bitmaps of paged messages.
    pub(crate) bitmap_bytes: u64,
    /// The number of deltas, without those that came with a delayed publish.
    pub(crate) deltas: u64,
    /// The number of pages that were written.
    pub(crate) new_pages: u64,
}

impl Usage {
    pub(crate) fn bytes(self) -> u64 {
        self.publish_bytes + self.delivery_bytes
    }

    /// Whether a memtable has reached the size `threshold` that calls for a checkpoint. Bitmaps may take as
    /// much again: a few scattered changes touch all of them, so an earlier checkpoint would save nothing.
    pub(crate) fn has_reached(self, threshold: u64) -> bool {
        self.bytes() - self.bitmap_bytes.min(threshold) >= threshold
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            publish_bytes: self.publish_bytes + other.publish_bytes,
            delivery_bytes: self.delivery_bytes + other.delivery_bytes,
            bitmap_bytes: self.bitmap_bytes + other.bitmap_bytes,
            deltas: self.deltas + other.deltas,
            new_pages: self.new_pages + other.new_pages,
        }
    }
}

/// The size of what a memtable holds now.
#[derive(Clone, Copy, Debug)]
pub(super) struct LiveContents {
    pub(super) bytes: u64,
    /// The part of `bytes` that is messages.
    pub(super) message_bytes: u64,
    /// The part of `bytes` that is outcomes.
    pub(super) outcome_bytes: u64,
    pub(super) deltas: u64,
    pub(super) sub_queues: u64,
}

/// The counters that [`Usage`] needs besides the memtable's contents.
#[derive(Debug, Default)]
pub(super) struct Overhead {
    /// The cost of all messages that were published, including settled ones.
    published_bytes: u64,
    /// The part of `published_bytes` that may share buffers.
    shared_bytes: u64,
    /// The number of messages that were published and not settled.
    unsettled: u64,
    /// The number of messages that were published with a delay.
    delayed: u64,
    /// The sum of [`DELAYED_SUB_QUEUE_COST`] and [`PAGE_COST`].
    waiting_bytes: u64,
    text_bytes: u64,
    new_pages: u64,
    /// The presumed chunks of older layers whose delivery records change, each by its first sequence.
    chunks: BTreeSet<(SubQueueId, u64)>,
    /// The latest addition to `chunks`. Most changes repeat it.
    last_chunk: Option<(SubQueueId, u64)>,
    /// For each sub-queue that is paged, the highest sequence seen in a page. The tracked messages up to
    /// there are presumed to have a bit in a bitmap. Each memtable inherits this from the previous one.
    last_paged: BTreeMap<SubQueueId, Sequence>,
    /// The presumed bitmaps that change.
    bitmaps: BTreeSet<ChunkKey>,
}

impl Overhead {
    /// Takes the part that the next memtable inherits.
    pub(super) fn take_inherited(&mut self) -> Self {
        Self { last_paged: std::mem::take(&mut self.last_paged), ..Self::default() }
    }

    /// Accounts for a change that is about to be applied to the sub-queues in `changed`.
    pub(super) fn record(&mut self, change: &Change, changed: &BTreeMap<SubQueueId, SubQueueChanges>) {
        let was_published_here = |sub_queue: SubQueueId, sequence: Sequence| {
            changed.get(&sub_queue).and_then(|it| it.first_published).is_some_and(|first| first <= sequence)
        };
        match change {
            Change::Stored { messages, sub_queues, .. } => {
                for content in messages {
                    let cost = memory_cost(content);
                    self.published_bytes += cost;
                    if content.0.len() < Content::SHARED_BUFFER_BYTES_MAX {
                        // A small message may share its buffer with others, so settling it need not free
                        // memory.
                        self.shared_bytes += cost;
                    }
                }
                self.unsettled += to_u64(messages.len());
                self.delayed += to_u64(sub_queues.iter().filter(|(_, it)| it.is_delayed()).count());
            }
            Change::Tracked { queue, sequence, delivery_state } => {
                self.text_bytes += to_u64(new_text_bytes(delivery_state));
                let sub_queue = SubQueueId::new(*queue, delivery_state.sub_queue);
                if !was_published_here(sub_queue, *sequence) {
                    self.record_row(sub_queue, *sequence, delivery_state.size);
                } else if delivery_state.sub_queue.is_delayed()
                    && changed.get(&sub_queue).is_some_and(|changes| changes.deltas.is_empty())
                {
                    // This is the first state in a delayed sub-queue, which pays the fixed cost for all.
                    self.waiting_bytes += DELAYED_SUB_QUEUE_COST;
                }
            }
            Change::Settled { queue, sub_queue, sequence } => {
                if was_published_here(SubQueueId::new(*queue, *sub_queue), *sequence) {
                    // The message never reaches a checkpoint, so it costs no row.
                    self.unsettled = self.unsettled.saturating_sub(1);
                } else {
                    self.record_row(SubQueueId::new(*queue, *sub_queue), *sequence, 0);
                }
            }
            Change::PagedOut { queue, page, entries } => {
                let sub_queue = SubQueueId::new(*queue, page.sub_queue);
                for PageEntry { sequence, state } in entries.iter() {
                    if !was_published_here(sub_queue, *sequence) {
                        self.record_row(sub_queue, *sequence, state.size);
                    }
                }
                self.waiting_bytes += PAGE_COST;
                self.record_page(*queue, page);
                self.new_pages += 1;
            }
            Change::PageUpdated { queue, page } => self.record_page(*queue, page),
            Change::Deleted { queue } => {
                for it in SubQueue::all() {
                    self.last_paged.remove(&SubQueueId::new(*queue, it));
                }
            }
            _ => {}
        }
    }

    pub(super) fn usage(&self, live: LiveContents) -> Usage {
        let Self { published_bytes, shared_bytes, unsettled, delayed, text_bytes, chunks, .. } = self;
        let pinned_bytes = (published_bytes.saturating_sub(live.message_bytes))
            .min(*shared_bytes)
            .min(unsettled * to_u64(Content::SHARED_BUFFER_BYTES_MAX));
        let deltas = live.deltas.saturating_sub(*delayed);
        let sub_queue_bytes = live.sub_queues * SUB_QUEUE_COST + self.waiting_bytes;
        let bitmap_bytes = to_u64(self.bitmaps.len()) * BITMAP_COST;
        Usage {
            publish_bytes: live.bytes - deltas * DELTA_COST - live.outcome_bytes
                + pinned_bytes
                + sub_queue_bytes,
            delivery_bytes: deltas * DELTA_COST
                + live.outcome_bytes
                + text_bytes
                + to_u64(chunks.len()) * ROW_COST
                + bitmap_bytes,
            bitmap_bytes,
            deltas,
            new_pages: self.new_pages,
        }
    }

    /// Accounts for the row that a change to a message of an older layer rewrites.
    fn record_row(&mut self, sub_queue: SubQueueId, sequence: Sequence, size: u32) {
        if self.last_paged.get(&sub_queue).is_some_and(|&last| sequence <= last) {
            self.bitmaps.insert(bitmap::key(sub_queue, sequence));
        } else {
            self.record_chunk(sub_queue, sequence, size);
        }
    }

    fn record_page(&mut self, queue: QueueId, page: &PageRecord) {
        let last = self.last_paged.entry(SubQueueId::new(queue, page.sub_queue)).or_default();
        *last = page.summary.last.max(*last);
    }

    fn record_chunk(&mut self, sub_queue: SubQueueId, sequence: Sequence, size: u32) {
        let messages = (to_u64(VALUE_BYTES_MAX) / u64::from(size).max(1)).clamp(1, CHUNK_MESSAGES_ASSUMED);
        let chunk = (sub_queue, sequence.0 >> messages.ilog2() << messages.ilog2());
        if self.last_chunk.replace(chunk) != Some(chunk) {
            self.chunks.insert(chunk);
        }
    }
}

/// The length of the texts that a delivery state has just received.
fn new_text_bytes(state: &DeliveryState) -> usize {
    let error = state.last_failure().map_or(0, |failure| failure.error.len());
    let error = error + state.notes().map_or(0, |notes| notes.bytes(size_of::<Unhandled>()));
    match &state.status {
        DeliveryStatus::Leased(_) => 0,
        DeliveryStatus::Dead { reason } => error + reason.len(),
        _ => error,
    }
}
