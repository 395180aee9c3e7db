//! 100,000 cancelled Subscribe calls must leak no streams, consumers or memory in the server.

use std::fs;

use bbq_client::proto;
use bbq_harness::raw::Raw;
use bbq_harness::server::Server;
use bbq_harness::waiting::eventually;
use bbq_harness::wire_h3;

/// The calls after which the server should have reached its steady-state size.
const WARM_UP_CALLS: usize = 10_000;
/// The total over both transports.
const TOTAL_CALLS: usize = 100_000;
/// The calls of one HTTP/3 connection, which may cancel only 1,024 in a burst.
const CALLS_PER_CONNECTION: usize = 1000;
const CONCURRENCY: usize = 50;
/// The limit on resident memory, as a percentage of its value after the warm-up.
const GROWTH_PERCENT: u64 = 110;

/// Makes `calls` calls with `open`, and cancels each by dropping it.
async fn storm<T>(calls: usize, open: impl AsyncFn() -> T) {
    for _ in 0..calls / CONCURRENCY {
        drop(futures_util::future::join_all((0..CONCURRENCY).map(|_| open())).await);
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

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn cancelled_subscriptions_leave_nothing_behind() {
        let limits = ["--set", "store.checkpoint_interval_ms=500"];
        let mut server = Server::start_with(&limits).await;
        let admin = server.client().await;
        // Every cancel counts as an attempt, and from the third on the message would wait for its backoff.
        let no_backoff = proto::RetryBackoff { initial: Some(Default::default()), ..Default::default() };
        let settings = proto::QueueSettings {
            max_attempts: Some(0),
            retry_backoff: Some(no_backoff),
            ..Default::default()
        };
        admin.create_queue("jobs", settings).await.expect("a queue");
        let messages: Vec<_> = (0..10).map(|n: u32| bbq_client::Message::new(n.to_string())).collect();
        admin.publish_all("jobs", messages).await.expect("published");
        let h2 = Raw::connect(&server).await;
        let request =
            proto::SubscribeRequest { queue: "jobs".to_owned(), max_in_flight: 1, ..Default::default() };
        let over_h3 = async |h3: &wire_h3::Raw| {
            let (_, mut response) = h3.subscribe(&request).await;
            response.read_exact(&mut [0]).await.expect("response headers");
            response
        };
        let over_h2 = async || h2.queues.clone().subscribe(request.clone()).await.expect("a stream");

        let both = async |calls: usize| {
            for _ in 0..calls / 2 / CALLS_PER_CONNECTION {
                let h3 = wire_h3::Raw::connect(&server).await;
                let over_h3 = async || over_h3(&h3).await;
                tokio::join!(storm(CALLS_PER_CONNECTION, &over_h3), storm(CALLS_PER_CONNECTION, &over_h2));
                wait_until_idle(&server).await;
            }
            resident_kib(&server)
        };
        let warm = both(WARM_UP_CALLS).await;
        let after = both(TOTAL_CALLS - WARM_UP_CALLS).await;
        println!(
            "resident after {WARM_UP_CALLS} cancelled calls: {warm} KiB, after {TOTAL_CALLS}: {after} KiB"
        );
        assert!(after * 100 <= warm * GROWTH_PERCENT, "grew from {warm} to {after} KiB");

        let queue = admin.get_queue("jobs").await.expect("the queue");
        let stats = queue.stats.expect("stats");
        assert_eq!((stats.ready, stats.leased), (10, 0), "all messages must be requeued");
        assert!(server.stop().await.success());
    }
}
