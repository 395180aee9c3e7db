//! An actor is one producer, consumer or admin. All actors of a process share a [`Workload`], also across restarts of the server.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::Message;
use rand::RngExt as _;
use rand::distr::uniform::SampleUniform;

use super::link::Link;
use super::messages;
use super::pace::Pace;
use super::queues::QUEUES;
use crate::history::{Event, Id, Queue, Witness, first_of};

pub(super) type Batch = Vec<(Id, Message)>;

pub struct Workload {
    pub witness: Witness,
    /// The number and the bytes of the latest complete backup.
    pub backup: Mutex<Option<(u64, Vec<u8>)>>,
    pub(super) pace: Pace,
    /// Publishes that have deduplication ids and no answer yet.
    pub(super) unanswered: Mutex<Vec<(Queue, Batch)>>,
    /// Queues whose deletion was confirmed.
    pub(super) deleted: Mutex<Vec<String>>,
    /// On a cluster: the latest epoch of a delivery. Nothing else tells that the leader has changed.
    pub(super) epoch: Option<Mutex<u32>>,
    queues: BTreeSet<Queue>,
    numbers: AtomicU64,
}

impl Workload {
    /// Uses all queues, and records in memory.
    pub fn new(pace: Pace) -> Self {
        Self {
            witness: Witness::new(QUEUES),
            backup: Mutex::default(),
            pace,
            unanswered: Mutex::default(),
            deleted: Mutex::default(),
            epoch: None,
            queues: QUEUES.map(|(queue, _)| queue).into(),
            numbers: AtomicU64::new(0),
        }
    }

    /// Records in a directory that it shares with other processes.
    pub fn of_process(directory: &Path, process: u32) -> Self {
        let witness = Witness::beside(QUEUES, process, &directory.join("history"));
        Self { witness, numbers: first_of(process).into(), ..Self::new(Pace::FULL) }
    }

    pub fn only(self, queues: BTreeSet<Queue>) -> Self {
        Self { queues, ..self }
    }

    pub fn on_a_cluster(self) -> Self {
        Self { epoch: Some(Mutex::default()), ..self }
    }

    pub fn over<L>(self: &Arc<Self>, link: L) -> Actor<L> {
        Actor { workload: Arc::clone(self), link }
    }

    /// A number that no actor had before.
    pub fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    /// In the order of [`QUEUES`].
    pub(super) fn queues(&self) -> std::vec::IntoIter<Queue> {
        let all = QUEUES.into_iter().map(|(queue, _)| queue);
        all.filter(|queue| self.queues.contains(queue)).collect::<Vec<_>>().into_iter()
    }
}

#[derive(Clone)]
pub struct Actor<L> {
    pub workload: Arc<Workload>,
    pub link: L,
}

impl<L: Link> Actor<L> {
    pub(super) fn record(&self, event: Event) {
        self.workload.witness.record(event);
    }

    pub(super) fn between<T: SampleUniform + PartialOrd>(&self, range: RangeInclusive<T>) -> T {
        self.link.draw(|rng| rng.random_range(range))
    }

    pub(super) fn one_in(&self, times: u32) -> bool {
        self.between(1..=times) == 1
    }

    pub(super) async fn sleep(&self, most_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.between(0..=most_ms))).await;
    }

    /// Unlike a sleep, it follows the pace.
    pub(super) async fn pause(&self, most_ms: u64) {
        self.sleep(most_ms * self.workload.pace.slowdown).await;
    }

    pub(super) fn message(&self, queue: Queue) -> (Id, Message) {
        let id = Id(self.workload.number());
        (id, self.link.draw(|rng| messages::new(rng, queue, id)))
    }

    /// Producers wait for this.
    pub(super) async fn until_room(&self, queue: Queue) {
        let pace = self.workload.pace;
        self.until_depth(queue, |depth| depth <= pace.height().unwrap_or(pace.backlog)).await;
    }

    /// Consumers wait for this.
    pub(super) async fn until_above_the_wave(&self, queue: Queue) {
        let pace = self.workload.pace;
        if pace.wave.is_some() {
            self.until_depth(queue, |depth| Some(depth) >= pace.height()).await;
        }
    }

    async fn until_depth(&self, queue: Queue, wanted: impl Fn(u64) -> bool) {
        while !self.link.depth(queue).await.ok().flatten().is_some_and(&wanted) {
            self.pause(50).await;
        }
    }
}
