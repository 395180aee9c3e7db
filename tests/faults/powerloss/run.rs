//! One test run: several power cuts or faults on one disk, then a check of the recorded history.
//!
//! Each round mounts the disk, starts a server under load, and replaces the disk by what survives the cut.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bbq_client::{Pem, Profile, Transport, proto};
use bbq_harness::history::{Event, VIOLATIONS};
use bbq_harness::jobs::{JobWorkload, OUTCOME_BUDGET};
use bbq_harness::process::has_panicked;
use bbq_harness::server::READY_BANNER;
use bbq_harness::waiting::{poll_until_some, while_progressing};
use bbq_harness::{Process, Server, Setup, TIMEOUT, within};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::powerloss::disk::Disk;
use crate::powerloss::fault::{Bug, Fault};
use crate::powerloss::mount::Mounted;
use crate::rig::{self, QUEUE_REAPPEARED, REPLAY_DIFFERS, Rig, START_FAILED, wait_until_ready};

/// Power cuts between two history checks. Bounded because the history is kept in memory.
pub const ROUNDS_PER_RUN: u64 = 10;

/// The state of a run.
pub struct Run {
    rng: StdRng,
    bug: Bug,
    /// The delay of every sync.
    pub slow: Duration,
    pub rig: Rig,
    pub jobs: Arc<JobWorkload>,
    at: PathBuf,
    disk: Option<Disk>,
    _directory: TempDir,
}

/// Whether a panic message reports lost or damaged data, as opposed to a failure of the harness.
pub fn is_a_finding(panic: &str) -> bool {
    let refused = panic.strip_prefix(START_FAILED).is_some_and(|message| {
        message.starts_with("error: ")
            && (message.contains(" is damaged at byte ") || message.contains(": state in "))
    });
    refused
        || [REPLAY_DIFFERS, QUEUE_REAPPEARED].iter().any(|expected| panic.starts_with(expected))
        || panic.contains(VIOLATIONS)
}

impl Run {
    pub fn new(seed: u64, bug: Bug) -> Self {
        let directory = tempfile::Builder::new().prefix("bbq-powerloss-").tempdir().unwrap();
        let at = directory.path().join("disk");
        std::fs::create_dir(&at).unwrap();
        let rig = Rig::new(&at.join("data"), directory.path());
        eprintln!("seed {seed}");
        let rng = StdRng::seed_from_u64(seed);
        Self {
            rng,
            bug,
            slow: Duration::ZERO,
            rig,
            jobs: Arc::default(),
            at,
            disk: Some(Disk::default()),
            _directory: directory,
        }
    }

    /// Runs `rounds` power cuts, then checks the history.
    pub async fn rounds(&mut self, rounds: u64) {
        for round in 1..=rounds {
            // On a busy machine, all other cuts may come before the server has started. Short runs have
            // three rounds.
            if round % 5 == 3 {
                self.round_under_load().await;
            } else {
                self.round().await;
            }
        }
        let mounted = self.mount();
        self.check().await;
        // Keep unsynced data too: the server was killed, but the power stayed on.
        self.disk = Some(mounted.unmounted());
    }

    /// Runs the load and `publishes` sequential publishes without a power cut, then checks the history.
    pub async fn undisturbed(&mut self, publishes: u32) {
        let (mounted, mut server, tasks) = self.under_load().await;
        let client = server.client_over(Transport::Http2).await;
        client.create_queue("slow", proto::QueueSettings::default()).await.unwrap();
        for n in 0..publishes {
            within("a publish on a slow disk", client.publish("slow", n.to_string())).await.unwrap();
            let delivery = client.receive("slow", 1, TIMEOUT, None);
            let delivery = within("its delivery", delivery).await.unwrap().remove(0);
            within("its ack", delivery.ack()).await.unwrap();
        }
        assert!(mounted.disk().counters.syncs > u64::from(publishes), "each publish needs its own sync");
        mounted.slow(Duration::ZERO);
        server.kill().await;
        rig::end(tasks).await;
        self.rig.workload.history.record(Event::Down);
        self.rig.compare(&server.log());
        self.check().await;
        drop(mounted);
    }

    /// Drains the queues and checks the histories of both workloads. The disk must be mounted.
    async fn check(&mut self) {
        self.rig.check(&mut self.rng).await;
        let mut server = self.start().await;
        self.jobs.check(&Profile { transport: Transport::Http2, ..inline_ca(server.profile()) }).await;
        server.kill().await;
        self.rig.compare(&server.log());
    }

    fn setup(&mut self) -> Setup {
        self.rig.setup(&mut self.rng).args(&["--set", OUTCOME_BUDGET])
    }

    async fn start(&mut self) -> Server {
        let setup = self.setup();
        let mut process = setup.spawn();
        wait_until_ready(&mut process).await;
        setup.wait_until_ready(process).await
    }

    async fn under_load(&mut self) -> (Mounted, Server, JoinSet<()>) {
        let mounted = self.mount();
        let server = self.start().await;
        let profile = inline_ca(server.profile());
        self.rig.create_queues(&profile).await;
        (mounted, server, self.start_clients(&profile))
    }

    fn mount(&mut self) -> Mounted {
        let mut disk = self.disk.take().expect("the disk is not mounted");
        disk.bug = self.bug;
        let mounted = Mounted::new(disk, &self.at).unwrap();
        mounted.slow(self.slow);
        mounted
    }

    /// Starts the server under load and cuts the power at a random time or operation, even during startup.
    pub async fn round(&mut self) {
        let mounted = self.mount();
        let cut_after = if self.rng.random_bool(0.5) {
            let max = 10_u64 << self.rng.random_range(0..10);
            mounted.disk().cut_after(self.rng.random_range(1..=max));
            Duration::from_secs(3)
        } else {
            Duration::from_millis(self.rng.random_range(20..2000))
        };
        let setup = self.setup();
        let mut process = setup.spawn();
        let tasks = self.load_until_cut(&mounted, &mut process, cut_after).await;
        self.after_cut(mounted, &mut process, tasks).await;
    }

    /// A round in which the power cut comes only after messages were acked.
    async fn round_under_load(&mut self) {
        let (mounted, mut server, tasks) = self.under_load().await;
        rig::until_acked(&self.rig.workload).await;
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(1000..2000))).await;
        mounted.cut();
        self.after_cut(mounted, &mut server.process, tasks).await;
    }

    async fn after_cut(&mut self, mounted: Mounted, process: &mut Process, tasks: JoinSet<()>) {
        process.signal(Signal::KILL);
        mounted.release_blocked();
        process.wait().await;
        rig::end(tasks).await;
        self.rig.workload.history.record(Event::PowerCut);
        self.rig.compare(&process.stderr.text());
        self.disk = Some(mounted.after_power_cut(&mut self.rng));
    }

    /// Injects `fault` under load. The server must exit with an error that contains `expected`.
    ///
    /// Half of the time it is restarted before the power cut. The page cache then still holds data that the
    /// disk never got, and a server that builds on it loses data in the cut.
    pub async fn round_with_fault(&mut self, fault: Fault, expected: &str) {
        let (mounted, mut server, tasks) = self.under_load().await;
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(50..500))).await;
        let faults_before = mounted.disk().counters.faults;
        mounted.disk().faults.push(fault);
        // How soon the server makes the call that fails depends on the machine.
        let triggered = poll_until_some(async || {
            let has_failed = mounted.disk().counters.faults > faults_before;
            (has_failed || server.process.try_wait().is_some()).then_some(())
        });
        while_progressing("the fault", || mounted.disk().counters.syncs, triggered).await;
        assert_eq!(server.process.wait().await.code(), Some(1), "{}", server.log());
        rig::end(tasks).await;
        self.rig.workload.history.record(Event::Down);
        let log = server.log();
        let message = log.lines().last().unwrap();
        assert!(!has_panicked(&log), "{log}");
        assert!(
            message.starts_with("error: ") && message.contains(expected) && message.contains("data"),
            "{log}"
        );
        assert!(mounted.disk().counters.faults > 0, "the server exited before the fault: {log}");
        self.rig.compare(&log);
        if self.rng.random() {
            mounted.disk().faults.clear();
            let mut again = self.start().await;
            let tasks = self.start_clients(&inline_ca(again.profile()));
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(50..500))).await;
            again.kill().await;
            rig::end(tasks).await;
            self.rig.compare(&again.log());
        }
        self.rig.workload.history.record(Event::PowerCut);
        self.disk = Some(mounted.after_power_cut(&mut self.rng));
    }

    /// Starts the server with `fault`, and returns whether it was triggered. A server that fails to start
    /// must report the error.
    pub async fn start_with_fault(&mut self, fault: Fault) -> bool {
        let mounted = self.mount();
        mounted.disk().faults.push(fault);
        let mut process = self.setup().spawn();
        let is_up = process.stdout.prints(READY_BANNER).await;
        let triggered = mounted.disk().counters.faults > 0;
        if is_up {
            process.signal(Signal::KILL);
        }
        let code = process.wait().await.code();
        let log = process.stderr.text();
        assert!(!has_panicked(&log), "{log}");
        if !is_up {
            let message = log.lines().last().unwrap_or_default();
            assert!(
                triggered && code == Some(1) && message.starts_with("error: "),
                "{fault:?}, {code:?}: {log}"
            );
            assert!(message.contains("Input/output error") && message.contains("data"), "{fault:?}: {log}");
        }
        self.rig.compare(&log);
        mounted.disk().faults.clear();
        self.rig.workload.history.record(Event::PowerCut);
        self.disk = Some(mounted.after_power_cut(&mut self.rng));
        triggered
    }

    fn start_clients(&mut self, profile: &Profile) -> JoinSet<()> {
        let mut tasks = rig::start_all(&self.rig.workload, profile, &mut self.rng);
        self.jobs.start(profile, self.rng.random(), &mut tasks);
        tasks
    }

    /// Starts the load as soon as the server is up, and returns when the power is cut.
    async fn load_until_cut(
        &mut self,
        mounted: &Mounted,
        process: &mut Process,
        cut_after: Duration,
    ) -> JoinSet<()> {
        let mut power_cut = std::pin::pin!(async {
            if tokio::time::timeout(cut_after, mounted.until_cut()).await.is_err() {
                mounted.cut();
            }
        });
        let profile = async {
            wait_until_ready(process).await;
            profile(&self.at.join("data")).await
        };
        let profile = tokio::select! {
            () = &mut power_cut => return JoinSet::new(),
            profile = profile => profile,
        };
        tokio::select! {
            () = &mut power_cut => return JoinSet::new(),
            () = self.rig.create_queues(&profile) => {}
        }
        let tasks = self.start_clients(&profile);
        power_cut.await;
        tasks
    }
}

/// Inlines the profile's CA certificate. Reading it from the disk on each connect could block forever.
pub fn inline_ca(mut profile: Profile) -> Profile {
    if let Some(Pem::File(file)) = &profile.ca {
        profile.ca = Some(Pem::Inline(std::fs::read_to_string(file).expect("the server wrote it")));
    }
    profile
}

/// Loads the admin profile on a blocking thread, because the read blocks while the power is off.
async fn profile(data: &Path) -> Profile {
    let path = data.join("client.toml");
    let read =
        tokio::task::spawn_blocking(move || inline_ca(Profile::load(path).expect("the server wrote it")));
    Profile { transport: Transport::Http2, ..read.await.expect("the thread does not panic") }
}
