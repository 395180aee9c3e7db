//! Sessions that disconnect, leave or crash, and retries, with the broker's own timers, dispatcher and disk
//! reads.
//!
//! All waits are minutes long, and [`skip`] jumps over them, so no result depends on the machine's speed.

use std::collections::BTreeSet;

use bbq_types::{Consumer, Ordering, SessionId};

use super::*;
use crate::{Heartbeat, ResponseNumber, WorkerState, WorkerStatus};

const MINUTE_MS: u64 = 60_000;
const RECONNECT_MINUTES: u64 = 10;
const GRACE_MINUTES: u64 = 20;
const LEASE_MINUTES: u64 = 40;

async fn skip(minutes: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_millis(minutes * MINUTE_MS)).await;
    tokio::time::resume();
}

fn open(path: &Path, reconnect_minutes: u64) -> Rig {
    let settings = BrokerSettings {
        checkpoint_timeout: Duration::MAX,
        session_reconnect_ms: reconnect_minutes * MINUTE_MS,
        session_grace_ms: GRACE_MINUTES * MINUTE_MS,
        ..BrokerSettings::default()
    };
    // No test skips a whole interval. After a jump, its tick would take a running checkpoint for a hung disk.
    let options = StoreOptions { checkpoint_interval_ms: 60 * MINUTE_MS, ..StoreOptions::default() };
    Rig::with(path, &options, settings)
}

fn immediate_retries(ordering: Ordering) -> QueueSettings {
    let lease_duration = Some(Millis(LEASE_MINUTES * MINUTE_MS));
    QueueSettings { ordering, lease_duration, retry_backoff: None, ..QueueSettings::default() }
}

/// A worker of this session that runs `concurrency` messages at once and prefetches none.
fn worker(session: u64, concurrency: u32) -> ConsumerOptions {
    let consumer = Arc::new(Consumer { session: Some(SessionId([session, 0])), ..Consumer::default() });
    ConsumerOptions { consumer, concurrency, ..consumer_options(concurrency) }
}

async fn deliveries(stream: &mut Subscription) -> Vec<Delivery> {
    let batch = tokio::time::timeout(Duration::from_secs(20), stream.next());
    batch.await.expect("a delivery within 20 s").expect("the stream stays open").unwrap()
}

/// A message that has `key` if the queue's `ordering` accepts keys.
fn keyed(ordering: Ordering, body: &str, key: u128) -> Content {
    let key = (ordering == Ordering::ByKey).then(|| key.into());
    Content::new(&Envelope { key, ..Envelope::default() }, body.as_bytes())
}

impl Rig {
    /// Creates a queue with two messages, and a stream of session 1 that holds them.
    async fn session_holding_two(&self) -> (QueueName, Subscription, Vec<Delivery>) {
        let queue =
            self.create(QueueSettings { max_attempts: 1, ..immediate_retries(Ordering::Unordered) }).await;
        self.publish(&queue, &["a", "b"]).await;
        let mut stream = self.handle.subscribe(queue.clone(), worker(1, 2)).await.unwrap();
        let held = deliveries(&mut stream).await;
        (queue, stream, held)
    }

    /// Waits until the broker has seen all of the queue's streams end, and returns the number of leases.
    async fn leases_without_consumers(&self, queue: &QueueName) -> u64 {
        for _ in 0..10_000 {
            let view = self.handle.show(queue.clone()).await.unwrap();
            if view.consumers == 0 {
                return view.depth.leased;
            }
        }
        panic!("{queue} still has a consumer");
    }

    /// Runs workers that crash whenever they get the message `killer`, until the queue is empty. Returns the
    /// number of crashes and the messages that were acked.
    async fn work_with_crashes(&self, queue: &QueueName) -> (u64, BTreeSet<String>) {
        let mut crashes = 0;
        let mut acked = BTreeSet::new();
        let mut stream = self.handle.subscribe(queue.clone(), worker(0, 8)).await.unwrap();
        while self.handle.show(queue.clone()).await.unwrap().depth.messages() > 0 {
            let batch = deliveries(&mut stream).await;
            if batch.iter().all(|delivery| summary(delivery).0 != "killer") {
                acked.extend(batch.iter().map(|delivery| summary(delivery).0));
                let receipts = batch.iter().map(|delivery| Ok(delivery.receipt)).collect();
                assert_eq!(
                    self.handle.settle(queue.clone(), receipts, Settlement::Ack).await,
                    Ok(Vec::new())
                );
                continue;
            }
            crashes += 1;
            assert!(crashes < 100, "the killer never dies");
            drop(stream);
            let ended = async { while self.leases_without_consumers(queue).await > 0 {} };
            tokio::time::timeout(Duration::from_secs(20), ended).await.expect("the leases end");
            stream = self.handle.subscribe(queue.clone(), worker(crashes, 8)).await.unwrap();
        }
        (crashes, acked)
    }
}

#[tokio::test]
async fn how_a_stream_ends_decides_how_long_its_session_keeps_the_leases() {
    for (disconnect, minutes) in [
        (Disconnect::Closed, RECONNECT_MINUTES),
        (Disconnect::Server, GRACE_MINUTES),
        (Disconnect::Silent, LEASE_MINUTES),
    ] {
        let dir = DataDirectory::new();
        let rig = open(dir.path(), RECONNECT_MINUTES);
        let (queue, mut stream, _) = rig.session_holding_two().await;
        stream.disconnect(disconnect);
        assert_eq!(rig.leases_without_consumers(&queue).await, 2, "{disconnect:?}");
        skip(minutes - 4).await;
        // The entry of this publish fires any timer that is due.
        rig.publish(&queue, &["c"]).await;
        assert_eq!(rig.leases_without_consumers(&queue).await, 2, "{disconnect:?}");
        skip(8).await;
        // With `max_attempts` 1, a counted attempt would have made them dead letters.
        rig.wait_for_depth(&queue, (3, 0)).await;
        rig.stop().await;
    }
}

#[tokio::test]
async fn a_session_that_returns_keeps_its_leases_and_their_credit_even_after_the_wait() {
    for minutes in [RECONNECT_MINUTES - 4, RECONNECT_MINUTES + 4] {
        let dir = DataDirectory::new();
        let rig = open(dir.path(), RECONNECT_MINUTES);
        let (queue, stream, held) = rig.session_holding_two().await;
        drop(stream);
        rig.leases_without_consumers(&queue).await;
        skip(minutes).await;
        rig.wait_for_depth(&queue, if minutes < RECONNECT_MINUTES { (0, 2) } else { (2, 0) }).await;
        let receipts = held.iter().map(|delivery| Ok(delivery.receipt)).collect();
        let options = ConsumerOptions { receipts, ..worker(1, 2) };
        let (mut stream, failures) = rig.handle.subscribe_or_resume(queue.clone(), options).await.unwrap();
        assert_eq!(failures, []);
        skip(2 * RECONNECT_MINUTES).await;
        rig.publish(&queue, &["c", "d"]).await;
        rig.wait_for_depth(&queue, (2, 2)).await;
        assert_eq!(rig.settle(&queue, held[0].receipt, Settlement::Ack).await, None);
        assert_eq!(deliveries(&mut stream).await.iter().map(summary).collect::<Vec<_>>(), pairs(&["c"], 1));
        rig.stop().await;
    }
}

#[tokio::test]
async fn a_session_that_leaves_returns_its_messages_at_once_and_its_stream_ends_without_an_error() {
    let dir = DataDirectory::new();
    let rig = open(dir.path(), RECONNECT_MINUTES);
    let (queue, mut stream, _) = rig.session_holding_two().await;
    let leaving = Heartbeat {
        session: worker(1, 2).consumer.session.unwrap(),
        number: 1,
        status: WorkerStatus { state: WorkerState::Leaving, ..WorkerStatus::default() },
        last_response: ResponseNumber::default(),
        settlements: Vec::new(),
        progress: Vec::new(),
    };
    rig.handle.heartbeat(queue.clone(), leaving).await.unwrap();
    assert!(stream.next().await.is_none());
    let attempts: Vec<_> = rig.receive(&queue, 9).await.iter().map(|delivery| delivery.attempt).collect();
    assert_eq!(attempts, [1, 1]);
    rig.stop().await;
}

#[tokio::test]
async fn a_message_that_kills_its_workers_dies_alone_after_at_most_two_extra_crashes() {
    // In a FIFO queue a worker holds one message, so every crash counts.
    for (ordering, expected_crashes) in [(Ordering::Unordered, 5), (Ordering::ByKey, 5), (Ordering::Fifo, 3)]
    {
        let dir = DataDirectory::new();
        let rig = open(dir.path(), 0);
        let settings =
            QueueSettings { max_attempts: 3, discard_dead_letters: true, ..immediate_retries(ordering) };
        let queue = rig.create(settings).await;
        let innocents: BTreeSet<_> = (0..160).map(|number| format!("job {number}")).collect();
        let mut messages: Vec<_> =
            innocents.iter().zip(0..).map(|(body, index)| keyed(ordering, body, index % 16)).collect();
        messages.insert(3, keyed(ordering, "killer", 3));
        rig.handle.publish(queue.clone(), messages).await.unwrap();
        assert_eq!(rig.work_with_crashes(&queue).await, (expected_crashes, innocents), "{ordering:?}");
        rig.stop().await;
    }
}

/// Without a backoff, the bad message is ready again at once. After a restart, all bodies are on disk.
#[tokio::test]
async fn a_message_that_always_fails_holds_up_no_other_and_is_retried_after_them() {
    for (ordering, restarts) in [Ordering::Unordered, Ordering::ByKey]
        .into_iter()
        .flat_map(|ordering| [(ordering, false), (ordering, true)])
    {
        let dir = DataDirectory::new();
        let mut rig = open(dir.path(), 0);
        let queue = rig.create(QueueSettings { max_attempts: 0, ..immediate_retries(ordering) }).await;
        let good = (0..100).map(|index| keyed(ordering, "good", 1 + index % 2));
        rig.handle
            .publish(queue.clone(), [keyed(ordering, "bad", 0)].into_iter().chain(good).collect())
            .await
            .unwrap();
        if restarts {
            rig.stop().await;
            rig = open(dir.path(), 0);
        }
        let mut stream = rig.handle.subscribe(queue.clone(), worker(1, 1)).await.unwrap();
        let mut done = 0;
        // The head of an ordering key is passed while its body is being read.
        for _ in 0..if restarts { 100_000 } else { 300 } {
            let [delivery] = &deliveries(&mut stream).await[..] else { panic!("the credit is one message") };
            let is_good = summary(delivery).0 == "good";
            let settlement = if is_good { Settlement::Ack } else { nack(Retry::Backoff) };
            assert_eq!(rig.settle(&queue, delivery.receipt, settlement).await, None);
            done += u32::from(is_good);
            if done == 100 {
                break;
            }
        }
        assert_eq!(done, 100, "{ordering:?}");
        assert_eq!(summary(&deliveries(&mut stream).await[0]).0, "bad", "{ordering:?}");
        rig.stop().await;
    }
}

/// New messages are in memory and take all credit at once, so nothing but the suspect asks for a read.
#[tokio::test]
async fn suspects_on_disk_are_delivered_while_new_messages_keep_arriving() {
    for ordering in [Ordering::Unordered, Ordering::ByKey] {
        let dir = DataDirectory::new();
        let rig = open(dir.path(), 0);
        let queue = rig.create(immediate_retries(ordering)).await;
        rig.handle
            .publish(queue.clone(), vec![keyed(ordering, "suspect", 0), keyed(ordering, "suspect", 1)])
            .await
            .unwrap();
        for session in 0..2 {
            next(&mut rig.handle.subscribe(queue.clone(), worker(session, 2)).await.unwrap(), 2).await;
            rig.wait_for_depth(&queue, (2, 0)).await;
        }
        rig.stop().await;

        let rig = open(dir.path(), 0);
        rig.handle.publish(queue.clone(), vec![keyed(ordering, "new", 2)]).await.unwrap();
        let mut stream = rig.handle.subscribe(queue.clone(), worker(2, 1)).await.unwrap();
        let mut suspects = 0;
        for key in 3..10_000 {
            let delivery = deliveries(&mut stream).await.remove(0);
            suspects += u32::from(summary(&delivery).0 == "suspect");
            if suspects == 2 {
                break;
            }
            rig.handle.publish(queue.clone(), vec![keyed(ordering, "new", key)]).await.unwrap();
            assert_eq!(rig.settle(&queue, delivery.receipt, Settlement::Ack).await, None);
        }
        assert_eq!(suspects, 2, "{ordering:?}");
        rig.stop().await;
    }
}

#[tokio::test]
async fn messages_that_fail_together_are_retried_at_different_times() {
    let dir = DataDirectory::new();
    let rig = open(dir.path(), 0);
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["m"; 300]).await;
    let receipts = rig.receive(&queue, 300).await.iter().map(|delivery| Ok(delivery.receipt)).collect();
    rig.handle.settle(queue.clone(), receipts, nack(Retry::Backoff)).await.unwrap();
    let page =
        rig.handle.peek(queue, PageRequest { from: Sequence(0), count: 300 }, None, 1 << 20).await.unwrap();
    let delay = |peeked: PeekedMessage| {
        let state = peeked.delivery_state?;
        Some(
            bbq_types::Position::of(peeked.message.sequence, &state)
                .ready_at
                .since(state.last_failure()?.at)
                .0,
        )
    };
    let delays: BTreeSet<_> = page.items.into_iter().map(|peeked| delay(peeked).unwrap()).collect();
    assert!(delays.len() > 200 && delays.iter().all(|ms| (1000..=1500).contains(ms)), "{delays:?}");
    rig.stop().await;
}

#[tokio::test]
async fn a_consumer_is_told_when_the_processing_timeout_ends_its_lease_and_a_standby_takes_over() {
    let dir = DataDirectory::new();
    let rig = open(dir.path(), 0);
    let processing_timeout = Millis(30 * MINUTE_MS);
    let settings = QueueSettings {
        processing_timeout,
        single_active_consumer: true,
        ..immediate_retries(Ordering::Fifo)
    };
    let queue = rig.create(settings).await;
    let mut hung = rig.handle.subscribe(queue.clone(), worker(1, 1)).await.unwrap();
    let mut standby = rig.handle.subscribe(queue.clone(), worker(2, 1)).await.unwrap();
    rig.publish(&queue, &["a"]).await;
    let receipt = deliveries(&mut hung).await[0].receipt;
    assert_eq!(rig.settle(&queue, receipt, Settlement::Extend(None)).await, None);
    skip(35).await;
    assert_eq!(next(&mut standby, 1).await, pairs(&["a"], 2));
    let event = std::future::poll_fn(|cx| hung.poll_event(cx)).await;
    let Some(Ok(SubscriptionEvent::Lost(lost))) = event else { panic!("{event:?}") };
    assert_eq!(lost, [(receipt, ReceiptFailure::TimedOut)]);
    rig.stop().await;
}

#[tokio::test]
async fn a_standby_takes_over_when_the_last_lease_from_before_a_restart_is_acked() {
    let dir = DataDirectory::new();
    let rig = open(dir.path(), RECONNECT_MINUTES);
    let settings = QueueSettings { single_active_consumer: true, ..immediate_retries(Ordering::Unordered) };
    let queue = rig.create(settings).await;
    rig.publish(&queue, &["a"]).await;
    let mut active = rig.handle.subscribe(queue.clone(), worker(1, 1)).await.unwrap();
    let held = deliveries(&mut active).await;
    rig.stop().await;

    let rig = open(dir.path(), RECONNECT_MINUTES);
    let mut standby = rig.handle.subscribe(queue.clone(), worker(2, 1)).await.unwrap();
    rig.publish(&queue, &["b"]).await;
    assert_eq!(rig.depth(&queue).await.ready, 1, "the active session may still return");
    assert_eq!(rig.settle(&queue, held[0].receipt, Settlement::Ack).await, None);
    assert_eq!(next(&mut standby, 1).await, pairs(&["b"], 1));
    rig.stop().await;
}
