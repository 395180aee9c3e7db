//! An estimate of the memory that the state takes, from a cost per item.
//!
//! A cost includes the item's index entries, the usual slack of the collections, and what the leader and the
//! store keep for the item. The engine only counts. The leader compares the counts with its own budget, so
//! that the replicated state depends on no node's settings.
//!
//! Invariant: after each command, the engine's total is the sum of the queues' [`Footprint`]s.

use bbq_types::{Binding, DeliveryState, DeliveryStatus, QueueId, QueueRecord, TopicName};

use super::outcome::Effects;
use super::{Engine, Queue};

/// A queue, without its name and description.
const QUEUE_BYTES: u64 = 2048;
/// The first nodes of a queue's indexes, which exist while it has tracked messages.
const INDEX_ROOTS_BYTES: u64 = 768;
/// A range in a queue's record.
const RECORD_ENTRY_BYTES: u64 = 48;
/// The record of a publish that its queue's `delay` holds back.
pub const DELAYED_RUN_BYTES: u64 = 48;

/// A message that was published with a delay, and has never been leased.
pub const SCHEDULED_BYTES: u64 = 320;
/// Any other tracked message. This includes a history with a short error text, so that leases which run out
/// or are nacked need little more than they were granted.
pub const TRACKED_BYTES: u64 = 512;
/// The length of error text that [`TRACKED_BYTES`] includes.
pub const SHORT_TEXT_BYTES: usize = 64;
/// The description of a consumer that has failed, without its name.
const FAILED_CONSUMER_BYTES: u64 = 128;
/// A message that is blocked behind its ordering key.
pub const BLOCKED_BYTES: u64 = 128;
/// A lane, without its messages and pages.
const LANE_BYTES: u64 = 512;
/// The record of a message that was deleted while untracked.
pub const TOMBSTONE_BYTES: u64 = 48;
/// The record of a page, which stands for up to 512 messages.
pub const PAGE_RECORD_BYTES: u64 = 384;
/// The first nodes of the indexes of a queue's pages.
const PAGE_ROOTS_BYTES: u64 = 768;
/// A stream or call that holds leases, with the description of its consumer.
const LEASE_OWNER_BYTES: u64 = 640;
/// A topic without bindings and without its name.
const TOPIC_BYTES: u64 = 1536;
const BINDING_BYTES: u64 = 576;
/// The maps that hold and index the attributes of a binding that requires any.
const ATTRIBUTE_MAPS_BYTES: u64 = 2048;
const ATTRIBUTE_BYTES: u64 = 128;
/// A node of a topic's routing trie, which stands for one word of a pattern.
pub(super) const PATTERN_NODE_BYTES: u64 = 512;

/// The memory of one queue or of all, by what it is used for. Amounts are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    /// The queue itself, with its record.
    pub queue: u64,

    /// The resident messages that can be paged out; see [`Queue::is_pageable`]. Includes dead messages.
    /// The leader's pager bounds their total.
    pub pageable: u64,
    /// The records of pages, which is all that paged messages cost.
    pub pages: u64,
    /// The number of pages that hold retries, and so error texts. Not a part of the total.
    pub retry_page_count: u64,
    /// The records of the publishes that the queue's `delay` holds back.
    pub delayed_runs: u64,
    /// Leased messages, with the error texts of their earlier attempts.
    pub leased: u64,
    /// What waits in memory and cannot be paged out: messages that are blocked behind their ordering key, and
    /// the retries of ordered queues.
    pub look_ahead: u64,
    pub tombstones: u64,
}

impl Footprint {
    #[must_use]
    pub fn total(self) -> u64 {
        let waiting = self.pageable + self.pages + self.delayed_runs + self.look_ahead + self.tombstones;
        self.queue + self.leased + waiting
    }

    pub(super) fn plus(self, other: Self) -> Self {
        self.zip_with(other, |a, b| a + b)
    }

    pub(super) fn minus(self, other: Self) -> Self {
        self.zip_with(other, |a, b| a - b)
    }

    fn zip_with(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            queue: combine(self.queue, other.queue),

            pageable: combine(self.pageable, other.pageable),
            pages: combine(self.pages, other.pages),
            retry_page_count: combine(self.retry_page_count, other.retry_page_count),
            delayed_runs: combine(self.delayed_runs, other.delayed_runs),
            leased: combine(self.leased, other.leased),
            look_ahead: combine(self.look_ahead, other.look_ahead),
            tombstones: combine(self.tombstones, other.tombstones),
        }
    }
}

/// The memory of the whole state, by what it is used for. All amounts are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateMemory {
    /// The sum over all queues.
    pub queues: Footprint,
    /// Topics and bindings.
    pub topics: u64,
    /// The results of producers' requests, retained for retries.
    pub retained_results: u64,
    /// Access tokens and schedules.
    pub opaque_rows: u64,
    /// The streams and calls that hold leases.
    pub lease_owners: u64,
}

impl StateMemory {
    #[must_use]
    pub fn total(self) -> u64 {
        self.queues.total() + self.topics + self.retained_results + self.opaque_rows + self.lease_owners
    }
}

/// The memory of a label beside its text. Labels are counted in eights, because the map allocates by node.
const LABEL_BYTES: usize = 96;

/// The memory of a queue with this record and no messages.
#[must_use]
pub fn queue_bytes(record: &QueueRecord) -> u64 {
    let QueueRecord { name, settings, dead_letter_log, .. } = record;
    let entries = dead_letter_log.ranges().len();
    let dead_letter_queue = settings.dead_letter_queue.as_ref().map_or(0, |name| name.as_str().len());
    let labels = record.labels.bytes() + record.labels.len().next_multiple_of(8) * LABEL_BYTES;
    let texts = name.as_str().len()
        + settings.description.len()
        + dead_letter_queue
        + labels
        + record.heavy_keys.bytes();
    QUEUE_BYTES + texts as u64 + entries as u64 * RECORD_ENTRY_BYTES
}

/// The memory of a topic without bindings.
#[must_use]
pub fn topic_bytes(name: &TopicName) -> u64 {
    TOPIC_BYTES + name.as_str().len() as u64
}

/// The most memory that a new binding takes. It takes less if other patterns begin with the same words.
#[must_use]
pub fn binding_bytes_max(binding: &Binding) -> u64 {
    binding_bytes(binding) + binding.pattern.words().count() as u64 * PATTERN_NODE_BYTES
}

/// The memory of a binding, without its nodes in the routing trie.
pub(super) fn binding_bytes(binding: &Binding) -> u64 {
    let attributes = binding.attributes.len() as u64;
    let maps = if attributes > 0 { ATTRIBUTE_MAPS_BYTES } else { 0 };
    // The routing trie has copies of the pattern's words and of the first attribute.
    BINDING_BYTES + 2 * binding.bytes() as u64 + maps + attributes * ATTRIBUTE_BYTES
}

impl Queue {
    /// The footprint of a resident message in `state`.
    #[must_use]
    pub fn footprint_of(&self, state: &DeliveryState) -> Footprint {
        let excess = |text: &str| text.len().saturating_sub(SHORT_TEXT_BYTES) as u64;
        let failure = state.last_failure().map_or(0, |failure| {
            FAILED_CONSUMER_BYTES + failure.consumer.name.len() as u64 + excess(&failure.error)
        });
        let reason = if let DeliveryStatus::Dead { reason } = &state.status { excess(reason) } else { 0 };
        if self.is_pageable(state) {
            let base =
                if state.attempt.0 == 0 && state.history.is_none() { SCHEDULED_BYTES } else { TRACKED_BYTES };
            return Footprint { pageable: base + failure + reason, ..Footprint::default() };
        }
        let bytes = TRACKED_BYTES + failure;
        if state.lease().is_some() {
            Footprint { leased: bytes, ..Footprint::default() }
        } else {
            Footprint { look_ahead: bytes, ..Footprint::default() }
        }
    }

    /// The memory that the queue takes. Takes constant time.
    #[must_use]
    pub fn footprint(&self) -> Footprint {
        let index_roots = if self.tracked_count() > 0 { INDEX_ROOTS_BYTES } else { 0 };
        let pages = self.page_count() as u64;
        self.tracked_footprint.plus(Footprint {
            queue: queue_bytes(self.record()) + index_roots + self.own_lane_count() as u64 * LANE_BYTES,

            pageable: 0,
            pages: if pages > 0 { PAGE_ROOTS_BYTES + pages * PAGE_RECORD_BYTES } else { 0 },
            retry_page_count: self.paged().pages_with_receipts,
            delayed_runs: self.record().delayed_runs.len() as u64 * DELAYED_RUN_BYTES,
            leased: 0,
            tombstones: self.deleted_count() as u64 * TOMBSTONE_BYTES,
            look_ahead: self.blocked_count() * BLOCKED_BYTES,
        })
    }
}

impl Engine {
    /// The memory that the state takes, in bytes. Takes constant time.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.memory().total()
    }

    /// [`Self::memory_bytes`], by what the memory is used for.
    #[must_use]
    pub fn memory(&self) -> StateMemory {
        StateMemory {
            queues: self.footprint,
            topics: self.topics.memory_bytes(),
            retained_results: self.producers.bytes(),
            opaque_rows: self.opaque_rows.memory_bytes(),
            lease_owners: self.lease_owners.len() as u64 * LEASE_OWNER_BYTES,
        }
    }

    /// Updates the total after a queue has changed.
    pub(super) fn recount(&mut self, id: QueueId) {
        if let Some(recounted) = &mut self.recounted {
            recounted.push(id);
        }
        if let Some(queue) = self.queues.get_mut(&id) {
            let footprint = queue.footprint();
            let before = std::mem::replace(&mut queue.counted_footprint, footprint);
            self.footprint = self.footprint.plus(footprint).minus(before);
        }
    }

    /// Updates the total for the queues of `effects.changes[first..]`.
    pub(super) fn recount_changed(&mut self, effects: &Effects, first: usize) {
        let mut last = None;
        for id in effects.changes[first..].iter().map(bbq_types::Change::queue) {
            if last.replace(id) != Some(id) {
                self.recount(id);
            }
        }
    }

    pub(super) fn verify_memory(&self) {
        let mut total = Footprint::default();
        for queue in self.queues.values() {
            let messages = queue.tracked().map(|(_, state)| queue.footprint_of(state));
            let messages = messages.fold(Footprint::default(), Footprint::plus);
            assert_eq!(queue.tracked_footprint, messages, "wrong footprint of tracked messages");
            assert_eq!(queue.counted_footprint, queue.footprint(), "a queue was not recounted");
            total = total.plus(queue.footprint());
        }
        assert_eq!(self.footprint, total, "wrong total footprint");
    }
}
