//! Room, over a real store: in a queue, in a transaction's and a topic's queues, and among what is known one by one.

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

/// More than one step takes, from memory and from disk; for a topic as for a queue.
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
            let went = rig.handle.submit(submission(part, Vec::new())).await.unwrap();
            let [PartResult::Topic(went)] = &went[..] else { panic!("{went:?}") };
            assert_eq!(went.iter().map(|result| result.routed.len()).sum::<usize>(), 3);
        } else {
            assert_eq!(rig.publish(&queue, &["m"; 3]).await, Sequence(160_001));
        }
        assert_eq!(rig.depth(&queue).await.ready, 10);
        rig.stop().await;
    }
}

/// A queue that is already over its limit drops no more messages than it must.
#[tokio::test]
async fn what_a_transaction_acks_makes_room_for_what_it_publishes() {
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
    assert_eq!((depth.ready, depth.leased), (6, 0), "five were ready, and all fits");
    rig.stop().await;
}

/// A late ack still counts, so what it names must not make room for what comes with it.
#[tokio::test]
async fn what_a_transaction_acks_does_not_go_before_it_is_acked() {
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

/// A queue takes only what it has a use for.
#[tokio::test]
async fn priorities_and_keys_are_refused_where_they_mean_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let fifo = QueueSettings { ordering: Ordering::Fifo, ..QueueSettings::default() };
    let queue = rig.create(fifo).await;
    let publish = async |envelope| {
        rig.handle.publish(queue.clone(), vec![Content::new(&envelope, b"m")]).await.map(|_| ())
    };
    let urgent = Envelope { priority: Priority::new(3).unwrap(), ..Envelope::default() };
    assert_eq!(publish(urgent).await, Err(BrokerError::NoPriorities(queue.clone())));
    rig.handle.delete(queue.clone()).await.unwrap();
    rig.create(QueueSettings::default()).await;
    let keyed = Envelope { key: Some(1.into()), ..Envelope::default() };
    assert_eq!(publish(keyed).await, Err(BrokerError::NoKeys(queue.clone())));
    rig.stop().await;
}

/// Skipped messages are read first. A consumer that does not want to wait is answered before all of them are read.
#[tokio::test]
async fn a_receive_is_answered_before_all_that_it_does_not_get_was_read() {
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

/// Nothing more is handed out until something is settled; then it goes on by itself.
#[tokio::test]
async fn no_more_messages_are_known_one_by_one_than_may_be() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::with(
        dir.path(),
        &StoreOptions::default(),
        BrokerSettings { tracked_messages_max: 5, ..BrokerSettings::default() },
    );
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["a", "b", "c", "d", "e"]).await;
    let mut stream = rig.handle.subscribe(queue.clone(), terms(10)).await.unwrap();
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

/// Of twelve, the first name gets half, and the next half of the rest. The second goes on when the first gives its share back,
/// though nothing else happens to it.
#[tokio::test]
async fn one_name_leaves_room_for_the_next_and_who_had_to_stop_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let settings = BrokerSettings { tracked_messages_max: 12, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let (first, second) = (rig.queue_of_ten("first").await, rig.queue_of_ten("second").await);
    let held = rig.receive(&first, 10).await;
    assert_eq!(held.len(), 6);
    let mut stream = rig.handle.by("other").subscribe(second.clone(), terms(10)).await.unwrap();
    assert_eq!(next(&mut stream, 3).await.len(), 3);
    assert_eq!(rig.depth(&second).await.ready, 7, "it has its share");
    for delivery in held {
        assert_eq!(rig.settle(&first, delivery.receipt, Settlement::Ack).await, None);
    }
    assert_eq!(next(&mut stream, 3).await.len(), 3);
    assert_eq!(rig.depth(&second).await.leased, 6);
    rig.stop().await;
}
