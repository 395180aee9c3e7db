//! Tests of the broker task over a real store, without a network: the shared [`Rig`], and the basic life
//! cycle of messages. Most submodules cover one feature. `scripts` are short scenarios in the language of
//! `interpreter`, and `stored_journals` replays what earlier versions wrote.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bbq_api::proto::BlockedReason;
use bbq_store::env::FaultyDisk;
use bbq_store::{self as store, StoreOptions};
use bbq_types::{
    AckResult, Content, Durability, Envelope, IdClaim, MessageId, Millis, Overflow, Priority, PublisherId,
    QueueName, QueueSettings, Receipt, ReceiptFailure, Retry, Sequence,
};
use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::task::JoinHandle;

use super::*;

mod chunking;
mod clock;
mod cluster;
mod dead_letters;
mod disk_shares;
mod drains;
mod dry_run;
mod expiry;
mod failures;
mod fair_shares;
mod full_disk;
mod heartbeat;
mod interpreter;
mod life_cycle;
mod limits;
mod ordering;
mod paging;
mod peek;
mod prefetch;
mod scripts;
mod selection;
pub(crate) mod stored_journals;
mod unsent;

/// Returns `full` in `make test-full`, and otherwise `small`, like `bbq_harness::scaled`.
fn scaled<T>(small: T, full: T) -> T {
    if std::env::var_os("BBQ_ACCEPTANCE").is_some() { full } else { small }
}

/// A temporary directory that is removed even if a broker still runs in it.
struct DataDirectory(tempfile::TempDir);

impl DataDirectory {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for DataDirectory {
    fn drop(&mut self) {
        // A broker's task ends with the runtime, after the test's variables are dropped. Until then the store
        // may create a file, such as a new spare file, which makes a removal fail.
        for _ in 0..10 {
            if std::fs::remove_dir_all(self.path()).is_ok() {
                break;
            }
        }
    }
}

/// The wall time in microseconds on a paused clock that began at `started`.
fn paused_wall_us(started: tokio::time::Instant) -> u64 {
    1_780_000_000_000_000 + u64::try_from(started.elapsed().as_micros()).unwrap()
}

/// A running broker.
struct Rig {
    handle: Handle,
    task: JoinHandle<Result<(), Stopped>>,
}

/// A broker that starts no checkpoint once it is returned, so new entries stay in the journal and new bodies
/// in memory.
async fn without_checkpoints(path: &Path, settings: BrokerSettings) -> Rig {
    let options = StoreOptions { checkpoint_interval_ms: 3_600_000, ..StoreOptions::default() };
    let rig = Rig::with(path, &options, settings);
    // The checkpoint timer also ticks once at the start. It is armed before the first reply, and timers fire
    // in order, so after a later timer the broker handles that tick before any call.
    rig.handle.list(PageRequest { from: String::new(), count: 1 }, String::new()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(2)).await;
    rig
}

impl Rig {
    /// A broker whose wall clock follows tokio's from `started` on.
    fn on_paused_clock(
        disk: &FaultyDisk,
        path: &Path,
        settings: &BrokerSettings,
        started: tokio::time::Instant,
    ) -> Self {
        let wall = move || paused_wall_us(started);
        let opened = Self::store_on(
            disk,
            path,
            &StoreOptions { scrub_bytes_per_second: 0, ..StoreOptions::default() },
        );
        // The test can skip any amount of time while the disk works on one checkpoint.
        let settings = BrokerSettings { checkpoint_timeout: Duration::MAX, ..settings.clone() };
        let (handle, broker) = start_with_clock(Box::new(wall), opened, settings).unwrap();
        // Callers only see `StoreFailed`.
        let run = async { broker.run().await.inspect_err(|error| eprintln!("the broker stopped: {error}")) };
        Self { handle, task: tokio::spawn(run) }
    }

    fn open(path: &Path) -> Self {
        Self::with(path, &StoreOptions::default(), BrokerSettings::default())
    }

    fn with(path: &Path, options: &StoreOptions, settings: BrokerSettings) -> Self {
        let (handle, broker) = start(Self::store(path, options), settings).unwrap();
        Self { handle, task: tokio::spawn(broker.run()) }
    }

    /// Opens a store, retrying while a reader thread of an aborted broker still holds the directory's lock.
    fn store(path: &Path, options: &StoreOptions) -> store::Opened {
        Self::store_on(&FaultyDisk::default(), path, options)
    }

    fn store_on(disk: &FaultyDisk, path: &Path, options: &StoreOptions) -> store::Opened {
        for _ in 0..2000 {
            match store::open_with_disk(Arc::new(disk.clone()), path, options) {
                Err(store::OpenError::Locked { .. }) => std::thread::sleep(Duration::from_millis(10)),
                opened => return opened.unwrap(),
            }
        }
        panic!("{} is still locked", path.display())
    }

    async fn create(&self, settings: QueueSettings) -> QueueName {
        let name: QueueName = "jobs".parse().unwrap();
        self.handle.create(name.clone(), settings).await.unwrap();
        name
    }

    async fn publish(&self, queue: &QueueName, bodies: &[&str]) -> Sequence {
        let messages = bodies.iter().map(|body| Content(Bytes::copy_from_slice(body.as_bytes()))).collect();
        self.handle.publish(queue.clone(), messages).await.unwrap().first
    }

    async fn subscribe(&self, queue: &QueueName, messages: u32) -> Subscription {
        self.handle.subscribe(queue.clone(), consumer_options(messages)).await.unwrap()
    }

    async fn receive(&self, queue: &QueueName, messages: u32) -> Vec<Delivery> {
        let (deliveries, guard) =
            self.handle.receive(queue.clone(), consumer_options(messages), async {}).await.unwrap();
        guard.keep();
        deliveries
    }

    async fn settle(
        &self,
        queue: &QueueName,
        receipt: Receipt,
        settlement: Settlement,
    ) -> Option<ReceiptFailure> {
        let rejected = self.handle.settle(queue.clone(), vec![Ok(receipt)], settlement).await.unwrap();
        rejected.first().map(|&(_, error)| error)
    }

    async fn stop(self) {
        self.handle.drain().await;
        self.handle.stop();
        self.task.await.unwrap().unwrap();
    }
}

fn nack(retry: Retry) -> Settlement {
    Settlement::Nack { retry, reason: "".into() }
}

fn consumer_options(messages: u32) -> ConsumerOptions {
    let credit = Credit { messages, bytes: 16 << 20 };
    ConsumerOptions {
        prefetch_max: 0,
        status: None,
        credit,
        lease_duration: None,
        consumer: Arc::default(),
        concurrency: 0,
        receipts: Vec::new(),
    }
}

/// The next `count` deliveries as (body, attempt).
async fn next(subscription: &mut Subscription, count: usize) -> Vec<(String, u32)> {
    let mut got = Vec::new();
    while got.len() < count {
        let batch = tokio::time::timeout(Duration::from_secs(20), subscription.next());
        let batch = batch.await.expect("a delivery within 20 s").expect("the stream stays open").unwrap();
        got.extend(batch.iter().map(summary));
    }
    got
}

fn summary(delivery: &Delivery) -> (String, u32) {
    let body = String::from_utf8(delivery.message.content.message().to_vec()).unwrap();
    (body, delivery.receipt.attempt.0)
}

fn pairs(bodies: &[&str], attempt: u32) -> Vec<(String, u32)> {
    bodies.iter().map(|&body| (body.to_owned(), attempt)).collect()
}

/// Settings under which all namespaces together may hold `messages` leases.
fn tracking_at_most(messages: u64) -> BrokerSettings {
    BrokerSettings { tracked_bytes_max: messages * bbq_engine::TRACKED_BYTES, ..BrokerSettings::default() }
}

/// Settings under which a lone namespace may have `queues` queues with short names, and `bytes` of other state.
fn with_room_for(queues: u64, bytes: u64) -> BrokerSettings {
    let name = "short-name".parse().unwrap();
    let settings = QueueSettings::default();
    let record = bbq_types::QueueRecord::new(bbq_types::QueueId(0), name, settings, Default::default());
    // It gets 3/4 of the 437/960 that the reserves leave.
    let state_bytes = (queues * bbq_engine::queue_bytes(&record) + bytes) * 4 * 960 / (3 * 437);
    BrokerSettings { state_bytes, ..BrokerSettings::default() }
}

#[tokio::test]
async fn the_messages_of_a_dropped_stream_are_redelivered_immediately() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let mut first = rig.subscribe(&queue, 100).await;
    rig.publish(&queue, &["a", "b", "c"]).await;
    assert_eq!(next(&mut first, 3).await, pairs(&["a", "b", "c"], 1));
    let mut second = rig.subscribe(&queue, 100).await;
    drop(first);
    assert_eq!(next(&mut second, 3).await, pairs(&["a", "b", "c"], 2));
    rig.stop().await;
}

#[tokio::test]
async fn messages_and_leases_survive_a_restart() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    assert_eq!(rig.publish(&queue, &["a", "b", "c", "d"]).await, Sequence(1));
    let received = rig.receive(&queue, 1).await;
    let mut stream = rig.subscribe(&queue, 1).await;
    assert_eq!(next(&mut stream, 1).await, pairs(&["b"], 1));
    rig.stop().await;

    let rig = Rig::open(dir.path());
    let view = rig.handle.show(queue.clone()).await.unwrap();
    assert_eq!((view.depth.ready, view.depth.leased), (2, 2), "both leases survive");
    let mut stream = rig.subscribe(&queue, 100).await;
    assert_eq!(next(&mut stream, 2).await, pairs(&["c", "d"], 1));
    let receipt = received.first().unwrap().receipt;
    assert_eq!(rig.settle(&queue, receipt, Settlement::Ack).await, None, "a receipt outlives the process");
    rig.stop().await;
}

/// Aborting the task simulates a kill: there is no drain and no last checkpoint.
#[tokio::test]
async fn confirmed_changes_survive_without_a_last_checkpoint() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["a", "b"]).await;
    let acked = rig.receive(&queue, 1).await.first().unwrap().receipt;
    assert_eq!(rig.settle(&queue, acked, Settlement::Ack).await, None);
    rig.task.abort();
    let _ = rig.task.await;

    let rig = Rig::open(dir.path());
    let mut stream = rig.subscribe(&queue, 100).await;
    assert_eq!(next(&mut stream, 1).await, pairs(&["b"], 1));
    assert_eq!(rig.handle.show(queue.clone()).await.unwrap().depth.messages(), 1);
    rig.stop().await;
}

#[tokio::test]
async fn a_backlog_on_disk_is_delivered_in_order() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let bodies: Vec<String> = (0..5000).map(|n| format!("message {n}")).collect();
    let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
    rig.publish(&queue, &bodies).await;
    rig.stop().await;

    let settings = BrokerSettings { read_ahead_bytes: 4096, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let mut stream = rig.subscribe(&queue, 10_000).await;
    assert_eq!(next(&mut stream, 5000).await, pairs(&bodies, 1));
    drop(stream);
    let mut stream = rig.subscribe(&queue, 10_000).await;
    assert_eq!(next(&mut stream, 5000).await, pairs(&bodies, 2), "requeued messages are read again");
    rig.stop().await;
}

#[tokio::test]
async fn every_consumer_is_filled_up_to_its_credit() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let mut streams = [rig.subscribe(&queue, 10).await, rig.subscribe(&queue, 10).await];
    rig.publish(&queue, &["x"; 25]).await;
    for stream in &mut streams {
        assert_eq!(next(stream, 10).await, pairs(&["x"; 10], 1));
    }
    let depth = rig.handle.show(queue.clone()).await.unwrap().depth;
    assert_eq!((depth.leased, depth.ready), (20, 5));
    rig.stop().await;
}

#[tokio::test]
async fn a_dropped_receive_requeues_its_messages() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["a"]).await;
    let (deliveries, guard) = rig.handle.receive(queue.clone(), consumer_options(1), async {}).await.unwrap();
    assert_eq!(deliveries.len(), 1);
    drop(guard);
    let mut stream = rig.subscribe(&queue, 1).await;
    assert_eq!(next(&mut stream, 1).await, pairs(&["a"], 2));
    rig.stop().await;
}

#[tokio::test]
async fn a_receive_waits_for_a_message_until_its_timeout() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    assert!(rig.receive(&queue, 10).await.is_empty());
    let waiting = rig.handle.receive(queue.clone(), consumer_options(10), std::future::pending());
    let (response, _) = tokio::join!(waiting, rig.publish(&queue, &["a"]));
    assert_eq!(response.unwrap().0.len(), 1);
    rig.stop().await;
}

#[tokio::test]
async fn a_buffered_queue_confirms_and_delivers() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let settings = QueueSettings { durability: Durability::Buffered, ..QueueSettings::default() };
    let queue = rig.create(settings).await;
    let mut stream = rig.subscribe(&queue, 1).await;
    rig.publish(&queue, &["a"]).await;
    assert_eq!(next(&mut stream, 1).await, pairs(&["a"], 1));
    rig.stop().await;
}

#[tokio::test]
async fn an_expired_lease_is_redelivered() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let settings = QueueSettings {
        lease_duration: Some(Millis::seconds(1)),
        retry_backoff: None,
        ..QueueSettings::default()
    };
    let queue = rig.create(settings).await;
    rig.publish(&queue, &["a"]).await;
    let held = rig.receive(&queue, 1).await.first().unwrap().receipt;
    let mut stream = rig.subscribe(&queue, 1).await;
    assert_eq!(next(&mut stream, 1).await, pairs(&["a"], 2));
    assert_eq!(rig.settle(&queue, held, Settlement::Ack).await, Some(ReceiptFailure::Superseded));
    rig.stop().await;
}

#[tokio::test]
async fn deleting_a_queue_ends_its_streams() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let mut stream = rig.subscribe(&queue, 1).await;
    rig.publish(&queue, &["a", "b"]).await;
    next(&mut stream, 1).await;
    assert_eq!(rig.handle.delete(queue.clone()).await, Ok(2));
    assert_eq!(stream.next().await.unwrap().unwrap_err(), BrokerError::NoQueue(queue.clone()));
    let gone = rig.handle.publish(queue.clone(), vec![Content(Bytes::new())]).await;
    assert_eq!(gone, Err(BrokerError::NoQueue(queue)));
    rig.stop().await;
}

#[tokio::test]
async fn a_drain_closes_streams_and_requeues_only_what_they_have_not_sent() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["a"]).await;
    let mut stream = rig.subscribe(&queue, 2).await;
    next(&mut stream, 1).await;
    rig.publish(&queue, &["unsent"]).await;
    rig.handle.drain().await;
    assert_eq!(stream.next().await.unwrap().unwrap_err(), BrokerError::Draining);
    assert_eq!(
        rig.handle.subscribe(queue.clone(), consumer_options(1)).await.err(),
        Some(BrokerError::Draining)
    );
    assert_eq!(rig.publish(&queue, &["b"]).await, Sequence(3), "calls in flight still finish");
    let page = rig
        .handle
        .peek(queue, PageRequest { from: Sequence(0), count: 10 }, Some(MessageState::Ready), 1 << 20)
        .await
        .unwrap();
    let uncounted: Vec<_> = page
        .items
        .iter()
        .map(|peeked| peeked.delivery_state.as_ref().map(|delivery_state| delivery_state.uncounted))
        .collect();
    assert_eq!(uncounted, [Some(1), None]);
    rig.stop().await;
}

#[tokio::test]
async fn replaying_the_journal_gives_the_same_states() {
    let dir = DataDirectory::new();
    let hashes = dir.path().join("hashes");
    let data = dir.path().join("data");
    let settings = BrokerSettings { state_hashes: Some(hashes.clone()), ..BrokerSettings::default() };
    let options = StoreOptions { checkpoint_interval_ms: 3_600_000, ..StoreOptions::default() };
    for _ in 0..3 {
        let rig = Rig::with(&data, &options, settings.clone());
        let queue = rig.create(QueueSettings::default()).await;
        rig.publish(&queue, &["a", "b", "c"]).await;
        let first = rig.receive(&queue, 2).await;
        for (delivery, settlement) in first.iter().zip([Settlement::Ack, nack(Retry::Backoff)]) {
            rig.settle(&queue, delivery.receipt, settlement).await;
        }
        rig.task.abort();
        let _ = rig.task.await;
    }
    let text = std::fs::read_to_string(hashes).unwrap();
    let mut seen = std::collections::BTreeMap::new();
    for line in text.lines() {
        let (index, hash) = line.split_once(' ').unwrap();
        let index: u64 = index.parse().unwrap();
        assert_eq!(*seen.entry(index).or_insert(hash), hash, "entry {index} replayed to another state");
    }
    assert!(seen.len() < text.lines().count(), "nothing was replayed");
}

#[tokio::test]
async fn ready_messages_are_spread_evenly_over_consumers_with_credit() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let mut first = rig.subscribe(&queue, 100).await;
    let mut second = rig.subscribe(&queue, 100).await;
    rig.publish(&queue, &["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"]).await;
    let (one, two) = tokio::join!(next(&mut first, 5), next(&mut second, 5));
    assert_eq!((one.len(), two.len()), (5, 5));
    rig.stop().await;
}

fn limited(messages: u64, bytes: u64, overflow: Overflow) -> QueueSettings {
    QueueSettings { max_messages: messages, max_bytes: bytes, overflow, ..QueueSettings::default() }
}

/// The messages to drop may be on disk only, so their sizes are read first.
#[tokio::test]
async fn drop_oldest_drops_from_memory_and_from_disk() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(limited(1000, 1000, Overflow::DropOldest)).await;
    rig.publish(&queue, &["a"; 990]).await;
    rig.publish(&queue, &["0123456789", "b", "c", "d"]).await;
    let depth = rig.handle.show(queue.clone()).await.unwrap().depth;
    assert_eq!((depth.ready, depth.bytes), (991, 1000));
    rig.stop().await;

    let rig = Rig::open(dir.path());
    let held = rig.receive(&queue, 1).await;
    let publishes = (0..20).map(|_| rig.publish(&queue, &["0123456789"; 10]));
    let sequences = futures_util::future::join_all(publishes).await;
    assert!(sequences.windows(2).all(|pair| pair[0] < pair[1]), "publishes are stored in arrival order");
    let depth = rig.handle.show(queue.clone()).await.unwrap().depth;
    assert_eq!((depth.ready, depth.leased, depth.bytes), (99, 1, 991), "leased messages are not dropped");
    assert_eq!(rig.settle(&queue, held[0].receipt, Settlement::Ack).await, None);
    rig.stop().await;
}

#[tokio::test]
async fn deduplication_ids_survive_a_restart_and_take_no_memory() {
    let dir = DataDirectory::new();
    let settings = || with_room_for(1, 100);
    let publish = async |rig: &Rig, queue: &QueueName, ids: &[u128]| {
        let envelope = |id: &u128| Envelope { deduplication: Some((*id).into()), ..Envelope::default() };
        let messages = ids.iter().map(|id| Content::new(&envelope(id), b"m")).collect();
        let published = rig.handle.publish(queue.clone(), messages).await?;
        Ok::<_, BrokerError>(
            published.sequences(ids.len()).map(|(at, twice)| (at.0, twice)).collect::<Vec<_>>(),
        )
    };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings());
    let window = QueueSettings { deduplication_window: Millis::seconds(3600), ..QueueSettings::default() };
    let queue = rig.create(window).await;
    assert_eq!(publish(&rig, &queue, &[1, 2, 1]).await, Ok(vec![(1, false), (2, false), (1, true)]));
    rig.stop().await;

    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings());
    assert_eq!(publish(&rig, &queue, &[2, 3]).await, Ok(vec![(2, true), (3, false)]));
    publish(&rig, &queue, &Vec::from_iter(4..2000)).await.unwrap();
    rig.task.abort();
    let _ = rig.task.await;

    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings());
    assert_eq!(publish(&rig, &queue, &[3]).await, Ok(vec![(3, true)]), "ids are replayed from the journal");
    rig.handle.delete(queue.clone()).await.unwrap();
    rig.stop().await;

    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings());
    let plain = rig.create(QueueSettings::default()).await;
    assert_eq!(publish(&rig, &plain, &[3]).await, Err(BrokerError::DeduplicationDisabled(plain.clone())));
    rig.stop().await;
}

fn schedule_spec(cron: &str, queue: &QueueName) -> ScheduleSpec {
    ScheduleSpec {
        cron: cron.to_owned(),
        time_zone: "UTC".to_owned(),
        queue: queue.clone(),
        message: Content(Bytes::new()),
        missed: MissedPolicy::FireOnce,
        missed_after: Millis::seconds(10),
        paused: false,
    }
}

/// Publishes messages given as (body, priority).
async fn publish_prioritized(rig: &Rig, queue: &QueueName, messages: &[(&str, u32)]) {
    let content = |&(body, priority): &(&str, u32)| {
        let priority = Priority::new(priority).unwrap();
        Content::new(&Envelope { priority, ..Envelope::default() }, body.as_bytes())
    };
    rig.handle.publish(queue.clone(), messages.iter().map(content).collect()).await.unwrap();
}

#[tokio::test]
async fn higher_priorities_are_delivered_first_from_memory_and_from_disk() {
    let dir = DataDirectory::new();
    let settings = || BrokerSettings { read_ahead_bytes: 64, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings());
    let queue = rig.create(QueueSettings::default()).await;
    let bodies: Vec<String> = (0..300).map(|n| format!("{}-{n:03}", n % 3)).collect();
    let messages: Vec<_> = (0..).zip(&bodies).map(|(n, body)| (body.as_str(), n % 3)).collect();
    publish_prioritized(&rig, &queue, &messages).await;
    let first = rig.receive(&queue, 2).await;
    assert_eq!(first.iter().map(summary).collect::<Vec<_>>(), pairs(&["2-002", "2-005"], 1));
    rig.stop().await;

    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings());
    publish_prioritized(&rig, &queue, &[("3-hot", 3), ("2-hot", 2), ("0-hot", 0)]).await;
    assert_eq!(rig.settle(&queue, first[1].receipt, nack(Retry::Unstarted)).await, None);
    let mut stream = rig.subscribe(&queue, 1000).await;
    let got: Vec<_> = next(&mut stream, 302).await;
    let mut expected = vec![("3-hot".to_owned(), 1), ("2-005".to_owned(), 2)];
    for priority in (0..3).rev() {
        let of = bodies.iter().filter(|body| body.starts_with(&priority.to_string()));
        let of = of.filter(|body| !["2-002", "2-005"].contains(&body.as_str()));
        expected.extend(of.map(|body| (body.clone(), 1)));
        if priority != 1 {
            expected.push((format!("{priority}-hot"), 1));
        }
    }
    assert_eq!(got, expected);
    rig.stop().await;
}

#[tokio::test]
async fn drop_oldest_drops_the_lowest_priority_first() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(limited(4, 0, Overflow::DropOldest)).await;
    publish_prioritized(&rig, &queue, &[("a", 9), ("b", 0), ("c", 5), ("d", 0)]).await;
    rig.stop().await;
    let rig = Rig::open(dir.path());
    publish_prioritized(&rig, &queue, &[("e", 0)]).await;
    publish_prioritized(&rig, &queue, &[("f", 1), ("g", 0), ("h", 0)]).await;
    let window = PageRequest { from: Sequence(0), count: 10 };
    let page = rig.handle.peek(queue.clone(), window, None, 1 << 20).await.unwrap();
    let bodies: Vec<_> = page.items.iter().map(|peeked| peeked.message.content.message()).collect();
    assert_eq!(bodies, ["a", "c", "f", "h"], "a new message of a low priority displaces no higher one");
    assert_eq!(page.next, None);
    rig.stop().await;
}

#[tokio::test(start_paused = true)]
async fn results_that_outrun_the_checkpoints_wait_for_them_and_are_kept() {
    let _clock = prefetch::hold_clock();
    let directory = DataDirectory::new();
    let options = StoreOptions {
        memtable_publish_bytes_max: 1 << 20,
        memtable_lease_bytes_max: 1 << 20,
        ..StoreOptions::default()
    };
    // All acks fit into one entry, so no checkpoint can come between them unless they wait.
    let rig = Rig::with(
        directory.path(),
        &options,
        BrokerSettings { entry_bytes: 8 << 20, ..BrokerSettings::default() },
    );
    let queue = rig.create(QueueSettings::default()).await;
    let with_id = |number: u128| {
        let id = MessageId { hash: number.into(), publisher: PublisherId::default(), claim: IdClaim::Keep };
        Content::new(&bbq_types::Envelope { id: Some(id), ..Default::default() }, b"")
    };
    rig.handle.publish(queue.clone(), (0..300).map(with_id).collect()).await.unwrap();
    let deliveries = rig.receive(&queue, 300).await;
    let result = AckResult::Kept(vec![7; 16_000].into());
    let ack = |part: &[Delivery]| {
        let results = part.iter().map(|it| (it.receipt, result.clone())).collect();
        rig.handle.settle(
            queue.clone(),
            part.iter().map(|it| Ok(it.receipt)).collect(),
            Settlement::AckWithResults(results),
        )
    };
    futures_util::future::try_join_all(deliveries.chunks(10).map(ack)).await.unwrap();
    for number in 0..300 {
        let job = crate::JobRef {
            queue: queue.clone(),
            id: String::new(),
            hash: number.into(),
            only_if_published_by: None,
            only_if_sequence: None,
        };
        assert!(rig.handle.job(job, None).await.unwrap().0.result == result, "result {number}");
    }
}
