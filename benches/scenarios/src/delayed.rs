//! `bbq-scenarios delayed`: fills a queue with messages that are due in random order, kills and restarts the
//! server, and consumes the messages as they fall due.
//!
//! It reports the server's peak memory, the restart time and how late the messages arrive. It always spawns
//! its own server. Each body starts with the message's due time, in milliseconds since the run began.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bbq_cli::GlobalArgs;
use bbq_cli::argument::{duration, integer};
use bbq_cli::bench::report::{Report, latency_histogram, micros};
use bbq_cli::bench::target::BenchServer;
use bbq_cli::bench::{BenchDurability, TargetArgs};
use bbq_cli::output::Output;
use bbq_client::{Client, Delivery, Message, Nack, PublisherOptions};
use bbq_os::platform;
use clap::Args;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;
use tokio::time::Instant;

/// Fill a queue with delayed messages, kill the server, consume them as they fall due
#[derive(Debug, Args)]
pub(super) struct Delayed {
    /// The number of messages
    #[arg(long, default_value_t = 10_000_000, value_parser = integer::<u64>(1..=u64::MAX),
        allow_negative_numbers = true)]
    messages: u64,
    /// The size of each body in bytes
    #[arg(long, default_value_t = 100, value_parser = integer::<usize>(8..=4 << 20),
        allow_negative_numbers = true)]
    size: usize,
    /// When the first message is due, counted from the start. Filling and restarting must be done by then
    #[arg(long, default_value = "4m", value_parser = duration)]
    start: Duration,
    /// The time over which the due times are spread
    #[arg(long, default_value = "30m", value_parser = duration)]
    window: Duration,
    /// Consume only the messages that are due in this first part of the window
    #[arg(long, value_parser = duration)]
    consume: Option<Duration>,
    /// Delay the messages by nacking them with an error text, instead of publishing them with a delay
    #[arg(long)]
    retries: bool,
    /// The server's setting `memory`
    #[arg(long, default_value = "256MiB")]
    memory: String,
}

const QUEUE: &str = "delayed";
const ERROR_TEXT: &str = "POST https://payments.example.com/v2/charges failed: 503 Service Unavailable";
/// How many retries get the same due time, so that their nacks share a call.
const RETRY_BATCH: u64 = 100;

impl Delayed {
    #[expect(clippy::cast_precision_loss, reason = "approximate statistics")]
    pub(super) async fn run(&self, global: &GlobalArgs, output: &mut Output) -> Result<()> {
        let target_args = TargetArgs { spawn: true, durability: BenchDurability::Synced };
        let settings = vec![format!("memory={}", self.memory)];
        let mut target = BenchServer::open(&crate::server_binary()?, &target_args, global, settings).await?;
        let client = target.connect().await?;
        target.create_queue(&client, QUEUE).await?;
        let mut report = Report::default();
        report.add("messages", self.messages as f64, "");

        let origin = Instant::now();
        let expected = self.fill(&client, origin).await?;
        if self.retries {
            self.fail_all(&client, origin).await?;
        }
        report.add("fill_per_s", self.messages as f64 / origin.elapsed().as_secs_f64(), "msg/s");
        report.add("filling_peak_mib", peak_mib(&target), "MiB");
        drop(client);

        let started = Instant::now();
        target.restart(Signal::KILL).await?;
        let client = target.connect().await?;
        let stats = client.get_queue(QUEUE).await?.stats.unwrap_or_default();
        report.add("restart_s", started.elapsed().as_secs_f64(), "s, from SIGKILL to the first response");
        report.add("restart_peak_mib", peak_mib(&target), "MiB");
        self.check_not_due(origin)?;
        if stats.scheduled != self.messages {
            bail!("found {} delayed messages after the restart, expected {}", stats.scheduled, self.messages);
        }

        let lateness = self.consume(&client, origin, expected).await?;
        report.add("consumed", expected as f64, "");
        report.add_percentiles("late_", &lateness);
        report.add("consuming_peak_mib", peak_mib(&target), "MiB");
        target.shut_down().await?;
        output.print_result(report.text(), &report.json())
    }

    fn check_not_due(&self, origin: Instant) -> Result<()> {
        if origin.elapsed() >= self.start {
            bail!("the first messages are due before the queue is ready for the consumer; raise --start");
        }
        Ok(())
    }

    fn is_consumed(&self, due: Duration) -> bool {
        self.consume.is_none_or(|consume| due < self.start + consume)
    }

    /// Publishes the messages, and returns how many of them are to be consumed.
    async fn fill(&self, client: &Client, origin: Instant) -> Result<u64> {
        let options = PublisherOptions { calls_in_flight: 4, ..PublisherOptions::default() };
        let publisher = client.publisher_with(QUEUE, options);
        let mut random = SmallRng::seed_from_u64(1);
        let mut due = self.start;
        let mut expected = 0;
        for number in 0..self.messages {
            if !self.retries || number.is_multiple_of(RETRY_BATCH) {
                due = self.start + self.window.mul_f64(random.random());
            }
            let due_ms = u64::try_from(due.as_millis())?;
            expected += u64::from(self.is_consumed(due));
            let mut body = vec![0; self.size];
            random.fill(&mut body[..]);
            body[..8].copy_from_slice(&due_ms.to_be_bytes());
            self.check_not_due(origin)?;
            let message = Message::new(body);
            let message = if self.retries { message } else { message.delay(time_until(origin, due)) };
            // `flush` reports any error.
            drop(publisher.publish(message).await);
        }
        publisher.flush().await?;
        Ok(expected)
    }

    /// Nacks each message once, so that it returns at its due time.
    async fn fail_all(&self, client: &Client, origin: Instant) -> Result<()> {
        let mut stream = client.subscribe(QUEUE).max_in_flight(2000).auto_extend(false).start().await?;
        let mut last = (Duration::ZERO, Nack::default());
        for _ in 0..self.messages {
            let delivery = stream.next().await.context("the stream ended")??;
            self.check_not_due(origin)?;
            let due = due_of(&delivery)?;
            if due != last.0 {
                last = (due, Nack { reason: ERROR_TEXT.into(), ..Nack::after(time_until(origin, due)) });
            }
            delivery.nack_later(last.1.clone());
        }
        stream.close().await;
        Ok(())
    }

    /// Acks messages until `expected` of those to be consumed have arrived, and returns their lateness.
    async fn consume(&self, client: &Client, origin: Instant, expected: u64) -> Result<Histogram<u64>> {
        let mut stream = client.subscribe(QUEUE).max_in_flight(5000).auto_extend(false).start().await?;
        let mut lateness = latency_histogram();
        while lateness.len() < expected {
            let delivery = stream.next().await.context("the stream ended")??;
            let due = due_of(&delivery)?;
            if self.is_consumed(due) {
                // The server counts a delay from when the call reaches it, not from when it was computed.
                let published = delivery.published_at().filter(|_| !self.retries);
                let late = match published.zip(delivery.message().delay) {
                    Some((published, delay)) => (published + delay).elapsed().unwrap_or_default(),
                    None => origin.elapsed().saturating_sub(due),
                };
                lateness.saturating_record(micros(late));
            }
            delivery.ack_later();
        }
        stream.close().await;
        Ok(lateness)
    }
}

/// The time that remains until `due`, in whole milliseconds.
fn time_until(origin: Instant, due: Duration) -> Duration {
    let remaining = due.saturating_sub(origin.elapsed());
    Duration::new(remaining.as_secs(), remaining.subsec_millis() * 1_000_000)
}

fn due_of(delivery: &Delivery) -> Result<Duration> {
    let due_ms = delivery.body().first_chunk().context("a message has no due time")?;
    Ok(Duration::from_millis(u64::from_be_bytes(*due_ms)))
}

/// The most memory that the server has had resident since it started.
#[expect(clippy::cast_precision_loss, reason = "approximate statistics")]
fn peak_mib(target: &BenchServer) -> f64 {
    let kib = target.pid().and_then(|pid| platform::process_usage(pid).peak_resident_kib);
    kib.unwrap_or_default() as f64 / 1024.0
}
