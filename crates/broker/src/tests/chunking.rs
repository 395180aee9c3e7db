//! Long operations run in chunks, so that other calls do not wait for them.
//!
//! In a debug build, the broker itself asserts after each entry that it stayed within its work budget.

use bbq_types::{Attributes, Command, PackedAttributes, TopicName};

use super::*;

const MANY: usize = 30_000;

impl Rig {
    async fn fill(&self, queue: &QueueName, count: usize) {
        for _ in 0..count / 10_000 {
            self.publish(queue, &["m"; 10_000]).await;
        }
    }

    async fn ready(&self, queue: &QueueName) -> u64 {
        self.handle.show(queue.clone()).await.unwrap().depth.ready
    }

    /// Opens a stream that holds `count` leases.
    async fn stream_holding(&self, queue: &QueueName, count: usize) -> Subscription {
        let mut stream = self.subscribe(queue, u32::try_from(count).unwrap()).await;
        next(&mut stream, count).await;
        stream
    }
}

#[tokio::test]
async fn the_leases_of_a_dropped_stream_are_released_in_chunks() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.fill(&queue, MANY).await;
    drop(rig.stream_holding(&queue, MANY).await);
    // A second stream gets every message, although it connects while most are still being released.
    drop(rig.stream_holding(&queue, MANY).await);
    rig.stop().await;
    let rig = Rig::open(dir.path());
    assert_eq!(rig.ready(&queue).await, MANY as u64, "a drain releases every lease before it returns");
    rig.stop().await;
}

#[tokio::test]
async fn a_purge_of_tracked_messages_runs_in_chunks_and_keeps_newer_messages() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.fill(&queue, MANY).await;
    drop(rig.stream_holding(&queue, MANY).await);
    while rig.ready(&queue).await < MANY as u64 {}
    let purge = rig.handle.purge(queue.clone());
    let (purged, first) = tokio::join!(purge, async {
        tokio::task::yield_now().await;
        rig.publish(&queue, &["new"]).await
    });
    assert_eq!(purged.unwrap(), MANY as u64);
    assert_eq!(rig.ready(&queue).await, 1);
    let mut stream = rig.subscribe(&queue, 1).await;
    assert_eq!(next(&mut stream, 1).await, pairs(&["new"], 1));
    assert_eq!(first, Sequence(MANY as u64 + 1));
    drop(stream);
    rig.stop().await;
}

#[tokio::test]
async fn stream_leases_from_before_a_crash_are_released_in_chunks() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.fill(&queue, MANY).await;
    let stream = rig.stream_holding(&queue, MANY).await;
    rig.task.abort();
    let _ = rig.task.await;
    drop((stream, rig.handle));

    let rig = Rig::open(dir.path());
    drop(rig.stream_holding(&queue, MANY).await);
    rig.stop().await;
}

#[tokio::test]
async fn many_small_messages_are_dropped_for_a_large_one_in_chunks() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let small =
        QueueSettings { max_bytes: 40_000, overflow: Overflow::DropOldest, ..QueueSettings::default() };
    let queue = rig.create(small).await;
    rig.fill(&queue, MANY).await;
    let large = "x".repeat(39_000);
    rig.publish(&queue, &[&large]).await;
    let depth = rig.handle.show(queue.clone()).await.unwrap().depth;
    assert_eq!((depth.ready, depth.bytes), (1001, 40_000));
    rig.stop().await;
}

/// A publish is confirmed while a large release is still in progress, whether or not the deliveries were
/// sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_do_not_wait_for_a_large_release() {
    for reads in [true, false] {
        let dir = DataDirectory::new();
        let rig = Rig::open(dir.path());
        let queue = rig.create(QueueSettings::default()).await;
        rig.fill(&queue, 2 * MANY).await;
        let mut stream = rig.subscribe(&queue, u32::try_from(2 * MANY).unwrap()).await;
        if reads {
            next(&mut stream, 2 * MANY).await;
        } else {
            rig.wait_for_depth(&queue, (0, 2 * MANY as u64)).await;
        }
        let own: QueueName = "own".parse().unwrap();
        rig.handle.create(own.clone(), QueueSettings::default()).await.unwrap();
        drop(stream);
        rig.publish(&own, &["m"]).await;
        let leased = rig.handle.show(queue.clone()).await.unwrap().depth.leased;
        assert!(leased > 0, "a publish waited until all messages were requeued");
        rig.stop().await;
    }
}

/// A publish that stores thousands of copies cannot be split, so it must not delay an earlier confirm.
#[tokio::test]
async fn a_large_publish_does_not_share_an_entry_with_an_earlier_one() {
    const QUEUES: usize = 10;
    let dir = DataDirectory::new();
    // Without checkpoints, every entry stays in the journal.
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    let own = rig.create(QueueSettings::default()).await;
    let topic: TopicName = "news".parse().unwrap();
    rig.handle.create_topic(topic.clone()).await.unwrap();
    for number in 0..QUEUES {
        let queue: QueueName = format!("queue-{number}").parse().unwrap();
        rig.handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
        let binding = NamedBinding { queue, pattern: "#".parse().unwrap(), attributes: Attributes::new() };
        rig.handle.bind(topic.clone(), binding).await.unwrap();
    }
    let messages = vec![Content(Bytes::from_static(b"m")); 500];
    let attributes = vec![PackedAttributes::default(); messages.len()];
    let part = Part { target: Target::Topic(topic, "a".parse().unwrap()), messages, attributes };
    let large = rig.handle.submit(Submission { parts: [part].into(), ..Submission::default() });
    let (_, results) = tokio::join!(rig.publish(&own, &["m"]), large);
    let [PartResult::Topic(routed)] = &results.unwrap()[..] else { panic!("expected a topic result") };
    assert_eq!(routed[0].routed.len(), QUEUES);
    rig.task.abort();
    let _ = rig.task.await;
    drop(rig.handle);

    let entries =
        Rig::store(dir.path(), &StoreOptions::default()).replay.map(|entry| entry.unwrap().commands);
    let large: Vec<_> = entries
        .filter(|commands| {
            commands.iter().any(|command| matches!(command, Command::Publish(it) if it.fanouts.len() > 1))
        })
        .collect();
    assert_eq!((large.len(), large[0].len()), (1, 1), "the large publish has its own entry");
}
