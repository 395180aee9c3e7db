//! Fair shares: however many queues one caller uses, capacity remains for the others.

use std::collections::BTreeSet;

use bbq_types::{Attributes, TopicName};

use super::*;

/// Enough queues to exhaust a limit if each could take half of what is left.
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

    /// Receives as many messages as possible on behalf of the caller `name`.
    async fn take(&self, name: &str, queue: &QueueName) -> Vec<Delivery> {
        let taken =
            self.handle.for_caller(name).receive(queue.clone(), consumer_options(100), async {}).await;
        let (deliveries, guard) = taken.unwrap();
        guard.keep();
        deliveries
    }
}

/// Publishes one message at a time until one is rejected. Returns how many were accepted, and the error.
async fn fill(handle: &Handle, queue: &QueueName, envelope: impl Fn(u128) -> Envelope) -> (u64, BrokerError) {
    for count in 0.. {
        let message = vec![Content::new(&envelope(count), b"m")];
        if let Err(error) = handle.publish(queue.clone(), message).await {
            return (u64::try_from(count).unwrap(), error);
        }
    }
    unreachable!("there is a limit")
}

#[tokio::test]
async fn one_caller_with_many_queues_gets_half_of_the_tracked_limit() {
    let dir = tempfile::tempdir().unwrap();
    let settings = BrokerSettings { tracked_messages_max: 64, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let (honest, mut held) = (rig.queue_of_ten("honest").await, Vec::new());
    for queue in rig.queues(&QueueSettings::default()).await {
        rig.publish(&queue, &["m"; 10]).await;
        held.extend(rig.take("greedy", &queue).await.into_iter().map(|it| (queue.clone(), it.receipt)));
    }
    assert_eq!(held.len(), 32, "half");
    assert_eq!(rig.take("honest", &honest).await.len(), 10, "other callers are unaffected");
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

/// Shares are per caller even within one queue.
#[tokio::test]
async fn one_caller_gets_half_of_the_delay_and_id_limits() {
    let dir = tempfile::tempdir().unwrap();
    let settings =
        BrokerSettings { delayed_messages_max: 64, deduplication_ids_max: 64, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let window = QueueSettings { deduplication_window: Duration::seconds(3600), ..QueueSettings::default() };
    let queues = rig.queues(&window).await;
    let (greedy, honest) = (rig.handle.for_caller("greedy"), rig.handle.for_caller("honest"));
    let delay = |_| Envelope { delay: Duration::seconds(3600), ..Envelope::default() };
    let id = |number: u128| Envelope { deduplication: Some(number.into()), ..Envelope::default() };

    let (mut delays, mut ids) = (0, 0);
    for queue in &queues {
        delays += fill(&greedy, queue, delay).await.0;
        ids += fill(&greedy, queue, |number| id(1000 + number)).await.0;
    }
    assert_eq!((delays, ids), (32, 32), "half");
    let (count, error) = fill(&honest, &queues[0], delay).await;
    assert!(count >= 15 && error.to_string().contains("broker.delayed_messages_max"), "{count}: {error}");
    let (count, error) = fill(&honest, &queues[0], id).await;
    assert!(count >= 15 && error.to_string().contains("broker.deduplication_ids_max"), "{count}: {error}");

    // Removing a caller's messages frees its share.
    rig.handle.purge(queues[0].clone()).await.unwrap();
    assert!(fill(&greedy, &queues[1], delay).await.0 > 0);
    rig.handle.delete(queues[0].clone()).await.unwrap();
    assert!(fill(&honest, &queues[2], id).await.0 >= 15);
    rig.stop().await;
}

#[tokio::test]
async fn one_caller_gets_half_of_the_queue_and_binding_limits() {
    let dir = tempfile::tempdir().unwrap();
    let settings = BrokerSettings { queues_max: 8, bindings_max: 8, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let name = |text: &str| text.parse::<QueueName>().unwrap();
    let (greedy, honest) = (rig.handle.for_caller("greedy"), rig.handle.for_caller("honest"));
    let create = async |handle: &Handle, queue: &str| {
        handle.create(name(queue), QueueSettings::default()).await.map(|_| ())
    };
    for queue in ["a", "b", "c", "d"] {
        create(&greedy, queue).await.unwrap();
    }
    let rejected = create(&greedy, "e").await;
    assert_eq!(rejected, Err(BrokerError::TooManyQueues { own: 4, held: 4, limit: 8 }));
    assert_eq!(create(&greedy, "a").await, Ok(()), "the queue already exists");
    assert_eq!(create(&honest, "e").await, Ok(()));
    honest.delete(name("a")).await.unwrap();
    assert_eq!(create(&greedy, "a").await, Ok(()), "a deletion by any caller frees the creator's share");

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
    let rejected = BrokerError::TooManyTopics { own: 4, held: 4, limit: 8 };
    assert_eq!(greedy.bind(topic("t"), binding("d")).await, Err(rejected.clone()));
    assert_eq!(greedy.create_topic(topic("u")).await.map(|_| ()), Err(rejected));
    assert_eq!(greedy.bind(topic("t"), binding("a")).await, Ok(()), "the binding already exists");
    honest.create_topic(topic("u")).await.unwrap();
    honest.bind(topic("u"), binding("a")).await.unwrap();
    honest.delete_topic(topic("u")).await.unwrap();
    greedy.unbind(topic("t"), binding("a")).await.unwrap();
    greedy.bind(topic("t"), binding("d")).await.unwrap();
    rig.stop().await;
}
