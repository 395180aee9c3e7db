//! The broker under a script: starting it, killing it, and checking what it recovers.
//!
//! The broker writes the hash of its state after each entry, which also makes it check the engine's invariants.
//! An entry that is replayed after a restart must give the same hash again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bbq_store::StoreOptions;
use bbq_types::{Millis, WallTime};
use tempfile::NamedTempFile;
use tokio::time::Instant;

use super::env::{MemoryDisk, Tasks, env};
use super::syntax::apply_broker_settings;
use crate::{BrokerSettings, Handle, start_with_clock};

/// The wall clock at the start of a script, in microseconds since the Unix epoch.
pub const START_US: u64 = 1_780_000_000_000_000;

/// Where a broker keeps its messages. That changes no result, except for the exact order of deliveries.
#[derive(Clone, Copy, Debug)]
pub enum Storage {
    /// The default thresholds, under which the few messages of a script stay in memory.
    Memory,
    /// Every entry that tracks a message starts a checkpoint, and messages are paged out whenever possible.
    Disk,
}

pub struct Server {
    pub handle: Handle,
    tasks: Arc<Tasks>,
    host: Host,
}

/// The parts of a server that survive a restart.
struct Host {
    disk: Arc<MemoryDisk>,
    options: StoreOptions,
    settings: BrokerSettings,
    clock: WallClock,
    state_hashes: NamedTempFile,
}

#[derive(Clone)]
struct WallClock {
    started: Instant,
    /// The sum of all steps.
    stepped_us: Arc<AtomicI64>,
}

impl WallClock {
    fn now_us(&self) -> u64 {
        let unstepped = START_US + u64::try_from(self.started.elapsed().as_micros()).unwrap();
        unstepped.strict_add_signed(self.stepped_us.load(Ordering::Relaxed))
    }
}

impl Host {
    fn start(&self) -> (Handle, Arc<Tasks>) {
        let tasks = Arc::default();
        let opened = bbq_store::open_with_env(&env(&self.disk, &tasks), &self.options).unwrap();
        let clock = self.clock.clone();
        let wall = move || clock.now_us();
        let state_hashes = Some(self.state_hashes.path().to_owned());
        let settings = BrokerSettings { state_hashes, ..self.settings.clone() };
        let (handle, broker) = start_with_clock(Box::new(wall), opened, settings).unwrap();
        tasks.start(Box::pin(async { broker.run().await.unwrap() }));
        (handle, tasks)
    }

    fn check_replay(&self) {
        let text = std::fs::read_to_string(self.state_hashes.path()).unwrap();
        let mut hashes = BTreeMap::new();
        for (index, hash) in text.lines().filter_map(|line| line.split_once(' ')) {
            assert_eq!(*hashes.entry(index).or_insert(hash), hash, "entry {index} replayed to another state");
        }
    }
}

impl Server {
    /// Starts on an empty disk. Unless a script says otherwise, the broker does not wait for sessions.
    pub fn start(storage: Storage) -> Self {
        // A line of a script takes no time.
        let mut options =
            StoreOptions { segment_bytes: 64 << 10, unhurried_wait_ms: 0, ..StoreOptions::default() };
        let mut settings = BrokerSettings::default();
        apply_broker_settings(&mut settings, &["reconnect:0s", "grace:0s"]);
        if let Storage::Disk = storage {
            options.memtable_tracked_max = 1;
            apply_broker_settings(&mut settings, &["resident:0", "page:2"]);
        }
        let state_hashes = NamedTempFile::new().unwrap();
        let clock = WallClock { started: Instant::now(), stepped_us: Arc::default() };
        let host = Host { disk: Arc::default(), options, settings, clock, state_hashes };
        let (handle, tasks) = host.start();
        Self { handle, tasks, host }
    }

    /// Kills the broker, and starts another after `downtime`, with the changes that `settings` name.
    pub async fn restart(&mut self, downtime: Millis, settings: &[&str]) {
        self.tasks.kill().await;
        tokio::time::advance(downtime.into()).await;
        apply_broker_settings(&mut self.host.settings, settings);
        (self.handle, self.tasks) = self.host.start();
        self.host.check_replay();
    }

    pub fn wall_time(&self) -> WallTime {
        WallTime(self.host.clock.now_us() / 1000)
    }

    pub fn step_clock(&self, by_ms: i64) {
        self.host.clock.stepped_us.fetch_add(by_ms * 1000, Ordering::Relaxed);
    }

    /// Lets the broker do everything that it can do at this time.
    pub async fn quiesce(&self) {
        self.tasks.quiesce().await;
    }
}
