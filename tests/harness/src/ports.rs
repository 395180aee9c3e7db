//! Allocates ports that stay free until a server starts, and while it restarts.
//!
//! A port may be unbound for minutes, so probing it does not keep other test processes away. Each process
//! therefore takes its ports from blocks that it has claimed with a file lock, and holds them until it exits.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

/// Below Linux's ephemeral range, which starts at 32,768, and above the well-known ports.
const PORTS: Range<u16> = 15_000..32_000;
const BLOCK_LEN: u16 = 200;

static ALLOCATOR: Mutex<Allocator> = Mutex::new(Allocator::new());

/// Returns a loopback address whose port is free for both TCP and UDP, and which no other test gets.
///
/// Port 0 is not enough for a server that restarts: the kernel may give its port to another test's connection
/// in the meantime.
pub fn non_ephemeral_address() -> SocketAddr {
    ALLOCATOR.lock().expect("a free port").allocate()
}

struct Allocator {
    /// The rest of the latest block.
    unused: Range<u16>,
    locks: Vec<File>,
}

impl Allocator {
    const fn new() -> Self {
        Self { unused: 0..0, locks: Vec::new() }
    }

    fn allocate(&mut self) -> SocketAddr {
        loop {
            let Some(port) = self.unused.next() else {
                self.claim_block();
                continue;
            };
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
                return address;
            }
        }
    }

    fn claim_block(&mut self) {
        let claim = |first: u16| {
            // Not in `TMPDIR`, which may differ between processes that share the ports.
            let path = format!("/tmp/bbq-test-ports-{first}.lock");
            // Another user's file can be locked too, but not opened for writing.
            let file = File::open(&path).or_else(|_| File::create(&path)).ok()?;
            file.try_lock().ok().map(|()| (first, file))
        };
        let (first, lock) = PORTS.step_by(BLOCK_LEN.into()).find_map(claim).expect("a free block of ports");
        self.unused = first..first + BLOCK_LEN;
        self.locks.push(lock);
    }
}

#[test]
fn an_unbound_port_is_not_given_to_another_process() {
    let mut ours = Allocator::new();
    let mut theirs = Allocator::new();
    assert_ne!(ours.allocate(), theirs.allocate());
}
