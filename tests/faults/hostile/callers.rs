//! Callers that try to exhaust shared limits: concurrent calls, upload memory and connections.
//!
//! Each caller may take only its fair share, so other callers must still be served.

use std::time::Duration;

use bbq_client::proto::{self, Grant, Permission, QueueSettings};
use bbq_harness::raw::{self, Raw, expect_status};
use bbq_harness::{Server, eventually, within};
use bbq_harness::{frames, wire_h3};
use bbq_types::MemoryBudget;
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::{attack, scale};

/// The arguments for the smallest limits.
const SMALLEST: [&str; 2] = ["--set", "memory=128MiB"];

/// How many streams and long polls one caller may have under the smallest limits: half of their pool. That
/// has three quarters of all calls, which the server sizes at one for each 4 KiB of the connections' budget.
fn calls_share() -> usize {
    let calls = usize::try_from(MemoryBudget::MIN.connections() / 4096).unwrap();
    (calls - calls / 16 * 4).div_ceil(2)
}

/// Creates a token with a single grant. Returns its id and its secret.
async fn token(server: &Server, name: &str, permission: Permission, queue: &str) -> (String, String) {
    let grant = Grant { permission: permission.into(), queue_pattern: queue.to_owned() };
    let (token, secret) = server.client().await.create_token(name, vec![grant], None).await.unwrap();
    (token.id, secret)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_polls_of_one_token_do_not_starve_others() {
    attack("waiting calls of one token", &SMALLEST, async |server: &Server| {
        let admin = server.client().await;
        admin.create_queue("empty", QueueSettings::default()).await.unwrap();
        let (id, secret) = token(server, "greedy", Permission::Consume, "empty").await;
        let mut waiting = JoinSet::new();
        for _ in 0..5 {
            let raw = Raw::with_token(server, &secret).await;
            for _ in 0..calls_share() / 5 + 20 {
                let mut queues = raw.queues.clone();
                let wait = prost_types::Duration { seconds: 60, nanos: 0 };
                let request = proto::ReceiveRequest {
                    queue: "empty".to_owned(),
                    wait: Some(wait),
                    ..Default::default()
                };
                waiting.spawn(async move { queues.receive(request).await });
            }
        }
        // The token gets at most half of the calls; the others are rejected.
        for _ in calls_share()..waiting.len() {
            let refused = within("a rejection", waiting.join_next()).await.unwrap().unwrap();
            let (code, reason, _, message) = expect_status(refused);
            assert_eq!((code, reason.as_str()), (Code::ResourceExhausted, "TOO_MANY_CALLS"), "{message}");
            assert!(message.contains("token greedy") && message.contains("memory"), "{message}");
        }
        admin.revoke_token(&id).await.unwrap();
        waiting.shutdown().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_calls_do_not_fail_health_checks() {
    attack("unfinished calls without a token", &[], async |server: &Server| {
        let check = frames::call_with("/grpc.health.v1.Health/Check", &[]);
        let mut health = HealthClient::new(raw::channel(server).await);
        let mut held = Vec::new();
        // More than the limit on such calls, on as many connections as may stay unauthenticated.
        for _ in 0..36 {
            let raw = wire_h3::Raw::connect(server).await;
            for _ in 0..8 {
                let (mut send, recv) = within("a stream", raw.connection.open_bi()).await.unwrap();
                send.write_all(&check).await.unwrap();
                held.push((send, recv));
            }
            let response = within("a health check", health.check(HealthCheckRequest::default())).await;
            assert_eq!(response.expect("the health check succeeds").into_inner().status, 1);
            // Keep the connection open for the held streams.
            std::mem::forget(raw);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_with_all_its_long_polls_waiting_can_still_work() {
    let server = Server::start_with(&SMALLEST).await;
    server.client().await.create_queue("empty", QueueSettings::default()).await.unwrap();
    let clients = [server.client().await, server.client().await];
    let waiting: Vec<_> = (0..calls_share() + 20)
        .map(|number| {
            let client = clients[number % 2].clone();
            tokio::spawn(async move { client.receive("empty", 1, Duration::from_secs(60), None).await })
        })
        .collect();
    // This client does not retry.
    let mut raw = Raw::connect(&server).await;
    eventually("its share is taken", async || {
        let refused = raw.queues.receive(proto::ReceiveRequest::default()).await.err();
        refused.filter(|status| status.code() == Code::ResourceExhausted)
    })
    .await;
    let subscribe = proto::SubscribeRequest { queue: "empty".to_owned(), ..Default::default() };
    assert_eq!(expect_status(raw.queues.subscribe(subscribe).await).1, "TOO_MANY_CALLS");
    let ack = proto::AckRequest {
        queue: "empty".to_owned(),
        receipts: vec!["unknown".to_owned()],
        ..Default::default()
    };
    assert_eq!(raw.queues.ack(ack).await.unwrap().into_inner().failures.len(), 1);
    let (_, secret) = token(&server, "other", Permission::Publish, "").await;
    assert!(!secret.is_empty());
    waiting.iter().for_each(tokio::task::JoinHandle::abort);
}

/// The headers of a Publish call and the prefix of a request that declares 15 MiB.
fn begin_publish(secret: &str) -> Vec<u8> {
    let bearer = format!("Bearer {secret}");
    let call = frames::call_with("/bbq.v1.QueueService/Publish", &[("authorization", &bearer)]);
    let length = u32::try_from(LARGE).unwrap().to_be_bytes();
    [call, frames::head(frames::DATA, u64::try_from(LARGE + 5).unwrap()), vec![0], length.to_vec()].concat()
}

const LARGE: usize = 15 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthorized_publish_is_rejected_before_its_upload() {
    let server = Server::start().await;
    let (_, secret) = token(&server, "consumer", Permission::Consume, "").await;
    let raw = wire_h3::Raw::connect(&server).await;
    let (mut send, mut recv) = within("a stream", raw.connection.open_bi()).await.unwrap();
    send.write_all(&begin_publish(&secret)).await.unwrap();
    let response = within("a response", recv.read_to_end(1 << 16)).await.unwrap();
    assert!(!response.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_upload_times_out() {
    let server = Server::start_with(&["--set", "limits.upload_idle_ms=1000"]).await;
    let (_, secret) = token(&server, "producer", Permission::Publish, "").await;
    let raw = wire_h3::Raw::connect(&server).await;
    for open in [frames::call_with("/grpc.health.v1.Health/Check", &[]), begin_publish(&secret)] {
        let (mut send, mut recv) = within("a stream", raw.connection.open_bi()).await.unwrap();
        send.write_all(&open).await.unwrap();
        let response = within("a response", recv.read_to_end(1 << 16)).await.unwrap();
        assert!(!response.is_empty());
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unfinished_uploads_are_limited_to_a_share_of_memory() {
        attack("unfinished uploads", &[], async |server: &Server| {
            let (_, secret) = token(server, "greedy", Permission::Publish, "").await;
            let begin = begin_publish(&secret);
            let chunk = vec![0; LARGE - 1];
            let mut connections = Vec::new();
            for _ in 0..10 * scale().min(4) {
                connections.push(wire_h3::Raw::connect(server).await);
            }
            // All at once, because an upload that does not fit waits before it is refused.
            let upload = async |raw: &wire_h3::Raw| {
                let (mut send, mut recv) = within("a stream", raw.connection.open_bi()).await.unwrap();
                let sent = async { send.write_all(&begin).await.and(send.write_all(&chunk).await) };
                if within("the server reads or refuses", sent).await.is_ok() {
                    return Some((send, recv));
                }
                let response = within("a response", recv.read_to_end(1 << 16)).await.unwrap();
                assert!(!response.is_empty(), "a rejected upload gets a status");
                None
            };
            let outcomes = join_all(connections.iter().cycle().take(4 * connections.len()).map(upload)).await;
            let refused = outcomes.iter().filter(|outcome| outcome.is_none()).count();
            let held: Vec<_> = outcomes.into_iter().flatten().collect();
            assert!(
                held.len() <= 18 && refused > 0,
                "{} uploads are in memory, {refused} were refused",
                held.len()
            );
            (connections, held)
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn connections_of_one_caller_do_not_lock_out_others() {
        let half = bbq_transport::ConnectionSlots::capacity_for(MemoryBudget::MIN) / 2;
        attack("all connections", &SMALLEST, async |server: &Server| {
            let (id, secret) = token(server, "greedy", Permission::Consume, "").await;
            // Unauthenticated connections evict one another.
            let mut idle = Vec::new();
            for _ in 0..100 * scale() {
                idle.push(wire_h3::Raw::connect(server).await);
            }
            // Authenticated connections stay, up to the caller's fair share.
            let mut kept = Vec::new();
            let mut refused = 0;
            for _ in 0..half + 20 {
                let mut raw = Raw::with_token(server, &secret).await;
                match raw.admin.list_queues(proto::ListQueuesRequest::default()).await {
                    Ok(_) => kept.push(raw),
                    Err(status) => {
                        let (_, reason, _, message) = expect_status::<()>(Err(status));
                        assert_eq!(reason, "TOO_MANY_CONNECTIONS", "{message}");
                        assert!(message.contains("token greedy") && message.contains("memory"), "{message}");
                        refused += 1;
                    }
                }
            }
            assert!(kept.len() <= half && refused >= 20, "{} kept, {refused} refused", kept.len());
            server.client().await.revoke_token(&id).await.unwrap();
            drop((idle, kept));
        })
        .await;
    }
}
