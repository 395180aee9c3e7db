//! The resource usage of a namespace, and the amount that a call would add to it.

use std::ops::{Add, Sub};

use bbq_engine::{Footprint, Queue};

use super::memory::{Pool, PoolBytes};

/// The disk space that a message is assumed to take besides its content: its framing in a chunk, its part of
/// the chunk's row, and its delivery state if it is delayed.
const MESSAGE_OVERHEAD_BYTES: u64 = 64;

/// The amounts that count towards a namespace's limits. Also used for a part of them, such as one queue's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Account {
    pub(super) queues: u64,
    pub(super) messages: u64,
    /// The total size of the messages.
    pub(super) bytes: u64,
    /// An estimate of the disk space, in bytes before compression.
    pub(super) disk: u64,
    /// The number of pages that may hold error texts.
    pub(super) retry_pages: u64,
    pub(super) memory: PoolBytes,
}

impl Account {
    /// `count` messages with a total size of `bytes`.
    pub(crate) fn of_messages(count: u64, bytes: u64) -> Self {
        let disk = bytes.saturating_add(count.saturating_mul(MESSAGE_OVERHEAD_BYTES));
        Self { messages: count, bytes, disk, ..Self::default() }
    }

    pub(crate) fn of_memory(pool: Pool, bytes: u64) -> Self {
        let mut account = Self::default();
        account.memory[pool] = bytes;
        account
    }

    /// The disk usage of `bytes` of rows in the index of ids. sled roughly doubles their size.
    pub(super) fn of_ids(bytes: u64) -> Self {
        Self { disk: 2 * bytes, ..Self::default() }
    }

    pub(super) fn of_queue(queue: &Queue) -> Self {
        let depth = queue.depth();
        let messages = Self::of_messages(depth.messages(), depth.bytes);
        // A deleted message keeps its disk space until the cursor passes its tombstone.
        let deleted = Self::of_messages(queue.deleted_count() as u64, queue.deleted_bytes());
        let footprint @ Footprint { retry_page_count, .. } = queue.footprint();
        Self {
            queues: 1,
            disk: messages.disk + deleted.disk,
            retry_pages: retry_page_count,
            memory: footprint.into(),
            ..messages
        }
    }

    fn zip_with(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            queues: combine(self.queues, other.queues),
            messages: combine(self.messages, other.messages),
            bytes: combine(self.bytes, other.bytes),
            disk: combine(self.disk, other.disk),
            retry_pages: combine(self.retry_pages, other.retry_pages),
            memory: PoolBytes::from_fn(|pool| combine(self.memory[pool], other.memory[pool])),
        }
    }
}

impl Add for Account {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.zip_with(other, u64::saturating_add)
    }
}

impl Sub for Account {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.zip_with(other, u64::saturating_sub)
    }
}

/// How one call would change an account. A call never spans namespaces.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Demand {
    pub(crate) added: Account,
    /// The messages that a transaction acks.
    pub(crate) acked: Account,
    /// An estimate of what DROP_OLDEST queues will drop.
    pub(crate) dropped: Account,
}

impl From<Account> for Demand {
    fn from(added: Account) -> Self {
        Self { added, ..Self::default() }
    }
}
