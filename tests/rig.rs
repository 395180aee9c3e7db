//! One data directory, under load, through many starts of the server; then a drain, and the check.
//!
//! Checkpoints are frequent and segments small, so that checkpoints, sweeps and the journal's purges are often under way when
//! something happens.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_client::{Profile, Transport};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::task::JoinSet;

use crate::history::{Event, Outcome, Verdict};
use crate::support::ports::non_ephemeral_address;
use crate::support::server::GREETING;
use crate::support::state_hashes::StateHashes;
use crate::support::{Cli, Process, Server, Setup, eventually};
use crate::workload::{self, Actor, Remote, Tally, Workload};

/// How a panic begins that says that a server does not start on what it finds.
pub const REFUSED: &str = "the server does not start: ";
/// How one begins that says that a replay does not give the state that was there.
pub const DIFFERS: &str = "a replay differs";
/// How one begins that says that a queue came back whose deletion was confirmed.
pub const THERE_AGAIN: &str = "deleted, and there again";

/// Waits until a server answers. If it ends instead, panics with the reason that it gave.
pub async fn until_it_answers(process: &mut Process) {
    if !process.stdout.comes(GREETING).await {
        process.ended().await;
        let log = process.stderr.now();
        panic!("{REFUSED}{}", log.lines().rfind(|line| line.starts_with("error: ")).unwrap_or(&log));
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

/// Ends the tasks of a workload. Panics if one of them did.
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
    pub workload: Arc<Workload>,
}

impl Rig {
    /// Over a data directory; hashes, records and backups are in another one.
    pub fn new(data: &Path, scratch: &Path) -> Self {
        Self {
            base: Setup::at(data),
            hashes: StateHashes::default(),
            hashes_path: scratch.join("hashes"),
            scratch: scratch.to_owned(),
            backups: 0,
            compactions: 0,
            workload: Arc::new(Workload::of_process(scratch, 0)),
        }
    }

    /// The same directory, with other bounds and on another port each time.
    pub fn setup(&self, rng: &mut StdRng) -> Setup {
        let interval = if rng.random_bool(0.7) { rng.random_range(10..100) } else { 5_000 };
        let journal = 65_536_u64 << rng.random_range(0..6);
        let tracked = rng.random_range(50..2_000);
        let sets = [
            format!("broker.state_hashes={}", Path::display(&self.hashes_path)),
            format!("store.checkpoint_interval_ms={interval}"),
            format!("store.checkpoint_journal_bytes={journal}"),
            format!("store.memtable_tracked_max={tracked}"),
            "store.segment_bytes=65536".to_owned(),
            "store.compaction_bytes=1048576".to_owned(),
            format!("store.compaction_interval_ms={}", rng.random_range(10..500)),
            format!("broker.entries_in_flight={}", rng.random_range(1..4)),
            format!("broker.read_ahead_bytes={}", 1024 << rng.random_range(0..10)),
        ];
        // A publisher sends what it took after the task is gone that had it: elsewhere, or it would send it into a drain.
        let elsewhere = self.base.clone().listen(non_ephemeral_address());
        sets.iter().fold(elsewhere, |setup, set| setup.args(&["--set", set]))
    }

    /// Starts a server. One that refuses is a finding.
    pub async fn start(&self, rng: &mut StdRng) -> Server {
        let setup = self.setup(rng);
        let mut process = setup.spawn();
        until_it_answers(&mut process).await;
        setup.answering(process).await
    }

    pub async fn create_queues(&self, profile: &Profile) {
        workload::create_queues(&self.actor(profile)).await.unwrap();
    }

    fn actor(&self, profile: &Profile) -> Actor<Remote> {
        self.workload.over(Remote::new(profile, Transport::Http2, 0))
    }

    /// Waits for the first ack of the run. On a busy machine, all other rounds may end before one.
    pub async fn until_acked(&self) {
        let is_ack = |event: &Event| {
            matches!(event, Event::Settled { verdict: Verdict::Ack, outcome: Outcome::Ok, .. })
        };
        eventually("an ack", async || (self.workload.history.count(is_ack) > 0).then_some(())).await;
    }

    /// Compares the hashes that a server left behind with those of the ones before it.
    pub fn compare(&mut self, log: &str) {
        self.compactions += log.matches("the state files were compacted").count();
        let recovered = log.lines().find(|line| line.contains("\"state recovered\""));
        let replayed = recovered.map(|line| {
            let event: serde_json::Value = serde_json::from_str(line).expect("a line of JSON");
            usize::try_from(event["replayed"].as_u64().expect("a number")).expect("not that many")
        });
        self.hashes.read_run(&self.hashes_path, replayed).expect(DIFFERS);
    }

    /// Takes all that is left, and looks whether everything is as it was told.
    pub async fn check(&mut self, rng: &mut StdRng) {
        let mut server = self.start(rng).await;
        let actor = self.actor(&server.profile());
        self.compare_backup().await;
        workload::drain(&actor).await.unwrap();
        if let Some(queue) = workload::find_resurrected_queue(&actor).await.unwrap() {
            panic!("{THERE_AGAIN}: {queue}");
        }
        // Once more, for the entries of the drain.
        server.kill().await;
        self.compare(&server.log());
        let mut server = self.start(rng).await;
        server.kill().await;
        self.compare(&server.log());
        self.workload.history.assert_holds();
    }

    /// Makes a directory of the latest backup, starts a server on it, and looks what it has.
    async fn compare_backup(&mut self) {
        let Some((copy, bytes)) = self.workload.backup.lock().unwrap().take() else { return };
        let file = self.scratch.join("backup");
        std::fs::write(&file, bytes).unwrap();
        let data = self.scratch.join(format!("restored-{copy}"));
        let (file, to) = (file.display().to_string(), data.display().to_string());
        Cli::new(&["restore", &file, "--data-dir", &to]).run().await.ok();
        let mut server = Setup::at(&data).start().await;
        let found = workload::find_all(&self.actor(&server.profile())).await.unwrap();
        self.workload.history.assert_backup_valid(copy, &found);
        self.backups += 1;
        server.kill().await;
        std::fs::remove_dir_all(&data).unwrap();
    }

    /// Adds what happened in this run, and prints the sum.
    pub fn add_to(&self, tally: &mut Tally) {
        tally.add_events(&self.workload.history.events());
        tally.add("restored", self.backups);
        tally.add("compactions", self.compactions as u64);
        tally.add("hashes compared", self.hashes.compared);
        eprintln!("so far: {tally}");
    }
}
