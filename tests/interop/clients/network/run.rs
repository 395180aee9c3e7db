//! A scenario's fixture: servers on one side of the link, and a scripted client on the other.
//!
//! The test's own calls do not cross the link.

use std::collections::HashSet;
use std::net::IpAddr;

use bbq_client::{Client, Message, PageRequest, Profile, Transport, proto};
use bbq_harness::cluster::Cluster;
use bbq_harness::{Process, eventually};
use tokio::process::Command;

use crate::clients::Language;
use crate::namespaces::{Direction, Network, PORT};

/// The worker's queue.
pub const JOBS: &str = "jobs";
/// The queue that the client publishes to.
pub const OUT: &str = "jobs-out";

pub struct Run<'a> {
    pub network: &'a Network,
    pub cluster: Cluster,
    /// The address that clients are given. At first it is that of node 0.
    pub url: String,
    pub transport: &'static str,
    language: &'static Language,
    admin: Client,
}

/// A runner in the scenario `scripted`. Dropping it kills the process.
pub struct Scripted {
    pub process: Process,
    publishes: u32,
}

impl<'a> Run<'a> {
    /// Starts a node at each address, and creates both queues with the default settings.
    pub async fn start(
        network: &'a Network,
        language: &'static Language,
        transport: &'static str,
        nodes: &[IpAddr],
    ) -> Self {
        let setups = nodes.iter().map(|&address| network.server_at(address)).collect();
        let cluster = Cluster::start_from(setups, &[]).await;
        let admin = cluster.admin();
        let url = cluster.profile_of(0).url;
        for queue in [JOBS, OUT] {
            admin.ensure_queue(queue).await.unwrap();
        }
        Self { network, cluster, url, transport, language, admin }
    }

    pub fn use_host(&mut self, host: &str) {
        self.url = format!("https://{host}:{PORT}");
    }

    /// Makes leases so long that their end explains no redelivery, however slow the machine is.
    pub async fn use_long_leases(&self) {
        self.cluster.run(&["queue", "update", JOBS, "--lease-duration", "10m"]).await.ok();
    }

    /// Starts node 0 again after a kill, and waits until it listens.
    pub async fn restart(&mut self) {
        self.cluster.restart(0).await;
        // A new client, so that no scenario measures the backoff of the old one.
        let url = self.cluster.profile_of(0).url;
        let profile = Profile { url, transport: Transport::Http2, ..self.cluster.profile.clone() };
        self.admin = Client::connect_lazily(&profile).unwrap();
    }

    /// The command of a client that runs `concurrency` handlers, or with 0 only publishes. It asks for
    /// discovery, as it would with the profile of `bbq serve`.
    pub fn command(&self, concurrency: u32) -> Command {
        let path = self.network.scratch().join("client.toml");
        Profile { url: self.url.clone(), ..self.cluster.profile.clone() }.save(&path).unwrap();
        let mut command = self.language.scripted(self.transport, JOBS, concurrency);
        command.env("BBQ_PROFILE", path).env("BBQ_DISCOVERY", "true");
        command
    }

    pub fn spawn(&self, command: Command) -> Scripted {
        Scripted { process: self.network.as_client(|| Process::spawn(command)), publishes: 0 }
    }

    /// A client that has published one message.
    pub async fn publisher(&self) -> Scripted {
        let mut client = self.spawn(self.command(0));
        client.publish(1).await;
        client
    }

    /// A client that is running job 1, and has room for more.
    pub async fn worker(&self) -> Scripted {
        let worker = self.spawn(self.command(4));
        worker.starts(self.add_job(1).await).await;
        worker
    }

    /// Publishes a job of random bytes, and returns its sequence.
    pub async fn add_job(&self, bytes: u64) -> u64 {
        let mut body = vec![0_u8; bytes.try_into().unwrap()];
        rand::fill(&mut body[..]);
        self.admin.publish(JOBS, Message::new(body)).await.unwrap().sequence
    }

    /// Publishes a job, and waits until the worker has started it. The worker then finishes it.
    pub async fn pass_job(&self, worker: &mut Scripted, bytes: u64) {
        let sequence = self.add_job(bytes).await;
        worker.starts(sequence).await;
        worker.finish(sequence).await;
    }

    /// Sends one message across the link, and waits until it has arrived.
    pub async fn transfer(&self, worker: &mut Scripted, direction: Direction, bytes: u64) {
        match direction {
            Direction::Up => worker.publish(bytes).await,
            Direction::Down => self.pass_job(worker, bytes).await,
        }
    }

    pub fn delivered_bytes(&self, direction: Direction) -> u64 {
        self.network.counters(direction).delivered_bytes
    }

    pub async fn until_delivered(&self, direction: Direction, bytes: u64) {
        let is_reached = async || (self.delivered_bytes(direction) >= bytes).then_some(());
        eventually(&format!("{bytes} bytes {direction:?} the link"), is_reached).await;
    }

    pub async fn until_first_packet(&self) {
        let is_sent = async || (self.network.counters(Direction::Up).offered_packets > 0).then_some(());
        eventually("the client's first packet", is_sent).await;
    }

    pub async fn stats(&self, queue: &str) -> proto::QueueStats {
        self.admin.get_queue(queue).await.unwrap().stats.unwrap()
    }

    pub async fn until_jobs(&self, what: &str, condition: impl Fn(&proto::QueueStats) -> bool) {
        eventually(what, async || condition(&self.stats(JOBS).await).then_some(())).await;
    }

    /// The lease of job 1.
    pub async fn lease(&self) -> Option<proto::Lease> {
        let leases = self.admin.leases(JOBS, PageRequest::default()).await.unwrap().items;
        leases.into_iter().find(|lease| lease.sequence == 1)
    }

    /// Waits until job 1 is leased over `transport`.
    pub async fn until_leased_over(&self, transport: &str) {
        let is_moved = async || self.lease().await.filter(|lease| lease.transport == transport);
        eventually(&format!("job 1 to be leased over {transport}"), is_moved).await;
    }

    /// Finishes job 1, if it runs. Then asserts that every job was started once, never cancelled, and acked,
    /// and that every publish was stored once.
    pub async fn conclude(&self, mut client: Scripted) {
        client.finish(1).await;
        let is_empty =
            |stats: &proto::QueueStats| stats.ready + stats.scheduled + stats.retrying + stats.leased == 0;
        self.until_jobs("all jobs to be acked", is_empty).await;
        assert_eq!(self.stats(OUT).await.ready, u64::from(client.publishes), "stored publishes");
        let output = client.process.stdout.text();
        let mut seen = HashSet::new();
        for line in output.lines() {
            let is_good =
                line.starts_with("published ") || line.starts_with("start ") && line.ends_with(" 1");
            assert!(is_good && seen.insert(line), "the client wrote {line:?}");
        }
    }
}

impl Scripted {
    /// Waits for a line. Panics early if the client reports a failed publish or a cancelled handler.
    async fn until_line(&self, expected: &str) {
        let is_bad = |line: &str| line.starts_with("failed ") || line.starts_with("cancelled ");
        let is_decided = |text: &str| text.lines().any(|line| line == expected || is_bad(line));
        let output = self.process.stdout.until(&format!("{expected:?}"), is_decided).await;
        assert_eq!(output.lines().find(|&line| is_bad(line)), None, "instead of {expected:?}");
    }

    /// Waits until the first attempt of a job starts.
    pub async fn starts(&self, sequence: u64) {
        self.until_line(&format!("start {sequence} 1")).await;
    }

    pub async fn finish(&mut self, sequence: u64) {
        self.process.write(format!("{sequence} ok\n").as_bytes()).await;
    }

    pub async fn begin_publish(&mut self, bytes: u64) {
        self.publishes += 1;
        self.process.write(format!("publish {} {bytes}\n", self.publishes).as_bytes()).await;
    }

    /// Waits until the latest publish is confirmed.
    pub async fn until_published(&self) {
        self.until_line(&format!("published {}", self.publishes)).await;
    }

    pub async fn publish(&mut self, bytes: u64) {
        self.begin_publish(bytes).await;
        self.until_published().await;
    }
}
