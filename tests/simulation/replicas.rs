//! Replica truncation, as on a node that followed a deposed leader.
//!
//! Whatever is in progress at the time, in particular a checkpoint, the rebuilt state must be exactly that of
//! the remaining entries.

use std::sync::{Arc, Mutex};

use bbq_raft::replica::Replica;
use bbq_store::{NotifyOn, Opened, StoreEvent, StoreOptions};
use bbq_types::LogId;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc::UnboundedReceiver;

use super::disk::{Crash, CrashPoint, Image, SimDisk};
use super::entries::Entries;
use super::incarnation::host;
use super::scheduler::Scheduler;

/// The step limit of an incarnation.
const STEPS: u64 = 1_500;

#[derive(Default)]
struct Model {
    entries: Entries,
    /// The entries currently in the journal.
    log: Vec<LogId>,
    committed: u64,
    terms: u64,
    rebuilt: u64,
    violation: Option<String>,
}

/// Runs a seed. Returns how often the state was rebuilt, or the violation.
pub fn run(seed: u64) -> Result<u64, String> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let model = Arc::new(Mutex::new(Model::default()));
    let mut image = Image::default();
    for _ in 0..rng.random_range(2..5) {
        let crash = if rng.random_bool(0.7) { Crash::PowerCut } else { Crash::Kill };
        let disk = SimDisk::new(rng.random(), image, None);
        if rng.random_bool(0.6) {
            disk.crash_after(CrashPoint::Any(rng.random_range(1..600)), crash);
        }
        run_incarnation(&disk, rng.random(), &model)?;
        image = disk.end(crash);
    }
    run_incarnation(&SimDisk::new(0, image, None), 0, &model)?;
    let model = model.lock().unwrap();
    Ok(model.rebuilt)
}

/// Store options with small limits, so that segments roll and checkpoints run often.
pub fn options(scheduler: &Scheduler) -> StoreOptions {
    StoreOptions {
        segment_bytes: 64 << 10,
        checkpoint_journal_bytes: 64 << 10,
        memtable_tracked_max: 5 + scheduler.below(500) as u64,
        ..StoreOptions::default()
    }
}

fn run_incarnation(disk: &SimDisk, seed: u64, model: &Arc<Mutex<Model>>) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.map_err(|error| error.to_string())?.block_on(tokio::task::coop::unconstrained(async {
        let scheduler = Scheduler::new(seed, 0);
        let opened = match bbq_store::open_with_env(&host(disk, &scheduler), &options(&scheduler)) {
            Err(_) | Ok(_) if disk.has_crashed() => return Ok(()),
            Err(error) => return Err(format!("cannot open the store: {error}")),
            Ok(opened) => opened,
        };
        let Opened { journal, store, snapshot, replay, mut events } = opened;
        let (mut replica, _) = Replica::recover(journal, store, (snapshot, replay), &mut events, None)
            .map_err(|error| format!("cannot recover: {error}"))?;
        // Set the commit index first: a checkpoint must not include entries that can still be truncated.
        replica.journal.commit(model.lock().unwrap().committed);
        model.lock().unwrap().check_recovered(&replica)?;
        let node = Node { replica, events, model: Arc::clone(model), scheduler: scheduler.clone() };
        scheduler.spawn(node.run());
        let has_violation = || model.lock().unwrap().violation.is_some();
        scheduler.drive(STEPS, &|| disk.has_crashed() || has_violation()).await;
        model.lock().unwrap().violation.take().map_or(Ok(()), Err)
    }))
}

impl Model {
    /// Checks a recovered replica: no committed entry may be missing.
    fn check_recovered(&mut self, replica: &Replica) -> Result<(), String> {
        let last = replica.last_id();
        if last.index < self.committed {
            return Err(format!("the log ends at {last}, but {} entries were committed", self.committed));
        }
        // An unconfirmed truncation may or may not have happened. The last entry shows which.
        if let Some(position) = self.log.iter().position(|id| *id == last) {
            self.log.truncate(position + 1);
        } else if last.index > 0 {
            return Err(format!("truncated entry {last} is back"));
        } else {
            self.log.clear();
        }
        self.terms += 1;
        self.verify(replica)
    }

    fn verify(&mut self, replica: &Replica) -> Result<(), String> {
        if replica.last_id().index > 0 {
            self.entries.check(replica)?;
        }
        self.entries.verify(replica, &self.log)
    }
}

struct Node {
    replica: Replica,
    events: UnboundedReceiver<StoreEvent>,
    model: Arc<Mutex<Model>>,
    scheduler: Scheduler,
}

impl Node {
    async fn run(mut self) {
        while let Ok(()) =
            self.step().await.map_err(|reason| self.model.lock().unwrap().violation = Some(reason))
        {
            tokio::task::yield_now().await;
        }
    }

    fn draw(&self, max: u64) -> u64 {
        self.scheduler.draw(|rng| rng.random_range(0..max))
    }

    async fn step(&mut self) -> Result<(), String> {
        let in_flight = self.replica.last_id().index - self.replica.journal.durable_index();
        match self.draw(100) {
            _ if in_flight > 6 => self.handle_event().await,
            0..50 => self.append(),
            50..75 if in_flight > 0 || self.replica.store.checkpoint_running() => self.handle_event().await,
            75..85 => {
                // Commit some of the durable entries.
                let mut model = self.model.lock().unwrap();
                model.committed += self.draw(self.replica.journal.durable_index() + 1 - model.committed);
                self.replica.journal.commit(model.committed);
                Ok(())
            }
            85..92 => {
                self.replica.begin_checkpoint();
                Ok(())
            }
            92..96 => self.cut().await,
            _ => Ok(()),
        }
    }

    async fn handle_event(&mut self) -> Result<(), String> {
        let event = self.events.recv().await.ok_or("the store's threads exited")?;
        if let StoreEvent::Failed { error: what }
        | StoreEvent::Damaged { error: what }
        | StoreEvent::BadValue { error: what } = event
        {
            return Err(what);
        }
        self.replica.handle(&event).map_err(|error| error.to_string())
    }

    fn append(&mut self) -> Result<(), String> {
        let mut model = self.model.lock().unwrap();
        let id = LogId { term: model.terms, index: self.replica.last_id().index + 1 };
        let entry = model.entries.generate(&mut self.replica, id, &self.scheduler);
        self.replica.append(id, entry.into_payload(), NotifyOn::Durable).unwrap();
        model.log.push(id);
        model.entries.check(&self.replica)
    }

    /// Truncates some uncommitted entries, as a new leader would.
    async fn cut(&mut self) -> Result<(), String> {
        let last = {
            let mut model = self.model.lock().unwrap();
            let kept = model.committed + self.draw(self.replica.last_id().index + 1 - model.committed);
            let kept = usize::try_from(kept).unwrap();
            model.terms += 1;
            kept.checked_sub(1).map_or(LogId::default(), |position| model.log[position])
        };
        self.replica.truncate(last);
        while !self.replica.is_ready() {
            self.handle_event().await?;
        }
        let mut model = self.model.lock().unwrap();
        model.log.truncate(usize::try_from(last.index).unwrap());
        model.rebuilt += 1;
        model.verify(&self.replica)
    }
}
