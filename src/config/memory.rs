//! The `memory` setting, and the limits of the cgroup and the machine that its default follows.
//!
//! The cgroup's limit is the lowest one on the path from the process's cgroup to the root, in version 1 or 2
//! of the hierarchy. That covers containers, which see their own cgroup as the root, and systemd units.

use std::fs;
use std::path::Path;

use bbq_types::MemoryBudget;
use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

const MIB: u64 = 1 << 20;
/// The largest `memory`, 64 TiB. A larger number is a mistake.
const BYTES_MAX: u64 = 1 << 46;
/// The size assumed for a machine that does not report its memory.
const UNKNOWN_MACHINE_BYTES: u64 = 2048 * MIB;

/// The value of the `memory` setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Written", into = "Written")]
pub enum Memory {
    /// The cgroup's limit if there is one, and otherwise half of the machine's memory.
    #[default]
    Auto,
    Fixed(MemoryBudget),
}

/// How the setting is written in a file, a variable or a flag.
#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "expected `auto`, or a size such as 512MiB")]
enum Written {
    Bytes(u64),
    Text(String),
}

impl TryFrom<Written> for Memory {
    type Error = String;

    fn try_from(written: Written) -> Result<Self, String> {
        let bytes = match written {
            Written::Text(text) if text == "auto" => return Ok(Self::Auto),
            Written::Text(text) => {
                text.trim().parse::<ByteSize>().map_err(|_| "expected `auto`, or a size such as 512MiB")?.0
            }
            Written::Bytes(bytes) => bytes,
        };
        let min = MemoryBudget::MIN.total();
        if !(min..=BYTES_MAX).contains(&bytes) {
            return Err(format!(
                "{bytes} bytes is out of range; use {}MiB to 64TiB, with a unit, such as 512MiB",
                min / MIB
            ));
        }
        Ok(Self::Fixed(MemoryBudget::new(bytes)))
    }
}

impl From<Memory> for Written {
    fn from(memory: Memory) -> Self {
        match memory {
            Memory::Auto => Self::Text("auto".to_owned()),
            Memory::Fixed(budget) if budget.total().is_multiple_of(MIB) => {
                Self::Text(format!("{}MiB", budget.total() / MIB))
            }
            Memory::Fixed(budget) => Self::Bytes(budget.total()),
        }
    }
}

impl Memory {
    /// The budget that this value stands for. `auto` never gives less than [`MemoryBudget::MIN`].
    #[must_use]
    pub fn budget(self, available: AvailableMemory) -> MemoryBudget {
        match self {
            Self::Fixed(budget) => budget,
            Self::Auto => MemoryBudget::new(available.cgroup.unwrap_or(available.machine / 2) / MIB * MIB),
        }
    }
}

/// The memory that the system gives this process, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AvailableMemory {
    /// The cgroup's limit, if it is below `machine`.
    pub cgroup: Option<u64>,
    pub machine: u64,
}

impl AvailableMemory {
    /// Reads the limits of this process. Blocks.
    #[must_use]
    pub fn detect() -> Self {
        let machine = machine_bytes().unwrap_or(UNKNOWN_MACHINE_BYTES);
        let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let cgroup = cgroup_limit(&memberships, Path::new("/sys/fs/cgroup"));
        Self { cgroup: cgroup.filter(|&limit| limit < machine), machine }
    }

    /// The amount above which the kernel ends the process.
    #[must_use]
    pub fn limit(self) -> u64 {
        self.cgroup.unwrap_or(self.machine)
    }
}

/// Uses `sysinfo(2)`, because systemd's `ProcSubset=pid` hides `/proc/meminfo`.
#[cfg(target_os = "linux")]
fn machine_bytes() -> Option<u64> {
    let info = rustix::system::sysinfo();
    u64::try_from(u128::from(info.totalram) * u128::from(info.mem_unit)).ok().filter(|&bytes| bytes > 0)
}

#[cfg(not(target_os = "linux"))]
fn machine_bytes() -> Option<u64> {
    None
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
            (mount.join("memory"), &["memory.limit_in_bytes"][..])
        } else {
            continue;
        };
        for cgroup in Path::new(path.trim_start_matches('/')).ancestors() {
            let texts = files.iter().filter_map(|file| fs::read_to_string(root.join(cgroup).join(file)).ok());
            // Without a limit, the file says `max`.
            limits.extend(texts.filter_map(|text| text.trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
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
    }

    #[test]
    fn auto_takes_the_cgroups_limit_or_half_of_the_machine() {
        let budget = |cgroup| Memory::Auto.budget(AvailableMemory { cgroup, machine: 4096 * MIB }).total();
        assert_eq!([budget(Some(256 * MIB)), budget(None)], [256 * MIB, 2048 * MIB]);
        assert_eq!(budget(Some(MIB)), MemoryBudget::MIN.total());
    }
}
