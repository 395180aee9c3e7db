//! Cancellation over HTTP/3: the server drops a call immediately, even if its stream is idle.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

use bbq_transport::h3::H3Settings;
use bbq_transport::quic::QuicSettings;
use bbq_types::Disconnect;

use crate::drain::goaways;
use crate::support::client::{Raw, response_frames};
use crate::support::frames;
use crate::support::probe::{Event, UNAUTHENTICATED, disconnect, next, until};
use crate::support::{Server, Setup, eventually, within};

const EXCESSIVE_LOAD: u64 = 0x107;

fn called(path: &str) -> Event {
    Event::Called(path.to_owned())
}

fn unauthenticated(path: &str) -> Vec<u8> {
    frames::call_with(path, &[(UNAUTHENTICATED, "")])
}

fn body_dropped(path: &str) -> Event {
    Event::BodyDropped(path.to_owned())
}

fn future_dropped(path: &str) -> Event {
    Event::FutureDropped(path.to_owned())
}

/// Waits for the response's first byte: from then on the stream is idle.
async fn idle(recv: &mut quinn::RecvStream) {
    let mut byte = [0];
    within("headers", recv.read_exact(&mut byte)).await.unwrap();
}

#[tokio::test]
async fn stop_sending_ends_an_idle_stream_whatever_its_code() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    for code in [0_u32, 0x100, 0x10c, 0xdead] {
        let mut recv = raw.send_all(&frames::call("/t/Idle")).await;
        idle(&mut recv).await;
        assert_eq!(next(&mut events).await, called("/t/Idle"));
        recv.stop(code.into()).unwrap();
        assert_eq!(next(&mut events).await, body_dropped("/t/Idle"), "code {code:#x}");
    }
    eventually("no stream is left", || server.counts.open_streams() == 0).await;
}

#[tokio::test]
async fn a_reset_of_an_unfinished_upload_ends_an_idle_stream_whatever_its_code() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    for code in [0_u32, 0x100, 0x10c, 0xdead] {
        let (mut send, mut recv) = raw.send(&frames::call("/t/Idle")).await;
        idle(&mut recv).await;
        assert_eq!(next(&mut events).await, called("/t/Idle"));
        send.reset(code.into()).unwrap();
        assert_eq!(next(&mut events).await, body_dropped("/t/Idle"), "code {code:#x}");
    }
}

#[tokio::test]
async fn stop_sending_or_a_reset_ends_a_call_without_a_response() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    let mut recv = raw.send_all(&frames::call("/t/Hang")).await;
    assert_eq!(next(&mut events).await, called("/t/Hang"));
    recv.stop(0_u32.into()).unwrap();
    assert_eq!(next(&mut events).await, future_dropped("/t/Hang"));

    let (mut send, _recv) = raw.send(&frames::call("/t/Hang")).await;
    assert_eq!(next(&mut events).await, called("/t/Hang"));
    send.reset(0_u32.into()).unwrap();
    assert_eq!(next(&mut events).await, future_dropped("/t/Hang"));
    eventually("no stream is left", || server.counts.open_streams() == 0).await;
}

/// The handler reads the body in a separate task. The reset must wake both that task and the request task.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_reaches_the_call_and_a_reader_in_another_task() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    let (mut send, _recv) = raw.send(&frames::call("/t/Reader")).await;
    assert_eq!(next(&mut events).await, called("/t/Reader"));
    for _ in 0..20 {
        send.write_all(&frames::data(b"abc")).await.unwrap();
        assert_eq!(next(&mut events).await, Event::Chunk(3));
    }
    send.reset(7_u32.into()).unwrap();
    let mut both = [next(&mut events).await, next(&mut events).await];
    both.sort_by_key(|event| format!("{event:?}"));
    assert_eq!(both, [future_dropped("/t/Reader"), Event::UploadFailed(tonic::Code::Aborted)]);
}

#[tokio::test]
async fn stop_sending_ends_a_call_whose_body_is_unread() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    let (_send, mut recv) = raw.send(&[frames::call("/t/Idle"), frames::data(&[0; 1000])].concat()).await;
    idle(&mut recv).await;
    recv.stop(1_u32.into()).unwrap();
    until(&mut events, &body_dropped("/t/Idle")).await;
}

#[tokio::test]
async fn stop_sending_ends_a_call_blocked_on_flow_control() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    let mut recv = raw.send_all(&frames::call("/t/Flood")).await;
    idle(&mut recv).await;
    recv.stop(1_u32.into()).unwrap();
    until(&mut events, &body_dropped("/t/Flood")).await;
}

#[tokio::test]
async fn a_closed_connection_ends_all_its_calls() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    let mut idle_recv = raw.send_all(&frames::call("/t/Idle")).await;
    idle(&mut idle_recv).await;
    let _hang = raw.send_all(&frames::call("/t/Hang")).await;
    until(&mut events, &called("/t/Hang")).await;
    raw.connection.close(0_u32.into(), b"");
    let mut ends = [next(&mut events).await, next(&mut events).await];
    ends.sort_by_key(|event| format!("{event:?}"));
    assert_eq!(ends, [body_dropped("/t/Idle"), future_dropped("/t/Hang")]);
    eventually("nothing is left", || {
        server.counts.open_streams() == 0 && server.counts.open_connections() == 0
    })
    .await;
    eventually("no task is left", || server.drain.connections() == 0).await;
}

/// The client or its network vanishes without sending a close.
#[tokio::test]
async fn a_silent_client_is_noticed_by_the_idle_timeout() {
    let quic = QuicSettings { idle_timeout_ms: 4_000, keep_alive_ms: 500, ..QuicSettings::default() };
    let (server, mut events) = Server::with(Setup { quic, ..Setup::default() });
    // The client gets its own runtime, so that it can be frozen while its socket stays open.
    let client = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let raw = {
        let _context = client.enter();
        let server = &server;
        let (sent, received) = tokio::sync::oneshot::channel();
        let endpoint = crate::support::client::endpoint(server, None);
        let address = server.address;
        client.spawn(async move {
            let connection = crate::support::client::connect(&endpoint, address).await;
            let (mut send, recv) = connection.open_bi().await.unwrap();
            send.write_all(&frames::call("/t/Idle")).await.unwrap();
            send.finish().unwrap();
            let _ = sent.send((endpoint, connection, send, recv));
        });
        within("the call", received).await.unwrap()
    };
    assert_eq!(next(&mut events).await, called("/t/Idle"));
    // Keep-alives hold the connection while the client answers them.
    assert!(tokio::time::timeout(Duration::from_secs(6), events.recv()).await.is_err());
    client.shutdown_background();
    assert_eq!(next(&mut events).await, body_dropped("/t/Idle"));
    eventually("no connection is left", || server.counts.open_connections() == 0).await;
    // Its handles belong to the stopped runtime; dropping them would send a close through a dead driver.
    std::mem::forget(raw);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_cancelled_too_fast_end_an_unauthenticated_connection() {
    let h3 = H3Settings { early_cancels_burst: 50, early_cancels_per_second: 1, ..H3Settings::default() };
    let (server, mut events) = Server::with(Setup { h3, ..Setup::default() });
    let raw = Raw::connect(&server).await;
    for _ in 0..200 {
        let Ok((mut send, mut recv)) = raw.connection.open_bi().await else { break };
        if send.write_all(&unauthenticated("/t/Hang")).await.is_err() {
            break;
        }
        let _ = recv.stop(0_u32.into());
        let _ = send.reset(0_u32.into());
    }
    assert_eq!(raw.closed().await, EXCESSIVE_LOAD);
    eventually("no stream is left", || server.counts.open_streams() == 0).await;
    while let Ok(event) = events.try_recv() {
        assert!(event == called("/t/Hang") || event == future_dropped("/t/Hang"));
    }
}

/// The close must be sent although the download fills the congestion window. Whether the window is full at
/// that moment is a matter of chance, so the test uses several connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_cancelled_calls_beside_a_download_gets_a_close() {
    let h3 = H3Settings { early_cancels_burst: 50, early_cancels_per_second: 1, ..H3Settings::default() };
    let (server, _events) = Server::with(Setup { h3, ..Setup::default() });
    for _ in 0..10 {
        let endpoint = crate::support::client::endpoint_with_window(&server, 64 << 20);
        let raw = Raw::over(endpoint, server.address).await;
        let mut download = raw.send_all(&unauthenticated("/t/Flood")).await;
        within("a beginning", download.read_exact(&mut [0; 100_000])).await.unwrap();
        tokio::spawn(async move { while let Ok(Some(_)) = download.read_chunk(usize::MAX, true).await {} });
        while let Ok((mut send, mut recv)) = raw.connection.open_bi().await {
            if send.write_all(&unauthenticated("/t/Hang")).await.is_err() {
                break;
            }
            // Fail only when the connection is closed already.
            let _ = recv.stop(0_u32.into());
            let _ = send.reset(0_u32.into());
        }
        // If the close is lost, the client's next packet gets a stateless reset.
        match within("the end of the connection", raw.connection.closed()).await {
            quinn::ConnectionError::ApplicationClosed(close) => {
                assert_eq!(close.error_code.into_inner(), EXCESSIVE_LOAD);
            }
            end => assert_eq!(end, quinn::ConnectionError::Reset),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancels_that_nobody_pays_for_retire_an_authenticated_connection_but_end_no_call() {
    let h3 = H3Settings { early_cancels_burst: 5, early_cancels_per_second: 0, ..H3Settings::default() };
    let (server, mut events) = Server::with(Setup { h3, ..Setup::default() });
    let raw = Raw::connect(&server).await;
    let mut open = raw.send_all(&frames::call("/t/Wait")).await;
    until(&mut events, &called("/t/Wait")).await;
    for _ in 0..20 {
        let (mut send, _recv) = raw.send(&frames::call("/t/Hang")).await;
        let _ = send.reset(0_u32.into());
    }
    goaways(&raw.connection, 2).await;
    server.probe.gate.add_permits(1);
    assert!(response_frames(&mut open).await.iter().any(|(_, payload)| payload == b"done"));
}

/// Finished long polls and departing consumers are not an attack.
#[tokio::test]
async fn cancels_after_the_response_began_are_not_rate_limited() {
    let h3 = H3Settings { early_cancels_burst: 5, early_cancels_per_second: 1, ..H3Settings::default() };
    let (server, mut events) = Server::with(Setup { h3, ..Setup::default() });
    let raw = Raw::connect(&server).await;
    for _ in 0..50 {
        let mut recv = raw.send_all(&frames::call("/t/Idle")).await;
        idle(&mut recv).await;
        recv.stop(0_u32.into()).unwrap();
        until(&mut events, &body_dropped("/t/Idle")).await;
    }
    assert!(raw.connection.close_reason().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eviction_and_a_drain_are_the_servers_doing() {
    let h3 = H3Settings { drain_ms: 10, ..H3Settings::default() };
    let (server, mut events) = Server::with(Setup { h3, connections_max: Some(1), ..Setup::default() });
    let first = Raw::connect(&server).await;
    let mut evicted = first.send_all(&frames::call("/t/Disconnect")).await;
    idle(&mut evicted).await;
    let second = Raw::connect(&server).await;
    assert_eq!(disconnect(&mut events).await, Disconnect::Server);
    let mut drained = second.send_all(&frames::call("/t/Disconnect")).await;
    idle(&mut drained).await;
    server.drain.begin();
    assert_eq!(disconnect(&mut events).await, Disconnect::Server);
}
