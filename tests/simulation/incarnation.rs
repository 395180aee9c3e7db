//! An incarnation: one run of the broker process, from recovery to its end.
//!
//! It ends at a planned crash, at its step limit, or when a disk error stops the broker. A broker that
//! survives a disk error, or stops without naming it, fails the test.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_broker::BrokerSettings;
use bbq_harness::history::RestoredMessage;
use bbq_store::StoreOptions;
use bbq_store::env::Env;

use super::clients::{Client, SharedState};
use super::clocks::Clocks;
use super::disk::{BODIES, JOURNAL, SimDisk};
use super::scheduler::Scheduler;

/// The simulated time limit. An incarnation that reaches it is stuck.
const TIME_LIMIT_SECONDS: u64 = 600;
/// After a disk error, the broker must stop within this many steps.
const STOP_STEPS: u64 = 20_000;
/// The steps that the clients get to notice that the broker has stopped.
const LAST_STEPS: u64 = 300;

/// The clients' workload during an incarnation.
#[derive(Clone)]
pub enum Phase {
    /// All clients run until the crash.
    Load,
    /// Few clients run, so that more simulated time passes per step.
    Light,
    /// All remaining messages are consumed.
    Drain,
    /// All messages are read into the vector.
    Inspect(Arc<Mutex<Vec<RestoredMessage>>>),
}

/// The parameters of an incarnation.
pub struct Incarnation {
    pub scheduler: Scheduler,
    pub disk: SimDisk,
    pub options: StoreOptions,
    pub settings: BrokerSettings,
    pub steps: u64,
    pub phase: Phase,
}

pub fn host(disk: &SimDisk, scheduler: &Scheduler) -> Env {
    Env {
        disk: Arc::new(disk.clone()),
        journal: PathBuf::from(JOURNAL),
        blobs: PathBuf::from(BODIES),
        kv: Arc::new(disk.clone()),
        threads: Arc::new(scheduler.clone()),
    }
}

impl Incarnation {
    /// Returns the number of replayed entries; `None` if an injected error kept the store from opening.
    pub async fn run(self, shared: &SharedState, clocks: &Clocks) -> Result<Option<usize>, String> {
        let Self { scheduler, disk, options, settings, steps, phase } = self;
        let opened = match bbq_store::open_with_env(&host(&disk, &scheduler), &options) {
            Ok(opened) => opened,
            Err(error) => {
                return expect_injected_error(&disk, &format!("cannot open the store: {error}"))
                    .map(|()| None);
            }
        };
        let replayed = opened.journal.last_id().index - opened.snapshot.applied.index;
        shared.recovered_pages.fetch_add(opened.snapshot.pages.len() as u64, Ordering::Relaxed);
        let wall = clocks.clone();
        let (handle, broker) =
            bbq_broker::start_with_clock(Box::new(move || wall.wall_us()), opened, settings)
                .map_err(|error| format!("cannot start the broker: {error}"))?;
        let stopped: Arc<Mutex<Option<String>>> = Arc::default();
        let ended = Arc::new(AtomicU64::new(0));
        let stop_reason = Arc::clone(&stopped);
        let running = Arc::clone(&ended);
        scheduler.spawn(async move {
            if let Err(stopped) = broker.run().await {
                *stop_reason.lock().unwrap() = Some(stopped.to_string());
            }
            running.fetch_add(1, Ordering::Relaxed);
        });
        let client = Client::new(shared, &handle, &scheduler, clocks);
        let last = matches!(phase, Phase::Drain | Phase::Inspect(_));
        let done = Arc::clone(&ended);
        match phase {
            Phase::Load => scheduler.spawn(client.start(Client::start_all)),
            Phase::Light => scheduler.spawn(client.start(Client::start_light)),
            Phase::Drain => scheduler.spawn(client.drain(done)),
            Phase::Inspect(found) => scheduler.spawn(client.collect(found, done)),
        }
        drop(handle);
        let steps_left = Cell::new(LAST_STEPS);
        let is_done = || {
            if stopped.lock().unwrap().is_some() {
                steps_left.set(steps_left.get().saturating_sub(1));
            }
            disk.has_crashed() || steps_left.get() == 0 || ended.load(Ordering::Relaxed) == 2
        };
        let mut drive = scheduler.drive(steps, &is_done);
        let limit = Duration::from_secs(TIME_LIMIT_SECONDS);
        let mut driven = tokio::time::timeout(limit, &mut drive).await;
        if driven == Ok(false) && disk.failed_op().is_some() {
            drive.extend(STOP_STEPS);
            driven = tokio::time::timeout(limit, &mut drive).await;
        }
        let stopped = stopped.lock().unwrap().take();
        match (stopped, disk.failed_op()) {
            (Some(reason), _) => expect_injected_error(&disk, &format!("the broker stopped: {reason}"))?,
            (None, Some(failed_op)) if !disk.has_crashed() => {
                return Err(format!("the broker kept running after a disk error: {failed_op:?}"));
            }
            (None, _) if last && driven != Ok(true) => {
                return Err(format!("the last incarnation did not finish: {driven:?}"));
            }
            (None, _) => {}
        }
        Ok(usize::try_from(replayed).ok())
    }
}

/// Accepts the error `reason` only if it reports an injected disk error.
fn expect_injected_error(disk: &SimDisk, reason: &str) -> Result<(), String> {
    match disk.failed_op() {
        Some(failed_op) if failed_op.is_reported_by(reason) => Ok(()),
        Some(failed_op) => Err(format!("{reason}; the injected error was {failed_op:?}")),
        None => Err(reason.to_owned()),
    }
}
