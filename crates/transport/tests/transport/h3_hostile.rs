//! Hostile HTTP/3 clients: oversized and malformed headers, abused control streams, and handshake floods.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};

use bbq_transport::h3::H3Settings;
use h3::quic::{Connection as _, RecvStream as _};

use crate::support::client::{Client, Raw, reset_code, response_frames};
use crate::support::frames::{self, DATA, HEADERS, head};
use crate::support::{Server, Setup, eventually, within};

const FRAME_ERROR: u64 = 0x106;
const EXCESSIVE_LOAD: u64 = 0x107;
const REQUEST_REJECTED: u64 = 0x10b;
const MESSAGE_ERROR: u64 = 0x10e;
const REQUEST_INCOMPLETE: u64 = 0x10d;
const QPACK_FAILED: u64 = 0x200;
const STREAM_CREATION_ERROR: u64 = 0x103;

/// A reserved frame or stream type, which a receiver must ignore (RFC 9114 §6.2.3, §7.2.8).
const UNKNOWN: u64 = 0x21 + 0x1f * 3;

#[tokio::test]
async fn a_headers_frame_of_12_mib_is_refused_by_its_length() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let (_send, mut recv) = raw.send(&head(HEADERS, 12 << 20)).await;
    assert_eq!(reset_code(&mut recv).await, EXCESSIVE_LOAD, "rejected before any payload was sent");
    assert!(raw.connection.close_reason().is_none());
}

#[tokio::test]
async fn a_header_of_a_mebibyte_is_refused_and_one_of_8_kib_is_not() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let long = "v".repeat(1 << 20);
    let (mut send, mut recv) = raw.connection.open_bi().await.unwrap();
    // The server may send STOP_SENDING before the write completes.
    let _ = send.write_all(&frames::call_with("/t/Echo", &[("long", &long)])).await;
    assert_eq!(reset_code(&mut recv).await, EXCESSIVE_LOAD);

    let mut client = Client::connect(&server).await;
    let mut request = Client::request("/t/Echo");
    request.headers_mut().insert("long", "v".repeat(8 << 10).parse().unwrap());
    assert_eq!(client.send(request, b"ok").await.unwrap().body, b"ok");
}

#[tokio::test]
async fn every_byte_that_a_header_may_have_is_decoded() {
    let (server, _events) = Server::start();
    let bytes: Vec<u8> = (b' '..=u8::MAX).filter(|&byte| byte != 0x7f).collect();
    let mut request = Client::request("/t/Echo");
    request.headers_mut().insert("all", bytes.try_into().unwrap());
    assert_eq!(Client::connect(&server).await.send(request, b"ok").await.unwrap().body, b"ok");
}

/// Each field counts for 32 bytes more than it takes on the wire.
#[tokio::test]
async fn headers_that_exceed_the_limit_only_when_decoded_are_refused() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let names: Vec<String> = (0..300).map(|index| format!("f{index}")).collect();
    let many: Vec<(&str, &str)> =
        names.iter().map(|name| (name.as_str(), "0123456789012345678901234")).collect();
    let call = frames::call_with("/t/Echo", &many);
    assert!(call.len() < 16 * 1024, "short enough on the wire: {}", call.len());
    let mut recv = raw.send_all(&call).await;
    assert_eq!(reset_code(&mut recv).await, EXCESSIVE_LOAD);
}

#[tokio::test]
async fn malformed_requests_are_message_errors() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    let good = frames::fields("/t/Echo");
    let mut bad = Vec::new();
    for missing in 0..4 {
        let mut fields = good.clone();
        fields.remove(missing);
        bad.push(fields);
    }
    for field in [("Upper", "case"), ("line", "feed\n"), ("host", "elsewhere")] {
        bad.push([good.clone(), vec![field]].concat());
    }
    for fields in bad {
        let mut recv = raw.send_all(&frames::frame(HEADERS, &frames::section(&fields))).await;
        assert_eq!(reset_code(&mut recv).await, MESSAGE_ERROR, "{fields:?}");
    }
    assert!(events.try_recv().is_err(), "the service was never called");
    assert!(raw.connection.close_reason().is_none());
}

/// Otherwise a proxy and the service could act on different paths (RFC 9114 §4.3).
#[tokio::test]
async fn repeated_or_misplaced_pseudo_headers_are_message_errors() {
    let (server, mut events) = Server::start();
    let raw = Raw::connect(&server).await;
    let good = frames::fields("/t/Echo");
    let repeated = [vec![(":path", "/t/Hang")], good.clone()].concat();
    let misplaced = [vec![("accept", "*/*")], good].concat();
    for fields in [repeated, misplaced] {
        let mut recv = raw.send_all(&frames::frame(HEADERS, &frames::section(&fields))).await;
        assert_eq!(reset_code(&mut recv).await, MESSAGE_ERROR, "{fields:?}");
    }
    assert!(events.try_recv().is_err(), "the service was never called");
}

/// Otherwise h3 could buffer all further input: for the rest of the id, or for a frame that is hidden behind it.
#[tokio::test]
async fn a_control_frame_that_is_not_exactly_its_id_ends_the_connection() {
    const MAX_PUSH_ID: u64 = 0x0d;
    let (server, _events) = Server::start();
    for payload in [vec![], vec![0x40], [vec![0], head(UNKNOWN, 1 << 30)].concat()] {
        let mut raw = Raw::connect(&server).await;
        raw.control.write_all(&frames::frame(MAX_PUSH_ID, &payload)).await.unwrap();
        assert_eq!(raw.closed().await, FRAME_ERROR, "{payload:?}");
    }
}

#[tokio::test]
async fn a_dynamic_table_reference_closes_the_connection() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let _stream = raw.send_all(&frames::frame(HEADERS, &[0, 0, 0x80])).await;
    assert_eq!(raw.closed().await, QPACK_FAILED);
}

#[tokio::test]
async fn frames_before_the_headers_are_bounded() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let (_send, mut recv) = raw.send(&head(UNKNOWN, 1 << 30)).await;
    assert_eq!(reset_code(&mut recv).await, EXCESSIVE_LOAD);
    let flood = frames::frame(UNKNOWN, b"").repeat(20_000);
    let (mut send, mut recv) = raw.connection.open_bi().await.unwrap();
    let _ = send.write_all(&flood).await;
    assert_eq!(reset_code(&mut recv).await, EXCESSIVE_LOAD);
}

#[tokio::test]
async fn incomplete_headers_time_out() {
    let h3 = H3Settings { header_timeout_ms: 50, ..H3Settings::default() };
    let (server, _events) = Server::with(Setup { h3, ..Setup::default() });
    let raw = Raw::connect(&server).await;
    let (_send, mut recv) = raw.send(&frames::call("/t/Echo")[..10]).await;
    assert_eq!(reset_code(&mut recv).await, REQUEST_REJECTED, "nothing was processed");
}

#[tokio::test]
async fn a_long_control_frame_ends_the_connection() {
    let (server, _events) = Server::start();
    let mut raw = Raw::connect(&server).await;
    // A short frame of unknown type is ignored.
    raw.control.write_all(&frames::frame(UNKNOWN, &[0; 1000])).await.unwrap();
    raw.control.write_all(&head(UNKNOWN, 1 << 30)).await.unwrap();
    assert_eq!(raw.closed().await, EXCESSIVE_LOAD);
}

/// h3-quinn panics if a stream is stopped, or asked for its id, while a read on it is pending. This leaves
/// unidirectional streams waiting for data at every stage, and then ends them in every way.
#[tokio::test]
async fn no_unidirectional_stream_makes_h3_quinn_panic() {
    // tokio catches a task's panic, so only a hook sees one that happens while the connection closes.
    static PANICKED: AtomicBool = AtomicBool::new(false);
    let previous = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panic.location().is_some_and(|location| location.file().contains("h3-quinn")) {
            PANICKED.store(true, Ordering::SeqCst);
        }
        previous(panic);
    }));
    let (server, _events) = Server::start();
    // Half of an unknown stream type, a push stream without its id, and QPACK's encoder stream.
    for (start, rest) in [(0x40, 0x7e), (0x01, 0x00), (0x02, 0x00)] {
        for ending in ["complete", "reset", "finish", "close"] {
            let raw = Raw::connect(&server).await;
            let echo = async || {
                let mut recv = raw.send_all(&[frames::call("/t/Echo"), frames::data(b"ok")].concat()).await;
                assert_eq!(response_frames(&mut recv).await[1], (DATA, b"ok".to_vec()), "{start} {ending}");
            };
            let mut stream = raw.connection.open_uni().await.unwrap();
            stream.write_all(&[start]).await.unwrap();
            // After a round trip, the server has read that byte and is waiting for more.
            echo().await;
            match ending {
                "complete" => stream.write_all(&[rest]).await.unwrap(),
                "reset" => stream.reset(0_u32.into()).unwrap(),
                "finish" => stream.finish().unwrap(),
                _ => {}
            }
            if ending == "complete" && start != 0x02 {
                let code = within("STOP_SENDING", stream.stopped()).await.unwrap();
                assert_eq!(code.map(quinn::VarInt::into_inner), Some(STREAM_CREATION_ERROR));
            }
            echo().await;
            raw.connection.close(0_u32.into(), b"");
            eventually("the connection's task ends", || server.drain.connections() == 0).await;
        }
    }
    assert!(!PANICKED.load(Ordering::SeqCst));
}

#[tokio::test]
async fn a_control_stream_can_be_stopped_during_a_pending_read() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let mut streams = bbq_http3::Connection::new(&raw.connection, 1024);
    let mut stream = within("a stream", poll_fn(|cx| streams.poll_accept_recv(cx))).await.unwrap();
    let id = stream.recv_id();
    let mut cx = Context::from_waker(Waker::noop());
    assert!((0..100).any(|_| stream.poll_data(&mut cx).is_pending()));
    stream.stop_sending(STREAM_CREATION_ERROR);
    assert_eq!(stream.recv_id(), id);
}

#[tokio::test]
async fn a_truncated_headers_frame_fails_only_its_own_call() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let mut recv = raw.send_all(&[head(HEADERS, 100), vec![0; 50]].concat()).await;
    assert_eq!(reset_code(&mut recv).await, REQUEST_INCOMPLETE);
    let mut good = raw.send_all(&[frames::call("/t/Echo"), frames::data(b"fine")].concat()).await;
    assert_eq!(response_frames(&mut good).await[1], (DATA, b"fine".to_vec()));
}

#[tokio::test]
async fn a_connection_beyond_the_limit_evicts_the_oldest() {
    let (server, _events) = Server::with(Setup { connections_max: Some(2), ..Setup::default() });
    let first = Raw::connect(&server).await;
    let second = Raw::connect(&server).await;
    eventually("both are open", || server.counts.open_connections() == 2).await;
    let _third = Raw::connect(&server).await;
    within("the end of the oldest", first.connection.closed()).await;
    assert!(second.connection.close_reason().is_none());
    assert_eq!(server.drain.connections(), 2);
}

/// With `half_open_max` at 0, every client gets a Retry first. A real client handles that transparently.
#[tokio::test]
async fn addresses_are_validated_by_retry_when_busy() {
    let h3 = H3Settings { half_open_max: 0, ..H3Settings::default() };
    let (server, _events) = Server::with(Setup { h3, ..Setup::default() });
    let mut client = Client::connect(&server).await;
    assert_eq!(client.call("/t/Echo", b"x").await.body, b"x");
    let (silent, _connecting) = first_packet(&server).await;
    let mut response = [0; 2048];
    within("a response", silent.recv_from(&mut response)).await.unwrap();
    assert_eq!(response[0] & 0xf0, 0xf0, "a Retry packet");
    assert_eq!(server.drain.connections(), 1, "a Retry creates no connection task");
}

/// Relays a client's Initial packet to the server, through a socket that forwards no replies.
async fn first_packet(server: &Server) -> (tokio::net::UdpSocket, quinn::Connecting) {
    let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let endpoint = crate::support::client::endpoint(server, None);
    let connecting = endpoint.connect(silent.local_addr().unwrap(), "localhost").unwrap();
    let mut packet = [0; 2048];
    let (length, _) = within("a packet", silent.recv_from(&mut packet)).await.unwrap();
    silent.send_to(&packet[..length], server.address).await.unwrap();
    (silent, connecting)
}

#[tokio::test]
async fn a_stalled_handshake_times_out() {
    let h3 = H3Settings { handshake_timeout_ms: 2_000, ..H3Settings::default() };
    let (server, _events) = Server::with(Setup { h3, ..Setup::default() });
    let _silent = first_packet(&server).await;
    eventually("the handshake begins", || server.drain.connections() == 1).await;
    eventually("the handshake times out", || server.drain.connections() == 0).await;
}
