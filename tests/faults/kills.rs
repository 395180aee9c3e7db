//! Kills the server at random moments under load and checks that every confirmed operation survives.
//!
//! Producers and consumers are killed too. They run in one child process per transport, which executes this
//! same test binary and appends to the same history file.
//!
//! `BBQ_SOAK_ROUNDS` sets the number of kills. `BBQ_SOAK_SEED` repeats a run's random choices, though not its
//! timing.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bbq_client::{Profile, Transport};
use bbq_harness::history::Event;
use bbq_harness::workload::{self, Remote, Tally, Workload};
use bbq_harness::{Process, env_number, is_acceptance, scaled};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::rig::{self, Rig};

/// Kills between two checks. Bounded because a run's history is kept in memory.
const ROUNDS_PER_RUN: u64 = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmed_operations_survive_repeated_kills() {
    let mut rounds = env_number("BBQ_SOAK_ROUNDS").unwrap_or(scaled(3, ROUNDS_PER_RUN));
    let mut seed = env_number("BBQ_SOAK_SEED").unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let is_long = rounds > ROUNDS_PER_RUN;
    let mut tally = Tally::default();
    while rounds > 0 {
        let run_rounds = rounds.min(ROUNDS_PER_RUN);
        eprintln!("BBQ_SOAK_SEED={seed} BBQ_SOAK_ROUNDS={run_rounds}");
        run(seed, run_rounds, &mut tally).await;
        rounds -= run_rounds;
        seed += 1;
    }
    assert_eq!(tally.missing(&["confirmed", "acked", "clients killed"]), None);
    if is_long || is_acceptance() {
        assert_eq!(tally.missing(&["hashes compared", "outcomes compared"]), None);
    }
    // A short run on a busy machine may end before these occur.
    if is_long {
        assert_eq!(tally.missing(&["redelivered", "nacked", "extended", "transactions", "restored"]), None);
    }
}

/// Kills the server `rounds` times on one data directory, then checks the history.
async fn run(seed: u64, rounds: u64, tally: &mut Tally) {
    let mut rng = StdRng::seed_from_u64(seed);
    // The directory is kept for inspection if the run fails.
    let mut directory =
        tempfile::Builder::new().prefix("bbq-kills-").disable_cleanup(true).tempdir().unwrap();
    eprintln!("in {}", directory.path().display());
    let mut rig = Rig::new(&directory.path().join("data"), directory.path());
    let mut server = rig.start(&mut rng).await;
    rig.create_queues(&server.profile()).await;
    let mut processes = 0;
    for round in 0..rounds {
        if round > 0 && rng.random_bool(0.3) {
            kill_while_starting(&mut rig, &mut rng).await;
        }
        if round > 0 {
            server = rig.start(&mut rng).await;
        }
        let tasks = rig::start_admins(&rig.workload, &server.profile(), &mut rng);
        let mut clients = Clients::new(directory.path(), server.profile_path(), &mut processes);
        if round == 0 {
            rig::until_acked(&rig.workload).await;
        }
        let until = tokio::time::Instant::now() + Duration::from_millis(rng.random_range(50..1500));
        while tokio::time::Instant::now() < until {
            let left = until - tokio::time::Instant::now();
            tokio::time::sleep(left.min(Duration::from_millis(rng.random_range(100..1500)))).await;
            clients.kill_one(&rig, &mut rng).await;
        }
        server.kill().await;
        clients.kill_all(&rig).await;
        // Abort the tasks instead of letting them wait for the dead server.
        rig::end(tasks).await;
        rig.workload.history.record(Event::Down);
        rig.compare(&server.log());
    }
    rig.check(&mut rng).await;
    rig.add_to(tally);
    directory.disable_cleanup(false);
}

/// Child processes that run producers and consumers.
struct Clients<'a> {
    directory: &'a Path,
    profile: PathBuf,
    running: Vec<(u32, Transport, Process)>,
    /// How many processes have been started; also the last process id.
    processes: &'a mut u32,
}

/// Passes a child its id, transport, history directory and profile, one per line.
const CLIENT_ENV: &str = "BBQ_KILLS_CLIENT";

impl<'a> Clients<'a> {
    fn new(directory: &'a Path, profile: PathBuf, processes: &'a mut u32) -> Self {
        let mut clients = Self { directory, profile, running: Vec::new(), processes };
        for transport in [Transport::Http3, Transport::Http2] {
            clients.start(transport);
        }
        clients
    }

    fn start(&mut self, transport: Transport) {
        *self.processes += 1;
        let over = if transport == Transport::Http3 { "h3" } else { "h2" };
        let directory = self.directory.display();
        let profile = self.profile.display();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "kills::client_process_main", "--nocapture"]);
        command.env(CLIENT_ENV, format!("{}\n{over}\n{directory}\n{profile}", self.processes));
        self.running.push((*self.processes, transport, Process::spawn(command)));
    }

    /// Kills a random client process and starts a replacement.
    async fn kill_one(&mut self, rig: &Rig, rng: &mut StdRng) {
        let (number, transport, mut process) = self.running.remove(rng.random_range(0..self.running.len()));
        rig.workload.history.record(Event::Killing { process: number });
        process.kill().await;
        self.start(transport);
    }

    async fn kill_all(&mut self, rig: &Rig) {
        for (number, _, mut process) in self.running.drain(..) {
            rig.workload.history.record(Event::Killing { process: number });
            process.kill().await;
        }
    }
}

/// Not a test: the entry point of the child processes. Runs until killed or until the parent exits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_process_main() {
    let Ok(params) = std::env::var(CLIENT_ENV) else { return };
    let params: Vec<_> = params.lines().collect();
    let number: u32 = params[0].parse().unwrap();
    let transport = if params[1] == "h3" { Transport::Http3 } else { Transport::Http2 };
    let workload = Arc::new(Workload::of_process(Path::new(params[2]), number));
    let profile = Profile::load(params[3]).unwrap();
    let actor = workload.over(Remote::new(&profile, transport, number.into()));
    let mut tasks = JoinSet::from_iter(workload::clients(&actor));
    let mut discarded = Vec::new();
    let mut stdin = tokio::io::stdin();
    tokio::select! {
        ended = tasks.join_next() => panic!("a client task exited: {ended:?}"),
        _ = stdin.read_to_end(&mut discarded) => {}
    }
}

/// Kills the server during startup, before any client connects.
async fn kill_while_starting(rig: &mut Rig, rng: &mut StdRng) {
    let mut process = rig.setup(rng).spawn();
    tokio::time::sleep(Duration::from_millis(rng.random_range(0..150))).await;
    process.kill().await;
    rig.compare(&process.stderr.text());
}
