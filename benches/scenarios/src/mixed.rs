//! `bbq-scenarios mixed`: the latency of small publishes beside large uploads on the same connection.
//!
//! The small publishes start at a fixed rate, whether or not earlier ones have been confirmed, so a stall
//! counts for every publish that it delays. All messages expire soon, so nothing piles up in the queue.

use std::cell::Cell;
use std::time::Duration;

use anyhow::Result;
use bbq_cli::GlobalArgs;
use bbq_cli::argument::integer;
use bbq_cli::bench::TargetArgs;
use bbq_cli::bench::report::{Report, latency_histogram, micros};
use bbq_cli::bench::target::BenchServer;
use bbq_cli::output::Output;
use bbq_client::{Client, Message};
use bbq_types::notation::duration;
use bytes::Bytes;
use clap::Args;
use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval};

const SMALL_BODY: &[u8] = &[b'x'; 100];
const SMALL_INTERVAL: Duration = Duration::from_millis(20);
/// On a link with heavy loss, an upload takes longer than the default deadline.
const DEADLINE: Duration = Duration::from_secs(600);
const TIME_TO_LIVE: Duration = Duration::from_secs(1);

/// Measure small publishes beside large uploads on the same connection
#[derive(Debug, Args)]
pub(super) struct Mixed {
    /// The queue; it is created if missing and must be empty
    #[arg(long, default_value = "bench-mixed")]
    queue: String,
    /// For how long to start small publishes, 50 per second
    #[arg(long, default_value = "10s", value_parser = duration)]
    duration: Duration,
    /// The number of concurrent uploads; 0 measures the small publishes alone
    #[arg(long, default_value_t = 4, value_parser = integer::<usize>(0..=100), allow_negative_numbers = true)]
    uploads: usize,
    /// The size of each upload in bytes
    #[arg(long, default_value_t = 1 << 20, value_parser = integer::<u32>(1..=4 << 20),
        allow_negative_numbers = true)]
    size: u32,
    #[command(flatten)]
    target_args: TargetArgs,
}

impl Mixed {
    pub(super) async fn run(&self, global: &GlobalArgs, output: &mut Output) -> Result<()> {
        let target =
            BenchServer::open(&crate::server_binary()?, &self.target_args, global, Vec::new()).await?;
        let client = target.connect().await?.with_deadline(DEADLINE);
        target.create_queue(&client, &self.queue).await?;
        let started = Instant::now();
        let confirmed = Cell::new(0);
        let latencies = tokio::select! {
            latencies = self.publish_small(&client) => latencies?,
            Err(error) = self.upload(&client, &confirmed) => return Err(error),
        };
        let megabits = f64::from(confirmed.get()) * f64::from(self.size) * 8e-6;
        let mut report = Report::default();
        report.add("uploads_confirmed", f64::from(confirmed.get()), "");
        report.add("upload_mbit_per_s", megabits / started.elapsed().as_secs_f64(), "Mbit/s");
        report.add_percentiles("small_", &latencies);
        client.purge_queue(&self.queue).await?;
        target.shut_down().await?;
        output.print_result(report.text(), &report.json())
    }

    async fn publish_small(&self, client: &Client) -> Result<Histogram<u64>> {
        let mut ticks = interval(SMALL_INTERVAL);
        let mut calls = JoinSet::new();
        let started = Instant::now();
        while started.elapsed() < self.duration {
            ticks.tick().await;
            let client = client.clone();
            let queue = self.queue.clone();
            let sent_at = Instant::now();
            let message = Message::new(SMALL_BODY).time_to_live(TIME_TO_LIVE);
            calls.spawn(async move { client.publish(&queue, message).await.map(|_| sent_at.elapsed()) });
        }
        let mut latencies = latency_histogram();
        for latency in calls.join_all().await {
            latencies.saturating_record(micros(latency?));
        }
        Ok(latencies)
    }

    /// Uploads until it is dropped, and counts the confirmations.
    async fn upload(&self, client: &Client, confirmed: &Cell<u32>) -> Result<Vec<()>> {
        let mut body = vec![0_u8; self.size.try_into()?];
        rand::fill(&mut body[..]);
        let message = Message::new(Bytes::from(body)).time_to_live(TIME_TO_LIVE);
        let repeat = async |_: usize| -> Result<()> {
            loop {
                client.publish(&self.queue, message.clone()).await?;
                confirmed.set(confirmed.get().saturating_add(1));
            }
        };
        try_join_all((0..self.uploads).map(repeat)).await
    }
}
