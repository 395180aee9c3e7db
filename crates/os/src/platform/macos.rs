//! The platform's items on macOS. `linux.rs` documents them; the comments here say what differs.

use std::fs::File;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;
use std::time::Duration;

use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use rustix::process::Rlimit;

use super::reports::{PortUnreachable, ProcessUsage, TcpInfo};

/// The soft limit on open files that macOS always grants, according to its setrlimit(2).
const OPEN_MAX: u64 = 10_240;

/// Always fails: macOS reports ICMP errors only to connected sockets.
pub fn enable_icmp_errors(_socket: &UdpSocket) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Always fails, because there is no error queue.
pub fn read_icmp_error(_socket: &impl AsFd, _quoted: &mut [u8]) -> io::Result<Option<PortUnreachable>> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing. The connection ends later, when TCP runs out of retransmissions or keepalive probes.
pub fn set_tcp_user_timeout(_socket: &impl AsFd, _timeout: Duration) -> io::Result<()> {
    Ok(())
}

/// Always fails, so a client that answers no ping counts as lost even if its host is there.
pub fn tcp_info(_local: SocketAddr, _remote: SocketAddr) -> io::Result<TcpInfo> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing. On a slow link, small frames wait behind a whole send buffer.
pub fn limit_unsent_bytes(_socket: &impl AsFd, _bytes: u32) {}

/// The hard limit is usually "unlimited", which the kernel does not honour. The soft one starts at 256.
#[must_use]
pub fn open_files_max(limit: Rlimit) -> Option<u64> {
    let granted = limit.maximum.map_or(OPEN_MAX, |hard| hard.min(OPEN_MAX));
    // Keep a higher limit that the user has set.
    Some(limit.current.map_or(granted, |soft| soft.max(granted)))
}

/// Uses `F_PREALLOCATE`. APFS copies on write, so overwriting the space can still find the disk full.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    // Here, rustix's `fallocate` would truncate a longer file.
    if file.metadata()?.len() >= bytes {
        return Ok(());
    }
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes) {
        Ok(()) | Err(Errno::NOTSUP | Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Does nothing, which leaves the kernel's own read-ahead.
pub fn prefetch(_file: &File, _offset: u64, _bytes: u64) {}

/// Does nothing. The scrub, and recovery after a failed fsync, may read the cache instead of the disk.
pub fn evict_cached_pages(_file: &File, _offset: u64, _bytes: u64) -> io::Result<()> {
    Ok(())
}

/// Runs sysctl(8), because neither rustix nor nix wraps the system call.
#[must_use]
pub fn machine_memory() -> Option<u64> {
    let output = Command::new("/usr/sbin/sysctl").args(["-n", "hw.memsize"]).output().ok()?;
    str::from_utf8(&output.stdout).ok()?.trim().parse().ok()
}

/// There are no cgroups.
#[must_use]
pub fn cgroup_memory_limit() -> Option<u64> {
    None
}

/// Unknown, so only the shares of the memory budget apply.
#[must_use]
pub fn anonymous_memory() -> Option<u64> {
    None
}

/// Unknown, so `bbq bench` leaves it out.
#[must_use]
pub fn process_usage(_pid: u32) -> ProcessUsage {
    ProcessUsage::default()
}

/// Always fails: there are no capabilities with which root could keep only its permission to read.
pub fn switch_user(_uid: u32, _gid: u32, _has_access: impl FnOnce() -> bool) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// A graphical session is assumed.
#[must_use]
pub fn browser_opener() -> Option<&'static str> {
    Some("open")
}

/// A pipe without a reader reports no bytes, so the last message that a reader took may be delivered again.
pub const COUNTS_UNREAD_AFTER_CLOSE: bool = false;

/// `FIONREAD` is always 0 on the write end, but XNU's `pipe_stat` gives the count as the size. Fails for a named
/// pipe, which belongs to a device and is built on sockets.
pub fn unread_in_pipe(pipe: &File) -> io::Result<u64> {
    let metadata = pipe.metadata()?;
    if metadata.dev() == 0 { Ok(metadata.len()) } else { Err(io::ErrorKind::Unsupported.into()) }
}

/// Always fails: neither rustix nor nix wraps `SO_NWRITE`.
pub fn unread_in_socket(_socket: &File) -> io::Result<u64> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing, so a writer finds out only by polling that the pipe is empty.
pub fn resize_pipe(_pipe: &File, _bytes: usize) -> Option<usize> {
    None
}
