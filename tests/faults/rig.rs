//! A harness for crash tests: runs a workload against one data directory across many restarts, then drains
//! the queues and checks the history.
//!
//! Checkpoints are frequent and segments small, so that a fault often hits a checkpoint, a sweep or a journal
//! purge.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_client::{Profile, Transport};
use bbq_harness::history::{Event, Outcome, Verdict};
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::server::READY_BANNER;
use bbq_harness::state_hashes::StateHashes;
use bbq_harness::workload::{self, Actor, Remote, Tally, Workload};
use bbq_harness::{Cli, Process, Server, Setup, eventually};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::task::JoinSet;

/// Panic prefix: the server refuses to start on the data directory.
pub const START_FAILED: &str = "the server does not start: ";
/// Panic prefix: a replay did not reproduce the state.
pub const REPLAY_DIFFERS: &str = "a replay differs";
/// Panic prefix: a queue exists although its deletion was confirmed.
pub const QUEUE_REAPPEARED: &str = "a deleted queue reappeared";

/// Waits until the server is ready. Panics with its error if it exits instead.
pub async fn wait_until_ready(process: &mut Process) {
    if !process.stdout.prints(READY_BANNER).await {
        process.wait().await;
        let log = process.stderr.text();
        panic!("{START_FAILED}{}", log.lines().rfind(|line| line.starts_with("error: ")).unwrap_or(&log));
    }
}

pub fn start_admins(workload: &Arc<Workload>, profile: &Profile, rng: &mut StdRng) -> JoinSet<()> {
    let transport = if rng.random() { Transport::Http3 } else { Transport::Http2 };
    let actor = workload.over(Remote::new(profile, transport, rng.random()));
    workload::admins(&actor).into_iter().chain([workload::backups(&actor)]).collect()
}

/// Starts the admins, and producers and consumers over both transports.
pub fn start_all(workload: &Arc<Workload>, profile: &Profile, rng: &mut StdRng) -> JoinSet<()> {
    let mut tasks = start_admins(workload, profile, rng);
    for transport in [Transport::Http3, Transport::Http2] {
        for task in workload::clients(&workload.over(Remote::new(profile, transport, rng.random()))) {
            tasks.spawn(task);
        }
    }
    tasks
}

/// Aborts the workload's tasks. Panics if one of them had already ended.
pub async fn end(mut tasks: JoinSet<()>) {
    tasks.abort_all();
    while let Some(ended) = tasks.join_next().await {
        assert!(ended.is_err_and(|error| error.is_cancelled()), "a task of the workload has failed");
    }
}

pub struct Rig {
    base: Setup,
    hashes: StateHashes,
    hashes_path: PathBuf,
    scratch: PathBuf,
    backups: u64,
    compactions: usize,
    outcomes: u64,
    pub workload: Arc<Workload>,
}

impl Rig {
    /// `scratch` holds the state hashes, the history and backups.
    pub fn new(data: &Path, scratch: &Path) -> Self {
        Self {
            base: Setup::at(data),
            hashes: StateHashes::default(),
            hashes_path: scratch.join("hashes"),
            scratch: scratch.to_owned(),
            backups: 0,
            compactions: 0,
            outcomes: 0,
            workload: Arc::new(Workload::of_process(scratch, 0)),
        }
    }

    /// Returns a setup for the same directory with random limits and a new port.
    pub fn setup(&self, rng: &mut StdRng) -> Setup {
        let interval = if rng.random_bool(0.7) { rng.random_range(10..100) } else { 5_000 };
        let journal = 65_536_u64 << rng.random_range(0..6);
        let sets = [
            format!("broker.state_hashes={}", Path::display(&self.hashes_path)),
            format!("store.checkpoint_interval_ms={interval}"),
            format!("store.checkpoint_journal_bytes={journal}"),
            "store.segment_bytes=65536".to_owned(),
            "store.compaction_bytes=1048576".to_owned(),
            format!("store.compaction_interval_ms={}", rng.random_range(10..500)),
            format!("memory={}MiB", 128 << rng.random_range(0..5)),
        ];
        // A publisher keeps retrying after its task is aborted. A new port keeps those retries out of the
        // drain.
        let base_setup = self.base.clone().listen(non_ephemeral_address());
        sets.iter().fold(base_setup, |setup, set| setup.args(&["--set", set]))
    }

    /// Starts a server. A failure to start fails the test.
    pub async fn start(&self, rng: &mut StdRng) -> Server {
        let setup = self.setup(rng);
        let mut process = setup.spawn();
        wait_until_ready(&mut process).await;
        setup.wait_until_ready(process).await
    }

    pub async fn create_queues(&self, profile: &Profile) {
        workload::create_queues(&self.actor(profile)).await.unwrap();
    }

    fn actor(&self, profile: &Profile) -> Actor<Remote> {
        self.workload.over(Remote::new(profile, Transport::Http2, 0))
    }

    /// Compares the state hashes of the last run with those of earlier runs.
    pub fn compare(&mut self, log: &str) {
        self.compactions += log.matches("the state files were compacted").count();
        let recovered = log.lines().find(|line| line.contains("\"state recovered\""));
        let replayed = recovered.map(|line| {
            let event: serde_json::Value = serde_json::from_str(line).expect("a line of JSON");
            usize::try_from(event["replayed"].as_u64().expect("a number")).expect("the count fits")
        });
        self.hashes.read_run(&self.hashes_path, replayed).expect(REPLAY_DIFFERS);
    }

    /// Drains the queues and checks the whole history.
    pub async fn check(&mut self, rng: &mut StdRng) {
        let mut server = self.start(rng).await;
        let actor = self.actor(&server.profile());
        self.compare_backup().await;
        workload::drain(&actor).await.unwrap();
        if let Some(queue) = workload::find_resurrected_queue(&actor).await.unwrap() {
            panic!("{QUEUE_REAPPEARED}: {queue}");
        }
        // Restart once more to compare the hashes of the drain's entries.
        server.kill().await;
        self.compare(&server.log());
        let mut server = self.start(rng).await;
        let outcomes = workload::read_outcomes(&self.actor(&server.profile())).await;
        server.kill().await;
        self.compare(&server.log());
        self.workload.history.assert_holds();
        self.outcomes += outcomes.assert_holds();
    }

    /// Restores the latest backup, starts a server on it and checks its messages.
    async fn compare_backup(&mut self) {
        let Some((copy, bytes)) = self.workload.backup.lock().unwrap().take() else { return };
        let file = self.scratch.join("backup");
        std::fs::write(&file, bytes).unwrap();
        let data = self.scratch.join(format!("restored-{copy}"));
        let file = file.display().to_string();
        let to = data.display().to_string();
        Cli::new(&["restore", &file, "--data-dir", &to]).run().await.ok();
        let mut server = Setup::at(&data).start().await;
        let found = workload::find_all(&self.actor(&server.profile())).await.unwrap();
        self.workload.history.assert_backup_valid(copy, &found);
        self.backups += 1;
        server.kill().await;
        std::fs::remove_dir_all(&data).unwrap();
    }

    /// Adds this run's counts to `tally` and prints the total.
    pub fn add_to(&self, tally: &mut Tally) {
        tally.add_events(&self.workload.history.events());
        tally.add("restored", self.backups);
        tally.add("compactions", self.compactions as u64);
        tally.add("outcomes compared", self.outcomes);
        tally.add("hashes compared", self.hashes.compared);
        eprintln!("so far: {tally}");
    }
}

/// Waits for the first ack. On a busy machine, every later round may end without one.
pub async fn until_acked(workload: &Workload) {
    let is_ack =
        |event: &Event| matches!(event, Event::Settled { verdict: Verdict::Ack, outcome: Outcome::Ok, .. });
    eventually("an ack", async || (workload.history.count(is_ack) > 0).then_some(())).await;
}
