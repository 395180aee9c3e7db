//! Queue limits with DROP_OLDEST, and the limit on tracked messages.

use bbq_types::{Attributes, Ordering, RoutingKey, SettingsField, TopicName};

use super::*;

/// Messages without attributes.
fn plain(target: Target, bodies: usize) -> Part {
    let messages = vec![Content(Bytes::from_static(b"m")); bodies];
    Part { target, messages, attributes: vec![Attributes::default(); bodies] }
}

fn submission(part: Part, acks: Vec<Receipts>) -> Submission {
    Submission { id: None, acks, parts: [part].into() }
}

impl Rig {
    async fn limit(&self, queue: &QueueName, messages: u64) {
        let patch = Patch {
            fields: vec![SettingsField::MaxMessages, SettingsField::Overflow],
            settings: limited(messages, 0, Overflow::DropOldest),
        };
        self.handle.update(queue.clone(), patch).await.unwrap();
    }

    pub(super) async fn depth(&self, queue: &QueueName) -> Depth {
        self.handle.show(queue.clone()).await.unwrap().depth
    }
}

/// Trims from both memory and disk, triggered by a direct publish and by one through a topic.
#[tokio::test]
async fn a_queue_far_beyond_its_new_limit_is_trimmed_in_steps() {
    for to_topic in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let rig = Rig::open(dir.path());
        let queue = rig.create(QueueSettings::default()).await;
        rig.publish(&queue, &["a"; 80_000]).await;
        rig.stop().await;

        let rig = Rig::open(dir.path());
        rig.publish(&queue, &["b"; 80_000]).await;
        rig.limit(&queue, 10).await;
        if to_topic {
            let topic: TopicName = "all".parse().unwrap();
            rig.handle.create_topic(topic.clone()).await.unwrap();
            let binding = NamedBinding {
                queue: queue.clone(),
                pattern: "#".parse().unwrap(),
                attributes: Attributes::default(),
            };
            rig.handle.bind(topic.clone(), binding).await.unwrap();
            let key: RoutingKey = "k".parse().unwrap();
            let part = plain(Target::Topic(topic, key), 3);
            let results = rig.handle.submit(submission(part, Vec::new())).await.unwrap();
            let [PartResult::Topic(results)] = &results[..] else { panic!("{results:?}") };
            assert_eq!(results.iter().map(|result| result.routed.len()).sum::<usize>(), 3);
        } else {
            assert_eq!(rig.publish(&queue, &["m"; 3]).await, Sequence(160_001));
        }
        assert_eq!(rig.depth(&queue).await.ready, 10);
        rig.stop().await;
    }
}

/// A queue that is already over its limit drops no more messages than it must.
#[tokio::test]
async fn a_transactions_acks_free_space_for_its_publishes() {
    let dir = tempfile::tempdir().unwrap();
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
    let dir = tempfile::tempdir().unwrap();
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
    let dir = tempfile::tempdir().unwrap();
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
#[tokio::test]
async fn a_timed_out_receive_returns_before_all_blocked_messages_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { ordering: Ordering::ByKey, ..QueueSettings::default() }).await;
    let keyed = Content::new(&Envelope { key: Some(1.into()), ..Envelope::default() }, b"m");
    rig.handle.publish(queue.clone(), vec![keyed; 300]).await.unwrap();
    rig.stop().await;

    let one_by_one = BrokerSettings { read_ahead_total_bytes: 0, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), one_by_one);
    assert_eq!(rig.receive(&queue, 1).await.len(), 1);
    assert_eq!(rig.receive(&queue, 1).await.len(), 0);
    let depth = rig.depth(&queue).await;
    assert!((16..299).contains(&depth.blocked), "{depth:?}");
    rig.stop().await;
}

#[tokio::test]
async fn delivery_pauses_at_the_tracked_limit_and_resumes_after_an_ack() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::with(
        dir.path(),
        &StoreOptions::default(),
        BrokerSettings { tracked_messages_max: 5, ..BrokerSettings::default() },
    );
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["a", "b", "c", "d", "e"]).await;
    let mut stream = rig.handle.subscribe(queue.clone(), consumer_options(10)).await.unwrap();
    let held =
        tokio::time::timeout(StdDuration::from_secs(20), stream.next()).await.unwrap().unwrap().unwrap();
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

/// With a limit of 12, the first caller gets half and the second half of the rest. The second queue resumes
/// when the first caller settles, although nothing happens in that queue itself.
#[tokio::test]
async fn a_throttled_queue_resumes_when_another_caller_frees_capacity() {
    let dir = tempfile::tempdir().unwrap();
    let settings = BrokerSettings { tracked_messages_max: 12, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let (first, second) = (rig.queue_of_ten("first").await, rig.queue_of_ten("second").await);
    let held = rig.receive(&first, 10).await;
    assert_eq!(held.len(), 6);
    let mut stream =
        rig.handle.for_caller("other").subscribe(second.clone(), consumer_options(10)).await.unwrap();
    assert_eq!(next(&mut stream, 3).await.len(), 3);
    assert_eq!(rig.depth(&second).await.ready, 7, "the caller has used up its share");
    for delivery in held {
        assert_eq!(rig.settle(&first, delivery.receipt, Settlement::Ack).await, None);
    }
    assert_eq!(next(&mut stream, 3).await.len(), 3);
    assert_eq!(rig.depth(&second).await.leased, 6);
    rig.stop().await;
}
