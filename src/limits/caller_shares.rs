//! Counts queues and their contents per caller. Each caller may use as much as it leaves free for others.
//!
//! Only the leader knows this. It is updated from the changes that commands make, so nothing scans all queues.

use bbq_engine::{Engine, Queue};
use bbq_store::dispose;
use bbq_types::{Change, QueueId, TopicName};

use super::CallerName;
use super::name_shares::ResourceUsage;
use super::publisher_shares::PublisherUsage;

#[derive(Debug, Default)]
pub(crate) struct CallerUsage {
    /// Messages that are known one by one, but for those that were published with a delay.
    pub(crate) tracked: ResourceUsage<QueueId>,
    /// Messages that wait behind others of their key.
    pub(crate) blocked: ResourceUsage<QueueId>,
    /// Messages that were published with a delay.
    pub(crate) scheduled: PublisherUsage,
    /// Deduplication ids.
    pub(crate) deduplication_ids: PublisherUsage,
    pub(crate) queues: ResourceUsage<QueueId>,
    /// Topics, each with its bindings.
    pub(crate) topics: ResourceUsage<TopicName>,
}

impl CallerUsage {
    /// Notes what a change does to what publishers have. What it stores counts for `publisher`.
    pub(crate) fn record_change(&mut self, change: &Change, publisher: &CallerName) {
        match change {
            Change::Stored { queue, first, sub_queues, .. } => {
                let delayed = sub_queues.iter().filter(|(_, sub_queue)| sub_queue.is_delayed()).count();
                if delayed > 0 {
                    self.scheduled.add(*queue, publisher, *first, delayed as u64);
                }
            }
            Change::DeduplicationIdAdded { queue, sequence, .. } => {
                self.deduplication_ids.add(*queue, publisher, *sequence, 1)
            }
            Change::Settled { queue, sub_queue, sequence } if sub_queue.is_delayed() => {
                self.scheduled.remove(*queue, *sequence);
            }
            Change::Deleted { queue } => {
                dispose((self.scheduled.delete(*queue), self.deduplication_ids.delete(*queue)));
                self.queues.set(*queue, 0, CallerName::default);
            }
            Change::Settled { .. } | Change::Tracked { .. } | Change::Purged { .. } => {}
        }
    }

    /// A queue has forgotten ids.
    pub(crate) fn record_pruning(&mut self, engine: &Engine, queue: QueueId) {
        let left = engine.queue(queue).map_or(0, Queue::deduplication_ids);
        self.deduplication_ids.keep_last(queue, left as u64);
    }

    /// Whether callers have no more than there is. What was there before the start may count for nobody.
    pub(crate) fn is_consistent_with(&self, engine: &Engine) -> bool {
        self.tracked.held() + engine.scheduled_count() as u64 <= engine.tracked_count() as u64
            && self.blocked.held() <= engine.blocked_count()
            && self.scheduled.held() <= engine.scheduled_count() as u64
            && self.deduplication_ids.held() <= engine.deduplication_ids() as u64
            && self.queues.held() <= engine.queue_count() as u64
            && self.topics.held() <= engine.topic_entries() as u64
    }
}

/// How many messages of a queue are known one by one, but for those that were published with a delay.
pub(crate) fn tracked_unscheduled(queue: &Queue) -> u64 {
    (queue.tracked_count() - queue.scheduled_count()) as u64
}
