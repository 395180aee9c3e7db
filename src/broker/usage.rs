//! Resource accounting: fair shares per caller, quotas per namespace, and counters per queue.
//!
//! Callers are identified by the name of their access token. Each caller is limited to a *fair share*: it may
//! not hold more of a resource than remains free, so a lone caller can use half of the limit. The counts
//! exist only on the leader and are updated from each command's effects, so nothing scans all queues.
//! Resources that existed before this node became leader are charged to the next caller that uses their
//! queue.

use std::collections::{BTreeSet, HashMap};

use bbq_engine::{Deduplicated, Depth, Effects, Engine, Queue};
use bbq_types::{Change, QueueId, QueueName, TopicName, remaining_queue_share, remaining_share};

use super::error::BrokerError;
use super::removals::Dropped;
use super::settings::BrokerSettings;
use crate::limits::{
    CallerName, CallerUsage, NamespaceChange, NamespaceUsage, ResourceUsage,
    tracked_count_excluding_scheduled,
};

/// The maximum number of queues that one step of a [`DepthTotals`] refresh recounts. Recounting that many
/// takes under a millisecond.
const QUEUES_PER_STEP: usize = 4096;

/// The current usage of callers, namespaces and queues, and its limits.
pub(crate) struct Usage {
    settings: BrokerSettings,
    callers: CallerUsage,
    namespaces: NamespaceUsage,
    totals: DepthTotals,
    /// The message counters of each queue. Queues without any activity have no entry.
    activity: HashMap<QueueId, Activity>,
}

/// How many more of a queue's messages may become tracked (get a delivery state in memory), and how many more
/// may be blocked behind their ordering key.
#[derive(Clone, Copy, Debug, Default)]
pub struct RemainingCapacity {
    pub tracked_messages: u64,
    pub blocked_messages: u64,
}

/// A queue's message counters since this node became leader, or since the queue was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Messages stored in the queue, including those moved there from other queues.
    pub published: u64,
    /// Deliveries, including redeliveries.
    pub delivered: u64,
    /// Deliveries after a message's first.
    pub redelivered: u64,
    pub acked: u64,
    /// Messages moved to the dead-letter queue.
    pub dead_lettered: u64,
    /// Messages removed without an ack, because a setting asked for it.
    pub dropped: Dropped,
}

impl Usage {
    pub(crate) fn new(settings: BrokerSettings) -> Self {
        Self {
            namespaces: NamespaceUsage::new(settings.quotas.clone()),
            settings,
            callers: CallerUsage::default(),
            totals: DepthTotals::default(),
            activity: HashMap::new(),
        }
    }

    /// Accounts for the effects of one command. Deduplication ids and delayed messages are charged to
    /// `publisher`. Tracked and blocked messages are charged to the caller that `consumer_of` returns for
    /// their queue.
    pub(crate) fn record_effects<'a>(
        &mut self,
        engine: &Engine,
        effects: &Effects,
        publisher: &CallerName,
        consumer_of: impl Fn(QueueId) -> Option<&'a CallerName>,
    ) {
        // Consecutive changes often concern the same queue, whose counts then need only one refresh.
        let (mut last_namespace_refresh, mut last_caller_refresh) = (None, None);
        for change in &effects.changes {
            let id = change.queue();
            self.totals.mark_changed(id);
            if last_namespace_refresh.replace(id) != Some(id) {
                self.namespaces.refresh(engine, id);
            }
            if let Change::Stored { messages, .. } = change {
                self.activity_mut(id).published += messages.len() as u64;
            } else if last_caller_refresh.replace(id) != Some(id) {
                let (tracked, blocked) = engine.queue(id).map_or((0, 0), |queue| {
                    (tracked_count_excluding_scheduled(queue), queue.blocked_count())
                });
                let caller = || consumer_of(id).cloned().unwrap_or_default();
                self.callers.tracked.set(id, tracked, caller);
                self.callers.blocked.set(id, blocked, caller);
            }
            self.callers.record_change(change, publisher);
        }
        effects.queues_with_ended_delays.iter().for_each(|&queue| self.totals.mark_changed(queue));
        for &queue in &effects.queues_with_pruned_ids {
            self.callers.record_pruning(engine, queue);
        }
    }

    /// Starts counting a queue that existed before this node became leader.
    pub(crate) fn add_existing_queue(&mut self, engine: &Engine, queue: &Queue) {
        let record = queue.record();
        self.totals.mark_changed(record.id);
        self.namespaces.add_queue(engine, record.id, &record.name);
    }

    /// Starts counting a queue that `caller` has just created.
    pub(crate) fn add_queue(&mut self, engine: &Engine, id: QueueId, name: &QueueName, caller: &CallerName) {
        self.callers.queues.set(id, 1, || caller.clone());
        self.namespaces.add_queue(engine, id, name);
    }

    pub(crate) fn remove_queue(&mut self, id: QueueId) {
        self.activity.remove(&id);
    }

    /// Recounts a topic and its bindings. They are charged to `caller` unless already charged to someone.
    pub(crate) fn refresh_topic(&mut self, engine: &Engine, topic: &TopicName, caller: &CallerName) {
        let entries = engine.topic(topic).map_or(0, |topic| 1 + topic.bindings().len() as u64);
        self.callers.topics.set(topic.clone(), entries, || caller.clone());
    }

    /// A queue's remaining capacity. Uses the share of the caller that the queue is charged to, or the share
    /// of `consumer` if the queue is not charged to anyone yet.
    pub(crate) fn remaining_capacity(
        &self,
        engine: &Engine,
        id: QueueId,
        consumer: Option<&CallerName>,
    ) -> RemainingCapacity {
        let Some(queue) = engine.queue(id) else { return RemainingCapacity::default() };
        let remaining = |usage: &ResourceUsage<QueueId>, limit, total, in_queue| {
            let caller = usage.caller_of(&id).or(consumer);
            let own = caller.map_or(0, |caller| usage.held_by(caller)).max(in_queue);
            remaining_queue_share(remaining_share(limit, total, own), in_queue)
        };
        let (limit, total) = (self.settings.tracked_messages_max as u64, engine.tracked_count() as u64);
        let tracked_messages =
            remaining(&self.callers.tracked, limit, total, tracked_count_excluding_scheduled(queue));
        let (limit, total) = (self.settings.blocked_messages_max, engine.blocked_count());
        let blocked_messages = remaining(&self.callers.blocked, limit, total, queue.blocked_count());
        RemainingCapacity { tracked_messages, blocked_messages }
    }

    /// Checks that `caller` may add the deduplication ids and delayed messages of one publish.
    pub(crate) fn check_publish<'a>(
        &self,
        engine: &Engine,
        caller: &CallerName,
        publishes: impl IntoIterator<Item = (&'a Queue, &'a Deduplicated)>,
    ) -> Result<(), BrokerError> {
        let CallerUsage { deduplication_ids: ids, scheduled: delays, .. } = &self.callers;
        let limit = self.settings.deduplication_ids_max;
        let mut id_share =
            ShareUsage { limit, total: engine.deduplication_id_count(), own: ids.held_by(caller) };
        let limit = self.settings.delayed_messages_max;
        let mut delay_share =
            ShareUsage { limit, total: engine.scheduled_count(), own: delays.held_by(caller) };
        for (queue, Deduplicated { new_ids, delays: new_delays, .. }) in publishes {
            let (id, name) = (queue.record().id, || queue.record().name.clone());
            let ShareUsage { limit, total, .. } = id_share;
            if !new_ids.is_empty()
                && let Err(own) =
                    id_share.try_add(queue.deduplication_id_count(), ids.held_in(id), new_ids.len())
            {
                return Err(BrokerError::TooManyDeduplicationIds { queue: name(), own, held: total, limit });
            }
            let ShareUsage { limit, total, .. } = delay_share;
            if !new_delays.is_empty()
                && let Err(own) =
                    delay_share.try_add(queue.scheduled_count(), delays.held_in(id), new_delays.len())
            {
                return Err(BrokerError::TooManyDelayed { queue: name(), own, held: total, limit });
            }
        }
        Ok(())
    }

    /// Checks that `caller` may create another queue.
    pub(crate) fn check_new_queue(&self, engine: &Engine, caller: &CallerName) -> Result<(), BrokerError> {
        let (limit, total) = (self.settings.queues_max, engine.queue_count());
        let own = self.callers.queues.held_by(caller);
        let fits = remaining_share(limit as u64, total as u64, own) > 0;
        fits.then_some(()).ok_or(BrokerError::TooManyQueues { own, held: total, limit })
    }

    /// The caller that a queue is charged to. The default name, if it existed before this node became leader.
    pub(crate) fn creator_of(&self, queue: QueueId) -> CallerName {
        self.callers.queues.caller_of(&queue).cloned().unwrap_or_default()
    }

    /// Checks that there is room for one more topic or binding. A new topic is charged to `caller`. A binding
    /// is charged to the caller that its topic is already charged to, if any.
    pub(crate) fn check_new_topic_or_binding(
        &self,
        engine: &Engine,
        topic: &TopicName,
        caller: &CallerName,
    ) -> Result<(), BrokerError> {
        let (limit, total) = (self.settings.bindings_max, engine.topic_and_binding_count());
        let own = self.callers.topics.held_by(self.callers.topics.caller_of(topic).unwrap_or(caller));
        let fits = remaining_share(limit as u64, total as u64, own) > 0;
        fits.then_some(()).ok_or(BrokerError::TooManyTopics { own, held: total, limit })
    }

    /// Whether the queue's namespace has a quota.
    pub(crate) fn has_quota(&self, queue: QueueId) -> bool {
        self.namespaces.has_quota(queue)
    }

    pub(crate) fn check_quota(&self, change: &NamespaceChange<'_>) -> Result<(), BrokerError> {
        Ok(self.namespaces.check(change)?)
    }

    /// The caller that a queue's tracked messages are charged to.
    pub(crate) fn caller_charged_for_tracked(&self, queue: QueueId) -> Option<&CallerName> {
        self.callers.tracked.caller_of(&queue)
    }

    pub(crate) fn is_consistent_with(&self, engine: &Engine) -> bool {
        self.callers.is_consistent_with(engine)
    }

    pub(crate) fn activity(&self, queue: QueueId) -> Activity {
        self.activity.get(&queue).copied().unwrap_or_default()
    }

    pub(crate) fn activity_mut(&mut self, queue: QueueId) -> &mut Activity {
        self.activity.entry(queue).or_default()
    }

    /// The depth of all queues together, as of the latest refresh.
    pub(crate) fn total_depth(&self) -> Depth {
        self.totals.sum
    }

    /// Starts a refresh of [`total_depth`](Self::total_depth).
    pub(crate) fn start_totals_refresh(&mut self) {
        self.totals.is_refreshing = true;
    }

    pub(crate) fn is_refreshing_totals(&self) -> bool {
        self.totals.is_refreshing
    }

    /// Runs one step of the refresh in progress, if any. Returns whether that step completed it.
    pub(crate) fn refresh_totals(&mut self, engine: &Engine) -> bool {
        self.totals.is_refreshing && self.totals.refresh(engine)
    }
}

/// One caller's use of a limited resource, updated while a publish is checked queue by queue.
#[derive(Clone, Copy)]
struct ShareUsage {
    limit: usize,
    total: usize,
    own: u64,
}

impl ShareUsage {
    /// Adds `amount` to a queue that already holds `in_queue` of the resource. `attributed` is the part of
    /// `in_queue` that is charged to some caller; the rest existed before this node became leader and counts
    /// as the publisher's. If `amount` does not fit, returns the publisher's usage as the error.
    fn try_add(&mut self, in_queue: usize, attributed: u64, amount: usize) -> Result<(), u64> {
        let own = self.own + (in_queue as u64).saturating_sub(attributed);
        // Only an upper bound is known for the caller's usage within this queue.
        let own_in_queue = own.min(in_queue as u64);
        let remaining = remaining_share(self.limit as u64, self.total as u64, own);
        if amount as u64 > remaining_queue_share(remaining, own_in_queue) {
            return Err(own);
        }
        self.total += amount;
        self.own += amount as u64;
        Ok(())
    }
}

/// The sum of all queues' depths. A refresh visits only the queues that changed since the previous one.
#[derive(Debug, Default)]
struct DepthTotals {
    changed: BTreeSet<QueueId>,
    /// The queue that was last marked as changed. Saves a set lookup if the next change is to the same queue.
    last_changed: Option<QueueId>,
    /// Each queue's depth as last added to `sum`.
    depths: HashMap<QueueId, Depth>,
    sum: Depth,
    is_refreshing: bool,
}

impl DepthTotals {
    fn mark_changed(&mut self, queue: QueueId) {
        if self.last_changed != Some(queue) {
            self.last_changed = Some(queue);
            self.changed.insert(queue);
        }
    }

    /// Recounts some of the changed queues, and returns whether none are left.
    fn refresh(&mut self, engine: &Engine) -> bool {
        self.last_changed = None;
        for _ in 0..QUEUES_PER_STEP {
            let Some(id) = self.changed.pop_first() else { break };
            let depth = engine.queue(id).map(Queue::depth);
            let before = match depth {
                Some(depth) => self.depths.insert(id, depth),
                None => self.depths.remove(&id),
            };
            self.sum = self.sum.minus(before.unwrap_or_default()).plus(depth.unwrap_or_default());
        }
        self.is_refreshing = !self.changed.is_empty();
        !self.is_refreshing
    }
}
