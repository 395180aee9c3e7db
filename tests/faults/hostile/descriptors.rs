//! Floods of TCP connections against a server with a low file descriptor limit.
//!
//! The server must reserve enough descriptors for its store and for the operations listener.

use bbq_client::{Message, Transport, proto::QueueSettings};
use bbq_harness::resource_usage::ResourceUsage;
use bbq_harness::{Server, Setup, eventually, within};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::h2::{self, PREFACE, SETTINGS, frame};
use super::{attack_on, scale};

/// The server's `ulimit -n`.
const LIMIT: u64 = 200;

/// A server with few descriptors that constantly opens new journal segments and checkpoints.
fn low_descriptor_setup() -> Setup {
    let limited = format!("ulimit -n {LIMIT}; exec \"$@\"");
    let small = ["--set", "store.segment_bytes=65536", "--set", "store.checkpoint_interval_ms=50"];
    Setup::new().wrapper(&["sh", "-c", &limited, "sh"]).args(&small)
}

async fn descriptors(server: &Server) -> u64 {
    ResourceUsage::of(server.process.pid(), &server.data()).await.descriptors
}

async fn checkpoints(server: &Server) -> u64 {
    let (_, text) = server.get("/metrics").await;
    let count = text.lines().find_map(|line| line.strip_prefix("bbq_checkpoints_total "));
    count.map_or(0, |count| count.parse().unwrap())
}

/// Publishes messages larger than a journal segment until three checkpoints have completed. Uses HTTP/3,
/// which needs no descriptor per connection.
async fn assert_store_progresses(server: &Server) {
    let client = server.client_over(Transport::Http3).await;
    client.create_queue("busy", QueueSettings::default()).await.unwrap();
    let until = checkpoints(server).await + 3;
    eventually("three more checkpoints", async || {
        client.publish("busy", Message::new(vec![b'x'; 100_000])).await.unwrap();
        (checkpoints(server).await >= until).then_some(())
    })
    .await;
    assert!(descriptors(server).await <= LIMIT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_do_not_exhaust_descriptors() {
    attack_on(low_descriptor_setup(), "1,000 TCP connections, 200 descriptors", async |server: &Server| {
        let lowered = "the limit on connections was lowered to 104";
        server.process.stderr.contains(lowered).await;
        server.process.stderr.contains("ulimit -n").await;
        let mut held = Vec::new();
        for n in 0..1000 * scale() {
            let to = if n % 4 == 0 { server.operations } else { server.address };
            // The server may refuse, close or keep the connection.
            if let Ok(tcp) = within("a response", TcpStream::connect(to)).await {
                held.push(tcp);
            }
        }
        assert_store_progresses(server).await;
    })
    .await;
}

mod slow {
    use super::*;

    /// Connections that complete their handshake occupy slots, but can be evicted for new clients.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn established_connections_do_not_exhaust_descriptors() {
        let _exclusive = crate::hostile::EXCLUSIVE.lock().await;
        let mut server = low_descriptor_setup().start().await;
        let mut held = Vec::new();
        for _ in 0..300 {
            let mut tls = within("a response", h2::try_tls(&server, b"h2"))
                .await
                .expect("a new connection is accepted");
            // The write fails if the server has already evicted the connection.
            let _ = tls.write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()).await;
            held.push(tls);
        }
        assert_store_progresses(&server).await;
        println!("{} descriptors in use", descriptors(&server).await);
        server
            .client_over(Transport::Http2)
            .await
            .get_queue("busy")
            .await
            .expect("a client still gets a connection slot");
        assert_eq!(server.get("/healthz").await.0, 200, "the operations listener has its own slots");
        drop(held);
        assert!(server.stop().await.success(), "unclean shutdown: {}", server.log());
    }
}
