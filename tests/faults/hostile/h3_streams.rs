//! Attacks with HTTP/3 streams: rapid resets, peers that never read, slow writers and oversized frames.

use std::time::Duration;

use bbq_client::{Message, Transport, proto};
use bbq_harness::frames::{self, HEADERS, head};
use bbq_harness::wire_h3::{Raw, message as message_frame};
use bbq_harness::{Server, eventually, within};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use proto::QueueSettings;

use super::{attack, scale};

const EXCESSIVE_LOAD: u64 = 0x107;
const REQUEST_REJECTED: u64 = 0x10b;
const REQUEST_CANCELLED: quinn::VarInt = quinn::VarInt::from_u32(0x10c);
pub const PUBLISH: &str = "/bbq.v1.QueueService/Publish";
pub const STALLED_CALLS: &str = "bbq_stalled_calls_reset_total";

/// The HEADERS frame of an authenticated Publish call.
fn publish(server: &Server) -> Vec<u8> {
    let token = format!("Bearer {}", server.profile().token.unwrap());
    frames::call_with(PUBLISH, &[("authorization", &token)])
}

/// A Publish request with one message, in gRPC framing.
pub fn publish_to(queue: &str) -> Vec<u8> {
    let message = proto::Message { body: "slow".into(), ..Default::default() };
    let target = Some(proto::publish_request::Target::Queue(queue.to_owned()));
    message_frame(&proto::PublishRequest { target, messages: vec![message], ..Default::default() })
}

/// Waits for the connection to close and returns the HTTP/3 error code. Returns `None` if the close frame was
/// lost and a stateless reset arrived instead.
async fn closed(raw: &Raw) -> Option<u64> {
    match within("the end of the connection", raw.connection.closed()).await {
        quinn::ConnectionError::ApplicationClosed(close) => Some(close.error_code.into_inner()),
        quinn::ConnectionError::Reset => None,
        other => panic!("unexpected close: {other:?}"),
    }
}

/// Waits for the response to be reset, and returns the error code.
async fn reset(recv: &mut quinn::RecvStream) -> u64 {
    match within("the end of the response", recv.read_to_end(1 << 20)).await {
        Err(quinn::ReadToEndError::Read(quinn::ReadError::Reset(code))) => code.into_inner(),
        other => panic!("not reset: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rapid_resets_without_a_token_over_http_3_end_in_excessive_load() {
    attack("rapid resets, HTTP/3", &[], async |server: &Server| {
        let call = frames::call(PUBLISH);
        let mut closed_with_code = 0;
        for _ in 0..4 * scale() {
            let raw = Raw::connect(server).await;
            let storm = async {
                while let Ok((mut send, mut recv)) = raw.connection.open_bi().await {
                    if send.write_all(&call).await.is_err() {
                        break;
                    }
                    let _ = send.reset(REQUEST_CANCELLED);
                    let _ = recv.stop(REQUEST_CANCELLED);
                }
            };
            within("the server closes the connection", storm).await;
            let code = closed(&raw).await;
            assert!(code.is_none_or(|code| code == EXCESSIVE_LOAD), "{code:?}");
            closed_with_code += usize::from(code.is_some());
        }
        assert!(closed_with_code > 0, "no connection was closed with H3_EXCESSIVE_LOAD");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_3_peers_that_never_read_do_not_block_other_clients() {
    attack("readers that never read", &[], async |server: &Server| {
        let client = server.client_over(Transport::Http2).await;
        client.create_queue("large", QueueSettings::default()).await.unwrap();
        for _ in 0..64 {
            client.publish("large", Message::new(vec![b'x'; 1 << 20])).await.unwrap();
        }
        let mut held = Vec::new();
        for _ in 0..4 {
            let raw = Raw::connect(server).await;
            for _ in 0..16 * scale() {
                let request = proto::SubscribeRequest {
                    queue: "large".to_owned(),
                    max_in_flight: 100,
                    ..Default::default()
                };
                held.push(raw.subscribe(&request).await);
            }
            held.push(raw.subscribe(&proto::SubscribeRequest::default()).await);
            // Keep the connection open for the held streams.
            std::mem::forget(raw);
        }
        // The peers' own buffers may take the messages faster than the server's memory fills.
        eventually("all messages are leased, or calls are reset", async || {
            let leased = client.get_queue("large").await.unwrap().stats.unwrap().leased;
            (leased == 64 || server.metric(STALLED_CALLS).await.is_some_and(|calls| calls > 0.0))
                .then_some(())
        })
        .await;
        drop(held);
        server.until_counts("large", 64, 0).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_that_declare_a_gibibyte_are_rejected_by_their_length() {
    attack("1 GiB frame lengths", &[], async |server: &Server| {
        const UNKNOWN: u64 = 0x21 + 0x1f * 3;
        let raw = Raw::connect(server).await;
        for n in 0..200 * scale() {
            let kind = if n % 2 == 0 { HEADERS } else { UNKNOWN };
            let (mut send, mut recv) = within("a stream", raw.connection.open_bi()).await.unwrap();
            send.write_all(&head(kind, 1 << 30)).await.unwrap();
            assert_eq!(reset(&mut recv).await, EXCESSIVE_LOAD);
        }
        assert!(raw.connection.close_reason().is_none(), "only the offending streams may be reset");
        let mut control = raw.connection.open_uni().await.unwrap();
        // Stream type 1 is a push stream, which a client must not open.
        let _ = control.write_all(&[1]).await;
        let raw = Raw::connect_without_streams(server).await;
        let mut control = raw.connection.open_uni().await.unwrap();
        control
            .write_all(&[vec![0], frames::frame(frames::SETTINGS, &[]), head(UNKNOWN, 1 << 30)].concat())
            .await
            .unwrap();
        assert_eq!(closed(&raw).await, Some(EXCESSIVE_LOAD));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn header_bombs_over_http_3_are_refused() {
    attack("header bombs, HTTP/3", &[], async |server: &Server| {
        let names: Vec<String> = (0..300).map(|index| format!("f{index}")).collect();
        let many: Vec<_> = names.iter().map(|name| (name.as_str(), "0123456789012345678901234")).collect();
        let small = frames::call_with(PUBLISH, &many);
        let long = "v".repeat(1 << 20);
        let large = frames::call_with(PUBLISH, &[("long", &long)]);
        let raw = Raw::connect(server).await;
        for n in 0..100 * scale() {
            let (mut send, mut recv) = within("a stream", raw.connection.open_bi()).await.unwrap();
            // The server may send `STOP_SENDING` before the write completes.
            let _ = send.write_all(if n % 2 == 0 { &small } else { &large }).await;
            assert_eq!(reset(&mut recv).await, EXCESSIVE_LOAD);
        }
    })
    .await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn slow_http_3_headers_time_out_but_slow_uploads_succeed() {
        let args = ["--set", "limits.handshake_timeout_ms=2000"];
        attack("writers of one byte a second, HTTP/3", &args, async |server: &Server| {
            server.client().await.create_queue("slow", QueueSettings::default()).await.unwrap();
            let whole = [publish(server), frames::data(&publish_to("slow"))].concat();
            let raw = Raw::connect(server).await;
            let mut headers = Vec::new();
            let mut uploads = Vec::new();
            for n in 0..200 * scale().min(5) {
                let (mut send, recv) = within("a stream", raw.connection.open_bi()).await.unwrap();
                let sent = if n % 2 == 0 { 20 } else { whole.len() - 10 };
                send.write_all(&whole[..sent]).await.unwrap();
                if n % 2 == 0 { &mut headers } else { &mut uploads }.push((send, recv, sent));
            }
            for _ in 0..4 {
                tokio::time::sleep(Duration::from_secs(1)).await;
                for (send, _, sent) in headers.iter_mut().chain(&mut uploads) {
                    let _ = send.write_all(&whole[*sent..=*sent]).await;
                    *sent += 1;
                }
            }
            for (_, recv, _) in &mut headers {
                assert_eq!(reset(recv).await, REQUEST_REJECTED);
            }
            let count = u64::try_from(uploads.len()).unwrap();
            for (mut send, mut recv, sent) in uploads {
                send.write_all(&whole[sent..]).await.unwrap();
                send.finish().unwrap();
                let response = within("a response", recv.read_to_end(1 << 16)).await.unwrap();
                assert!(!response.is_empty(), "slow uploads are allowed");
            }
            server.until_counts("slow", count, 0).await;
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unfinished_headers_of_one_caller_are_limited_to_a_share_of_memory() {
        let args = ["--set", "limits.handshake_timeout_ms=120000"];
        attack("unfinished headers with a token", &args, async |server: &Server| {
            let unfinished = [head(HEADERS, 16_000), vec![0; 15_999]].concat();
            let mut connections = Vec::new();
            let mut held = Vec::new();
            for _ in 0..scale() {
                let mut resets = FuturesUnordered::new();
                // A rejected stream counts against the stream limit until it is dropped, so stop at the first.
                let first_reset = 'rejected: loop {
                    assert!(resets.len() < 3600, "the server buffers any number of headers");
                    let raw = Raw::connect(server).await;
                    let _authenticated = raw.subscribe(&proto::SubscribeRequest::default()).await;
                    let connection = raw.connection.clone();
                    connections.push(raw);
                    for _ in 0..900 {
                        let (mut send, mut recv) = tokio::select! {
                            biased;
                            Some((code, _)) = resets.next() => break 'rejected code,
                            opened = within("a stream", connection.open_bi()) => opened.unwrap(),
                        };
                        _ = within("the server reads or rejects", send.write_all(&unfinished)).await;
                        resets.push(async move { (reset(&mut recv).await, send) });
                    }
                };
                assert_eq!(first_reset, REQUEST_REJECTED);
                held.push(resets);
            }
            (connections, held)
        })
        .await;
    }
}
