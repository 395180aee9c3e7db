//! Slow nodes: a disk that hangs, a node that lags, and rolling restarts under load.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::proto::QueueSettings;
use bbq_client::{Client, Message};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Cluster;
use crate::powerloss::disk::Disk;
use crate::powerloss::mount::Mounted;
use crate::powerloss::run::mounting_is_allowed;
use crate::support::ports::non_ephemeral_address;
use crate::support::{Server, Setup, eventually};

/// A file system that can be frozen.
struct Volume {
    disk: Mounted,
    directory: TempDir,
}

/// Thaws a volume when it is dropped. A process that waits for a frozen volume cannot be killed.
struct Frozen<'a>(&'a Volume);

impl Volume {
    fn mount() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self { disk: Mounted::new(Disk::default(), directory.path()).unwrap(), directory }
    }

    fn setup(&self) -> Setup {
        Setup::at(&self.directory.path().join("data"))
            .operations_listen(non_ephemeral_address())
            .args(&["--set=store.segment_bytes=1048576", "--set=store.reserve_bytes=1048576"])
    }

    fn freeze(&self) -> Frozen<'_> {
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
    if !mounting_is_allowed() {
        return;
    }
    let volume = Volume::mount();
    let setups = vec![volume.setup(), Cluster::new_setup(), Cluster::new_setup()];
    let cluster = Cluster::start_from(setups, &[]).await;
    cluster.make_leader(0).await;
    let client = cluster.client_of(0);
    client.create_queue("jobs", QueueSettings::default()).await.unwrap();

    let (frozen, frozen_at) = (volume.freeze(), Instant::now());
    for _ in 0..10 {
        client.publish("jobs", "a").await.unwrap();
    }
    eprintln!("publishing went on {:?} after the disk froze", frozen_at.elapsed());
    assert_ne!(cluster.leader().await, 0);
    assert_reports_a_stall(cluster.node(0)).await;
    cluster
        .until_status("the leader knows", |status| cluster.find(status, 0)?.disk_stalled.then_some(()))
        .await;
    let status = cluster.run(&["cluster", "status"]).await;
    for expected in ["its disk is stalled", "cannot survive another failure"] {
        assert!(status.stderr.contains(expected), "{}", status.stderr);
    }
    // A change of the configuration, which the node cannot save, does not keep it from forwarding.
    cluster.invite().await;
    cluster.client_of(0).publish("jobs", "b").await.unwrap();

    drop(frozen);
    assert_recovers(cluster.node(0)).await;
    cluster.run(&["cluster", "status", "--wait"]).await.ok();
    cluster.make_leader(0).await;
    assert_eq!(client.get_queue("jobs").await.unwrap().stats.unwrap().ready, 11);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_server_says_that_its_disk_hangs() {
    if !mounting_is_allowed() {
        return;
    }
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
    if !mounting_is_allowed() {
        return;
    }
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

/// Clients that publish and consume as fast as they can.
struct Load {
    _tasks: JoinSet<()>,
    /// The longest time that a publish took, and the errors of those that failed.
    results: Arc<Mutex<(Duration, Vec<String>)>>,
}

impl Load {
    /// Starts a publisher on each node, and a consumer.
    fn start(cluster: &Cluster) -> Self {
        let (mut tasks, results) = (JoinSet::new(), Arc::new(Mutex::new((Duration::ZERO, Vec::new()))));
        for index in cluster.indexes() {
            let (client, results) = (cluster.client_of(index), Arc::clone(&results));
            tasks.spawn(async move {
                loop {
                    let started = Instant::now();
                    let published =
                        client.publish_all("jobs", vec![Message::new(vec![b'x'; 1024]); 50]).await;
                    let (longest, errors) = &mut *results.lock().unwrap();
                    *longest = started.elapsed().max(*longest);
                    errors.extend(published.err().map(|error| error.to_string()));
                }
            });
        }
        tasks.spawn(consume(cluster.client()));
        Self { _tasks: tasks, results }
    }

    /// The longest publish since the last call. Asserts that none has failed.
    fn take_longest_pause(&self) -> Duration {
        let (longest, errors) = std::mem::take(&mut *self.results.lock().unwrap());
        assert_eq!(errors, Vec::<String>::new());
        longest
    }
}

async fn consume(client: Client) {
    let mut subscription = client.subscribe("jobs").max_in_flight(1000).start().await.unwrap();
    while let Some(Ok(delivery)) = subscription.next().await {
        drop(delivery.ack());
    }
}

/// The elections that the node at `index` has started since it was launched.
async fn elections_of(cluster: &Cluster, index: usize) -> f64 {
    cluster.node(index).metric("bbq_cluster_elections_total").await.unwrap_or(0.0)
}

async fn elections(cluster: &Cluster) -> f64 {
    let mut sum = 0.0;
    for index in cluster.indexes() {
        sum += elections_of(cluster, index).await;
    }
    sum
}

/// Restarts each node. Returns whether the only elections were one successful transfer per stopped leader.
async fn restart_without_elections(cluster: &mut Cluster, load: &Load) -> bool {
    let (mut before, mut transfers) = (elections(cluster).await, 0.0);
    for index in cluster.indexes() {
        // The restart resets the node's counter.
        before -= elections_of(cluster, index).await;
        cluster.stop(index).await;
        let log = cluster.node(index).log();
        let has_transferred = log.contains("transferring leadership before shutdown")
            && !log.contains("leadership transfer failed");
        transfers += f64::from(u8::from(has_transferred));
        cluster.restart(index).await;
        cluster.run(&["cluster", "status", "--wait"]).await.ok();
        let pause = load.take_longest_pause();
        eprintln!("node index {index}, leader: {has_transferred}, longest publish: {pause:?}");
    }
    let elections = elections(cluster).await - before;
    eprintln!("{elections} elections, {transfers} transfers");
    transfers > 0.0 && elections == transfers
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_under_full_load_needs_no_election_but_the_transfers() {
    let mut cluster = Cluster::start(3).await;
    cluster.client().create_queue("jobs", QueueSettings::default()).await.unwrap();
    let load = Load::start(&cluster);
    cluster.run(&["cluster", "status", "--wait"]).await.ok();
    eprintln!("longest publish before the restarts: {:?}", load.take_longest_pause());
    // A machine that stalls for a second causes an election by itself, but not in every round.
    for _ in 0..4 {
        if restart_without_elections(&mut cluster, &load).await {
            return;
        }
    }
    panic!("every rolling restart caused an election");
}
