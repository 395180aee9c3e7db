//! `WatchStats`: periodic reports of queue depths and rates.
//!
//! All watchers share the broker's statistics snapshot. Each watcher keeps only the counters of its previous
//! report, and computes the rates from the difference.

use std::collections::HashMap;
use std::sync::Arc;

use bbq_broker::{Activity, BrokerError, ClockView, QueueMetrics, Stats, StatsRow, Watch};
use bbq_types::{Millis, QueueId, QueueName, Timestamp};
use futures_util::Stream;
use futures_util::stream::try_unfold;
use tokio::time::Instant;
use tonic::Status;

use crate::service::caller::{Caller, NameRange, VIEW_PERMISSIONS};
use crate::service::status::InvalidField;
use crate::service::{Services, proto, validate, wire};

/// The shortest report interval that a request may ask for.
const INTERVAL_MIN: Millis = Millis(100);
/// The longest report interval that a request may ask for.
const INTERVAL_MAX: Millis = Millis::seconds(60 * 60);
const INTERVAL_DEFAULT: Millis = Millis::seconds(1);
/// The maximum number of queues per report. A report of that many queues is about 100 KiB.
const QUEUES_MAX: usize = 1000;

/// The queues being watched.
enum Scope {
    One(QueueName),
    Several(Vec<NameRange>),
}

/// The state of one `WatchStats` stream.
struct Watcher {
    services: Services,
    caller: Caller,
    scope: Scope,
    interval: Millis,
    watch: Watch,
    /// Provides the cached publish time of a queue's oldest message when that message is on disk.
    queue_metrics: QueueMetrics,
    /// When the next report is due; `None` before the first.
    next_report_at: Option<Instant>,
    previous: Option<PreviousReport>,
}

/// The state kept from the previous report.
struct PreviousReport {
    at: Timestamp,
    activities: HashMap<QueueId, Activity>,
}

impl Services {
    pub(super) async fn stream_stats(
        mut self,
        caller: Caller,
        request: proto::WatchStatsRequest,
    ) -> Result<impl Stream<Item = Result<proto::WatchStatsResponse, Status>> + use<>, Status> {
        let proto::WatchStatsRequest { queue, interval, prefix } = request;
        let interval =
            interval.map_or(Ok(INTERVAL_DEFAULT), |interval| validate::duration("interval", interval))?;
        if interval < INTERVAL_MIN || interval > INTERVAL_MAX {
            let problem = format!("must be 100ms to 1h, got {interval}");
            return Err(InvalidField::new("interval", problem).into());
        }
        let scope = if queue.is_empty() {
            Scope::Several(caller.visible_ranges(&prefix))
        } else {
            if !prefix.is_empty() {
                return Err(InvalidField::new("prefix", "cannot be combined with queue").into());
            }
            let name = validate::queue_name("queue", &queue)?;
            self.authorize(&caller, &VIEW_PERMISSIONS, &name)?;
            self.broker.show(name.clone()).await?;
            Scope::One(name)
        };
        let watch = self.broker.watch().await?;
        let queue_metrics = self.broker.queue_metrics();
        let watcher = Watcher {
            services: self,
            caller,
            scope,
            interval,
            watch,
            queue_metrics,
            next_report_at: None,
            previous: None,
        };
        Ok(try_unfold(watcher, async |mut watcher: Watcher| {
            let report = watcher.next_report().await?;
            Ok(Some((report, watcher)))
        }))
    }
}

impl Watcher {
    /// Waits until the next report is due, and builds it.
    async fn next_report(&mut self) -> Result<proto::WatchStatsResponse, Status> {
        let mut oldest_acceptable = None;
        if let Some(next_report_at) = self.next_report_at {
            self.watch.until(next_report_at).await?;
            // Reuse a snapshot that another watcher requested within the last tenth of the interval.
            let now = self.services.broker.clock().now();
            oldest_acceptable = Some(Timestamp(now.0.saturating_sub(self.interval.0 / 10)));
        }
        let stats = self.watch.stats(oldest_acceptable).await?;
        let next_at = next_report_time(stats.at, self.interval);
        self.next_report_at = Some(Instant::now() + self.services.broker.clock().until(next_at).into());
        let (rows, truncated) = self.select_rows(&stats)?;
        let mut queues = Vec::with_capacity(rows.len());
        let clock = self.services.broker.clock();
        for row in &rows {
            queues.push(queue_report(row, self.previous.as_ref(), stats.at, clock));
        }
        if let (Scope::One(name), [row], [report]) = (&self.scope, &rows[..], &mut queues[..])
            && row.oldest.is_none()
            && let Some(stats) = &mut report.stats
        {
            // The snapshot lacks the publish time if the oldest waiting message is on disk, so read it.
            let oldest = self.services.oldest_publish_time(name.clone()).await?;
            stats.oldest_published_at = oldest.map(wire::timestamp);
        }
        let activities = rows.iter().map(|row| (row.id, row.activity)).collect();
        self.previous = Some(PreviousReport { at: stats.at, activities });
        let sampled_at = Some(wire::timestamp(clock.wall(stats.at)));
        Ok(proto::WatchStatsResponse { sampled_at, queues, truncated })
    }

    /// Returns the rows for a report, and whether the list was truncated.
    fn select_rows(&self, stats: &Arc<Stats>) -> Result<(Vec<StatsRow>, bool), BrokerError> {
        let is_visible = |row: &&StatsRow| self.caller.can_see_queue(&row.name, row.origin);
        match &self.scope {
            Scope::One(name) => {
                let row = stats.find_by_name(name).filter(is_visible);
                let row = row.ok_or_else(|| BrokerError::NoQueue(name.clone()))?;
                Ok((vec![row.clone()], false))
            }
            Scope::Several(ranges) => {
                let in_range = ranges.iter().flat_map(|range| {
                    stats.with_prefix(range.prefix()).take_while(move |row| range.contains(row.name.as_str()))
                });
                let mut visible = in_range.filter(is_visible);
                let mut rows: Vec<_> = visible.by_ref().take(QUEUES_MAX).cloned().collect();
                self.queue_metrics.fill_oldest_times(&mut rows);
                Ok((rows, visible.next().is_some()))
            }
        }
    }
}

/// The time of the next report. It is aligned to a multiple of `interval`, so that watchers with the same
/// interval share one snapshot.
fn next_report_time(at: Timestamp, interval: Millis) -> Timestamp {
    let aligned = Timestamp((at.0 / interval.0 + 1) * interval.0);
    // Skip a tick that is less than half an interval away.
    if aligned.since(at) < Millis(interval.0 / 2) { aligned.after(interval) } else { aligned }
}

fn queue_report(
    row: &StatsRow,
    previous: Option<&PreviousReport>,
    at: Timestamp,
    clock: &ClockView,
) -> proto::QueueReport {
    let mut stats =
        wire::queue_stats(row.depth, row.consumers, row.circuit, row.waiting_keys, row.holds, clock);
    stats.oldest_published_at = row.oldest.map(|at| wire::timestamp(clock.wall(at)));
    let baseline = previous.and_then(|previous| {
        // The counters of a queue created since the previous report start at zero.
        let is_new_queue = row.created_at > previous.at;
        let activity = previous.activities.get(&row.id).copied().or(is_new_queue.then(Activity::default))?;
        Some((activity, at.since(previous.at)))
    });
    let rate = |counter: fn(&Activity) -> u64| {
        baseline.as_ref().map_or(0.0, |(activity, elapsed)| {
            per_second(counter(&row.activity) - counter(activity), *elapsed)
        })
    };
    proto::QueueReport {
        queue: row.name.to_string(),
        paused: row.is_paused,
        stats: Some(stats),
        published_per_second: rate(|activity| activity.published),
        delivered_per_second: rate(|activity| activity.delivered),
        acked_per_second: rate(|activity| activity.acked),
        redelivered_per_second: rate(|activity| activity.redelivered),
    }
}

#[expect(clippy::cast_precision_loss, reason = "a rate is an estimate")]
fn per_second(count: u64, elapsed: Millis) -> f64 {
    count as f64 * 1000.0 / elapsed.0.max(1) as f64
}

#[cfg(test)]
mod tests {
    use bbq_broker::Depth;

    use super::*;

    fn row(published: u64) -> StatsRow {
        StatsRow {
            holds: Default::default(),
            id: QueueId(1),
            name: "q".parse().unwrap(),
            origin: bbq_types::QueueOrigin::User,
            created_at: Timestamp(1000),
            depth: Depth { ready: 7, ..Depth::default() },
            consumers: 2,
            oldest: None,
            activity: Activity { published, ..Activity::default() },
            circuit: Default::default(),
            waiting_keys: 0,
            is_paused: false,
        }
    }

    fn previous(at: u64, row: Option<&StatsRow>) -> PreviousReport {
        let activities = row.into_iter().map(|row| (row.id, row.activity)).collect();
        PreviousReport { at: Timestamp(at), activities }
    }

    #[test]
    fn reports_are_aligned_to_the_interval() {
        let next = |at| next_report_time(Timestamp(at), Millis(1000)).0;
        assert_eq!([2000, 2100, 2500, 2501, 2999].map(next), [3000, 3000, 3000, 4000, 4000]);
    }

    #[test]
    fn rates_are_measured_since_the_previous_report() {
        let rate = |previous: Option<PreviousReport>, at| {
            let report = queue_report(&row(30), previous.as_ref(), Timestamp(at), &ClockView::default());
            assert_eq!(report.stats.unwrap().ready, 7);
            report.published_per_second.to_string()
        };
        assert_eq!(rate(Some(previous(2000, Some(&row(10)))), 2500), "40");
        assert_eq!(rate(None, 2500), "0", "the first report has nothing to compare with");
        assert_eq!(rate(Some(previous(500, None)), 1500), "30", "the queue is new");
        assert_eq!(rate(Some(previous(2000, None)), 2500), "0", "the previous report omitted the queue");
    }
}
