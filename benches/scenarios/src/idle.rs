//! `bbq-scenarios idle`: the server's CPU time for workers that do nothing, each on a connection of its own.
//!
//! It measures twice: while the workers wait for a message, and while each holds one. Both figures include
//! heartbeats, keep-alives and probes. It always spawns its own server, which inherits settings from the
//! environment, so a second run with a long `BBQ_QUIC__PROBE_INTERVAL_MS` shows what probing costs.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bbq_cli::GlobalArgs;
use bbq_cli::argument::{duration, integer};
use bbq_cli::bench::report::{Report, Usage};
use bbq_cli::bench::target::BenchServer;
use bbq_cli::bench::{BenchDurability, TargetArgs};
use bbq_cli::output::Output;
use bbq_client::{Client, Message, Subscription};
use clap::Args;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::{Instant, sleep, timeout};

const QUEUE: &str = "idle";
const LEASE: Duration = Duration::from_secs(600);
/// How many workers connect at the same time.
const HANDSHAKES: usize = 32;
/// The descriptors that the benchmark and the server need besides the workers' sockets.
const OTHER_DESCRIPTORS: u64 = 256;
/// The server's `memory` is this, plus 1 MiB for each worker, which makes its connection limit high enough.
const MEMORY_BASE_MIB: u32 = 256;
/// How long to wait for a delivery before the message counts as lost.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Measure the server's CPU time for idle workers, without and with a lease
#[derive(Debug, Args)]
pub(super) struct Idle {
    /// The number of workers, each with its own connection
    #[arg(long, default_value_t = 10_000, value_parser = integer::<u32>(1..=20_000),
        allow_negative_numbers = true)]
    workers: u32,
    /// The length of each of the two measurements
    #[arg(long, default_value = "30s", value_parser = duration)]
    duration: Duration,
}

impl Idle {
    pub(super) async fn run(&self, global: &GlobalArgs, output: &mut Output) -> Result<()> {
        self.raise_descriptor_limit()?;
        let target_args = TargetArgs { spawn: true, durability: BenchDurability::Synced };
        let memory = format!("memory={}MiB", MEMORY_BASE_MIB + self.workers);
        let target = BenchServer::open(&crate::server_binary()?, &target_args, global, vec![memory]).await?;
        let admin = target.connect().await?;
        target.create_queue(&admin, QUEUE).await?;

        let subscribe = async |_: u32| -> Result<(Client, Subscription)> {
            let client = target.connect().await?;
            let subscription = client.subscribe(QUEUE).max_in_flight(1).lease_duration(LEASE).start().await?;
            Ok((client, subscription))
        };
        let workers = stream::iter(0..self.workers).map(subscribe).buffer_unordered(HANDSHAKES);
        let mut workers: Vec<_> = workers.try_collect().await?;
        let waiting = self.measure(&target, &admin, 0).await?;

        for batch in workers.chunks(1000) {
            admin.publish_all(QUEUE, vec![Message::new("job"); batch.len()]).await?;
        }
        let mut held = Vec::new();
        for (_, subscription) in &mut workers {
            let next = timeout(DELIVERY_TIMEOUT, subscription.next()).await;
            held.push(next.context("a message was not delivered in time")?.context("the stream ended")??);
        }
        let holding = self.measure(&target, &admin, self.workers).await?;

        let mut report = Report::default();
        report.add("workers", f64::from(self.workers), "");
        report.add("without_leases", waiting, "% of a core");
        report.add("with_leases", holding, "% of a core");
        output.print_result(report.text(), &report.json())
    }

    /// The server's share of a core, in percent.
    async fn measure(&self, target: &BenchServer, admin: &Client, leases: u32) -> Result<f64> {
        // MTU discovery and checkpoints go on for a while after the last change.
        sleep(self.duration / 3).await;
        let before = Usage::sample(target).await?;
        let started = Instant::now();
        sleep(self.duration).await;
        let seconds = Usage::sample(target).await?.since(before).server_cpu_s;
        let share = seconds.context("cannot read the server's CPU time")? / started.elapsed().as_secs_f64();
        let stats = admin.get_queue(QUEUE).await?.stats.unwrap_or_default();
        ensure!(
            (stats.consumers, stats.leased) == (u64::from(self.workers), u64::from(leases)),
            "{} workers with {} leases are left, instead of {} with {leases}; try fewer --workers",
            stats.consumers,
            stats.leased,
            self.workers
        );
        Ok(100.0 * share)
    }

    fn raise_descriptor_limit(&self) -> Result<()> {
        let needed = u64::from(self.workers) + OTHER_DESCRIPTORS;
        // Only root may exceed the hard limit.
        let limit = getrlimit(Resource::Nofile).maximum.map(|hard| hard.max(needed));
        setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit }).with_context(|| {
            format!("the workers need {needed} open files; raise `ulimit -Hn`, or use fewer --workers")
        })
    }
}
