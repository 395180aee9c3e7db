//! Resource accounting: fair shares per caller, quotas per namespace, and counters per queue.
//!
//! Callers are identified by the name of their access token. Each caller is limited to a *fair share*: it may
//! not hold more of a resource than remains free, so a lone caller can use half of the limit; see
//! [`StateShare`]. The counts exist only on the leader and are updated from each command's effects, so
//! nothing scans all queues. Resources that existed before this node became leader are charged to the next
//! caller that uses their queue.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};

use bbq_engine::{
    BLOCKED_BYTES, DEDUPLICATION_ID_BYTES, Deduplicated, Depth, Effects, Engine, Footprint,
    PAGE_RECORD_BYTES, Queue, TOMBSTONE_BYTES, TRACKED_BYTES, Topic, queue_bytes,
};
use bbq_types::{
    Change, LimitExceeded, PAGE_ENTRIES_MAX, QueueId, RowKind, ScheduleName, Timestamp, TopicName,
    remaining_queue_share,
};

use super::error::BrokerError;
use super::history::{Counts, History, StatsHistory};
use super::removals::Dropped;
use super::settings::BrokerSettings;
use super::state_share::{StateExhausted, StateShare};
use crate::limits::{CallerName, CallerUsage, NamespaceChange, NamespaceUsage};

/// The maximum number of queues that one step of a [`DepthTotals`] refresh recounts. Recounting that many
/// takes under a millisecond.
const QUEUES_PER_STEP: usize = 4096;

/// The current usage of callers, namespaces and queues, and its limits.
pub(crate) struct Usage {
    settings: BrokerSettings,
    callers: CallerUsage,
    /// The number of connected consumers.
    consumers: usize,
    /// Whether a call was refused for lack of memory since [`Self::sample_used_ratio`] last ran.
    has_refused: AtomicBool,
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
    /// How many more messages may join the backlogs of fairness keys before the pager has caught up.
    pub backlog_messages: u64,
}

/// A queue's message counters since this node became leader, or since the queue was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Messages stored in the queue, including those moved there from other queues.
    pub published: u64,
    /// Deliveries, including redeliveries.
    pub delivered: u64,
    /// Deliveries of messages that have failed, or were in a crash.
    pub redelivered: u64,
    pub acked: u64,
    /// Messages moved to the dead-letter queue.
    pub dead_lettered: u64,
    /// Messages removed without an ack, because a setting asked for it.
    pub dropped: Dropped,
    /// Attempts that failed, whether or not they counted.
    pub failed: u64,
    pub failed_since_ack: u64,
    pub circuit_openings: u64,
    /// The size in bytes of the last publish that `max_bytes` rejected.
    pub rejected_bytes: u64,
    /// Whether the latest deliveries came upon messages with a fairness key that were in no backlog yet. More
    /// of them are likely to follow, and other keys may be behind them.
    pub has_unsorted_keys: bool,
}

impl Activity {
    pub(crate) fn record_acks(&mut self, count: u64) {
        self.acked += count;
        if count > 0 {
            self.failed_since_ack = 0;
        }
    }

    pub(crate) fn record_rejection(&mut self, exceeded: LimitExceeded) {
        if exceeded.unit == bbq_types::LimitUnit::Bytes && exceeded.incoming <= exceeded.limit {
            self.rejected_bytes = exceeded.incoming;
        }
    }
}

impl Usage {
    pub(crate) fn new(settings: BrokerSettings) -> Self {
        Self {
            namespaces: NamespaceUsage::new(settings.quotas.clone()),
            settings,
            callers: CallerUsage::default(),
            consumers: 0,
            has_refused: AtomicBool::new(false),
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
        let mut last_namespace_refresh = None;
        let mut last_caller_refresh = None;
        for change in &effects.changes {
            let id = change.queue();
            self.totals.mark_changed(id);
            if last_namespace_refresh.replace(id) != Some(id) {
                self.namespaces.refresh(engine, id);
            }
            if let Change::Stored { messages, .. } = change {
                self.activity_mut(id).published += messages.len() as u64;
            } else if last_caller_refresh.replace(id) != Some(id) {
                let footprint = engine.queue(id).map(Queue::footprint).unwrap_or_default();
                self.callers.refresh_messages(id, footprint, publisher, || consumer_of(id));
            }
            self.callers.record_change(change, publisher);
        }
        for failures in effects.failures.chunk_by(|a, b| a == b) {
            let activity = self.activity_mut(failures[0]);
            activity.failed += failures.len() as u64;
            activity.failed_since_ack += failures.len() as u64;
        }
        effects.queues_with_ended_delays.iter().for_each(|&queue| self.totals.mark_changed(queue));
        for &queue in &effects.queues_with_pruned_ids {
            self.callers.record_pruning(engine, queue);
        }
    }

    /// Starts counting a queue that existed before this node became leader.
    pub(crate) fn add_existing_queue(&mut self, engine: &Engine, queue: &Queue) {
        let record = queue.record();
        self.totals.recount(record.id, Some(queue.depth()), Activity::default());
        self.namespaces.add_queue(engine, record.id);
    }

    /// Starts counting a queue that `caller` has just created.
    pub(crate) fn add_queue(&mut self, engine: &Engine, id: QueueId, caller: &CallerName) {
        self.refresh_queue(engine, id, caller);
        self.namespaces.add_queue(engine, id);
    }

    /// Recounts a queue whose settings have changed.
    pub(crate) fn refresh_queue(&mut self, engine: &Engine, id: QueueId, caller: &CallerName) {
        let bytes = engine.queue(id).map_or(0, |queue| queue_bytes(queue.record()));
        self.callers.queues.set(id, bytes, || caller.clone());
    }

    pub(crate) fn remove_queue(&mut self, id: QueueId) {
        self.activity.remove(&id);
    }

    /// Recounts a topic and its bindings. They are charged to `caller` unless already charged to someone.
    pub(crate) fn refresh_topic(&mut self, engine: &Engine, topic: &TopicName, caller: &CallerName) {
        let bytes = engine.topic(topic).map_or(0, Topic::memory_bytes);
        self.callers.topics.set(topic.clone(), bytes, || caller.clone());
    }

    /// Recounts a schedule, which is charged to `owner` unless already charged to someone.
    pub(crate) fn refresh_schedule(&mut self, engine: &Engine, name: &ScheduleName, owner: &CallerName) {
        let row = engine.rows(RowKind::Schedule).get(name.as_str());
        let bytes = row.map_or(0, |row| RowKind::Schedule.memory_bytes(name.as_str(), row));
        self.callers.schedules.set(name.clone(), bytes, || owner.clone());
    }

    /// Whether a queue's share has room for the record of another page.
    pub(crate) fn has_room_for_pages(&self, engine: &Engine, id: QueueId) -> bool {
        let own = self.callers.pages.caller_of(&id).map_or(0, |caller| self.callers.pages.held_by(caller));
        remaining_queue_share(self.share(engine).pages_remaining(own), own) >= PAGE_RECORD_BYTES
    }

    pub(crate) fn start_history(&mut self, now: Timestamp) {
        self.totals.history = History::starting_at(now);
    }

    /// The last hour of `queues`, which must be sorted, or of all queues.
    pub(crate) fn history(
        &mut self,
        engine: &Engine,
        now: Timestamp,
        queues: Option<&[QueueId]>,
    ) -> StatsHistory {
        // The periodic refresh can be seconds away. If one is in progress, it must still end by itself.
        if !self.totals.is_refreshing {
            self.totals.refresh(engine, &self.activity);
        }
        let depth_of = |id| self.totals.counted.get(id).map_or(0, |counted| counted.depth.messages());
        let depth = queues.map_or(self.totals.sum.messages(), |queues| queues.iter().map(depth_of).sum());
        self.totals.history.read(now, queues, depth)
    }

    pub(crate) fn set_consumer_count(&mut self, consumers: usize) {
        self.consumers = consumers;
    }

    pub(crate) fn share(&self, engine: &Engine) -> StateShare {
        StateShare::new(&self.settings, engine.memory(), self.consumers)
    }

    /// How near any caller is to the end of its share, from 0 to 1. It is 1 after a refusal, because a large
    /// call is refused before the share is full.
    pub(crate) fn sample_used_ratio(&self, engine: &Engine) -> f64 {
        if self.has_refused.swap(false, Ordering::Relaxed) {
            return 1.0;
        }
        self.share(engine).used_ratio(self.callers.largest_holdings(engine))
    }

    /// Notes that a call is refused with `error`.
    fn refuse(&self, error: StateExhausted) -> StateExhausted {
        self.has_refused.store(true, Ordering::Relaxed);
        error
    }

    /// The delivery state of the caller that a queue is charged to, or of `consumer` if the queue is not
    /// charged to anyone yet.
    fn delivery_state_of(&self, queue: &Queue, consumer: Option<&CallerName>) -> u64 {
        let Footprint { tracked, blocked, .. } = queue.footprint();
        let caller = self.callers.tracked.caller_of(&queue.record().id).or(consumer);
        caller.map_or(0, |caller| self.callers.tracked.held_by(caller)).max(tracked + blocked)
    }

    /// A queue's remaining capacity.
    pub(crate) fn remaining_capacity(
        &self,
        engine: &Engine,
        id: QueueId,
        consumer: Option<&CallerName>,
    ) -> RemainingCapacity {
        let Some(queue) = engine.queue(id) else { return RemainingCapacity::default() };
        let share = self.share(engine);
        let own = self.delivery_state_of(queue, consumer);
        let Footprint { tracked, blocked, .. } = queue.footprint();
        let tracked_messages = share.delivery_remaining(own, tracked + blocked).div_ceil(TRACKED_BYTES);
        // Blocked messages count twice here, so that they leave room for the leases that unblock them.
        let blocked_bytes = share.delivery_remaining(own + blocked, tracked + 2 * blocked) / 2;
        // Only leases get rid of blocked messages and tombstones, so one lease is always possible.
        let holds_none = tracked == queue.deleted_count() as u64 * TOMBSTONE_BYTES;
        RemainingCapacity {
            tracked_messages: tracked_messages.max(holds_none.into()),
            blocked_messages: blocked_bytes.div_ceil(BLOCKED_BYTES),
            backlog_messages: 0,
        }
    }

    /// How many more tombstones a queue may get, if each is later replaced by a tracked message.
    ///
    /// # Errors
    /// If there is room for none.
    pub(crate) fn tombstone_capacity(
        &self,
        engine: &Engine,
        queue: &Queue,
        consumer: Option<&CallerName>,
    ) -> Result<u64, StateExhausted> {
        let share = self.share(engine);
        let own = self.delivery_state_of(queue, consumer);
        let Footprint { tracked, blocked, .. } = queue.footprint();
        match share.delivery_remaining(own, tracked + blocked) {
            0 => Err(self.refuse(share.exhausted(own))),
            bytes => Ok(bytes.div_ceil(TRACKED_BYTES)),
        }
    }

    /// Checks that `caller` may add the deduplication ids and delayed messages of one publish.
    pub(crate) fn check_publish<'a>(
        &self,
        engine: &Engine,
        caller: &CallerName,
        publishes: impl IntoIterator<Item = (&'a Queue, &'a Deduplicated)>,
    ) -> Result<(), BrokerError> {
        let share = self.share(engine);
        // The amount that the call adds to the queues before the current one.
        let mut added_ids = 0;
        let mut added_pages = 0;
        for (queue, Deduplicated { new_ids, delays, messages, .. }) in publishes {
            let id = queue.record().id;
            let name = || queue.record().name.clone();
            let Footprint { deduplication_ids, pages, .. } = queue.footprint();
            if !new_ids.is_empty() {
                // The ids from before this node became leader count as the publisher's.
                let uncharged = deduplication_ids.saturating_sub(self.callers.deduplication_ids.held_in(id));
                let own = self.callers.standing(caller) + uncharged;
                let remaining = share.with_standing(added_ids).standing_remaining(own + added_ids);
                let bytes = new_ids.len() as u64 * DEDUPLICATION_ID_BYTES;
                // Only an upper bound is known for the caller's usage within this queue.
                if bytes > remaining_queue_share(remaining, own.min(deduplication_ids)) {
                    let share = self.refuse(share.exhausted(own));
                    return Err(BrokerError::TooManyDeduplicationIds { queue: name(), share });
                }
                added_ids += bytes;
            }
            if !delays.is_empty() {
                // The messages are resident only until the pager has collected enough of them.
                let charged = self.callers.pages.caller_of(&id).unwrap_or(caller);
                let own = self.callers.pages.held_by(charged).max(pages);
                let remaining = share.with_pages(added_pages).pages_remaining(own + added_pages);
                let bytes = delays.len().div_ceil(PAGE_ENTRIES_MAX) as u64 * PAGE_RECORD_BYTES;
                if bytes > remaining_queue_share(remaining, pages) {
                    let pages = self.refuse(share.pages_exhausted(own));
                    return Err(BrokerError::TooManyDelayed { queue: name(), pages });
                }
                added_pages += bytes;
            }
            if *messages > 0 && queue.settings().delay.0 > 0 && !share.has_room_for_delayed_runs() {
                let share = self.refuse(share.exhausted(self.callers.standing(caller)));
                return Err(BrokerError::TooManyDelayedRuns { queue: name(), share });
            }
        }
        Ok(())
    }

    /// Checks that `caller` may add `bytes` of standing state.
    pub(crate) fn check_standing(
        &self,
        engine: &Engine,
        caller: &CallerName,
        bytes: u64,
    ) -> Result<(), StateExhausted> {
        let share = self.share(engine);
        let own = self.callers.standing(caller);
        if bytes <= share.standing_remaining(own) { Ok(()) } else { Err(self.refuse(share.exhausted(own))) }
    }

    /// Like [`Self::check_standing`], but regardless of the caller's fair share.
    pub(crate) fn check_standing_free(
        &self,
        engine: &Engine,
        caller: &CallerName,
        bytes: u64,
    ) -> Result<(), StateExhausted> {
        let share = self.share(engine);
        if bytes <= share.standing_free() {
            Ok(())
        } else {
            Err(self.refuse(share.exhausted(self.callers.standing(caller))))
        }
    }

    /// The caller that a queue is charged to. The default name, if it existed before this node became leader.
    pub(crate) fn creator_of(&self, queue: QueueId) -> CallerName {
        self.callers.queues.caller_of(&queue).cloned().unwrap_or_default()
    }

    /// Checks that there is room for a topic or binding of `bytes`. A new topic is charged to `caller`. A
    /// binding is charged to the caller that its topic is already charged to, if any.
    pub(crate) fn check_new_topic_or_binding(
        &self,
        engine: &Engine,
        topic: &TopicName,
        caller: &CallerName,
        bytes: u64,
    ) -> Result<(), BrokerError> {
        let caller = self.callers.topics.caller_of(topic).unwrap_or(caller);
        self.check_standing(engine, caller, bytes).map_err(BrokerError::TooManyTopics)
    }

    /// Whether the queue's namespace has a quota.
    pub(crate) fn has_quota(&self, queue: QueueId) -> bool {
        self.namespaces.has_quota(queue)
    }

    /// The bytes that the quota of the queue's namespace has left; `u64::MAX` without one.
    pub(crate) fn quota_bytes_free(&self, queue: &Queue) -> u64 {
        self.namespaces.bytes_free(queue).unwrap_or(u64::MAX)
    }

    /// Runs one step of switching to reloaded quotas, if there are any. Returns whether that completed it.
    pub(crate) fn follow_quota_reload(&mut self, engine: &Engine) -> bool {
        self.namespaces.follow_reload(engine)
    }

    pub(crate) fn is_recounting_quotas(&self) -> bool {
        self.namespaces.is_recounting()
    }

    pub(crate) fn check_quota(&self, change: &NamespaceChange<'_>) -> Result<(), BrokerError> {
        Ok(self.namespaces.check(change)?)
    }

    /// The caller that a queue's tracked messages are charged to. `None` if that is not known, as for
    /// leases from before this node became leader.
    pub(crate) fn caller_charged_for_tracked(&self, queue: QueueId) -> Option<&CallerName> {
        self.callers.tracked.caller_of(&queue).filter(|name| !name.is_empty())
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
        self.totals.is_refreshing && self.totals.refresh(engine, &self.activity)
    }
}

/// A queue as last added to [`DepthTotals`].
#[derive(Clone, Copy, Debug, Default)]
struct Counted {
    depth: Depth,
    published: u64,
    acked: u64,
    failed: u64,
}

/// The sum of all queues' depths, and their history. A refresh visits only the queues that changed since the
/// previous one.
#[derive(Debug, Default)]
struct DepthTotals {
    changed: BTreeSet<QueueId>,
    /// The queue that was last marked as changed. Saves a set lookup if the next change is to the same queue.
    last_changed: Option<QueueId>,
    counted: HashMap<QueueId, Counted>,
    history: History,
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

    /// Updates the sum for one queue, and returns what has happened to it. `depth` is `None` if it is deleted.
    fn recount(&mut self, id: QueueId, depth: Option<Depth>, activity: Activity) -> Counts {
        let Activity { published, acked, failed, .. } = activity;
        let new = Counted { depth: depth.unwrap_or_default(), published, acked, failed };
        let old = if depth.is_some() { self.counted.insert(id, new) } else { self.counted.remove(&id) }
            .unwrap_or_default();
        self.sum = self.sum.minus(old.depth).plus(new.depth);
        let growth = |old: u64, new: u64| u32::try_from(new.saturating_sub(old)).unwrap_or(u32::MAX);
        let before = old.depth.messages();
        let after = new.depth.messages();
        Counts {
            published: growth(old.published, published),
            acked: growth(old.acked, acked),
            failed: growth(old.failed, failed),
            depth_change: 0_i32
                .saturating_add_unsigned(growth(before, after))
                .saturating_sub_unsigned(growth(after, before)),
        }
    }

    /// Recounts some of the changed queues, and returns whether none are left.
    fn refresh(&mut self, engine: &Engine, activity: &HashMap<QueueId, Activity>) -> bool {
        self.last_changed = None;
        for _ in 0..QUEUES_PER_STEP {
            let Some(id) = self.changed.pop_first() else { break };
            let counts = self.recount(
                id,
                engine.queue(id).map(Queue::depth),
                activity.get(&id).copied().unwrap_or_default(),
            );
            self.history.record(engine.record().now, id, counts);
        }
        self.is_refreshing = !self.changed.is_empty();
        !self.is_refreshing
    }
}
