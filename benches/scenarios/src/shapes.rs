//! `bbq-scenarios shapes`: what a message costs the server, depending on the features that it uses.
//!
//! Each case spawns a server, fills one queue in batches and then drains it in batches. A *shape* is one
//! property of the messages or their queue, and a *case* is a set of shapes. The empty set, `plain`, always
//! runs first, because the other cases are compared with it.
//!
//! Each body starts with the number of its message, by which the consumer checks the deliveries.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bbq_cli::GlobalArgs;
use bbq_cli::argument::integer;
use bbq_cli::bench::target::BenchServer;
use bbq_cli::bench::{BenchDurability, TargetArgs};
use bbq_cli::output::Output;
use bbq_client::{Client, Delivery, Message, Nack, Ordering, proto};
use bbq_os::platform;
use bbq_types::notation::duration;
use clap::{Args, ValueEnum};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

const QUEUE: &str = "shapes";
const BODY_BYTES: usize = 200;
/// Bodies are cut from this many random bytes, so that the server cannot compress them.
const POOL_BYTES: usize = 4 << 20;
/// The messages per call. It is the most that `Receive` allows.
const BATCH: u32 = 1000;
/// The consumer's pause after a batch that is less than half full. Without it, messages that fall due one by
/// one would measure the cost of a call.
const LINGER: Duration = Duration::from_millis(20);
/// A case has stalled if nothing is delivered for this long. It exceeds every delay and backoff.
const STALL_TIMEOUT: Duration = Duration::from_secs(40);
/// Long enough that no lease expires.
const LEASE: Duration = Duration::from_secs(3600);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
const HEAVY_KEYS: u32 = 4;
const ERROR_TEXT: &str = "POST https://payments.example.com/v2/charges failed: 503 Service Unavailable";

const TABLE_HEAD: &str = "\
| case                   | messages | CPU, µs |   fill |  drain | × plain | growth | read, B | peak, MiB | batch | client, µs | seconds |
|------------------------|---------:|--------:|-------:|-------:|--------:|-------:|--------:|----------:|------:|-----------:|--------:|";

/// Measure the server's cost per message with ids, retries, keys, delays, priorities and times to live
#[derive(Debug, Args)]
pub(super) struct Shapes {
    /// The number of messages. With several numbers, separated by commas, the growth of the cost is reported
    #[arg(long, default_value = "500000", value_delimiter = ',', allow_negative_numbers = true,
        value_parser = integer::<usize>(1..=1_000_000_000))]
    messages: Vec<usize>,
    /// Run only `plain` and these cases, such as `retries,delays+many-keys` [default: each shape alone]
    #[arg(long, value_delimiter = ',', value_parser = Case::parse)]
    cases: Vec<Case>,
    /// Also run every pair of shapes that one queue can have, and print a matrix
    #[arg(long, conflicts_with = "cases")]
    pairs: bool,
    /// Give up on a case after this long
    #[arg(long, default_value = "15m", value_parser = duration)]
    time_limit: Duration,
    /// The server's setting `memory`
    #[arg(long, default_value = "256MiB")]
    memory: String,
    /// The seed of the random keys, delays and failures
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, ValueEnum)]
enum Shape {
    /// 20 % of the messages fail once, and return after the default backoff.
    Retries,
    /// Delays of 1 to 20 s.
    Delays,
    /// All ten priorities.
    Priorities,
    /// Each message has its own time to live, of 1 to 2 days.
    Ttl,
    /// Four fairness keys have 80 % of the messages, and 1,000 keys share the rest.
    HeavyKeys,
    /// 300 fairness keys.
    FewKeys,
    /// 50,000 fairness keys.
    ManyKeys,
    /// `max_in_flight_per_key`, on 100 fairness keys unless another shape chooses the keys.
    KeyLimit,
    /// A BY_KEY queue with 10,000 ordering keys.
    OrderingKeys,
    /// Each message has a random id, so that the server keeps its outcome.
    Ids,
}

impl Shape {
    fn combines_with(self, other: Self) -> bool {
        let chooses_keys = |shape| matches!(shape, Self::HeavyKeys | Self::FewKeys | Self::ManyKeys);
        match (self, other) {
            // A BY_KEY queue refuses delays, priorities and fairness keys.
            (Self::OrderingKeys, shape) | (shape, Self::OrderingKeys) => {
                matches!(shape, Self::Retries | Self::Ttl | Self::Ids)
            }
            _ => !(chooses_keys(self) && chooses_keys(other)),
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// Shapes that one queue can have together. The default is `plain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Case(BTreeSet<Shape>);

impl Case {
    /// Returns `None` if two of the shapes exclude each other.
    fn new(shapes: &[Shape]) -> Option<Self> {
        let is_valid = shapes.iter().all(|a| shapes.iter().all(|b| a == b || a.combines_with(*b)));
        is_valid.then(|| Self(shapes.iter().copied().collect()))
    }

    fn parse(text: &str) -> Result<Self> {
        let mut shapes = Vec::new();
        for name in text.split('+').filter(|name| *name != "plain") {
            let Ok(shape) = Shape::from_str(name, false) else {
                let names: Vec<_> = Shape::value_variants().iter().map(Shape::to_string).collect();
                bail!("there is no shape `{name}`; choose from {}", names.join(", "));
            };
            shapes.push(shape);
        }
        Self::new(&shapes).context("one queue cannot have these shapes together; run them as separate cases")
    }

    fn has(&self, shape: Shape) -> bool {
        self.0.contains(&shape)
    }

    /// The number of fairness keys that share most of the messages, if the messages have such keys.
    fn busy_keys(&self) -> Option<u32> {
        // `KeyLimit` sorts after the shapes that choose the keys.
        self.0.iter().find_map(|shape| match shape {
            Shape::HeavyKeys => Some(HEAVY_KEYS),
            Shape::FewKeys => Some(300),
            Shape::ManyKeys => Some(50_000),
            Shape::KeyLimit => Some(100),
            _ => None,
        })
    }

    fn queue_settings(&self) -> proto::QueueSettings {
        let mut settings = proto::QueueSettings::default();
        if self.has(Shape::OrderingKeys) {
            settings.ordering = Ordering::ByKey.into();
        }
        if self.has(Shape::KeyLimit) {
            // The lowest limit at which the busy keys can still fill a batch.
            settings.max_in_flight_per_key = self.busy_keys().map_or(0, |keys| BATCH.div_ceil(keys));
        }
        settings
    }

    fn message(&self, body: Vec<u8>, random: &mut SmallRng) -> Message {
        let mut message = Message::new(body);
        if self.has(Shape::Delays) {
            message = message.delay(Duration::from_millis(random.random_range(1000..=20_000)));
        }
        if self.has(Shape::Priorities) {
            message = message.priority(random.random_range(0..10));
        }
        if self.has(Shape::Ttl) {
            message = message.time_to_live(Duration::from_secs(random.random_range(86_400..=2 * 86_400)));
        }
        if self.has(Shape::OrderingKeys) {
            message = message.ordering_key(format!("order-{}", random.random_range(0..10_000)));
        }
        if self.has(Shape::Ids) {
            message = message.id(format!("{:032x}", random.random::<u128>()));
        }
        if let Some(busy_keys) = self.busy_keys() {
            let is_light = self.has(Shape::HeavyKeys) && random.random_bool(0.2);
            let keys = if is_light { busy_keys..busy_keys + 1000 } else { 0..busy_keys };
            message = message.fairness_key(format!("tenant-{}", random.random_range(keys)));
        }
        message
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.0.iter().map(Shape::to_string).collect();
        if names.is_empty() { f.pad("plain") } else { f.pad(&names.join("+")) }
    }
}

/// The result of one case. CPU times and bytes are per message.
struct Cost {
    fill_us: f64,
    drain_us: f64,
    client_us: f64,
    read_bytes: f64,
    peak_mib: f64,
    /// The mean number of deliveries per `Receive`.
    batch: f64,
    seconds: f64,
}

impl Cost {
    fn cpu_us(&self) -> f64 {
        self.fill_us + self.drain_us
    }
}

/// The server's CPU time per message in microseconds, for each case and number of messages that has finished.
#[derive(Default)]
struct Results(HashMap<(Case, usize), f64>);

impl Results {
    fn ratio_to_plain(&self, case: &Case, messages: usize) -> Option<f64> {
        Some(self.cpu_us(case, messages)? / self.cpu_us(&Case::default(), messages)?)
    }

    fn cpu_us(&self, case: &Case, messages: usize) -> Option<f64> {
        self.0.get(&(case.clone(), messages)).copied()
    }

    /// A Markdown table of each pair's ratio to `plain`. The diagonal has the shapes alone.
    fn matrix(&self, messages: usize) -> String {
        let shapes = Shape::value_variants();
        let mut text = format!("\nCPU × plain, {messages} messages:\n\n| {:13} |", "");
        text.extend(shapes.iter().map(|shape| format!(" {shape:>13} |")));
        text += &format!("\n|---------------|{}", "--------------:|".repeat(shapes.len()));
        for &row in shapes {
            text += &format!("\n| {row:13} |");
            for &column in shapes {
                let cell = match Case::new(&[row, column]) {
                    Some(case) => format_ratio(self.ratio_to_plain(&case, messages)),
                    None => String::new(),
                };
                text += &format!(" {cell:>13} |");
            }
        }
        text
    }
}

fn format_ratio(ratio: Option<f64>) -> String {
    ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}"))
}

impl Shapes {
    /// Prints a row as each case ends. Fails at the end if any case did not finish.
    pub(super) async fn run(&self, global: &GlobalArgs, output: &mut Output) -> Result<()> {
        if !global.json {
            println!("{TABLE_HEAD}");
        }
        let mut results = Results::default();
        let mut failures = 0;
        for &messages in &self.messages {
            for case in self.selected_cases() {
                match self.run_case(global, &case, messages).await {
                    Ok(cost) => {
                        results.0.insert((case.clone(), messages), cost.cpu_us());
                        self.print_row(output, &results, &case, messages, &cost)?;
                    }
                    Err(error) => {
                        failures += 1;
                        let error = format!("{error:#}");
                        let json = json!({ "case": case.to_string(), "messages": messages, "error": error });
                        output.print_result(format!("| {case:22} | {messages:8} | {error} |"), &json)?;
                    }
                }
            }
        }
        if self.pairs && !global.json {
            for &messages in &self.messages {
                println!("{}", results.matrix(messages));
            }
        }
        ensure!(failures == 0, "{failures} of the cases did not finish; their rows say why");
        Ok(())
    }

    fn selected_cases(&self) -> Vec<Case> {
        let shapes = Shape::value_variants();
        let mut cases = vec![Case::default()];
        if self.cases.is_empty() {
            cases.extend(shapes.iter().filter_map(|&shape| Case::new(&[shape])));
        }
        cases.extend(self.cases.iter().filter(|case| !case.0.is_empty()).cloned());
        if self.pairs {
            for (index, &first) in shapes.iter().enumerate() {
                cases.extend(shapes[index + 1..].iter().filter_map(|&second| Case::new(&[first, second])));
            }
        }
        cases
    }

    async fn run_case(&self, global: &GlobalArgs, case: &Case, messages: usize) -> Result<Cost> {
        let target_args = TargetArgs { spawn: true, durability: BenchDurability::Synced };
        let settings = vec![format!("memory={}", self.memory)];
        let target = BenchServer::open(&crate::server_binary()?, &target_args, global, settings).await?;
        let pid = target.pid().context("the server has exited")?;
        let mut run = Run { client: target.connect().await?, deliveries_due: Vec::new(), acked: 0 };
        run.client.create_queue(QUEUE, case.queue_settings()).await?;

        let cost = timeout(self.time_limit, run.measure(pid, case, messages, self.seed)).await;
        let progress = format!("{} published, {} acked", run.deliveries_due.len(), run.acked);
        drop(run);
        // A server that does not stop in time is killed when it is dropped.
        drop(timeout(SHUTDOWN_TIMEOUT, target.shut_down()).await);
        cost.unwrap_or_else(|_| Err(anyhow!("over the time limit of {:?}", self.time_limit)))
            .context(progress)
    }

    fn print_row(
        &self,
        output: &mut Output,
        results: &Results,
        case: &Case,
        messages: usize,
        cost: &Cost,
    ) -> Result<()> {
        let Cost { fill_us, drain_us, client_us, read_bytes, peak_mib, batch, seconds } = cost;
        let cpu_us = cost.cpu_us();
        let ratio = results.ratio_to_plain(case, messages);
        let first_size = self.messages.first().filter(|&&first| first != messages);
        let growth = first_size.and_then(|&first| Some(cpu_us / results.cpu_us(case, first)?));
        let text = format!(
            "| {case:22} | {messages:8} | {cpu_us:7.1} | {fill_us:6.1} | {drain_us:6.1} | {:>7} | {:>6} \
             | {read_bytes:7.0} | {peak_mib:9.0} | {batch:5.0} | {client_us:10.1} | {seconds:7.1} |",
            format_ratio(ratio),
            format_ratio(growth),
        );
        let json = json!({
            "case": case.to_string(), "messages": messages, "cpu_us": cpu_us, "fill_us": fill_us,
            "drain_us": drain_us, "ratio_to_plain": ratio, "growth": growth, "read_bytes": read_bytes,
            "peak_mib": peak_mib, "batch": batch, "client_us": client_us, "seconds": seconds,
        });
        output.print_result(text, &json)
    }
}

/// The producer and the consumer of one case.
struct Run {
    client: Client,
    /// How often each published message is still to be delivered. The last delivery is acked, others fail.
    deliveries_due: Vec<u8>,
    acked: usize,
}

impl Run {
    #[expect(clippy::cast_precision_loss, reason = "approximate statistics")]
    async fn measure(&mut self, server: u32, case: &Case, messages: usize, seed: u64) -> Result<Cost> {
        let started = Instant::now();
        let client_before = platform::process_usage(std::process::id());
        let empty = platform::process_usage(server);
        self.fill(case, messages, seed).await?;
        let filled = platform::process_usage(server);
        let batch = self.drain().await?;
        let drained = platform::process_usage(server);
        let client_after = platform::process_usage(std::process::id());
        let seconds = started.elapsed().as_secs_f64();

        let stats = self.client.get_queue(QUEUE).await?.stats.unwrap_or_default();
        ensure!(stats.bytes == 0, "the queue is not empty after the last ack: {stats:?}");

        let cpu_us = |from: platform::ProcessUsage, to: platform::ProcessUsage| {
            Some((to.cpu_seconds? - from.cpu_seconds?) * 1e6 / messages as f64)
        };
        let cost = || {
            Some(Cost {
                fill_us: cpu_us(empty, filled)?,
                drain_us: cpu_us(filled, drained)?,
                client_us: cpu_us(client_before, client_after)?,
                read_bytes: (drained.bytes_read? - empty.bytes_read?) as f64 / messages as f64,
                peak_mib: drained.peak_resident_kib? as f64 / 1024.0,
                batch,
                seconds,
            })
        };
        cost().context("cannot read the server's resource usage; run this benchmark on Linux")
    }

    async fn fill(&mut self, case: &Case, messages: usize, seed: u64) -> Result<()> {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut pool = vec![0; POOL_BYTES];
        random.fill(&mut pool[..]);
        for first in (0..messages).step_by(BATCH as usize) {
            let numbers = first..messages.min(first + BATCH as usize);
            let mut batch = Vec::with_capacity(numbers.len());
            for number in numbers.clone() {
                let offset = number * BODY_BYTES % (POOL_BYTES - BODY_BYTES);
                let mut body = pool[offset..offset + BODY_BYTES].to_vec();
                body[..size_of::<usize>()].copy_from_slice(&number.to_be_bytes());
                batch.push(case.message(body, &mut random));
            }
            self.client.publish_all(QUEUE, batch).await?;
            for _ in numbers {
                let fails_once = case.has(Shape::Retries) && random.random_bool(0.2);
                self.deliveries_due.push(if fails_once { 2 } else { 1 });
            }
        }
        Ok(())
    }

    /// Returns the mean number of deliveries per `Receive`.
    #[expect(clippy::cast_precision_loss, reason = "approximate statistics")]
    async fn drain(&mut self) -> Result<f64> {
        let mut calls = 0_u32;
        let mut delivered = 0;
        while self.acked < self.deliveries_due.len() {
            let deliveries = self.client.receive(QUEUE, BATCH, STALL_TIMEOUT, Some(LEASE)).await?;
            ensure!(!deliveries.is_empty(), "stalled: nothing was delivered for {STALL_TIMEOUT:?}");
            calls += 1;
            delivered += deliveries.len();
            self.settle(&deliveries).await?;
            if deliveries.len() < BATCH as usize / 2 {
                sleep(LINGER).await;
            }
        }
        Ok(delivered as f64 / f64::from(calls))
    }

    async fn settle(&mut self, deliveries: &[Delivery]) -> Result<()> {
        let mut acks = Vec::with_capacity(deliveries.len());
        let mut nacks = Vec::new();
        for delivery in deliveries {
            let number = delivery.body().first_chunk().context("a message has no number")?;
            let number = usize::from_be_bytes(*number);
            let due = self.deliveries_due.get_mut(number).context("a message was never published")?;
            match *due {
                0 => bail!("message {number} was delivered after its ack"),
                1 => acks.push(delivery.receipt()),
                _ => nacks.push(delivery.receipt()),
            }
            *due -= 1;
        }
        let mut rejected = Vec::new();
        if !acks.is_empty() {
            rejected.extend(self.client.ack(QUEUE, &acks).await?);
        }
        if !nacks.is_empty() {
            let nack = Nack { reason: ERROR_TEXT.into(), ..Nack::default() };
            rejected.extend(self.client.nack(QUEUE, &nacks, &nack).await?);
        }
        if let Some(first) = rejected.first() {
            bail!("the server rejected {} receipts, the first as {:?}", rejected.len(), first.reason);
        }
        self.acked += acks.len();
        Ok(())
    }
}
