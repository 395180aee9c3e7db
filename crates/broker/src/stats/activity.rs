//! Statistics that only the leader keeps: each queue's counters, the total depth of all queues, and their
//! history.
//!
//! They are updated from each command's effects, so nothing scans all queues. No limit depends on them.

use std::collections::{BTreeSet, HashMap};

use bbq_engine::{Depth, Effects, Engine, FailureKind, Queue};
use bbq_types::{Change, LimitExceeded, QueueId, Timestamp};

use super::history::{Counts, History, Recount, StatsHistory};
use super::removals::Dropped;

/// The maximum number of queues that one step of a [`DepthTotals`] refresh recounts. Recounting that many
/// takes under a millisecond.
const QUEUES_PER_STEP: usize = 4096;

/// The statistics of all queues.
#[derive(Default)]
pub(crate) struct Statistics {
    totals: DepthTotals,
    /// The message counters of each queue. Queues without any activity have no entry.
    activity: HashMap<QueueId, Activity>,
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
    /// Deliveries that a consumer has put back for another one, with a reason.
    pub unhandled: u64,
    pub circuit_openings: u64,
    /// The size in bytes of the last publish that `max_bytes` rejected.
    pub rejected_bytes: u64,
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

impl Statistics {
    /// Starts with the queues that exist when this node becomes leader.
    pub(crate) fn new(engine: &Engine) -> Self {
        let mut statistics = Self::default();
        statistics.totals.history = History::starting_at(engine.record().now);
        for queue in engine.queues() {
            statistics.totals.recount(engine, queue.record().id, Activity::default());
        }
        statistics
    }

    /// Counts the effects of one command.
    pub(crate) fn record_effects(&mut self, effects: &Effects) {
        for &queue in &effects.changed_queues {
            self.totals.mark_changed(queue);
        }
        for change in &effects.changes {
            if let Change::Stored { queue, messages, .. } = change {
                self.activity_mut(*queue).published += messages.len() as u64;
            } else if let Change::Deleted { queue } = change {
                self.activity.remove(queue);
            }
        }
        for failures in effects.failures.chunk_by(|a, b| a.queue == b.queue && a.kind == b.kind) {
            let activity = self.activity_mut(failures[0].queue);
            if failures[0].kind == FailureKind::Unhandled {
                activity.unhandled += failures.len() as u64;
                continue;
            }
            activity.failed += failures.len() as u64;
            activity.failed_since_ack += failures.len() as u64;
        }
        for &queue in &effects.queues_with_ended_delays {
            self.totals.mark_changed(queue);
        }
    }

    /// The last hour of `queues`, which must be sorted, or of all queues except the dead-letter queues.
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
        let depth = queues.map_or(self.totals.backlog, |queues| queues.iter().map(depth_of).sum());
        self.totals.history.read(now, queues, depth)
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
    /// The queue's part of [`DepthTotals::backlog`].
    backlog: u64,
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
    /// The number of messages outside the dead-letter queues.
    backlog: u64,
    is_refreshing: bool,
}

impl DepthTotals {
    fn mark_changed(&mut self, queue: QueueId) {
        if self.last_changed != Some(queue) {
            self.last_changed = Some(queue);
            self.changed.insert(queue);
        }
    }

    /// Updates the sums for one queue, which may have been deleted, and returns the queue's activity since the last time.
    fn recount(&mut self, engine: &Engine, id: QueueId, activity: Activity) -> Recount {
        let Activity { published, acked, failed, .. } = activity;
        let queue = engine.queue(id);
        let depth = queue.map_or_default(Queue::depth);
        let is_dead_letter_queue = queue.is_some_and(|queue| engine.is_dead_letter_queue(queue));
        let backlog = if is_dead_letter_queue { 0 } else { depth.messages() };
        let new = Counted { depth, backlog, published, acked, failed };
        let old = if queue.is_some() { self.counted.insert(id, new) } else { self.counted.remove(&id) }
            .unwrap_or_default();
        self.sum = self.sum.minus(old.depth).plus(new.depth);
        self.backlog = self.backlog - old.backlog + new.backlog;
        let growth = |old: u64, new: u64| u32::try_from(new.saturating_sub(old)).unwrap_or(u32::MAX);
        let change = |old, new| {
            0_i32.saturating_add_unsigned(growth(old, new)).saturating_sub_unsigned(growth(new, old))
        };
        let own = Counts {
            published: growth(old.published, published),
            acked: growth(old.acked, acked),
            failed: growth(old.failed, failed),
            depth_change: change(old.depth.messages(), new.depth.messages()),
        };
        let rates = if is_dead_letter_queue { Counts::default() } else { own };
        Recount { own, total: Counts { depth_change: change(old.backlog, new.backlog), ..rates } }
    }

    /// Recounts some of the changed queues, and returns whether none are left.
    fn refresh(&mut self, engine: &Engine, activity: &HashMap<QueueId, Activity>) -> bool {
        self.last_changed = None;
        for _ in 0..QUEUES_PER_STEP {
            let Some(id) = self.changed.pop_first() else { break };
            let recount = self.recount(engine, id, activity.get(&id).copied().unwrap_or_default());
            self.history.record(engine.record().now, id, recount);
        }
        self.is_refreshing = !self.changed.is_empty();
        !self.is_refreshing
    }
}
