//! `bbq bench cancel`: the latency from cancelling a stream to the redelivery of all its leased messages.
//!
//! Each round leases messages to one subscription, drops it, and waits for them on a second connection.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bbq_client::{Client, Message, Subscription};
use clap::Args;
use tokio::time::{Instant, timeout};

use super::super::Global;
use super::super::argument::integer;
use super::super::output::Output;
use super::TargetArgs;
use super::report::{Report, latencies};
use super::target::BenchServer;

/// A message that is not redelivered within this time counts as lost.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Measure the time from cancelling a stream to the redelivery of its messages
#[derive(Debug, Args)]
pub(super) struct Cancel {
    /// The queue; it is created if missing and must be empty
    #[arg(long, default_value = "bench-cancel")]
    queue: String,
    /// The number of rounds
    #[arg(long, default_value_t = 200, value_parser = integer::<u32>(1..=u32::MAX.into()),
        allow_negative_numbers = true)]
    rounds: u32,
    /// The number of messages leased to the stream
    #[arg(long, default_value_t = 10, value_parser = integer::<u32>(1..=10_000),
        allow_negative_numbers = true)]
    held: u32,
    #[command(flatten)]
    target_args: TargetArgs,
}

impl Cancel {
    pub(super) async fn run(&self, global: &Global, output: &mut Output) -> Result<()> {
        let target = BenchServer::open(&self.target_args, global).await?;
        let (first, second) = (target.connect().await?, target.connect().await?);
        target.queue(&first, &self.queue).await?;
        let (mut cancels, mut calls, mut publishes) = (latencies(), latencies(), latencies());
        for _ in 0..self.rounds {
            cancels.saturating_record(micros(self.round(&first, &second).await?));
            let started = Instant::now();
            first.get_queue(&self.queue).await?;
            calls.saturating_record(micros(started.elapsed()));
            let started = Instant::now();
            first.publish(&self.queue, Message::new("x")).await?;
            publishes.saturating_record(micros(started.elapsed()));
            first.purge_queue(&self.queue).await?;
        }
        target.finish().await?;
        let mut report = Report::default();
        report.add("rounds", f64::from(self.rounds), "");
        report.percentiles("", &cancels);
        // Baselines for the figures above: a round trip, and a round trip with an fsync.
        report.percentiles("call_", &calls);
        report.percentiles("publish_", &publishes);
        output.record(report.text(), &report.json())
    }

    async fn round(&self, first: &Client, second: &Client) -> Result<Duration> {
        let mut holder = first.subscribe(&self.queue).max_in_flight(self.held).start().await?;
        let messages = (0..self.held).map(|n| Message::new(n.to_string())).collect();
        first.publish_all(&self.queue, messages).await?;
        let held = self.take(&mut holder, 1).await?;
        let mut waiting = second.subscribe(&self.queue).max_in_flight(self.held).start().await?;
        let started = Instant::now();
        drop(holder);
        let back = self.take(&mut waiting, 2).await?;
        let took = started.elapsed();
        drop(held);
        for delivery in back {
            delivery.ack_later();
        }
        waiting.close().await;
        Ok(took)
    }

    async fn take(&self, stream: &mut Subscription, attempt: u32) -> Result<Vec<bbq_client::Delivery>> {
        let mut taken = Vec::new();
        for _ in 0..self.held {
            let delivery = timeout(DELIVERY_TIMEOUT, stream.next())
                .await
                .context("a message was not delivered in time")?;
            let delivery = delivery.context("the stream ended")??;
            if delivery.attempt() != attempt {
                bail!(
                    "message {} arrived as attempt {}, expected {attempt}",
                    delivery.sequence(),
                    delivery.attempt()
                );
            }
            taken.push(delivery);
        }
        Ok(taken)
    }
}

fn micros(took: Duration) -> u64 {
    u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1)
}
