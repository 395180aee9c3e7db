//! Shares of token names, over a real store: however many queues a name uses, others find room.

use std::collections::BTreeSet;

use bbq_types::{Attributes, TopicName};

use super::*;

/// More queues than halves of anything.
const QUEUES: usize = 25;

impl Rig {
    async fn queues(&self, settings: &QueueSettings) -> Vec<QueueName> {
        let names = (0..QUEUES).map(|number| format!("greedy-{number}").parse().unwrap());
        let names: Vec<QueueName> = names.collect();
        for name in &names {
            self.handle.create(name.clone(), settings.clone()).await.unwrap();
        }
        names
    }

    /// A consumer of this name that takes all that it gets.
    async fn take(&self, name: &str, queue: &QueueName) -> Vec<Delivery> {
        let taken = self.handle.by(name).receive(queue.clone(), terms(100), async {}).await;
        let (deliveries, handout) = taken.unwrap();
        handout.keep();
        deliveries
    }
}

/// Publishes messages with these envelopes one by one until one is refused: how many went in, and why no more.
async fn fill(handle: &Handle, queue: &QueueName, envelope: impl Fn(u128) -> Envelope) -> (u64, BrokerError) {
    for count in 0.. {
        let message = vec![Content::new(&envelope(count), b"m")];
        if let Err(why) = handle.publish(queue.clone(), message).await {
            return (u64::try_from(count).unwrap(), why);
        }
    }
    unreachable!("there is a limit")
}

#[tokio::test]
async fn one_name_with_many_queues_leaves_half_of_what_is_tracked_to_others() {
    let dir = tempfile::tempdir().unwrap();
    let settings = BrokerSettings { tracked_messages_max: 64, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let (honest, mut held) = (rig.queue_of_ten("honest").await, Vec::new());
    for queue in rig.queues(&QueueSettings::default()).await {
        rig.publish(&queue, &["m"; 10]).await;
        held.extend(rig.take("greedy", &queue).await.into_iter().map(|it| (queue.clone(), it.receipt)));
    }
    assert_eq!(held.len(), 32, "half");
    assert_eq!(rig.take("honest", &honest).await.len(), 10, "nobody else notices");
    // Messages nacked with a delay still count for the caller. Settling them for good frees its share.
    let queues: BTreeSet<_> = held.iter().map(|(queue, _)| queue.clone()).collect();
    for (queue, receipt) in held {
        assert_eq!(rig.settle(&queue, receipt, nack(Retry::After(Duration::seconds(3600)))).await, None);
    }
    let last = queues.last().unwrap();
    assert_eq!(rig.take("greedy", last).await.len(), 0);
    for queue in &queues {
        rig.handle.purge(queue.clone()).await.unwrap();
    }
    rig.publish(last, &["m"; 10]).await;
    assert_eq!(rig.take("greedy", last).await.len(), 10);
    rig.stop().await;
}

/// Names that publish to the same queue need not know each other.
#[tokio::test]
async fn one_name_leaves_delays_and_ids_to_others_in_whatever_queues_they_are() {
    let dir = tempfile::tempdir().unwrap();
    let settings =
        BrokerSettings { delayed_messages_max: 64, deduplication_ids_max: 64, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let window = QueueSettings { deduplication_window: Duration::seconds(3600), ..QueueSettings::default() };
    let queues = rig.queues(&window).await;
    let (greedy, honest) = (rig.handle.by("greedy"), rig.handle.by("honest"));
    let delay = |_| Envelope { delay: Duration::seconds(3600), ..Envelope::default() };
    let id = |number: u128| Envelope { deduplication: Some(number.into()), ..Envelope::default() };

    let (mut delays, mut ids) = (0, 0);
    for queue in &queues {
        delays += fill(&greedy, queue, delay).await.0;
        ids += fill(&greedy, queue, |number| id(1000 + number)).await.0;
    }
    assert_eq!((delays, ids), (32, 32), "half");
    let (count, why) = fill(&honest, &queues[0], delay).await;
    assert!(count >= 15 && why.to_string().contains("broker.delayed_messages_max"), "{count}: {why}");
    let (count, why) = fill(&honest, &queues[0], id).await;
    assert!(count >= 15 && why.to_string().contains("broker.deduplication_ids_max"), "{count}: {why}");

    // Whoever's messages are gone has room again.
    rig.handle.purge(queues[0].clone()).await.unwrap();
    assert!(fill(&greedy, &queues[1], delay).await.0 > 0);
    rig.handle.delete(queues[0].clone()).await.unwrap();
    assert!(fill(&honest, &queues[2], id).await.0 >= 15);
    rig.stop().await;
}

#[tokio::test]
async fn one_name_leaves_queues_topics_and_bindings_to_others() {
    let dir = tempfile::tempdir().unwrap();
    let settings = BrokerSettings { queues_max: 8, bindings_max: 8, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let name = |text: &str| text.parse::<QueueName>().unwrap();
    let (greedy, honest) = (rig.handle.by("greedy"), rig.handle.by("honest"));
    let create = async |handle: &Handle, queue: &str| {
        handle.create(name(queue), QueueSettings::default()).await.map(|_| ())
    };
    for queue in ["a", "b", "c", "d"] {
        create(&greedy, queue).await.unwrap();
    }
    let refused = create(&greedy, "e").await;
    assert_eq!(refused, Err(BrokerError::TooManyQueues { own: 4, held: 4, limit: 8 }));
    assert_eq!(create(&greedy, "a").await, Ok(()), "it is there");
    assert_eq!(create(&honest, "e").await, Ok(()));
    honest.delete(name("a")).await.unwrap();
    assert_eq!(create(&greedy, "a").await, Ok(()), "whoever deletes it");

    let topic = |text: &str| text.parse::<TopicName>().unwrap();
    let binding = |pattern: &str| NamedBinding {
        queue: name("a"),
        pattern: pattern.parse().unwrap(),
        attributes: Attributes::default(),
    };
    greedy.create_topic(topic("t")).await.unwrap();
    for pattern in ["a", "b", "c"] {
        greedy.bind(topic("t"), binding(pattern)).await.unwrap();
    }
    let refused = BrokerError::TooManyTopics { own: 4, held: 4, limit: 8 };
    assert_eq!(greedy.bind(topic("t"), binding("d")).await, Err(refused.clone()));
    assert_eq!(greedy.create_topic(topic("u")).await.map(|_| ()), Err(refused));
    assert_eq!(greedy.bind(topic("t"), binding("a")).await, Ok(()), "it is there");
    honest.create_topic(topic("u")).await.unwrap();
    honest.bind(topic("u"), binding("a")).await.unwrap();
    honest.delete_topic(topic("u")).await.unwrap();
    greedy.unbind(topic("t"), binding("a")).await.unwrap();
    greedy.bind(topic("t"), binding("d")).await.unwrap();
    rig.stop().await;
}
