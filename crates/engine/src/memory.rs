//! An estimate of the memory that the state takes, from a cost per item.
//!
//! A cost includes the item's index entries, the usual slack of the collections, and what the leader and the
//! store keep for the item. The engine only counts. The leader compares the counts with its own budget, so
//! that the replicated state depends on no node's settings.

use bbq_types::{Binding, QueueRecord, TopicName};

/// A queue, without its name and description.
const QUEUE_BYTES: u64 = 2048;
/// The first nodes of a queue's indexes, which exist while it has tracked messages.
pub(super) const INDEX_ROOTS_BYTES: u64 = 768;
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
pub(super) const FAILED_CONSUMER_BYTES: u64 = 128;
/// A message that is blocked behind its ordering key.
pub const BLOCKED_BYTES: u64 = 128;
/// A lane, without its messages and pages.
pub(super) const LANE_BYTES: u64 = 512;
/// A hold on a kind or a key, with the text of that.
pub const HOLD_BYTES: u64 = 640;
/// The state of one group's rate, and a bucket of such states.
pub const RATE_KEY_BYTES: u64 = 32;
pub(super) const RATE_BUCKET_BYTES: u64 = 96;
/// One of a message's [`ErrorNotes`](bbq_types::ErrorNotes), without its text.
pub(super) const ERROR_NOTE_BYTES: usize = 48;
/// The record of a message that was deleted while untracked.
pub const TOMBSTONE_BYTES: u64 = 48;
/// The record of a page, which stands for up to 512 messages.
pub const PAGE_RECORD_BYTES: u64 = 384;
/// The first nodes of the indexes of a queue's pages.
pub(super) const PAGE_ROOTS_BYTES: u64 = 768;
/// A stream or call that holds leases, with the description of its consumer.
pub(super) const LEASE_OWNER_BYTES: u64 = 640;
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

    /// The resident messages that can be paged out; see [`Queue::is_pageable`](crate::Queue::is_pageable). Includes dead messages.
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
    /// Waiting messages that cannot be paged out: those that are blocked behind their ordering key, and
    /// the retries of ordered queues. Also the state of the rates of kinds and keys.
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
