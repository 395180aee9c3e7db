//! A cluster whose disks are slow all the time, as throttled cloud volumes are, keeps changing its leader.
//!
//! The simulation checks the durations exactly. These tests run the handover, the router and real sockets as well.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::proto::{self, QueueSettings, publish_request::Target};
use bbq_harness::cluster::Cluster;
use bbq_harness::raw::Raw;
use bbq_harness::{eventually, is_acceptance, scaled};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

use crate::hung_disk::Volume;

/// Three nodes on volumes of their own. The first node leads.
struct SlowCluster {
    cluster: Cluster,
    volumes: [Volume; 3],
}

impl SlowCluster {
    async fn start(sync_ms: [u64; 3]) -> Self {
        let volumes = [(); 3].map(|()| Volume::mount());
        let cluster = Cluster::start_from(volumes.iter().map(Volume::setup).collect(), &[]).await;
        cluster.client().create_queue("jobs", QueueSettings::default()).await.unwrap();
        cluster.make_leader(0).await;
        for (volume, sync_ms) in volumes.iter().zip(sync_ms) {
            volume.slow(Duration::from_millis(sync_ms));
        }
        Self { cluster, volumes }
    }

    /// Publishes through the node at `index`, with a deadline of 30 s and without retries.
    async fn load(&self, index: usize) -> Load {
        let node =
            Raw::with_token(self.cluster.node(index), self.cluster.profile.token.as_ref().unwrap()).await;
        let mut load = Load { tasks: JoinSet::new(), results: Arc::default() };
        for _ in 0..LOAD_CALLERS {
            load.tasks.spawn(publish_for_ever(node.clone(), Arc::clone(&load.results)));
        }
        load.until_confirmed().await;
        load.until_confirmed().await;
        load
    }
}

const LOAD_CALLERS: u64 = 8;

struct Load {
    tasks: JoinSet<()>,
    results: Arc<Results>,
}

#[derive(Default)]
struct Results {
    /// The number of calls that have begun, and the highest number of a call that was confirmed.
    begun: AtomicU64,
    last_confirmed: AtomicU64,
    errors: Mutex<Vec<Status>>,
}

async fn publish_for_ever(mut node: Raw, results: Arc<Results>) {
    loop {
        let mut request = tonic::Request::new(proto::PublishRequest {
            target: Some(Target::Queue("jobs".into())),
            messages: vec![bbq_client::Message::new("m").into()],
            ..Default::default()
        });
        request.set_timeout(Duration::from_secs(30));
        let number = results.begun.fetch_add(1, Ordering::Relaxed) + 1;
        match node.queues.publish(request).await {
            Ok(_) => _ = results.last_confirmed.fetch_max(number, Ordering::Relaxed),
            Err(status) => results.errors.lock().unwrap().push(status),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

impl Load {
    /// Waits for the confirm of a call that begins from now on.
    async fn until_confirmed(&self) {
        let begun = self.results.begun.load(Ordering::Relaxed);
        let is_confirmed = || self.results.last_confirmed.load(Ordering::Relaxed) > begun;
        eventually("a publish is confirmed", async || is_confirmed().then_some(())).await;
    }

    /// Waits for the next confirm, which may be that of a call that a handover has held.
    async fn until_next_confirm(&self) {
        let last_confirmed = || self.results.last_confirmed.load(Ordering::Relaxed);
        let before = last_confirmed();
        eventually("a publish is confirmed", async || (last_confirmed() > before).then_some(())).await;
    }

    fn errors(&self) -> Vec<String> {
        self.results.errors.lock().unwrap().iter().map(Status::to_string).collect()
    }
}

fn sync_times() -> Vec<[u64; 3]> {
    let all = [300, 600, 2000].into_iter().flat_map(|ms| [[ms, ms, ms], [ms, 0, 0], [0, ms, 0]]);
    scaled(vec![[600; 3]], all.collect())
}

fn check_failover(event: &str, sync_ms: [u64; 3], took: Duration) {
    println!("{event} with fsyncs of {sync_ms:?} ms: a publish was confirmed after {took:.1?}");
    if is_acceptance() {
        assert!(took < Duration::from_millis(10 * sync_ms.into_iter().max().unwrap() + 5000));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_replaced_and_nobody_is_told_to_force_a_new_cluster() {
    for sync_ms in sync_times() {
        let mut slow = SlowCluster::start(sync_ms).await;
        let load = slow.load(2).await;
        let started = Instant::now();
        slow.cluster.kill(0).await;
        load.until_confirmed().await;
        check_failover("a kill", sync_ms, started.elapsed());
        let errors = load.errors();
        assert!(!errors.iter().any(|error| error.contains("force-new")), "{errors:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_whose_deadline_ends_during_an_election_is_told_of_the_election() {
    let mut slow = SlowCluster::start([0; 3]).await;
    let token = slow.cluster.profile.token.clone().unwrap();
    let node = Raw::with_token(slow.cluster.node(2), &token).await;
    // The election needs the vote of node 1, which answers but cannot save a vote.
    let frozen = slow.volumes[1].freeze();
    slow.cluster.node(0).signal(rustix::process::Signal::KILL);
    eventually("a call is told of the election", async || {
        let mut request = tonic::Request::new(proto::GetQueueRequest { name: "jobs".into() });
        request.set_timeout(Duration::from_secs(5));
        let error = node.admin.clone().get_queue(request).await.err()?;
        error.message().contains("electing a leader").then_some(())
    })
    .await;
    drop(frozen);
    slow.cluster.until_exited(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_and_a_stop_of_the_leader_fail_no_call() {
    for sync_ms in sync_times() {
        let mut slow = SlowCluster::start(sync_ms).await;
        let load = slow.load(2).await;
        // The confirms may not have needed the target. Until two of its fsyncs were slow, the target takes its slow disk
        // for a stalled disk, and the leader rightly refuses the transfer.
        for _ in 0..2 {
            load.until_confirmed().await;
            slow.cluster.until_caught_up(1).await;
        }
        let node_id = slow.cluster.node_id(1).await;
        let started = Instant::now();
        slow.cluster.admin().transfer_leader(node_id).await.unwrap();
        load.until_next_confirm().await;
        check_failover("a transfer", sync_ms, started.elapsed());

        let started = Instant::now();
        slow.cluster.node(1).signal(rustix::process::Signal::TERM);
        eventually("another node leads", async || (slow.cluster.leader().await != 1).then_some(())).await;
        load.until_next_confirm().await;
        check_failover("a stop", sync_ms, started.elapsed());
        assert!(slow.cluster.until_exited(1).await.success());
        // A start takes about 30 fsyncs, which at 2 s each is longer than the harness waits for a server.
        slow.volumes[1].slow(Duration::from_millis(sync_ms[1].min(600)));
        slow.cluster.restart(1).await;
        load.until_confirmed().await;
        assert_eq!(load.errors(), Vec::<String>::new(), "{sync_ms:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_stalls_hands_over_without_failing_a_call() {
    for sync_ms in scaled(vec![600], vec![0, 600]) {
        let slow = SlowCluster::start([sync_ms; 3]).await;
        let loads = [slow.load(0).await, slow.load(2).await];
        let frozen = slow.volumes[0].freeze();
        slow.cluster.until_logged(0, "the disk is stalled; transferring leadership").await;
        eventually("another node leads", async || (slow.cluster.leader().await != 0).then_some(())).await;
        for load in loads {
            load.until_confirmed().await;
            assert_eq!(load.errors(), Vec::<String>::new(), "{sync_ms}");
        }
        drop(frozen);
    }
}
