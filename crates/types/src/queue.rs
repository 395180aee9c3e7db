//! The persistent record of a queue and of its sub-queues.
//!
//! A *sub-queue* holds a queue's messages of one priority, in sequence order. Sequences are assigned per
//! queue, so the sequences in one sub-queue can have gaps. A message is *untracked* until something happens
//! to it individually, such as its first lease. For its untracked messages, a sub-queue stores only their
//! number, their total size and a *cursor*, the sequence at which they start. A backlog therefore costs no
//! memory.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    ArrivalTime, Circuit, ExpiryKey, HeavyKeys, Labels, PayloadPosition, QueueId, QueueName, QueueSettings,
    Sequence, SequenceSet, Timestamp,
};

/// A message priority from 0 (the default) to 9. Higher priorities are delivered first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Priority(u8);

/// Selects a sub-queue. Each priority has two. The *delayed* one is for messages that are tracked from their
/// publish on, because they have a delay, wait in the lane of their fairness key, or take another's place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubQueue(u8);

/// Identifies a sub-queue across all queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubQueueId {
    pub queue: QueueId,
    pub sub_queue: SubQueue,
}

/// Added to the priority to form the number of a delayed sub-queue.
const DELAYED_OFFSET: u8 = 16;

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

impl SubQueue {
    /// Holds no messages. The store keeps a queue's results and error texts under it, each with its
    /// [`PayloadPosition`] as the sequence. It is not among [`Self::all`].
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

/// The record of each priority. Delayed sub-queues need none, because they have no untracked messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SubQueues {
    /// One record per priority, boxed to keep [`QueueRecord`] small.
    sub_queues: Box<[SubQueueRecord; Priority::COUNT]>,
    /// The end of the processed range: no message at or after this sequence was ever tracked or removed.
    pub high_water_mark: Sequence,
}

impl Default for SubQueues {
    fn default() -> Self {
        Self { sub_queues: Default::default(), high_water_mark: Sequence(1) }
    }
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

/// The persistent state of a queue, excluding its messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct QueueRecord {
    /// Stored as the key of the record.
    #[serde(skip)]
    pub id: QueueId,
    pub name: QueueName,
    pub settings: QueueSettings,
    pub created_at: Timestamp,
    /// The untracked messages.
    pub sub_queues: SubQueues,
    pub next_sequence: Sequence,
    /// The sequence just after the last message that has an id of either kind; 0 if no message ever had one.
    pub ids_end: Sequence,
    /// The sequence just after the last message that has its own time to live; 0 if no message ever had one.
    pub message_ttl_end: Sequence,
    pub dead_letter_log: DeadLetterLog,
    pub origin: QueueOrigin,
    /// The outcomes before this key are gone, whatever the `outcome_retention` is now.
    pub outcomes_from: ExpiryKey,
    /// The same for deduplication ids and the `deduplication_window`.
    pub deduplication_from: Timestamp,
    /// No result or error text has this position or a later one.
    pub next_payload: PayloadPosition,
    /// The untracked messages that the queue's `delay` holds back, in sequence order.
    #[serde(with = "crate::codec::delayed_runs")]
    pub delayed_runs: VecDeque<DelayedRun>,
    /// The namespace whose account the queue counts in, unless its own namespace has a quota by name. Set
    /// if its namespace was first used under a grant that does not name it, such as `shop*`.
    #[serde(with = "crate::codec::optional_shared")]
    pub quota_namespace: Option<Arc<str>>,
    /// The state of the rate limit. Zero without one.
    pub arrival_time: ArrivalTime,
    /// The state of the circuit breaker. The default without one.
    pub circuit: Circuit,
    /// Counts the messages of the fairness keys that find no lane of their own.
    pub heavy_keys: HeavyKeys,
    /// Stored in a row of their own, because with them the record could exceed the store's limit on a value.
    #[serde(skip)]
    pub labels: Labels,
}

/// Consecutive messages that wait for their queue's `delay`, and become ready together. A run ends where the
/// next one starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct DelayedRun {
    pub first: Sequence,
    /// The latest publish time in the run.
    pub published_at: Timestamp,
    /// The number of untracked messages in the run.
    pub messages: u64,
}

/// Who created a queue. It never changes, and decides which grants cover the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum QueueOrigin {
    /// A caller of `CreateQueue`.
    #[default]
    User,
    /// The server, as the default dead-letter queue `NAME.dead`. It belongs to the name `NAME`, so it also
    /// serves a later queue of that name.
    Server,
}

/// The messages that left a queue as dead letters after they had been delivered. An ack of a message that is
/// gone normally succeeds, because it may be a retry. For these messages it must fail.
///
/// The log holds at most [`Self::RANGES_MAX`] ranges of consecutive sequences, and forgets the lowest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DeadLetterLog(SequenceSet);

impl DeadLetterLog {
    /// Keeps a queue's row in the store below 32 KiB.
    pub const RANGES_MAX: usize = 1024;

    #[must_use]
    pub fn contains(&self, sequence: Sequence) -> bool {
        self.0.contains(sequence)
    }

    pub fn insert(&mut self, sequence: Sequence) {
        self.0.insert(sequence..sequence.next());
        if self.0.ranges().len() > Self::RANGES_MAX {
            self.0.pop_first_range();
        }
    }

    /// The start and exclusive end of each range, in ascending order.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = (Sequence, Sequence)> {
        self.0.ranges()
    }
}

/// The inverse of [`DeadLetterLog::ranges`].
impl FromIterator<(Sequence, Sequence)> for DeadLetterLog {
    fn from_iter<I: IntoIterator<Item = (Sequence, Sequence)>>(ranges: I) -> Self {
        Self(ranges.into_iter().collect())
    }
}

impl QueueRecord {
    /// The exclusive end of the sequences in `sub_queue`.
    #[must_use]
    pub fn end_of(&self, sub_queue: SubQueue) -> Sequence {
        if sub_queue == SubQueue::PAYLOADS { Sequence(self.next_payload.0) } else { self.next_sequence }
    }

    /// The record of a new, empty queue.
    #[must_use]
    pub fn new(id: QueueId, name: QueueName, settings: QueueSettings, created_at: Timestamp) -> Self {
        Self {
            id,
            name,
            settings,
            created_at,
            sub_queues: SubQueues::default(),
            next_sequence: Sequence(1),
            ids_end: Sequence(0),
            message_ttl_end: Sequence(0),
            dead_letter_log: DeadLetterLog::default(),
            origin: QueueOrigin::User,
            outcomes_from: ExpiryKey::default(),
            deduplication_from: Timestamp(0),
            next_payload: PayloadPosition(0),
            delayed_runs: VecDeque::new(),
            quota_namespace: None,
            arrival_time: ArrivalTime::default(),
            circuit: Circuit::default(),
            heavy_keys: HeavyKeys::default(),
            labels: Labels::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dead_letter_log_merges_neighbours_and_forgets_the_lowest_range() {
        let mut log = DeadLetterLog::default();
        [5, 3, 9, 4].into_iter().for_each(|sequence| log.insert(Sequence(sequence)));
        assert_eq!(log.ranges().map(|(start, end)| (start.0, end.0)).collect::<Vec<_>>(), [(3, 6), (9, 10)]);
        assert_eq!((1..=10).filter(|&sequence| log.contains(Sequence(sequence))).count(), 4);
        (1..DeadLetterLog::RANGES_MAX as u64).for_each(|index| log.insert(Sequence(100 + 2 * index)));
        assert!(!log.contains(Sequence(4)) && log.contains(Sequence(9)));
    }
}
