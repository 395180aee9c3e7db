//! Fair shares: however many queues one namespace uses, memory remains for the others.

use bbq_types::{Attributes, Ordering, Priority, ProducerId, ProducerName, ProducerRequest, TopicName};

use super::*;

/// Enough queues to exhaust a limit if each could take half of what is left.
const QUEUES: usize = 25;

impl Rig {
    async fn queues(&self, settings: &QueueSettings) -> Vec<QueueName> {
        let names = (0..QUEUES).map(|number| format!("greedy/{number}").parse().unwrap());
        let names: Vec<QueueName> = names.collect();
        for name in &names {
            self.handle.create(name.clone(), settings.clone()).await.unwrap();
        }
        names
    }

    /// Fills the shares of `count` namespaces with queues.
    pub(super) async fn fill_with_queues(&self, count: usize) {
        for namespace in 0..count {
            self.fill_namespace(&format!("full{namespace}")).await;
        }
    }

    /// Creates queues until one is refused, and returns how many it has created.
    async fn fill_namespace(&self, namespace: &str) -> usize {
        for count in 0..10_000 {
            let queue = format!("{namespace}/{count}").parse().unwrap();
            if self.handle.create(queue, QueueSettings::default()).await.is_err() {
                return count;
            }
        }
        panic!("there is no limit")
    }
}

#[tokio::test]
async fn one_namespace_with_many_queues_gets_three_quarters_of_the_leases() {
    let dir = DataDirectory::new();
    let settings = tracking_at_most(64);
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let honest = rig.queue_of_ten("honest/q").await;
    let mut held = Vec::new();
    for queue in rig.queues(&QueueSettings::default()).await {
        rig.publish(&queue, &["m"; 10]).await;
        held.extend(rig.receive(&queue, 100).await.into_iter().map(|it| (queue.clone(), it.receipt)));
    }
    assert_eq!(
        held.len(),
        48 + (QUEUES - 5),
        "three quarters from five queues, and one from each of the others"
    );
    assert_eq!(rig.receive(&honest, 100).await.len(), 1, "even now, a queue without leases gets one");
    let last = held.last().unwrap().0.clone();
    assert_eq!(rig.receive(&last, 100).await.len(), 0);
    for (queue, receipt) in held {
        assert_eq!(rig.settle(&queue, receipt, Settlement::Ack).await, None);
    }
    assert_eq!(rig.receive(&last, 100).await.len(), 9);
    rig.stop().await;
}

/// Retries of an ordered queue cannot be paged out, so they count towards the look-ahead.
#[tokio::test]
async fn error_texts_count_and_are_shortened_when_there_is_no_room_for_them() {
    let dir = DataDirectory::new();
    let rig = Rig::with(dir.path(), &StoreOptions::default(), tracking_at_most(24));
    let queue = rig.create(QueueSettings { ordering: Ordering::ByKey, ..QueueSettings::default() }).await;
    rig.publish(&queue, &["m"; 20]).await;
    let held = rig.receive(&queue, 12).await;
    for delivery in held {
        let retry = Retry::After(Millis::seconds(3600));
        let nack = Settlement::Nack { retry, reason: "e".repeat(1000).into() };
        assert_eq!(rig.settle(&queue, delivery.receipt, nack).await, None);
    }
    assert_eq!(rig.receive(&queue, 100).await.len(), 0, "the retries have filled the look-ahead");
    let request = PageRequest { from: Sequence(0), count: 12 };
    let page = rig.handle.peek(queue, request, None, usize::MAX).await.unwrap();
    let errors: Vec<_> = page
        .items
        .iter()
        .map(|item| &item.delivery_state.as_ref().unwrap().last_failure().unwrap().error)
        .collect();
    assert_eq!(errors[0].len(), 1000);
    assert!(errors[11].len() <= 64 && errors[11].ends_with("e [cut: low memory]"), "{}", errors[11]);
    rig.stop().await;
}

#[tokio::test]
async fn consumers_go_on_when_queues_have_filled_the_memory() {
    let dir = DataDirectory::new();
    let rig = Rig::with(dir.path(), &StoreOptions::default(), with_room_for(20, 0));
    let queue = rig.create(QueueSettings::default()).await;
    rig.fill_with_queues(20).await;
    let refused = rig.handle.create("late/q".parse().unwrap(), QueueSettings::default()).await;
    assert!(matches!(refused, Err(BrokerError::TooManyQueues(_))), "{refused:?}");
    rig.publish(&queue, &["m"; 25]).await;
    assert_eq!(rig.receive(&queue, 100).await.len(), 25);
    rig.stop().await;
}

/// After a restart with less memory, the blocked messages alone are above the limit.
#[tokio::test]
async fn blocked_messages_cannot_keep_their_key_from_being_leased() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { ordering: Ordering::ByKey, ..QueueSettings::default() }).await;
    let keyed = Content::new(&Envelope { key: Some(1.into()), ..Envelope::default() }, b"m");
    rig.handle.publish(queue.clone(), vec![keyed; 30]).await.unwrap();
    let head = rig.receive(&queue, 1).await.remove(0);
    assert!(rig.receive(&queue, 1).await.is_empty());
    assert_eq!(rig.settle(&queue, head.receipt, Settlement::Ack).await, None);
    assert_eq!(rig.depth(&queue).await.blocked, 28);
    rig.stop().await;

    let rig = Rig::with(dir.path(), &StoreOptions::default(), tracking_at_most(1));
    for _ in 0..29 {
        let head = rig.receive(&queue, 1).await.remove(0);
        assert_eq!(rig.settle(&queue, head.receipt, Settlement::Ack).await, None);
    }
    rig.stop().await;
}

#[tokio::test]
async fn retained_results_are_evicted_to_fit_the_memory() {
    let dir = DataDirectory::new();
    let rig = Rig::with(dir.path(), &StoreOptions::default(), with_room_for(10, 0));
    let queue = rig.create(QueueSettings::default()).await;
    let submit = async |rig: &Rig, request_sequence: u64| {
        let producer = ProducerName { owner: "a".into(), id: ProducerId([1, 2]) };
        let id =
            ProducerRequest { producer, request_sequence, first_unconfirmed_sequence: 1, request_hash: 0 };
        let target = Target::Queue(queue.clone());
        let messages = vec![Content("m".into())];
        let part = Part { target, messages, attributes: Default::default() };
        rig.handle
            .submit(Submission { id: Some(id), acks: Vec::new(), parts: [part].into(), results: Vec::new() })
            .await
            .map(drop)
    };
    for sequence in 1..=500 {
        submit(&rig, sequence).await.unwrap();
    }
    rig.task.abort();
    let _ = rig.task.await;

    // The replay evicts the same results, although this server has more memory.
    let rig = Rig::open(dir.path());
    assert_eq!(submit(&rig, 500).await, Ok(()), "the newest result is retained");
    assert_eq!(submit(&rig, 1).await, Err(BrokerError::OutcomeUnknown(1)), "the oldest was evicted");
    assert_eq!(rig.depth(&queue).await.ready, 500);
    rig.stop().await;
}

#[tokio::test]
async fn queues_draw_on_the_namespaces_share_also_after_a_restart() {
    let dir = DataDirectory::new();
    let open = || Rig::with(dir.path(), &StoreOptions::default(), with_room_for(40, 0));
    let rig = open();
    let greedy = rig.fill_namespace("greedy").await;
    rig.stop().await;

    let rig = open();
    assert!(rig.handle.create("greedy/more".parse().unwrap(), QueueSettings::default()).await.is_err());
    let honest = rig.fill_namespace("honest").await;
    assert!(honest >= greedy / 5 && honest < greedy, "{honest} after {greedy}");
    rig.stop().await;
}

#[tokio::test]
async fn delayed_messages_are_refused_for_their_pages_and_never_for_queues() {
    let dir = DataDirectory::new();
    let settings = BrokerSettings { paging_threshold_bytes: 0, ..with_room_for(20, 0) };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let queue = rig.create(QueueSettings::default()).await;
    let held_back = QueueSettings { delay: Millis::seconds(3600), ..QueueSettings::default() };
    let [other, late] = ["other/q", "late/q"].map(|name| name.parse::<QueueName>().unwrap());
    rig.handle.create(other.clone(), QueueSettings::default()).await.unwrap();
    rig.handle.create(late.clone(), held_back).await.unwrap();
    rig.fill_with_queues(10).await;
    rig.publish(&late, &["m"]).await;

    let delayed = Content::new(&Envelope { delay: Millis::seconds(3600), ..Envelope::default() }, b"m");
    let mut outcomes = Vec::new();
    for _ in 0..50 {
        outcomes.push(rig.handle.publish(queue.clone(), vec![delayed.clone(); 512]).await);
    }
    assert!(outcomes[..5].iter().all(Result::is_ok), "{outcomes:?}");
    let Some(Err(BrokerError::TooManyDelayed { share, .. })) = outcomes.last() else {
        panic!("{outcomes:?}")
    };
    assert_eq!(share.held, rig.handle.show(queue).await.unwrap().footprint.pages, "no queues are blamed");
    rig.handle.publish(other, vec![delayed]).await.unwrap();
    rig.stop().await;
}

#[tokio::test]
async fn a_call_may_write_to_only_so_many_sub_queues_beyond_one_of_each_queue() {
    let dir = DataDirectory::new();
    let settings = BrokerSettings { routed_sub_queues: QUEUES, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let queues = rig.queues(&QueueSettings::default()).await;
    let envelopes = [
        Envelope::default(),
        Envelope { delay: Millis::seconds(3600), ..Envelope::default() },
        Envelope { priority: Priority::descending().next().unwrap(), ..Envelope::default() },
    ];
    let publish = async |envelopes: &[Envelope]| {
        let part = |queue: &QueueName| Part {
            target: Target::Queue(queue.clone()),
            messages: envelopes.iter().map(|envelope| Content::new(envelope, b"m")).collect(),
            attributes: Default::default(),
        };
        let parts = queues.iter().map(part).collect();
        rig.handle
            .submit(Submission { id: None, acks: Vec::new(), parts, results: Vec::new() })
            .await
            .map(drop)
    };
    assert_eq!(publish(&envelopes[..2]).await, Ok(()));
    let refused = BrokerError::TooManySubQueues { count: 2 * QUEUES, limit: QUEUES };
    assert_eq!(publish(&envelopes).await, Err(refused));
    rig.stop().await;
}

#[tokio::test]
async fn explain_names_the_memory_limit_also_between_two_receive_calls() {
    let dir = DataDirectory::new();
    let rig = Rig::with(dir.path(), &StoreOptions::default(), tracking_at_most(8));
    let queue = rig.queue_of_ten("jobs").await;
    assert_eq!(rig.receive(&queue, 100).await.len(), 6);
    assert!(rig.handle.explain(queue, None).await.unwrap().text.contains("memory for leased"));
    rig.stop().await;
}

#[tokio::test]
async fn one_namespace_gets_only_its_share_of_the_memory_for_queues_and_bindings() {
    let dir = DataDirectory::new();
    let rig = Rig::with(dir.path(), &StoreOptions::default(), with_room_for(8, 0));
    let name = |text: &str| text.parse::<QueueName>().unwrap();
    let create = async |queue: &str, grant_prefix: Option<&str>| {
        let new = NewQueue { grant_prefix: grant_prefix.map(Into::into), ..NewQueue::default() };
        rig.handle.try_create(name(queue), new, RunMode::Real).await.map(drop)
    };
    for number in 0..8 {
        create(&format!("shop{number}/q"), Some("shop")).await.unwrap();
    }
    for queue in ["shop/q", "shop0/other", "shop8/q"] {
        let rejected = create(queue, Some("shop")).await;
        assert!(matches!(rejected, Err(BrokerError::TooManyQueues(share)) if &*share.namespace == "shop"));
    }
    assert_eq!(create("shop0/q", Some("shop")).await, Ok(()), "the queue already exists");
    assert_eq!(create("a", None).await, Ok(()));
    rig.handle.delete(name("shop0/q")).await.unwrap();
    assert!(create("shop0/q", Some("shop")).await.is_err(), "less is free than before");
    rig.handle.delete(name("shop1/q")).await.unwrap();
    assert_eq!(create("shop0/q", Some("shop")).await, Ok(()));
    rig.stop().await;

    let rig = Rig::with(dir.path(), &StoreOptions::default(), with_room_for(20, 0));
    let greedy = &rig.handle;
    let topic = |text: &str| text.parse::<TopicName>().unwrap();
    let binding = |pattern: &str| NamedBinding {
        queue: name("a"),
        pattern: pattern.parse().unwrap(),
        attributes: Attributes::default(),
    };
    greedy.create_topic(topic("t")).await.unwrap();
    greedy.bind(topic("t"), binding("a")).await.unwrap();
    let long_pattern = ["x"; 128].join(".");
    assert!(greedy.bind(topic("t"), binding(&long_pattern)).await.is_err(), "each word takes memory");
    for number in 0..100 {
        let _ = greedy.bind(topic("t"), binding(&number.to_string())).await;
    }
    assert!(matches!(greedy.bind(topic("t"), binding("d")).await, Err(BrokerError::TooManyTopics(_))));
    assert!(matches!(greedy.create_topic(topic("u")).await, Err(BrokerError::TooManyTopics(_))));
    assert_eq!(greedy.bind(topic("t"), binding("a")).await, Ok(()), "the binding already exists");
    rig.handle.create_topic(topic("other/u")).await.unwrap();
    rig.handle.delete_topic(topic("other/u")).await.unwrap();
    greedy.unbind(topic("t"), binding("a")).await.unwrap();
    greedy.bind(topic("t"), binding("d")).await.unwrap();
    rig.stop().await;
}
