//! WatchStats: what queues hold and do, again and again.
//!
//! It computes rates from the broker's stats, which is shared by all watchers, and remembers of the report before only the activities of
//! the queues in it.

use std::collections::HashMap;
use std::sync::Arc;

use bbq_types::{Duration, QueueId, QueueName, Timestamp};
use futures_util::Stream;
use futures_util::stream::try_unfold;
use tokio::time::Instant;
use tonic::Status;

use super::access::{Caller, SEE};
use super::status::Invalid;
use super::visible::Names;
use super::{Services, check, proto, time, wire};
use crate::broker::{Activity, BrokerError, ClockView, QueueMetrics, Stats, StatsRow, Watch};

/// How often reports may come.
const INTERVAL_MIN: Duration = Duration(100);
const INTERVAL_MAX: Duration = Duration::seconds(60 * 60);
const INTERVAL: Duration = Duration::seconds(1);
/// The most queues of a report: some 100 KiB.
const QUEUES_MAX: usize = 1000;

/// The queues being watched.
enum Scope {
    One(QueueName),
    /// All of these.
    Several(Vec<Names>),
}

/// One watch.
struct Watcher {
    services: Services,
    scope: Scope,
    interval: Duration,
    watch: Watch,
    /// How old messages on disk are.
    ages: QueueMetrics,
    /// When the next report is due; none before the first.
    due: Option<Instant>,
    before: Option<Before>,
}

/// The state kept from the previous report.
struct Before {
    at: Timestamp,
    activities: HashMap<QueueId, Activity>,
}

impl Services {
    pub(super) async fn watch(
        &self,
        caller: Caller,
        request: proto::WatchStatsRequest,
    ) -> Result<impl Stream<Item = Result<proto::WatchStatsResponse, Status>> + use<>, Status> {
        let proto::WatchStatsRequest { queue, interval, prefix } = request;
        let interval = interval.map_or(Ok(INTERVAL), |interval| check::duration("interval", interval))?;
        if interval < INTERVAL_MIN || interval > INTERVAL_MAX {
            let problem = format!("it is {interval}; it must be 100ms to 1h");
            return Err(Invalid::new("interval", problem).into());
        }
        let scope = if queue.is_empty() {
            Scope::Several(caller.visible(&prefix))
        } else {
            if !prefix.is_empty() {
                return Err(Invalid::new("prefix", "leave it empty, or leave queue empty").into());
            }
            let name = check::queue_name("queue", &queue)?;
            caller.may(&SEE, &name)?;
            self.broker.show(name.clone()).await?;
            Scope::One(name)
        };
        let watch = self.broker.watch().await?;
        let services = self.clone();
        let ages = services.broker.queue_metrics();
        let watcher = Watcher { services, scope, interval, watch, ages, due: None, before: None };
        Ok(try_unfold(watcher, async |mut watcher: Watcher| {
            let report = watcher.report().await?;
            Ok(Some((report, watcher)))
        }))
    }
}

impl Watcher {
    async fn report(&mut self) -> Result<proto::WatchStatsResponse, Status> {
        let mut after = None;
        if let Some(due) = self.due {
            self.watch.until(due).await?;
            // Figures that another watcher got a moment ago are recent enough.
            let now = self.services.broker.clock().now();
            after = Some(Timestamp(now.0.saturating_sub(self.interval.0 / 10)));
        }
        let stats = self.watch.stats(after).await?;
        let next = next(stats.at, self.interval);
        self.due = Some(Instant::now() + self.services.broker.clock().until(next).into());
        let (rows, more) = self.rows(&stats)?;
        let mut queues = Vec::with_capacity(rows.len());
        let clock = self.services.broker.clock();
        for row in &rows {
            queues.push(report(row, self.before.as_ref(), stats.at, clock));
        }
        if let (Scope::One(name), [row], [report]) = (&self.scope, &rows[..], &mut queues[..])
            && row.oldest.is_none()
            && let Some(stats) = &mut report.stats
        {
            // It is on disk, or there is none. Whatever is ready and was leased before is older, but not new.
            let oldest = self.services.oldest(name.clone()).await?;
            stats.oldest_published_at = oldest.map(time::timestamp);
        }
        let activities = rows.iter().map(|row| (row.id, row.activity)).collect();
        self.before = Some(Before { at: stats.at, activities });
        Ok(proto::WatchStatsResponse {
            at: Some(time::timestamp(clock.wall(stats.at))),
            queues,
            truncated: more,
        })
    }

    /// The queues of a report, and whether there are more.
    fn rows(&self, stats: &Arc<Stats>) -> Result<(Vec<StatsRow>, bool), BrokerError> {
        match &self.scope {
            Scope::One(name) => {
                let row = stats.named(name).ok_or_else(|| BrokerError::NoQueue(name.clone()))?;
                Ok((vec![row.clone()], false))
            }
            Scope::Several(ranges) => {
                let mut seen = ranges.iter().flat_map(|names| {
                    stats.prefixed(names.beginning()).take_while(move |row| names.contain(row.name.as_str()))
                });
                let mut rows: Vec<_> = seen.by_ref().take(QUEUES_MAX).cloned().collect();
                self.ages.fill(&mut rows);
                Ok((rows, seen.next().is_some()))
            }
        }
    }
}

/// When the report after this one is due. All watchers with the same interval get theirs at the same times, so that what is made for one
/// is made for all.
fn next(at: Timestamp, interval: Duration) -> Timestamp {
    let whole = Timestamp((at.0 / interval.0 + 1) * interval.0);
    // Not right behind the one before.
    if whole.since(at) < Duration(interval.0 / 2) { whole.after(interval) } else { whole }
}

fn report(row: &StatsRow, before: Option<&Before>, at: Timestamp, clock: &ClockView) -> proto::QueueReport {
    let mut stats = wire::stats(row.depth, row.consumers);
    stats.oldest_published_at = row.oldest.map(|at| time::timestamp(clock.wall(at)));
    let passed = before.and_then(|before| {
        // Everything in a new queue happened since then.
        let new = row.created_at > before.at;
        let activity = before.activities.get(&row.id).copied().or(new.then(Activity::default))?;
        Some((activity, at.since(before.at)))
    });
    let rate = |part: fn(&Activity) -> u64| {
        passed
            .as_ref()
            .map_or(0.0, |(activity, elapsed)| per_second(part(&row.activity) - part(activity), *elapsed))
    };
    proto::QueueReport {
        queue: row.name.to_string(),
        stats: Some(stats),
        published_per_second: rate(|activity| activity.published),
        delivered_per_second: rate(|activity| activity.delivered),
        acked_per_second: rate(|activity| activity.acked),
        redelivered_per_second: rate(|activity| activity.redelivered),
    }
}

#[expect(clippy::cast_precision_loss, reason = "a rate is an estimate")]
fn per_second(count: u64, elapsed: Duration) -> f64 {
    count as f64 * 1000.0 / elapsed.0.max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Depth;

    fn row(published: u64) -> StatsRow {
        StatsRow {
            id: QueueId(1),
            name: "q".parse().unwrap(),
            created_at: Timestamp(1000),
            depth: Depth { ready: 7, ..Depth::default() },
            consumers: 2,
            oldest: None,
            activity: Activity { published, ..Activity::default() },
        }
    }

    fn before(at: u64, row: Option<&StatsRow>) -> Before {
        let activities = row.into_iter().map(|row| (row.id, row.activity)).collect();
        Before { at: Timestamp(at), activities }
    }

    #[test]
    fn watchers_get_their_reports_together() {
        let next = |at| next(Timestamp(at), Duration(1000)).0;
        assert_eq!([2000, 2100, 2500, 2501, 2999].map(next), [3000, 3000, 3000, 4000, 4000]);
    }

    #[test]
    fn a_rate_is_what_happened_since_the_report_before() {
        let rate = |before: Option<Before>, at| {
            let report = report(&row(30), before.as_ref(), Timestamp(at), &ClockView::default());
            assert_eq!(report.stats.unwrap().ready, 7);
            report.published_per_second.to_string()
        };
        assert_eq!(rate(Some(before(2000, Some(&row(10)))), 2500), "40");
        assert_eq!(rate(None, 2500), "0", "the first report has nothing to compare with");
        assert_eq!(rate(Some(before(500, None)), 1500), "30", "the queue was made since");
        assert_eq!(rate(Some(before(2000, None)), 2500), "0", "the queue was beyond the limit before");
    }
}
