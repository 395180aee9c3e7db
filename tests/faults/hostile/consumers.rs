//! Consumers that lease as many messages as they can and never settle them.

use std::time::Duration;

use bbq_client::proto;
use bbq_harness::bulk::{IdleConsumer, fill, message, stats, until};
use bbq_harness::raw::{Raw, endpoint};
use bbq_harness::{Server, within};
use futures_util::future::join_all;
use tokio::time::sleep;
use tonic::body::Body;
use tonic::codegen::Service as _;

use super::{attack, rounds, scale, tenant};

const LEASE: Duration = Duration::from_secs(1);

/// Whenever its leases expire, the unread messages become deliverable to it again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_that_stops_reading_does_not_grow_the_server() {
    attack("a consumer that reads once and stops", &[], async |server: &Server| {
        let (raw_client, _) = tenant(server, "unread").await;
        // One call at a time, because several of 10 MB exceed the token's share of memory.
        for _ in 0..scale() {
            fill(&raw_client, "unread", 1000, || message(vec![b'x'; 10_000])).await;
        }
        let request = proto::SubscribeRequest {
            queue: "unread".to_owned(),
            max_in_flight: 10_000,
            lease_duration: Some(LEASE.try_into().unwrap()),
            ..proto::SubscribeRequest::default()
        };
        let mut unread = raw_client.queues.clone().subscribe(request).await.unwrap().into_inner();
        within("the first messages", unread.message()).await.unwrap();
        rounds(server, async || sleep(LEASE).await).await;
        unread
    })
    .await;
}

/// Just below gRPC's default limit on a response.
const LARGE_BYTES: usize = 4_000_000;

async fn publish_large(raw_client: &Raw, queue: &str, count: usize) {
    for _ in 0..count {
        fill(raw_client, queue, 1, || message(vec![b'x'; LARGE_BYTES])).await;
    }
}

async fn subscribe_to_one(raw_client: &Raw, queue: &str) -> tonic::Streaming<proto::SubscribeResponse> {
    let request = proto::SubscribeRequest {
        queue: queue.to_owned(),
        max_in_flight: 1,
        lease_duration: Some(Duration::from_secs(3600).try_into().unwrap()),
        ..proto::SubscribeRequest::default()
    };
    raw_client.queues.clone().subscribe(request).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_queue_never_takes_all_tracked_messages() {
    let low_limits = ["--set", "memory=128MiB"];
    attack("tracked messages of one queue", &low_limits, async |server: &Server| {
        let (raw_client, secret) = tenant(server, "greedy").await;
        fill(&raw_client, "greedy", 20_000, || message("x")).await;
        let holder = IdleConsumer::start(server, &secret, "greedy", 20_000);
        until(&raw_client, "greedy", |stats| stats.leased >= 15_000).await;
        // Wait until the number of leases stops changing.
        let mut leased = 0;
        let mut stable_polls = 0;
        while stable_polls < 10 {
            let now = stats(&raw_client, "greedy").await.leased;
            stable_polls = if now == leased { stable_polls + 1 } else { 0 };
            leased = now;
            sleep(Duration::from_millis(20)).await;
        }
        assert!(leased < 20_000, "one queue has taken more than half of the memory for state");
        holder
    })
    .await;
}

mod slow {
    use super::*;

    /// As JSON, the responses add up to twice the server's memory.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unread_json_responses_stay_within_the_memory() {
        const MESSAGES: usize = 100;
        attack("unread JSON responses", &[], async |server: &Server| {
            let (honest, secret) = tenant(server, "json").await;
            publish_large(&honest, "json", MESSAGES).await;
            let channel =
                endpoint(server, server.address).initial_stream_window_size(100).connect().await.unwrap();
            let receive = async |_| {
                let request = http::Request::post("/bbq.v1.QueueService/Receive")
                    .header("content-type", "application/json")
                    .header("authorization", format!("Bearer {secret}"))
                    .body(Body::new(r#"{"queue": "json", "wait": "10s"}"#.to_owned()));
                let mut channel = channel.clone();
                std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
                channel.call(request.unwrap()).await
            };
            let first = receive(0).await.unwrap();
            assert_eq!(first.status(), 200);
            (first, within("every call has an answer", join_all((1..MESSAGES).map(receive))).await)
        })
        .await;
    }

    /// The messages add up to more than the server's memory.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn streams_hold_no_large_messages_whether_they_read_them_or_not() {
        const MESSAGES: usize = 68;
        attack("streams that do not read large messages", &[], async |server: &Server| {
            let (honest, secret) = tenant(server, "large").await;
            publish_large(&honest, "large", MESSAGES).await;
            let mut unread = Vec::new();
            for _ in 0..4 {
                let stalled = Raw::with_token(server, &secret).await;
                for _ in 0..20 * scale().min(3) {
                    unread.push(subscribe_to_one(&stalled, "large").await);
                }
            }
            until(&honest, "large", |stats| stats.leased > 0).await;
            let mut idle = vec![subscribe_to_one(&honest, "large").await];
            let first = within("a consumer of the same token and queue is served", idle[0].message()).await;
            assert_eq!(first.unwrap().unwrap().deliveries.len(), 1);
            drop(unread);
            until(&honest, "large", |stats| stats.consumers == 1).await;
            // A few of the unread messages may have been sent in full, and now wait for a retry.
            for _ in 0..MESSAGES - 4 {
                let mut stream = subscribe_to_one(&honest, "large").await;
                let response = within("a large message", stream.message()).await.unwrap().unwrap();
                assert_eq!(response.deliveries[0].message.as_ref().unwrap().body.len(), LARGE_BYTES);
                idle.push(stream);
            }
            idle
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn mass_requeue_and_purge_do_not_block_other_clients() {
        attack("a consumer that holds many and dies, and a purge", &[], async |server: &Server| {
            let (raw_client, secret) = tenant(server, "held").await;
            let count = if scale() == 1 { 10_000 } else { 30_000 };
            rounds(server, async || {
                fill(&raw_client, "held", count, || message("x")).await;
                let holder = IdleConsumer::start(server, &secret, "held", count);
                until(&raw_client, "held", |stats| stats.leased == u64::try_from(count).unwrap()).await;
                drop(holder);
                until(&raw_client, "held", |stats| stats.leased == 0).await;
                let request = proto::PurgeQueueRequest { name: "held".to_owned() };
                raw_client.admin.clone().purge_queue(request).await.unwrap();
                until(&raw_client, "held", |stats| stats.ready + stats.scheduled + stats.retrying == 0).await;
            })
            .await;
        })
        .await;
    }
}
