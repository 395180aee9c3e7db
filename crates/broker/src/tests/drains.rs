//! Work can always finish: whichever limit is full, a queue drains at full concurrency, also after a restart.
//!
//! [`Scene::fill`] matches on [`Limit`] without a wildcard, so a new limit needs a way to fill it.

use bbq_types::{NamespaceQuota, Ordering, Reloadable};

use super::*;

/// The consumer's free slots.
const SLOTS: u32 = 50;
/// The number of jobs in the queue that is drained.
const JOBS: usize = 500;
const RESERVE: u64 = 1 << 20;
/// More rounds than any limit here needs to fill up.
const ROUNDS_MAX: u128 = 2000;

/// A broker with small limits, and a queue of jobs.
struct Scene {
    directory: DataDirectory,
    disk: FaultyDisk,
    settings: BrokerSettings,
    rig: Rig,
    jobs: QueueName,
}

fn message(envelope: Envelope) -> Content {
    Content::new(&envelope, b"m")
}

fn keyed(key: u128) -> Content {
    message(Envelope { key: Some(key.into()), ..Envelope::default() })
}

fn by_key() -> QueueSettings {
    QueueSettings { ordering: Ordering::ByKey, ..QueueSettings::default() }
}

/// Calls `add` until it is refused, which must be for `limit`.
async fn until_refused<T>(limit: Limit, mut add: impl AsyncFnMut(u128) -> Result<T, BrokerError>) {
    for round in 0..ROUNDS_MAX {
        match add(round).await {
            Ok(_) => {}
            Err(
                BrokerError::Quota(share)
                | BrokerError::DiskShare(share)
                | BrokerError::TooManyDelayed { share, .. }
                | BrokerError::TooManyDeleted { share, .. }
                | BrokerError::TooManyQueues(share),
            ) => return assert_eq!(share.limit, limit),
            Err(error) => panic!("{limit:?}: {error}"),
        }
    }
    panic!("{limit:?} was never reached");
}

impl Scene {
    async fn new(settings: QueueSettings, jobs: Vec<Content>) -> Self {
        let directory = DataDirectory::new();
        let disk = FaultyDisk::default();
        disk.set_free_bytes(RESERVE + (4 << 20));
        // No namespace is charged for more than the size of the data directory, so keep that out of the way.
        let rig = Self::start(&disk, directory.path(), &BrokerSettings::default());
        rig.stop().await;
        std::fs::write(directory.path().join("ballast"), vec![1; 16 << 20]).unwrap();
        let broker_settings =
            BrokerSettings { state_bytes: 1 << 20, paging_threshold_bytes: 0, ..BrokerSettings::default() };
        let rig = Self::start(&disk, directory.path(), &broker_settings);
        let queue = rig.create(settings).await;
        rig.handle.publish(queue.clone(), jobs).await.unwrap();
        Self { directory, disk, settings: broker_settings, rig, jobs: queue }
    }

    fn start(disk: &FaultyDisk, path: &Path, settings: &BrokerSettings) -> Rig {
        let options = StoreOptions { reserve_bytes: RESERVE, ..StoreOptions::default() };
        let (handle, broker) = start(Rig::store_on(disk, path, &options), settings.clone()).unwrap();
        Rig { handle, task: tokio::spawn(broker.run()) }
    }

    async fn restart(self) -> Self {
        self.rig.stop().await;
        Self { rig: Self::start(&self.disk, self.directory.path(), &self.settings), ..self }
    }

    async fn create(&self, name: &str, settings: QueueSettings) -> Result<QueueName, BrokerError> {
        let queue: QueueName = name.parse().unwrap();
        self.rig.handle.create(queue.clone(), settings).await.map(|_| queue)
    }

    async fn with_quota(mut self, quota: NamespaceQuota) -> Self {
        self.settings.quotas = Reloadable::new([(String::new(), quota)].into());
        self.restart().await
    }

    /// Fills `limit` in the namespace of the jobs. Leases are work in progress, so another namespace takes
    /// those.
    async fn fill(self, limit: Limit) -> Self {
        let quota = match limit {
            Limit::Queues => NamespaceQuota { queues: Some(10), ..NamespaceQuota::default() },
            Limit::Messages => NamespaceQuota { messages: Some(1000), ..NamespaceQuota::default() },
            Limit::Bytes => NamespaceQuota { bytes: Some(20_000), ..NamespaceQuota::default() },
            Limit::Memory(_) | Limit::Disk => NamespaceQuota::default(),
        };
        let scene = self.with_quota(quota).await;
        let Rig { handle, .. } = &scene.rig;
        let window = QueueSettings { deduplication_window: Millis::seconds(3600), ..Default::default() };
        let filler = scene.create("filler", window).await.unwrap();
        let publish = async |messages: Vec<Content>| handle.publish(filler.clone(), messages).await;
        match limit {
            Limit::Memory(Pool::Leases) => {
                let queue = scene.create("other/q", QueueSettings::default()).await.unwrap();
                scene.rig.publish(&queue, &["m"; 2000]).await;
                while !scene.rig.receive(&queue, 1000).await.is_empty() {}
                assert!(handle.explain(queue, None).await.unwrap().text.contains("memory for leased"));
            }
            Limit::Memory(Pool::LookAhead) => {
                let queue = scene.create("failing", by_key()).await.unwrap();
                handle.publish(queue.clone(), (0..2000).map(keyed).collect()).await.unwrap();
                while let held @ [_, ..] = &scene.rig.receive(&queue, SLOTS).await[..] {
                    scene.settle(&queue, held, nack(Retry::After(Millis::seconds(3600)))).await;
                }
                assert!(scene.rig.depth(&queue).await.ready > 0, "failing keys have no limit");
            }
            Limit::Memory(Pool::Pages) => {
                // The queues leave little more than the reserve, which takes fewer messages to fill.
                scene.rig.fill_with_queues(3).await;
                let delayed = message(Envelope { delay: Millis::seconds(3600), ..Envelope::default() });
                until_refused(limit, async |_| publish(vec![delayed.clone(); 512]).await).await;
            }
            Limit::Memory(Pool::Tombstones) => {
                let content = message(Envelope::default());
                let size = content.size();
                let first = publish(vec![content; 20_000]).await.unwrap().first;
                // Every other message stays, because the broker reclaims long runs of tombstones.
                until_refused(limit, async |round| {
                    let from = 100 * u64::try_from(round).unwrap();
                    let select = |offset| SelectedMessage {
                        sequence: first.plus(2 * offset),
                        size,
                        sub_queue: Default::default(),
                    };
                    handle.delete_messages(filler.clone(), (from..from + 100).map(select).collect()).await
                })
                .await;
                let promoted = handle.promote_messages(filler.clone(), vec![first.plus(1)]).await;
                assert_eq!(
                    promoted,
                    Ok(0),
                    "a promotion leaves no tombstone, so this limit does not refuse it"
                );
            }
            Limit::Memory(Pool::Stored) => {
                until_refused(limit, async |round| {
                    scene.create(&format!("more{round}"), QueueSettings::default()).await
                })
                .await;
                scene.rig.fill_with_queues(5).await;
            }
            Limit::Disk => {
                let large = Content::new(&Envelope::default(), &vec![b'x'; 100_000]);
                until_refused(limit, async |_| publish(vec![large.clone()]).await).await;
            }
            Limit::Queues => {
                let create = async |round| scene.create(&format!("q{round}"), QueueSettings::default()).await;
                until_refused(limit, create).await;
            }
            Limit::Messages | Limit::Bytes => {
                until_refused(limit, async |_| publish(vec![message(Envelope::default()); 100]).await).await;
            }
        }
        scene
    }

    async fn settle(&self, queue: &QueueName, held: &[Delivery], settlement: Settlement) {
        let receipts = held.iter().map(|delivery| Ok(delivery.receipt)).collect();
        assert_eq!(self.rig.handle.settle(queue.clone(), receipts, settlement).await, Ok(Vec::new()));
    }

    /// Settles `count` jobs. Each time, all slots must be filled before any job is settled.
    async fn work(&self, count: usize, settlement: &Settlement, case: &str) {
        for round in 0..count / SLOTS as usize {
            let mut held = Vec::new();
            while let missing @ 1.. = SLOTS - u32::try_from(held.len()).unwrap() {
                let patience = tokio::time::sleep(Duration::from_secs(20));
                let received =
                    self.rig.handle.receive(self.jobs.clone(), consumer_options(missing), patience);
                let (deliveries, guard) = received.await.unwrap();
                guard.keep();
                assert!(!deliveries.is_empty(), "{case}: {missing} slots stay free in round {round}");
                held.extend(deliveries);
            }
            self.settle(&self.jobs, &held, settlement.clone()).await;
        }
    }

    /// Settles half of `count` jobs before a restart, and the others after it.
    async fn drain(self, count: usize, settlement: &Settlement, case: &str) {
        self.work(count / 2, settlement, case).await;
        let scene = self.restart().await;
        scene.work(count / 2, settlement, &format!("{case}, after a restart")).await;
        assert_eq!(scene.rig.depth(&scene.jobs).await.ready, 0, "{case}");
        scene.rig.stop().await;
    }
}

fn plain_jobs(count: usize) -> Vec<Content> {
    vec![message(Envelope::default()); count]
}

fn dead_letter() -> Settlement {
    Settlement::Nack { retry: Retry::Never, reason: "e".repeat(1024).into() }
}

#[tokio::test]
async fn a_queue_drains_at_every_limit() {
    for limit in Limit::ALL {
        let scene = Scene::new(QueueSettings::default(), plain_jobs(JOBS)).await.fill(limit).await;
        scene.drain(JOBS, &Settlement::Ack, &format!("{limit:?}")).await;
    }
}

#[tokio::test]
async fn a_queue_with_ordering_keys_drains_at_every_limit() {
    for limit in Limit::ALL {
        let scene = Scene::new(by_key(), (0..).map(keyed).take(JOBS).collect()).await.fill(limit).await;
        scene.drain(JOBS, &Settlement::Ack, &format!("{limit:?}")).await;
    }
}

#[tokio::test]
async fn a_queue_drains_into_dead_letters_at_every_limit() {
    for limit in Limit::ALL {
        let scene = Scene::new(QueueSettings::default(), plain_jobs(JOBS)).await.fill(limit).await;
        scene.drain(JOBS, &dead_letter(), &format!("{limit:?}")).await;
    }
}

/// There are more keys than the memory could hold a record for.
#[tokio::test]
async fn a_queue_with_many_fairness_keys_drains() {
    let job =
        |number: u128| message(Envelope { fairness_key: Some((number / 4).into()), ..Envelope::default() });
    let scene = Scene::new(QueueSettings::default(), (0..8000).map(job).collect()).await;
    scene.drain(8000, &Settlement::Ack, "fairness keys").await;
}

/// There are more dead letters than the memory could hold.
#[tokio::test]
async fn a_queue_drains_while_its_dead_letters_cannot_move() {
    let missing = Some("missing".parse().unwrap());
    let settings = QueueSettings { dead_letter_queue: missing, ..QueueSettings::default() };
    Scene::new(settings, plain_jobs(3000)).await.drain(3000, &dead_letter(), "stalled").await;
}

#[tokio::test]
async fn the_keys_that_have_filled_the_look_ahead_are_retried_at_full_concurrency() {
    let scene = Scene::new(by_key(), (0..2000).map(keyed).collect()).await;
    let mut failed = Vec::new();
    while let held @ [_, ..] = &scene.rig.receive(&scene.jobs, SLOTS).await[..] {
        scene.settle(&scene.jobs, held, nack(Retry::After(Millis::seconds(3600)))).await;
        failed.extend(held.iter().map(|delivery| delivery.receipt.sequence));
    }
    assert!((100..2000).contains(&failed.len()), "{}", failed.len());
    scene.rig.handle.promote_messages(scene.jobs.clone(), failed).await.unwrap();
    scene.drain(2000, &Settlement::Ack, "failing keys").await;
}
