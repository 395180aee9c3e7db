//! Read-ahead: runs the reads that fill the queues' [`Buffer`]s, and divides their memory between the queues.
//!
//! A buffer outlasts its consumers for a moment, so that one Receive call profits from the read of another.
//!
//! Invariants:
//! - A queue has at most one read in flight.
//! - The buffers exceed their limit only by the few reads in flight, each of which fetches at least one message
//!   whatever its size.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{QueueId, Sequence, StoredMessage, SubQueue, Timestamp};

use super::buffer::{Buffer, Need};
use crate::batch::Batch;
use crate::bodies::Bodies;
use crate::error::Stopped;
use crate::paging::BodyCache;
use crate::reads::{Pending, ReadStatus};
use crate::state::State;
use crate::waits::{Wake, Work};

/// The part of the limit that allows one more read in flight: the default size of the largest message.
const BYTES_PER_READ: usize = 4 << 20;

#[derive(Default)]
pub(super) struct ReadAhead {
    /// The queues that read from disk.
    queues: BTreeMap<QueueId, QueueBuffer>,
    reads: Vec<Read>,
    /// The memory of all buffers, in bytes.
    memory: usize,
    /// Stands in for the buffer of a queue that has none.
    empty: Buffer,
}

#[derive(Default)]
struct QueueBuffer {
    buffer: Buffer,
    /// Whether no pass has seen the result of the last read yet.
    is_fresh: bool,
    /// Whether the queue has not been dispatched since the last checkpoint tick.
    is_idle: bool,
}

struct Read {
    queue: QueueId,
    reserved_bytes: usize,
    pending: Pending<Vec<Bodies>>,
}

impl ReadAhead {
    pub(super) fn buffer(&self, queue: QueueId) -> &Buffer {
        self.queues.get(&queue).map_or(&self.empty, |it| &it.buffer)
    }

    pub(super) fn has_buffer(&self, queue: QueueId) -> bool {
        self.queues.contains_key(&queue)
    }

    /// Changes a queue's buffer, creating it if necessary.
    fn update<T>(&mut self, queue: QueueId, change: impl FnOnce(&mut QueueBuffer) -> T) -> T {
        let entry = self.queues.entry(queue).or_default();
        self.memory -= entry.buffer.memory();
        let result = change(entry);
        self.memory += entry.buffer.memory();
        result
    }

    /// Drops the bodies of messages that have been delivered.
    pub(super) fn remove(&mut self, queue: QueueId, messages: impl Iterator<Item = (SubQueue, Sequence)>) {
        if self.queues.contains_key(&queue) {
            self.update(queue, |it| {
                for (sub_queue, sequence) in messages {
                    it.buffer.remove(sub_queue, sequence);
                }
            });
        }
    }

    /// Drops the buffers of the queues that have had no consumers for a whole interval.
    pub(super) fn on_checkpoint_tick(&mut self, state: &State) {
        self.queues.retain(|&id, it| {
            let was_idle = std::mem::replace(&mut it.is_idle, true);
            !was_idle || state.consumer_count(id) > 0 && it.buffer.memory() > 0
        });
        self.memory = self.queues.values().map(|it| it.buffer.memory()).sum();
    }

    /// A queue's part of the memory. A buffer is refilled by half of this.
    fn share(&self, state: &State) -> usize {
        state.settings().read_ahead_total_bytes / 2 / self.queues.len().max(1)
    }

    /// The reads that hold a slot. A read that awaits a repair holds up only its own queue.
    fn active_reads(&self) -> impl Iterator<Item = &Read> {
        self.reads.iter().filter(|read| read.pending.status() != ReadStatus::AwaitingRepair)
    }

    fn is_full(&self, state: &State) -> bool {
        let reserved = self.active_reads().map(|read| read.reserved_bytes).sum::<usize>();
        self.memory + reserved > state.settings().read_ahead_total_bytes
    }

    fn free_slots(&self, state: &State) -> usize {
        (state.settings().read_ahead_total_bytes / BYTES_PER_READ)
            .clamp(2, 16)
            .saturating_sub(self.active_reads().count())
    }

    pub(super) fn has_work(&self, state: &State) -> bool {
        self.reads.iter().any(|read| read.pending.is_finished())
            || self.active_reads().next().is_none()
                && state.waits().has_blocked(Work::Dispatch, Wake::ReadSlot)
    }

    /// Buffers the results of finished reads, and wakes their queues and some that wait for a read of their own.
    ///
    /// # Errors
    /// If a message is missing from the disk.
    pub(super) fn finish_reads(&mut self, state: &mut State) -> Result<(), Stopped> {
        let finished: Vec<_> = self.reads.extract_if(.., |read| read.pending.is_finished()).collect();
        for Read { queue: id, pending, .. } in finished {
            state.waits_mut().make_runnable(Work::Dispatch, id);
            let Some(queue) = state.engine().queue(id) else { continue };
            for bodies in pending.take().unwrap_or_default() {
                bodies.verify(state.store(), queue)?;
                self.update(id, |it| {
                    it.is_fresh = true;
                    it.buffer.add_read(bodies);
                });
            }
        }
        for _ in 0..self.free_slots(state) {
            state.waits_mut().wake_one(Work::Dispatch, Wake::ReadSlot);
        }
        Ok(())
    }

    /// After a dispatch, starts a read of what its passes have missed, or of what the next ones are likely to.
    pub(super) fn refill(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        id: QueueId,
        needs: BTreeSet<Need>,
    ) {
        let Some(queue) = state.engine().queue(id) else { return };
        let may_be_due = || queue.delayed_from(Timestamp(0)).next().is_some();
        if needs.is_empty() && !self.queues.contains_key(&id) && !may_be_due() {
            // The queue is served from memory, and has no delayed message to prefetch.
            return;
        }
        let now = batch.now;
        let memory_max = self.share(state).min(2 * state.settings().read_ahead_bytes);
        self.update(id, |it| {
            it.is_fresh = false;
            it.is_idle = false;
            it.buffer.drop_stale(queue, now, memory_max);
        });
        if self.reads.iter().any(|read| read.queue == id) {
            // A queue has at most one read in flight.
            return;
        }

        let bytes = (self.share(state) / 2).min(state.settings().read_ahead_bytes).max(1);
        let needs = if needs.is_empty() {
            // No consumer is waiting for the disk, so this is a prefetch. It yields to reads that are
            // awaited.
            let is_contended =
                state.waits().has_blocked(Work::Dispatch, Wake::ReadSlot) || self.is_full(state);
            if is_contended || self.free_slots(state) == 0 {
                return;
            }
            self.update(id, |it| it.buffer.prefetch_need(queue, now, bytes / 2)).into_iter().collect()
        } else if self.make_room(state, id) {
            needs
        } else {
            // Consumers are waiting, but all read slots or all buffer memory are taken.
            return state.waits_mut().block(Work::Dispatch, id, Wake::ReadSlot);
        };

        let bytes_each = (bytes / needs.len().max(1)).max(1);
        let requests: Vec<_> = self.update(id, |it| {
            needs
                .into_iter()
                .flat_map(|need| it.buffer.plan_read(state.store(), queue, now, need, bytes_each))
                .collect()
        });
        if !requests.is_empty() {
            let pending =
                batch.read(move |reader| requests.into_iter().map(|it| it.read(reader, id)).collect());
            self.reads.push(Read { queue: id, reserved_bytes: bytes, pending });
        }
    }

    /// Whether `queue` may start a read that its consumers wait for. Discards oversized buffers of other queues
    /// for it, once their consumers have had a chance at them.
    fn make_room(&mut self, state: &State, queue: QueueId) -> bool {
        if self.free_slots(state) == 0 {
            return false;
        }
        if self.is_full(state) {
            let share = self.share(state);
            self.queues.retain(|&id, it| id == queue || it.is_fresh || it.buffer.memory() <= share);
            self.memory = self.queues.values().map(|it| it.buffer.memory()).sum();
        }
        self.active_reads().next().is_none() || !self.is_full(state)
    }
}

impl BodyCache for ReadAhead {
    fn has_room(&self, state: &State, queue: QueueId) -> bool {
        self.buffer(queue).memory() <= self.share(state) / 4 * 3
    }

    fn add(&mut self, state: &State, id: QueueId, messages: Vec<StoredMessage>) {
        if messages.is_empty() {
            return;
        }
        let Some(queue) = state.engine().queue(id) else { return };
        let others = self.memory - self.buffer(id).memory();
        let free = state.settings().read_ahead_total_bytes.saturating_sub(others);
        let memory_max = (self.share(state) / 2 * 3).min(free);
        self.update(id, |QueueBuffer { buffer, .. }| {
            for message in messages {
                let waiting = queue.delivery_state(message.sequence).filter(|it| it.lease().is_none());
                if buffer.memory() < memory_max
                    && let Some(waiting) = waiting
                {
                    buffer.insert(waiting.sub_queue, message);
                }
            }
        });
    }
}
