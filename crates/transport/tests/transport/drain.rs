//! Graceful shutdown over HTTP/3: calls in flight finish within the drain timeout, and new ones are rejected.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use bbq_transport::h2::H2Settings;
use bbq_transport::h3::H3Settings;

use crate::support::client::{Client, Raw, reset_code, response_frames};
use crate::support::frames::{self, DATA};
use crate::support::probe::{Event, LONG_RESPONSE, until};
use crate::support::relay::Relay;
use crate::support::{Server, Setup, within};

const NO_ERROR: u64 = 0x100;
const REQUEST_REJECTED: u64 = 0x10b;
const GOAWAY: u64 = 7;

fn called(path: &str) -> Event {
    Event::Called(path.to_owned())
}

/// Returns the ids of the first `count` GOAWAY frames on the server's control stream.
pub async fn goaways(connection: &quinn::Connection, count: usize) -> Vec<u64> {
    let mut ids = Vec::new();
    loop {
        let mut control = within("a control stream", connection.accept_uni()).await.unwrap();
        let mut kind = [0];
        control.read_exact(&mut kind).await.unwrap();
        if kind[0] != 0 {
            continue;
        }
        while ids.len() < count {
            let frame = within("a control frame", varint(&mut control)).await;
            let length = varint(&mut control).await;
            let mut payload = vec![0; usize::try_from(length).unwrap()];
            control.read_exact(&mut payload).await.unwrap();
            if frame == GOAWAY {
                let bytes = payload.len();
                payload[0] &= 0x3f;
                ids.push(payload.iter().take(bytes).fold(0, |value, byte| (value << 8) | u64::from(*byte)));
            }
        }
        return ids;
    }
}

async fn varint(recv: &mut quinn::RecvStream) -> u64 {
    let mut first = [0];
    recv.read_exact(&mut first).await.unwrap();
    let mut value = u64::from(first[0] & 0x3f);
    for _ in 1..(1 << (first[0] >> 6)) {
        let mut byte = [0];
        recv.read_exact(&mut byte).await.unwrap();
        value = (value << 8) | u64::from(byte[0]);
    }
    value
}

#[tokio::test]
async fn calls_in_flight_finish_and_later_ones_are_rejected_as_unprocessed() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    let mut waiting = raw.send_all(&frames::call("/t/Wait")).await;
    until(&mut events, &called("/t/Wait")).await;

    server.drain.begin();
    let ids = goaways(&raw.connection, 2).await;
    assert!(ids[0] > ids[1], "the first GOAWAY allows for requests in transit: {ids:?}");
    assert_eq!(ids[1], 4, "above the one stream that is processed");

    let mut late = raw.send_all(&frames::call("/t/Echo")).await;
    assert_eq!(reset_code(&mut late).await, REQUEST_REJECTED);

    server.probe.gate.add_permits(1);
    assert_eq!(response_frames(&mut waiting).await[1], (DATA, b"done".to_vec()));
    assert_eq!(raw.closed().await, NO_ERROR);
    within("the end", server.served).await.unwrap();
    assert_eq!(server.counts.open_streams(), 0);
    assert_eq!(server.drain.connections(), 0);
}

#[tokio::test]
async fn an_idle_connection_gets_goaway_and_is_closed() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    crate::support::eventually("it is open", || server.counts.open_connections() == 1).await;
    server.drain.begin();
    let ids = goaways(&raw.connection, 2).await;
    assert!(ids[0] > 0, "the first request of a new connection may be in transit");
    assert_eq!(ids[1], 0, "nothing was processed");
    assert_eq!(raw.closed().await, NO_ERROR);
    within("the end", server.served).await.unwrap();
}

#[tokio::test]
async fn an_unfinished_call_is_aborted_at_the_drain_timeout() {
    let setup = Setup {
        h3: H3Settings { drain_ms: 200, ..H3Settings::default() },
        h2: H2Settings { drain_ms: 200, ..H2Settings::default() },
        ..Setup::default()
    };
    let (server, mut events) = Server::with(setup);
    let raw = Raw::connect(&server).await;
    let _recv = raw.send_all(&frames::call("/t/Idle")).await;
    until(&mut events, &called("/t/Idle")).await;
    server.drain.begin();
    until(&mut events, &Event::BodyDropped("/t/Idle".to_owned())).await;
    assert_eq!(raw.closed().await, NO_ERROR);
    within("the end", server.served).await.unwrap();
}

/// The client's acknowledgements are dropped, so only CONNECTION_CLOSE may bypass the congestion window.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_close_reaches_a_client_despite_a_full_congestion_window() {
    let h3 = H3Settings { drain_ms: 200, ..H3Settings::default() };
    let (server, _events) = Server::with(Setup { h3, ..Setup::default() });
    let relay = Relay::to(server.address).await;
    let raw = Raw::over(crate::support::client::endpoint(&server, None), relay.address).await;
    let mut flood = raw.send_all(&frames::call("/t/Flood")).await;
    within("a beginning", flood.read_exact(&mut [0; 100_000])).await.unwrap();
    relay.mute_client();
    server.drain.begin();
    assert_eq!(raw.closed().await, NO_ERROR);
}

/// Closing a QUIC connection discards what was not acknowledged, so the close must wait.
#[tokio::test]
async fn the_last_response_arrives_in_full_before_the_close() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    let mut waiting = raw.send_all(&frames::call("/t/WaitLong")).await;
    until(&mut events, &called("/t/WaitLong")).await;
    server.drain.begin();
    goaways(&raw.connection, 2).await;
    server.probe.gate.add_permits(1);
    until(&mut events, &Event::BodyDropped("/t/WaitLong".to_owned())).await;
    let response = response_frames(&mut waiting).await;
    let bytes: usize = response.iter().filter(|(kind, _)| *kind == DATA).map(|(_, data)| data.len()).sum();
    assert_eq!(bytes, LONG_RESPONSE);
    assert_eq!(raw.closed().await, NO_ERROR);
    within("the end", server.served).await.unwrap();
}

/// A request that was in transit when the drain began is served, not rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_under_load_loses_no_call() {
    let (server, mut events) = Server::start();
    let mut client = Client::connect(&server).await;
    assert_eq!(client.call("/t/Echo", b"warm").await.body, b"warm");
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..50 {
        let mut sender = client.sender.clone();
        calls.spawn(async move {
            let mut served = 0_usize;
            loop {
                let Ok(mut stream) = sender.send_request(Client::request("/t/Echo")).await else {
                    return served;
                };
                let _ = stream.send_data(bytes::Bytes::from_static(b"x")).await;
                let _ = stream.finish().await;
                match stream.recv_response().await {
                    Ok(_) => {
                        assert!(
                            stream.recv_data().await.unwrap().is_some(),
                            "a response that has begun is complete"
                        );
                        served += 1;
                    }
                    Err(error) => {
                        let error = format!("{error:?}");
                        // A client that had not yet read the GOAWAY sees the close instead.
                        let refused = ["H3_REQUEST_REJECTED", "H3_NO_ERROR"];
                        assert!(refused.iter().any(|code| error.contains(code)), "otherwise: {error}");
                        return served;
                    }
                }
            }
        });
    }
    until(&mut events, &Event::Uploaded(1)).await;
    server.drain.begin();
    let served: usize = within("the calls", calls.join_all()).await.into_iter().sum();
    assert!(served > 0);
    within("the end", server.served).await.unwrap();
    let mut uploaded = 1;
    while let Ok(event) = events.try_recv() {
        uploaded += usize::from(event == Event::Uploaded(1));
    }
    assert_eq!(uploaded, served, "exactly the processed calls got a response");
}

#[tokio::test]
async fn new_connections_are_refused_while_draining() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    let _waiting = raw.send_all(&frames::call("/t/Wait")).await;
    until(&mut events, &called("/t/Wait")).await;
    server.drain.begin();
    goaways(&raw.connection, 2).await;
    let endpoint = crate::support::client::endpoint(&server, None);
    let refused = within("a response", endpoint.connect(server.address, "localhost").unwrap()).await;
    assert!(matches!(refused, Err(quinn::ConnectionError::ConnectionClosed(_))), "{refused:?}");
    server.probe.gate.add_permits(1);
    within("the end", server.served).await.unwrap();
}
