//! `bbq queue watch`: reports the message counts and rates of queues periodically.
//!
//! On a terminal, each table replaces the previous one.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use bbq_client::{Client, Error, proto};
use bbq_types::notation::duration;
use clap::Args;
use indicatif::HumanBytes;
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::argument::{integer, to_proto_duration};
use crate::connection::{cancel_on_signal, with_client};
use crate::global_args::GlobalArgs;
use crate::layout::Priorities;
use crate::output::Column::{self, Number, Text};
use crate::output::Output;
use crate::record::{circuit_state_name, format_duration, format_timestamp, json_object, queue_state};

/// The delay before reconnecting.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How long the set of paused queues is cached. Stats reports do not include it.
const PAUSED_CACHE_TTL: Duration = Duration::from_secs(1);

const COLUMN_COUNT: usize = 14;
const COLUMNS: [Column; COLUMN_COUNT] = [
    Text("NAME"),
    Number("READY"),
    Number("SCHEDULED"),
    Number("RETRYING"),
    Number("BLOCKED"),
    Number("LEASED"),
    Number("TO DLQ"),
    Number("CONSUMERS"),
    Number("SIZE"),
    Number("OLDEST"),
    Number("IN/S"),
    Number("OUT/S"),
    Number("ACK/S"),
    Text("STATE"),
];
/// Which columns a narrow terminal keeps.
const QUEUE_PRIORITIES: Priorities = Priorities {
    flexible: "NAME",
    ranking: &[
        "READY",
        "STATE",
        "OLDEST",
        "LEASED",
        "CONSUMERS",
        "IN/S",
        "OUT/S",
        "RETRYING",
        "SCHEDULED",
        "TO DLQ",
        "BLOCKED",
        "ACK/S",
        "SIZE",
    ],
};

#[derive(Debug, Args)]
pub struct WatchArgs {
    /// The queue [default: all queues]
    name: Option<String>,
    /// Only queues whose name starts with this prefix
    #[arg(long, default_value = "", hide_default_value = true, conflicts_with = "name")]
    prefix: String,
    /// How often to report, 100ms to 1h
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true,
        default_value = "1s")]
    interval: Duration,
    /// Exit after this many reports
    #[arg(long, value_name = "COUNT", value_parser = integer::<u64>(1..=u64::MAX),
        allow_negative_numbers = true)]
    count: Option<u64>,
}

/// A cache of the names of the paused queues that the caller may see.
#[derive(Default)]
struct PausedQueues {
    names: HashSet<String>,
    refreshed_at: Option<Instant>,
}

impl WatchArgs {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        with_client(global, async |client| {
            let stop = cancel_on_signal()?;
            self.watch(&client, &stop, &mut Output::new(global)).await
        })
        .await
    }

    /// Prints reports, reconnecting as needed.
    async fn watch(&self, client: &Client, stop: &CancellationToken, output: &mut Output) -> Result<()> {
        let mut remaining = self.count;
        while remaining != Some(0) && !stop.is_cancelled() {
            match self.print_stream(client, stop, &mut remaining, output).await {
                Ok(()) => return Ok(()),
                Err(error) => match error.downcast_ref::<Error>() {
                    Some(Error::Unavailable(_) | Error::Connect { .. }) => {
                        tracing::warn!(%error, "trying again");
                        tokio::select! {
                            () = stop.cancelled() => {}
                            () = tokio::time::sleep(RETRY_DELAY) => {}
                        }
                    }
                    Some(_) | None => return Err(error),
                },
            }
        }
        Ok(())
    }

    async fn print_stream(
        &self,
        client: &Client,
        stop: &CancellationToken,
        remaining: &mut Option<u64>,
        output: &mut Output,
    ) -> Result<()> {
        let request = proto::WatchStatsRequest {
            queue: self.name.clone().unwrap_or_default(),
            interval: Some(to_proto_duration(self.interval)),
            prefix: self.prefix.clone(),
        };
        let mut paused = PausedQueues::default();
        let mut reports = client.watch_stats(request).await?;
        while *remaining != Some(0) {
            let report = tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                report = reports.next() => report?,
            };
            let Some(report) = report else { return Ok(()) };
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                () = paused.refresh(client, self) => {}
            }
            print_report(&report, &paused.names, output)?;
            *remaining = remaining.map(|remaining| remaining - 1);
        }
        Ok(())
    }
}

impl PausedQueues {
    /// Reloads the set if the cache has expired. Cancel safe. Errors are ignored: the token may lack the
    /// permission to list queues, and the stats stream reports a lost connection.
    async fn refresh(&mut self, client: &Client, args: &WatchArgs) {
        if self.refreshed_at.is_some_and(|at| at.elapsed() < PAUSED_CACHE_TTL) {
            return;
        }
        let queues = match &args.name {
            Some(name) => client.get_queue(name).await.map(|queue| vec![queue]),
            None => client.all_queues(&args.prefix).await,
        };
        if let Ok(queues) = queues {
            let is_paused =
                |queue: &proto::Queue| queue.settings.as_ref().is_some_and(|settings| settings.paused);
            self.names = queues.into_iter().filter(is_paused).map(|queue| queue.name).collect();
        }
        self.refreshed_at = Some(Instant::now());
    }
}

fn print_report(
    report: &proto::WatchStatsResponse,
    paused: &HashSet<String>,
    output: &mut Output,
) -> Result<()> {
    let report_time = report.sampled_at.and_then(|at| SystemTime::try_from(at).ok());
    let rows: Vec<_> = report
        .queues
        .iter()
        .map(|queue| table_cells(queue, report_time, paused.contains(&queue.queue)))
        .collect();
    let mut heading = format_timestamp(report.sampled_at).unwrap_or_default();
    if report.truncated {
        heading += &format!(", the first {} queues", rows.len());
    }
    output.redraw_table(&heading, COLUMNS, &QUEUE_PRIORITIES, &rows, || {
        let queues: Vec<_> =
            report.queues.iter().map(|queue| queue_json(queue, paused.contains(&queue.queue))).collect();
        let sampled_at = format_timestamp(report.sampled_at);
        json!({"sampled_at": sampled_at, "queues": queues, "truncated": report.truncated})
    })
}

fn table_cells(
    report: &proto::QueueReport,
    report_time: Option<SystemTime>,
    is_paused: bool,
) -> [String; COLUMN_COUNT] {
    let stats = report.stats.unwrap_or_default();
    let oldest = stats.oldest_published_at.and_then(|oldest| SystemTime::try_from(oldest).ok());
    let age = report_time.zip(oldest).map(|(now, oldest)| now.duration_since(oldest).unwrap_or_default());
    let [ready, scheduled, retrying, leased, consumers] =
        [stats.ready, stats.scheduled, stats.retrying, stats.leased, stats.consumers]
            .map(|count| count.to_string());
    // A column whose cells are all empty is hidden, so these appear only if some count is not zero.
    let [blocked, pending] = [stats.blocked, stats.dead_letter_pending]
        .map(|count| if count == 0 { String::new() } else { count.to_string() });
    let [published, delivered, acked] =
        [report.published_per_second, report.delivered_per_second, report.acked_per_second]
            .map(|rate| format!("{rate:.0}"));
    let size = HumanBytes(stats.bytes).to_string();
    // Whole seconds are enough at the default interval.
    let oldest = age.map_or_default(|age| format_duration(Duration::from_secs(age.as_secs())));
    let name = report.queue.clone();
    let state = queue_state(&stats, is_paused);
    [
        name, ready, scheduled, retrying, blocked, leased, pending, consumers, size, oldest, published,
        delivered, acked, state,
    ]
}

fn queue_json(report: &proto::QueueReport, is_paused: bool) -> Value {
    let stats = report.stats.unwrap_or_default();
    json_object([
        ("queue", report.queue.clone().into()),
        ("ready", stats.ready.into()),
        ("scheduled", stats.scheduled.into()),
        ("retrying", stats.retrying.into()),
        ("blocked", stats.blocked.into()),
        ("leased", stats.leased.into()),
        ("dead_letter_pending", stats.dead_letter_pending.into()),
        ("bytes", stats.bytes.into()),
        ("consumers", stats.consumers.into()),
        ("oldest_published_at", format_timestamp(stats.oldest_published_at).into()),
        ("published_per_second", report.published_per_second.into()),
        ("delivered_per_second", report.delivered_per_second.into()),
        ("redelivered_per_second", report.redelivered_per_second.into()),
        ("acked_per_second", report.acked_per_second.into()),
        ("waiting_keys", if stats.waiting_keys == 0 { Value::Null } else { stats.waiting_keys.into() }),
        ("circuit_state", circuit_state_name(&stats).into()),
        ("paused", if is_paused { true.into() } else { Value::Null }),
    ])
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_the_same_values_in_text_and_json() {
        let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
        let stats = proto::QueueStats {
            ready: 3,
            leased: 1,
            bytes: 2048,
            oldest_published_at: at(1000),
            ..Default::default()
        };
        let report = proto::QueueReport {
            queue: "jobs".into(),
            stats: Some(stats),
            published_per_second: 12.4,
            ..Default::default()
        };
        let now = at(1090).and_then(|at| SystemTime::try_from(at).ok());
        assert_eq!(
            table_cells(&report, now, true),
            ["jobs", "3", "0", "0", "", "1", "", "0", "2.00 KiB", "1m 30s", "12", "0", "0", "paused"]
        );
        let json = queue_json(&report, true);
        assert_eq!((&json["ready"], &json["published_per_second"]), (&json!(3), &json!(12.4)));
        assert_eq!(json["paused"], true);
        assert_eq!(json["oldest_published_at"], "1970-01-01T00:16:40.000Z");
    }
}
