//! The cluster version of a standalone server: the setting that holds it back, and where it is shown.

use bbq_harness::{Server, eventually};
use bbq_types::ClusterVersion;
use rustix::process::Signal;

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
async fn max_in_flight_is_refused_until_version_19() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("bbq.toml");
    std::fs::write(&file, "cluster = { version_delay_ms = 200, max_version = 18 }").unwrap();
    let server = Server::start_with(&["--config", file.to_str().unwrap()]).await;
    let client = server.client().await;
    client.ensure_queue("existing").max_in_flight(0).await.unwrap();
    for queue in ["existing", "new"] {
        let error = client.ensure_queue(queue).max_in_flight(2).await.unwrap_err();
        assert_eq!(error.reason(), Some("CLUSTER_VERSION_TOO_LOW"));
        assert!(error.to_string().contains("max_in_flight needs cluster version 19"), "{error}");
    }
    assert_eq!(client.get_queue("existing").await.unwrap().settings.unwrap().max_in_flight, 0);
    client.get_queue("new").await.unwrap_err();

    std::fs::write(&file, "cluster = { version_delay_ms = 200, max_version = 19 }").unwrap();
    server.signal(Signal::HUP);
    let has_risen = async || (client.cluster().await.unwrap().cluster_version == 19).then_some(());
    eventually("version 19", has_risen).await;
    for queue in ["existing", "new"] {
        client.ensure_queue(queue).max_in_flight(2).await.unwrap();
        let metric = format!("bbq_queue_max_in_flight{{queue=\"{queue}\"}}");
        eventually("the metric", async || (server.metric(&metric).await == Some(2.0)).then_some(())).await;
    }
}
