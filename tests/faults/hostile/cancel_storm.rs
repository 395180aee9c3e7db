//! Cancelled calls must leak no streams, consumers or memory in the server, and must not harm the other tokens on their
//! connection.

use std::fs;

use bbq_client::proto;
use bbq_harness::raw::{Raw, channel, expect_status};
use bbq_harness::server::Server;
use bbq_harness::waiting::{eventually, within};
use bbq_harness::{frames, wire_h3};
use tokio::task::JoinSet;

use super::{attack, tenant};

pub const RECEIVE: &str = "/bbq.v1.QueueService/Receive";
/// The long polls that are cancelled together.
const POLLS: usize = 200;

/// The calls after which the server should have reached its steady-state size.
const WARM_UP_CALLS: usize = 10_000;
/// The total over both transports.
const TOTAL_CALLS: usize = 100_000;
/// The calls of one HTTP/3 connection.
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

fn poll(seconds: i64) -> proto::ReceiveRequest {
    let mut request = proto::ReceiveRequest { queue: "polls".to_owned(), ..Default::default() };
    request.wait.get_or_insert_default().seconds = seconds;
    request
}

/// Repeats `cancel_polls` until `client`, which has the same token, may not poll. Its other calls must still pass.
pub async fn cancel_until_refused(client: &Raw, mut cancel_polls: impl AsyncFnMut()) {
    let refusal = within("the token's polls are refused", async {
        loop {
            cancel_polls().await;
            let result = client.queues.clone().receive(poll(0)).await;
            if result.as_ref().is_err_and(|status| status.message().contains("cancelled within")) {
                return result;
            }
        }
    });
    assert_eq!(expect_status(refusal.await).1, "TOO_MANY_CALLS");
    client.admin.clone().get_server(proto::GetServerRequest {}).await.unwrap();
}

/// Asserts that a subscription keeps its message while `disturb` runs.
async fn assert_job_is_kept<S>(
    server: &Server,
    subscribe: impl AsyncFnOnce(proto::SubscribeRequest) -> S,
    disturb: impl AsyncFnOnce(),
) {
    let admin = server.client().await;
    admin.create_queue("jobs", proto::QueueSettings::default()).await.unwrap();
    admin.publish("jobs", "a long job").await.unwrap();
    let _subscription =
        subscribe(proto::SubscribeRequest { queue: "jobs".to_owned(), ..Default::default() }).await;
    server.until_counts("jobs", 0, 1).await;
    disturb().await;
    assert_eq!(admin.get_queue("jobs").await.unwrap().stats.unwrap().leased, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_polls_cost_their_token_and_not_a_shared_http_2_connection() {
    attack("cancelled polls beside a job, HTTP/2", &[], async |server: &Server| {
        let (client, secret) = tenant(server, "polls").await;
        let shared = channel(server).await;
        let worker = Raw::over(&shared, &server.profile().token.unwrap());
        let poller = Raw::over(&shared, &secret);
        let cancel_polls = async || {
            let mut polls = JoinSet::new();
            for _ in 0..POLLS {
                let mut queues = poller.queues.clone();
                polls.spawn(async move { queues.receive(poll(20)).await });
            }
            // The answer to a later call shows that the polls have reached the server.
            worker.queues.clone().receive(poll(0)).await.unwrap();
            polls.shutdown().await;
        };
        let subscribe = async |request| worker.queues.clone().subscribe(request).await.unwrap();
        assert_job_is_kept(server, subscribe, async || cancel_until_refused(&client, cancel_polls).await)
            .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_polls_cost_their_token_and_not_a_shared_http_3_connection() {
    attack("cancelled polls beside a job, HTTP/3", &[], async |server: &Server| {
        let (client, secret) = tenant(server, "polls").await;
        let shared = wire_h3::Raw::connect(server).await;
        let head = frames::call_with(RECEIVE, &[("authorization", &format!("Bearer {secret}"))]);
        let start_poll = async |seconds| {
            let (mut send, response) = shared.connection.open_bi().await.unwrap();
            // A refusal may have stopped the stream.
            _ = send.write_all(&[&head[..], &frames::data(&wire_h3::message(&poll(seconds)))].concat()).await;
            response
        };
        let cancel_polls = async || {
            let mut polls = Vec::new();
            for _ in 0..POLLS {
                polls.push(start_poll(20).await);
            }
            start_poll(0).await.read_exact(&mut [0]).await.unwrap();
        };
        let subscribe = async |request| shared.subscribe(&request).await;
        assert_job_is_kept(server, subscribe, async || cancel_until_refused(&client, cancel_polls).await)
            .await;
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
