//! Elections on disks whose every fsync is slow.
//!
//! The nodes are real, and the clock is simulated. A thread that has synced stands still for the time that its fsyncs
//! take, so the durations are exact, whatever the speed of the machine.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bbq_broker::{BrokerSettings, Handle, Leadership, NodeHandle, NodeTask};
use bbq_raft::{ClusterConfig, Mailbox, Node, NodeCommand, RaftMessage, RaftOptions, Transport};
use bbq_store::StoreOptions;
use bbq_store::env::{BlockingFuture, Env, Task, Threads};
use bbq_types::{Content, QueueName, QueueSettings};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::disk::{BODIES, Image, JOURNAL, SimDisk};

const SEEDS: u64 = 6;

/// A disk and the threads that use it.
#[derive(Clone, Debug)]
struct SlowDisk {
    disk: SimDisk,
    state: Arc<Mutex<DiskState>>,
}

#[derive(Debug, Default)]
struct DiskState {
    sync_time: Duration,
    /// The disk's number of fsyncs when the running thread last began or yielded.
    syncs_before: u64,
    /// The threads that wait for their fsyncs.
    waits: HashMap<tokio::task::Id, Pin<Box<Sleep>>>,
}

impl Threads for SlowDisk {
    fn spawn(&self, _: &'static str, mut task: Task) -> io::Result<Option<std::thread::JoinHandle<()>>> {
        let Self { disk, state } = self.clone();
        tokio::spawn(poll_fn(move |cx| {
            state.lock().unwrap().syncs_before = disk.syncs();
            task.as_mut().poll(cx)
        }));
        Ok(None)
    }

    fn spawn_blocking(&self, call: Box<dyn FnOnce() + Send>) -> BlockingFuture {
        let task = tokio::spawn(async move { call() });
        Box::pin(async move { task.await.map_err(|error| error.to_string()) })
    }

    fn poll_yield(&self, cx: &mut Context<'_>) -> Poll<()> {
        let state = &mut *self.state.lock().unwrap();
        let syncs = self.disk.syncs() - std::mem::replace(&mut state.syncs_before, self.disk.syncs());
        let thread = tokio::task::id();
        if syncs > 0 {
            state.waits.insert(thread, Box::pin(sleep(state.sync_time * u32::try_from(syncs).unwrap())));
        }
        if let Some(wait) = state.waits.get_mut(&thread) {
            ready!(wait.as_mut().poll(cx));
            state.waits.remove(&thread);
        }
        Poll::Ready(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// No node learns that another waits for its disk, so the election timeout ignores slow disks.
    FixedTimeout,
}

/// Delivers messages at once, except those of a node that has vanished.
struct Network {
    inboxes: Vec<mpsc::Sender<RaftMessage>>,
    vanished: Mutex<Option<u64>>,
    bug: Option<Bug>,
}

impl Transport for Network {
    fn send(&self, mut message: RaftMessage) {
        /// The protobuf field `is_syncing = false`. The last occurrence of a field wins.
        const NOT_SYNCING: [u8; 3] = [0xa8, 0x02, 0];
        if self.vanished.lock().unwrap().is_some_and(|node| node == message.from() || node == message.to()) {
            return;
        }
        if self.bug == Some(Bug::FixedTimeout) {
            message = RaftMessage::decode([&message.encode()[..], &NOT_SYNCING].concat().into()).unwrap();
        }
        _ = self.inboxes[position(message.to())].try_send(message);
    }
}

fn position(node: u64) -> usize {
    usize::try_from(node).unwrap() - 1
}

fn queue() -> QueueName {
    "jobs".parse().unwrap()
}

struct Cluster {
    network: Arc<Network>,
    disks: Vec<SlowDisk>,
    nodes: Vec<NodeHandle>,
}

impl Cluster {
    fn start(size: u64, seed: u64, bug: Option<Bug>) -> Self {
        let (inboxes, receivers): (Vec<_>, Vec<_>) = (0..size).map(|_| mpsc::channel(10_000)).unzip();
        let network = Arc::new(Network { inboxes, vanished: Mutex::default(), bug });
        let config = ClusterConfig::new(7, (1..=size).map(|id| Node { id, ..Node::default() }).collect());
        let (mut disks, mut nodes) = (Vec::new(), Vec::new());
        for (id, inbound) in (1..).zip(receivers) {
            let disk = SlowDisk { disk: SimDisk::new(seed, Image::default(), None), state: Arc::default() };
            let env = Env {
                disk: Arc::new(disk.disk.clone()),
                journal: JOURNAL.into(),
                blobs: BODIES.into(),
                kv: Arc::new(disk.disk.clone()),
                threads: Arc::new(disk.clone()),
            };
            let store_options = StoreOptions { segment_bytes: 256 << 10, ..StoreOptions::default() };
            let store = bbq_store::open_with_env(&env, &store_options).unwrap();
            let options =
                RaftOptions { id, initial_config: config.clone(), seed: seed * 10 + id, listed_peers: 0 };
            let mailbox = Mailbox { transport: Arc::clone(&network) as _, inbound };
            let (task, node) =
                NodeTask::start(store, BrokerSettings::default(), Some(options), mailbox).unwrap();
            tokio::spawn(task.run());
            disks.push(disk);
            nodes.push(node);
        }
        Self { network, disks, nodes }
    }

    /// Waits until a node other than `except` leads.
    async fn leader(&self, except: Option<u64>) -> (u64, Handle) {
        loop {
            for (id, node) in (1..).zip(&self.nodes) {
                if let Leadership::Local(handle) = &*node.leadership.borrow()
                    && except != Some(id)
                {
                    return (id, handle.clone());
                }
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until a node other than `except` has confirmed a publish.
    async fn publish(&self, except: Option<u64>) {
        while self.leader(except).await.1.publish(queue(), vec![Content(vec![0].into())]).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Event {
    LeaderVanishes,
    Transfer,
}

#[derive(Clone, Copy, Debug)]
enum SlowNodes {
    All,
    /// The target of the transfer. With three nodes, every election without the leader needs its vote.
    Successor,
    Leader,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    size: u64,
    sync_time: Duration,
    slow_nodes: SlowNodes,
    event: Event,
    seed: u64,
}

impl Case {
    fn all(sync_ms: u64) -> Vec<Self> {
        let mut cases = Vec::new();
        for slow_nodes in [SlowNodes::All, SlowNodes::Successor, SlowNodes::Leader] {
            for event in [Event::LeaderVanishes, Event::Transfer] {
                for seed in 0..SEEDS {
                    let size = if seed % 3 == 2 { 5 } else { 3 };
                    cases.push(Self {
                        size,
                        sync_time: Duration::from_millis(sync_ms),
                        slow_nodes,
                        event,
                        seed,
                    });
                }
            }
        }
        cases
    }

    /// The time from the event to a new leader's first confirm. `None` if that exceeds ten fsyncs and 5 s.
    fn failover(self, bug: Option<Bug>) -> Option<Duration> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(async {
            let cluster = Cluster::start(self.size, self.seed, bug);
            let (leader, handle) = cluster.leader(None).await;
            handle.create(queue(), QueueSettings::default()).await.unwrap();
            let successor = leader % self.size + 1;
            for (id, disk) in (1..).zip(&cluster.disks) {
                let is_slow = match self.slow_nodes {
                    SlowNodes::All => true,
                    SlowNodes::Successor => id == successor,
                    SlowNodes::Leader => id == leader,
                };
                if is_slow {
                    disk.state.lock().unwrap().sync_time = self.sync_time;
                }
            }
            // Each node measures its disk meanwhile.
            for _ in 0..6 {
                cluster.publish(None).await;
                sleep(self.sync_time).await;
            }

            let started = Instant::now();
            match self.event {
                Event::LeaderVanishes => *cluster.network.vanished.lock().unwrap() = Some(leader),
                Event::Transfer => {
                    _ = cluster.nodes[position(leader)].commands.send(NodeCommand::TransferLeader(successor));
                }
            }
            let limit = 10 * self.sync_time + Duration::from_secs(5);
            timeout(limit, cluster.publish(Some(leader))).await.ok().map(|()| started.elapsed())
        })
    }
}

#[test]
fn a_new_leader_serves_within_ten_fsyncs_and_five_seconds() {
    for sync_ms in [0, 300, 600, 1000, 2000] {
        let mut longest = Duration::ZERO;
        for case in Case::all(sync_ms) {
            longest =
                longest.max(case.failover(None).unwrap_or_else(|| panic!("no leader in time: {case:?}")));
        }
        println!("with fsyncs of {sync_ms} ms, the longest failover took {longest:?}");
    }
}

/// No node has measured its disk yet, so a vote on the slowest of these disks counts as a stall.
#[tokio::test(start_paused = true)]
async fn a_cluster_that_starts_on_slow_disks_elects_a_leader() {
    for sync_time in [600, 2000].map(Duration::from_millis) {
        for seed in 0..SEEDS {
            let cluster = Cluster::start(3, seed, None);
            for disk in &cluster.disks {
                disk.state.lock().unwrap().sync_time = sync_time;
            }
            let leader = timeout(10 * sync_time + Duration::from_secs(5), cluster.leader(None)).await;
            assert!(leader.is_ok(), "no leader with fsyncs of {sync_time:?} and seed {seed}");
        }
    }
}

#[test]
fn on_fast_disks_a_failover_takes_no_longer_than_with_a_fixed_timeout() {
    for case in Case::all(0).into_iter().filter(|case| matches!(case.slow_nodes, SlowNodes::All)) {
        assert!(case.failover(None).unwrap() <= case.failover(Some(Bug::FixedTimeout)).unwrap(), "{case:?}");
    }
}

#[test]
fn an_election_timeout_that_ignores_slow_disks_is_caught() {
    assert!(Case::all(600).into_iter().any(|case| case.failover(Some(Bug::FixedTimeout)).is_none()));
}
