//! `bbq bench`: measures a server's throughput and latency as an ordinary client.
//!
//! Every publish is confirmed and every message acked. Each body starts with its send time, from which the
//! consumer computes the end-to-end latency.

mod backlog;
mod cancel;
mod delayed;
mod idle;
mod mixed;
mod report;
mod target;
mod workload;

use anyhow::Result;
use clap::{Args, Subcommand, ValueEnum};
use workload::Workload;

use super::GlobalArgs;
use super::output::Output;

/// Measure a server's throughput and latency
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Bench {
    #[command(subcommand)]
    command: Option<BenchCommand>,
    #[command(flatten)]
    workload: Workload,
    #[command(flatten)]
    target_args: TargetArgs,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Measure the time from cancelling a stream to the redelivery of its messages
    Cancel(cancel::Cancel),
    /// Fill a queue, restart the server, drain the queue
    Backlog(backlog::Backlog),
    /// Fill a queue with delayed messages, kill the server, consume them as they fall due
    Delayed(delayed::Delayed),
    /// Measure small publishes beside large uploads on the same connection
    Mixed(mixed::Mixed),
    /// Measure the server's CPU time for idle workers, without and with a lease
    Idle(idle::Idle),
}

/// The server to measure.
#[derive(Clone, Debug, Args)]
struct TargetArgs {
    /// Start a temporary server instead of using the one in the profile
    #[arg(long, conflicts_with = "profile")]
    spawn: bool,
    /// The durability of the benchmark's queue
    #[arg(long, value_enum, default_value_t = BenchDurability::Synced)]
    durability: BenchDurability,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum BenchDurability {
    Synced,
    Buffered,
}

impl Bench {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let mut output = Output::new(global);
        match self.command {
            None => self.workload.run(&self.target_args, global, &mut output).await,
            Some(BenchCommand::Cancel(cancel)) => cancel.run(global, &mut output).await,
            Some(BenchCommand::Backlog(backlog)) => backlog.run(global, &mut output).await,
            Some(BenchCommand::Delayed(delayed)) => delayed.run(global, &mut output).await,
            Some(BenchCommand::Mixed(mixed)) => mixed.run(global, &mut output).await,
            Some(BenchCommand::Idle(idle)) => idle.run(global, &mut output).await,
        }
    }
}
