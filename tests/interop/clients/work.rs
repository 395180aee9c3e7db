//! The `work` scenario: jobs succeed, fail, run long or kill their worker, while workers and the server
//! restart.
//!
//! Invariants: each job has exactly one result, no healthy job is dead-lettered, and a worker that is asked
//! to stop exits cleanly.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::Duration;

use bbq_client::{Client, Message, Profile, Transport, proto};
use bbq_harness::pages::{self, Block, DocShell, block, blocks};
use bbq_harness::process::Process;
use bbq_harness::waiting::poll_until_some;
use bbq_harness::{Server, TIMEOUT, eventually, within};
use rustix::process::Signal;
use tokio::time::Instant;

use super::proxy::{IDLE_TIMEOUT, Kind, Proxy, STREAM_KEEP_ALIVE};
use super::{Language, profile_at, root};

/// Every job with a multiple of this number fails its first attempt.
const FAILING: usize = 20;
/// The job that kills its worker.
const CRASHING: usize = 170;
/// Jobs that take three seconds.
const SLOW: [usize; 2] = [90, 350];
const WORKERS: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A worker is replaced after this many jobs.
const JOBS_PER_REPLACEMENT: u64 = 250;

const QUEUE: &str = "jobs";

/// The workers of an application.
struct Workers<'a> {
    language: &'a Language,
    transport: &'a str,
    profile: &'a Path,
    running: Vec<Process>,
    crashes: usize,
}

impl Workers<'_> {
    fn start(&self) -> Process {
        let mut command = self.language.command("run");
        command.args(["--scenario", "work", "--transport", self.transport, "--queue", QUEUE]);
        command.args(["--messages", "0", "--subscriptions", "0"]).env("BBQ_PROFILE", self.profile);
        Process::spawn(command)
    }

    /// Replaces workers that a job has killed. Any other exit fails the test.
    async fn replace_crashed(&mut self) {
        // Keep `running` ordered from oldest to newest.
        for index in (0..self.running.len()).rev() {
            if let Some(status) = self.running[index].try_wait() {
                assert_eq!(status.signal(), Some(9), "{}: {:?}", self.language.name, self.running[index]);
                self.crashes += 1;
                self.running.remove(index);
                self.running.push(self.start());
            }
        }
    }

    /// Replaces the oldest worker, as a rolling deployment does.
    async fn replace_oldest(&mut self) {
        self.replace_crashed().await;
        let new = self.start();
        let mut old = self.running.remove(0);
        self.running.push(new);
        self.stop(&mut old).await;
    }

    async fn stop(&mut self, worker: &mut Process) {
        // A job may kill it first.
        if worker.try_wait().is_none() {
            worker.signal(Signal::TERM);
        }
        let status = worker.wait().await;
        self.crashes += usize::from(status.signal() == Some(9));
        let expected_exit = status.code() == Some(0) || status.signal() == Some(9);
        assert!(expected_exit, "{}: {status}: {worker:?}", self.language.name);
    }
}

fn job(number: usize) -> String {
    if number == CRASHING {
        format!("crash {number}")
    } else if SLOW.contains(&number) {
        format!("long {number}")
    } else if number.is_multiple_of(FAILING) {
        format!("fail {number}")
    } else {
        number.to_string()
    }
}

async fn set_up(client: &Client, jobs: usize) {
    let dead = format!("{QUEUE}-dead");
    client.create_queue(&dead, proto::QueueSettings::default()).await.unwrap();
    client.create_queue(&format!("{QUEUE}-results"), proto::QueueSettings::default()).await.unwrap();
    let settings = proto::QueueSettings {
        max_attempts: Some(3),
        dead_letter_queue: dead,
        ..proto::QueueSettings::default()
    };
    client.create_queue(QUEUE, settings).await.unwrap();
    let jobs = (0..jobs).map(|number| Message::new(job(number)));
    client.publish_all(QUEUE, jobs.collect::<Vec<_>>()).await.unwrap();
}

async fn ready(client: &Client, queue: &str) -> u64 {
    // The server may be restarting.
    eventually("the queue's counts", async || {
        let stats = client.get_queue(queue).await.ok()?.stats?;
        Some(stats.ready)
    })
    .await
}

/// Receives and acks all ready messages, and returns their bodies.
async fn bodies(client: &Client, queue: &str) -> Vec<String> {
    let mut bodies = Vec::new();
    loop {
        let batch = within("messages", client.receive(queue, 1000, Duration::ZERO, None)).await.unwrap();
        if batch.is_empty() {
            return bodies;
        }
        for delivery in batch {
            bodies.push(String::from_utf8_lossy(delivery.body()).into_owned());
            delivery.ack().await.unwrap();
        }
    }
}

/// Runs the scenario over the client's first transport, or through a proxy.
pub async fn run(language: &Language, jobs: usize, proxy: Option<Kind>) {
    let mut server = Server::start_with(&["--set", STREAM_KEEP_ALIVE]).await;
    let client = server.client().await;
    set_up(&client, jobs).await;
    let proxy = match proxy {
        Some(kind) => Some(Proxy::start(kind, &server, server.address).await),
        None => None,
    };
    let profile = server.data().join("worker.toml");
    let address = proxy.as_ref().map_or(server.address, Proxy::address);
    profile_at(address, &server.profile()).save(&profile).unwrap();
    let transport = if proxy.is_some() { "h2" } else { language.transports[0] };
    let mut workers = Workers { language, transport, profile: &profile, running: Vec::new(), crashes: 0 };
    workers.running.extend((0..WORKERS).map(|_| workers.start()).collect::<Vec<_>>());
    let all = (jobs - 1) as u64;
    // The result counts at which the server restarts.
    let restarts = [all / 5, all * 3 / 5];
    let mut restarted = 0;
    let mut replaced = 0;
    let results = format!("{QUEUE}-results");
    let dead_letters = format!("{QUEUE}-dead");
    let mut done = 0;
    let mut dead = 0;
    let mut since = Instant::now();
    while done + dead < jobs as u64 {
        workers.replace_crashed().await;
        let now = (ready(&client, &results).await, ready(&client, &dead_letters).await);
        if now != (done, dead) {
            ((done, dead), since) = (now, Instant::now());
        }
        assert!(since.elapsed() < 2 * TIMEOUT, "{}: stalled at {done} done and {dead} dead", language.name);
        tokio::time::sleep(POLL_INTERVAL).await;
        if restarts.get(restarted).is_some_and(|&at| done >= at) {
            restarted += 1;
            server.stop().await;
            server = server.restart_setup().start().await;
        }
        if done >= replaced + JOBS_PER_REPLACEMENT {
            replaced = done;
            workers.replace_oldest().await;
        }
    }
    workers.replace_crashed().await;
    // A worker that is still starting has no signal handler yet.
    eventually("all workers wait", async || {
        let queue = client.get_queue(QUEUE).await.ok()?;
        (queue.stats?.consumers == WORKERS as u64).then_some(())
    })
    .await;
    for mut worker in std::mem::take(&mut workers.running) {
        workers.stop(&mut worker).await;
    }
    let expected: BTreeSet<_> =
        (0..jobs).filter(|&number| number != CRASHING).map(|n| n.to_string()).collect();
    let results = bodies(&client, &results).await;
    assert_eq!(results.len(), expected.len(), "{}: each job has one result", language.name);
    assert_eq!(BTreeSet::from_iter(results), expected, "{}", language.name);
    let dead = bodies(&client, &dead_letters).await;
    assert_eq!(dead, [job(CRASHING)], "{}: no healthy job is a dead letter", language.name);
    // The first two crashes count only if the worker held nothing else, and none counts while the server is
    // down.
    let attempts = 3..=5 + restarts.len();
    assert!(attempts.contains(&workers.crashes), "{}: {} workers crashed", language.name, workers.crashes);
    server.until_counts(QUEUE, 0, 0).await;
    if proxy.is_some() {
        a_job_outlasts_the_idle_timeout(&client, &profile).await;
    }
}

/// Checks that a worker behind the proxy of `profile` keeps a long job.
async fn a_job_outlasts_the_idle_timeout(direct: &Client, profile: &Path) {
    direct.create_queue("quiet", proto::QueueSettings::default()).await.unwrap();
    direct.publish("quiet", "a long job").await.unwrap();
    let profile = Profile { transport: Transport::Http2, ..Profile::load(profile).unwrap() };
    let worker = within("a connection", Client::connect(profile)).await.unwrap();
    let mut subscription = within("a subscription", worker.subscribe("quiet").start()).await.unwrap();
    let job = within("the job", subscription.next()).await.unwrap().unwrap();
    let others = within("a response", direct.receive("quiet", 1, 2 * IDLE_TIMEOUT, None)).await.unwrap();
    assert_eq!(others.len(), 0, "another consumer got the job");
    job.ack().await.unwrap();
}

/// The source of the thumbnail worker. The guide shows Python's, and links to the other languages.
fn thumbnail_worker(language: &Language, guide: &str) -> String {
    let file = match language.name {
        "python" => return block(guide, "worker python"),
        "go" => "main.go",
        "java" => "Thumbnails.java",
        "rust" => "main.rs",
        "typescript" => "program.mts",
        name => panic!("the guide has no worker for {name}"),
    };
    let path = format!("examples/guides/workers/{file}");
    assert!(guide.contains(&path), "the guide does not link to {path}");
    pages::page(root().join(path))
}

/// Runs the thumbnail worker of `page`, and the page's commands.
pub async fn run_page(language: &Language, page: &Path) {
    let text = pages::page(page);
    let program = thumbnail_worker(language, &text);
    let shell = DocShell::start().await;
    let server = &shell.server;
    let (mut worker, _source) = spawn_program(language, &program, server);
    let client = server.client().await;
    until_subscribed(&mut worker, server, "resize").await;
    let printed = shell.run(&block(&text, "worker commands"), &[]).await.ok();
    assert_eq!(printed, block(&text, "worker output"), "{}", language.name);
    let jobs = ["cat", "flaky dog"].map(|job| Message::new(job.to_owned()));
    client.publish_all("resize", jobs.to_vec()).await.unwrap();
    server.until_counts("thumbnails", 2, 0).await;
    client.publish("resize", "").await.unwrap();
    eventually("a dead letter", async || client.get_queue("resize.dead").await.ok()).await;
    server.until_counts("resize.dead", 1, 0).await;
    stop_program(language, &mut worker, Signal::TERM).await;
    server.until_counts("resize", 0, 0).await;
    let mut thumbnails = bodies(&client, "thumbnails").await;
    thumbnails.sort();
    assert_eq!(thumbnails, ["small cat", "small flaky dog"]);
    shell.run_blocks(&blocks(&text, "run"), &[]).await;
    server.until_counts("resize", 1, 0).await;
}

/// Gives one job to each worker of a client's README, and stops the worker with Ctrl+C.
pub async fn run_readme(language: &Language) {
    let readme = pages::page(language.directory().join("README.md"));
    for Block { text: program, .. } in blocks(&readme, "worker") {
        let call = program.to_lowercase().find(".work(").expect("the program is a worker");
        let queue = program[call..].split('"').nth(1).expect("the call names a queue");
        let server = Server::start().await;
        server.run(&["queue", "create", queue]).await.ok();
        server.run(&["publish", queue, r#"{"id": 7}"#]).await.ok();
        let (mut worker, _source) = spawn_program(language, &program, &server);
        until_subscribed(&mut worker, &server, queue).await;
        server.until_counts(queue, 0, 0).await;
        stop_program(language, &mut worker, Signal::INT).await;
        let left = server.run(&["peek", queue, "--json"]).await.json();
        assert!(left.is_empty(), "{}: the job waits for a retry: {worker:?}", language.name);
        let queues = server.run(&["queue", "list"]).await.ok();
        assert!(!queues.contains(".dead"), "{}: the job failed: {worker:?}", language.name);
    }
}

/// Asserts a clean exit. A JVM runs its shutdown hooks, and then reports the signal in its exit code.
async fn stop_program(language: &Language, worker: &mut Process, signal: Signal) {
    worker.signal(signal);
    let code = worker.wait().await.code();
    let is_clean = code == Some(0) || language.name == "java" && code == Some(128 + signal.as_raw());
    assert!(is_clean, "{}: exit code {code:?}: {worker:?}", language.name);
}

/// Waits until a worker from [`spawn_program`] has been compiled and consumes from `queue`.
async fn until_subscribed(worker: &mut Process, server: &Server, queue: &str) {
    let client = server.client().await;
    let subscribed = poll_until_some(async move || {
        assert!(worker.try_wait().is_none(), "the worker has exited: {worker:?}");
        (client.get_queue(queue).await.ok()?.stats?.consumers == 1).then_some(())
    });
    tokio::time::timeout(super::all_languages::STEP_TIMEOUT, subscribed)
        .await
        .expect("the worker subscribes");
}

/// Builds and starts a program. The returned directory holds its source.
fn spawn_program(language: &Language, program: &str, server: &Server) -> (Process, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("worker");
    std::fs::write(&file, program).unwrap();
    let mut command = language.command("example");
    command.arg(&file).env("BBQ_PROFILE", server.profile_path());
    (Process::spawn(command), directory)
}
