//! Consumers that stop reading: they get no more than their credit, and unsent deliveries cost no attempts.

use super::*;

const SOON: Millis = Millis(50);

impl Rig {
    /// A stream with short leases.
    async fn short_leases(&self, queue: &QueueName, messages: u32) -> Subscription {
        let options = ConsumerOptions { lease_duration: Some(SOON), ..consumer_options(messages) };
        self.handle.subscribe(queue.clone(), options).await.unwrap()
    }

    /// Waits until the queue's (ready, leased) counts equal `wanted`.
    pub(super) async fn wait_for_depth(&self, queue: &QueueName, wanted: (u64, u64)) {
        let mut seen = (0, 0);
        for _ in 0..2000 {
            let depth = self.handle.show(queue.clone()).await.unwrap().depth;
            seen = (depth.ready, depth.leased);
            if seen == wanted {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{seen:?} are ready and leased, not {wanted:?}");
    }

    /// The number of uncounted attempts of each tracked message.
    async fn uncounted(&self, queue: &QueueName) -> Vec<u32> {
        let window = PageRequest { from: Sequence(0), count: 1000 };
        let page = self.handle.peek(queue.clone(), window, None, 1 << 20).await.unwrap();
        page.items.iter().filter_map(|peeked| Some(peeked.delivery_state.as_ref()?.uncounted)).collect()
    }
}

/// With one attempt, a wrongly counted attempt makes the message a dead letter.
fn once() -> QueueSettings {
    QueueSettings { max_attempts: 1, ..QueueSettings::default() }
}

#[tokio::test]
async fn an_unsent_delivery_is_requeued_once_without_counting_the_attempt() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(once()).await;
    let mut stalled = rig.short_leases(&queue, 3).await;
    rig.publish(&queue, &["a", "b", "c", "d", "e"]).await;
    rig.wait_for_depth(&queue, (5, 0)).await;
    let mut honest = rig.subscribe(&queue, 100).await;
    let mut got = next(&mut honest, 5).await;
    got.sort();
    let mut expected = pairs(&["a", "b", "c"], 2);
    expected.extend(pairs(&["d", "e"], 1));
    assert_eq!(got, expected);
    // Withdrawn deliveries are skipped, which frees their credit.
    drop(honest);
    assert_eq!(stalled.next().await.unwrap().unwrap()[0].attempt, 1);
    rig.stop().await;
}

/// A consumer that forges receipts can settle messages that it never read.
#[tokio::test]
async fn settling_an_unsent_delivery_returns_no_credit() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let mut stalled = rig.subscribe(&queue, 2).await;
    let first = rig.publish(&queue, &["a", "b", "c", "d"]).await;
    rig.wait_for_depth(&queue, (2, 2)).await;
    let honest = rig.receive(&queue, 1).await[0].receipt;
    for sequence in [first, first.next()] {
        assert_eq!(rig.settle(&queue, Receipt { sequence, ..honest }, Settlement::Ack).await, None);
    }
    assert_eq!(rig.handle.show(queue.clone()).await.unwrap().depth.ready, 1, "the last one is not leased");
    assert_eq!(next(&mut stalled, 3).await, pairs(&["a", "b", "d"], 1));
    rig.stop().await;
}

#[tokio::test]
async fn only_sent_deliveries_count_as_attempts_when_a_stream_is_dropped() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let mut stream = rig.subscribe(&queue, 10_000).await;
    rig.publish(&queue, &["a"]).await;
    rig.wait_for_depth(&queue, (0, 1)).await;
    // More than one chunk.
    rig.publish(&queue, &["b"; 9_999]).await;
    rig.wait_for_depth(&queue, (0, 10_000)).await;
    assert_eq!(next(&mut stream, 1).await, pairs(&["a"], 1));
    drop(stream);
    rig.wait_for_depth(&queue, (10_000, 0)).await;
    let uncounted = rig.uncounted(&queue).await;
    assert_eq!(uncounted[0], 0);
    assert!(uncounted.len() > 100 && uncounted[1..].iter().all(|&attempts| attempts == 1), "{uncounted:?}");
    rig.stop().await;
}

/// Messages that were sent in time stay with their consumer. The others are redelivered in order.
#[tokio::test]
async fn a_fifo_queue_requeues_unsent_deliveries_in_order() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let settings = QueueSettings { ordering: bbq_types::Ordering::Fifo, ..once() };
    let queue = rig.create(settings).await;
    let stalled = rig.short_leases(&queue, 100).await;
    for body in ["a", "b", "c"] {
        rig.publish(&queue, &[body]).await;
    }
    rig.wait_for_depth(&queue, (3, 0)).await;
    drop(stalled);
    let mut honest = rig.subscribe(&queue, 100).await;
    let bodies: Vec<_> = next(&mut honest, 3).await.into_iter().map(|(body, _)| body).collect();
    assert_eq!(bodies, ["a", "b", "c"]);
    rig.stop().await;
}

#[tokio::test]
async fn a_large_batch_is_split_into_responses_below_four_mebibytes() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let large = "x".repeat(1 << 20);
    rig.publish(&queue, &[&large, &large, &large, &large, &large]).await;
    let mut stream = rig.subscribe(&queue, 100).await;
    let mut responses = Vec::new();
    while responses.iter().sum::<usize>() < 5 {
        responses.push(stream.next().await.unwrap().unwrap().len());
    }
    assert_eq!(responses, [3, 2]);
    rig.stop().await;
}

/// Every consumer still gets at least one message, so none starves.
#[tokio::test]
async fn a_caller_that_stops_reading_leaves_unsent_capacity_for_others() {
    let dir = DataDirectory::new();
    let settings = BrokerSettings { unsent_bytes_max: 5000, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let queue = rig.create(QueueSettings::default()).await;
    let greedy = rig.handle.for_caller("greedy");
    let mut streams = Vec::new();
    for _ in 0..3 {
        streams.push(greedy.subscribe(queue.clone(), consumer_options(100)).await.unwrap());
    }
    let body = "x".repeat(100);
    rig.publish(&queue, &[body.as_str(); 20]).await;
    rig.wait_for_depth(&queue, (15, 5)).await;
    let mut honest =
        rig.handle.for_caller("honest").subscribe(queue.clone(), consumer_options(100)).await.unwrap();
    assert_eq!(next(&mut honest, 15).await.len(), 15);
    for stream in &mut streams {
        assert!(!next(stream, 1).await.is_empty());
    }
    rig.stop().await;
}

/// The transport has not taken the response when the lease ends.
#[tokio::test]
async fn an_unsent_receive_response_costs_no_attempt() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(once()).await;
    rig.publish(&queue, &["a"]).await;
    let short_leases = ConsumerOptions { lease_duration: Some(SOON), ..consumer_options(1) };
    let (deliveries, guard) = rig.handle.receive(queue.clone(), short_leases, async {}).await.unwrap();
    assert_eq!(deliveries.len(), 1);
    rig.wait_for_depth(&queue, (1, 0)).await;
    guard.keep();
    assert_eq!(rig.receive(&queue, 1).await.iter().map(summary).collect::<Vec<_>>(), pairs(&["a"], 2));
    rig.stop().await;
}
