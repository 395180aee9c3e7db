//! Deadlines of leases and ends of delays, earliest first.
//!
//! Each queue has its own, so a queue that is deleted takes them with it at once, however many there are.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{QueueId, Sequence, Timestamp};

/// The times at which something of one queue ends.
type OfQueue = BTreeSet<(Timestamp, Sequence)>;

/// How many queues keep their set though it is empty: one that leases a message at a time would make it anew for each.
const EMPTY_MAX: usize = 1024;

/// All times that something ends. Insert, remove and pop are O(log n) in what is leased and delayed.
#[derive(Debug, Default)]
pub(super) struct Timers {
    queues: BTreeMap<QueueId, OfQueue>,
    /// The first of each queue.
    firsts: BTreeSet<(Timestamp, QueueId)>,
}

impl PartialEq for Timers {
    fn eq(&self, other: &Self) -> bool {
        let all = |timers: &Self| {
            let queues = timers.queues.iter().filter(|(_, timers)| !timers.is_empty());
            queues.map(|(&queue, timers)| (queue, timers.clone())).collect::<Vec<_>>()
        };
        self.firsts == other.firsts && all(self) == all(other)
    }
}

impl Timers {
    pub(super) fn first(&self) -> Option<Timestamp> {
        self.firsts.first().map(|&(at, _)| at)
    }

    pub(super) fn insert(&mut self, at: Timestamp, queue: QueueId, sequence: Sequence) {
        let timers = self.queues.entry(queue).or_default();
        let first = timers.first().map(|&(at, _)| at);
        timers.insert((at, sequence));
        if first.is_none_or(|first| at < first) {
            self.move_first(queue, first, Some(at));
        }
    }

    pub(super) fn remove(&mut self, at: Timestamp, queue: QueueId, sequence: Sequence) {
        let Some(timers) = self.queues.get_mut(&queue) else { return };
        let first = timers.first().map(|&(at, _)| at);
        timers.remove(&(at, sequence));
        let next = timers.first().map(|&(at, _)| at);
        if next.is_none() && self.queues.len() > EMPTY_MAX {
            self.queues.remove(&queue);
        }
        if next != first {
            self.move_first(queue, first, next);
        }
    }

    fn move_first(&mut self, queue: QueueId, from: Option<Timestamp>, to: Option<Timestamp>) {
        if let Some(from) = from {
            self.firsts.remove(&(from, queue));
        }
        self.firsts.extend(to.map(|to| (to, queue)));
    }

    /// The earliest that is due at `now`; it stays until it is removed.
    pub(super) fn due(&self, now: Timestamp) -> Option<(QueueId, Sequence)> {
        let &(_, queue) = self.firsts.first().filter(|&&(at, _)| at <= now)?;
        let &(_, sequence) = self.queues.get(&queue)?.first()?;
        Some((queue, sequence))
    }

    /// All that are due at `now`, queue by queue.
    pub(super) fn all_due(&self, now: Timestamp) -> impl Iterator<Item = (QueueId, Sequence)> {
        let queues = self.firsts.iter().take_while(move |&&(at, _)| at <= now);
        queues.flat_map(move |&(_, queue)| {
            let timers = self.queues.get(&queue).into_iter().flatten();
            timers.take_while(move |&&(at, _)| at <= now).map(move |&(_, sequence)| (queue, sequence))
        })
    }

    /// Takes all of a queue that is deleted.
    pub(super) fn take(&mut self, queue: QueueId) -> OfQueue {
        let timers = self.queues.remove(&queue).unwrap_or_default();
        if let Some(&(at, _)) = timers.first() {
            self.firsts.remove(&(at, queue));
        }
        timers
    }
}
