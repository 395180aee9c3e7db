//! The reports of the operating system, in a form that is the same on every platform.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// An ICMP "port unreachable" error about a datagram that a socket has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortUnreachable {
    /// Where the datagram was going.
    pub destination: SocketAddr,
    /// The host that has sent the error, if known. It is never an IPv4-mapped address.
    pub reporter: Option<IpAddr>,
}

/// The resource usage of a process since its start. A field is `None` if the system does not report it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessUsage {
    /// User and system time.
    pub cpu_seconds: Option<f64>,
    pub peak_resident_kib: Option<u64>,
    /// The bytes that it has read from files, including those that came from the page cache.
    pub bytes_read: Option<u64>,
    /// The bytes that it has caused to be written to storage.
    pub bytes_written: Option<u64>,
}

/// How the peer's host answers on a TCP connection. The fields are from `struct tcp_info`; see tcp(7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpInfo {
    /// How often the oldest unacknowledged segment has been sent again.
    pub retransmits: u8,
    /// The keepalive and zero-window probes in a row that have no answer yet.
    pub probes: u8,
    pub since_last_ack: Duration,
}
