//! Everything that BBQ does differently on Linux and on macOS. No other part of the server asks where it runs.
//!
//! `linux.rs` documents each item, and `macos.rs` says what its fallback gives up. `tools/check-macos`
//! compiles the fallbacks, but no test runs them.
//!
//! Syncing files needs no entry here, as long as it goes through `File::sync_all` and `File::sync_data`. On
//! macOS they use `F_FULLFSYNC`, whereas `fsync` leaves the data in the drive's cache. `clippy.toml` therefore
//! forbids rustix's `fsync`.

use std::net::{IpAddr, SocketAddr};

cfg_select! {
    target_os = "linux" => {
        mod linux;
        pub use linux::*;
    }
    target_os = "macos" => {
        mod macos;
        pub use macos::*;
    }
    _ => {
        compile_error!("BBQ builds only on Linux and macOS. On Windows, use WSL.");
    }
}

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
    pub resident_kib: Option<u64>,
    pub peak_resident_kib: Option<u64>,
    /// The bytes that it has read from files, including those that came from the page cache.
    pub bytes_read: Option<u64>,
    /// The bytes that it has caused to be written to storage.
    pub bytes_written: Option<u64>,
}
