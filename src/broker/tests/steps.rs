//! Steps: whatever is asked, the broker does no more at once than others can wait for. It checks that itself in a debug build, after
//! each entry.

use bbq_types::{Attributes, Command, TopicName};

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

    /// A stream that has taken so many messages.
    async fn lease_owner(&self, queue: &QueueName, count: usize) -> Subscription {
        let mut stream = self.subscribe(queue, u32::try_from(count).unwrap()).await;
        next(&mut stream, count).await;
        stream
    }
}

#[tokio::test]
async fn what_a_dead_stream_held_comes_back_in_steps() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.fill(&queue, MANY).await;
    drop(rig.lease_owner(&queue, MANY).await);
    // Another one gets all of it, though it asks while most is still to come back.
    drop(rig.lease_owner(&queue, MANY).await);
    rig.stop().await;
    let rig = Rig::open(dir.path());
    assert_eq!(rig.ready(&queue).await, MANY as u64, "a drain gives back everything before it ends");
    rig.stop().await;
}

#[tokio::test]
async fn a_purge_of_what_was_leased_once_goes_in_steps_and_spares_what_comes_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.fill(&queue, MANY).await;
    drop(rig.lease_owner(&queue, MANY).await);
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
async fn leases_of_streams_from_before_a_crash_end_in_steps() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.fill(&queue, MANY).await;
    let stream = rig.lease_owner(&queue, MANY).await;
    rig.task.abort();
    let _ = rig.task.await;
    drop((stream, rig.handle));

    let rig = Rig::open(dir.path());
    drop(rig.lease_owner(&queue, MANY).await);
    rig.stop().await;
}

#[tokio::test]
async fn many_small_messages_make_room_for_a_large_one_in_steps() {
    let dir = tempfile::tempdir().unwrap();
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

/// While many messages come back, others are served as ever: a publish is confirmed while most of them are still to come. It makes
/// no difference whether they were sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_do_not_wait_for_long_work_to_end() {
    for reads in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let rig = Rig::open(dir.path());
        let queue = rig.create(QueueSettings::default()).await;
        rig.fill(&queue, 2 * MANY).await;
        let mut stream = rig.subscribe(&queue, u32::try_from(2 * MANY).unwrap()).await;
        if reads {
            next(&mut stream, 2 * MANY).await;
        } else {
            rig.settles_down(&queue, (0, 2 * MANY as u64)).await;
        }
        let own: QueueName = "own".parse().unwrap();
        rig.handle.create(own.clone(), QueueSettings::default()).await.unwrap();
        drop(stream);
        rig.publish(&own, &["m"]).await;
        let leased = rig.handle.show(queue.clone()).await.unwrap().depth.leased;
        assert!(leased > 0, "a publish waited until all messages had come back");
        rig.stop().await;
    }
}

/// A publish that stores thousands of copies is done as a whole. Nobody's confirm waits for it that came first.
#[tokio::test]
async fn a_large_publish_shares_no_entry_with_one_that_came_before() {
    const QUEUES: usize = 10;
    let dir = tempfile::tempdir().unwrap();
    // No checkpoint takes entries away.
    let options = StoreOptions { checkpoint_interval_ms: 3_600_000, ..StoreOptions::default() };
    let rig = Rig::with(dir.path(), &options, BrokerSettings::default());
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
    let attributes = vec![Attributes::new(); messages.len()];
    let part = Part { target: Target::Topic(topic, "a".parse().unwrap()), messages, attributes };
    let large = rig.handle.submit(Submission { parts: [part].into(), ..Submission::default() });
    let (_, went) = tokio::join!(rig.publish(&own, &["m"]), large);
    let [PartResult::Topic(routed)] = &went.unwrap()[..] else { panic!("it went to a topic") };
    assert_eq!(routed[0].routed.len(), QUEUES);
    rig.task.abort();
    let _ = rig.task.await;
    drop(rig.handle);

    let entries = Rig::store(dir.path(), &options).replay.map(|entry| entry.unwrap().commands);
    let large: Vec<_> = entries
        .filter(|commands| {
            commands.iter().any(|command| matches!(command, Command::Publish(it) if it.fanouts.len() > 1))
        })
        .collect();
    assert_eq!((large.len(), large[0].len()), (1, 1), "it has an entry of its own");
}
