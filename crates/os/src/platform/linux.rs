//! The platform's items on Linux, which has all of them.

use std::fs::{self, File};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::num::NonZeroU64;
use std::os::fd::{AsFd, AsRawFd as _};
use std::path::Path;
use std::time::Duration;

use nix::libc::ECONNREFUSED;
use nix::sys::socket::{
    ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, SockaddrStorage, recvmsg, setsockopt, sockopt,
};
use rustix::fs::{Advice, FallocateFlags};
use rustix::process::Rlimit;
use rustix::thread::{self, CapabilitySet, CapabilitySets, Gid, Uid};
use socket2::SockRef;

use super::reports::{PortUnreachable, ProcessUsage};

/// The space for the control messages of one ICMP error: the error itself, and the packet's addresses and
/// class.
const CONTROL_BYTES: usize = 512;
/// The unit of the times in `/proc/PID/stat`: `USER_HZ`, which Linux fixes at 100.
const TICKS_PER_SECOND: f64 = 100.0;

/// Makes `socket` queue the ICMP errors about its datagrams (`IP_RECVERR` in ip(7)).
///
/// The caller must keep calling [`read_icmp_error`], because the queue takes its space from the receive
/// buffer. Each error also fails the socket's next send or receive.
///
/// # Errors
/// If the system lacks the option.
pub fn enable_icmp_errors(socket: &UdpSocket) -> io::Result<()> {
    // An IPv6 socket needs both options, because it also serves IPv4 peers.
    let mut enabled = setsockopt(socket, sockopt::Ipv4RecvErr, &true);
    if socket.local_addr()?.is_ipv6() {
        enabled = enabled.and(setsockopt(socket, sockopt::Ipv6RecvErr, &true));
    }
    Ok(enabled?)
}

/// Takes one error from the socket's queue, and copies the start of the datagram that it quotes to `quoted`.
/// Returns `None` for errors other than "port unreachable".
///
/// # Errors
/// `WouldBlock` if the queue is empty.
pub fn read_icmp_error(socket: &impl AsFd, quoted: &mut [u8]) -> io::Result<Option<PortUnreachable>> {
    let mut control = vec![0; CONTROL_BYTES];
    let mut buffers = [IoSliceMut::new(quoted)];
    let fd = socket.as_fd().as_raw_fd();
    let message = recvmsg::<SockaddrStorage>(fd, &mut buffers, Some(&mut control), MsgFlags::MSG_ERRQUEUE)?;
    let error = message.cmsgs().into_iter().flatten().find_map(|control| match control {
        ControlMessageOwned::Ipv4RecvErr(error, sender) => {
            Some((error.ee_errno, sender.map(|sender| IpAddr::from(SockaddrIn::from(sender).ip()))))
        }
        ControlMessageOwned::Ipv6RecvErr(error, sender) => {
            Some((error.ee_errno, sender.map(|sender| SockaddrIn6::from(sender).ip().to_canonical())))
        }
        _ => None,
    });
    let destination = message.address.and_then(|address| {
        let v4 = address.as_sockaddr_in().map(|&v4| SocketAddr::from(v4));
        v4.or_else(|| address.as_sockaddr_in6().map(|&v6| SocketAddr::from(v6)))
    });
    Ok(match (error, destination) {
        (Some((errno, reporter)), Some(destination)) if i32::try_from(errno) == Ok(ECONNREFUSED) => {
            Some(PortUnreachable { destination, reporter })
        }
        _ => None,
    })
}

/// Closes the connection once data or keepalive probes stay unacknowledged for `timeout`
/// (`TCP_USER_TIMEOUT` in tcp(7)).
///
/// # Errors
/// If `setsockopt` fails.
pub fn set_tcp_user_timeout(socket: &impl AsFd, timeout: Duration) -> io::Result<()> {
    SockRef::from(socket).set_tcp_user_timeout(Some(timeout))
}

/// Limits how many unsent bytes the kernel accepts from a TCP socket (`TCP_NOTSENT_LOWAT`). Best effort: some
/// sandboxes lack the option.
pub fn limit_unsent_bytes(socket: &impl AsFd, bytes: u32) {
    _ = SockRef::from(socket).set_tcp_notsent_lowat(bytes);
}

/// The highest soft limit on open files that a process with `limit` can ask for. `None` is unlimited.
#[must_use]
pub fn open_files_max(limit: Rlimit) -> Option<u64> {
    limit.maximum
}

/// Extends `file` to at least `bytes` and reserves their disk space. If the file system cannot reserve
/// space, the file keeps its length.
///
/// # Errors
/// If the disk is full or fails.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes) {
        Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Starts to read a range of `file` into the page cache. Zero `bytes` mean the rest of the file. Best effort.
pub fn prefetch(file: &File, offset: u64, bytes: u64) {
    _ = rustix::fs::fadvise(file, offset, NonZeroU64::new(bytes), Advice::WillNeed);
}

/// Drops the clean pages of a range of `file` from the page cache, so that the next read goes to the disk.
/// Zero `bytes` mean the rest of the file.
///
/// # Errors
/// If `posix_fadvise` fails.
pub fn evict_cached_pages(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    Ok(rustix::fs::fadvise(file, offset, NonZeroU64::new(bytes), Advice::DontNeed)?)
}

/// The machine's physical memory in bytes, if it is known. May block.
#[must_use]
pub fn machine_memory() -> Option<u64> {
    // systemd's `ProcSubset=pid` hides `/proc/meminfo`.
    let info = rustix::system::sysinfo();
    u64::try_from(u128::from(info.totalram) * u128::from(info.mem_unit)).ok().filter(|&bytes| bytes > 0)
}

/// The lowest memory limit, in bytes, on the path from this process's cgroup to the root. Blocks.
///
/// It reads version 1 and 2 of the hierarchy. That covers containers, which see their own cgroup as the root,
/// and systemd units.
#[must_use]
pub fn cgroup_memory_limit() -> Option<u64> {
    let memberships = fs::read_to_string("/proc/self/cgroup").ok()?;
    cgroup_limit(&memberships, Path::new("/sys/fs/cgroup"))
}

/// The lowest limit of the cgroups in `memberships`, the text of `/proc/self/cgroup`, and of their ancestors.
fn cgroup_limit(memberships: &str, mount: &Path) -> Option<u64> {
    let mut limits = Vec::new();
    for line in memberships.lines() {
        let Some((controllers, path)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(':'))
        else {
            continue;
        };
        let (root, files) = if controllers.is_empty() {
            // Above `memory.high` the process is throttled so hard that it is a limit too.
            (mount.to_owned(), &["memory.max", "memory.high"][..])
        } else if controllers.split(',').any(|controller| controller == "memory") {
            (mount.join("memory"), &["memory.limit_in_bytes", "memory.stat"][..])
        } else {
            continue;
        };
        for cgroup in Path::new(path.trim_start_matches('/')).ancestors() {
            let texts = files.iter().filter_map(|file| fs::read_to_string(root.join(cgroup).join(file)).ok());
            limits.extend(texts.filter_map(|text| limit_in(&text)));
        }
    }
    limits.into_iter().min()
}

/// Parses a file with a limit, which says `max` if there is none. A container on version 1 cannot see the cgroups above
/// its own, such as that of an ECS task, and finds their limit only in `memory.stat`.
fn limit_in(text: &str) -> Option<u64> {
    let inherited = text.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    inherited.unwrap_or(text).trim().parse().ok()
}

/// This process's resident bytes that no file backs, and that the kernel therefore cannot reclaim.
#[must_use]
pub fn anonymous_memory() -> Option<u64> {
    let pages = fs::read_to_string("/proc/self/statm").ok()?;
    let mut fields = pages.split(' ').skip(1).map(str::parse::<u64>);
    let resident = fields.next()?.ok()?;
    let file_backed = fields.next()?.ok()?;
    Some(resident.saturating_sub(file_backed) * rustix::param::page_size() as u64)
}

/// The resources that the process `pid` has used so far. Blocks.
#[must_use]
pub fn process_usage(pid: u32) -> ProcessUsage {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let status = read("status");
    let io = read("io");
    ProcessUsage {
        cpu_seconds: cpu_seconds(&read("stat")),
        peak_resident_kib: number_after("VmHWM:", &status),
        bytes_read: number_after("rchar:", &io),
        bytes_written: number_after("write_bytes:", &io),
    }
}

fn cpu_seconds(stat: &str) -> Option<f64> {
    // The name in parentheses may contain anything; fields 14 and 15 are user and system time.
    let (_, fields) = stat.rsplit_once(") ")?;
    let ticks = fields.split(' ').skip(11).take(2).map(|field| field.parse::<f64>().ok());
    ticks.sum::<Option<f64>>().map(|ticks| ticks / TICKS_PER_SECOND)
}

fn number_after(label: &str, text: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Changes the user of this thread, which must be root's, and of the threads that it starts later.
///
/// `has_access` runs as the new user. If it returns false, the thread keeps root's permission to read.
///
/// # Errors
/// If the thread lacks the capabilities to change its user.
pub fn switch_user(uid: u32, gid: u32, has_access: impl FnOnce() -> bool) -> io::Result<()> {
    let gid = Gid::from_raw(gid);
    thread::set_thread_groups(&[])?;
    thread::set_thread_res_gid(gid, gid, gid)?;
    // The real user stays root, so that the new one cannot trace or signal this process.
    thread::set_thread_res_uid(None, Uid::from_raw(uid), None)?;
    let needed = if has_access() { CapabilitySet::empty() } else { CapabilitySet::DAC_READ_SEARCH };
    let kept = thread::capabilities(None)?.permitted & needed;
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    Ok(thread::set_capabilities(None, sets)?)
}

/// The program that opens a file in the user's browser, or `None` outside a graphical session.
#[must_use]
pub fn browser_opener() -> Option<&'static str> {
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    has_display.then_some("xdg-open")
}

/// Whether [`unread_in_pipe`] is still right after the pipe's last reader has closed it.
pub const COUNTS_UNREAD_AFTER_CLOSE: bool = true;

/// The bytes in a pipe that no reader has taken, given its write end (`FIONREAD` in pipe(7)).
pub fn unread_in_pipe(pipe: &File) -> io::Result<u64> {
    Ok(rustix::io::ioctl_fionread(pipe)?)
}

/// Sets the capacity of a pipe, rounded up to a page, and returns the previous capacity. A pipe of one page is
/// writable only while it is empty. Returns `None` if the pipe holds too much to shrink.
pub fn resize_pipe(pipe: &File, bytes: usize) -> Option<usize> {
    let previous = rustix::pipe::fcntl_getpipe_size(pipe).ok()?;
    rustix::pipe::fcntl_setpipe_size(pipe, bytes).ok().map(|_| previous)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_with(memberships: &str, files: &[(&str, &str)]) -> Option<u64> {
        let mount = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = mount.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        cgroup_limit(memberships, mount.path())
    }

    #[test]
    fn the_lowest_limit_on_the_path_to_the_root_counts() {
        assert_eq!(limit_with("0::/\n", &[("memory.max", "500\n"), ("memory.high", "max\n")]), Some(500));
        let unit = [("a.slice/b.service/memory.max", "max\n"), ("a.slice/memory.max", "300\n")];
        assert_eq!(limit_with("0::/a.slice/b.service\n", &unit), Some(300));
        assert_eq!(limit_with("0::/a\n", &[("a/memory.max", "300"), ("a/memory.high", "200")]), Some(200));
        assert_eq!(limit_with("0::/a\n", &[("a/memory.max", "max"), ("b/memory.max", "1")]), None);
        // A container on version 1 sees the host's path, but its own cgroup is mounted as the root.
        let container = [("memory/memory.limit_in_bytes", "700\n")];
        assert_eq!(limit_with("3:cpu:/x\n4:memory:/docker/1f\n0::/\nnoise", &container), Some(700));
        let task = [
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/memory.stat", "cache 1\nhierarchical_memory_limit 512\nhierarchical_memsw_limit 9\n"),
        ];
        assert_eq!(limit_with("4:memory:/ecs/task/1f\n", &task), Some(512));
    }

    #[test]
    fn a_process_reports_its_own_memory_and_time() {
        let anonymous = anonymous_memory().unwrap();
        let usage = process_usage(std::process::id());
        assert!(anonymous > 0 && anonymous < machine_memory().unwrap());
        assert!(usage.peak_resident_kib.unwrap() > 0);
        assert!(usage.cpu_seconds.is_some());
    }
}
