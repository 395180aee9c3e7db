//! The default benchmark: producers and consumers run concurrently, each on its own connection.
//!
//! It reports confirmed and end-to-end throughput, latency percentiles and resource usage, and fails if any
//! message is missing or left over.
//!
//! Invariant: only messages of this run are acked. Any other message ends the run, and returns to the queue.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bbq_client::{Client, Message, PublisherOptions, Subscription};
use bytes::{BufMut as _, BytesMut};
use clap::Args;
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::report::{Report, Usage, latency_histogram};
use super::target::{BenchServer, TargetArgs};
use crate::argument::{integer, positive_number, size_within};
use crate::global_args::GlobalArgs;
use crate::output::Output;

/// The size of the send timestamp at the start of every body.
const TIMESTAMP_BYTES: usize = 8;
/// The size of a shared buffer of random bytes. Bodies are slices of it, so they are incompressible and cheap
/// to build.
const RANDOM_BUFFER_BYTES: usize = 4 << 20;
/// How long consumers may take to finish after the last publish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Args)]
pub(super) struct Workload {
    /// The queue to create; one that exists is used only if an earlier run has created it and left it empty
    #[arg(long, default_value = "bench")]
    queue: String,
    /// The total number of messages
    #[arg(long, default_value_t = 200_000, value_parser = integer::<u64>(1..=u64::MAX),
        allow_negative_numbers = true)]
    messages: u64,
    /// The size of each body in bytes, at least 8
    #[arg(long, default_value_t = 1024, value_parser = size_within(8..=4 << 20),
        allow_negative_numbers = true)]
    size: u32,
    /// The number of producers, each with its own connection
    #[arg(long, default_value_t = 4, value_parser = integer::<u32>(1..=1000), allow_negative_numbers = true)]
    producers: u32,
    /// The number of consumers, each with its own connection
    #[arg(long, default_value_t = 4, value_parser = integer::<u32>(1..=1000), allow_negative_numbers = true)]
    consumers: u32,
    /// The maximum number of unconfirmed messages per producer, and of unacked messages per consumer
    #[arg(long, default_value_t = 256, value_parser = integer::<u32>(1..=10_000),
        allow_negative_numbers = true)]
    window: u32,
    /// The total number of messages per second [default: unlimited]
    #[arg(long, value_parser = positive_number, allow_negative_numbers = true)]
    rate: Option<f64>,
    /// The maximum number of messages per Publish call [default: as many as the window allows]
    #[arg(long, value_parser = integer::<u32>(1..=10_000), allow_negative_numbers = true)]
    batch: Option<u32>,
    /// The maximum number of concurrent Publish calls per producer
    #[arg(long, default_value_t = 1, value_parser = integer::<u32>(1..=1000), allow_negative_numbers = true)]
    calls: u32,
    /// Publish like an application's request handlers: each producer has this many tasks, which publish one
    /// message and await its confirmation [default: one task, with a pipelining publisher]
    #[arg(long, value_parser = integer::<u32>(1..=10_000), allow_negative_numbers = true,
        conflicts_with_all = ["batch", "calls"])]
    tasks: Option<u32>,
    /// Give each message a unique, random id, so that the server keeps its outcome
    #[arg(long)]
    ids: bool,
}

/// The state that all producers and consumers share.
struct BenchRun {
    queue: String,
    total: u64,
    random_bytes: Vec<u8>,
    started: Instant,
    /// A random number that is added to each send timestamp, so that no other body has a plausible one.
    timestamp_base: u64,
    received_count: AtomicU64,
    has_foreign_message: AtomicBool,
    /// Makes each consumer exit once it is idle.
    ended: CancellationToken,
    bar: ProgressBar,
}

struct Measurement {
    publish_time: Duration,
    delivery_time: Duration,
    latencies: Histogram<u64>,
}

impl Workload {
    pub(super) async fn run(
        &self,
        target_args: &TargetArgs,
        global: &GlobalArgs,
        output: &mut Output,
    ) -> Result<()> {
        if self.rate.is_some_and(|rate| rate.is_nan() || rate <= 0.0) {
            bail!("--rate must be above 0");
        }
        let program = std::env::current_exe().context("cannot find the path of this executable")?;
        let target = BenchServer::open(&program, target_args, global, Vec::new()).await?;
        let admin = target.connect().await?;
        target.create_queue(&admin, &self.queue).await?;
        let before = Usage::sample(&target).await?;
        let outcome = self.measure(&target).await?;
        let usage = Usage::sample(&target).await?.since(before);
        let stats = admin.get_queue(&self.queue).await?.stats.unwrap_or_default();
        if stats.ready + stats.leased > 0 {
            bail!("{} messages are left in queue {}", stats.ready + stats.leased, self.queue);
        }
        target.shut_down().await?;
        let report = self.build_report(&outcome, usage);
        output.print_result(report.text(), &report.json())
    }

    #[expect(clippy::cast_precision_loss, reason = "approximate statistics")]
    fn build_report(&self, outcome: &Measurement, usage: Usage) -> Report {
        let messages = self.messages as f64;
        let mut report = Report::default();
        report.add("messages", messages, "");
        report.add("publish_per_s", messages / outcome.publish_time.as_secs_f64(), "msg/s confirmed");
        report.add("end_to_end_per_s", messages / outcome.delivery_time.as_secs_f64(), "msg/s acked");
        report.add_percentiles("", &outcome.latencies);
        report.add_usage(usage, messages);
        report
    }

    async fn measure(&self, target: &BenchServer) -> Result<Measurement> {
        let mut random_bytes = vec![0; RANDOM_BUFFER_BYTES + usize::try_from(self.size)?];
        rand::fill(&mut random_bytes[..]);
        let run = Arc::new(BenchRun {
            queue: self.queue.clone(),
            total: self.messages,
            random_bytes,
            started: Instant::now(),
            received_count: AtomicU64::new(0),
            timestamp_base: rand::random(),
            has_foreign_message: AtomicBool::new(false),
            ended: CancellationToken::new(),
            bar: progress_bar(self.messages),
        });
        let mut consumers = JoinSet::new();
        let mut connections = Vec::new();
        for _ in 0..self.consumers {
            let client = target.connect().await?;
            let builder = client.subscribe(&self.queue).max_in_flight(self.window);
            let subscription = builder.max_in_flight_bytes(256 << 20).auto_extend(false).start().await?;
            consumers.spawn(consume(Arc::clone(&run), subscription));
            connections.push(client);
        }
        let mut clients = Vec::new();
        for _ in 0..self.producers {
            clients.push(target.connect().await?);
        }
        // The time spent connecting does not count.
        let started = run.started.elapsed();
        let mut producers = JoinSet::new();
        for (index, client) in (0..).zip(clients) {
            let Some(tasks) = self.tasks else {
                let producer = self.producer(&run, index, self.producers);
                producers.spawn(publish_pipelined(producer, client, self.publisher_options()));
                continue;
            };
            for task in 0..tasks {
                let producer = self.producer(&run, index * tasks + task, self.producers * tasks);
                producers.spawn(publish_awaited(producer, client.clone()));
            }
        }
        join_tasks(&mut producers, |()| {}).await?;
        let publish_time = run.started.elapsed() - started;
        let mut all_latencies = latency_histogram();
        let drain = tokio::time::timeout(
            DRAIN_TIMEOUT,
            join_tasks(&mut consumers, |latencies| _ = all_latencies.add(latencies)),
        );
        drain.await.context("timed out waiting for the remaining messages")??;
        let delivery_time = run.started.elapsed() - started;
        futures_util::future::join_all(connections.iter().map(Client::close)).await;
        run.bar.finish_and_clear();
        if run.has_foreign_message.load(Ordering::Relaxed) {
            bail!(
                "another program publishes to queue {}; its messages are still there, perhaps with some of the \
                 benchmark's. Give --queue a name that nothing else uses",
                self.queue
            );
        }
        Ok(Measurement { publish_time, delivery_time, latencies: all_latencies })
    }

    /// Producer number `index` of `count`.
    fn producer(&self, run: &Arc<BenchRun>, index: u32, count: u32) -> Producer {
        Producer {
            run: Arc::clone(run),
            messages_left: even_share(self.messages, count.into(), index.into()),
            size: usize::try_from(self.size).unwrap_or(TIMESTAMP_BYTES),
            has_ids: self.ids,
            random: SmallRng::seed_from_u64(rand::random()),
            pacer: Pacer::new(self.rate, index, count),
        }
    }

    fn publisher_options(&self) -> PublisherOptions {
        let defaults = PublisherOptions::default();
        let batch =
            self.batch.map_or(defaults.call_messages_max, |batch| usize::try_from(batch).unwrap_or(1));
        PublisherOptions {
            call_messages_max: batch,
            calls_in_flight: usize::try_from(self.calls).unwrap_or(1),
            unconfirmed_max: self.window,
            ..defaults
        }
    }
}

async fn join_tasks<T: 'static>(tasks: &mut JoinSet<Result<T>>, mut on_result: impl FnMut(T)) -> Result<()> {
    while let Some(joined) = tasks.join_next().await {
        on_result(joined.context("a task failed")??);
    }
    Ok(())
}

/// The size of part `index` when `total` is split evenly into `parts`.
fn even_share(total: u64, parts: u64, index: u64) -> u64 {
    total / parts + u64::from(index < total % parts)
}

/// The source of one task's messages.
struct Producer {
    run: Arc<BenchRun>,
    messages_left: u64,
    size: usize,
    has_ids: bool,
    random: SmallRng,
    pacer: Pacer,
}

impl Producer {
    /// Waits until the next message is due. `None` after the last.
    async fn next(&mut self) -> Option<Message> {
        if self.run.has_foreign_message.load(Ordering::Relaxed) {
            return None;
        }
        self.messages_left = self.messages_left.checked_sub(1)?;
        self.pacer.wait_until_due().await;
        let mut body = BytesMut::with_capacity(self.size);
        body.put_u64(self.run.now_us().wrapping_add(self.run.timestamp_base));
        let offset = self.random.random_range(0..RANDOM_BUFFER_BYTES);
        body.put_slice(&self.run.random_bytes[offset..offset + self.size - TIMESTAMP_BYTES]);
        let id = if self.has_ids { format!("{:032x}", self.random.random::<u128>()) } else { String::new() };
        Some(Message::new(body.freeze()).id(id))
    }
}

async fn publish_awaited(mut producer: Producer, client: Client) -> Result<()> {
    while let Some(message) = producer.next().await {
        client.publish(&producer.run.queue, message).await?;
    }
    Ok(())
}

async fn publish_pipelined(mut producer: Producer, client: Client, options: PublisherOptions) -> Result<()> {
    let publisher = client.publisher_with(&producer.run.queue, options);
    while let Some(message) = producer.next().await {
        // The next `publish`, or the flush, returns a failure.
        drop(publisher.publish(message).await?);
    }
    Ok(publisher.flush().await?)
}

async fn consume(run: Arc<BenchRun>, mut subscription: Subscription) -> Result<Histogram<u64>> {
    let mut latencies = latency_histogram();
    loop {
        let delivery = tokio::select! {
            biased;
            delivery = subscription.next() => delivery,
            () = run.ended.cancelled() => break,
        };
        let delivery = delivery.context("the stream ended")??;
        let Some(latency_us) = run.latency_us(delivery.body()) else {
            run.has_foreign_message.store(true, Ordering::Relaxed);
            run.ended.cancel();
            // Closing the subscription returns the message, and counts no attempt.
            break;
        };
        latencies.saturating_record(latency_us.max(1));
        delivery.ack_later();
        run.bar.inc(1);
        if run.received_count.fetch_add(1, Ordering::Relaxed) + 1 >= run.total {
            run.ended.cancel();
            break;
        }
    }
    subscription.close().await;
    Ok(latencies)
}

impl BenchRun {
    fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// The time since `body` was sent. `None` if this run has not sent it.
    fn latency_us(&self, body: &[u8]) -> Option<u64> {
        let sent_at_us = u64::from_be_bytes(*body.first_chunk()?).wrapping_sub(self.timestamp_base);
        self.now_us().checked_sub(sent_at_us)
    }
}

/// Returns a progress bar, hidden unless standard error is a terminal.
fn progress_bar(total: u64) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} {per_sec} {eta}");
    ProgressBar::new(total).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// The send schedule of one producer. It is fixed in advance, so slow sends do not lower the rate.
pub(super) struct Pacer {
    started: Instant,
    interval: Option<Duration>,
    sent: u32,
}

impl Pacer {
    /// `rate` is the total messages per second of all `producers`; `None` means unlimited. Producers are
    /// staggered by `index`, so that they do not all send at the same instant.
    pub(super) fn new(rate: Option<f64>, index: u32, producers: u32) -> Self {
        let gap = rate.map(|rate| Duration::from_secs_f64(1.0 / rate));
        let started = Instant::now() + gap.unwrap_or_default() * index;
        Self { started, interval: gap.map(|gap| gap * producers), sent: 0 }
    }

    /// Waits until the next message is due. A producer that has fallen behind catches up.
    pub(super) async fn wait_until_due(&mut self) {
        if let Some(interval) = self.interval {
            sleep_until(self.started + interval * self.sent).await;
            self.sent += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn producers_are_staggered() {
        let began = Instant::now();
        let mut pacers = [0, 1, 2].map(|index| Pacer::new(Some(100.0), index, 3));
        for turn in 0..6 {
            pacers[turn % 3].wait_until_due().await;
            assert_eq!(began.elapsed().as_millis(), 10 * turn as u128);
        }
    }
}
