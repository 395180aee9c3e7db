//! The benchmark cases: the load of each, and which systems take part.

use std::time::Duration;

use clap::ValueEnum;

use crate::system::{Nodes, System};

/// One kind of load. The page shows them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Case {
    /// 1 KiB in batches, at full load
    Batches,
    /// 1 KiB at --rate
    Paced,
    /// 64 B in batches, at full load
    Small,
    /// 64 KiB in batches, at full load
    Large,
    /// 1 KiB, one message per call of the client library, at full load
    Awaited,
    /// 1 KiB, one message per publish request, at full load
    Single,
    /// 1 KiB in batches, at full load, on top of --backlog messages
    Backlog,
}

/// The cases of a group share one start of the servers. The paced case runs first, so that cleanup after a
/// full load can't disturb it.
pub const GROUPS: [&[Case]; 6] = [
    &[Case::Paced, Case::Batches],
    &[Case::Small],
    &[Case::Large],
    &[Case::Awaited],
    &[Case::Single],
    &[Case::Backlog],
];

/// How a producer publishes.
#[derive(Clone, Copy, Debug)]
pub enum Publishing {
    Batches,
    /// This many tasks each pass one message to the client library and await its confirmation. The library
    /// may pipeline or combine their requests.
    Awaited(u16),
    /// This many requests of one message are in flight.
    SingleRequests(u16),
}

/// The parameters of one run.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// How long the producers publish.
    pub duration: Duration,
    /// The number of messages that are published beforehand, and that the queue holds throughout.
    pub backlog: u64,
    /// Total messages per second; `None` means full load.
    pub rate: Option<u32>,
    /// Bytes of each body.
    pub size: u32,
    pub publishing: Publishing,
    /// Producers, each with a connection of its own.
    pub producers: u32,
    /// Consumers, each with a connection of its own.
    pub consumers: u32,
    /// The limit on unconfirmed messages per producer and unacked messages per consumer.
    pub window: u16,
}

impl Case {
    /// Whether `system` takes part without `--all`.
    pub fn includes(self, system: System, nodes: Nodes) -> bool {
        match self {
            Self::Batches | Self::Paced | Self::Backlog => true,
            Self::Small | Self::Large | Self::Awaited | Self::Single => {
                nodes == Nodes::One && (system.is_bbq() || matches!(system, System::Redis | System::RedisTls))
            }
        }
    }
}
