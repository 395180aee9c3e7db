//! The stored state of each lane of a queue, apart from its messages.

use super::{Priority, Sequence};

/// Counts a lane's untracked messages: those that are not leased, dropped or delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SubQueueRecord {
    /// The first that is untracked is this one or a later one; those of the lane before it are settled unless a `DeliveryState` says
    /// otherwise, those at or past it are untracked.
    pub cursor: Sequence,
    pub messages: u64,
    pub bytes: u64,
}

/// All lanes of a queue, but for those of what was published with a delay, where nothing is untracked.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SubQueues {
    /// In a box, so that a queue's record stays small.
    sub_queues: Box<[SubQueueRecord; Priority::COUNT]>,
    /// No message at or past this was ever leased or dropped.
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
    /// Whether a message may be the first that is untracked, behind `passed` others, in a queue whose next message is `next`: there must be
    /// enough numbers for those behind it. Where the lane has no gaps, that is only so of the first.
    #[must_use]
    pub fn may_start_at(&self, sequence: Sequence, passed: u64, next: Sequence) -> bool {
        self.messages > passed
            && sequence >= self.cursor
            && sequence < next
            && self.messages - passed <= next.0 - sequence.0
    }

    /// Messages come in, the first of which is `first`.
    pub fn add(&mut self, first: Sequence, messages: u64, bytes: u64) {
        if self.messages == 0 {
            self.cursor = first;
        }
        self.messages += messages;
        self.bytes += bytes;
    }

    /// The first goes, which is `sequence`.
    pub fn advance(&mut self, sequence: Sequence, size: u32) {
        self.cursor = sequence.next();
        self.messages = self.messages.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(u64::from(size));
    }
}

impl SubQueues {
    /// Empty lanes of a queue where nothing at or past `passed` was ever leased or dropped.
    #[must_use]
    pub fn new(passed: Sequence) -> Self {
        Self { high_water_mark: passed, ..Self::default() }
    }

    /// That of a priority.
    #[must_use]
    pub fn get(&self, priority: Priority) -> SubQueueRecord {
        self.sub_queues[usize::from(priority.number())]
    }

    /// The same, to be changed.
    pub fn get_mut(&mut self, priority: Priority) -> &mut SubQueueRecord {
        &mut self.sub_queues[usize::from(priority.number())]
    }

    /// All of them, the most urgent first.
    pub fn descending(&self) -> impl DoubleEndedIterator<Item = (Priority, SubQueueRecord)> {
        Priority::descending().map(|priority| (priority, self.get(priority)))
    }

    /// Those with messages, the most urgent first.
    pub fn non_empty(&self) -> impl DoubleEndedIterator<Item = (Priority, SubQueueRecord)> {
        self.descending().filter(|(_, sub_queue)| sub_queue.messages > 0)
    }

    /// How many messages are in all of them.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.sub_queues.iter().map(|sub_queue| sub_queue.messages).sum()
    }

    /// Bytes of all of them.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.sub_queues.iter().map(|sub_queue| sub_queue.bytes).sum()
    }

    /// The least frontier of those with messages.
    #[must_use]
    pub fn min_cursor(&self) -> Option<Sequence> {
        self.non_empty().map(|(_, sub_queue)| sub_queue.cursor).min()
    }

    /// A message was leased, or is gone.
    pub fn mark_tracked(&mut self, sequence: Sequence) {
        self.high_water_mark = self.high_water_mark.max(sequence.next());
    }
}
