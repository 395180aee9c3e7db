//! How much of the broker's memory each caller is responsible for, so that it can be held to a fair share.
//!
//! The counts are updated from the changes of each command, so nothing has to scan all queues. They are not
//! replicated: whatever existed before this node became leader is charged to nobody, or to the next caller
//! that uses it.
//!
//! Invariant: the callers' counts never add up to more than the engine's totals.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;

use bbq_engine::{DEDUPLICATION_ID_BYTES, Engine, Footprint, StateMemory};
use bbq_store::drop_in_background;
use bbq_types::{Change, FairShare, QueueId, TopicName};

use super::CallerName;

/// The memory that is charged to each caller, in bytes.
#[derive(Debug, Default)]
pub(crate) struct CallerUsage {
    /// Tracked and blocked messages that cannot be paged out, and tombstones. Charged to the consumer.
    pub(crate) tracked: ResourceUsage<QueueId>,
    /// The records of pages. Charged to the caller that first made a message of the queue wait.
    pub(crate) pages: ResourceUsage<QueueId>,
    pub(crate) deduplication_ids: PublisherUsage,
    pub(crate) queues: ResourceUsage<QueueId>,
    /// Topics with their bindings.
    pub(crate) topics: ResourceUsage<TopicName>,
    pub(crate) schedules: ResourceUsage<bbq_types::ScheduleName>,
}

/// For each kind of state, the most bytes that one caller holds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LargestHoldings {
    pub(crate) standing: u64,
    pub(crate) pages: u64,
    pub(crate) tracked: u64,
}

impl CallerUsage {
    /// The queues, topics, schedules and deduplication ids that are charged to `caller`.
    pub(crate) fn standing(&self, caller: &CallerName) -> u64 {
        self.deduplication_ids.held_by(caller)
            + self.queues.held_by(caller)
            + self.topics.held_by(caller)
            + self.schedules.held_by(caller)
    }

    /// Visits every caller. Ids and messages that are charged to nobody count as those of one further caller.
    pub(crate) fn largest_holdings(&self, engine: &Engine) -> LargestHoldings {
        let Footprint { deduplication_ids, pages, tracked, blocked, .. } = engine.memory().queues;
        let largest = |callers: &FairShare<CallerName>, total: u64| {
            callers.owners().map(|(_, held)| held).fold(total.saturating_sub(callers.held()), u64::max)
        };
        let standing = [
            &self.deduplication_ids.callers,
            &self.queues.callers,
            &self.topics.callers,
            &self.schedules.callers,
        ];
        let standing = standing.into_iter().flat_map(FairShare::owners).map(|(name, _)| self.standing(name));
        LargestHoldings {
            standing: standing.fold(largest(&self.deduplication_ids.callers, deduplication_ids), u64::max),
            pages: largest(&self.pages.callers, pages),
            tracked: largest(&self.tracked.callers, tracked + blocked),
        }
    }

    /// Recounts the messages of a queue. `publisher` is empty unless the command was a publish.
    pub(crate) fn refresh_messages<'a>(
        &mut self,
        queue: QueueId,
        Footprint { pageable, pages, tracked, blocked, .. }: Footprint,
        publisher: &CallerName,
        consumer: impl Fn() -> Option<&'a CallerName>,
    ) {
        // Resident messages count as one byte, which settles who is charged for their pages.
        self.pages.set(queue, pages.max(pageable.min(1)), || {
            let consumer = self.tracked.caller_of(&queue).cloned().or_else(|| consumer().cloned());
            consumer.filter(|_| publisher.is_empty()).unwrap_or_else(|| Arc::clone(publisher))
        });
        self.tracked.set(queue, tracked + blocked, || consumer().cloned().unwrap_or_default());
    }

    /// Accounts for one change. New deduplication ids are charged to `publisher`.
    pub(crate) fn record_change(&mut self, change: &Change, publisher: &CallerName) {
        if let Change::DeduplicationIdAdded { queue, .. } = change {
            self.deduplication_ids.add(*queue, publisher, DEDUPLICATION_ID_BYTES);
        } else if let Change::Deleted { queue } = change {
            drop_in_background(self.deduplication_ids.remove_queue(*queue));
            self.queues.set(*queue, 0, CallerName::default);
        }
    }

    /// Accounts for the deduplication ids that `queue` has pruned.
    pub(crate) fn record_pruning(&mut self, engine: &Engine, queue: QueueId) {
        let remaining = engine.queue(queue).map_or(0, |queue| queue.footprint().deduplication_ids);
        self.deduplication_ids.keep_newest(queue, remaining);
    }

    /// Whether every amount is at most the engine's total.
    pub(crate) fn is_consistent_with(&self, engine: &Engine) -> bool {
        let StateMemory { queues, topics, .. } = engine.memory();
        self.tracked.held() <= queues.tracked + queues.blocked
            && self.pages.held() <= queues.pages + queues.pageable
            && self.deduplication_ids.held() <= queues.deduplication_ids
            && self.topics.held() <= topics
    }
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

/// Usage that is charged to the publisher of each message, and released oldest first.
#[derive(Debug, Default)]
pub(crate) struct PublisherUsage {
    callers: FairShare<CallerName>,
    /// The publishers of each queue. Queues whose usage is zero have no entry.
    queues: HashMap<QueueId, QueuePublishers>,
}

/// The publishers of one queue's charged messages.
#[derive(Debug, Default)]
pub(crate) struct QueuePublishers {
    /// Runs of consecutive charged messages from one publisher, oldest first, with the amount of each.
    runs: VecDeque<(CallerName, u64)>,
    held: u64,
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
        self.queues.get(&queue).map_or(0, |publishers| publishers.held)
    }

    pub(crate) fn add(&mut self, queue: QueueId, caller: &CallerName, amount: u64) {
        let QueuePublishers { runs, held } = self.queues.entry(queue).or_default();
        match runs.back_mut() {
            Some((last_caller, run)) if last_caller == caller => *run += amount,
            Some(_) | None => runs.push_back((Arc::clone(caller), amount)),
        }
        *held += amount;
        self.callers.add(Arc::clone(caller), amount);
    }

    /// Releases the oldest charges in `queue` until at most `remaining` is left.
    pub(crate) fn keep_newest(&mut self, queue: QueueId, remaining: u64) {
        let Some(QueuePublishers { runs, held }) = self.queues.get_mut(&queue) else { return };
        while *held > remaining
            && let Some((caller, run)) = runs.front_mut()
        {
            let amount = (*held - remaining).min(*run);
            self.callers.release(caller, amount);
            *held -= amount;
            *run -= amount;
            if *run == 0 {
                runs.pop_front();
            }
        }
        if runs.is_empty() {
            self.queues.remove(&queue);
        } else if runs.len() < runs.capacity() / 4 {
            runs.shrink_to(2 * runs.len());
        }
    }

    /// Releases all charges in `queue`. The result can be large, so drop it on a background thread.
    pub(crate) fn remove_queue(&mut self, queue: QueueId) -> Option<QueuePublishers> {
        let removed = self.queues.remove(&queue)?;
        removed.runs.iter().for_each(|(caller, amount)| self.callers.release(caller, *amount));
        Some(removed)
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
        let mut usage = ResourceUsage::default();
        let [a, b] = ["a", "b"].map(CallerName::from);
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

    /// Two callers take turns publishing three messages each.
    fn interleaved_publishes() -> (PublisherUsage, [CallerName; 2]) {
        let mut usage = PublisherUsage::default();
        let callers = ["a", "b"].map(CallerName::from);
        for caller in callers.iter().cycle().take(4) {
            usage.add(QUEUE, caller, 3);
        }
        (usage, callers)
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
