//! Priorities, sub-queues and their persistent records.
//!
//! A *sub-queue* holds a queue's messages of one priority, in sequence order. Sequences are assigned per
//! queue, so the sequences in one sub-queue can have gaps. A message is *untracked* until something happens
//! to it individually, such as its first lease. For its untracked messages, a sub-queue stores only their
//! number, their total size and a *cursor*, the sequence at which they start. A backlog therefore costs no
//! memory.

use serde::{Deserialize, Serialize};

use crate::id::{QueueId, Sequence};

/// A message priority from 0 (the default) to 9. Higher priorities are delivered first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Priority(u8);

impl Priority {
    pub const MAX: Self = Self(9);
    /// The number of priorities.
    pub const COUNT: usize = 10;

    /// `None` if `number` exceeds [`Self::MAX`].
    #[must_use]
    pub fn new(number: u32) -> Option<Self> {
        u8::try_from(number).ok().map(Self).filter(|&priority| priority <= Self::MAX)
    }

    #[must_use]
    pub fn number(self) -> u8 {
        self.0
    }

    /// All priorities, highest first.
    pub fn descending() -> impl DoubleEndedIterator<Item = Self> {
        (0..=Self::MAX.0).rev().map(Self)
    }
}

/// Added to the priority to form the number of a delayed sub-queue.
const DELAYED_OFFSET: u8 = 16;

/// Selects a sub-queue. Each priority has two. The *delayed* one is for messages that are tracked from their
/// publish on, because they have a delay, wait in the lane of their fairness key, or take another's place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubQueue(u8);

impl SubQueue {
    /// Holds no messages. The store keeps a queue's results and error texts under it, each with its
    /// [`PayloadPosition`](crate::PayloadPosition) as the sequence. It is not among [`Self::all`].
    pub const PAYLOADS: Self = Self(2 * DELAYED_OFFSET);

    /// The sub-queue for messages published without a delay.
    #[must_use]
    pub fn of(priority: Priority) -> Self {
        Self(priority.0)
    }

    /// The sub-queue for messages published with a delay.
    #[must_use]
    pub fn delayed(priority: Priority) -> Self {
        Self(DELAYED_OFFSET + priority.0)
    }

    /// The inverse of [`Self::number`]. `None` if no sub-queue has this number.
    #[must_use]
    pub fn new(number: u8) -> Option<Self> {
        (number % DELAYED_OFFSET <= Priority::MAX.0 && number < 2 * DELAYED_OFFSET).then_some(Self(number))
    }

    /// The number that identifies this sub-queue on disk.
    #[must_use]
    pub fn number(self) -> u8 {
        self.0
    }

    #[must_use]
    pub fn priority(self) -> Priority {
        Priority(self.0 % DELAYED_OFFSET)
    }

    /// Whether its messages are always tracked; see [`SubQueue`].
    #[must_use]
    pub fn is_delayed(self) -> bool {
        self.0 >= DELAYED_OFFSET
    }

    /// Every valid sub-queue.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..2 * DELAYED_OFFSET).filter_map(Self::new)
    }
}

/// Identifies a sub-queue across all queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubQueueId {
    pub queue: QueueId,
    pub sub_queue: SubQueue,
}

impl SubQueueId {
    #[must_use]
    pub fn new(queue: QueueId, sub_queue: SubQueue) -> Self {
        Self { queue, sub_queue }
    }
}

/// The queue's default sub-queue: priority 0, no delay.
impl From<QueueId> for SubQueueId {
    fn from(queue: QueueId) -> Self {
        Self { queue, sub_queue: SubQueue::default() }
    }
}

/// The position, number and total size of a sub-queue's untracked messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SubQueueRecord {
    /// The sequence at which the untracked messages start. Messages at or after the cursor are untracked.
    /// Those before it are either tracked or removed. Because of gaps, the first untracked message can have a
    /// higher sequence than the cursor.
    pub cursor: Sequence,
    pub messages: u64,
    pub bytes: u64,
}

impl Default for SubQueueRecord {
    fn default() -> Self {
        Self { cursor: Sequence(1), messages: 0, bytes: 0 }
    }
}

impl SubQueueRecord {
    /// Whether `sequence` can belong to the untracked message that follows the first `skipped` ones. `next`
    /// is the next sequence that the queue will assign. The check is that the messages that are not skipped
    /// fit in `sequence..next`. It is exact if the sub-queue has no gaps, and otherwise has false positives.
    #[must_use]
    pub fn may_start_at(&self, sequence: Sequence, skipped: u64, next: Sequence) -> bool {
        self.messages > skipped
            && sequence >= self.cursor
            && sequence < next
            && self.messages - skipped <= next.0 - sequence.0
    }

    /// Appends messages, starting at `first`.
    pub fn add(&mut self, first: Sequence, messages: u64, bytes: u64) {
        if self.messages == 0 {
            self.cursor = first;
        }
        self.messages += messages;
        self.bytes += bytes;
    }

    /// Removes the first untracked message, which must be `sequence`.
    pub fn advance_cursor(&mut self, sequence: Sequence, size: u32) {
        self.cursor = sequence.next();
        self.messages = self.messages.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(u64::from(size));
    }
}

/// The record of each priority. Delayed sub-queues need none, because they have no untracked messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SubQueues {
    /// One record per priority, boxed to keep [`QueueRecord`](crate::QueueRecord) small.
    sub_queues: Box<[SubQueueRecord; Priority::COUNT]>,
    /// The end of the processed range: no message at or after this sequence was ever tracked or removed.
    pub high_water_mark: Sequence,
}

impl Default for SubQueues {
    fn default() -> Self {
        Self { sub_queues: Default::default(), high_water_mark: Sequence(1) }
    }
}

impl SubQueues {
    /// Creates empty sub-queues with the given high-water mark.
    #[must_use]
    pub fn new(high_water_mark: Sequence) -> Self {
        Self { high_water_mark, ..Self::default() }
    }

    #[must_use]
    pub fn get(&self, priority: Priority) -> SubQueueRecord {
        self.sub_queues[usize::from(priority.number())]
    }

    pub fn get_mut(&mut self, priority: Priority) -> &mut SubQueueRecord {
        &mut self.sub_queues[usize::from(priority.number())]
    }

    /// All records, highest priority first.
    pub fn descending(&self) -> impl DoubleEndedIterator<Item = (Priority, SubQueueRecord)> {
        Priority::descending().map(|priority| (priority, self.get(priority)))
    }

    /// The records with untracked messages, highest priority first.
    pub fn non_empty(&self) -> impl DoubleEndedIterator<Item = (Priority, SubQueueRecord)> {
        self.descending().filter(|(_, sub_queue)| sub_queue.messages > 0)
    }

    /// The total number of untracked messages.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.sub_queues.iter().map(|sub_queue| sub_queue.messages).sum()
    }

    /// The total size of the untracked messages.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.sub_queues.iter().map(|sub_queue| sub_queue.bytes).sum()
    }

    /// The lowest cursor of any non-empty sub-queue.
    #[must_use]
    pub fn min_cursor(&self) -> Option<Sequence> {
        self.non_empty().map(|(_, sub_queue)| sub_queue.cursor).min()
    }

    /// Raises the high-water mark past a message that was tracked or removed.
    pub fn raise_high_water_mark(&mut self, sequence: Sequence) {
        self.high_water_mark = self.high_water_mark.max(sequence.next());
    }
}
