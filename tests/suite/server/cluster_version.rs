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
