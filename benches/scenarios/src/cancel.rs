//! `bbq-scenarios cancel`: the latency from cancelling a stream to the redelivery of all its leased messages.
//!
//! Each round leases messages to one subscription, drops that subscription, and waits for the messages to
//! arrive on a second connection. The first subscription has no session, so dropping it only cancels its
//! stream.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bbq_cli::GlobalArgs;
use bbq_cli::argument::integer;
use bbq_cli::bench::TargetArgs;
use bbq_cli::bench::report::{Report, latency_histogram, micros};
use bbq_cli::bench::target::BenchServer;
use bbq_cli::output::Output;
use bbq_client::proto::{SubscribeRequest, queue_service_client::QueueServiceClient};
use bbq_client::{Client, Message, Subscription};
use clap::Args;
use tokio::time::{Instant, timeout};

/// How long to wait for a delivery before the message counts as lost.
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
    pub(super) async fn run(&self, global: &GlobalArgs, output: &mut Output) -> Result<()> {
        let target =
            BenchServer::open(&crate::server_binary()?, &self.target_args, global, Vec::new()).await?;
        let first_client = target.connect().await?;
        let second_client = target.connect().await?;
        target.create_queue(&first_client, &self.queue).await?;
        let mut cancel_latencies = latency_histogram();
        let mut call_latencies = latency_histogram();
        let mut publish_latencies = latency_histogram();
        for _ in 0..self.rounds {
            cancel_latencies
                .saturating_record(micros(self.measure_round(&first_client, &second_client).await?));
            let started = Instant::now();
            first_client.get_queue(&self.queue).await?;
            call_latencies.saturating_record(micros(started.elapsed()));
            let started = Instant::now();
            first_client.publish(&self.queue, Message::new("x")).await?;
            publish_latencies.saturating_record(micros(started.elapsed()));
            first_client.purge_queue(&self.queue).await?;
        }
        target.shut_down().await?;
        let mut report = Report::default();
        report.add("rounds", f64::from(self.rounds), "");
        report.add_percentiles("", &cancel_latencies);
        // Baselines for the figures above: a round trip, and a round trip with an fsync.
        report.add_percentiles("call_", &call_latencies);
        report.add_percentiles("publish_", &publish_latencies);
        output.print_result(report.text(), &report.json())
    }

    async fn measure_round(&self, first_client: &Client, second_client: &Client) -> Result<Duration> {
        let request =
            SubscribeRequest { queue: self.queue.clone(), max_in_flight: self.held, ..Default::default() };
        let mut holder =
            QueueServiceClient::new(first_client.channel()).subscribe(request).await?.into_inner();
        let messages = (0..self.held).map(|n| Message::new(n.to_string())).collect();
        first_client.publish_all(&self.queue, messages).await?;
        let mut held = 0;
        while held < usize::try_from(self.held)? {
            let response =
                timeout(DELIVERY_TIMEOUT, holder.message()).await.context("no delivery in time")??;
            held += response.context("the stream ended")?.deliveries.len();
        }
        let mut successor = second_client.subscribe(&self.queue).max_in_flight(self.held).start().await?;
        let started = Instant::now();
        drop(holder);
        // The end of a stream counts only for a message that it held alone.
        let attempt = if self.held == 1 { 2 } else { 1 };
        let redeliveries = self.receive_all(&mut successor, attempt).await?;
        let elapsed = started.elapsed();
        for delivery in redeliveries {
            delivery.ack_later();
        }
        successor.close().await;
        Ok(elapsed)
    }

    async fn receive_all(
        &self,
        stream: &mut Subscription,
        attempt: u32,
    ) -> Result<Vec<bbq_client::Delivery>> {
        let mut deliveries = Vec::new();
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
            deliveries.push(delivery);
        }
        Ok(deliveries)
    }
}
