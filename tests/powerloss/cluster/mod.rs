//! Three nodes, under load of all kinds, on which everything fails that can, one after another and two at once: what was told stays true, and
//! calls go on while a majority is there.
//!
//! `BBQ_CLUSTER_ROUNDS` is how many faults there are; then each node has a network, a disk and a clock of its own, which need root.
//! `BBQ_CLUSTER_SEED` repeats a run as far as chance allows. `BBQ_CLUSTER_OTHER` is the binary of another version, for the third node.

mod members;
mod nets;
mod nodes;
mod register;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bbq_client::Client;
use bbq_client::proto::QueueSettings;
use fuser::Errno;
use nodes::{Cluster, Ground};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use register::Register;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::history::Event;
use crate::powerloss::fault::{Call, Fault, Which};
use crate::rig;
use crate::support::variable;
use crate::support::waiting::eventually;
use crate::workload::{self, Remote, Workload};

/// Faults of a run without a number.
const ROUNDS: u64 = 6;
/// Faults between one drain with its check and the next: the history is kept in memory.
const ROUNDS_A_RUN: u64 = 25;

/// What happens to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Trouble {
    Killed,
    /// Stopped for longer than some leases last, or than others wait for a leader.
    Stopped,
    TwoKilled,
    AllKilled,
    HandedOver,
    /// The node's clock is an hour or a day off, and it leads.
    ClockJumped,
    /// The node hears no other, and none hears it; clients reach it all the same.
    Alone,
    /// The others hear it, and it hears nobody.
    Deaf,
    /// It hears the others, and nobody hears it.
    Mute,
    /// Cut off, and another one is killed once it is back.
    AloneThenKilled,
    /// Cut off, and taken out of the cluster meanwhile. A new one joins in its place.
    Replaced,
    SlowDisk,
    FailingSync,
    FullDisk,
    PowerCut,
}

const ANYWHERE: [Trouble; 6] = [
    Trouble::Killed,
    Trouble::Stopped,
    Trouble::TwoKilled,
    Trouble::AllKilled,
    Trouble::HandedOver,
    Trouble::ClockJumped,
];
const NETWORK: [Trouble; 5] =
    [Trouble::Alone, Trouble::Deaf, Trouble::Mute, Trouble::AloneThenKilled, Trouble::Replaced];
const DISK: [Trouble; 4] = [Trouble::SlowDisk, Trouble::FailingSync, Trouble::FullDisk, Trouble::PowerCut];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_told_stays_true_whatever_fails() {
    let wanted = variable("BBQ_CLUSTER_ROUNDS");
    let ground = if wanted.is_some() { Ground::Own } else { Ground::Shared };
    let mut rounds = wanted.unwrap_or(ROUNDS);
    let mut seed = variable("BBQ_CLUSTER_SEED").unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let mut all = Tally::default();
    while rounds > 0 {
        let these = rounds.min(ROUNDS_A_RUN);
        eprintln!("BBQ_CLUSTER_SEED={seed} BBQ_CLUSTER_ROUNDS={these}");
        run(seed, these, ground, &mut all).await;
        rounds -= these;
        seed += 1;
    }
    eprintln!("{}; {} reads, none of them old", all.done, all.reads);
    assert!(all.done.count("confirmed") > 100, "there was no load");
    for (trouble, (times, longest)) in all.pauses {
        eprintln!(
            "{trouble:?}: {times} times, publishing went on after {} ms at the latest",
            longest.as_millis()
        );
    }
}

#[derive(Default)]
struct Tally {
    done: workload::Tally,
    reads: usize,
    pauses: BTreeMap<Trouble, (u32, Duration)>,
}

async fn run(seed: u64, rounds: u64, ground: Ground, all: &mut Tally) {
    let mut rng = StdRng::seed_from_u64(seed);
    // It stays if something is wrong, to be looked at.
    let mut directory =
        tempfile::Builder::new().prefix("bbq-cluster-").disable_cleanup(true).tempdir().unwrap();
    eprintln!("in {}", directory.path().display());
    let mut cluster = Cluster::start(directory.path(), ground).await;
    let client = cluster.client().await;
    client.create_queue("probe", QueueSettings::default()).await.unwrap();
    let load = Arc::new(Workload::of_process(directory.path(), 0).on_a_cluster());
    let actor = |cluster: &Cluster| load.over(Remote::new(&cluster.profile, cluster.profile.transport, seed));
    workload::create_queues(&actor(&cluster)).await.unwrap();
    let mut tasks = rig::start_all(&load, &cluster.profile, &mut rng);
    let nodes = (0..3).map(|place| bbq_client::Profile {
        url: format!("https://{}", cluster.server(place).address),
        ..cluster.profile.clone()
    });
    let register = Register::start(&client, nodes.collect(), &mut tasks).await;
    let mut troubles = ANYWHERE.to_vec();
    troubles.extend(cluster.nets.iter().flat_map(|_| NETWORK));
    troubles.extend(cluster.disk(0).iter().flat_map(|_| DISK));
    for _ in 0..rounds {
        sleep(Duration::from_millis(rng.random_range(300..2500))).await;
        let trouble = troubles[rng.random_range(0..troubles.len())];
        let leader = cluster.leader().await;
        let node = if rng.random_bool(0.6) { leader } else { rng.random_range(0..3) };
        load.witness.record(Event::LeaderChanged);
        let begun = Instant::now();
        strike(&mut cluster, trouble, node, &client, &mut rng).await;
        let took = probe(&client, begun).await;
        let who = if node == leader { "the leader" } else { "a follower" };
        eprintln!("{trouble:?} {who}: {} ms", took.as_millis());
        let (times, longest) = all.pauses.entry(trouble).or_default();
        (*times, *longest) = (*times + 1, took.max(*longest));
        mend(&mut cluster, trouble, node, &mut rng).await;
        probe(&client, Instant::now()).await;
    }
    rig::end(tasks).await;
    load.witness.record(Event::Down);
    workload::drain(&actor(&cluster)).await.unwrap();
    load.witness.assert_holds_with_repeats();
    all.reads += register.assert_holds();
    all.done.add_events(&load.witness.events());
    drop(cluster);
    directory.disable_cleanup(false);
}

/// Something fails. If fewer than two nodes are left, they are back when this returns.
async fn strike(cluster: &mut Cluster, trouble: Trouble, node: usize, client: &Client, rng: &mut StdRng) {
    let (next, last) = ((node + 1) % 3, (node + 2) % 3);
    let pause = Duration::from_millis(rng.random_range(100..4000));
    match trouble {
        Trouble::Killed => cluster.kill(node).await,
        Trouble::Stopped => cluster.server(node).signal(Signal::STOP),
        Trouble::TwoKilled => {
            cluster.kill(node).await;
            cluster.kill(next).await;
            sleep(pause).await;
            cluster.restart(next).await;
        }
        Trouble::AllKilled => {
            for place in 0..3 {
                cluster.kill(place).await;
            }
            for place in 0..3 {
                cluster.restart(place).await;
            }
        }
        Trouble::HandedOver => _ = client.transfer_leader(0).await,
        Trouble::ClockJumped => {
            cluster.jump(node, [-86_400, -3600, 3600, 86_400][rng.random_range(0..4)]);
            _ = client.transfer_leader(cluster.number(node).await).await;
        }
        Trouble::Alone | Trouble::Deaf | Trouble::Mute | Trouble::AloneThenKilled | Trouble::Replaced => {
            let nets = cluster.nets.as_ref().unwrap();
            for other in [next, last] {
                if trouble != Trouble::Mute {
                    nets.part(other, node);
                }
                if trouble != Trouble::Deaf {
                    nets.part(node, other);
                }
            }
        }
        Trouble::SlowDisk => cluster.slow(node, Duration::from_millis(rng.random_range(5..400))),
        Trouble::FailingSync | Trouble::FullDisk => {
            let (calls, error): (&[Call], _) = match trouble {
                Trouble::FullDisk => (&[Call::Write, Call::Resize, Call::Create], Errno::ENOSPC),
                _ => (&[Call::Sync], Errno::EIO),
            };
            let which = if rng.random_bool(0.7) { Which::Journal } else { Which::State };
            cluster.disk(node).unwrap().disk().faults.push(Fault { calls, which, after: 0, error });
        }
        Trouble::PowerCut => cluster.cut_power(rng).await,
    }
}

/// All is well again.
async fn mend(cluster: &mut Cluster, trouble: Trouble, node: usize, rng: &mut StdRng) {
    sleep(Duration::from_millis(rng.random_range(0..4000))).await;
    match trouble {
        Trouble::Killed | Trouble::TwoKilled => cluster.restart(node).await,
        Trouble::Stopped => cluster.server(node).signal(Signal::CONT),
        Trouble::Alone | Trouble::Deaf | Trouble::Mute => cluster.nets.as_ref().unwrap().heal(),
        Trouble::AloneThenKilled => {
            cluster.nets.as_ref().unwrap().heal();
            let other = (node + 1) % 3;
            cluster.kill(other).await;
            cluster.restart(other).await;
        }
        Trouble::Replaced => {
            cluster.remove(node).await;
            cluster.nets.as_ref().unwrap().heal();
            cluster.until_ended(node).await;
            cluster.replace(node).await;
        }
        Trouble::ClockJumped => cluster.jump(node, 0),
        Trouble::SlowDisk => cluster.slow(node, Duration::ZERO),
        Trouble::FailingSync | Trouble::FullDisk => {
            // It ends by itself, as soon as it needs that file.
            cluster.until_ended(node).await;
            cluster.disk(node).unwrap().disk().faults.clear();
            cluster.restart(node).await;
        }
        Trouble::AllKilled | Trouble::HandedOver | Trouble::PowerCut => {}
    }
}

/// Publishes until that works, and says how long it took.
async fn probe(client: &Client, since: Instant) -> Duration {
    probe_queue(client, "probe", since).await
}

async fn probe_queue(client: &Client, queue: &str, since: Instant) -> Duration {
    eventually("a publish is confirmed", async || client.publish(queue, "it goes on").await.ok()).await;
    since.elapsed()
}
