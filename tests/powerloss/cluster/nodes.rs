//! A test cluster of three server processes, with the operations that the cluster tests perform on it.
//!
//! Each node has an adjustable wall clock and, with [`Isolation::PerNode`], its own network and disk.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bbq_client::proto::{ClusterNode, NodeRole};
use bbq_client::{Client, Profile};
use rand::rngs::StdRng;

use super::namespaces::Namespaces;
use crate::powerloss::disk::Disk;
use crate::powerloss::mount::Mounted;
use crate::support::notices::report_skipped;
use crate::support::waiting::eventually;
use crate::support::{Server, Setup};

/// A server and its disk.
struct Machine {
    server: Option<Server>,
    disk: Option<Mounted>,
    directory: PathBuf,
}

pub struct Cluster {
    machines: Vec<Machine>,
    pub namespaces: Option<Namespaces>,
    clocks: Option<PathBuf>,
    pub profile: Profile,
    addresses: Vec<SocketAddr>,
}

/// Whether each node has its own network namespace and FUSE disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    None,
    PerNode,
}

/// Builds the `LD_PRELOAD` library that offsets a server's wall clock.
fn clocks(directory: &Path) -> Option<PathBuf> {
    let library = directory.join("wall_clock.so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/wall_clock.c");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(source).output();
    built.is_ok_and(|output| output.status.success()).then_some(library)
}

impl Cluster {
    /// Starts three nodes and waits until all are voters.
    pub async fn start(directory: &Path, isolation: Isolation) -> Self {
        let is_own = isolation == Isolation::PerNode;
        let namespaces = is_own.then(Namespaces::new).and_then(|namespaces| {
            let warn = |message| {
                report_skipped(&format!(
                    "partitions: cannot create network namespaces ({message}); run as root"
                ));
            };
            namespaces.map_err(warn).ok()
        });
        let machines = (0..3).map(|index| {
            let directory = directory.join(index.to_string());
            std::fs::create_dir(&directory).expect("a new directory");
            let disk = is_own.then(|| Mounted::new(Disk::default(), &directory).expect("root may mount"));
            Machine { server: None, disk, directory }
        });
        let mut cluster = Self {
            machines: machines.collect(),
            namespaces,
            clocks: clocks(directory),
            profile: Profile::new(""),
            addresses: Vec::new(),
        };
        cluster.machines[0].server = Some(cluster.setup(0).start().await);
        let join_token = cluster.server(0).join_token().await;
        for index in 1..3 {
            let joins = ["--join", &join_token];
            cluster.machines[index].server = Some(cluster.setup(index).args(&joins).start().await);
        }
        cluster.addresses = (0..3).map(|index| cluster.server(index).address).collect();
        let urls = cluster.addresses.iter().map(|address| format!("https://{address}"));
        let mut profile = Profile { url: urls.collect::<Vec<_>>().join(","), ..cluster.server(0).profile() };
        if let Some(bbq_client::Pem::File(ca)) = &profile.ca {
            // A disk that hangs must not hang the clients.
            profile.ca =
                Some(bbq_client::Pem::Inline(std::fs::read_to_string(ca).expect("the server wrote it")));
        }
        cluster.profile = profile;
        cluster.until_all_vote().await;
        cluster
    }

    async fn until_all_vote(&self) {
        let client = self.client().await;
        eventually("all three nodes are voters", async || {
            let nodes = client.cluster().await.ok()?.nodes;
            let votes = |node: &&ClusterNode| node.role() != NodeRole::Learner;
            (nodes.iter().filter(votes).count() == 3).then_some(())
        })
        .await;
    }

    /// Makes a node the leader. Retries, because a stalled machine can cause another election.
    pub async fn make_leader(&self, index: usize) {
        let (client, node_id) = (self.client().await, self.node_id(index).await);
        eventually("the node is the leader", async || {
            client.transfer_leader(node_id).await.ok()?;
            (self.leader().await == index).then_some(())
        })
        .await;
    }

    /// Removes a node from the cluster, transferring leadership away from it if necessary.
    pub async fn remove(&self, index: usize) {
        let (client, address) = (self.client().await, self.server(index).address.to_string());
        eventually("the node is removed", async || {
            let nodes = client.cluster().await.ok()?.nodes;
            match nodes.into_iter().find(|node| node.address == address) {
                Some(node) if node.role() == NodeRole::Leader => {
                    _ = client.transfer_leader(0).await;
                    None
                }
                Some(node) => client.remove_node(node.id).await.ok(),
                None => Some(()),
            }
        })
        .await;
    }

    /// Replaces a node that was removed and has exited with a new, empty one.
    pub async fn replace(&mut self, index: usize) {
        drop(self.machines[index].server.take());
        std::fs::remove_dir_all(self.machines[index].directory.join("data"))
            .expect("the directory is unused");
        let client = self.client().await;
        let invited = eventually("there is a join token", async || client.invite_node().await.ok()).await;
        let mut setup = self.setup(index).args(&["--join", &invited.join_token]);
        if let Some(address) = self.addresses.get(index) {
            setup = setup.listen(*address);
        }
        self.machines[index].server = Some(setup.start().await);
        self.until_all_vote().await;
    }

    fn setup(&self, index: usize) -> Setup {
        // Retain no journal, so that even a short absence needs a snapshot.
        let sets =
            ["store.segment_bytes=65536", "store.checkpoint_interval_ms=200", "store.journal_keep_bytes=0"];
        let directory = &self.machines[index].directory;
        let setup = Setup::at(&directory.join("data"));
        let other = std::env::var_os("BBQ_CLUSTER_OTHER").filter(|_| index == 2).map(PathBuf::from);
        let mut setup = sets.iter().fold(setup, |setup, set| setup.args(&["--set", set])).binary(other);
        if let Some(namespaces) = &self.namespaces {
            let names = format!("tls.names=[\"{}\"]", namespaces.address(index).ip());
            setup = setup.wrapper(&["ip", "netns", "exec", &namespaces.name(index)]);
            setup = setup.listen(namespaces.address(index)).args(&["--set", &names]);
        }
        if let Some(library) = &self.clocks {
            let offset = directory.with_extension("offset");
            setup = setup.env("LD_PRELOAD", library.to_str().expect("a path in UTF-8"));
            setup = setup.env("WALL_CLOCK_OFFSET", offset.to_str().expect("a path in UTF-8"));
        }
        setup
    }

    pub fn has_clocks(&self) -> bool {
        self.clocks.is_some()
    }

    /// Sets a node's wall clock offset.
    pub fn set_clock_offset(&self, index: usize, seconds: i64) {
        let offset = self.machines[index].directory.with_extension("offset");
        // Rename, so that the server never reads a partial file.
        let new = offset.with_extension("new");
        std::fs::write(&new, seconds.to_string()).expect("a small file");
        std::fs::rename(new, offset).expect("the same directory");
    }

    pub fn server(&self, index: usize) -> &Server {
        self.machines[index].server.as_ref().expect("the node was started")
    }

    pub fn disk(&self, index: usize) -> Option<&Mounted> {
        self.machines[index].disk.as_ref()
    }

    pub async fn client(&self) -> Client {
        Client::connect_lazily(&self.profile).expect("the profile is valid")
    }

    /// Waits for a leader and returns its index.
    pub async fn leader(&self) -> usize {
        let client = self.client().await;
        eventually("there is a leader", async || {
            let nodes = client.cluster().await.ok()?.nodes;
            let leader = nodes.into_iter().find(|node| node.role() == NodeRole::Leader)?.address;
            (0..3).find(|&index| self.server(index).address.to_string() == leader)
        })
        .await
    }

    /// The id of the node at `index`. It changes when the node is replaced.
    pub async fn node_id(&self, index: usize) -> u64 {
        let (client, address) = (self.client().await, self.server(index).address.to_string());
        eventually("the node is a member", async || {
            let nodes = client.cluster().await.ok()?.nodes;
            nodes.into_iter().find(|node| node.address == address).map(|node| node.id)
        })
        .await
    }

    /// Waits until a node has all committed entries.
    pub async fn until_caught_up(&self, index: usize) {
        let (client, address) = (self.client().await, self.server(index).address.to_string());
        eventually("the node has caught up", async || {
            let status = client.cluster().await.ok()?;
            let node = status.nodes.into_iter().find(|node| node.address == address)?;
            (node.reachable && node.match_index >= status.commit_index).then_some(())
        })
        .await;
    }

    pub async fn kill(&mut self, index: usize) {
        self.machines[index].server.as_mut().expect("the node was started").kill().await;
    }

    /// Waits until the node's process exits.
    pub async fn until_exited(&mut self, index: usize) {
        self.machines[index].server.as_mut().expect("the node was started").process.wait().await;
    }

    pub async fn restart(&mut self, index: usize) {
        self.restart_with(index, &[]).await;
    }

    pub async fn restart_with(&mut self, index: usize, args: &[&str]) {
        let server = self.machines[index].server.take().expect("the node was started");
        let again = server.restart_setup().args(args);
        drop(server);
        self.machines[index].server = Some(again.start().await);
    }

    /// Stops a node gracefully and restarts it, with `binary` if given.
    pub async fn upgrade(&mut self, index: usize, binary: Option<PathBuf>) {
        let mut server = self.machines[index].server.take().expect("the node was started");
        assert!(server.stop().await.success(), "{}", server.log());
        let again = server.restart_setup().binary(binary);
        drop(server);
        self.machines[index].server = Some(again.start().await);
    }

    /// Starts a node that must fail to start, and returns its stderr.
    pub async fn start_error(&mut self, index: usize) -> String {
        let output = self.server(index).restart_setup().binary(None).run().await;
        assert_ne!(output.code, Some(0));
        output.stderr
    }

    /// Cuts the power on all nodes, then restarts them.
    pub async fn cut_power(&mut self, rng: &mut StdRng) {
        // Do each step on all nodes before the next: unmounting one disk can block on the others.
        for disk in self.machines.iter().filter_map(|machine| machine.disk.as_ref()) {
            disk.cut();
        }
        for machine in &self.machines {
            machine.server.as_ref().expect("the node was started").signal(rustix::process::Signal::KILL);
        }
        for disk in self.machines.iter().filter_map(|machine| machine.disk.as_ref()) {
            disk.release_blocked();
        }
        for machine in &mut self.machines {
            machine.server.as_mut().expect("the node was started").process.wait().await;
        }
        for machine in &mut self.machines {
            if let Some(disk) = machine.disk.take() {
                let after_power_cut = disk.after_power_cut(rng);
                machine.disk =
                    Some(Mounted::new(after_power_cut, &machine.directory).expect("it was mounted before"));
            }
        }
        for index in 0..3 {
            self.restart(index).await;
        }
    }

    pub fn slow(&self, index: usize, by: Duration) {
        if let Some(disk) = self.disk(index) {
            disk.slow(by);
        }
    }
}

/// Stops all servers before any disk is unmounted: `ip netns exec` gives each server a copy of every mount.
impl Drop for Cluster {
    fn drop(&mut self) {
        for machine in &mut self.machines {
            machine.server = None;
        }
    }
}
