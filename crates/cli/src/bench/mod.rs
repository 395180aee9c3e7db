//! `bbq bench`: measures a server's throughput and latency as an ordinary client.
//!
//! Every publish is confirmed and every message acked. Each body starts with its send time, from which the
//! consumer computes the end-to-end latency. `benches/scenarios` builds on [`report`] and [`target`].

pub mod report;
pub mod target;
mod workload;

use anyhow::Result;
use clap::{Args, ValueEnum};
use workload::Workload;

use super::GlobalArgs;
use super::output::Output;

/// Measure a server's throughput and latency
#[derive(Debug, Args)]
pub struct Bench {
    #[command(flatten)]
    workload: Workload,
    #[command(flatten)]
    target_args: TargetArgs,
}

/// The server to measure.
#[derive(Clone, Debug, Args)]
pub struct TargetArgs {
    /// Start a temporary server instead of using the one in the profile
    #[arg(long, conflicts_with = "profile")]
    pub spawn: bool,
    /// The durability of the benchmark's queue
    #[arg(long, value_enum, default_value_t = BenchDurability::Synced)]
    pub durability: BenchDurability,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BenchDurability {
    Synced,
    Buffered,
}

impl Bench {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let mut output = Output::new(global);
        self.workload.run(&self.target_args, global, &mut output).await
    }
}
