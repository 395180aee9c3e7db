//! Runs a server within a limit on its memory.
//!
//! Where the tests may create a cgroup below their own, the kernel enforces the limit, and the server finds
//! it by itself. Elsewhere the server gets the limit as its `memory`. Either way its peak is checked.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use super::{Server, Setup};

/// A limit for one server at a time. Declare it before the server, so that it is dropped last.
pub struct MemoryLimit {
    mib: u64,
    cgroup: Option<PathBuf>,
}

impl MemoryLimit {
    pub fn new(mib: u64) -> Self {
        Self { mib, cgroup: create_cgroup(mib << 20) }
    }

    /// Makes the server of `setup` run within the limit.
    pub fn apply(&self, setup: Setup) -> Setup {
        match self.cgroup.as_deref().and_then(Path::to_str) {
            Some(cgroup) => setup.wrap(&["sh", "-c", r#"echo $$ >"$0/cgroup.procs" && exec "$@""#, cgroup]),
            None => setup.env("BBQ_MEMORY", &format!("{}MiB", self.mib)),
        }
    }

    /// Asserts that the server still runs and has stayed within the limit. Returns its peak in MiB.
    pub fn check(&self, server: &mut Server) -> u64 {
        assert_eq!(server.process.try_wait(), None, "the server has ended, in {} MiB", self.mib);
        let peak = peak_mib(server);
        assert!(peak < self.mib, "the server's peak is {peak} MiB, its limit {} MiB", self.mib);
        peak
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        self.cgroup.iter().for_each(|cgroup| _ = fs::remove_dir(cgroup));
    }
}

/// The server's peak resident memory in MiB, without its code, which is large in a debug build.
pub fn peak_mib(server: &Server) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", server.process.pid())).expect("it runs");
    let kib = |name: &str| -> u64 {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("the server runs");
        line.trim().trim_end_matches(" kB").parse().expect("a number")
    };
    kib("VmHWM:").saturating_sub(kib("RssFile:")) >> 10
}

/// Creates a child of this process's memory cgroup, in either version of the hierarchy.
fn create_cgroup(bytes: u64) -> Option<PathBuf> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let memberships = fs::read_to_string("/proc/self/cgroup").ok()?;
    let version_1 = memberships.lines().find_map(|line| line.split_once(":memory:/"));
    let (parent, limit_file, (swap_file, swap_limit)) = if let Some((_, path)) = version_1 {
        (format!("memory/{path}"), "memory.limit_in_bytes", ("memory.memsw.limit_in_bytes", bytes))
    } else {
        let path = memberships.lines().find_map(|line| line.strip_prefix("0::/"))?;
        (path.to_owned(), "memory.max", ("memory.swap.max", 0))
    };
    let name = format!("bbq-test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    let cgroup = Path::new("/sys/fs/cgroup").join(parent).join(name);
    fs::create_dir(&cgroup).ok()?;
    let limit_file = cgroup.join(limit_file);
    if !limit_file.exists() || fs::write(limit_file, bytes.to_string()).is_err() {
        _ = fs::remove_dir(&cgroup);
        return None;
    }
    // The file is missing if the kernel does not account for swap.
    _ = fs::write(cgroup.join(swap_file), swap_limit.to_string());
    Some(cgroup)
}
