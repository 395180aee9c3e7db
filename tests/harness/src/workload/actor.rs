//! The state that actors share, and their helpers for randomness and pacing.
//!
//! An actor is one producer, consumer or admin. All actors of a process share one [`Workload`], which
//! outlives restarts of the server.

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
use crate::history::{Event, History, Id, Queue, first_id};

pub(super) type Batch = Vec<(Id, Message)>;

pub struct Workload {
    pub history: History,
    /// The id and the bytes of the latest complete backup.
    pub backup: Mutex<Option<(u64, Vec<u8>)>>,
    pub(super) pace: Pace,
    /// Unconfirmed publishes that have deduplication ids, and so are safe to retry.
    pub(super) unconfirmed: Mutex<Vec<(Queue, Batch)>>,
    /// Queues whose deletion was confirmed.
    pub(super) deleted: Mutex<Vec<String>>,
    /// In a cluster, the highest epoch of any delivery: a client's only sign of a leader change.
    pub(super) epoch: Option<Mutex<u32>>,
    /// The `LeaseInfo::skew_ms` of the last delivery.
    pub(super) skew_ms: Mutex<i64>,
    queues: BTreeSet<Queue>,
    next_id: AtomicU64,
}

impl Workload {
    /// Uses all queues, and records in memory.
    pub fn new(pace: Pace) -> Self {
        Self {
            history: History::new(QUEUES),
            backup: Mutex::default(),
            pace,
            unconfirmed: Mutex::default(),
            deleted: Mutex::default(),
            epoch: None,
            skew_ms: Mutex::default(),
            queues: QUEUES.map(|(queue, _)| queue).into(),
            next_id: AtomicU64::new(0),
        }
    }

    /// Records in a file in `directory`, which other processes share.
    pub fn of_process(directory: &Path, process: u32) -> Self {
        let history = History::shared(QUEUES, process, &directory.join("history"));
        Self { history, next_id: first_id(process).into(), ..Self::new(Pace::FULL) }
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

    /// Returns an id that is unique among all actors.
    pub fn number(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// The queues in use, in the order of [`QUEUES`].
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
        self.workload.history.record(event);
    }

    pub(super) fn random_in<T: SampleUniform + PartialOrd>(&self, range: RangeInclusive<T>) -> T {
        self.link.draw(|rng| rng.random_range(range))
    }

    pub(super) fn one_in(&self, times: u32) -> bool {
        self.random_in(1..=times) == 1
    }

    pub(super) async fn sleep(&self, max_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.random_in(0..=max_ms))).await;
    }

    /// Like `sleep`, but scaled by [`Pace::slowdown`].
    pub(super) async fn pause(&self, max_ms: u64) {
        self.sleep(max_ms * self.workload.pace.slowdown).await;
    }

    pub(super) fn message(&self, queue: Queue) -> (Id, Message) {
        let id = Id(self.workload.number());
        (id, self.link.draw(|rng| messages::new(rng, queue, id)))
    }

    /// Waits until the backlog is small enough for a producer to publish.
    pub(super) async fn wait_for_capacity(&self, queue: Queue) {
        let pace = self.workload.pace;
        self.wait_for_depth(queue, |depth| depth <= pace.target_depth().unwrap_or(pace.backlog)).await;
    }

    /// Waits until the backlog is large enough for a consumer to receive, if the load has waves.
    pub(super) async fn wait_for_backlog(&self, queue: Queue) {
        let pace = self.workload.pace;
        if pace.wave.is_some() {
            self.wait_for_depth(queue, |depth| Some(depth) >= pace.target_depth()).await;
        }
    }

    async fn wait_for_depth(&self, queue: Queue, wanted: impl Fn(u64) -> bool) {
        while !self.link.depth(queue).await.ok().flatten().is_some_and(&wanted) {
            self.pause(50).await;
        }
    }
}
