//! A [`Cluster`] of real server processes.
//!
//! Nodes are addressed by their index, from 0. A node's id is its index plus 1 until it is replaced. A node
//! keeps its ports and its data directory across restarts.
//!
//! The cluster grows from a single server, one node at a time. A node gets `cluster.peers` only for the start at
//! which it joins, so that tests can change the members freely. `suite/cluster/forming.rs` tests permanent lists.

pub mod files;
pub mod ledger;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use bbq_client::proto::{ClusterNode, GetClusterResponse, NodeRole};
use bbq_client::{Client, Pem, Profile, Transport};
use tempfile::TempDir;

use crate::ports::non_ephemeral_address;
use crate::server::{snapshot_progress, until_ready};
use crate::waiting::{poll_until_some, while_progressing};
use crate::{Cli, Output, Server, Setup, eventually};

/// The metric that counts the repairs which a process has begun.
pub const REPAIRS: &str = "bbq_cluster_repairs_total";
/// The metric that counts the damaged values that a node has replaced, without a snapshot.
pub const REPAIRED_VALUES: &str = "bbq_repaired_values_total";
/// The gauge that is 0 until a scrub has found no damage.
pub const LAST_SCRUB: &str = "bbq_last_scrub_timestamp_seconds";

/// Running and stopped nodes. Dropping it kills them.
pub struct Cluster {
    nodes: Vec<Node>,
    /// The admin's profile. It lists all nodes and holds the CA inline, so it depends on no node's files.
    pub profile: Profile,
    /// The `key=value` settings of every node.
    settings: Vec<String>,
    directory: TempDir,
}

struct Node {
    /// The latest process, which may have exited.
    server: Server,
    /// How the node starts, without `cluster.peers`.
    setup: Setup,
    /// Whether the latest process got `cluster.peers`.
    has_peers: bool,
}

impl Cluster {
    /// Starts `count` nodes with the default settings. See [`Self::start_with`].
    pub async fn start(count: usize) -> Self {
        Self::start_with(count, &[]).await
    }

    /// Starts `count` nodes with these `key=value` settings, and waits until they have settled. Node 0 leads,
    /// unless the machine stalled. With an even `count`, one node stays a learner.
    pub async fn start_with(count: usize, settings: &[&str]) -> Self {
        Self::start_from((0..count).map(|_| Self::new_setup()).collect(), settings).await
    }

    /// Like [`Self::start_with`], with a node for each of `setups`, which derive from [`Self::new_setup`].
    pub async fn start_from(setups: Vec<Setup>, settings: &[&str]) -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            profile: Profile::new(""),
            settings: settings.iter().map(|&setting| setting.to_owned()).collect(),
            directory: tempfile::Builder::new().prefix("bbq-test-").tempdir().unwrap(),
        };
        let peers: Vec<_> = setups.iter().map(Setup::advertised).collect();
        let mut setups = setups.into_iter();
        let setup = cluster.with_settings(setups.next().expect("a cluster has a node"));
        let server = setup.clone().admitting().start().await;
        cluster.profile = server.profile();
        cluster.nodes.push(Node { server, setup, has_peers: false });
        cluster.trust_ca_of(0);
        for setup in setups {
            cluster.add(setup, &peers).await;
        }
        if cluster.nodes.len() > 1 {
            cluster.until_settled().await;
        }
        cluster
    }

    /// An empty data directory, and ports that stay free while the node restarts.
    pub fn new_setup() -> Setup {
        Setup::new().operations_listen(non_ephemeral_address())
    }

    fn with_settings(&self, setup: Setup) -> Setup {
        self.settings.iter().fold(setup.with_secret(), |setup, setting| setup.args(&["--set", setting]))
    }

    /// The indexes of all nodes, running or not.
    pub fn indexes(&self) -> std::ops::Range<usize> {
        0..self.nodes.len()
    }

    /// A node's latest process: its log, signals, `metric` and `get("/readyz")`.
    pub fn node(&self, index: usize) -> &Server {
        &self.nodes[index].server
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Server> {
        self.nodes.iter().map(|node| &node.server)
    }

    pub fn node_mut(&mut self, index: usize) -> &mut Server {
        &mut self.nodes[index].server
    }

    pub fn address(&self, index: usize) -> SocketAddr {
        self.node(index).address
    }

    /// A node's data directory.
    pub fn data(&self, index: usize) -> PathBuf {
        self.node(index).data()
    }

    /// A directory for the test's own files.
    pub fn scratch(&self) -> &Path {
        self.directory.path()
    }

    /// Waits until the log of a node's latest process contains `text`, and returns the log.
    pub async fn until_logged(&self, index: usize, text: &str) -> String {
        self.node(index).process.stderr.contains(text).await
    }

    /// Waits until a metric of a node satisfies `condition`. A metric without samples counts as 0.
    pub async fn until_metric(&self, index: usize, name: &str, condition: impl Fn(f64) -> bool) {
        let holds = async || condition(self.node(index).metric(name).await.unwrap_or(0.0)).then_some(());
        eventually(&format!("{name} of node index {index}"), holds).await;
    }

    /// Whether a node's `/readyz` returns 200.
    pub async fn is_ready(&self, index: usize) -> bool {
        self.node(index).get("/readyz").await.0 == 200
    }

    // Clients

    /// Makes [`Self::profile`] trust the authorities in a node's `ca.pem`.
    pub fn trust_ca_of(&mut self, index: usize) {
        if let Ok(ca) = std::fs::read_to_string(self.data(index).join("ca.pem")) {
            self.profile.ca = Some(Pem::Inline(ca));
        }
    }

    /// The admin's profile with only one node's address.
    pub fn profile_of(&self, index: usize) -> Profile {
        Profile { url: format!("https://{}", self.address(index)), ..self.profile.clone() }
    }

    /// An admin's client that knows all nodes.
    pub fn client(&self) -> Client {
        Client::connect_lazily(&self.profile).expect("the profile is valid")
    }

    /// Like [`Self::client`], over HTTP/2, which notices at once that a node is down.
    pub fn admin(&self) -> Client {
        let profile = Profile { transport: Transport::Http2, ..self.profile.clone() };
        Client::connect_lazily(&profile).expect("the profile is valid")
    }

    /// An admin's client that starts with one node. It learns the others from its first response.
    pub fn client_of(&self, index: usize) -> Client {
        Client::connect_lazily(&self.profile_of(index)).expect("the profile is valid")
    }

    /// Builds a CLI command with [`Self::profile`].
    pub fn cli(&self, args: &[&str]) -> Cli {
        let path = self.scratch().join(format!("profile-{:x}.toml", rand::random::<u64>()));
        self.profile.save(&path).expect("the directory can be written");
        Cli::new(args).profile(&path)
    }

    /// Runs a CLI command with [`Self::profile`].
    pub async fn run(&self, args: &[&str]) -> Output {
        self.cli(args).run().await
    }

    // Processes

    /// Sends SIGTERM and asserts a clean exit.
    pub async fn stop(&mut self, index: usize) {
        let status = self.node_mut(index).stop().await;
        assert!(status.success(), "SIGTERM ended node index {index} with {status}");
    }

    pub async fn kill(&mut self, index: usize) {
        self.node_mut(index).kill().await;
    }

    pub fn is_running(&mut self, index: usize) -> bool {
        self.node_mut(index).process.try_wait().is_none()
    }

    /// Waits until a node exits by itself.
    pub async fn until_exited(&mut self, index: usize) -> ExitStatus {
        self.node_mut(index).process.wait().await
    }

    /// Changes how a node starts from now on: `|setup| setup.args(..)`.
    pub fn configure(&mut self, index: usize, change: impl FnOnce(Setup) -> Setup) {
        self.nodes[index].setup = change(self.nodes[index].setup.clone());
    }

    /// Starts a stopped node without waiting for it, for a node that may exit or wait for its peers.
    pub fn launch(&mut self, index: usize) {
        assert!(!self.is_running(index), "node index {index} is still running");
        self.nodes[index].server = self.nodes[index].setup.clone().launch();
        self.nodes[index].has_peers = false;
    }

    /// Starts a stopped node and waits until it listens.
    pub async fn restart(&mut self, index: usize) {
        self.launch(index);
        self.until_listening(index).await;
    }

    pub async fn until_listening(&self, index: usize) {
        until_ready(&self.node(index).process).await;
    }

    // Membership

    /// The addresses of all nodes, for `cluster.peers`.
    pub fn peers(&self) -> Vec<String> {
        self.nodes().map(Server::advertised).collect()
    }

    /// Restarts, one at a time, the nodes whose `cluster.peers` would make them refuse a new address.
    pub async fn prepare_to_grow(&mut self) {
        // The second of two nodes is a learner, and only a leader's list counts.
        if self.nodes.len() < 3 {
            return;
        }
        for index in self.indexes() {
            if self.nodes[index].has_peers && self.is_running(index) {
                self.stop(index).await;
                self.restart(index).await;
                eventually("the node is ready", async || self.is_ready(index).await.then_some(())).await;
            }
        }
    }

    /// Adds a new node after [`Self::prepare_to_grow`], and returns its index. It is a learner at first.
    pub async fn join(&mut self) -> usize {
        self.join_with(Self::new_setup()).await
    }

    /// Like [`Self::join`], for a setup that derives from [`Self::new_setup`].
    pub async fn join_with(&mut self, setup: Setup) -> usize {
        self.prepare_to_grow().await;
        let mut peers = self.peers();
        peers.push(setup.advertised());
        self.add(setup, &peers).await
    }

    async fn add(&mut self, setup: Setup, peers: &[String]) -> usize {
        let setup = self.with_settings(setup);
        let server = setup.clone().peers(peers).start().await;
        self.profile.url.push_str(&format!(",https://{}", server.address));
        self.nodes.push(Node { server, setup, has_peers: true });
        self.nodes.len() - 1
    }

    /// Removes a node from the cluster. If it leads, leadership is transferred first.
    pub async fn remove(&self, index: usize) {
        let client = self.admin();
        eventually("the node is removed", async || match self.find(&client.cluster().await.ok()?, index) {
            Some(node) if node.role() == NodeRole::Leader => {
                _ = client.transfer_leader(0).await;
                None
            }
            Some(node) => client.remove_node(node.id).await.ok(),
            None => Some(()),
        })
        .await;
    }

    /// Removes the node that joined last, waits for its exit, and frees its index.
    pub async fn remove_last(&mut self) {
        let index = self.nodes.len() - 1;
        self.remove(index).await;
        self.until_exited(index).await;
        self.profile.url = self.profile.url.replace(&format!(",https://{}", self.address(index)), "");
        self.nodes.pop();
    }

    /// Replaces a node that was removed and has exited with an empty one at the same address.
    pub async fn replace(&mut self, index: usize) {
        std::fs::remove_dir_all(self.data(index)).expect("the directory is unused");
        let joining = self.nodes[index].setup.clone().peers(&self.peers());
        self.nodes[index].has_peers = true;
        self.nodes[index].server = joining.start().await;
    }

    // Status

    /// Waits for a leader and returns its view of the cluster.
    pub async fn status(&self) -> GetClusterResponse {
        self.until_status("a leader", |status| Some(status.clone())).await
    }

    /// Polls the cluster's status until `check` returns `Some`. A snapshot download extends the timeout.
    pub async fn until_status<T>(&self, what: &str, check: impl Fn(&GetClusterResponse) -> Option<T>) -> T {
        let client = self.admin();
        let progress =
            || self.indexes().map(|index| snapshot_progress(&self.node(index).process)).sum::<usize>();
        while_progressing(what, progress, poll_until_some(async || check(&client.cluster().await.ok()?)))
            .await
    }

    /// A node's row in `status`.
    pub fn find(&self, status: &GetClusterResponse, index: usize) -> Option<ClusterNode> {
        let address = self.node(index).advertised();
        status.nodes.iter().find(|node| node.address == address).cloned()
    }

    pub async fn node_id(&self, index: usize) -> u64 {
        self.until_status("the node is a member", |status| Some(self.find(status, index)?.id)).await
    }

    /// Waits for a leader and returns its index.
    pub async fn leader(&self) -> usize {
        self.until_status("a leader", |status| {
            self.indexes()
                .find(|&index| self.find(status, index).is_some_and(|it| it.role() == NodeRole::Leader))
        })
        .await
    }

    /// Makes a node the leader. Retries, because a stalled machine can cause another election.
    pub async fn make_leader(&self, index: usize) {
        let client = self.admin();
        let node_id = self.node_id(index).await;
        eventually(&format!("node index {index} leads"), async || {
            client.transfer_leader(node_id).await.ok()?;
            (self.leader().await == index).then_some(())
        })
        .await;
    }

    /// Waits until a node has the entries that were committed at the time of the call.
    pub async fn until_caught_up(&self, index: usize) {
        self.until_current(index, "has caught up", |_| true).await;
    }

    /// Like [`Self::until_caught_up`], and until the node is a voter.
    ///
    /// The leader remembers a stopped node's progress. To wait for a restarted node, commit something first.
    pub async fn until_voter(&self, index: usize) {
        self.until_current(index, "is a voter", |node| node.role() != NodeRole::Learner).await;
    }

    async fn until_current(&self, index: usize, what: &str, condition: impl Fn(&ClusterNode) -> bool) {
        let committed = self.status().await.commit_index;
        self.until_status(&format!("node index {index} {what}"), |status| {
            self.find(status, index)
                .filter(|node| node.reachable && node.match_index >= committed && condition(node))
        })
        .await;
    }

    /// Waits until the leader has found the state of all other members equal to its own, after the entries that were
    /// committed at the time of the call.
    pub async fn until_compared(&self) {
        let committed = self.status().await.commit_index;
        let is_compared =
            |node: &ClusterNode| node.role() == NodeRole::Leader || node.verified_index >= committed;
        self.until_status("the consistency check", |status| {
            status.nodes.iter().all(is_compared).then_some(())
        })
        .await;
    }

    /// Waits until all members have caught up and at most one of an even number is a learner.
    pub async fn until_settled(&self) {
        let committed = self.status().await.commit_index;
        self.until_status("all members have caught up and vote", |status| {
            let learners = status.nodes.iter().filter(|node| node.role() == NodeRole::Learner).count();
            let are_current = status.nodes.iter().all(|node| node.reachable && node.match_index >= committed);
            (are_current && learners <= (status.nodes.len() + 1) % 2).then_some(())
        })
        .await;
    }
}
