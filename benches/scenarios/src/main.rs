//! Benchmarks of special situations, run against a `bbq` binary: the one that `BBQ_BINARY` names, or else the
//! one beside this program.
//!
//! ```sh
//! cargo build --release
//! cargo run --release -p bbq-scenarios -- backlog
//! ```

mod backlog;
mod cancel;
mod delayed;
mod idle;
mod mixed;
mod shapes;

use std::env;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use bbq_cli::GlobalArgs;
use bbq_cli::output::Output;
use clap::{Parser, Subcommand};

/// Measure BBQ in a special situation
#[derive(Debug, Parser)]
struct Arguments {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    scenario: Scenario,
}

#[derive(Debug, Subcommand)]
enum Scenario {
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
    /// Measure the server's cost per message with retries, keys, delays, priorities and times to live
    Shapes(shapes::Shapes),
}

#[tokio::main]
async fn main() -> Result<()> {
    let Arguments { global, scenario } = Arguments::parse();
    let mut output = Output::new(&global);
    match scenario {
        Scenario::Backlog(backlog) => backlog.run(&global, &mut output).await,
        Scenario::Cancel(cancel) => cancel.run(&global, &mut output).await,
        Scenario::Delayed(delayed) => delayed.run(&global, &mut output).await,
        Scenario::Idle(idle) => idle.run(&global, &mut output).await,
        Scenario::Mixed(mixed) => mixed.run(&global, &mut output).await,
        Scenario::Shapes(shapes) => shapes.run(&global, &mut output).await,
    }
}

/// The server that the scenarios spawn.
fn server_binary() -> Result<PathBuf> {
    match env::var_os("BBQ_BINARY") {
        Some(path) => Ok(path.into()),
        None => Ok(env::current_exe()
            .context("cannot find this executable; set BBQ_BINARY")?
            .with_file_name("bbq")),
    }
}
