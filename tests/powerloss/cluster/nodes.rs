//! Three servers that form a cluster, each on a machine of its own as far as that can be had: a network, a disk and a clock.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bbq_client::proto::{ClusterNode, NodeRole};
use bbq_client::{Client, Profile};
use rand::rngs::StdRng;

use super::nets::Nets;
use crate::powerloss::disk::Disk;
use crate::powerloss::mount::Mounted;
use crate::support::notices::notice;
use crate::support::waiting::eventually;
use crate::support::{Server, Setup};

/// A node and what is below it.
struct Machine {
    server: Option<Server>,
    disk: Option<Mounted>,
    directory: PathBuf,
}

pub struct Cluster {
    machines: Vec<Machine>,
    pub nets: Option<Nets>,
    clocks: Option<PathBuf>,
    pub profile: Profile,
    addresses: Vec<SocketAddr>,
}

/// Whether the nodes have machines of their own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ground {
    Shared,
    Own,
}

/// What is preloaded so that a server's wall clock can be set.
fn clocks(directory: &Path) -> Option<PathBuf> {
    let library = directory.join("wall_clock.so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/wall_clock.c");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(source).output();
    built.is_ok_and(|output| output.status.success()).then_some(library)
}

impl Cluster {
    /// Three nodes that vote.
    pub async fn start(directory: &Path, ground: Ground) -> Self {
        let is_own = ground == Ground::Own;
        let nets = is_own.then(Nets::new).and_then(|nets| {
            let refused =
                |why| notice(&format!("partitions: networks can't be made here ({why}); run as root"));
            nets.map_err(refused).ok()
        });
        let machines = (0..3).map(|place| {
            let directory = directory.join(place.to_string());
            std::fs::create_dir(&directory).expect("a new directory");
            let disk = is_own.then(|| Mounted::new(Disk::default(), &directory).expect("root may mount"));
            Machine { server: None, disk, directory }
        });
        let mut cluster = Self {
            machines: machines.collect(),
            nets,
            clocks: clocks(directory),
            profile: Profile::new(""),
            addresses: Vec::new(),
        };
        cluster.machines[0].server = Some(cluster.setup(0).start().await);
        let join_token = cluster.server(0).join_token().await;
        for place in 1..3 {
            let joins = ["--join", &join_token];
            cluster.machines[place].server = Some(cluster.setup(place).args(&joins).start().await);
        }
        cluster.addresses = (0..3).map(|place| cluster.server(place).address).collect();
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
        eventually("all three vote", async || {
            let nodes = client.cluster().await.ok()?.nodes;
            let votes = |node: &&ClusterNode| node.role() != NodeRole::Learner;
            (nodes.iter().filter(votes).count() == 3).then_some(())
        })
        .await;
    }

    /// Makes a node the leader. An election may come between, if the machine stalls.
    pub async fn lead(&self, place: usize) {
        let (client, number) = (self.client().await, self.number(place).await);
        eventually("the node leads", async || {
            client.transfer_leader(number).await.ok()?;
            (self.leader().await == place).then_some(())
        })
        .await;
    }

    /// Takes a node out of the cluster, whoever hears it.
    pub async fn remove(&self, place: usize) {
        let (client, address) = (self.client().await, self.server(place).address.to_string());
        eventually("the others take it out", async || {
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

    /// Lets a new node join where one was that has been taken out and has ended.
    pub async fn replace(&mut self, place: usize) {
        drop(self.machines[place].server.take());
        std::fs::remove_dir_all(self.machines[place].directory.join("data")).expect("nobody uses it");
        let client = self.client().await;
        let invited = eventually("there is a join token", async || client.invite_node().await.ok()).await;
        let mut setup = self.setup(place).args(&["--join", &invited.join_token]);
        if let Some(address) = self.addresses.get(place) {
            setup = setup.listen(*address);
        }
        self.machines[place].server = Some(setup.start().await);
        self.until_all_vote().await;
    }

    fn setup(&self, place: usize) -> Setup {
        // Whoever is away for a moment has to get a copy of everything.
        let sets =
            ["store.segment_bytes=65536", "store.checkpoint_interval_ms=200", "store.journal_keep_bytes=0"];
        let directory = &self.machines[place].directory;
        let setup = Setup::at(&directory.join("data"));
        let other = std::env::var_os("BBQ_CLUSTER_OTHER").filter(|_| place == 2).map(PathBuf::from);
        let mut setup = sets.iter().fold(setup, |setup, set| setup.args(&["--set", set])).binary(other);
        if let Some(nets) = &self.nets {
            let names = format!("tls.names=[\"{}\"]", nets.address(place).ip());
            setup = setup.wrapper(&["ip", "netns", "exec", &nets.name(place)]);
            setup = setup.listen(nets.address(place)).args(&["--set", &names]);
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

    /// Sets a node's wall clock so many seconds off.
    pub fn jump(&self, place: usize, seconds: i64) {
        let offset = self.machines[place].directory.with_extension("offset");
        // In one step, so that nobody reads half of it.
        let new = offset.with_extension("new");
        std::fs::write(&new, seconds.to_string()).expect("a small file");
        std::fs::rename(new, offset).expect("the same directory");
    }

    pub fn server(&self, place: usize) -> &Server {
        self.machines[place].server.as_ref().expect("it runs")
    }

    pub fn disk(&self, place: usize) -> Option<&Mounted> {
        self.machines[place].disk.as_ref()
    }

    pub async fn client(&self) -> Client {
        Client::connect_lazily(&self.profile).expect("the profile is right")
    }

    /// The place of the node that leads, once there is one.
    pub async fn leader(&self) -> usize {
        let client = self.client().await;
        eventually("somebody leads", async || {
            let nodes = client.cluster().await.ok()?.nodes;
            let leader = nodes.into_iter().find(|node| node.role() == NodeRole::Leader)?.address;
            (0..3).find(|&place| self.server(place).address.to_string() == leader)
        })
        .await
    }

    /// The number of the node at that place, which changes when it is replaced.
    pub async fn number(&self, place: usize) -> u64 {
        let (client, address) = (self.client().await, self.server(place).address.to_string());
        eventually("the node is a member", async || {
            let nodes = client.cluster().await.ok()?.nodes;
            nodes.into_iter().find(|node| node.address == address).map(|node| node.id)
        })
        .await
    }

    /// Waits until a node has all that the others have.
    pub async fn until_it_has_all(&self, place: usize) {
        let (client, address) = (self.client().await, self.server(place).address.to_string());
        eventually("the node has everything", async || {
            let status = client.cluster().await.ok()?;
            let node = status.nodes.into_iter().find(|node| node.address == address)?;
            (node.reachable && node.match_index >= status.commit_index).then_some(())
        })
        .await;
    }

    pub async fn kill(&mut self, place: usize) {
        self.machines[place].server.as_mut().expect("it runs").kill().await;
    }

    /// Waits until it has ended by itself.
    pub async fn until_ended(&mut self, place: usize) {
        self.machines[place].server.as_mut().expect("it runs").process.ended().await;
    }

    pub async fn restart(&mut self, place: usize) {
        self.restart_with(place, &[]).await;
    }

    pub async fn restart_with(&mut self, place: usize, args: &[&str]) {
        let server = self.machines[place].server.take().expect("it ran");
        let again = server.again().args(args);
        drop(server);
        self.machines[place].server = Some(again.start().await);
    }

    /// Stops a node in order, and starts it with another binary, if one is named.
    pub async fn update(&mut self, place: usize, binary: Option<PathBuf>) {
        let mut server = self.machines[place].server.take().expect("it ran");
        assert!(server.stop().await.success(), "{}", server.log());
        let again = server.again().binary(binary);
        drop(server);
        self.machines[place].server = Some(again.start().await);
    }

    /// Starts a node that can't, and gives its last words.
    pub async fn refused(&mut self, place: usize) -> String {
        let output = self.server(place).again().binary(None).run().await;
        assert_ne!(output.code, Some(0));
        output.stderr
    }

    /// The power goes everywhere, and comes back.
    pub async fn cut_power(&mut self, rng: &mut StdRng) {
        // Step by step for all: whoever mounts or unmounts one disk may wait for the others.
        for disk in self.machines.iter().filter_map(|machine| machine.disk.as_ref()) {
            disk.cut();
        }
        for machine in &self.machines {
            machine.server.as_ref().expect("it runs").signal(rustix::process::Signal::KILL);
        }
        for disk in self.machines.iter().filter_map(|machine| machine.disk.as_ref()) {
            disk.let_go();
        }
        for machine in &mut self.machines {
            machine.server.as_mut().expect("it runs").process.ended().await;
        }
        for machine in &mut self.machines {
            if let Some(disk) = machine.disk.take() {
                let remains = disk.remains(rng);
                machine.disk =
                    Some(Mounted::new(remains, &machine.directory).expect("it was mounted before"));
            }
        }
        for place in 0..3 {
            self.restart(place).await;
        }
    }

    pub fn slow(&self, place: usize, by: Duration) {
        if let Some(disk) = self.disk(place) {
            disk.slow(by);
        }
    }
}

/// Each server sees all disks, because `ip netns exec` copies what is mounted: none can be unmounted before all have ended.
impl Drop for Cluster {
    fn drop(&mut self) {
        for machine in &mut self.machines {
            machine.server = None;
        }
    }
}
