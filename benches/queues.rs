//! Measures what many queues and many subscriptions cost in memory and in publish throughput.
//!
//! Throughput is compared with that of an otherwise empty server. Usage: `make bench-queues
//! ARGS='[queues] [subscriptions]'`.

#![expect(clippy::unwrap_used, reason = "a benchmark should panic on any unexpected error")]

mod load;

use bbq_client::Subscription;
use bbq_harness::{Server, within};
use load::{body, clients, create, for_each_concurrent, name, rate, rss_mib};
use tokio::time::Instant;

const SUBSCRIPTIONS_PER_CONNECTION: usize = 100;

async fn many_queues(count: usize, baseline: f64) {
    let server = Server::start().await;
    let clients = clients(&server).await;
    let started = Instant::now();
    create(&clients, count).await;
    let created = started.elapsed();
    for_each_concurrent(&clients, count, async |client, number| {
        client.publish_all(&name(number), vec![body()]).await.unwrap();
    })
    .await;
    println!(
        "{count} queues, one message each: {} MiB, made in {:.1} s",
        rss_mib(&server),
        created.as_secs_f64()
    );
    let loaded = rate(&clients, 1).await;
    println!(
        "  one queue beside them: {loaded:.0} msg/s, {:.0} % of an empty server's",
        100.0 * loaded / baseline
    );
    let started = Instant::now();
    let mut server = server;
    server.stop().await;
    let server = server.restart().await;
    let client = server.client().await;
    let stats = client.get_queue(&name(count - 1)).await.unwrap().stats.unwrap();
    assert_eq!(stats.ready, 1);
    println!("  restart: {:.1} s, {} MiB", started.elapsed().as_secs_f64(), rss_mib(&server));
}

async fn many_subscriptions(count: usize, baseline: f64) {
    let server = Server::start().await;
    let clients = clients(&server).await;
    create(&clients, 100).await;
    let mut subscriptions: Vec<Subscription> = Vec::new();
    let mut connection = server.client().await;
    for number in 0..count {
        if number > 0 && number % SUBSCRIPTIONS_PER_CONNECTION == 0 {
            connection = server.client().await;
        }
        // Queue 0 is the one that is measured, so it gets no subscribers.
        let builder = connection.subscribe(name(1 + number % 99)).auto_extend(false);
        subscriptions.push(within("subscribing", builder.start()).await.unwrap());
    }
    println!(
        "{count} idle subscriptions on {} connections: {} MiB",
        count.div_ceil(SUBSCRIPTIONS_PER_CONNECTION),
        rss_mib(&server)
    );
    let loaded = rate(&clients, 1).await;
    println!(
        "  one queue beside them: {loaded:.0} msg/s, {:.0} % of an empty server's",
        100.0 * loaded / baseline
    );
    drop(subscriptions);
}

/// Publishes the same load round-robin to each number of queues. Returns the rate for the first number.
async fn round_robin(counts: &[usize]) -> f64 {
    let mut first = None;
    for &count in counts {
        let server = Server::start().await;
        let clients = clients(&server).await;
        create(&clients, count).await;
        let rate = rate(&clients, count).await;
        let baseline = *first.get_or_insert(rate);
        println!("{count} queues written in turn: {rate:.0} msg/s, {:.2} x the time of one", baseline / rate);
    }
    first.unwrap_or_default()
}

fn main() {
    let mut numbers = std::env::args().skip(1).filter_map(|argument| argument.parse().ok());
    let queues = numbers.next().unwrap_or(100_000);
    let subscriptions = numbers.next().unwrap_or(10_000);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let baseline = round_robin(&[1, 100, 10_000]).await;
        many_subscriptions(subscriptions, baseline).await;
        many_queues(queues, baseline).await;
    });
}
