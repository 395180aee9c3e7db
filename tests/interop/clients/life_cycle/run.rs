//! A scenario's fixture: servers of its own, the proxy in front of them if there is one, and workers of one
//! client. The test's own calls do not pass the proxy.

use std::net::SocketAddr;
use std::path::Path;

use bbq_client::{Client, Message, PageRequest, proto};
use bbq_harness::cluster::Cluster;
use bbq_harness::eventually;
use tokio::process::Command;

use super::Case;
use super::worker::Worker;
use crate::clients::profile_at;
use crate::clients::proxy::{Proxy, STREAM_KEEP_ALIVE};

/// The worker's queue.
pub const JOBS: &str = "jobs";
/// The queue that the worker publishes to.
pub const OUT: &str = "jobs-out";

pub struct Run {
    pub case: Case,
    pub cluster: Cluster,
    /// Set if the case has one.
    pub proxy: Option<Proxy>,
    /// The queue [`JOBS`].
    pub jobs: Queue,
}

/// The test's view of one queue.
pub struct Queue {
    pub name: &'static str,
    pub admin: Client,
}

impl Run {
    pub async fn start(case: Case) -> Self {
        let settings = [case.scenario.settings, &[STREAM_KEEP_ALIVE]].concat();
        let cluster = Cluster::start_with(case.nodes, &settings).await;
        let proxy = match case.proxy {
            Some(kind) => Some(Proxy::start(kind, cluster.node(0), cluster.address(case.nodes - 1)).await),
            None => None,
        };
        let jobs = Queue { name: JOBS, admin: cluster.admin() };
        Self { case, cluster, proxy, jobs }
    }

    /// The node that workers or their proxy connect to. In a cluster it starts as a follower.
    pub fn entry_node(&self) -> usize {
        self.case.nodes - 1
    }

    /// The only address that workers are given.
    pub fn address(&self) -> SocketAddr {
        self.proxy.as_ref().map_or_else(|| self.cluster.address(self.entry_node()), Proxy::address)
    }

    /// Panics unless the scenario needs a proxy.
    pub fn proxy(&mut self) -> &mut Proxy {
        self.proxy.as_mut().expect("the scenario runs behind a proxy")
    }

    /// Creates [`JOBS`] with these flags of `bbq queue create`.
    pub async fn create(&self, flags: &[&str]) {
        self.create_queue(JOBS, flags).await;
    }

    pub async fn create_queue(&self, name: &'static str, flags: &[&str]) -> Queue {
        self.cluster.run(&[&["queue", "create", name], flags].concat()).await.ok();
        Queue { name, admin: self.jobs.admin.clone() }
    }

    /// The command of a worker for `queues`, separated by commas. It does not ask for discovery.
    pub fn command(&self, queues: &str, slots: u32) -> Command {
        let path = self.cluster.scratch().join(format!("worker-{:x}.toml", rand::random::<u64>()));
        profile_at(self.address(), &self.cluster.profile).save(&path).unwrap();
        self.command_with(&path, queues, slots)
    }

    pub fn command_with(&self, profile: &Path, queues: &str, slots: u32) -> Command {
        let mut command = self.case.language.scripted(self.case.transport, queues, slots);
        command.env("BBQ_PROFILE", profile);
        command
    }

    pub fn worker(&self, slots: u32) -> Worker {
        self.worker_of(JOBS, slots)
    }

    /// Without a proxy, the worker asks for discovery, as it would with the profile of `bbq serve`.
    pub fn worker_of(&self, queues: &str, slots: u32) -> Worker {
        let mut command = self.command(queues, slots);
        command.envs(self.proxy.is_none().then_some(("BBQ_DISCOVERY", "true")));
        Worker::spawn(command, queues.split(',').map(|_| slots).sum())
    }

    pub fn worker_with_grace(&self, slots: u32, grace_ms: u32) -> Worker {
        let mut command = self.command(JOBS, slots);
        command.env("BBQ_SCRIPTED_GRACE_MS", grace_ms.to_string());
        Worker::spawn(command, slots)
    }

    /// Sends SIGKILL to every node.
    pub async fn kill_servers(&mut self) {
        for index in self.cluster.indexes() {
            self.cluster.kill(index).await;
        }
    }

    pub async fn restart_servers(&mut self) {
        for index in self.cluster.indexes() {
            self.cluster.launch(index);
        }
        for index in self.cluster.indexes() {
            self.cluster.until_listening(index).await;
        }
    }

    /// Asserts that every job ends with an ack, and that the worker has nothing more to report.
    pub async fn conclude(&self, worker: &mut Worker) {
        worker.finish_all().await;
        self.jobs.until_empty().await;
        worker.assert_quiet();
        assert_eq!(self.jobs.dead_letters().await, [0; 0]);
    }
}

impl Queue {
    pub async fn publish(&self, count: usize) {
        self.publish_all(vec![Message::new("job"); count]).await;
    }

    pub async fn publish_all(&self, messages: Vec<Message>) {
        self.admin.publish_all(self.name, messages).await.unwrap();
    }

    /// Deletes a message, which ends its lease.
    pub async fn delete_message(&self, sequence: u64) {
        let queue = self.name.to_owned();
        let request = proto::DeleteMessagesRequest {
            queue,
            selector: Some(proto::MessageSelector { sequences: vec![sequence], ..Default::default() }),
            ..Default::default()
        };
        self.admin.delete_messages(request).await.unwrap();
    }

    pub async fn stats(&self) -> Option<proto::QueueStats> {
        self.admin.get_queue(self.name).await.ok()?.stats
    }

    pub async fn until_stats(&self, what: &str, condition: impl Fn(&proto::QueueStats) -> bool) {
        let holds = async || self.stats().await.filter(&condition).map(drop);
        eventually(&format!("{}: {what}", self.name), holds).await;
    }

    pub async fn until_consumers(&self, count: u64) {
        self.until_stats(&format!("{count} consumers"), |stats| stats.consumers == count).await;
    }

    /// Waits until the queue holds only `count` messages, none of which is leased or dead.
    pub async fn until_waiting(&self, count: u64) {
        let is_reached = |stats: &proto::QueueStats| {
            stats.ready + stats.scheduled + stats.retrying + stats.blocked == count
                && stats.leased + stats.dead_letter_pending == 0
        };
        self.until_stats(&format!("{count} waiting messages"), is_reached).await;
    }

    pub async fn until_empty(&self) {
        self.until_waiting(0).await;
    }

    pub async fn peek(&self) -> Vec<proto::PeekedMessage> {
        self.peek_into(self.name).await
    }

    /// The messages of a queue. Empty if it does not exist.
    async fn peek_into(&self, queue: &str) -> Vec<proto::PeekedMessage> {
        let page = PageRequest { size: 1000, token: String::new() };
        match self.admin.peek(queue, proto::MessageState::Unspecified, page).await {
            Err(bbq_client::Error::NotFound(_)) => Vec::new(),
            page => page.unwrap().items,
        }
    }

    /// The sequences that the dead letters had in this queue.
    pub async fn dead_letters(&self) -> Vec<u64> {
        let sequence = |peeked: proto::PeekedMessage| {
            peeked.message.unwrap().attributes["bbq-dead-letter-sequence"].parse::<u64>().unwrap()
        };
        self.peek_into(&format!("{}.dead", self.name)).await.into_iter().map(sequence).collect()
    }

    /// The queue's only lease, if it has one.
    pub async fn lease(&self) -> Option<proto::Lease> {
        self.admin.leases(self.name, PageRequest::default()).await.ok()?.items.pop()
    }
}
