//! The workload: producers and consumers, each with a connection of its own.

use std::collections::VecDeque;
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bbq_client::{Client, Message, PublisherOptions, Subscription};
use bytes::{BufMut as _, BytesMut};
use clap::Args;
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::super::Global;
use super::super::argument::{positive, whole};
use super::super::output::Output;
use super::At;
use super::figures::{Figures, times};
use super::pace::Pace;
use super::target::BenchServer;
use super::usage::Usage;

/// Bytes of the sending time, which leads every body.
const STAMP: usize = 8;
/// Bodies are cut from this many random bytes, so that they can't be compressed and cost no time to make.
const NOISE_BYTES: usize = 4 << 20;
/// If nothing arrives for so long, something is wrong.
const STALLED: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Args)]
pub(super) struct Workload {
    /// The queue; made if it is not there, and it must be empty
    #[arg(long, default_value = "bench")]
    queue: String,
    /// How many messages in all
    #[arg(long, default_value_t = 200_000, value_parser = whole::<u64>(1..=u64::MAX), allow_negative_numbers = true)]
    messages: u64,
    /// Bytes of each body, at least 8
    #[arg(long, default_value_t = 1024, value_parser = whole::<u32>(8..=4 << 20), allow_negative_numbers = true)]
    size: u32,
    /// Producers, each with a connection of its own
    #[arg(long, default_value_t = 4, value_parser = whole::<u32>(1..=1000), allow_negative_numbers = true)]
    producers: u32,
    /// Consumers, each with a connection of its own
    #[arg(long, default_value_t = 4, value_parser = whole::<u32>(1..=1000), allow_negative_numbers = true)]
    consumers: u32,
    /// Unconfirmed messages of each producer, unsettled ones of each consumer
    #[arg(long, default_value_t = 256, value_parser = whole::<u32>(1..=10_000), allow_negative_numbers = true)]
    window: u32,
    /// Messages a second in all; as fast as it goes if not given
    #[arg(long, value_parser = positive, allow_negative_numbers = true)]
    rate: Option<f64>,
    /// The most messages of one Publish call [default: what the window allows]
    #[arg(long, value_parser = whole::<u32>(1..=10_000), allow_negative_numbers = true)]
    batch: Option<u32>,
    /// Publish calls in flight for each producer
    #[arg(long, default_value_t = 1, value_parser = whole::<u32>(1..=1000), allow_negative_numbers = true)]
    calls: u32,
}

/// The state that all producers and consumers share.
struct BenchRun {
    queue: String,
    total: u64,
    noise: Vec<u8>,
    started: Instant,
    received: AtomicU64,
    done: Notify,
    bar: ProgressBar,
}

struct Measurement {
    published: Duration,
    delivered: Duration,
    times: Histogram<u64>,
}

impl Workload {
    pub(super) async fn run(&self, at: &At, global: &Global, output: &mut Output) -> Result<()> {
        if self.rate.is_some_and(|rate| rate.is_nan() || rate <= 0.0) {
            bail!("--rate must be above 0");
        }
        let target = BenchServer::reach(at, global).await?;
        let admin = target.connect().await?;
        target.queue(&admin, &self.queue).await?;
        let before = Usage::now(&target).await?;
        let outcome = self.drive(&target).await?;
        let usage = Usage::now(&target).await?.since(before);
        let left = admin.get_queue(&self.queue).await?.stats.unwrap_or_default();
        if left.ready + left.leased > 0 {
            bail!("{} messages are left in queue {}", left.ready + left.leased, self.queue);
        }
        target.finish().await?;
        let figures = self.figures(&outcome, usage);
        output.record(figures.text(), &figures.json())
    }

    #[expect(clippy::cast_precision_loss, reason = "figures for people")]
    fn figures(&self, outcome: &Measurement, usage: Usage) -> Figures {
        let messages = self.messages as f64;
        let mut figures = Figures::default();
        figures.add("messages", messages, "");
        figures.add("publish_per_s", messages / outcome.published.as_secs_f64(), "msg/s confirmed");
        figures.add("end_to_end_per_s", messages / outcome.delivered.as_secs_f64(), "msg/s acked");
        figures.percentiles("", &outcome.times);
        figures.usage(usage, messages);
        figures
    }

    async fn drive(&self, target: &BenchServer) -> Result<Measurement> {
        let mut noise = vec![0; NOISE_BYTES + usize::try_from(self.size)?];
        rand::fill(&mut noise[..]);
        let run = Arc::new(BenchRun {
            queue: self.queue.clone(),
            total: self.messages,
            noise,
            started: Instant::now(),
            received: AtomicU64::new(0),
            done: Notify::new(),
            bar: bar(self.messages),
        });
        let (mut consumers, mut connections) = (JoinSet::new(), Vec::new());
        for _ in 0..self.consumers {
            let client = target.connect().await?;
            let start = client.subscribe(&self.queue).max_in_flight(self.window);
            let subscription = start.max_in_flight_bytes(256 << 20).auto_extend(false).start().await?;
            consumers.spawn(consume(Arc::clone(&run), subscription));
            connections.push(client);
        }
        let mut clients = Vec::new();
        for _ in 0..self.producers {
            clients.push(target.connect().await?);
        }
        // The time spent connecting does not count.
        let begun = run.started.elapsed();
        let mut producers = JoinSet::new();
        for (place, client) in (0..).zip(clients) {
            producers.spawn(produce(Arc::clone(&run), client, self.clone(), place));
        }
        join(&mut producers, |()| {}).await?;
        let published = run.started.elapsed() - begun;
        let mut all = times();
        let waited = tokio::time::timeout(STALLED, join(&mut consumers, |times| _ = all.add(times)));
        waited.await.context("messages are missing")??;
        let delivered = run.started.elapsed() - begun;
        futures_util::future::join_all(connections.iter().map(Client::close)).await;
        run.bar.finish_and_clear();
        Ok(Measurement { published, delivered, times: all })
    }

    fn options(&self) -> PublisherOptions {
        let standard = PublisherOptions::default();
        let batch =
            self.batch.map_or(standard.call_messages_max, |batch| usize::try_from(batch).unwrap_or(1));
        PublisherOptions {
            call_messages_max: batch,
            calls_in_flight: usize::try_from(self.calls).unwrap_or(1),
            unconfirmed_max: self.window,
            ..standard
        }
    }
}

async fn join<T: 'static>(tasks: &mut JoinSet<Result<T>>, mut each: impl FnMut(T)) -> Result<()> {
    while let Some(ended) = tasks.join_next().await {
        each(ended.context("a task failed")??);
    }
    Ok(())
}

/// How many of `total` fall to one of `parts`.
fn share(total: u64, parts: u64, place: u64) -> u64 {
    total / parts + u64::from(place < total % parts)
}

async fn produce(run: Arc<BenchRun>, client: Client, workload: Workload, place: u32) -> Result<()> {
    let share = share(workload.messages, workload.producers.into(), place.into());
    let publisher = client.publisher_with(&run.queue, workload.options());
    let size = usize::try_from(workload.size).unwrap_or(STAMP);
    let mut random = SmallRng::seed_from_u64(rand::random());
    let (mut unconfirmed, window) = (VecDeque::new(), usize::try_from(workload.window)?);
    let mut pace = Pace::new(workload.rate, place, workload.producers);
    for _ in 0..share {
        pace.next().await;
        let mut body = BytesMut::with_capacity(size);
        body.put_u64(run.now_us());
        let at = random.random_range(0..NOISE_BYTES);
        body.put_slice(&run.noise[at..at + size - STAMP]);
        unconfirmed.push_back(publisher.publish(Message::new(body.freeze())).await);
        // The window bounds them. This only ends the run at the first error.
        if unconfirmed.len() > window
            && let Some(oldest) = unconfirmed.pop_front()
        {
            oldest.await?;
        }
    }
    Ok(publisher.flush().await?)
}

async fn consume(run: Arc<BenchRun>, mut subscription: Subscription) -> Result<Histogram<u64>> {
    let mut times = times();
    loop {
        let delivery = tokio::select! {
            biased;
            delivery = subscription.next() => delivery,
            () = run.done.notified() => break,
        };
        let delivery = delivery.context("the stream ended")??;
        let sent = delivery.body().first_chunk().map_or(0, |stamp| u64::from_be_bytes(*stamp));
        times.saturating_record(run.now_us().saturating_sub(sent).max(1));
        delivery.ack_later();
        run.bar.inc(1);
        if run.received.fetch_add(1, Ordering::Relaxed) + 1 >= run.total {
            run.finish();
            break;
        }
    }
    subscription.close().await;
    Ok(times)
}

impl BenchRun {
    fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Ends every consumer, those too that look only later.
    fn finish(&self) {
        self.done.notify_waiters();
        for _ in 0..1000 {
            self.done.notify_one();
        }
    }
}

/// A progress bar, on a terminal.
fn bar(total: u64) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} {per_sec} {eta}");
    ProgressBar::new(total).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}
