//! Windows and stream limits: small for unauthenticated connections, and wide enough that unread uploads
//! block no other call.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use bbq_transport::h2::H2Settings;
use bbq_transport::quic::QuicSettings;
use bytes::Bytes;
use futures_util::FutureExt as _;
use http::Request;
use tokio::net::TcpStream;

use crate::support::client::{Raw, response_frames, tls};
use crate::support::frames::{self, DATA};
use crate::support::probe::UNAUTHENTICATED;
use crate::support::{Server, Setup, within};

const STREAM_WINDOW: u32 = 256 << 10;

/// The start of a message of 16 MiB, which nearly fills a stream's window.
fn upload() -> Vec<u8> {
    [vec![0, 1, 0, 0, 0], vec![0; STREAM_WINDOW as usize - 1024]].concat()
}

async fn h2_client(server: &Server) -> h2::client::SendRequest<Bytes> {
    let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(tls(&server.ca, b"h2", None)));
    let tcp = TcpStream::connect(server.address).await.unwrap();
    let tls = connector.connect("localhost".try_into().unwrap(), tcp).await.unwrap();
    let (client, connection) = h2::client::handshake(tls).await.unwrap();
    tokio::spawn(connection);
    client
}

fn request(path: &str) -> http::request::Builder {
    Request::post(format!("https://localhost{path}")).header("content-type", "application/grpc")
}

#[tokio::test]
async fn four_unread_uploads_do_not_block_other_calls_over_http_3() {
    let quic = QuicSettings { stream_window_bytes: STREAM_WINDOW, ..QuicSettings::default() };
    let (server, _events) = Server::with(Setup { quic, ..Setup::default() });
    let raw = Raw::connect(&server).await;
    let mut unread = Vec::new();
    for _ in 0..4 {
        let call = [frames::call("/t/Peek"), frames::data(&upload())].concat();
        unread.push(within("room for an upload", raw.send(&call)).await);
    }
    for _ in 0..100 {
        let call = [frames::call("/t/Echo"), frames::data(&[0; 4000])].concat();
        let mut recv = within("room for a call", raw.send_all(&call)).await;
        assert_eq!(response_frames(&mut recv).await[1], (DATA, vec![0; 4000]));
    }
}

#[tokio::test]
async fn four_unread_uploads_do_not_block_other_calls_over_http_2() {
    let h2 = H2Settings { stream_window_bytes: STREAM_WINDOW, ..H2Settings::default() };
    let (server, _events) = Server::with(Setup { h2, ..Setup::default() });
    let client = h2_client(&server).await;
    let send = async |path, body: Vec<u8>, is_complete| {
        let mut client = client.clone().ready().await.unwrap();
        let (response, mut stream) = client.send_request(request(path).body(()).unwrap(), false).unwrap();
        stream.send_data(body.into(), is_complete).unwrap();
        (response, stream)
    };
    let mut unread = Vec::new();
    for _ in 0..4 {
        unread.push(send("/t/Peek", upload(), false).await);
    }
    for _ in 0..100 {
        within("a response", send("/t/Echo", vec![0; 4000], true).await.0).await.unwrap();
    }
}

#[tokio::test]
async fn an_http_3_connection_gets_more_streams_when_it_authenticates() {
    let (server, _events) = Server::start();
    let raw = Raw::connect(&server).await;
    let _idle = raw.send(&frames::call_with("/t/Idle", &[(UNAUTHENTICATED, "yes")])).await;
    let mut streams: Vec<_> = std::iter::from_fn(|| raw.connection.open_bi().now_or_never()?.ok()).collect();
    assert!(streams.len() < 16, "{} streams", streams.len());
    streams[0].0.write_all(&frames::call("/t/Idle")).await.unwrap();
    for _ in 0..500 {
        streams.push(within("a stream", raw.send(&frames::call("/t/Idle"))).await);
    }
}

#[tokio::test]
async fn an_unauthenticated_http_2_connection_is_refused_beyond_32_calls() {
    let (server, _events) = Server::start();
    let client = h2_client(&server).await;
    let mut outcomes = Vec::new();
    for _ in 0..34 {
        let request = request("/t/Idle").header(UNAUTHENTICATED, "yes").body(()).unwrap();
        let (response, _) = client.clone().ready().await.unwrap().send_request(request, true).unwrap();
        outcomes.push(within("an outcome", response).await);
    }
    let reasons: Vec<_> = outcomes.iter().filter_map(|outcome| outcome.as_ref().err()?.reason()).collect();
    assert_eq!(reasons, [h2::Reason::REFUSED_STREAM; 2]);
}
