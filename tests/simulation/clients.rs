//! The clients of a simulated broker: the workload, and those that need the simulated clock or the broker's handle.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bbq::broker::{BrokerError, ConsumerOptions, Credit, Handle};
use rand::RngExt as _;

use super::clocks::Clocks;
use super::schedule::Schedule;
use crate::history::{Found, Queue};
use crate::workload::link::Answer;
use crate::workload::{self, Actor, Pace, Workload};

/// How many hold leases to see when they end.
const HOLDERS: u32 = 3;

/// The clients of all lives of a seed share it.
#[derive(Clone)]
pub struct Crowd {
    pub workload: Arc<Workload>,
    /// Backups that were said to have failed.
    pub spoiled: Arc<AtomicU64>,
    /// Leases whose end was checked.
    pub looked: Arc<AtomicU64>,
    /// The first wrong thing that a client saw.
    pub complaint: Arc<OnceLock<String>>,
}

/// A client, in one life.
#[derive(Clone)]
pub struct Client {
    pub(super) crowd: Crowd,
    pub(super) handle: Handle,
    pub(super) schedule: Schedule,
    pub(super) clocks: Clocks,
    /// It cancels no call.
    pub(super) is_patient: bool,
    /// A call for a backup was cancelled. The backup may still begin.
    pub(super) backup_may_run: Arc<AtomicBool>,
}

impl Crowd {
    pub fn new(queues: BTreeSet<Queue>) -> Self {
        let workload = Arc::new(Workload::new(Pace::SIMULATED).only(queues));
        Self { workload, spoiled: Arc::default(), looked: Arc::default(), complaint: Arc::default() }
    }
}

pub fn terms(messages: u32, lease_ms: u64) -> ConsumerOptions {
    let credit = Credit { messages, bytes: 1 << 20 };
    let lease_duration = Some(bbq_types::Duration(lease_ms));
    ConsumerOptions { credit, lease_duration, consumer: Arc::default(), concurrency: 0, receipts: Vec::new() }
}

impl Client {
    pub fn new(crowd: &Crowd, handle: &Handle, schedule: &Schedule, clocks: &Clocks) -> Self {
        Self {
            crowd: crowd.clone(),
            handle: handle.clone(),
            schedule: schedule.clone(),
            clocks: clocks.clone(),
            is_patient: false,
            backup_may_run: Arc::default(),
        }
    }

    /// Learns the server's time, and then starts the clients.
    pub async fn begin(self, start: impl Fn(&Self)) {
        // If it has stopped, they hear of that.
        let _ = self.learn_the_time().await;
        start(&self);
    }

    pub fn start_all(&self) {
        let actor = self.crowd.workload.over(self.clone());
        for task in workload::clients(&actor).into_iter().chain(workload::admins(&actor)) {
            self.schedule.spawn(task);
        }
        self.schedule.spawn(async move { _ = workload::create_queues(&actor).await });
        self.start_unchecked();
        self.start_few();
    }

    /// Only those that make few calls.
    pub fn start_few(&self) {
        self.start_holders();
        self.schedule.spawn(self.clone().watch());
        self.schedule.spawn(workload::backups(&self.crowd.workload.over(self.clone())));
    }

    fn start_holders(&self) {
        for _ in 0..HOLDERS {
            self.schedule.spawn(self.clone().hold());
        }
    }

    /// Takes all that is left, and ends the broker.
    pub async fn drain(self, done: Arc<AtomicU64>) {
        let drained = async {
            self.learn_the_time().await?;
            self.start_holders();
            workload::drain(&self.patient()).await?;
            if let Some(queue) = workload::deleted_but_there(&self.patient()).await? {
                self.complain(format!("{queue} was deleted and is there"));
            }
            Ok(())
        };
        self.finish(drained.await, &done).await;
    }

    /// Looks at all messages, and ends the broker.
    pub async fn collect(self, found: Arc<Mutex<Vec<Found>>>, done: Arc<AtomicU64>) {
        let collected = workload::find_all(&self.patient()).await.map(|all| *found.lock().unwrap() = all);
        self.finish(collected, &done).await;
    }

    fn patient(&self) -> Actor<Self> {
        self.crowd.workload.over(Self { is_patient: true, ..self.clone() })
    }

    async fn finish(&self, outcome: Answer<()>, done: &AtomicU64) {
        if let Err(why) = outcome {
            self.complain(format!("a call failed in the last life: {why}"));
        }
        self.handle.drain().await;
        self.handle.stop();
        done.fetch_add(1, Ordering::Relaxed);
    }

    async fn learn_the_time(&self) -> Result<(), BrokerError> {
        let shown = self.handle.watch().await?.stats(None).await?.at;
        if let Err(why) = self.clocks.server_began(shown.0) {
            self.complain(why);
        }
        Ok(())
    }

    /// Asks for stats now and then. They must come, and show the right time.
    async fn watch(self) {
        loop {
            self.pause(500).await;
            let Ok(mut watch) = self.handle.watch().await else { continue };
            let asking = self.schedule.unless_cancelled(watch.stats(None));
            match tokio::time::timeout(Duration::from_secs(1), asking).await {
                Ok(Some(Ok(stats))) => {
                    self.seen(stats.at.0);
                    if let Err(why) =
                        self.clocks.server_shows(stats.at.0, self.handle.clock().wall(stats.at).0)
                    {
                        self.complain(why);
                    }
                }
                Ok(_) => {}
                Err(_) => self.complain("a watcher got no stats".to_owned()),
            }
        }
    }

    pub(super) fn complain(&self, why: String) {
        _ = self.crowd.complaint.set(why);
    }

    pub(super) async fn pause(&self, most_ms: u64) {
        let pause = self.schedule.draw(|rng| rng.random_range(0..=most_ms));
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }

    /// Something that must be the same whenever the seed is run.
    pub(super) fn seen(&self, what: u64) {
        self.schedule.note(what);
    }
}
