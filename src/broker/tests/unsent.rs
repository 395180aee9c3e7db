//! Consumers that don't read, over a real store: they get no more than their credit, and lose nothing.

use super::*;

const SOON: Duration = Duration(50);

impl Rig {
    /// A stream with short leases.
    async fn hasty(&self, queue: &QueueName, messages: u32) -> Subscription {
        let terms = ConsumerOptions { lease_duration: Some(SOON), ..terms(messages) };
        self.handle.subscribe(queue.clone(), terms).await.unwrap()
    }

    /// Waits until so many messages are ready and leased.
    pub(super) async fn settles_down(&self, queue: &QueueName, wanted: (u64, u64)) {
        let mut seen = (0, 0);
        for _ in 0..2000 {
            let depth = self.handle.show(queue.clone()).await.unwrap().depth;
            seen = (depth.ready, depth.leased);
            if seen == wanted {
                return;
            }
            tokio::time::sleep(StdDuration::from_millis(10)).await;
        }
        panic!("{seen:?} are ready and leased, not {wanted:?}");
    }

    /// How many attempts don't count, of each message that was leased before.
    async fn uncounted(&self, queue: &QueueName) -> Vec<u32> {
        let window = Window { from: Sequence(0), count: 1000 };
        let page = self.handle.peek(queue.clone(), window, None, 1 << 20).await.unwrap();
        page.items.iter().filter_map(|peeked| Some(peeked.delivery_state.as_ref()?.uncounted)).collect()
    }
}

/// Without a dead-letter queue, what is given up is gone.
fn once() -> QueueSettings {
    QueueSettings { max_attempts: 1, ..QueueSettings::default() }
}

#[tokio::test]
async fn what_a_stream_never_sent_comes_back_once_and_its_attempt_does_not_count() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(once()).await;
    let mut stalled = rig.hasty(&queue, 3).await;
    rig.publish(&queue, &["a", "b", "c", "d", "e"]).await;
    rig.settles_down(&queue, (5, 0)).await;
    let mut honest = rig.subscribe(&queue, 100).await;
    let mut got = next(&mut honest, 5).await;
    got.sort();
    let mut expected = pairs(&["a", "b", "c"], 2);
    expected.extend(pairs(&["d", "e"], 1));
    assert_eq!(got, expected);
    // Withdrawn deliveries are skipped, which frees their credit.
    drop(honest);
    rig.publish(&queue, &["f"]).await;
    assert_eq!(next(&mut stalled, 1).await, pairs(&["f"], 1));
    rig.stop().await;
}

/// A consumer that knows how receipts are made can settle what it never read.
#[tokio::test]
async fn settling_what_was_not_sent_brings_no_credit() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let mut stalled = rig.subscribe(&queue, 2).await;
    let first = rig.publish(&queue, &["a", "b", "c", "d"]).await;
    rig.settles_down(&queue, (2, 2)).await;
    let honest = rig.receive(&queue, 1).await[0].receipt;
    for sequence in [first, first.next()] {
        assert_eq!(rig.settle(&queue, Receipt { sequence, ..honest }, Settlement::Ack).await, None);
    }
    assert_eq!(rig.handle.show(queue.clone()).await.unwrap().depth.ready, 1, "nobody gets the last one");
    assert_eq!(next(&mut stalled, 3).await, pairs(&["a", "b", "d"], 1));
    rig.stop().await;
}

#[tokio::test]
async fn a_stream_that_ends_has_begun_only_what_was_sent() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let mut stream = rig.subscribe(&queue, 10_000).await;
    rig.publish(&queue, &["a"]).await;
    rig.settles_down(&queue, (0, 1)).await;
    // More than one step takes.
    rig.publish(&queue, &["b"; 9_999]).await;
    rig.settles_down(&queue, (0, 10_000)).await;
    assert_eq!(next(&mut stream, 1).await, pairs(&["a"], 1));
    drop(stream);
    rig.settles_down(&queue, (10_000, 0)).await;
    let uncounted = rig.uncounted(&queue).await;
    assert_eq!(uncounted[0], 0);
    assert!(uncounted.len() > 100 && uncounted[1..].iter().all(|&attempts| attempts == 1), "{uncounted:?}");
    rig.stop().await;
}

/// Messages that were sent in time stay with their consumer. The others are redelivered in order.
#[tokio::test]
async fn in_a_fifo_queue_what_was_not_sent_comes_back_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let settings = QueueSettings { ordering: bbq_types::Ordering::Fifo, ..once() };
    let queue = rig.create(settings).await;
    let stalled = rig.hasty(&queue, 100).await;
    for body in ["a", "b", "c"] {
        rig.publish(&queue, &[body]).await;
    }
    rig.settles_down(&queue, (3, 0)).await;
    drop(stalled);
    let mut honest = rig.subscribe(&queue, 100).await;
    let bodies: Vec<_> = next(&mut honest, 3).await.into_iter().map(|(body, _)| body).collect();
    assert_eq!(bodies, ["a", "b", "c"]);
    rig.stop().await;
}

#[tokio::test]
async fn a_large_batch_comes_in_answers_that_clients_take() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let large = "x".repeat(1 << 20);
    rig.publish(&queue, &[&large, &large, &large, &large, &large]).await;
    let mut stream = rig.subscribe(&queue, 100).await;
    let mut answers = Vec::new();
    while answers.iter().sum::<usize>() < 5 {
        answers.push(stream.next().await.unwrap().unwrap().len());
    }
    assert_eq!(answers, [3, 2]);
    rig.stop().await;
}

/// Each consumer gets one message in any case, so none waits for ever.
#[tokio::test]
async fn a_caller_that_reads_nothing_leaves_room_for_others() {
    let dir = tempfile::tempdir().unwrap();
    let settings = BrokerSettings { unsent_bytes_max: 1000, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let queue = rig.create(QueueSettings::default()).await;
    let greedy = rig.handle.by("greedy");
    let mut streams = Vec::new();
    for _ in 0..3 {
        streams.push(greedy.subscribe(queue.clone(), terms(100)).await.unwrap());
    }
    let body = "x".repeat(100);
    rig.publish(&queue, &[body.as_str(); 20]).await;
    rig.settles_down(&queue, (15, 5)).await;
    let mut honest = rig.handle.by("honest").subscribe(queue.clone(), terms(100)).await.unwrap();
    assert_eq!(next(&mut honest, 15).await.len(), 15);
    for stream in &mut streams {
        assert!(!next(stream, 1).await.is_empty());
    }
    rig.stop().await;
}

/// The transport has not taken the answer when the lease ends.
#[tokio::test]
async fn an_answer_to_receive_that_was_not_sent_in_time_costs_no_attempt() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(once()).await;
    rig.publish(&queue, &["a"]).await;
    let hasty = ConsumerOptions { lease_duration: Some(SOON), ..terms(1) };
    let (deliveries, handout) = rig.handle.receive(queue.clone(), hasty, async {}).await.unwrap();
    assert_eq!(deliveries.len(), 1);
    rig.settles_down(&queue, (1, 0)).await;
    handout.keep();
    assert_eq!(rig.receive(&queue, 1).await.iter().map(summary).collect::<Vec<_>>(), pairs(&["a"], 2));
    rig.stop().await;
}
