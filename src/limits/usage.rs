//! How much of the broker's memory each caller is responsible for, so that it can be held to a fair share.
//!
//! The counts are updated from the changes of each command, so nothing has to scan all queues. They are not
//! replicated: whatever existed before this node became leader is charged to nobody, or to the next caller
//! that uses it.
//!
//! Invariant: the callers' counts never add up to more than the engine's totals.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::Arc;

use bbq_engine::{Engine, Queue};
use bbq_store::drop_in_background;
use bbq_types::{Change, FairShare, QueueId, Sequence, TopicName};

use super::CallerName;

#[derive(Debug, Default)]
pub(crate) struct CallerUsage {
    /// Messages whose delivery state the engine keeps in memory, excluding those published with a delay.
    pub(crate) tracked: ResourceUsage<QueueId>,
    /// Messages blocked behind others with the same ordering key.
    pub(crate) blocked: ResourceUsage<QueueId>,
    /// Messages that were published with a delay.
    pub(crate) scheduled: PublisherUsage,
    pub(crate) deduplication_ids: PublisherUsage,
    pub(crate) queues: ResourceUsage<QueueId>,
    /// Topics and bindings: each topic counts as one, plus one for each of its bindings.
    pub(crate) topics: ResourceUsage<TopicName>,
}

impl CallerUsage {
    /// Accounts for one change. New delayed messages and deduplication ids are charged to `publisher`.
    pub(crate) fn record_change(&mut self, change: &Change, publisher: &CallerName) {
        match change {
            Change::Stored { queue, first, sub_queues, .. } => {
                let delayed_count = sub_queues.iter().filter(|(_, sub_queue)| sub_queue.is_delayed()).count();
                if delayed_count > 0 {
                    self.scheduled.add(*queue, publisher, *first, delayed_count as u64);
                }
            }
            Change::DeduplicationIdAdded { queue, sequence, .. } => {
                self.deduplication_ids.add(*queue, publisher, *sequence, 1);
            }
            Change::Settled { queue, sub_queue, sequence } if sub_queue.is_delayed() => {
                self.scheduled.remove(*queue, *sequence);
            }
            Change::Deleted { queue } => {
                drop_in_background((
                    self.scheduled.remove_queue(*queue),
                    self.deduplication_ids.remove_queue(*queue),
                ));
                self.queues.set(*queue, 0, CallerName::default);
            }
            Change::Settled { .. }
            | Change::Tracked { .. }
            | Change::Purged { .. }
            | Change::PagedOut { .. }
            | Change::PageUpdated { .. } => {}
        }
    }

    /// Accounts for the deduplication ids that `queue` has pruned.
    pub(crate) fn record_pruning(&mut self, engine: &Engine, queue: QueueId) {
        let remaining = engine.queue(queue).map_or(0, Queue::deduplication_id_count);
        self.deduplication_ids.keep_newest(queue, remaining as u64);
    }

    /// Whether every count is at most the engine's total.
    pub(crate) fn is_consistent_with(&self, engine: &Engine) -> bool {
        self.tracked.held() + engine.scheduled_count() as u64 <= engine.tracked_count() as u64
            && self.blocked.held() <= engine.blocked_count()
            && self.scheduled.held() <= engine.scheduled_count() as u64
            && self.deduplication_ids.held() <= engine.deduplication_id_count() as u64
            && self.queues.held() <= engine.queue_count() as u64
            && self.topics.held() <= engine.topic_and_binding_count() as u64
    }
}

/// The number of a queue's tracked messages, excluding those published with a delay.
pub(crate) fn tracked_count_excluding_scheduled(queue: &Queue) -> u64 {
    (queue.tracked_count() - queue.scheduled_count()) as u64
}

/// Usage by resource `K`, a queue or a topic. A resource's whole usage is charged to one caller at a time:
/// the caller that raised the usage from zero.
#[derive(Debug)]
pub(crate) struct ResourceUsage<K> {
    /// The usage by caller. No limit is set here, because limits are checked against the engine's totals,
    /// which also include usage that is charged to nobody.
    callers: FairShare<CallerName>,
    /// The charged caller and the usage of each resource whose usage is not zero.
    resources: HashMap<K, (CallerName, u64)>,
}

impl<K> Default for ResourceUsage<K> {
    fn default() -> Self {
        Self { callers: FairShare::default(), resources: HashMap::new() }
    }
}

impl<K: Eq + Hash> ResourceUsage<K> {
    /// Sets the usage of `resource`. If it was zero, the resource is charged to `caller` from now on.
    pub(crate) fn set(&mut self, resource: K, held: u64, caller: impl FnOnce() -> CallerName) {
        match self.resources.entry(resource) {
            Entry::Vacant(_) if held == 0 => {}
            Entry::Vacant(entry) => {
                let caller = caller();
                entry.insert((Arc::clone(&caller), held));
                self.callers.add(caller, held);
            }
            Entry::Occupied(mut entry) => {
                let (caller, previous) = entry.get_mut();
                if held > *previous {
                    self.callers.add(Arc::clone(caller), held - *previous);
                } else {
                    self.callers.release(caller, *previous - held);
                }
                *previous = held;
                if held == 0 {
                    entry.remove();
                }
            }
        }
    }

    /// The total usage.
    pub(crate) fn held(&self) -> u64 {
        self.callers.held()
    }

    /// The usage charged to `caller`.
    pub(crate) fn held_by(&self, caller: &CallerName) -> u64 {
        self.callers.held_by(caller)
    }

    /// The caller that `resource` is charged to, unless its usage is zero.
    pub(crate) fn caller_of(&self, resource: &K) -> Option<&CallerName> {
        self.resources.get(resource).map(|(caller, _)| caller)
    }
}

/// Usage that is charged to the publisher of each message. Used for delayed messages and deduplication ids.
#[derive(Debug, Default)]
pub(crate) struct PublisherUsage {
    callers: FairShare<CallerName>,
    /// The publishers of each queue. Queues whose usage is zero have no entry.
    queues: HashMap<QueueId, QueuePublishers>,
}

/// The publishers of one queue's charged messages.
#[derive(Debug, Default)]
pub(crate) struct QueuePublishers {
    /// Runs of consecutive charged messages from one publisher. The key is the run's first sequence; the
    /// value is the publisher and the number of messages that are still charged.
    runs: BTreeMap<Sequence, (CallerName, u64)>,
    callers: FairShare<CallerName>,
}

impl PublisherUsage {
    /// The total usage.
    pub(crate) fn held(&self) -> u64 {
        self.callers.held()
    }

    /// The usage charged to `caller`.
    pub(crate) fn held_by(&self, caller: &CallerName) -> u64 {
        self.callers.held_by(caller)
    }

    /// The usage in `queue` that is charged to any caller.
    pub(crate) fn held_in(&self, queue: QueueId) -> u64 {
        self.queues.get(&queue).map_or(0, |publishers| publishers.callers.held())
    }

    /// Charges `count` messages of a publish that starts at `first`. Must be called in sequence order.
    pub(crate) fn add(&mut self, queue: QueueId, caller: &CallerName, first: Sequence, count: u64) {
        let QueuePublishers { runs, callers } = self.queues.entry(queue).or_default();
        match runs.values_mut().next_back() {
            Some((last_caller, held)) if last_caller == caller => *held += count,
            Some(_) | None => _ = runs.insert(first, (Arc::clone(caller), count)),
        }
        callers.add(Arc::clone(caller), count);
        self.callers.add(Arc::clone(caller), count);
    }

    /// Releases the charge for one message.
    pub(crate) fn remove(&mut self, queue: QueueId, sequence: Sequence) {
        let runs = self.queues.get(&queue).map(|publishers| &publishers.runs);
        let first = runs.and_then(|runs| runs.range(..=sequence).next_back()).map(|(&first, _)| first);
        if let Some(first) = first {
            self.release_run(queue, first, 1);
        }
    }

    /// Releases the oldest charges in `queue` until at most `remaining` are left.
    pub(crate) fn keep_newest(&mut self, queue: QueueId, remaining: u64) {
        while let Some(QueuePublishers { runs, callers }) = self.queues.get(&queue)
            && callers.held() > remaining
            && let Some((&first, &(_, held))) = runs.first_key_value()
        {
            let count = held.min(callers.held() - remaining);
            self.release_run(queue, first, count);
        }
    }

    /// Releases all charges in `queue`. The result can be large, so drop it on a background thread.
    pub(crate) fn remove_queue(&mut self, queue: QueueId) -> Option<QueuePublishers> {
        let removed = self.queues.remove(&queue)?;
        removed.callers.owners().for_each(|(caller, held)| self.callers.release(caller, held));
        Some(removed)
    }

    /// Releases `count` charges of the run that starts at `first`.
    fn release_run(&mut self, queue: QueueId, first: Sequence, count: u64) {
        let Some(QueuePublishers { runs, callers }) = self.queues.get_mut(&queue) else { return };
        let Some((caller, held)) = runs.get_mut(&first) else { return };
        callers.release(caller, count);
        self.callers.release(caller, count);
        *held -= count;
        if *held == 0 {
            runs.remove(&first);
        }
        if runs.is_empty() {
            self.queues.remove(&queue);
        }
    }
}

/// The bytes that each caller has published and that are still in the memtable.
#[derive(Debug, Default)]
pub(crate) struct MemtableUsage {
    /// The bytes published since the latest checkpoint began.
    active: HashMap<CallerName, u64>,
    /// The bytes published before the running checkpoint began. Cleared when that checkpoint ends.
    frozen: HashMap<CallerName, u64>,
}

impl MemtableUsage {
    pub(crate) fn add(&mut self, caller: &CallerName, bytes: u64) {
        if let Some(total) = self.active.get_mut(caller) {
            *total += bytes;
        } else if bytes > 0 {
            self.active.insert(Arc::clone(caller), bytes);
        }
    }

    pub(crate) fn held_by(&self, caller: &CallerName) -> u64 {
        [&self.active, &self.frozen].into_iter().filter_map(|bytes| bytes.get(caller)).sum()
    }

    pub(crate) fn begin_checkpoint(&mut self) {
        self.frozen = std::mem::take(&mut self.active);
    }

    pub(crate) fn end_checkpoint(&mut self) {
        self.frozen.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resource_is_charged_to_one_caller_until_its_usage_is_zero() {
        let (mut usage, [a, b]) = (ResourceUsage::default(), ["a", "b"].map(CallerName::from));
        usage.set(1, 5, || Arc::clone(&a));
        usage.set(1, 3, || Arc::clone(&b));
        usage.set(2, 4, || Arc::clone(&a));
        assert_eq!((usage.held_by(&a), usage.held_by(&b)), (7, 0));
        usage.set(1, 0, || Arc::clone(&b));
        assert_eq!(usage.caller_of(&1), None);
        usage.set(1, 2, || Arc::clone(&b));
        assert_eq!((usage.held_by(&a), usage.held_by(&b)), (4, 2));
        usage.set(1, 0, || Arc::clone(&a));
        usage.set(2, 0, || Arc::clone(&a));
        assert_eq!((usage.held(), usage.resources.len()), (0, 0), "entries leaked");
    }

    const QUEUE: QueueId = QueueId(1);

    /// Two callers take turns publishing three messages each, starting at sequence 10.
    fn interleaved_publishes() -> (PublisherUsage, [CallerName; 2]) {
        let (mut usage, callers) = (PublisherUsage::default(), ["a", "b"].map(CallerName::from));
        for (turn, caller) in callers.iter().cycle().take(4).enumerate() {
            usage.add(QUEUE, caller, Sequence(10 + 3 * turn as u64), 3);
        }
        (usage, callers)
    }

    #[test]
    fn each_caller_is_charged_for_its_own_messages_in_any_removal_order() {
        let (mut usage, [a, b]) = interleaved_publishes();
        assert_eq!((usage.held_by(&a), usage.held_by(&b)), (6, 6));
        // Remove all of b's second publish, then one message of its first.
        for sequence in [20, 19, 21, 13] {
            usage.remove(QUEUE, Sequence(sequence));
        }
        assert_eq!((usage.held_by(&a), usage.held_by(&b)), (6, 2));
        usage.remove(QUEUE, Sequence(9));
        assert_eq!(usage.held_by(&a), 6, "message 9 was never charged");
        for sequence in [10, 11, 12, 14, 15, 16, 17, 18] {
            usage.remove(QUEUE, Sequence(sequence));
        }
        assert_eq!((usage.held(), usage.queues.len()), (0, 0), "entries leaked");
    }

    #[test]
    fn pruning_releases_the_oldest_charges_first() {
        let (mut usage, [a, b]) = interleaved_publishes();
        usage.keep_newest(QUEUE, 20);
        assert_eq!(usage.held(), 12, "only uncharged ids were pruned");
        usage.keep_newest(QUEUE, 7);
        assert_eq!((usage.held_by(&a), usage.held_by(&b)), (3, 4));
        assert!(usage.remove_queue(QUEUE).is_some() && usage.remove_queue(QUEUE).is_none());
        assert_eq!((usage.held(), usage.queues.len()), (0, 0));
    }
}
