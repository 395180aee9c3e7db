//! 100,000 cancelled Subscribe calls must leak no streams, consumers or memory in the server.

use std::fs;

use bbq_client::{Client, Transport};

use crate::support::server::Server;
use crate::support::waiting::eventually;

/// The calls after which the server should have reached its steady-state size.
const WARM_UP_CALLS: usize = 10_000;
/// The total over both transports.
const TOTAL_CALLS: usize = 100_000;
const CONCURRENCY: usize = 50;
/// The limit on resident memory, as a percentage of its value after the warm-up.
const GROWTH_PERCENT: u64 = 110;

/// Opens and cancels `calls` Subscribe calls, each with a credit of one message.
async fn storm(client: &Client, calls: usize) {
    for _ in 0..calls / CONCURRENCY {
        let open = (0..CONCURRENCY).map(|_| client.subscribe("jobs").max_in_flight(1).start());
        let open = futures_util::future::join_all(open).await;
        // Dropping a subscription cancels its call on the wire.
        open.into_iter().for_each(|subscription| drop(subscription.expect("a subscription")));
    }
}

fn resident_kib(server: &Server) -> u64 {
    let pid = server.process.pid().as_raw_nonzero();
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the server runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a VmRSS line");
    line.trim().trim_end_matches(" kB").parse().expect("a number")
}

async fn wait_until_idle(server: &Server) {
    eventually("all consumers and streams are gone", async || {
        let (_, metrics) = server.get("/metrics").await;
        let gone = |name: &str| {
            metrics.lines().filter(|line| line.starts_with(name)).all(|line| line.ends_with(" 0"))
        };
        (gone("bbq_streams") && gone("bbq_consumers")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_subscriptions_leave_nothing_behind() {
    let limits = ["--set", "http3.early_cancels_burst=1000000", "--set", "store.checkpoint_interval_ms=500"];
    let mut server = Server::start_with(&limits).await;
    let admin = server.client().await;
    admin.create_queue("jobs", bbq_client::proto::QueueSettings::default()).await.expect("a queue");
    let messages: Vec<_> = (0..10).map(|n: u32| bbq_client::Message::new(n.to_string())).collect();
    admin.publish_all("jobs", messages).await.expect("published");
    let clients = [server.client_over(Transport::Http3).await, server.client_over(Transport::Http2).await];

    let both = async |calls: usize| {
        let [h3, h2] = &clients;
        tokio::join!(storm(h3, calls / 2), storm(h2, calls / 2));
        wait_until_idle(&server).await;
        resident_kib(&server)
    };
    let warm = both(WARM_UP_CALLS).await;
    let after = both(TOTAL_CALLS - WARM_UP_CALLS).await;
    println!("resident after {WARM_UP_CALLS} cancelled calls: {warm} KiB, after {TOTAL_CALLS}: {after} KiB");
    assert!(after * 100 <= warm * GROWTH_PERCENT, "grew from {warm} to {after} KiB");

    let queue = admin.get_queue("jobs").await.expect("the queue");
    let stats = queue.stats.expect("stats");
    assert_eq!((stats.ready, stats.leased), (10, 0), "all messages must be requeued");
    assert!(server.stop().await.success());
}
