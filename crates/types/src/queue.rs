//! The persistent record of a queue: its name, settings and sub-queues, and the positions that it assigns next.
//!
//! The delivery states of its tracked messages are stored separately.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::flow_control::{ArrivalTime, Circuit};
use crate::id::{QueueId, Sequence};
use crate::job::{ExpiryKey, PayloadPosition};
use crate::labels::Labels;
use crate::lane::HeavyKeys;
use crate::message_id::IdKind;
use crate::name::QueueName;
use crate::sequence_set::SequenceSet;
use crate::settings::QueueSettings;
use crate::sub_queue::{SubQueue, SubQueues};
use crate::time::Timestamp;

/// The persistent state of a queue, excluding its messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct QueueRecord {
    /// Stored as the key of the record.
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
    pub delayed_runs: VecDeque<DelayedRun>,
    /// The namespace whose account the queue counts in, unless its own namespace has a quota by name. Set
    /// if its namespace was first used under a grant that does not name it, such as `shop*`.
    pub quota_namespace: Option<Arc<str>>,
    /// The state of the rate limit. Zero without one.
    pub arrival_time: ArrivalTime,
    /// The state of the circuit breaker. The default without one.
    pub circuit: Circuit,
    /// Counts the messages of the fairness keys that find no lane of their own.
    pub heavy_keys: HeavyKeys,
    /// Stored in a row of their own, because with them the record could exceed the store's limit on a value.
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

impl QueueRecord {
    /// The first key of the outcomes that are still kept at `now`.
    #[must_use]
    pub fn outcomes_kept_since(&self, now: Timestamp) -> ExpiryKey {
        let retained_since =
            Timestamp(now.0.saturating_sub(self.settings.outcome_retention.0.saturating_sub(1)));
        self.outcomes_from.max(retained_since.into())
    }

    /// When the index forgets an id.
    #[must_use]
    pub fn id_expires_at(&self, kind: IdKind, key: ExpiryKey) -> Timestamp {
        match kind {
            IdKind::DeadLetter => key.at,
            IdKind::Deduplication if key.at < self.deduplication_from => Timestamp(0),
            IdKind::Deduplication => key.at.after(self.settings.deduplication_window),
            IdKind::Message if key < self.outcomes_from => Timestamp(0),
            IdKind::Message => key.at.after(self.settings.outcome_retention),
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
