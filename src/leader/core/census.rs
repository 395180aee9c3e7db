//! The census: how many messages all queues hold together.
//!
//! It counts only queues that changed since the time before, a part at a time, so 100,000 queues cost nobody's time.

use std::collections::{BTreeSet, HashMap};

use bbq_engine::{Depth, Engine, Queue};
use bbq_types::QueueId;

/// Queues that one step counts, at most: less than a millisecond's work.
const PART: usize = 4096;

/// The total depth of all queues.
#[derive(Debug, Default)]
pub(crate) struct Census {
    changed: BTreeSet<QueueId>,
    /// The queue that changed last: many changes in a row are those of one queue.
    last: Option<QueueId>,
    known: HashMap<QueueId, Depth>,
    total: Depth,
    under_way: bool,
}

impl Census {
    /// A queue holds something else than before.
    pub(crate) fn note(&mut self, queue: QueueId) {
        if self.last != Some(queue) {
            self.last = Some(queue);
            self.changed.insert(queue);
        }
    }

    /// Begins to count what has changed.
    pub(crate) fn begin(&mut self) {
        self.under_way = true;
    }

    /// Whether it is counting.
    pub(crate) fn is_under_way(&self) -> bool {
        self.under_way
    }

    /// The total depth as of the last complete count, or nearly so.
    pub(crate) fn total(&self) -> Depth {
        self.total
    }

    /// Counts some more queues; says whether that was the last part.
    pub(crate) fn count(&mut self, engine: &Engine) -> bool {
        self.last = None;
        for _ in 0..PART {
            let Some(id) = self.changed.pop_first() else { break };
            let depth = engine.queue(id).map(Queue::depth);
            let before = match depth {
                Some(depth) => self.known.insert(id, depth),
                None => self.known.remove(&id),
            };
            self.total = self.total.minus(before.unwrap_or_default()).plus(depth.unwrap_or_default());
        }
        self.under_way = !self.changed.is_empty();
        !self.under_way
    }
}
