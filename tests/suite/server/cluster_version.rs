//! The cluster version of a standalone server: what raises it, what holds it back, and where it is shown.

use std::time::Duration;

use bbq_client::proto::RateLimit;
use bbq_harness::{Server, Setup, eventually};
use bbq_types::ClusterVersion;
use rustix::process::Signal;
use xxhash_rust::xxh3::xxh3_64;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A server on data of the oldest version, as after an upgrade.
async fn upgraded_server(settings: &[&str]) -> Server {
    let mut server = Setup::new().args(settings).env("BBQ_CLUSTER__MAX_VERSION", "1").start().await;
    let error = server.client().await.finalize_upgrade().await.unwrap_err();
    assert_eq!(error.reason(), Some("CLUSTER_NOT_READY"));
    assert!(error.to_string().contains("cluster.max_version"), "{error}");
    server.stop().await;
    server.restart_setup().env("BBQ_CLUSTER__MAX_VERSION", "0").start().await
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_a_rollback_is_possible_for_a_week_or_until_the_operator_ends_that() {
    let server = upgraded_server(&[]).await;
    let status = server.run(&["cluster", "status"]).await.stderr;
    assert!(status.contains("cluster version 18: a rollback is possible for another"), "{status}");
    let client = server.client().await;
    let window = Duration::try_from(client.cluster().await.unwrap().rollback_window.unwrap()).unwrap();
    assert_eq!(window.as_secs().div_ceil(3600), 7 * 24);
    let countdown_file = server.data().join("upgrade");
    eventually("the countdown is saved", async || countdown_file.exists().then_some(())).await;

    for _ in 0..2 {
        let output = server.run(&["cluster", "finalize-upgrade"]).await.ok();
        assert_eq!(output.trim_end(), format!("the cluster version is {}", ClusterVersion::NEWEST));
        let status = client.cluster().await.unwrap();
        assert_eq!((status.cluster_version, status.rollback_window), (ClusterVersion::NEWEST.0, None));
    }
    eventually("the countdown is deleted", async || (!countdown_file.exists()).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_countdown_goes_on_after_a_kill() {
    let mut server = upgraded_server(&["--set", "cluster.version_delay_ms=100000"]).await;
    let countdown_file = server.data().join("upgrade");
    let saved = || std::fs::read_to_string(&countdown_file).ok();
    eventually("the countdown advances", async || saved().filter(|line| !line.contains("elapsed-ms 0 ")))
        .await;
    server.kill().await;
    // As if the server had run for six days.
    let line = saved().unwrap();
    let words: Vec<_> = line.split(' ').collect();
    let fields = format!("version {} elapsed-ms {} epoch {}", words[1], 6 * DAY.as_millis(), words[5]);
    std::fs::write(&countdown_file, format!("{fields} xxh3 {:016x}\n", xxh3_64(fields.as_bytes()))).unwrap();

    let server = server.restart_setup().args(&["--set", "cluster.version_delay_ms=604800000"]).start().await;
    let window = server.client().await.cluster().await.unwrap().rollback_window.unwrap();
    assert!(Duration::try_from(window).unwrap() <= DAY, "{window}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_server_reaches_the_newest_version_once_max_version_is_lifted() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("bbq.toml");
    std::fs::write(&file, "cluster = { version_delay_ms = 200, max_version = 1 }").unwrap();
    let mut server = Server::start_with(&["--config", file.to_str().unwrap()]).await;
    let status = server.run(&["cluster", "status"]).await.stderr;
    assert!(status.contains(&format!("cluster version {}", ClusterVersion::BASELINE)), "{status}");
    assert_eq!(status.contains("held back"), ClusterVersion::NEWEST > ClusterVersion::BASELINE, "{status}");

    std::fs::write(&file, "cluster = { version_delay_ms = 200, max_version = 9999 }").unwrap();
    server.signal(Signal::HUP);
    server.process.stderr.contains("cluster.max_version reloaded").await;
    let newest = Some(f64::from(ClusterVersion::NEWEST.0));
    for metric in ["bbq_cluster_max_version", "bbq_cluster_version"] {
        eventually(metric, async || (server.metric(metric).await == newest).then_some(())).await;
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_is_refused_until_its_version() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("bbq.toml");
    std::fs::write(&file, "cluster = { version_delay_ms = 200, max_version = 23 }").unwrap();
    let server = Server::start_with(&["--config", file.to_str().unwrap()]).await;
    let client = server.client().await;
    let limit = RateLimit { messages: 2, ..RateLimit::default() };
    client.ensure_queue("existing").rate_limit_per_key(None).await.unwrap();
    for queue in ["existing", "new"] {
        let error = client.ensure_queue(queue).rate_limit_per_key(limit).await.unwrap_err();
        assert_eq!(error.reason(), Some("CLUSTER_VERSION_TOO_LOW"));
        assert!(error.to_string().contains("rate_limit_per_key needs cluster version 24"), "{error}");
        assert!(error.to_string().contains("`bbq cluster finalize-upgrade`"), "{error}");
    }
    let limit_of = async |queue| client.get_queue(queue).await.unwrap().settings.unwrap().rate_limit_per_key;
    assert_eq!(limit_of("existing").await, None);
    client.get_queue("new").await.unwrap_err();

    std::fs::write(&file, "cluster = { version_delay_ms = 200, max_version = 24 }").unwrap();
    server.signal(Signal::HUP);
    let has_risen = async || (client.cluster().await.unwrap().cluster_version == 24).then_some(());
    eventually("version 24", has_risen).await;
    for queue in ["existing", "new"] {
        client.ensure_queue(queue).rate_limit_per_key(limit).await.unwrap();
        assert_eq!(limit_of(queue).await.unwrap().messages, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_features_of_the_first_release_work_at_the_oldest_version() {
    let server = Server::start_with(&["--set", "cluster.max_version=18"]).await;
    server.run(&["queue", "create", "q", "--max-in-flight", "2"]).await.ok();
    let metric = "bbq_queue_max_in_flight{queue=\"q\"}";
    eventually("the metric", async || (server.metric(metric).await == Some(2.0)).then_some(())).await;
    server.run(&["schedule", "create", "often", "--queue", "q", "--cron", "@every 90m"]).await.ok();
}
