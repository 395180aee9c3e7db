//! The server exports the metrics that the Prometheus rules and the Grafana dashboard in `deploy/` use.
//! Scrapes match the table in `crates/api/src/metric_specs.rs`.

use std::collections::BTreeSet;
use std::time::Duration;

use bbq_api::metric_specs::{self, Kind};
use bbq_client::proto::QueueSettings;
use bbq_client::{Message, Nack};
use bbq_harness::pages::page;
use bbq_harness::{Server, Setup, eventually};

const RULES: &str = "deploy/prometheus/rules.yaml";
const DASHBOARD: &str = "deploy/grafana/dashboard.json";

/// Returns the `bbq_*` metric names in `text`.
fn metrics(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("bbq_")).collect()
}

/// Asserts that every sample of a scrape has the type, help text and labels that the table gives its metric.
fn assert_matches_specs(scrape: &str) {
    assert!(scrape.contains("bbq_build_info"), "{scrape}");
    let (comments, samples): (Vec<&str>, Vec<&str>) =
        scrape.lines().filter(|line| !line.is_empty()).partition(|line| line.starts_with('#'));
    for sample in samples {
        let (name, rest) = sample.split_once(['{', ' ']).unwrap();
        let (stem, suffix) = name.rsplit_once('_').unwrap();
        let histogram = metric_specs::find(stem).filter(|spec| spec.kind == Kind::Histogram);
        let spec = metric_specs::find(name).or(histogram);
        let spec = spec.unwrap_or_else(|| panic!("add {name} to crates/api/src/metric_specs.rs"));
        for (keyword, value) in [("TYPE", spec.kind.as_str()), ("HELP", spec.help)] {
            let line = format!("# {keyword} {} {value}", spec.name);
            assert!(comments.contains(&line.as_str()), "missing: {line}");
        }
        let pairs = rest.split("\",").filter_map(|pair| pair.split_once('='));
        let labels: Vec<_> = pairs.map(|(label, _)| label).collect();
        let expected: Vec<_> =
            spec.labels.iter().copied().chain((suffix == "bucket").then_some("le")).collect();
        assert_eq!(labels, expected, "{sample}");
    }
}

/// Looks for the metrics on the leader, because a follower does not export those of queues.
#[tokio::test(flavor = "multi_thread")]
async fn every_metric_in_alerts_and_panels_is_exported_as_documented() {
    let server = Setup::new().args(&["--set", "store.checkpoint_interval_ms=100"]).admitting().start().await;
    let follower = Setup::new().joining(&server).start().await;
    let client = server.client().await;
    let settings = QueueSettings {
        max_messages: 100,
        max_attempts: Some(1),
        dead_letter_queue: "jobs-failed".to_owned(),
        ..QueueSettings::default()
    };
    client.create_queue("jobs-failed", QueueSettings::default()).await.unwrap();
    client.create_queue("jobs", settings).await.unwrap();
    client.publish_all("jobs", vec![Message::new("a"), Message::new("b")]).await.unwrap();
    client.create_topic("orders").await.unwrap();
    server.run(&["queue", "create", "guarded", "--circuit-breaker", "3"]).await.ok();
    let taken = client.receive("jobs", 1, Duration::ZERO, None).await.unwrap();
    client.nack("jobs", &[taken[0].receipt()], &Nack::new()).await.unwrap();
    server.run(&["backup", server.data().join("../a.backup").to_str().unwrap()]).await.ok();

    let users = page(RULES) + &page(DASHBOARD);
    let wanted = metrics(&users);
    eventually("all metrics are exported", async || {
        let (_, text) = server.get("/metrics").await;
        let exported = metrics(&text);
        let missing: Vec<_> = wanted.difference(&exported).collect();
        if !missing.is_empty() {
            eprintln!("missing: {missing:?}");
        }
        missing.is_empty().then_some(())
    })
    .await;
    for node in [&server, &follower] {
        assert_matches_specs(&node.get("/metrics").await.1);
    }
}

/// `z` is beyond `broker.queues_in_metrics`, so only the total and the log show its removals.
#[tokio::test(flavor = "multi_thread")]
async fn each_removal_without_an_ack_is_counted_and_logged_once() {
    let server =
        Server::start_with(&["--set=store.checkpoint_interval_ms=100", "--set=broker.queues_in_metrics=3"])
            .await;
    let small = ["--max-messages=1", "--overflow=drop-oldest"];
    for (queue, flags) in [("a", &small[..]), ("b", &["--discard-dead-letters"]), ("c", &[]), ("z", &small)] {
        server.run(&[&["queue", "create", queue], flags].concat()).await.ok();
    }
    let client = server.client().await;
    server.run(&["topic", "create", "t", "--discard-unroutable"]).await.ok();
    for queue in ["a", "a", "a", "z", "z", "b"] {
        client.publish(queue, "m").await.unwrap();
    }
    let held = client.receive("b", 1, Duration::from_secs(30), None).await.unwrap();
    client.nack("b", &[held[0].receipt()], &Nack::dead_letter("")).await.unwrap();
    server.run(&["publish", "c", "--ttl=1s", "m"]).await.ok();
    client.publish_to_topic("t", "", "m").await.unwrap();
    let expected = [
        r#"bbq_queue_dropped_total{queue="a",reason="overflow"} 2"#,
        r#"bbq_queue_dropped_total{queue="b",reason="discarded"} 1"#,
        r#"bbq_queue_dropped_total{queue="c",reason="expired"} 1"#,
        r#"bbq_queue_dropped_total{queue="c",reason="overflow"} 0"#,
        r#"bbq_topic_dropped_total{topic="t",reason="unroutable"} 1"#,
        r#"bbq_messages_dropped_total{reason="overflow"} 3"#,
    ];
    let text = eventually("all removals are counted", async || {
        let (_, text) = server.get("/metrics").await;
        expected.iter().all(|wanted| text.lines().any(|line| line == *wanted)).then_some(text)
    })
    .await;
    assert_matches_specs(&text);
    assert!(!text.contains("queue=\"z\""));
    for advice in ["dead_letter_expired", "discard_dead_letters", "no binding of the topic matched"] {
        server.process.stderr.contains(advice).await;
    }
    assert_eq!(server.log().matches("the queue is full (DROP_OLDEST)").count(), 2, "once for a, once for z");
}

/// The value of a metric of a queue.
async fn value(server: &Server, metric: &str, queue: &str) -> Option<f64> {
    let (_, text) = server.get("/metrics").await;
    let line = format!("bbq_queue_{metric}{{queue=\"{queue}\"}} ");
    text.lines().find_map(|found| found.strip_prefix(&line)).map(|value| value.parse().unwrap())
}

/// A backlog is on disk, and that is when its age matters most.
#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_message_age_is_exported_from_disk_and_after_a_restart() {
    let frequent_checkpoints =
        ["--set", "store.checkpoint_interval_ms=50", "--set", "store.checkpoint_journal_bytes=65536"];
    let mut server = Server::start_with(&frequent_checkpoints).await;
    let client = server.client().await;
    client.create_queue("jobs", QueueSettings::default()).await.unwrap();
    client.create_queue("empty", QueueSettings::default()).await.unwrap();
    client.publish("jobs", "x").await.unwrap();
    let age = async |server: &Server, least: f64| {
        eventually("an age", async || {
            value(server, "oldest_message_age_seconds", "jobs").await.filter(|age| *age >= least)
        })
        .await
    };
    let first = age(&server, 0.001).await;
    assert_eq!(value(&server, "oldest_message_age_seconds", "empty").await, Some(0.0));
    server.stop().await;
    let server = server.restart().await;
    let second = age(&server, first).await;
    assert!(second < 3600.0);
    server.client().await.purge_queue("jobs").await.unwrap();
    eventually("the age drops to zero", async || {
        (value(&server, "oldest_message_age_seconds", "jobs").await == Some(0.0)).then_some(())
    })
    .await;
}
