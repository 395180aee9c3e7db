//! Copies the stats of all queues for watchers.
//!
//! A pass begins only when a watcher waits for it. All watchers share the copy, so a thousand cost as much as one.
//! A pass over many queues takes several steps, and calls are served in between.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bbq_engine::Queue;
use bbq_types::{Overflow, QueueId, QueueName, Sequence, Timestamp};
use futures_util::FutureExt as _;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::admin::peek::first_due;
use super::clock::ClockView;
use super::error::BrokerError;
use super::state::State;
use super::usage::StatsRow;

/// The least time between the beginnings of two passes: the shortest interval of a watcher.
const SPACING: Duration = Duration::from_millis(100);
/// Queues copied at once: less than a millisecond's work.
const STEP: usize = 2048;
/// Between two steps.
const PAUSE: Duration = Duration::from_millis(5);

/// All queues, as one pass found them.
#[derive(Debug, Default)]
pub struct Stats {
    /// When the pass began.
    pub at: Timestamp,
    /// By name.
    rows: Vec<StatsRow>,
}

/// A watcher's view of the stats.
#[derive(Clone)]
pub struct Watch {
    opened: Timestamp,
    copies: watch::Receiver<Arc<Stats>>,
    /// Is told when a copy is waited for.
    wanted: Arc<Notify>,
    ended: watch::Receiver<()>,
    stopped: Arc<OnceLock<BrokerError>>,
}

impl Stats {
    #[must_use]
    pub fn named(&self, name: &QueueName) -> Option<&StatsRow> {
        self.rows.binary_search_by(|row| row.name.cmp(name)).ok().and_then(|place| self.rows.get(place))
    }

    /// The queues whose name begins so, by name.
    pub fn prefixed<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a StatsRow> {
        let first = self.rows.partition_point(|row| row.name.as_str() < prefix);
        self.rows.iter().skip(first).take_while(move |row| row.name.as_str().starts_with(prefix))
    }
}

impl Watch {
    pub(super) fn opened_at(&self, opened: Timestamp) -> Self {
        Self { opened, ..self.clone() }
    }

    /// The stats of a pass that began after `after` and after the watch was opened. Cancel safe.
    ///
    /// # Errors
    /// If the broker is draining or has stopped.
    pub async fn stats(&mut self, after: Option<Timestamp>) -> Result<Arc<Stats>, BrokerError> {
        loop {
            let stats = Arc::clone(&self.copies.borrow_and_update());
            if stats.at >= self.opened && after.is_none_or(|after| stats.at > after) {
                return Ok(stats);
            }
            self.wanted.notify_one();
            if self.copies.changed().await.is_err() {
                return Err(self.stopped());
            }
        }
    }

    /// Waits until `at`. Cancel safe.
    ///
    /// # Errors
    /// If the broker is draining or has stopped.
    pub async fn until(&mut self, at: Instant) -> Result<(), BrokerError> {
        tokio::select! {
            biased;
            // Nothing is ever sent there.
            _ = self.ended.changed() => Err(self.stopped()),
            () = tokio::time::sleep_until(at) => Ok(()),
        }
    }

    fn stopped(&self) -> BrokerError {
        self.stopped.get().cloned().unwrap_or(BrokerError::Draining)
    }
}

/// The broker's end of all watches.
pub(super) struct StatsCopier {
    /// None once the broker drains.
    senders: Option<(watch::Sender<Arc<Stats>>, watch::Sender<()>)>,
    wanted: Arc<Notify>,
    /// A pass was asked for and has not ended.
    is_wanted: bool,
    begun: Instant,
    due: Instant,
    copy: Stats,
    /// Where the running pass goes on.
    next: Option<QueueName>,
}

impl StatsCopier {
    pub(super) fn new(stopped: Arc<OnceLock<BrokerError>>) -> (Self, Watch) {
        let ((sender, copies), (end, ended)) = (watch::channel(Arc::default()), watch::channel(()));
        let (wanted, now) = (Arc::new(Notify::new()), Instant::now());
        let watch = Watch { opened: Timestamp(0), copies, wanted: Arc::clone(&wanted), ended, stopped };
        let (senders, copy) = (Some((sender, end)), Stats::default());
        (Self { senders, wanted, is_wanted: false, begun: now, due: now, copy, next: None }, watch)
    }

    /// Waits until the next step is due. Cancel safe: a watcher asks only once.
    pub(super) async fn due(&mut self) {
        if !self.is_wanted {
            self.wanted.notified().await;
            self.is_wanted = true;
        }
        tokio::time::sleep_until(self.due).await;
    }

    pub(super) fn end_watches(&mut self) {
        self.senders = None;
    }

    /// Copies some more queues, and shows them once it has all.
    pub(super) fn step(&mut self, now: Timestamp, core: &State) {
        let from = self.next.take();
        if from.is_none() {
            (self.begun, self.copy.at) = (Instant::now(), now);
        }
        let mut queues = core.replica.engine.queues_from(from.as_ref().map_or("", QueueName::as_str));
        self.copy.rows.extend(queues.by_ref().take(STEP).map(|queue| core.stats_of(queue)));
        self.next = queues.next().map(|queue| queue.record().name.clone());
        self.due = Instant::now() + PAUSE;
        if self.next.is_some() {
            return;
        }
        self.due = self.due.max(self.begun + SPACING);
        // A watcher that needs a newer copy asks again.
        self.is_wanted = false;
        let _ = self.wanted.notified().now_or_never();
        let copy = std::mem::take(&mut self.copy);
        if let Some((sender, _)) = &self.senders {
            sender.send_replace(Arc::new(copy));
        }
    }
}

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
pub(super) fn show(core: &State, sender: &QueueMetricsSender) {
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
    let due = first_due(queue).map(|(sequence, _)| sequence);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_watcher_is_served_although_other_work_came_first() {
        let (mut copier, mut watch) = StatsCopier::new(Arc::default());
        copier.due += SPACING;
        assert!(watch.stats(Some(Timestamp(0))).now_or_never().is_none());
        assert!(copier.due().now_or_never().is_none(), "it is too early");
        tokio::time::timeout(2 * SPACING, copier.due()).await.expect("the watcher still waits");
    }
}
