//! Fault injection on clusters of three and five nodes under load. Everything confirmed must stay true, calls
//! must succeed whenever a quorum is up, and after each fault all nodes must become voters again, unaided.
//! Most faults come with a second one.
//!
//! - `BBQ_CLUSTER_ROUNDS`: the number of faults. If set, each node gets its own network namespace and FUSE
//!   disk, which needs root.
//! - `BBQ_CLUSTER_SEED`: repeats a run, as far as timing allows. Its three lowest bits select five nodes, a
//!   retained journal, and host names.
//! - `BBQ_CLUSTER_FAULTS`: only these faults, such as `HungDisk,LostTail`.

mod faults;
mod grace;
mod machines;
mod namespaces;
mod register;
mod second_fault;

use std::sync::Arc;
use std::time::Duration;

use bbq_client::proto::QueueSettings;
use bbq_client::{Client, Profile, Transport};
use bbq_harness::cluster::files;
use bbq_harness::cluster::ledger::Ledger;
use bbq_harness::history::Event;
use bbq_harness::jobs::{JobWorkload, OUTCOME_BUDGET, assert_exercised};
use bbq_harness::workload::{self, Remote, Workload};
use bbq_harness::{env_number, scaled};
use faults::{ClusterFault, Round};
use grace::PlainWorkers;
use machines::{Isolation, Machines};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use register::Register;
use second_fault::SecondFault;
use tokio::time::{Instant, sleep};

use crate::probe::Probe;
use crate::rig;

/// Faults between two history checks. Bounded because the history is kept in memory.
const ROUNDS_PER_RUN: u64 = 25;
/// How soon a majority that is running, connected and able to write must serve.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How much longer a client may take to leave the nodes that are silent.
const FAILOVER_MAX: Duration = Duration::from_secs(10);
/// A client of one node gives up on a publish after this time, and starts another.
const NODE_PROBE_DEADLINE: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmed_results_hold_under_cluster_faults() {
    let requested = env_number("BBQ_CLUSTER_ROUNDS");
    let mut rounds = requested.unwrap_or(scaled(1, 4));
    let mut seed = env_number("BBQ_CLUSTER_SEED").unwrap_or_else(|| 2 * u64::from(rand::random::<u32>()));
    let mut all = Stats::default();
    let started = Instant::now();
    while rounds > 0 {
        let count = rounds.min(ROUNDS_PER_RUN);
        eprintln!("BBQ_CLUSTER_SEED={seed} BBQ_CLUSTER_ROUNDS={count}");
        let isolation = match requested {
            None => Isolation::None,
            Some(_) if (seed / 4).is_multiple_of(2) => Isolation::PerNode,
            Some(_) => Isolation::PerNodeWithNames,
        };
        run(seed, count, isolation, &mut all).await;
        rounds -= count;
        seed += 1;
    }
    eprintln!("{} faults in {} s; {}", all.pauses.len(), started.elapsed().as_secs(), all.done);
    eprintln!("{} reads, none stale\n\n{}", all.reads, all.table());
    assert!(all.done.count("confirmed") > scaled(0, 100), "there was no load");
    assert_exercised(&all.done, all.pauses.len() as u64);
}

#[derive(Default)]
struct Stats {
    done: workload::Tally,
    reads: usize,
    pauses: Vec<Pause>,
}

/// The longest time without a confirm during one fault and the recovery from it.
struct Pause {
    fault: ClusterFault,
    nodes: usize,
    length: Duration,
}

impl Stats {
    /// The table of pauses that a run prints.
    fn table(&self) -> String {
        let mut table = "| what failed | times | 3 nodes: median | longest | 5 nodes: median | longest |\n\
                         |---|---:|---:|---:|---:|---:|\n"
            .to_owned();
        let mut faults: Vec<_> = self.pauses.iter().map(|pause| pause.fault).collect();
        faults.sort();
        let mut rows: Vec<_> = faults.into_iter().map(ClusterFault::row).collect();
        rows.dedup();
        for row in rows {
            let pauses = self.pauses.iter().filter(|pause| pause.fault.row() == row);
            let cells = [3, 5].map(|nodes| {
                let of_size = pauses.clone().filter(|pause| pause.nodes == nodes);
                let mut seconds: Vec<_> = of_size.map(|pause| pause.length.as_secs_f64()).collect();
                seconds.sort_by(f64::total_cmp);
                let cells = |longest| format!("{:.1} s | {longest:.1} s", seconds[seconds.len() / 2]);
                seconds.last().copied().map_or("|".to_owned(), cells)
            });
            table.push_str(&format!("| {row} | {} | {} |\n", pauses.count(), cells.join(" | ")));
        }
        table
    }
}

/// Checkpoints are frequent, so that a fault often hits one. Half of the runs retain no journal, so that even
/// a short absence needs a snapshot.
fn settings(seed: u64) -> Vec<&'static str> {
    let journal = if has_small_segments(seed) {
        ["store.segment_bytes=65536", "store.journal_keep_bytes=0"]
    } else {
        ["store.segment_bytes=2097152", "store.journal_keep_bytes=134217728"]
    };
    [&["store.checkpoint_interval_ms=200", "store.reserve_bytes=1048576", OUTCOME_BUDGET], &journal[..]]
        .concat()
}

fn has_small_segments(seed: u64) -> bool {
    (seed / 2).is_multiple_of(2)
}

/// The delay of each sync on a disk that is slow, but keeps up with the load. A new segment costs several
/// syncs, so at 10 ms a node writes only about 1.3 MB/s of small segments, and never catches up.
fn slow_sync_delay(seed: u64) -> Duration {
    Duration::from_millis(if has_small_segments(seed) { 2 } else { 10 })
}

async fn run(seed: u64, rounds: u64, isolation: Isolation, all: &mut Stats) {
    let mut rng = StdRng::seed_from_u64(seed);
    let nodes = if seed.is_multiple_of(2) { 3 } else { 5 };
    // Kept for inspection if the test fails.
    let mut directory =
        tempfile::Builder::new().prefix("bbq-cluster-").disable_cleanup(true).tempdir().unwrap();
    eprintln!("{nodes} nodes in {}", directory.path().display());
    let mut machines = Machines::start(directory.path(), nodes, isolation, &settings(seed)).await;
    let profile = machines.profile.clone();
    let mut ledger = Ledger::new(&machines).await;
    for _ in 0..2 {
        ledger.replace_token(&machines.client()).await;
    }
    let load = Arc::new(Workload::of_process(directory.path(), 0).on_a_cluster());
    let actor = || load.over(Remote::new(&profile, profile.transport, seed));
    workload::create_queues(&actor()).await.unwrap();
    let mut tasks = rig::start_all(&load, &profile, &mut rng);
    let jobs = Arc::new(JobWorkload::default());
    jobs.start(&profile, seed, &mut tasks);
    let readers = machines.indexes().map(|index| machines.profile_of(index)).collect();
    let register = Register::start(&machines.client(), readers, &mut tasks).await;
    let plain_workers = PlainWorkers::start(&machines, &mut tasks).await;
    Probe::create_queue(&machines.client()).await;
    let probe = Probe::start(vec![machines.client()], &mut tasks);
    let client_of = |index| {
        let profile = Profile { transport: Transport::Http2, discovery: false, ..machines.profile_of(index) };
        Client::connect_lazily(&profile).unwrap().with_deadline(NODE_PROBE_DEADLINE)
    };
    let node_probe = Probe::start(machines.indexes().map(client_of).collect(), &mut tasks);

    rig::until_acked(&load).await;

    // No fault repeats before all others have had their turn.
    let mut faults = ClusterFault::possible_on(&machines);
    if let Ok(only) = std::env::var("BBQ_CLUSTER_FAULTS") {
        faults.retain(|fault| only.split(',').any(|name| name == format!("{fault:?}")));
    }
    faults.shuffle(&mut rng);
    for (_, &fault) in (0..rounds).zip(faults.iter().cycle()) {
        sleep(Duration::from_millis(rng.random_range(100..800))).await;
        let leader = machines.leader().await;
        let node = if rng.random_bool(0.6) { leader } else { rng.random_range(0..nodes) };
        load.history.record(Event::LeaderChanged);
        let mut round =
            Round { machines: &mut machines, probe: &probe, ledger: &mut ledger, rng: &mut rng, node };
        let second = if round.rng.random_bool(0.8) {
            round.begin_second_fault(fault, slow_sync_delay(seed)).await
        } else {
            None
        };
        if matches!(second, Some(SecondFault::NearlyFullDisk(_))) {
            jobs.allow_dropped_results();
        }
        let role = if node == leader { "the leader" } else { "a follower" };
        eprintln!("{fault:?}: node index {node}, {role}; second fault: {second:?}");
        let started = Instant::now();
        probe.take();
        node_probe.take();
        round.run(fault).await;
        let all_run_since = Instant::now();
        node_probe.until_confirmed().await;
        let until_served = all_run_since.elapsed();
        probe.until_confirmed().await;
        if let Some(second) = second {
            round.end_second_fault(second).await;
        }
        machines.until_settled().await;
        let observed = probe.take();
        // Without a majority, the time counts from its return.
        let outage = if fault.leaves_a_majority() { node_probe.take().longest_pause } else { until_served };
        eprintln!(
            "    {observed:?}; served after {outage:.1?}; all were voters after {:.1?}",
            started.elapsed()
        );
        assert!(!fault.is_planned() || observed.errors.is_empty(), "a planned change failed a call");
        // Only the long run has a release build, and the machine to itself.
        if isolation != Isolation::None {
            assert!(outage < PAUSE_MAX, "a sound majority did not serve");
            let is_client_late =
                fault.leaves_a_majority() && observed.longest_pause > PAUSE_MAX + FAILOVER_MAX;
            assert!(!is_client_late, "the client did not find the nodes that serve");
        }
        for index in 0..nodes {
            assert!(machines.is_running(index), "node index {index} has exited");
            assert!(
                files::matching(&machines.data(index), "lost-*").is_empty(),
                "node index {index} saw a loss"
            );
        }
        all.pauses.push(Pause { fault, nodes, length: observed.longest_pause });
    }
    // Before the workers end, because that requeues their jobs.
    all.done.add("jobs on plain streams", plain_workers.assert_holds() as u64);
    rig::end(tasks).await;
    load.history.record(Event::Down);
    workload::drain(&actor()).await.unwrap();
    load.history.assert_holds_with_retries();
    all.done.add("outcomes compared", workload::read_outcomes(&actor()).await.assert_holds());
    jobs.check(&profile).await;
    jobs.add_to(&mut all.done);
    ledger.assert_holds(&machines).await;
    all.reads += register.assert_holds();
    all.done.add_events(&load.history.events());
    drop(machines);
    directory.disable_cleanup(false);
}

/// A new leader continues from the previous leader's clock, however wrong its own wall clock is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_wrong_clock_expires_no_lease_or_message() {
    let directory = tempfile::tempdir().unwrap();
    let machines = Machines::start(directory.path(), 3, Isolation::None, &[]).await;
    let client = machines.client();
    client.create_queue("q", QueueSettings::default()).await.unwrap();
    let hour = Duration::from_secs(3600);
    client.publish("q", bbq_client::Message::new("a").time_to_live(hour)).await.unwrap();
    client.publish("q", bbq_client::Message::new("b").time_to_live(hour)).await.unwrap();
    let leased = client.receive("q", 1, Duration::from_secs(1), Some(hour / 60)).await.unwrap().remove(0);
    for seconds in [86_400, -86_400] {
        let next = (machines.leader().await + 1) % 3;
        machines.set_clock_offset(next, seconds);
        machines.make_leader(next).await;
        let stats = client.get_queue("q").await.unwrap().stats.unwrap();
        assert_eq!((stats.leased, stats.ready), (1, 1), "{seconds} s off");
        machines.set_clock_offset(next, 0);
    }
    leased.ack().await.unwrap();
}
