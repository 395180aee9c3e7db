//! `bbq bench`: measures a server's throughput and latency as an ordinary client.
//!
//! Every publish is confirmed and every message acked. Each body starts with its send time, from which the
//! consumer computes the end-to-end latency. `benches/scenarios` builds on [`report`] and [`target`].

pub mod report;
pub mod target;
mod workload;

use anyhow::Result;
use clap::Args;
pub use target::{BenchDurability, TargetArgs};
use workload::Workload;

use crate::global_args::GlobalArgs;
use crate::output::{Output, print_stderr};

/// Measure a server's throughput and latency
#[derive(Debug, Args)]
pub struct Bench {
    #[command(flatten)]
    workload: Workload,
    #[command(flatten)]
    target_args: TargetArgs,
}

impl Bench {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        if cfg!(debug_assertions) {
            print_stderr(
                "this build is unoptimised and several times slower; to measure, run `make release`",
            );
        }
        let mut output = Output::new(global);
        self.workload.run(&self.target_args, global, &mut output).await
    }
}
