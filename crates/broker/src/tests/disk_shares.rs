//! Shares of the disk. The free space stays the same in these tests, so each namespace may hold twice the
//! headroom.

use bbq_types::{Attributes, TopicName};

use super::*;

const RESERVE: u64 = 1 << 20;
const HEADROOM: u64 = 1 << 20;

struct Fixture {
    directory: DataDirectory,
    disk: FaultyDisk,
    rig: Rig,
    queue: QueueName,
    /// A queue in another namespace.
    other: QueueName,
}

impl Fixture {
    async fn new() -> Self {
        let directory = DataDirectory::new();
        let disk = FaultyDisk::default();
        disk.set_free_bytes(RESERVE + HEADROOM);
        let rig = Self::start(&disk, directory.path());
        let queue = rig.create(QueueSettings::default()).await;
        let other: QueueName = "other/jobs".parse().unwrap();
        rig.handle.create(other.clone(), QueueSettings::default()).await.unwrap();
        // Nobody is charged for more than the size of the data directory, so keep that out of the way.
        let ballast: Vec<u8> = (0..HEADROOM).flat_map(|_| rand::random::<u32>().to_le_bytes()).collect();
        std::fs::write(directory.path().join("ballast"), ballast).unwrap();
        Self { directory, disk, rig, queue, other }.restart().await
    }

    fn start(disk: &FaultyDisk, path: &Path) -> Rig {
        let options =
            StoreOptions { reserve_bytes: RESERVE, checkpoint_interval_ms: 50, ..StoreOptions::default() };
        let (handle, broker) = start(Rig::store_on(disk, path, &options), BrokerSettings::default()).unwrap();
        Rig { handle, task: tokio::spawn(broker.run()) }
    }

    async fn restart(self) -> Self {
        self.rig.stop().await;
        Self { rig: Self::start(&self.disk, self.directory.path()), ..self }
    }

    fn part(&self, count: usize, size: usize, envelope: Envelope) -> Part {
        let messages = vec![Content::new(&envelope, &vec![b'x'; size]); count];
        Part { target: Target::Queue(self.queue.clone()), messages, attributes: Vec::new() }
    }

    async fn submit(&self, part: &Part, acks: &[Receipt]) -> Result<(), BrokerError> {
        let acks = acks.iter().map(|&receipt| (self.queue.clone(), vec![Ok(receipt)])).collect();
        let submission = Submission { id: None, acks, parts: [part.clone()].into(), results: Vec::new() };
        self.rig.handle.submit(submission).await.map(drop)
    }

    /// The namespace's disk usage, if a publish is refused for that.
    async fn refusal(&self, part: &Part) -> Option<u64> {
        match self.submit(part, &[]).await {
            Ok(()) => None,
            Err(BrokerError::DiskShare(share)) => Some(share.held),
            Err(error) => panic!("{error}"),
        }
    }

    /// Publishes until the namespace is refused, and returns what it holds.
    async fn fill(&self, part: &Part) -> u64 {
        for _ in 0..100 {
            if let Some(held) = self.refusal(part).await {
                assert!((HEADROOM..2 * HEADROOM).contains(&held), "{held}");
                return held;
            }
        }
        panic!("it was never refused");
    }
}

#[tokio::test]
async fn every_kind_of_backlog_is_refused_for_its_namespace_alone_until_it_is_gone() {
    let mut fixture = Fixture::new().await;
    let topic: TopicName = "all".parse().unwrap();
    fixture.rig.handle.create_topic(topic.clone()).await.unwrap();
    let queues: Vec<QueueName> = ["jobs", "a", "b", "c"].map(|name| name.parse().unwrap()).into();
    for queue in queues.iter().cloned() {
        fixture.rig.handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
        let binding =
            NamedBinding { queue, pattern: "#".parse().unwrap(), attributes: Attributes::default() };
        fixture.rig.handle.bind(topic.clone(), binding).await.unwrap();
    }
    let large = fixture.part(1, 100_000, Envelope::default());
    let tiny = fixture.part(2000, 0, Envelope::default());
    let delayed = fixture.part(10, 10_000, Envelope { delay: Millis::seconds(3600), ..Envelope::default() });
    let copies = Part {
        target: Target::Topic(topic, "k".parse().unwrap()),
        attributes: vec![Default::default()],
        ..fixture.part(1, 25_000, Envelope::default())
    };
    for part in [large, tiny, delayed, copies] {
        let held = fixture.fill(&part).await;
        let elsewhere = Part { target: Target::Queue(fixture.other.clone()), ..part.clone() };
        assert_eq!(fixture.refusal(&elsewhere).await, None);
        fixture = fixture.restart().await;
        assert_eq!(fixture.refusal(&part).await, Some(held), "a restart grants no fresh share");
        for queue in &queues {
            fixture.rig.handle.purge(queue.clone()).await.unwrap();
        }
    }
    fixture.rig.stop().await;
}

#[tokio::test]
async fn a_pipeline_at_its_share_can_work_and_acks_make_room() {
    let fixture = Fixture::new().await;
    let [input, output] = [100_000, 110_000].map(|size| fixture.part(1, size, Envelope::default()));
    fixture.fill(&input).await;
    let taken = fixture.rig.receive(&fixture.queue, 1).await;
    fixture.submit(&output, &[taken[0].receipt]).await.unwrap();
    assert!(fixture.refusal(&input).await.is_some());
    let mut subscription = fixture.rig.subscribe(&fixture.queue, 1).await;
    for _ in 0..3 {
        let receipt = subscription.next().await.unwrap().unwrap()[0].receipt;
        assert_eq!(fixture.rig.settle(&fixture.queue, receipt, Settlement::Ack).await, None);
    }
    assert_eq!(fixture.refusal(&input).await, None);
}

#[tokio::test]
async fn dead_letters_wait_while_their_namespace_is_far_above_its_share() {
    let fixture = Fixture::new().await;
    let rig = &fixture.rig;
    let queue = &fixture.queue;
    let dead: QueueName = "jobs.dead".parse().unwrap();
    rig.handle.ensure_dead_letter_queue(dead.clone()).await.unwrap();
    let part = fixture.part(1, 100_000, Envelope::default());
    let held = fixture.fill(&part).await;
    let mut subscription = rig.subscribe(queue, 1).await;
    let mut take = async || subscription.next().await.unwrap().unwrap()[0].receipt;
    assert_eq!(rig.settle(queue, take().await, nack(Retry::Never)).await, None);
    rig.wait_for_depth(&dead, (1, 0)).await;
    assert!(fixture.refusal(&part).await.is_some_and(|now| now >= held));

    fixture.disk.set_free_bytes(RESERVE + HEADROOM / 16);
    let probes: QueueName = fixture.other.clone();
    let probe = Part { target: Target::Queue(probes.clone()), ..part.clone() };
    let is_noticed = async {
        while fixture.refusal(&probe).await.is_none() {
            rig.handle.purge(probes.clone()).await.unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(60), is_noticed).await.unwrap();
    assert_eq!(rig.settle(queue, take().await, nack(Retry::Never)).await, None);
    assert_eq!(rig.handle.show(queue.clone()).await.unwrap().depth.dead, 1);
    fixture.submit(&part, &[take().await]).await.expect("it adds no more than it acks");
    fixture.disk.set_free_bytes(RESERVE + HEADROOM);
    rig.wait_for_depth(&dead, (2, 0)).await;
}

#[tokio::test]
async fn the_error_text_of_any_nack_is_cut_while_its_namespace_has_used_its_share() {
    let fixture = Fixture::new().await;
    let rig = &fixture.rig;
    fixture.fill(&fixture.part(10, 10_000, Envelope::default())).await;
    while fixture.refusal(&fixture.part(1, 1000, Envelope::default())).await.is_none() {}
    rig.publish(&fixture.other, &["xx"]).await;
    let reject = async |queue: &QueueName| {
        let nack = Settlement::Nack { retry: Retry::Never, reason: "e".repeat(1000).into() };
        assert_eq!(rig.settle(queue, rig.receive(queue, 1).await[0].receipt, nack).await, None);
        let dead = queue.default_dead_letter_queue().unwrap();
        rig.handle.ensure_dead_letter_queue(dead.clone()).await.unwrap();
        rig.wait_for_depth(&dead, (1, 0)).await;
        dead_letter_attribute(&rig.peek_all(&dead).await[0].message.content, "error").unwrap()
    };
    assert!(reject(&fixture.queue).await.ends_with("e [cut: low disk]"));
    assert_eq!(reject(&fixture.other).await.len(), 1000);
}
