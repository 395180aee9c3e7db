//! Attacks over HTTP/1.1 on the main port.

use bbq_harness::bulk::{fill, message, stats, until};
use bbq_harness::wire_h1::{Http1, encode, json_call};
use bbq_harness::{Server, eventually, within};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::{attack, scale, tenant};

const PUBLISH: &str = r#"{"queue": "q", "messages": [{}]}"#;
const RECEIVE: &str = r#"{"queue": "q", "wait": "60s"}"#;

/// Opens a connection, and sends `bytes`. The server may refuse them, or evict the connection.
async fn open(server: &Server, bytes: impl AsRef<[u8]>) -> Http1 {
    let mut connection =
        eventually("a connection", async || Http1::connect(server, server.address).await.ok()).await;
    _ = within("the server reads or closes", connection.write(bytes)).await;
    connection
}

/// Makes a call of `QueueService` that must succeed.
async fn call(server: &Server, method: &str, token: &str, json: &str) -> Value {
    let request = encode(&json_call(&format!("QueueService/{method}"), token, json));
    let response = open(server, request).await.read().await.unwrap();
    assert_eq!(response.status(), 200, "{}", String::from_utf8_lossy(response.body()));
    serde_json::from_slice(response.body()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_and_endless_headers_are_cut_off() {
    attack(
        "HTTP/1.1: slow headers",
        &["--set", "limits.handshake_timeout_ms=3000"],
        async |server: &Server| {
            let stall = async |n: usize| {
                let head = format!("POST / HTTP/1.1\r\nname: {}", "x".repeat([1, 16_000, 100_000][n % 3]));
                let mut connection = open(server, head).await;
                while let Ok(response) = connection.read().await {
                    assert_eq!(response.status(), 431);
                }
            };
            stream::iter(0..100 * scale()).for_each_concurrent(100, stall).await;
        },
    )
    .await;
}

/// A proxy could take the second request for a part of the first one's body (RFC 9112 §6.3).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_follows_one_with_an_ambiguous_length() {
    attack("HTTP/1.1: ambiguous lengths", &[], async |server: &Server| {
        let (raw, token) = tenant(server, "q").await;
        let smuggled = encode(&json_call("QueueService/Publish", &token, PUBLISH));
        for rest in [
            "content-length: 0\r\ncontent-length: 500\r\n\r\n",
            "content-length: 0, 500\r\n\r\n",
            "content-length: +0\r\n\r\n",
            "content-length: 18446744073709551616\r\n\r\n",
            "content-length : 500\r\n\r\n",
            "content-length: 500\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
            "transfer-encoding: chunked\r\ncontent-length: 500\r\n\r\n0\r\n\r\n",
            "transfer-encoding: chunked, identity\r\n\r\n",
            "transfer-encoding:\r\n chunked\r\n\r\n0\r\n\r\n",
            "transfer-encoding: chunked\r\n\r\n10000000000000000\r\n\r\n",
            "transfer-encoding: chunked\r\n\r\n0;a\nb\r\n\r\n",
        ] {
            let first = format!(
                "POST /bbq.v1.QueueService/Ack HTTP/1.1\r\nhost: b\r\ncontent-type: application/json\r\n\
                 authorization: Bearer {token}\r\n{rest}"
            );
            let mut connection = open(server, [first.as_bytes(), &smuggled].concat()).await;
            while let Ok(response) = connection.read().await {
                assert!(response.status().is_client_error(), "{rest:?}: {response:?}");
            }
        }
        assert_eq!(stats(&raw, "q").await.ready, 0);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_requests_are_answered_in_order_and_only_with_a_token() {
    attack("HTTP/1.1: pipelining", &[], async |server: &Server| {
        let (_, token) = tenant(server, "q").await;
        let pipeline = |token| encode(&json_call("QueueService/Publish", token, PUBLISH)).repeat(100);
        let mut connection = open(server, pipeline(&token)).await;
        for sequence in 1..=100 {
            let response: Value = serde_json::from_slice(connection.read().await.unwrap().body()).unwrap();
            assert_eq!(response["results"][0]["sequence"], sequence.to_string());
        }
        let mut unread = Vec::new();
        for _ in 0..10 * scale() {
            let mut connection = open(server, pipeline("forged")).await;
            assert_eq!(connection.read().await.unwrap().status(), 401);
            connection.read().await.unwrap_err();
            unread.push(open(server, pipeline(&token)).await);
        }
        unread
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_hundred_long_polls_leave_room_for_a_publish() {
    attack("HTTP/1.1: 500 long polls", &[], async |server: &Server| {
        let (raw, token) = tenant(server, "q").await;
        let mut polls = Vec::new();
        for _ in 0..500 {
            polls.push(
                open(server, encode(&json_call("QueueService/Receive", &token, RECEIVE)).repeat(3)).await,
            );
        }
        until(&raw, "q", |stats| stats.consumers == 500).await;
        call(server, "Publish", &token, PUBLISH).await;
        until(&raw, "q", |stats| stats.leased == 1).await;
        polls
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_receives_and_acks_while_its_stalled_uploads_fill_its_buffers() {
    attack(
        "HTTP/1.1: stalled uploads",
        &["--set", "limits.upload_idle_ms=600000"],
        async |server: &Server| {
            let (raw, token) = tenant(server, "q").await;
            fill(&raw, "q", 1, || message(vec![b'x'; 1_000_000])).await;
            let mut stalled = Vec::new();
            for bytes in [16_000_000, 250_000, 6000] {
                let request = encode(&json_call("QueueService/Publish", &token, &" ".repeat(bytes)));
                stalled.extend(join_all((0..20).map(|_| open(server, &request[..5000]))).await);
            }
            let refusals = stalled.iter_mut().map(|connection| Box::pin(connection.read()));
            assert_eq!(futures_util::future::select_all(refusals).await.0.unwrap().status(), 429);
            let received = call(server, "Receive", &token, RECEIVE).await;
            let ack = json!({ "queue": "q", "receipts": [received["deliveries"][0]["receipt"]] });
            assert_eq!(
                call(server, "Ack", &token, &(ack.to_string() + &" ".repeat(100_000))).await,
                json!({})
            );
            stalled
        },
    )
    .await;
}

mod slow {
    use bytes::Bytes;

    use super::*;

    /// Each connection buffers a part of its request while that waits for memory.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn stalled_uploads_on_nearly_all_connections_stay_within_the_memory() {
        let args = ["--set", "limits.upload_idle_ms=10000"];
        attack("HTTP/1.1: uploads on all connections", &args, async |server: &Server| {
            let json = " ".repeat(250_000);
            let mut connections = Vec::new();
            for (name, count) in [("a", 1000), ("b", 500), ("c", 250)] {
                let (_, token) = tenant(server, name).await;
                let mut upload = json_call("QueueService/Publish", &token, &json);
                upload.headers_mut().insert("tracestate", "x".repeat(14_000).parse().unwrap());
                let upload = Bytes::from(encode(&upload)).slice(..200_000);
                for _ in 0..count {
                    let authenticate = encode(&json_call("AdminService/GetServer", &token, "{}"));
                    let mut connection = open(server, authenticate).await;
                    assert_eq!(connection.read().await.unwrap().status(), 200);
                    connections.push((connection, upload.clone()));
                }
            }
            let stall = async |(mut connection, upload): (Http1, Bytes)| {
                _ = connection.write(upload).await;
                _ = connection.read().await;
            };
            join_all(connections.into_iter().map(stall)).await;
        })
        .await;
    }

    /// As JSON, the responses add up to twice the server's memory.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unread_responses_stay_within_the_memory() {
        attack("HTTP/1.1: unread responses", &[], async |server: &Server| {
            let (raw, token) = tenant(server, "q").await;
            for _ in 0..100 {
                fill(&raw, "q", 1, || message(vec![b'x'; 4_000_000])).await;
            }
            let receive =
                encode(&json_call("QueueService/Receive", &token, r#"{"queue": "q", "wait": "10s"}"#));
            let mut unread = Vec::new();
            for _ in 0..100 {
                unread.push(open(server, &receive).await);
            }
            until(&raw, "q", |stats| stats.leased > 0).await;
            until(&raw, "q", |stats| stats.consumers == 0).await;
            unread
        })
        .await;
    }
}
