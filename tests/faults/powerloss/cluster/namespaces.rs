//! A network namespace for each node, joined by a bridge, with one-way partitions. Needs root.
//!
//! A partition is a static ARP entry with an unused MAC address, so packets vanish without an error.

use std::net::SocketAddr;
use std::process::Command;

/// A MAC address that no interface has.
const BLACKHOLE_MAC: &str = "02:00:00:00:00:ff";

/// Network namespaces, deleted on drop.
pub struct Namespaces {
    id: u8,
    count: usize,
}

fn ip(args: &str) -> Result<(), String> {
    let output = Command::new("ip").args(args.split(' ')).output().map_err(|error| error.to_string())?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    output.status.success().then_some(()).ok_or_else(|| format!("ip {args}: {stderr}"))
}

impl Namespaces {
    pub fn new(count: usize) -> Result<Self, String> {
        let namespaces = Self { id: rand::random(), count };
        let bridge = namespaces.bridge();
        ip(&format!("link add {bridge} type bridge"))?;
        ip(&format!("addr add 10.77.{}.254/24 dev {bridge}", namespaces.id))?;
        ip(&format!("link set {bridge} up"))?;
        for index in 0..count {
            let namespace = namespaces.name(index);
            let outside = namespaces.outside(index);
            ip(&format!("netns add {namespace}"))?;
            ip(&format!("link add {outside} type veth peer name inside netns {namespace}"))?;
            ip(&format!("link set {outside} master {bridge} up"))?;
            ip(&format!("-n {namespace} addr add {}/24 dev inside", namespaces.address(index).ip()))?;
            ip(&format!("-n {namespace} link set inside up"))?;
            ip(&format!("-n {namespace} link set lo up"))?;
        }
        Ok(namespaces)
    }

    fn bridge(&self) -> String {
        format!("bbqtest{}", self.id)
    }

    fn outside(&self, index: usize) -> String {
        format!("bbqtest{}n{index}", self.id)
    }

    /// The name of a node's namespace.
    pub fn name(&self, index: usize) -> String {
        format!("bbqtest{}-{index}", self.id)
    }

    /// Where a node listens.
    pub fn address(&self, index: usize) -> SocketAddr {
        format!("10.77.{}.{}:6789", self.id, index + 1).parse().expect("an address")
    }

    /// A host name for a node that needs no name server: `getaddrinfo` reads it as a number in hexadecimal.
    /// TLS does not accept it as a server name, which matters to clients but not to nodes.
    pub fn host(&self, index: usize) -> String {
        format!("0x0a4d{:02x}{:02x}", self.id, index + 1)
    }

    /// Drops all packets from node `from` to node `to`.
    pub fn partition(&self, from: usize, to: usize) {
        let namespace = self.name(from);
        let to = self.address(to).ip();
        ip(&format!("-n {namespace} neigh replace {to} lladdr {BLACKHOLE_MAC} dev inside nud permanent"))
            .expect("the neighbour entry can be set");
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        for index in 0..self.count {
            ip(&format!("-n {} neigh flush dev inside nud permanent", self.name(index)))
                .expect("the neighbour entries can be removed");
        }
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for index in 0..self.count {
            _ = ip(&format!("netns del {}", self.name(index)));
        }
        _ = ip(&format!("link del {}", self.bridge()));
    }
}
