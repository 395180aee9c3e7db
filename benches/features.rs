//! Measures the memory per delayed message, blocked message and deduplication id, next to plain messages.
//! Also measures how much thousands of stats watchers, or a backup, slow down a publisher.
//!
//! Usage: `make bench-features ARGS='[messages] [watchers]'`.

#![expect(clippy::unwrap_used, reason = "a benchmark should panic on any unexpected error")]

mod load;
use std::time::Duration;

use bbq_client::{Client, Message, proto};
use bbq_harness::{Server, eventually, within};
use load::{body, clients, create, for_each_concurrent, proc_file, rate, rss_kib, rss_mib};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

/// Messages per Publish call.
const BATCH: usize = 100;
const QUEUE: &str = "held";
const LONG: Duration = Duration::from_secs(3600);
const WATCHERS_PER_CONNECTION: usize = 100;
/// The number of ordering keys in the case with many blocked keys.
const KEYS: usize = 100_000;
/// Messages per Receive call.
const RECEIVE_BATCH: usize = 1000;
/// How long the CPU use of idle watchers is measured.
const WATCH_DURATION: Duration = Duration::from_secs(10);

/// One case: the queue's settings and a generator for its messages.
struct Case {
    name: &'static str,
    settings: proto::QueueSettings,
    message: fn(usize) -> Message,
    /// How many messages to lease first, so that all others are blocked behind them. With 0, none are.
    leased: usize,
}

fn cases() -> Vec<Case> {
    let plain = proto::QueueSettings::default;
    let by_key = || proto::QueueSettings { ordering: proto::Ordering::ByKey.into(), ..plain() };
    let window = Some(prost_types::Duration { seconds: 3600, nanos: 0 });
    let case = |name, settings, message, leased| Case { name, settings, message, leased };
    vec![
        case("plain", plain(), |_| body(), 0),
        case("delayed by an hour", plain(), |_| body().delay(LONG), 0),
        case("blocked behind one key", by_key(), |_| body().ordering_key("one"), 1),
        case(
            "blocked behind 100,000 keys",
            by_key(),
            |number| body().ordering_key(format!("key-{}", number % KEYS)),
            KEYS,
        ),
        case(
            "with a unique key each, none blocked",
            by_key(),
            |number| body().ordering_key(format!("key-{number}")),
            0,
        ),
        case(
            "with deduplication ids of 36 bytes",
            proto::QueueSettings { deduplication_window: window, ..plain() },
            |number| body().deduplication_id(format!("{number:036}")),
            0,
        ),
    ]
}

/// Leases the head of every key, then keeps receiving until all other messages are blocked.
async fn block_all(client: &Client, leased: usize) {
    let mut missing = leased;
    while missing > 0 {
        missing -= receive(client, missing.min(RECEIVE_BATCH), Duration::ZERO).await;
    }
    eventually("everything is blocked", async || {
        receive(client, 1, Duration::from_millis(100)).await;
        (client.get_queue(QUEUE).await.unwrap().stats.unwrap().ready == 0).then_some(())
    })
    .await;
}

async fn receive(client: &Client, max: usize, wait: Duration) -> usize {
    let max = u32::try_from(max).unwrap();
    client.receive(QUEUE, max, wait, Some(LONG)).await.unwrap().len()
}

/// Bytes per message, from the resident memory in KiB `before` and `now`.
fn bytes_per_message(count: usize, before: u64, now: u64) -> u64 {
    now.saturating_sub(before) * 1024 / u64::try_from(count).unwrap()
}

async fn measure_memory(case: &Case, count: usize) {
    let mut server = Server::start().await;
    let clients = clients(&server).await;
    clients[0].create_queue(QUEUE, case.settings.clone()).await.unwrap();
    let empty = rss_kib(&server);
    let started = Instant::now();
    for_each_concurrent(&clients, count / BATCH, async |client, call| {
        let messages = (0..BATCH).map(|number| (case.message)(call * BATCH + number)).collect();
        client.publish_all(QUEUE, messages).await.unwrap();
    })
    .await;
    let took = started.elapsed().as_secs_f64();
    if case.leased > 0 {
        block_all(&clients[0], case.leased).await;
    }
    let stats = clients[0].get_queue(QUEUE).await.unwrap().stats.unwrap();
    println!("{count} {}: {:.0} msg/s", case.name, count as f64 / took);
    println!(
        "  ready {}, scheduled {}, retrying {}, blocked {}",
        stats.ready, stats.scheduled, stats.retrying, stats.blocked
    );
    println!("  {} MiB, {} B each", rss_mib(&server), bytes_per_message(count, empty, rss_kib(&server)));
    drop(clients);
    server.stop().await;
    let started = Instant::now();
    let server = server.restart().await;
    let client = server.client().await;
    let again = client.get_queue(QUEUE).await.unwrap().stats.unwrap();
    assert_eq!(
        (again.ready, again.scheduled, again.retrying, again.blocked),
        (stats.ready, stats.scheduled, stats.retrying, stats.blocked)
    );
    println!(
        "  restarted in {:.1} s: {} MiB, {} B each",
        started.elapsed().as_secs_f64(),
        rss_mib(&server),
        bytes_per_message(count, empty, rss_kib(&server))
    );
}

/// The server's CPU time, which /proc reports in ticks of 10 ms.
fn cpu_seconds(server: &Server) -> f64 {
    let stat = proc_file(server, "stat");
    let (_, fields) = stat.rsplit_once(')').unwrap();
    let ticks: u64 =
        fields.split_whitespace().skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum();
    ticks as f64 / 100.0
}

async fn watchers(count: usize, baseline: f64) {
    let server = Server::start().await;
    let clients = clients(&server).await;
    create(&clients, 100).await;
    let mut watching = tokio::task::JoinSet::new();
    let mut connection = server.client().await;
    for number in 0..count {
        if number > 0 && number % WATCHERS_PER_CONNECTION == 0 {
            connection = server.client().await;
        }
        let request = proto::WatchStatsRequest { queue: load::name(number % 100), ..Default::default() };
        let mut reports = connection.watch_stats(request).await.unwrap();
        watching.spawn(async move { while let Ok(Some(_)) = reports.next().await {} });
    }
    let before = cpu_seconds(&server);
    tokio::time::sleep(WATCH_DURATION).await;
    let idle = (cpu_seconds(&server) - before) / WATCH_DURATION.as_secs_f64();
    println!(
        "{count} watchers of a queue each, once a second: {} MiB, {:.1} % of a core",
        rss_mib(&server),
        100.0 * idle
    );
    let loaded = rate(&clients, 1).await;
    println!(
        "  one queue beside them: {loaded:.0} msg/s, {:.0} % of an empty server's",
        100.0 * loaded / baseline
    );
    assert_eq!(watching.len(), count);
}

async fn backup(count: usize, baseline: f64) {
    let server = Server::start().await;
    let clients = clients(&server).await;
    create(&clients, 1).await;
    clients[0].create_queue(QUEUE, proto::QueueSettings::default()).await.unwrap();
    for_each_concurrent(&clients, count / BATCH, async |client, call| {
        // Incompressible bodies.
        let mut rng = SmallRng::seed_from_u64(call as u64);
        let messages = (0..BATCH).map(|_| Message::new(rng.random::<[u8; 256]>().to_vec())).collect();
        client.publish_all(QUEUE, messages).await.unwrap();
    })
    .await;
    let (bytes, took) = timed_backup(&clients[0]).await;
    println!(
        "backup of {count} x 256 B: {:.0} MiB in {took:.1} s, {:.0} MiB/s",
        mib(bytes),
        mib(bytes) / took
    );
    let ((bytes, took), loaded) = tokio::join!(timed_backup(&clients[0]), rate(&clients, 1));
    println!(
        "  under load: {:.0} MiB/s, publisher {loaded:.0} msg/s, {:.0} % of an empty server's",
        mib(bytes) / took,
        100.0 * loaded / baseline
    );
}

fn mib(bytes: usize) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Takes a backup. Returns its size in bytes and its duration in seconds.
async fn timed_backup(client: &Client) -> (usize, f64) {
    let started = Instant::now();
    let mut pieces = client.backup().await.unwrap();
    let mut bytes = 0;
    while let Some(piece) = within("a piece of the backup", pieces.next()).await.unwrap() {
        bytes += piece.data.len();
    }
    (bytes, started.elapsed().as_secs_f64())
}

async fn baseline_rate() -> f64 {
    let server = Server::start().await;
    let clients = clients(&server).await;
    create(&clients, 1).await;
    rate(&clients, 1).await
}

fn main() {
    let mut numbers = std::env::args().skip(1).filter_map(|argument| argument.parse().ok());
    let messages = numbers.next().unwrap_or(1_000_000);
    let count = numbers.next().unwrap_or(5_000);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        for case in cases() {
            measure_memory(&case, messages).await;
        }
        let baseline = baseline_rate().await;
        watchers(count, baseline).await;
        backup(4 * messages, baseline).await;
    });
}
