//! The clients of a simulated broker.
//!
//! Most of them run the shared workload (`tests/harness/src/workload`). The others need the simulated clock or the
//! broker's handle: they check the server's time here, and lease expiry in `leases.rs`.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bbq_broker::{BrokerError, ConsumerOptions, Credit, Handle};
use bbq_harness::history::{Queue, RestoredMessage};
use bbq_harness::workload::link::CallResult;
use bbq_harness::workload::{self, Actor, Pace, Workload};
use rand::RngExt as _;

use super::clocks::Clocks;
use super::link::failure;
use super::scheduler::Scheduler;

/// The number of clients that check when leases expire.
const LEASE_CHECKERS: u32 = 3;

/// State shared by all clients across all incarnations of a seed.
#[derive(Clone)]
pub struct SharedState {
    pub workload: Arc<Workload>,
    /// Backups that were reported as failed.
    pub failed_backups: Arc<AtomicU64>,
    /// Leases whose expiry was checked.
    pub leases_checked: Arc<AtomicU64>,
    /// Pages that a restart found in the checkpoint.
    pub recovered_pages: Arc<AtomicU64>,
    /// The first violation that a client saw.
    pub violation: Arc<OnceLock<String>>,
}

/// A client of one incarnation.
#[derive(Clone)]
pub struct Client {
    pub(super) shared: SharedState,
    pub(super) handle: Handle,
    pub(super) scheduler: Scheduler,
    pub(super) clocks: Clocks,
    /// Whether the client's calls are exempt from random cancellation.
    pub(super) no_cancel: bool,
    /// A backup call was cancelled, so a backup may still be running.
    pub(super) backup_may_run: Arc<AtomicBool>,
}

impl SharedState {
    pub fn new(queues: BTreeSet<Queue>) -> Self {
        let workload = Arc::new(Workload::new(Pace::SIMULATED).only(queues));
        Self {
            workload,
            failed_backups: Arc::default(),
            leases_checked: Arc::default(),
            recovered_pages: Arc::default(),
            violation: Arc::default(),
        }
    }
}

pub fn consumer_options(messages: u32, lease_ms: u64) -> ConsumerOptions {
    let credit = Credit { messages, bytes: 1 << 20 };
    let lease_duration = Some(bbq_types::Millis(lease_ms));
    ConsumerOptions {
        credit,
        prefetch_max: 0,
        status: None,
        lease_duration,
        consumer: Arc::default(),
        concurrency: 0,
        receipts: Vec::new(),
    }
}

impl Client {
    pub fn new(shared: &SharedState, handle: &Handle, scheduler: &Scheduler, clocks: &Clocks) -> Self {
        Self {
            shared: shared.clone(),
            handle: handle.clone(),
            scheduler: scheduler.clone(),
            clocks: clocks.clone(),
            no_cancel: false,
            backup_may_run: Arc::default(),
        }
    }

    /// Synchronizes with the server's clock, then starts the clients.
    pub async fn start(self, start: impl Fn(&Self)) {
        // If the broker has stopped, the clients find out by themselves.
        let _ = self.sync_clock().await;
        start(&self);
    }

    pub fn start_all(&self) {
        let actor = self.shared.workload.over(self.clone());
        for task in workload::clients(&actor).into_iter().chain(workload::admins(&actor)) {
            self.scheduler.spawn(task);
        }
        self.scheduler.spawn(async move { _ = workload::create_queues(&actor).await });
        self.start_unchecked();
        self.start_light();
    }

    /// Starts only the clients that make few calls.
    pub fn start_light(&self) {
        self.start_lease_checkers();
        self.scheduler.spawn(self.clone().watch());
        self.scheduler.spawn(workload::backups(&self.shared.workload.over(self.clone())));
    }

    fn start_lease_checkers(&self) {
        for _ in 0..LEASE_CHECKERS {
            self.scheduler.spawn(self.clone().check_leases());
        }
    }

    /// Consumes all remaining messages, then stops the broker.
    pub async fn drain(self, done: Arc<AtomicU64>) {
        let drained = async {
            self.sync_clock().await.map_err(failure)?;
            self.start_lease_checkers();
            workload::drain(&self.uncancelled()).await?;
            if let Some(queue) = workload::find_resurrected_queue(&self.uncancelled()).await? {
                self.report_violation(format!("{queue} exists although it was deleted"));
            }
            Ok(())
        };
        self.finish(drained.await, &done).await;
    }

    /// Reads all messages into `found`, then stops the broker.
    pub async fn collect(self, found: Arc<Mutex<Vec<RestoredMessage>>>, done: Arc<AtomicU64>) {
        let collected = workload::find_all(&self.uncancelled()).await.map(|all| *found.lock().unwrap() = all);
        self.finish(collected, &done).await;
    }

    fn uncancelled(&self) -> Actor<Self> {
        self.shared.workload.over(Self { no_cancel: true, ..self.clone() })
    }

    async fn finish(&self, outcome: CallResult<()>, done: &AtomicU64) {
        if let Err(reason) = outcome {
            self.report_violation(format!("a call failed in the last incarnation: {reason}"));
        }
        self.handle.drain().await;
        self.handle.stop();
        done.fetch_add(1, Ordering::Relaxed);
    }

    async fn sync_clock(&self) -> Result<(), BrokerError> {
        let server_time = self.handle.watch().await?.stats(None).await?.at;
        if let Err(reason) = self.clocks.check_start_time(server_time.0) {
            self.report_violation(reason);
        }
        Ok(())
    }

    /// Polls the stats, which must arrive within a second and show the right time.
    async fn watch(self) {
        loop {
            self.sleep_up_to(500).await;
            let Ok(mut watch) = self.handle.watch().await else { continue };
            let request = self.scheduler.unless_cancelled(watch.stats(None));
            match tokio::time::timeout(Duration::from_secs(1), request).await {
                Ok(Some(Ok(stats))) => {
                    self.trace(stats.at.0);
                    if let Err(reason) =
                        self.clocks.check_time(stats.at.0, self.handle.clock().wall(stats.at).0)
                    {
                        self.report_violation(reason);
                    }
                }
                Ok(_) => {}
                Err(_) => self.report_violation("a watcher got no stats".to_owned()),
            }
        }
    }

    pub(super) fn report_violation(&self, reason: String) {
        _ = self.shared.violation.set(reason);
    }

    pub(super) async fn sleep_up_to(&self, max_ms: u64) {
        let ms = self.scheduler.draw(|rng| rng.random_range(0..=max_ms));
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    /// Adds a value to the trace, which must be identical in every run of a seed.
    pub(super) fn trace(&self, value: u64) {
        self.scheduler.note(value);
    }
}
