//! Counts the fsyncs and round trips that a call waits for.
//!
//! An fsync of the journal lasts until the test ends it, and the network can hold back messages. The clock is
//! simulated, and advances only when every task is idle, so the speed of the machine plays no part.

use std::io;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bbq_broker::{BrokerSettings, Handle, Leadership, NodeHandle, NodeTask};
use bbq_raft::{ClusterConfig, Mailbox, Node, RaftMessage, RaftOptions, Transport};
use bbq_store::env::{BlockingFuture, Env, Task, Threads};
use bbq_store::{Opened, StoreOptions};
use bbq_types::{Content, QueueName, QueueSettings};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::disk::{BODIES, Image, JOURNAL, SimDisk};

/// A disk, and the store's threads, which stand still while the disk has an unfinished fsync of a segment.
#[derive(Clone, Debug)]
pub(crate) struct SlowDisk {
    disk: SimDisk,
    gate: Arc<Mutex<Gate>>,
}

#[derive(Debug, Default)]
struct Gate {
    /// The number of fsyncs that have ended. `None` while they take no time.
    finished_syncs: Option<u64>,
    waiting: Vec<Waker>,
}

impl SlowDisk {
    pub(crate) fn new() -> Self {
        Self { disk: SimDisk::new(1, Image::default(), None), gate: Arc::default() }
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.disk.segment_syncs()
    }

    pub(crate) fn open(&self) -> Opened {
        let env = Env {
            disk: Arc::new(self.disk.clone()),
            journal: JOURNAL.into(),
            blobs: BODIES.into(),
            kv: Arc::new(self.disk.clone()),
            threads: Arc::new(self.clone()),
        };
        let options = StoreOptions { segment_bytes: 4 << 20, ..StoreOptions::default() };
        bbq_store::open_with_env(&env, &options).unwrap()
    }

    /// Ends the fsync that is running, if any. Each later one lasts until the next call.
    fn finish_sync(&self) {
        let mut gate = self.gate.lock().unwrap();
        gate.finished_syncs = Some(self.disk.segment_syncs());
        for waker in gate.waiting.drain(..) {
            waker.wake();
        }
    }
}

impl Threads for SlowDisk {
    fn spawn(&self, _: &'static str, task: Task) -> io::Result<Option<std::thread::JoinHandle<()>>> {
        tokio::spawn(task);
        Ok(None)
    }

    fn spawn_blocking(&self, call: Box<dyn FnOnce() + Send>) -> BlockingFuture {
        let task = tokio::spawn(async move { call() });
        Box::pin(async move { task.await.map_err(|error| error.to_string()) })
    }

    fn poll_yield(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut gate = self.gate.lock().unwrap();
        if gate.finished_syncs.is_some_and(|finished| finished < self.disk.segment_syncs()) {
            gate.waiting.push(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }
}

/// Delivers messages in order, and loses none.
struct Network {
    inboxes: Vec<mpsc::Sender<RaftMessage>>,
    /// The messages on their way. `None` while they take no time.
    in_transit: Mutex<Option<Vec<RaftMessage>>>,
}

impl Network {
    fn deliver(&self, message: RaftMessage) {
        let inbox = &self.inboxes[usize::try_from(message.to()).unwrap() - 1];
        inbox.try_send(message).unwrap();
    }

    /// Delivers the messages on their way. Later ones wait for the next call.
    async fn finish_hop(&self) {
        let messages = self.in_transit.lock().unwrap().replace(Vec::new());
        for message in messages.unwrap_or_default() {
            self.deliver(message);
        }
        run_until_idle().await;
    }
}

impl Transport for Network {
    fn send(&self, message: RaftMessage) {
        match &mut *self.in_transit.lock().unwrap() {
            Some(in_transit) => in_transit.push(message),
            None => self.deliver(message),
        }
    }
}

/// A broker with one queue, and the disks of all its nodes.
struct Server {
    handle: Handle,
    disks: Vec<SlowDisk>,
    _nodes: Vec<NodeHandle>,
}

/// Calls that may not have returned yet.
struct Calls(Vec<JoinHandle<()>>);

impl Calls {
    fn answered(&self) -> usize {
        self.0.iter().filter(|call| call.is_finished()).count()
    }
}

fn queue() -> QueueName {
    "jobs".parse().unwrap()
}

/// Takes one simulated millisecond.
async fn run_until_idle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

impl Server {
    async fn standalone(settings: BrokerSettings) -> Self {
        let disk = SlowDisk::new();
        let (handle, broker) = bbq_broker::start(disk.open(), settings).unwrap();
        tokio::spawn(broker.run());
        handle.create(queue(), QueueSettings::default()).await.unwrap();
        Self { handle, disks: vec![disk], _nodes: Vec::new() }
    }

    async fn three_nodes() -> (Self, Arc<Network>) {
        let (inboxes, receivers): (Vec<_>, Vec<_>) = (0..3).map(|_| mpsc::channel(10_000)).unzip();
        let network = Arc::new(Network { inboxes, in_transit: Mutex::default() });
        let config = ClusterConfig::new(7, (1..=3).map(|id| Node { id, ..Node::default() }).collect());
        let mut disks = Vec::new();
        let mut nodes = Vec::new();
        for (id, inbound) in (1..).zip(receivers) {
            let disk = SlowDisk::new();
            let options = RaftOptions { id, initial_config: config.clone(), seed: id, listed_peers: 0 };
            let mailbox = Mailbox { transport: Arc::clone(&network) as _, inbound };
            let (task, node) =
                NodeTask::start(disk.open(), BrokerSettings::default(), Some(options), mailbox).unwrap();
            tokio::spawn(task.run());
            disks.push(disk);
            nodes.push(node);
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        let handle = nodes.iter().find_map(|node| match &*node.leadership.borrow() {
            Leadership::Local(handle) => Some(handle.clone()),
            _ => None,
        });
        let handle = handle.expect("a leader was elected");
        handle.create(queue(), QueueSettings::default()).await.unwrap();
        (Self { handle, disks, _nodes: nodes }, network)
    }

    /// Ends the running fsync of every node.
    async fn finish_sync(&self) {
        for disk in &self.disks {
            disk.finish_sync();
        }
        run_until_idle().await;
    }

    /// Begins `count` publishes of 1 KiB, one each millisecond.
    async fn publish(&self, count: usize) -> Calls {
        let mut calls = Vec::new();
        for _ in 0..count {
            let handle = self.handle.clone();
            calls.push(tokio::spawn(async move {
                handle.publish(queue(), vec![Content(vec![0; 1024].into())]).await.unwrap();
            }));
            run_until_idle().await;
        }
        Calls(calls)
    }

    /// Checks that each publish is confirmed by the first fsync that begins after it, and not earlier.
    async fn check_that_calls_are_in_the_next_sync(&self) {
        self.finish_sync().await;
        let mut being_synced = self.publish(1).await;
        // Each round spans several Raft ticks.
        for _ in 0..4 {
            let arrivals = self.publish(300).await;
            assert_eq!(being_synced.answered(), 0);
            self.finish_sync().await;
            assert_eq!((being_synced.answered(), arrivals.answered()), (being_synced.0.len(), 0));
            being_synced = arrivals;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_arrives_during_a_sync_is_in_the_next() {
    Server::standalone(BrokerSettings::default()).await.check_that_calls_are_in_the_next_sync().await;
}

#[tokio::test(start_paused = true)]
async fn a_call_that_arrives_during_a_sync_is_in_the_next_of_every_node() {
    let (server, _network) = Server::three_nodes().await;
    server.check_that_calls_are_in_the_next_sync().await;
}

#[tokio::test(start_paused = true)]
async fn a_call_does_not_wait_for_the_round_trips_of_earlier_entries() {
    let (server, network) = Server::three_nodes().await;
    network.finish_hop().await;
    let calls = server.publish(200).await;
    network.finish_hop().await;
    assert_eq!(calls.answered(), 0);
    network.finish_hop().await;
    assert_eq!(calls.answered(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_disk_collects_only_a_bounded_amount() {
    let settings = BrokerSettings { in_flight_bytes: 64 << 10, ..BrokerSettings::default() };
    let server = Server::standalone(settings).await;
    server.finish_sync().await;
    let calls = server.publish(300).await;
    server.finish_sync().await;
    server.finish_sync().await;
    assert!((20..64).contains(&calls.answered()), "{} were in flight", calls.answered());
    for _ in 0..30 {
        server.finish_sync().await;
    }
    assert_eq!(calls.answered(), 300);
}
