//! The reports of the operating system, in a form that is the same on every platform.

use std::net::{IpAddr, SocketAddr};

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
