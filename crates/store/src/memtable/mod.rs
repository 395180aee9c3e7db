//! The memtable: all changes to messages since the last checkpoint started.
//!
//! Invariants:
//! - If a message is published and settled (acked or otherwise removed) within one memtable, the memtable
//!   drops it, and no checkpoint ever writes it.
//! - A memtable's information about a message shadows that of older layers (the frozen memtable and the state
//!   database).

pub(crate) mod pages;
pub(crate) mod sub_queue;
pub(crate) mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bbq_types::{Change, Content, QueueId, Sequence, StoredMessage, SubQueue, SubQueueId, Timestamp};

use self::pages::PageChanges;
use self::sub_queue::{Delta, MemtableLookup, SequenceRange, SubQueueChanges};
use self::usage::{DELTA_COST, LiveContents, Usage};
use crate::encoding::to_u64;
use crate::ids::changes::IdChanges;

#[derive(Debug, Default)]
pub(crate) struct Memtable {
    pub(crate) sub_queues: BTreeMap<SubQueueId, SubQueueChanges>,
    /// Deleted queues. Their other changes have been discarded.
    pub(crate) deleted_queues: BTreeSet<QueueId>,
    /// Shared only once the memtable is frozen.
    pub(crate) ids: Arc<IdChanges>,
    pub(crate) pages: PageChanges,
    bytes: u64,
    delta_count: u64,
    overhead: usage::Overhead,
}

impl Memtable {
    /// The approximate size of the live contents. See `usage` for the whole cost.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
            .saturating_add(self.delta_count * DELTA_COST)
            .saturating_add(self.ids.record_bytes + self.ids.outcome_bytes)
            .saturating_add(self.pages.bytes())
    }

    pub(crate) fn usage(&self) -> Usage {
        self.overhead.usage(LiveContents {
            bytes: self.bytes(),
            message_bytes: self.bytes,
            outcome_bytes: self.ids.outcome_bytes,
            deltas: self.delta_count,
            sub_queues: to_u64(self.sub_queues.len()),
        })
    }

    /// Replaces the memtable with an empty one, and returns it.
    pub(crate) fn freeze(&mut self) -> Self {
        let mut frozen = std::mem::take(self);
        self.overhead = frozen.overhead.take_inherited();
        frozen
    }

    /// The number of messages that have a `Delta`.
    #[cfg(test)]
    pub(crate) fn delta_count(&self) -> u64 {
        self.delta_count
    }

    /// The number of messages of one queue that have a `Delta`.
    pub(crate) fn delta_count_of(&self, queue: QueueId) -> u64 {
        let sub_queues =
            SubQueue::all().filter_map(|sub_queue| self.sub_queues.get(&SubQueueId::new(queue, sub_queue)));
        sub_queues.map(|sub_queue| to_u64(sub_queue.deltas.len())).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sub_queues.is_empty() && self.deleted_queues.is_empty() && self.pages.is_empty()
    }

    pub(crate) fn apply(&mut self, change: Change) {
        self.overhead.record(&change, &self.sub_queues);
        match change {
            Change::Stored { queue, first, published_at, messages, sub_queues } => {
                self.insert_messages(queue, first, published_at, messages, &sub_queues);
            }
            Change::Tracked { queue, sequence, delivery_state } => {
                let changes =
                    self.sub_queues.entry(SubQueueId::new(queue, delivery_state.sub_queue)).or_default();
                if changes.deltas.insert(sequence, Delta::Tracked(delivery_state)).is_none() {
                    self.delta_count += 1;
                }
            }
            Change::Settled { queue, sub_queue, sequence } => {
                let changes = self.sub_queues.entry(SubQueueId::new(queue, sub_queue)).or_default();
                if let Some(freed) = changes.remove(sequence) {
                    // The message was published and settled within this memtable, so no checkpoint writes it.
                    self.bytes -= freed;
                    self.delta_count -= u64::from(changes.deltas.remove(&sequence).is_some());
                } else if changes.deltas.insert(sequence, Delta::Settled).is_none() {
                    // The message is in an older layer, from which a checkpoint has to remove it.
                    self.delta_count += 1;
                }
            }
            Change::Purged { queue, sub_queue, from, until } => {
                let changes = self.sub_queues.entry(SubQueueId::new(queue, sub_queue)).or_default();
                let (freed, removed_deltas) = changes.purge(SequenceRange { from, until });
                self.bytes -= freed;
                self.delta_count -= removed_deltas;
            }
            Change::Ids { queue, change } => Arc::make_mut(&mut self.ids).apply(queue, change),
            Change::PagedOut { queue, page, entries } => {
                let changes = self.sub_queues.entry(SubQueueId::new(queue, page.sub_queue)).or_default();
                for entry in entries.iter() {
                    self.delta_count +=
                        u64::from(changes.deltas.insert(entry.sequence, Delta::PagedOut).is_none());
                }
                self.pages.insert(queue, *page, entries);
            }
            Change::PageUpdated { queue, page } => self.pages.update(queue, *page),
            Change::Deleted { queue } => self.delete_queue(queue),
        }
    }

    /// Inserts published messages. `sub_queues` lists the messages that don't go to the default sub-queue,
    /// each with its index in `messages`.
    fn insert_messages(
        &mut self,
        queue: QueueId,
        first: Sequence,
        published_at: Timestamp,
        messages: Vec<Content>,
        sub_queues: &[(u32, SubQueue)],
    ) {
        if sub_queues.is_empty() {
            let changes = self.sub_queues.entry(queue.into()).or_default();
            for (index, content) in (0..).zip(messages) {
                self.bytes += changes.append(first.plus(index), published_at, content);
            }
            return;
        }
        let mut exceptions = sub_queues.iter().copied().peekable();
        for (index, content) in (0..).zip(messages) {
            let exception = exceptions.next_if(|&(message_index, _)| u64::from(message_index) == index);
            let sub_queue = exception.map_or(SubQueue::default(), |(_, sub_queue)| sub_queue);
            let changes = self.sub_queues.entry(SubQueueId::new(queue, sub_queue)).or_default();
            self.bytes += changes.append(first.plus(index), published_at, content);
        }
    }

    fn delete_queue(&mut self, queue: QueueId) {
        for sub_queue in SubQueue::all() {
            let Some(changes) = self.sub_queues.remove(&SubQueueId::new(queue, sub_queue)) else { continue };
            self.delta_count -= to_u64(changes.deltas.len());
            self.bytes -= changes.discard();
        }
        self.pages.delete_queue(queue);
        Arc::make_mut(&mut self.ids).delete_queue(queue);
        self.deleted_queues.insert(queue);
    }

    pub(crate) fn find(&self, sub_queue: SubQueueId, sequence: Sequence) -> MemtableLookup {
        if self.deleted_queues.contains(&sub_queue.queue) {
            return MemtableLookup::Gone;
        }
        self.sub_queues.get(&sub_queue).map_or(MemtableLookup::Unknown, |changes| changes.find(sequence))
    }

    /// The sub-queue's live messages in this memtable, in order, starting at `from`.
    pub(crate) fn messages_from(
        &self,
        sub_queue: SubQueueId,
        from: Sequence,
    ) -> impl Iterator<Item = StoredMessage> {
        self.sub_queues.get(&sub_queue).into_iter().flat_map(move |changes| changes.messages_from(from))
    }
}

#[cfg(test)]
mod tests;
