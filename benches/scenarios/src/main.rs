//! Benchmarks of special situations, run against a `bbq` binary: the one that `BBQ_BINARY` names, or else the
//! one beside this program.
//!
//! ```sh
//! cargo build --release
//! cargo run --release -p bbq-scenarios -- shapes
//! ```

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
    /// Measure small publishes beside large uploads on the same connection
    Mixed(mixed::Mixed),
    /// Measure the server's cost per message with retries, keys, delays, priorities and times to live
    Shapes(shapes::Shapes),
}

#[tokio::main]
async fn main() -> Result<()> {
    let Arguments { global, scenario } = Arguments::parse();
    let mut output = Output::new(&global);
    match scenario {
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
