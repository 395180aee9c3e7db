//! `bbq-scenarios backlog`: fills a queue, restarts the server, and drains the queue.
//!
//! It reports throughput, restart time, memory and disk use. It always spawns its own server.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use bbq_cli::GlobalArgs;
use bbq_cli::argument::integer;
use bbq_cli::bench::report::Report;
use bbq_cli::bench::target::BenchServer;
use bbq_cli::bench::{BenchDurability, TargetArgs};
use bbq_cli::output::Output;
use bbq_client::{Client, Message, PublisherOptions};
use bbq_os::platform;
use clap::{Args, ValueEnum};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;
use tokio::time::Instant;

/// Fill a queue, restart the server, drain the queue
#[derive(Debug, Args)]
pub(super) struct Backlog {
    /// The number of messages
    #[arg(long, default_value_t = 1_000_000, value_parser = integer::<u64>(1..=u64::MAX),
        allow_negative_numbers = true)]
    messages: u64,
    /// The size of each body in bytes
    #[arg(long, default_value_t = 256, value_parser = integer::<u32>(0..=4 << 20),
        allow_negative_numbers = true)]
    size: u32,
    /// The kind of message bodies
    #[arg(long, value_enum, default_value_t = BodyKind::Text)]
    bodies: BodyKind,
    /// Restart with SIGKILL instead of SIGTERM
    #[arg(long)]
    kill: bool,
}

const QUEUE: &str = "backlog";

/// The kind of message bodies. It matters because the server compresses them on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum BodyKind {
    /// JSON orders with varying content
    Text,
    /// Random bytes, which are incompressible
    Random,
}

impl Backlog {
    #[expect(clippy::cast_precision_loss, reason = "approximate statistics")]
    pub(super) async fn run(&self, global: &GlobalArgs, output: &mut Output) -> Result<()> {
        let target_args = TargetArgs { spawn: true, durability: BenchDurability::Synced };
        let mut target =
            BenchServer::open(&crate::server_binary()?, &target_args, global, Vec::new()).await?;
        let client = target.connect().await?;
        target.create_queue(&client, QUEUE).await?;
        let messages = self.messages as f64;
        let mut report = Report::default();
        report.add("messages", messages, "");

        let started = Instant::now();
        self.fill(&client).await?;
        report.add("fill_per_s", messages / started.elapsed().as_secs_f64(), "msg/s confirmed");
        report.add("filled_rss_mib", rss_mib(&target), "MiB");
        let disk = target.data_dir().map_or(0, |data| allocated_bytes(&data));
        report.add("disk_per_payload", disk as f64 / (messages * f64::from(self.size.max(1))), "x");
        drop(client);

        let started = Instant::now();
        target.restart(if self.kill { Signal::KILL } else { Signal::TERM }).await?;
        let client = target.connect().await?;
        let stats = client.get_queue(QUEUE).await?.stats.unwrap_or_default();
        report.add("restart_s", started.elapsed().as_secs_f64(), "s, from the signal to the first response");
        if stats.ready != self.messages {
            bail!("found {} messages after the restart, expected {}", stats.ready, self.messages);
        }
        report.add("restarted_rss_mib", rss_mib(&target), "MiB");

        let started = Instant::now();
        self.drain(&client).await?;
        report.add("drain_per_s", messages / started.elapsed().as_secs_f64(), "msg/s acked");
        report.add("drained_rss_mib", rss_mib(&target), "MiB");
        target.shut_down().await?;
        output.print_result(report.text(), &report.json())
    }

    async fn fill(&self, client: &Client) -> Result<()> {
        let options = PublisherOptions { calls_in_flight: 4, ..PublisherOptions::default() };
        let publisher = client.publisher_with(QUEUE, options);
        let mut random = SmallRng::seed_from_u64(1);
        for number in 0..self.messages {
            // `flush` reports any error.
            drop(publisher.publish(Message::new(self.generate_body(number, &mut random))).await);
        }
        Ok(publisher.flush().await?)
    }

    fn generate_body(&self, number: u64, random: &mut SmallRng) -> Vec<u8> {
        let size = usize::try_from(self.size).unwrap_or(0);
        let mut body = Vec::with_capacity(size + 256);
        match self.bodies {
            BodyKind::Random => {
                body.resize(size, 0);
                random.fill(&mut body[..]);
            }
            BodyKind::Text => {
                while body.len() < size {
                    let (id, customer, cents): (u128, u32, u16) = random.random();
                    let order = format!(
                        concat!(
                            r#"{{"order_id":"{:032x}","number":{},"customer_id":{},"currency":"EUR","#,
                            r#""amount_cents":{},"items":[{{"sku":"A-{}","quantity":{}}}],"#,
                            r#""status":"created"}}"#,
                        ),
                        id,
                        number,
                        customer,
                        cents,
                        cents % 977,
                        1 + cents % 5,
                    );
                    body.extend_from_slice(order.as_bytes());
                }
                body.truncate(size);
            }
        }
        body
    }

    async fn drain(&self, client: &Client) -> Result<()> {
        let mut stream = client.subscribe(QUEUE).max_in_flight(10_000).auto_extend(false).start().await?;
        for _ in 0..self.messages {
            stream.next().await.context("the stream ended")??.ack_later();
        }
        stream.close().await;
        Ok(())
    }
}

#[expect(clippy::cast_precision_loss, reason = "approximate statistics")]
fn rss_mib(target: &BenchServer) -> f64 {
    let kib = target.pid().and_then(|pid| platform::process_usage(pid).resident_kib);
    kib.unwrap_or_default() as f64 / 1024.0
}

/// The bytes that the file system has allocated for a directory tree.
fn allocated_bytes(directory: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
        .map(
            |(path, metadata)| {
                if metadata.is_dir() { allocated_bytes(&path) } else { metadata.blocks() * 512 }
            },
        )
        .sum()
}
