//! The one place where queues wait for their background work, so that the broker never scans all queues.
//!
//! Each kind of [`Work`] on a queue is *runnable*, or is blocked until a [`Wake`]. Applying a command makes the
//! work of the queues that it changed runnable, whatever it was blocked on. A wake is therefore needed only for
//! a cause outside the queue. Running work that has nothing to do is harmless.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound;

use bbq_types::{QueueId, Timestamp};

/// Background work that is done queue by queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Work {
    Dispatch,
    MoveDeadLetters,
    Expire,
    Trim,
    PageOut,
}

const WORK_KINDS: usize = Work::PageOut as usize + 1;

/// An event that may unblock work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wake {
    /// Another queue has changed.
    Queue(QueueId),
    /// A queue was created, updated or deleted, or the quotas were reloaded.
    Catalog,
    /// Some kind of state takes less memory than before.
    Memory,
    /// The lease of a suspect has ended, so its worker can take one from another queue.
    SuspectReleased,
    /// The pager has caught up.
    Pager,
    /// A checkpoint has made room in the memtable.
    Checkpoint,
    /// The component that does the work can start another disk read. It wakes one queue at a time.
    ReadSlot,
    /// The checkpoint interval has passed. This stands for changes that nothing reports, such as free disk space.
    Tick,
}

#[derive(Debug, Default)]
pub(crate) struct Waits {
    runnable: [RoundRobinSet; WORK_KINDS],
    /// The queues that [`Self::wake_one`] has chosen. They run first, or a queue that has just had its turn could
    /// take what they were woken for, again and again.
    chosen: [VecDeque<QueueId>; WORK_KINDS],
    /// No set is empty.
    blocked: BTreeMap<(Wake, Work), RoundRobinSet>,
    timers: BTreeSet<(Timestamp, Work, QueueId)>,
    /// The time of each entry in `timers`.
    timer_of: HashMap<(Work, QueueId), Timestamp>,
}

impl Waits {
    pub(crate) fn make_runnable(&mut self, work: Work, queue: QueueId) {
        self.runnable[work as usize].queues.insert(queue);
    }

    /// Takes the next queue for `work`, round-robin.
    pub(crate) fn next_runnable(&mut self, work: Work) -> Option<QueueId> {
        let runnable = &mut self.runnable[work as usize];
        let mut chosen = std::iter::from_fn(|| self.chosen[work as usize].pop_front());
        chosen.find(|queue| runnable.queues.remove(queue)).or_else(|| runnable.pop_next())
    }

    pub(crate) fn runnable_count(&self, work: Work) -> usize {
        self.runnable[work as usize].queues.len()
    }

    /// Records that `work` has seen every change to its queue so far, including its own.
    pub(crate) fn finish(&mut self, work: Work, queue: QueueId) {
        self.runnable[work as usize].queues.remove(&queue);
    }

    /// Has `wake` make `work` runnable. It can wait for several wakes.
    pub(crate) fn block(&mut self, work: Work, queue: QueueId, wake: Wake) {
        self.blocked.entry((wake, work)).or_default().queues.insert(queue);
    }

    /// Whether `wake` has not happened since `work` was blocked on it.
    pub(crate) fn is_blocked(&self, work: Work, queue: QueueId, wake: Wake) -> bool {
        self.blocked.get(&(wake, work)).is_some_and(|waiting| waiting.queues.contains(&queue))
    }

    pub(crate) fn has_blocked(&self, work: Work, wake: Wake) -> bool {
        self.blocked.contains_key(&(wake, work))
    }

    /// Makes all work runnable that waits for `wake`.
    pub(crate) fn wake(&mut self, wake: Wake) {
        while let Some((&key @ (_, work), _)) =
            self.blocked.range((wake, Work::Dispatch)..=(wake, Work::PageOut)).next()
        {
            let queues = self.blocked.remove(&key).unwrap_or_default().queues;
            self.runnable[work as usize].queues.extend(queues);
        }
    }

    /// Makes `work` runnable for the next queue that waits for `wake`.
    pub(crate) fn wake_one(&mut self, work: Work, wake: Wake) {
        let Some(waiting) = self.blocked.get_mut(&(wake, work)) else { return };
        let queue = waiting.pop_next();
        self.runnable[work as usize].queues.extend(queue);
        self.chosen[work as usize].extend(queue);
        if waiting.queues.is_empty() {
            self.blocked.remove(&(wake, work));
        }
    }

    /// Makes `work` runnable at `at`, instead of any time given earlier. `None` only cancels that.
    pub(crate) fn set_timer(&mut self, work: Work, queue: QueueId, at: Option<Timestamp>) {
        if !self.timers.is_empty()
            && let Some(old) = self.timer_of.remove(&(work, queue))
        {
            self.timers.remove(&(old, work, queue));
        }
        if let Some(at) = at {
            self.timer_of.insert((work, queue), at);
            self.timers.insert((at, work, queue));
        }
    }

    /// When [`Self::fire_timers`] next has work.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.timers.first().map(|&(at, ..)| at)
    }

    pub(crate) fn fire_timers(&mut self, now: Timestamp) {
        while let Some(&(_, work, queue)) = self.timers.first().filter(|&&(at, ..)| at <= now) {
            self.set_timer(work, queue, None);
            self.make_runnable(work, queue);
        }
    }
}

/// A set of queues that are served in cyclic id order, so that low ids cannot starve high ones.
#[derive(Debug, Default)]
struct RoundRobinSet {
    queues: BTreeSet<QueueId>,
    last_served: QueueId,
}

impl RoundRobinSet {
    /// Removes the first queue after the one served last, wrapping around.
    fn pop_next(&mut self) -> Option<QueueId> {
        let after = self.queues.range((Bound::Excluded(self.last_served), Bound::Unbounded)).next();
        self.last_served = after.or_else(|| self.queues.first()).copied()?;
        self.queues.remove(&self.last_served);
        Some(self.last_served)
    }
}
