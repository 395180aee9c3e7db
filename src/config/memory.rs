//! The `memory` setting, and the limits of the cgroup and the machine that its default follows.

use bbq_os::platform;
use bbq_types::{MemoryBudget, notation};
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
                notation::size(&text).map_err(|_| "expected `auto`, or a size such as 512MiB")?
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
        let machine = platform::machine_memory().unwrap_or(UNKNOWN_MACHINE_BYTES);
        Self { cgroup: platform::cgroup_memory_limit().filter(|&limit| limit < machine), machine }
    }

    /// The amount above which the kernel ends the process.
    #[must_use]
    pub fn limit(self) -> u64 {
        self.cgroup.unwrap_or(self.machine)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_takes_the_cgroups_limit_or_half_of_the_machine() {
        let budget = |cgroup| Memory::Auto.budget(AvailableMemory { cgroup, machine: 4096 * MIB }).total();
        assert_eq!([budget(Some(256 * MIB)), budget(None)], [256 * MIB, 2048 * MIB]);
        assert_eq!(budget(Some(MIB)), MemoryBudget::MIN.total());
    }
}
