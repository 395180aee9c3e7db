//! Calls over HTTP/3: responses, errors and rejections as the client sees them.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use bbq_transport::quic::QuicSettings;
use bytes::Buf as _;

use crate::support::client::{Client, Raw, endpoint, reset_code, response_frames};
use crate::support::frames::{self, HEADERS};
use crate::support::probe::{Event, until};
use crate::support::relay::Relay;
use crate::support::{Server, Setup, within};

const NO_ERROR: u64 = 0x100;
const INTERNAL_ERROR: u64 = 0x102;
const REQUEST_CANCELLED: u64 = 0x10c;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_body_is_echoed_with_trailers() {
    let (server, _events) = Server::start();
    let mut client = Client::connect(&server).await;
    for size in [0, 5, 1024, 1025, 100_000, 3_000_000] {
        let response = client.call("/t/Echo", &vec![7; size]).await;
        assert_eq!(response.status, 200);
        assert_eq!(response.headers["content-type"], "application/grpc");
        assert_eq!(response.body, vec![7; size]);
        assert_eq!(response.trailers["grpc-status"], "0");
        assert!(response.headers.get("alt-svc").is_none(), "HTTP/3 has nothing to announce");
    }
}

/// Clients advertise `max_udp_payload_size`; quinn's default is 1,472 bytes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packets_respect_the_clients_maximum_size() {
    let (server, _events) = Server::start();
    let relay = Relay::to(server.address).await;
    let mut client = Client::with(endpoint(&server, None), relay.address).await;
    assert_eq!(client.call("/t/Echo", &vec![7; 3_000_000]).await.body.len(), 3_000_000);
    let (_, largest) = relay.take_largest();
    assert!((1_201..=1_472).contains(&largest), "{largest} bytes");
}

/// If the downloads deliver more than all buffers can hold while the small call waits, it is being starved.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_downloads_do_not_starve_a_small_call() {
    const BUFFERED_MAX: usize = 128 << 20;
    let (server, _events) = Server::start();
    // With the 64 MiB windows, the server always has download data ready to send.
    for (window, downloads, read_bytes) in
        [(64 << 20, 1, usize::MAX), (64 << 20, 4, usize::MAX), (1 << 20, 4, 1024)]
    {
        let endpoint = crate::support::client::endpoint_with_window(&server, window);
        let raw = Raw::over(endpoint, server.address).await;
        let mut floods = Vec::new();
        for _ in 0..downloads {
            floods.push(raw.send_all(&frames::call("/t/Flood")).await);
        }
        let mut read = 0;
        for _ in 0..10 {
            let mut response =
                raw.send_all(&[frames::call("/t/Echo"), frames::data(b"small")].concat()).await;
            let mut received = std::pin::pin!(response_frames(&mut response));
            let before = read;
            let frames = loop {
                let chunks = floods.iter_mut().map(|flood| Box::pin(flood.read_chunk(read_bytes, true)));
                tokio::select! {
                    frames = &mut received => break frames,
                    (chunk, ..) = futures_util::future::select_all(chunks) => {
                        read += chunk.unwrap().unwrap().bytes.len();
                        assert!(read - before < BUFFERED_MAX, "{downloads} downloads hold up a small call");
                    }
                }
            };
            assert_eq!(frames[1], (frames::DATA, b"small".to_vec()));
        }
    }
}

/// quinn replenishes stream credit in batches. A client below `streams_max` must never wait for a batch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_free_stream_is_enough_for_any_number_of_calls() {
    for streams_max in [2, 16, 100] {
        let quic = QuicSettings { streams_max, ..QuicSettings::default() };
        let (server, _events) = Server::with(Setup { quic, ..Setup::default() });
        let raw = Raw::connect(&server).await;
        let mut held = Vec::new();
        for _ in 1..streams_max {
            held.push(raw.send(&frames::call("/t/Idle")).await);
        }
        for _ in 0..2 * streams_max {
            let mut recv = raw.send_all(&frames::call("/t/Echo")).await;
            response_frames(&mut recv).await;
        }
    }
}

/// Envoy with an HTTP/3 upstream mishandles trailers-only responses.
#[tokio::test]
async fn an_error_goes_out_as_headers_and_then_trailers() {
    let (server, _events) = Server::start();
    let mut client = Client::connect(&server).await;
    let response = client.call("/t/Fail", b"").await;
    assert_eq!(response.status, 200);
    for name in ["grpc-status", "grpc-message", "grpc-status-details-bin"] {
        assert!(response.headers.get(name).is_none(), "{name} is no header");
    }
    assert_eq!(response.trailers["grpc-status"], "5");
    assert_eq!(response.trailers["grpc-message"], "no%20such%20queue");
    assert_eq!(response.trailers["grpc-status-details-bin"], "d2h5");

    let raw = Raw::connect(&server).await;
    let mut recv = raw.send_all(&frames::call("/t/Fail")).await;
    let kinds: Vec<u64> = response_frames(&mut recv).await.into_iter().map(|(kind, _)| kind).collect();
    assert_eq!(kinds, [HEADERS, HEADERS]);
}

/// GREASE frames are legal, but confuse some peers at the end of a stream.
#[tokio::test]
async fn a_response_has_only_headers_and_data_frames() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let mut recv = raw.send_all(&[frames::call("/t/Echo"), frames::data(b"hi")].concat()).await;
    let kinds: Vec<u64> = response_frames(&mut recv).await.into_iter().map(|(kind, _)| kind).collect();
    assert_eq!(kinds, [HEADERS, frames::DATA, HEADERS]);
}

#[tokio::test]
async fn binary_metadata_is_accepted_with_and_without_padding() {
    let (server, _events) = Server::start();
    let mut client = Client::connect(&server).await;
    for value in ["AAECAw==", "AAECAw"] {
        let mut request = Client::request("/t/Metadata");
        request.headers_mut().insert("key-bin", value.parse().unwrap());
        let response = client.send(request, b"").await.unwrap();
        assert_eq!(response.headers["length"], "4", "{value}");
    }
}

#[tokio::test]
async fn the_service_sees_the_peer_info() {
    let (server, _events) = Server::start();
    let mut client = Client::connect(&server).await;
    let response = client.call("/t/Peer", b"").await;
    assert_eq!(response.headers["transport"], "h3");
    assert_eq!(response.headers["address"], client.endpoint.local_addr().unwrap().to_string().as_str());
    assert!(response.headers.get("subject").is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_is_internal_and_the_connection_survives() {
    let (server, _events) = Server::start();
    let mut client = Client::connect(&server).await;
    let response = client.call("/t/Panic", b"").await;
    assert_eq!(response.trailers["grpc-status"], "13");
    let error = client.send(Client::request("/t/PanicBody"), b"").await.unwrap_err();
    assert!(format!("{error:?}").contains("H3_INTERNAL_ERROR"), "{error:?}");
    assert_eq!(client.call("/t/Echo", b"still here").await.body, b"still here");
}

#[tokio::test]
async fn a_panic_after_headers_resets_with_internal_error() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let mut recv = raw.send_all(&frames::call("/t/PanicBody")).await;
    assert_eq!(reset_code(&mut recv).await, INTERNAL_ERROR);
}

#[tokio::test]
async fn a_body_that_fails_is_a_status_before_headers_and_a_cancel_after() {
    let (server, _events) = Server::start();
    let mut client = Client::connect(&server).await;
    let response = client.call("/t/BreakAtOnce", b"").await;
    assert_eq!(response.trailers["grpc-status"], "4");

    let raw = Raw::connect(&server).await;
    let mut recv = raw.send_all(&frames::call("/t/BreakBody")).await;
    assert_eq!(reset_code(&mut recv).await, REQUEST_CANCELLED);
}

/// The request side of a call that has failed is stopped too.
#[tokio::test]
async fn a_reset_response_stops_the_upload() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let (send, mut recv) = raw.send(&frames::call("/t/BreakBody")).await;
    assert_eq!(reset_code(&mut recv).await, REQUEST_CANCELLED);
    let stopped = within("STOP_SENDING", send.stopped()).await.unwrap();
    assert_eq!(stopped.map(quinn::VarInt::into_inner), Some(REQUEST_CANCELLED));
}

#[tokio::test]
async fn an_early_response_stops_the_upload_with_no_error() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let (send, mut recv) = raw.send(&[frames::call("/t/Early"), frames::head(0, 1 << 20)].concat()).await;
    let kinds: Vec<u64> = response_frames(&mut recv).await.into_iter().map(|(kind, _)| kind).collect();
    assert_eq!(kinds, [HEADERS, HEADERS], "the response is complete");
    let stopped = within("STOP_SENDING", send.stopped()).await.unwrap();
    assert_eq!(stopped.map(quinn::VarInt::into_inner), Some(NO_ERROR));
}

/// Common clients treat any STOP_SENDING as a failed call, so a nearly complete upload may finish.
#[tokio::test]
async fn an_upload_that_ends_right_after_the_response_is_not_stopped() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let (mut send, mut recv) = raw.send(&[frames::call("/t/Early"), frames::data(&[0; 1000])].concat()).await;
    response_frames(&mut recv).await;
    send.write_all(&frames::data(&[0; 1000])).await.unwrap();
    send.finish().unwrap();
    assert_eq!(within("its end", send.stopped()).await.unwrap(), None);
}

#[tokio::test]
async fn an_endless_upload_is_stopped_after_the_response() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let (mut send, mut recv) = raw.send(&[frames::call("/t/Early"), frames::head(0, 1 << 40)].concat()).await;
    response_frames(&mut recv).await;
    let mut written = 0;
    let stopped = within("STOP_SENDING", async {
        loop {
            match send.write(&[0; 4096]).await {
                Ok(length) => written += length,
                Err(error) => return error,
            }
        }
    });
    assert_eq!(stopped.await, quinn::WriteError::Stopped(quinn::VarInt::from_u64(NO_ERROR).unwrap()));
    assert!(written < 3 << 20, "little more than the window was taken: {written}");
}

#[tokio::test]
async fn headers_are_sent_before_the_first_message() {
    let (server, mut events) = Server::start();
    let mut client = Client::connect(&server).await;
    let mut stream = client.sender.send_request(Client::request("/t/Idle")).await.unwrap();
    stream.finish().await.unwrap();
    let response = within("headers", stream.recv_response()).await.unwrap();
    assert_eq!(response.status(), 200);
    stream.stop_sending(h3::error::Code::H3_REQUEST_CANCELLED);
    until(&mut events, &Event::BodyDropped("/t/Idle".to_owned())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_reader_blocks_only_its_own_stream() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let _unread = raw.send_all(&frames::call("/t/Flood")).await;
    let mut recv = raw.send_all(&[frames::call("/t/Echo"), frames::data(b"quick")].concat()).await;
    let response = response_frames(&mut recv).await;
    assert_eq!(response[1], (frames::DATA, b"quick".to_vec()));
}

#[tokio::test]
async fn many_calls_at_once_are_all_answered() {
    let (server, _events) = Server::start();
    let client = Client::connect(&server).await;
    let mut calls = tokio::task::JoinSet::new();
    for index in 0..500_u32 {
        let mut sender = client.sender.clone();
        calls.spawn(async move {
            let mut stream = sender.send_request(Client::request("/t/Echo")).await.unwrap();
            let body = bytes::Bytes::from(index.to_be_bytes().to_vec());
            stream.send_data(body.clone()).await.unwrap();
            stream.finish().await.unwrap();
            stream.recv_response().await.unwrap();
            let mut echoed = Vec::new();
            while let Some(data) = stream.recv_data().await.unwrap() {
                echoed.extend_from_slice(data.chunk());
            }
            assert_eq!(echoed, body);
        });
    }
    let all = within("500 responses", calls.join_all()).await;
    assert_eq!(all.len(), 500);
    crate::support::eventually("streams are counted down", || server.counts.open_streams() == 0).await;
}

/// Includes a request that ends inside its headers, which h3's own accounting would count as open forever.
#[tokio::test]
async fn after_the_clients_goaway_the_connection_closes_when_its_calls_end() {
    let (server, mut events) = Server::start();
    let mut raw = Raw::connect(&server).await;
    let mut cut = raw.send_all(&frames::call("/t/Echo")[..10]).await;
    reset_code(&mut cut).await;
    let mut waiting = raw.send_all(&frames::call("/t/Wait")).await;
    until(&mut events, &Event::Called("/t/Wait".to_owned())).await;
    raw.control.write_all(&frames::frame(7, &[0])).await.unwrap();
    server.probe.gate.add_permits(1);
    assert_eq!(response_frames(&mut waiting).await[1], (frames::DATA, b"done".to_vec()));
    assert_eq!(raw.closed().await, NO_ERROR);
}
