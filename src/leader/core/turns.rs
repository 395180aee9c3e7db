//! Turns: queues that wait for the same thing are served one behind the other.

use std::collections::BTreeSet;
use std::ops::Bound;

use bbq_types::QueueId;

/// Queues that wait for their turn.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    queues: BTreeSet<QueueId>,
    /// The queue that had the last turn.
    last: QueueId,
}

impl Turns {
    /// Takes the queue behind the one that had the last turn, so that the first queues can't keep the others waiting.
    pub(crate) fn next(&mut self) -> Option<QueueId> {
        let behind = self.queues.range((Bound::Excluded(self.last), Bound::Unbounded)).next();
        self.last = behind.or_else(|| self.queues.first()).copied()?;
        self.queues.remove(&self.last);
        Some(self.last)
    }

    pub(crate) fn insert(&mut self, queue: QueueId) {
        self.queues.insert(queue);
    }

    /// Takes a queue out of its turn. Whether it waited.
    pub(crate) fn remove(&mut self, queue: QueueId) -> bool {
        self.queues.remove(&queue)
    }

    pub(crate) fn len(&self) -> usize {
        self.queues.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }
}

impl Extend<QueueId> for Turns {
    fn extend<Q: IntoIterator<Item = QueueId>>(&mut self, queues: Q) {
        self.queues.extend(queues);
    }
}
