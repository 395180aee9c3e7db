//! Fault injection on a three-node cluster under load. Everything confirmed must stay true, and calls must
//! succeed whenever a quorum is up.
//!
//! - `BBQ_CLUSTER_ROUNDS`: the number of faults. If set, each node gets its own network namespace and FUSE
//!   disk, which needs root.
//! - `BBQ_CLUSTER_SEED`: repeats a run, as far as timing allows.
//! - `BBQ_CLUSTER_OTHER`: a binary of another version for the third node.

mod members;
mod namespaces;
mod nodes;
mod register;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bbq_client::Client;
use bbq_client::proto::QueueSettings;
use fuser::Errno;
use nodes::{Cluster, Isolation};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use register::Register;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::history::Event;
use crate::powerloss::fault::{Call, Fault, FileKind};
use crate::rig;
use crate::support::env_number;
use crate::support::waiting::eventually;
use crate::workload::{self, Remote, Workload};

/// The default number of faults.
const ROUNDS: u64 = 6;
/// Faults between two history checks. Bounded because the history is kept in memory.
const ROUNDS_PER_RUN: u64 = 25;

/// A fault that is injected into the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ClusterFault {
    Killed,
    /// SIGSTOP, possibly for longer than a lease or an election timeout.
    Paused,
    TwoKilled,
    AllKilled,
    LeaderTransfer,
    /// The node's clock is set an hour or a day off, and it becomes the leader.
    ClockJumped,
    /// The node is cut off from the others in both directions. Clients can still reach it.
    Isolated,
    /// Messages to the node are dropped.
    InboundDropped,
    /// Messages from the node are dropped.
    OutboundDropped,
    /// The node is isolated, and another is killed as soon as the partition heals.
    IsolatedThenKilled,
    /// The node is isolated, removed from the cluster, and replaced by a new one.
    Replaced,
    SlowDisk,
    FailingSync,
    FullDisk,
    PowerCut,
}

const PROCESS: [ClusterFault; 6] = [
    ClusterFault::Killed,
    ClusterFault::Paused,
    ClusterFault::TwoKilled,
    ClusterFault::AllKilled,
    ClusterFault::LeaderTransfer,
    ClusterFault::ClockJumped,
];
const NETWORK: [ClusterFault; 5] = [
    ClusterFault::Isolated,
    ClusterFault::InboundDropped,
    ClusterFault::OutboundDropped,
    ClusterFault::IsolatedThenKilled,
    ClusterFault::Replaced,
];
const DISK: [ClusterFault; 4] =
    [ClusterFault::SlowDisk, ClusterFault::FailingSync, ClusterFault::FullDisk, ClusterFault::PowerCut];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmed_results_hold_under_cluster_faults() {
    let requested = env_number("BBQ_CLUSTER_ROUNDS");
    let isolation = if requested.is_some() { Isolation::PerNode } else { Isolation::None };
    let mut rounds = requested.unwrap_or(ROUNDS);
    let mut seed = env_number("BBQ_CLUSTER_SEED").unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let mut all = Stats::default();
    while rounds > 0 {
        let count = rounds.min(ROUNDS_PER_RUN);
        eprintln!("BBQ_CLUSTER_SEED={seed} BBQ_CLUSTER_ROUNDS={count}");
        run(seed, count, isolation, &mut all).await;
        rounds -= count;
        seed += 1;
    }
    eprintln!("{}; {} reads, none stale", all.done, all.reads);
    assert!(all.done.count("confirmed") > 100, "there was no load");
    for (fault, (times, longest)) in all.pauses {
        eprintln!("{fault:?}: {times} times, publishing resumed within {} ms", longest.as_millis());
    }
}

#[derive(Default)]
struct Stats {
    done: workload::Tally,
    reads: usize,
    pauses: BTreeMap<ClusterFault, (u32, Duration)>,
}

async fn run(seed: u64, rounds: u64, isolation: Isolation, all: &mut Stats) {
    let mut rng = StdRng::seed_from_u64(seed);
    // Kept for inspection if the test fails.
    let mut directory =
        tempfile::Builder::new().prefix("bbq-cluster-").disable_cleanup(true).tempdir().unwrap();
    eprintln!("in {}", directory.path().display());
    let mut cluster = Cluster::start(directory.path(), isolation).await;
    let client = cluster.client().await;
    client.create_queue("probe", QueueSettings::default()).await.unwrap();
    let load = Arc::new(Workload::of_process(directory.path(), 0).on_a_cluster());
    let actor = |cluster: &Cluster| load.over(Remote::new(&cluster.profile, cluster.profile.transport, seed));
    workload::create_queues(&actor(&cluster)).await.unwrap();
    let mut tasks = rig::start_all(&load, &cluster.profile, &mut rng);
    let nodes = (0..3).map(|index| bbq_client::Profile {
        url: format!("https://{}", cluster.server(index).address),
        ..cluster.profile.clone()
    });
    let register = Register::start(&client, nodes.collect(), &mut tasks).await;
    let mut faults = PROCESS.to_vec();
    faults.extend(cluster.namespaces.iter().flat_map(|_| NETWORK));
    faults.extend(cluster.disk(0).iter().flat_map(|_| DISK));
    for _ in 0..rounds {
        sleep(Duration::from_millis(rng.random_range(300..2500))).await;
        let fault = faults[rng.random_range(0..faults.len())];
        let leader = cluster.leader().await;
        let node = if rng.random_bool(0.6) { leader } else { rng.random_range(0..3) };
        load.history.record(Event::LeaderChanged);
        let started = Instant::now();
        inject(&mut cluster, fault, node, &client, &mut rng).await;
        let took = probe(&client, started).await;
        let target = if node == leader { "the leader" } else { "a follower" };
        eprintln!("{fault:?} {target}: {} ms", took.as_millis());
        let (times, longest) = all.pauses.entry(fault).or_default();
        (*times, *longest) = (*times + 1, took.max(*longest));
        repair(&mut cluster, fault, node, &mut rng).await;
        probe(&client, Instant::now()).await;
    }
    rig::end(tasks).await;
    load.history.record(Event::Down);
    workload::drain(&actor(&cluster)).await.unwrap();
    load.history.assert_holds_with_retries();
    all.reads += register.assert_holds();
    all.done.add_events(&load.history.events());
    drop(cluster);
    directory.disable_cleanup(false);
}

/// Injects a fault. If it takes the quorum down, the quorum is restarted before this returns.
async fn inject(cluster: &mut Cluster, fault: ClusterFault, node: usize, client: &Client, rng: &mut StdRng) {
    let (next, last) = ((node + 1) % 3, (node + 2) % 3);
    let pause = Duration::from_millis(rng.random_range(100..4000));
    match fault {
        ClusterFault::Killed => cluster.kill(node).await,
        ClusterFault::Paused => cluster.server(node).signal(Signal::STOP),
        ClusterFault::TwoKilled => {
            cluster.kill(node).await;
            cluster.kill(next).await;
            sleep(pause).await;
            cluster.restart(next).await;
        }
        ClusterFault::AllKilled => {
            for index in 0..3 {
                cluster.kill(index).await;
            }
            for index in 0..3 {
                cluster.restart(index).await;
            }
        }
        ClusterFault::LeaderTransfer => _ = client.transfer_leader(0).await,
        ClusterFault::ClockJumped => {
            cluster.set_clock_offset(node, [-86_400, -3600, 3600, 86_400][rng.random_range(0..4)]);
            _ = client.transfer_leader(cluster.node_id(node).await).await;
        }
        ClusterFault::Isolated
        | ClusterFault::InboundDropped
        | ClusterFault::OutboundDropped
        | ClusterFault::IsolatedThenKilled
        | ClusterFault::Replaced => {
            let namespaces = cluster.namespaces.as_ref().unwrap();
            for other in [next, last] {
                if fault != ClusterFault::OutboundDropped {
                    namespaces.partition(other, node);
                }
                if fault != ClusterFault::InboundDropped {
                    namespaces.partition(node, other);
                }
            }
        }
        ClusterFault::SlowDisk => cluster.slow(node, Duration::from_millis(rng.random_range(5..400))),
        ClusterFault::FailingSync | ClusterFault::FullDisk => {
            let (calls, error): (&[Call], _) = match fault {
                ClusterFault::FullDisk => (&[Call::Write, Call::Resize, Call::Create], Errno::ENOSPC),
                _ => (&[Call::Sync], Errno::EIO),
            };
            let file_kind = if rng.random_bool(0.7) { FileKind::Journal } else { FileKind::State };
            cluster.disk(node).unwrap().disk().faults.push(Fault { calls, file_kind, after: 0, error });
        }
        ClusterFault::PowerCut => cluster.cut_power(rng).await,
    }
}

/// Undoes the fault.
async fn repair(cluster: &mut Cluster, fault: ClusterFault, node: usize, rng: &mut StdRng) {
    sleep(Duration::from_millis(rng.random_range(0..4000))).await;
    match fault {
        ClusterFault::Killed | ClusterFault::TwoKilled => cluster.restart(node).await,
        ClusterFault::Paused => cluster.server(node).signal(Signal::CONT),
        ClusterFault::Isolated | ClusterFault::InboundDropped | ClusterFault::OutboundDropped => {
            cluster.namespaces.as_ref().unwrap().heal();
        }
        ClusterFault::IsolatedThenKilled => {
            cluster.namespaces.as_ref().unwrap().heal();
            let other = (node + 1) % 3;
            cluster.kill(other).await;
            cluster.restart(other).await;
        }
        ClusterFault::Replaced => {
            cluster.remove(node).await;
            cluster.namespaces.as_ref().unwrap().heal();
            cluster.until_exited(node).await;
            cluster.replace(node).await;
        }
        ClusterFault::ClockJumped => cluster.set_clock_offset(node, 0),
        ClusterFault::SlowDisk => cluster.slow(node, Duration::ZERO),
        ClusterFault::FailingSync | ClusterFault::FullDisk => {
            // The node exits as soon as it touches the failing file.
            cluster.until_exited(node).await;
            cluster.disk(node).unwrap().disk().faults.clear();
            cluster.restart(node).await;
        }
        ClusterFault::AllKilled | ClusterFault::LeaderTransfer | ClusterFault::PowerCut => {}
    }
}

/// Publishes until a publish succeeds, and returns the time elapsed since `since`.
async fn probe(client: &Client, since: Instant) -> Duration {
    probe_queue(client, "probe", since).await
}

async fn probe_queue(client: &Client, queue: &str, since: Instant) -> Duration {
    eventually("a publish is confirmed", async || client.publish(queue, "probe").await.ok()).await;
    since.elapsed()
}
