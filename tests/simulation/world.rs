//! The whole-broker simulation: several incarnations on one disk, then a check of the recorded history.
//!
//! The seed determines everything: settings, load, the order of steps, cancellations, disk errors, clock
//! jumps, when and how each incarnation crashes, and which unsynced data survives.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use bbq_broker::BrokerSettings;
use bbq_harness::history::{Event, RestoredMessage, Violation};
use bbq_harness::state_hashes::StateHashes;
use bbq_harness::workload::{self, queues};
use bbq_store::StoreOptions;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::clients::SharedState;
use super::clocks::{Clocks, Jump, Time};
use super::disk::{Bug, Crash, CrashPoint, Image, Op, SimDisk};
use super::faults::FaultPlan;
use super::incarnation::{Incarnation, Phase, host};
use super::paging;
use super::scheduler::Scheduler;

/// The last incarnation's step limit for delivering all remaining messages.
const DRAIN_STEPS: u64 = 400_000;

/// The step limit of an incarnation that is to crash at a rare operation.
const STEPS_MAX: u64 = 10_000;
/// The operations involved in a checkpoint, a new segment and a purge.
const RARE: [Op; 6] = [Op::Create, Op::Remove, Op::SyncDirectory, Op::SyncAll, Op::Flush, Op::Persist];

/// The minimum step limit of an incarnation with a planned I/O error.
const ERROR_STEPS: u64 = 3_000;

/// As long as the workload's longest lease on a stream. A longer grace would outlast most incarnations.
const GRACE_MS: u64 = 2000;

/// Deliberate bugs, to show that the checks catch them.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlantedBugs {
    pub bug: Option<Bug>,
    /// This many wake-ups in 10,000 are lost.
    pub lost_wakes: u32,
}

/// Counts of what happened in a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub steps: u64,
    pub incarnations: u64,
    /// Crashes at a disk operation, as opposed to between two steps.
    pub disk_crashes: u64,
    pub operations: u64,
    /// Crashes between creating a file and syncing its directory.
    pub creation_crashes: u64,
    /// Incarnations with an I/O error.
    pub disk_errors: u64,
    /// Incarnations in which an I/O error kept the store from opening.
    pub recovery_errors: u64,
    /// Wall clock jumps.
    pub jumps: u64,
    /// Leases whose expiry was checked.
    pub leases: u64,
    /// Backups that failed without stopping the broker.
    pub failed_backups: u64,
    pub replayed: u64,
    pub dead_letters: u64,
    pub transactions: u64,
    /// Backups that were restored and checked.
    pub restored: u64,
    /// Pages that a restart found in the checkpoint.
    pub recovered_pages: u64,
    /// A hash of everything that happened.
    pub trace: u64,
}

pub struct World {
    rng: SmallRng,
    faults: FaultPlan,
    bugs: PlantedBugs,
    shared: SharedState,
    crash: Crash,
    image: Image,
    time: Time,
    /// The latest durable timestamp that the server reported.
    reported_ms: u64,
    hashes: StateHashes,
    scratch: PathBuf,
    stats: Stats,
}

impl World {
    /// `scratch` is a real directory, for the state hashes and a backup file.
    pub fn new(seed: u64, bugs: PlantedBugs, scratch: &Path) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let crash = if rng.random_bool(0.7) { Crash::PowerCut } else { Crash::Kill };
        let shared = SharedState::new(queues::draw(&mut rng));
        shared.workload.history.record(Event::GraceOutlastsLeases);
        Self {
            rng,
            faults: FaultPlan::of(seed),
            bugs,
            shared,
            crash,
            image: Image::default(),
            time: Time::new(),
            reported_ms: 0,
            hashes: StateHashes::default(),
            scratch: scratch.to_owned(),
            stats: Stats::default(),
        }
    }

    /// Runs all incarnations and checks. Returns the first violation, if any.
    pub fn run(mut self) -> Result<Stats, String> {
        let incarnations = self.rng.random_range(1..7);
        for incarnation in 0..=incarnations {
            self.next_incarnation(incarnation == incarnations)?;
        }
        self.expect_none(&self.shared.workload.history.check())?;
        self.restore()?;
        self.count_events();
        Ok(self.stats)
    }

    /// Restores the latest backup to a new disk, cuts the power, and checks the contents.
    fn restore(&mut self) -> Result<(), String> {
        let Some((backup_id, bytes)) = self.shared.workload.backup.lock().unwrap().take() else {
            return Ok(());
        };
        let file = self.scratch.join("backup");
        std::fs::write(&file, bytes).map_err(|error| error.to_string())?;
        let (options, settings) = self.options();
        let scheduler = Scheduler::new(self.rng.random(), 0);
        let failing = SimDisk::new(self.rng.random(), Image::default(), None);
        self.faults.inject_error(&failing, None);
        let restored = bbq_store::restore_with_env(&host(&failing, &scheduler), &file, &options);
        if restored.is_ok() && failing.failed_op().is_some() {
            return Err(format!("restoring backup {backup_id} ignored the error {:?}", failing.failed_op()));
        }
        let disk = SimDisk::new(self.rng.random(), Image::default(), None);
        bbq_store::restore_with_env(&host(&disk, &scheduler), &file, &options)
            .map_err(|error| format!("cannot restore backup {backup_id}: {error}"))?;
        let disk = SimDisk::new(self.rng.random(), disk.end(Crash::PowerCut), None);
        let found: Arc<Mutex<Vec<RestoredMessage>>> = Arc::default();
        // An at-most-once message that was delivered is removed only when its lease ends.
        let settings = BrokerSettings { state_hashes: None, session_grace_ms: 0, ..settings };
        let phase = Phase::Inspect(Arc::clone(&found));
        let incarnation = Incarnation { scheduler, disk, options, settings, steps: DRAIN_STEPS, phase };
        self.run_incarnation(incarnation, Vec::new())?;
        self.stats.restored += 1;
        let found = found.lock().unwrap();
        self.expect_none(&self.shared.workload.history.check_backup(backup_id, &found))
            .map_err(|reason| format!("backup {backup_id}: {reason}"))
    }

    /// Fails with an explanation if there are any violations.
    fn expect_none(&self, found: &[Violation]) -> Result<(), String> {
        if found.is_empty() { Ok(()) } else { Err(self.shared.workload.history.explain(found)) }
    }

    /// Counts the dead letters and transactions in the history.
    fn count_events(&mut self) {
        let mut done = workload::Tally::default();
        done.add_events(&self.shared.workload.history.events());
        (self.stats.dead_letters, self.stats.transactions) =
            (done.count("dead letters"), done.count("transactions"));
    }

    fn options(&mut self) -> (StoreOptions, BrokerSettings) {
        let rng = &mut self.rng;
        let interval = if rng.random_bool(0.7) { rng.random_range(10..100) } else { 5_000 };
        let options = StoreOptions {
            segment_bytes: 64 << 10,
            checkpoint_journal_bytes: (64 << 10) << rng.random_range(0..4),
            checkpoint_interval_ms: interval,
            memtable_tracked_max: rng.random_range(5..500),
            ..StoreOptions::default()
        };
        let few = rng.random_ratio(1, 4);
        let settings = BrokerSettings {
            inbox_calls: rng.random_range(4..64),
            entry_bytes: 1024 << rng.random_range(0..8),
            in_flight_bytes: 1 << rng.random_range(0..24),
            read_ahead_bytes: 1024 << rng.random_range(0..6),
            tracked_bytes_max: bbq_engine::TRACKED_BYTES
                * if few { rng.random_range(4..200) } else { 100_000 },
            session_grace_ms: GRACE_MS,
            state_hashes: Some(self.scratch.join("hashes")),
            ..BrokerSettings::default()
        };
        (options, paging::draw(rng, settings))
    }

    fn next_incarnation(&mut self, last: bool) -> Result<(), String> {
        let (options, mut settings) = self.options();
        let scheduler = Scheduler::new(self.rng.random(), if last { self.bugs.lost_wakes } else { 0 });
        let image = std::mem::take(&mut self.image);
        let disk = SimDisk::new(self.rng.random(), image, self.bugs.bug);
        // A third of the incarnations crash between two steps, the others at a disk operation.
        let mut steps = 20 << self.rng.random_range(0..10);
        match self.rng.random_range(0..3) {
            0 => {
                let max = 2 << self.rng.random_range(0..10);
                disk.crash_after(CrashPoint::Any(self.rng.random_range(1..=max)), self.crash);
            }
            1 => {
                let kind = RARE[self.rng.random_range(0..RARE.len())];
                let count = self.rng.random_range(1..6);
                let more = self.rng.random_range(0..6);
                disk.crash_after(CrashPoint::Some(kind, count, more), self.crash);
                steps = STEPS_MAX;
            }
            _ => {}
        }
        if last {
            disk.crash_after(CrashPoint::Any(u64::MAX), self.crash);
            // Nobody drains the unchecked queues, so their messages must not use up this limit.
            settings.tracked_bytes_max = BrokerSettings::default().tracked_bytes_max;
            steps = DRAIN_STEPS;
        } else if self.faults.inject_error(&disk, self.bugs.bug.and_then(Bug::hides)) {
            steps = steps.max(ERROR_STEPS);
        }
        if settings.tracked_bytes_max < BrokerSettings::default().tracked_bytes_max {
            self.shared.workload.history.record(Event::TrackingLimited);
        }
        let phase = match last {
            true => Phase::Drain,
            false if self.faults.is_light() => Phase::Light,
            false => Phase::Load,
        };
        let incarnation = Incarnation { scheduler, disk: disk.clone(), options, settings, steps, phase };
        if let Some(jump) = self.faults.jump_before() {
            self.time.jump(jump);
            self.stats.jumps += 1;
        }
        let jumps = self.faults.jumps_within();
        let result = self.run_incarnation(incarnation, jumps);
        self.stats.disk_crashes += u64::from(disk.has_crashed());
        self.stats.creation_crashes += u64::from(disk.crashed_creating_file());
        self.end(&disk, last);
        let replayed = result?;
        self.check_incarnation(&disk, replayed.is_none())?;
        let before = self.hashes.compared;
        self.hashes.read_run(&self.scratch.join("hashes"), replayed)?;
        self.stats.replayed += self.hashes.compared - before;
        Ok(())
    }

    /// Ends an incarnation, and keeps its disk image for the next.
    fn end(&mut self, disk: &SimDisk, last: bool) {
        let failed_op = disk.failed_op().is_some();
        let cut = self.crash == Crash::PowerCut;
        // After a failed sync, data may be lost even without a power cut.
        let lossy = !last && (cut || failed_op);
        self.shared.workload.history.record(if lossy { Event::PowerCut } else { Event::Down });
        let crash = if failed_op && self.faults.exits_without_power_cut() { Crash::Kill } else { self.crash };
        self.image = disk.end(crash);
    }

    /// Checks what the disk and the clients observed during an incarnation.
    fn check_incarnation(&mut self, disk: &SimDisk, unopened: bool) -> Result<(), String> {
        if let Some(what) = disk.retried() {
            return Err(format!("a failed operation was retried: {what}"));
        }
        if let Some(reason) = self.shared.violation.get().cloned() {
            return Err(reason);
        }
        let failed_backups = self.shared.failed_backups.swap(0, Ordering::Relaxed);
        if failed_backups > disk.backup_errors() {
            return Err(format!("{failed_backups} backups failed, more than errors were injected"));
        }
        self.stats.failed_backups += failed_backups;
        self.stats.leases += self.shared.leases_checked.swap(0, Ordering::Relaxed);
        self.stats.recovered_pages += self.shared.recovered_pages.swap(0, Ordering::Relaxed);
        self.stats.disk_errors += u64::from(disk.failed_op().is_some());
        self.stats.recovery_errors += u64::from(unopened);
        Ok(())
    }

    /// Runs an incarnation in a fresh runtime. Returns the number of replayed entries.
    fn run_incarnation(
        &mut self,
        incarnation: Incarnation,
        jumps: Vec<(u64, Jump)>,
    ) -> Result<Option<usize>, String> {
        let scheduler = incarnation.scheduler.clone();
        let disk = incarnation.disk.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let (result, clocks) = runtime.block_on(tokio::task::coop::unconstrained(async {
            let clocks = Clocks::new(self.time, self.reported_ms, jumps);
            let result = incarnation.run(&self.shared, &clocks).await;
            (result, clocks.end())
        }));
        drop(runtime);
        (self.time, self.reported_ms) = (clocks.time, clocks.reported_ms);
        self.stats.jumps += clocks.jumped;
        let (steps, trace) = scheduler.progress();
        let (operations, changed) = disk.progress();
        self.stats.steps += steps;
        self.stats.operations += operations;
        self.stats.incarnations += 1;
        self.stats.trace = self.stats.trace.rotate_left(7) ^ trace ^ changed.rotate_left(32);
        result
    }
}
