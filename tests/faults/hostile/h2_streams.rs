//! Slow peers over HTTP/2: streams that are never read, and requests that arrive one byte per second.

use std::sync::Arc;
use std::time::Duration;

use bbq_client::{Message, Transport, proto};
use bbq_harness::{Server, eventually, within};
use bbq_harness::{frames, wire_h3};
use proto::QueueSettings;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio_rustls::client::TlsStream;

use super::h2::{CONTINUATION, DATA, END_HEADERS, HEADERS, PING, connect, frame, goaway, hpack};
use super::h3_streams::{PUBLISH, STALLED_CALLS, publish_to};
use super::{attack, scale};

const ACK: u8 = 1;
const END_STREAM: u8 = 1;

/// Settings that disconnect a silent peer after five seconds.
const SHORT_KEEP_ALIVE: [&str; 4] =
    ["--set", "http2.keep_alive_ms=1000", "--set", "http2.keep_alive_timeout_ms=4000"];

type Write = WriteHalf<TlsStream<TcpStream>>;

/// A connection that acks PINGs but never sends `WINDOW_UPDATE`.
struct PingResponder {
    write: Arc<Mutex<Write>>,
    reader: JoinHandle<()>,
}

impl PingResponder {
    async fn connect(server: &Server) -> Self {
        let (mut read, write) = tokio::io::split(connect(server).await);
        let write = Arc::new(Mutex::new(write));
        let writer = Arc::clone(&write);
        let reader = tokio::spawn(async move { while ack_ping(&mut read, &writer).await.is_ok() {} });
        Self { write, reader }
    }

    async fn send(&self, bytes: &[u8]) {
        within("the server reads", async { self.write.lock().await.write_all(bytes).await }).await.unwrap();
    }
}

impl Drop for PingResponder {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// Reads one frame, and acks it if it is a PING.
async fn ack_ping(read: &mut ReadHalf<TlsStream<TcpStream>>, write: &Mutex<Write>) -> std::io::Result<()> {
    let mut head = [0; 9];
    read.read_exact(&mut head).await?;
    let mut payload = vec![0; usize::try_from(u32::from_be_bytes([0, head[0], head[1], head[2]])).unwrap()];
    read.read_exact(&mut payload).await?;
    if head[3] == PING && head[4] & ACK == 0 {
        write.lock().await.write_all(&frame(PING, ACK, 0, &payload)).await?;
    }
    Ok(())
}

/// The header block of an authenticated call.
fn call(server: &Server, path: &str) -> Vec<u8> {
    let token = format!("Bearer {}", server.profile().token.unwrap());
    hpack(&[frames::fields(path), vec![("authorization", token.as_str())]].concat())
}

/// The first `count` client-initiated stream ids.
fn streams(count: usize) -> impl Iterator<Item = u32> {
    (1..).step_by(2).take(count)
}

/// The frames of `count` Subscribe calls to the queue `large`. Each has a session of its own whose name begins
/// with `session_prefix`, or none.
fn subscriptions(server: &Server, count: usize, session_prefix: Option<&str>) -> Vec<u8> {
    let block = call(server, "/bbq.v1.QueueService/Subscribe");
    let mut bytes = Vec::new();
    for stream in streams(count) {
        let request = proto::SubscribeRequest {
            queue: "large".to_owned(),
            max_in_flight: 100,
            session: session_prefix.map_or_default(|prefix| format!("{prefix}-{stream}")),
            ..Default::default()
        };
        bytes.extend(frame(HEADERS, END_HEADERS, stream, &block));
        bytes.extend(frame(DATA, END_STREAM, stream, &wire_h3::message(&request)));
    }
    bytes
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn http_2_peers_that_never_read_do_not_block_other_clients() {
        attack("readers that never read, HTTP/2", &SHORT_KEEP_ALIVE, async |server: &Server| {
            let client = server.client_over(Transport::Http3).await;
            client.create_queue("large", QueueSettings::default()).await.unwrap();
            let publish = async |count: u64| {
                for _ in 0..count {
                    client.publish("large", Message::new(vec![b'x'; 1 << 20])).await.unwrap();
                }
            };
            // So few fit into memory, and no call is reset.
            publish(3).await;
            let each = 16 * scale();
            let responsive = PingResponder::connect(server).await;
            responsive.send(&subscriptions(server, each, Some("responsive"))).await;
            let mut busy = connect(server).await;
            busy.write_all(&subscriptions(server, each, None)).await.unwrap();
            let mut silent = Vec::new();
            for name in ["first", "second"] {
                let mut peer = connect(server).await;
                peer.write_all(&subscriptions(server, each, Some(name))).await.unwrap();
                silent.push(peer);
            }
            let consumers = async |expected: usize| {
                eventually(&format!("{expected} consumers"), async || {
                    let stats = client.get_queue("large").await.unwrap().stats.unwrap();
                    (stats.consumers == u64::try_from(expected).unwrap()).then_some(())
                })
                .await;
            };
            // Peers with sessions that don't ack PINGs are disconnected, and their messages go to the others.
            // The peer with plain streams may be busy with a job, so it stays.
            consumers(2 * each).await;
            server.until_counts("large", 0, 3).await;
            publish(29).await;
            eventually("calls are reset", async || {
                server.metric(STALLED_CALLS).await.filter(|calls| *calls > 0.0)
            })
            .await;
            drop((responsive, busy));
            consumers(0).await;
            server.until_counts("large", 32, 0).await;
            drop(silent);
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn slow_http_2_headers_time_out_but_slow_uploads_succeed() {
        attack("writers of one byte a second, HTTP/2", &SHORT_KEEP_ALIVE, async |server: &Server| {
            server.client().await.create_queue("slow", QueueSettings::default()).await.unwrap();
            let block = call(server, PUBLISH);
            let body = publish_to("slow");
            // An unfinished header block blocks its whole connection, so the peer can't ack PINGs.
            let mut headers = Vec::new();
            for _ in 0..20 * scale() {
                let (mut read, mut write) = tokio::io::split(connect(server).await);
                let begin = frame(HEADERS, 0, 1, &block[..10]);
                headers.push(tokio::spawn(async move {
                    let writing = async {
                        let mut next = begin;
                        while write.write_all(&next).await.is_ok() {
                            next = frame(CONTINUATION, 0, 1, b"\0");
                            tokio::time::sleep(Duration::from_secs(1)).await;
                        }
                        std::future::pending::<()>().await;
                    };
                    tokio::select! { _ = goaway(&mut read) => {}, () = writing => {} }
                }));
            }
            let uploads = 100 * scale().min(5);
            let peer = PingResponder::connect(server).await;
            for stream in streams(uploads) {
                peer.send(&frame(HEADERS, END_HEADERS, stream, &block)).await;
            }
            for byte in &body[..4] {
                tokio::time::sleep(Duration::from_secs(1)).await;
                for stream in streams(uploads) {
                    peer.send(&frame(DATA, 0, stream, &[*byte])).await;
                }
            }
            for ended in headers {
                within("the connection is cut", ended).await.unwrap();
            }
            for stream in streams(uploads) {
                peer.send(&frame(DATA, END_STREAM, stream, &body[4..])).await;
            }
            // Slow uploads are allowed.
            server.until_counts("slow", u64::try_from(uploads).unwrap(), 0).await;
        })
        .await;
    }
}
