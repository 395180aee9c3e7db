//! A nearly full disk: calls that add data are refused, and calls that free space still work.

use bbq_types::{Attributes, PackedAttributes, Published, RoutingKey, SmallList, SubQueue, TopicName};

use super::*;
use crate::AfterRefusal;

const RESERVE: u64 = 64 << 20;

fn is_low<T: std::fmt::Debug>(done: Result<T, BrokerError>) -> bool {
    match done {
        Err(BrokerError::DiskLow { free, needed }) => free < needed,
        other => panic!("{other:?}"),
    }
}

fn one(target: Target) -> Part {
    Part {
        target,
        messages: vec![Content(Bytes::from_static(b"m"))],
        attributes: vec![PackedAttributes::default()],
    }
}

impl Rig {
    fn on(disk: &FaultyDisk, path: &Path) -> Self {
        let opened = Self::store_on(disk, path, &StoreOptions::default());
        let (handle, broker) = start(opened, BrokerSettings::default()).unwrap();
        Self { handle, task: tokio::spawn(broker.run()) }
    }

    async fn try_publish(&self, queue: &QueueName) -> Result<Published, BrokerError> {
        self.handle.publish(queue.clone(), vec![Content(Bytes::from_static(b"m"))]).await
    }

    /// Waits until publishes are refused (`low`) or accepted. Free space is checked a few times per second.
    async fn wait_for_disk(&self, queue: &QueueName, low: bool) {
        for _ in 0..2000 {
            if self.try_publish(queue).await.is_err() == low {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the broker never noticed the change in free space");
    }
}

#[tokio::test]
async fn below_the_reserve_only_calls_that_free_space_succeed() {
    let dir = DataDirectory::new();
    let disk = FaultyDisk::default();
    disk.set_free_bytes(RESERVE * 3);
    let rig = Rig::on(&disk, dir.path());
    let dead: QueueName = "dead".parse().unwrap();
    rig.handle.create(dead.clone(), QueueSettings::default()).await.unwrap();
    let settings = QueueSettings { dead_letter_queue: Some(dead.clone()), ..QueueSettings::default() };
    let queue = rig.create(settings).await;
    let topic: TopicName = "all".parse().unwrap();
    rig.handle.create_topic(topic.clone()).await.unwrap();
    let binding = NamedBinding {
        queue: queue.clone(),
        pattern: "#".parse().unwrap(),
        attributes: Attributes::default(),
    };
    rig.handle.bind(topic.clone(), binding.clone()).await.unwrap();
    rig.publish(&queue, &["a", "b", "c", "d", "e", "f", "g"]).await;

    disk.set_free_bytes(RESERVE - 1);
    rig.wait_for_disk(&queue, true).await;

    let key: RoutingKey = "k".parse().unwrap();
    let parts = [one(Target::Topic(topic, key))].into();
    assert!(is_low(rig.handle.submit(Submission { parts, ..Submission::default() }).await));
    let part = one(Target::Queue(queue.clone()));
    let (_, refused) =
        rig.handle.publish_independently(None, part, Vec::new(), AfterRefusal::Continue).await.unwrap();
    assert!(matches!(refused[..], [(0, BrokerError::DiskLow { .. })]), "{refused:?}");
    let held = rig.receive(&queue, 5).await;
    let [first, second, third, fourth, fifth] = &held[..] else { panic!("{held:?}") };
    let submission = |parts| Submission {
        id: None,
        acks: vec![(queue.clone(), vec![Ok(first.receipt)])],
        parts,
        results: Vec::new(),
    };
    let with = submission([one(Target::Queue(queue.clone()))].into());
    assert!(is_low(rig.handle.submit(with).await));
    let content = Content(Bytes::from_static(b"f"));
    let message =
        bbq_types::StoredMessage { sequence: Sequence(6), published_at: Default::default(), content };
    let relocation = MessageMove {
        body: None,
        message,
        sub_queue: SubQueue::default(),
        to: dead.clone(),
        if_replaced: crate::IfReplaced::Skip,
    };
    assert!(is_low(rig.handle.move_messages(queue.clone(), vec![relocation]).await));
    assert!(is_low(rig.handle.create("new".parse().unwrap(), QueueSettings::default()).await));

    rig.handle.submit(submission(SmallList::new())).await.unwrap();
    assert_eq!(rig.settle(&queue, second.receipt, Settlement::Ack).await, None);
    assert_eq!(rig.settle(&queue, third.receipt, nack(Retry::Never)).await, None);
    rig.wait_for_depth(&dead, (1, 0)).await;
    assert_eq!(rig.settle(&queue, fourth.receipt, nack(Retry::Never)).await, None);
    let depth = |name: &QueueName| rig.handle.show(name.clone());
    assert_eq!(depth(&queue).await.unwrap().depth.dead, 1, "only an empty dead-letter queue gets more");
    rig.handle.purge(dead.clone()).await.unwrap();
    rig.wait_for_depth(&dead, (1, 0)).await;

    assert_eq!(rig.settle(&queue, fifth.receipt, nack(Retry::Never)).await, None);
    assert_eq!(depth(&queue).await.unwrap().depth.dead, 1);
    rig.handle.create(dead.clone(), QueueSettings::default()).await.unwrap();

    disk.set_free_bytes(RESERVE * 3);
    rig.wait_for_disk(&queue, false).await;
    // If a checkpoint ran in the meantime, the dead letter has to be read from disk first.
    rig.wait_for_depth(&dead, (2, 0)).await;
    assert_eq!(depth(&queue).await.unwrap().depth.dead, 0);

    disk.set_free_bytes(0);
    rig.wait_for_disk(&queue, true).await;
    for row in [Some(Bytes::from_static(b"row")), None] {
        let change = bbq_types::RowChange { key: bbq_types::RowKey::token("a"), value: row.clone() };
        rig.handle.change_tokens(vec![change]).await.unwrap();
        assert_eq!(rig.handle.tokens().borrow().get("a"), row.as_ref(), "an admin can replace a token");
    }
    assert!(rig.handle.purge(queue.clone()).await.unwrap() >= 2);
    rig.handle.unbind("all".parse().unwrap(), binding).await.unwrap();
    rig.handle.delete(queue).await.unwrap();
    rig.stop().await;
}
