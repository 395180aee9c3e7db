//! Live statistics: WatchStats and `bbq queue watch`.

use std::time::Duration;

use bbq_client::{Client, Error, Message, Profile, Transport, proto};
use bbq_harness::raw::{Raw, assert_invalid_field};
use bbq_harness::{Server, eventually, within};
use proto::{Permission, QueueReport, QueueSettings, WatchStatsRequest, WatchStatsResponse};
use rustix::process::Signal;

type Reports = bbq_client::Responses<WatchStatsResponse>;

fn millis(ms: i32) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds: i64::from(ms / 1000), nanos: ms % 1000 * 1_000_000 })
}

async fn watch(client: &Client, queue: &str, prefix: &str) -> Reports {
    let queue = queue.to_owned();
    let prefix = prefix.to_owned();
    let request = WatchStatsRequest { queue, prefix, interval: millis(100) };
    within("watching", client.watch_stats(request)).await.unwrap()
}

async fn next(reports: &mut Reports) -> WatchStatsResponse {
    within("a report", reports.next()).await.unwrap().expect("the watch continues")
}

/// Reads reports until one satisfies `wanted`.
async fn until(reports: &mut Reports, wanted: impl Fn(&QueueReport) -> bool) -> QueueReport {
    within("a matching report", async {
        loop {
            let found = next(reports).await.queues.into_iter().find(|report| wanted(report));
            if let Some(report) = found {
                return report;
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_reports_counts_immediately_and_then_rates() {
    let server = Server::start().await;
    let client = server.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    client.publish("q", Message::new("a")).await.unwrap();
    let hour = WatchStatsRequest { queue: "q".into(), interval: millis(3_600_000), ..Default::default() };
    let mut slow = client.watch_stats(hour).await.unwrap();
    let first = next(&mut slow).await.queues.remove(0);
    let stats = first.stats.unwrap();
    assert_eq!((first.queue.as_str(), stats.ready, stats.leased, stats.consumers), ("q", 1, 0, 0));
    assert!(stats.bytes > 0 && stats.oldest_published_at.is_some(), "{stats:?}");
    assert!(first.published_per_second == 0.0, "the first report has no rates: {first:?}");

    let mut reports = watch(&client, "q", "").await;
    next(&mut reports).await;
    client.publish("q", Message::new("b")).await.unwrap();
    until(&mut reports, |report| report.published_per_second > 0.0).await;
    let taken = client.receive("q", 2, Duration::ZERO, None).await.unwrap();
    let report = until(&mut reports, |report| report.delivered_per_second > 0.0).await;
    assert_eq!(report.stats.unwrap().leased, 2);
    assert!(report.redelivered_per_second == 0.0, "{report:?}");
    let receipts: Vec<_> = taken.iter().map(|delivery| delivery.receipt().to_owned()).collect();
    client.nack("q", &[&receipts[0]], &bbq_client::Nack::new()).await.unwrap();
    client.receive("q", 1, Duration::from_secs(30), None).await.unwrap();
    let report = until(&mut reports, |report| report.redelivered_per_second > 0.0).await;
    assert!(report.delivered_per_second >= report.redelivered_per_second, "{report:?}");
    client.ack("q", &[&receipts[1]]).await.unwrap();
    let report = until(&mut reports, |report| report.acked_per_second > 0.0).await;
    let stats = report.stats.unwrap();
    assert_eq!((stats.ready, stats.leased, stats.oldest_published_at), (0, 1, None));

    client.delete_queue("q").await.unwrap();
    let ended = within("the end of the stream", async {
        loop {
            if let Err(error) = reports.next().await {
                return error;
            }
        }
    });
    assert!(matches!(ended.await, Error::NotFound(_)));
}

/// After a restart, no message is in memory.
#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_message_of_a_watched_queue_is_found_on_disk() {
    let mut server = Server::start().await;
    let client = server.client().await;
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    client.publish("q", Message::new("a")).await.unwrap();
    assert!(server.stop().await.success());
    let server = server.restart().await;
    let client = server.client().await;
    let stats = next(&mut watch(&client, "q", "").await).await.queues[0].stats.unwrap();
    assert!(stats.oldest_published_at.is_some(), "{stats:?}");
    let mut all = watch(&client, "", "q").await;
    eventually("a prefix watch finds it too", async || {
        next(&mut all).await.queues[0].stats.unwrap().oldest_published_at.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_in_backoff_has_an_age() {
    let server = Server::start().await;
    let client = server.client().await;
    server.run(&["queue", "create", "q", "--retry-initial", "1h"]).await.ok();
    client.publish("q", Message::new("a")).await.unwrap();
    let oldest = async || client.get_queue("q").await.unwrap().stats.unwrap().oldest_published_at;
    let published_at = oldest().await.expect("the message is ready");
    let taken = client.receive("q", 1, Duration::ZERO, None).await.unwrap();
    assert_eq!(oldest().await, None, "a leased message does not wait");
    client.nack("q", &[taken[0].receipt()], &bbq_client::Nack::new()).await.unwrap();
    assert_eq!(oldest().await, Some(published_at));
    for (queue, prefix) in [("q", ""), ("", "q")] {
        let mut reports = watch(&client, queue, prefix).await;
        until(&mut reports, |report| report.stats.unwrap().oldest_published_at == Some(published_at)).await;
    }
    eventually("the metric shows the age", async || {
        let metrics = server.get("/metrics").await.1;
        metrics.lines().find(|line| *line == "bbq_queue_retrying{queue=\"q\"} 1")?;
        let age = metrics.lines().find(|line| line.starts_with("bbq_queue_oldest_message_age_seconds{"))?;
        (!age.ends_with(" 0")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_shows_only_what_its_caller_may_see() {
    let server = Server::start().await;
    let admin = server.client().await;
    for queue in ["team/a", "team/b", "other"] {
        admin.create_queue(queue, QueueSettings::default()).await.unwrap();
    }
    let grants =
        vec![proto::Grant { permission: Permission::Publish.into(), queue_pattern: "team/*".into() }];
    let (_, secret) = admin.create_token("t", grants, None).await.unwrap();
    for transport in [Transport::Http3, Transport::Http2] {
        let profile: Profile = server.profile_of(Some(&secret), transport);
        let client = within("connecting", Client::connect(profile)).await.unwrap();
        let names = |report: WatchStatsResponse| {
            report.queues.into_iter().map(|report| report.queue).collect::<Vec<_>>()
        };
        assert_eq!(names(next(&mut watch(&client, "", "").await).await), ["team/a", "team/b"]);
        assert_eq!(names(next(&mut watch(&client, "", "team/b").await).await), ["team/b"]);
        assert_eq!(names(next(&mut watch(&client, "", "oth").await).await), Vec::<String>::new());
        for (queue, denied) in [("other", true), ("team/none", false)] {
            let request = WatchStatsRequest { queue: queue.to_owned(), ..Default::default() };
            let outcome = async { client.watch_stats(request).await?.next().await };
            let error = within("an error", outcome).await.unwrap_err();
            let expected = if denied {
                matches!(error, Error::PermissionDenied(_))
            } else {
                matches!(error, Error::NotFound(_))
            };
            assert!(expected, "{queue}: {error:?}");
        }
    }
}

/// A truncated report is marked as such.
#[tokio::test(flavor = "multi_thread")]
async fn a_report_has_at_most_a_thousand_queues() {
    let server = Server::start().await;
    let client = server.client().await;
    // In groups, so that no call spends its deadline behind all the others.
    for first in (0..2100).step_by(100) {
        let create = async |n| client.create_queue(&format!("q{n:04}"), QueueSettings::default()).await;
        futures_util::future::try_join_all((first..first + 100).map(create)).await.unwrap();
    }
    let report = next(&mut watch(&client, "", "").await).await;
    assert_eq!((report.queues.len(), report.truncated), (1000, true));
    assert_eq!(report.queues[999].queue, "q0999");
    // These queues lie beyond the first batch that the stats collector copies.
    let report = next(&mut watch(&client, "", "q20").await).await;
    assert_eq!((report.queues.len(), report.truncated), (100, false));
    assert_eq!(report.queues[99].queue, "q2099");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_out_of_bounds_is_refused_by_field() {
    let server = Server::start().await;
    let admin = &mut Raw::connect(&server).await.admin;
    for (field, request) in [
        ("interval", WatchStatsRequest { interval: millis(99), ..Default::default() }),
        ("interval", WatchStatsRequest { interval: millis(3_600_001), ..Default::default() }),
        ("queue", WatchStatsRequest { queue: "a b".into(), ..Default::default() }),
        ("prefix", WatchStatsRequest { queue: "q".into(), prefix: "q".into(), ..Default::default() }),
    ] {
        assert_invalid_field(within(field, admin.watch_stats(request)).await, field);
    }
}

/// A watch with an hour between its reports must not hold up the drain.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_with_the_drain() {
    let mut server = Server::start_with(&["--set", "drain_timeout_ms=60000"]).await;
    let client = server.client().await;
    let request = WatchStatsRequest { interval: millis(3_600_000), ..Default::default() };
    let mut reports = client.watch_stats(request).await.unwrap();
    next(&mut reports).await;
    server.signal(Signal::TERM);
    let error = within("the end of the stream", reports.next()).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)) && error.reason() == Some("DRAINING"), "{error:?}");
    client.close().await;
    assert!(server.process.wait().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_watch_prints_reports_and_exits_on_sigint() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    server.run(&["publish", "q", "a"]).await.ok();
    let watch = ["queue", "watch", "--interval", "100ms", "--count", "2"];
    let reports = server.run(&[&watch[..], &["--json"]].concat()).await.json();
    assert_eq!(reports.len(), 2);
    for report in &reports {
        assert!(report["sampled_at"].is_string() && report["truncated"] == false, "{report}");
        let queue = &report["queues"][0];
        assert_eq!((&queue["queue"], &queue["ready"]), (&"q".into(), &1.into()), "{report}");
        assert!(queue["published_per_second"].is_number(), "{report}");
    }
    // After a checkpoint, the age is unknown until a background task has read the message.
    let table = eventually("the table has the age", async || {
        Some(server.run(&watch).await.ok()).filter(|table| table.contains("OLDEST"))
    })
    .await;
    assert!(table.contains("NAME") && !table.contains('\x1b'), "{table}");
    let error = server.run(&["queue", "watch", "nope"]).await.error_line();
    assert!(error.contains("no queue nope"), "{error}");
    let mut running = server.cli(&["queue", "watch", "q", "--interval", "1h", "--json"]).spawn();
    running.stdout.contains("\"ready\":1").await;
    running.signal(Signal::INT);
    assert_eq!(running.wait().await.code(), Some(0));
}

/// The client's log must have no ANSI colours when it is not on a terminal.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_connection_is_logged_without_colours() {
    let mut server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    let mut running =
        server.cli(&["queue", "watch", "q", "--interval", "100ms", "--json", "--http2"]).spawn();
    running.stdout.contains("\"ready\":0").await;
    server.kill().await;
    let log = running.stderr.contains("trying again").await;
    assert!(!log.contains('\x1b'), "{log:?}");
    running.signal(Signal::INT);
    assert_eq!(running.wait().await.code(), Some(0));
}
