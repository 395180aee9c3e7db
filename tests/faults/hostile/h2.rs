//! Attacks with hand-written HTTP/2 frames: rapid resets, header bombs, floods and silent connections.
//!
//! Also has the frame helpers (RFC 9113) that the other HTTP/2 attacks use.

use std::sync::Arc;
use std::time::Duration;

use bbq_harness::frames;
use bbq_harness::{Server, within};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::cancel_storm::{RECEIVE, cancel_until_refused};
use super::{attack, scale, tenant};

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
const GOAWAY: u8 = 7;
pub const CONTINUATION: u8 = 9;
pub const END_HEADERS: u8 = 4;
const CANCEL: u32 = 8;
const ENHANCE_YOUR_CALM: u32 = 0xb;

/// Opens a TLS connection to the server's main port.
pub async fn tls(server: &Server, alpn: &[u8]) -> TlsStream<TcpStream> {
    within("a handshake", try_tls(server, alpn)).await.unwrap()
}

/// Like `tls`, but returns connection and handshake errors.
pub async fn try_tls(server: &Server, alpn: &[u8]) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(server.data().join("ca.pem")).unwrap()).unwrap();
    let provider = bbq_http3::crypto_provider();
    let builder = rustls::ClientConfig::builder_with_provider(provider);
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![alpn.to_vec()];
    let tcp = TcpStream::connect(server.address).await?;
    let name = ServerName::try_from("localhost").unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    connector.connect(name, tcp).await
}

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes an HPACK header block of literal fields without indexing.
pub fn hpack(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, value) in fields {
        out.push(0);
        for text in [name, value] {
            out.push(u8::try_from(text.len()).unwrap());
            out.extend_from_slice(text.as_bytes());
        }
    }
    out
}

/// Opens a connection and sends the client preface and SETTINGS.
pub async fn connect(server: &Server) -> TlsStream<TcpStream> {
    let mut tls = tls(server, b"h2").await;
    tls.write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()).await.unwrap();
    tls
}

/// Reads until GOAWAY and returns its error code, or `None` if the connection closes first.
pub async fn goaway(tls: &mut (impl tokio::io::AsyncRead + Unpin)) -> Option<u32> {
    let read = async {
        loop {
            let mut head = [0; 9];
            tls.read_exact(&mut head).await.ok()?;
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let mut payload = vec![0; usize::try_from(length).unwrap()];
            tls.read_exact(&mut payload).await.ok()?;
            if head[3] == GOAWAY {
                return payload[4..].first_chunk().map(|code| u32::from_be_bytes(*code));
            }
        }
    };
    within("the end of the connection", read).await
}

/// Writes what `next` returns until the server ends the connection. Returns the GOAWAY code, if any.
async fn write_until_closed(tls: TlsStream<TcpStream>, mut next: impl FnMut() -> Vec<u8>) -> Option<u32> {
    let (mut read, mut write) = tokio::io::split(tls);
    let writing = async {
        loop {
            let bytes = next();
            if bytes.is_empty() || write.write_all(&bytes).await.is_err() {
                break;
            }
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        code = goaway(&mut read) => code,
        () = writing => None,
    }
}

/// Opens and resets 16 calls with the header `block`, from `stream` on.
fn rapid_resets(block: &[u8], stream: &mut u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    for _ in 0..16 {
        bytes.extend(frame(HEADERS, END_HEADERS, *stream, block));
        bytes.extend(frame(RST_STREAM, 0, *stream, &CANCEL.to_be_bytes()));
        *stream += 2;
    }
    bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rapid_resets_with_a_token_over_http_2_are_refused_within_the_memory() {
    attack("rapid resets with a token, HTTP/2", &[], async |server: &Server| {
        let (client, secret) = tenant(server, "polls").await;
        let token = format!("Bearer {secret}");
        let block = hpack(&[frames::fields(RECEIVE), vec![("authorization", token.as_str())]].concat());
        let (mut read, mut write) = tokio::io::split(connect(server).await);
        let mut stream = 1;
        let storm = cancel_until_refused(&client, async || {
            for _ in 0..256 * scale() {
                write.write_all(&rapid_resets(&block, &mut stream)).await.unwrap();
            }
            write.flush().await.unwrap();
        });
        tokio::select! {
            () = storm => {}
            code = goaway(&mut read) => panic!("the connection has ended with {code:?}"),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rapid_resets_without_a_token_over_http_2_end_the_connection() {
    attack("rapid resets, HTTP/2", &[], async |server: &Server| {
        let block = hpack(&frames::fields("/grpc.health.v1.Health/Check"));
        for _ in 0..4 * scale() {
            let mut stream = 1;
            let storm = || rapid_resets(&block, &mut stream);
            // The server may close the connection without a GOAWAY that we get to read.
            let code = write_until_closed(connect(server).await, storm).await;
            assert!(code.is_none_or(|code| code == ENHANCE_YOUR_CALM), "{code:?}");
        }
    })
    .await;
}

/// For each connection, the server buffers several header frames before it can authenticate the call.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frame_of_more_than_16_kib_is_refused_by_its_length() {
    const FRAME_SIZE_ERROR: u32 = 6;
    attack("large frames, HTTP/2", &[], async |server: &Server| {
        let mut tls = connect(server).await;
        let large = frame(HEADERS, 0, 1, &[0; (16 << 10) + 1]);
        tls.write_all(&large[..9]).await.unwrap();
        assert_eq!(goaway(&mut tls).await, Some(FRAME_SIZE_ERROR));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn continuation_flood_closes_the_connection() {
    attack("header bombs, HTTP/2", &[], async |server: &Server| {
        for _ in 0..4 * scale() {
            let mut started = false;
            let flood = || {
                let kind = if std::mem::replace(&mut started, true) { CONTINUATION } else { HEADERS };
                frame(kind, 0, 1, &hpack(&[("name", &"v".repeat(100))]).repeat(100))
            };
            let code = write_until_closed(connect(server).await, flood).await;
            assert!(code.is_none_or(|code| code == ENHANCE_YOUR_CALM), "{code:?}");
        }
    })
    .await;
}

/// The number of connections to open: 10,000 in the long run, if the descriptor limit allows.
fn connection_count() -> usize {
    const OTHER_FILES: usize = 500;
    (1000 * scale()).min(bbq_transport::descriptors::raise_limit().saturating_sub(OTHER_FILES))
}

/// The `h2` crate logs a warning for each of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsolicited_ping_acks_do_not_flood_the_log() {
    const ACK: u8 = 1;
    attack("unsolicited PING acks, HTTP/2", &[], async |server: &Server| {
        let mut tls = connect(server).await;
        let many = frame(PING, ACK, 0, &[0; 8]).repeat(500);
        for _ in 0..20 * scale() {
            tls.write_all(&many).await.unwrap();
        }
        // The ack of this PING proves that the server has read all earlier frames.
        tls.write_all(&frame(PING, 0, 0, b"the last")).await.unwrap();
        let mut seen = Vec::new();
        while !seen.windows(8).any(|window| window == b"the last") {
            let read = within("a response", tls.read_buf(&mut seen)).await.unwrap();
            assert!(read > 0, "the connection ended");
        }
        let log = server.log();
        assert!(log.len() < 100_000, "{} bytes of log, such as {}", log.len(), &log[log.len() - 300..]);
    })
    .await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn floods_of_small_frames_do_not_block_other_clients() {
        attack("floods of small frames, HTTP/2", &[], async |server: &Server| {
            let floods: [Vec<u8>; 3] = [
                frame(PING, 0, 0, &[0; 8]),
                frame(SETTINGS, 0, 0, &[]),
                // An empty DATA frame on a stream that was never opened.
                frame(DATA, 0, 1, &[]),
            ];
            for small in floods {
                let many = small.repeat(1000);
                let mut left = 20 * scale();
                let flood = write_until_closed(connect(server).await, move || {
                    left = left.saturating_sub(1);
                    if left == 0 { Vec::new() } else { many.clone() }
                });
                // The server may or may not close the connection. Only the effect on other clients matters.
                let _ = tokio::time::timeout(Duration::from_secs(2), flood).await;
            }
        })
        .await;
    }

    /// The connections stall before, during or right after the TLS handshake.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn silent_tcp_connections_time_out() {
        let args = ["--set", "limits.handshake_timeout_ms=3000"];
        attack("half-open handshakes, TCP", &args, async |server: &Server| {
            let mut half_open = Vec::new();
            for n in 0..connection_count() {
                let mut tcp = TcpStream::connect(server.address).await.unwrap();
                if n % 2 == 0 {
                    // The beginning of a ClientHello.
                    let _ = tcp.write_all(&[22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3]).await;
                }
                half_open.push(tcp);
            }
            let mut silent = Vec::new();
            for _ in 0..20 {
                silent.push(tls(server, b"h2").await);
            }
            for mut tcp in half_open {
                let mut bytes = Vec::new();
                // Either a close or a reset is fine.
                let _ = within("the server closes the connection", tcp.read_to_end(&mut bytes)).await;
            }
            for mut tls in silent {
                let mut bytes = Vec::new();
                let _ = within("the server closes the connection", tls.read_to_end(&mut bytes)).await;
            }
        })
        .await;
    }
}
