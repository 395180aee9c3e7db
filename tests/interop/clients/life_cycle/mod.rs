//! One table of scenarios about the life cycle of a message, run against the worker of every client and of
//! the Ruby example, on each transport, on one node and on three. One of each, unless at full size.
//!
//! The scenarios are written once, here. Each language only provides a worker that the test steers.

mod scenarios;
mod worker;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_client::{Client, Message, PageRequest, Profile, proto};
use bbq_harness::cluster::Cluster;
use bbq_harness::process::Process;
use bbq_harness::{Server, eventually, scaled};
use futures_util::future::{FutureExt as _, join_all};
use futures_util::stream::{self, StreamExt as _};
use rustix::process::Signal;

use self::scenarios::{SCENARIOS, Scenario};
use self::worker::{Event, Worker};
use super::Language;

static RUBY: Language = Language::new("examples/ruby", &["h2"]);

/// How many scenarios run at the same time. They spend most of their time waiting.
const CONCURRENCY: usize = 8;

/// One server or a cluster.
struct Deployment {
    /// Workers connect to the last node, which in a cluster starts as a follower.
    cluster: Cluster,
    admin: Client,
}

/// One client on one transport, with a queue of its own.
struct Run {
    deployment: Arc<Deployment>,
    language: &'static Language,
    transport: &'static str,
    queue: String,
}

#[tokio::test(flavor = "multi_thread")]
async fn every_worker_follows_the_life_cycle() {
    let mut workers = Vec::new();
    let is_ruby_chosen = std::env::var("BBQ_CLIENTS_ONLY").is_err();
    for language in super::chosen().into_iter().chain(is_ruby_chosen.then_some(&RUBY)) {
        language.prepare().await;
        workers.extend(language.tested_transports().iter().map(|&transport| (language, transport)));
    }
    let mut failed = Vec::new();
    for nodes in scaled(vec![1], vec![1, 3]) {
        let deployment = Arc::new(Deployment::start(nodes).await);
        let runs = |scenario: &'static str| {
            let deployment = &deployment;
            workers.iter().map(move |&(language, transport)| Run {
                deployment: Arc::clone(deployment),
                language,
                transport,
                queue: format!("{}-{transport}-{scenario}-{nodes}", language.name.replace('/', "-")),
            })
        };
        let mut outcomes = Vec::new();
        for (name, scenario) in SCENARIOS {
            outcomes.extend(runs(name).map(|run| failed_queue(run, scenario).boxed_local()));
        }
        let outcomes: Vec<_> = stream::iter(outcomes).buffer_unordered(CONCURRENCY).collect().await;
        failed.extend(outcomes.into_iter().flatten());
        cut_off_workers_cancel_their_jobs(&deployment, &runs("cut-off").collect::<Vec<_>>()).await;
    }
    assert!(failed.is_empty(), "failed, with the details above: {failed:?}");
}

/// Runs a scenario, and returns the name of its queue if it panics.
async fn failed_queue(run: Run, scenario: Scenario) -> Option<String> {
    let has_failed = std::panic::AssertUnwindSafe(scenario(&run)).catch_unwind().await.is_err();
    has_failed.then_some(run.queue)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_ruby_worker_works() {
    RUBY.prepare().await;
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs"]).await.ok();
    server.run(&["publish", "jobs", "hello"]).await.ok();
    let page = super::root().join("docs/other-languages.md");
    let program = super::runner::blocks(&page, "<!-- test:worker ruby -->\n```").remove(0);
    let program = program.replace("6789", &server.address.port().to_string()).replace("bbq-data/", "");
    std::fs::write(server.data().join("main.rb"), program).unwrap();
    std::fs::copy(RUBY.directory().join("worker.rb"), server.data().join("worker.rb")).unwrap();
    let mut command = tokio::process::Command::new("ruby");
    command.arg("-I").arg(super::target().join("ruby")).arg("main.rb").current_dir(server.data());
    command.env("TOKEN", server.profile().token.unwrap());
    let mut worker = Process::spawn(command);
    server.until_counts("jobs", 0, 0).await;
    worker.signal(Signal::TERM);
    assert_eq!(worker.wait().await.code(), Some(0));
    assert_eq!(worker.stdout.text(), "hello\n");
}

/// No node answers for longer than the lease, so every worker must cancel its handler by itself. This stops
/// the servers, so all workers go through it together.
async fn cut_off_workers_cancel_their_jobs(deployment: &Deployment, runs: &[Run]) {
    let start = async |run: &Run| {
        run.create(&["--lease-duration", "4s"]).await;
        let mut worker = run.worker(1);
        run.until_stats("a consumer", |stats| stats.consumers == 1).await;
        run.publish(1).await;
        worker.starts(1, 1).await;
        worker
    };
    let mut workers = join_all(runs.iter().map(start)).await;
    join_all(deployment.cluster.nodes().map(Server::pause)).await;
    for worker in &mut workers {
        assert_eq!(worker.next().await, Event::Cancelled { sequence: 1 });
    }
    deployment.cluster.nodes().for_each(|node| node.signal(Signal::CONT));
    let finish = async |(run, worker): (&Run, &mut Worker)| {
        // The cancelled handler has returned normally, which must not have acked its job.
        assert!(matches!(worker.next().await, Event::Start { sequence: 1, .. }), "{}", run.queue);
        worker.tell(1, "ok").await;
        worker.work_until(run.until_empty(), |_, _| "ok").await;
    };
    join_all(runs.iter().zip(&mut workers).map(finish)).await;
}

impl Deployment {
    async fn start(count: usize) -> Self {
        let cluster = Cluster::start(count).await;
        let deployment = Self { admin: cluster.node(0).client().await, cluster };
        deployment.profile().save(deployment.profile_path()).unwrap();
        deployment
    }

    fn entry_node(&self) -> &Server {
        self.cluster.nodes().last().unwrap()
    }

    fn profile(&self) -> Profile {
        Profile { url: format!("https://{}", self.entry_node().address), ..self.cluster.node(0).profile() }
    }

    fn profile_path(&self) -> PathBuf {
        self.cluster.node(0).data().join("worker.toml")
    }
}

impl Run {
    fn admin(&self) -> &Client {
        &self.deployment.admin
    }

    /// Creates the queue with these flags of `bbq queue create`.
    async fn create(&self, flags: &[&str]) {
        self.deployment.cluster.node(0).run(&[&["queue", "create", &self.queue], flags].concat()).await.ok();
    }

    async fn publish(&self, count: usize) {
        self.publish_all(vec![Message::new("job"); count]).await;
    }

    async fn publish_all(&self, messages: Vec<Message>) {
        self.admin().publish_all(&self.queue, messages).await.unwrap();
    }

    fn worker(&self, concurrency: u32) -> Worker {
        self.worker_with(&self.deployment.profile_path(), concurrency)
    }

    fn worker_with(&self, profile: &Path, concurrency: u32) -> Worker {
        Worker::spawn(self.language, self.transport, profile, &self.queue, concurrency)
    }

    async fn stats(&self) -> Option<proto::QueueStats> {
        self.admin().get_queue(&self.queue).await.ok()?.stats
    }

    async fn until_stats(&self, what: &str, condition: impl Fn(&proto::QueueStats) -> bool) {
        let holds = async || self.stats().await.filter(&condition).map(drop);
        eventually(&format!("{}: {what}", self.queue), holds).await;
    }

    /// Waits until the queue holds only `count` messages, none of which is leased or dead.
    async fn until_waiting(&self, count: u64) {
        let is_reached = |stats: &proto::QueueStats| {
            stats.ready + stats.scheduled + stats.retrying + stats.blocked == count
                && stats.leased + stats.dead == 0
        };
        self.until_stats(&format!("{count} waiting messages"), is_reached).await;
    }

    async fn until_empty(&self) {
        self.until_waiting(0).await;
    }

    /// The messages of a queue. Empty if it does not exist.
    async fn peek(&self, queue: &str) -> Vec<proto::PeekedMessage> {
        let page = PageRequest { size: 1000, token: String::new() };
        match self.admin().peek(queue, proto::MessageState::Unspecified, page).await {
            Err(bbq_client::Error::NotFound(_)) => Vec::new(),
            page => page.unwrap().items,
        }
    }

    /// The sequences that the dead letters had in this queue.
    async fn dead_letters(&self) -> Vec<u64> {
        let sequence = |peeked: proto::PeekedMessage| {
            peeked.message.unwrap().attributes["bbq-dead-letter-sequence"].parse::<u64>().unwrap()
        };
        self.peek(&format!("{}.dead", self.queue)).await.into_iter().map(sequence).collect()
    }

    /// The queue's only lease, if it has one.
    async fn lease(&self) -> Option<proto::Lease> {
        self.admin().leases(&self.queue, PageRequest::default()).await.ok()?.items.pop()
    }
}
