//! The activity of the last hour, for charts. It exists only in the leader's memory.
//!
//! Each interval keeps a total, and the counts of the busiest queues. The total leaves out dead-letter queues,
//! whose messages no worker is expected to take. Depths are not stored: a reader works back from the current depth
//! through each interval's change.
//!
//! Invariant: the past intervals take at most 1 MiB, however many queues there are.

use std::collections::{HashMap, VecDeque};

use bbq_types::{Millis, QueueId, Timestamp};

/// The length of an interval.
pub const HISTORY_INTERVAL: Millis = Millis::seconds(10);
const INTERVALS_MAX: u64 = 360;
/// The most queues whose counts a past interval keeps.
const QUEUES_MAX: usize = 128;

/// The activity of one interval. The counts saturate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) published: u32,
    pub(crate) acked: u32,
    pub(crate) failed: u32,
    pub(crate) depth_change: i32,
}

impl Counts {
    fn plus(self, other: Self) -> Self {
        Self {
            published: self.published.saturating_add(other.published),
            acked: self.acked.saturating_add(other.acked),
            failed: self.failed.saturating_add(other.failed),
            depth_change: self.depth_change.saturating_add(other.depth_change),
        }
    }

    fn weight(self) -> u64 {
        [self.published, self.acked, self.failed, self.depth_change.unsigned_abs()]
            .map(u64::from)
            .iter()
            .sum()
    }
}

/// The activity of one queue since the queue was last counted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recount {
    pub(crate) own: Counts,
    /// The queue's contribution to the total.
    pub(crate) total: Counts,
}

/// One interval of a [`StatsHistory`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryPoint {
    pub start: Timestamp,
    pub published: u64,
    pub acked: u64,
    pub failed: u64,
    /// The number of messages at the end of the interval.
    pub depth: u64,
}

/// The last hour of some or all queues.
#[derive(Clone, Debug, Default)]
pub struct StatsHistory {
    /// Oldest first.
    pub points: Vec<HistoryPoint>,
    /// Whether the counts of one of the queues may have been dropped.
    pub is_incomplete: bool,
}

#[derive(Debug)]
struct PastInterval {
    number: u64,
    total: Counts,
    queues: Box<[(QueueId, Counts)]>,
    is_truncated: bool,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    /// The number of the first interval since this node became leader.
    first: u64,
    /// The intervals that had any activity, oldest first.
    past: VecDeque<PastInterval>,
    current_number: u64,
    current: HashMap<QueueId, Counts>,
    current_total: Counts,
}

fn interval_number(at: Timestamp) -> u64 {
    at.0 / HISTORY_INTERVAL.0
}

impl History {
    pub(crate) fn starting_at(now: Timestamp) -> Self {
        Self { first: interval_number(now), current_number: interval_number(now), ..Self::default() }
    }

    pub(crate) fn record(&mut self, now: Timestamp, queue: QueueId, recount: Recount) {
        if interval_number(now) > self.current_number {
            self.end_interval();
            self.current_number = interval_number(now);
        }
        self.current_total = self.current_total.plus(recount.total);
        if recount.own != Counts::default() {
            let sum = self.current.entry(queue).or_default();
            *sum = sum.plus(recount.own);
        }
    }

    fn end_interval(&mut self) {
        let mut queues: Vec<_> = std::mem::take(&mut self.current).into_iter().collect();
        let total = std::mem::take(&mut self.current_total);
        let is_truncated = queues.len() > QUEUES_MAX;
        if is_truncated {
            queues.select_nth_unstable_by_key(QUEUES_MAX, |(_, counts)| std::cmp::Reverse(counts.weight()));
            queues.truncate(QUEUES_MAX);
        }
        let number = self.current_number;
        while self.past.pop_front_if(|oldest| oldest.number + INTERVALS_MAX <= number).is_some() {}
        self.past.push_back(PastInterval { number, total, queues: queues.into(), is_truncated });
    }

    /// The sum of `queues`, which must be sorted, or else the total. `depth` is the current depth of the same queues.
    pub(crate) fn read(&self, now: Timestamp, queues: Option<&[QueueId]>, mut depth: u64) -> StatsHistory {
        let is_selected = |id: &QueueId| queues.is_none_or(|queues| queues.binary_search(id).is_ok());
        let current = self.current.iter().filter(|(id, _)| is_selected(id)).map(|(_, &counts)| counts);
        let current = queues.map_or(self.current_total, |_| current.fold(Counts::default(), Counts::plus));
        let mut by_number = HashMap::from([(self.current_number, current)]);
        let last = interval_number(now);
        let mut history = StatsHistory::default();
        let first = self.first.max((last + 1).saturating_sub(INTERVALS_MAX));
        for interval in self.past.iter().filter(|interval| interval.number >= first) {
            let selected =
                || interval.queues.iter().filter(|(id, _)| is_selected(id)).map(|&(_, counts)| counts);
            let counts = queues.map_or(interval.total, |_| selected().fold(Counts::default(), Counts::plus));
            history.is_incomplete |=
                interval.is_truncated && queues.is_some_and(|queues| selected().count() < queues.len());
            by_number.insert(interval.number, counts);
        }
        for number in (first..=last).rev() {
            let Counts { published, acked, failed, depth_change } =
                by_number.remove(&number).unwrap_or_default();
            let [published, acked, failed] = [published, acked, failed].map(u64::from);
            history.points.push(HistoryPoint {
                start: Timestamp(number * HISTORY_INTERVAL.0),
                published,
                acked,
                failed,
                depth,
            });
            depth = depth.saturating_add_signed(-i64::from(depth_change));
        }
        history.points.reverse();
        history
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn published(count: u16) -> Recount {
        let own = Counts { published: count.into(), depth_change: count.into(), ..Counts::default() };
        Recount { own, total: own }
    }

    #[test]
    fn idle_intervals_keep_the_depth_and_count_nothing() {
        let mut history = History::starting_at(Timestamp(0));
        history.record(Timestamp(1), QueueId(1), published(3));
        history.record(Timestamp(25_000), QueueId(1), published(2));
        history.record(Timestamp(25_000), QueueId(2), published(9));
        let points = history.read(Timestamp(30_000), Some(&[QueueId(1)]), 5).points;
        let points: Vec<_> = points.iter().map(|point| (point.published, point.depth)).collect();
        assert_eq!(points, [(3, 3), (0, 3), (2, 5), (0, 5)]);
    }

    #[test]
    fn memory_is_bounded_and_the_total_stays_exact() {
        let mut history = History::starting_at(Timestamp(0));
        let now = Timestamp(400 * HISTORY_INTERVAL.0);
        for at in (0..=now.0).step_by(10_000) {
            (1..=200)
                .for_each(|queue| history.record(Timestamp(at), QueueId(queue.into()), published(queue)));
        }
        assert!(
            history
                .past
                .iter()
                .map(|interval| size_of_val(&*interval.queues) + size_of::<PastInterval>())
                .sum::<usize>()
                <= 1 << 20
        );
        let all = history.read(now, None, 0);
        assert!(
            all.points.len() == 360
                && all.points.iter().all(|point| point.published == 20_100)
                && !all.is_incomplete
        );
        assert!(!history.read(now, Some(&[QueueId(200)]), 0).is_incomplete);
        assert!(history.read(now, Some(&[QueueId(1)]), 0).is_incomplete);
    }
}
