//! BBQ and other queues under the same workload, side by side.
//!
//! Every system is started here, on loopback ports and in a directory of its own. The page is written after
//! each round.

mod bbq;
mod case;
mod chart;
mod delay;
mod drive;
mod figures;
mod lineup;
mod machine;
mod nats;
mod numbers;
mod outcome;
mod peer;
mod postgres;
mod process;
mod provenance;
mod rabbitmq;
mod redis;
mod report;
mod run;
mod server;
mod settings;
mod system;
mod tables;
mod timeline;
mod usage;

use anyhow::{Result, bail};
use clap::Parser as _;
use tokio::signal::unix::{SignalKind, signal};

// With the system's allocator, the clients would take more of the cores that they share with the servers.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main]
async fn main() -> Result<()> {
    let settings = settings::Settings::parse();
    let build = provenance::build_of_binary(&settings)?;
    let machine = machine::Machine::look(&settings.directory())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut outcomes = lineup::plan(&settings);
    for round in 1..=settings.rounds {
        eprintln!("round {round} of {}", settings.rounds);
        // Dropping a round kills its servers.
        tokio::select! {
            () = lineup::round(&settings, round, &mut outcomes) => {}
            _ = interrupt.recv() => bail!("interrupted; round {round} is not on the page"),
            _ = terminate.recv() => bail!("terminated; round {round} is not on the page"),
        }
        if outcomes.iter().all(|outcome| outcome.runs.is_empty()) {
            bail!("nothing was measured; check --only, --cases and --nodes, or add --all");
        }
        report::write(&settings, &machine, build.as_ref(), round, &outcomes)?;
    }
    Ok(())
}
