//! The limits of a namespace, and the description of a refusal.

use std::fmt;
use std::sync::Arc;

use super::memory::Pool;
use super::totals::WITHOUT_QUEUES;

/// A limit on what a namespace holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The fair share of a pool of memory.
    Memory(Pool),
    /// The fair share of the disk.
    Disk,
    /// An operator's quota of queues.
    Queues,
    /// An operator's quota of messages.
    Messages,
    /// An operator's quota of bytes.
    Bytes,
}

impl Limit {
    /// Every limit, in the order in which a call is checked. A limit that is missing here is not enforced.
    pub const ALL: [Self; 9] = [
        Self::Memory(Pool::Leases),
        Self::Memory(Pool::LookAhead),
        Self::Memory(Pool::Pages),
        Self::Memory(Pool::Tombstones),
        Self::Memory(Pool::Stored),
        Self::Disk,
        Self::Queues,
        Self::Messages,
        Self::Bytes,
    ];
}

/// A call would take a namespace beyond a limit. Displayed as a clause, without a remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exceeded {
    pub limit: Limit,
    /// The namespace whose account is full. Empty for the default namespace.
    pub namespace: Arc<str>,
    /// The namespace of the call, if it only counts as a part of `namespace`.
    pub(super) part: Option<Box<str>>,
    /// For a share, the namespace's usage in bytes. For a quota, its usage after the call, in the quota's unit.
    pub held: u64,
    /// The size of the share or quota, in the same unit.
    pub allowed: u64,
}

impl fmt::Display for Exceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { limit, namespace, part, held, allowed } = self;
        match part {
            None => write!(f, "namespace {namespace:?}")?,
            Some(part) if **namespace == *WITHOUT_QUEUES => {
                write!(f, "namespace {part:?}, together with all others that have no queue,")?;
            }
            Some(part) => write!(
                f,
                "namespace {namespace:?} (of which {part:?} is a part, because it has no quota by name and \
                 was first used under a grant that does not name it)"
            )?,
        }
        let [held_size, share] = [*held, *allowed].map(format_mebibytes);
        let unit = match limit {
            Limit::Memory(pool) => {
                let contents = pool.contents();
                return write!(f, " uses {held_size} for {contents}, and its share of `memory` is {share}");
            }
            Limit::Disk => {
                return write!(f, " has {held_size} of messages, and its share of the disk is {share}");
            }
            Limit::Queues => "queues",
            Limit::Messages => "messages",
            Limit::Bytes => "bytes",
        };
        write!(f, " would have {held} {unit}, its quota is {allowed} (quotas.namespaces)")
    }
}

/// Rounds down, so that a value just below a limit is not displayed as equal to it.
pub(crate) fn format_mebibytes(bytes: u64) -> String {
    format!("{}.{} MiB", bytes >> 20, ((bytes % (1 << 20)) * 10) >> 20)
}
