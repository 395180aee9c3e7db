//! A disk that hangs: the node says so, hands over its leadership, and recovers when the disk does.

use std::time::Duration;

use bbq_client::proto::QueueSettings;
use bbq_harness::cluster::Cluster;
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::{Server, Setup, eventually};
use tempfile::TempDir;

use crate::powerloss::disk::Disk;
use crate::powerloss::mount::Mounted;

/// A file system that can be frozen or slowed down.
pub struct Volume {
    disk: Mounted,
    directory: TempDir,
}

/// Thaws a volume when it is dropped. A process that waits for a frozen volume cannot be killed.
pub struct Frozen<'a>(&'a Volume);

impl Volume {
    pub fn mount() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self { disk: Mounted::new(Disk::default(), directory.path()).unwrap(), directory }
    }

    pub fn setup(&self) -> Setup {
        Setup::at(&self.directory.path().join("data"))
            .operations_listen(non_ephemeral_address())
            .args(&["--set=store.segment_bytes=1048576", "--set=store.reserve_bytes=1048576"])
    }

    /// Delays every fsync by `by`.
    pub fn slow(&self, by: Duration) {
        self.disk.slow(by);
    }

    pub fn freeze(&self) -> Frozen<'_> {
        self.disk.freeze();
        Frozen(self)
    }
}

/// A mount namespace that another test created meanwhile has a copy of the mount, and unmounting would wait
/// for it. Removing the mount point detaches all copies.
impl Drop for Volume {
    fn drop(&mut self) {
        _ = std::process::Command::new("umount").arg("-l").arg(self.directory.path()).output();
        _ = std::fs::remove_dir(self.directory.path());
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.0.disk.thaw();
    }
}

async fn assert_reports_a_stall(server: &Server) {
    server.process.stderr.contains("the disk is stalled").await;
    let stalled = (503, "disk stalled\n".to_owned());
    eventually("/readyz names the disk", async || (server.get("/readyz").await == stalled).then_some(()))
        .await;
    assert_eq!(server.metric("bbq_disk_stalled").await, Some(1.0));
}

async fn assert_recovers(server: &Server) {
    server.process.stderr.contains("the disk completes writes again").await;
    eventually("the node is ready", async || (server.get("/readyz").await.0 == 200).then_some(())).await;
    assert_eq!(server.metric("bbq_disk_stalled").await, Some(0.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_hangs_hands_over_says_why_and_forwards_calls() {
    let volume = Volume::mount();
    let setups = vec![volume.setup(), Cluster::new_setup(), Cluster::new_setup()];
    let cluster = Cluster::start_from(setups, &[]).await;
    cluster.make_leader(0).await;
    let client = cluster.client_of(0);
    client.create_queue("jobs", QueueSettings::default()).await.unwrap();

    let frozen = volume.freeze();
    // Until the handover, the followers' disks commit these.
    let mut published = 0;
    eventually("another node leads", async || {
        client.publish("jobs", "a").await.unwrap();
        published += 1;
        (cluster.leader().await != 0).then_some(())
    })
    .await;
    assert_reports_a_stall(cluster.node(0)).await;
    cluster
        .until_status("the leader knows", |status| cluster.find(status, 0)?.disk_stalled.then_some(()))
        .await;
    let status = cluster.run(&["cluster", "status"]).await;
    for expected in ["its disk is stalled", "cannot survive another failure"] {
        assert!(status.stderr.contains(expected), "{}", status.stderr);
    }
    // A change of the configuration, which the node cannot save, does not keep it from forwarding.
    cluster.client_of(cluster.leader().await).begin_ca_rotation().await.unwrap();
    cluster.client_of(0).publish("jobs", "b").await.unwrap();

    drop(frozen);
    assert_recovers(cluster.node(0)).await;
    cluster.run(&["cluster", "status", "--wait"]).await.ok();
    cluster.make_leader(0).await;
    assert_eq!(client.get_queue("jobs").await.unwrap().stats.unwrap().ready, published + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_server_says_that_its_disk_hangs() {
    let volume = Volume::mount();
    let cluster = Cluster::start_from(vec![volume.setup()], &[]).await;
    let client = cluster.client();
    client.create_queue("jobs", QueueSettings::default()).await.unwrap();
    let frozen = volume.freeze();
    let observe = async {
        assert_reports_a_stall(cluster.node(0)).await;
        let status = cluster.run(&["cluster", "status"]).await;
        assert!(status.stderr.contains("its disk is stalled"), "{}", status.stderr);
        drop(frozen);
    };
    tokio::join!(client.publish("jobs", "a"), observe).0.unwrap();
    assert_recovers(cluster.node(0)).await;
}

/// The node lacks far fewer than a thousand entries, and answers heartbeats all the time.
#[tokio::test(flavor = "multi_thread")]
async fn status_waits_for_a_reachable_node_that_lacks_one_committed_entry() {
    let volume = Volume::mount();
    let setups = vec![Cluster::new_setup(), Cluster::new_setup(), volume.setup()];
    let cluster = Cluster::start_from(setups, &[]).await;
    let frozen = volume.freeze();
    cluster.client().create_queue("jobs", QueueSettings::default()).await.unwrap();
    let committed = cluster.status().await.commit_index;
    let mut wait = cluster.cli(&["cluster", "status", "--wait", "--json"]).spawn();
    wait.stderr.contains("waiting for node 3").await;
    cluster.until_logged(2, "the disk is stalled").await;
    assert!(wait.try_wait().is_none(), "{wait:?}");

    drop(frozen);
    assert!(wait.wait().await.success(), "{wait:?}");
    for line in wait.stdout.lines(3).await {
        let node: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert!(node["match_index"].as_u64().unwrap() >= committed, "{node}");
        assert_eq!(node["version"], env!("CARGO_PKG_VERSION"));
    }
}
