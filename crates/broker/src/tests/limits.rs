//! Queue limits on every way in, and the limit on tracked messages.

use bbq_types::{
    Attributes, Ordering, PackedAttributes, ProducerId, ProducerName, ProducerRequest, RoutingKey,
    SettingsField, TopicName,
};

use bbq_api::buffers::{BufferPool, RequestKind, Reservation, Upload};
use bbq_limits::MemoryPressure;
use bbq_types::{MemoryBudget, Owner};
use futures_util::FutureExt as _;

use super::*;

/// Messages without attributes.
fn plain(target: Target, bodies: usize) -> Part {
    let messages = vec![Content(Bytes::from_static(b"m")); bodies];
    Part { target, messages, attributes: vec![PackedAttributes::default(); bodies] }
}

fn submission(part: Part, acks: Vec<Receipts>) -> Submission {
    Submission { id: None, acks, parts: [part].into(), results: Vec::new() }
}

impl Rig {
    async fn limit(&self, queue: &QueueName, messages: u64) {
        let patch = Patch::new(
            vec![SettingsField::MaxMessages, SettingsField::Overflow],
            limited(messages, 0, Overflow::DropOldest),
        );
        self.handle.update(queue.clone(), patch).await.unwrap();
    }

    pub(super) async fn depth(&self, queue: &QueueName) -> Depth {
        self.handle.show(queue.clone()).await.unwrap().depth
    }
}

impl Rig {
    /// The sequence numbers of all messages.
    async fn sequences(&self, queue: &QueueName) -> Vec<u64> {
        self.peek_all(queue).await.iter().map(|peeked| peeked.message.sequence.0).collect()
    }

    pub(super) async fn peek_all(&self, queue: &QueueName) -> Vec<PeekedMessage> {
        let page_request = PageRequest { from: Sequence(0), count: 1000 };
        self.handle.peek(queue.clone(), page_request, None, 1 << 20).await.unwrap().items
    }

    pub(super) async fn dropped(&self, queue: &QueueName) -> Dropped {
        self.handle.show(queue.clone()).await.unwrap().activity.dropped
    }

    /// Binds `queue` to a new topic, and returns the topic as a target.
    async fn topic_for(&self, queue: &QueueName) -> Target {
        let topic: TopicName = "all".parse().unwrap();
        self.handle.create_topic(topic.clone()).await.unwrap();
        let queue = queue.clone();
        let pattern = "#".parse().unwrap();
        let binding = NamedBinding { queue, pattern, attributes: Attributes::default() };
        self.handle.bind(topic.clone(), binding).await.unwrap();
        Target::Topic(topic, RoutingKey::default())
    }
}

/// The sizes of the oldest messages are only on disk.
#[tokio::test]
async fn an_overfull_queue_drops_no_more_than_comes_in() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["a"; 100]).await;
    rig.stop().await;

    let rig = Rig::open(dir.path());
    rig.limit(&queue, 10).await;
    assert_eq!(rig.depth(&queue).await.ready, 100, "lowering the limit deletes nothing");
    rig.publish(&queue, &["m"; 3]).await;
    let topic = rig.topic_for(&queue).await;
    rig.handle.submit(submission(plain(topic, 2), Vec::new())).await.unwrap();
    assert_eq!(rig.sequences(&queue).await, (6..=105).collect::<Vec<_>>());
    assert_eq!(rig.dropped(&queue).await, Dropped { overflow: 5, ..Dropped::default() });
    rig.stop().await;
}

#[tokio::test]
async fn a_batch_larger_than_the_limit_leaves_its_newest_messages() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(limited(3, 0, Overflow::DropOldest)).await;
    rig.publish(&queue, &["a"; 2]).await;
    rig.publish(&queue, &["m"; 9998]).await;
    assert_eq!(rig.sequences(&queue).await, [9998, 9999, 10_000]);
    assert_eq!(rig.dropped(&queue).await.overflow, 9997);
    rig.stop().await;
}

#[tokio::test]
async fn a_message_larger_than_max_bytes_is_accepted_until_the_next_one_comes() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(limited(0, 4, Overflow::DropOldest)).await;
    rig.publish(&queue, &["a", "b", "too large"]).await;
    assert_eq!(rig.sequences(&queue).await, [3]);
    rig.publish(&queue, &["c"]).await;
    assert_eq!(rig.sequences(&queue).await, [4]);
    rig.stop().await;
}

#[tokio::test]
async fn a_queue_full_of_leased_or_delayed_messages_keeps_the_newest_one_from_its_topic() {
    for delay in [Millis(0), Millis::seconds(3600)] {
        let dir = DataDirectory::new();
        let rig = Rig::open(dir.path());
        let queue = rig.create(limited(1, 0, Overflow::DropOldest)).await;
        let first = Content::new(&Envelope { delay, ..Envelope::default() }, b"m");
        rig.handle.publish(queue.clone(), vec![first]).await.unwrap();
        rig.receive(&queue, 1).await;
        assert_eq!(rig.depth(&queue).await.ready, 0);
        let topic = rig.topic_for(&queue).await;
        for newest in [2, 3] {
            rig.handle.submit(submission(plain(topic.clone(), 1), Vec::new())).await.unwrap();
            assert_eq!(rig.sequences(&queue).await, [1, newest]);
        }
        rig.stop().await;
    }
}

#[tokio::test]
async fn a_redrive_stops_at_the_limit_of_a_drop_oldest_queue() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(limited(10, 0, Overflow::DropOldest)).await;
    let dead: QueueName = "dead".parse().unwrap();
    rig.handle.create(dead.clone(), QueueSettings::default()).await.unwrap();
    rig.publish(&queue, &["a"; 5]).await;
    rig.publish(&dead, &["d"; 100]).await;
    let to_move = |PeekedMessage { message, sub_queue, .. }| MessageMove {
        body: None,
        message,
        sub_queue,
        to: queue.clone(),
        if_replaced: crate::IfReplaced::Skip,
    };
    let moves: Vec<_> = rig.peek_all(&dead).await.into_iter().map(to_move).collect();
    // The first message leaves after it was selected, so the count does not tell where the redrive stopped.
    rig.handle.move_messages(dead.clone(), moves[..1].to_vec()).await.unwrap();
    let MoveResult { messages, full, .. } = rig.handle.move_messages(dead.clone(), moves).await.unwrap();
    let full = full.unwrap();
    assert!(matches!(full.error, BrokerError::RedriveTargetFull(..)), "{full:?}");
    assert_eq!((messages, full.stopped_at), (4, Sequence(6)));
    assert_eq!((rig.depth(&dead).await.ready, rig.dropped(&queue).await.overflow), (95, 0));
    rig.publish(&queue, &["m"]).await;
    assert_eq!((rig.depth(&queue).await.ready, rig.dropped(&queue).await.overflow), (10, 1));
    rig.stop().await;
}

/// A queue that is already over its limit drops no more messages than it must.
#[tokio::test]
async fn a_transactions_acks_free_space_for_its_publishes() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["a"; 15]).await;
    let held = rig.receive(&queue, 10).await;
    rig.limit(&queue, 10).await;
    let receipts = held.iter().map(|delivery| Ok(delivery.receipt)).collect();
    let part = plain(Target::Queue(queue.clone()), 1);
    rig.handle.submit(submission(part, vec![(queue.clone(), receipts)])).await.unwrap();
    let depth = rig.depth(&queue).await;
    assert_eq!((depth.ready, depth.leased), (6, 0), "five were ready, and nothing had to be dropped");
    rig.stop().await;
}

/// A late ack of a requeued message is still valid, so that message must not be chosen for dropping.
#[tokio::test]
async fn a_message_that_a_transaction_acks_is_not_dropped_first() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(limited(2, 0, Overflow::DropOldest)).await;
    rig.publish(&queue, &["a", "b"]).await;
    let held = rig.receive(&queue, 1).await;
    let receipt = held[0].receipt;
    assert_eq!(rig.settle(&queue, receipt, nack(Retry::Backoff)).await, None);
    let part = plain(Target::Queue(queue.clone()), 2);
    rig.handle.submit(submission(part, vec![(queue.clone(), vec![Ok(receipt)])])).await.unwrap();
    let got: Vec<_> = rig.receive(&queue, 10).await.iter().map(summary).collect();
    assert_eq!(got, pairs(&["m", "m"], 1));
    rig.stop().await;
}

#[tokio::test]
async fn priorities_and_keys_are_rejected_where_they_have_no_effect() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let fifo = QueueSettings { ordering: Ordering::Fifo, ..QueueSettings::default() };
    let queue = rig.create(fifo).await;
    let publish = async |envelope| {
        rig.handle.publish(queue.clone(), vec![Content::new(&envelope, b"m")]).await.map(|_| ())
    };
    let urgent = Envelope { priority: Priority::new(3).unwrap(), ..Envelope::default() };
    assert_eq!(publish(urgent).await, Err(BrokerError::PriorityNotSupported(queue.clone())));
    rig.handle.delete(queue.clone()).await.unwrap();
    rig.create(QueueSettings::default()).await;
    let keyed = Envelope { key: Some(1.into()), ..Envelope::default() };
    assert_eq!(publish(keyed).await, Err(BrokerError::OrderingKeyNotSupported(queue.clone())));
    rig.stop().await;
}

/// Blocked messages have to be read before they can be skipped. A Receive must not wait for all of those
/// reads.
#[tokio::test(start_paused = true)]
async fn a_timed_out_receive_returns_before_all_blocked_messages_are_read() {
    const MESSAGES: u64 = 3000;
    let _clock = super::prefetch::hold_clock();
    let dir = DataDirectory::new();
    let started = tokio::time::Instant::now();
    let open = |settings| Rig::on_paused_clock(&FaultyDisk::default(), dir.path(), &settings, started);
    let rig = open(BrokerSettings::default());
    let queue = rig.create(QueueSettings { ordering: Ordering::ByKey, ..QueueSettings::default() }).await;
    let keyed = Content::new(&Envelope { key: Some(1.into()), ..Envelope::default() }, b"m");
    rig.handle.publish(queue.clone(), (0..MESSAGES).map(|_| keyed.clone()).collect()).await.unwrap();
    rig.stop().await;

    // Each read fetches one message, and takes a step of the broker, as does each look at the depth.
    let rig = open(BrokerSettings { read_ahead_total_bytes: 0, ..BrokerSettings::default() });
    assert_eq!(rig.receive(&queue, 1).await.len(), 1);
    let let_time_pass = async {
        while rig.depth(&queue).await.blocked < 16 {}
        tokio::time::advance(Duration::from_secs(10)).await;
    };
    let (received, ()) = tokio::join!(rig.receive(&queue, 1), let_time_pass);
    assert_eq!(received.len(), 0);
    let depth = rig.depth(&queue).await;
    assert!(depth.blocked < MESSAGES - 1, "{depth:?}");
    rig.stop().await;
}

/// The clock stands still, because a Receive waits only a few seconds for a read.
#[tokio::test(start_paused = true)]
async fn many_backlogs_are_delivered_through_a_small_memory_for_read_ahead() {
    let _clock = super::prefetch::hold_clock();
    let dir = DataDirectory::new();
    let started = tokio::time::Instant::now();
    let open = |settings| Rig::on_paused_clock(&FaultyDisk::default(), dir.path(), &settings, started);
    let rig = open(BrokerSettings::default());
    let mut queues = Vec::new();
    for number in 0..40 {
        queues.push(rig.queue_of_ten(&format!("q{number}")).await);
    }
    rig.stop().await;

    let rig = open(BrokerSettings { read_ahead_total_bytes: 300, ..BrokerSettings::default() });
    let consume = async |queue: &QueueName| {
        assert_eq!(rig.receive(queue, 1).await.len(), 1, "a Receive waits for its turn to read");
        assert_eq!(next(&mut rig.subscribe(queue, 9).await, 9).await.len(), 9);
    };
    futures_util::future::join_all(queues.iter().map(consume)).await;
    rig.stop().await;
}

/// Both wait in the inbox when the broker takes its next step.
#[tokio::test]
async fn a_large_publish_lets_a_later_small_one_go_first() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let other = rig.handle.for_caller("other");
    let (large, small) = tokio::join!(
        biased;
        rig.handle.publish(queue.clone(), vec![Content(Bytes::new()); 5000]),
        other.publish(queue.clone(), vec![Content(Bytes::new())]),
    );
    assert_eq!((small.unwrap().first, large.unwrap().first), (Sequence(1), Sequence(2)));
    rig.stop().await;
}

#[tokio::test]
async fn delivery_pauses_at_the_tracked_limit_and_resumes_after_an_ack() {
    let dir = DataDirectory::new();
    let rig = Rig::with(dir.path(), &StoreOptions::default(), tracking_at_most(4));
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["a", "b", "c", "d", "e"]).await;
    let mut stream = rig.handle.subscribe(queue.clone(), consumer_options(10)).await.unwrap();
    let held = tokio::time::timeout(Duration::from_secs(20), stream.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(held.iter().map(summary).collect::<Vec<_>>(), pairs(&["a", "b", "c"], 1));
    let depth = rig.depth(&queue).await;
    assert_eq!((depth.ready, depth.leased), (2, 3));
    for delivery in held {
        assert_eq!(rig.settle(&queue, delivery.receipt, Settlement::Ack).await, None);
    }
    assert_eq!(next(&mut stream, 2).await, pairs(&["d", "e"], 1));
    rig.stop().await;
}

impl Rig {
    pub(super) async fn queue_of_ten(&self, name: &str) -> QueueName {
        let queue: QueueName = name.parse().unwrap();
        self.handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
        self.publish(&queue, &["m"; 10]).await;
        queue
    }
}

/// With a limit of 12, the first namespace gets three quarters. The second queue resumes when the first
/// one settles, although nothing happens in that queue itself.
#[tokio::test]
async fn a_throttled_queue_resumes_when_another_namespace_frees_capacity() {
    let dir = DataDirectory::new();
    let settings = tracking_at_most(12);
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let first = rig.queue_of_ten("first/q").await;
    let second = rig.queue_of_ten("second/q").await;
    let held = rig.receive(&first, 10).await;
    assert_eq!(held.len(), 9);
    let mut stream =
        rig.handle.for_caller("other").subscribe(second.clone(), consumer_options(10)).await.unwrap();
    assert_eq!(next(&mut stream, 3).await.len(), 3);
    assert_eq!(rig.depth(&second).await.ready, 7, "the namespace has used up its share");
    for delivery in held {
        assert_eq!(rig.settle(&first, delivery.receipt, Settlement::Ack).await, None);
    }
    assert_eq!(next(&mut stream, 6).await.len(), 6);
    assert_eq!(rig.depth(&second).await.leased, 9);
    rig.stop().await;
}

#[tokio::test]
async fn a_transaction_with_the_sequence_and_hash_of_another_but_other_parts_is_refused() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let transact = async |part_sizes: &[usize]| {
        let producer = ProducerName { owner: "a".into(), id: ProducerId([1, 2]) };
        let id = Some(ProducerRequest {
            producer,
            request_sequence: 1,
            first_unconfirmed_sequence: 1,
            request_hash: 0,
        });
        let parts = part_sizes.iter().map(|&size| plain(Target::Queue(queue.clone()), size)).collect();
        rig.handle.submit(Submission { id, acks: Vec::new(), parts, results: Vec::new() }).await
    };
    let original = transact(&[2]).await.unwrap();
    for part_sizes in [&[2, 1][..], &[1, 1], &[1], &[3], &[]] {
        let refused = Err(BrokerError::SequenceReused(1));
        assert_eq!(transact(part_sizes).await, refused, "{part_sizes:?}");
    }
    assert_eq!(transact(&[2]).await, Ok(original));
    assert_eq!(rig.depth(&queue).await.ready, 2);
    rig.stop().await;
}

#[tokio::test]
async fn a_cancelled_call_keeps_its_memory_reserved_until_it_is_committed() {
    let dir = DataDirectory::new();
    let disk = FaultyDisk::default();
    let opened = Rig::store_on(&disk, dir.path(), &StoreOptions::default());
    let (handle, broker) = start(opened, BrokerSettings::default()).unwrap();
    let rig = Rig { handle, task: tokio::spawn(broker.run()) };
    let queue = rig.create(QueueSettings::default()).await;
    let pool = BufferPool::new(MemoryBudget::MIN.requests(), MemoryPressure::new(MemoryBudget::MIN));

    let frozen = disk.freeze();
    let reservations = [RequestKind::Publish, RequestKind::Settle].map(|kind| {
        let reservation = Reservation::default();
        let upload = Upload { owner: Owner::UnixSocket, kind, connection: None, window: None, reservation };
        assert_eq!(pool.try_reserve(&upload, 4096), Ok(true));
        let handle = rig.handle.clone().with_reservation(upload.reservation.downgrade());
        if kind == RequestKind::Publish {
            assert!(handle.publish(queue.clone(), vec![Content("a".into())]).now_or_never().is_none());
        } else {
            assert!(handle.settle(queue.clone(), Vec::new(), Settlement::Ack).now_or_never().is_none());
        }
        upload.reservation.downgrade()
    });
    // The broker shares this thread, and takes both calls meanwhile.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert!(reservations.iter().all(|reservation| reservation.upgrade().is_some()));

    drop(frozen);
    rig.publish(&queue, &["b"]).await;
    assert!(reservations.iter().all(|reservation| reservation.upgrade().is_none()));
}
