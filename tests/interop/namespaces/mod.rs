//! Two network namespaces, one for clients and one for servers, and a link between them whose delay, loss,
//! rate and MTU can change at any time. `link.c` carries the packets. Needs root and a C compiler.
//!
//! [`Network::run`] gives a test a thread in the servers' namespace. Its sockets and child processes are
//! there too, so it reaches the servers without crossing the link.
//!
//! Invariants: no route leads out of the two namespaces. They and their files have no names on the host, so
//! runs cannot collide, and everything vanishes with the test process, even if that is killed.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use bbq_harness::Setup;
use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, setns, unshare};

/// The port of every server.
pub const PORT: u16 = 6789;
/// A host name that the servers' certificates have. See [`Network::resolve`].
pub const HOST_NAME: &str = "queue.test";
/// A private tmpfs is mounted here.
const SCRATCH: &str = "/dev/shm";

const CLIENTS_SUBNETS: [&str; 2] = ["192.0.2.0/24", "2001:db8:1::/64"];
const SERVERS_SUBNETS: [&str; 2] = ["198.51.100.0/24", "2001:db8:2::/64"];

/// An address in the servers' subnet. 1 to 4 exist, and packets to the others vanish.
pub const fn ipv4(host: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(198, 51, 100, host))
}

/// Like [`ipv4`].
pub const fn ipv6(host: u16) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, host))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the clients to the servers.
    Up,
    Down,
}

/// The shaping of one direction of the link. The default passes them all at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct Shape {
    pub delay: Duration,
    /// The share of packets that is dropped at random, from 0 to 1.
    pub loss: f64,
    /// 0 means unlimited.
    pub bits_per_second: u64,
    /// How much may wait for `bits_per_second`. Further packets are dropped.
    pub queue_bytes: u64,
    /// Larger IP packets are dropped. 0 leaves only the devices' MTU of 1500.
    pub mtu: u16,
    /// Whether ICMP tells the sender about `mtu`.
    pub reports_mtu: bool,
    pub drops_udp: bool,
    pub forger: Forger,
}

/// Who answers each UDP packet with ICMP "port unreachable", although it is delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Forger {
    #[default]
    Nobody,
    /// The errors quote the right addresses and ports, and a wrong payload.
    OffPath,
    /// The errors cannot be told from real ones.
    OnPath,
}

/// The traffic in one direction so far.
#[derive(Clone, Copy, Debug)]
pub struct Counters {
    /// TCP and UDP packets, including the dropped ones.
    pub offered_packets: u64,
    /// Including the IP headers.
    pub delivered_bytes: u64,
    /// See [`Forger`].
    pub forged_errors: u64,
}

pub struct Network {
    link: Child,
    answers: RefCell<BufReader<ChildStdout>>,
    shapes: [Cell<Shape>; 2],
    clients: File,
    servers: File,
}

impl Network {
    /// Runs `test` on a new thread, with its own runtime and a new network. Blocks until it has ended, and
    /// fails if it panics.
    pub fn run<T: Send>(test: impl AsyncFnOnce(&Self) -> T + Send) -> std::thread::Result<T> {
        let run = || {
            let network = Self::enter_new().expect("cannot create network namespaces");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(test(&network))
        };
        std::thread::scope(|scope| scope.spawn(run).join())
    }

    /// Moves the calling thread into the servers' namespace, and into a mount namespace, for good.
    fn enter_new() -> Result<Self, String> {
        let program = LINK_PROGRAM.clone()?;
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)
            .map_err(|error| format!("unshare needs root: {error}"))?;
        let open = |path: &str| File::open(path).map_err(|error| format!("{path}: {error}"));
        let servers = open("/proc/thread-self/ns/net")?;
        let link = Command::new(program).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut link = link.map_err(|error| format!("link.c does not start: {error}"))?;
        let mut answers = BufReader::new(link.stdout.take().unwrap());
        if answers.read_line(&mut String::new()).unwrap() == 0 {
            return Err(format!("link.c cannot create TUN devices: {}", link.wait().unwrap()));
        }
        let clients = open(&format!("/proc/{}/ns/net", link.id()))?;
        let network = Self { link, answers: answers.into(), shapes: Default::default(), clients, servers };
        // Without the first command, the mounts would propagate to the host.
        shell(&format!(
            "mount -n --make-rprivate /; mount -n -t tmpfs tmpfs {SCRATCH}; touch {SCRATCH}/hosts
             mount -n --bind {SCRATCH}/hosts /etc/hosts; setpriv --pdeathsig KILL true"
        ))?;
        detach_test_disks();
        network.resolve(&[]);
        let addresses = (1..=4).flat_map(|host| [ipv4(host), ipv6(host.into())]);
        bring_up(addresses.map(|address| address.to_string()))?;
        network.as_client(|| bring_up(["192.0.2.1", "2001:db8:1::1"].map(String::from)))?;
        // The default of Linux, whatever the host prefers.
        network.set_congestion_control("cubic")?;
        Ok(network)
    }

    /// Runs `action` in the clients' namespace. The sockets and processes that it creates stay there.
    pub fn as_client<T>(&self, action: impl FnOnce() -> T) -> T {
        setns(&self.clients, CloneFlags::CLONE_NEWNET).unwrap();
        let outcome = action();
        setns(&self.servers, CloneFlags::CLONE_NEWNET).unwrap();
        outcome
    }

    /// A directory in memory that lives as long as the network.
    pub fn scratch(&self) -> &Path {
        Path::new(SCRATCH)
    }

    /// A server at `address` that dies with the test's thread. Its data is in [`Self::scratch`].
    pub fn server_at(&self, address: IpAddr) -> Setup {
        let directory = tempfile::tempdir_in(self.scratch()).unwrap().keep();
        Setup::at(&directory.join("data"))
            .listen(SocketAddr::new(address, PORT))
            .wrapper(&["setpriv", "--pdeathsig", "KILL"])
            .args(&["--set", &format!("tls.names=[{HOST_NAME}]")])
            .args(&["--set", "store.segment_bytes=16777216", "--set", "store.reserve_bytes=16777216"])
    }

    /// Makes [`HOST_NAME`] resolve to these addresses, in this order, or to nothing.
    pub fn resolve(&self, addresses: &[IpAddr]) {
        let lines: String = addresses.iter().map(|address| format!("{address} {HOST_NAME}\n")).collect();
        // In place, because the file is mounted over /etc/hosts.
        std::fs::write(self.scratch().join("hosts"), format!("127.0.0.1 localhost\n{lines}")).unwrap();
    }

    /// Replaces the clients' IPv4 address. Packets to the old one vanish.
    pub fn move_clients(&self) {
        let script = "ip address add 192.0.2.2 dev link0; ip address delete 192.0.2.1/32 dev link0";
        self.as_client(|| shell(script)).unwrap();
    }

    /// Takes an IPv4 address from the servers. Packets to it vanish.
    pub fn remove_address(&self, address: IpAddr) {
        shell(&format!("ip address delete {address}/32 dev link0")).unwrap();
    }

    /// Sets TCP's algorithm for new connections across the link. Fails if the kernel lacks it.
    pub fn set_congestion_control(&self, algorithm: &str) -> Result<(), String> {
        // A route may name any algorithm, while a namespace's sysctl is limited to those the host allows.
        let route = |subnet: &str| format!("ip route replace {subnet} dev link0 congctl {algorithm}\n");
        shell(&CLIENTS_SUBNETS.map(route).concat())?;
        self.as_client(|| shell(&SERVERS_SUBNETS.map(route).concat()))
    }

    /// Changes both directions.
    pub fn shape(&self, change: impl Fn(&mut Shape)) {
        self.shape_one(Direction::Up, &change);
        self.shape_one(Direction::Down, &change);
    }

    /// Changes one direction. It holds for every packet that is sent after the return.
    pub fn shape_one(&self, direction: Direction, change: impl FnOnce(&mut Shape)) {
        let mut shape = self.shapes[direction as usize].get();
        change(&mut shape);
        self.shapes[direction as usize].set(shape);
        let Shape { delay, loss, bits_per_second, queue_bytes, mtu, .. } = shape;
        let [reports, drops, forger] = [shape.reports_mtu.into(), shape.drops_udp.into(), shape.forger as u8];
        let delay = delay.as_nanos();
        let fields =
            format!("{delay} {bits_per_second} {queue_bytes} {mtu} {reports} {drops} {forger} {loss}");
        self.exchange(direction, &fields);
    }

    pub fn counters(&self, direction: Direction) -> Counters {
        self.exchange(direction, "")
    }

    fn exchange(&self, direction: Direction, fields: &str) -> Counters {
        let line = format!("{} {fields}\n", direction as usize);
        self.link.stdin.as_ref().unwrap().write_all(line.as_bytes()).unwrap();
        let mut answer = String::new();
        self.answers.borrow_mut().read_line(&mut answer).unwrap();
        let mut numbers = answer.split_whitespace().map(|number| number.parse::<u64>().unwrap());
        let mut next = || numbers.next().expect("the link answers with its counters");
        Counters { offered_packets: next(), delivered_bytes: next(), forged_errors: next() }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // This closes the link's standard input, which ends it.
        _ = self.link.wait();
    }
}

/// The path of the compiled `link.c`.
static LINK_PROGRAM: LazyLock<Result<PathBuf, String>> = LazyLock::new(|| {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
    std::fs::create_dir_all(directory).unwrap();
    // Renamed afterwards, because another test process may be running the program.
    let program = directory.join("link");
    let new = directory.join(format!("link-{}", std::process::id()));
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/namespaces/link.c");
    execute(Command::new("cc").args(["-std=gnu23", "-O2", source, "-o"]).arg(&new))?;
    std::fs::rename(new, &program).unwrap();
    Ok(program)
});

/// Drops this mount namespace's copies of other tests' FUSE disks, or unmounting one would wait for this
/// test. The mounts must be private already, or the originals would go too.
fn detach_test_disks() {
    for mount in std::fs::read_to_string("/proc/thread-self/mounts").unwrap().lines() {
        if let ["bbq-powerloss", path, ..] = mount.split(' ').collect::<Vec<_>>()[..] {
            // It fails if the other test has removed the mount point, which detaches the copy as well.
            _ = umount2(path, MntFlags::MNT_DETACH);
        }
    }
}

/// Brings up the devices of the calling thread's namespace.
fn bring_up(addresses: impl IntoIterator<Item = String>) -> Result<(), String> {
    // A long device queue keeps a busy machine from adding loss of its own.
    let mut script = String::from("ip link set lo up; ip link set link0 txqueuelen 10000 up");
    for address in addresses {
        let flag = if address.contains(':') { "nodad" } else { "" };
        script += &format!("; ip address add {address} dev link0 {flag}");
    }
    shell(&script)
}

fn shell(script: &str) -> Result<(), String> {
    execute(Command::new("sh").args(["-ec", script]))
}

fn execute(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(format!("{command:?}: {}", stderr.trim())) }
}
