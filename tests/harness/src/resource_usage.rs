//! Samples a running server's memory, threads, descriptors and disk usage.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::process::Pid;

use crate::eventually;

#[derive(Clone, Copy, Debug, Default)]
pub struct ResourceUsage {
    pub resident_kib: u64,
    pub descriptors: u64,
    pub threads: u64,
    /// Tokio's worker and blocking threads.
    pub tokio_threads: u64,
    /// Disk usage of the journal.
    pub journal_kib: u64,
    /// Disk usage of the state database and blob files.
    pub state_kib: u64,
    /// Files in `state/blobs`.
    pub blobs: u64,
}

impl ResourceUsage {
    /// Samples the process and its data directory.
    pub async fn of(pid: Pid, data: &Path) -> Self {
        let process = Path::new("/proc").join(pid.as_raw_nonzero().to_string());
        let status = fs::read_to_string(process.join("status")).expect("the server runs");
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("a field of a process");
            line.trim().trim_end_matches(" kB").parse().expect("a number")
        };
        // The state directory is briefly missing while a compaction swaps it.
        let state = async || Some(usage_kib(&data.join("state"))).filter(|usage_kib| *usage_kib > 0);
        let blobs = async || fs::read_dir(data.join("state/blobs")).ok();
        Self {
            resident_kib: field("VmRSS:"),
            threads: field("Threads:"),
            tokio_threads: count_threads(&process.join("task"), "tokio-rt-worker"),
            descriptors: count_entries(fs::read_dir(process.join("fd")).expect("the server runs")),
            journal_kib: usage_kib(&data.join("journal")),
            state_kib: eventually("the state files", state).await + usage_kib(&data.join("bodies")),
            blobs: count_entries(eventually("the blobs directory", blobs).await),
        }
    }
}

fn count_entries(directory: fs::ReadDir) -> u64 {
    u64::try_from(directory.count()).expect("the count fits")
}

/// Counts the threads called `name`, ignoring those that exit meanwhile.
fn count_threads(tasks: &Path, name: &str) -> u64 {
    let tasks = fs::read_dir(tasks).expect("the server runs").flatten();
    let names = tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
    u64::try_from(names.filter(|comm| comm.trim_end() == name).count()).expect("the count fits")
}

/// Disk usage of a directory, ignoring files that are removed meanwhile.
fn usage_kib(directory: &Path) -> u64 {
    let mut blocks = 0;
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if let Ok(metadata) = entry.metadata() {
            blocks += if metadata.is_dir() { usage_kib(&entry.path()) * 2 } else { metadata.blocks() };
        }
    }
    blocks / 2
}
