//! The CPU time and memory that the servers use, and the CPU time that goes to other programs.
//!
//! Every descendant of this process counts as a server. That holds because only one system runs at a time.

use std::fs::{read_dir, read_to_string};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

/// The unit of times in /proc.
const TICKS_PER_S: f64 = 100.0;
/// A reading is repeated when a process starts or ends during it.
const READINGS_MAX: u32 = 50;

/// CPU time up to a moment, in seconds.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    at: Instant,
    cores: f64,
    idle_s: f64,
    clients_s: f64,
    servers_s: f64,
}

/// A process, as `/proc/PID/stat` describes it.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Stat {
    pid: Pid,
    parent: Pid,
    ended_children_s: f64,
}

impl Usage {
    /// Takes a reading.
    pub fn now() -> Result<Self> {
        let times = (0..READINGS_MAX).find_map(|_| clients_and_servers_s());
        let (clients_s, servers_s) = times.context("the CPU time of the servers can't be read")?;
        let machine = read_to_string("/proc/stat").context("/proc/stat can't be read")?;
        let cores = machine.lines().skip(1).filter(|line| line.starts_with("cpu")).map(|_| 1.0).sum();
        // Idle and iowait. The kernel measures these, but only samples the busy times, which a paced load
        // distorts.
        let idle_s =
            seconds(machine.split_whitespace().skip(4).take(2)).context("/proc/stat has no idle time")?;
        Ok(Self { at: Instant::now(), cores, idle_s, clients_s, servers_s })
    }

    /// Seconds that all processes of all nodes have used since `earlier`.
    pub fn servers_since(self, earlier: Self) -> f64 {
        self.servers_s - earlier.servers_s
    }

    /// The fraction of the machine's CPU that other programs and kernel threads have used since `earlier`.
    pub fn others_since(self, earlier: Self) -> f64 {
        let known = |usage: Self| usage.idle_s + usage.clients_s + usage.servers_s;
        let whole = (self.at - earlier.at).as_secs_f64() * self.cores;
        (1.0 - (known(self) - known(earlier)) / whole).max(0.0)
    }
}

/// The sum of the peak resident memory of the servers' running processes, in MiB.
pub fn servers_peak_mib() -> f64 {
    let peak_kib = |server: &Stat| {
        let status = read_to_string(format!("/proc/{}/status", server.pid)).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        line.split_whitespace().next()?.parse::<f64>().ok()
    };
    tree().unwrap_or_default().iter().skip(1).filter_map(peak_kib).sum::<f64>() / 1024.0
}

fn clients_and_servers_s() -> Option<(f64, f64)> {
    let processes = tree()?;
    let (own, servers) = processes.split_first()?;
    let times = (own.cpu_s()?, servers.iter().map(Stat::cpu_s).sum::<Option<f64>>()?);
    (tree()? == processes).then_some(times)
}

/// This process, then its descendants.
fn tree() -> Option<Vec<Stat>> {
    let pids =
        read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let all: Vec<_> =
        pids.filter_map(|pid| Stat::parse(&read_to_string(format!("/proc/{pid}/stat")).ok()?)).collect();
    let mut tree = vec![*all.iter().find(|stat| stat.pid == Pid::this())?];
    let mut next = 0;
    while let Some(&Stat { pid, .. }) = tree.get(next) {
        tree.extend(all.iter().filter(|stat| stat.parent == pid));
        next += 1;
    }
    Some(tree)
}

impl Stat {
    fn parse(line: &str) -> Option<Self> {
        // The name in parentheses may contain anything. Field 4 is the parent; 16 and 17 are the children's
        // times.
        let (head, fields) = line.rsplit_once(") ")?;
        Some(Self {
            pid: Pid::from_raw(head.split(' ').next()?.parse().ok()?),
            parent: Pid::from_raw(fields.split(' ').nth(1)?.parse().ok()?),
            ended_children_s: seconds(fields.split(' ').skip(13).take(2))?,
        })
    }

    /// Reads the clock of the process, because ticks are too coarse for a paced run.
    fn cpu_s(&self) -> Option<f64> {
        let own = clock_getcpuclockid(self.pid).ok()?.now().ok()?;
        Some(Duration::from(own).as_secs_f64() + self.ended_children_s)
    }
}

fn seconds<'a>(ticks: impl Iterator<Item = &'a str>) -> Option<f64> {
    ticks.map(|ticks| Some(ticks.parse::<f64>().ok()? / TICKS_PER_S)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_children_are_counted() {
        let expected = Stat { pid: Pid::from_raw(7), parent: Pid::from_raw(3), ended_children_s: 1.5 };
        assert_eq!(Stat::parse("7 (a b) c) S 3 1 1 0 0 0 0 0 0 0 9 5 100 50 20"), Some(expected));
    }

    #[test]
    fn others_used_the_time_that_was_neither_idle_nor_ours() {
        let before = Usage { at: Instant::now(), cores: 2.0, idle_s: 9.0, clients_s: 1.0, servers_s: 1.0 };
        let at = before.at + Duration::from_secs(2);
        let after = Usage { at, cores: 2.0, idle_s: 10.0, clients_s: 1.5, servers_s: 2.5 };
        assert_eq!((after.servers_since(before), after.others_since(before)), (1.5, 0.25));
    }
}
