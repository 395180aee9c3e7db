//! The command-line flags, and the workloads and programs that they select.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Parser;

use crate::case::{Case, Publishing, Workload};
use crate::system::{Nodes, System};

/// The packages in [`Settings::servers`], as lines of `name=version`.
const PACKAGES: &str = include_str!("../../servers.txt");
/// The Go module of NATS's server, as `path@version`.
const NATS_MODULE: &str = include_str!("../../nats.txt");

/// The directory of the project's own pages.
const PUBLISHED_DIRECTORY: &str = "docs";

/// The flags.
#[derive(Clone, Debug, Parser)]
#[command(about = "BBQ and other queues under the same workload, side by side", version)]
pub struct Settings {
    /// How long the producers publish in a run
    #[arg(long, default_value_t = 30.0, value_parser = seconds)]
    pub seconds: f64,
    /// Messages a second in all, in paced runs
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rate: u32,
    /// The messages that wait in the queue throughout the case backlog
    #[arg(long, default_value_t = 5_000_000)]
    pub backlog: u64,
    /// Publishes in flight for each producer, in the cases awaited and single; at most --window
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=1000))]
    calls: u16,
    /// Producers, each with a connection of its own
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub producers: u32,
    /// Consumers, each with a connection of its own
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub consumers: u32,
    /// Unconfirmed messages of each producer, unacked ones of each consumer
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub window: u16,
    /// How often all systems are measured in turn
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=20))]
    pub rounds: u32,
    /// The systems to measure
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "redis,bbq-http2,bbq-http3,nats,nats-default,rabbitmq,postgres"
    )]
    pub only: Vec<System>,
    /// The cases to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "batches,paced,awaited,single")]
    pub cases: Vec<Case>,
    /// Run every system in every case; otherwise all but batches and paced are for BBQ and Redis on one node
    #[arg(long)]
    pub all: bool,
    /// How many nodes each system has, all on this machine
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["1", "3"])]
    pub nodes: Vec<Nodes>,
    /// Adds this round trip between the nodes of a cluster, in milliseconds; leaves out the clusters of other systems
    #[arg(long = "node-rtt-ms", value_name = "MILLISECONDS", value_parser = round_trip)]
    pub node_round_trip: Option<Duration>,
    /// The directory below which every system keeps its data; it must be on a real disk [default: the
    /// temporary one]
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// The program of BBQ
    #[arg(long, default_value = "target/release/bbq")]
    pub bbq: PathBuf,
    /// The directory in which the packages of benches/servers.txt are installed
    #[arg(long)]
    pub servers: PathBuf,
    /// The file to write, with its chart beside it; in a page of docs/, only a marked section is replaced, and
    /// the binary's commit must be known
    #[arg(long, default_value = "docs/reference/performance.md")]
    pub out: PathBuf,
}

impl Settings {
    /// The directory below which every system keeps its data.
    pub fn directory(&self) -> PathBuf {
        self.dir.clone().unwrap_or_else(std::env::temp_dir)
    }

    /// Whether the results go into the project's own documentation.
    pub fn is_published(&self) -> bool {
        self.out.starts_with(PUBLISHED_DIRECTORY)
    }

    /// Whether the flags ask for this row.
    pub fn asks_for(&self, system: System, nodes: Nodes, case: Case) -> bool {
        system.runs_with(nodes)
            && (nodes == Nodes::One || system.is_bbq() || self.node_round_trip.is_none())
            && self.nodes.contains(&nodes)
            && (self.all || case.includes(system, nodes))
            && self.only.contains(&system)
            && self.cases.contains(&case)
    }

    /// Single calls in flight for each producer.
    fn calls_in_flight(&self) -> u16 {
        self.calls.min(self.window)
    }

    /// The workload of `case`.
    pub fn workload(&self, case: Case) -> Workload {
        let Self { producers, consumers, window, .. } = *self;
        let (size, rate, publishing) = match case {
            Case::Batches | Case::Backlog => (1024, None, Publishing::Batches),
            Case::Paced => (1024, Some(self.rate), Publishing::Batches),
            Case::Small => (64, None, Publishing::Batches),
            Case::Large => (64 * 1024, None, Publishing::Batches),
            Case::Awaited => (1024, None, Publishing::Awaited(self.calls_in_flight())),
            Case::Single => (1024, None, Publishing::SingleRequests(self.calls_in_flight())),
        };
        let duration = Duration::from_secs_f64(self.seconds);
        let backlog = if case == Case::Backlog { self.backlog } else { 0 };
        Workload { duration, backlog, rate, size, publishing, producers, consumers, window }
    }

    /// The server program of `system`.
    pub fn program(&self, system: System) -> Result<PathBuf> {
        let program = match system {
            System::BbqHttp3 | System::BbqHttp2 | System::BbqPlain => self.bbq.clone(),
            System::Redis | System::RedisTls => self.servers.join("bin/redis-server"),
            System::Nats | System::NatsDefault => self.servers.join("bin/nats-server"),
            // The script in `bin` changes the working directory first.
            System::Rabbitmq => self.servers.join("lib/rabbitmq/sbin/rabbitmq-server"),
            System::Postgres => self.servers.join("bin/postgres"),
        };
        ensure!(program.is_file(), "{} is missing; `make bench-peers` provides it", program.display());
        Ok(std::path::absolute(program)?)
    }

    /// The version of the server program of `system`.
    pub fn version(&self, system: System) -> Result<String> {
        let package = match system {
            System::Redis | System::RedisTls => "redis-server=",
            System::Nats | System::NatsDefault => {
                let (_, version) = NATS_MODULE.trim().split_once("@v").context("nats.txt has no version")?;
                return Ok(version.to_owned());
            }
            System::Rabbitmq => "rabbitmq-server=",
            System::Postgres => "postgresql=",
            System::BbqHttp3 | System::BbqHttp2 | System::BbqPlain => {
                let output = Command::new(self.program(system)?).arg("--version").output()?;
                let line = String::from_utf8(output.stdout)?;
                return Ok(line.split_whitespace().nth(1).context("bbq prints no version")?.to_owned());
            }
        };
        let version = PACKAGES.lines().find_map(|line| line.strip_prefix(package));
        Ok(version.context("servers.txt does not list the package")?.to_owned())
    }
}

/// The command that repeats a run with `arguments`. It leaves out the paths that differ between machines.
pub fn command(mut arguments: impl Iterator<Item = String>) -> String {
    const PATHS: [&str; 3] = ["--dir", "--bbq", "--servers"];
    let mut flags = Vec::new();
    while let Some(argument) = arguments.next() {
        if PATHS.contains(&argument.as_str()) {
            arguments.next();
        } else if !PATHS.iter().any(|path| argument.starts_with(path)) {
            flags.push(argument);
        }
    }
    let mut command = "make bench-peers".to_owned();
    if let Some(delay) = fsync_delay_ms() {
        command += &format!(" FSYNC_DELAY_MS={delay}");
    }
    if !flags.is_empty() {
        command += &format!(" PEERS='{}'", flags.join(" "));
    }
    command
}

/// The delay that `benches/run` adds to every fsync, if any.
pub fn fsync_delay_ms() -> Option<String> {
    std::env::var("FSYNC_DELAY_MS").ok().filter(|delay| !delay.is_empty())
}

fn round_trip(text: &str) -> Result<Duration> {
    let milliseconds: f64 = text.parse()?;
    ensure!((0.1..=200.0).contains(&milliseconds), "give 0.1 to 200 milliseconds");
    Ok(Duration::from_secs_f64(milliseconds / 1000.0))
}

fn seconds(text: &str) -> Result<f64> {
    let seconds = text.parse()?;
    ensure!((0.01..=3600.0).contains(&seconds), "give 0.01 to 3600 seconds");
    Ok(seconds)
}
