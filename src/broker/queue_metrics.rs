//! Metrics for each of the first queues: their contents and their activity.
//!
//! They are separate from the recorded metrics, which never forget. A deleted queue disappears from here.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bbq_engine::Queue;
use bbq_types::{Overflow, QueueId, QueueName, Sequence, Timestamp};
use tokio::sync::watch;

use super::clock::ClockView;
use crate::leader::core::Core;
use crate::leader::core::stats::StatsRow;

/// The first queues by name. Clones are the same one.
#[derive(Clone, Debug)]
pub struct QueueMetrics {
    shown: watch::Receiver<ShownMetrics>,
    read: Arc<Mutex<HashMap<QueueId, HeadTime>>>,
    clock: ClockView,
}

/// Where the broker puts them.
pub(super) type QueueMetricsSender = watch::Sender<ShownMetrics>;

type ShownMetrics = Arc<[QueueRow]>;

/// One queue.
#[derive(Clone, Debug)]
pub(super) struct QueueRow {
    stats: StatsRow,
    takes_dead_letters: bool,
    /// The used fraction of the queue's own limits, if it refuses messages beyond them.
    used: Option<f64>,
    head: Option<Head>,
}

/// Where the first message is that was never leased. Another place means another message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    frontiers: u64,
    blocked: Option<Sequence>,
    due: Option<Sequence>,
}

/// When the message at a head was published, which was read from disk.
#[derive(Clone, Copy, Debug)]
struct HeadTime {
    head: Head,
    published_at: Option<Timestamp>,
    /// The head that was read longest ago is read first.
    round: u64,
}

/// A metric: its name, its type, what it tells, and its value.
type Metric = (&'static str, &'static str, &'static str, fn(&QueueRow) -> Option<f64>);

const METRICS: [Metric; 14] = [
    ("ready", "gauge", "Messages that the next consumer gets", |row| count(row.stats.depth.ready)),
    ("delayed", "gauge", "Messages that wait for their time", |row| count(row.stats.depth.delayed)),
    ("blocked", "gauge", "Messages that wait behind others of their key", |row| {
        count(row.stats.depth.blocked)
    }),
    ("dead", "gauge", "Messages that wait for their dead-letter queue", |row| count(row.stats.depth.dead)),
    ("leased", "gauge", "Messages that a consumer has", |row| count(row.stats.depth.leased)),
    ("bytes", "gauge", "Bytes of all messages", |row| count(row.stats.depth.bytes)),
    ("consumers", "gauge", "Subscriptions and waiting Receive calls", |row| count(row.stats.consumers)),
    ("is_dead_letter_queue", "gauge", "1 if dead letters of other queues go there", |row| {
        count(row.takes_dead_letters.into())
    }),
    ("limit_used_ratio", "gauge", "Which part of max_messages or max_bytes is used", |row| row.used),
    ("published_total", "counter", "Messages that came in", |row| count(row.stats.activity.published)),
    ("delivered_total", "counter", "Deliveries", |row| count(row.stats.activity.delivered)),
    ("redelivered_total", "counter", "Deliveries after the first", |row| {
        count(row.stats.activity.redelivered)
    }),
    ("acked_total", "counter", "Messages that were acked", |row| count(row.stats.activity.acked)),
    ("dead_lettered_total", "counter", "Messages that went to the dead-letter queue", |row| {
        count(row.stats.activity.dead_lettered)
    }),
];

#[expect(
    clippy::cast_precision_loss,
    clippy::unnecessary_wraps,
    reason = "metrics are floating point, and may be missing"
)]
fn count(value: u64) -> Option<f64> {
    Some(value as f64)
}

impl QueueMetrics {
    pub(super) fn channel(clock: ClockView) -> (QueueMetricsSender, Self) {
        let (sender, shown) = watch::channel(ShownMetrics::default());
        (sender, Self { shown, read: Arc::default(), clock })
    }

    /// In Prometheus' text format.
    #[must_use]
    pub fn text(&self) -> String {
        let shown = Arc::clone(&self.shown.borrow());
        let mut text = String::new();
        for (metric, kind, help, value) in METRICS {
            let values = shown.iter().filter_map(|row| Some((row, value(row)?)));
            write(&mut text, (metric, kind, help), values);
        }
        let read = self.read();
        let ages = shown.iter().filter_map(|row| Some((row, self.age(row, &read)?)));
        let help = "How long the oldest message waits that was never delivered";
        write(&mut text, ("oldest_message_age_seconds", "gauge", help), ages);
        text
    }

    /// Nothing while it has to be read.
    fn age(&self, row: &QueueRow, read: &HashMap<QueueId, HeadTime>) -> Option<f64> {
        if row.head.is_none() {
            return Some(0.0);
        }
        let published_at = match row.stats.oldest {
            Some(at) => Some(at),
            None => read.get(&row.stats.id)?.published_at,
        };
        Some(published_at.map_or(0.0, |at| std::time::Duration::from(self.clock.since(at)).as_secs_f64()))
    }

    /// Says when the oldest messages were published that were read from disk a moment ago. Of queues that are not shown, nothing is known.
    pub fn fill(&self, rows: &mut [StatsRow]) {
        let read = self.read();
        for row in
            rows.iter_mut().filter(|row| row.oldest.is_none() && row.depth.ready + row.depth.blocked > 0)
        {
            row.oldest = read.get(&row.id).and_then(|read| read.published_at);
        }
    }

    /// Waits until the queues are shown anew; false once the broker has ended. Cancel safe.
    pub(super) async fn changed(&mut self) -> bool {
        self.shown.changed().await.is_ok()
    }

    /// Queues whose first message has to be read from disk, at most so many.
    pub(super) fn unread(&mut self, most: usize) -> Vec<(QueueId, QueueName, Head)> {
        let shown = Arc::clone(&self.shown.borrow_and_update());
        let mut read = self.read();
        let cold = || shown.iter().filter(|row| row.stats.oldest.is_none());
        let heads: HashMap<QueueId, Head> =
            cold().filter_map(|row| Some((row.stats.id, row.head?))).collect();
        read.retain(|id, _| heads.contains_key(id));
        let is_unread = |id: &QueueId, head: &Head| read.get(id).is_none_or(|read| read.head != *head);
        let unread = cold().filter_map(|row| Some((row.stats.id, row.stats.name.clone(), row.head?)));
        let mut unread: Vec<_> = unread.filter(|(id, _, head)| is_unread(id, head)).collect();
        unread.sort_by_key(|(id, ..)| read.get(id).map_or(0, |read| read.round));
        unread.truncate(most);
        unread
    }

    /// The message at a head was published then, if it was still there.
    pub(super) fn note(&self, (queue, head): (QueueId, Head), published_at: Option<Timestamp>, round: u64) {
        self.read().insert(queue, HeadTime { head, published_at, round });
    }

    fn read(&self) -> MutexGuard<'_, HashMap<QueueId, HeadTime>> {
        self.read.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn write<'a>(
    text: &mut String,
    (metric, kind, help): (&str, &str, &str),
    values: impl Iterator<Item = (&'a QueueRow, f64)>,
) {
    // A string takes everything.
    let _ = writeln!(text, "# HELP bbq_queue_{metric} {help}\n# TYPE bbq_queue_{metric} {kind}");
    for (row, value) in values {
        let _ = writeln!(text, "bbq_queue_{metric}{{queue=\"{}\"}} {value}", row.stats.name);
    }
}

/// Shows the first queues as they are now.
pub(super) fn show(core: &Core, sender: &QueueMetricsSender) {
    let engine = &core.replica.engine;
    let rows = engine.queues_from("").take(core.settings.queues_in_metrics).map(|queue| QueueRow {
        stats: core.stats_of(queue),
        takes_dead_letters: engine.is_dead_letter_queue(&queue.record().name),
        used: used(queue),
        head: head(queue),
    });
    // Nobody may be looking.
    sender.send_replace(rows.collect());
}

/// Another node leads, and shows them.
pub(super) fn clear(sender: &QueueMetricsSender) {
    sender.send_replace(ShownMetrics::default());
}

fn head(queue: &Queue) -> Option<Head> {
    let blocked = queue.blocked_from(Sequence(0)).next().map(|(sequence, ..)| sequence);
    let due = crate::leader::peek::first_due(queue).map(|(sequence, _)| sequence);
    let mut sub_queues = queue.record().sub_queues.non_empty().peekable();
    if sub_queues.peek().is_none() && blocked.is_none() && due.is_none() {
        return None;
    }
    // Each only grows, so the sum changes when one does.
    Some(Head {
        frontiers: sub_queues.map(|(_, sub_queue)| sub_queue.cursor.0).fold(0, u64::wrapping_add),
        blocked,
        due,
    })
}

#[expect(clippy::cast_precision_loss, reason = "a part of a limit is an estimate")]
fn used(queue: &Queue) -> Option<f64> {
    let (limits, depth) = (queue.settings().limits(), queue.depth());
    if limits.overflow == Overflow::DropOldest {
        return None;
    }
    let parts = [(depth.messages(), limits.messages), (depth.bytes, limits.bytes)];
    let parts = parts.into_iter().filter(|(_, limit)| *limit > 0);
    parts.map(|(used, limit)| used as f64 / limit as f64).reduce(f64::max)
}
