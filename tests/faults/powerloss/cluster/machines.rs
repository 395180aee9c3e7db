//! A [`Cluster`] whose nodes run on machines that can fail.
//!
//! Each node has an adjustable wall clock. Depending on the [`Isolation`], it also has its own network, disk
//! and name look-ups.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::Command;

use bbq_client::Pem;
use bbq_harness::Setup;
use bbq_harness::cluster::{Cluster, files};
use rand::rngs::StdRng;
use rustix::process::Signal;

use super::namespaces::Namespaces;
use crate::powerloss::disk::Disk;
use crate::powerloss::mount::Mounted;

/// How many nodes may join besides the initial ones.
const SPARES: usize = 2;

/// The fields are dropped in order. A server must stop before its disk is unmounted.
pub struct Machines {
    cluster: Cluster,
    /// Empty without isolation.
    pub disks: Vec<Mounted>,
    site: Site,
}

/// The resources that the machines share.
struct Site {
    directory: PathBuf,
    /// The `LD_PRELOAD` library for clocks and name look-ups.
    library: PathBuf,
    namespaces: Option<Namespaces>,
    isolation: Isolation,
}

/// Whether each node has its own network namespace and FUSE disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    None,
    PerNode,
    /// The nodes also know each other by host name. Clients can then use only their profile's addresses.
    PerNodeWithNames,
}

/// How a machine's name look-ups behave.
#[derive(Clone, Copy, Debug)]
pub enum Lookups {
    Working,
    Slow,
    Failing,
}

impl Site {
    fn new(directory: &Path, namespaces: Option<Namespaces>, isolation: Isolation) -> Self {
        let library = directory.join("preload.so");
        let support = bbq_harness::root().join("tests/harness/c");
        let sources = ["wall_clock.c", "name_lookups.c"].map(|name| support.join(name));
        let mut cc = Command::new("cc");
        let built = cc
            .args(["-std=gnu23", "-shared", "-fPIC", "-O1", "-o"])
            .arg(&library)
            .args(sources)
            .arg("-ldl")
            .status();
        assert!(built.is_ok_and(|status| status.success()), "cc must be able to build {}", library.display());
        Self { directory: directory.to_owned(), library, namespaces, isolation }
    }

    /// A machine's mount point. Its control files lie beside it.
    fn root(&self, index: usize) -> PathBuf {
        self.directory.join(index.to_string())
    }

    fn setup(&self, index: usize) -> Setup {
        let root = self.root(index);
        std::fs::create_dir_all(&root).expect("a new directory");
        let setup = Setup::at(&root.join("data"))
            .operations_listen(bbq_harness::ports::non_ephemeral_address())
            .env("LD_PRELOAD", self.library.to_str().expect("a path in UTF-8"))
            .env("WALL_CLOCK_OFFSET", root.with_extension("offset").to_str().expect("a path in UTF-8"))
            .env("NAME_LOOKUPS", root.with_extension("lookups").to_str().expect("a path in UTF-8"));
        let Some(namespaces) = &self.namespaces else { return setup };
        let address = namespaces.address(index);
        let host = match self.isolation {
            Isolation::PerNodeWithNames => namespaces.host(index),
            Isolation::None | Isolation::PerNode => address.ip().to_string(),
        };
        // `ip netns exec` would give the server a copy of every mount. Unmounting a FUSE disk, also that of
        // another test process, would then wait until this server exits.
        setup
            .wrapper(&["nsenter", &format!("--net=/run/netns/{}", namespaces.name(index))])
            .listen(address)
            .operations_listen((address.ip(), address.port() + 1).into())
            .advertise(&format!("{host}:{}", address.port()))
            .args(&["--set", &format!("tls.names=[\"{}\"]", address.ip())])
    }
}

/// Renames the file into place, so that nobody reads a part of it.
fn write_atomically(path: &Path, content: &str) {
    let new = path.with_extension("new");
    std::fs::write(&new, content).expect("a small file");
    std::fs::rename(new, path).expect("the same directory");
}

impl Machines {
    /// Starts `count` nodes and waits until all are voters.
    pub async fn start(directory: &Path, count: usize, isolation: Isolation, settings: &[&str]) -> Self {
        let is_isolated = isolation != Isolation::None;
        let namespaces = is_isolated.then(|| {
            Namespaces::new(count + SPARES).expect("cannot create network namespaces; run as root, with `ip`")
        });
        let site = Site::new(directory, namespaces, isolation);
        let setups: Vec<_> = (0..count).map(|index| site.setup(index)).collect();
        let mount = |index| Mounted::new(Disk::default(), &site.root(index)).expect("root may mount");
        let disks = (0..count).filter(|_| is_isolated).map(mount).collect();
        let mut machines = Self { cluster: Cluster::start_from(setups, settings).await, disks, site };
        let ca_file = Pem::File(machines.scratch().join("ca.pem"));
        let ca = machines.profile.ca.replace(ca_file).expect("the first node made a CA");
        machines.give_clients_ca(&ca.text("ca").expect("it is inline"));
        machines
    }

    /// Replaces the CA that the clients of [`Cluster::profile`] trust, also those that exist already.
    pub fn give_clients_ca(&self, pem: &str) {
        write_atomically(&self.scratch().join("ca.pem"), pem);
    }

    pub fn namespaces(&self) -> Option<&Namespaces> {
        self.site.namespaces.as_ref()
    }

    pub fn have_names(&self) -> bool {
        self.site.isolation == Isolation::PerNodeWithNames && self.site.namespaces.is_some()
    }

    /// Adds a node on an ordinary disk and returns its index.
    pub async fn join_spare(&mut self) -> usize {
        let setup = self.site.setup(self.indexes().end);
        files::remove(&setup.data());
        self.join_with(setup).await
    }

    /// Starts a copy of a stopped node's directory on a spare machine, and returns the index of that.
    pub async fn move_to_spare(&mut self, index: usize) -> usize {
        let setup = self.site.setup(self.indexes().end);
        files::remove(&setup.data());
        files::copy(&self.data(index), &setup.data());
        self.join_with(setup).await
    }

    pub fn set_clock_offset(&self, index: usize, seconds: i64) {
        write_atomically(&self.site.root(index).with_extension("offset"), &seconds.to_string());
    }

    pub fn set_lookups(&self, index: usize, lookups: Lookups) {
        let path = self.site.root(index).with_extension("lookups");
        match lookups {
            Lookups::Working => files::remove(&path),
            Lookups::Slow => write_atomically(&path, "slow"),
            Lookups::Failing => write_atomically(&path, "failing"),
        }
    }

    /// Cuts the power on all nodes. They are stopped afterwards.
    pub async fn cut_power(&mut self, rng: &mut StdRng) {
        // Do each step on all nodes before the next: unmounting one disk can block on the others.
        self.disks.iter().for_each(Mounted::cut);
        self.nodes().for_each(|node| node.signal(Signal::KILL));
        self.disks.iter().for_each(Mounted::release_blocked);
        for index in self.indexes() {
            self.until_exited(index).await;
        }
        let remount = |(index, disk): (usize, Mounted)| {
            Mounted::new(disk.after_power_cut(rng), &self.site.root(index)).expect("it was mounted before")
        };
        self.disks = std::mem::take(&mut self.disks).into_iter().enumerate().map(remount).collect();
    }
}

impl Deref for Machines {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Machines {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

/// A process that waits for a frozen disk cannot be killed.
impl Drop for Machines {
    fn drop(&mut self) {
        self.disks.iter().for_each(Mounted::thaw);
    }
}
