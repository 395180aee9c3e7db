//! Counts queues and their contents per caller. Each caller may use as much as it leaves free for others.
//!
//! Only the leader knows this. It is updated from the changes that commands make, so nothing scans all queues.

use bbq_engine::{Engine, Queue};
use bbq_store::dispose;
use bbq_types::{Change, QueueId, TopicName};

use super::name_shares::NameShares;
use super::publisher_shares::PublisherShares;
use super::room::CallerName;

#[derive(Debug, Default)]
pub(crate) struct CallerShares {
    /// Messages that are known one by one, but for those that were published with a delay.
    pub(crate) tracked: NameShares<QueueId>,
    /// Messages that wait behind others of their key.
    pub(crate) blocked: NameShares<QueueId>,
    /// Messages that were published with a delay.
    pub(crate) delays: PublisherShares,
    /// Deduplication ids.
    pub(crate) ids: PublisherShares,
    pub(crate) queues: NameShares<QueueId>,
    /// Topics, each with its bindings.
    pub(crate) topics: NameShares<TopicName>,
}

impl CallerShares {
    /// Notes what a change does to what publishers have. What it stores counts for `publisher`.
    pub(crate) fn note(&mut self, change: &Change, publisher: &CallerName) {
        match change {
            Change::Stored { queue, first, lanes, .. } => {
                let delayed = lanes.iter().filter(|(_, lane)| lane.is_delayed()).count();
                if delayed > 0 {
                    self.delays.add(*queue, publisher, *first, delayed as u64);
                }
            }
            Change::Remembered { queue, sequence, .. } => self.ids.add(*queue, publisher, *sequence, 1),
            Change::Settled { queue, lane, sequence } if lane.is_delayed() => {
                self.delays.remove(*queue, *sequence);
            }
            Change::Deleted { queue } => {
                dispose((self.delays.delete(*queue), self.ids.delete(*queue)));
                self.queues.set(*queue, 0, CallerName::default);
            }
            Change::Settled { .. } | Change::Tracked { .. } | Change::Purged { .. } => {}
        }
    }

    /// A queue has forgotten ids.
    pub(crate) fn forgot(&mut self, engine: &Engine, queue: QueueId) {
        let left = engine.queue(queue).map_or(0, Queue::deduplication_ids);
        self.ids.keep_last(queue, left as u64);
    }

    /// Whether callers have no more than there is. What was there before the start may count for nobody.
    pub(crate) fn are_within(&self, engine: &Engine) -> bool {
        self.tracked.held() + engine.postponed() as u64 <= engine.tracked() as u64
            && self.blocked.held() <= engine.blocked()
            && self.delays.held() <= engine.postponed() as u64
            && self.ids.held() <= engine.deduplication_ids() as u64
            && self.queues.held() <= engine.queue_count() as u64
            && self.topics.held() <= engine.topic_entries() as u64
    }
}

/// How many messages of a queue are known one by one, but for those that were published with a delay.
pub(crate) fn tracked(queue: &Queue) -> u64 {
    (queue.tracked_count() - queue.postponed()) as u64
}
