//! The table of cases: what is sent in each, and which systems take part.

use clap::ValueEnum;

use crate::settings::{Nodes, Settings};
use crate::system::System;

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
    /// 1 KiB, one message per publish request, at full load
    Single,
}

/// The cases of a group share one start of the servers. The paced one is first, so no cleanup after a full load disturbs it.
pub const GROUPS: [&[Case]; 4] =
    [&[Case::Paced, Case::Batches], &[Case::Small], &[Case::Large], &[Case::Single]];

/// One run: what the producers send and at which speed.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// How many messages in all.
    pub messages: u64,
    /// Messages a second in all; full load if none.
    pub rate: Option<u32>,
    /// Bytes of each body.
    pub size: u32,
    /// Requests in flight for each producer, with one message each; batches if none.
    pub single_calls: Option<u16>,
    /// Producers, each with a connection of its own.
    pub producers: u32,
    /// Consumers, each with a connection of its own.
    pub consumers: u32,
    /// Unconfirmed messages of each producer, unacked ones of each consumer.
    pub window: u16,
}

impl Case {
    /// Whether `system` takes part without `--all`.
    pub fn includes(self, system: System, nodes: Nodes) -> bool {
        match self {
            Self::Batches | Self::Paced => true,
            Self::Small | Self::Large | Self::Single => {
                nodes == Nodes::One && (system.is_bbq() || matches!(system, System::Redis | System::RedisTls))
            }
        }
    }

    /// A run of so many messages.
    pub fn workload(self, settings: &Settings, messages: u64) -> Workload {
        let Settings { producers, consumers, window, .. } = *settings;
        let (size, rate, single_calls) = match self {
            Self::Batches => (1024, None, None),
            Self::Paced => (1024, Some(settings.rate), None),
            Self::Small => (64, None, None),
            Self::Large => (64 * 1024, None, None),
            Self::Single => (1024, None, Some(settings.calls_in_flight())),
        };
        Workload { messages, rate, size, single_calls, producers, consumers, window }
    }
}
