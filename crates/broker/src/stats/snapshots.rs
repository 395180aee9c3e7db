//! Per-queue statistics for two readers: watch streams ([`Watch`]) and Prometheus ([`QueueMetrics`]).
//!
//! Both read snapshots that the broker task publishes. A watch snapshot is built only on demand and is shared
//! by all watchers. It is built a few thousand queues at a time, so that requests are served in between.
//!
//! The global metrics recorder never forgets a series. The per-queue metrics therefore bypass it, so that a
//! deleted queue disappears from them.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bbq_api::metric_specs;
use bbq_engine::{Depth, Queue};
use bbq_store::{Lookup, Store};
use bbq_types::{
    Overflow, Priority, QueueId, QueueName, QueueOrigin, Sequence, StoredMessage, SubQueue, SubQueueId,
    SubQueueRecord, Timestamp, TopicName,
};
use futures_util::FutureExt as _;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::activity::Activity;
use super::latency::{QueueLatency, delay_of, first_ready_at};
use super::removals::{RemovalReason, UNROUTABLE};
use crate::accounts::DiskUse;
use crate::clock::ClockView;
use crate::cron::status::{OverrunRow, ScheduleMetrics};
use crate::error::BrokerError;
use crate::state::State;
use crate::stats::queue_view::CircuitView;
use crate::stats::queue_view::HoldCounts;

/// The minimum time between the starts of two snapshots, and hence the shortest watch interval.
const SNAPSHOT_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The number of queues that one step of the event loop copies into the snapshot. Copying that many takes
/// under a millisecond.
const QUEUES_PER_STEP: usize = 2048;
/// How many namespaces have metrics of their share of the disk.
const NAMESPACES_IN_METRICS: usize = 100;
/// The pause between two steps.
const STEP_PAUSE: Duration = Duration::from_millis(5);

/// A snapshot of the statistics of all queues.
#[derive(Debug, Default)]
pub struct Stats {
    /// When the snapshot was started.
    pub at: Timestamp,
    /// Sorted by queue name.
    rows: Vec<StatsRow>,
}

/// The statistics of one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatsRow {
    /// Ids are never reused, so the id distinguishes a recreated queue from its predecessor.
    pub id: QueueId,
    pub name: QueueName,
    pub origin: QueueOrigin,
    pub created_at: Timestamp,
    pub depth: Depth,
    /// The number of Subscribe streams and pending Receive calls.
    pub consumers: u64,
    /// When the oldest waiting message first became ready; see `Handle::oldest`. `None` if there is no such
    /// message, or if it has to be read from disk.
    pub oldest: Option<Timestamp>,
    pub activity: Activity,
    pub circuit: Option<CircuitView>,
    /// The number of backlogs of fairness keys.
    pub waiting_keys: u64,
    pub holds: HoldCounts,
    pub is_paused: bool,
}

impl StatsRow {
    fn new(state: &State, queue: &Queue) -> Self {
        let record = queue.record();
        Self {
            id: record.id,
            name: record.name.clone(),
            origin: record.origin,
            created_at: record.created_at,
            depth: queue.depth(),
            consumers: state.consumer_count(record.id),
            oldest: oldest_publish_time(queue, state.store(), state.engine().record().now),
            activity: state.statistics().activity(record.id),
            circuit: CircuitView::of(record),
            waiting_keys: queue.own_lane_count() as u64,
            holds: HoldCounts::of(queue, state.engine().record().now),
            is_paused: record.settings.paused,
        }
    }
}

/// Computes [`StatsRow::oldest`] without reading from disk.
fn oldest_publish_time(queue: &Queue, store: &Store, now: Timestamp) -> Option<Timestamp> {
    let mut oldest = queue.oldest_waiting().find_map(|oldest| oldest.since);
    let mut include = |sub_queue, message: &StoredMessage| {
        let at = first_ready_at(message, delay_of(message, sub_queue, queue.settings().delay), now);
        oldest = oldest.into_iter().chain([at]).min();
    };
    let tracked = queue
        .oldest_waiting()
        .filter(|oldest| oldest.since.is_none())
        .map(|oldest| (oldest.sub_queue, oldest.sequence));
    let blocked =
        queue.blocked_from(Sequence(0)).next().map(|(sequence, ..)| (SubQueue::default(), sequence));
    for (sub_queue, sequence) in tracked.chain(blocked) {
        match store.lookup(SubQueueId::new(queue.record().id, sub_queue), sequence) {
            Lookup::Hot(message) => include(sub_queue, &message),
            Lookup::Cold | Lookup::Gone => return None,
        }
    }
    for (priority, record) in ready_sub_queues(queue) {
        let id = SubQueueId::new(queue.record().id, SubQueue::of(priority));
        if record.cursor < store.cold_end(id) {
            return None;
        }
        let first =
            store.hot_from(id, record.cursor).find(|message| !queue.is_deleted(priority, message.sequence));
        if let Some(first) = first.filter(|first| !queue.is_held_back(first.sequence)) {
            include(id.sub_queue, &first);
        }
    }
    oldest
}

/// The sub-queues that may have ready untracked messages.
fn ready_sub_queues(queue: &Queue) -> impl Iterator<Item = (Priority, SubQueueRecord)> {
    queue.record().sub_queues.non_empty().filter(|(_, record)| !queue.is_held_back(record.cursor))
}

/// A watcher's handle for requesting snapshots.
#[derive(Clone)]
pub struct Watch {
    opened: Timestamp,
    snapshots: watch::Receiver<Arc<Stats>>,
    /// Notified to request a new snapshot.
    requested: Arc<Notify>,
    ended: watch::Receiver<()>,
    stop_reason: Arc<OnceLock<BrokerError>>,
}

impl Stats {
    #[must_use]
    pub fn find_by_name(&self, name: &QueueName) -> Option<&StatsRow> {
        self.rows.binary_search_by(|row| row.name.cmp(name)).ok().and_then(|index| self.rows.get(index))
    }

    /// The queues whose names start with `prefix`, in name order.
    pub fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a StatsRow> {
        let first = self.rows.partition_point(|row| row.name.as_str() < prefix);
        self.rows.iter().skip(first).take_while(move |row| row.name.as_str().starts_with(prefix))
    }
}

impl Watch {
    pub(crate) fn opened_at(&self, opened: Timestamp) -> Self {
        Self { opened, ..self.clone() }
    }

    /// Waits for a snapshot that was started later than `after`, and no earlier than this watch was opened.
    /// Cancel safe.
    ///
    /// # Errors
    /// If the broker is draining or has stopped.
    pub async fn stats(&mut self, after: Option<Timestamp>) -> Result<Arc<Stats>, BrokerError> {
        loop {
            let stats = Arc::clone(&self.snapshots.borrow_and_update());
            if stats.at >= self.opened && after.is_none_or(|after| stats.at > after) {
                return Ok(stats);
            }
            self.requested.notify_one();
            if self.snapshots.changed().await.is_err() {
                return Err(self.stop_error());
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
            // Nothing is ever sent on this channel; it only closes.
            _ = self.ended.changed() => Err(self.stop_error()),
            () = tokio::time::sleep_until(at) => Ok(()),
        }
    }

    fn stop_error(&self) -> BrokerError {
        self.stop_reason.get().cloned().unwrap_or(BrokerError::Draining)
    }
}

/// Builds the snapshots for all watchers, inside the broker task.
pub(crate) struct StatsPublisher {
    /// `None` once the broker is draining.
    senders: Option<(watch::Sender<Arc<Stats>>, watch::Sender<()>)>,
    requested: Arc<Notify>,
    /// A snapshot was requested and is not complete yet.
    is_requested: bool,
    snapshot_started_at: Instant,
    next_step_at: Instant,
    snapshot: Stats,
    /// The queue at which the snapshot in progress continues.
    next_queue: Option<QueueName>,
}

impl StatsPublisher {
    pub(crate) fn new(stop_reason: Arc<OnceLock<BrokerError>>) -> (Self, Watch) {
        let (sender, snapshots) = watch::channel(Arc::default());
        let (end, ended) = watch::channel(());
        let requested = Arc::new(Notify::new());
        let now = Instant::now();
        let watch =
            Watch { opened: Timestamp(0), snapshots, requested: Arc::clone(&requested), ended, stop_reason };
        let senders = Some((sender, end));
        let snapshot = Stats::default();
        (
            Self {
                senders,
                requested,
                is_requested: false,
                snapshot_started_at: now,
                next_step_at: now,
                snapshot,
                next_queue: None,
            },
            watch,
        )
    }

    /// Waits until the next step is due. Cancel safe: a watcher's request is remembered across calls.
    pub(crate) async fn wait_until_due(&mut self) {
        if !self.is_requested {
            self.requested.notified().await;
            self.is_requested = true;
        }
        tokio::time::sleep_until(self.next_step_at).await;
    }

    pub(crate) fn end_watches(&mut self) {
        self.senders = None;
    }

    /// Copies the next queues into the snapshot, and publishes it once it is complete.
    pub(crate) fn extend_snapshot(&mut self, now: Timestamp, state: &State) {
        let from = self.next_queue.take();
        if from.is_none() {
            (self.snapshot_started_at, self.snapshot.at) = (Instant::now(), now);
        }
        let mut queues = state.engine().queues_from(from.as_ref().map_or("", QueueName::as_str));
        self.snapshot
            .rows
            .extend(queues.by_ref().take(QUEUES_PER_STEP).map(|queue| StatsRow::new(state, queue)));
        self.next_queue = queues.next().map(|queue| queue.record().name.clone());
        self.next_step_at = Instant::now() + STEP_PAUSE;
        if self.next_queue.is_some() {
            return;
        }
        self.next_step_at = self.next_step_at.max(self.snapshot_started_at + SNAPSHOT_INTERVAL_MIN);
        // Discard pending requests; a watcher that needs a newer snapshot asks again.
        self.is_requested = false;
        let _ = self.requested.notified().now_or_never();
        let snapshot = std::mem::take(&mut self.snapshot);
        if let Some((sender, _)) = &self.senders {
            sender.send_replace(Arc::new(snapshot));
        }
    }
}

/// The metrics of the first `broker.queues_in_metrics` queues, and as many topics, in name order. Clones
/// share their data.
#[derive(Clone, Debug)]
pub struct QueueMetrics {
    snapshot: watch::Receiver<MetricsSnapshot>,
    head_times: Arc<Mutex<HashMap<QueueId, HeadTime>>>,
    clock: ClockView,
}

pub(crate) type QueueMetricsSender = watch::Sender<MetricsSnapshot>;

#[derive(Clone, Debug, Default)]
pub(crate) struct MetricsSnapshot {
    queues: Arc<[QueueRow]>,
    /// Each topic with the number of its messages that matched no binding.
    topics: Arc<[(TopicName, u64)]>,
    /// The namespaces with the largest backlogs.
    backlogs: Arc<[DiskUse]>,
    schedules: Arc<ScheduleMetrics>,
}

/// The metrics of one queue.
#[derive(Clone, Debug)]
pub(crate) struct QueueRow {
    stats: StatsRow,
    is_dead_letter_queue: bool,
    is_paused: bool,
    /// The used fraction of the queue's limits; `None` if the queue has no limits or uses DROP_OLDEST.
    limit_used_ratio: Option<f64>,
    /// In messages per second.
    rate_limit: Option<f64>,
    max_in_flight: Option<f64>,
    head: Option<HeadFingerprint>,
    latency: QueueLatency,
}

/// A hash of the positions of the messages that may be a queue's oldest. It changes whenever that message
/// does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HeadFingerprint(u64);

/// The publish time of a queue's oldest message, cached after a disk read.
#[derive(Clone, Copy, Debug)]
struct HeadTime {
    head: HeadFingerprint,
    published_at: Option<Timestamp>,
    /// The round of `refresh_oldest_message_times` in which the message was read. The least recently read
    /// queues go first.
    round: u64,
}

/// A metric, as (name, function that computes the value).
type Metric = (&'static str, fn(&QueueRow) -> Option<f64>);

const METRICS: [Metric; 25] = [
    ("bbq_queue_ready", |row| to_sample(row.stats.depth.ready)),
    ("bbq_queue_scheduled", |row| to_sample(row.stats.depth.scheduled)),
    ("bbq_queue_retrying", |row| to_sample(row.stats.depth.retrying)),
    ("bbq_queue_blocked", |row| to_sample(row.stats.depth.blocked)),
    ("bbq_queue_dead_letter_pending", |row| to_sample(row.stats.depth.dead)),
    ("bbq_queue_leased", |row| to_sample(row.stats.depth.leased)),
    ("bbq_queue_bytes", |row| to_sample(row.stats.depth.bytes)),
    ("bbq_queue_consumers", |row| to_sample(row.stats.consumers)),
    ("bbq_queue_is_dead_letter_queue", |row| to_sample(row.is_dead_letter_queue.into())),
    ("bbq_queue_paused", |row| to_sample(row.is_paused.into())),
    ("bbq_queue_paused_groups", |row| to_sample(row.stats.holds.pauses.into())),
    ("bbq_queue_paused_messages", |row| to_sample(row.stats.holds.paused_messages)),
    ("bbq_queue_limit_used_ratio", |row| row.limit_used_ratio),
    ("bbq_queue_published_total", |row| to_sample(row.stats.activity.published)),
    ("bbq_queue_delivered_total", |row| to_sample(row.stats.activity.delivered)),
    ("bbq_queue_redelivered_total", |row| to_sample(row.stats.activity.redelivered)),
    ("bbq_queue_acked_total", |row| to_sample(row.stats.activity.acked)),
    ("bbq_queue_failed_total", |row| to_sample(row.stats.activity.failed)),
    ("bbq_queue_unhandled_total", |row| to_sample(row.stats.activity.unhandled)),
    ("bbq_queue_waiting_keys", |row| to_sample(row.stats.waiting_keys)),
    ("bbq_queue_rate_limit", |row| row.rate_limit),
    ("bbq_queue_max_in_flight", |row| row.max_in_flight),
    ("bbq_queue_circuit_open", |row| to_sample(row.stats.circuit?.circuit.open.is_some().into())),
    ("bbq_queue_circuit_openings_total", |row| {
        row.stats.circuit.and(to_sample(row.stats.activity.circuit_openings))
    }),
    ("bbq_queue_dead_lettered_total", |row| to_sample(row.stats.activity.dead_lettered)),
];

#[expect(
    clippy::cast_precision_loss,
    clippy::unnecessary_wraps,
    reason = "metrics are floating point, and may be missing"
)]
fn to_sample(value: u64) -> Option<f64> {
    Some(value as f64)
}

impl QueueMetrics {
    pub(crate) fn channel(clock: ClockView) -> (QueueMetricsSender, Self) {
        let (sender, snapshot) = watch::channel(MetricsSnapshot::default());
        (sender, Self { snapshot, head_times: Arc::default(), clock })
    }

    /// Renders the metrics in the Prometheus text format.
    #[must_use]
    pub fn text(&self) -> String {
        let MetricsSnapshot { queues: snapshot, topics, backlogs, schedules } =
            self.snapshot.borrow().clone();
        let mut text = String::new();
        for (metric, value) in METRICS {
            let values = snapshot.iter().filter_map(|row| Some((row, value(row)?)));
            write_metric(&mut text, metric, values);
        }
        let head_times = self.head_times();
        let ages = snapshot.iter().filter_map(|row| Some((row, self.age(row, &head_times)?)));
        write_metric(&mut text, "bbq_queue_oldest_message_age_seconds", ages);
        write_latency_metrics(&mut text, &snapshot);
        write_removal_metrics(&mut text, &snapshot, &topics);
        write_disk_share_metrics(&mut text, &backlogs);
        write_schedule_metrics(&mut text, &schedules);
        text
    }

    /// The age of the oldest message in seconds; `None` until it has been read from disk.
    fn age(&self, row: &QueueRow, head_times: &HashMap<QueueId, HeadTime>) -> Option<f64> {
        if row.head.is_none() {
            return Some(0.0);
        }
        let published_at = match row.stats.oldest {
            Some(at) => Some(at),
            None => head_times.get(&row.stats.id)?.published_at,
        };
        Some(published_at.map_or(0.0, |at| std::time::Duration::from(self.clock.since(at)).as_secs_f64()))
    }

    /// Fills in `oldest` for rows whose oldest message is on disk, using the times cached for the metrics.
    pub fn fill_oldest_times(&self, rows: &mut [StatsRow]) {
        let head_times = self.head_times();
        for row in
            rows.iter_mut().filter(|row| row.oldest.is_none() && row.depth.messages() > row.depth.leased)
        {
            row.oldest = head_times.get(&row.id).and_then(|time| time.published_at);
        }
    }

    /// Waits for the next metrics snapshot. Returns `false` once the broker has stopped. Cancel safe.
    pub(crate) async fn changed(&mut self) -> bool {
        self.snapshot.changed().await.is_ok()
    }

    /// Returns up to `limit` queues whose oldest message must be read from disk.
    pub(crate) fn unread_heads(&mut self, limit: usize) -> Vec<(QueueId, QueueName, HeadFingerprint)> {
        let snapshot = Arc::clone(&self.snapshot.borrow_and_update().queues);
        let mut head_times = self.head_times();
        let cold_rows = || snapshot.iter().filter(|row| row.stats.oldest.is_none());
        let heads: HashMap<QueueId, HeadFingerprint> =
            cold_rows().filter_map(|row| Some((row.stats.id, row.head?))).collect();
        head_times.retain(|id, _| heads.contains_key(id));
        let is_unread =
            |id: &QueueId, head: &HeadFingerprint| head_times.get(id).is_none_or(|time| time.head != *head);
        let unread = cold_rows().filter_map(|row| Some((row.stats.id, row.stats.name.clone(), row.head?)));
        let mut unread: Vec<_> = unread.filter(|(id, _, head)| is_unread(id, head)).collect();
        unread.sort_by_key(|(id, ..)| head_times.get(id).map_or(0, |time| time.round));
        unread.truncate(limit);
        unread
    }

    /// Caches the publish time of a queue's oldest message; `None` if the message no longer existed.
    pub(crate) fn set_head_time(
        &self,
        queue: QueueId,
        head: HeadFingerprint,
        published_at: Option<Timestamp>,
        round: u64,
    ) {
        self.head_times().insert(queue, HeadTime { head, published_at, round });
    }

    fn head_times(&self) -> MutexGuard<'_, HashMap<QueueId, HeadTime>> {
        self.head_times.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn write_header(text: &mut String, metric: &str) {
    if let Some(spec) = metric_specs::find(metric) {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "# HELP {metric} {}\n# TYPE {metric} {}", spec.help, spec.kind.as_str());
    }
}

fn write_metric<'a>(text: &mut String, metric: &str, values: impl Iterator<Item = (&'a QueueRow, f64)>) {
    write_header(text, metric);
    for (row, value) in values {
        let _ = writeln!(text, "{metric}{{queue=\"{}\"}} {value}", row.stats.name);
    }
}

fn write_latency_metrics(text: &mut String, queues: &[QueueRow]) {
    let metric = "bbq_queue_wait_seconds";
    write_header(text, metric);
    for row in queues {
        row.latency.wait.write(text, metric, &row.stats.name);
    }
    let metric = "bbq_queue_processing_seconds";
    write_header(text, metric);
    for row in queues {
        row.latency.processing.write(text, metric, &row.stats.name);
    }
}

fn write_removal_metrics(text: &mut String, queues: &[QueueRow], topics: &[(TopicName, u64)]) {
    let metric = "bbq_queue_dropped_total";
    write_header(text, metric);
    for QueueRow { stats: StatsRow { name, activity, .. }, .. } in queues {
        for reason in RemovalReason::ALL {
            let label = reason.label();
            let count = activity.dropped.count(reason);
            let _ = writeln!(text, "{metric}{{queue=\"{name}\",reason=\"{label}\"}} {count}");
        }
    }
    let metric = "bbq_topic_dropped_total";
    write_header(text, metric);
    for (topic, count) in topics {
        let _ = writeln!(text, "{metric}{{topic=\"{topic}\",reason=\"{UNROUTABLE}\"}} {count}");
    }
}

fn write_disk_share_metrics(text: &mut String, backlogs: &[DiskUse]) {
    for (index, metric) in
        ["bbq_namespace_disk_bytes", "bbq_namespace_disk_share_bytes"].into_iter().enumerate()
    {
        write_header(text, metric);
        for DiskUse { namespace, held, share } in backlogs {
            let _ = writeln!(text, "{metric}{{namespace=\"{namespace}\"}} {}", [held, share][index]);
        }
    }
}

fn write_schedule_metrics(text: &mut String, schedules: &ScheduleMetrics) {
    let metric = "bbq_schedules";
    write_header(text, metric);
    let _ = writeln!(text, "{metric} {}", schedules.count);
    let metric = "bbq_schedule_blocked";
    write_header(text, metric);
    for (schedule, queue) in &schedules.blocked {
        let _ = writeln!(text, "{metric}{{schedule=\"{schedule}\",queue=\"{queue}\"}} 1");
    }
    let metric = "bbq_schedule_overrun_times";
    write_header(text, metric);
    for OverrunRow { schedule, queue, times, .. } in &schedules.overruns {
        let _ = writeln!(text, "{metric}{{schedule=\"{schedule}\",queue=\"{queue}\"}} {times}");
    }
    let metric = "bbq_schedule_overrun_seconds";
    write_header(text, metric);
    for OverrunRow { schedule, queue, duration, .. } in &schedules.overruns {
        let seconds = Duration::from(*duration).as_secs_f64();
        let _ = writeln!(text, "{metric}{{schedule=\"{schedule}\",queue=\"{queue}\"}} {seconds}");
    }
}

/// Publishes a new metrics snapshot.
pub(crate) fn publish_metrics(state: &State, schedules: ScheduleMetrics, sender: &QueueMetricsSender) {
    let engine = state.engine();
    let rows = engine.queues_from("").take(state.settings().queues_in_metrics).map(|queue| QueueRow {
        stats: StatsRow::new(state, queue),
        is_dead_letter_queue: engine.is_dead_letter_queue(queue),
        is_paused: queue.settings().paused,
        limit_used_ratio: limit_used_ratio(queue),
        rate_limit: queue
            .settings()
            .rate_limit
            .map(|limit| f64::from(limit.messages) / Duration::from(limit.period).as_secs_f64()),
        max_in_flight: queue.settings().max_in_flight.map(|limit| f64::from(limit.get())),
        head: head_fingerprint(queue),
        latency: state.latencies().get(queue.record().id),
    });
    let topics = engine.topics_from("").take(state.settings().queues_in_metrics);
    let topics = topics.map(|(name, _)| (name.clone(), state.removals().unroutable(name)));
    let backlogs = state.accounts().largest_on_disk(NAMESPACES_IN_METRICS, state.disk()).into();
    sender.send_replace(MetricsSnapshot {
        queues: rows.collect(),
        topics: topics.collect(),
        backlogs,
        schedules: Arc::new(schedules),
    });
}

/// Clears the metrics after losing leadership, because the new leader reports them.
pub(crate) fn clear_metrics(sender: &QueueMetricsSender) {
    sender.send_replace(MetricsSnapshot::default());
}

/// `None` if no message is waiting.
fn head_fingerprint(queue: &Queue) -> Option<HeadFingerprint> {
    let blocked = queue.blocked_from(Sequence(0)).next().map(|(sequence, ..)| sequence);
    let tracked = queue.oldest_waiting().map(|oldest| oldest.sequence);
    let cursors = ready_sub_queues(queue).map(|(_, record)| record.cursor);
    let positions: Vec<_> = tracked.chain(blocked).chain(cursors).collect();
    let inputs = (&positions, queue.delay_barrier(), queue.settings().delay);
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(inputs);
    (!positions.is_empty()).then_some(HeadFingerprint(hash))
}

#[expect(clippy::cast_precision_loss, reason = "the ratio need not be exact")]
fn limit_used_ratio(queue: &Queue) -> Option<f64> {
    let limits = queue.settings().limits();
    let depth = queue.depth();
    if limits.overflow == Overflow::DropOldest {
        return None;
    }
    let limits = [(depth.messages(), limits.messages), (depth.bytes, limits.bytes)];
    let limits = limits.into_iter().filter(|(_, limit)| *limit > 0);
    limits.map(|(used, limit)| used as f64 / limit as f64).reduce(f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_request_survives_a_cancelled_wait() {
        let (mut publisher, mut watch) = StatsPublisher::new(Arc::default());
        publisher.next_step_at += SNAPSHOT_INTERVAL_MIN;
        assert!(watch.stats(Some(Timestamp(0))).now_or_never().is_none());
        assert!(publisher.wait_until_due().now_or_never().is_none(), "the step is not due yet");
        tokio::time::timeout(2 * SNAPSHOT_INTERVAL_MIN, publisher.wait_until_due())
            .await
            .expect("the request is still pending");
    }
}
