//! Each queue's histograms of how long its messages wait, and how long consumers take to settle them.
//!
//! Invariant: at most `broker.queues_in_metrics` queues have histograms.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::time::Duration;

use bbq_engine::{EndedLease, LeaseEnd, Queue};
use bbq_types::{Millis, QueueId, QueueName, StoredMessage, SubQueue, Timestamp};

/// The inclusive upper bounds of the buckets, in milliseconds. They are few, because each is a series per queue.
const BOUNDS: [u64; 13] =
    [5, 25, 100, 250, 1_000, 2_500, 10_000, 30_000, 60_000, 300_000, 900_000, 3_600_000, 21_600_000];

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Histogram {
    /// Not cumulative. The last bucket has no upper bound.
    counts: [u64; BOUNDS.len() + 1],
    sum_ms: u64,
}

impl Histogram {
    pub(crate) fn record(&mut self, Millis(duration): Millis) {
        self.counts[BOUNDS.partition_point(|&bound| bound < duration)] += 1;
        self.sum_ms = self.sum_ms.saturating_add(duration);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (count, more) in self.counts.iter_mut().zip(other.counts) {
            *count += more;
        }
        self.sum_ms = self.sum_ms.saturating_add(other.sum_ms);
    }

    /// Appends its series in the Prometheus text format. An empty histogram has none, so idle queues cost nothing.
    pub(crate) fn write(&self, text: &mut String, metric: &str, queue: &QueueName) {
        let total: u64 = self.counts.iter().sum();
        if total == 0 {
            return;
        }
        let seconds = |millis| Duration::from_millis(millis).as_secs_f64();
        let mut cumulative = 0;
        for (bound, count) in BOUNDS.into_iter().zip(self.counts) {
            cumulative += count;
            let _ =
                writeln!(text, "{metric}_bucket{{queue=\"{queue}\",le=\"{}\"}} {cumulative}", seconds(bound));
        }
        let _ = writeln!(text, "{metric}_bucket{{queue=\"{queue}\",le=\"+Inf\"}} {total}");
        let _ = writeln!(text, "{metric}_sum{{queue=\"{queue}\"}} {}", seconds(self.sum_ms));
        let _ = writeln!(text, "{metric}_count{{queue=\"{queue}\"}} {total}");
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QueueLatency {
    /// From becoming ready until the delivery.
    pub(crate) wait: Histogram,
    /// From the delivery until the ack or nack.
    pub(crate) processing: Histogram,
}

/// The histograms of the queues that have metrics.
#[derive(Debug)]
pub(crate) struct Latencies {
    queues: HashMap<QueueId, QueueLatency>,
    queues_max: usize,
}

impl Latencies {
    pub(crate) fn new(queues_max: usize) -> Self {
        Self { queues: HashMap::new(), queues_max }
    }

    pub(crate) fn get(&self, queue: QueueId) -> QueueLatency {
        self.queues.get(&queue).copied().unwrap_or_default()
    }

    /// `None` if the queue has no histograms, and there is no room for more.
    pub(crate) fn get_mut(&mut self, queue: QueueId) -> Option<&mut QueueLatency> {
        if self.queues.len() < self.queues_max {
            Some(self.queues.entry(queue).or_default())
        } else {
            self.queues.get_mut(&queue)
        }
    }

    /// Gives histograms to as many of `queues` as the limit allows, and drops all others.
    pub(crate) fn select(&mut self, queues: impl Iterator<Item = QueueId>) {
        self.queues = queues.take(self.queues_max).map(|id| (id, self.get(id))).collect();
    }

    /// Records the leases that their consumers have settled.
    pub(crate) fn record_settlements(&mut self, ended: &[EndedLease]) {
        for leases in ended.chunk_by(|a, b| a.receipt.queue == b.receipt.queue) {
            let Some(latency) = self.get_mut(leases[0].receipt.queue) else { continue };
            for lease in leases {
                if matches!(lease.end, LeaseEnd::Settled | LeaseEnd::Failed) {
                    latency.processing.record(lease.held_for);
                }
            }
        }
    }
}

/// How long a message that is about to be leased has been ready. `None` if it has come back from a consumer without
/// a backoff, as after a crash, because the time of that is not stored.
pub(crate) fn wait_of(
    queue: &Queue,
    sub_queue: SubQueue,
    message: &StoredMessage,
    now: Timestamp,
) -> Option<Millis> {
    let ready_at = match queue.delivery_state(message.sequence) {
        Some(state) if state.ready_at > Timestamp(0) => state.ready_at,
        Some(state) if state.attempt.0 > 0 => return None,
        _ => first_ready_at(message, delay_of(message, sub_queue, queue.settings().delay), now),
    };
    Some(now.since(ready_at))
}

/// The delay that applies to a message in `sub_queue`, if its queue has `queue_delay`.
pub(crate) fn delay_of(message: &StoredMessage, sub_queue: SubQueue, queue_delay: Millis) -> Millis {
    let envelope = sub_queue.is_delayed().then(|| message.content.envelope()).flatten();
    envelope.map_or(queue_delay, |envelope| envelope.delay.max(queue_delay))
}

/// The time from which the age of a message counts that has been ready: the end of its `delay` or, if it was
/// ready before that, its publish time.
pub(crate) fn first_ready_at(message: &StoredMessage, delay: Millis, now: Timestamp) -> Timestamp {
    Some(message.published_at.after(delay)).filter(|&at| at <= now).unwrap_or(message.published_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_queues_in_the_metrics_have_histograms() {
        let mut latencies = Latencies::new(1);
        assert!(latencies.get_mut(QueueId(2)).is_some());
        assert!(latencies.get_mut(QueueId(1)).is_none());
        latencies.select([QueueId(1), QueueId(2)].into_iter());
        assert!(latencies.get_mut(QueueId(2)).is_none());
        assert!(latencies.get_mut(QueueId(1)).is_some());
    }
}
